//! Keeps a partition's only replica from using offsets again after it has lost its last records.
//!
//! Consumers, groups and other systems remember positions beyond the shortened log, and would skip the new records below them.
//! The log therefore continues after every offset that it may have used, and the loss is reported. Nothing else has to forget a
//! position: a reader in the gap gets the next new record.

use klamm_log::{Log, LogError};
use klamm_protocol::ids::{DirectoryId, Offset};
use klamm_protocol::mirror_link::LinkState;
use klamm_protocol::time::WallMs;

use super::{Dir, LogDirs, PartitionSpec};

/// If the end of a lost log is unknown, it continues at the time since 1970 multiplied by this. That exceeds any earlier choice,
/// unless the partition has taken 100,000 records a second ever since. It stays below 2^48, which recovery expects, until 2059.
const OFFSETS_PER_MS: i64 = 100;
/// More records than a partition can take between two checkpoints.
const UNCHECKPOINTED_RECORDS_MAX: i64 = 1_000_000_000;

impl PartitionSpec {
    /// Returns false if another replica, remote storage or a mirror's source decides where the log continues.
    fn is_only_copy(&self) -> bool {
        let is_mirrored = self.config.link_state.is_some_and(|state| state != LinkState::Promoted);
        self.role.is_sole_replica() && !self.config.is_tiered && !is_mirrored
    }
}

impl LogDirs {
    /// Reports the loss of a partition's directory, before it is created again. Does nothing unless it is known to have existed.
    pub(super) fn report_missing_log(
        &self,
        dir: &Dir,
        spec: &PartitionSpec,
        flushed_end: Offset,
    ) -> Result<(), LogError> {
        let is_known = |id: DirectoryId| {
            [DirectoryId::UNASSIGNED, DirectoryId::MIGRATING].contains(&id) || self.online().contains(&id)
        };
        let has_lost_checkpoints = dir.was_clean && dir.may_have_compacted();
        let has_existed = flushed_end > Offset(0) || !is_known(spec.directory) || has_lost_checkpoints;
        if !(spec.is_only_copy() && spec.is_starting && has_existed) {
            return Ok(());
        }
        let description =
            format!("{}-{} has lost its directory, which was its only replica", spec.topic, spec.index);
        self.report_loss(&dir.state, (spec.topic_id, spec.index), &description)
    }

    /// Continues a log after the offsets that it has lost, if there are any. It had been flushed up to `flushed_end`.
    pub(super) fn skip_lost_tail(
        &self,
        dir: &Dir,
        spec: &PartitionSpec,
        log: &mut Log,
        flushed_end: Offset,
        now: WallMs,
    ) -> Result<(), LogError> {
        let key = (spec.topic_id, spec.index);
        let end = log.view().limits().end.offset;
        // An interrupted attempt may have written the first marker.
        let is_recreated =
            end <= Offset(1) && flushed_end == Offset(0) && self.has_reported_loss(&dir.state, key);
        if !spec.is_only_copy() || end >= flushed_end && !is_recreated {
            return Ok(());
        }

        let is_end_known = dir.was_clean && flushed_end > end;
        let by_clock =
            Offset(now.0.saturating_mul(OFFSETS_PER_MS)).max(flushed_end.plus(UNCHECKPOINTED_RECORDS_MAX));
        let next = if is_end_known { flushed_end } else { by_clock };
        let description = format!(
            "{}-{} has lost its records from offset {end} on, and continues at offset {next}",
            spec.topic, spec.index
        );
        self.report_loss(&dir.state, key, &description)?;

        // Recovery would take the gap for a torn write, and the first marker for the end of a complete log. A recreated log
        // is recognised without this entry, so one write at the end of startup serves all partitions of a new disk.
        let has_entry = dir.checkpointed_offsets(&spec.topic, spec.index).0 > Offset(0);
        if has_entry {
            dir.raise_recovery_point(&spec.topic, spec.index, next);
            dir.write_lowered_offsets()?;
        }
        log.skip_lost_tail(next, now)?;
        dir.raise_recovery_point(&spec.topic, spec.index, next);
        Ok(())
    }
}
