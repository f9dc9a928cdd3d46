//! Records as they were fetched: slices of the answer, parsed while they are iterated.
//!
//! **Invariant:** every run was parsed once before it was handed out, so iterating cannot fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use klamm_protocol::records::{self, BatchHeader, RecordIter, TimestampType};

use crate::encoding::Decode;
use crate::error::Error;
use crate::partition::TopicPartition;
use crate::record::Header;

/// Below this a detached record is a copy: a small slice would keep megabytes alive.
const SLICE_BYTES_MIN: usize = 4 << 10;

/// What one poll gives: never empty, in order within each partition. `for record in &records` allocates nothing.
#[derive(Clone, Debug, Default)]
pub struct Records(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    list: RunList,
    /// The number of handled records, as set by the iterator that advanced most recently.
    handled_count: AtomicUsize,
    was_iterated: AtomicBool,
}

/// The runs of a poll, while they are collected.
#[derive(Debug, Default)]
pub(crate) struct RunList {
    runs: Vec<Run>,
    count: usize,
}

/// Consecutive records of one batch; the header counts these alone.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) partition: TopicPartition,
    pub(crate) header: BatchHeader,
    pub(crate) bytes: Bytes,
    pub(crate) delivery_count: Option<u16>,
}

impl Run {
    pub(crate) fn offsets(&self) -> impl Iterator<Item = i64> {
        RecordIter::new(&self.header, &self.bytes).map_while(Result::ok).map(|record| record.offset.0)
    }
}

impl Records {
    /// How many there are, at most `max.poll.records`; in a share group see `share.acquire.mode`.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.list.count
    }

    /// Never true for what a poll gave.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates the records.
    ///
    /// `next`, `take` and `zip` do not ask for a record after the last, so for [`close`](crate::Consumer::close) the poll
    /// counts as handled as soon as this has returned its last record. In `for record in &records`, the last record counts only
    /// when the loop has finished it.
    #[must_use]
    pub fn iter(&self) -> Iter<'_> {
        Iter { complete_at: self.len(), ..self.tracked() }
    }

    fn tracked(&self) -> Iter<'_> {
        self.0.was_iterated.store(true, Relaxed);
        Iter { handled_count: Some(&self.0.handled_count), ..Iter::over(&self.0.list.runs) }
    }

    /// Whether an iteration has begun and has not reached the end.
    pub(crate) fn is_partly_handled(&self) -> bool {
        self.0.was_iterated.load(Relaxed) && !self.is_handled()
    }

    /// Whether an iterator has reached the end.
    fn is_handled(&self) -> bool {
        self.0.handled_count.load(Relaxed) == self.len()
    }

    /// The records that the application has not iterated past, or all records if `trusts_iteration` is false.
    pub(crate) fn unhandled(&self, trusts_iteration: bool) -> impl Iterator<Item = ConsumedRecord<'_>> {
        let handled_count = if trusts_iteration { self.0.handled_count.load(Relaxed) } else { 0 };
        let runs = if handled_count == self.len() { &[][..] } else { &self.0.list.runs };
        Iter::over(runs).skip(handled_count)
    }

    /// Whether another clone exists.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl RunList {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn runs(&self) -> &[Run] {
        &self.runs
    }

    pub(crate) fn into_runs(self) -> Vec<Run> {
        self.runs
    }

    /// Takes back the runs behind the first `count` records.
    pub(crate) fn truncate(&mut self, count: usize) {
        while let Some(run) = self.runs.pop_if(|_| self.count > count) {
            self.count -= run.header.record_count as usize;
        }
    }

    pub(crate) fn push(&mut self, run: Run) {
        self.count += run.header.record_count as usize;
        self.runs.push(run);
    }

    /// `None` if it has no records.
    pub(crate) fn finish(self) -> Option<Records> {
        (self.count > 0).then(|| Records(Arc::new(Inner { list: self, ..Inner::default() })))
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = ConsumedRecord<'a>;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        // A loop begins with nothing handled, whatever has looked at the records before.
        self.0.handled_count.store(0, Relaxed);
        self.tracked()
    }
}

/// Iterates [`Records`].
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    runs: std::slice::Iter<'a, Run>,
    current: Option<(&'a Run, RecordIter<'a>)>,
    yielded_count: usize,
    handled_count: Option<&'a AtomicUsize>,
    /// Returning this many records counts as having handled them.
    complete_at: usize,
}

impl<'a> Iter<'a> {
    /// An iterator that leaves no mark.
    fn over(runs: &'a [Run]) -> Self {
        Self {
            runs: runs.iter(),
            current: None,
            yielded_count: 0,
            handled_count: None,
            complete_at: usize::MAX,
        }
    }

