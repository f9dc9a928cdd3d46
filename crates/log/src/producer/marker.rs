//! Parses transaction markers from control batches, to the extent that the log needs them.
//!
//! Other control records (leader change, snapshot header and snapshot footer) do not concern the log and are
//! parsed as `None`. So is a marker whose record was removed by compaction.

use bytes::Bytes;
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchHeader, Codec, RecordIter};

use crate::disk::read_full_at;
use crate::segment::{Entry, Walk, WalkError};

/// The content of a control record that ends a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndMarker {
    /// Whether the transaction was committed rather than aborted.
    pub is_commit: bool,
    /// The epoch of the transaction coordinator that wrote the marker.
    pub coordinator_epoch: i32,
}

const ABORT: i16 = 0;
const COMMIT: i16 = 1;
/// The size limit for a control batch, which holds only one small record.
const CONTROL_BATCH_BYTES_MAX: u32 = 4096;

/// Parses the transaction marker in a control batch. `batch` is the whole batch, including its header.
pub fn end_marker(header: &BatchHeader, batch: &Bytes) -> Option<EndMarker> {
    if !header.attributes.is_control() || header.attributes.compression() != Ok(Codec::None) {
        return None;
    }
    let payload = batch.get(BATCH_HEADER_BYTES..)?;
    let record = RecordIter::new(header, payload).next()?.ok()?;
    // The key holds a version and the marker type. The value holds a version and the coordinator epoch.
    let kind = i16::from_be_bytes(record.key?.get(2..4)?.try_into().ok()?);
    let coordinator_epoch = i32::from_be_bytes(record.value?.get(2..6)?.try_into().ok()?);
    match kind {
        ABORT => Some(EndMarker { is_commit: false, coordinator_epoch }),
        COMMIT => Some(EndMarker { is_commit: true, coordinator_epoch }),
        _ => None,
    }
}

/// Reads the transaction marker from the batch that `walk` has just reached, if it has one.
pub(crate) fn read_marker(
    walk: &Walk<'_>,
    entry: &Entry,
    header: &BatchHeader,
) -> Result<Option<EndMarker>, WalkError> {
    if !header.attributes.is_control() || entry.size_bytes > CONTROL_BATCH_BYTES_MAX {
        return Ok(None);
    }
    let mut bytes = vec![0; entry.size_bytes as usize];
    let position = u64::from(entry.position);
    read_full_at(walk.file(), &mut bytes, position).map_err(|source| WalkError::Io { position, source })?;
    Ok(end_marker(header, &Bytes::from(bytes)))
}
