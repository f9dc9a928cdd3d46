//! Unfences the brokers that return after an outage, so that the most complete log of each partition leads.
//!
//! A crashed replica stays a *candidate* for leadership, in the ISR or the ELR, because it had flushed its records. But a disk
//! may forget flushed writes, and only another replica can show that. If a partition has no live candidate, its crashed
//! brokers therefore stay fenced for a limited time, until the others have reported their logs too. They are then unfenced in
//! one decision.
//!
//! A candidate that has returned alone waits longer for a second one. That must not stop its broker's other partitions, so the
//! broker is unfenced after the short wait, and the partition's election is *deferred*: it has no leader although a candidate
//! is active. The metadata thus shows the wait to the next controller, without a record that Kafka does not know.
//!
//! If the voters have already waited for a node, that time counts (see [`VoterWait`]).
//!
//! **Invariants:** a replica that is not a candidate leads only if its log shows that the best candidate lacks records. Only this
//! module ends a deferred election, unless an operator asks for an unclean one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::metadata_records::{BrokerRegistrationChangeRecord, PartitionChangeRecord};
use klamm_protocol::mirror_link::LINK_SETTING;
use klamm_util::ordered::CollectOrdered;

use super::decision::Decision;
use super::election::{Elector, NodeEvent, is_deferred, partition_changes};
use super::nodes::registration_change;
use super::{BrokerIdentity, Controller, ControllerReply, NamedPartition};
use crate::epoch_skips::election_record;
use crate::features::KLAMM_DEFERRED_ELECTIONS;
use crate::image::{PartitionImage, TopicImage};
use crate::record::MetadataRecord;

/// Where a replica's log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// The leader epoch of its last record.
    pub last_epoch: LeaderEpoch,
    /// Its log end offset.
    pub offset: Offset,
    /// The offset below which it knows the records to be committed. If it has lost its end, they may have been.
    pub high_watermark: Offset,
}

impl LogEnd {
    const ENCODED_BYTES: usize = 40;

    /// Appends this entry to a heartbeat's list. As an array of structures, a long list would exceed the limit on a request's cost.
    pub fn encode(self, topic: TopicId, index: PartitionIndex, list: &mut Vec<u8>) {
        list.put_u128(topic.0.0);
        list.put_i32(index.0);
        list.put_i32(self.last_epoch.0);
        list.put_i64(self.offset.0);
        list.put_i64(self.high_watermark.0);
    }

    /// Decodes a heartbeat's list.
    #[must_use]
    pub fn decode_all(list: &[u8]) -> BTreeMap<(TopicId, PartitionIndex), Self> {
        let entries = list.as_chunks::<{ Self::ENCODED_BYTES }>().0.iter().map(|entry| {
            let mut entry = entry.as_slice();
            let key = (TopicId(Uuid(entry.get_u128())), PartitionIndex(entry.get_i32()));
            (
                key,
                Self {
                    last_epoch: LeaderEpoch(entry.get_i32()),
                    offset: Offset(entry.get_i64()),
                    high_watermark: Offset(entry.get_i64()),
                },
            )
        });
        entries.collect_ordered()
    }
}

/// The logs that one broker has reported.
pub type LogEnds = Arc<BTreeMap<(TopicId, PartitionIndex), LogEnd>>;

/// A broker that is ready to lead, and is fenced or waits for a deferred election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReturningBroker {
    /// The broker.
    pub identity: BrokerIdentity,
    /// Whether its previous process did not shut down cleanly, or a log has lost flushed records since.
    /// Kafka and earlier releases do not report that.
    pub has_crashed: bool,
    /// Its open replicas of partitions that have others.
    pub log_ends: LogEnds,
    /// How long it has been ready.
    pub waited_ms: u64,
}

/// How long crashed replicas wait for the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryWait {
    /// The wait for every replica.
    pub all_ms: u64,
    /// The wait for a second candidate, without which one bad disk would decide.
    pub second_ms: u64,
}

impl RecoveryWait {
    /// Derives both waits from `klamm.recovery.wait.ms` and `broker.session.timeout.ms`.
    #[must_use]
    pub fn new(wait_ms: u64, session_timeout_ms: u64) -> Self {
        Self { all_ms: wait_ms.min(session_timeout_ms), second_ms: wait_ms }
    }
}

