//! Writes each batch in one transaction, together with its offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_client::runtime::BoxFuture;
use klamm_client::{Partitions, TopicPartition};

use super::changes::{Change, interpret};
use super::offsets::{self, Move};
use super::options::Options;
use super::statements::{self, RowChange};
use super::target::{Target, run_ddl};
use crate::data::Record;
use crate::error::{TaskError, TaskResult};
use crate::postgres::{Connection, Parameter, PgError, PgResult, connect, quote};
use crate::settings::{Problem, Settings};
use crate::task::{Environment, PartitionOffsets, Sink};

/// The first setting releases the locks of a worker that has stopped responding. The second one makes a long wait
/// visible in the task's status.
const SESSION_SETTINGS: &str = "set idle_in_transaction_session_timeout = '20s'; set lock_timeout = '60s'";

const FOREIGN_KEY_VIOLATION: &str = "23503";
const UNIQUE_VIOLATION: &str = "23505";

pub struct PostgresSink {
    options: Options,
    environment: Environment,
    connection: Option<Connection>,
    /// The table of each topic in the current batch.
    targets: BTreeMap<Arc<str>, Target>,
    /// What `klamm_offsets` is expected to contain.
    expected: PartitionOffsets,
}

/// Consecutive changes to the table of one topic.
type Run = (Arc<str>, Vec<RowChange>);

impl PostgresSink {
    pub fn from_settings(settings: &Settings<'_>, environment: Environment) -> Self {
        let options = Options::from_settings(settings, &environment);
        Self {
            options,
            environment,
            connection: None,
            targets: BTreeMap::new(),
            expected: PartitionOffsets::new(),
        }
    }

    async fn connect(&self) -> PgResult<Connection> {
        let mut connection =
            connect(&self.environment.runtime, &self.options.endpoint, false, self.environment.memory_bytes)
                .await?;
        connection.execute(SESSION_SETTINGS).await?;
        Ok(connection)
    }

    async fn connect_with_offsets(&self) -> PgResult<Connection> {
        let mut connection = self.connect().await?;
        if !offsets::exists(&mut connection).await? {
            run_ddl(&mut connection, offsets::CREATE).await?;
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

    async fn assign(&mut self, partitions: &Partitions) -> TaskResult<PartitionOffsets> {
        if self.connection.is_none() {
            self.connection = Some(self.connect_with_offsets().await?);
        }
        let connection = self.connection.as_mut().expect("it was set above");
        let moves: Vec<Move<'_>> = partitions.iter().map(|partition| (partition, None, None)).collect();
        offsets::add_missing(connection, &self.options.group, &moves).await?;
        let mut stored = offsets::read(connection, &self.options.group).await?;
        stored.retain(|partition, _| partitions.contains(partition));
        self.expected.retain(|partition, _| !partitions.contains(partition));
        self.expected.extend(stored.clone());
        Ok(stored)
    }

    async fn apply(&mut self, records: &[Record], next: &PartitionOffsets) -> TaskResult<()> {
        // Someone may have altered a table, and a cast to a column's former type could silently round a value.
        self.targets.clear();
        self.try_apply(records, next).await.inspect(|()| self.expected.extend(next.clone()))
    }

    async fn try_apply(&mut self, records: &[Record], next: &PartitionOffsets) -> TaskResult<()> {
        let runs = self.convert(records).await?;
        let moves: Vec<Move<'_>> = next
            .iter()
            .map(|(partition, next)| (partition, self.expected.get(partition).copied(), Some(*next)))
            .collect();
        let connection = self.connection.as_mut().expect("partitions are assigned before records arrive");
        let writing = async {
            connection.execute("begin").await?;
            if !offsets::advance(connection, &self.options.group, &moves).await? {
                return Ok(false);
            }
            for (topic, changes) in runs {
                write_run(connection, &self.targets[&topic], changes).await?;
            }
            connection.execute("commit").await.map(|_| true)
        };
        let error = match writing.await {
            Ok(true) => return Ok(()),
            Ok(false) => TaskError::transient("another task has changed the offsets in klamm_offsets"),
            Err(error)
                if matches!(error.code(), FOREIGN_KEY_VIOLATION | UNIQUE_VIOLATION)
                    && self.options.is_upsert =>
            {
                TaskError::BadRecord(format!(
                    "{error}. The record may be valid, because only the changes of one key are applied in order; a copy \
                     should have no foreign keys, and no unique index except on its key"
                ))
            }
            Err(error) if PgError::is_about_data(&error) => TaskError::BadRecord(error.to_string()),
            Err(error) => error.into(),
        };
        if !matches!(error, TaskError::Transient { .. }) {
            connection.execute("rollback").await?;
        }
        Err(error)
    }

    async fn convert(&mut self, records: &[Record]) -> TaskResult<Vec<Run>> {
        let connection = self.connection.as_mut().expect("partitions are assigned before records arrive");
        let mut runs: Vec<Run> = Vec::new();
        for record in records {
            let Some(change) = interpret(record, &self.options).map_err(TaskError::BadRecord)? else {
                continue;
            };
            if let (Change::Truncate, Some(origin)) = (&change, &record.origin)
                && self
                    .environment
                    .cluster
                    .describe(&origin.partition.topic)
                    .await?
                    .is_some_and(|topic| topic.partitions.len() > 1)
            {
                let message = "a truncation cannot be ordered with the records of other partitions; it needs a topic with one partition";
                return Err(TaskError::BadRecord(message.to_owned()));
            }
            let target = self
                .targets
                .entry(record.topic.clone())
                .or_insert_with(|| Target::new(&record.topic, &self.options));
            let Some(change) = target.convert(connection, &change, &self.options).await? else { continue };
            match runs.last_mut().filter(|(topic, _)| *topic == record.topic) {
                Some((_, changes)) => changes.push(change),
                None => runs.push((record.topic.clone(), vec![change])),
            }
        }
        Ok(runs)
    }
}

async fn write_run(connection: &mut Connection, target: &Target, changes: Vec<RowChange>) -> PgResult<()> {
    for group in statements::plan(changes) {
        let mut columns = vec![Vec::new(); group[0].key.len() + group[0].others.len()];
        for change in &group {
            let cells = change.key.values().chain(change.others.values());
            columns.iter_mut().zip(cells).for_each(|(column, cell)| column.push(cell.as_deref()));
        }
        let parameters: Vec<_> = columns.into_iter().map(Parameter::Texts).collect();
        connection.query(&statements::sql(&target.sql_name, &target.columns, &group[0]), &parameters).await?;
    }
    Ok(())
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

    fn open<'a>(&'a mut self, partitions: &'a Partitions) -> BoxFuture<'a, TaskResult<PartitionOffsets>> {
        Box::pin(self.assign(partitions))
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
            Ok(offsets::overwrite(&mut self.connect_with_offsets().await?, &self.options.group, &moves)
                .await?)
        })
    }
}
