//! The fetched bytes of one partition from one response, and their decoding into records.
//!
//! Decoding checks CRCs, skips aborted transactions and decompresses batches. It runs on the task that polls,
//! one batch at a time and outside the consumer's lock.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use klamm_protocol::messages::fetch::AbortedTransaction;
use klamm_protocol::records::{
    self, BATCH_HEADER_BYTES, BatchHeader, RecordIter, ScanError, ScannedEntry, Scratch,
};

use super::settings::ConsumerSettings;
use crate::error::Error;
use crate::partition::TopicPartition;
use crate::records::Run;

/// An offset, with the leader epoch of the preceding record, or -1 if that is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OffsetAndEpoch {
    pub(crate) offset: i64,
    pub(crate) epoch: i32,
}

impl OffsetAndEpoch {
    /// Advances past the batch, even if it yields no records because it was compacted or is a transaction
    /// marker.
    fn advance_past(&mut self, header: &BatchHeader, end: i64) {
        if header.next_offset().0 > self.offset {
            *self = Self { offset: header.next_offset().0.min(end), epoch: header.leader_epoch.0 };
        }
    }
}

/// Identifies the fetch that returned a chunk, so that a consumer can limit the responses it buffers per broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FetchId {
    pub(crate) node: i32,
    pub(crate) request_id: u64,
}

impl FetchId {
    /// For a chunk that never enters a consumer's fetch buffer.
    pub(crate) const UNBUFFERED: Self = Self { node: -1, request_id: 0 };
}

pub(crate) struct Chunk {
    pub(crate) partition: TopicPartition,
    pub(crate) source: FetchId,
    pub(crate) size_bytes: usize,
    remaining: Bytes,
    /// The aborted transactions that have not been reached yet, sorted so that the earliest is last.
    aborted: Vec<AbortedTransaction>,
    /// The producers whose aborted transaction has been reached and has not ended yet.
    aborted_producers: BTreeSet<i64>,
    /// The unread part of the batch that is being returned.
    current_batch: Option<(BatchHeader, Bytes)>,
    is_detached: bool,
}

impl Chunk {
    pub(crate) fn new(
        partition: TopicPartition,
        source: FetchId,
        bytes: Bytes,
        mut aborted: Vec<AbortedTransaction>,
    ) -> Self {
        aborted.sort_unstable_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
        Self {
            partition,
            source,
            size_bytes: bytes.len(),
            remaining: bytes,
            aborted,
            aborted_producers: BTreeSet::new(),
            current_batch: None,
            is_detached: false,
        }
    }

    /// Copies the unread bytes once, so that a chunk that waits does not keep its whole response in memory.
    pub(crate) fn detach(&mut self) {
        if std::mem::replace(&mut self.is_detached, true) {
            return;
        }
        self.remaining = Bytes::copy_from_slice(&self.remaining);
        if let Some((_, payload)) = &mut self.current_batch {
            *payload = Bytes::copy_from_slice(payload);
        }
    }

