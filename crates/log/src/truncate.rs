//! Truncates a log at its end (when a follower has diverged) or at its head (for retention and
//! `DeleteRecords`).
//!
//! The limits move before segments leave the view, and segments leave the view before their files change.
//! When the head is removed, only the view changes here, and a [`Removal`] deletes the files.
//!
//! Truncating the end shortens files in place and increments the view's generation. Only bytes above the
//! high watermark may be removed this way, because they have never been sent to a client.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use klamm_protocol::ids::{Offset, TopicId};
use klamm_protocol::time::WallMs;

use crate::active::ActiveSegment;
use crate::error::{LogError, ReadError};
use crate::files::{self, LOG, remove_if_exists, remove_segment};
use crate::journal::JournaledBatches;
use crate::leader_epochs::LeaderEpochs;
use crate::limits::{LogLimits, LogPosition};
use crate::log::Log;
use crate::producer::{list_snapshots, snapshot_path};
use crate::read::Segments;
use crate::remnant;
use crate::removal::Removal;
use crate::retention::HeadTruncation;
use crate::segment::Segment;
use crate::start::{OpenLogOptions, Recovered, Recovery, RecoveryReport, rebuild_producers};

/// The minimum size at which `DeleteRecords` also deletes the active segment. Kafka Streams deletes the
/// records that it has read every 30 seconds, and rolling a new segment each time would cost more than
/// keeping a few records.
const DELETED_ACTIVE_BYTES_MIN: u32 = 1 << 20;

/// What a truncation of the end leaves.
enum Cut {
    /// An empty log at this offset.
    RestartAt(Offset),
    /// The batches before this position.
    EndAt(LogPosition),
}

/// Returns the new log end when `offset` falls into a gap left by compaction. `next` is the position of the
/// first batch after the gap. If that batch's segment also starts after `offset`, the previous segment
/// becomes the last one.
fn end_in_gap(segments: &[Arc<Segment>], offset: Offset, next: LogPosition) -> LogPosition {
    let mut before = segments.iter().rev().filter(|segment| segment.base_offset() <= offset);
    match before.next().filter(|_| next.segment_base > offset) {
        Some(last) => LogPosition { offset, segment_base: last.base_offset(), position: last.size_bytes() },
        None => LogPosition { offset, ..next },
    }
}

impl Log {
    /// Truncates the log so that it ends at `offset`, or at the start of the batch that contains `offset`.
    ///
    /// If that batch starts below the log start offset, all data is deleted and the log restarts at the log start offset.
    /// If `offset` is before the first segment, all data is deleted and the log restarts at `offset`. If it
    /// is at or past the log end offset, only leader epochs that start at the log end are removed: they
    /// contain no records, and the leader would not recognise them.
    pub fn truncate_to(&mut self, offset: Offset, now: WallMs) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        let (limits, segments) = self.view.load();
        if offset >= limits.end.offset {
            if self.epochs.truncate_from_end(limits.end.offset) {
                self.version += 1;
                self.store_epochs()?;
            }
            return Ok(());
        }

        let end = match self.cut_for(offset)? {
            Cut::RestartAt(start) => return self.truncate_fully_and_start_at(start, now),
            Cut::EndAt(end) => end,
        };
        self.pending_removals.rename_all()?;
        self.write_chains()?;
        self.write_indexes()?;
        if end.segment_base < limits.end.segment_base {
            self.unlist_segments(end.segment_base..Offset(i64::MAX))?;
        }

