//! Log recovery: determines which bytes of a log are valid and truncates the rest.
//!
//! After a clean shutdown, only the headers of the last segment are read, starting at its last index entry.
//! Otherwise, every segment from the recovery point onwards is verified: its structure, that offsets
//! increase, that leader epochs match the checkpoint, and the CRCs. Closed segments below the recovery point
//! are not opened.
//!
//! A truncated tail is classified by [`crate::tail`]. Zeros and torn writes are discarded, while a tail with
//! valid batches after an invalid one is saved to a separate file. Index files are trusted up to the recovery
//! point if a batch header confirms their last entry, and are rebuilt after that point.
//!
//! Data after the recovery point is first written again (see [`super::renew`]). During the scan, batches that
//! the segments have lost are restored from the commit journal (see [`crate::journal`]).
//!
//! **Invariants:** nothing below the recovery point is truncated. Corruption there is skipped and reported,
//! and reading it returns an error (see [`crate::read`]). The CRC does not cover the base offset, but a wrong
//! base offset is still attributed to its own batch and not to the valid batch after it (see
//! `log/tests/wrong_offsets.rs`). Data that was set aside is never removed (see `log/tests/quarantine.rs` and
//! `sim/tests/every_step.rs`).

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::contract::{CorruptLocation, OpenLogOptions, RecoveryReport, Tail, Truncation};
use super::renew::rewrite_unflushed;
use crate::active::ActiveSegment;
use crate::disk::{Disk, DiskFile, OpenMode, ReadAt};
use crate::error::LogError;
use crate::files::{
    self, INDEX, LEADER_EPOCH_CHECKPOINT, LOG, TIME_INDEX, TXN_INDEX, remove_if_exists, remove_segment,
};
use crate::leader_epochs::LeaderEpochs;
use crate::limits::LogPosition;
use crate::quarantine::QuarantinedRange;
use crate::segment::{
    Entry, LOOKUP_BUFFER_BYTES, OffsetEntry, OffsetIndex, Segment, SegmentFile, TimeEntry, TimeIndex, Walk,
    WalkError, decode_valid_prefix, is_intact, scan_buffer,
};
use crate::tail;
use klamm_protocol::ids::Offset;

/// The maximum size of an index file, which is enough for an entry for every batch in a segment.
const INDEX_BYTES_MAX: u64 = 1 << 30;

pub(crate) struct Recovery<'a> {
    options: &'a OpenLogOptions,
    epochs: &'a mut LeaderEpochs,
    /// Whether a leader epoch checkpoint existed. Epochs are compared only if it did.
    has_epochs: bool,
    /// The number of durable batches that agree with the checkpoint, minus the number that contradict it.
    epoch_agreement: i64,
    report: &'a mut RecoveryReport,
}

pub(crate) struct Recovered {
    /// All segments except the active one.
    pub segments: Vec<Arc<Segment>>,
    pub active: ActiveSegment,
    pub end: LogPosition,
    /// The segments that are entirely below the log start offset, if that offset is past the log end.
    pub below_log_start: Vec<Offset>,
}

/// The result of scanning one segment.
struct SegmentScan {
    active: ActiveSegment,
    next_offset: Offset,
    error: Option<WalkError>,
    /// The size of the file, including any invalid bytes.
    len: u64,
    /// Whether the index files match the in-memory indexes.
    has_indexes: bool,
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

impl<'a> Recovery<'a> {
    pub(crate) fn new(
        options: &'a OpenLogOptions,
        epochs: &'a mut LeaderEpochs,
        report: &'a mut RecoveryReport,
    ) -> Self {
        let has_epochs = epochs.latest().is_some();
        Self { options, epochs, has_epochs, epoch_agreement: 0, report }
    }

