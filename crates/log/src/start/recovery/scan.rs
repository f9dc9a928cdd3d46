//! Scans one segment during recovery: validates its batches, rebuilds its indexes in memory, and restores lost
//! batches from the commit journal. The parent module decides what happens to an invalid remnant.

use std::io;
use std::path::Path;
use std::sync::Arc;

use klamm_protocol::ids::{LeaderEpoch, Offset};

use super::Recovery;
use crate::active::ActiveSegment;
use crate::disk::{DiskFile, OpenMode, ReadAt};
use crate::error::LogError;
use crate::files::{self, INDEX, LOG, TIME_INDEX};
use crate::quarantine::QuarantinedRange;
use crate::remnant;
use crate::segment::{
    Entry, LOOKUP_BUFFER_BYTES, OffsetEntry, OffsetIndex, Segment, SegmentFile, TimeEntry, TimeIndex, Walk,
    WalkError, decode_valid_prefix, is_intact, scan_buffer,
};
use crate::start::contract::{CorruptLocation, OpenLogOptions};
use crate::start::renew::rewrite_unflushed;

/// The maximum size of an index file, which is enough for an entry for every batch in a segment.
const INDEX_BYTES_MAX: u64 = 1 << 30;

/// How much of a segment a scan reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanDepth {
    /// Only the headers after the last index entry.
    Headers,
    /// Every batch from the last index entry below the recovery point, with its CRC, offsets and epoch.
    Verify,
}

/// The result of scanning one segment.
pub(super) struct SegmentScan {
    pub active: ActiveSegment,
    pub next_offset: Offset,
    pub error: Option<WalkError>,
    /// The size of the file, including any invalid bytes.
    pub len: u64,
    /// Whether the index files match the in-memory indexes.
    pub has_indexes: bool,
}

/// The context of a batch within the log.
#[derive(Clone, Copy)]
struct BatchContext {
    /// The base offset of the batch's segment.
    base: Offset,
    /// The base offset of the next segment.
    next: Option<Offset>,
    /// The offset that follows the previous batch.
    expected: Offset,
}

/// How far a scan has moved past corrupt bytes.
enum Skipped {
    ToNextBatch,
    /// No valid batch follows in this segment.
    ToEnd,
    /// The bytes are only prefilled space or a part of a batch, which can be truncated.
    Nothing,
}

/// The reason why a batch with a well-formed header cannot be part of the log.
#[derive(Debug, thiserror::Error)]
enum InvalidBatch {
    #[error("expected a base offset of at least {expected}, but found offset {found}")]
    OffsetTooLow { expected: Offset, found: Offset },
    #[error("offset {offset} is out of range for the segment with base offset {base}")]
    OutsideSegment { offset: Offset, base: Offset },
    #[error("expected base offset {expected}, but found offset {found}")]
    Gap { expected: Offset, found: Offset },
    #[error("batch ends at offset {last}, but the next batch starts at offset {next}")]
    Overlap { last: Offset, next: Offset },
    #[error("batch has leader epoch {found}, but the checkpoint has {expected}")]
    WrongEpoch { expected: LeaderEpoch, found: LeaderEpoch },
    #[error("a wrong CRC")]
    WrongCrc,
    #[error(transparent)]
    Unreadable(#[from] io::Error),
}

impl Recovery<'_> {
    /// Scans a segment, starting at its last trusted index entry.
    pub(super) fn scan_segment(
        &mut self,
        base: Offset,
        depth: ScanDepth,
        next: Option<Offset>,
        expected: Offset,
    ) -> Result<SegmentScan, LogError> {
        let must_check = depth == ScanDepth::Verify;
        let OpenLogOptions { disk, dir, .. } = self.options;
        let path = files::segment_file(dir, base, LOG);
        let file = disk.open(&path, OpenMode::Write).map_err(LogError::io("open", &path))?;
        let len = file.len().map_err(LogError::io("stat", &path))?;

        let trusted_end = if must_check { self.options.recovery_point } else { Offset(i64::MAX) };
        let (offsets, times, index_files_match) = self.trusted_indexes(base, &*file, len, trusted_end)?;
        let start = offsets.last().map_or(0, |entry| entry.position);
        if must_check {
            let unflushed_start =
                self.first_unflushed_position(&*file, start, len).map_err(LogError::io("read", &path))?;
            rewrite_unflushed(&*file, unflushed_start, len).map_err(LogError::io("rewrite", &path))?;
            // Release 0.4.0 leaves space behind that it has allocated ahead. If this fails, the space is freed with the file.
            let _ = file.release_spare_space();
        }

        let segment_file =
            SegmentFile::growing(Arc::clone(disk), path.clone(), Arc::clone(&file), to_segment_size(len));
        let indexes = (OffsetIndex::in_memory(&offsets), TimeIndex::in_memory(&times));
        let max_timestamp = times.last().map_or(-1, |entry| entry.timestamp);
        let segment = Segment::active(disk, dir, Arc::new(segment_file), base, start, indexes, max_timestamp);
        let mut active = ActiveSegment::new(Arc::new(segment), self.options.now, index_files_match);
        if start > 0
            && let Some(first) = entry_at(&*file, 0, len)
        {
            active.shape.first_timestamp = Some(first.max_timestamp);
        }

        let mut scan = SegmentScan {
            active,
            next_offset: expected.max(base),
            error: None,
            len,
            has_indexes: index_files_match,
        };
        scan.error = self.scan_batches(&mut scan, &*file, &path, start, must_check, next)?;
        scan.active.segment.grow_to(scan.active.size, scan.active.max_timestamp());
        Ok(scan)
    }

