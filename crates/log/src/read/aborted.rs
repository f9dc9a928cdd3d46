//! Finds the aborted transactions that a `read_committed` reader must skip.
//!
//! The aborted transactions come from the segments' transaction indexes. An index on disk may be damaged or
//! missing, which looks like a segment without aborted transactions. Before transactional batches are served,
//! the log is therefore scanned for the markers that end their transactions, and every abort marker among
//! them must be in the index. If one is missing, that segment's index is rebuilt. Data that this process
//! wrote itself is not checked.
//!
//! The caller, not this module, decides when this check may block on the disk.
//!
//! **Invariant:** an index that was read from disk is not trusted until it has been compared with the markers
//! (see `log/tests/aborted.rs`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use klamm_protocol::ids::{Offset, ProducerId};
use klamm_protocol::time::WallMs;

use super::direct_io::BufferedBytes;
use super::view::{PartitionView, Segments};
use crate::disk::BlockingMode;
use crate::error::{LogError, ReadError};
use crate::limits::{LogLimits, LogPosition};
use crate::producer::{
    ProducerState, list_snapshots, read_marker, read_snapshot, replay_batches, snapshot_path,
};
use crate::segment::{AbortedTransaction, FileRegion, WalkError, scan_buffer};

impl PartitionView {
    /// Returns the aborted transactions that a reader of `region` must skip, where the reader requested
    /// offset `from` and may read below `up_to`.
    ///
    /// # Errors
    /// See [`PartitionView::read`].
    pub fn aborted_transactions(
        &self,
        from: Offset,
        region: &FileRegion,
        up_to: LogPosition,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        self.aborted_transactions_with_mode(BlockingMode::Blocking, from, region, up_to)
    }

    /// Like [`PartitionView::aborted_transactions`], but with an explicit blocking mode.
    ///
    /// # Errors
    /// See [`PartitionView::read_with_mode`].
    pub fn aborted_transactions_with_mode(
        &self,
        blocking_mode: BlockingMode,
        from: Offset,
        region: &FileRegion,
        up_to: LogPosition,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        let segments = self.segments();
        // Finding the end of the region takes a read, which a log without aborted transactions can do without.
        let mut end = None;
        for segment in &segments[segments.floor(from)..] {
            let entries = segment
                .transactions
                .entries_with_mode(blocking_mode)
                .map_err(|error| segment.read_error(error))?;
            if entries.last().is_some_and(|last| last.last_offset >= from) {
                end = Some(self.offset_after(&segments, region, up_to, blocking_mode)?);
                break;
            }
        }
        match end {
            Some(end) => self.aborted_in_segments(&segments, from..end, blocking_mode),
            None => self.check_complete_from(from).map(|()| Vec::new()),
        }
    }

    /// Returns the aborted transactions whose markers are at or after `from`, which must be a local offset.
    pub fn aborted_from(
        &self,
        from: Offset,
        blocking_mode: BlockingMode,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        self.aborted_in_segments(&self.segments(), from..Offset(i64::MAX), blocking_mode)
    }

    fn aborted_in_segments(
        &self,
        segments: &Segments,
        offsets: Range<Offset>,
        blocking_mode: BlockingMode,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        let mut listed = Vec::new();
        for segment in &segments[segments.floor(offsets.start)..] {
            let entries = segment
                .transactions
                .entries_with_mode(blocking_mode)
                .map_err(|error| segment.read_error(error))?;
            listed.extend(entries.overlapping(offsets.clone()));
        }
        self.check_complete_from(offsets.start).map(|()| listed)
    }

    /// Fails if the indexes may lack a transaction after `from`. Call this after reading them, because the log start offset
    /// moves before segments and their files are deleted.
    fn check_complete_from(&self, from: Offset) -> Result<(), ReadError> {
        let limits = self.limits();
        if from < limits.log_start {
            let log_start = limits.log_start;
            let end = limits.end.offset;
            return Err(ReadError::OffsetOutOfRange { offset: from, log_start, end });
        }
        if self.is_tiered() && from < self.local_start() {
            return Err(ReadError::Tiered { offset: from });
        }
        // The marker that aborts an earlier record may be in a hole.
        self.check_skipped(from..limits.end.offset)
    }

