//! Decides what becomes of a replica's first *hole*: offsets whose files it has lost.
//!
//! **Invariant:** only the leader gives records up, and only after every replica that may return has reported that it lacks them.

use std::ops::Range;

use klamm_protocol::ids::{NodeId, Offset};

/// The replica that has the hole.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Its first hole.
    pub hole: Range<Offset>,
    /// Its log start offset.
    pub log_start: Offset,
    /// The partition's leader, unless that is this replica.
    pub other_leader: Option<NodeId>,
    /// Whether replicas may have removed different tombstones.
    pub is_compacted: bool,
    /// Whether replicas evict what remote storage has.
    pub is_tiered: bool,
    /// What remote storage has of the hole.
    pub archive: Archive,
    /// Whether the topic's settings let the records at the start of the log go, as the end of tiering does.
    pub is_head_expendable: bool,
}

/// What remote storage has of a hole.
#[derive(Clone, Debug)]
pub enum Archive {
    /// Nothing, or the topic is not tiered.
    Nothing,
    /// These offsets are the first that it has.
    Has(Range<Offset>),
    /// Its metadata cannot be read at present.
    Unknown,
}

/// What is known about another replica.
#[derive(Clone, Debug)]
pub enum Report {
    /// It has responded.
    Log(PeerLog),
    /// It has not, but it may return.
    Silent,
    /// It is down, and an operator has unregistered its broker or is moving its replica away.
    Gone,
}

/// The offsets that another replica has.
#[derive(Clone, Debug, Default)]
pub struct PeerLog {
    /// Its log start offset.
    pub log_start: Offset,
    /// The offsets on its disk. Earlier ones are lost or in remote storage.
    pub local: Range<Offset>,
    /// Its holes and corrupt ranges.
    pub unreadable: Vec<Range<Offset>>,
    /// The offset below which it may have removed tombstones.
    pub tombstone_end: Offset,
    /// Whether it is in the ISR.
    pub is_in_sync: bool,
}

/// What the replica must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Copy the hole up to this offset from that replica.
    Copy(NodeId, Offset),
    /// Copy all closed segments from that replica.
    CopyAll(NodeId),
    /// Copy the hole up to this offset from remote storage.
    Download(Offset),
    /// Start again with an empty log, because another replica has evicted the records.
    Replace,
    /// Raise the log start offset to here, because the records were due for deletion.
    Expire(Offset),
    /// Accept the loss of the records below this offset.
    GiveUp(Offset),
    /// Wait for a replica that is down.
    WaitForSilent(NodeId),
    /// Wait for a running replica to catch up, for the leader to decide, or for the metadata of remote storage.
    Wait,
}

impl PeerLog {
    /// Returns the first run of readable offsets within `wanted`.
    fn first_run(&self, wanted: &Range<Offset>) -> Option<Range<Offset>> {
        let mut start = wanted.start.max(self.local.start);
        while let Some(skipped) = self.unreadable.iter().find(|range| range.contains(&start)) {
            start = skipped.end;
        }
        let next_unreadable = self.unreadable.iter().map(|range| range.start).filter(|next| *next > start);
        Some(start..next_unreadable.fold(wanted.end.min(self.local.end), Offset::min))
            .filter(|run| !run.is_empty())
    }
}

