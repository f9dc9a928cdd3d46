//! Writes one batch in one transaction, together with its offsets.
//!
//! **Invariant:** a batch commits only if its tables still have the definitions for which it was converted. A cast to a
//! column's former type could round a value. After a table has changed, the batch starts again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_client::{Partitions, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use serde_json::json;

use super::catalog::{BEGIN, DDL_LOCK, NO_TIMEOUT, OWN_COMMENT, Table};
use super::changes::{Change, interpret};
use super::notes::{FIELDS, LANDMARK, SNAPSHOT, WARNING};
use super::offsets::{self, Move};
use super::options::{Options, Truncations};
use super::ownership::Ownership;
use super::snapshot_keys::{self, SnapshotKeys};
use super::snapshots::{Coverages, Snapshots, Stage};
use super::statements::{self, Action, Cells, RowChange};
use super::target::{EXTENSION_TYPES, FieldType, Obstacle, Target, key_list};
use crate::data::{Origin, Record};
use crate::error::TaskError;
use crate::postgres::Parameter::{Text, Texts};
use crate::postgres::{Connection, PgError, PgResult};
use crate::store::SNAPSHOT_HEADER;
use crate::task::{Environment, PartitionOffsets};

const FOREIGN_KEY_VIOLATION: &str = "23503";
const UNIQUE_VIOLATION: &str = "23505";

/// What a task remembers between batches.
#[derive(Default)]
pub struct State {
    /// What `klamm_offsets` is expected to contain.
    pub expected: PartitionOffsets,
    /// The partitions whose next batch passes over a bad record.
    pub skipping: Partitions,
    /// The partitions whose landmark has been stored within the last second or so.
    pub marked: Partitions,
    pub snapshots: Snapshots,
    /// Whether the notes can have a warning.
    pub has_warnings: bool,
    /// The notes about each topic's fields.
    pub fields: BTreeMap<Arc<str>, BTreeSet<FieldType>>,
    /// The topics and tables that have been claimed.
    tables: BTreeSet<(Arc<str>, String)>,
}

/// Why a batch has not been written.
#[derive(Debug, thiserror::Error)]
pub enum Interruption {
    #[error("a table has changed")]
    TableChanged,
    /// The topics must wait, but others can be written.
    #[error("{reason}")]
    Postponed { topics: Vec<Arc<str>>, reason: String },
    #[error(transparent)]
    Database(#[from] PgError),
    #[error(transparent)]
    Task(#[from] TaskError),
}

pub struct Batch<'a> {
    connection: &'a mut Connection,
    options: &'a Options,
    environment: &'a Environment,
    state: &'a mut State,
    records: &'a [Record],
    /// Each table, with the topic from which its records were read.
    targets: Vec<(Arc<str>, Target)>,
    /// The index of the target that is being worked on.
    current: Option<usize>,
    /// The topics that are known to have one partition.
    ordered_topics: BTreeSet<Arc<str>>,
    warnings: BTreeMap<TopicPartition, String>,
}

/// Consecutive changes from one partition to one table, with the same schema.
struct Run<'a> {
    partition: &'a TopicPartition,
    target: usize,
    changes: Vec<RowChange>,
}

type BatchResult<T> = Result<T, Interruption>;

impl<'a> Batch<'a> {
    pub fn new(
        connection: &'a mut Connection,
        options: &'a Options,
        environment: &'a Environment,
        state: &'a mut State,
        records: &'a [Record],
    ) -> Self {
        Self {
            connection,
            options,
            environment,
            state,
            records,
            targets: Vec::new(),
            current: None,
            ordered_topics: BTreeSet::new(),
            warnings: BTreeMap::new(),
        }
    }

    pub async fn write(mut self, next: &PartitionOffsets) -> BatchResult<()> {
        let error = match self.try_write(next).await {
            Err(Interruption::Database(error @ PgError::Server { .. })) => error,
            outcome => return outcome,
        };
        self.connection.execute("rollback").await.map_err(|_| error.clone())?;

        let current = self.current.map(|index| &self.targets[index]);
        let table =
            current.map_or("klamm_offsets".to_owned(), |(_, target)| target.name.sql.replace('"', ""));
        if error.is_lock_timeout() {
            let all = || next.keys().map(|partition| partition.topic.clone()).collect();
            let topics = current.map_or_else(all, |(topic, _)| vec![topic.clone()]);
            return Err(Interruption::Postponed {
                topics,
                reason: format!("{table} is locked, so its records are waiting"),
            });
        }
        if self.have_tables_changed().await? {
            return Err(Interruption::TableChanged);
        }

        let advice = match error.code() {
            FOREIGN_KEY_VIOLATION => {
                ". The record may be valid, because tables are not written in the original's order. Set \
                 klamm.session.replication.role=replica, or drop the foreign key"
            }
            UNIQUE_VIOLATION if self.options.insert_mode == "upsert" => {
                ". The record may be valid, because only the changes of one partition are applied in order. A copy should \
                 have no unique index except on its key"
            }
            code if code.starts_with("22") => {
                ". If a column's type has changed in the original, run the same ALTER TABLE here"
            }
            _ => "",
        };
        Err(if error.is_about_data() { bad_record(format!("{error}{advice}")) } else { error.into() })
    }

