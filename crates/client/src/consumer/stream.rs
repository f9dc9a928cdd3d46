//! A consumer as a stream: of whole polls, or of single records that are acknowledged one by one.

use std::collections::VecDeque;

use futures_util::Stream;
use tokio::sync::mpsc;

use super::{Consumer, ConsumerHandle};
use crate::core::consumer::handled::Tracking;
use crate::error::Error;
use crate::records::{OwnedRecord, Records};

/// How long a stopped stream waits for the records that are still being handled.
const DRAIN_MS_MAX: u64 = 30_000;

impl Consumer {
    /// Turns [`poll`](Self::poll) into a stream. When the consumer is [stopped](ConsumerHandle::stop), the stream closes it
    /// and ends.
    ///
    /// A batch counts as handled once it has been iterated to its end or dropped, so batches may be handled concurrently.
    /// Records that were [detached](crate::ConsumedRecord::detach) are not tracked: to pass single records to other tasks, use
    /// [`into_record_stream`](Self::into_record_stream).
    pub fn into_stream(self) -> impl Stream<Item = Result<Records, Error>> + Send + Unpin {
        self.change(|core, _| core.positions().handed_out.tracking = Tracking::Batches);
        Box::pin(futures_util::stream::unfold(Some(self), async |this| {
            let mut this = this?;
            match this.poll().await.transpose() {
                Some(polled) => Some((polled, Some(this))),
                None => Some((Err(this.close().await.err()?), None)),
            }
        }))
    }

    /// Turns the consumer into a stream of single records, each of which must be [acknowledged](StreamRecord::acknowledge).
    ///
    /// Records may be handled concurrently and acknowledged in any order. Each partition is committed up to its first record
    /// that is not acknowledged, so that record and all later ones are delivered again after a restart or a rebalance.
    ///
    /// When the consumer is [stopped](ConsumerHandle::stop), the stream waits up to 30 seconds until the records that it has
    /// yielded are acknowledged or dropped. It then closes the consumer and ends.
    pub fn into_record_stream(self) -> impl Stream<Item = Result<StreamRecord, Error>> + Send + Unpin {
        self.change(|core, _| core.positions().handed_out.tracking = Tracking::Records);
        let (in_use, all_released) = mpsc::channel(1);
        let state = RecordStream { consumer: self, buffered: VecDeque::new(), in_use, all_released };
        Box::pin(futures_util::stream::unfold(Some(state), async |this| {
            let mut this = this?;
            match this.next().await.transpose() {
                Some(record) => Some((record, Some(this))),
                None => Some((Err(this.close().await.err()?), None)),
            }
        }))
    }
}

struct RecordStream {
    consumer: Consumer,
    buffered: VecDeque<OwnedRecord>,
    /// Each yielded record holds a clone. Nothing is ever sent: the receiver ends when all clones are gone.
    in_use: mpsc::Sender<()>,
    all_released: mpsc::Receiver<()>,
}

impl RecordStream {
    async fn next(&mut self) -> Result<Option<StreamRecord>, Error> {
        if self.consumer.0.quietly(|core| core.is_stopped) {
            return Ok(None);
        }
        if self.buffered.is_empty() {
            let Some(records) = self.consumer.poll().await? else { return Ok(None) };
            self.buffered.extend(records.iter().map(|record| record.detach()));
        }
        let record = self.buffered.pop_front().expect("a poll returns at least one record");
        Ok(Some(StreamRecord { record, consumer: self.consumer.handle(), _in_use: self.in_use.clone() }))
    }

    async fn close(self) -> Result<(), Error> {
        let Self { consumer, in_use, mut all_released, .. } = self;
        drop(in_use);
        let runtime = consumer.0.cluster.runtime.clone();
        let wait_ms = DRAIN_MS_MAX.min(consumer.0.settings.poll_interval_ms_max / 2);
        runtime.until(runtime.mono().plus_ms(wait_ms), all_released.recv()).await;
        consumer.close().await
    }
}

/// A record from [`Consumer::into_record_stream`]. It dereferences to an [`OwnedRecord`].
#[derive(Debug)]
#[must_use = "a partition is not committed past a record that is not acknowledged"]
pub struct StreamRecord {
    record: OwnedRecord,
    consumer: ConsumerHandle,
    _in_use: mpsc::Sender<()>,
}

impl StreamRecord {
    /// Marks the record as handled. The next commit, automatic or explicit, may go past it.
    pub fn acknowledge(self) {
        let record = self.record.get();
        self.consumer
            .0
            .quietly(|core| core.positions().acknowledge(record.topic_partition(), record.offset()));
    }
}

impl std::ops::Deref for StreamRecord {
    type Target = OwnedRecord;

    fn deref(&self) -> &OwnedRecord {
        &self.record
    }
}
