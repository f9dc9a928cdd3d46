//! The work of the thread that holds the log: draining the queue in rounds, and writing the batches.
//!
//! All batches between two jobs go into one write, except that client and coordinator batches are written
//! separately because they are validated differently. This module deliberately does not decide which thread
//! holds the log.
//!
//! **Invariant:** an error is reported only to the owners of the batches that it affected.

use std::collections::VecDeque;
use std::sync::Arc;

use klamm_log::{AppendContext, AppendError, AppendOrigin, Log};
use klamm_protocol::records::ValidatedBatch;

use super::acks::AppendOwner;
use super::{AppendFailure, AppendResult, PanicGuard, Partition, Ticket, Work};
use crate::partition::waker::Completion;
use klamm_host::Host;

/// The number of rounds of queued work that an appender does before it hands the log to a dedicated task.
const ROUNDS_MAX: usize = 4;

/// The batches that are collected for one write.
struct Gathered {
    batches: Vec<ValidatedBatch>,
    owners: Vec<(Arc<dyn AppendOwner>, Ticket)>,
    origin: AppendOrigin,
}

impl Gathered {
    fn new() -> Self {
        Self { batches: Vec::new(), owners: Vec::new(), origin: AppendOrigin::Client }
    }
}

impl Partition {
    /// Processes the work that was queued in the meantime, then releases the log.
    pub(super) fn hand_over<H: Host>(self: &Arc<Self>, host: &H, mut log: Box<Log>) {
        let _guard = PanicGuard(self);
        for _ in 0..ROUNDS_MAX {
            let Some((back, round)) = self.log.give_back(log) else { return };
            log = back;
            self.do_round(host, &mut log, round);
        }
        // Work arrives faster than this thread can write it. Hand the log off, so that the thread can return
        // to its own connection or to other partitions.
        if self.is_slow(host) {
            return self.hand_over_aside(host, log);
        }
        let partition = self.clone();
        let host_of_task = host.clone();
        host.spawn("appender", async move {
            tokio::task::yield_now().await;
            partition.hand_over(&host_of_task, log);
        });
    }

    /// Like [`Partition::drain_and_release`], but on a thread that may block.
    pub(super) fn hand_over_aside<H: Host>(self: &Arc<Self>, host: &H, log: Box<Log>) {
        let partition = self.clone();
        let of_job = host.clone();
        self.dir.load().aside(host, move || partition.hand_over(&of_job, log));
    }

    /// Processes one round of queued work, combining all batches between two jobs into one write.
    fn do_round<H: Host>(self: &Arc<Self>, host: &H, log: &mut Log, round: VecDeque<Work>) {
        let mut gathered = Gathered::new();
        for work in round {
            match work {
                Work::Append { group, owner } => {
                    if group.origin != gathered.origin {
                        self.write_for(host, log, &mut gathered);
                    }
                    gathered.origin = group.origin;
                    gathered.batches.extend(group.batches);
                    gathered.owners.extend(group.tickets.into_iter().map(|ticket| (owner.clone(), ticket)));
                }
                Work::Job(job) => {
                    self.write_for(host, log, &mut gathered);
                    job(Some(log));
                    self.after_job();
                }
            }
        }
        self.write_for(host, log, &mut gathered);
    }

    fn write_for<H: Host>(self: &Arc<Self>, host: &H, log: &mut Log, gathered: &mut Gathered) {
        let Gathered { batches, owners, origin } = gathered;
        if batches.is_empty() {
            return;
        }
        let results = self.write(host, log, batches, *origin);
        let bytes = batches.drain(..).map(|batch| batch.bytes.len());
        let mut rest = owners.drain(..).zip(results).zip(bytes).peekable();
        let mut waits = false;
        while let Some((((owner, ticket), result), bytes)) = rest.next() {
            owner.subtract_queued(bytes);
            let result = self.park(&[ticket], vec![result], &owner).pop().flatten();
            waits |= result.is_none();
            if let Some(result) = result {
                owner.leave(Completion { slot: ticket.slot, place: ticket.place, result });
            }
            // A connection's batches are adjacent, so it is woken once for all of them.
            if rest.peek().is_none_or(|(((next, _), _), _)| !Arc::ptr_eq(next, &owner)) {
                owner.wake();
            }
        }
        if waits {
            self.commit_soon(host);
        }
    }

    /// Returns the error that [`Partition::append`] would currently give for a batch, or `None` if it would
    /// be accepted.
    pub async fn refusal<H: Host>(
        self: &Arc<Self>,
        host: &H,
        batch: ValidatedBatch,
        origin: AppendOrigin,
    ) -> Option<AppendFailure> {
        let context = self.context(host, origin);
        let planned = self.with_log(host, move |log| log.plan(&context, &[batch]).refusal().cloned());
        match planned.await {
            None => Some(AppendFailure::Closed),
            Some(refused) => refused.map(AppendFailure::from),
        }
    }

    fn context<H: Host>(&self, host: &H, origin: AppendOrigin) -> AppendContext {
        AppendContext { now: host.wall(), leader_epoch: self.leader_epoch(), origin }
    }

    /// Plans the append, does one vectored write, publishes the log end offset and wakes waiters, in that
    /// order.
    pub(super) fn write<H: Host>(
        self: &Arc<Self>,
        host: &H,
        log: &mut Log,
        batches: &[ValidatedBatch],
        origin: AppendOrigin,
    ) -> Vec<AppendResult> {
        if !self.is_led() && origin != AppendOrigin::Replication {
            return batches.iter().map(|_| Err(AppendFailure::Closed)).collect();
        }
        if let Some(error) = self.dir.load().failure() {
            let refused = || Err(AppendError::Storage(error.clone()).into());
            return batches.iter().map(|_| refused()).collect();
        }
        let plan = log.plan(&self.context(host, origin), batches);
        let results: Vec<AppendResult> = host
            .maybe_slow(&self.dir.load().pressure, || log.write(plan))
            .into_iter()
            .map(|result| result.map_err(AppendFailure::from))
            .collect();
        let placed_bytes: u64 = results
            .iter()
            .flatten()
            .filter(|placed| !placed.is_duplicate)
            .map(|placed| u64::from(placed.bytes))
            .sum();
        if placed_bytes > 0 {
            self.appended(host, placed_bytes);
            if self.complaints.is_over(|| host.mono()) {
                tracing::warn!(topic = %self.topic, partition = %self.index, "appends are succeeding again");
            }
        }
        // Search all results, because other batches may have been rejected for their contents.
        let storage_error = results.iter().find_map(|result| match result {
            Err(AppendFailure::Refused(AppendError::Storage(error))) => Some(error),
            _ => None,
        });
        if let Some(error) = storage_error {
            match log.is_poisoned() {
                // The failed write could not be truncated, so the directory fails whatever the error was.
                true => self.dir.load().fail(error),
                false => self.dir.load().note(error),
            }
            if self.complaints.refused(host.mono()) {
                let advice = if error.is_full() {
                    "delete topics or records, lower their retention, or move partitions to another \
                     log directory; all of these work on a full disk"
                } else {
                    "check the disk"
                };
                let effect = if self.is_led() {
                    "producers get KAFKA_STORAGE_ERROR"
                } else {
                    "this replica falls behind"
                };
                tracing::error!(
                    topic = %self.topic, partition = %self.index, %error, "cannot append, {effect}: {advice}"
                );
            }
        }
        results
    }
}
