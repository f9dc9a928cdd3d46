//! The source's life cycle: check the position, publish the tables, take a snapshot, and follow the stream.

use std::sync::atomic::Ordering::Relaxed;

use klamm_client::runtime::BoxFuture;
use serde_json::{Value as Json, json};

use super::catalog::Catalog;
use super::continuity::{self, Halt};
use super::ledger::Job;
use super::options::Options;
use super::position::Position;
use super::review::review;
use super::session::{Session, read_ledger};
use super::{checks, snapshot, stream};
use crate::error::{TaskError, TaskResult};
use crate::postgres::{Connection, PgResult, connect};
use crate::settings::Settings;
use crate::store::SourceState;
use crate::task::{Backlog, Environment, Findings, Source, SourceOutput, TableReport};

/// More gaps in one attempt mean that something keeps causing them, so the task waits before it tries again.
const GAPS_MAX: usize = 3;

pub struct PostgresSource {
    options: Options,
    address: String,
    environment: Environment,
}

impl PostgresSource {
    pub fn from_settings(settings: &Settings<'_>, environment: Environment) -> Self {
        let own = settings.unrecorded().within("database.");
        let address = format!("{}:{}", own.text("hostname", ""), own.text("port", "5432"));
        Self { options: Options::from_settings(settings, &environment), address, environment }
    }

    async fn catalog(&self) -> PgResult<Catalog> {
        Catalog::connect(&self.options, &self.environment).await
    }

    async fn capture(
        &self,
        offset: Option<Json>,
        state: SourceState,
        output: &SourceOutput<'_>,
    ) -> TaskResult<!> {
        let position = offset.as_ref().map(Position::from_json).transpose().map_err(TaskError::fatal)?;
        let mut session = Session::open(&self.options, &self.environment, output, position, &state).await?;
        drop(state);

        for _ in 0..GAPS_MAX {
            match Box::pin(follow(&mut session)).await {
                Err(Halt::Gap(gap)) => continuity::bridge(&mut session, gap).await?,
                Err(Halt::Error(error)) => return Err(error),
            }
        }
        Err(TaskError::transient(
            "the replication slot has had several gaps in a row; check that no other client uses it",
        ))
    }

    /// Runs `heartbeat.action.query` at its interval. The source does not depend on it, so an error is only a warning.
    async fn beat(&self, output: &SourceOutput<'_>) -> ! {
        let Some((sql, interval_ms)) = &self.options.heartbeat else { std::future::pending::<!>().await };

        let mut kept: Option<Connection> = None;
        loop {
            self.environment.cluster.sleep(*interval_ms).await;

            let running = async {
                let mut connection = match kept.take() {
                    Some(connection) => connection,
                    None => {
                        connect(
                            &self.environment.runtime,
                            &self.options.endpoint,
                            false,
                            self.environment.memory_bytes / 4,
                        )
                        .await?
                    }
                };
                connection.execute(sql).await?;
                kept = Some(connection);
                PgResult::Ok(())
            };

            let warning =
                running.await.err().map(|error| format!("heartbeat.action.query has failed: {error}"));
            output.attempt.warn("heartbeat", warning.as_slice());
        }
    }
}

async fn follow(session: &mut Session<'_>) -> Result<!, Halt> {
    let mut replication = continuity::connect_for_replication(session).await?;
    let confirmed = continuity::check(session, &mut replication).await?;
    session.review.is_slot_new = confirmed.is_none();
    review(session).await?;
    let exported = match confirmed {
        Some(_) => None,
        None => Some(continuity::create_slot(session, &mut replication).await?),
    };

    // Tables may have been created while the slot was waiting for open transactions.
    review(session).await?;
    session.review.is_slot_new = false;

    queue_snapshots(session);
    snapshot::take(session, exported.as_deref()).await?;
    drop(replication);

    // A snapshot can take hours, and the new connection may lead to another server.
    let mut replication = continuity::connect_for_replication(session).await?;
    let confirmed = continuity::check(session, &mut replication).await?.expect("the source has a position");
    stream::follow(session, replication, confirmed).await
}

/// Queues the snapshots of all tables that a gap or `snapshot.mode=always` calls for.
fn queue_snapshots(session: &mut Session<'_>) {
    if let Some(reason) = session.repair_reason.take() {
        session.ledger.names().iter().for_each(|name| session.ledger.mark_stale(name, &reason, true));
    }

    let has_started = &session.output.attempt.progress.has_started;
    if session.options.snapshot_mode == "always" && !has_started.load(Relaxed) {
        for name in session.ledger.names() {
            if session.ledger.job(&name).is_none() && session.options.takes_snapshot_of(&name) {
                session.ledger.queue(&name, Job { is_blocking: true, ..Job::repeat() });
            }
        }
    }
}

impl Source for PostgresSource {
    fn partition(&self) -> Json {
        json!({ "server": self.options.topic_prefix })
    }

    fn check(&self) -> BoxFuture<'_, Findings> {
        Box::pin(async {
            let checking = async { checks::examine(&mut self.catalog().await?, &self.options).await };
            checking.await.unwrap_or_else(|error| vec![checks::connection_problem(&error)].into())
        })
    }

    fn check_offset(&self, offset: &Json) -> TaskResult<()> {
        Position::from_json(offset).map(drop).map_err(TaskError::fatal)
    }

    fn slot(&self) -> &str {
        &self.options.slot
    }

    fn address(&self) -> &str {
        &self.address
    }

    fn server(&self) -> BoxFuture<'_, TaskResult<String>> {
        Box::pin(async {
            let row =
                self.catalog().await?.connection.query_one("select pg_postmaster_start_time()", &[]).await?;
            Ok(row.text(0).to_owned())
        })
    }

    fn backlog(&self) -> BoxFuture<'_, TaskResult<Backlog>> {
        Box::pin(async {
            let slot = self.catalog().await?.slot(&self.options.slot).await?;
            Ok(slot.map(|slot| slot.backlog).unwrap_or_default())
        })
    }

    fn tables(&self, state: &SourceState) -> TaskResult<TableReport> {
        Ok(read_ledger(state)?.report())
    }

    fn run<'a>(
        &'a self,
        offset: Option<Json>,
        state: SourceState,
        output: &'a SourceOutput<'a>,
    ) -> BoxFuture<'a, TaskResult<!>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                outcome = self.capture(offset, state, output) => outcome,
                never = self.beat(output) => Ok(never),
            }
        })
    }
}
