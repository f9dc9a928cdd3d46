//! Records as they were fetched: slices of the answer, parsed while they are iterated.
//!
//! **Invariant:** every run was parsed once before it was handed out, so iterating cannot fail.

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
pub struct Records {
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
        self.count
    }

    /// Never true for what a poll gave.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Each of them.
    #[must_use]
    pub fn iter(&self) -> Iter<'_> {
        Iter { runs: self.runs.iter(), current: None }
    }

    pub(crate) fn runs(&self) -> &[Run] {
        &self.runs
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
}

impl<'a> IntoIterator for &'a Records {
    type Item = ConsumedRecord<'a>;
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

/// Iterates [`Records`].
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    runs: std::slice::Iter<'a, Run>,
    current: Option<(&'a Run, RecordIter<'a>)>,
}

impl<'a> Iterator for Iter<'a> {
    type Item = ConsumedRecord<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((run, records)) = &mut self.current {
                let start = RecordIter::position(records);
                if let Some(Ok(record)) = records.next() {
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
        Iter { runs: std::slice::from_ref(&self.0).iter(), current: None }
            .next()
            .expect("it was parsed before")
    }

    /// Its value as `T`.
    ///
    /// # Errors
    /// [`Error::Record`].
    pub fn decode<'a, T: Decode<'a>>(&'a self) -> Result<T, Error> {
        self.get().decode()
    }
}