/// The time for which the voters have waited for each other before they elected this controller.
///
/// It counts only between nodes that are both voters and brokers. Any other broker could not have shown that it was there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoterWait {
    /// The voters that have waited.
    pub present: Vec<NodeId>,
    /// The voters that have given no sign of life.
    pub missing: Vec<NodeId>,
    /// The time since that wait began.
    pub waited_ms: u64,
}

/// A request to unfence the brokers that need not wait any longer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfenceBrokers {
    /// All brokers that want to be unfenced, or wait for a deferred election.
    pub brokers: Vec<ReturningBroker>,
    /// The last report of every broker. An unfenced one reports the partitions that have no leader.
    pub reports: BTreeMap<NodeId, LogEnds>,
    /// The brokers that are unfenced but may be dead.
    pub silent: Vec<NodeId>,
    /// The limits of the wait.
    pub wait: RecoveryWait,
    /// The part of it that the voters have done.
    pub voter_wait: VoterWait,
}

impl Controller {
    pub(super) fn unfence_brokers(&self, command: &UnfenceBrokers) -> Decision {
        let (records, unfenced) = self.unfence(command, &|_| false);
        self.write(records, ControllerReply::UnfenceBrokers(unfenced))
    }

    /// Returns the records that unfence the waiting brokers, if one is a candidate for a partition whose unclean election
    /// `is_requested`. That election would otherwise overtake it.
    pub(super) fn end_wait(&self, is_requested: &dyn Fn(&NamedPartition) -> bool) -> Vec<MetadataRecord> {
        self.returning.as_ref().map_or_else(Vec::new, |command| self.unfence(command, is_requested).0)
    }

    fn unfence(
        &self,
        command: &UnfenceBrokers,
        is_requested: &dyn Fn(&NamedPartition) -> bool,
    ) -> (Vec<MetadataRecord>, Vec<BrokerIdentity>) {
        let is_fenced = |broker: &&ReturningBroker| {
            self.current_registration(broker.identity).is_ok_and(|known| known.is_fenced)
        };
        let mut contests = self.contests(command);

        let is_requested = |contest: &Contest<'_>| {
            contest.has_returned_candidate() && is_requested(&(contest.topic.name.to_string(), contest.index))
        };
        let held = if contests.iter().any(is_requested) { BTreeSet::new() } else { held_brokers(&contests) };
        let brokers = command.brokers.iter().filter(is_fenced);
        let brokers = Vec::from_iter(brokers.filter(|broker| !held.contains(&broker.identity.node)));

