//! What puts data at risk, as rules over plain numbers.

use klamm_client::admin::PartitionDescription;

use crate::words::counted;

pub(super) const DAY_MS: i64 = 86_400_000;

/// The worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Risk {
    NoLeader,
    OfflineDirectory,
    UnderMinIsr,
    LastCopy,
    UnderReplicated,
    DeletedUnread,
    Expiring,
    DiskFull,
    SingleCopy,
    UncleanElection,
    HungTransaction,
}

impl Risk {
    /// What is counted, and what is the matter with it.
    fn parts(self) -> (&'static str, &'static str) {
        match self {
            Self::NoLeader => ("partition", "without a leader"),
            Self::OfflineDirectory => ("broker", "with a log directory offline"),
            Self::UnderMinIsr => ("partition", "under min.insync.replicas"),
            Self::LastCopy => ("partition", "with one copy left"),
            Self::UnderReplicated => ("partition", "under-replicated"),
            Self::DeletedUnread => ("group", "with records deleted unread"),
            Self::Expiring => ("group", "with unread records to be deleted within a day"),
            Self::DiskFull => ("broker", "with a disk full within a week"),
            Self::SingleCopy => ("topic", "with a single copy"),
            Self::UncleanElection => ("topic", "with unclean elections allowed"),
            Self::HungTransaction => ("partition", "held up by a transaction for over an hour"),
        }
    }

    pub(crate) fn words(self, count: usize) -> String {
        format!("{} {}", counted(count, self.parts().0), self.parts().1)
    }

    /// For a row of a list, which is searched by it too.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::NoLeader => "no leader",
            Self::OfflineDirectory => "directory offline",
            Self::UnderMinIsr => "under min ISR",
            Self::LastCopy => "last copy",
            Self::UnderReplicated => "under-replicated",
            Self::DeletedUnread => "deleted unread",
            Self::Expiring => "about to expire",
            Self::DiskFull => "disk filling",
            Self::SingleCopy => "single copy",
            Self::UncleanElection => "unclean elections",
            Self::HungTransaction => "hung transaction",
        }
    }

    /// The list that has whom it concerns.
    pub(crate) fn list(self) -> &'static str {
        match self.parts().0 {
            "broker" => "brokers",
            "group" => "groups",
            _ => "topics",
        }
    }

    /// Something has happened, rather than may.
    pub(crate) fn is_acute(self) -> bool {
        self <= Self::LastCopy || self == Self::DeletedUnread
    }

    pub(crate) fn of_partition(it: &PartitionDescription, in_sync_min: i64) -> Option<Self> {
        match it.isr.len() {
            _ if it.leader.is_none() => Some(Self::NoLeader),
            count if count >= it.replicas.len() => None,
            count if (count as i64) < in_sync_min => Some(Self::UnderMinIsr),
            1 => Some(Self::LastCopy),
            _ => Some(Self::UnderReplicated),
        }
    }
}

/// What a topic's settings say of its records' end.
#[derive(Clone, Copy, Default)]
pub(crate) struct Retention {
    pub(crate) is_compacted: bool,
    pub(crate) ms: Option<i64>,
    pub(crate) bytes: Option<i64>,
    pub(super) segment_bytes: i64,
}

impl Retention {
    /// Whether the first unread record goes within a day. Where records live only hours, that holds for every reader, so
    /// one that is well must also have used up half of the time or room.
    pub(super) fn threatens(self, age_ms: i64, unread_bytes: f64, bytes_a_day: f64, is_well: bool) -> bool {
        let is_near = |limit: Option<i64>, used: f64, a_day: f64| {
            limit.is_some_and(|limit| used + a_day > limit as f64 && (!is_well || 2.0 * used > limit as f64))
        };
        is_near(self.ms, age_ms as f64, DAY_MS as f64) || is_near(self.bytes, unread_bytes, bytes_a_day)
    }

    /// By how much a partition grows in a week. What compaction will leave cannot be told.
    pub(super) fn growth_bytes(self, size_bytes: i64, bytes_a_day: f64) -> f64 {
        let by_time = self.ms.map(|ms| bytes_a_day * ms as f64 / DAY_MS as f64);
        let limit = by_time.into_iter().chain(self.bytes.map(|it| it as f64)).fold(f64::INFINITY, f64::min);
        if self.is_compacted {
            0.0
        } else {
            (limit + (self.segment_bytes / 2 - size_bytes) as f64).min(7.0 * bytes_a_day).max(0.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_retention_alarms_nobody_who_keeps_up_and_a_steady_topic_fills_no_disk() {
        let [hour, week] =
            [DAY_MS / 24, 7 * DAY_MS].map(|ms| Retention { ms: Some(ms), ..Retention::default() });
        let small = Retention { bytes: Some(100), ..week };
        assert_eq!([true, false].map(|is_well| hour.threatens(5_000, 1.0, 1.0, is_well)), [false, true]);
        assert_eq!([5, 7].map(|days| week.threatens(days * DAY_MS - 1, 1.0, 1.0, true)), [false, true]);
        assert_eq!([30.0, 50.0].map(|a_day| small.threatens(0, 60.0, a_day, true)), [false, true]);
        assert_eq!(
            [week, small, Retention::default()].map(|it| it.growth_bytes(500, 100.0)),
            [200.0, 0.0, 700.0]
        );
    }
}
