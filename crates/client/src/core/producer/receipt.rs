//! The outcome of a batch. The deliveries of all its records share this one allocation.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::core::promise::Promise;
use crate::error::{DeliveryError, Error, FlushError};
use crate::partition::TopicPartition;
use crate::record::{EncodedRecord, RecordMetadata};

#[derive(Debug)]
pub(crate) struct Receipt {
    pub(crate) partition: TopicPartition,
    pub(crate) outcome: Promise<Outcome>,
    /// Whether the batch should stop lingering, because a caller is awaiting it or because it is already
    /// closed.
    pub(crate) skips_linger: AtomicBool,
    sender: Waker,
    /// The number of failures that deliveries have reported.
    reported_count: AtomicUsize,
}

#[derive(Debug)]
pub(crate) enum Outcome {
    /// The batch was written. The metadata is that of its first record.
    Written(RecordMetadata),
    /// The batch failed. The map holds the broker's errors for individual records (KIP-467).
    Failed(DeliveryError, BTreeMap<i32, Error>),
    /// The records were moved to other batches. The list has the new place of each.
    Moved(Vec<Delivery>),
    /// The receipt is that of one record, which was taken out of its batch.
    Refused(Box<Refusal>),
}

/// A record that a broker has refused.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "streams"), allow(dead_code, reason = "only a stream processor reads the record"))]
pub struct Refusal {
    /// The broker's error.
    pub cause: Error,
    /// The record's timestamp.
    pub timestamp_ms: i64,
    /// The record's key.
    pub key: Option<Bytes>,
    /// The record's value.
    pub value: Option<Bytes>,
    /// The names and values of the record's headers.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

impl Refusal {
    pub(crate) fn new(cause: Error, record: &EncodedRecord<'_>) -> Self {
        let copy = Bytes::copy_from_slice;
        Self {
            cause,
            timestamp_ms: record.timestamp_ms,
            key: record.key.map(copy),
            value: record.value.map(copy),
            headers: record.headers.iter().map(|(name, value)| (copy(name), value.map(copy))).collect(),
        }
    }
}

impl Receipt {
    pub(crate) fn new(partition: TopicPartition, sender: Waker) -> Arc<Self> {
        Arc::new(Self {
            partition,
            outcome: Promise::default(),
            skips_linger: AtomicBool::new(false),
            sender,
            reported_count: AtomicUsize::new(0),
        })
    }
}

/// A future that resolves when the broker has acknowledged one record, or when the record has failed.
///
/// Returned by [`Producer::enqueue`](crate::Producer::enqueue). You do not have to await it: dropping a
/// `Delivery` does not cancel the record, and [`Producer::flush`](crate::Producer::flush) then reports any
/// failure.
#[derive(Debug)]
pub struct Delivery {
    pub(crate) receipt: Arc<Receipt>,
    pub(crate) index: i32,
}

impl Delivery {
    /// Returns whether the outcome is known, so that awaiting this delivery would complete immediately.
    ///
    /// Awaiting a delivery can end its batch's linger early. Calling this method does not.
    #[must_use]
    pub fn is_settled(&mut self) -> bool {
        loop {
            match self.receipt.outcome.get() {
                Some(Outcome::Moved(places)) => {
                    let place = &places[self.index as usize];
                    *self = Self { receipt: place.receipt.clone(), index: place.index };
                }
                outcome => return outcome.is_some(),
            }
        }
    }
}

impl Future for Delivery {
    type Output = Result<RecordMetadata, DeliveryError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if !self.is_settled() && !self.receipt.skips_linger.swap(true, Relaxed) {
            self.receipt.sender.wake_by_ref();
        }
        Poll::Ready(match std::task::ready!(self.receipt.outcome.poll(context)) {
            Outcome::Written(first) if first.offset < 0 => Ok(*first),
            Outcome::Written(first) => {
                Ok(RecordMetadata { offset: first.offset.saturating_add(self.index.into()), ..*first })
            }
            Outcome::Failed(error, by_record) => {
                self.receipt.reported_count.fetch_add(1, Relaxed);
                Err(DeliveryError {
                    cause: by_record.get(&self.index).unwrap_or(&error.cause).clone(),
                    ..*error
                })
            }
            Outcome::Refused(refusal) => Err(refusal.cause.clone().into()),
            Outcome::Moved(_) => return self.poll(context),
        })
    }
}

/// The outcome of one batch, as passed to
/// [`ProducerBuilder::on_delivery`](crate::ProducerBuilder::on_delivery).
#[derive(Clone, Debug)]
pub struct BatchReport {
    pub(crate) receipt: Arc<Receipt>,
    pub(crate) record_count: usize,
}

impl BatchReport {
    /// Returns the partition that the batch was addressed to.
    #[must_use]
    pub fn partition(&self) -> &TopicPartition {
        &self.receipt.partition
    }

    /// Returns the number of records in the batch.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.record_count
    }

    /// Returns the metadata of the batch's first record.
    ///
    /// # Errors
    ///
    /// If the batch failed, returns the reason. None of its records were acknowledged in that case.
    pub fn result(&self) -> Result<RecordMetadata, &DeliveryError> {
        match self.receipt.outcome.get() {
            Some(Outcome::Written(first)) => Ok(*first),
            Some(Outcome::Failed(error, _)) => Err(error),
            _ => unreachable!("reports are only created for settled batches"),
        }
    }
}

/// The failures that no `Delivery` has reported.
///
/// The count never resets, so that one flush cannot hide failures from another.
#[derive(Default)]
pub(crate) struct UnreportedFailures {
    pub(crate) count: usize,
    /// The first failure since a flush, and whether a later flush has reported it.
    first: Option<(FlushError, bool)>,
    /// The failed batches that a delivery may still report.
    pending: Vec<BatchReport>,
}

impl UnreportedFailures {
    pub(crate) fn push(&mut self, report: BatchReport) {
        if self.pending.len() == self.pending.capacity() {
            self.count_pending(|report| Arc::strong_count(&report.receipt) == 1);
        }
        self.pending.push(report);
    }

    /// Returns an error if there have been more than `known_count` unreported failures.
    pub(crate) fn check_since(&mut self, known_count: usize) -> Result<(), FlushError> {
        self.count_pending(|_| true);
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

    fn count_pending(&mut self, is_final: fn(&mut BatchReport) -> bool) {
        let reports: Vec<BatchReport> = self.pending.extract_if(.., is_final).collect();
        for report in reports {
            let count = report.record_count.saturating_sub(report.receipt.reported_count.load(Relaxed));
            if let Err(error) = report.result()
                && count > 0
            {
                self.add(report.partition().clone(), &error.cause, count);
            }
        }
    }
}
