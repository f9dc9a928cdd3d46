//! `klamm acl`.

use anyhow::Result;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use klamm_admin::acls::{Role, mistake_in, principal};
use klamm_client::admin::{Acl, AclFilter, AdminResults, Operation, PatternType, Permission, ResourceType};
use klamm_util::ordered::CollectOrdered;

use crate::support::exit::usage_error;
use crate::support::report::row;
use crate::support::session::{Consent, Session};

#[derive(Subcommand)]
pub enum AclCommand {
    /// List ACLs. For a given resource, lists all ACLs that apply to it, including prefixed and wildcard
    /// ones.
    List(AclArgs),
    /// Add ACLs, for example: klamm acl add --allow alice --as consumer --topic orders --group billing
    Add {
        #[command(flatten)]
        rules: AclArgs,
        /// Only show what would be added.
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove the ACLs that match all of the given options.
    Remove {
        #[command(flatten)]
        rules: AclArgs,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
pub struct AclArgs {
    /// The principal to allow, such as alice, User:alice or User:*.
    #[arg(long, value_name = "PRINCIPAL")]
    allow: Vec<String>,
    /// The principal to deny. A deny ACL overrides all allow ACLs.
    #[arg(long, value_name = "PRINCIPAL")]
    deny: Vec<String>,
    /// The address that the client connects from [default: any]
    #[arg(long = "host", value_name = "ADDRESS")]
    hosts: Vec<String>,
    /// The operations, such as read, write, create, delete, alter, describe, describe-configs, alter-configs
    /// or all.
    #[arg(long = "operation", value_name = "OPERATION", value_delimiter = ',')]
    operations: Vec<Operation>,
    /// Use the operations that a client in this role needs.
    #[arg(long = "as", value_name = "ROLE", value_delimiter = ',', value_parser = role_parser())]
    roles: Vec<Role>,
    /// Apply to this topic, or to all topics with *.
    #[arg(long = "topic", value_name = "NAME")]
    topics: Vec<String>,
    /// Apply to this group.
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// Apply to this transactional ID.
    #[arg(long = "transactional-id", value_name = "NAME")]
    transactional_ids: Vec<String>,
    /// Apply to the cluster.
    #[arg(long)]
    cluster: bool,
    /// Treat the resource names as prefixes.
    #[arg(long)]
    prefixed: bool,
}

fn role_parser() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(["producer", "consumer"]).try_map(|name| name.parse::<Role>())
}

/// Wraps each item in `Some`. If there are no items, returns a single `None`, which matches anything.
fn or_any<T>(items: impl IntoIterator<Item = T>) -> Vec<Option<T>> {
    let items: Vec<_> = items.into_iter().map(Some).collect();
    if items.is_empty() { vec![None] } else { items }
}

impl AclArgs {
    /// Returns one filter for each combination of the options. `default_pattern` is the pattern type to use
    /// without `--prefixed`.
    fn filters(&self, default_pattern: PatternType) -> Result<Vec<AclFilter>> {
        let pattern = if self.prefixed { PatternType::Prefixed } else { default_pattern };
        let named = [
            (ResourceType::Topic, &self.topics),
            (ResourceType::Group, &self.groups),
            (ResourceType::TransactionalId, &self.transactional_ids),
        ];
        let resources = named
            .into_iter()
            .flat_map(|(kind, names)| names.iter().map(move |name| (kind, &**name, pattern)));

        let principals = [(Permission::Allow, &self.allow), (Permission::Deny, &self.deny)]
            .into_iter()
            .flat_map(|(permission, names)| names.iter().map(move |name| (permission, principal(name))));
        let principals = or_any(principals);

        let cluster = self.cluster.then_some((ResourceType::Cluster, "kafka-cluster", default_pattern));
        let mut filters = Vec::new();
        for resource in or_any(resources.chain(cluster)) {
            let role_operations = self
                .roles
                .iter()
                .flat_map(|role| resource.map_or(&[][..], |(kind, _, _)| role.operations(kind)));
            let operations = or_any(role_operations.chain(&self.operations).copied());
            if !self.roles.is_empty() && operations == [None] {
                return Err(usage_error(
                    "--as producer applies to --topic and --transactional-id, and --as consumer \
                     applies to --topic and --group",
                ));
            }

            for (operation, subject) in operations
                .into_iter()
                .flat_map(|operation| principals.iter().map(move |subject| (operation, subject)))
            {
                let (permission, principal) = subject.clone().unzip();
                let (resource_type, name) = resource.map(|(kind, name, _)| (kind, name.to_owned())).unzip();
                let pattern_type =
                    resource.map(|(_, _, pattern_type)| pattern_type).or(self.prefixed.then_some(pattern));
                let filter = AclFilter {
                    resource_type,
                    name,
                    pattern_type,
                    principal,
                    host: None,
                    operation,
                    permission,
                };
                filters.extend(
                    or_any(self.hosts.clone()).into_iter().map(|host| AclFilter { host, ..filter.clone() }),
                );
            }
        }
        Ok(filters)
    }

    fn acls(&self) -> Result<Vec<Acl>> {
        let to_acl = |filter: AclFilter| {
            Some(Acl {
                resource_type: filter.resource_type?,
                name: filter.name?,
                pattern_type: filter.pattern_type?,
                principal: filter.principal?,
                host: filter.host.unwrap_or("*".to_owned()),
                operation: filter.operation?,
                permission: filter.permission?,
            })
        };
        let acls: Option<Vec<_>> = self.filters(PatternType::Literal)?.into_iter().map(to_acl).collect();
        let acls = acls.ok_or_else(|| {
            usage_error(
                "specify a principal (--allow, --deny), an operation (--operation, --as) and a resource \
             (--topic, --group, --transactional-id, --cluster)",
            )
        })?;
        // Filters accept any spelling, so that a misspelled ACL can be found and removed.
        acls.iter().find_map(mistake_in).map_or(Ok(acls), |mistake| Err(usage_error(mistake)))
    }
}

pub(crate) async fn run(command: AclCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    let find = async |filters: Vec<AclFilter>| {
        let matching = klamm_client::wire::try_all(
            filters.len(),
            filters.iter().map(|filter| admin.describe_acls(filter)),
        )
        .await?;
        anyhow::Ok(matching.concat().into_iter().collect_ordered::<std::collections::BTreeSet<_>>())
    };

    match command {
        AclCommand::List(rules) => show("acls", &find(rules.filters(PatternType::Match)?).await?, session),
        AclCommand::Add { rules, dry_run: true } => show("plan", &rules.acls()?, session),
        AclCommand::Add { rules, .. } => {
            session.report.done("added", admin.create_acls(rules.acls()?).await?)
        }
        AclCommand::Remove { rules, consent } => {
            let filters = rules.filters(PatternType::Literal)?;
            if filters == [AclFilter::default()] {
                return Err(usage_error("specify which ACLs to remove by principal, operation or resource"));
            }

            let matching = find(filters).await?;
            anyhow::ensure!(
                !matching.is_empty(),
                "no ACL matches all of the given options; see klamm acl list"
            );

            show("plan", matching.iter().filter(|_| !consent.yes), session);
            if session.confirm(consent, "remove these ACLs")? {
                let deleted = admin.delete_acls(matching.iter().cloned().map(AclFilter::from)).await?;
                let results = matching.into_iter().map(|acl| (acl.clone(), deleted[&acl.into()].clone()));
                session.report.done("removed", AdminResults(results.collect_ordered()));
            }
        }
    }
    Ok(())
}

fn show<'a>(name: &str, acls: impl IntoIterator<Item = &'a Acl>, session: &mut Session) {
    let rows = acls.into_iter().map(|acl| {
        row![
            acl.resource_type.to_string(),
            acl.name,
            acl.pattern_type.to_string(),
            acl.permission.to_string(),
            acl.principal,
            acl.operation.to_string(),
            acl.host
        ]
    });
    session.report.table(name, "resource name pattern permission principal operation host", rows);
}
