//! Lends the state machine to a task that must consult the log before a command runs.
//!
//! If the log rejects a producer's transaction, that is an error for the producer, not a failure of the
//! coordinator. Transactional offset commits and markers are therefore validated against the log first, while
//! the state machine is held, so nothing can happen between the check and the append. A marker runs no
//! command. It is written while the log is held, and if the write fails, for example on a full disk, the
//! state machine never sees it (tested in `simulation/markers.rs`).
//!
//! **Invariants:**
//! - The holder of a lease waits only for the log, because no other caller gets a response in the meantime.
//! - Dropping a lease releases the state machine, wherever its task was cancelled (tested by
//!   `leases_are_returned_under_contention` in `stress.rs`).

use std::sync::Arc;

use klamm_coordinator::contract::{Coordinator, Question};
use klamm_log::{AppendError, AppendOrigin};
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::records::ValidatedBatch;
use tokio::sync::oneshot;

use super::{Active, PanicGuard, Shard, Unavailable, Work};
use klamm_host::Host;
use klamm_storage::partition::append_one::Waiting;
use klamm_storage::partition::waker::Completion;
use klamm_storage::partition::{AppendFailure, AppendGroup, AppendResult, Partition, Ticket};
use klamm_storage::turn::Found;

/// Exclusive access to the state machine, until it is dropped.
struct Lease<H: Host, C: Coordinator + Default> {
    shard: Arc<Shard<H, C>>,
    active: Option<Box<Active<C>>>,
}

impl<H: Host, C: Coordinator + Default> Lease<H, C> {
    fn active(&mut self) -> &mut Active<C> {
        self.active.as_mut().expect("a lease holds the state machine until it is dropped")
    }
}

impl<H: Host, C: Coordinator + Default> Drop for Lease<H, C> {
    fn drop(&mut self) {
        let Some(active) = self.active.take() else { return };
        if std::thread::panicking() {
            drop(PanicGuard(&self.shard));
        } else {
            self.shard.give_back(active);
        }
    }
}

impl<H: Host, C: Coordinator + Default> Shard<H, C> {
    /// Returns the partition that stores this shard's records.
    pub(crate) fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Like [`Shard::call`], for a command whose records belong to a producer's transaction. If the log would
    /// reject the records, its error is the inner error and the command does not run.
    pub(crate) async fn answer_in_transaction<A>(
        self: &Arc<Self>,
        question: Question<C, A>,
        id: ProducerId,
        epoch: ProducerEpoch,
    ) -> Result<Result<A, AppendError>, Unavailable> {
        let mut lease = self.lease().await?;
        let host = &self.world.host;
        let check = self.partition.with_log(host, move |log| log.check_transaction(id, epoch));
        if let Err(refused) = check.await.ok_or(Unavailable::Lost)? {
            return Ok(Err(refused));
        }
        if self.commits.has_failed() {
            return Err(Unavailable::Lost);
        }
        let (asker, answer) = oneshot::channel();
        let dirty = self.process(lease.active(), Work::Command(question.command, asker));
        drop(lease);
        // The lease is dropped first, because this may flush on the current thread.
        let reply = super::committed(host, dirty, answer).await.unwrap_or(Err(Unavailable::Lost))?;
        Ok(Ok((question.answer)(reply)))
    }

    /// Ends a producer's transaction by appending its marker. Returns once the marker is committed, or
    /// returns the log's reason for rejecting it.
    pub(crate) async fn end_transaction(
        self: &Arc<Self>,
        marker: ValidatedBatch,
        transaction_version: i16,
        is_commit: bool,
    ) -> Result<AppendResult, Unavailable> {
        let mut lease = self.lease().await?;
        let host = &self.world.host;
        let origin = AppendOrigin::Marker { transaction_version };
        match self.partition.refusal(host, marker.clone(), origin).await {
            None => {}
            Some(AppendFailure::Closed | AppendFailure::TimedOut) => return Err(Unavailable::Lost),
            Some(refused) => return Ok(Err(refused)),
        }
        if self.commits.has_failed() {
            return Err(Unavailable::Lost);
        }
        let active = lease.active();
        let id = marker.header.producer_id;
        let end = active.end.plus(1);
        let (owner, answer) = Waiting::begin(Some(self.commits.clone()));
        let slot = end.0 as u64;
        let ticket = Ticket { slot, place: (0, 0), waits_for_commit: true, deadline: Ticket::NO_DEADLINE };
        let group = AppendGroup { batches: vec![marker], tickets: vec![ticket], origin };
        let mut dirty = None;
        match self.partition.append_in_turn(host, group, &owner).await.pop().flatten() {
            // Nothing was written and the files are unchanged, so the state machine stays unchanged too.
            Some(Err(refused @ AppendFailure::Refused(_))) if !self.partition.is_offline() => {
                return Ok(Err(refused));
            }
            Some(result) => {
                owner.leave(Completion { slot, place: ticket.place, result });
                owner.wake();
            }
            None => dirty = Some(self.partition.want_commit(host)),
        }
        // If the marker turns out not to be in the log, the state machine is reloaded.
        active.end = end;
        active.machine.end_transaction(id, is_commit);
        drop(lease);
        super::committed(host, dirty, answer).await.map_err(|_| Unavailable::Lost)
    }

    async fn lease(self: &Arc<Self>) -> Result<Lease<H, C>, Unavailable> {
        let lent = match self.turn.take() {
            Found::Free(active) if !self.is_over() => {
                return Ok(Lease { shard: self.clone(), active: Some(active) });
            }
            Found::Free(active) => return Err(self.give_up(active)),
            Found::Taken(left) => {
                let (sender, lent) = oneshot::channel();
                let shard = self.clone();
                left.push(Work::Lend(Box::new(move |active| {
                    let lease = Lease { shard, active: Some(active) };
                    // The caller may have stopped waiting.
                    sender.send(lease).err().and_then(|mut lease| lease.active.take())
                })));
                lent
            }
            Found::Closed => return Err(self.unavailable()),
        };
        lent.await.map_err(|_| Unavailable::Lost)
    }
}
