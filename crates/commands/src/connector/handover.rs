//! `klamm connector move`, which hands a connector over to another Connect cluster.
//!
//! **Invariant:** the connector is resumed on one side only while it is stopped on the other. An interrupted move leaves
//! it stopped on both, and the same command then completes the move.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use klamm_admin::connect::{ConnectorConfig, HIDDEN, connector_path};
use serde_json::{Value, json};

use super::worker::{PartitionOffset, Worker, describe_problems};
use crate::support::exit::usage_error;
use crate::support::session::{Session, connector_setting};

/// Java's worker can report a connector as stopped just before its last offsets become visible.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The endings of the settings that only older releases of Debezium have.
const OLDER_KEYS: &str = ".drop.tombstones .delete.handling.mode .table.field.event.payload.id \
    .debezium.op.invalid.behavior .debezium.expand.json.payload sanitize.field.names \
    schema.whitelist schema.blacklist table.whitelist table.blacklist column.whitelist column.blacklist";

#[derive(Args)]
pub(super) struct Move {
    name: String,
    /// URL of the worker that has the connector.
    #[arg(long, value_name = "URL")]
    from: String,
    /// URL of the worker that takes it over [default: as for --worker]
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// Set one of the connector's settings on the new worker, such as a password. May be repeated.
    #[arg(short, long = "config", value_name = "KEY=VALUE", value_parser = connector_setting)]
    configs: Vec<(String, String)>,
    /// Leave out one of the connector's settings on the new worker. May be repeated.
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// Confirm that both workers have the same default converters, if the connector does not name its own.
    #[arg(long)]
    same_converters: bool,
    /// Check the configuration on the new worker without moving anything.
    #[arg(long)]
    dry_run: bool,
}

/// A setting that the user has to supply before the connector can move.
#[derive(Debug, PartialEq, thiserror::Error)]
enum MissingSetting {
    #[error("the worker does not reveal {key}; pass --config {key}=VALUE")]
    Secret { key: String },
    #[error(
        "the connector uses its worker's {key}, so its records could change their format; pass --config {key}=CLASS \
         with that converter's settings, or --same-converters if both workers have the same"
    )]
    Converter { key: &'static str },
    #[error(
        "the two classes have different defaults for {key}; pass --config {key}=NAME with the name that is in use"
    )]
    DifferentDefault { key: &'static str },
}

impl Move {
    pub(super) async fn run(
        self,
        worker: Option<&str>,
        timeout: Option<Duration>,
        session: &mut Session,
    ) -> Result<()> {
        let name = &self.name;
        let from = Worker::new(Some(&self.from), session, timeout)?;
        let to = Worker::new(self.to.as_deref().or(worker), session, timeout)?;

        let original = from
            .find(name)
            .await?
            .with_context(|| format!("{} has no connector {name}", from.api.address()))?;
        let existing = to.find(name).await?;
        if existing.is_some() {
            let state = to.api.status(name).await?.connector.state;
            ensure!(state == "STOPPED", "{name} is already {state} on {}", to.api.address());
        }

        let config = self.new_config(&original, existing.as_ref()).map_err(usage_error)?;
        let is_klamm =
            |root: Value| root["commit"].as_str().is_some_and(|commit| commit.starts_with("klamm-"));
        if is_klamm(from.api.call("GET", "/", None).await?) != is_klamm(to.api.call("GET", "/", None).await?)
            && let Some(key) = self.unconfirmed_older_key(&config)
        {
            return Err(usage_error(format!(
                "{key} takes effect in Klamm, but recent releases of Debezium ignore it, so the records could change; pass \
                 --unset {key}, or --config {key}=VALUE to keep it"
            )));
        }

        let mut problems = to.validate(&config).await?;
        // The replication slot is in use until the connector has been stopped.
        problems.retain(|(key, message)| !(key == "slot.name" && message.contains("active")));
        ensure!(
            problems.is_empty(),
            "nothing was changed, because the new worker rejects the configuration:\n{}",
            describe_problems(&problems)
        );
        check_is_not_in_snapshot(&from.offsets(name).await?)?;
        if self.dry_run {
            session.report.done_one("can be moved:", name);
            return Ok(());
        }

        let state = from.api.status(name).await?.connector.state;
        from.set_state(name, "STOPPED").await?;
        let offsets = match copy(name, &config, &from, &to, existing.is_some()).await {
            Ok(offsets) => offsets,
            Err(error) if state == "RUNNING" => {
                let is_resumed = from.set_state(name, "RUNNING").await.is_ok();
                let outcome = if is_resumed { "has been resumed" } else { "is still stopped" };
                return Err(
                    error.context(format!("{name} was not moved, and {outcome} on {}", from.api.address()))
                );
            }
            Err(error) => return Err(error),
        };

        super::show_offsets("offsets", &offsets, session);
        let status = to.set_state(name, if state == "PAUSED" { "PAUSED" } else { "RUNNING" }).await?;
        session.hint(format_args!(
            "{name} remains on {} in the state STOPPED. Do not resume it there; move it back instead.",
            from.api.address()
        ));
        super::show_status(&status, session)
    }

