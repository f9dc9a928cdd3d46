//! Replays a segment's batch headers to compute the producer state and to find aborted transactions.
//!
//! Recovery uses this to rebuild the producer state. It is also used to rebuild a transaction index that is
//! wrong.

use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::records::BatchHeader;
use klamm_protocol::time::WallMs;

use super::marker::read_marker;
use super::state::ProducerState;
use crate::disk::Patience;
use crate::limits::LogPosition;
use crate::segment::{AbortedTransaction, Entry, Segment, Walk, WalkError, scan_buffer};

/// Applies the batches within `positions` to `state`. Returns the aborted transactions whose markers are in
/// that range.
pub(crate) fn apply_all(
    state: &mut ProducerState,
    segment: &Arc<Segment>,
    positions: Range<u32>,
    appended: WallMs,
) -> Result<Vec<AbortedTransaction>, WalkError> {
    let mut aborted = Vec::new();
    walk_headers(segment, positions.start, positions.end, |walk, entry, header| {
        let marker = read_marker(walk, entry, header)?;
        let first = LogPosition {
            offset: entry.base_offset,
            segment_base: segment.base_offset(),
            position: entry.position,
        };
        let done = state.apply(header, first, marker.as_ref(), appended);
        if let Some(done) = done.filter(|done| done.is_aborted) {
            aborted.push(AbortedTransaction {
                producer_id: done.producer_id,
                first_offset: done.first_offset,
                last_offset: done.last_offset,
                last_stable_offset: done.last_stable_offset,
            });
        }
        Ok(())
    })?;
    Ok(aborted)
}

/// Calls `visit` for every batch that has a producer id between the positions `start` and `limit`.
pub(crate) fn walk_headers(
    segment: &Arc<Segment>,
    start: u32,
    limit: u32,
    mut each: impl FnMut(&Walk<'_>, &Entry, &BatchHeader) -> Result<(), WalkError>,
) -> Result<(), WalkError> {
    let file = segment
        .reader(Patience::Waits)
        .map_err(|source| WalkError::Io { position: u64::from(start), source })?;
    let mut buffer = scan_buffer(u64::from(limit.saturating_sub(start)));
    let mut walk = segment.walk(&file, start, limit, &mut buffer);
    while let Some(entry) = walk.next()? {
        if let Some(header) = entry.header.filter(BatchHeader::has_producer_id) {
            each(&walk, &entry, &header)?;
        }
    }
    Ok(())
}
