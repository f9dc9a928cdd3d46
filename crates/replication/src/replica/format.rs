//! The bytes of a replica's record. All numbers are big-endian, and a field whose flag is not set is zero.
//!
//! | Field | Bytes |
//! |---|---|
//! | CRC-32C of the rest | 4 |
//! | magic `KRR`, and the version `1` | 4 |
//! | topic ID | 16 |
//! | partition | 4 |
//! | lost end: 0 for none, or 1 (files), 2 (journal), 3 (record) or 4 (election) | 1 |
//! | its flag `is_given_up`, and its epoch | 1, 4 |
//! | its kept end, committed end, flushed end and unused start | 32 |
//! | flag and time of `aborts_before` | 1, 8 |
//! | start: 0 (shared), 1 (own) or 2 (created again), and its offset | 1, 8 |
//! | flag, epoch and end of the first copy | 1, 4, 8 |
//! | tombstone end | 8 |
//!
//! The checksum covers the version, so damage is never mistaken for a later format.

use bytes::{Buf, BufMut};
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use klamm_protocol::records::crc32c;
use klamm_protocol::time::WallMs;

use super::record::{Cause, LostEnd, ReplicaRecord, StartOrigin};
use crate::follower::FirstCopy;

/// The size of an encoded record.
pub const RECORD_BYTES: usize = 105;
const MAGIC: &[u8] = b"KRR";
const VERSION: u8 = b'1';
const CAUSES: [Cause; 4] = [Cause::Files, Cause::Journal, Cause::Record, Cause::Election];

/// Why bytes are not a replica's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// They fail their checksum, or belong to another replica.
    #[error("the record is damaged")]
    Damaged,
    /// They are intact, but have a later version.
    #[error("the record has a later version")]
    LaterVersion,
}

impl ReplicaRecord {
    /// Encodes the record of a replica of this partition.
    #[must_use]
    pub fn encode(&self, (topic, partition): (TopicId, PartitionIndex)) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u8(VERSION);
        bytes.put_u128(topic.0.0);
        bytes.put_i32(partition.0);

        let lost = self.lost_end;
        let cause = lost.and_then(|lost| CAUSES.iter().position(|cause| *cause == lost.cause));
        bytes.put_u8(cause.map_or(0, |position| position as u8 + 1));
        bytes.put_u8(lost.is_some_and(|lost| lost.is_given_up).into());
        bytes.put_i32(lost.map_or(0, |lost| lost.epoch.0));
        let offsets =
            lost.map(|lost| [lost.kept_end, lost.committed_end, lost.flushed_end, lost.unused_start]);
        for offset in offsets.unwrap_or_default() {
            bytes.put_i64(offset.0);
        }

        bytes.put_u8(self.aborts_before.is_some().into());
        bytes.put_i64(self.aborts_before.map_or(0, |time| time.0));

        let (origin, start) = match self.start {
            StartOrigin::Shared => (0, Offset(0)),
            StartOrigin::Own(start) => (1, start),
            StartOrigin::Recreated(start) => (2, start),
        };
        bytes.put_u8(origin);
        bytes.put_i64(start.0);

        bytes.put_u8(self.first_copy.is_some().into());
        bytes.put_i32(self.first_copy.map_or(0, |copy| copy.leader_epoch.0));
        bytes.put_i64(self.first_copy.map_or(0, |copy| copy.end.0));
        bytes.put_i64(self.tombstone_end.0);

        [&crc32c(&bytes).to_be_bytes()[..], &bytes].concat()
    }

    /// Decodes the record of a replica of this partition.
    ///
    /// # Errors
    /// See [`DecodeError`].
    pub fn decode(bytes: &[u8], key: (TopicId, PartitionIndex)) -> Result<Self, DecodeError> {
        let (crc, checked) = bytes.split_first_chunk().ok_or(DecodeError::Damaged)?;
        let versioned = checked.strip_prefix(MAGIC).filter(|_| u32::from_be_bytes(*crc) == crc32c(checked));
        let mut fields = match versioned.and_then(<[u8]>::split_first) {
            Some((&VERSION, fields)) if bytes.len() == RECORD_BYTES => fields,
            Some((version, _)) if *version > VERSION => return Err(DecodeError::LaterVersion),
            _ => return Err(DecodeError::Damaged),
        };
        fields.advance(size_of::<u128>() + size_of::<i32>());

        let cause = usize::from(fields.get_u8()).checked_sub(1).and_then(|position| CAUSES.get(position));
        let is_given_up = fields.get_u8() != 0;
        let epoch = LeaderEpoch(fields.get_i32());
        let [kept_end, committed_end, flushed_end, unused_start] = [(); 4].map(|()| Offset(fields.get_i64()));
        let lost_end = cause.map(|&cause| LostEnd {
            cause,
            epoch,
            kept_end,
            committed_end,
            flushed_end,
            unused_start,
            is_given_up,
        });

        let aborts_before = (fields.get_u8() != 0).then_some(WallMs(fields.get_i64()));
        let start = match (fields.get_u8(), Offset(fields.get_i64())) {
            (1, start) => StartOrigin::Own(start),
            (2, start) => StartOrigin::Recreated(start),
            _ => StartOrigin::Shared,
        };
        let first_copy = (fields.get_u8() != 0).then_some(FirstCopy {
            leader_epoch: LeaderEpoch(fields.get_i32()),
            end: Offset(fields.get_i64()),
        });
        let record =
            Self { lost_end, aborts_before, start, first_copy, tombstone_end: Offset(fields.get_i64()) };

        // This also compares the topic and the partition.
        if record.encode(key) == bytes { Ok(record) } else { Err(DecodeError::Damaged) }
    }
}
