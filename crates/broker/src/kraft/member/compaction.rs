//! Keeps the metadata log small, by writing snapshots and deleting what they replace.
//!
//! A failure is only logged while the log is intact. The log then still has every record, and the next start has to
//! replay more of it.

use klamm_protocol::time::MonoMs;

use super::MemberTask;
use crate::kraft::error::MetadataError;

/// How often retention is applied between snapshots, as in Kafka.
const RETENTION_INTERVAL_MS: u64 = 60_000;

pub(super) struct CompactionTimers {
    last_snapshot: MonoMs,
    next_retention: MonoMs,
}

impl CompactionTimers {
    pub(super) fn new(now: MonoMs) -> Self {
        Self { last_snapshot: now, next_retention: now.plus_ms(RETENTION_INTERVAL_MS) }
    }
}

impl MemberTask {
    /// Returns when [`Self::compact_if_due`] has work to do, even if no record is committed until then.
    pub(super) fn compaction_deadline(&self) -> MonoMs {
        let next_retention = self.timers.next_retention;
        self.snapshot_due_at().map_or(next_retention, |at| at.min(next_retention))
    }

    pub(super) async fn compact_if_due(mut self) -> Result<Self, MetadataError> {
        let now = self.host.mono();
        if now < self.compaction_deadline() {
            return Ok(self);
        }
        let is_snapshot_due = self.snapshot_due_at().is_some_and(|at| at <= now);
        if is_snapshot_due {
            self.timers.last_snapshot = now;
        }
        self.timers.next_retention = now.plus_ms(RETENTION_INTERVAL_MS);
        self.offload(move |this| {
            if is_snapshot_due {
                let image = this.replay.stable_image().clone();
                let written = this.replica.write_snapshot(&image, this.last_written_at, this.host.wall());
                this.tolerate(written, "write a metadata snapshot")?;
            }
            let deleted = this.replica.apply_retention(this.log.limits, this.host.wall());
            this.tolerate(deleted, "delete old metadata")
        })
        .await
    }

    fn snapshot_due_at(&self) -> Option<MonoMs> {
        let new_bytes = self.replica.bytes_since_snapshot();
        if new_bytes == 0 || self.replay.is_in_transaction() {
            return None;
        }
        let limits = &self.log.limits;
        let delay_ms = if new_bytes >= limits.snapshot_after_bytes { 0 } else { limits.snapshot_after_ms? };
        Some(self.timers.last_snapshot.plus_ms(delay_ms))
    }

    fn tolerate(&self, result: Result<(), MetadataError>, action: &str) -> Result<(), MetadataError> {
        match result {
            Err(error) if self.replica.is_intact() => {
                tracing::warn!(%error, "failed to {action}");
                Ok(())
            }
            other => other,
        }
    }
}