    pub(crate) fn run(mut self, mut bases: Vec<(Offset, u32)>) -> Result<Recovered, LogError> {
        let OpenLogOptions { disk, dir, log_start, .. } = self.options;
        // Segments that end at or below the log start offset are from an interrupted deletion, provided that
        // the log start offset is correct.
        let count = bases.iter().skip(1).take_while(|(next, _)| next <= log_start).count();
        let mut below_log_start: Vec<Offset> = bases.drain(..count).map(|(base, _)| base).collect();
        let Some((last, _)) = bases.last().copied() else {
            let active = ActiveSegment::create(disk, dir, *log_start, self.options.now)?;
            let end = LogPosition { offset: *log_start, segment_base: *log_start, position: 0 };
            return Ok(Recovered { segments: Vec::new(), active, end, below_log_start });
        };
        // An empty segment results from a failed roll or from lost data.
        for (base, _) in bases.extract_if(1.., |(base, size)| *size == 0 && *base != last) {
            remove_segment(&**disk, dir, base)?;
            self.report.leftovers.push(files::segment_file(dir, base, LOG));
        }
        // Verify the segment that contains the last byte before the recovery point, and all later ones. A
        // segment that ends exactly at that point may have been rolled since without its indexes being
        // flushed.
        let first_checked = if self.options.was_clean {
            last
        } else {
            let point = self.options.recovery_point;
            bases.iter().rev().map(|(base, _)| *base).find(|base| *base < point).unwrap_or(bases[0].0)
        };
        let mut segments = Vec::new();
        let mut last_scan = None;
        let mut expected = bases[0].0;
        for (index, (base, size)) in bases.iter().copied().enumerate() {
            let next = bases.get(index + 1).map(|(next, _)| *next);
            if base < first_checked {
                self.rebuild_missing_index(base, size, next)?;
                segments.push(closed_segment(disk, dir, base, size));
                expected = base;
                continue;
            }
            let is_last = base == last;
            let mut scan = self.scan_segment(base, !self.options.was_clean, next, expected)?;
            let point = self.options.recovery_point;
            let ends_at_recovery_point = point.0 == 0 || scan.next_offset == point;
            if self.options.was_clean && is_last && (scan.error.is_some() || !ends_at_recovery_point) {
                // The clean shutdown marker was wrong, so verify the entire segment.
                scan = self.scan_segment(base, true, next, expected)?;
            }
            expected = scan.next_offset;
            let mut is_torn = scan.error.is_some();
            if let Some(error) = scan.error.take() {
                let has_later_data = bases[index + 1..].iter().any(|(_, size)| *size > 0);
                let was_prefill = self.truncate_invalid_tail(&scan, &error, has_later_data)?;
                // A roll trims the prefilled space, but the next segment can become durable before the trim
                // does.
                let is_continued = bases.get(index + 1).is_some_and(|(next, _)| *next == scan.next_offset);
                is_torn = !(was_prefill && is_continued);
            }
            // Segments are written back in any order. One may have lost its tail, or the next one may have
            // lost its directory entry, while later ones survived. A failed roll may also have left its file
            // while the previous segment kept growing.
            let point = self.options.recovery_point;
            let is_gap = bases.get(index + 1).is_some_and(|(next, _)| {
                *next < scan.next_offset && *next >= point
                    || !self.options.config.is_compacted && *next != scan.next_offset && *next > point
            });
            if !is_last && !is_torn && !is_gap {
                self.finish(&mut scan.active)?;
                segments.push(Arc::new(scan.active.segment.to_closed(disk, dir)));
                continue;
            }
            if is_torn || is_gap {
                for (later, _) in &bases[index + 1..] {
                    let reason = "segment is not contiguous with the previous segment".to_owned();
                    set_segment_aside(self.options, *later, reason, self.report)?;
                }
            }
            last_scan = Some(scan);
            break;
        }
        let mut last_scan = last_scan.expect("the last segment should always be scanned");
        let path = last_scan.active.segment.file().path().to_owned();
        let point = self.options.recovery_point;
        if last_scan.next_offset < point && last_scan.next_offset > *log_start {
            let position = u64::from(last_scan.active.size);
            let reason = format!(
                "the log ends at {}, but it had been flushed up to offset {point}",
                last_scan.next_offset
            );
            self.report.corruptions.push(CorruptLocation { path: path.clone(), position, reason });
        }
        // A corrupt batch is an isolated mismatch, whereas a corrupt checkpoint disagrees with most batches.
        if self.epoch_agreement < 0 {
            *self.epochs = LeaderEpochs::default();
            self.report.ignored_files.push(dir.join(LEADER_EPOCH_CHECKPOINT));
        }
        if last_scan.next_offset >= *log_start {
            for base in below_log_start.drain(..) {
                remove_segment(&**disk, dir, base)?;
                self.report.leftovers.push(files::segment_file(dir, base, LOG));
            }
        }
        if !last_scan.has_indexes && !self.options.was_clean {
            last_scan
                .active
                .write_indexes(&**disk, dir)
                .map_err(LogError::io("write the indexes in", dir))?;
            // The indexes must be durable, or the next startup could find and trust the stale ones.
            files::sync_indexes(&**disk, dir, last_scan.active.shape.base_offset)?;
        }
        // If nothing is after the recovery point, everything is already durable.
        let needs_flush = last_scan.next_offset != point && !self.options.was_clean
            || segments.last().is_some_and(|s| s.base_offset() >= first_checked)
            || !self.report.truncations.is_empty();
        if needs_flush {
            // Data that was only in the page cache must be durable before it can be read.
            for segment in segments.iter().filter(|s| s.base_offset() >= first_checked) {
                flush(segment)?;
            }
            flush(&last_scan.active.segment)?;
            disk.sync_dir(dir).map_err(LogError::io("sync", &path))?;
        }
        let end = LogPosition {
            offset: last_scan.next_offset,
            segment_base: last_scan.active.shape.base_offset,
            position: last_scan.active.size,
        };
        Ok(Recovered { segments, active: last_scan.active, end, below_log_start })
    }

