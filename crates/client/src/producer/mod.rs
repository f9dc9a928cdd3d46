//! The producer: records are encoded and batched on the caller's task; a task of its own sends them.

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
use self::pending::PendingRecord;
pub use self::sink::ProducerSink;
use self::task::Shared;
use crate::bootstrap::Bootstrap;
use crate::core::producer::receipt::{Delivery, Outcome};
use crate::core::producer::sender::{Refusal, Sender};
use crate::core::promise::lock;
use crate::driver::runtime::BoxFuture;
use crate::encoding::Encode;
use crate::error::{DeliveryError, Error, FlushError};
use crate::record::{EncodedRecord, Record, RecordMetadata};

/// Writes records: idempotent, acknowledged by all replicas in sync, in order by partition. Clones share everything, and
/// one producer for a process is the fastest.
///
/// The records of a partition are written in the order in which their `send` or `enqueue` futures were first polled, even
/// if some of them have to wait for metadata or memory.
///
/// What is still in a batch when the process ends is lost: end with [`flush`](Self::flush) or [`close`](Self::close), or
/// await each record.
pub struct Producer {
    owner: Arc<Owner>,
    /// The failures that a flush of this clone has told, or that were before it.
    known_failures: AtomicUsize,
}

impl Clone for Producer {
    fn clone(&self) -> Self {
        Self { owner: self.owner.clone(), known_failures: self.change(|sender| sender.untold.count).into() }
    }
}

