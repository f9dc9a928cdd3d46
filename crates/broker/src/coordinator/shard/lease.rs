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

use klamm_coordinator::contract::{Coordinator, CoordinatorRequest};
use klamm_log::{AppendError, AppendOrigin};
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::records::ValidatedBatch;
use tokio::sync::oneshot;

use super::{ActiveState, CoordinatorUnavailable, PanicGuard, Shard, ShardWork};
use klamm_storage::partition::append_one::OneshotOwner;
use klamm_storage::partition::waker::Completion;
use klamm_storage::partition::{AppendFailure, AppendGroup, AppendResult, Partition, Ticket};
use klamm_storage::turn::TakeResult;

/// Exclusive access to the state machine, until it is dropped.
struct Lease<C: Coordinator + Default> {
    shard: Arc<Shard<C>>,
    active: Option<Box<ActiveState<C>>>,
}

impl<C: Coordinator + Default> Lease<C> {
    fn active(&mut self) -> &mut ActiveState<C> {
        self.active.as_mut().expect("a lease holds the state machine until it is dropped")
    }
}

impl<C: Coordinator + Default> Drop for Lease<C> {
    fn drop(&mut self) {
        let Some(active) = self.active.take() else { return };
        if std::thread::panicking() {
            drop(PanicGuard(&self.shard));
        } else {
            self.shard.release(active);
        }
    }
}

impl<C: Coordinator + Default> Shard<C> {
    /// Returns the partition that stores this shard's records.
    pub(crate) fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Like [`Shard::call`], for a command whose records belong to a producer's transaction. If the log would
    /// reject the records, its error is the inner error and the command does not run.
    pub(crate) async fn call_in_transaction<A>(
        self: &Arc<Self>,
        request: CoordinatorRequest<C, A>,
        id: ProducerId,
        epoch: ProducerEpoch,
    ) -> Result<Result<A, AppendError>, CoordinatorUnavailable> {
        let mut lease = self.lease().await?;
        let host = &self.shared.host;
        let check = self.partition.with_log(host, move |log| log.check_transaction(id, epoch));
        if let Err(error) = check.await.ok_or(CoordinatorUnavailable::NotCoordinator)? {
            return Ok(Err(error));
        }
        if self.commits.has_failed() {
            return Err(CoordinatorUnavailable::NotCoordinator);
        }

        let (sender, receiver) = oneshot::channel();
        let dirty = self.process(lease.active(), ShardWork::Command(request.command, sender));
        drop(lease);

        // The lease is dropped first, because this may flush on the current thread.
        let reply = super::commit_and_wait(host, dirty, receiver)
            .await
            .unwrap_or(Err(CoordinatorUnavailable::NotCoordinator))?;
        Ok(Ok((request.extract_response)(reply)))
    }

    /// Ends a producer's transaction by appending its marker. Returns once the marker is committed, or
    /// returns the log's reason for rejecting it.
    pub(crate) async fn end_transaction(
        self: &Arc<Self>,
        marker: ValidatedBatch,
        transaction_version: i16,
        is_commit: bool,
    ) -> Result<AppendResult, CoordinatorUnavailable> {
        let mut lease = self.lease().await?;
        let host = &self.shared.host;
        let origin = AppendOrigin::Marker { transaction_version };
        match self.partition.check_append(host, marker.clone(), origin).await {
            None => {}
            Some(AppendFailure::Closed | AppendFailure::TimedOut | AppendFailure::Overtaking) => {
                return Err(CoordinatorUnavailable::NotCoordinator);
            }
            Some(failure) => return Ok(Err(failure)),
        }
        if self.commits.has_failed() {
            return Err(CoordinatorUnavailable::NotCoordinator);
        }

        let active = lease.active();
        let id = marker.header.producer_id;
        let end = active.end.plus(1);
        let (owner, receiver) = OneshotOwner::channel(Some(self.commits.clone()));
        let slot = end.0 as u64;
        let ticket =
            Ticket { slot, response_index: (0, 0), waits_for_commit: true, deadline: Ticket::NO_DEADLINE };
        let group = AppendGroup { batches: &[marker], tickets: &[ticket], origin };

        let mut dirty = None;
        match self.partition.append_when_free(host, group, &owner).await.pop().flatten() {
            // Nothing was written and the files are unchanged, so the state machine stays unchanged too.
            Some(Err(failure @ AppendFailure::Refused(_))) if !self.partition.is_offline() => {
                return Ok(Err(failure));
            }
            Some(result) => {
                owner.complete(Completion { slot, response_index: ticket.response_index, result });
                owner.wake();
            }
            None => dirty = Some(self.partition.request_commit(host).clone()),
        }

        // If the marker turns out not to be in the log, the state machine is reloaded.
        active.end = end;
        active.machine.end_transaction(id, is_commit);
        drop(lease);

        super::commit_and_wait(host, dirty, receiver)
            .await
            .map_err(|_| CoordinatorUnavailable::NotCoordinator)
    }

    async fn lease(self: &Arc<Self>) -> Result<Lease<C>, CoordinatorUnavailable> {
        let receiver = match self.lock.take() {
            TakeResult::Free(active) if !self.must_unload() => {
                return Ok(Lease { shard: self.clone(), active: Some(active) });
            }
            TakeResult::Free(active) => return Err(self.unload(active)),
            TakeResult::Taken(queue) => {
                let (sender, receiver) = oneshot::channel();
                let shard = self.clone();
                queue.push(ShardWork::Lend(Box::new(move |active| {
                    let lease = Lease { shard, active: Some(active) };
                    // If the caller has stopped waiting, the state machine goes back to the lender.
                    match sender.send(lease) {
                        Ok(()) => None,
                        Err(mut lease) => lease.active.take(),
                    }
                })));
                receiver
            }
            TakeResult::Closed => return Err(self.unavailable()),
        };
        receiver.await.map_err(|_| CoordinatorUnavailable::NotCoordinator)
    }
}
