//! Truncates a log and lowers its checkpoint entries to match.
//!
//! **Invariant:** before a log is truncated, its checkpoints are lowered durably and its copies leave the commit journal.
//! After a crash, neither describes records that are gone.

use std::sync::Arc;

use klamm_host::{Host, Pool};
use klamm_log::tiered::RemoteState;
use klamm_log::{Log, LogError};
use klamm_protocol::ids::{LeaderEpoch, Offset, Uuid};
use klamm_protocol::mirror_link::LinkState;
use klamm_replication::replica::StartOrigin;

use super::LogDirs;
use crate::partition::Partition;
use crate::partition::truncating::Truncating;

/// What a replica removes from its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Truncation {
    /// The batch that contains this offset, and everything after it.
    To(Offset),
    /// The same, but the records are kept in another directory, because some of them are committed.
    Rescue(Offset),
    /// The same, but only for a while, because nothing shows whether any of them was committed.
    KeepUnconfirmed(Offset),
    /// Everything. The empty log starts at this offset.
    Reset(Offset),
    /// Nothing. The tiered log starts at this lower offset.
    LowerStart(Offset),
    /// Everything local. The log continues after a segment in remote storage.
    RestartAfter {
        /// The leader's log start offset.
        log_start: Offset,
        /// The state at the end of that segment.
        state: RemoteState,
    },
}

impl LogDirs {
    /// Prepares the truncation of many logs to the given offsets. Each would otherwise rewrite the checkpoints of its whole
    /// directory. Keep the result until the logs are truncated.
    pub async fn prepare_truncations(
        self: &Arc<Self>,
        host: &Host,
        mut ends: Vec<(Arc<Partition>, Offset)>,
    ) -> Vec<Truncating> {
        let dirs = self.clone();
        let prepare = move || {
            let marks = ends.iter().map(|(partition, _)| partition.mark_truncating()).collect();
            for (partition, end) in &mut ends {
                // A truncation removes whole batches.
                *end = partition.view.position_of(*end).map_or(*end, |batch| batch.offset.min(*end));
            }

            // Each truncation checks its entries again, and reports the failure.
            let _ = dirs.lower_checkpoints(&ends);
            marks
        };
        host.offload(Pool::Flush, prepare).await
    }

    /// Truncates the log of `partition`, unless it has stopped following the leader of `leader_epoch`.
    pub async fn truncate(
        self: &Arc<Self>,
        host: &Host,
        partition: &Arc<Partition>,
        leader_epoch: LeaderEpoch,
        truncation: Truncation,
    ) -> Result<(), LogError> {
        let dirs = self.clone();
        let follower = partition.clone();
        let job_host = host.clone();
        let truncate = move |log: &mut Log| {
            let needs_reserve = |error: &LogError| error.is_full() && follower.is_needed_to_free_space();
            follower.dir().reserve.with_space(needs_reserve, || {
                dirs.truncate_now(&job_host, &follower, log, truncation.clone())
            })
        };
        let result = partition.truncate_as_follower(host, leader_epoch, truncate).await;
        result.inspect_err(|error| partition.report_error(error))
    }

    /// Changes the log of a leader that is [held](Partition::is_held) in `leader_epoch`. Returns false if it no longer is.
    pub async fn truncate_held(
        self: &Arc<Self>,
        host: &Host,
        partition: &Arc<Partition>,
        leader_epoch: LeaderEpoch,
        truncation: Truncation,
    ) -> Result<bool, LogError> {
        let dirs = self.clone();
        let leader = partition.clone();
        let job_host = host.clone();
        let truncate = move |log: &mut Log| {
            if !leader.is_held() || leader.leader_epoch() != leader_epoch {
                return Ok(false);
            }
            let truncated = dirs.truncate_now(&job_host, &leader, log, truncation);
            truncated.and(leader.restart_leadership(log, job_host.mono()))?;
            Ok(dirs.checkpoint_log_starts(&[leader]) == [true])
        };
        let result = partition.with_log_blocking(host, truncate).await.unwrap_or(Ok(false));
        result.inspect_err(|error| partition.report_error(error))
    }

