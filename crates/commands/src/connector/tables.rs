//! `klamm connector tables`, `snapshot` and `accept`, which show and repair the tables of a source.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use klamm_admin::collections::valid_items;
use klamm_admin::connect::connector_path;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::worker::{Table, TableListing, Worker, read_response};
use crate::support::report::{printable, row};
use crate::support::session::{Consent, Session};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Args)]
pub(super) struct Selection {
    name: String,
    /// The tables, as SCHEMA.TABLE [default: the stale tables]
    #[arg(value_name = "TABLE")]
    tables: Vec<String>,
    /// Select all of the connector's tables.
    #[arg(long, conflicts_with = "tables")]
    all: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SelectedTables {
    #[serde(deserialize_with = "valid_items")]
    tables: Vec<String>,
}

pub(super) async fn list(worker: &Worker, name: &str, session: &mut Session) -> Result<()> {
    let listing = worker.tables(name).await?;
    session.report.table(
        "tables",
        "table state reason",
        listing.tables().map(|table| row![table.name, table.state, table.reason]),
    );
    ensure!(!listing.has_gap(), "{} has failed at a gap, so every table may be stale", printable(name));
    ensure!(
        listing.tables().all(|table| table.state != "stale"),
        "to send the stale tables again, run: klamm connector snapshot {}",
        printable(name)
    );
    Ok(())
}

impl Selection {
    /// `timeout` limits the wait, which is otherwise as long as the snapshots take.
    pub(super) async fn snapshot(
        &self,
        worker: &Worker,
        waits: bool,
        timeout: Option<Duration>,
        session: &mut Session,
    ) -> Result<()> {
        let listing = worker.tables(&self.name).await?;
        let names = self.request(worker, "/tables/snapshot", &listing).await?;
        if names.is_empty() && !listing.has_gap() {
            session.hint("No table is stale. Name the tables, or pass --all.");
        }
        if waits {
            self.wait(worker, &names, timeout).await?;
        }

        let state = if waits { "complete" } else { "requested" };
        session.report.table("snapshots", "table snapshot", names.iter().map(|name| row![name, state]));
        Ok(())
    }

    pub(super) async fn accept(
        &self,
        worker: &Worker,
        consent: Consent,
        session: &mut Session,
    ) -> Result<()> {
        let listing = worker.tables(&self.name).await?;
        let is_for_all = self.all || listing.has_gap();
        let implied =
            listing.tables().filter(|table| self.tables.is_empty() && (is_for_all || table.state == "stale"));
        let names = self.tables.iter().map(String::as_str).chain(implied.map(|table| table.name.as_str()));
        session.report.table("plan", "table", names.map(|name| row![name]));
        if !session.confirm(consent, "accept that the topics of these tables may differ from them")? {
            return Ok(());
        }

        self.request(worker, "/tables/accept", &listing).await?;
        session.report.done_one("accepted:", &self.name);
        Ok(())
    }

    /// Returns the tables that the worker has selected.
    async fn request(&self, worker: &Worker, suffix: &str, listing: &TableListing) -> Result<Vec<String>> {
        let body = json!({ "tables": self.tables, "all": self.all });
        let response = worker.api.call("POST", &connector_path(&self.name, suffix), Some(&body)).await?;
        if listing.has_gap() {
            worker.wait_past_gap(&self.name).await?;
        }
        Ok(read_response::<SelectedTables>(&response).tables)
    }

    async fn wait(&self, worker: &Worker, names: &[String], timeout: Option<Duration>) -> Result<()> {
        let name = printable(&self.name);
        let started = Instant::now();
        loop {
            let listing = worker.tables(&self.name).await?;
            let own: Vec<&Table> =
                listing.tables().filter(|table| names.is_empty() || names.contains(&table.name)).collect();
            if listing.pending_requests == Some(0) && own.iter().all(|table| table.state != "snapshotting") {
                ensure!(
                    own.len() >= names.len() && own.iter().all(|table| table.state == "current"),
                    "not all of the tables are current; see klamm connector tables {name}"
                );
                return Ok(());
            }

            let status = worker.api.status(&self.name).await?;
            let state = status.worst().state.as_str();
            ensure!(
                !matches!(state, "FAILED" | "PAUSED" | "STOPPED"),
                "{name} is {state}; the snapshot continues when it runs"
            );
            ensure!(
                timeout.is_none_or(|timeout| started.elapsed() < timeout),
                "the snapshot is still in progress; see klamm connector status {name}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
