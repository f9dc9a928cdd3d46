//! Interprets the bytes of a segment and of its indexes that have been read from remote storage.

use bytes::Bytes;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::records::StoredBatchError;

use crate::read::{TimestampOffset, first_record_in, largest_timestamp_in};
use crate::segment::{
    AbortedTransaction, Entry, OffsetEntry, TRANSACTION_ENTRY_BYTES, TimeEntry, WalkError,
    decode_transaction, last_entry_where,
};

/// The reason why bytes are not the header of a stored batch.
#[derive(Debug, thiserror::Error)]
pub enum StoredHeaderError {
    /// The header has an impossible value.
    #[error("{reason}")]
    Invalid {
        /// What is wrong with it.
        reason: String,
    },
    /// The batch extends past the end of its segment.
    #[error("incomplete batch")]
    Incomplete,
}

/// The header of a batch in any message format, and its position in its segment.
#[derive(Clone, Copy, Debug)]
pub struct StoredBatch(Entry);

impl StoredBatch {
    /// Parses the header at the start of `bytes`, which lie at `position` in a segment of `segment_bytes`.
    pub fn parse(bytes: &[u8], position: u32, segment_bytes: u32) -> Result<Self, StoredHeaderError> {
        match Entry::parse(bytes, position.into(), segment_bytes.saturating_sub(position).into()) {
            Ok(entry) => Ok(Self(entry)),
            Err(WalkError::Invalid { reason, .. }) => Err(StoredHeaderError::Invalid { reason }),
            Err(WalkError::Torn { .. } | WalkError::Io { .. }) => Err(StoredHeaderError::Incomplete),
        }
    }

    /// Returns the batch's byte range in its segment.
    #[must_use]
    pub fn bytes(&self) -> std::ops::Range<u32> {
        self.0.position..self.0.end()
    }

    /// Returns the batch's offsets. A message from before Kafka 0.11 states only its last one.
    #[must_use]
    pub fn offsets(&self) -> std::ops::Range<Offset> {
        self.0.base_offset..self.0.next_offset()
    }

    /// Returns the largest timestamp.
    #[must_use]
    pub fn max_timestamp(&self) -> i64 {
        self.0.max_timestamp
    }

    /// Returns whether the batch is part of a transaction.
    #[must_use]
    pub fn is_transactional(&self) -> bool {
        self.0.header.is_some_and(|header| header.attributes.is_transactional())
    }

    /// Returns whether `batch`, which must be the whole batch, matches its checksum.
    #[must_use]
    pub fn is_intact(&self, batch: &[u8]) -> bool {
        self.0.is_intact(batch)
    }

    /// Returns the largest timestamp of the records of `batch` at or after `from`, or -1 if there is none.
    pub fn max_timestamp_from(&self, batch: &Bytes, from: Offset) -> Result<i64, StoredBatchError> {
        match &self.0.header {
            Some(header) => largest_timestamp_in(header, batch, from),
            None => Ok(self.0.max_timestamp),
        }
    }

    /// Returns the first record of `batch` at or after `from` whose timestamp is at least `timestamp`.
    pub fn first_record(
        &self,
        batch: &Bytes,
        timestamp: i64,
        from: Offset,
    ) -> Result<Option<TimestampOffset>, StoredBatchError> {
        match &self.0.header {
            Some(header) => first_record_in(header, batch, timestamp, from),
            None => Ok(Some(TimestampOffset {
                offset: from,
                timestamp: self.0.max_timestamp,
                leader_epoch: LeaderEpoch(-1),
            })),
        }
    }
}

/// Returns the position of the last indexed batch that ends before `offset`, or 0 if there is none.
#[must_use]
pub fn position_before(offset_index: &[u8], base: Offset, offset: Offset) -> u32 {
    let is_before = |entry: &OffsetEntry| base.plus(entry.relative_offset.into()) < offset;
    last_entry_where(offset_index, is_before).map_or(0, |entry| entry.position)
}

/// Returns an offset below which all timestamps of the segment are smaller than `timestamp`.
#[must_use]
pub fn offset_before_timestamp(time_index: &[u8], base: Offset, timestamp: i64) -> Offset {
    let entry = last_entry_where(time_index, |entry: &TimeEntry| entry.timestamp < timestamp);
    entry.map_or(base, |entry| base.plus(entry.relative_offset.into()))
}

/// Decodes a transaction index. Returns `None` if any entry is invalid.
#[must_use]
pub fn decode_aborted(index: &[u8]) -> Option<Vec<AbortedTransaction>> {
    let (entries, []) = index.as_chunks::<TRANSACTION_ENTRY_BYTES>() else { return None };
    entries.iter().map(decode_transaction).collect()
}
