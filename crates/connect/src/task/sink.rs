//! Reads committed records from Kafka and passes them to a sink.
//!
//! **Invariant:** the group's offsets never pass a record that the target has not confirmed, unless a transform has
//! dropped it or the error handling has taken it.

use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt as _;
use klamm_client::{
    CommittedOffset, ConsumedRecord, Consumer, Error, ErrorCode, Event, Partitions, Position, Records,
    TopicPartition,
};
use klamm_schema::{KEY_SCHEMA_ID_HEADER, VALUE_SCHEMA_ID_HEADER};
use klamm_util::ordered::{CollectOrdered, singleton};
use regex::Regex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::connector::{PartitionOffsets, Sink, SinkBuffer, SinkPosition, SinkPositions};
use super::dead_letters::{DeadLetters, Rejection};
use super::pipeline::Pipeline;
use super::positions::{COMMIT_METADATA, Locator};
use super::progress::Attempt;
use crate::data::{Datum, Header, Origin, Record};
use crate::error::{TaskError, TaskResult};
use crate::settings::{Settings, check_topic_name};

const COMMIT_INTERVAL_MS: u64 = 1_000;
/// A sink that has joined its group and has had nothing to write for this long counts as healthy.
const HEALTHY_AFTER_IDLE_MS: u64 = 3_000;
const CLOSE_MS_MAX: u64 = 5_000;
/// This is how soon a sink notices new topics and partitions.
const METADATA_AGE_MS: u64 = 5_000;
/// Decoded records can take this many times the space of their bytes.
const DECODED_SIZE_FACTOR: usize = 32;

pub struct SinkSettings {
    pub group: String,
    topics: Vec<String>,
    pattern: Option<String>,
    dead_letters: Option<DeadLetters>,
}

struct Reader<'a> {
    attempt: &'a Attempt<'a>,
    sink: &'a mut dyn Sink,
    settings: SinkSettings,
    pipeline: Pipeline,
    /// The offsets that have been confirmed, but not yet committed.
    confirmed: PartitionOffsets,
    /// How far each assigned partition has been written.
    written: PartitionOffsets,
    /// The partitions that have reached the sink's limit.
    paused: Partitions,
    locator: Locator,
}

/// Converted records that wait to be written.
#[derive(Default)]
struct Pending<'r> {
    records: Vec<Record>,
    originals: Vec<ConsumedRecord<'r>>,
    /// The offsets that follow the last records, including dropped ones.
    next: PartitionOffsets,
    size_bytes: usize,
}

impl SinkSettings {
    /// `config_topic` is the worker's, which holds secrets and must not be read.
    pub fn from_settings(settings: &Settings<'_>, name: &str, config_topic: &str) -> Self {
        let topics = settings.list("topics");
        topics
            .iter()
            .try_for_each(|topic| check_topic_name(topic))
            .unwrap_or_else(|error| settings.problem("topics", error));
        let pattern = settings.optional("topics.regex");
        if topics.is_empty() == pattern.is_none() {
            settings.problem("topics", "set either topics or topics.regex");
        }

        // This is the consumer's engine, which has no look-around.
        let compiled =
            pattern.map(|text| Regex::new(text).and_then(|_| Regex::new(&format!("^(?:{text})$"))));
        let compiled =
            compiled.transpose().map_err(|error| settings.problem("topics.regex", error)).ok().flatten();
        let reads = |topic: &str| {
            topics.iter().any(|name| name == topic)
                || compiled.as_ref().is_some_and(|pattern| pattern.is_match(topic))
        };

        if reads(config_topic) {
            let key = if pattern.is_some() { "topics.regex" } else { "topics" };
            settings.problem(
                key,
                format!("must not include {config_topic}, which holds the connectors' secrets"),
            );
        }

        let dead_letters = DeadLetters::from_settings(settings);
        if dead_letters.as_ref().is_some_and(|letters| reads(&letters.topic)) {
            settings.problem(
                "errors.deadletterqueue.topic.name",
                "must not be one of the topics that the connector reads",
            );
        }

        let group = settings.text("consumer.override.group.id", &format!("connect-{name}"));
        Self { group, topics, pattern: pattern.map(str::to_owned), dead_letters }
    }
}