    /// Advances `position` past the last complete batch, reading only the batch headers.
    pub(crate) fn advance_to_end(&self, position: &mut OffsetAndEpoch) {
        for entry in records::scan_batches(&self.remaining) {
            let Ok(ScannedEntry::Batch(batch)) = entry else { break };
            position.advance_past(&batch.header, i64::MAX);
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.remaining.is_empty() && self.current_batch.is_none()
    }

    /// Reads up to `count_max` records from one batch, starting at `next` and stopping before `end`, and
    /// advances `next` past them.
    pub(crate) fn read(
        &mut self,
        next: &mut OffsetAndEpoch,
        end: i64,
        count_max: usize,
        settings: &ConsumerSettings,
        scratch: &mut Scratch,
    ) -> Result<Option<Run>, Error> {
        if self.current_batch.is_none() {
            self.current_batch = self.open_next_batch(next, end, settings, scratch)?;
        }
        let Some((mut header, mut payload)) = self.current_batch.take() else { return Ok(None) };

        let mut records = RecordIter::new(&header, &payload);
        let mut span = 0..0;
        let mut count = 0;
        let mut offset = next.offset;
        while header.record_count > 0 && count < count_max {
            let record = records
                .next()
                .expect("the iterator yields as many records as the header counts")
                .map_err(|error| self.corrupt(*next, &header, error))?;
            if record.offset.0 >= end {
                offset = offset.max(end);
                break;
            }

            header.record_count -= 1;
            span.end = records.position();
            if record.offset.0 < offset && count == 0 {
                span.start = span.end;
            } else {
                count += 1;
                offset = offset.max(record.offset.0 + 1);
            }
        }

        let run = Run {
            partition: self.partition.clone(),
            header: BatchHeader { record_count: count as i32, ..header },
            bytes: payload.slice(span.clone()),
            delivery_count: None,
        };

        *next = OffsetAndEpoch { offset, epoch: header.leader_epoch.0 };
        if header.record_count > 0 {
            payload.advance(span.end);
            self.current_batch = Some((header, payload));
        } else {
            next.advance_past(&header, end);
        }
        Ok((count > 0).then_some(run))
    }

    /// Validates and decompresses the next batch. Returns `None` if it has no records for this consumer.
    fn open_next_batch(
        &mut self,
        next: &mut OffsetAndEpoch,
        end: i64,
        settings: &ConsumerSettings,
        scratch: &mut Scratch,
    ) -> Result<Option<(BatchHeader, Bytes)>, Error> {
        let unreadable = |last: i64, reason| Error::Corrupt {
            partition: self.partition.clone(),
            offset: next.offset,
            next_offset: last.max(next.offset).saturating_add(1),
            reason,
        };
        let header = match records::scan_batches(&self.remaining).next() {
            Some(Ok(ScannedEntry::Batch(batch))) => batch.header,
            Some(Ok(ScannedEntry::Legacy(entry))) => {
                return Err(unreadable(
                    entry.offset.0,
                    "the batch uses a message format older than Kafka 0.11, which is not supported"
                        .to_owned(),
                ));
            }
            Some(Err(error @ ScanError::Invalid { .. })) => return Err(unreadable(0, error.to_string())),
            // A broker may truncate its response at the size limit, but never within the first batch.
            Some(Err(error)) if self.remaining.len() == self.size_bytes => {
                return Err(unreadable(0, error.to_string()));
            }
            Some(Err(_)) | None => {
                self.remaining.clear();
                return Ok(None);
            }
        };

        let mut batch = self.remaining.split_to(header.batch_bytes as usize);
        if settings.checks_crcs && !records::check_crc(&batch) {
            return Err(self.corrupt(*next, &header, "the batch failed its CRC check"));
        }
        batch.advance(BATCH_HEADER_BYTES);

        if self.should_skip(&header, &batch) || header.next_offset().0 <= next.offset {
            next.advance_past(&header, end);
            return Ok(None);
        }

        let codec = header.attributes.compression().map_err(|error| self.corrupt(*next, &header, error))?;
        let payload = records::decompress(codec, &batch, settings.decompressed_bytes_max, scratch);
        Ok(Some((header, payload.map_err(|error| self.corrupt(*next, &header, error))?)))
    }

    /// Returns whether the batch must be skipped because it is a transaction marker, is empty, or belongs to
    /// an aborted transaction.
    fn should_skip(&mut self, header: &BatchHeader, payload: &[u8]) -> bool {
        while let Some(transaction) =
            self.aborted.pop_if(|aborted| aborted.first_offset <= header.last_offset().0)
        {
            self.aborted_producers.insert(transaction.producer_id);
        }
        if header.attributes.is_control() {
            // A marker's key consists of a version and a type. Type 0 is an abort marker.
            if let Some([_, _, 0, 0, ..]) =
                RecordIter::new(header, payload).next().and_then(|record| record.ok()?.key)
            {
                self.aborted_producers.remove(&header.producer_id.0);
            }
            return true;
        }
        header.record_count <= 0
            || header.attributes.is_transactional() && self.aborted_producers.contains(&header.producer_id.0)
    }

    fn corrupt(&self, next: OffsetAndEpoch, header: &BatchHeader, reason: impl ToString) -> Error {
        // This header may itself be damaged, so prefer the base offset of the next batch.
        let after_batch =
            BatchHeader::parse(&self.remaining).map_or(header.next_offset(), |next| next.base_offset).0;
        Error::Corrupt {
            partition: self.partition.clone(),
            offset: next.offset,
            next_offset: after_batch.max(next.offset.saturating_add(1)),
            reason: reason.to_string(),
        }
    }
}
