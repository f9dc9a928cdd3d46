//! What became of a batch: one allocation for the deliveries of all its records.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use crate::core::promise::Promise;
use crate::error::{DeliveryError, Error, FlushError};
use crate::partition::TopicPartition;
use crate::record::RecordMetadata;

#[derive(Debug)]
pub(crate) struct Receipt {
    pub(crate) partition: TopicPartition,
    pub(crate) outcome: Promise<Outcome>,
    /// Somebody waits, or it is too late for that to matter.
    pub(crate) is_hurried: AtomicBool,
    sender: Waker,
    /// Failures that a delivery has told.
    told: AtomicUsize,
}

#[derive(Debug)]
pub(crate) enum Outcome {
    /// With the place of the first record.
    Written(RecordMetadata),
    /// With the broker's words on single records (KIP-467).
    Failed(DeliveryError, BTreeMap<i32, Error>),
    /// Records from that index on are in the second half.
    Split(i32, [Arc<Receipt>; 2]),
}

impl Receipt {
    pub(crate) fn new(partition: TopicPartition, sender: Waker) -> Arc<Self> {
        Arc::new(Self {
            partition,
            outcome: Promise::default(),
            is_hurried: AtomicBool::new(false),
            sender,
            told: AtomicUsize::new(0),
        })
    }
}

/// The acknowledgement of one record, as a future. Dropping it cancels nothing: `flush` then tells of a failure.
#[derive(Debug)]
pub struct Delivery {
    pub(crate) receipt: Arc<Receipt>,
    pub(crate) index: i32,
}

impl Delivery {
    /// Whether awaiting it ends at once. Unlike awaiting, asking does not end the linger.
    #[must_use]
    pub fn is_settled(&mut self) -> bool {
        while let Some(Outcome::Split(at, halves)) = self.receipt.outcome.get() {
            let (half, index) = if self.index < *at { (0, self.index) } else { (1, self.index - at) };
            *self = Self { receipt: halves[half].clone(), index };
        }
        matches!(self.receipt.outcome.get(), Some(Outcome::Written(_) | Outcome::Failed(..)))
    }
}

impl Future for Delivery {
    type Output = Result<RecordMetadata, DeliveryError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if !self.is_settled() && !self.receipt.is_hurried.swap(true, Relaxed) {
            self.receipt.sender.wake_by_ref();
        }
        Poll::Ready(match std::task::ready!(self.receipt.outcome.poll(context)) {
            Outcome::Written(first) if first.offset < 0 => Ok(*first),
            Outcome::Written(first) => {
                Ok(RecordMetadata { offset: first.offset.saturating_add(self.index.into()), ..*first })
            }
            Outcome::Failed(error, by_record) => {
                self.receipt.told.fetch_add(1, Relaxed);
                Err(DeliveryError {
                    cause: by_record.get(&self.index).unwrap_or(&error.cause).clone(),
                    ..*error
                })
            }
            Outcome::Split(..) => return self.poll(context),
        })
    }
}

/// What became of one batch, for [`ProducerBuilder::on_delivery`](crate::ProducerBuilder::on_delivery).
#[derive(Clone, Debug)]
pub struct BatchReport {
    pub(crate) receipt: Arc<Receipt>,
    pub(crate) record_count: usize,
}

impl BatchReport {
    /// Where it was to go.
    #[must_use]
    pub fn partition(&self) -> &TopicPartition {
        &self.receipt.partition
    }

    /// How many records it had.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.record_count
    }

    /// Where the first of them was written.
    ///
    /// # Errors
    /// Why none was acknowledged.
    pub fn result(&self) -> Result<RecordMetadata, &DeliveryError> {
        match self.receipt.outcome.get() {
            Some(Outcome::Written(first)) => Ok(*first),
            Some(Outcome::Failed(error, _)) => Err(error),
            _ => unreachable!("reports are of settled batches"),
        }
    }
}

/// Failures that no delivery has told. They are counted for ever, so that one flush cannot take them from another.
#[derive(Default)]
pub(crate) struct Untold {
    pub(crate) count: usize,
    /// The first since a flush, and whether another flush has come.
    first: Option<(FlushError, bool)>,
    /// Those that a delivery may still tell.
    open: Vec<BatchReport>,
}

impl Untold {
    pub(crate) fn push(&mut self, report: BatchReport) {
        if self.open.len() == self.open.capacity() {
            self.sum_up(|report| Arc::strong_count(&report.receipt) == 1);
        }
        self.open.push(report);
    }

    pub(crate) fn beyond(&mut self, known_count: usize) -> Result<(), FlushError> {
        self.sum_up(|_| true);
        let Some((first, is_flushed)) = self.first.as_mut().filter(|_| self.count > known_count) else {
            return Ok(());
        };
        *is_flushed = true;
        Err(FlushError { count: self.count - known_count, ..first.clone() })
    }

    /// Counts failures that no `Delivery` is left to report, so that the next flush reports them.
    pub(crate) fn add(&mut self, partition: TopicPartition, cause: &Error, count: usize) {
        self.first.take_if(|(_, is_flushed)| *is_flushed);
        self.first.get_or_insert_with(|| (FlushError { count: 0, partition, cause: cause.clone() }, false));
        self.count += count;
    }

    fn sum_up(&mut self, is_final: fn(&mut BatchReport) -> bool) {
        let reports: Vec<BatchReport> = self.open.extract_if(.., is_final).collect();
        for report in reports {
            if let (Err(error), count @ 1..) =
                (report.result(), report.record_count.saturating_sub(report.receipt.told.load(Relaxed)))
            {
                self.add(report.partition().clone(), &error.cause, count);
            }
        }
    }
}
