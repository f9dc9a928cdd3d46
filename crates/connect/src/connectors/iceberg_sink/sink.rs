//! The settings of `iceberg-sink`, and the schedule of its tables: when each one frees memory, commits, and is cleaned up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use klamm_admin::records::Decoded;
use klamm_client::runtime::BoxFuture;
use klamm_client::{ConsumedRecord, Partitions, TopicPartition};
use klamm_protocol::time::MonoMs;
use klamm_util::ordered::CollectOrdered as _;

use super::catalog::Catalog;
use super::store::Store;
use super::tables::{Lake, Move, table_name};
use super::upkeep::{expire, find_garbage};
use super::versions::Versions;
use super::writer::{Row, Writer};
use crate::convert::hides_fields;
use crate::data::{Datum, Header, Record, Value};
use crate::error::{TaskError, TaskResult};
use crate::lake::StoredPosition;
use crate::settings::{Pattern, Problem, Settings};
use crate::store::Cluster;
use crate::task::{Environment, PartitionOffsets, Sink, SinkBuffer, SinkPosition, SinkPositions};

const BATCH_RECORDS_MAX: usize = 5_000;
const ROW_GROUP_BYTES: usize = 16 << 20;
const FILE_BYTES: usize = 128 << 20;
/// The number of tables that are opened or committed at once.
const CONCURRENCY: usize = 8;
/// A table gets its first rows from a task this soon, which shows whether the task works.
const FIRST_COMMIT_MS: u64 = 5_000;
const COMMIT_INTERVAL_MS_MAX: i64 = 6 * 3_600_000;
const HINT_INTERVAL_MS: u64 = 60_000;
const UPKEEP_INTERVAL_MS: u64 = 3_600_000;
/// How long the work that needs no record may keep the task from its records.
const MAINTENANCE_MS_MAX: u64 = 2_000;
const WARNING_MS: u64 = 3_600_000;
/// A catalog that keeps this many snapshots is not maintaining the table.
const SNAPSHOTS_WARNING_COUNT: usize = 5_000;

pub struct IcebergSink {
    /// `None` only if the settings are invalid.
    lake: Option<Lake>,
    cluster: Cluster,
    topics: Vec<String>,
    topic_pattern: Option<Pattern>,
    commit_interval_ms: u64,
    retention_ms: Option<i64>,
    /// The share of the task's memory for rows and files. The consumer, the encoder and the allocator take the rest.
    buffer_bytes_max: usize,
    hides_fields: bool,

    is_checked: bool,
    tables: BTreeMap<Arc<str>, OpenTable>,
    confirmed: PartitionOffsets,
    /// Whether rows were dropped that belong to a partition which is still assigned.
    has_lost_rows: bool,
}

struct OpenTable {
    writer: Writer,
    commit_at: Option<MonoMs>,
    has_committed_rows: bool,
    hint_at: MonoMs,
    upkeep_at: MonoMs,
    garbage: Vec<String>,
    upkeep_problem: Option<String>,
    /// The first of the recent rows with an error, and when the last one came.
    row_problem: Option<(String, MonoMs)>,
}

impl IcebergSink {
    pub fn from_settings(settings: &Settings<'_>, environment: &Environment) -> Self {
        let store = Store::from_settings(&settings.within("store."), environment);
        let catalog =
            Catalog::from_settings(&settings.within("iceberg.catalog."), environment.runtime.clone());
        let retention_ms = Some(settings.number("retention.ms", -1, -1..=i64::MAX)).filter(|ms| *ms >= 0);
        if retention_ms.is_some() && catalog.is_some() {
            settings
                .problem("retention.ms", "has no effect with a catalog, which maintains its tables itself");
        }

        let others = settings.unrecorded();
        if others.optional("errors.deadletterqueue.topic.name").is_some()
            || others.optional("errors.tolerance") == Some("none")
        {
            settings.problem(
                "errors.tolerance",
                "a bad record becomes a row with _raw and _error, so remove errors.*",
            );
        }
        for key in others.list("transforms").iter().map(|alias| format!("transforms.{alias}.type")) {
            if others.optional(&key).is_some_and(|class| class.ends_with("Router")) {
                settings
                    .problem(&key, "would have no effect, because each topic has the table of its own name");
            }
        }
        let topics = others.list("topics");
        for (index, topic) in topics.iter().enumerate() {
            if let Some(other) =
                topics[..index].iter().find(|other| *other != topic && table_name(other) == table_name(topic))
            {
                settings.problem(
                    "topics",
                    format!("{other} and {topic} would share the table {}", table_name(topic)),
                );
            }
        }

        Self {
            lake: store.map(|store| Lake { store, catalog }),
            cluster: environment.cluster.clone(),
            topics,
            topic_pattern: others
                .optional("topics.regex")
                .and_then(|text| others.pattern("topics.regex", text)),
            commit_interval_ms: settings.number("commit.interval.ms", 300_000, 0..=COMMIT_INTERVAL_MS_MAX)
                as u64,
            retention_ms,
            buffer_bytes_max: environment.memory_bytes / 8 * 3,
            hides_fields: hides_fields(settings),
            is_checked: false,
            tables: BTreeMap::new(),
            confirmed: PartitionOffsets::new(),
            has_lost_rows: false,
        }
    }

