//! Replays a partition of an internal topic into a new state machine.
//!
//! This module performs blocking I/O. Every byte comes from the log and is verified in the same way as for a
//! consumer.
//!
//! Unreadable records do not matter if later records have the same keys, because compaction would have
//! removed them too. The loader reports any other unreadable records, and the caller decides whether the
//! state machine may continue without them.

mod repair;

use std::collections::BTreeSet;

use bytes::Bytes;
use klamm_coordinator::contract::{Coordinator, RecordPosition};
use klamm_coordinator::record::{Codec, RecordError};
use klamm_log::{PartitionView, ReadError, end_marker};
use klamm_protocol::ids::{Offset, ProducerId};
use klamm_protocol::records::{
    BatchHeader, BatchRewriter, RecordError as BatchRecordError, ScannedEntry, StoredBatchError, scan_batches,
};
use klamm_util::ordered::singleton;

/// The maximum decompressed size of one batch.
const DECOMPRESSED_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The reason why a partition cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("cannot read the log: {0}")]
    Io(#[from] std::io::Error),
}

/// The reason why records cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnreadableReason {
    #[error(transparent)]
    Corrupt(ReadError),
    #[error("invalid batch at offset {offset}: {source}")]
    Batch { offset: Offset, source: StoredBatchError },
    #[error("invalid record in the batch at offset {offset}: {source}")]
    Record { offset: Offset, source: BatchRecordError },
    #[error("cannot decode the record at offset {offset}: {source}")]
    Decode { offset: Offset, source: RecordError },
}

/// The state that was replayed from a partition, and its log end offset.
pub(super) struct ReplayedPartition<C: Coordinator> {
    pub(super) machine: C,
    pub(super) end: Offset,
    pub(super) record_count: u64,
    pub(super) missing: Vec<MissingRecords<C::Record>>,
}

/// Unreadable records that no later record has replaced.
pub(super) struct MissingRecords<R> {
    pub(super) offset: Offset,
    pub(super) reason: UnreadableReason,
    /// A tombstone for the key of each missing record, or `None` if the keys are also unreadable.
    pub(super) tombstones: Option<Vec<R>>,
}

