//! A partition's replication role and high watermark. With a single replica, the high watermark follows the
//! local log. Otherwise it depends on the progress of the other replicas.
//!
//! A single replica uses a lock-free path. The role changes only while the log is held.
//!
//! **Invariant:** the replication state lock is never held during I/O or while waiting.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use klamm_log::{Log, LogError};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_replication::leader::{Assignment, IsrChange, Leader, ReplicaFetch};
use klamm_util::sync::Poison;

use super::append_ends::AppendEnds;
use super::role::{LeaderState, ReplicationState, Role};
use super::tiered::Doubt;
use super::waiters::FetchWait;
use super::{AppendFailure, Partition};
use klamm_host::Host;

impl Partition {
    /// Returns true if this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Ordering::Acquire)
    }

    /// Returns true if there is no other replica.
    pub fn is_sole_replica(&self) -> bool {
        self.is_sole_replica.load(Ordering::Acquire)
    }

    /// Returns true if the metadata lists this replica in the ISR.
    pub fn is_in_isr(&self) -> bool {
        self.is_in_isr.load(Ordering::Acquire)
    }

    /// Returns true if a hanging disk makes this replica resign. Its role may then be out of date, because the node cannot
    /// store new metadata.
    pub fn has_stepped_down(&self) -> bool {
        self.dir.node.is_stalled()
            && match &*self.replication() {
                ReplicationState::Leading(followers) => followers.leader.isr().len() > 1,
                ReplicationState::Following(_) => true,
                ReplicationState::Unreplicated => false,
            }
    }

    /// The current leader epoch.
    pub fn leader_epoch(&self) -> LeaderEpoch {
        LeaderEpoch(self.leader_epoch.load(Ordering::Acquire))
    }

    /// The last epoch in which this node was the leader. A coordinator stamps its markers with it, so a
    /// deposed coordinator never acts in its successor's name.
    pub fn last_led_epoch(&self) -> LeaderEpoch {
        LeaderEpoch(self.last_led_epoch.load(Ordering::Acquire))
    }

    /// Returns true if this node is the leader and no other node has been since `epoch`. A reassignment
    /// raises the epoch without changing the leader.
    pub fn is_leader_since(&self, epoch: LeaderEpoch) -> bool {
        self.is_leader() && self.first_led_epoch.load(Ordering::Acquire) <= epoch.0
    }

    /// The latest time at which some follower is known to have been following this node.
    pub fn followed_at(&self) -> Option<MonoMs> {
        match &mut *self.replication() {
            ReplicationState::Leading(followers) => {
                followers.record_skipped_fetches();
                followers.leader.followed_at()
            }
            ReplicationState::Unreplicated | ReplicationState::Following(_) => None,
        }
    }

    /// True if every replica that could succeed this node as the leader still followed it at `since`.
    pub fn is_leadership_confirmed_since(&self, since: MonoMs) -> bool {
        match &mut *self.replication() {
            ReplicationState::Leading(followers) => {
                followers.record_skipped_fetches();
                followers.leader.is_confirmed_since(since, self.flush_policy.min_isr())
            }
            ReplicationState::Unreplicated => true,
            ReplicationState::Following(_) => false,
        }
    }

    /// Takes over the follower state of `previous`, which is the same partition before it was closed and
    /// reopened.
    pub fn continue_from(&self, previous: &Self, now: MonoMs) {
        let ReplicationState::Leading(mut previous) = std::mem::take(&mut *previous.replication()) else {
            return;
        };
        previous.record_skipped_fetches();
        if let ReplicationState::Leading(followers) = &mut *self.replication() {
            followers.leader.continue_from(previous.leader, now);
        }
        self.raise_watermark_from_isr();
    }

    /// Applies a role from new cluster metadata. A new leader epoch is recorded in the log before the first
    /// append in that epoch. If this node is no longer the leader, acknowledgements that wait for the high
    /// watermark fail.
    pub async fn update_role(self: &Arc<Self>, host: &Host, role: Role) {
        let epoch = role.assignment.leader_epoch;
        if epoch < self.leader_epoch() {
            return;
        }

        let is_same = epoch == self.leader_epoch() && role.is_leader() == self.is_leader();
        if is_same {
            if !(role.is_sole_replica() && self.is_sole_replica()) {
                self.set_role(&role);
                self.raise_watermark();
                self.wake_after_role_change();
            }
            return;
        }

        let partition = self.clone();
        let now = host.wall();
        // The epoch is only stored with its first batch, so this job does not access the disk.
        let applied = self.with_log(host, move |log| {
            partition.inherit_loss(&role, now);
            let assigned = if role.is_leader() { log.assign_leader_epoch(epoch) } else { Ok(()) };
            partition.set_role(&role);
            if !role.is_leader() {
                partition.watermark.fail(&Err(AppendFailure::Closed));
            }
            assigned
        });
        if let Some(Err(error)) = applied.await {
            tracing::error!(topic = %self.topic, partition = %self.index, %error, "cannot record the leader epoch");
        }
        self.wake_after_role_change();
    }

    /// Wakes producers and consumers, because a smaller ISR may have committed the records that they are
    /// waiting for.
    fn wake_after_role_change(&self) {
        self.release_acks();
        self.waiters.changed();
        self.replica_waiters.changed();
    }

    /// Sets the role. The caller must hold the log, or the partition must not be shared yet.
    pub(super) fn set_role(&self, role: &Role) {
        self.set_partition_epoch(role.assignment.partition_epoch);
        self.observe_membership(role.membership);
        let epoch = role.assignment.leader_epoch;

        let mut replication = self.replication();
        let is_new_epoch = epoch != self.leader_epoch() || !self.is_leader();
        *replication = match std::mem::take(&mut *replication) {
            _ if role.is_sole_replica() => ReplicationState::Unreplicated,
            ReplicationState::Leading(mut followers) if role.is_leader() && !is_new_epoch => {
                followers.leader.update_assignment(role.assignment.clone(), role.since);
                ReplicationState::Leading(followers)
            }
            _ if role.is_leader() => ReplicationState::Leading(Box::new(self.new_leader_state(role))),
            ReplicationState::Following(ends) => ReplicationState::Following(ends),
            _ => {
                let mut ends = AppendEnds::default();
                ends.push(self.view.limits().end);
                ReplicationState::Following(ends)
            }
        };
        if let ReplicationState::Leading(followers) = &mut *replication {
            followers.leader.set_unjoined(role.unjoined);
            followers.role = role.clone();
        }

        if role.is_leader() {
            let is_consecutive = self.is_leader() && epoch.0 <= self.leader_epoch().0.saturating_add(1);
            if !is_consecutive {
                self.first_led_epoch.store(epoch.0, Ordering::Release);
            }
            self.last_led_epoch.store(epoch.0, Ordering::Release);
        }

        if !role.is_sole_replica() {
            // The high watermark is not checkpointed while a partition has one replica.
            self.dir.has_watermark_moved.set();
        }

        if role.is_leader() && role.membership.is_recovering && is_new_epoch && self.view.is_tiered() {
            self.tiered.raise_doubt(Doubt::UncleanElection);
        } else if !role.is_leader() && !self.is_in_isr() && role.assignment.isr.contains(&role.node) {
            self.tiered.resolve(Doubt::StoreTakenOver);
        }

        self.leader_epoch.store(epoch.0, Ordering::Release);
        self.is_sole_replica.store(role.is_sole_replica(), Ordering::Release);
        if self.is_in_isr.swap(role.assignment.isr.contains(&role.node), Ordering::AcqRel) {
            *self.catch_up() = Default::default();
        }
        self.is_leader.store(role.is_leader(), Ordering::Release);

        if self.awaits_archive() {
            self.tiered.doubted.notify_one();
        }
    }

    /// Starts the current leadership again after the log has been replaced.
    pub(crate) fn restart_leadership(&self, log: &mut Log, now: MonoMs) -> Result<(), LogError> {
        log.assign_leader_epoch(self.leader_epoch())?;
        if let ReplicationState::Leading(followers) = &mut *self.replication() {
            let role = Role { since: now, ..followers.role.clone() };
            **followers = self.new_leader_state(&role);
            followers.leader.set_unjoined(role.unjoined);
        }
        Ok(())
    }

    /// Lets the partition go on after the markers that skip its lost offsets have been flushed.
    pub(crate) fn continue_after_skip(&self, log: &mut Log, now: MonoMs) -> Result<(), LogError> {
        if self.is_leader() {
            self.restart_leadership(log, now)?;
        }
        if self.is_sole_replica() {
            self.view.raise_high_watermark_to_end();
        }
        self.raise_watermark();
        self.dir.has_watermark_moved.set();
        self.wake_after_role_change();
        Ok(())
    }

    fn new_leader_state(&self, role: &Role) -> LeaderState {
        let limits = self.view.limits();
        let epoch = role.assignment.leader_epoch;
        let epochs = self.view.leader_epochs();
        let current_epoch_entry = epochs.latest().filter(|latest| latest.leader_epoch == epoch);
        let epoch_start = current_epoch_entry.map_or(limits.end.offset, |latest| latest.start_offset);
        let watermark = limits.high_watermark.offset;
        let mut ends = AppendEnds::default();
        ends.push(limits.end);
        LeaderState {
            role: role.clone(),
            leader: Leader::new(role.node, role.assignment.clone(), epoch_start, watermark, role.since),
            ends,
            lag_ms_max: role.lag_ms_max,
            now: role.since,
            resting: Vec::new(),
        }
    }

    /// On the leader, advances the high watermark after the log has grown or been flushed. Returns true if
    /// the caller must notify the waiting readers and producers.
    pub(super) fn raise_watermark(&self) -> bool {
        if !self.is_leader() {
            return false;
        }
        if self.is_sole_replica() {
            self.watermark.follow_log();
            return true;
        }
        self.raise_watermark_from_isr();
        false
    }

    /// Advances the high watermark to the offset that every replica in the ISR has reached.
    fn raise_watermark_from_isr(&self) {
        let limits = self.view.limits();
        let local_end = if self.watermark.needs_durable() { limits.durable } else { limits.end };
        let to = match &mut *self.replication() {
            ReplicationState::Leading(followers) => {
                followers.advance(limits.end, local_end.offset, self.flush_policy.min_isr())
            }
            ReplicationState::Unreplicated | ReplicationState::Following(_) => None,
        };
        if to.and_then(|to| self.view.raise_high_watermark(to)).is_some() {
            self.dir.has_watermark_moved.set();
            self.waiters.changed();
            self.watermark.release();
        }
    }

    /// Records a follower's fetch. Returns true if the ISR should change.
    pub fn on_follower_fetch(&self, now: MonoMs, fetch: ReplicaFetch) -> Result<bool, ErrorCode> {
        let limits = self.view.limits();
        let (is_change_due, has_new_start) = match &mut *self.replication() {
            ReplicationState::Leading(followers) => {
                let before = followers.lowest_start();
                followers.now = now;
                followers.leader.set_log_start(limits.log_start);
                if !followers.leader.record_fetch(now, fetch, limits.end.offset) {
                    return Err(ErrorCode::UnknownLeaderEpoch);
                }
                (followers.leader.is_change_due(), followers.lowest_start() != before)
            }
            // The follower knows about a reassignment that this node has not applied yet.
            ReplicationState::Unreplicated | ReplicationState::Following(_) => {
                return Err(ErrorCode::UnknownLeaderEpoch);
            }
        };
        if has_new_start {
            self.replica_waiters.changed();
        }
        self.raise_watermark_from_isr();
        Ok(is_change_due)
    }

    /// Returns true if follower `node` can be throttled without delaying producers.
    pub fn is_follower_catching_up(&self, node: NodeId, now: MonoMs) -> bool {
        let ReplicationState::Leading(followers) = &*self.replication() else { return false };
        followers.leader.is_catching_up(node, now, followers.lag_ms_max)
    }

    /// Chooses a follower that satisfies `is_near` and from which a consumer can read `offset`.
    pub fn read_replica(&self, offset: Offset, is_near: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        let ReplicationState::Leading(followers) = &*self.replication() else { return None };
        followers.leader.read_replica(offset, is_near)
    }

    /// Returns the ISR change to request from the controller, if one is due.
    pub fn isr_change(&self, now: MonoMs, may_shrink: bool) -> Option<IsrChange> {
        let ReplicationState::Leading(followers) = &mut *self.replication() else { return None };
        followers.now = now;
        followers.record_skipped_fetches();
        followers.leader.set_log_start(self.view.limits().log_start);
        let lag_ms_max = followers.lag_ms_max;
        followers.leader.isr_change(now, lag_ms_max, may_shrink)
    }

    /// Handles the controller's response to an ISR change. Returns true if the request should be retried
    /// soon.
    pub fn on_isr_response(
        &self,
        now: MonoMs,
        change: &IsrChange,
        response: Result<Assignment, ErrorCode>,
    ) -> bool {
        let should_retry = match &mut *self.replication() {
            ReplicationState::Leading(followers) => {
                let epochs = (change.leader_epoch, change.partition_epoch);
                followers.leader.handle_isr_response(epochs, response, now)
            }
            ReplicationState::Unreplicated | ReplicationState::Following(_) => false,
        };
        self.raise_watermark_from_isr();
        // A follower that has left the ISR must not rest, because only its fetches can bring it back.
        self.replica_waiters.changed();
        should_retry
    }

    /// Updates whether a broker is eligible for the ISR. `is_eligible` decides from the metadata, given the
    /// broker epoch.
    pub fn set_isr_eligible(
        &self,
        node: NodeId,
        is_eligible: impl FnOnce(Option<klamm_protocol::ids::BrokerEpoch>) -> bool,
    ) {
        if let ReplicationState::Leading(followers) = &mut *self.replication() {
            followers.leader.set_isr_eligible(node, is_eligible);
        }
        self.raise_watermark_from_isr();
    }

    /// On the leader, returns how many offsets each follower whose position is known is behind the log end.
    pub fn follower_lags(&self) -> Vec<(NodeId, u64)> {
        let end = self.view.limits().end.offset;
        let ReplicationState::Leading(followers) = &*self.replication() else { return Vec::new() };
        let lag = |follower_end: Offset| u64::try_from(end.0 - follower_end.0).unwrap_or(0);
        followers.leader.follower_ends().map(|(node, follower_end)| (node, lag(follower_end))).collect()
    }

    /// Returns whether the log start offset is at least `start` on every live follower. `wait` is woken when a follower
    /// reports a new one.
    pub fn have_followers_deleted(&self, start: Offset, now: MonoMs, wait: &Arc<FetchWait>) -> bool {
        self.replica_waiters.register(wait);
        match &mut *self.replication() {
            ReplicationState::Leading(followers) => {
                followers.now = now;
                followers.lowest_start().is_none_or(|lowest| lowest >= start)
            }
            ReplicationState::Unreplicated => self.is_sole_replica(),
            ReplicationState::Following(_) => false,
        }
    }

    /// Fails the acknowledgements that were not replicated before their deadline.
    pub fn time_out(&self, now: MonoMs) {
        if !self.is_sole_replica() && self.watermark.time_out(now) {
            self.dir.has_waiting_acks.set();
        }
    }

    /// Returns true if the ISR is large enough to accept `acks=all`.
    pub fn has_enough_in_sync(&self) -> bool {
        if self.is_sole_replica() {
            return true;
        }
        match &*self.replication() {
            ReplicationState::Leading(followers) => {
                followers.leader.has_enough_in_sync(self.flush_policy.min_isr())
            }
            ReplicationState::Unreplicated | ReplicationState::Following(_) => true,
        }
    }

    /// Returns true if the high watermark is at least as high as any that an earlier leader may have
    /// reported.
    pub fn is_watermark_current(&self) -> bool {
        self.is_sole_replica()
            || match &*self.replication() {
                ReplicationState::Leading(followers) => followers.leader.is_watermark_current(),
                ReplicationState::Unreplicated | ReplicationState::Following(_) => true,
            }
    }

    /// Raises a follower's high watermark to the last append boundary at or below `offset`, the leader's high
    /// watermark.
    pub(super) fn raise_as_follower(&self, offset: Offset) {
        let end = self.view.limits().end;
        let to = match &mut *self.replication() {
            ReplicationState::Following(ends) => {
                ends.push(end);
                ends.take_up_to(offset)
            }
            ReplicationState::Unreplicated | ReplicationState::Leading(_) => None,
        };
        if to.and_then(|to| self.view.raise_high_watermark(to)).is_some() {
            self.dir.has_watermark_moved.set();
        }
    }

    pub(super) fn replication(&self) -> MutexGuard<'_, ReplicationState> {
        self.replication.lock().unpoisoned()
    }
}

#[cfg(test)]
mod tests {
    use klamm_cluster::config::Durability;
    use klamm_host::Host;
    use klamm_log::disk::MemoryDisk;

    use super::*;
    use crate::testing::{append_one, directory_on, partition_in};

    /// A leader does not signal its flushes, so waiting for one would stall the replica fetcher and its other
    /// partitions.
    #[test]
    fn flushed_returns_immediately_after_a_follower_becomes_leader() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("the runtime starts");
        runtime.block_on(async {
            let disk = MemoryDisk::new();
            let host = Host::real();
            let partition = partition_in(&directory_on(&disk), &disk, 0, Durability::Flushed);
            let mut role = Role::sole_replica(partition.leader_epoch());
            role.assignment.replicas.push(NodeId(2));
            partition.update_role(&host, role).await;
            assert!(append_one(&host, &partition, &Arc::default()), "the batch is not durable yet");
            tokio::select! { biased;
                () = partition.flushed(&host) => {}
                () = host.sleep_until(host.mono().plus_ms(30_000)) => panic!("`flushed` did not return"),
            }
        });
    }
}