    fn lake(&self) -> &Lake {
        valid(&self.lake)
    }

    async fn open_tables(&mut self, partitions: &Partitions) -> TaskResult<SinkPositions> {
        if !std::mem::replace(&mut self.is_checked, true) {
            self.lake().check().await?;
        }
        let topics = topics_of(&mut partitions.iter());
        self.commit_where(&|table| topics.contains(&table.writer.topic)).await?;

        let now = self.cluster.runtime.mono();
        let mut positions = SinkPositions::new();
        let mut writers = Vec::new();
        writers.resize_with(topics.len(), || None);
        let mut opening = Vec::new();
        for (topic, writer) in topics.iter().zip(&mut writers) {
            opening.push(
                async { Writer::open(self.lake(), topic.clone()).await.map(|new| *writer = Some(new)) }
                    .boxed(),
            );
        }
        run_all(opening).await?;

        for mut writer in writers.into_iter().flatten() {
            let topic = writer.topic.clone();
            if let Some(OpenTable { writer: earlier, .. }) = self.tables.get(&topic) {
                // The consumer continues in the partitions that the task keeps, so nobody else may have moved them.
                let kept = earlier.assigned.iter().filter(|partition| {
                    !partitions.contains(&TopicPartition { topic: topic.clone(), partition: **partition })
                });
                self.has_lost_rows |= earlier.uuid != writer.uuid
                    || kept
                        .clone()
                        .any(|partition| earlier.stored.get(partition) != writer.stored.get(partition));
                writer.assigned.extend(kept);
            }

            for partition in partitions.iter().filter(|partition| partition.topic == topic) {
                writer.assigned.insert(partition.partition);
                if let Some(StoredPosition { offset, topic_id, landmark }) =
                    writer.stored.get(&partition.partition).cloned()
                {
                    positions.insert(
                        partition.clone(),
                        SinkPosition { offset, topic_id, landmark, is_fresh: false },
                    );
                }
            }
            let row_problem = self.tables.get_mut(&topic).and_then(|earlier| earlier.row_problem.take());
            self.tables.insert(topic, OpenTable { row_problem, ..OpenTable::new(writer, now) });
        }
        Ok(positions)
    }

    async fn store_positions(&mut self, positions: &SinkPositions) -> TaskResult<()> {
        let topics = topics_of(&mut positions.keys());
        let is_affected = |table: &OpenTable| topics.contains(&table.writer.topic);
        self.commit_where(&is_affected).await?;

        for (partition, SinkPosition { offset, topic_id, landmark, .. }) in positions {
            let Some(table) = self.tables.get_mut(&partition.topic) else { continue };
            let position = table.writer.position(partition.partition);
            *position = StoredPosition {
                offset: *offset,
                topic_id: topic_id.clone().or(position.topic_id.take()),
                landmark: *landmark,
            };
        }
        self.commit_where(&is_affected).await
    }

