//! The sink's connection, its positions, and the topics that must wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_client::runtime::BoxFuture;
use klamm_client::{Partitions, TopicPartition};
use klamm_protocol::time::MonoMs;
use klamm_util::ordered::CollectOrdered;

use super::batch::{Batch, Interruption, State};
use super::catalog::DDL_LOCK;
use super::notes::{FRESH, LANDMARK, SNAPSHOT, TOPIC_ID, WARNING};
use super::offsets::{self, Move};
use super::options::{Options, StaleRows};
use super::snapshots::{Snapshot, Stage, Sweeper, warning};
use crate::data::Record;
use crate::error::{TaskError, TaskResult};
use crate::postgres::{Connection, PgError, PgResult, connect, quote};
use crate::settings::{Problem, Settings};
use crate::task::{Environment, PartitionOffsets, Sink, SinkPosition, SinkPositions};

/// The first setting releases the locks of a worker that has stopped responding. The second one makes a long wait
/// visible in the task's status.
const SESSION_SETTINGS: &str = "set idle_in_transaction_session_timeout = '20s'; set lock_timeout = '60s'";

/// How long the other topics are written before the postponed ones are tried again.
const POSTPONED_MS: u64 = 4_000;
const INSUFFICIENT_PRIVILEGE: &str = "42501";
const IS_OPEN: &str = "the connection is opened with the first partitions";

pub struct PostgresSink {
    options: Options,
    environment: Environment,
    connection: Option<Connection>,
    state: State,
    /// The topics whose last write had to wait, with the reasons.
    postponed: BTreeMap<Arc<str>, String>,
    /// Those of them that are not tried again before `retry_at`.
    waiting: BTreeSet<Arc<str>>,
    retry_at: MonoMs,
}

impl PostgresSink {
    pub fn from_settings(settings: &Settings<'_>, environment: Environment) -> Self {
        let options = Options::from_settings(settings, &environment);
        Self {
            options,
            environment,
            connection: None,
            state: State::default(),
            postponed: BTreeMap::new(),
            waiting: BTreeSet::new(),
            retry_at: MonoMs(0),
        }
    }

    async fn connect(&self) -> PgResult<Connection> {
        let mut connection =
            connect(&self.environment.runtime, &self.options.endpoint, false, self.environment.memory_bytes)
                .await?;
        connection.execute(SESSION_SETTINGS).await?;
        if self.options.is_replica {
            match connection.execute("set session_replication_role = replica").await {
                Err(error) if error.code() == INSUFFICIENT_PRIVILEGE => {
                    return Err(PgError::Unusable(format!(
                        "the user may not use klamm.session.replication.role. Run: GRANT SET ON PARAMETER session_replication_role TO {};",
                        quote(&self.options.endpoint.user)
                    )));
                }
                outcome => _ = outcome?,
            }
        }
        Ok(connection)
    }

    async fn connect_with_offsets(&self) -> PgResult<Connection> {
        let mut connection = self.connect().await?;
        if !offsets::exists(&mut connection).await? {
            connection.execute(&format!("{DDL_LOCK} {}", offsets::CREATE)).await?;
        }
        Ok(connection)
    }

    async fn problems(&self) -> PgResult<Vec<Problem>> {
        let sql = "select case when to_regclass('klamm_offsets') is null then has_schema_privilege(current_schema(), 'create')
            else (select bool_and(has_table_privilege('klamm_offsets', name)) from unnest(array['select', 'insert', 'update']) name) end";
        let mut connection = self.connect().await?;
        if connection.query_one("select current_schema() is null", &[]).await?.flag(0) {
            return Ok(vec![Problem::new(
                "connection.url",
                "no schema in currentSchema or the user's search_path exists",
            )]);
        }
        if connection.query_one(sql, &[]).await?.flag(0) {
            return Ok(Vec::new());
        }
        let grant = format!(
            "GRANT SELECT, INSERT, UPDATE ON klamm_offsets TO {};",
            quote(&self.options.endpoint.user)
        );
        Ok(vec![Problem::new(
            "connection.user",
            format!("the user cannot store the sink's offsets. Run: {} {grant}", offsets::CREATE),
        )])
    }

    async fn assign(&mut self, partitions: &Partitions) -> TaskResult<Option<SinkPositions>> {
        if self.connection.is_none() {
            self.connection = Some(self.connect_with_offsets().await?);
        }
        let connection = self.connection.as_mut().expect(IS_OPEN);
        let group = &self.options.group;
        let moves: Vec<Move<'_>> = partitions.iter().map(|partition| (partition, None, None)).collect();
        offsets::add_missing(connection, group, &moves).await?;

        let mut stored = offsets::read(connection, group).await?;
        stored.retain(|partition, _| partitions.contains(partition));
        self.state.expected.retain(|partition, _| !partitions.contains(partition));
        self.state.expected.extend(stored.clone());

        let topics: Vec<&str> = partitions.iter().map(|partition| &*partition.topic).collect();
        let mut ids =
            TOPIC_ID.read(connection, group, &topics).await?.into_iter().collect_ordered::<BTreeMap<_, _>>();
        let landmarks =
            LANDMARK.read(connection, group, &topics).await?.into_iter().collect_ordered::<BTreeMap<_, _>>();
        let positions = stored.into_iter().map(|(partition, offset)| {
            let topic_id = ids.remove(&partition);
            let fields = landmarks.get(&partition).and_then(|text| text.split_once(' '));
            let landmark = fields.and_then(|(offset, time)| offset.parse().ok().zip(time.parse().ok()));
            (partition, SinkPosition { offset, topic_id, landmark, is_fresh: false })
        });
        Ok(Some(positions.collect_ordered()))
    }

