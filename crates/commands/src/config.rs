//! `klamm config get`, `set` and `unset`, which manage the configuration of a running cluster.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};
use klamm_admin::deletions::count_endangered;
use klamm_admin::risks::{self, Concern, Risk};
use klamm_client::Admin;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_util::ordered::{CollectOrdered, singleton};

use crate::support::report::{counted, row};
use crate::support::session::{Consent, Options, Session, setting};

/// The subcommands of `klamm config` that connect to a cluster.
#[derive(Subcommand)]
pub enum ConfigCommand {
    /// Show the configuration of a topic, broker or group, for example: klamm config get topic orders
    Get(Get),
    /// Set some keys and leave the others unchanged, for example: klamm config set topic orders
    /// retention.ms=7d
    Set(Set),
    /// Reset keys to their defaults.
    Unset(Unset),
}

#[derive(Args)]
pub struct Get {
    /// The resource type: topic, broker, broker-logger, group or client-metrics.
    kind: ConfigKind,
    /// The resource name or ID, or `default` for the cluster-wide broker defaults [default: all resources of
    /// that type]
    name: Option<String>,
    /// Show only these keys, regardless of where their values come from.
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
    /// Also show default values.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Args)]
pub struct Set {
    #[command(flatten)]
    what: ConfigTarget,
    /// The values to set, such as retention.ms=7d or retention.bytes=1.5GiB. KEY+=ITEM adds an item to a list, and
    /// KEY-=ITEM removes one.
    #[arg(value_name = "KEY=VALUE", value_parser = setting, required = true)]
    values: Vec<(String, String)>,
    #[command(flatten)]
    options: Options,
}

#[derive(Args)]
pub struct Unset {
    #[command(flatten)]
    what: ConfigTarget,
    #[arg(value_name = "KEY", required = true)]
    keys: Vec<String>,
    #[command(flatten)]
    options: Options,
}

#[derive(Args)]
struct ConfigTarget {
    /// The resource type: topic, broker, broker-logger, group or client-metrics.
    kind: ConfigKind,
    /// The resource name or ID, or `default` for the cluster-wide broker defaults.
    name: String,
    /// Have the broker validate the change without applying it.
    #[arg(long)]
    dry_run: bool,
    /// Make a change that deletes existing records without asking.
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
}

impl ConfigTarget {
    async fn change(self, changes: Changes, admin: &Admin, session: &mut Session) -> Result<()> {
        let resource = resource(self.kind, &self.name);
        let concerns = risks::of_settings(admin, &resource, &changes).await;
        // A change that the broker would reject needs no question, and fails below.
        if !concerns.is_empty() && validate(&resource, &changes, admin).await.is_ok() {
            let consent = Consent { yes: self.yes, dry_run: self.dry_run };
            confirm(&resource, &changes, &concerns, consent, admin, session).await?;
        }
        apply(resource, changes, self.dry_run, admin, session).await
    }
}

type Changes = BTreeMap<String, ConfigChange>;

fn resource(kind: ConfigKind, name: &str) -> ConfigResource {
    ConfigResource::new(kind, if kind == ConfigKind::Broker && name == "default" { "" } else { name })
}

impl ConfigCommand {
    /// Runs the command, prints any error, and returns the exit code.
    pub fn run(self) -> ExitCode {
        let (Self::Get(Get { options, .. })
        | Self::Set(Set { options, .. })
        | Self::Unset(Unset { options, .. })) = &self;
        Session::run(options.clone(), self, async |command, session| {
            let admin = session.admin().await?;
            match command {
                Self::Get(args) => get(args, &admin, session).await,
                Self::Set(Set { what, values, .. }) => what.change(changes(&values), &admin, session).await,
                Self::Unset(Unset { what, keys, .. }) => {
                    let changes = keys.into_iter().map(|key| (key, ConfigChange::Delete)).collect_ordered();
                    what.change(changes, &admin, session).await
                }
            }
        })
    }
}

async fn get(Get { kind, name, keys, all, .. }: Get, admin: &Admin, session: &mut Session) -> Result<()> {
    let resources = match name {
        Some(name) => vec![resource(kind, &name)],
        None => admin
            .list_config_resources(kind)
            .await?
            .into_iter()
            .chain((kind == ConfigKind::Broker).then(|| resource(kind, "default")))
            .collect(),
    };

    let mut rows = Vec::new();
    for (resource, entries) in session.report.keep_successes(admin.describe_configs(resources).await?) {
        if let Some(key) = keys.iter().find(|key| !entries.contains_key(*key)) {
            let nearest = klamm_util::nearest::nearest_key(key, entries.keys().map(String::as_str));
            anyhow::bail!(
                "unknown configuration key {key} for {resource}{}",
                nearest.map_or(String::new(), |key| format!("; did you mean {key}?"))
            );
        }

        let shown = entries.iter().filter(|(key, entry)| {
            if keys.is_empty() { all || entry.source == resource.own_source() } else { keys.contains(key) }
        });
        let name = if resource.name.is_empty() { "default" } else { &resource.name };
        rows.extend(shown.map(|(key, entry)| {
            row![
                name,
                key,
                entry.source.to_string(),
                if entry.is_sensitive { Some("(secret)") } else { entry.value.as_deref() }
            ]
        }));
    }

    if rows.is_empty() && !all {
        session.hint("nothing is set; --all shows the defaults");
    }
    session.report.table("configs", "name key source value", rows);
    Ok(())
}

/// Names the risks of a change. If it would delete existing records, this fails unless the user agrees.
pub(crate) async fn confirm(
    resource: &ConfigResource,
    changes: &Changes,
    concerns: &[Concern],
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    concerns.iter().for_each(|concern| tracing::warn!("{concern}"));
    if concerns.iter().all(|concern| concern.risk != Risk::DeletesRecords) {
        return Ok(());
    }

    let records = match count_endangered(admin, resource, changes).await {
        Ok(0) => return Ok(()),
        Ok(count) => format!("up to {}", counted(count, "existing record")),
        Err(error) => format!("an unknown number of existing records ({error})"),
    };
    // The question and the refusal have the count themselves.
    if consent.yes || consent.dry_run {
        tracing::warn!("with --yes, this change deletes {records}");
    }
    session.confirm(consent, &format!("delete {records}")).map(drop)
}

pub(crate) async fn validate(resource: &ConfigResource, changes: &Changes, admin: &Admin) -> Result<()> {
    Ok(admin.dry_run().alter_configs(singleton((resource.clone(), changes.clone()))).await?.one()?)
}

pub(crate) fn changes(values: &[(String, String)]) -> Changes {
    let changes =
        values.iter().cloned().map(|(key, value)| match (key.strip_suffix('+'), key.strip_suffix('-')) {
            (Some(key), _) => (key.to_owned(), ConfigChange::Append(value)),
            (_, Some(key)) => (key.to_owned(), ConfigChange::Subtract(value)),
            _ => (key, ConfigChange::Set(value)),
        });
    changes.collect_ordered()
}

pub(crate) async fn apply(
    resource: ConfigResource,
    changes: Changes,
    is_dry_run: bool,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let changes = singleton((resource, changes));
    match is_dry_run {
        true => session.report.done("would change", admin.dry_run().alter_configs(changes).await?),
        false => session.report.done("changed", admin.alter_configs(changes).await?),
    }
    Ok(())
}