    /// Notes how far the rows reach, and frees memory.
    async fn advance(&mut self, next: &PartitionOffsets) -> TaskResult<()> {
        let now = self.cluster.runtime.mono();
        for (partition, offset) in next {
            let Some(table) = self.tables.get_mut(&partition.topic) else { continue };
            table.writer.position(partition.partition).offset = *offset;
            let delay_ms = if table.has_committed_rows { u64::MAX } else { FIRST_COMMIT_MS };
            table.commit_at.get_or_insert(now.plus_ms(delay_ms.min(self.commit_interval_ms)));
        }

        // Compressing rows frees most of their memory, and makes no file smaller.
        loop {
            let total = |size: fn(&Writer) -> usize| {
                self.tables.values().map(|table| size(&table.writer)).sum::<usize>()
            };
            let (row_bytes, file_bytes) = (total(Writer::row_bytes), total(Writer::file_bytes));
            let is_full = row_bytes + file_bytes > self.buffer_bytes_max;
            let largest = |size: fn(&Writer) -> usize| {
                self.tables.values().map(|table| size(&table.writer)).max().unwrap_or(0)
            };
            let (most_rows, largest_file) = (largest(Writer::row_bytes), largest(Writer::file_bytes));

            let mut writers = self.tables.values_mut().map(|table| &mut table.writer);
            if most_rows >= ROW_GROUP_BYTES || is_full && row_bytes > file_bytes {
                writers.find(|writer| writer.row_bytes() == most_rows).map_or(Ok(()), Writer::compress)?;
            } else if let Some(writer) = writers
                .find(|writer| writer.file_bytes() == largest_file)
                .filter(|_| is_full || largest_file >= FILE_BYTES)
            {
                writer.write_file(valid(&self.lake)).boxed().await?;
            } else {
                return Ok(());
            }
        }
    }

    async fn commit_where(&mut self, is_wanted: &(dyn Fn(&OpenTable) -> bool + Sync)) -> TaskResult<()> {
        if self.has_lost_rows {
            return Err(TaskError::transient(
                "the task has lost partitions or a table, and starts again from the stored offsets",
            ));
        }

        let mut offsets = PartitionOffsets::new();
        let mut committing = Vec::new();
        for table in
            self.tables.values_mut().filter(|table| !table.writer.pending.is_empty() && is_wanted(table))
        {
            for (&partition, position) in &table.writer.pending {
                offsets
                    .insert(TopicPartition { topic: table.writer.topic.clone(), partition }, position.offset);
            }
            table.has_committed_rows |= table.commit_at.take().is_some();
            committing.push(table.writer.commit(valid(&self.lake)).boxed());
        }
        run_all(committing).await?;
        self.confirmed.append(&mut offsets);
        Ok(())
    }

    async fn maintain_tables(&mut self) -> TaskResult<Vec<String>> {
        let runtime = self.cluster.runtime.clone();
        let now = runtime.mono();
        self.commit_where(&|table| table.commit_at.is_some_and(|at| at <= now)).await?;

        let lake = valid(&self.lake);
        let deadline = runtime.mono().plus_ms(MAINTENANCE_MS_MAX);
        let upkeep_ms = self
            .retention_ms
            .map_or(u64::MAX, |ms| self.commit_interval_ms.max(ms as u64 / 10))
            .min(UPKEEP_INTERVAL_MS);
        let mut warnings = Vec::new();
        for table in self.tables.values_mut() {
            // One task is enough for each table.
            if lake.catalog.is_none() && table.writer.assigned.contains(&0) && runtime.mono() < deadline {
                match table.clean_up(lake, self.retention_ms, upkeep_ms, deadline).boxed().await {
                    Err(TaskError::Transient { message, .. }) => {
                        table.upkeep_problem = Some(message);
                        table.upkeep_at = table.upkeep_at.min(table.hint_at);
                    }
                    exists => self.has_lost_rows |= !exists?,
                }
            }
            table.add_warnings(now, &mut warnings);
        }
        Ok(warnings)
    }

    async fn read_offsets(&self) -> TaskResult<PartitionOffsets> {
        let mut topics = self.topics.clone();
        if let Some(pattern) = &self.topic_pattern {
            topics.extend(
                self.cluster.admin.list_topics().await?.into_keys().filter(|name| pattern.matches(name)),
            );
        }

        let mut offsets = PartitionOffsets::new();
        for topic in &topics {
            let Some(table) = self.lake().load(topic).boxed().await? else { continue };
            for (partition, position) in table.positions()? {
                offsets.insert(TopicPartition::new(topic, partition), position.offset);
            }
        }
        Ok(offsets)
    }

