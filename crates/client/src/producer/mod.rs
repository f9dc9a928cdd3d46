//! The producer. Records are encoded and batched on the caller's task, and a background task sends the
//! batches.

mod builder;
mod pending;
mod sink;
pub(crate) mod task;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

pub use self::builder::ProducerBuilder;
use klamm_util::sync::Poison;

use self::pending::PendingRecord;
pub use self::sink::ProducerSink;
use self::task::Shared;
use crate::bootstrap::Bootstrap;
use crate::core::producer::receipt::{Delivery, Outcome};
use crate::core::producer::sender::{AppendError, Sender};
use crate::driver::runtime::BoxFuture;
use crate::encoding::Encode;
use crate::error::{DeliveryError, Error, FlushError};
use crate::record::{EncodedRecord, Record, RecordMetadata};

/// A client that writes records to Kafka topics.
///
/// By default, the producer is idempotent and waits for all in-sync replicas to acknowledge each record.
/// Clones share the same connections and buffer. Sharing one producer across the whole process gives the best
/// throughput.
///
/// # Ordering
///
/// The records of a partition are written in the order in which their `send` or `enqueue` futures were first
/// polled, even if some of them have to wait for metadata or memory.
///
/// # Shutting down
///
/// Records that are still in a batch when the process exits are lost. Call [`flush`](Self::flush) or
/// [`close`](Self::close) before exiting, or await each record.
///
/// # Examples
///
/// ```no_run
/// use klamm_client::{Producer, Record};
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let producer = Producer::connect("localhost:9092").await?;
///
/// // `send` waits until the record is acknowledged.
/// let metadata = producer.send(Record::to("greetings").key("en").value("hello")).await?;
/// println!("written at offset {}", metadata.offset);
///
/// // `enqueue` does not wait for the broker, so these records can share a batch.
/// for line in ["hallo", "hej"] {
///     producer.enqueue(Record::to("greetings").value(line)).await?;
/// }
/// producer.flush().await?;
/// # Ok(()) }
/// ```
pub struct Producer {
    owner: Arc<Owner>,
    /// The number of failures that this clone need not report, because its `flush` has reported them or they
    /// happened before it was cloned.
    known_failures: AtomicUsize,
}

impl Clone for Producer {
    fn clone(&self) -> Self {
        Self {
            owner: self.owner.clone(),
            known_failures: self.update(|sender| sender.unreported.count).into(),
        }
    }
}

