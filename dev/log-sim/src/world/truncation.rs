//! Steps that remove the log's head, its end or all of it.

use klamm_log::{Removal, RetentionLimits};
use klamm_protocol::ids::{LeaderEpoch, Offset};

use super::{Simulation, StepResult, TIMESTAMP_MAX, error_text};
use crate::model::Contents;

impl Simulation {
    pub(super) fn advance_start(&mut self, fraction: u8) -> StepResult {
        let offsets = self.log().view().limits();
        let span = offsets.high_watermark.offset.0 - offsets.log_start.0;
        let to = offsets.log_start.0 + span * i64::from(fraction) / 255;
        self.model.live.log_start = to;
        self.max_requested_log_start = to.max(self.max_requested_log_start);
        let removal = self.log().advance_log_start(Offset(to)).map_err(error_text)?;
        // Either checkpoint first, as retention does, or proceed without waiting for the checkpoint.
        let is_start_durable = fraction.is_multiple_of(2);
        if is_start_durable {
            self.checkpoint()?;
        }
        if fraction % 8 == 7 { Ok(()) } else { self.remove(removal, is_start_durable) }
    }

    /// Applies retention by size if `fraction` is even, and by age if it is odd.
    pub(super) fn retain(&mut self, fraction: u8) -> StepResult {
        let scale = |total: u64| total * u64::from(fraction) / 255;
        let limits = if fraction.is_multiple_of(2) {
            RetentionLimits { bytes_max: Some(scale(self.log().size_bytes())), age_ms_max: None }
        } else {
            let age_ms = self.now.0 - scale(TIMESTAMP_MAX) as i64;
            RetentionLimits { bytes_max: None, age_ms_max: Some(age_ms) }
        };
        let view = self.log().view();
        let now = self.now;
        let truncation = view.decide_retention(&limits, now).map_err(error_text)?;
        let removal = self.log().truncate_head(&truncation, now).map_err(error_text)?;
        let log_start = view.limits().log_start.0;
        self.model.live.log_start = log_start;
        self.max_requested_log_start = log_start.max(self.max_requested_log_start);
        self.checkpoint()?;
        self.remove(removal, true)
    }

    fn remove(&mut self, removal: Removal, is_start_durable: bool) -> StepResult {
        let removed = removal.mark_deleted(is_start_durable).and_then(|()| removal.unlink());
        // A disk failure here takes the directory offline.
        if removed.is_err() {
            self.log = None;
        }
        removed.map_err(error_text)
    }

    pub(super) fn truncate(&mut self, fraction: u8) -> StepResult {
        let live = &self.model.live;
        let to = live.log_start + (live.end - live.log_start) * i64::from(fraction) / 255;

        // Truncating into the batch that contains the log start offset would remove readable records that the
        // follower's leader still has.
        let is_inside =
            live.batches.iter().any(|batch| batch.base() < live.log_start && batch.next_offset() > to);
        // Compacted data is below the high watermark, and the log is never truncated below that.
        let is_below = to <= live.log_start
            || to <= self.model.cleaned_to
            || end_after_truncation(live, to) < self.model.cleaned_watermark;
        if is_below || to == live.end || is_inside {
            return Ok(());
        }

        self.clear_journal()?;
        // Lower the recovery point, because new, unflushed data will be written after the truncation point.
        let before = self.model.live.clone();
        let point = self.log().recovery_point().0.min(end_after_truncation(&before, to));
        self.write_recovery_point(point)?;

        self.model.truncate(to);
        let now = self.now;
        if let Err(error) = self.log().truncate_to(Offset(to), now) {
            if self.log().view().limits().end.offset.0 == before.end {
                // The truncation failed before it changed anything.
                self.model.live = before;
            } else {
                self.is_torn = true;
            }
            return Err(error.to_string());
        }
        self.next_epoch()
    }

    pub(super) fn reset(&mut self) -> StepResult {
        self.clear_journal()?;
        let offset = self.model.live.end + 3;
        self.write_recovery_point(0)?;

        let now = self.now;
        let result = self.log().truncate_fully_and_start_at(Offset(offset), now);
        // A failure that leaves the log usable must not have changed it.
        if result.is_ok() || self.log().is_poisoned() {
            self.model.reset(offset);
            self.is_torn = result.is_err();
        }
        result.map_err(error_text)?;
        self.next_epoch()
    }

    fn next_epoch(&mut self) -> StepResult {
        self.epoch += 1;
        let epoch = LeaderEpoch(self.epoch);
        self.log().assign_leader_epoch(epoch).map_err(error_text)
    }
}

/// Returns the log end offset after a truncation to `to`.
fn end_after_truncation(live: &Contents, to: i64) -> i64 {
    let mut after = live.clone();
    after.truncate(to);
    after.end
}