    async fn write_offsets(&self, changes: &[(TopicPartition, Option<i64>)]) -> TaskResult<()> {
        for (name, offset) in changes {
            let is_read = self.topics.iter().any(|topic| **topic == *name.topic)
                || self.topic_pattern.as_ref().is_some_and(|pattern| pattern.matches(&name.topic));
            if !is_read {
                return Err(TaskError::Fatal(format!("this connector does not read {}", name.topic)));
            }
            let Some(mut table) = self.lake().load(&name.topic).boxed().await? else { continue };
            let from = table.positions()?.remove(&name.partition);
            if offset.is_none() && table.metadata.manifest_list().is_some() {
                let location = table.metadata.location();
                return Err(TaskError::Fatal(format!(
                    "the table would get its rows twice; to start again, delete {location} first"
                )));
            }
            let to = offset.map(|offset| StoredPosition { offset, ..StoredPosition::default() });
            table.append(&[], &[Move { partition: name.partition, from, to }]).boxed().await?;
        }
        Ok(())
    }

    async fn add_record(
        &mut self,
        original: ConsumedRecord<'_>,
        record: Result<&Record, &str>,
    ) -> TaskResult<()> {
        let undecoded;
        let parts = match record {
            Ok(record) => record,
            Err(_) => {
                undecoded = undecoded_parts(original, self.hides_fields);
                &undecoded
            }
        };
        let row = Row {
            partition: original.partition(),
            offset: original.offset(),
            stored_timestamp_ms: original.timestamp(),
            timestamp_ms: parts.timestamp_ms,
            key: &parts.key,
            headers: &parts.headers,
            value: record.map(|record| &record.value),
            stored_value: original.value().filter(|_| !self.hides_fields),
            has_schema_header: original.header(klamm_schema::VALUE_SCHEMA_ID_HEADER).is_some(),
        };
        let table =
            self.tables.get_mut(original.topic()).expect("a partition is opened before its first record");
        table.writer.add(valid(&self.lake), row).await
    }
}

impl OpenTable {
    fn new(writer: Writer, now: MonoMs) -> Self {
        Self {
            writer,
            commit_at: None,
            has_committed_rows: false,
            hint_at: now,
            upkeep_at: now,
            garbage: Vec::new(),
            upkeep_problem: None,
            row_problem: None,
        }
    }

    /// Returns whether the table still exists.
    async fn clean_up(
        &mut self,
        lake: &Lake,
        retention_ms: Option<i64>,
        interval_ms: u64,
        deadline: MonoMs,
    ) -> TaskResult<bool> {
        let Writer { topic, uuid, .. } = &self.writer;
        let runtime = &lake.store.runtime;
        let now = runtime.mono();
        if now >= self.hint_at {
            self.hint_at = now.plus_ms(HINT_INTERVAL_MS);
            if (Versions { store: &lake.store, folder: &lake.folder(topic) }).newest().await?.is_none() {
                return Ok(false);
            }
        }

        if now >= self.upkeep_at {
            self.upkeep_at = now.plus_ms(HINT_INTERVAL_MS);
            expire(lake, &lake.load_known(topic, uuid).await?, retention_ms).await?;
            self.garbage = find_garbage(lake, topic, uuid).await?;
            self.upkeep_at = now.plus_ms(interval_ms);
            self.upkeep_problem = None;
        }

        // After a failure the rest is dropped, because no version may be deleted before an older one.
        let mut garbage = std::mem::take(&mut self.garbage);
        while runtime.mono() < deadline
            && let Some(key) = garbage.pop()
        {
            lake.store.delete(&key).await?;
        }
        self.garbage = garbage;
        Ok(true)
    }

    fn add_warnings(&mut self, now: MonoMs, warnings: &mut Vec<String>) {
        let name = || table_name(&self.writer.topic);
        self.row_problem.take_if(|(_, last_at)| now.since_ms(*last_at) > WARNING_MS);
        if let Some(problem) = self.writer.problem.take() {
            self.row_problem.get_or_insert((problem, now)).1 = now;
        }

        if let Some((problem, _)) = &self.row_problem {
            warnings.push(format!("the table {} has new rows with _error, such as {problem}", name()));
        }
        if let Some(problem) = &self.upkeep_problem {
            warnings.push(format!("the table {} cannot be cleaned up: {problem}", name()));
        }
        if self.writer.snapshot_count >= SNAPSHOTS_WARNING_COUNT {
            warnings.push(format!(
                "the table {} has over {SNAPSHOTS_WARNING_COUNT} snapshots; let its catalog expire them",
                name()
            ));
        }
    }
}