    /// Returns whether the result of [`PartitionView::aborted_transactions`] can be trusted for `region`.
    #[must_use]
    pub fn has_checked_aborted(&self, region: &FileRegion) -> bool {
        let segments = self.segments();
        let segment = &segments[segments.floor(region.segment_base)];
        segment.transactions.has_checked(&byte_range(region))
    }

    /// Compares the transaction indexes with the markers for the transactions in `region`, and rebuilds any
    /// index that is wrong. The paths of the rebuilt indexes are added to `repaired`.
    ///
    /// This reads the log up to the end of the region's transactions. If `bytes` holds the content of the
    /// region, the region itself is not read again.
    ///
    /// # Errors
    /// Returns [`ReadError::Io`] if the disk cannot be read.
    pub fn check_aborted(
        &self,
        region: &FileRegion,
        bytes: Option<&[u8]>,
        repaired: &mut Vec<PathBuf>,
    ) -> Result<(), ReadError> {
        let buffered =
            bytes.map_or(BufferedBytes::default(), |bytes| BufferedBytes::new(bytes, region.position));
        self.check_aborted_in(region.segment_base, byte_range(region), buffered, repaired)
    }

    /// Like [`PartitionView::check_aborted`], but for any byte range of a segment.
    pub(crate) fn check_aborted_in(
        &self,
        segment_base: Offset,
        bytes: Range<u32>,
        buffered: BufferedBytes<'_>,
        repaired: &mut Vec<PathBuf>,
    ) -> Result<(), ReadError> {
        self.with_consistent_state(|limits, segments| {
            let first = segments.floor(segment_base);
            let segment = &segments[first];
            if segment.base_offset() != segment_base || segment.transactions.has_checked(&bytes) {
                return Ok(());
            }
            match find_unlisted(limits, segments, first, &bytes, buffered) {
                Ok(unlisted) => {
                    for index in unlisted {
                        rebuild_transaction_index(limits, segments, index)?;
                        repaired.push(segments[index].transactions.path().to_owned());
                    }
                    segment.transactions.mark_checked(bytes.clone());
                    Ok(())
                }
                Err((index, WalkError::Io { source, .. })) => Err(segments[index].read_error(source)),
                // Corrupt batches are reported by the read that reaches them.
                Err(_) => Ok(()),
            }
        })
    }

    /// Returns the offset of the first batch after `region`.
    fn offset_after(
        &self,
        segments: &Segments,
        region: &FileRegion,
        up_to: LogPosition,
        blocking_mode: BlockingMode,
    ) -> Result<Offset, ReadError> {
        let index = segments.floor(region.segment_base);
        let segment = &segments[index];
        if segment.base_offset() != region.segment_base {
            return Ok(up_to.offset);
        }
        let end = u32::try_from(region.position + u64::from(region.len_bytes)).unwrap_or(u32::MAX);
        // Skip past unreadable bytes. Returning an extra transaction is harmless, but omitting one is not.
        let next_entry = segment
            .first_at_or_after(end, segment.limit_for(up_to), blocking_mode)
            .map_err(|error| error.into_read_error(segment.file().path()))?;
        Ok(match (next_entry, segments.get(index + 1)) {
            (Some(entry), _) => entry.base_offset,
            (None, Some(next)) => next.base_offset().min(up_to.offset),
            (None, None) => up_to.offset,
        })
    }
}

fn byte_range(region: &FileRegion) -> Range<u32> {
    let start = u32::try_from(region.position).unwrap_or(u32::MAX);
    start..start.saturating_add(region.len_bytes)
}

