//! `klamm connector`, which manages the connectors of any worker that implements Kafka Connect's REST API.

mod handover;
mod tables;
mod worker;

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use klamm_admin::connect::{ConfigFile, ConnectorStatus, connector_path};
use serde_json::json;

use self::handover::Move;
use self::tables::Selection;
use self::worker::{PartitionOffset, Worker, describe_problems};
use crate::support::exit::usage_error;
use crate::support::report::{printable, row};
use crate::support::session::{Consent, Options, Session, connector_setting};

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm connector create shop.properties           create the connector, and wait until it runs
  klamm connector create shop.json --update        change it if it exists
  klamm connector list                             show states and last errors
  klamm connector snapshot shop public.orders      send one table again, beside the stream
  klamm connector move shop --from java:8083 --to localhost:8083

`klamm connect` starts a worker.";

#[derive(Args)]
pub struct ConnectorCommand {
    #[command(subcommand)]
    verb: ConnectorAction,
    /// URL of a Connect worker [default: the connect.url property, or http://127.0.0.1:8083]
    #[arg(long, global = true, value_name = "URL")]
    worker: Option<String>,
    #[command(flatten)]
    pub(crate) options: Options,
}

#[derive(Subcommand)]
enum ConnectorAction {
    /// List the connectors with their states and last errors.
    List,
    /// Show the state of each of a connector's tasks. The exit code is 1 if one has failed.
    Status { name: String },
    /// Print a connector's configuration as JSON, which `create --update` accepts.
    Get { name: String },
    /// Show how far a connector has read.
    Offsets { name: String },
    /// Show the state of each of a source's tables. The exit code is 1 if one is stale.
    Tables { name: String },
    /// Send a source's tables again, which also removes stale rows from their copies.
    Snapshot {
        #[command(flatten)]
        selection: Selection,
        /// Wait until the snapshots are complete.
        #[arg(long)]
        wait: bool,
    },
    /// Let a source go on without repairing its stale tables, or after a gap. This cancels the tables' snapshots.
    Accept {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        consent: Consent,
    },
    /// Check a configuration, and the database that it names. The exit code is 1 if there are problems.
    Validate(Definition),
    /// Create a connector, and wait until it runs.
    Create {
        #[command(flatten)]
        definition: Definition,
        /// Replace the configuration if the connector exists.
        #[arg(long)]
        update: bool,
    },
    /// Pause a connector.
    Pause { name: String },
    /// Stop a connector, so that its offsets can be changed.
    Stop { name: String },
    /// Resume a paused or stopped connector.
    Resume { name: String },
    /// Restart a connector's tasks.
    Restart {
        name: String,
        /// Restart only the tasks that have failed.
        #[arg(long)]
        only_failed: bool,
    },
    /// Delete a connector's offsets, so that it starts from the beginning.
    Reset {
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete a connector. Its topics and offsets remain.
    Delete {
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Move a connector to another Connect cluster, where it continues at its offsets.
    Move(Move),
}

#[derive(Args)]
struct Definition {
    /// The configuration as JSON or properties, or - for stdin.
    #[arg(required_unless_present = "configs")]
    file: Option<PathBuf>,
    /// The connector's name [default: the name in the file, or the file's name]
    #[arg(long)]
    name: Option<String>,
    /// Set one of the connector's settings. May be repeated.
    #[arg(short, long = "config", value_name = "KEY=VALUE", value_parser = connector_setting)]
    configs: Vec<(String, String)>,
}

pub(crate) async fn run(command: ConnectorCommand, session: &mut Session) -> Result<()> {
    let timeout = command.options.timeout;
    let worker = Worker::new(command.worker.as_deref(), session, timeout)?;
    match command.verb {
        ConnectorAction::List => list(&worker, session).await,
        ConnectorAction::Status { name } => show_status(&worker.api.status(&name).await?, session),
        ConnectorAction::Get { name } => {
            let config = worker.api.call("GET", &connector_path(&name, "/config"), None).await?;
            Ok(crate::support::terminal::print_stdout(format!("{config:#}\n"))?)
        }
        ConnectorAction::Offsets { name } => {
            show_offsets("offsets", &worker.offsets(&name).await?, session);
            Ok(())
        }
        ConnectorAction::Tables { name } => tables::list(&worker, &name, session).await,
        ConnectorAction::Snapshot { selection, wait } => {
            selection.snapshot(&worker, wait, timeout, session).await
        }
        ConnectorAction::Accept { selection, consent } => selection.accept(&worker, consent, session).await,
        ConnectorAction::Validate(definition) => validate(&worker, &definition.read()?, session).await,
        ConnectorAction::Create { definition, update } => {
            create(&worker, &definition.read()?, update, session).await
        }
        ConnectorAction::Pause { name } => show_status(&worker.set_state(&name, "PAUSED").await?, session),
        ConnectorAction::Stop { name } => show_status(&worker.set_state(&name, "STOPPED").await?, session),
        ConnectorAction::Resume { name } => show_status(&worker.set_state(&name, "RUNNING").await?, session),
        ConnectorAction::Restart { name, only_failed } => {
            let path = connector_path(&name, &format!("/restart?includeTasks=true&onlyFailed={only_failed}"));
            worker.api.call("POST", &path, None).await?;
            show_status(&worker.status_after_restart(&name).await?, session)
        }
        ConnectorAction::Reset { name, consent } => reset(&worker, &name, consent, session).await,
        ConnectorAction::Delete { name, consent } => delete(&worker, &name, consent, session).await,
        ConnectorAction::Move(handover) => handover.run(command.worker.as_deref(), timeout, session).await,
    }
}

async fn list(worker: &Worker, session: &mut Session) -> Result<()> {
    let statuses = worker.api.statuses().await?;
    if statuses.is_empty() {
        session.hint("There are no connectors. Create one with: klamm connector create FILE");
    }
    let rows = statuses.iter().map(|status| {
        row![status.name, status.kind, status.worst().state, status.task_counts(), status.worst().error]
    });
    session.report.table("connectors", "name type state tasks error", rows);
    Ok(())
}

fn show_offsets(table: &str, offsets: &[PartitionOffset], session: &mut Session) {
    let rows = offsets.iter().map(|entry| row![entry.partition, entry.offset]);
    session.report.table(table, "partition offset", rows);
}

/// Shows the tasks, and fails with the error of a task that has failed.
fn show_status(status: &ConnectorStatus, session: &mut Session) -> Result<()> {
    let tasks = status.tasks.iter().map(|(id, task)| (Some(*id), task));
    let all = [(None, &status.connector)].into_iter().chain(tasks);
    let rows = all.map(|(id, task)| row![status.name, id, task.state, task.worker, task.error]);
    session.report.table("tasks", "connector task state worker error", rows);
    ensure!(status.worst().state != "FAILED", "{} has failed", printable(&status.name));
    Ok(())
}

async fn validate(worker: &Worker, file: &ConfigFile, session: &mut Session) -> Result<()> {
    let problems = worker.validate(&file.config).await?;
    if problems.is_empty() {
        session.report.done_one("valid:", &file.name);
        return Ok(());
    }
    if session.report.is_json {
        session.report.table(
            "problems",
            "setting problem",
            problems.iter().map(|(key, message)| row![key, message]),
        );
    }
    bail!("{} is not valid:\n{}", printable(&file.name), describe_problems(&problems))
}

async fn create(worker: &Worker, file: &ConfigFile, may_update: bool, session: &mut Session) -> Result<()> {
    let ConfigFile { name, config } = file;
    let previous = worker.find(name).await?;
    if previous.is_some() && !may_update {
        bail!("the connector {} already exists; to change it, add --update", printable(name));
    }
    // This is for the warnings. The request below reports any problem.
    let _ = worker.validate(config).await;

    if previous.is_some() {
        worker.api.call("PUT", &connector_path(name, "/config"), Some(&json!(config))).await?;
        return show_status(&worker.status_after_restart(name).await?, session);
    }
    worker.api.call("POST", "/connectors", Some(&json!({ "name": name, "config": config }))).await?;
    show_status(&worker.wait_for(name, "RUNNING").await?, session)
}

async fn reset(worker: &Worker, name: &str, consent: Consent, session: &mut Session) -> Result<()> {
    let state = worker.api.status(name).await?.connector.state;
    show_offsets("plan", &worker.offsets(name).await?, session);
    if !session.confirm(consent, "delete these offsets")? {
        return Ok(());
    }

    worker.set_state(name, "STOPPED").await?;
    worker.api.call("DELETE", &connector_path(name, "/offsets"), None).await?;
    if state != "STOPPED" {
        worker.set_state(name, if state == "PAUSED" { "PAUSED" } else { "RUNNING" }).await?;
    }
    session.report.done_one("reset", name);
    Ok(())
}

async fn delete(worker: &Worker, name: &str, consent: Consent, session: &mut Session) -> Result<()> {
    let info = worker.api.call("GET", &connector_path(name, ""), None).await?;
    let class = info["config"]["connector.class"].as_str().unwrap_or_default();
    session.report.table("plan", "connector class", (!consent.yes).then(|| row![name, class]));
    if !session.confirm(consent, "delete this connector")? {
        return Ok(());
    }

    worker.api.call("DELETE", &connector_path(name, ""), None).await?;
    session.report.done_one("deleted", name);
    if class == "postgres-source" || class.ends_with("PostgresConnector") {
        tracing::warn!(
            "PostgreSQL keeps its WAL for the connector's replication slot. If the connector will not return, find the \
             slot in pg_replication_slots, and run SELECT pg_drop_replication_slot('NAME')"
        );
    }
    Ok(())
}

impl Definition {
    fn read(&self) -> Result<ConfigFile> {
        let mut bytes = Vec::new();
        let path = match self.file.as_deref() {
            Some(path) if path == Path::new("-") => {
                std::io::stdin().read_to_end(&mut bytes).map(|_| Path::new(""))?
            }
            Some(path) => {
                bytes = std::fs::read(path)
                    .map_err(|error| usage_error(format!("cannot read {}: {error}", path.display())))?;
                path
            }
            None => Path::new(""),
        };

        let ConfigFile { name, mut config } = ConfigFile::parse(path, &bytes).map_err(usage_error)?;
        config.extend(self.configs.iter().cloned());
        let name = self.name.as_ref().or(config.get("name")).unwrap_or(&name).trim().to_owned();
        if name.is_empty() {
            return Err(usage_error("the connector has no name; pass --name"));
        }
        config.insert("name".to_owned(), name.clone());
        Ok(ConfigFile { name, config })
    }
}