    /// Adds the batches from position `start` on to `scan`. Returns the defect at which the valid batches end, if any.
    fn scan_batches(
        &mut self,
        scan: &mut SegmentScan,
        file: &dyn DiskFile,
        path: &Path,
        start: u32,
        must_check: bool,
        next: Option<Offset>,
    ) -> Result<Option<WalkError>, LogError> {
        let OpenLogOptions { config, recovery_point, journaled_batches, .. } = self.options;
        let base = scan.active.segment.base_offset();
        let mut buffer = scan_buffer(scan.len);
        let mut batches = Walk::new(file, u64::from(start), scan.len, &mut buffer);
        let mut is_first = start > 0;
        let mut restored_at = None;

        loop {
            let next_offset = scan.next_offset;
            let checked = match batches.next() {
                Ok(Some(entry)) => {
                    let expected = if is_first { entry.base_offset.max(base) } else { next_offset };
                    let may_skip = is_first || config.is_compacted;
                    is_first = false;
                    let context = BatchContext { base, next, expected };
                    match self.validate_batch(&batches, &entry, &context, must_check, may_skip) {
                        Ok(()) => Ok(Some(entry)),
                        Err(invalid) => Err(WalkError::Invalid {
                            position: entry.position.into(),
                            reason: invalid.to_string(),
                        }),
                    }
                }
                // The next segment must start where this one ends. If it starts later, this one has lost
                // data.
                Ok(None) if next.is_some_and(|next| next <= next_offset) => return Ok(None),
                Ok(None) => Ok(None),
                Err(WalkError::Io { source, .. }) => return Err(LogError::io("read", path)(source)),
                Err(error) => Err(error),
            };

            // Where the valid batches end, the commit journal may have the following ones.
            let is_past_recovery_point = must_check && next_offset >= *recovery_point;
            if is_past_recovery_point && restored_at < Some(next_offset) && !matches!(checked, Ok(Some(_))) {
                let restored =
                    journaled_batches.restore(file, scan.active.size, next_offset, next, self.epochs);
                let (count, end) = restored.map_err(LogError::io("write to", path))?;
                if count > 0 {
                    restored_at = Some(next_offset);
                    self.report.restored_batches += count;
                    scan.len = scan.len.max(end);
                    batches.restart_at(scan.active.size, scan.len);
                    continue;
                }
            }

            match checked {
                Ok(Some(entry)) => self.accept_batch(scan, &entry, must_check),
                Ok(None) => return Ok(None),
                Err(error) if next_offset < *recovery_point => {
                    let location = CorruptLocation::from_walk_error(path, &error);
                    let context = BatchContext { base, next, expected: next_offset };
                    let is_cut_off =
                        config.detects_holes && next.is_none() && matches!(error, WalkError::Torn { .. });
                    match self.skip_corruption(scan, &mut batches, location, &context, is_cut_off)? {
                        Skipped::ToNextBatch => {}
                        Skipped::ToEnd => return Ok(None),
                        Skipped::Nothing => return Ok(Some(error)),
                    }
                }
                Err(error) => return Ok(Some(error)),
            }
        }
    }