    async fn store_positions(&mut self, positions: &SinkPositions) -> TaskResult<()> {
        let Self { options, environment, state, .. } = self;
        let connection = self.connection.as_mut().expect(IS_OPEN);
        let mut moves = Vec::new();
        let mut ids = Vec::new();
        let mut unmarked = Vec::new();
        let mut fresh = Vec::new();
        for (partition, position) in positions {
            moves.push((
                partition,
                state.expected.insert(partition.clone(), position.offset),
                Some(position.offset),
            ));
            ids.extend(position.topic_id.clone().map(|id| (partition.clone(), id)));
            unmarked.extend(position.landmark.is_none().then(|| (partition.clone(), String::new())));
            // Only a sink with Java's class name is taken for its successor.
            let is_fresh = position.is_fresh
                || options.is_native() && moves.last().is_some_and(|(_, stored, _)| stored.is_none());
            fresh.extend(is_fresh.then(|| (partition.clone(), position.offset.to_string())));
            state.snapshots.remove(&partition.topic);
        }
        state.has_warnings = true;

        connection.execute("begin").await?;
        if !offsets::advance(connection, &options.group, &moves).await? {
            return Err(TaskError::transient(offsets::CHANGED));
        }
        TOPIC_ID.set(connection, &options.group, &ids).await?;
        LANDMARK.set(connection, &options.group, &unmarked).await?;
        FRESH.set(connection, &options.group, &fresh).await?;
        connection.execute("commit").await?;

        // A range may have been removed while no task was running.
        let configs = environment.configs.subscribe().borrow().clone();
        let mut topics: Vec<&str> = positions.keys().map(|partition| &*partition.topic).collect();
        topics.retain(|topic| configs.snapshot_range(topic).is_none());
        for (partition, _) in SNAPSHOT.read(connection, &options.group, &topics).await? {
            Sweeper { connection, options, environment, topic: &partition.topic }.forget().await?;
        }
        Ok(())
    }

    /// Looks for new ranges and takes their first step. With `advances_all`, the known ones take their next step too.
    async fn follow_snapshots(&mut self, topics: BTreeSet<Arc<str>>, advances_all: bool) -> TaskResult<()> {
        let Self { options, environment, state, .. } = self;
        let configs = environment.configs.subscribe().borrow().clone();
        for topic in &topics {
            let mut sweeper =
                Sweeper { connection: self.connection.as_mut().expect(IS_OPEN), options, environment, topic };
            let known = state.snapshots.remove(topic);
            let Some(range) = configs.snapshot_range(topic).filter(|_| options.keeps_rows_current()) else {
                if known.is_some() {
                    sweeper.forget().await?;
                }
                continue;
            };

            let known = known.filter(|known| known.range.id == range.id);
            let is_new = known.is_none();
            let mut snapshot = match known {
                Some(known) => Snapshot { range, ..known },
                None => Snapshot::new(range, environment.runtime.mono()),
            };
            if snapshot.stage == Stage::Waiting {
                // The snapshot's rows must also clear the columns whose fields only other tasks have seen.
                state.fields.remove(topic);
            }
            if is_new || advances_all {
                sweeper.advance(&mut snapshot).await?;
            }
            state.snapshots.insert(topic.clone(), snapshot);
        }
        Ok(())
    }

    async fn warnings(&mut self) -> PgResult<Vec<String>> {
        let mut warnings: BTreeSet<String> = self.postponed.values().cloned().collect_ordered();
        let now = self.environment.runtime.mono();
        warnings
            .extend(self.state.snapshots.iter().filter_map(|(topic, snapshot)| snapshot.warning(topic, now)));

        if self.state.has_warnings && self.options.stale_rows != StaleRows::Ignore {
            let topics: Vec<&str> = self.state.expected.keys().map(|partition| &*partition.topic).collect();
            let notes =
                WARNING.read(self.connection.as_mut().expect(IS_OPEN), &self.options.group, &topics).await?;
            self.state.has_warnings = !notes.is_empty();
            warnings.extend(notes.iter().map(|(_, problem)| warning(problem)));
        }
        Ok(warnings.into_iter().collect())
    }