    async fn try_write(&mut self, next: &PartitionOffsets) -> BatchResult<()> {
        let runs = self.convert().await?;
        self.current = None;

        let group = &self.options.group;
        let moves: Vec<Move<'_>> = next
            .iter()
            .map(|(partition, next)| (partition, self.state.expected.get(partition).copied(), Some(*next)))
            .collect();
        self.connection.execute(BEGIN).await?;
        if !offsets::advance(self.connection, group, &moves).await? {
            return Err(TaskError::transient(offsets::CHANGED).into());
        }
        for (partition, next) in next {
            self.note_keys(partition, *next, &runs).await?;
        }
        for run in runs {
            self.write_run(run).await?;
        }
        self.state.has_warnings |= !self.warnings.is_empty();
        WARNING.set(self.connection, group, &Vec::from_iter(self.warnings.clone())).await?;
        let landmarks = self.due_landmarks();
        LANDMARK.set(self.connection, group, &landmarks).await?;

        // The writes have locked the tables, so their definitions are final.
        if self.have_tables_changed().await? {
            self.connection.execute("rollback").await?;
            return Err(Interruption::TableChanged);
        }
        self.connection.execute("commit").await?;
        self.state.expected.extend(next.clone());
        self.state.marked.extend(landmarks.into_iter().map(|(partition, _)| partition));
        self.state.skipping.retain(|partition| !next.contains_key(partition));
        Ok(())
    }

    fn due_landmarks(&self) -> Vec<(TopicPartition, String)> {
        let origins = self.records.iter().filter_map(|record| record.origin.as_ref());
        let due = origins.filter(|origin| !self.state.marked.contains(&origin.partition));
        let last: BTreeMap<_, _> = due.map(|origin| (&origin.partition, origin)).collect_ordered();
        let note = |origin: &Origin| format!("{} {}", origin.offset, origin.timestamp_ms);
        last.into_iter().map(|(partition, origin)| (partition.clone(), note(origin))).collect()
    }

    async fn have_tables_changed(&mut self) -> PgResult<bool> {
        for (_, target) in &self.targets {
            if target.table.has_changed(self.connection, &target.name.sql).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn convert(&mut self) -> BatchResult<Vec<Run<'a>>> {
        let mut runs: Vec<Run<'a>> = Vec::new();
        let mut previous_topics = None;
        for record in self.records {
            let origin = record.origin.as_ref().expect("a sink's record has an origin");
            let partition = &origin.partition;
            let changes = interpret(record, self.options).map_err(bad_record)?;
            if changes.is_empty() {
                continue;
            }
            let topics = Some([&partition.topic, &record.topic]);
            if previous_topics != topics || self.options.naming.depends_on_value() {
                self.current = self.find_target(record, &partition.topic).await?;
                previous_topics = topics;
            }
            let Some(target) = self.current else { continue };
            self.check_snapshot_header(record, partition);

            for mut change in changes {
                self.target().use_json_names(&mut change);
                let is_new_schema = self.target().is_new_schema(&change);
                if is_new_schema
                    || runs.last().is_none_or(|run| run.target != target || run.partition != partition)
                {
                    runs.push(Run { partition, target, changes: Vec::new() });
                }
                let converted = self.convert_change(&change, origin, is_new_schema).await?;
                runs.last_mut().expect("it was added above").changes.extend(converted);
            }
        }
        Ok(runs)
    }

    async fn find_target(&mut self, record: &Record, topic: &Arc<str>) -> BatchResult<Option<usize>> {
        let name = match self.options.naming.table(&record.topic, &record.value) {
            Some(name) => name,
            // The event before a tombstone has deleted the row.
            None if record.value.value.is_null() => return Ok(None),
            None => return Err(bad_record("the table's name needs the field source of a change event")),
        };
        if let Some(index) = self.targets.iter().position(|(own, target)| own == topic && target.name == name)
        {
            return Ok(Some(index));
        }

        let table = Table::load(self.connection, &name.sql).await?;
        let pair = (topic.clone(), table.full_name.clone());
        let needs_claim = table.exists() && !self.state.tables.contains(&pair);
        self.current = Some(self.targets.len());
        self.targets.push((topic.clone(), Target::new(name, table)));

        // A missing table is claimed when the batch starts again, after its creation.
        if needs_claim {
            self.connection.execute(BEGIN).await?;
            let outcome = Box::pin(self.ownership().claim(Some(record))).await?;
            self.connection.execute("commit").await?;
            outcome.map_err(|conflict| TaskError::Fatal(conflict.to_string()))?;
            self.state.tables.insert(pair);
        }
        Ok(self.current)
    }

    fn ownership(&mut self) -> Ownership<'_> {
        let (topic, target) = &self.targets[self.current.expect("a target has been selected")];
        let Self { options, environment, .. } = *self;
        Ownership { connection: self.connection, options, environment, topic, table: &target.table }
    }