/// Replays all of `view`, reading about `buffer_bytes` at a time. A single batch may be larger than that.
pub(super) fn load<C: Coordinator + Default>(
    view: &PartitionView,
    buffer_bytes: u32,
) -> Result<ReplayedPartition<C>, LoadError> {
    let mut replay =
        Replay { machine: C::default(), rewriter: BatchRewriter::new(), record_count: 0, gaps: Vec::new() };
    let (offsets, _) = view.load();
    let mut next = offsets.log_start;

    while next < offsets.end.offset {
        let mut corrupt = Vec::new();
        let at_least_one_batch = true;
        let region =
            match view.read_checked(next, offsets.end, buffer_bytes, at_least_one_batch, &mut corrupt) {
                Ok(Some(region)) => region,
                Ok(None) => break,
                Err(ReadError::Quarantined { path, range }) if range.end_offset > next => {
                    next = range.end_offset;
                    let bytes = repair::read_quarantined(view, &path, &range)?;
                    let offset = range.offset;
                    replay.replay_corrupt_batch(
                        bytes.as_deref(),
                        offset,
                        ReadError::Quarantined { path, range },
                    );
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

        let bytes = region.read()?;
        let before = next;
        for entry in scan_batches(&bytes) {
            // The last batch may be incomplete. The next read starts with it.
            let Ok(ScannedEntry::Batch(batch)) = entry else { break };
            next = next.max(batch.header.next_offset());
            replay.replay_batch(&batch.header, batch.bytes);
        }
        if next == before {
            // These entries use a format from before Kafka 0.11, so no coordinator wrote them.
            break;
        }
    }

    let Replay { machine, record_count, gaps, .. } = replay;
    let missing = gaps.into_iter().filter_map(Gap::into_missing).collect();
    Ok(ReplayedPartition { machine, end: offsets.end.offset, record_count, missing })
}

struct Replay<C> {
    machine: C,
    /// Only used to decompress and iterate over the records of a batch.
    rewriter: BatchRewriter,
    record_count: u64,
    gaps: Vec<Gap>,
}

impl<C: Coordinator> Replay<C> {
    fn replay_batch(&mut self, header: &BatchHeader, bytes: &[u8]) {
        let offset = header.base_offset;
        if header.gap_start().is_some() {
            self.machine.handle_lost_records();
        }
        if header.attributes.is_control() {
            if let Some(marker) = end_marker(header, &Bytes::copy_from_slice(bytes)) {
                self.machine.end_transaction(header.producer_id, marker.is_commit);
                for gap in &mut self.gaps {
                    gap.end_transaction(header.producer_id, marker.is_commit);
                }
            }
            return;
        }

        let transaction = header.attributes.is_transactional().then_some(header.producer_id);
        let records = match self.rewriter.records(header, bytes, DECOMPRESSED_BYTES_MAX) {
            Ok(records) => records,
            Err(source) => {
                self.gaps.push(Gap::new(offset, UnreadableReason::Batch { offset, source }, None));
                return;
            }
        };

        for record in records {
            let record = match record {
                Ok(record) => record,
                Err(source) => {
                    self.gaps.push(Gap::new(offset, UnreadableReason::Record { offset, source }, None));
                    return;
                }
            };

            let offset = record.offset;
            let key = record.key.unwrap_or_default();
            for gap in &mut self.gaps {
                C::Record::replaced_keys(key).iter().for_each(|key| gap.mark_superseded(key, transaction));
            }

            let copy = |bytes: Option<&[u8]>| bytes.map(Bytes::copy_from_slice);
            match C::Record::decode(copy(record.key), copy(record.value)) {
                Ok(Some(decoded)) => self.machine.apply(RecordPosition { offset, transaction }, &decoded),
                Ok(None) => {}
                Err(source) => {
                    let keys = Some(singleton(key.to_vec()));
                    self.gaps.push(Gap::new(offset, UnreadableReason::Decode { offset, source }, keys));
                }
            }
            self.record_count += 1;
        }
    }

    /// Replays a corrupt batch if it can be repaired. Otherwise records a gap, with the batch's keys if they
    /// are readable.
    fn replay_corrupt_batch(&mut self, bytes: Option<&[u8]>, offset: Offset, error: ReadError) {
        let repaired = bytes.and_then(|bytes| repair::repair_bit_flip(bytes, offset));
        if let Some(repaired) = repaired.as_deref()
            && let Ok(header) = BatchHeader::parse(repaired)
        {
            self.replay_batch(&header, repaired);
        } else {
            let keys = bytes.and_then(|bytes| repair::keys(bytes, offset));
            self.gaps.push(Gap::new(offset, UnreadableReason::Corrupt(error), keys));
        }
    }
}

/// A range of unreadable records, and what is known about them.
struct Gap {
    offset: Offset,
    reason: UnreadableReason,
    /// The keys that no later record has replaced, or `None` if the keys are unreadable.
    keys: Option<BTreeSet<Vec<u8>>>,
    /// The keys that records in open transactions have written since the gap. Each is removed from `keys` if
    /// its producer's transaction commits.
    pending: Vec<(ProducerId, Vec<u8>)>,
}

impl Gap {
    fn new(offset: Offset, reason: UnreadableReason, keys: Option<BTreeSet<Vec<u8>>>) -> Self {
        Self { offset, reason, keys, pending: Vec::new() }
    }

    /// Marks `key` as superseded by a later record. If that record is transactional, this takes effect when
    /// the transaction commits.
    fn mark_superseded(&mut self, key: &[u8], transaction: Option<ProducerId>) {
        let Some(keys) = self.keys.as_mut().filter(|keys| keys.contains(key)) else { return };
        match transaction {
            None => {
                keys.remove(key);
            }
            Some(producer) => self.pending.push((producer, key.to_vec())),
        }
    }

    fn end_transaction(&mut self, producer: ProducerId, is_committed: bool) {
        for (_, key) in self.pending.extract_if(.., |(owner, _)| *owner == producer) {
            if is_committed && let Some(keys) = &mut self.keys {
                keys.remove(&key);
            }
        }
    }

    /// Returns the records that are still missing, or `None` if all were replaced.
    fn into_missing<R: Codec>(self) -> Option<MissingRecords<R>> {
        let Self { offset, reason, keys, .. } = self;
        let decode = |key: Vec<u8>| R::decode(Some(key.into()), None).transpose();
        let tombstones: Option<Vec<R>> =
            keys.and_then(|keys| keys.into_iter().filter_map(decode).collect::<Result<_, _>>().ok());
        let is_missing = tombstones.as_ref().is_none_or(|tombstones| !tombstones.is_empty());
        is_missing.then_some(MissingRecords { offset, reason, tombstones })
    }
}