    async fn apply(&mut self, records: &[Record], next: &PartitionOffsets) -> TaskResult<()> {
        let connection = self.connection.as_mut().expect(IS_OPEN);
        loop {
            match Batch::new(connection, &self.options, &self.environment, &mut self.state, records)
                .write(next)
                .await
            {
                Ok(()) => break,
                Err(Interruption::TableChanged) => {}
                Err(Interruption::Postponed { topics, reason }) => {
                    self.postponed.extend(topics.iter().map(|topic| (topic.clone(), reason.clone())));
                    self.waiting.extend(topics);
                    self.retry_at = self.environment.runtime.mono().plus_ms(POSTPONED_MS);
                    return Err(TaskError::transient(reason));
                }
                Err(Interruption::Database(error)) => return Err(error.into()),
                Err(Interruption::Task(error)) => return Err(error),
            }
        }
        self.postponed.retain(|topic, _| next.keys().all(|partition| partition.topic != *topic));
        Ok(())
    }
}

fn topics_of(offsets: &PartitionOffsets) -> BTreeSet<Arc<str>> {
    offsets.keys().map(|partition| partition.topic.clone()).collect_ordered()
}

impl Sink for PostgresSink {
    fn check(&self) -> BoxFuture<'_, Vec<Problem>> {
        Box::pin(async {
            let key_of = |error: &PgError| {
                if error.code() == "28P01" { "connection.password" } else { "connection.url" }
            };
            self.problems().await.unwrap_or_else(|error| vec![Problem::new(key_of(&error), error)])
        })
    }

    fn batch_records_max(&self) -> usize {
        self.options.batch_records_max
    }

    fn keys_rows_by_offset(&self) -> bool {
        self.options.key_mode == "kafka"
    }

    fn open<'a>(
        &'a mut self,
        partitions: &'a Partitions,
    ) -> BoxFuture<'a, TaskResult<Option<SinkPositions>>> {
        Box::pin(self.assign(partitions))
    }

    fn start<'a>(&'a mut self, positions: &'a SinkPositions) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(self.store_positions(positions))
    }

    fn close(&mut self, partitions: &Partitions) {
        for partition in partitions {
            self.state.expected.remove(partition);
            self.state.skipping.remove(partition);
            self.state.snapshots.remove(&partition.topic);
            self.postponed.remove(&partition.topic);
        }
    }

    fn prepare<'a>(&'a mut self, ends: &'a PartitionOffsets) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(async {
            // A range is stored before its records, so this finds the range of every record that has been fetched.
            if self.options.keeps_rows_current() {
                self.environment.configs.read().await?;
            }
            self.follow_snapshots(topics_of(ends), false).await
        })
    }

    fn limit(&self, partition: &TopicPartition) -> i64 {
        match self.state.snapshots.get(&partition.topic) {
            _ if self.waiting.contains(&partition.topic) => 0,
            Some(snapshot) if snapshot.stage == Stage::Waiting => snapshot.start(partition.partition),
            _ => i64::MAX,
        }
    }

    fn skip(&mut self, partition: &TopicPartition) {
        self.state.skipping.insert(partition.clone());
    }

    fn maintain(&mut self) -> BoxFuture<'_, TaskResult<Vec<String>>> {
        Box::pin(async {
            self.state.marked.clear();
            if self.environment.runtime.mono() >= self.retry_at {
                self.waiting.clear();
            }
            self.follow_snapshots(topics_of(&self.state.expected), true).await?;
            Ok(self.warnings().await?)
        })
    }

    fn write<'a>(
        &'a mut self,
        records: &'a [Record],
        next: &'a PartitionOffsets,
    ) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(self.apply(records, next))
    }

    fn stored_offsets(&self) -> BoxFuture<'_, TaskResult<PartitionOffsets>> {
        Box::pin(async {
            let mut connection = self.connect().await?;
            if !offsets::exists(&mut connection).await? {
                return Ok(PartitionOffsets::new());
            }
            Ok(offsets::read(&mut connection, &self.options.group).await?)
        })
    }

    fn alter_offsets<'a>(
        &'a self,
        changes: &'a [(TopicPartition, Option<i64>)],
    ) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(async move {
            let moves: Vec<Move<'_>> =
                changes.iter().map(|(partition, offset)| (partition, None, *offset)).collect();
            let ids = changes
                .iter()
                .map(|(partition, _)| (partition.clone(), String::new()))
                .collect_ordered::<BTreeMap<_, _>>();

            let mut connection = self.connect_with_offsets().await?;
            connection.execute("begin").await?;
            // Offsets that are set by hand are no sign that a table's rows are this sink's. A move keeps Java's class name.
            let stored = offsets::read(&mut connection, &self.options.group).await?;
            let first = changes
                .iter()
                .filter(|(partition, _)| !stored.contains_key(partition) && self.options.is_native());
            let fresh = Vec::from_iter(
                first.filter_map(|(partition, offset)| Some((partition.clone(), (*offset)?.to_string()))),
            );
            offsets::overwrite(&mut connection, &self.options.group, &moves).await?;
            FRESH.set(&mut connection, &self.options.group, &fresh).await?;
            TOPIC_ID.set(&mut connection, &self.options.group, &Vec::from_iter(ids)).await?;
            Ok(connection.execute("commit").await.map(drop)?)
        })
    }
}
