//! Replays a partition of an internal topic into a new machine.
//!
//! Where it may block: every byte comes from the log, and is checked as for a reader.
//!
//! What cannot be read does not matter where records behind it say the same keys anew: a compacted log would not have it
//! either. What is missing beyond that it tells; whether the machine may go on without is its caller's to say.

mod damage;

use std::collections::BTreeSet;

use bytes::Bytes;
use klamm_coordinator::contract::{At, Coordinator};
use klamm_coordinator::record::{Codec, RecordError};
use klamm_log::{PartitionView, ReadError, end_marker};
use klamm_protocol::ids::{Offset, ProducerId};
use klamm_protocol::ordered::singleton;
use klamm_protocol::records::{
    BatchHeader, BatchRewriter, RecordError as BatchRecordError, Scanned, StoredBatchError, scan_batches,
};

/// What one batch may expand to.
const DECOMPRESSED_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Why a partition cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("cannot read the log: {0}")]
    Io(#[from] std::io::Error),
}

/// Why records cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error(transparent)]
    Corrupt(ReadError),
    #[error("the batch at offset {offset}: {source}")]
    Batch { offset: Offset, source: StoredBatchError },
    #[error("a record of the batch at offset {offset}: {source}")]
    Record { offset: Offset, source: BatchRecordError },
    #[error("the record at offset {offset}: {source}")]
    Content { offset: Offset, source: RecordError },
}

/// What a partition says, and where its log ends.
pub(super) struct Loaded<C: Coordinator> {
    pub(super) machine: C,
    pub(super) end: Offset,
    pub(super) record_count: u64,
    pub(super) missing: Vec<Missing<C::Record>>,
}

/// Records that cannot be read, and that nothing behind them has replaced.
pub(super) struct Missing<R> {
    pub(super) offset: Offset,
    pub(super) because: Unreadable,
    /// What they are about, as tombstones; `None` if that cannot be read either.
    pub(super) records: Option<Vec<R>>,
}