/// Returns the segments whose index is missing an aborted transaction that has batches within `bytes` of the
/// segment `first`.
fn find_unlisted(
    limits: &LogLimits,
    segments: &Segments,
    first: usize,
    bytes: &Range<u32>,
    buffered: BufferedBytes<'_>,
) -> Result<BTreeSet<usize>, (usize, WalkError)> {
    let mut unlisted = BTreeSet::new();
    let mut open: BTreeSet<ProducerId> = BTreeSet::new();
    for (index, segment) in segments.iter().enumerate().skip(first) {
        let with_index = |error| (index, error);
        let io = |source| (index, WalkError::Io { position: 0, source });
        let start = if index == first { bytes.start } else { 0 };
        let file = segment.reader(BlockingMode::Blocking).map_err(io)?;
        let limit = segment.limit_for(limits.end);
        let mut buffer = scan_buffer(u64::from(limit.saturating_sub(start)));
        let file = if index == first { buffered } else { BufferedBytes::default() }.overlay(&file);
        let mut walk = segment.walk(&file, start, limit, &mut buffer);

        loop {
            // Stop before reading another header that is not needed.
            if open.is_empty() && (index != first || walk.position() >= u64::from(bytes.end)) {
                return Ok(unlisted);
            }

            let Some(entry) = walk.next().map_err(with_index)? else { break };
            let is_inside = index == first && entry.position < bytes.end;
            let Some(header) = entry.header.filter(|header| header.attributes.is_transactional()) else {
                continue;
            };
            if !header.attributes.is_control() {
                if is_inside {
                    open.insert(header.producer_id);
                }
                continue;
            }

            let Some(marker) = read_marker(&walk, &entry, &header).map_err(with_index)? else { continue };
            if open.remove(&header.producer_id) && !marker.is_commit {
                let listed = segment.transactions.entries().map_err(io)?;
                let is_listed = |aborted: &AbortedTransaction| {
                    aborted.producer_id == header.producer_id && aborted.last_offset == header.base_offset
                };
                if !listed.overlapping(header.base_offset..header.next_offset()).any(is_listed) {
                    unlisted.insert(index);
                }
            }
        }
    }
    Ok(unlisted)
}

fn rebuild_transaction_index(limits: &LogLimits, segments: &Segments, index: usize) -> Result<(), ReadError> {
    let segment = &segments[index];
    let limit = segment.limit_for(limits.end);
    let replayed =
        replay_to(segments, index, limit, limits.log_start, WallMs(0)).map_err(|error| match error {
            LogError::Io { path, source, .. } => ReadError::Io { path, position: 0, source },
            LogError::Corrupt { path, position, reason } => ReadError::Corrupt { path, position, reason },
            other => ReadError::Io {
                path: segment.file().path().to_owned(),
                position: 0,
                source: std::io::Error::other(other.to_string()),
            },
        })?;
    let up_to = segments.get(index + 1).map_or(limits.end.offset, |next| next.base_offset());
    segment.transactions.repair(replayed.aborted, up_to).map_err(|source| segment.read_error(source))
}

/// The result of [`replay_to`].
pub(crate) struct Replayed {
    pub(crate) producers: ProducerState,
    /// The aborted transactions whose markers are in the last replayed segment.
    aborted: Vec<AbortedTransaction>,
}

/// Replays the log up to the position `limit` in the segment at `index`, from the latest producer snapshot at or before
/// the start of that segment. The batches count as appended at `now`.
pub(crate) fn replay_to(
    segments: &Segments,
    index: usize,
    limit: u32,
    log_start: Offset,
    now: WallMs,
) -> Result<Replayed, LogError> {
    let segment = &segments[index];
    let disk = segment.transactions.disk();
    let dir = segment.transactions.path().parent();
    let dir = dir.expect("a segment file has a parent directory");

    let mut state = ProducerState::default();
    let mut first = segments.floor(log_start);
    let offsets = list_snapshots(&**disk, dir).map_err(LogError::io("list", dir))?;
    // Replay can only start from a snapshot at a segment's base offset.
    for earlier in (first..=index).rev() {
        let base = segments[earlier].base_offset();
        if offsets.binary_search(&base).is_err() {
            continue;
        }
        let path = snapshot_path(dir, base);
        if let Some(entries) = read_snapshot(&**disk, &path).map_err(LogError::io("read", &path))? {
            for (id, entry) in entries {
                let open = entry.current_txn_first_offset;
                state.restore(id, entry, open.map(|offset| LogPosition { offset, ..LogPosition::default() }));
            }
            first = earlier;
            break;
        }
    }

    let mut aborted = Vec::new();
    for (at, segment) in segments.iter().enumerate().take(index + 1).skip(first) {
        let limit = if at == index { limit } else { segment.size_bytes() };
        aborted = replay_batches(&mut state, segment, 0..limit, now)
            .map_err(|error| error.into_log_error(segment.file().path()))?;
    }
    Ok(Replayed { producers: state, aborted })
}
