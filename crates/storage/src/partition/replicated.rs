//! A partition's replication role and high watermark. With a single replica, the high watermark follows the
//! local log. Otherwise it depends on the progress of the other replicas.
//!
//! A single replica uses a lock-free path. The role changes only while the log is held.
//!
//! **Invariant:** the replication state lock is never held during I/O or while waiting.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_replication::leader::{Assignment, IsrChange, Leader, ReplicaFetch};

use super::ends::Ends;
use super::role::{Followers, Others, Role};
use super::waiters::FetchWait;
use super::{AppendFailure, Partition};
use klamm_host::Host;

/// The state of a partition's ISR.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// True if some replicas are not in the ISR.
    pub is_under_replicated: bool,
    /// True if the ISR is so small that `acks=all` is rejected.
    pub is_under_min_isr: bool,
}

impl Partition {
    /// Returns true if this node is the leader.
    pub fn is_led(&self) -> bool {
        self.is_led.load(Ordering::Acquire)
    }

    /// Returns true if there is no other replica.
    pub fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::Acquire)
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
    pub fn is_led_since(&self, epoch: LeaderEpoch) -> bool {
        self.is_led() && self.first_led_epoch.load(Ordering::Acquire) <= epoch.0
    }

    /// The latest time at which some follower is known to have been following this node.
    pub fn followed_at(&self) -> Option<MonoMs> {
        match &*self.others() {
            Others::Followers(followers) => followers.leader.followed_at(),
            Others::None | Others::Leader(_) => None,
        }
    }

    /// True if every replica that could succeed this node as the leader still followed it at `since`.
    pub fn is_leadership_confirmed_since(&self, since: MonoMs) -> bool {
        match &*self.others() {
            Others::Followers(followers) => {
                followers.leader.is_confirmed_since(since, self.flush_policy.min_isr())
            }
            Others::None => true,
            Others::Leader(_) => false,
        }
    }

    /// Takes over what `previous`, the same partition before it was closed and reopened, knew about its followers.
    pub fn continue_from(&self, previous: &Self, now: MonoMs) {
        let Others::Followers(previous) = std::mem::take(&mut *previous.others()) else { return };
        if let Others::Followers(followers) = &mut *self.others() {
            followers.leader.continue_from(previous.leader, now);
        }
        self.raise_by_others();
    }

    /// Applies a role from new cluster metadata. A new leader epoch is recorded in the log before the first
    /// append in that epoch. If this node is no longer the leader, acknowledgements that wait for the high
    /// watermark fail.
    pub async fn follow_role<H: Host>(self: &Arc<Self>, host: &H, role: Role) {
        let epoch = role.assignment.leader_epoch;
        if epoch < self.leader_epoch() {
            return;
        }
        let is_same = epoch == self.leader_epoch() && role.is_leader() == self.is_led();
        if is_same {
            if !(role.is_alone() && self.is_alone()) {
                self.take_role(&role);
                self.raise_watermark();
                self.wake_after_role_change();
            }
            return;
        }
        let partition = self.clone();
        let followed = self.with_log_offloaded(host, move |log| {
            let noted = if role.is_leader() { log.assign_leader_epoch(epoch) } else { Ok(()) };
            partition.take_role(&role);
            if !role.is_leader() {
                partition.watermark.fail(&Err(AppendFailure::Closed));
            }
            noted
        });
        if let Some(Err(error)) = followed.await {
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
    pub(super) fn take_role(&self, role: &Role) {
        let epoch = role.assignment.leader_epoch;
        let mut others = self.others();
        let is_new_epoch = epoch != self.leader_epoch() || !self.is_led();
        *others = match std::mem::take(&mut *others) {
            _ if role.is_alone() => Others::None,
            Others::Followers(mut followers) if role.is_leader() && !is_new_epoch => {
                followers.leader.follow(role.assignment.clone(), role.since);
                Others::Followers(followers)
            }
            _ if role.is_leader() => Others::Followers(Box::new(self.followers_of(role))),
            Others::Leader(ends) => Others::Leader(ends),
            _ => {
                let mut ends = Ends::default();
                ends.note(self.view.limits().end);
                Others::Leader(ends)
            }
        };
        if role.is_leader() {
            let is_consecutive = self.is_led() && epoch.0 <= self.leader_epoch().0.saturating_add(1);
            if !is_consecutive {
                self.first_led_epoch.store(epoch.0, Ordering::Release);
            }
            self.last_led_epoch.store(epoch.0, Ordering::Release);
        }
        if !role.is_alone() {
            // The high watermark is not checkpointed while a partition has one replica.
            self.dir.load().note_watermark_moved();
        }
        self.leader_epoch.store(epoch.0, Ordering::Release);
        self.is_alone.store(role.is_alone(), Ordering::Release);
        self.is_led.store(role.is_leader(), Ordering::Release);
    }

    fn followers_of(&self, role: &Role) -> Followers {
        let limits = self.view.limits();
        let epoch = role.assignment.leader_epoch;
        let epochs = self.view.leader_epochs();
        let of_log = epochs.latest().filter(|latest| latest.leader_epoch == epoch);
        let epoch_start = of_log.map_or(limits.end.offset, |latest| latest.start_offset);
        let watermark = limits.high_watermark.offset;
        let mut ends = Ends::default();
        ends.note(limits.end);
        Followers {
            leader: Leader::new(role.node, role.assignment.clone(), epoch_start, watermark, role.since),
            ends,
            lag_ms_max: role.lag_ms_max,
            now: role.since,
        }
    }

    /// On the leader, advances the high watermark after the log has grown or been flushed. Returns true if
    /// the caller must notify the waiting readers and producers.
    pub(super) fn raise_watermark(&self) -> bool {
        if !self.is_led() {
            return false;
        }
        if self.is_alone() {
            self.watermark.follow_log();
            return true;
        }
        self.raise_by_others();
        false
    }

    /// Advances the high watermark to the offset that every replica in the ISR has reached.
    fn raise_by_others(&self) {
        let limits = self.view.limits();
        let counted = if self.watermark.follows_flushes() { limits.durable } else { limits.end };
        let to = match &mut *self.others() {
            Others::Followers(followers) => {
                followers.advance(limits.end, counted.offset, self.flush_policy.min_isr())
            }
            Others::None | Others::Leader(_) => None,
        };
        if to.and_then(|to| self.view.raise_high_watermark(to)).is_some() {
            self.dir.load().note_watermark_moved();
            self.waiters.changed();
            self.watermark.release();
        }
    }

    /// Records a follower's fetch. Returns true if the ISR should change.
    pub fn replica_fetched(&self, now: MonoMs, fetch: ReplicaFetch) -> Result<bool, ErrorCode> {
        let end = self.view.limits().end.offset;
        let (is_change_due, has_new_start) = match &mut *self.others() {
            Others::Followers(followers) => {
                let before = followers.lowest_start();
                followers.now = now;
                if !followers.leader.fetched(now, fetch, end) {
                    return Err(ErrorCode::UnknownLeaderEpoch);
                }
                (followers.leader.is_change_due(), followers.lowest_start() != before)
            }
            // The follower knows about a reassignment that this node has not applied yet.
            Others::None | Others::Leader(_) => return Err(ErrorCode::UnknownLeaderEpoch),
        };
        if has_new_start {
            self.replica_waiters.changed();
        }
        self.raise_by_others();
        Ok(is_change_due)
    }

    /// Returns the ISR change to request from the controller, if one is due.
    pub fn isr_change(&self, now: MonoMs, may_shrink: bool) -> Option<IsrChange> {
        let Others::Followers(followers) = &mut *self.others() else { return None };
        followers.now = now;
        let lag_ms_max = followers.lag_ms_max;
        followers.leader.isr_change(now, lag_ms_max, may_shrink)
    }

    /// Handles the controller's response to an ISR change. Returns true if the request should be retried
    /// soon.
    pub fn isr_answered(
        &self,
        now: MonoMs,
        asked: &IsrChange,
        answer: Result<Assignment, ErrorCode>,
    ) -> bool {
        let is_again = match &mut *self.others() {
            Others::Followers(followers) => {
                let asked = (asked.leader_epoch, asked.partition_epoch);
                followers.leader.isr_answered(asked, answer, now)
            }
            Others::None | Others::Leader(_) => false,
        };
        self.raise_by_others();
        is_again
    }

    /// Updates whether a broker is eligible for the ISR. `may_join` decides from the metadata, given the
    /// broker epoch.
    pub fn set_may_join(
        &self,
        node: NodeId,
        may_join: impl FnOnce(Option<klamm_protocol::ids::BrokerEpoch>) -> bool,
    ) {
        if let Others::Followers(followers) = &mut *self.others() {
            followers.leader.set_may_join(node, may_join);
        }
        self.raise_by_others();
    }

    /// Returns the state of the ISR, if this node is the leader.
    pub fn standing(&self) -> Standing {
        match &*self.others() {
            Others::Followers(followers) => Standing {
                is_under_replicated: followers.leader.isr().len() < followers.leader.replica_count(),
                is_under_min_isr: !followers.leader.has_enough_in_sync(self.flush_policy.min_isr()),
            },
            Others::None | Others::Leader(_) => Standing::default(),
        }
    }

    /// Waits until the log start offset is at least `start` on every live replica. The caller applies any
    /// timeout.
    pub async fn started_everywhere(&self, start: Offset) {
        loop {
            let wait = FetchWait::new(i64::MAX);
            self.replica_waiters.register(&wait);
            let lowest = match &*self.others() {
                Others::Followers(followers) => followers.lowest_start(),
                Others::None | Others::Leader(_) => None,
            };
            if lowest.is_none_or(|lowest| lowest >= start) {
                return;
            }
            wait.enough().await;
        }
    }

    /// Fails the acknowledgements that were not replicated before their deadline.
    pub fn time_out(&self, now: MonoMs) {
        if !self.is_alone() {
            self.watermark.time_out(now);
        }
    }

    /// Returns true if the ISR is large enough to accept `acks=all`.
    pub fn has_enough_in_sync(&self) -> bool {
        if self.is_alone() {
            return true;
        }
        match &*self.others() {
            Others::Followers(followers) => followers.leader.has_enough_in_sync(self.flush_policy.min_isr()),
            Others::None | Others::Leader(_) => true,
        }
    }

    /// Returns true if the high watermark is at least as high as any that an earlier leader may have
    /// reported.
    pub fn is_watermark_current(&self) -> bool {
        self.is_alone()
            || match &*self.others() {
                Others::Followers(followers) => followers.leader.is_watermark_current(),
                Others::None | Others::Leader(_) => true,
            }
    }

    /// Raises a follower's high watermark to the last append boundary at or below `offset`, the leader's high
    /// watermark.
    pub(super) fn raise_as_follower(&self, offset: Offset) {
        let end = self.view.limits().end;
        let to = match &mut *self.others() {
            Others::Leader(ends) => {
                ends.note(end);
                ends.take_up_to(offset)
            }
            Others::None | Others::Followers(_) => None,
        };
        if to.and_then(|to| self.view.raise_high_watermark(to)).is_some() {
            self.dir.load().note_watermark_moved();
        }
    }

    pub(super) fn others(&self) -> MutexGuard<'_, Others> {
        self.others.lock().expect("the lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use klamm_cluster::config::Durability;
    use klamm_host::RealHost;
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
            let host = RealHost::new();
            let partition = partition_in(&directory_on(&disk), &disk, 0, Durability::Flushed);
            let mut role = Role::alone(partition.leader_epoch());
            role.assignment.replicas.push(NodeId(2));
            partition.follow_role(&host, role).await;
            assert!(append_one(&host, &partition, &Arc::default()), "the batch is not durable yet");
            tokio::select! { biased;
                () = partition.flushed(&host) => {}
                () = host.sleep_until(host.mono().plus_ms(30_000)) => panic!("`flushed` did not return"),
            }
        });
    }
}
