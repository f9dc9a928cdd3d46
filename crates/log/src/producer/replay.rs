//! Replays a segment's batch headers to compute the producer state and to find aborted transactions.
//!
//! Recovery uses this to rebuild the producer state. It is also used to rebuild a transaction index that is
//! wrong.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_protocol::records::BatchHeader;
use klamm_protocol::time::WallMs;

use super::marker::read_marker;
use super::state::{CompletedTransaction, ProducerState};
use crate::disk::BlockingMode;
use crate::limits::LogPosition;
use crate::segment::{AbortedTransaction, Entry, Segment, Walk, WalkError, scan_buffer};

impl From<CompletedTransaction> for AbortedTransaction {
    fn from(completed: CompletedTransaction) -> Self {
        let CompletedTransaction { producer_id, first_offset, last_offset, last_stable_offset, .. } =
            completed;
        Self { producer_id, first_offset, last_offset, last_stable_offset }
    }
}

/// Applies the batches within `positions` to `state`. Returns the aborted transactions whose markers are in
/// that range.
pub(crate) fn replay_batches(
    state: &mut ProducerState,
    segment: &Arc<Segment>,
    positions: Range<u32>,
    appended: WallMs,
) -> Result<Vec<AbortedTransaction>, WalkError> {
    if !segment.file().quarantined().is_empty() {
        segment.file().has_skipped_batches.store(true, Ordering::Relaxed);
    }

    let mut aborted = Vec::new();
    walk_headers(segment, positions.start, positions.end, |walk, entry, header| {
        let marker = read_marker(walk, entry, header)?;
        let first = LogPosition {
            offset: entry.base_offset,
            segment_base: segment.base_offset(),
            position: entry.position,
        };
        let completed = state.apply(header, first, marker.as_ref(), appended);
        aborted.extend(completed.filter(|completed| completed.is_aborted).map(AbortedTransaction::from));
        Ok(())
    })?;
    Ok(aborted)
}

/// Calls `visit` for every batch that has a producer ID between the positions `start` and `limit`.
pub(crate) fn walk_headers(
    segment: &Arc<Segment>,
    start: u32,
    limit: u32,
    mut visit: impl FnMut(&Walk<'_>, &Entry, &BatchHeader) -> Result<(), WalkError>,
) -> Result<(), WalkError> {
    let file = segment
        .reader(BlockingMode::Blocking)
        .map_err(|source| WalkError::Io { position: u64::from(start), source })?;
    let mut buffer = scan_buffer(u64::from(limit.saturating_sub(start)));
    let mut walk = segment.walk(&file, start, limit, &mut buffer);
    while let Some(entry) = walk.next()? {
        if let Some(header) = entry.header.filter(BatchHeader::has_producer_id) {
            visit(&walk, &entry, &header)?;
        }
    }
    Ok(())
}
