//! The 61-byte header that precedes a batch's records, and the batch CRC.
//!
//! Parsing checks only the structure: the magic byte, and that the length is large enough for the header. It
//! never reads past the header, so `batch_bytes` may exceed the bytes that are available.

use crc_fast::{CrcAlgorithm, Digest};

use super::attributes::Attributes;
use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

/// The size of the base offset and length fields, which the length field does not count.
pub const LOG_OVERHEAD_BYTES: usize = 12;
/// The size of the header of a magic 2 batch. The records follow it.
pub const BATCH_HEADER_BYTES: usize = 61;
/// The only magic that producers may send and that this crate decodes.
pub const MAGIC_V2: i8 = 2;
/// The timestamp of a record that has none.
pub const NO_TIMESTAMP: i64 = -1;
/// The base sequence of a batch that has no sequence numbers.
pub const NO_SEQUENCE: i32 = -1;

/// The base timestamp of a [gap marker](BatchHeader::gap_start) is this, minus the offset at which its gap starts.
pub(super) const GAP_TIMESTAMP: i64 = -2;

/// The CRC covers all bytes from this position to the end of the batch.
const CRC_START: usize = 21;
/// The number of bytes needed to read a batch's base offset, length and magic.
pub(super) const BYTES_UP_TO_MAGIC: usize = 17;

/// An error from parsing a batch header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The input is shorter than a header.
    #[error("{available} bytes are too few for a batch header")]
    Truncated {
        /// The length of the input.
        available: usize,
    },
    /// The length field is not valid for this magic.
    #[error("invalid length {length} for a batch with magic {magic}")]
    InvalidLength {
        /// The length field.
        length: i32,
        /// The magic byte.
        magic: i8,
    },
    /// The magic byte is not 0, 1 or 2, or it is 0 or 1 where only magic 2 is allowed.
    #[error("magic {0} is not supported")]
    UnsupportedMagic(i8),
}

/// The header of a magic 2 batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The offset of the first record. The CRC does not cover it.
    pub base_offset: Offset,
    /// The size of the whole batch including this header, which is the length field plus 12.
    pub batch_bytes: u32,
    /// The epoch of the leader that appended the batch. The CRC does not cover it.
    pub leader_epoch: LeaderEpoch,
    /// Always 2 after [`BatchHeader::parse`].
    pub magic: i8,
    /// The CRC-32C of all bytes after this field.
    pub crc: u32,
    /// Codec, timestamp type and flags.
    pub attributes: Attributes,
    /// The offset of the last record, relative to `base_offset`. The log cleaner preserves it when it removes
    /// that record.
    pub last_offset_delta: i32,
    /// The base of the records' timestamp deltas. It is the delete horizon if that attribute bit is set.
    pub base_timestamp: i64,
    /// The largest record timestamp, or the append time for `LogAppendTime`.
    pub max_timestamp: i64,
    /// The ID of the idempotent producer, or -1 (KIP-98).
    pub producer_id: ProducerId,
    /// The producer's epoch, or -1.
    pub producer_epoch: ProducerEpoch,
    /// The sequence number of the first record, or -1.
    pub base_sequence: i32,
    /// The number of records in the batch.
    pub record_count: i32,
}

impl BatchHeader {
    /// Parses the header at the start of `bytes`, which need not contain the rest of the batch.
    ///
    /// # Errors
    /// Returns a [`BatchError`] if `bytes` is too short, the magic is not 2, or the length is too small for
    /// the header.
    #[inline]
    pub fn parse(bytes: &[u8]) -> Result<Self, BatchError> {
        let Some(head) = bytes.first_chunk::<BATCH_HEADER_BYTES>() else {
            return Err(BatchError::Truncated { available: bytes.len() });
        };
        let magic = head[16] as i8;
        if magic != MAGIC_V2 {
            return Err(BatchError::UnsupportedMagic(magic));
        }
        let length = i32_at(head, 8);
        if length < (BATCH_HEADER_BYTES - LOG_OVERHEAD_BYTES) as i32 {
            return Err(BatchError::InvalidLength { length, magic });
        }

        Ok(Self {
            base_offset: Offset(i64_at(head, 0)),
            batch_bytes: length as u32 + LOG_OVERHEAD_BYTES as u32,
            leader_epoch: LeaderEpoch(i32_at(head, 12)),
            magic,
            crc: i32_at(head, 17) as u32,
            attributes: Attributes(i16_at(head, 21)),
            last_offset_delta: i32_at(head, 23),
            base_timestamp: i64_at(head, 27),
            max_timestamp: i64_at(head, 35),
            producer_id: ProducerId(i64_at(head, 43)),
            producer_epoch: ProducerEpoch(i16_at(head, 51)),
            base_sequence: i32_at(head, 53),
            record_count: i32_at(head, 57),
        })
    }

    /// Writes every field. `crc` is written as it is and is not recomputed.
    #[inline]
    pub fn write_to(&self, out: &mut [u8; BATCH_HEADER_BYTES]) {
        out[0..8].copy_from_slice(&self.base_offset.0.to_be_bytes());
        let length = self.batch_bytes.saturating_sub(LOG_OVERHEAD_BYTES as u32);
        out[8..12].copy_from_slice(&length.to_be_bytes());
        out[12..16].copy_from_slice(&self.leader_epoch.0.to_be_bytes());
        out[16] = self.magic as u8;
        out[17..21].copy_from_slice(&self.crc.to_be_bytes());
        out[21..23].copy_from_slice(&self.attributes.0.to_be_bytes());
        out[23..27].copy_from_slice(&self.last_offset_delta.to_be_bytes());
        out[27..35].copy_from_slice(&self.base_timestamp.to_be_bytes());
        out[35..43].copy_from_slice(&self.max_timestamp.to_be_bytes());
        out[43..51].copy_from_slice(&self.producer_id.0.to_be_bytes());
        out[51..53].copy_from_slice(&self.producer_epoch.0.to_be_bytes());
        out[53..57].copy_from_slice(&self.base_sequence.to_be_bytes());
        out[57..61].copy_from_slice(&self.record_count.to_be_bytes());
    }

