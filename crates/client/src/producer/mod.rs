//! The producer: records are encoded and batched on the caller's task; a task of its own sends them.

mod builder;
pub(crate) mod task;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

pub use self::builder::ProducerBuilder;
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
        let mut scratch = Scratch::take();
        let (record, more) = self.encode(&record, &mut scratch)?;
        let (delivery, has_woken) = match self.append(&record, &more) {
            (Ok(delivery), has_woken) => (delivery, has_woken),
            (Err(_), _) => (self.append_when_ready(&record, &more).await?, false),
        };
        drop(scratch);
        // On a runtime of one thread nothing would leave before the buffer is full.
        if has_woken {
            tokio::task::yield_now().await;
        }
        Ok(delivery)
    }

    /// As [`enqueue`](Self::enqueue), but never waits. [`partition_count`](Self::partition_count) makes a topic known.
    ///
    /// # Errors
    /// [`Error::BufferFull`]; a retriable one while the topic's metadata is on its way.
    pub fn try_enqueue<K: Encode, V: Encode>(&self, record: Record<'_, K, V>) -> Result<Delivery, Error> {
        let mut scratch = Scratch::take();
        let (record, more) = self.encode(&record, &mut scratch)?;
        self.append(&record, &more).0.map_err(|refusal| self.explain(refusal))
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
            self.wait_for(|| {
                self.change(|sender| sender.partition_count(topic, self.shared().cluster.runtime.mono()))
            })
            .await
        })
    }

    /// Sends all that was enqueued so far, and waits until each record is acknowledged or has failed.
    ///
    /// # Errors
    /// Records of any clone have failed since the last flush of this one, and their `Delivery` has not told so. Give each
    /// task that flushes a clone of its own.
    pub async fn flush(&self) -> Result<(), FlushError> {
        let known = self.known_failures.load(Relaxed);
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

    /// With whether the task was woken.
    fn append(
        &self,
        record: &EncodedRecord<'_>,
        more: &[(String, Vec<u8>)],
    ) -> (Result<Delivery, Refusal>, bool) {
        if !more.is_empty() {
            let more = more.iter().map(|(name, value)| (name.as_bytes(), Some(&value[..])));
            return self.append(
                &EncodedRecord {
                    headers: &record.headers.iter().copied().chain(more).collect::<Vec<_>>(),
                    ..*record
                },
                &[],
            );
        }
        self.shared().change(|sender| sender.append(record, || self.shared().cluster.runtime.mono()))
    }

    /// The slow path of `enqueue`. It is boxed so that it is not compiled again for every type of key and value.
    fn append_when_ready<'a>(
        &'a self,
        record: &'a EncodedRecord<'_>,
        more: &'a [(String, Vec<u8>)],
    ) -> BoxFuture<'a, Result<Delivery, Error>> {
        Box::pin(self.wait_for(|| self.append(record, more).0))
    }

    async fn wait_for<T>(&self, attempt: impl Fn() -> Result<T, Refusal>) -> Result<T, Error> {
        let Shared { cluster, new_view, memory_queue, on_free, block_ms_max, .. } = self.shared();
        let (runtime, began) = (&cluster.runtime, cluster.runtime.mono());
        let (mut turn, mut view_count) = (None, 0);
        loop {
            let new_view = new_view.notified();
            let refusal = match attempt() {
                Ok(done) => return Ok(done),
                Err(refusal) => refusal,
            };
            let can_wait = async {
                match &refusal {
                    // First come, first served: a large record is not starved by small ones.
                    Refusal::NoMemory if turn.is_none() => turn = Some(memory_queue.lock().await),
                    Refusal::NoMemory => on_free.raised().await,
                    Refusal::NoMetadata(at)
                        if !is_hopeless(&cluster.view(), &at.topic, view_count, runtime.mono()) =>
                    {
                        (turn, view_count) = (None, view_count + 1);
                        new_view.await;
                    }
                    _ => return false,
                }
                true
            };
            match runtime.until(began.plus_ms(*block_ms_max), can_wait).await {
                Some(true) => {}
                Some(false) => return Err(self.explain(refusal)),
                None => {
                    return Err(Error::timed_out("max.block.ms", *block_ms_max, Some(self.explain(refusal))));
                }
            }
        }
    }

    fn explain(&self, refusal: Refusal) -> Error {
        match refusal {
            Refusal::NoMetadata(at) => self.shared().cluster.view().obstacle(&at),
            Refusal::NoMemory => Error::BufferFull,
            Refusal::Final(error) => error,
        }
    }
}

/// Whether to stop waiting for a topic or one of its partitions, after `view_count` fresh views without it.
fn is_hopeless(
    view: &crate::core::metadata::View,
    topic: &str,
    view_count: u32,
    now: klamm_protocol::time::MonoMs,
) -> bool {
    /// Partitions that were just added reach every broker within these, which take 1.5 s.
    const VIEWS_FOR_A_PARTITION: u32 = 5;
    match (&view.failure, view.missing.get(topic)) {
        (Some(error), _) => view_count > 0 && !error.is_retriable(),
        (None, Some((_, final_at))) => view_count > 0 && *final_at <= now,
        (None, None) => view_count >= VIEWS_FOR_A_PARTITION && view.tells_of(topic),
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
