//! Fetched records. They are slices of the fetch response, and are parsed during iteration.
//!
//! **Invariant:** every run is validated before it is returned to the application, so iteration cannot fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use klamm_protocol::records::{self, BatchHeader, RecordIter, TimestampType};

use crate::encoding::Decode;
use crate::error::Error;
use crate::partition::TopicPartition;
use crate::record::Header;

/// The records returned by one poll.
///
/// A poll never returns an empty set, and the records of each partition are in order. Iterate with
/// `for record in &records`, which does not allocate.
#[derive(Clone, Debug, Default)]
pub struct Records(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    list: RunList,
    /// The number of handled records, as set by the iterator that advanced most recently.
    handled_count: AtomicUsize,
    was_iterated: AtomicBool,
}

/// Collects the runs of one poll.
#[derive(Debug, Default)]
pub(crate) struct RunList {
    runs: Vec<Run>,
    count: usize,
}

/// Consecutive records from one batch. The record count in `header` covers only these records.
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
    /// Returns the number of records.
    ///
    /// This is at most `max.poll.records`. In a share group, `share.acquire.mode` determines whether that
    /// limit is strict.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.list.count
    }

    /// Returns `true` if there are no records, which is never the case for the result of a poll.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns an iterator over the records.
    ///
    /// Iteration determines which records [`close`](crate::Consumer::close) commits. With this iterator, the
    /// whole poll counts as handled as soon as the last record has been returned, because `next`, `take` and
    /// `zip` may never advance past it. With `for record in &records`, the last record counts as handled only
    /// when the loop body has finished with it.
    #[must_use]
    pub fn iter(&self) -> Iter<'_> {
        Iter { complete_at: self.len(), ..self.tracked() }
    }

    fn tracked(&self) -> Iter<'_> {
        self.0.was_iterated.store(true, Relaxed);
        Iter { handled_count: Some(&self.0.handled_count), ..Iter::untracked(&self.0.list.runs) }
    }

    /// Returns whether an iteration has begun but has not reached the end.
    pub(crate) fn is_partly_handled(&self) -> bool {
        self.0.was_iterated.load(Relaxed) && !self.is_handled()
    }

    /// Returns whether an iterator has reached the end.
    fn is_handled(&self) -> bool {
        self.0.handled_count.load(Relaxed) == self.len()
    }

    /// Returns the records that the application has not iterated past, or all records if `trusts_iteration`
    /// is false.
    pub(crate) fn unhandled(&self, trusts_iteration: bool) -> impl Iterator<Item = ConsumedRecord<'_>> {
        let handled_count = if trusts_iteration { self.0.handled_count.load(Relaxed) } else { 0 };
        let runs = if handled_count == self.len() { &[][..] } else { &self.0.list.runs };
        Iter::untracked(runs).skip(handled_count)
    }

    /// Returns whether another clone exists.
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

    /// Removes the runs after the first `count` records.
    pub(crate) fn truncate(&mut self, count: usize) {
        while let Some(run) = self.runs.pop_if(|_| self.count > count) {
            self.count -= run.header.record_count as usize;
        }
    }

    pub(crate) fn push(&mut self, run: Run) {
        self.count += run.header.record_count as usize;
        self.runs.push(run);
    }

    /// Returns the collected records, or `None` if there are none.
    pub(crate) fn finish(self) -> Option<Records> {
        (self.count > 0).then(|| Records(Arc::new(Inner { list: self, ..Inner::default() })))
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = ConsumedRecord<'a>;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        // A `for` loop starts with no records handled, regardless of earlier iterations.
        self.0.handled_count.store(0, Relaxed);
        self.tracked()
    }
}

/// An iterator over [`Records`].
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    runs: std::slice::Iter<'a, Run>,
    current: Option<(&'a Run, RecordIter<'a>)>,
    yielded_count: usize,
    handled_count: Option<&'a AtomicUsize>,
    /// The number of returned records at which all of them count as handled.
    complete_at: usize,
}

impl<'a> Iter<'a> {
    /// Creates an iterator that does not track which records are handled.
    fn untracked(runs: &'a [Run]) -> Self {
        Self {
            runs: runs.iter(),
            current: None,
            yielded_count: 0,
            handled_count: None,
            complete_at: usize::MAX,
        }
    }

