//! Carries out the steps that end a replica's lost end. [`klamm_replication::replica`] decides which one is due.
//!
//! A leader continues after every offset that it may have used. Consumers, groups and other systems remember positions beyond the
//! shortened log, and would otherwise skip the new records below them.
//!
//! **Invariant:** each step can be repeated after a crash, because the record changes last.

use std::sync::Arc;

use klamm_host::Host;
use klamm_log::{Log, LogError};
use klamm_replication::replica::{Cause, Health, LostEnd, Replica, Step};

use super::LogDirs;
use crate::partition::Partition;
use crate::partition::tiered::Doubt;

impl LogDirs {
    /// Heals or gives up the lost end of a replica, if either is due. After a failure, a leader stays
    /// [held](Partition::is_held) until a later call succeeds.
    pub async fn settle_end(self: &Arc<Self>, host: &Host, partition: &Arc<Partition>) {
        let dirs = self.clone();
        let replica = partition.clone();
        let job_host = host.clone();
        let settle = move |log: &mut Log| dirs.settle_end_now(&job_host, &replica, log);
        if let Some(Err(error)) = partition.with_log_blocking(host, settle).await {
            partition.report_error(&error);
            if partition.should_log_error(host.mono()) {
                tracing::error!(topic = %partition.topic, partition = %partition.index, %error, "cannot store the state of a replica that has lost records");
            }
        }
    }

    pub(super) fn settle_end_now(
        &self,
        host: &Host,
        partition: &Partition,
        log: &mut Log,
    ) -> Result<(), LogError> {
        let replica = Replica { is_copy: log.config().is_read_only(), ..partition.describe(Health::SOUND) };
        let Some((step, lost)) = replica.end_step().zip(replica.record.lost_end) else { return Ok(()) };
        match step {
            Step::Heal => self.report_unhealed(partition, lost)?,
            Step::Forget => {}
            Step::GiveUp => {
                // Remote storage may have the records, so the log first continues after what is there.
                if log.config().is_tiered && !lost.is_given_up {
                    partition.tiered.raise_doubt(Doubt::Opened);
                    return partition.abort_transactions_before(log, host.wall());
                }
                if log.config().is_tiered && partition.tiered.doubt().is_some() {
                    return Ok(());
                }
                self.skip_lost_offsets(host, partition, log, lost)?;
            }
            _ => return Ok(()),
        }
        partition.update_record(log, |record| record.lost_end = None)
    }

    fn skip_lost_offsets(
        &self,
        host: &Host,
        partition: &Partition,
        log: &mut Log,
        lost: LostEnd,
    ) -> Result<(), LogError> {
        let end = log.view().limits().end.offset;
        let next = lost.unused_start;
        if end >= next {
            return Ok(());
        }

        let now = host.wall();
        partition.abort_transactions_before(log, now)?;

        let what = match lost.cause {
            _ if end < lost.flushed_end => format!("has lost its records from offset {end} on"),
            Cause::Files => format!("has lost any records that it had from offset {end} on"),
            Cause::Journal => format!("may have lost records from offset {end} on with the commit journal"),
            Cause::Election => {
                format!("lacks any records that its in-sync replicas have lost from offset {end} on")
            }
            Cause::Record => {
                format!("has a damaged replica record, so it may have lost records from offset {end} on")
            }
        };
        self.report(partition, &format!("{what}, and continues at offset {next}"))?;
        if let Some(first) = log.first_open_transaction() {
            self.report(
                partition,
                &format!("has aborted the transactions that were open from offset {first} on"),
            )?;
        }

        // A leader's markers have its new epoch, which shows a replica that still has the records that they are given up.
        log.skip_lost_end(next, now)?;
        partition.continue_after_skip(log, host.mono())
    }

    /// Reports the committed records that the replica has not got back.
    fn report_unhealed(&self, partition: &Partition, lost: LostEnd) -> Result<(), LogError> {
        // A leader that has every committed record begins its epoch after them.
        let epochs = partition.view.leader_epochs();
        let elected = epochs.entries().iter().find(|entry| entry.leader_epoch > lost.epoch);
        let kept_end = elected.map_or(partition.view.limits().end.offset, |entry| entry.start_offset);
        if kept_end >= lost.committed_end {
            return Ok(());
        }
        let last = lost.committed_end.plus(-1);
        self.report(partition, &format!("has lost the records at offsets {kept_end} to {last}"))
    }

    fn report(&self, partition: &Partition, what: &str) -> Result<(), LogError> {
        self.report_loss(&partition.dir(), (&partition.topic, (partition.topic_id, partition.index)), what)
    }
}