    fn target(&self) -> &Target {
        &self.targets[self.current.expect("a target has been selected")].1
    }

    /// Warns about a snapshot that has no range in the config topic.
    fn check_snapshot_header(&mut self, record: &Record, partition: &TopicPartition) {
        let Some(header) = record.headers.iter().find(|header| header.name == SNAPSHOT_HEADER) else {
            return;
        };
        let id = header.value.as_deref().and_then(|bytes| str::from_utf8(bytes).ok()?.parse::<i64>().ok());
        let known_id = self.state.snapshots.get(&partition.topic).map(|snapshot| snapshot.range.id);

        if id > known_id {
            let reason = "a snapshot was cancelled or filtered, shares its topic with other tables, or comes from \
                another group of workers";
            self.warn(partition, reason);
        }
    }

    fn warn(&mut self, partition: &TopicPartition, reason: &str) {
        let problem = format!("{} may have stale rows, because {reason}", self.target().table.full_name);
        self.warnings.insert(partition.clone(), problem);
    }

    async fn convert_change(
        &mut self,
        change: &Change<'_>,
        origin: &Origin,
        is_new_schema: bool,
    ) -> BatchResult<Option<RowChange>> {
        let options = self.options;
        let topic = &origin.partition.topic;
        let is_removal = matches!(change.action, Action::Delete | Action::Truncate | Action::Remove);
        if is_removal && !self.target().table.exists() && options.creates_tables {
            return Ok(None);
        }

        let is_unordered = is_removal && change.key.is_empty() && !self.has_one_partition(topic).await?;
        let has_other_key = options.insert_mode == "upsert" && !self.target().has_key_of(change);
        if (is_unordered || has_other_key) && self.is_superseded(origin) {
            return Ok(None);
        }
        if is_unordered {
            return Err(bad_record(
                "a truncation, or a change to a row without a key, cannot be ordered with the records of other partitions; it \
                 needs a topic with one partition. To pass over it, use klamm.remove.stale.rows=true and klamm connector \
                 snapshot SOURCE TABLE --wait",
            ));
        }
        if change.action == Action::Truncate {
            Box::pin(self.check_truncation()).await?;
        }
        if has_other_key {
            return Err(Box::pin(self.change_key(change, topic)).await?);
        }
        if change.inputs().any(|input| self.target().lacks(input)) {
            return Err(Box::pin(self.complete(change)).await?);
        }

        let adopted = if is_new_schema { Box::pin(self.adopt_schema(change, topic)).await? } else { Ok(()) };
        match adopted.and_then(|()| self.target().convert(change)) {
            Ok(converted) => Ok(Some(converted)),
            Err(Obstacle::Invalid(message)) => Err(bad_record(message)),
            Err(Obstacle::Unsuitable(message)) => Err(TaskError::Fatal(message).into()),
            Err(Obstacle::Alteration { reason, sql, is_automatic: true }) => {
                Err(Box::pin(self.evolve(&reason, &sql)).await?)
            }
            Err(Obstacle::Alteration { reason, sql, .. }) => {
                Err(bad_record(format!("{reason}. To allow it, run: {sql}")))
            }
        }
    }