/// Decides from the `reports` of all other replicas.
#[must_use]
pub fn decide(replica: &Replica, reports: &[(NodeId, Report)]) -> Verdict {
    let Replica { hole, log_start, other_leader, .. } = replica;
    let logs = || {
        reports.iter().filter_map(
            |(node, report)| if let Report::Log(log) = report { Some((*node, log)) } else { None },
        )
    };
    let silent = reports.iter().find(|(_, report)| matches!(report, Report::Silent));
    let silent = silent.map(|(node, _)| Verdict::WaitForSilent(*node));

    // The next fetch brings the leader's log start offset, which moves the hole.
    if logs().any(|(node, log)| Some(node) == *other_leader && log.log_start > hole.start) {
        return Verdict::Wait;
    }

    // Pieces of two compacted logs can revive a deleted key, so they are the leader's last resort.
    if replica.is_compacted {
        let whole = || {
            logs().filter(|(_, log)| {
                log.unreadable.is_empty() && log.local.start <= *log_start && log.local.end >= hole.end
            })
        };
        if let Some((node, _)) = whole().find(|(_, log)| log.is_in_sync) {
            return Verdict::CopyAll(node);
        }
        if whole().next().is_some() || other_leader.is_some() || silent.is_some() {
            return silent.unwrap_or(Verdict::Wait);
        }
    }

    let runs = || logs().filter_map(|(node, log)| Some((node, log.is_in_sync, log.first_run(hole)?)));
    let sources = runs().filter(|(.., run)| run.start == hole.start);
    if let Some((node, _, run)) = sources.max_by_key(|(_, is_in_sync, run)| (*is_in_sync, run.end)) {
        return Verdict::Copy(node, run.end);
    }

    let archived_start = match &replica.archive {
        Archive::Has(run) if run.start == hole.start => return Verdict::Download(run.end),
        Archive::Has(run) => run.start,
        Archive::Nothing => hole.end,
        Archive::Unknown => return Verdict::Wait,
    };
    if replica.is_tiered && logs().any(|(_, log)| (log.log_start..log.local.start).contains(&hole.start)) {
        return Verdict::Replace;
    }
    if silent.is_some() || other_leader.is_some() {
        return silent.unwrap_or(Verdict::Wait);
    }

    let found = runs().map(|(.., run)| run.start).fold(archived_start, Offset::min);
    let expired_end =
        logs().map(|(_, log)| log.log_start).chain(replica.is_head_expendable.then_some(found)).max();
    match expired_end.filter(|end| hole.start == *log_start && *end > hole.start) {
        Some(end) => Verdict::Expire(end.min(found)),
        None => Verdict::GiveUp(found),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn offsets() -> impl Strategy<Value = Range<Offset>> {
        (0..8_i64, 1..8_i64).prop_map(|(start, len)| Offset(start)..Offset(start + len))
    }

    fn report() -> impl Strategy<Value = Report> {
        let log = (offsets(), prop::collection::vec(offsets(), 0..3), any::<bool>()).prop_map(
            |(local, unreadable, is_in_sync)| {
                Report::Log(PeerLog {
                    log_start: local.start,
                    local,
                    unreadable,
                    tombstone_end: Offset(0),
                    is_in_sync,
                })
            },
        );
        prop_oneof![4 => log, 1 => Just(Report::Silent), 1 => Just(Report::Gone)]
    }

    proptest! {
        #[test]
        fn nothing_is_given_up_that_a_replica_may_have(
            hole in offsets(),
            reports in prop::collection::vec(report(), 0..3),
            archived in prop::option::of(offsets()),
            [is_leader, is_compacted, is_head_expendable]: [bool; 3],
        ) {
            let archived = archived.map(|run| run.start.max(hole.start)..run.end.min(hole.end)).filter(|run| !run.is_empty());
            let archive = archived.clone().map_or(Archive::Nothing, Archive::Has);
            let reports = Vec::from_iter((1..).map(NodeId).zip(reports));
            let other_leader = (!is_leader).then_some(NodeId(1));
            let replica = Replica { hole: hole.clone(), log_start: Offset(0), other_leader, is_compacted, is_tiered: false, archive, is_head_expendable };
            let has = |report: &Report, offset: i64| {
                matches!(report, Report::Log(log) if log.local.contains(&Offset(offset)) && !log.unreadable.iter().any(|range| range.contains(&Offset(offset))))
            };
            let is_any_silent = reports.iter().any(|(_, report)| matches!(report, Report::Silent));

            match decide(&replica, &reports) {
                Verdict::GiveUp(end) | Verdict::Expire(end) => {
                    prop_assert!(is_leader && !is_any_silent && hole.start < end && end <= archived.map_or(hole.end, |run| run.start));
                    prop_assert!((hole.start.0..end.0).all(|offset| reports.iter().all(|(_, report)| !has(report, offset))));
                }
                Verdict::Copy(node, end) => {
                    prop_assert!(hole.start < end && end <= hole.end && (!is_compacted || is_leader && !is_any_silent));
                    prop_assert!((hole.start.0..end.0).all(|offset| has(&reports[node.0 as usize - 1].1, offset)));
                }
                Verdict::CopyAll(node) => prop_assert!((0..hole.end.0).all(|offset| has(&reports[node.0 as usize - 1].1, offset))),
                Verdict::Download(end) => prop_assert_eq!(archived, Some(hole.start..end)),
                Verdict::WaitForSilent(_) => prop_assert!(is_any_silent),
                Verdict::Wait => prop_assert!(!is_leader || is_compacted),
                Verdict::Replace => prop_assert!(false, "no replica is tiered"),
            }
        }
    }
}