    fn unconfirmed_older_key<'c>(&self, config: &'c ConnectorConfig) -> Option<&'c String> {
        let mut older =
            config.keys().filter(|key| OLDER_KEYS.split_whitespace().any(|ending| key.ends_with(ending)));
        older.find(|key| self.configs.iter().all(|(given, _)| given != *key))
    }

    /// Returns the configuration for the new worker, which already has `existing` if the connector is moving back.
    fn new_config(
        &self,
        original: &ConnectorConfig,
        existing: Option<&ConnectorConfig>,
    ) -> Result<ConnectorConfig, MissingSetting> {
        let mut config = original.clone();
        config.retain(|key, _| !self.unset.contains(key));
        config.extend(self.configs.iter().cloned());

        for (key, value) in config.iter_mut().filter(|(_, value)| *value == HIDDEN) {
            let stored = existing.and_then(|existing| existing.get(key));
            value.clone_from(stored.ok_or_else(|| MissingSetting::Secret { key: key.clone() })?);
        }

        if let Some(key) =
            ["key.converter", "value.converter"].into_iter().find(|key| !config.contains_key(*key))
            && !self.same_converters
        {
            return Err(MissingSetting::Converter { key });
        }

        let is_own_source = |config: &ConnectorConfig| {
            config.get("connector.class").is_some_and(|class| class.trim() == "postgres-source")
        };
        if is_own_source(original) != is_own_source(&config)
            && let Some(key) =
                ["slot.name", "publication.name"].into_iter().find(|key| !config.contains_key(*key))
        {
            return Err(MissingSetting::DifferentDefault { key });
        }
        Ok(config)
    }
}

/// Neither side can continue the other's snapshot.
fn check_is_not_in_snapshot(offsets: &[PartitionOffset]) -> Result<()> {
    for PartitionOffset { offset, .. } in offsets {
        let has_begun = !matches!(offset["snapshot"], Value::Null | Value::Bool(false));
        if has_begun && offset["snapshot_completed"] != true && offset["last_snapshot_record"] != true {
            bail!("the connector is taking a snapshot; move it when that has finished");
        }
        let has_signalled_snapshot =
            offset["incremental_snapshot_collections"].as_str().is_some_and(|tables| tables != "[]");
        ensure!(
            offset["klamm_unfinished"] != true && !has_signalled_snapshot,
            "the connector has stale tables or unfinished snapshots, which would be forgotten; see klamm connector tables"
        );
    }
    Ok(())
}

/// Defines the connector on the new worker, in the state `STOPPED`, and returns the offsets that it has been given.
async fn copy(
    name: &str,
    config: &ConnectorConfig,
    from: &Worker,
    to: &Worker,
    exists: bool,
) -> Result<Vec<PartitionOffset>> {
    let mut offsets = from.offsets(name).await?;
    loop {
        tokio::time::sleep(SETTLE_TIME).await;
        let previous = std::mem::replace(&mut offsets, from.offsets(name).await?);
        if offsets.iter().all(|offset| previous.contains(offset)) {
            break;
        }
    }
    check_is_not_in_snapshot(&offsets)?;

    if exists {
        to.api.call("PUT", &connector_path(name, "/config"), Some(&json!(config))).await?;
    } else {
        to.api
            .call(
                "POST",
                "/connectors",
                Some(&json!({ "name": name, "config": config, "initial_state": "STOPPED" })),
            )
            .await?;
    }
    to.wait_for(name, "STOPPED").await?;

    // The new worker may have offsets from an earlier time, even if the connector has been deleted since.
    let stale = to
        .offsets(name)
        .await?
        .into_iter()
        .filter(|old| offsets.iter().all(|new| new.partition != old.partition));
    let deletions = stale.map(|old| PartitionOffset { offset: Value::Null, ..old });
    let changes: Vec<PartitionOffset> = deletions.chain(offsets.iter().cloned()).collect();
    if !changes.is_empty() {
        to.api.call("PATCH", &connector_path(name, "/offsets"), Some(&json!({ "offsets": changes }))).await?;
    }
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> ConnectorConfig {
        text.split(' ').filter_map(|pair| connector_setting(pair).ok()).collect()
    }

    fn new_config(original: &str, existing: &str, configs: &str) -> Result<ConnectorConfig, MissingSetting> {
        let configs = config(configs).into_iter().collect();
        let handover = Move {
            name: String::new(),
            from: String::new(),
            to: None,
            configs,
            unset: vec!["old".into()],
            same_converters: false,
            dry_run: false,
        };
        handover.new_config(&config(original), Some(&config(existing)))
    }

    #[test]
    fn nothing_that_changes_the_records_is_left_to_a_default() {
        let converters = "key.converter=k value.converter=v";
        assert!(new_config("a=1", "", "").unwrap_err().to_string().contains("--same-converters"));
        assert!(
            new_config("secret=[hidden]", "", converters)
                .unwrap_err()
                .to_string()
                .contains("--config secret=VALUE")
        );
        assert_eq!(
            new_config("secret=[hidden] old=1", "secret=s", converters),
            Ok(config(&format!("secret=s {converters}")))
        );
        let to_java = format!("connector.class=PostgresConnector {converters}");
        assert!(
            new_config("connector.class=postgres-source", "", &to_java)
                .unwrap_err()
                .to_string()
                .contains("slot.name")
        );
    }

    #[test]
    fn only_an_unfinished_snapshot_prevents_a_move() {
        let is_movable =
            |offset| check_is_not_in_snapshot(&[PartitionOffset { partition: Value::Null, offset }]).is_ok();
        assert!(
            is_movable(json!({ "lsn": 1 }))
                && is_movable(json!({ "snapshot": "INITIAL", "snapshot_completed": true }))
        );
        assert!(!is_movable(json!({ "snapshot": "INITIAL", "snapshot_completed": false })));
    }
}