/// Shared by all clones of a producer. When the last clone is dropped, the background task sends the
/// remaining records and exits.
struct Owner(Arc<Shared>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl Producer {
    /// Connects a producer to a cluster. It uses Kafka's defaults for all properties that `to` does not set.
    ///
    /// # Errors
    ///
    /// Fails if a property is invalid, no broker responds, or the TLS handshake or authentication fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let producer = Producer::connect("broker-1:9092,broker-2:9092").await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(to: impl Into<Bootstrap>) -> Result<Self, Error> {
        Self::builder(to).connect().await
    }

    /// Returns a builder for setting properties, a partitioner or callbacks before connecting.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let producer = Producer::builder("localhost:9092")
    ///     .set("compression.type", "gzip")
    ///     .set("linger.ms", 20)
    ///     .connect()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(to: impl Into<Bootstrap>) -> ProducerBuilder {
        ProducerBuilder::new(to.into())
    }

    /// Sends one record and waits until it is acknowledged.
    ///
    /// This takes one round trip, because awaiting a record sends its batch immediately unless you have set
    /// `linger.ms`. To send many records, use [`enqueue`](Self::enqueue), which is much faster.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as `enqueue`, if the broker rejects the record, or if the record is not
    /// acknowledged within `delivery.timeout.ms`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(producer: Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// let written = producer.send(Record::to("orders").key("alice").value("2 books")).await?;
    /// println!("partition {}, offset {}", written.partition, written.offset);
    /// # Ok(()) }
    /// ```
    pub async fn send<K: Encode, V: Encode>(
        &self,
        record: Record<'_, K, V>,
    ) -> Result<RecordMetadata, DeliveryError> {
        self.enqueue(record).await?.await
    }

    /// Copies a record into its batch, without waiting for the broker to acknowledge it.
    ///
    /// This waits up to `max.block.ms` for space in `buffer.memory`, and for the metadata of a topic that is
    /// used for the first time. Await the returned [`Delivery`] to get the result, or drop it; the record is
    /// sent either way.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped before it completes, the record may or may not be sent. Use
    /// [`try_enqueue`](Self::try_enqueue) if you need to know.
    ///
    /// # Errors
    ///
    /// Fails if the record is too large or cannot be encoded, if its topic or partition does not exist, or if
    /// `max.block.ms` elapses.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(producer: Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// for reading in [20.5_f64, 20.7, 21.0] {
    ///     producer.enqueue(Record::to("temperatures").key("kitchen").value(reading)).await?;
    /// }
    /// producer.flush().await?;
    /// # Ok(()) }
    /// ```
    pub async fn enqueue<K: Encode, V: Encode>(&self, record: Record<'_, K, V>) -> Result<Delivery, Error> {
        match self.accept(&record)? {
            Accepted::Batched { delivery, has_woken_task } => {
                // Without this yield, a single-threaded runtime would send nothing until the buffer is full.
                if has_woken_task {
                    tokio::task::yield_now().await;
                }
                Ok(delivery)
            }
            Accepted::Waiting(pending) => pending.await,
        }
    }

    /// Like [`enqueue`](Self::enqueue), but returns an error instead of waiting.
    ///
    /// Call [`partition_count`](Self::partition_count) first to load the metadata of a topic.
    ///
    /// # Errors
    ///
    /// Returns [`Error::BufferFull`] if there is no memory for the record, and a retriable error while the
    /// topic's metadata is being fetched. It also returns these errors while earlier records are still
    /// waiting for memory or metadata.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(producer: Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// // Fetch the topic's metadata at startup. Otherwise, the first clicks are dropped.
    /// producer.partition_count("clicks").await?;
    ///
    /// match producer.try_enqueue(Record::to("clicks").value("/home")) {
    ///     Ok(_) => {}
    ///     Err(error) if error.class() == Class::Retriable => eprintln!("dropped a click: {error}"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn try_enqueue<K: Encode, V: Encode>(&self, record: Record<'_, K, V>) -> Result<Delivery, Error> {
        let mut scratch = Scratch::take();
        let (record, extra_headers) = self.encode(&record, &mut scratch)?;
        match self.append(&record, &extra_headers, false)? {
            Accepted::Batched { delivery, .. } => Ok(delivery),
            Accepted::Waiting(_) => unreachable!("append cannot queue a record when may_wait is false"),
        }
    }

    /// Returns the number of partitions in `topic`, waiting up to `max.block.ms` for its metadata.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist and is not created automatically.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(producer: Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// for partition in 0..producer.partition_count("orders").await? {
    ///     producer.send(Record::to("orders").partition(partition).value("end of day")).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn partition_count(&self, topic: &str) -> Result<i32, Error> {
        self.partition_count_boxed(topic).await
    }

    fn partition_count_boxed<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<i32, Error>> {
        Box::pin(async move {
            let Shared { cluster, new_view, block_ms_max, .. } = self.shared();
            let runtime = &cluster.runtime;
            let deadline = runtime.mono().plus_ms(*block_ms_max);

            let mut view_count = 0;
            loop {
                // Subscribe before looking, so that a view that arrives in between is not missed.
                let new_view = new_view.notified();
                let partition = match self.update(|sender| sender.partition_count(topic, runtime.mono())) {
                    Ok(count) => return Ok(count),
                    Err(AppendError::NoMetadata(partition)) => partition,
                    Err(reason) => return Err(self.update(|sender| sender.to_error(reason))),
                };

                if cluster.view().should_stop_waiting(topic, view_count, runtime.mono()) {
                    return Err(cluster.view().missing_leader_error(&partition));
                }
                if runtime.timeout_at(deadline, new_view).await.is_none() {
                    let last = cluster.view().missing_leader_error(&partition);
                    return Err(Error::timed_out("max.block.ms", *block_ms_max, Some(last)));
                }
                view_count += 1;
            }
        })
    }

    /// Sends all enqueued records and waits until each is acknowledged or has failed. This includes the
    /// records that are still waiting for memory or metadata.
    ///
    /// # Errors
    ///
    /// Fails if any record has failed since this clone's last flush, unless the record's [`Delivery`] has
    /// already reported the failure. This covers the records of all clones. Give each task that flushes its
    /// own clone, so that each task sees the error.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(producer: Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// producer.enqueue(Record::to("orders").value("2 books")).await?;
    /// if let Err(error) = producer.flush().await {
    ///     eprintln!("not all orders were written: {error}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn flush(&self) -> Result<(), FlushError> {
        let known = self.known_failures.load(Relaxed);
        let admissions = self.update(|sender| {
            sender.close_all();
            sender.admissions()
        });
        for admission in admissions {
            admission.wait().await;
        }

        // The records that were just admitted may have opened new batches.
        let mut receipts: Vec<_> = self.update(|sender| {
            sender.close_all();
            sender.unsettled().map(|batch| batch.receipt.clone()).collect()
        });
        while let Some(receipt) = receipts.pop() {
            if let Outcome::Moved(places) = receipt.outcome.wait().await {
                let firsts = places.iter().filter(|place| place.index == 0);
                receipts.extend(firsts.map(|place| place.receipt.clone()));
            }
        }

        self.shared().report();
        let result = self.update(|sender| sender.unreported.check_since(known));
        if let Err(error) = &result {
            self.known_failures.fetch_max(known + error.count, Relaxed);
        }
        result
    }

    /// Flushes the producer, and then closes it together with all its clones. Records that are not
    /// acknowledged after the timeout `within` fail.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`flush`](Self::flush).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use klamm_client::*;
    /// # async fn example(producer: Producer) -> Result<(), Box<dyn std::error::Error>> {
    /// producer.close(Duration::from_secs(10)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn close(self, within: Duration) -> Result<(), FlushError> {
        self.close_boxed(within).await
    }

    fn close_boxed(self, within: Duration) -> BoxFuture<'static, Result<(), FlushError>> {
        Box::pin(async move {
            let runtime = &self.shared().cluster.runtime;
            let flushed = runtime.timeout_at(runtime.deadline_after(within), self.flush()).await;
            self.update(Sender::shut_down);
            self.shared().abandon();
            flushed.unwrap_or(Ok(())).and(self.flush().await)
        })
    }

    /// Returns the producer's metrics under their Kafka names, such as `record-send-total`,
    /// `record-error-total` and `buffer-available-bytes`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # fn example(producer: Producer) {
    /// println!("{} bytes are free", producer.metrics()["buffer-available-bytes"]);
    /// # }
    /// ```
    #[must_use]
    pub fn metrics(&self) -> BTreeMap<&'static str, u64> {
        self.shared().state.lock().ignore_poison().sender.metrics()
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.owner.0
    }

    pub(crate) fn update<T>(&self, update: impl FnOnce(&mut Sender) -> T) -> T {
        self.shared().update(update).0
    }

    #[inline]
    fn encode<'a, K: Encode, V: Encode>(
        &self,
        record: &'a Record<'_, K, V>,
        scratch: &'a mut Scratch,
    ) -> Result<(EncodedRecord<'a>, ExtraHeaders), Error> {
        let failed = |what| move |error| Error::Invalid(format!("failed to encode the {what}: {error}"));
        let [key_scratch, value_scratch] = &mut scratch.0;
        let key = record.key.encode(key_scratch).map_err(failed("key"))?;
        let value = record.value.encode(value_scratch).map_err(failed("value"))?;
        let mut extra_headers = Vec::from_iter(record.schedule_header());
        let record = record.encoded(key, value, || self.shared().cluster.runtime.wall().0);
        for intercept in &self.shared().hooks.interceptors {
            intercept(&record, &mut extra_headers);
        }
        Ok((record, extra_headers))
    }

    /// Puts a record into its batch, or into its topic's wait queue.
    #[inline]
    fn accept<K: Encode, V: Encode>(&self, record: &Record<'_, K, V>) -> Result<Accepted, Error> {
        let mut scratch = Scratch::take();
        let (record, extra_headers) = self.encode(record, &mut scratch)?;
        self.append(&record, &extra_headers, true)
    }

    fn append(
        &self,
        record: &EncodedRecord<'_>,
        extra_headers: &[(String, Vec<u8>)],
        may_wait: bool,
    ) -> Result<Accepted, Error> {
        if !extra_headers.is_empty() {
            let extra_headers = extra_headers.iter().map(|(name, value)| (name.as_bytes(), Some(&value[..])));
            let headers: Vec<_> = record.headers.iter().copied().chain(extra_headers).collect();
            return self.append(&EncodedRecord { headers: &headers, ..*record }, &[], may_wait);
        }
        let now = || self.shared().cluster.runtime.mono();
        let (mut accepted, has_woken) = self.shared().update(|sender| match sender.append(record, now) {
            Ok(delivery) => Ok(Accepted::Batched { delivery, has_woken_task: false }),
            Err(reason @ (AppendError::NoMetadata(_) | AppendError::NoMemory)) if may_wait => {
                let (id, admission) = sender.wait(record, reason, now());
                Ok(Accepted::Waiting(PendingRecord { shared: self.owner.0.clone(), id, admission }))
            }
            Err(reason) => Err(sender.to_error(reason)),
        });
        if let Ok(Accepted::Batched { has_woken_task, .. }) = &mut accepted {
            *has_woken_task = has_woken;
        }
        accepted
    }
}