/// When the last clone is gone, the task sends what is left and ends.
struct Owner(Arc<Shared>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl Producer {
    /// With Kafka's defaults, or the properties that `to` has.
    ///
    /// # Errors
    /// A wrong property; no broker answers, or none lets the client in.
    pub async fn connect(to: impl Into<Bootstrap>) -> Result<Self, Error> {
        Self::builder(to).connect().await
    }

    /// For more than the defaults.
    pub fn builder(to: impl Into<Bootstrap>) -> ProducerBuilder {
        ProducerBuilder::new(to.into())
    }

    /// Sends one record and waits until it is acknowledged: a round trip, since who waits ends the linger unless
    /// `linger.ms` is set. For many records [`enqueue`](Self::enqueue) is much faster.
    ///
    /// # Errors
    /// Those of `enqueue`; a broker's refusal; no acknowledgement within `delivery.timeout.ms`.
    pub async fn send<K: Encode, V: Encode>(
        &self,
        record: Record<'_, K, V>,
    ) -> Result<RecordMetadata, DeliveryError> {
        self.enqueue(record).await?.await
    }

    /// Copies a record into its batch. Waits up to `max.block.ms` for room in `buffer.memory` and for a new topic's
    /// metadata. The [`Delivery`] may be awaited or dropped. A call that is cancelled may have taken the record;
    /// [`try_enqueue`](Self::try_enqueue) leaves no doubt.
    ///
    /// # Errors
    /// The record is too large or cannot be encoded; its topic or partition does not exist; the wait is over.
    pub async fn enqueue<K: Encode, V: Encode>(&self, record: Record<'_, K, V>) -> Result<Delivery, Error> {
        match self.accept(&record)? {
            Accepted::Batched { delivery, has_woken_task } => {
                // On a runtime of one thread nothing would leave before the buffer is full.
                if has_woken_task {
                    tokio::task::yield_now().await;
                }
                Ok(delivery)
            }
            Accepted::Waiting(pending) => pending.await,
        }
    }

    /// As [`enqueue`](Self::enqueue), but never waits. [`partition_count`](Self::partition_count) makes a topic known.
    ///
    /// # Errors
    /// [`Error::BufferFull`] if there is no memory for the record, and a retriable error while the topic's metadata
    /// is being fetched. It also fails that way while earlier records are still waiting for memory or metadata.
    pub fn try_enqueue<K: Encode, V: Encode>(&self, record: Record<'_, K, V>) -> Result<Delivery, Error> {
        let mut scratch = Scratch::take();
        let (record, more) = self.encode(&record, &mut scratch)?;
        match self.append(&record, &more, false)? {
            Accepted::Batched { delivery, .. } => Ok(delivery),
            Accepted::Waiting(_) => unreachable!("it was not allowed to wait"),
        }
    }

    /// How many partitions a topic has.
    ///
    /// # Errors
    /// It does not exist and is not created.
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
                let new_view = new_view.notified();
                let at = match self.change(|sender| sender.partition_count(topic, runtime.mono())) {
                    Ok(count) => return Ok(count),
                    Err(Refusal::NoMetadata(at)) => at,
                    Err(refusal) => return Err(self.change(|sender| sender.explain(refusal))),
                };
                if cluster.view().is_hopeless(topic, view_count, runtime.mono()) {
                    return Err(cluster.view().obstacle(&at));
                }
                if runtime.until(deadline, new_view).await.is_none() {
                    let last = cluster.view().obstacle(&at);
                    return Err(Error::timed_out("max.block.ms", *block_ms_max, Some(last)));
                }
                view_count += 1;
            }
        })
    }

    /// Sends all enqueued records, including those that still wait for memory or metadata, and waits until each
    /// is acknowledged or has failed.
    ///
    /// # Errors
    /// Records of any clone have failed since the last flush of this one, and their `Delivery` has not told so. Give each
    /// task that flushes a clone of its own.
    pub async fn flush(&self) -> Result<(), FlushError> {
        let known = self.known_failures.load(Relaxed);
        let admissions = self.change(|sender| {
            sender.close_all();
            sender.admissions()
        });
        for admission in admissions {
            admission.wait().await;
        }
        let mut receipts: Vec<_> = self.change(|sender| {
            sender.close_all();
            sender.unsettled().map(|batch| batch.receipt.clone()).collect()
        });
        while let Some(receipt) = receipts.pop() {
            if let Outcome::Split(_, halves) = receipt.outcome.wait().await {
                receipts.extend_from_slice(halves);
            }
        }
        self.shared().report();
        self.change(|sender| sender.untold.beyond(known))
            .inspect_err(|error| _ = self.known_failures.fetch_max(known + error.count, Relaxed))
    }

    /// Flushes, fails what is left after `within`, and ends this producer and its clones.
    ///
    /// # Errors
    /// As [`flush`](Self::flush).
    pub async fn close(self, within: Duration) -> Result<(), FlushError> {
        self.close_boxed(within).await
    }

    fn close_boxed(self, within: Duration) -> BoxFuture<'static, Result<(), FlushError>> {
        Box::pin(async move {
            let runtime = &self.shared().cluster.runtime;
            let flushed = runtime.until(runtime.after(within), self.flush()).await;
            self.change(Sender::give_up);
            self.shared().abandon();
            flushed.unwrap_or(Ok(())).and(self.flush().await)
        })
    }

    /// Counts under Kafka's names: `record-send-total`, `record-error-total`, `buffer-available-bytes` and others.
    #[must_use]
    pub fn metrics(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.shared().state).sender.metrics()
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.owner.0
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Sender) -> T) -> T {
        self.shared().change(change).0
    }

    #[inline]
    fn encode<'a, K: Encode, V: Encode>(
        &self,
        record: &'a Record<'_, K, V>,
        scratch: &'a mut Scratch,
    ) -> Result<(EncodedRecord<'a>, MoreHeaders), Error> {
        let failed = |what| move |error| Error::Invalid(format!("the {what} cannot be encoded: {error}"));
        let [for_key, for_value] = &mut scratch.0;
        let (key, value) = (
            record.key.encode(for_key).map_err(failed("key"))?,
            record.value.encode(for_value).map_err(failed("value"))?,
        );
        let (record, mut more) =
            (record.encoded(key, value, || self.shared().cluster.runtime.wall().0), Vec::new());
        self.shared().hooks.interceptors.iter().for_each(|intercept| intercept(&record, &mut more));
        Ok((record, more))
    }

    /// Puts a record into its batch, or into its topic's wait queue.
    #[inline]
    fn accept<K: Encode, V: Encode>(&self, record: &Record<'_, K, V>) -> Result<Accepted, Error> {
        let mut scratch = Scratch::take();
        let (record, more) = self.encode(record, &mut scratch)?;
        self.append(&record, &more, true)
    }

    fn append(
        &self,
        record: &EncodedRecord<'_>,
        more: &[(String, Vec<u8>)],
        may_wait: bool,
    ) -> Result<Accepted, Error> {
        if !more.is_empty() {
            let more = more.iter().map(|(name, value)| (name.as_bytes(), Some(&value[..])));
            let headers: Vec<_> = record.headers.iter().copied().chain(more).collect();
            return self.append(&EncodedRecord { headers: &headers, ..*record }, &[], may_wait);
        }
        let now = || self.shared().cluster.runtime.mono();
        let (mut accepted, has_woken) = self.shared().change(|sender| match sender.append(record, now) {
            Ok(delivery) => Ok(Accepted::Batched { delivery, has_woken_task: false }),
            Err(refusal @ (Refusal::NoMetadata(_) | Refusal::NoMemory)) if may_wait => {
                let (id, admission) = sender.wait(record, refusal, now());
                Ok(Accepted::Waiting(PendingRecord { shared: self.owner.0.clone(), id, admission }))
            }
            Err(refusal) => Err(sender.explain(refusal)),
        });
        if let Ok(Accepted::Batched { has_woken_task, .. }) = &mut accepted {
            *has_woken_task = has_woken;
        }
        accepted
    }
}

/// Where a record is after the producer has taken it.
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
        Self::of(&producer.shared().cluster)
    }
}

type MoreHeaders = Vec<(String, Vec<u8>)>;

/// Where a key and a value without bytes of their own are encoded; lent by the thread, so that it costs no allocation.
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
            let _ = SCRATCH.try_with(|kept| kept.set(std::mem::take(&mut self.0)));
        }
    }
}