    /// Returns the offset of the last record. It saturates if a malicious header would overflow it.
    #[must_use]
    #[inline]
    pub fn last_offset(&self) -> Offset {
        Offset(self.base_offset.0.saturating_add(i64::from(self.last_offset_delta)))
    }

    /// Returns the first offset after the batch.
    #[must_use]
    #[inline]
    pub fn next_offset(&self) -> Offset {
        Offset(self.last_offset().0.saturating_add(1))
    }

    /// If this is a *gap marker*, returns the first of the offsets that it stands for. Those below its own have no batch, and
    /// this tells them from a lost write. To Kafka and to clients, it is an ordinary transaction marker.
    #[must_use]
    pub fn gap_start(&self) -> Option<Offset> {
        let start = Offset(GAP_TIMESTAMP.saturating_sub(self.base_timestamp));
        (self.attributes.is_control() && (Offset(0)..=self.base_offset).contains(&start)).then_some(start)
    }

    /// Returns the offset at which the previous batch ends, unless compaction has removed some.
    #[must_use]
    pub fn previous_end(&self) -> Offset {
        self.gap_start().unwrap_or(self.base_offset)
    }

    /// Returns the sequence number of the last record, or -1 if the batch has none. Sequence numbers wrap to
    /// 0 after `i32::MAX` (KIP-98).
    #[must_use]
    pub fn last_sequence(&self) -> i32 {
        if self.base_sequence == NO_SEQUENCE {
            return NO_SEQUENCE;
        }
        (i64::from(self.base_sequence) + i64::from(self.last_offset_delta)).rem_euclid(1 << 31) as i32
    }

    /// Returns true if the batch is from an idempotent or transactional producer.
    #[must_use]
    #[inline]
    pub fn has_producer_id(&self) -> bool {
        self.producer_id.0 >= 0
    }

    /// Computes the CRC of a batch that consists of this header followed by `body`.
    #[must_use]
    pub fn crc_of(&self, body: &[u8]) -> u32 {
        let mut head = [0; BATCH_HEADER_BYTES];
        self.write_to(&mut head);
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        digest.update(&head[CRC_START..]);
        digest.update(body);
        digest.finalize() as u32
    }
}

/// Returns true if the CRC stored in `batch`, one complete magic 2 batch, matches its bytes.
#[must_use]
pub fn check_crc(batch: &[u8]) -> bool {
    batch.len() >= BATCH_HEADER_BYTES && i32_at(batch, 17) as u32 == crc32c(&batch[CRC_START..])
}

/// Returns the CRC-32C (Castagnoli) of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

// Callers of these helpers must have checked that `bytes` is long enough.
#[inline]
fn i16_at(bytes: &[u8], at: usize) -> i16 {
    i16::from_be_bytes([bytes[at], bytes[at + 1]])
}

#[inline]
pub(super) fn i32_at(bytes: &[u8], at: usize) -> i32 {
    i32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[inline]
pub(super) fn i64_at(bytes: &[u8], at: usize) -> i64 {
    i64::from(i32_at(bytes, at)) << 32 | i64::from(i32_at(bytes, at + 4) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_crc_is_crc32c() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn sequence_numbers_wrap_after_i32_max() {
        let mut head = [0; BATCH_HEADER_BYTES];
        head[8..12].copy_from_slice(&49i32.to_be_bytes());
        head[16] = 2;
        let mut header = BatchHeader::parse(&head).unwrap();
        header.base_sequence = i32::MAX - 1;
        header.last_offset_delta = 1;
        assert_eq!(header.last_sequence(), i32::MAX);
        header.last_offset_delta = 3;
        assert_eq!(header.last_sequence(), 1);
        header.base_sequence = NO_SEQUENCE;
        assert_eq!(header.last_sequence(), NO_SEQUENCE);
    }

    proptest! {
        #[test]
        fn headers_round_trip_byte_for_byte(
            mut head in proptest::array::uniform32(any::<u8>()),
            tail in proptest::array::uniform29(any::<u8>()),
            length in 49..=i32::MAX,
        ) {
            head[8..12].copy_from_slice(&length.to_be_bytes());
            head[16] = 2;
            let mut bytes = [0; BATCH_HEADER_BYTES];
            bytes[..32].copy_from_slice(&head);
            bytes[32..].copy_from_slice(&tail);
            let header = BatchHeader::parse(&bytes).unwrap();
            let mut written = [0xee; BATCH_HEADER_BYTES];
            header.write_to(&mut written);
            prop_assert_eq!(written, bytes);
            prop_assert_eq!(header.crc_of(b"abc"), crc32c(&[&bytes[21..], b"abc"].concat()));
        }

        #[test]
        fn any_bytes_parse_or_fail(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = BatchHeader::parse(&bytes);
            let _ = check_crc(&bytes);
        }
    }
}
