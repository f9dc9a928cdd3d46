//! Passes a worker's records to its producer, and commits them together with the input offsets.
//!
//! A task's code is synchronous, so it cannot wait for the producer. A record that the producer does not accept at once
//! goes to a backlog, which the worker sends before it processes the next input record.
//!
//! **Invariant:** Records reach the producer in order, and nothing is committed after one of them has failed, unless
//! the application's handler has skipped it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use klamm_client::streams::{StreamsConsumer, Transactions};
use klamm_client::{BatchReport, Class, ErrorCode, Header, Offsets, Producer, Record, TopicPartition};

use super::instance::Instance;
use super::interrupt::Interrupt;
use super::threads::block_on;
use super::watch::lock;
use crate::graph::{Output, OutputRecord, Role, Route};
use crate::handler::{Decision, Failure, Stage};
use crate::record::Headers;

/// The size of the backlog at which a worker's thread stops in the middle of a record to send it. One record can cause
/// any amount of output, for example by closing a window.
const BACKLOG_BYTES_MAX: usize = 1 << 20;
/// How long records for a missing topic are skipped before the topic is looked up again.
const MISSING_TOPIC_MS: u64 = 30_000;

pub(super) struct Sender {
    instance: Arc<Instance>,
    producer: Producer,
    /// Present under exactly-once.
    transactions: Option<Transactions>,
    /// Whether records may be sent, which under exactly-once requires an open transaction.
    is_open: bool,
    may_block: bool,
    deliveries: Arc<Mutex<Deliveries>>,
    backlog: VecDeque<OwnedRecord>,
    backlog_bytes: usize,
    /// The partition counts that were looked up since the last commit.
    partition_counts: BTreeMap<String, i32>,
    /// The topics that were found missing, each with the error and the time until which it is reused. Finding out
    /// takes seconds.
    missing_topics: BTreeMap<String, (klamm_client::Error, u64)>,
    /// A failure that occurred in the middle of a record.
    failure: Option<Interrupt>,
}

#[derive(Default)]
struct Deliveries {
    /// The offset after the last acknowledged record of each partition.
    ends: BTreeMap<TopicPartition, i64>,
    failed: Vec<BatchReport>,
}

struct OwnedRecord {
    topic: String,
    route: Route,
    timestamp: Option<i64>,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Headers,
}

impl Sender {
    /// Connects a producer. Under exactly-once, this ends the open transaction of the worker's previous producer.
    pub(super) async fn connect(
        instance: Arc<Instance>,
        worker_number: usize,
    ) -> Result<Self, klamm_client::Error> {
        let settings = &instance.settings;
        let deliveries = Arc::<Mutex<Deliveries>>::default();
        let reported = deliveries.clone();
        let mut bootstrap = instance.client(&settings.clients.producer, worker_number, "producer");
        // The broker must not replace a deleted changelog with a topic that has default settings. The other topics were
        // created at the start, unless the application chooses them for each record.
        if !instance.app.graph.nodes.iter().any(|node| matches!(node.role, Role::Sink(None))) {
            bootstrap = bootstrap.set("allow.auto.create.topics", false);
        }
        let builder = Producer::builder(bootstrap).on_delivery(move |report| lock(&reported).note(report));
        let (producer, transactions) = if settings.is_exactly_once {
            let id = format!("{}-{}-{worker_number}", settings.application_id, instance.process_id);
            let transactions = Transactions::new(builder.connect_transactional(&id).await?);
            (transactions.producer(), Some(transactions))
        } else {
            (builder.connect().await?, None)
        };
        Ok(Self {
            producer,
            is_open: transactions.is_none(),
            transactions,
            may_block: instance.runtime.tokio_handle().is_some(),
            deliveries,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            partition_counts: BTreeMap::new(),
            missing_topics: BTreeMap::new(),
            failure: None,
            instance,
        })
    }

    /// Returns whether [`drain`](Self::drain) must be called before the next record is processed.
    pub(super) fn needs_drain(&self) -> bool {
        !self.backlog.is_empty() || self.failure.is_some()
    }

    /// Hands the backlog to the producer, and reports the records that have failed.
    pub(super) async fn drain(&mut self) -> Result<(), Interrupt> {
        self.failure.clone().map_or(Ok(()), Err)?;
        let failed = std::mem::take(&mut lock(&self.deliveries).failed);
        for report in failed {
            let Err(error) = report.result() else { continue };
            // A refused batch cannot be skipped in a transaction, because it makes the whole transaction fail.
            let can_skip = self.transactions.is_none() && error.cause.root_cause().class() == Class::Caller;
            for _ in 0..report.record_count() {
                self.handle_refusal(&report.partition().topic, error.cause.clone(), can_skip)?;
            }
        }
        while let Some(record) = self.backlog.pop_front() {
            self.open().await?;
            let now_ms = self.instance.now().mono_ms;
            self.missing_topics.retain(|_, (_, until_ms)| *until_ms > now_ms);
            if let Some((error, _)) = self.missing_topics.get(&record.topic) {
                self.handle_refusal(&record.topic, error.clone(), true)?;
            } else if let Err(error) = self.enqueue(&record).await {
                let is_missing = error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
                self.handle_refusal(
                    &record.topic,
                    error.clone(),
                    is_missing || error.class() == Class::Caller,
                )?;
                if is_missing {
                    self.missing_topics.insert(record.topic, (error, now_ms + MISSING_TOPIC_MS));
                }
            }
        }
        self.backlog_bytes = 0;
        Ok(())
    }

