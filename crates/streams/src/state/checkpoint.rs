//! The row that says which changelog offsets the other rows of an engine correspond to.
//!
//! It is written with every commit, so whichever commit has reached the disk, its checkpoint has too.

use crate::formats::primitives::{Reader, put_count, put_text};

/// The checkpoint's key in the engine.
pub(super) const KEY: [u8; 2] = [0, 0];
/// The key of the row with the positions of a global store, which has one for each partition of its topic.
pub(super) const INPUTS_KEY: [u8; 3] = [0, 0, 1];
/// The format version of the checkpoint, keys and values. State of any other version is discarded and restored.
const VERSION: u8 = 1;

/// How much of its changelog a store contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangelogPosition {
    /// The id of the topic. It tells a recreated topic from the original.
    pub(crate) topic_id: String,
    /// The next offset to restore from.
    pub(crate) offset: i64,
    /// Whether `offset` is known to hold a transaction marker or an aborted record.
    pub(crate) is_before_marker: bool,
}

/// The numbers that a store derives from its writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// The highest window start that was written to a window store.
    pub(crate) time: i64,
    /// The last sequence number in a window store that retains duplicates.
    pub(crate) sequence: u32,
    /// The number of rows in a buffer.
    pub(crate) record_count: u64,
    /// The size of the keys and values in a buffer.
    pub(crate) byte_count: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoreCheckpoint {
    pub(crate) fingerprint: String,
    pub(crate) position: ChangelogPosition,
    pub(crate) counters: Counters,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// The wall-clock time since which the state may have missed updates.
    pub(crate) current_at_ms: i64,
    /// The persistent stores, in the order of their prefixes.
    pub(crate) stores: Vec<StoreCheckpoint>,
}

impl Checkpoint {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend(self.current_at_ms.to_be_bytes());
        put_count(&mut out, self.stores.len());
        for StoreCheckpoint { fingerprint, position, counters } in &self.stores {
            put_text(&mut out, fingerprint);
            put_text(&mut out, &position.topic_id);
            out.extend(position.offset.to_be_bytes());
            out.push(position.is_before_marker.into());
            out.extend(counters.time.to_be_bytes());
            out.extend(counters.sequence.to_be_bytes());
            out.extend(counters.record_count.to_be_bytes());
            out.extend(counters.byte_count.to_be_bytes());
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        reader.u8().filter(|version| *version == VERSION)?;
        let current_at_ms = reader.i64()?;
        let stores = reader.list(|reader| {
            Some(StoreCheckpoint {
                fingerprint: reader.text()?.to_owned(),
                position: ChangelogPosition {
                    topic_id: reader.text()?.to_owned(),
                    offset: reader.i64()?,
                    is_before_marker: reader.u8()? != 0,
                },
                counters: Counters {
                    time: reader.i64()?,
                    sequence: u32::from_be_bytes(reader.array()?),
                    record_count: u64::from_be_bytes(reader.array()?),
                    byte_count: u64::from_be_bytes(reader.array()?),
                },
            })
        })?;
        Some(Self { current_at_ms, stores })
    }
}

pub(super) fn encode_positions(positions: &[ChangelogPosition]) -> Vec<u8> {
    let mut out = Vec::new();
    put_count(&mut out, positions.len());
    for position in positions {
        put_text(&mut out, &position.topic_id);
        out.extend(position.offset.to_be_bytes());
    }
    out
}

pub(super) fn decode_positions(bytes: &[u8]) -> Option<Vec<ChangelogPosition>> {
    Reader(bytes).list(|reader| {
        Some(ChangelogPosition {
            topic_id: reader.text()?.to_owned(),
            offset: reader.i64()?,
            is_before_marker: false,
        })
    })
}