    #[inline]
    fn store_handled_count(handled_count: Option<&AtomicUsize>, count: usize) {
        if let Some(handled_count) = handled_count {
            handled_count.store(count, Relaxed);
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = ConsumedRecord<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        // A later iteration overwrites the count of an earlier one, unless it only reads the first record.
        if self.yielded_count > 0 {
            Self::store_handled_count(self.handled_count, self.yielded_count);
        }

        loop {
            if let Some((run, records)) = &mut self.current {
                let start = RecordIter::position(records);
                if let Some(Ok(record)) = records.next() {
                    self.yielded_count += 1;
                    if self.yielded_count == self.complete_at {
                        Self::store_handled_count(self.handled_count, self.yielded_count);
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

/// A consumed record, borrowed from its [`Records`].
///
/// Use [`detach`](Self::detach) to keep it for longer or to move it to another task.
#[derive(Clone, Copy)]
pub struct ConsumedRecord<'a> {
    run: &'a Run,
    record: records::Record<'a>,
    bytes: &'a [u8],
}

impl<'a> ConsumedRecord<'a> {
    /// Returns the record's topic and partition.
    #[must_use]
    pub fn topic_partition(&self) -> &'a TopicPartition {
        &self.run.partition
    }

    /// Returns the name of the record's topic.
    #[must_use]
    pub fn topic(&self) -> &'a str {
        &self.run.partition.topic
    }

    /// Returns the index of the record's partition.
    #[must_use]
    pub fn partition(&self) -> i32 {
        self.run.partition.partition
    }

    /// Returns the record's offset.
    #[must_use]
    pub fn offset(&self) -> i64 {
        self.record.offset.0
    }

    /// Returns the epoch of the leader that wrote the record, if it is known.
    #[must_use]
    pub fn leader_epoch(&self) -> Option<i32> {
        Some(self.run.header.leader_epoch.0).filter(|epoch| *epoch >= 0)
    }

    /// Returns the number of this delivery attempt, starting at 1, or `None` if the record is not from a
    /// share group.
    #[must_use]
    pub fn delivery_count(&self) -> Option<u16> {
        self.run.delivery_count
    }

    /// Returns the record's timestamp, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn timestamp(&self) -> i64 {
        self.record.timestamp
    }

    /// Returns `true` if the broker assigned the timestamp, and `false` if the producer did.
    #[must_use]
    pub fn is_log_append_time(&self) -> bool {
        self.run.header.attributes.timestamp_type() == TimestampType::LogAppendTime
    }

    /// Returns whether the record was written in a transaction. With `read_uncommitted`, that may have been aborted.
    #[must_use]
    pub fn is_transactional(&self) -> bool {
        self.run.header.attributes.is_transactional()
    }

    /// Returns the key, or `None` if it is null.
    #[must_use]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.record.key
    }

    /// Returns the value, or `None` if it is null.
    #[must_use]
    pub fn value(&self) -> Option<&'a [u8]> {
        self.record.value
    }

    /// Returns the headers, in order.
    pub fn headers(&self) -> impl ExactSizeIterator<Item = Header<'a>> + use<'a> {
        self.record.headers
    }

    /// Returns the value of the last header called `name`, or `None` if there is no such header or its value
    /// is null.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # fn example(record: ConsumedRecord<'_>) {
    /// let is_json = record.header("content-type") == Some(b"application/json");
    /// # }
    /// ```
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers().filter(|header| header.0 == name.as_bytes()).last()?.1
    }

    /// Decodes the value as `T`, for example `&str`, `i64`, [`Json<Order>`](crate::Json) or `Option<String>`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Record`] if the value cannot be decoded. The consumer is not affected.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # fn example(record: ConsumedRecord<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// let text: &str = record.decode()?;
    /// let Json(quantities) = record.decode::<Json<Vec<u32>>>()?;
    /// # Ok(()) }
    /// ```
    pub fn decode<T: Decode<'a>>(&self) -> Result<T, Error> {
        T::decode(self.value()).map_err(|error| self.error(format!("failed to decode the value: {error}")))
    }

    /// Decodes the key as `T`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Record`] if the key cannot be decoded. The consumer is not affected.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # fn example(record: ConsumedRecord<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// let customer: Option<&str> = record.decode_key()?;
    /// # Ok(()) }
    /// ```
    pub fn decode_key<T: Decode<'a>>(&self) -> Result<T, Error> {
        T::decode(self.key()).map_err(|error| self.error(format!("failed to decode the key: {error}")))
    }

    /// Returns an owned version of this record, which can be kept for later or moved to another task.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(record: ConsumedRecord<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// let owned = record.detach();
    /// tokio::spawn(async move { println!("offset {}", owned.get().offset()) }).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn detach(&self) -> OwnedRecord {
        // A slice would keep megabytes of the response in memory.
        let bytes = Bytes::copy_from_slice(self.bytes);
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

/// A consumed record that owns its data. It is cheap to clone.
///
/// [`ConsumedRecord::detach`] creates one.
#[derive(Clone, Debug)]
pub struct OwnedRecord(Run);

impl OwnedRecord {
    /// Borrows the record, which gives access to its topic, offset, key, headers and other fields.
    #[must_use]
    pub fn get(&self) -> ConsumedRecord<'_> {
        Iter::untracked(std::slice::from_ref(&self.0))
            .next()
            .expect("the record was validated when it was fetched")
    }

    /// Decodes the value as `T`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Record`] if the value cannot be decoded.
    pub fn decode<'a, T: Decode<'a>>(&'a self) -> Result<T, Error> {
        self.get().decode()
    }
}
