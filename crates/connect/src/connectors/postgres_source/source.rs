//! The source's life cycle: check the position, publish the tables, take a snapshot, and follow the stream.

use std::convert::Infallible;

use klamm_client::runtime::BoxFuture;
use serde_json::{Value as Json, json};

use super::catalog::Catalog;
use super::options::Options;
use super::position::Position;
use super::session::Session;
use super::{checks, snapshot, stream};
use crate::error::{TaskError, TaskResult};
use crate::settings::{Problem, Settings};
use crate::task::{Environment, Source, SourceOutput};

/// How long the server may take to release the slot after a connection has been closed.
const RELEASE_MS_MAX: u64 = 5_000;
const RELEASE_POLL_MS: u64 = 50;

pub struct PostgresSource {
    options: Options,
    environment: Environment,
}

impl PostgresSource {
    pub fn from_settings(settings: &Settings<'_>, environment: Environment) -> Self {
        Self { options: Options::from_settings(settings, &environment), environment }
    }

    async fn capture(&self, offset: Option<Json>, output: &SourceOutput) -> TaskResult<Infallible> {
        let position = offset
            .as_ref()
            .map_or_else(|| Ok(Position::initial()), Position::from_json)
            .map_err(TaskError::Fatal)?;
        let mut session = Session::open(&self.options, &self.environment, output, position).await?;
        self.wait_for_slot(&mut session).await?;
        let mut replication = session.connect_for_replication().await?;
        let needs_slot = session.check_position(&mut replication, offset.is_some()).await?;
        // The publication must be older than the slot, because the stream sees the catalog of its own time.
        let mut new_tables = session.find_new_tables(!needs_slot).await?;
        let exported = if needs_slot { Some(session.create_slot(&mut replication).await?) } else { None };
        snapshot::take(&mut session, &mut new_tables, exported.as_deref()).await?;
        drop(replication);
        loop {
            self.wait_for_slot(&mut session).await?;
            let replication = session.connect_for_replication().await?;
            new_tables = stream::follow(&mut session, replication).await?;
            snapshot::take(&mut session, &mut new_tables, None).await?;
        }
    }

    /// Gives the previous connection a moment to release the slot, so that an ordinary restart reports no error.
    async fn wait_for_slot(&self, session: &mut Session<'_>) -> TaskResult<()> {
        for _ in 0..RELEASE_MS_MAX / RELEASE_POLL_MS {
            if session
                .catalog
                .slot(&self.options.slot)
                .await?
                .is_none_or(|slot| slot.active_process.is_none())
            {
                break;
            }
            self.environment.cluster.sleep(RELEASE_POLL_MS).await;
        }
        Ok(())
    }
}

impl Source for PostgresSource {
    fn partition(&self) -> Json {
        json!({ "server": self.options.topic_prefix })
    }

    fn check(&self) -> BoxFuture<'_, Vec<Problem>> {
        Box::pin(async {
            let checking = async {
                checks::problems(
                    &mut Catalog::connect(&self.options, &self.environment).await?,
                    &self.options,
                )
                .await
            };
            checking.await.unwrap_or_else(|error| vec![checks::connection_problem(&error)])
        })
    }

    fn check_offset(&self, offset: &Json) -> Result<(), String> {
        Position::from_json(offset).map(drop)
    }

    fn run<'a>(
        &'a self,
        offset: Option<Json>,
        output: &'a SourceOutput,
    ) -> BoxFuture<'a, TaskResult<Infallible>> {
        Box::pin(self.capture(offset, output))
    }
}