/// Makes a record that a broker refuses fail alone, without its batch or its transaction.
///
/// Neither a flush nor a commit reports such a record, so the caller must check every delivery.
#[cfg(any(feature = "streams", feature = "wire"))]
pub fn isolate_refusals(producer: &Producer) {
    producer.update(|sender| sender.isolates_refusals = true);
}

/// The state of a record that the producer has accepted.
enum Accepted {
    Batched { delivery: Delivery, has_woken_task: bool },
    Waiting(PendingRecord),
}

impl std::fmt::Debug for Producer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Producer").field("cluster", &self.shared().cluster).finish_non_exhaustive()
    }
}

impl From<&Producer> for Bootstrap {
    fn from(producer: &Producer) -> Self {
        Self::from_cluster(&producer.shared().cluster)
    }
}

type ExtraHeaders = Vec<(String, Vec<u8>)>;

/// The buffers into which a key and a value are encoded. They are borrowed from a thread-local, so encoding
/// does not allocate.
struct Scratch([Vec<u8>; 2]);

thread_local! {
    static SCRATCH: Cell<[Vec<u8>; 2]> = const { Cell::new([Vec::new(), Vec::new()]) };
}

impl Scratch {
    #[inline]
    fn take() -> Self {
        Self(SCRATCH.try_with(Cell::take).unwrap_or_default())
    }
}

impl Drop for Scratch {
    #[inline]
    fn drop(&mut self) {
        if (1..=1 << 20).contains(&(self.0[0].capacity() + self.0[1].capacity())) {
            self.0.iter_mut().for_each(Vec::clear);
            let _ = SCRATCH.try_with(|cached| cached.set(std::mem::take(&mut self.0)));
        }
    }
}
