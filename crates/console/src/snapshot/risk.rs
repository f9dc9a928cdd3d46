//! The labels of the rows in the lists, and the forecasts that go beyond `klamm cluster health`. This module does no I/O.

use klamm_client::admin::PartitionDescription;

use crate::display::pluralize;

pub(super) const DAY_MS: i64 = 86_400_000;

/// The kinds of risk, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Risk {
    NoLeader,
    OfflineDirectory,
    UnderMinIsr,
    LastCopy,
    UnderReplicated,
    DeletedUnread,
    BeyondEnd,
    Expiring,
    DiskFull,
    SingleCopy,
    UncleanElection,
    HungTransaction,
}

impl Risk {
    /// Returns the kind of object that is affected, and a description of the problem.
    fn parts(self) -> (&'static str, &'static str) {
        match self {
            Self::NoLeader => ("partition", "without a leader"),
            Self::OfflineDirectory => ("broker", "with an offline log directory"),
            Self::UnderMinIsr => ("partition", "below min.insync.replicas"),
            Self::LastCopy => ("partition", "with only one in-sync replica left"),
            Self::UnderReplicated => ("partition", "under-replicated"),
            Self::DeletedUnread => ("group", "with records that were deleted before being read"),
            Self::BeyondEnd => ("group", "with an offset beyond the end of the log"),
            Self::Expiring => ("group", "with unread records that will be deleted within a day"),
            Self::DiskFull => ("broker", "with a disk that is full or will be within a week"),
            Self::SingleCopy => ("topic", "with a single replica"),
            Self::UncleanElection => ("topic", "with unclean leader election enabled"),
            Self::HungTransaction => ("partition", "blocked by an open transaction for over an hour"),
        }
    }

    pub(crate) fn describe(self, count: usize) -> String {
        let (noun, problem) = self.parts();
        format!("{} {problem}", pluralize(count, noun))
    }

    /// Returns the short text for a row in a list. A search for this text finds the rows with the risk.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::NoLeader => "no leader",
            Self::OfflineDirectory => "log directory offline",
            Self::UnderMinIsr => "under min ISR",
            Self::LastCopy => "one in-sync replica",
            Self::UnderReplicated => "under-replicated",
            Self::DeletedUnread => "unread records deleted",
            Self::BeyondEnd => "offset beyond the end",
            Self::Expiring => "unread records expiring",
            Self::DiskFull => "disk filling up",
            Self::SingleCopy => "single replica",
            Self::UncleanElection => "unclean election enabled",
            Self::HungTransaction => "hanging transaction",
        }
    }

    /// Returns the path of the list that shows the affected objects.
    pub(crate) fn list_path(self) -> &'static str {
        match self.parts().0 {
            "broker" => "brokers",
            "group" => "groups",
            _ => "topics",
        }
    }

    /// Returns whether `klamm cluster health` reports the same, so that this risk only labels rows.
    pub(crate) fn is_in_health_check(self) -> bool {
        self <= Self::UnderReplicated || self == Self::SingleCopy
    }

    /// Returns whether the problem has already happened, as opposed to being a forecast or a precaution.
    pub(crate) fn is_acute(self) -> bool {
        self <= Self::LastCopy || self == Self::DeletedUnread
    }

    /// `adding` holds the replicas that a reassignment is adding, which are not expected to be in sync yet.
    pub(crate) fn for_partition(
        partition: &PartitionDescription,
        adding: &[i32],
        min_isr: i64,
    ) -> Option<Self> {
        let is_healthy = |replica| partition.isr.contains(replica) || adding.contains(replica);
        match partition.isr.len() {
            _ if partition.leader.is_none() => Some(Self::NoLeader),
            _ if partition.replicas.iter().all(is_healthy) => None,
            count if (count as i64) < min_isr => Some(Self::UnderMinIsr),
            1 => Some(Self::LastCopy),
            _ => Some(Self::UnderReplicated),
        }
    }
}

/// A topic's retention settings.
#[derive(Clone, Copy, Default)]
pub(crate) struct Retention {
    pub(crate) is_compacted: bool,
    pub(crate) ms: Option<i64>,
    pub(crate) bytes: Option<i64>,
    pub(super) segment_bytes: i64,
}

impl Retention {
    /// Returns whether retention will delete the first unread record within a day.
    ///
    /// With a retention of a few hours, that is true for every consumer. A healthy consumer is therefore
    /// reported only if its backlog has also reached half of the time or size limit.
    pub(super) fn deletes_unread_soon(
        self,
        age_ms: i64,
        unread_bytes: f64,
        bytes_per_day: f64,
        is_healthy: bool,
    ) -> bool {
        let is_near = |limit: Option<i64>, used: f64, per_day: f64| {
            limit.is_some_and(|limit| {
                used + per_day > limit as f64 && (!is_healthy || 2.0 * used > limit as f64)
            })
        };
        is_near(self.ms, age_ms as f64, DAY_MS as f64) || is_near(self.bytes, unread_bytes, bytes_per_day)
    }

    /// Estimates how much a partition will grow in a week. Returns 0 for a compacted topic, because the
    /// effect of compaction cannot be predicted.
    pub(super) fn growth_bytes(self, size_bytes: i64, bytes_per_day: f64) -> f64 {
        let by_time = self.ms.map(|ms| bytes_per_day * ms as f64 / DAY_MS as f64);
        let limit =
            by_time.into_iter().chain(self.bytes.map(|bytes| bytes as f64)).fold(f64::INFINITY, f64::min);
        if self.is_compacted {
            0.0
        } else {
            (limit + (self.segment_bytes / 2 - size_bytes) as f64).min(7.0 * bytes_per_day).max(0.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_retention_is_no_risk_for_healthy_consumers_and_retention_limits_growth() {
        let hour = Retention { ms: Some(DAY_MS / 24), ..Retention::default() };
        let week = Retention { ms: Some(7 * DAY_MS), ..Retention::default() };
        let small = Retention { bytes: Some(100), ..week };
        assert_eq!(
            [true, false].map(|is_healthy| hour.deletes_unread_soon(5_000, 1.0, 1.0, is_healthy)),
            [false, true]
        );
        assert_eq!(
            [5, 7].map(|days| week.deletes_unread_soon(days * DAY_MS - 1, 1.0, 1.0, true)),
            [false, true]
        );
        assert_eq!(
            [30.0, 50.0].map(|per_day| small.deletes_unread_soon(0, 60.0, per_day, true)),
            [false, true]
        );
        assert_eq!(
            [week, small, Retention::default()].map(|retention| retention.growth_bytes(500, 100.0)),
            [200.0, 0.0, 700.0]
        );
    }
}