/// Runs one attempt. Returns `Ok` when the task has been stopped.
pub async fn run_sink(
    attempt: &Attempt<'_>,
    sink: &mut dyn Sink,
    settings: SinkSettings,
    pipeline: Pipeline,
) -> TaskResult<()> {
    let bootstrap = attempt
        .cluster
        .bootstrap
        .clone()
        .set("client.id", format!("connector-consumer-{}-{}", attempt.name, attempt.task));
    // A sink with a buffer takes records as fast as they come, and has a better use for the memory.
    let fetched_bytes_max = pipeline.memory_bytes / if sink.buffer().is_some() { 16 } else { 4 };
    let bootstrap = bootstrap
        .set("isolation.level", "read_committed")
        .set("enable.auto.commit", false)
        .set("max.poll.records", sink.batch_records_max())
        .set("metadata.max.age.ms", METADATA_AGE_MS)
        .set("fetch.max.bytes", fetched_bytes_max / 2)
        .set("klamm.fetch.buffer.bytes", fetched_bytes_max)
        .and(&pipeline.consumer_overrides)
        .set("auto.offset.reset", "none");

    let connecting = Consumer::builder(bootstrap).group(&settings.group).connect();
    let Some(consumer) = attempt.stop.unless_requested(connecting).await else { return Ok(()) };
    let mut consumer = consumer?;
    match &settings.pattern {
        Some(pattern) => consumer.subscribe_matching(pattern)?,
        None => consumer.subscribe(&settings.topics)?,
    }

    let locator = Locator::new(&settings.group, pipeline.consumer_overrides.get("auto.offset.reset"));
    let mut reader = Reader {
        attempt,
        sink,
        settings,
        pipeline,
        confirmed: PartitionOffsets::new(),
        written: PartitionOffsets::new(),
        paused: Partitions::new(),
        locator,
    };
    let mut result = reader.run(&mut consumer).await;

    if let Err(TaskError::Transient { message, retry_after_ms: delay_ms @ 1.. }) = &mut result {
        // The task keeps its partitions while it waits, because another task would send their records at once.
        attempt.report_retry(message);
        reader.commit(&consumer).await;
        attempt.stop.unless_requested(attempt.cluster.sleep(std::mem::take(delay_ms))).await;
    }

    let runtime = &attempt.cluster.runtime;
    let closing = async {
        reader.commit(&consumer).await;
        consumer.close().await
    };
    runtime.timeout_at(runtime.mono().plus_ms(CLOSE_MS_MAX), closing).await;
    result
}

