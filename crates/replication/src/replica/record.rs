//! The facts about a replica that its log does not show, and that must survive a restart.

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::WallMs;

use crate::follower::FirstCopy;

/// Stands for an offset that only the opened log can supply.
pub const UNKNOWN: Offset = Offset(i64::MAX);

/// If nothing shows where a log ended, it continues at the time since 1970 multiplied by this. That exceeds any earlier choice,
/// unless the partition has taken 100,000 records a second ever since. It stays below 2^48, which recovery expects, until 2059.
const OFFSETS_PER_MS: i64 = 100;

/// A replica's stored record. Most replicas have the default one, which needs no file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaRecord {
    /// Set until the replica has rejoined the ISR or has given the lost offsets up.
    pub lost_end: Option<LostEnd>,
    /// When the replica gave offsets up, until the transactions from before then have been aborted.
    pub aborts_before: Option<WallMs>,
    /// Where the log start offset comes from.
    pub start: StartOrigin,
    /// The first copy of a compacted log, until it has finished.
    pub first_copy: Option<FirstCopy>,
    /// The offset below which tombstones and markers may have been removed.
    pub tombstone_end: Offset,
}

/// What a replica knew about its log before it lost the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostEnd {
    /// What showed the loss.
    pub cause: Cause,
    /// The partition's leader epoch when the latest loss was found.
    pub epoch: LeaderEpoch,
    /// Where the log ended after the loss. A log that reaches further has copied from a leader since.
    pub kept_end: Offset,
    /// The records below this offset were committed.
    pub committed_end: Offset,
    /// The records below this offset were flushed, so a log that ends earlier has certainly lost some.
    pub flushed_end: Offset,
    /// No offset from here on has been used.
    pub unused_start: Offset,
    /// Whether the replica has begun to lead, so that its log may have grown without another leader.
    pub is_given_up: bool,
}

/// What has shown that a log may have lost its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The log is shorter than it was, or gone.
    Files,
    /// The commit journal is damaged or gone.
    Journal,
    /// The record itself is damaged.
    Record,
    /// The replica was out of sync, and has been elected in place of one that has lost its end.
    Election,
}

/// Why a log may have fewer records than remote storage. The fact lapses when the log start offset changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartOrigin {
    /// All replicas have this start offset, or will get it.
    #[default]
    Shared,
    /// Only this replica starts here, because its disk cap has evicted records.
    Own(Offset),
    /// The log was created empty at this offset, for a partition that already existed.
    Recreated(Offset),
}

impl ReplicaRecord {
    /// Returns what takes the place of a damaged record: the most cautious value of every fact.
    #[must_use]
    pub fn worst_case(now: WallMs) -> Self {
        Self {
            lost_end: Some(LostEnd::unbounded(Cause::Record, now)),
            aborts_before: None,
            start: StartOrigin::Own(UNKNOWN),
            first_copy: Some(FirstCopy::UNKNOWN),
            tombstone_end: UNKNOWN,
        }
    }
}

impl LostEnd {
    /// Returns a lost end about which nothing is known.
    #[must_use]
    pub fn unbounded(cause: Cause, now: WallMs) -> Self {
        Self {
            cause,
            epoch: LeaderEpoch(-1),
            kept_end: UNKNOWN,
            committed_end: Offset(0),
            flushed_end: Offset(0),
            unused_start: Offset(now.0.saturating_mul(OFFSETS_PER_MS)),
            is_given_up: false,
        }
    }

    /// Returns whether the log had records, and has lost all of them.
    #[must_use]
    pub fn is_total(&self) -> bool {
        self.kept_end == Offset(0) && self.flushed_end > Offset(0)
    }

    /// Adds a loss that was found before this one had been settled.
    #[must_use]
    pub(super) fn and(self, later: Self) -> Self {
        Self {
            epoch: self.epoch.max(later.epoch),
            kept_end: later.kept_end,
            committed_end: self.committed_end.max(later.committed_end),
            flushed_end: self.flushed_end.max(later.flushed_end),
            unused_start: self.unused_start.max(later.unused_start),
            ..self
        }
    }
}