    /// Moves past corrupt bytes below the recovery point and reports them. A log that `is_cut_off` within a batch has lost its
    /// remnant instead.
    fn skip_corruption(
        &mut self,
        scan: &mut SegmentScan,
        batches: &mut Walk<'_>,
        location: CorruptLocation,
        context: &BatchContext,
        is_cut_off: bool,
    ) -> Result<Skipped, LogError> {
        let CorruptLocation { path, position, .. } = &location;
        let next_valid = remnant::next_valid(batches.file(), *position, scan.len, scan.next_offset);

        let skipped = if let Some(next_valid) = next_valid.map_err(LogError::io("read", path))? {
            self.quarantine_wrong_offset(batches, &scan.active.segment, &location, context, &next_valid)?;
            scan.next_offset = next_valid.base_offset;
            batches.jump_to(next_valid.position);
            scan.active.keep_up_to(next_valid.position);
            Skipped::ToNextBatch
        } else if is_cut_off
            || self.may_be_prefilled
                && remnant::is_prefill(batches.file(), *position, scan.len)
                    .map_err(LogError::io("read", path))?
        {
            return Ok(Skipped::Nothing);
        } else {
            if context.next.is_none() {
                scan.next_offset = self.options.recovery_point;
            }
            scan.active.keep_up_to(to_segment_size(scan.len));
            Skipped::ToEnd
        };

        self.report.corruptions.push(location);
        Ok(skipped)
    }

    /// Adds a valid batch to the segment, and compares its epoch with the checkpoint or records it there.
    fn accept_batch(&mut self, scan: &mut SegmentScan, entry: &Entry, must_check: bool) {
        let is_past_recovery_point = entry.base_offset >= self.options.recovery_point;
        if self.has_epochs
            && !is_past_recovery_point
            && let Some(header) = entry.header
            && let Some(checkpoint_epoch) = self.epochs.epoch_for_offset(entry.base_offset)
        {
            self.epoch_agreement += if checkpoint_epoch == header.leader_epoch { 1 } else { -1 };
        }

        if must_check
            && (is_past_recovery_point || !self.has_epochs)
            && let Some(header) = entry.header
            && self.epochs.latest().is_none_or(|latest| latest.leader_epoch < header.leader_epoch)
        {
            self.epochs.assign(header.leader_epoch, entry.base_offset);
        }

        if must_check {
            self.report.checked_bytes += u64::from(entry.size_bytes);
        }
        scan.active.add(&self.options.config, entry);
        scan.next_offset = entry.next_offset();
    }

    /// Returns the position of the first batch that may not be durable. `start` is the position of a durable
    /// batch.
    fn first_unflushed_position(&self, file: &dyn DiskFile, start: u32, len: u64) -> io::Result<u32> {
        let mut buffer = [0; LOOKUP_BUFFER_BYTES];
        let mut walk = Walk::new(file, u64::from(start), len, &mut buffer);
        let mut position = start;
        loop {
            match walk.next() {
                Ok(Some(entry)) if entry.last_offset < self.options.recovery_point => position = entry.end(),
                Err(WalkError::Io { source, .. }) => return Err(source),
                _ => return Ok(position),
            }
        }
    }