impl Reader<'_> {
    async fn run(&mut self, consumer: &mut Consumer) -> TaskResult<()> {
        let Attempt { cluster, stop, progress, .. } = self.attempt;
        let runtime = &cluster.runtime;
        let mut commit_at = runtime.mono().plus_ms(COMMIT_INTERVAL_MS);
        let mut healthy_at = None;

        loop {
            if runtime.mono() >= commit_at {
                self.maintain(consumer).await?;
                self.commit(consumer).await;
                commit_at = runtime.mono().plus_ms(COMMIT_INTERVAL_MS);
            }
            if healthy_at.take_if(|at| runtime.mono() >= *at).is_some()
                && self.sink.buffer().is_none_or(|buffer| buffer.is_empty())
            {
                self.attempt.mark_healthy();
            }

            let Some(event) = stop.unless_requested(runtime.timeout_at(commit_at, consumer.next())).await
            else {
                return self.flush_buffer().await;
            };
            match event.transpose().map(Option::flatten) {
                Ok(Some(Event::Records(records))) => self.receive(consumer, &records).await?,
                Ok(Some(Event::Assigned(partitions))) => {
                    self.open(consumer, &partitions).await?;
                    healthy_at = Some(runtime.mono().plus_ms(HEALTHY_AFTER_IDLE_MS));
                }
                Ok(Some(Event::Revoking(partitions))) => {
                    self.flush_buffer().await?;
                    self.commit(consumer).await;
                    self.close(&partitions);
                }
                Ok(Some(Event::Lost(partitions))) => self.close(&partitions),
                Ok(_) => {}
                // A source often creates a topic only for its first record. The other topics must not wait for that.
                Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {
                    progress.set_trace(Some(&format!("waiting for a topic: {error}")));
                }
                // The consumer also reports this for a new partition, before `open` has given it a position.
                Err(Error::NoOffset(partition)) if !self.written.contains_key(&partition) => {}
                Err(Error::NoOffset(partition)) if position(consumer, &partition).is_some() => {}
                Err(Error::NoOffset(_)) => self.reopen(consumer).await?,
                Err(error) if error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) => {
                    self.reopen(consumer).await?
                }
                Err(Error::Truncated { partition, offset }) => {
                    tracing::warn!("{partition} has been truncated; resuming from offset {offset}");
                    self.start(
                        consumer,
                        singleton((partition, SinkPosition { offset, ..SinkPosition::default() })),
                    )
                    .await?;
                }
                Err(error) => return Err(TaskError::in_operation("Read", error)),
            }
        }
    }

    async fn flush_buffer(&mut self) -> TaskResult<()> {
        let Some(buffer) = self.sink.buffer() else { return Ok(()) };
        buffer.flush().await
    }

    async fn open(&mut self, consumer: &mut Consumer, partitions: &Partitions) -> TaskResult<()> {
        let stored = self.sink.open(partitions).await?;
        if partitions.is_empty() {
            return Ok(());
        }
        let positions =
            self.locator.locate(self.attempt, partitions, stored, self.sink.keys_rows_by_offset()).await?;
        self.start(consumer, positions).await
    }

    /// Checks all positions, because one of them is no longer in its log.
    async fn reopen(&mut self, consumer: &mut Consumer) -> TaskResult<()> {
        self.commit(consumer).await;
        let partitions = self.written.keys().cloned().collect_ordered();
        self.open(consumer, &partitions).await
    }

    /// Stores the positions at once. Otherwise a retry could start later, and miss the records in between.
    async fn start(&mut self, consumer: &mut Consumer, positions: SinkPositions) -> TaskResult<()> {
        self.sink.start(&positions).await?;
        self.note_confirmed();
        for (partition, SinkPosition { offset, .. }) in positions {
            consumer.seek(&partition, Position::Offset(offset))?;
            self.written.insert(partition.clone(), offset);
            self.confirmed.insert(partition, offset);
        }
        self.commit(consumer).await;
        Ok(())
    }

    fn close(&mut self, partitions: &Partitions) {
        self.confirmed.retain(|partition, _| !partitions.contains(partition));
        self.written.retain(|partition, _| !partitions.contains(partition));
        self.paused.retain(|partition| !partitions.contains(partition));
        self.sink.close(partitions);
    }

    async fn maintain(&mut self, consumer: &mut Consumer) -> TaskResult<()> {
        // Offsets move past markers and aborted records, so that their removal does not look like a loss.
        let mut ends = PartitionOffsets::new();
        for (partition, written) in &self.written {
            match consumer.position(partition).now_or_never() {
                Some(Ok(end)) if end > *written => _ = ends.insert(partition.clone(), end),
                Some(Ok(_) | Err(Error::NotAssigned(_))) => {}
                _ => return self.reopen(consumer).await,
            }
        }
        if !ends.is_empty() {
            self.deliver(consumer, &[], ends).await?;
        }

        self.attempt.warn("sink", &self.sink.maintain().await?);
        if self.note_confirmed() {
            self.attempt.mark_healthy();
        }
        for partition in self.paused.clone() {
            if self.sink.limit(&partition) > self.written[&partition] {
                consumer.resume(&partition)?;
                self.paused.remove(&partition);
            }
        }
        Ok(())
    }

    async fn receive(&mut self, consumer: &mut Consumer, records: &Records) -> TaskResult<()> {
        let records: Vec<ConsumedRecord<'_>> = records.iter().collect();
        let mut ends = PartitionOffsets::new();
        for run in records.chunk_by(|left, right| left.topic_partition() == right.topic_partition()) {
            let last = run[run.len() - 1];
            let end = position(consumer, last.topic_partition()).unwrap_or(0).max(last.offset() + 1);
            ends.insert(last.topic_partition().clone(), end);
        }
        self.deliver(consumer, &records, ends).await
    }

    /// Writes as much as the sink's limits allow, and arranges for the rest to be fetched again.
    async fn deliver(
        &mut self,
        consumer: &mut Consumer,
        records: &[ConsumedRecord<'_>],
        ends: PartitionOffsets,
    ) -> TaskResult<()> {
        self.sink.prepare(&ends).await?;
        let mut allowed = ends.clone();
        allowed.retain(|partition, end| {
            *end = self.sink.limit(partition).min(*end);
            self.written.get(partition).is_some_and(|written| *end > *written)
        });

        match self.process(records, &allowed).await {
            Err(TaskError::Transient { .. })
                if allowed.iter().any(|(partition, end)| self.sink.limit(partition) < *end) => {}
            outcome => outcome?,
        }

        for (partition, end) in ends {
            let Some(&written) = self.written.get(&partition).filter(|written| **written < end) else {
                continue;
            };
            consumer.seek(&partition, Position::Offset(written))?;
            if self.sink.limit(&partition) <= written {
                consumer.pause(&partition)?;
                self.paused.insert(partition);
            }
        }
        Ok(())
    }

    /// Returns whether the target has confirmed records from the sink's buffer.
    fn note_confirmed(&mut self) -> bool {
        let mut offsets = self.sink.buffer().map(SinkBuffer::take_confirmed).unwrap_or_default();
        let has_any = !offsets.is_empty();
        self.confirmed.append(&mut offsets);
        has_any
    }

    /// A failed commit only means that records may be delivered again, so the task continues.
    async fn commit(&mut self, consumer: &Consumer) {
        self.note_confirmed();
        if self.confirmed.is_empty() {
            return;
        }
        let offsets = self.confirmed.iter().map(|(partition, offset)| {
            (partition.clone(), CommittedOffset { metadata: COMMIT_METADATA.to_owned(), ..(*offset).into() })
        });
        match consumer.commit_offsets(offsets.collect_ordered()).await {
            Ok(()) => self.confirmed.clear(),
            Err(error) => {
                tracing::warn!(
                    "task {}-{} cannot commit its offsets: {error}",
                    self.attempt.name,
                    self.attempt.task
                );
                let assigned = consumer.assignment();
                self.confirmed.retain(|partition, _| assigned.contains(partition));
            }
        }
    }

    async fn process(&mut self, records: &[ConsumedRecord<'_>], ends: &PartitionOffsets) -> TaskResult<()> {
        let mut pending = Pending::default();
        for &original in records {
            let Some(&end) = ends.get(original.topic_partition()) else { continue };
            if original.offset() >= end {
                continue;
            }

            let converted = self.convert(original).await?;
            if let Some(buffer) = self.sink.buffer() {
                let record = converted.as_ref().map(Option::as_ref).map_err(|rejection| &*rejection.message);
                if let Some(record) = record.transpose() {
                    buffer.add(original, record).await?;
                    self.attempt.progress.records.fetch_add(1, Relaxed);
                }
                continue;
            }

            match converted {
                Ok(Some(record)) => {
                    pending.size_bytes +=
                        original.key().map_or(0, <[u8]>::len) + original.value().map_or(0, <[u8]>::len);
                    pending.records.push(record);
                    pending.originals.push(original);
                }
                Ok(None) => {}
                Err(rejection) => {
                    self.flush(std::mem::take(&mut pending)).await?;
                    self.reject(original, rejection).await?;
                }
            }
            pending.next.insert(original.topic_partition().clone(), original.offset() + 1);
            let is_large = pending.size_bytes * DECODED_SIZE_FACTOR >= self.pipeline.memory_bytes;
            if is_large || pending.records.len() >= self.sink.batch_records_max() {
                self.flush(std::mem::take(&mut pending)).await?;
            }
        }

        let unwritten = ends.iter().filter(|(partition, end)| self.written.get(partition) != Some(end));
        pending.next.extend(unwritten.map(|(partition, end)| (partition.clone(), *end)));
        self.flush(pending).await
    }

    /// Returns `None` if a transform drops the record.
    async fn convert(
        &mut self,
        original: ConsumedRecord<'_>,
    ) -> TaskResult<Result<Option<Record>, Rejection>> {
        let Pipeline { key_converter, value_converter, transforms, .. } = &mut self.pipeline;
        let topic = &original.topic_partition().topic;
        let key =
            match key_converter.decode(topic, original.header(KEY_SCHEMA_ID_HEADER), original.key()).await {
                Err(TaskError::BadRecord(error)) => {
                    return Ok(Err(Rejection { stage: "KEY_CONVERTER", message: format!("key: {error}") }));
                }
                key => key?,
            };
        let value = match value_converter
            .decode(topic, original.header(VALUE_SCHEMA_ID_HEADER), original.value())
            .await
        {
            Err(TaskError::BadRecord(error)) => {
                return Ok(Err(Rejection { stage: "VALUE_CONVERTER", message: format!("value: {error}") }));
            }
            value => value?,
        };

        let source = value.change_operation().and_then(|_| value.member("source"));
        let source = source.map(|(schema, source)| Datum { schema: schema.cloned(), value: source.clone() });
        let mut record = Record {
            topic: topic.clone(),
            partition: None,
            key,
            value,
            timestamp_ms: Some(original.timestamp()).filter(|timestamp| *timestamp >= 0),
            headers: original.headers().map(Header::stored).collect(),
            origin: Some(Origin {
                partition: original.topic_partition().clone(),
                offset: original.offset(),
                timestamp_ms: original.timestamp(),
                fingerprint: fingerprint(original),
                source,
            }),
        };

        let is_kept = transforms
            .apply(&mut record)
            .map_err(|error| Rejection { stage: "TRANSFORMATION", message: error.to_string() });
        Ok(is_kept.map(|is_kept| is_kept.then_some(record)))
    }

    /// Writes the records. If the target rejects a batch, it is halved until the record at fault is found.
    async fn flush(&mut self, pending: Pending<'_>) -> TaskResult<()> {
        let Pending { records, originals, next, .. } = pending;
        if records.is_empty() && !next.is_empty() {
            return self.write(&[], next).await;
        }

        let mut start = 0;
        let mut size = records.len();
        while start < records.len() {
            let end = records.len().min(start + size);
            let offsets = match end == records.len() {
                true => next.clone(),
                false => originals[start..end]
                    .iter()
                    .map(|record| (record.topic_partition().clone(), record.offset() + 1))
                    .collect_ordered(),
            };

            match self.write(&records[start..end], offsets.clone()).await {
                Ok(()) => size = records.len().min(size * 2),
                Err(TaskError::BadRecord(_)) if end - start > 1 => {
                    size = (end - start) / 2;
                    continue;
                }
                Err(TaskError::BadRecord(message)) => {
                    self.reject(originals[start], Rejection { stage: "TASK_PUT", message }).await?;
                    self.write(&[], offsets).await?;
                }
                Err(error) => return Err(error),
            }
            start = end;
        }
        Ok(())
    }

    async fn write(&mut self, records: &[Record], mut next: PartitionOffsets) -> TaskResult<()> {
        debug_assert!(
            next.iter().all(|(partition, offset)| self.written.get(partition) <= Some(offset)),
            "only a new start moves a position back"
        );
        self.sink.write(records, &next).await?;
        next.keys().for_each(|partition| self.attempt.progress.note_topic(&partition.topic));
        self.written.extend(next.clone());
        if self.sink.buffer().is_none() {
            self.confirmed.append(&mut next);
            self.attempt.mark_healthy();
        }
        self.attempt.progress.records.fetch_add(records.len() as u64, Relaxed);
        Ok(())
    }

    async fn reject(&mut self, original: ConsumedRecord<'_>, rejection: Rejection) -> TaskResult<()> {
        let error =
            format!("{}, offset {}: {}", original.topic_partition(), original.offset(), rejection.message);
        if let Some(dead_letters) = &mut self.settings.dead_letters {
            match dead_letters
                .send(self.attempt, &self.pipeline.producer_overrides, original, &rejection)
                .await
            {
                Err(TaskError::Fatal(cause)) => {
                    let topic = &dead_letters.topic;
                    return Err(TaskError::Fatal(format!(
                        "{error}. The record cannot be written to {topic} either: {cause}. Check that topic's ACLs and \
                         max.message.bytes"
                    )));
                }
                outcome => outcome?,
            }
        }

        if !self.pipeline.tolerates_errors {
            return Err(TaskError::Fatal(format!(
                "{error}. Fix the cause and restart the connector, or set errors.tolerance=all and \
                 errors.deadletterqueue.topic.name to put such records aside"
            )));
        }
        self.sink.skip(original.topic_partition());
        self.attempt.count_skipped(&error, self.pipeline.logs_errors);
        Ok(())
    }
}

/// Webhooks store this as a part of their keys, so it must not change between releases.
fn fingerprint(record: ConsumedRecord<'_>) -> u64 {
    let headers = record.headers().flat_map(|(name, value)| [Some(name), value]);
    let parts = [record.key(), record.value()].into_iter().chain(headers);
    parts.fold(0, |hash, part| xxh3_64_with_seed(part.unwrap_or_default(), hash ^ u64::from(part.is_some())))
}

/// Returns the next offset that the consumer will read, if it is known.
fn position(consumer: &mut Consumer, partition: &TopicPartition) -> Option<i64> {
    consumer.position(partition).now_or_never()?.ok()
}
