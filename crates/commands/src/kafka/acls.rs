//! `kafka-acls`. Resources and entries are sorted, because Kafka's own order depends on the addresses of Java
//! objects.

use std::collections::BTreeSet;
use std::io::IsTerminal;

use anyhow::{Result, ensure};
use klamm_admin::acls::Role;
use klamm_client::Admin;
use klamm_client::admin::{Acl, AclFilter, Operation, PatternType, Permission, ResourceType};
use klamm_util::ordered::CollectOrdered;

use super::Tool;
use super::exception::Exception;
use super::options::{Options, Syntax, parse};
use super::print::{display_or, joined, out};
use crate::support::exit::usage_error;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-acls",
    syntax: Syntax { reaches_controllers: true, ..Syntax::new("klamm acl", GRAMMAR) },
    failure_text: Some(|exception| {
        format!("Error while executing ACL command: {}\n{exception}\n", exception.message)
    }),
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --list: list ACLs
    --add: add ACLs
    --remove: remove ACLs; without a principal, remove all ACLs of the resource
    --force: skip the confirmation; required to remove ACLs without a terminal
    --topic NAME...: a topic resource; * means all topics
    --group ID...: a group resource; * means all groups
    --transactional-id ID...: a transactional ID resource
    --delegation-token ID...: a delegation token resource
    --user-principal User:NAME...: a user resource, for creating tokens on behalf of that user
    --cluster: the cluster resource
    --resource-pattern-type TYPE: literal or prefixed; --list and --remove also accept any or match
    --allow-principal User:NAME...: the principal to allow
    --deny-principal User:NAME...: the principal to deny
    --allow-host ADDRESS...: the host to allow access from (default: any)
    --deny-host ADDRESS...: the host to deny access from (default: any)
    --operation NAME...: Read, Write, Describe and so on (default: All)
    --producer: use the operations that a producer needs
    --idempotent: with --producer, add IdempotentWrite on the cluster
    --consumer: use the operations that a consumer needs
    --principal User:NAME...: list only the ACLs of this principal";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Resource<'a> {
    resource_type: ResourceType,
    name: &'a str,
    /// `None` matches any pattern type.
    pattern_type: Option<PatternType>,
}

impl<'a> Resource<'a> {
    fn from_acl(acl: &'a Acl) -> Self {
        Self { resource_type: acl.resource_type, name: &acl.name, pattern_type: Some(acl.pattern_type) }
    }

    fn filter(&self) -> AclFilter {
        let Self { resource_type, name, pattern_type } = *self;
        AclFilter {
            resource_type: Some(resource_type),
            name: Some(name.to_owned()),
            pattern_type,
            ..AclFilter::default()
        }
    }
}

impl std::fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { resource_type, name, pattern_type } = *self;
        write!(
            f,
            "ResourcePattern(resourceType={resource_type}, name={name}, patternType={})",
            display_or(pattern_type, "ANY")
        )
    }
}

async fn run(options: &Options) -> Result<()> {
    run_action(options).await.map_err(Exception::wrap_execution)
}

async fn run_action(options: &Options) -> Result<()> {
    let action = check(options)?;
    let resources = resources(options)?;
    if action == "list" {
        return list(options, &options.admin().await?, &resources).await;
    }

    ensure!(
        !resources.is_empty(),
        usage_error("You must provide at least one resource, such as --topic or --cluster")
    );
    let acls_by_resource: Vec<_> =
        resources.iter().map(|resource| acls(options, resource)).collect::<Result<_>>()?;

    let admin = options.admin().await?;
    for (resource, acls) in resources.iter().zip(acls_by_resource) {
        if action == "add" {
            add(&admin, resource, acls).await?;
        } else if options.has("force") || is_confirmed(resource, &acls)? {
            let resource_filter = acls.is_empty().then(|| resource.filter());
            let acl_filters =
                acls.into_iter().map(|acl| AclFilter { pattern_type: resource.pattern_type, ..acl.into() });
            admin.delete_acls(acl_filters.chain(resource_filter)).await?.all()?;
        }
    }
    Ok(())
}

/// Validates the combination of options and returns the action.
fn check(options: &Options) -> Result<&'static str> {
    options.excludes("list", &["producer", "consumer", "allow-principal", "deny-principal"])?;
    options.excludes("operation", &["producer", "consumer"])?;
    options.excludes("deny-principal", &["producer", "consumer"])?;
    options.only_with("list", &["principal"])?;
    options.only_with("topic", &["producer", "consumer"])?;
    options.only_with("group", &["consumer"])?;
    options.only_with("producer", &["idempotent"])?;
    // Kafka ignores these options if no principal is given, so `--remove` would delete all ACLs of the
    // resource.
    options.only_with("allow-principal", &["allow-host", "producer", "consumer"])?;
    options.only_with("deny-principal", &["deny-host"])?;
    if !options.has("deny-principal") {
        options.only_with("allow-principal", &["add", "operation"])?;
    }
    options.exactly_one(&["list", "add", "remove"])
}

fn resources(options: &Options) -> Result<BTreeSet<Resource<'_>>> {
    let pattern = options.get("resource-pattern-type").unwrap_or("literal");
    let pattern_type = (!pattern.eq_ignore_ascii_case("any"))
        .then(|| parse("resource-pattern-type", pattern))
        .transpose()?;
    ensure!(
        !(options.has("add") && matches!(pattern_type, None | Some(PatternType::Match))),
        usage_error(format!(
            "A '--resource-pattern-type' value of '{pattern}' is not valid when adding acls."
        ))
    );
    let resources = options.given.iter().filter_map(|(option, name)| {
        let (resource_type, name, pattern_type) = match *option {
            "cluster" | "idempotent" => (ResourceType::Cluster, "kafka-cluster", Some(PatternType::Literal)),
            "user-principal" => (ResourceType::User, name.trim(), pattern_type),
            // The other resource options have the same names as their resource types.
            other => (other.parse().ok()?, name.trim(), pattern_type),
        };
        Some(Resource { resource_type, name, pattern_type })
    });
    Ok(resources.collect_ordered())
}