    /// The error is fatal, because `errors.tolerance=all` would keep the rows without a trace.
    async fn check_truncation(&mut self) -> BatchResult<()> {
        let is_requested = self.options.truncations == Truncations::Requested;
        if !self.target().table.exists() {
            return Ok(());
        }
        let Some(sharing) = self.ownership().sharing(is_requested).await? else { return Ok(()) };
        Err(TaskError::Fatal(format!(
            "the original of {} was truncated, but the sink does not empty that table, because {sharing}. To keep its rows \
             and pass over truncations, set {}=false",
            self.target().table.full_name,
            if is_requested { "truncate.enabled" } else { "klamm.remove.stale.rows" },
        ))
        .into())
    }

    async fn has_one_partition(&mut self, topic: &Arc<str>) -> BatchResult<bool> {
        if !self.ordered_topics.contains(topic)
            && Box::pin(self.environment.cluster.describe(topic))
                .await?
                .is_none_or(|topic| topic.partitions.len() == 1)
        {
            self.ordered_topics.insert(topic.clone());
        }
        Ok(self.ordered_topics.contains(topic))
    }

    /// Returns whether a complete snapshot follows the record, and will replace the table's rows.
    fn is_superseded(&self, origin: &Origin) -> bool {
        let snapshot = self.state.snapshots.get(&origin.partition.topic);
        self.options.removes_stale_rows(&self.target().table)
            && snapshot
                .is_some_and(|snapshot| snapshot.stage == Stage::Waiting && snapshot.range.end.is_some())
    }

    async fn adopt_schema(
        &mut self,
        change: &Change<'_>,
        topic: &Arc<str>,
    ) -> PgResult<Result<(), Obstacle>> {
        let group = &self.options.group;
        let history = self.state.fields.entry(topic.clone()).or_default();
        let new: BTreeSet<String> = FieldType::all_of(change)
            .difference(history)
            .map(|field| json!(field).to_string())
            .collect_ordered();
        if !new.is_empty() {
            FIELDS.add(self.connection, group, topic, &new).await?;
            let notes = FIELDS.read(self.connection, group, &[topic]).await?;
            *history = notes.iter().filter_map(|(_, text)| serde_json::from_str(text).ok()).collect_ordered();
        }

        let (_, target) = &mut self.targets[self.current.expect("a target has been selected")];
        Ok(target.adopt_schema(change, history, self.options))
    }

    /// Handles a record whose key is not the table's. Records cannot tell a renamed column from a replaced one, so the key
    /// is changed only at the start of a snapshot, which then corrects every row.
    async fn change_key(&mut self, change: &Change<'_>, topic: &Arc<str>) -> BatchResult<Interruption> {
        let target = self.target();
        let renaming = target.key_renaming(change);
        let problem = format!(
            "{} has no unique index on ({}), which is the key of its records. If its rows have the right values for that key, run: {}",
            target.table.full_name,
            key_list(change),
            renaming.clone().unwrap_or_else(|| target.key_replacement(change, false)),
        );
        let can_follow = self.options.alters_tables
            && self.options.removes_stale_rows(&self.target().table)
            && change.key[0].schema.is_some();
        // The task halves a batch with a bad record, so the records with the former key are written first.
        if self.records.len() > 1
            || !can_follow && change.key.iter().any(|input| target.table.index_of(&input.column).is_none())
        {
            return Ok(bad_record(problem));
        }
        if !can_follow {
            return Ok(TaskError::Fatal(problem).into());
        }

        let sql = renaming.unwrap_or_else(|| target.key_replacement(change, true));
        if let Some(snapshot) = self.state.snapshots.get(topic) {
            let group = &self.options.group;
            let offsets = offsets::of_topic(self.connection, group, topic, false).await?;
            let coverages = Coverages::read(self.connection, group, topic, snapshot.range.id).await?;
            if coverages.reach(&offsets) && coverages.batches() == 0 {
                return self.alter(&sql).await;
            }
        }
        if self.have_tables_changed().await? {
            return Ok(Interruption::TableChanged);
        }
        let reason = format!(
            "{problem} Otherwise use klamm connector snapshot SOURCE TABLE. The table's records are waiting"
        );
        Ok(Interruption::Postponed { topics: vec![topic.clone()], reason })
    }