    #[inline]
    fn mark(handled_count: Option<&AtomicUsize>, count: usize) {
        if let Some(handled_count) = handled_count {
            handled_count.store(count, Relaxed);
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = ConsumedRecord<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        // A later pass replaces the mark of an earlier one, unless it only looks at the first record.
        if self.yielded_count > 0 {
            Self::mark(self.handled_count, self.yielded_count);
        }
        loop {
            if let Some((run, records)) = &mut self.current {
                let start = RecordIter::position(records);
                if let Some(Ok(record)) = records.next() {
                    self.yielded_count += 1;
                    if self.yielded_count == self.complete_at {
                        Self::mark(self.handled_count, self.yielded_count);
                    }
                    return Some(ConsumedRecord {
                        run,
                        record,
                        bytes: &run.bytes[start..RecordIter::position(records)],
                    });
                }
            }
            let run = self.runs.next()?;
            self.current = Some((run, RecordIter::new(&run.header, &run.bytes)));
        }
    }
}

/// One record, borrowed from its [`Records`].
#[derive(Clone, Copy)]
pub struct ConsumedRecord<'a> {
    run: &'a Run,
    record: records::Record<'a>,
    bytes: &'a [u8],
}

impl<'a> ConsumedRecord<'a> {
    /// Where it is from.
    #[must_use]
    pub fn topic_partition(&self) -> &'a TopicPartition {
        &self.run.partition
    }

    /// Its topic.
    #[must_use]
    pub fn topic(&self) -> &'a str {
        &self.run.partition.topic
    }

    /// Its partition.
    #[must_use]
    pub fn partition(&self) -> i32 {
        self.run.partition.partition
    }

    /// Its offset.
    #[must_use]
    pub fn offset(&self) -> i64 {
        self.record.offset.0
    }

    /// The epoch of the leader that wrote it.
    #[must_use]
    pub fn leader_epoch(&self) -> Option<i32> {
        Some(self.run.header.leader_epoch.0).filter(|epoch| *epoch >= 0)
    }

    /// In a share group: which attempt this is, from 1.
    #[must_use]
    pub fn delivery_count(&self) -> Option<u16> {
        self.run.delivery_count
    }

    /// Its time in milliseconds since 1970.
    #[must_use]
    pub fn timestamp(&self) -> i64 {
        self.record.timestamp
    }

    /// Whether that is the broker's time, not the producer's.
    #[must_use]
    pub fn is_log_append_time(&self) -> bool {
        self.run.header.attributes.timestamp_type() == TimestampType::LogAppendTime
    }

    /// Its key; `None` is null.
    #[must_use]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.record.key
    }

    /// Its value; `None` is null.
    #[must_use]
    pub fn value(&self) -> Option<&'a [u8]> {
        self.record.value
    }

    /// Its headers, in their order.
    pub fn headers(&self) -> impl ExactSizeIterator<Item = Header<'a>> + use<'a> {
        self.record.headers
    }

    /// The value of the last header of that name.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers().filter(|header| header.0 == name.as_bytes()).last()?.1
    }

    /// Its value as `T`: `&str`, `i64`, [`Json<Order>`](crate::Json), `Option<String>`.
    ///
    /// # Errors
    /// [`Error::Record`]; the consumer goes on.
    pub fn decode<T: Decode<'a>>(&self) -> Result<T, Error> {
        T::decode(self.value()).map_err(|error| self.error(format!("the value cannot be decoded: {error}")))
    }

    /// Its key as `T`.
    ///
    /// # Errors
    /// [`Error::Record`]; the consumer goes on.
    pub fn decode_key<T: Decode<'a>>(&self) -> Result<T, Error> {
        T::decode(self.key()).map_err(|error| self.error(format!("the key cannot be decoded: {error}")))
    }

    /// The same record for another task, or for later.
    #[must_use]
    pub fn detach(&self) -> OwnedRecord {
        let bytes = match self.bytes.len() < SLICE_BYTES_MIN {
            true => Bytes::copy_from_slice(self.bytes),
            false => self.run.bytes.slice_ref(self.bytes),
        };
        OwnedRecord(Run {
            partition: self.run.partition.clone(),
            header: BatchHeader { record_count: 1, ..self.run.header },
            bytes,
            delivery_count: self.run.delivery_count,
        })
    }

    pub(crate) fn error(&self, reason: String) -> Error {
        Error::Record { partition: self.run.partition.clone(), offset: self.offset(), reason }
    }
}

impl std::fmt::Debug for ConsumedRecord<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {:?}", self.run.partition, self.record)
    }
}

/// A record that borrows nothing. Cheap to clone.
#[derive(Clone, Debug)]
pub struct OwnedRecord(Run);

impl OwnedRecord {
    /// Its topic, offset, key, headers and all the rest.
    #[must_use]
    pub fn get(&self) -> ConsumedRecord<'_> {
        Iter::over(std::slice::from_ref(&self.0)).next().expect("it was parsed before")
    }

    /// Its value as `T`.
    ///
    /// # Errors
    /// [`Error::Record`].
    pub fn decode<'a, T: Decode<'a>>(&'a self) -> Result<T, Error> {
        self.get().decode()
    }
}
