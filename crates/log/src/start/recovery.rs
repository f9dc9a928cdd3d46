//! Log recovery: determines which bytes of a log are valid and truncates the rest.
//!
//! After a clean shutdown, only the headers of the last segment are read, starting at its last index entry.
//! Otherwise, every segment from the recovery point onwards is verified: its structure, that offsets
//! increase, that leader epochs match the checkpoint, and the CRCs. Closed segments below the recovery point
//! are not opened.
//!
//! A truncated remnant is classified by [`crate::remnant`]. Zeros and torn writes are discarded, while a remnant with
//! valid batches after an invalid one is saved to a separate file. Index files are trusted up to the recovery
//! point if a batch header confirms their last entry, and are rebuilt after that point.
//!
//! Data after the recovery point is first written again (see [`super::renew`]). During the scan, batches that
//! the segments have lost are restored from the commit journal (see [`crate::journal`]).
//!
//! **Invariants:** no complete batch below the recovery point is truncated. Corruption there is skipped and reported,
//! and reading it returns an error (see [`crate::read`]). The CRC does not cover the base offset, but a wrong
//! base offset is still attributed to its own batch and not to the valid batch after it (see
//! `log/tests/wrong_offsets.rs`). Data that was set aside is never removed (see `log/tests/quarantine.rs` and
//! `dev/log-sim/tests/every_step.rs`).

mod scan;

use std::path::Path;
use std::sync::Arc;

use klamm_protocol::ids::Offset;

use super::contract::{CorruptLocation, OpenLogOptions, RecoveryReport, Remnant, Truncation};
use crate::active::ActiveSegment;
use crate::disk::{DIRECT_ALIGN_BYTES, Disk};
use crate::error::LogError;
use crate::files::{
    self, INDEX, LEADER_EPOCH_CHECKPOINT, LOG, TIME_INDEX, TXN_INDEX, remove_if_exists, remove_segment,
};
use crate::leader_epochs::LeaderEpochs;
use crate::limits::LogPosition;
use crate::remnant;
use crate::segment::{Segment, SegmentFile, WalkError};
use scan::{ScanDepth, SegmentScan};

pub(crate) struct Recovery<'a> {
    options: &'a OpenLogOptions,
    epochs: &'a mut LeaderEpochs,
    /// Whether a leader epoch checkpoint existed. Epochs are compared only if it did.
    has_epochs: bool,
    /// Whether that checkpoint may have lost its last entries.
    pub is_checkpoint_torn: bool,
    /// Whether zeros at the end of a segment may be prefilled space. Otherwise they are damaged batches.
    pub may_be_prefilled: bool,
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

impl<'a> Recovery<'a> {
    pub(crate) fn new(
        options: &'a OpenLogOptions,
        epochs: &'a mut LeaderEpochs,
        report: &'a mut RecoveryReport,
    ) -> Self {
        let has_epochs = epochs.latest().is_some();
        Self {
            options,
            epochs,
            has_epochs,
            is_checkpoint_torn: false,
            may_be_prefilled: true,
            epoch_agreement: 0,
            report,
        }
    }

    /// Recovers the segments with these base offsets and sizes, which are in ascending order.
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

        // An empty segment results from a failed roll, from compaction or from lost data. Its listed size tells which.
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

        let (segments, mut last_scan) = self.recover_segments(&bases, first_checked)?;
        self.report_lost_records(&last_scan);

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

        self.make_durable(&segments, &mut last_scan, first_checked)?;