    /// Scans a segment, starting at its last trusted index entry.
    fn scan_segment(
        &mut self,
        base: Offset,
        must_check: bool,
        next: Option<Offset>,
        expected: Offset,
    ) -> Result<SegmentScan, LogError> {
        let OpenLogOptions { disk, dir, config, .. } = self.options;
        let path = files::segment_file(dir, base, LOG);
        let file = disk.open(&path, OpenMode::Write).map_err(LogError::io("open", &path))?;
        let mut len = file.len().map_err(LogError::io("stat", &path))?;
        let trusted_end = if must_check { self.options.recovery_point } else { Offset(i64::MAX) };
        let (offsets, times, index_files_match) = self.trusted_indexes(base, &*file, len, trusted_end)?;
        let start = offsets.last().map_or(0, |entry| entry.position);
        if must_check {
            let unflushed_start =
                self.first_unflushed_position(&*file, start, len).map_err(LogError::io("read", &path))?;
            rewrite_unflushed(&*file, unflushed_start, len).map_err(LogError::io("rewrite", &path))?;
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
        let mut next_offset = expected.max(base);
        let mut buffer = scan_buffer(len);
        let mut batches = Walk::new(&*file, u64::from(start), len, &mut buffer);
        let mut is_first = start > 0;
        let mut restored_at = None;
        let scan_error = loop {
            let checked = match batches.next() {
                Ok(Some(entry)) => {
                    let expected = if is_first { entry.base_offset.max(base) } else { next_offset };
                    let may_skip = is_first || config.is_compacted;
                    is_first = false;
                    let context = BatchContext { base, next, expected };
                    self.validate_batch(&batches, &entry, &context, must_check, may_skip)
                        .map_err(|reason| WalkError::Invalid { position: u64::from(entry.position), reason })
                        .map(|()| Some(entry))
                }
                // The next segment must start where this one ends. If it starts later, this one has lost
                // data.
                Ok(None) if next.is_some_and(|next| next <= next_offset) => break None,
                Ok(None) => Ok(None),
                Err(WalkError::Io { source, .. }) => return Err(LogError::io("read", &path)(source)),
                Err(error) => Err(error),
            };
            let is_past_recovery_point = must_check && next_offset >= self.options.recovery_point;
            if is_past_recovery_point && restored_at < Some(next_offset) && !matches!(checked, Ok(Some(_))) {
                let journaled = &self.options.journaled_batches;
                let restored = journaled.restore(&*file, active.size, next_offset, next, self.epochs);
                let (count, end) = restored.map_err(LogError::io("write to", &path))?;
                if count > 0 {
                    restored_at = Some(next_offset);
                    self.report.restored_batches += count;
                    len = len.max(end);
                    batches.restart_at(active.size, len);
                    continue;
                }
            }
            let entry = match checked {
                Ok(Some(entry)) => entry,
                Ok(None) => break None,
                // Durable bytes are never truncated, so continue with the next valid batch.
                Err(error) if next_offset < self.options.recovery_point => {
                    let location = CorruptLocation::from_walk_error(&path, &error);
                    let at = location.position;
                    let to_log_error = LogError::io("read", &path);
                    match tail::next_valid(&*file, at, len, next_offset).map_err(to_log_error)? {
                        Some(next_valid) => {
                            let context = BatchContext { base, next, expected: next_offset };
                            self.quarantine_wrong_offset(
                                &batches,
                                &active.segment,
                                &location,
                                &context,
                                &next_valid,
                            )?;
                            next_offset = next_valid.base_offset;
                            batches.jump_to(next_valid.position);
                            active.keep_up_to(next_valid.position);
                        }
                        None if tail::is_prefill(&*file, at, len).map_err(LogError::io("read", &path))? => {
                            break Some(error);
                        }
                        None => {
                            if next.is_none() {
                                next_offset = self.options.recovery_point;
                            }
                            active.keep_up_to(to_segment_size(len));
                            self.report.corruptions.push(location);
                            break None;
                        }
                    }
                    self.report.corruptions.push(location);
                    continue;
                }
                Err(error) => break Some(error),
            };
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
            active.add(config, &entry);
            next_offset = entry.next_offset();
        };
        active.segment.grow_to(active.size, active.max_timestamp());
        Ok(SegmentScan { active, next_offset, error: scan_error, len, has_indexes: index_files_match })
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
    ) -> Result<(), String> {
        let BatchContext { base, expected, .. } = *context;
        if entry.base_offset < expected || entry.last_offset < entry.base_offset {
            return Err(format!(
                "expected a base offset of at least {expected}, but found offset {}",
                entry.base_offset
            ));
        }
        if entry.last_offset.0 - base.0 > i64::from(i32::MAX) {
            return Err(format!(
                "offset {} is out of range for the segment with base offset {base}",
                entry.last_offset
            ));
        }
        if !must_check {
            return Ok(());
        }
        // The recovery point is on a batch boundary, unless compaction has since moved past it.
        let point = self.options.recovery_point;
        let is_compacted = self.options.config.is_compacted;
        if !is_compacted && entry.position > 0 && expected < point && point <= entry.base_offset {
            return Err(format!("expected base offset {expected}, but found offset {}", entry.base_offset));
        }
        if let Some(next) =
            self.overlapping_successor(walk, entry, context).map_err(|error| error.to_string())?
        {
            return Err(format!(
                "batch ends at offset {}, but the next batch starts at offset {next}",
                entry.last_offset
            ));
        }
        let is_past_recovery_point = entry.base_offset >= self.options.recovery_point;
        if is_past_recovery_point && !may_skip && entry.header.is_some() && entry.base_offset != expected {
            return Err(format!("expected base offset {expected}, but found offset {}", entry.base_offset));
        }
        if self.has_epochs
            && is_past_recovery_point
            && let Some(header) = entry.header
            && let Some(checkpoint_epoch) = self.epochs.epoch_for_offset(entry.base_offset)
            && checkpoint_epoch != header.leader_epoch
        {
            return Err(format!(
                "batch has leader epoch {}, but the checkpoint has {checkpoint_epoch}",
                header.leader_epoch
            ));
        }
        let is_intact = walk.is_intact(entry).map_err(|error| error.to_string())?;
        if is_intact { Ok(()) } else { Err("a wrong CRC".to_owned()) }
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

    /// Truncates a segment at its first invalid byte. Returns `true` if the tail was only prefilled space.
    ///
    /// `has_later_data` means that later segments contain data. The tail then cannot be a torn write, because
    /// nothing follows a torn write.
    fn truncate_invalid_tail(
        &mut self,
        scan: &SegmentScan,
        error: &WalkError,
        has_later_data: bool,
    ) -> Result<bool, LogError> {
        let OpenLogOptions { disk, dir, .. } = self.options;
        let file = scan.active.segment.file();
        let handle = file.get().map_err(LogError::io("open", file.path()))?;
        let position = u64::from(scan.active.size);
        let reason = match error {
            WalkError::Invalid { reason, .. } => reason.clone(),
            WalkError::Torn { .. } | WalkError::Io { .. } => "incomplete batch".to_owned(),
        };
        let tail = tail::examine(&*handle, position, scan.len, scan.next_offset)
            .map_err(LogError::io("read", file.path()))?;
        let base = scan.active.shape.base_offset;
        let tail = match tail {
            tail::Kind::Zeros => Tail::Zeros,
            tail::Kind::NothingValid if !self.options.was_clean && !has_later_data => Tail::Torn(reason),
            // A clean shutdown leaves no torn writes.
            tail::Kind::NothingValid | tail::Kind::ValidBatchFollows => {
                let saved_path = files::saved_tail_path(&**disk, dir, base, position)?;
                if let Err(error) = tail::copy(&**disk, &*handle, position, scan.len, &saved_path) {
                    // A partial copy is useless, and each retry would leave another one.
                    let _ = disk.remove_file(&saved_path);
                    return Err(LogError::io("save the corrupt tail to", &saved_path)(error));
                }
                disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;
                Tail::Corrupt { reason, saved_path }
            }
        };
        handle.set_len(position).map_err(LogError::io("truncate", file.path()))?;
        let was_prefill = tail == Tail::Zeros;
        self.report.truncations.push(Truncation {
            path: file.path().to_owned(),
            position,
            removed_bytes: scan.len - position,
            tail,
        });
        Ok(was_prefill)
    }

    /// Durably writes the indexes of a closed segment, because they will not be rebuilt later.
    fn finish(&self, active: &mut ActiveSegment) -> Result<(), LogError> {
        let OpenLogOptions { disk, dir, .. } = self.options;
        active.finish(&**disk, dir).map_err(LogError::io("write the indexes in", dir))?;
        files::sync_indexes(&**disk, dir, active.shape.base_offset)
    }

    fn rebuild_missing_index(
        &mut self,
        base: Offset,
        size: u32,
        next: Option<Offset>,
    ) -> Result<(), LogError> {
        let OpenLogOptions { disk, dir, .. } = self.options;
        let path = files::segment_file(dir, base, INDEX);
        let exists = |suffix| {
            let path = files::segment_file(dir, base, suffix);
            disk.exists(&path).map_err(LogError::io("stat", &path))
        };
        if size == 0 || (exists(INDEX)? && exists(TIME_INDEX)?) {
            return Ok(());
        }
        remove_if_exists(&**disk, &path)?;
        remove_if_exists(&**disk, &files::segment_file(dir, base, TIME_INDEX))?;
        let mut scan = self.scan_segment(base, false, next, base)?;
        if let Some(error) = scan.error {
            // Without an index, every lookup starts at the beginning of the segment, which is slow but
            // correct.
            let location = CorruptLocation::from_walk_error(scan.active.segment.file().path(), &error);
            self.report.corruptions.push(location);
            return Ok(());
        }
        self.finish(&mut scan.active)?;
        self.report.rebuilt_indexes.push(path);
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

/// Removes a segment from the log, but saves its batches under a different file name.
pub(crate) fn set_segment_aside(
    options: &OpenLogOptions,
    base: Offset,
    reason: String,
    report: &mut RecoveryReport,
) -> Result<(), LogError> {
    let OpenLogOptions { disk, dir, .. } = options;
    let path = files::segment_file(dir, base, LOG);
    let saved_path = files::saved_tail_path(&**disk, dir, base, 0)?;
    let removed_bytes = disk.metadata(&path).map_err(LogError::io("stat", &path))?.len_bytes;
    disk.rename(&path, &saved_path).map_err(LogError::io("rename", &path))?;
    for suffix in [INDEX, TIME_INDEX, TXN_INDEX] {
        remove_if_exists(&**disk, &files::segment_file(dir, base, suffix))?;
    }
    if removed_bytes > 0 {
        let tail = Tail::Corrupt { reason, saved_path };
        report.truncations.push(Truncation { path, position: 0, removed_bytes, tail });
    } else {
        remove_if_exists(&**disk, &saved_path)?;
    }
    Ok(())
}

/// Creates a `Segment` for a file below the recovery point without reading it.
fn closed_segment(disk: &Arc<dyn Disk>, dir: &Path, base: Offset, size: u32) -> Arc<Segment> {
    let file = SegmentFile::new(Arc::clone(disk), files::segment_file(dir, base, LOG));
    Arc::new(Segment::closed(disk, dir, Arc::new(file), base, size))
}

fn flush(segment: &Segment) -> Result<(), LogError> {
    let file = segment.file();
    file.get().and_then(|open| open.sync_data()).map_err(LogError::io("flush", file.path()))
}

fn entry_at(file: &dyn ReadAt, position: u32, len: u64) -> Option<Entry> {
    let mut buffer = [0; 64];
    Walk::new(file, u64::from(position), len, &mut buffer).next().ok().flatten()
}

/// Converts a file length to a segment size. The 4 GiB limit was checked when the segments were listed.
fn to_segment_size(len: u64) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
