//! The rows of the stores in which joins keep records that wait. Their keys sort by time.
//!
//! | Store | Key | Value |
//! |---|---|---|
//! | Unmatched records | The timestamp (8 bytes), the side, and the key | 1, a count (4), and for each record its size (4), the side and the value |
//! | Records in a grace period | 0, the timestamp (8), the key, and a sequence number (4) | A [`Buffered`](super::buffered::Buffered) with only a new value |

use super::primitives::{Reader, put_count};

/// Says that every item of a list has its own size.
const VARIABLE_SIZES: u8 = 1;

/// One of the two streams of a join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Right = 0,
    Left = 1,
}

impl Side {
    pub(crate) const BOTH: [Self; 2] = [Self::Left, Self::Right];

    pub(crate) fn other(self) -> Self {
        if self == Self::Left { Self::Right } else { Self::Left }
    }
}

/// The key of the records that have found no match yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnmatchedKey<'a> {
    pub(crate) timestamp: i64,
    pub(crate) side: Side,
    pub(crate) key: &'a [u8],
}

impl<'a> UnmatchedKey<'a> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [&self.timestamp.to_be_bytes()[..], &[self.side as u8], self.key].concat()
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let timestamp = reader.i64().filter(|timestamp| *timestamp >= 0)?;
        let side = reader.u8()?;
        let side = Side::BOTH.into_iter().find(|known| *known as u8 == side)?;
        Some(Self { timestamp, side, key: reader.0 })
    }
}

pub(crate) fn encode_unmatched(side: Side, values: &[&[u8]]) -> Vec<u8> {
    let mut out = vec![VARIABLE_SIZES];
    put_count(&mut out, values.len());
    for value in values {
        put_count(&mut out, 1 + value.len());
        out.push(side as u8);
        out.extend_from_slice(value);
    }
    out
}

pub(crate) fn decode_unmatched(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut reader = Reader(bytes);
    reader.u8().filter(|strategy| *strategy == VARIABLE_SIZES)?;
    let values = reader.list(|reader| reader.nullable()??.get(1..))?;
    reader.0.is_empty().then_some(values)
}

/// The key of a record that waits for the grace period of a join with a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DelayedKey<'a> {
    pub(crate) timestamp: i64,
    pub(crate) key: &'a [u8],
    pub(crate) sequence: u32,
}

impl<'a> DelayedKey<'a> {
    /// Returns a lower bound for the keys that have at least this timestamp.
    pub(crate) fn first_at(timestamp: i64) -> Vec<u8> {
        [&[0], &timestamp.to_be_bytes()[..]].concat()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [&Self::first_at(self.timestamp), self.key, &self.sequence.to_be_bytes()].concat()
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        reader.u8().filter(|prefix| *prefix == 0)?;
        let timestamp = reader.i64().filter(|timestamp| *timestamp >= 0)?;
        let (key, sequence) = reader.0.split_last_chunk()?;
        Some(Self { timestamp, key, sequence: u32::from_be_bytes(*sequence) })
    }
}