    /// Truncates the log of a mirrored partition's leader. Returns false unless the topic is being rewound, and this node leads in
    /// `leader_epoch` and has written nothing in it. Followers would otherwise not notice the truncation.
    pub async fn rewind(
        self: &Arc<Self>,
        host: &Host,
        partition: &Arc<Partition>,
        leader_epoch: LeaderEpoch,
        offset: Offset,
    ) -> Result<bool, LogError> {
        let dirs = self.clone();
        let leader = partition.clone();
        let job_host = host.clone();
        let truncate = move |log: &mut Log| {
            let end = leader.view.limits().end.offset;
            let is_unused =
                leader.view.leader_epochs().latest().is_some_and(|latest| latest.start_offset >= end);
            let is_current = leader.is_leader() && leader.leader_epoch() == leader_epoch;
            let is_rewinding = log.config().link_state == Some(LinkState::Rewinding);
            let lacks_records = leader.is_only_remote(offset) || !leader.view.holes().is_empty();
            if !is_current || !is_unused || !is_rewinding || lacks_records {
                return Ok(false);
            }

            let truncated = dirs.truncate_now(&job_host, &leader, log, Truncation::To(offset));
            truncated.and(leader.restart_leadership(log, job_host.mono())).map(|()| true)
        };
        let result = partition.with_log_blocking(host, truncate).await.unwrap_or(Ok(false));
        result.inspect_err(|error| partition.report_error(error))
    }

    fn truncate_now(
        &self,
        host: &Host,
        partition: &Arc<Partition>,
        log: &mut Log,
        truncation: Truncation,
    ) -> Result<(), LogError> {
        let now = host.wall();
        let _truncating;
        let result = match truncation {
            Truncation::To(offset) => {
                _truncating = self.forget_end(host, partition, log.end_after_truncation(offset)?)?;
                log.truncate_to(offset, now).inspect(|()| partition.lower_tombstone_end(log))
            }
            Truncation::Rescue(offset) => {
                self.rescue(partition, log, offset, Uuid(host.random()))?;
                self.truncate_now(host, partition, log, Truncation::To(offset))
                    .inspect_err(|error| log.interrupt(error))
            }
            Truncation::KeepUnconfirmed(offset) => {
                self.keep_unconfirmed(partition, log, offset, Uuid(host.random()), now)?;
                self.truncate_now(host, partition, log, Truncation::To(offset))
                    .inspect_err(|error| log.interrupt(error))
            }
            Truncation::RestartAfter { log_start, state } => {
                _truncating = self.forget_end(host, partition, log_start)?;
                log.restart_after(log_start, state, now)
            }
            // The leader may have deleted records since the decision.
            Truncation::LowerStart(start)
                if !partition.is_leader() && partition.lower_leader_start() != Some(start) =>
            {
                Ok(())
            }
            Truncation::LowerStart(start) => {
                log.finish_removals()?;
                self.lower_log_start(partition, log, start)?;
                partition.update_record(log, |record| record.start = StartOrigin::Shared)
            }
            Truncation::Reset(offset) => {
                _truncating = self.forget_end(host, partition, offset)?;
                log.truncate_fully_and_start_at(offset, now)
            }
        };

        // The view of an interrupted log may still show the old end, which must not return to the checkpoints.
        if log.is_interrupted() {
            partition.mark_discarded();
        }
        result
    }

    /// Removes what the disk knows about a log beyond `end`, apart from the log's own files. Nothing records that again
    /// until the result is dropped.
    fn forget_end(
        &self,
        host: &Host,
        partition: &Arc<Partition>,
        end: Offset,
    ) -> Result<Truncating, LogError> {
        let truncating = partition.mark_truncating();
        if let Some(dir_index) = self.partition_dir_index(partition) {
            let dir = &self.dirs[dir_index];
            dir.state.remove_copies(host, partition.topic_id, partition.index)?;
            dir.shrink_old_journal(&*self.disk)?;
        }

        self.lower_checkpoints(&[(partition.clone(), end)])?;
        Ok(truncating)
    }
}