        let keeps_waiting = |contest: &Contest<'_>| {
            contest.is_waiting()
                && contest.may_be_deferred()
                && !contest.is_urgent()
                && !is_requested(contest)
        };
        let deferred = contests.iter().filter(|contest| contest.was_deferred() || keeps_waiting(contest));
        let deferred = deferred.map(|contest| (contest.topic.id, contest.index)).collect_ordered();
        contests.retain(|contest| !contest.involves(&held));
        // A broker forgets its crash once it is unfenced, so the epochs are skipped as soon as an election is deferred.
        let unchecked = contests.iter().filter(|contest| {
            (contest.is_unchecked() || contest.has_loss())
                && !(keeps_waiting(contest) && contest.was_deferred())
        });
        let unchecked = Vec::from_iter(unchecked.map(|contest| (contest.topic.id, contest.index)));
        contests.retain(|contest| !keeps_waiting(contest));

        let unfence = |broker: &&ReturningBroker| {
            BrokerRegistrationChangeRecord { fenced: -1, ..registration_change(broker.identity) }.into()
        };
        let mut records: Vec<MetadataRecord> = brokers.iter().map(unfence).collect();
        records.extend(contests.iter().filter_map(Contest::elect).map(MetadataRecord::from));
        self.activate_other_partitions(&brokers, deferred, &mut records);

        if !unchecked.is_empty() {
            let after = self.after(&records);
            records.extend(unchecked.into_iter().filter_map(|(topic, index)| {
                Some(election_record(topic, index, after.image().partition(topic, index)?))
            }));
        }

        let is_unfenced = |identity: &BrokerIdentity| {
            brokers.iter().any(|broker| broker.identity == *identity)
                || self.current_registration(*identity).is_ok_and(|known| !known.is_fenced)
        };
        let unfenced = command.brokers.iter().map(|broker| broker.identity).filter(is_unfenced).collect();
        (records, unfenced)
    }

    /// Adds the changes that unfencing each broker by itself would still make after `records`, but elects no leader for the
    /// partitions that are already `decided`.
    fn activate_other_partitions(
        &self,
        brokers: &[&ReturningBroker],
        mut decided: BTreeSet<(TopicId, PartitionIndex)>,
        records: &mut Vec<MetadataRecord>,
    ) {
        let mut after = self.clone();
        let mut applied_count = 0;
        let election = |record: &MetadataRecord| match record {
            MetadataRecord::PartitionChange(change) if change.leader >= 0 => {
                Some((TopicId(change.topic_id), PartitionIndex(change.partition_id)))
            }
            _ => None,
        };

        for broker in brokers {
            for record in &records[applied_count..] {
                after.apply(after.image().next_offset(), record);
                decided.extend(election(record));
            }
            applied_count = records.len();

            let changes = partition_changes(&after, broker.identity.node, NodeEvent::Activated);
            records.extend(
                changes
                    .into_iter()
                    .filter(|change| election(change).is_none_or(|key| !decided.contains(&key))),
            );
        }
    }

    fn contests<'a>(&'a self, command: &'a UnfenceBrokers) -> Vec<Contest<'a>> {
        let mut contests = Vec::new();
        for topic in self.image().topics().values() {
            let elector = Elector::new(self, topic).with_silent(&command.silent);
            for (index, partition) in &topic.partitions {
                let candidates = || partition.isr.iter().chain(&partition.elr);
                let is_deferred = is_deferred(self.image(), partition);
                let has_live_candidate = candidates().any(|node| elector.is_alive(partition, *node));
                if !is_deferred && (has_live_candidate || partition.replicas.len() == 1) {
                    continue;
                }

                let takes_part = |broker: &&ReturningBroker| {
                    let is_waiting = || is_deferred && candidates().any(|node| *node == broker.identity.node);
                    self.current_registration(broker.identity)
                        .is_ok_and(|known| known.is_fenced || is_waiting())
                };
                let returned = partition
                    .replicas
                    .iter()
                    .filter_map(|node| command.brokers.iter().find(|broker| broker.identity.node == *node));
                contests.push(Contest {
                    controller: self,
                    command,
                    elector,
                    topic,
                    index: *index,
                    partition,
                    returned: returned.filter(takes_part).collect(),
                });
            }
        }
        contests
    }

    /// Returns whether every voter would end a deferred election if it became the active controller.
    fn can_defer_elections(&self) -> bool {
        self.other_voters.iter().all(|node| {
            let voter = self.image().controllers().get(node);
            voter.is_some_and(|voter| voter.features.contains_key(KLAMM_DEFERRED_ELECTIONS))
        })
    }
}

/// Returns the brokers that stay fenced.
fn held_brokers(contests: &[Contest<'_>]) -> BTreeSet<NodeId> {
    // A broker also waits with its rivals for other partitions, because it would otherwise win those.
    let mut held = BTreeSet::new();
    loop {
        let count = held.len();
        for contest in contests {
            if contest.involves(&held) || contest.is_waiting() && !contest.may_be_deferred() {
                let returned = contest.returned.iter().map(|broker| broker.identity.node);
                held.extend(returned.filter(|node| !contest.controller.image().is_active(*node)));
            }
        }
        if held.len() == count {
            break;
        }
    }

    // Brokers that keep arriving must not prolong the wait without limit.
    let must_end = |contest: &Contest<'_>| {
        contest.is_urgent() || contest.waited_ms() / 2 >= contest.command.wait.second_ms
    };
    if contests.iter().any(|contest| contest.involves(&held) && must_end(contest)) {
        held.clear();
    }
    held
}

/// A partition that has no live candidate, or whose election is deferred.
struct Contest<'a> {
    controller: &'a Controller,
    command: &'a UnfenceBrokers,
    elector: Elector<'a>,
    topic: &'a TopicImage,
    index: PartitionIndex,
    partition: &'a PartitionImage,
    /// The replicas that want to be unfenced or have been waiting to lead, the preferred one first.
    returned: Vec<&'a ReturningBroker>,
}