    /// Waits until all records are acknowledged, and commits `offsets`. Under exactly-once, both happen atomically.
    pub(super) async fn commit(
        &mut self,
        consumer: &StreamsConsumer,
        offsets: Offsets,
    ) -> Result<(), Interrupt> {
        self.drain().await?;
        self.open().await?;
        if let Some(transactions) = &self.transactions {
            self.is_open = false;
            transactions.commit(consumer, &offsets).await?;
        }
        // Failures are taken from the delivery reports instead, which are complete after a flush.
        while self.producer.flush().await.is_err() || !lock(&self.deliveries).failed.is_empty() {
            self.drain().await?;
        }
        if self.transactions.is_none() {
            consumer.commit_offsets(offsets).await?;
        }
        self.partition_counts.clear();
        Ok(())
    }

    /// Returns the offset after the last acknowledged record of a partition, if there was one since the last call.
    pub(super) fn take_end(&self, partition: &TopicPartition) -> Option<i64> {
        lock(&self.deliveries).ends.remove(partition)
    }

    /// Aborts the open transaction, so that consumers need not wait for it to time out.
    pub(super) async fn abort(&self) {
        if let Some(transactions) = self.transactions.as_ref().filter(|_| self.is_open) {
            _ = transactions.abort().await;
        }
    }

    /// Drops the records that have not been sent, and closes the producer.
    pub(super) async fn discard(&mut self) {
        self.backlog.clear();
        if let Some(transactions) = &self.transactions {
            transactions.discard();
        }
        _ = self.producer.clone().close(Duration::ZERO).await;
    }

    async fn open(&mut self) -> Result<(), klamm_client::Error> {
        if let Some(transactions) = self.transactions.as_ref().filter(|_| !self.is_open) {
            transactions.begin().await?;
            self.is_open = true;
        }
        Ok(())
    }

    async fn enqueue(&mut self, owned: &OwnedRecord) -> Result<(), klamm_client::Error> {
        let record = owned.borrow();
        let mut partition_count = 0;
        if record.route.needs_partition_count() {
            partition_count = self.producer.partition_count(record.topic).await?;
            self.partition_counts.insert(owned.topic.clone(), partition_count);
        }
        let headers: Vec<Header<'_>> = record.headers.iter().collect();
        self.producer.enqueue(to_client_record(record, partition_count, &headers)).await.map(drop)
    }

    fn try_enqueue(&self, record: OutputRecord<'_>) -> bool {
        let partition_count = if record.route.needs_partition_count() {
            self.partition_counts.get(record.topic).copied()
        } else {
            Some(0)
        };
        let Some(partition_count) = partition_count else { return false };
        let headers: Vec<Header<'_>> = record.headers.iter().collect();
        self.producer.try_enqueue(to_client_record(record, partition_count, &headers)).is_ok()
    }

    /// Asks the application's handler about a record that could not be written.
    fn handle_refusal(
        &mut self,
        topic: &str,
        error: klamm_client::Error,
        can_skip: bool,
    ) -> Result<(), Interrupt> {
        let app = &self.instance.app;
        let is_dead_letter = app.failures.dead_letter_topic.as_deref() == Some(topic);
        if !can_skip || app.is_internal(topic) || is_dead_letter {
            return Err(error.into());
        }
        let failure = Failure {
            stage: Stage::Production,
            cause: &error,
            node: None,
            task: None,
            origin: None,
            source: None,
        };
        if app.failures.decide(&failure) == Decision::Fail {
            return Err(Interrupt::Fatal(error.into()));
        }
        tracing::warn!(topic, "skipped a record because production failed: {error}");
        self.instance.metrics.dropped.fetch_add(1, Relaxed);
        if let Some(topic) = app.failures.dead_letter_topic.clone() {
            let headers = failure.dead_letter_headers();
            self.backlog.push_back(OwnedRecord {
                topic,
                route: Route::Key,
                timestamp: None,
                key: None,
                value: None,
                headers,
            });
        }
        Ok(())
    }
}

impl Output for Sender {
    fn send(&mut self, record: OutputRecord<'_>) {
        if self.failure.is_some() || self.is_open && self.backlog.is_empty() && self.try_enqueue(record) {
            return;
        }
        self.backlog_bytes += record.size_bytes();
        self.backlog.push_back(OwnedRecord::from(record));
        if self.may_block && self.backlog_bytes > BACKLOG_BYTES_MAX {
            self.failure = block_on(self.drain()).err();
        }
    }
}

impl Deliveries {
    fn note(&mut self, report: &BatchReport) {
        match report.result() {
            // The offset is unknown with `acks=0`, and for some duplicates. Restoring from an earlier one is harmless.
            Ok(first) if first.offset < 0 => {}
            Ok(first) => {
                let end = self.ends.entry(report.partition().clone()).or_default();
                *end = (first.offset + report.record_count() as i64).max(*end);
            }
            Err(_) => self.failed.push(report.clone()),
        }
    }
}

impl From<OutputRecord<'_>> for OwnedRecord {
    fn from(record: OutputRecord<'_>) -> Self {
        Self {
            topic: record.topic.to_owned(),
            route: record.route,
            timestamp: record.timestamp,
            key: record.key.map(<[u8]>::to_vec),
            value: record.value.map(<[u8]>::to_vec),
            headers: record.headers.clone(),
        }
    }
}

impl OwnedRecord {
    fn borrow(&self) -> OutputRecord<'_> {
        OutputRecord {
            topic: &self.topic,
            route: self.route,
            timestamp: self.timestamp,
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: &self.headers,
        }
    }
}

fn to_client_record<'a>(
    record: OutputRecord<'a>,
    partition_count: i32,
    headers: &'a [Header<'a>],
) -> Record<'a, Option<&'a [u8]>, Option<&'a [u8]>> {
    Record::to(record.topic)
        .partition(record.route.partition(record.key, partition_count))
        .timestamp(record.timestamp)
        .headers(headers)
        .key(record.key)
        .value(record.value)
}