    /// Creates the table or its missing columns.
    async fn complete(&mut self, change: &Change<'_>) -> BatchResult<Interruption> {
        let sql = "select name from unnest($1::text[]) name where to_regtype(name) is null";
        let rows = self.connection.query(sql, &[Texts(EXTENSION_TYPES.map(Some).into())]).await?;
        let missing_types: Vec<&str> = rows.iter().map(|row| row.text(0)).collect();
        let mut sql = self.target().completion(change, &missing_types, self.options).map_err(bad_record)?;
        if self.target().table.exists() {
            return self.evolve("the table lacks columns", &sql).await;
        }

        let name = self.target().name.clone();
        if let Some(schema) = &name.schema
            && self.connection.query_one("select to_regnamespace($1) is null", &[Text(schema)]).await?.flag(0)
        {
            sql = format!("CREATE SCHEMA IF NOT EXISTS {schema}; {sql}");
        }
        if !self.options.creates_tables {
            let setting = self.options.suggestion("auto.create=true");
            return Ok(TaskError::Fatal(format!(
                "the table {} does not exist. Set {setting}, or run: {sql}",
                name.sql
            ))
            .into());
        }
        self.alter(&format!("{sql} COMMENT ON TABLE {} IS '{OWN_COMMENT}';", name.sql)).await
    }

    async fn evolve(&mut self, reason: &str, sql: &str) -> BatchResult<Interruption> {
        if self.options.alters_tables {
            return self.alter(sql).await;
        }
        Ok(bad_record(format!(
            "{reason}. Set {}, or run: {sql}",
            self.options.suggestion("auto.evolve=true")
        )))
    }

    /// Runs the statements, unless another task has changed the table since they were derived.
    async fn alter(&mut self, sql: &str) -> BatchResult<Interruption> {
        self.connection.execute(&format!("{BEGIN} {NO_TIMEOUT} {DDL_LOCK}")).await?;
        if !self.have_tables_changed().await? {
            match self.connection.execute(sql).await {
                Err(error)
                    if !error.is_about_data() && matches!(error.clone().into(), TaskError::Fatal(_)) =>
                {
                    return Ok(TaskError::Fatal(format!("{error}. The sink needs to run: {sql}")).into());
                }
                outcome => _ = outcome?,
            }
            if !self.have_tables_changed().await? {
                self.connection.execute("rollback").await?;
                return Ok(bad_record(format!("the record does not fit its table, even after: {sql}")));
            }
            tracing::info!("connector {} has run: {sql}", self.environment.name);
        }
        self.connection.execute("commit").await?;
        Ok(Interruption::TableChanged)
    }

    /// Extends a partition's coverage of a snapshot, unless that has a gap.
    async fn note_keys(&mut self, partition: &TopicPartition, next: i64, runs: &[Run<'_>]) -> PgResult<()> {
        let group = &self.options.group;
        let topic = &partition.topic;
        let Some(snapshot) =
            self.state.snapshots.get(topic).filter(|snapshot| matches!(snapshot.stage, Stage::Noting(_)))
        else {
            return Ok(());
        };
        let coverages = Coverages::read(self.connection, group, topic, snapshot.range.id).await?;
        let Some(mut coverage) = coverages.ending_at(partition.partition, self.state.expected[partition])
        else {
            return Ok(());
        };
        if self.state.skipping.contains(partition) || !snapshot_keys::is_usable(self.connection).await? {
            return Ok(());
        }

        for run in runs.iter().filter(|run| run.partition == partition) {
            let written = run
                .changes
                .iter()
                .filter(|change| !matches!(change.action, Action::Delete | Action::Truncate));
            let keys: Vec<&Cells> = written.map(|change| &change.key).collect();
            let groups: Vec<_> = keys.chunk_by(|left, right| left.keys().eq(right.keys())).collect();
            for keys in groups {
                SnapshotKeys { group, topic }.add(self.connection, &self.targets[run.target].1, keys).await?;
                coverage.batches += 1;
            }
        }
        coverage.offset = next;
        SNAPSHOT.set(self.connection, group, &[(partition.clone(), json!(coverage).to_string())]).await
    }

    async fn write_run(&mut self, run: Run<'_>) -> PgResult<()> {
        self.current = Some(run.target);
        for group in statements::plan(run.changes) {
            let mut columns = vec![Vec::new(); group[0].key.len() + group[0].others.len()];
            for change in &group {
                let cells = change.key.values().chain(change.others.values());
                columns.iter_mut().zip(cells).for_each(|(column, cell)| column.push(cell.as_deref()));
            }

            let parameters: Vec<_> = columns.into_iter().map(Texts).collect();
            let sql = statements::sql(&self.target().name.sql, &self.target().table.columns, &group[0]);
            let rows = self.connection.query(&sql, &parameters).await?;
            if group[0].action == Action::Remove && rows.len() < group.len() {
                self.warn(
                    run.partition,
                    "it has no key, and a row that was changed in the original was not found",
                );
            }
        }
        Ok(())
    }
}

fn bad_record(message: impl ToString) -> Interruption {
    TaskError::BadRecord(message.to_string()).into()
}