        self.lower_limits(end, limits.log_start);
        self.view
            .publish_holes(self.view.holes().into_iter().filter(|hole| hole.end <= end.offset).collect());
        let result = self.truncate_end(&segments, end, now);
        result.inspect_err(|error| self.interrupt(error))
    }

    /// Returns the log end offset that [`Log::truncate_to`] would leave for the same `offset`.
    pub fn end_after_truncation(&self, offset: Offset) -> Result<Offset, LogError> {
        let limits = self.view.limits();
        if offset >= limits.end.offset {
            return Ok(limits.end.offset);
        }

        Ok(match self.cut_for(offset)? {
            Cut::RestartAt(start) => start,
            Cut::EndAt(end) => end.offset,
        })
    }

    /// Decides what a truncation to `offset`, which is below the log end offset, leaves of the log.
    fn cut_for(&self, offset: Offset) -> Result<Cut, LogError> {
        let offset = self.before_hole(offset);
        if let Some(start) = self.restart_offset(offset) {
            return Ok(Cut::RestartAt(start));
        }

        let batch = self.batch_to_cut(offset).map_err(|error| error.into_log_error(&self.dir))?;
        let (limits, segments) = self.view.load();
        Ok(if batch.offset < limits.log_start {
            // `DeleteRecords` can put the log start offset inside a batch.
            Cut::RestartAt(limits.log_start)
        } else if batch.offset > offset {
            Cut::EndAt(end_in_gap(&segments, offset, batch))
        } else {
            Cut::EndAt(batch)
        })
    }

    /// Returns the position of the first batch that a truncation to `offset` removes.
    fn batch_to_cut(&self, offset: Offset) -> Result<LogPosition, ReadError> {
        let found = self.view.position_of(offset)?;
        let follows_gap =
            self.view.position_of(Offset(found.offset.0 - 1)).is_ok_and(|before| before == found);
        if found.offset == offset && !follows_gap {
            return Ok(found);
        }

        // The CRC does not cover a base offset, so a gap or an overlap may mean that this batch's offset is corrupt.
        let segments = self.view.segments();
        let file = segments[segments.floor(found.segment_base)].file();
        let header = found.position..found.position + 1;
        self.view.verify_and_quarantine(file, found.segment_base, &header, None, &mut Vec::new())?;
        self.view.position_of(offset)
    }

    /// Saves the batches from `offset` on as segments in the directory `to`. Whole segments are moved, so the caller must then
    /// truncate the log to `offset`, or [interrupt](Log::interrupt) it.
    pub fn move_end(&mut self, offset: Offset, to: &Path) -> Result<(), LogError> {
        self.flush()?;
        let first = self.view.position_of(offset.max(self.view.local_start()));
        let first = first.map_err(|error| error.into_log_error(&self.dir))?;
        let (limits, segments) = self.view.load();
        let index = segments.floor(first.segment_base);

        let path = files::segment_file(to, first.offset, LOG);
        let size_bytes = segments[index].limit_for(limits.end);
        let needed_bytes = u64::from(size_bytes - first.position);
        if self.disk.available_bytes(to).is_ok_and(|free| free < needed_bytes) {
            // Each attempt would fill the disk for the other partitions.
            return Err(LogError::NoSpaceForEnd { path: self.dir.clone(), needed_bytes });
        }
        let copy = || {
            remnant::copy(
                &*self.disk,
                &*segments[index].file().get()?,
                first.position.into(),
                size_bytes.into(),
                &path,
            )?;
            self.disk.sync_dir(to)
        };
        copy().map_err(LogError::io("write", &path))?;

        // The newest segment goes first, so that a crash leaves no gap.
        let moved = segments[index + 1..].iter().rev().try_for_each(|segment| {
            self.disk.rename(segment.file().path(), &files::segment_file(to, segment.base_offset(), LOG))?;
            self.disk.sync_dir(to)
        });
        moved.map_err(LogError::io("move segments to", to)).inspect_err(|error| self.interrupt(error))
    }

    /// Lowers `offset` until no hole lies directly before it. A log that ended there would never copy the lost records,
    /// and one that started there would delete them before they have expired.
    fn before_hole(&self, offset: Offset) -> Offset {
        let lower = |offset: Offset, hole: &Range<Offset>| {
            if offset <= hole.end { offset.min(hole.start) } else { offset }
        };
        self.view.holes().iter().rfold(offset, lower)
    }

    /// Returns where the log restarts if a truncation to `offset` deletes all of it.
    fn restart_offset(&self, offset: Offset) -> Option<Offset> {
        let (limits, segments) = self.view.load();
        let first_base = segments[0].base_offset();
        if self.config.is_tiered && offset > limits.log_start {
            // Restarting at `offset` would move the log start offset past records in remote storage.
            return (offset < first_base).then_some(limits.log_start);
        }
        (offset < limits.log_start || offset <= first_base).then_some(offset)
    }

    /// Deletes all data. The next batch is appended at `offset`.
    pub fn truncate_fully_and_start_at(&mut self, offset: Offset, now: WallMs) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        self.write_chains()?;
        self.pending_removals.rename_all()?;
        let segments = self.view.segments();
        if segments.active().base_offset() > offset || segments.len() > 1 {
            self.unlist_segments(Offset(0)..Offset(i64::MAX))?;
        }
        let result = self.reset(&segments, offset, now);
        result.inspect_err(|error| self.interrupt(error))
    }

    /// Advances the log start offset to `offset`, which must not exceed the high watermark, and removes the
    /// segments that lie entirely below it from the view. An offset below the current log start offset does
    /// not move it.
    ///
    /// The new log start offset is durable once it is in the log directory's checkpoint. Write the checkpoint
    /// before calling [`Removal::mark_deleted`], or tell that method that the offset is not durable.
    pub fn advance_log_start(&mut self, offset: Offset) -> Result<Removal, LogError> {
        self.check_not_poisoned()?;
        let limits = self.view.limits();
        if offset > limits.high_watermark.offset {
            return Err(LogError::OffsetOutOfRange {
                path: self.dir.clone(),
                offset,
                low: limits.log_start,
                high: limits.high_watermark.offset,
            });
        }
        self.raise_log_start(offset);
        Ok(self.release_below(self.view.limits().log_start))
    }

    /// Like [`Log::advance_log_start`], but for an explicit request to delete records. If all records are
    /// deleted, the active segment is deleted too, unless it is small.
    pub fn delete_records(&mut self, offset: Offset, now: WallMs) -> Result<Removal, LogError> {
        self.check_not_poisoned()?;
        let limits = self.view.limits();
        let deletes_all = offset == limits.end.offset && offset <= limits.high_watermark.offset;
        if deletes_all && self.active.size >= DELETED_ACTIVE_BYTES_MIN {
            self.roll(offset, now)?;
        }
        self.advance_log_start(offset)
    }

    /// Applies a retention decision to the extent that it is still valid. If the log has been truncated since
    /// the decision, it is left unchanged. If the active segment has grown since then, it is not rolled.
    pub fn truncate_head(&mut self, decision: &HeadTruncation, now: WallMs) -> Result<Removal, LogError> {
        self.check_not_poisoned()?;
        let limits = self.view.limits();
        if decision.generation != self.view.generation() {
            return self.advance_log_start(limits.log_start);
        }
        if decision.rolls_active && decision.log_start == limits.end.offset && self.active.size > 0 {
            self.roll(limits.end.offset, now)?;
        }
        self.advance_log_start(self.before_hole(decision.log_start.min(self.active.segment.base_offset())))
    }

    /// Records that the local offsets below `end` are in remote storage, unless the log has been truncated since it had this
    /// `generation`.
    pub fn set_copied_end(&mut self, end: Offset, generation: u64) {
        if self.config.is_tiered && generation == self.view.generation() {
            self.view.publish_copied_end(end);
        }
    }

    /// Removes the segments that end at or below `offset`, which were chosen when the log had this `generation`.
    ///
    /// The log start offset stays where it is if the log has been truncated since then,
    /// or if `offset` is above the last stable offset. An active segment that has grown since then is kept.
    ///
    /// A tiered log keeps its log start offset, and only removes segments that have a copy in remote storage.
    pub fn evict_below(&mut self, offset: Offset, generation: u64, now: WallMs) -> Result<Removal, LogError> {
        let limits = self.view.limits();
        if generation != limits.generation || offset > limits.last_stable.offset {
            return self.advance_log_start(limits.log_start);
        }
        if self.config.is_tiered {
            return Ok(self.release_below(offset.min(self.view.copied_end())));
        }
        if offset == limits.end.offset {
            self.roll_now(now)?;
        }
        let segments = self.view.segments();
        self.advance_log_start(segments[segments.floor(offset)].base_offset().min(offset))
    }

    /// Removes the segments that lie entirely below `offset` from the view.
    fn release_below(&mut self, offset: Offset) -> Removal {
        let segments = self.view.segments();
        let removed_count = segments.iter().skip(1).take_while(|next| next.base_offset() <= offset).count();
        let (removed, kept) = segments.split_at(removed_count);
        if !removed.is_empty() {
            self.view.record_released(removed);
            self.view.publish_segments(Segments::new(kept.to_vec()));
        }
        let bases = removed.iter().map(|segment| segment.base_offset()).collect();
        let size_bytes = removed.iter().map(|segment| u64::from(segment.size_bytes())).sum();
        let kept_snapshot =
            (!removed.is_empty() && !self.producers.is_empty()).then(|| kept[0].base_offset());
        let has_holes = !self.view.holes().is_empty();
        Removal::new(
            self.pending_removals.clone(),
            bases,
            kept_snapshot,
            size_bytes,
            self.view.is_tiered(),
            has_holes,
        )
    }

    fn lower_limits(&mut self, end: LogPosition, log_start: Offset) {
        self.version += 1;
        self.view.publish_copied_end(Offset(0));
        let lower = |limit: LogPosition| if limit.offset > end.offset { end } else { limit };
        self.view.advance(|current| {
            Some(LogLimits {
                log_start,
                end,
                flushed: lower(current.flushed),
                durable: lower(current.durable),
                high_watermark: lower(current.high_watermark),
                last_stable: end,
                generation: current.generation + 1,
            })
        });
    }

    fn truncate_end(
        &mut self,
        segments: &[Arc<Segment>],
        end: LogPosition,
        now: WallMs,
    ) -> Result<(), LogError> {
        let removed = segments.iter().rev().take_while(|segment| segment.base_offset() > end.segment_base);
        for segment in removed {
            remove_segment(&*self.disk, &self.dir, segment.base_offset())?;
        }
        // Make the deletions durable before shortening the preceding segment, so that a crash cannot leave a
        // gap.
        if segments.last().is_some_and(|last| last.base_offset() > end.segment_base) {
            self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;
        }

        let path = files::segment_file(&self.dir, end.segment_base, LOG);
        let kept = segments.iter().find(|segment| segment.base_offset() == end.segment_base);
        let kept = kept.ok_or_else(|| LogError::Corrupt {
            path: path.clone(),
            position: u64::from(end.position),
            reason: "the segment is not in the log".to_owned(),
        })?;
        let file = kept.file().get().map_err(LogError::io("open", &path))?;
        file.set_len(u64::from(end.position)).map_err(LogError::io("truncate", &path))?;
        // Flush here, because a later flush that finds no new data would skip this file, and truncated data
        // must not reappear after a crash.
        file.sync_data().map_err(LogError::io("flush", &path))?;

        let aborted = kept.transactions.entries().map_err(LogError::io("read the .txnindex of", &path))?;
        let listed = aborted.iter().filter(|entry| entry.last_offset < end.offset).copied().collect();
        kept.transactions.replace(listed).map_err(LogError::io("write the .txnindex of", &path))?;
        if self.epochs.truncate_from_end(end.offset) {
            self.store_truncated_epochs()?;
        }

        // Recovery rebuilds the active segment and its indexes from the shortened file.
        let bases = segments
            .iter()
            .take_while(|segment| segment.base_offset() <= end.segment_base)
            .map(|segment| (segment.base_offset(), segment.size_bytes()))
            .collect();
        let mut report = RecoveryReport::default();
        // Damage below the recovery point is kept for a repair, instead of being cut off with all that follows it.
        let options = OpenLogOptions { recovery_point: end.offset, ..self.open_options(now) };
        // The recovery gets a copy, because it discards epochs that damaged batches contradict.
        let mut epochs = self.epochs.clone();
        let mut recovery = Recovery::new(&options, &mut epochs, &mut report);
        recovery.may_be_prefilled = false;
        let Recovered { segments: mut list, active, end: recovered_end, .. } = recovery.run(bases)?;
        if recovered_end.position < end.position {
            let reason = "the batches before the new end of the log are out of order".to_owned();
            return Err(LogError::Corrupt { path, position: recovered_end.position.into(), reason });
        }
        list.push(Arc::clone(&active.segment));
        self.active = active;
        // Otherwise, index entries for the truncated batches could be mistaken for entries of the batches
        // that replace them.
        self.write_indexes()?;

        self.view.publish_segments(Segments::new(list));
        self.spare_descriptor();
        self.rebuild_producers(&self.open_options(now))?;

        // The quarantined ranges are restored last. The replay would skip them, and miss a transaction marker in one.
        let reopened = self.view.segments();
        for old in segments.iter().filter(|old| old.base_offset() <= end.segment_base) {
            let new = &reopened[reopened.floor(old.base_offset())];
            if new.base_offset() == old.base_offset() {
                new.file().inherit_damage(old.file(), new.size_bytes());
            }
        }
        Ok(())
    }

    fn reset(&mut self, segments: &[Arc<Segment>], start: Offset, now: WallMs) -> Result<(), LogError> {
        if self.config.is_tiered {
            // After a crash, missing segments at the head would be taken for segments in remote storage.
            for segment in segments.iter().rev() {
                remove_segment(&*self.disk, &self.dir, segment.base_offset())?;
                self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;
            }
        }
        // All producer snapshots describe deleted data, including those below the new start offset.
        for offset in list_snapshots(&*self.disk, &self.dir).map_err(LogError::io("list", &self.dir))? {
            remove_if_exists(&*self.disk, &snapshot_path(&self.dir, offset))?;
        }
        for segment in segments {
            remove_segment(&*self.disk, &self.dir, segment.base_offset())?;
        }
        self.start_empty(start, start, now)?;
        self.epochs = LeaderEpochs::default();
        self.store_truncated_epochs()?;
        self.rebuild_producers(&self.open_options(now))
    }

    /// Stores the epochs after their batches have been removed. If the disk is full, the next append stores them instead.
    /// Until then the files are as a crash at this point would leave them.
    fn store_truncated_epochs(&mut self) -> Result<(), LogError> {
        self.has_stale_checkpoint = true;
        self.view.publish_epochs(self.epochs.clone());
        self.store_epochs().or_else(|error| if error.is_disk_failure() { Err(error) } else { Ok(()) })
    }

    /// Replaces the segments in the view with an empty one at `base`.
    pub(crate) fn start_empty(
        &mut self,
        log_start: Offset,
        base: Offset,
        now: WallMs,
    ) -> Result<(), LogError> {
        let end = LogPosition { offset: base, segment_base: base, position: 0 };
        self.view.publish_copied_end(Offset(0));
        let active = ActiveSegment::create(&self.disk, &self.dir, end.offset, now)?;
        self.view.record_dir_change();
        self.version += 1;
        self.view.advance(|current| Some(LogLimits { generation: current.generation + 1, ..*current }));
        self.view.publish_segments(Segments::new(vec![Arc::clone(&active.segment)]));
        self.active = active;
        self.spare_descriptor();
        self.view.publish_unstable(Vec::new());
        self.view.publish_holes(Vec::new());
        self.view.advance(|current| {
            Some(LogLimits {
                log_start,
                end,
                flushed: end,
                durable: end,
                high_watermark: end,
                last_stable: end,
                generation: current.generation + 1,
            })
        });
        Ok(())
    }

    /// Closes the active file, which has nothing to flush, if too many are open. A node can truncate all its logs at once.
    fn spare_descriptor(&self) {
        if self.disk.has_many_open_files() {
            self.active.segment.file().close();
        }
    }

    /// Rebuilds the producer state. Snapshots past the log end offset describe truncated data, so they are
    /// deleted first.
    pub(crate) fn rebuild_producers(&mut self, options: &OpenLogOptions) -> Result<(), LogError> {
        let end = self.view.limits().end.offset;
        let offsets = list_snapshots(&*self.disk, &self.dir).map_err(LogError::io("list", &self.dir))?;
        for offset in offsets.into_iter().filter(|offset| *offset > end) {
            remove_if_exists(&*self.disk, &snapshot_path(&self.dir, offset))?;
        }
        let rebuilt = rebuild_producers(options, &self.view, &mut RecoveryReport::default())?;
        self.producers = rebuilt.state;
        self.verifications.clear();
        self.last_snapshot = rebuilt.last_snapshot;
        self.publish_unstable();
        self.view.advance(|current| Some(*current));
        Ok(())
    }

    pub(crate) fn open_options(&self, now: WallMs) -> OpenLogOptions {
        OpenLogOptions {
            disk: Arc::clone(&self.disk),
            dir: self.dir.clone(),
            topic_id: TopicId::default(),
            config: self.config.clone(),
            recovery_point: Offset(0),
            log_start: self.view.limits().log_start,
            high_watermark: None,
            was_clean: true,
            journaled_batches: JournaledBatches::default(),
            now,
        }
    }
}