/// Replays all of `view`, about `buffer_bytes` at a time; a batch may be larger.
pub(super) fn load<C: Coordinator + Default>(
    view: &PartitionView,
    buffer_bytes: u32,
) -> Result<Loaded<C>, LoadError> {
    let mut replay =
        Replay { machine: C::default(), rewriter: BatchRewriter::new(), record_count: 0, gaps: Vec::new() };
    let (limits, _) = view.load();
    let mut next = limits.log_start;
    while next < limits.end.offset {
        let mut corrupt = Vec::new();
        let region = match view.read_checked(next, limits.end, buffer_bytes, true, &mut corrupt) {
            Ok(Some(region)) => region,
            Ok(None) => break,
            Err(ReadError::Quarantined { path, range }) if range.end_offset > next => {
                next = range.end_offset;
                let (bytes, offset) = (damage::read(view, &path, &range)?, range.offset);
                replay.take_corrupt(bytes.as_deref(), offset, ReadError::Quarantined { path, range });
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let bytes = region.read()?;
        let before = next;
        for entry in scan_batches(&bytes) {
            // The last one may be cut: the next read begins with it.
            let Ok(Scanned::Batch(batch)) = entry else { break };
            next = next.max(batch.header.next_offset());
            replay.take(&batch.header, batch.bytes);
        }
        if next == before {
            // Entries of formats before Kafka 0.11 that no coordinator wrote.
            break;
        }
    }
    let Replay { machine, record_count, gaps, .. } = replay;
    let missing = gaps.into_iter().filter_map(Gap::missing).collect();
    Ok(Loaded { machine, end: limits.end.offset, record_count, missing })
}

struct Replay<C> {
    machine: C,
    rewriter: BatchRewriter,
    record_count: u64,
    gaps: Vec<Gap>,
}

impl<C: Coordinator> Replay<C> {
    fn take(&mut self, header: &BatchHeader, bytes: &[u8]) {
        let offset = header.base_offset;
        if header.attributes.is_control() {
            if let Some(marker) = end_marker(header, &Bytes::copy_from_slice(bytes)) {
                self.machine.end_transaction(header.producer_id, marker.is_commit);
                self.gaps.iter_mut().for_each(|gap| gap.end(header.producer_id, marker.is_commit));
            }
            return;
        }
        let transaction = header.attributes.is_transactional().then_some(header.producer_id);
        let records = match self.rewriter.records(header, bytes, DECOMPRESSED_BYTES_MAX) {
            Ok(records) => records,
            Err(source) => {
                return self.gaps.push(Gap::new(offset, Unreadable::Batch { offset, source }, None));
            }
        };
        for record in records {
            let record = match record {
                Ok(record) => record,
                Err(source) => {
                    return self.gaps.push(Gap::new(offset, Unreadable::Record { offset, source }, None));
                }
            };
            let offset = record.offset;
            let key = record.key.unwrap_or_default();
            for gap in &mut self.gaps {
                C::Record::replaced_keys(key).iter().for_each(|key| gap.replace(key, transaction));
            }
            let copy = |bytes: Option<&[u8]>| bytes.map(Bytes::copy_from_slice);
            match C::Record::decode(copy(record.key), copy(record.value)) {
                Ok(Some(decoded)) => self.machine.apply(At { offset, transaction }, &decoded),
                Ok(None) => {}
                Err(source) => {
                    let keys = Some(singleton(key.to_vec()));
                    self.gaps.push(Gap::new(offset, Unreadable::Content { offset, source }, keys));
                }
            }
            self.record_count += 1;
        }
    }

    /// Takes a batch whose bytes have changed as far as one can tell what it was.
    fn take_corrupt(&mut self, bytes: Option<&[u8]>, offset: Offset, because: ReadError) {
        let mended = bytes.and_then(|bytes| damage::mended(bytes, offset));
        match mended.as_deref().map(|bytes| (BatchHeader::parse(bytes), bytes)) {
            Some((Ok(header), bytes)) => self.take(&header, bytes),
            _ => {
                let keys = bytes.and_then(|bytes| damage::keys(bytes, offset));
                self.gaps.push(Gap::new(offset, Unreadable::Corrupt(because), keys));
            }
        }
    }
}

/// Records that cannot be read, and what is known of them.
struct Gap {
    offset: Offset,
    because: Unreadable,
    /// Those that no later record has; `None` if they cannot be read.
    keys: Option<BTreeSet<Vec<u8>>>,
    /// Keys of later records that count if their transactions commit.
    open: Vec<(ProducerId, Vec<u8>)>,
}

impl Gap {
    fn new(offset: Offset, because: Unreadable, keys: Option<BTreeSet<Vec<u8>>>) -> Self {
        Self { offset, because, keys, open: Vec::new() }
    }

    /// There is a later record with `key`.
    fn replace(&mut self, key: &[u8], transaction: Option<ProducerId>) {
        let Some(keys) = self.keys.as_mut().filter(|keys| keys.contains(key)) else { return };
        match transaction {
            None => {
                keys.remove(key);
            }
            Some(producer) => self.open.push((producer, key.to_vec())),
        }
    }

    fn end(&mut self, producer: ProducerId, is_committed: bool) {
        for (_, key) in self.open.extract_if(.., |(of, _)| *of == producer) {
            if let Some(keys) = self.keys.as_mut().filter(|_| is_committed) {
                keys.remove(&key);
            }
        }
    }

    /// What is left of it; `None` if that is nothing.
    fn missing<R: Codec>(self) -> Option<Missing<R>> {
        let Self { offset, because, keys, .. } = self;
        let decode = |key: Vec<u8>| R::decode(Some(key.into()), None).transpose();
        let records: Option<Vec<R>> =
            keys.and_then(|keys| keys.into_iter().filter_map(decode).collect::<Result<_, _>>().ok());
        let is_missing = records.as_ref().is_none_or(|records| !records.is_empty());
        is_missing.then_some(Missing { offset, because, records })
    }
}