impl Sink for IcebergSink {
    fn check(&self) -> BoxFuture<'_, Vec<Problem>> {
        Box::pin(async {
            let key = if self.lake().catalog.is_some() { "iceberg.catalog.uri" } else { "store.url" };
            Vec::from_iter(self.lake().check().await.err().map(|error| Problem::new(key, error)))
        })
    }

    fn batch_records_max(&self) -> usize {
        BATCH_RECORDS_MAX
    }

    fn buffer(&mut self) -> Option<&mut dyn SinkBuffer> {
        Some(self)
    }

    fn open<'a>(
        &'a mut self,
        partitions: &'a Partitions,
    ) -> BoxFuture<'a, TaskResult<Option<SinkPositions>>> {
        Box::pin(async { self.open_tables(partitions).await.map(Some) })
    }

    fn start<'a>(&'a mut self, positions: &'a SinkPositions) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(self.store_positions(positions))
    }

    fn close(&mut self, partitions: &Partitions) {
        self.confirmed.retain(|partition, _| !partitions.contains(partition));
        let mut mixed_topics = Vec::new();
        for partition in partitions {
            let Some(OpenTable { writer, .. }) = self.tables.get_mut(&partition.topic) else { continue };
            writer.assigned.remove(&partition.partition);
            mixed_topics
                .extend(writer.pending.contains_key(&partition.partition).then_some(&partition.topic));
        }

        // The rows of a table's partitions cannot be told apart.
        self.tables.retain(|_, table| !table.writer.assigned.is_empty());
        self.has_lost_rows |= mixed_topics.into_iter().any(|topic| self.tables.contains_key(topic));
    }

    fn maintain(&mut self) -> BoxFuture<'_, TaskResult<Vec<String>>> {
        Box::pin(self.maintain_tables())
    }

    fn write<'a>(&'a mut self, _: &'a [Record], next: &'a PartitionOffsets) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(self.advance(next))
    }

    fn stored_offsets(&self) -> BoxFuture<'_, TaskResult<PartitionOffsets>> {
        Box::pin(self.read_offsets())
    }

    fn alter_offsets<'a>(
        &'a self,
        changes: &'a [(TopicPartition, Option<i64>)],
    ) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(self.write_offsets(changes))
    }
}

impl SinkBuffer for IcebergSink {
    fn add<'a>(
        &'a mut self,
        original: ConsumedRecord<'a>,
        record: Result<&'a Record, &'a str>,
    ) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(self.add_record(original, record))
    }

    fn flush(&mut self) -> BoxFuture<'_, TaskResult<()>> {
        Box::pin(self.commit_where(&|_| true))
    }

    fn is_empty(&self) -> bool {
        self.tables.values().all(|table| table.commit_at.is_none())
    }

    fn take_confirmed(&mut self) -> PartitionOffsets {
        std::mem::take(&mut self.confirmed)
    }
}

async fn run_all(mut steps: Vec<BoxFuture<'_, TaskResult<()>>>) -> TaskResult<()> {
    for chunk in steps.chunks_mut(CONCURRENCY) {
        try_join_all(chunk).await?;
    }
    Ok(())
}

fn topics_of(partitions: &mut dyn Iterator<Item = &TopicPartition>) -> BTreeSet<Arc<str>> {
    partitions.map(|partition| partition.topic.clone()).collect_ordered()
}

fn valid(lake: &Option<Lake>) -> &Lake {
    lake.as_ref().expect("a connector with invalid settings is not run")
}

/// Returns the key, the headers and the timestamp of a record that no transform has seen.
fn undecoded_parts(original: ConsumedRecord<'_>, hides_fields: bool) -> Record {
    let key = original.key().filter(|_| !hides_fields).map(|key| match Decoded::plain(key).text {
        Some(text) => Value::string(&*text),
        None => Value::Bytes(Bytes::copy_from_slice(key)),
    });
    Record {
        key: Datum::schemaless(key.unwrap_or_default()),
        headers: original.headers().filter(|_| !hides_fields).map(Header::stored).collect(),
        timestamp_ms: Some(original.timestamp()).filter(|timestamp| *timestamp >= 0),
        ..Record::default()
    }
}