fn operations(options: &Options, resource_type: ResourceType) -> Result<Vec<Operation>> {
    use Operation::*;
    if options.has("producer") || options.has("consumer") {
        let roles = [("producer", Role::Producer), ("consumer", Role::Consumer)]
            .into_iter()
            .filter(|(option, _)| options.has(option));
        let mut operations: Vec<_> =
            roles.flat_map(|(_, role)| role.operations(resource_type)).copied().collect();
        if resource_type == ResourceType::Cluster && options.has("idempotent") {
            operations.push(IdempotentWrite);
        }
        ensure!(
            !operations.is_empty(),
            usage_error(format!("that role has no operations on a {resource_type} resource"))
        );
        return Ok(operations);
    }

    let valid: &[_] = match resource_type {
        ResourceType::Topic => {
            &[All, Read, Write, Create, Describe, Delete, Alter, DescribeConfigs, AlterConfigs]
        }
        ResourceType::Group => &[All, Read, Describe, Delete, DescribeConfigs, AlterConfigs],
        ResourceType::Cluster => {
            &[All, Create, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite, Alter, Describe]
        }
        ResourceType::TransactionalId => &[All, Describe, Write, TwoPhaseCommit],
        ResourceType::User => &[All, CreateTokens, DescribeTokens],
        _ => &[All, Describe],
    };

    let requested: Vec<_> =
        options.all("operation").iter().map(|name| parse("operation", name.trim())).collect::<Result<_>>()?;
    ensure!(
        requested.iter().all(|operation| valid.contains(operation)),
        usage_error(format!(
            "ResourceType {resource_type} only supports operations [{}]",
            joined(valid, ", ")
        ))
    );
    Ok(if requested.is_empty() { vec![All] } else { requested })
}

fn acls(options: &Options, resource: &Resource<'_>) -> Result<BTreeSet<Acl>> {
    let operations = operations(options, resource.resource_type)?;
    let mut acls = BTreeSet::new();
    for (side, permission) in [("allow", Permission::Allow), ("deny", Permission::Deny)] {
        let hosts =
            Some(options.all(&format!("{side}-host"))).filter(|hosts| !hosts.is_empty()).unwrap_or(vec!["*"]);
        for principal in options.all(&format!("{side}-principal")) {
            ensure!(
                principal.contains(':'),
                "expected a string in format principalType:principalName but got {principal}"
            );
            for host in &hosts {
                acls.extend(operations.iter().map(|&operation| Acl {
                    resource_type: resource.resource_type,
                    name: resource.name.to_owned(),
                    pattern_type: resource.pattern_type.unwrap_or(PatternType::Unknown),
                    principal: principal.trim().to_owned(),
                    host: host.trim().to_owned(),
                    operation,
                    permission,
                }));
            }
        }
    }
    Ok(acls)
}

fn entry(acl: &Acl) -> String {
    let Acl { principal, host, operation, permission, .. } = acl;
    format!("(principal={principal}, host={host}, operation={operation}, permissionType={permission})")
}

fn entries<'a>(acls: impl IntoIterator<Item = &'a Acl>) -> String {
    joined(acls.into_iter().map(|acl| format!("\t{}", entry(acl))), "\n")
}

async fn list(options: &Options, admin: &Admin, resources: &BTreeSet<Resource<'_>>) -> Result<()> {
    let mut matching = BTreeSet::new();
    for filter in resources.iter().map(Resource::filter).chain(resources.is_empty().then(AclFilter::default))
    {
        matching.extend(admin.describe_acls(&filter).await?);
    }

    let print = |acls: Vec<&Acl>| {
        for resource_acls in acls.chunk_by(|a, b| Resource::from_acl(a) == Resource::from_acl(b)) {
            out!(
                "Current ACLs for resource `{}`:\n{}\n",
                Resource::from_acl(resource_acls[0]),
                entries(resource_acls.iter().copied())
            );
        }
    };

    if !options.has("principal") {
        print(matching.iter().collect());
    }
    for principal in options.all("principal").into_iter().map(str::trim) {
        out!("ACLs for principal `{principal}`");
        print(matching.iter().filter(|acl| acl.principal == principal).collect());
    }
    Ok(())
}

async fn add(admin: &Admin, resource: &Resource<'_>, mut acls: BTreeSet<Acl>) -> Result<()> {
    for existing in admin.describe_acls(&resource.filter()).await?.iter().filter(|acl| acls.remove(acl)) {
        out!("Acl (pattern={resource}, entry={}) already exists.", entry(existing));
    }
    if !acls.is_empty() {
        out!("Adding ACLs for resource `{resource}`: \n {}\n", entries(&acls));
        admin.create_acls(acls).await?.all()?;
    }
    Ok(())
}

fn is_confirmed(resource: &Resource<'_>, acls: &BTreeSet<Acl>) -> Result<bool> {
    ensure!(
        std::io::stdin().is_terminal(),
        usage_error(
            "cannot ask for confirmation without a terminal, so nothing was changed; add --force to \
             remove the ACLs"
        )
    );
    if acls.is_empty() {
        out!("Are you sure you want to delete all ACLs for resource filter `{resource}`? (y/n)");
    } else {
        out!(
            "Are you sure you want to remove ACLs: \n {}\n from resource filter `{resource}`? (y/n)",
            entries(acls)
        );
    }
    Ok(std::io::stdin().lines().next().transpose()?.is_some_and(|answer| answer.eq_ignore_ascii_case("y")))
}