    /// Performs the checks that cannot be made on a header in isolation.
    fn validate_batch(
        &self,
        walk: &Walk<'_>,
        entry: &Entry,
        context: &BatchContext,
        must_check: bool,
        may_skip: bool,
    ) -> Result<(), InvalidBatch> {
        let BatchContext { base, expected, .. } = *context;
        if entry.base_offset < expected || entry.last_offset < entry.base_offset {
            return Err(InvalidBatch::OffsetTooLow { expected, found: entry.base_offset });
        }
        if entry.last_offset.0 - base.0 > i64::from(i32::MAX) {
            return Err(InvalidBatch::OutsideSegment { offset: entry.last_offset, base });
        }

        if !must_check {
            return Ok(());
        }

        // The recovery point is on a batch boundary, unless compaction has since moved past it.
        let point = self.options.recovery_point;
        let is_marked_gap = entry.header.is_some_and(|header| header.gap_start() == Some(expected));
        let is_compacted = self.options.config.is_compacted;
        if !is_compacted
            && !is_marked_gap
            && entry.position > 0
            && expected < point
            && point <= entry.base_offset
        {
            return Err(InvalidBatch::Gap { expected, found: entry.base_offset });
        }

        if let Some(next) = self.overlapping_successor(walk, entry, context)? {
            return Err(InvalidBatch::Overlap { last: entry.last_offset, next });
        }

        let is_past_recovery_point = entry.base_offset >= self.options.recovery_point;
        let may_skip = may_skip || is_marked_gap;
        if is_past_recovery_point && !may_skip && entry.header.is_some() && entry.base_offset != expected {
            return Err(InvalidBatch::Gap { expected, found: entry.base_offset });
        }

        if self.has_epochs
            && is_past_recovery_point
            && let Some(header) = entry.header
            && let Some(checkpoint_epoch) = self.epochs.epoch_for_offset(entry.base_offset)
            && checkpoint_epoch != header.leader_epoch
            && !self.is_torn_off(header.leader_epoch)
        {
            return Err(InvalidBatch::WrongEpoch { expected: checkpoint_epoch, found: header.leader_epoch });
        }

        if walk.is_intact(entry)? { Ok(()) } else { Err(InvalidBatch::WrongCrc) }
    }

    /// Returns whether the segment at `next` continues a log that ends at `end`.
    pub(super) fn continues(&self, end: Offset, next: Offset) -> Result<bool, LogError> {
        if next <= end {
            return Ok(next == end);
        }
        let path = files::segment_file(&self.options.dir, next, LOG);
        let read = || {
            let file = self.options.disk.open(&path, OpenMode::Read)?;
            Ok(entry_at(&*file, 0, file.len()?).and_then(|entry| entry.header))
        };
        let header = read().map_err(LogError::io("read", &path))?;
        Ok(header.is_some_and(|header| header.gap_start() == Some(end)))
    }

    /// Returns whether `epoch` may be one that a torn checkpoint has lost.
    fn is_torn_off(&self, epoch: LeaderEpoch) -> bool {
        self.is_checkpoint_torn && self.epochs.latest().is_none_or(|latest| latest.leader_epoch < epoch)
    }

    /// Detects a corrupt base offset, which the CRC does not cover.
    ///
    /// A batch has a corrupt offset if there is a gap before it and its offsets overlap those of a valid
    /// successor, in this segment or in the `next` one. In that case, returns the successor's base offset.
    fn overlapping_successor(
        &self,
        walk: &Walk<'_>,
        entry: &Entry,
        context: &BatchContext,
    ) -> io::Result<Option<Offset>> {
        let BatchContext { expected, next, .. } = *context;
        if entry.base_offset == expected {
            return Ok(None);
        }

        let overlaps = |successor: &Entry| (expected..entry.next_offset()).contains(&successor.base_offset);
        if let Some(successor) = entry_at(walk.file(), entry.end(), walk.limit()) {
            let is_good = overlaps(&successor) && is_intact(walk.file(), &successor)?;
            return Ok(is_good.then_some(successor.base_offset));
        }

        let Some(next) = next.filter(|next| *next < entry.next_offset()) else { return Ok(None) };
        let file =
            self.options.disk.open(&files::segment_file(&self.options.dir, next, LOG), OpenMode::Read)?;
        let successor = entry_at(&*file, 0, file.len()?).filter(overlaps);
        Ok(match successor {
            Some(successor) if is_intact(&*file, &successor)? => Some(successor.base_offset),
            _ => None,
        })
    }

