//! What a tiered replica shares with the broker's tasks for remote storage.
//!
//! The disk cap never evicts a tiered segment itself. It requests that here, and the broker copies and confirms the segment first.
//!
//! A leader whose log may end before its records in remote storage is *held*: it serves nothing until the broker has compared the
//! two. It would otherwise give archived offsets to new records.

use std::sync::atomic::{AtomicI64, AtomicU8, Ordering};
use std::sync::{Mutex, MutexGuard};

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_util::sync::Poison;
use tokio::sync::Notify;

use super::Partition;
use crate::eviction::Copier;

/// The reason why a log must be compared with remote storage. A later variant includes the checks of the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// The log has been opened, and no leader has confirmed it since.
    Opened = 1,
    /// The replica was elected although it may lack records.
    UncleanElection = 2,
    /// Another copy of the cluster has owned the store until now.
    StoreTakenOver = 3,
}

/// See the module's documentation.
#[derive(Default)]
pub struct TieredState {
    /// Notified when the replica may have become held.
    pub doubted: Notify,
    /// Notified when an eviction is requested, or may have become possible.
    pub eviction_due: Notify,
    doubt: AtomicU8,
    eviction_end: AtomicI64,
    copier: Mutex<Copier>,
    /// The epoch and the log start offset in the leader's last response.
    leader_start: Mutex<Option<(LeaderEpoch, Offset)>>,
}

impl TieredState {
    /// Requires a comparison before the replica serves as a leader.
    pub fn raise_doubt(&self, doubt: Doubt) {
        self.doubt.fetch_max(doubt as u8, Ordering::AcqRel);
        self.doubted.notify_one();
    }

    /// Returns the strongest doubt that has not been resolved.
    pub fn doubt(&self) -> Option<Doubt> {
        let code = self.doubt.load(Ordering::Acquire);
        [Doubt::Opened, Doubt::UncleanElection, Doubt::StoreTakenOver]
            .into_iter()
            .find(|doubt| *doubt as u8 == code)
    }

    /// Resolves `doubt` and any weaker one.
    pub fn resolve(&self, doubt: Doubt) {
        for code in 1..=doubt as u8 {
            let _ = self.doubt.compare_exchange(code, 0, Ordering::AcqRel, Ordering::Acquire);
        }
    }

    /// Reports what the cap can expect of its requests.
    pub fn set_copier(&self, copier: Copier) {
        *lock(&self.copier) = copier;
    }

    pub(crate) fn copier(&self) -> Copier {
        *lock(&self.copier)
    }

    pub(crate) fn request_eviction(&self, end: Offset) {
        if self.eviction_end.swap(end.0, Ordering::AcqRel) != end.0 {
            self.eviction_due.notify_one();
        }
    }

    pub(super) fn record_leader_start(&self, epoch: LeaderEpoch, start: Offset) {
        *lock(&self.leader_start) = Some((epoch, start));
    }
}

impl Partition {
    /// Returns whether this is a leader that is held until its log has been compared with remote storage.
    pub fn awaits_archive(&self) -> bool {
        self.view.is_tiered() && self.is_leader() && self.tiered.doubt().is_some()
    }

    /// Returns whether some records at or after `offset` are only in remote storage.
    pub fn is_only_remote(&self, offset: Offset) -> bool {
        self.view.is_tiered() && offset.max(self.view.limits().log_start) < self.view.local_start()
    }

    /// Returns the offset below which the disk cap is waiting for the segments to go.
    pub fn requested_eviction(&self) -> Option<Offset> {
        let end = Offset(self.tiered.eviction_end.load(Ordering::Acquire));
        let is_pending = self.view.local_start() < end && end <= self.view.limits().end.offset;
        (is_pending && self.dir.cap.wants_copies_evicted()).then_some(end)
    }

    /// Returns the leader's log start offset if this follower's is higher, for example because its disk cap has evicted records
    /// before the topic was tiered.
    pub fn lower_leader_start(&self) -> Option<Offset> {
        let (epoch, start) = (*lock(&self.tiered.leader_start))?;
        // The leader cannot have checked a log without epochs for divergence.
        let is_verified = epoch == self.leader_epoch() && self.view.latest_epoch().is_some();
        (is_verified && (Offset(0)..self.view.limits().log_start).contains(&start)).then_some(start)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unpoisoned()
}