        let end = LogPosition {
            offset: last_scan.next_offset,
            segment_base: last_scan.active.shape.base_offset,
            position: last_scan.active.size,
        };
        Ok(Recovered { segments, active: last_scan.active, end, below_log_start })
    }

    /// Scans the segments from `first_checked` on, until the log ends or breaks off. Returns the closed segments, and
    /// the scan of the one that becomes active.
    fn recover_segments(
        &mut self,
        bases: &[(Offset, u32)],
        first_checked: Offset,
    ) -> Result<(Vec<Arc<Segment>>, SegmentScan), LogError> {
        let OpenLogOptions { disk, dir, .. } = self.options;
        let mut segments = Vec::new();
        let (mut expected, _) = bases[0];

        for (index, (base, size)) in bases.iter().copied().enumerate() {
            let later = &bases[index + 1..];
            let next = later.first().map(|(next, _)| *next);
            if base < first_checked {
                self.rebuild_missing_index(base, size, next)?;
                segments.push(closed_segment(disk, dir, base, size));
                expected = base;
                continue;
            }

            let mut scan = self.scan_as_needed(base, next, expected)?;
            expected = scan.next_offset;

            let is_continued = next.map_or(Ok(false), |next| self.continues(scan.next_offset, next))?;
            let mut is_torn = false;
            if let Some(error) = scan.error.take() {
                let has_later_data = later.iter().any(|(_, size)| *size > 0);
                let was_prefill = self.truncate_invalid_remnant(&scan, &error, has_later_data)?;
                // A roll trims the prefilled space, but the next segment can become durable before the trim
                // does.
                is_torn = !(was_prefill && is_continued);
            }

            if is_torn || !is_continued && next.is_none_or(|next| self.is_gap(scan.next_offset, next)) {
                for (later, _) in later {
                    let reason = "segment is not contiguous with the previous segment".to_owned();
                    set_segment_aside(self.options, *later, reason, self.report)?;
                }
                return Ok((segments, scan));
            }

            self.finish(&mut scan.active)?;
            segments.push(Arc::new(scan.active.segment.to_closed(disk, dir)));
        }
        unreachable!("the last segment is always scanned")
    }

    /// Scans a segment as deeply as the kind of shutdown requires.
    fn scan_as_needed(
        &mut self,
        base: Offset,
        next: Option<Offset>,
        expected: Offset,
    ) -> Result<SegmentScan, LogError> {
        if !self.options.was_clean {
            return self.scan_segment(base, ScanDepth::Verify, next, expected);
        }

        let scan = self.scan_segment(base, ScanDepth::Headers, next, expected)?;
        let point = self.options.recovery_point;
        let ends_at_recovery_point = point.0 == 0 || scan.next_offset == point;
        if next.is_none() && (scan.error.is_some() || !ends_at_recovery_point) {
            // The clean shutdown file was wrong, so verify the entire segment.
            return self.scan_segment(base, ScanDepth::Verify, next, expected);
        }
        Ok(scan)
    }

    /// Returns whether the segment at `next` fails to continue the one that ends at `end`.
    ///
    /// Segments are written back in any order. One may have lost its end, or the next one may have lost its
    /// directory entry, while later ones survived. A failed roll may also have left its file while the previous
    /// segment kept growing.
    fn is_gap(&self, end: Offset, next: Offset) -> bool {
        let point = self.options.recovery_point;
        let overlaps = next < end && next >= point;
        let skips_offsets = !self.options.config.is_compacted && next != end && next > point;
        overlaps || skips_offsets
    }

    /// Reports a log that ends below the offset up to which it had been flushed.
    fn report_lost_records(&mut self, last_scan: &SegmentScan) {
        let point = self.options.recovery_point;
        if last_scan.next_offset < point && last_scan.next_offset > self.options.log_start {
            let path = last_scan.active.segment.file().path().to_owned();
            let position = u64::from(last_scan.active.size);
            let reason = format!(
                "the log ends at {}, but it had been flushed up to offset {point}",
                last_scan.next_offset
            );
            self.report.corruptions.push(CorruptLocation { path, position, reason });
        }
    }

    /// Flushes the rebuilt indexes, and the segments that may exist only in the page cache.
    fn make_durable(
        &self,
        segments: &[Arc<Segment>],
        last_scan: &mut SegmentScan,
        first_checked: Offset,
    ) -> Result<(), LogError> {
        let OpenLogOptions { disk, dir, .. } = self.options;
        if !last_scan.has_indexes && !self.options.was_clean {
            last_scan
                .active
                .write_indexes(&**disk, dir)
                .map_err(LogError::io("write the indexes in", dir))?;
            // The indexes must be durable, or the next startup could find and trust the stale ones.
            files::sync_indexes(&**disk, dir, last_scan.active.shape.base_offset)?;
        }

        // If nothing is after the recovery point, everything is already durable.
        let needs_flush = last_scan.next_offset != self.options.recovery_point && !self.options.was_clean
            || segments.last().is_some_and(|segment| segment.base_offset() >= first_checked)
            || !self.report.truncations.is_empty();
        if needs_flush {
            // Data that was only in the page cache must be durable before it can be read.
            for segment in segments.iter().filter(|segment| segment.base_offset() >= first_checked) {
                flush(segment)?;
            }
            flush(&last_scan.active.segment)?;
            disk.sync_dir(dir).map_err(LogError::io("sync", last_scan.active.segment.file().path()))?;
        }
        Ok(())
    }

    /// Truncates a segment at its first invalid byte. Returns `true` if the remnant was only prefilled space.
    ///
    /// `has_later_data` means that later segments contain data. The remnant then cannot be a torn write, because
    /// nothing follows a torn write.
    fn truncate_invalid_remnant(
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

        // A kill ends a write with a whole page. Batches within the incomplete one are only the contents of its records.
        let remnant = if matches!(error, WalkError::Torn { .. })
            && scan.len.is_multiple_of(DIRECT_ALIGN_BYTES as u64)
        {
            remnant::Kind::NothingValid
        } else {
            remnant::examine(&*handle, position, scan.len, scan.next_offset)
                .map_err(LogError::io("read", file.path()))?
        };
        let base = scan.active.shape.base_offset;
        let remnant = match remnant {
            remnant::Kind::Zeros => Remnant::Zeros,
            remnant::Kind::NothingValid
                if !self.options.was_clean
                    && !has_later_data
                    && scan.next_offset >= self.options.recovery_point =>
            {
                Remnant::Torn(reason)
            }
            // A clean shutdown leaves no torn writes.
            remnant::Kind::NothingValid | remnant::Kind::ValidBatchFollows => {
                let saved_path = files::saved_remnant_path(&**disk, dir, base, position)?;
                if let Err(error) = remnant::copy(&**disk, &*handle, position, scan.len, &saved_path) {
                    // A partial copy is useless, and each retry would leave another one.
                    let _ = disk.remove_file(&saved_path);
                    return Err(LogError::io("save the corrupt remnant to", &saved_path)(error));
                }
                disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;
                Remnant::Corrupt { reason, saved_path }
            }
        };

        handle.set_len(position).map_err(LogError::io("truncate", file.path()))?;
        let was_prefill = remnant == Remnant::Zeros;
        self.report.truncations.push(Truncation {
            path: file.path().to_owned(),
            position,
            removed_bytes: scan.len - position,
            remnant,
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
        let mut scan = self.scan_segment(base, ScanDepth::Headers, next, base)?;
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
    let saved_path = files::saved_remnant_path(&**disk, dir, base, 0)?;
    let removed_bytes = disk.metadata(&path).map_err(LogError::io("stat", &path))?.len_bytes;
    disk.rename(&path, &saved_path).map_err(LogError::io("rename", &path))?;
    for suffix in [INDEX, TIME_INDEX, TXN_INDEX] {
        remove_if_exists(&**disk, &files::segment_file(dir, base, suffix))?;
    }

    if removed_bytes > 0 {
        let remnant = Remnant::Corrupt { reason, saved_path };
        report.truncations.push(Truncation { path, position: 0, removed_bytes, remnant });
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