    /// Quarantines a batch with a corrupt base offset.
    ///
    /// A reader can detect a damaged batch, but cannot determine which of two overlapping batches has the
    /// wrong offset. No other corruption is quarantined here, because a marker in the damaged range must
    /// still end its transaction.
    fn quarantine_wrong_offset(
        &self,
        walk: &Walk<'_>,
        segment: &Segment,
        location: &CorruptLocation,
        context: &BatchContext,
        next_valid: &Entry,
    ) -> Result<(), LogError> {
        let position = to_segment_size(location.position);
        let Some(bad) =
            entry_at(walk.file(), position, walk.limit()).filter(|bad| bad.end() == next_valid.position)
        else {
            return Ok(());
        };

        if self
            .overlapping_successor(walk, &bad, context)
            .map_err(LogError::io("read", &location.path))?
            .is_some()
        {
            segment.file().quarantine.add(QuarantinedRange {
                position: bad.position,
                end_position: next_valid.position,
                offset: context.expected,
                end_offset: next_valid.base_offset,
                cause: location.reason.clone(),
            });
        }
        Ok(())
    }

    /// Returns the index entries below `trusted_end` that can be trusted, and whether the index files contain
    /// exactly those entries.
    fn trusted_indexes(
        &mut self,
        base: Offset,
        file: &dyn ReadAt,
        len: u64,
        trusted_end: Offset,
    ) -> Result<(Vec<OffsetEntry>, Vec<TimeEntry>, bool), LogError> {
        let dir = &self.options.dir;
        let index_path = files::segment_file(dir, base, INDEX);
        let bytes = self.read_if_exists(&index_path)?;
        let time_bytes = self.read_if_exists(&files::segment_file(dir, base, TIME_INDEX))?;
        let mut offsets: Vec<OffsetEntry> = decode_valid_prefix(&bytes);
        let mut times: Vec<TimeEntry> = decode_valid_prefix(&time_bytes);

        offsets.retain(|entry| {
            u64::from(entry.position) < len && base.0 + i64::from(entry.relative_offset) < trusted_end.0
        });
        if trusted_end != Offset(i64::MAX) {
            // After a crash, the time index may have lost more entries than the offset index. It is valid
            // only up to its last entry.
            let covered = times.last().map(|entry| entry.relative_offset);
            offsets.retain(|entry| covered.is_some_and(|covered| entry.relative_offset <= covered));
        }

        // The scan starts at the last remaining entry, so that entry must be correct.
        let confirmed = offsets.last().is_none_or(|entry| {
            entry_at(file, entry.position, len)
                .is_some_and(|batch| batch.last_offset.0 == base.0 + i64::from(entry.relative_offset))
        });
        if !confirmed {
            offsets.clear();
            self.report.rebuilt_indexes.push(index_path);
        }

        let last = offsets.last().map(|entry| entry.relative_offset);
        times.retain(|entry| last.is_some_and(|last| entry.relative_offset <= last));
        // A time index that lags the offset index would hide timestamps.
        if times.is_empty() && !offsets.is_empty() {
            offsets.clear();
        }

        let index_files_match = offsets.len() * 8 == bytes.len() && times.len() * 12 == time_bytes.len();
        Ok((offsets, times, index_files_match))
    }

    fn read_if_exists(&self, path: &Path) -> Result<Vec<u8>, LogError> {
        match self.options.disk.read_file(path, INDEX_BYTES_MAX) {
            Ok(bytes) => Ok(bytes),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(LogError::io("read", path)(error)),
        }
    }
}

fn entry_at(file: &dyn ReadAt, position: u32, len: u64) -> Option<Entry> {
    let mut buffer = [0; 64];
    Walk::new(file, u64::from(position), len, &mut buffer).next().ok().flatten()
}

/// Converts a file length to a segment size. The 4 GiB limit was checked when the segments were listed.
fn to_segment_size(len: u64) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