impl Contest<'_> {
    fn involves(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.returned.iter().any(|broker| nodes.contains(&broker.identity.node))
    }

    fn waited_ms(&self) -> u64 {
        self.returned.iter().map(|broker| broker.waited_ms).max().unwrap_or(0)
    }

    /// Returns for how long a broker has been waited for by the voters, if one of the returned replicas was among them.
    fn missed_by_voters_ms(&self, node: NodeId) -> u64 {
        let VoterWait { present, missing, waited_ms } = &self.command.voter_wait;
        let has_waited = self.returned.iter().any(|broker| present.contains(&broker.identity.node));
        if has_waited && missing.contains(&node) { *waited_ms } else { 0 }
    }

    /// Returns the replicas that may still return, and that have been waited for less than `wait_ms`.
    fn awaited(&self, wait_ms: u64) -> impl Iterator<Item = NodeId> {
        self.partition.replicas.iter().copied().filter(move |node| {
            self.controller.image().broker(*node).is_some()
                && self.elector.is_online(self.partition, *node)
                && !self.is_present(*node)
                && self.waited_ms().max(self.missed_by_voters_ms(*node)) < wait_ms
        })
    }

    fn is_waiting(&self) -> bool {
        let candidates = || self.returned.iter().filter(|broker| self.is_candidate(broker.identity.node));
        if candidates().any(|broker| !broker.has_crashed)
            || self.returned.iter().all(|broker| !broker.has_crashed)
        {
            return false;
        }

        let RecoveryWait { all_ms, second_ms } = self.command.wait;
        self.awaited(all_ms).next().is_some()
            || candidates().count() == 1 && self.awaited(second_ms).any(|node| self.is_candidate(node))
    }

    fn was_deferred(&self) -> bool {
        is_deferred(self.controller.image(), self.partition)
    }

    /// Returns whether the rest of the wait can pass with the returned brokers unfenced. The absent candidates must be fenced, so
    /// that they come back with a report of their logs.
    fn may_be_deferred(&self) -> bool {
        let is_unfenced = |node| self.is_candidate(node) && self.controller.image().is_active(node);
        self.was_deferred()
            || !self.partition.has_leader()
                && self.awaited(self.command.wait.all_ms).next().is_none()
                && !self.partition.replicas.iter().copied().any(is_unfenced)
                && self.controller.can_defer_elections()
    }

    /// Returns whether an unclean election could overtake a candidate that is kept waiting.
    fn is_urgent(&self) -> bool {
        self.elector.is_unclean_allowed
            && self.has_returned_candidate()
            && self
                .partition
                .replicas
                .iter()
                .any(|node| !self.is_candidate(*node) && self.elector.is_alive(self.partition, *node))
    }

    fn has_returned_candidate(&self) -> bool {
        self.returned.iter().any(|broker| self.is_candidate(broker.identity.node))
    }

    /// Returns whether one crashed candidate is elected although another, which may have more, is absent.
    fn is_unchecked(&self) -> bool {
        let (present, absent): (Vec<NodeId>, Vec<NodeId>) = self
            .partition
            .replicas
            .iter()
            .filter(|node| self.is_candidate(**node))
            .partition(|node| self.is_present(**node));
        matches!(present[..], [only] if self.has_crashed(only)) && !absent.is_empty()
    }

    /// Returns whether a candidate has lost records that no other log has. A leader from outside the ISR must not reuse their offsets.
    fn has_loss(&self) -> bool {
        let key = (self.topic.id, self.index);
        let returned = || self.returned.iter().filter_map(|broker| broker.log_ends.get(&key));
        let present = self.partition.replicas.iter().filter(|node| self.is_present(**node));
        let running = present.filter_map(|node| self.command.reports.get(node)?.get(&key));
        let committed = returned().map(|end| end.high_watermark).max();
        committed > returned().chain(running).map(|end| end.offset).max()
    }

    /// Elects the most complete log. Returns `None` if no candidate has reported one, and unfencing will elect one of them.
    fn elect(&self) -> Option<PartitionChangeRecord> {
        let reports = self.returned.iter().filter_map(|broker| {
            Some((broker.identity.node, *broker.log_ends.get(&(self.topic.id, self.index))?))
        });
        let (candidates, others): (Vec<_>, Vec<_>) = reports
            .filter(|(node, _)| self.elector.is_online(self.partition, *node))
            .partition(|(node, _)| self.is_candidate(*node));
        let appoint = |leader, equal: &[NodeId], forgetful| {
            self.elector.appoint(self.topic.id, self.index, self.partition, leader, equal, forgetful)
        };
        let Some((best, best_end)) = most_complete(&candidates) else {
            let mut returned = self.returned.iter().map(|broker| broker.identity.node);
            let leader = returned.find(|node| {
                self.was_deferred()
                    && self.is_candidate(*node)
                    && self.elector.is_online(self.partition, *node)
            })?;
            return appoint(leader, &[leader], None);
        };

        // A leader that is only silent is replaced now if its successor would otherwise be any of several crashed replicas, or if
        // the voters have already missed it for as long as the brokers would wait.
        let have_all_crashed = candidates.iter().all(|(node, _)| self.has_crashed(*node));
        let is_overdue = self.missed_by_voters_ms(self.partition.leader) > self.command.wait.all_ms;
        if self.partition.has_leader() && !(have_all_crashed && (candidates.len() > 1 || is_overdue)) {
            return None;
        }
        if let Some(unreported) =
            self.unreported_candidate().filter(|_| have_all_crashed && candidates.len() == 1)
        {
            return appoint(unreported, &[unreported], None);
        }

        let running = self
            .partition
            .replicas
            .iter()
            .filter(|node| !self.is_candidate(**node) && self.elector.is_alive(self.partition, **node));
        let running = running.filter_map(|node| {
            Some((*node, *self.command.reports.get(node)?.get(&(self.topic.id, self.index))?))
        });
        let longer = Vec::from_iter(
            others.into_iter().chain(running).filter(|(_, end)| self.shows_loss(*end, best, best_end)),
        );
        let (leader, leader_end) = most_complete(&longer).unwrap_or((best, best_end));

        // A shorter log leaves the ISR, because it would otherwise succeed a leader that fails at once.
        let is_equal =
            |end: &LogEnd| (end.last_epoch, end.offset) == (leader_end.last_epoch, leader_end.offset);
        let equal = Vec::from_iter(candidates.iter().filter(|(_, end)| is_equal(end)).map(|(node, _)| *node));
        let committed = candidates.iter().map(|(_, end)| end.high_watermark).max()?.min(leader_end.offset);
        let forgetful = candidates.iter().find(|(_, end)| end.offset < committed).map(|(node, _)| *node);
        appoint(leader, &equal, forgetful)
    }

    /// Returns a candidate that reports no logs, because it was only paused, or runs Kafka or an earlier release.
    fn unreported_candidate(&self) -> Option<NodeId> {
        let unreported =
            self.returned.iter().filter(|broker| !broker.has_crashed && broker.log_ends.is_empty());
        unreported
            .map(|broker| broker.identity.node)
            .find(|node| self.is_candidate(*node) && self.elector.is_online(self.partition, *node))
    }

    fn has_crashed(&self, node: NodeId) -> bool {
        self.returned.iter().any(|broker| broker.identity.node == node && broker.has_crashed)
    }

    /// Returns whether a replica that is not a candidate, and whose log ends at `other`, has records that `best` has lost.
    fn shows_loss(&self, other: LogEnd, best: NodeId, best_end: LogEnd) -> bool {
        let image = self.controller.image();

        // A mirrored topic may have been rewound while the other replica was away.
        if !self.has_crashed(best) || image.topic_setting(&self.topic.name, LINK_SETTING).is_some() {
            return false;
        }

        // A later epoch alone proves nothing: its records may never have been committed, unlike the ones that they replace.
        let knows_more = other.last_epoch >= best_end.last_epoch && other.high_watermark > best_end.offset;
        let is_extension = (other.last_epoch == best_end.last_epoch || best_end.offset == Offset(0))
            && other.offset > best_end.offset;
        let has_flushed =
            image.broker(best).is_some_and(|broker| self.controller.has_flushed(broker, &self.topic.name));
        knows_more || is_extension && !has_flushed
    }

    /// The last known leader counts once it is the only choice.
    fn is_candidate(&self, node: NodeId) -> bool {
        let PartitionImage { isr, elr, last_known_elr, .. } = self.partition;
        isr.contains(&node)
            || elr.contains(&node)
            || isr.is_empty() && elr.is_empty() && *last_known_elr == [node]
    }

    fn is_present(&self, node: NodeId) -> bool {
        self.elector.is_alive(self.partition, node)
            || self.returned.iter().any(|broker| broker.identity.node == node)
    }
}

/// Returns the first of the logs that reach the furthest. A log whose records have all expired may have no epoch, so the high
/// watermarks are compared first.
fn most_complete(logs: &[(NodeId, LogEnd)]) -> Option<(NodeId, LogEnd)> {
    let committed = logs.iter().map(|(_, end)| end.high_watermark).max()?;
    logs.iter().copied().min_by_key(|(_, end)| Reverse((end.offset >= committed, end.last_epoch, end.offset)))
}
