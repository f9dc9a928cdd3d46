//! The lag state of one cluster: its topics and their end offsets, its groups, and the data that the monitor
//! could not fetch.
//!
//! A *pair* is one group in one partition ([`GroupPartition`]). A *round* is one poll of the cluster by the
//! monitor.
//!
//! **Invariant:** a pair is evaluated only in a round that observed both the partition's end offset and the
//! group's commits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_admin::progress::total_lag;
use klamm_client::TopicPartition;
use klamm_client::admin::ListedOffset;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;
use serde::{Deserialize, Serialize};

use super::end_offsets::EndOffsets;
use super::history::History;
use super::pair::{GroupPartition, Owner, Probe, Status, Timing, WINDOW_LEN};
use super::throughput::{MinuteSums, Rounds};

const PROBES_MAX: usize = 100;
const SHARE_STATE_LOST: &str = "the queue's delivery state is missing or unreadable";
/// A group without members is hidden once it has not committed for this long.
const INACTIVE_GROUP_MS: i64 = 7 * 86_400_000;
/// Kafka's console consumer invents a group with this prefix, and never commits in it.
const CONSOLE_CONSUMER_PREFIX: &str = "console-consumer-";

/// Everything that the monitor knows about one cluster. Fields without `#[serde(skip)]` survive a restart.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct ClusterLag {
    pub(crate) cluster_id: String,
    pub(crate) topics: BTreeMap<Arc<str>, Topic>,
    pub(crate) groups: BTreeMap<String, Group>,
    /// The incidents by group name.
    pub(crate) incidents: BTreeMap<String, Incident>,
    /// The incidents that closed recently while another node was the notifier, by group name.
    #[serde(skip)]
    pub(crate) unreported_closures: BTreeMap<String, ClosedIncident>,
    /// The time at which the last round ended.
    pub(crate) time: i64,
    /// The monitor's polling interval and grace period.
    #[serde(skip)]
    pub(crate) timing: Timing,
    #[serde(skip)]
    pub(crate) brokers: BTreeMap<i32, String>,
    /// For each kind of data that could not be fetched: since when it has been unavailable, and why.
    #[serde(skip)]
    pub(crate) missing: BTreeMap<&'static str, (i64, String)>,
    /// How long the last round took, or `None` before the first round.
    #[serde(skip)]
    pub(crate) round_ms: Option<i64>,
    #[serde(skip)]
    pub(crate) rounds: Rounds,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Topic {
    id: String,
    #[serde(skip)]
    pub(crate) partitions: Vec<(Placement, EndOffsets)>,
    /// The records written in each minute.
    #[serde(skip)]
    written: Arc<MinuteSums>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Placement {
    pub(crate) leader: Option<i32>,
    pub(crate) is_preferred: bool,
    pub(crate) replica_count: u16,
    pub(crate) in_sync_count: u16,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Group {
    /// The values are boxed because each B-tree node reserves space for eleven of them.
    pub(crate) pairs: BTreeMap<(Arc<str>, i32), Box<GroupPartition>>,
    /// When the group's commits were last observed.
    pub(crate) seen_at: i64,
    #[serde(skip)]
    pub(crate) member_count: usize,
    /// Whether the group only stores offsets and does not use group membership.
    #[serde(skip)]
    pub(crate) is_simple: bool,
    /// For a share group, the time since which its delivery state has been missing or unreadable.
    #[serde(skip)]
    pub(crate) stateless_since: Option<i64>,
    /// Whether the state has been missing for too long to be explained by a member's first fetch or by a
    /// coordinator change.
    #[serde(skip)]
    pub(crate) is_stranded: bool,
    /// Whether records have been seen waiting for a retry. The position moves back when such a wait ends.
    #[serde(skip)]
    pub(crate) has_retries: bool,
    /// Whether the group is a queue that has not started in a partition with records.
    #[serde(skip)]
    has_unstarted_partition: bool,
    /// For each partition in which a queue has not started, the end offset beyond which it must have.
    #[serde(skip)]
    unstarted_ends: Vec<(TopicPartition, i64)>,
    /// The history is saved separately.
    #[serde(skip)]
    pub(crate) history: Arc<History>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Incident {
    /// Empty until the incident opens.
    pub(crate) id: String,
    pub(crate) since: i64,
    /// The status in this node's last notification, and when that notification was sent.
    pub(crate) last_sent: Option<(Status, i64)>,
    /// Whether the group was healthy in the last round.
    pub(crate) is_calm: bool,
    /// Whether another node has been the notifier since this node's last notification.
    #[serde(skip)]
    pub(crate) needs_resend: bool,
}

#[derive(Clone)]
pub(crate) struct ClosedIncident {
    pub(crate) incident: Incident,
    pub(crate) closed_at: i64,
}

impl Group {
    /// Returns the partition with the worst status. Ties go to the partition whose records have waited
    /// longest, and then to one whose lag is unknown.
    pub(crate) fn worst(&self) -> Option<(&(Arc<str>, i32), &GroupPartition)> {
        self.pairs.iter().map(|(key, pair)| (key, &**pair)).max_by_key(|(_, pair)| {
            (pair.status(), pair.verdict.age_ms.unwrap_or(0), pair.lag().is_none(), pair.verdict.lag)
        })
    }

    /// Records the partitions in which a queue has no start offset, in ascending order and with their end offsets. Returns whether
    /// any should have one.
    pub(crate) fn handle_unstarted(
        &mut self,
        partitions: &[(&TopicPartition, Option<i64>)],
        has_members: bool,
    ) -> bool {
        let before = std::mem::take(&mut self.unstarted_ends);
        let mut is_missing = false;
        for &(partition, end) in partitions {
            let has_started = self.pairs.contains_key(&(partition.topic.clone(), partition.partition));
            let known =
                before.binary_search_by(|(other, _)| other.cmp(partition)).ok().map(|at| before[at].1);
            let is_watched = has_members || self.stateless_since.is_some();
            let idle_end = if has_started { Some(-1) } else { known.or(end).filter(|_| is_watched) };
            self.unstarted_ends.extend(idle_end.map(|idle_end| (partition.clone(), idle_end)));
            is_missing |= idle_end.is_some_and(|idle_end| end.unwrap_or(0) > idle_end);
        }
        self.has_unstarted_partition = partitions.iter().any(|(_, end)| *end != Some(0));
        is_missing
    }

    /// Records whether a share group's delivery state was found in this round.
    pub(crate) fn handle_share_state(&mut self, now: i64, is_missing: bool, timing: Timing) {
        self.stateless_since = is_missing.then(|| self.stateless_since.unwrap_or(now));
        self.is_stranded = self.stateless_since.is_some_and(|since| now - since >= timing.grace_ms);
    }

    /// Returns why the group is not OK, without numbers.
    pub(crate) fn summary(&self) -> &'static str {
        if self.is_stranded {
            return SHARE_STATE_LOST;
        }
        self.worst().map_or("", |(_, pair)| pair.verdict.reason.summary())
    }

    pub(crate) fn status(&self) -> Status {
        if self.is_stranded {
            return Status::Err;
        }
        self.worst().map_or(Status::Ok, |(_, pair)| pair.status().min(Status::Err))
    }

    pub(crate) fn describe(&self) -> String {
        match self.worst() {
            _ if self.is_stranded => format!(
                "{SHARE_STATE_LOST}; if __share_group_state has lost it, stop the members and reset the group's offsets"
            ),
            None => "no committed offsets".to_owned(),
            Some((_, pair)) if pair.status() == Status::Ok && pair.lag() == Some(0) => match self.lag() {
                Some(_) => pair.describe(),
                None => "the queue has not started in every partition, so the lag is unknown".to_owned(),
            },
            Some(((topic, partition), pair)) => format!("{topic}-{partition}: {}", pair.describe()),
        }
    }

    pub(crate) fn lag(&self) -> Option<i64> {
        let is_whole = !self.has_unstarted_partition && self.stateless_since.is_none();
        total_lag(&Vec::from_iter(self.pairs.values().map(|pair| pair.lag()))).filter(|_| is_whole)
    }

    /// Like [`GroupPartition::alerting_lag`], for the whole group.
    pub(crate) fn alerting_lag(&self) -> Option<i64> {
        let is_seen = self.pairs.values().all(|pair| !pair.is_stale);
        self.lag().or(Some(self.least_lag()).filter(|lag| is_seen && *lag > 0))
    }

    /// Returns the number of records that are known to be waiting.
    pub(crate) fn least_lag(&self) -> i64 {
        self.pairs.values().fold(0, |sum, pair| sum.saturating_add(pair.verdict.lag.max(0)))
    }

    /// Returns the age of the oldest unread record. It is unknown if the age is unknown for any partition,
    /// because that partition may hold the oldest record.
    pub(crate) fn age_ms(&self) -> Option<i64> {
        self.pairs.values().try_fold(None, |oldest, pair| Some(oldest.max(Some(pair.age_ms()?))))?
    }

    /// Like [`Self::alerting_lag`], for the age.
    pub(crate) fn alerting_age_ms(&self) -> Option<i64> {
        let oldest = self.pairs.values().filter_map(|pair| pair.alerting_age_ms()).max();
        self.age_ms().or(oldest.filter(|_| self.lag().is_none() && self.alerting_lag().is_some()))
    }

    pub(crate) fn completeness(&self) -> f64 {
        self.pairs.values().filter(|pair| pair.slots.len() == WINDOW_LEN).count() as f64
            / self.pairs.len().max(1) as f64
    }

    /// Updates the owner of each partition.
    ///
    /// `owners` lists each member with its assignment. In a stable group, the assignments cover every topic
    /// that any member subscribes to.
    pub(crate) fn handle_members(&mut self, owners: Vec<(Owner, klamm_client::Partitions)>, is_stable: bool) {
        self.member_count = owners.len();
        let topics: BTreeSet<&str> = owners
            .iter()
            .flat_map(|(_, assignment)| assignment)
            .map(|topic_partition| &*topic_partition.topic)
            .collect_ordered();
        let members: Arc<BTreeSet<String>> =
            Arc::new(owners.iter().map(|(owner, _)| owner.member_id.clone()).collect_ordered());

        for ((topic, _), pair) in &mut self.pairs {
            // If the owner has left while other members have stayed, the topic has lost its consumer. If all
            // members have changed, the application was probably redeployed.
            let lost_its_consumer = pair.last_owner.as_ref().is_some_and(|(owner, previous_members)| {
                !members.contains(&owner.member_id) && !members.is_disjoint(previous_members)
            });
            // Assignments are incomplete during a rebalance, so keep the last stable state.
            let lacks_topic = if is_stable {
                !topics.is_empty() && !lost_its_consumer
            } else {
                pair.is_unsubscribed && !owners.is_empty()
            };
            pair.is_unsubscribed = lacks_topic && !topics.contains(&**topic);
            if pair.is_unsubscribed {
                pair.last_owner = None;
            }
            pair.owner = None;
        }
        self.pairs.retain(|_, pair| !(pair.is_uncommitted && pair.is_unsubscribed));

        for (owner, partitions) in owners {
            let owner = Arc::new(owner);
            for topic_partition in partitions {
                if let Some(pair) = self.pairs.get_mut(&(topic_partition.topic, topic_partition.partition)) {
                    pair.owner = Some(owner.clone());
                    pair.last_owner = Some((owner.clone(), members.clone()));
                }
            }
        }

        // A reader that leaves without a commit, while nothing waits, has promised nothing.
        if is_stable || self.member_count == 0 {
            self.pairs.retain(|_, pair| !pair.is_uncommitted || pair.owner.is_some() || pair.verdict.lag > 0);
        }
    }
}

fn find_end_offsets<'a>(
    topics: &'a BTreeMap<Arc<str>, Topic>,
    (topic, partition): &(Arc<str>, i32),
) -> Option<&'a EndOffsets> {
    Some(&topics.get(topic)?.partitions.get(*partition as usize)?.1)
}

impl ClusterLag {
    pub(crate) fn group(&self, name: &str) -> Option<&Group> {
        self.groups.get(name).filter(|group| {
            group.member_count > 0
                || group.is_stranded
                || group.pairs.values().any(|pair| self.time - pair.last().time < INACTIVE_GROUP_MS)
        })
    }

    pub(crate) fn active_groups(&self) -> impl Iterator<Item = (&String, &Group)> {
        self.groups.keys().filter_map(|name| Some((name, self.group(name)?)))
    }

    pub(crate) fn partitions_with_lag(&self) -> BTreeSet<TopicPartition> {
        let behind =
            self.groups.values().flat_map(|group| &group.pairs).filter(|(_, pair)| pair.verdict.lag > 0);
        behind
            .map(|((topic, partition), _)| TopicPartition { topic: topic.clone(), partition: *partition })
            .collect_ordered()
    }

    /// Replaces the list of topics. Each item is a name, a topic ID and the partitions.
    ///
    /// When a topic is deleted, or recreated with a new ID, its pairs are dropped.
    pub(crate) fn handle_topics(&mut self, topics: impl Iterator<Item = (String, String, Vec<Placement>)>) {
        let mut removed = std::mem::take(&mut self.topics);
        for (name, id, placements) in topics {
            let existing = removed
                .get(&*name)
                .is_some_and(|topic| topic.id == id)
                .then(|| removed.remove_entry(&*name))
                .flatten();
            let (name, mut topic) =
                existing.unwrap_or_else(|| (name.into(), Topic { id, ..Topic::default() }));
            topic.partitions.resize_with(placements.len(), Default::default);
            for ((current, _), placement) in topic.partitions.iter_mut().zip(placements) {
                *current = placement;
            }
            self.topics.insert(name, topic);
        }
        if !removed.is_empty() {
            for group in self.groups.values_mut() {
                group.pairs.retain(|(topic, _), _| !removed.contains_key(topic));
            }
        }
    }

    pub(crate) fn end_offsets(&self, topic_partition: &TopicPartition) -> Option<&EndOffsets> {
        find_end_offsets(&self.topics, &(topic_partition.topic.clone(), topic_partition.partition))
    }

    /// Returns whether any round has seen the end offset of this partition of the topic with this ID.
    pub(crate) fn has_observed(&self, topic_id: &str, topic_partition: &TopicPartition) -> bool {
        self.topics.get(&topic_partition.topic).is_some_and(|topic| topic.id == topic_id)
            && self.end_offsets(topic_partition).is_some_and(|ends| ends.end().is_some())
    }

    pub(crate) fn end_offsets_mut(&mut self, topic_partition: &TopicPartition) -> Option<&mut EndOffsets> {
        Some(
            &mut self
                .topics
                .get_mut(&topic_partition.topic)?
                .partitions
                .get_mut(topic_partition.partition as usize)?
                .1,
        )
    }

    /// Records a partition's end offset, and adds its growth since the round at `previous_round` to the topic's
    /// throughput. Growth over a longer time is not added, because it would appear as a peak.
    pub(crate) fn handle_end_offset(
        &mut self,
        now: i64,
        previous_round: Option<i64>,
        topic_partition: &TopicPartition,
        listed: &ListedOffset,
    ) -> Option<&mut EndOffsets> {
        let topic = self.topics.get_mut(&topic_partition.topic)?;
        let (_, ends) = topic.partitions.get_mut(topic_partition.partition as usize)?;
        let before = ends.end().filter(|_| Some(ends.seen_at) == previous_round);
        ends.observe(now, listed.offset, listed.leader_epoch);
        if let Some((before, after)) = before.zip(ends.end()).filter(|(before, after)| after > before) {
            Arc::make_mut(&mut topic.written).add(now, after.saturating_sub(before));
        }
        Some(ends)
    }

    /// Returns the records per minute that were written to these topics together, over time.
    pub(crate) fn throughput<'a>(&self, topics: impl Iterator<Item = &'a str>) -> Vec<(i64, i64)> {
        let mut observed = topics.filter_map(|name| Some(&*self.topics.get(name)?.written)).peekable();
        // Zeros would say that nothing was written to a topic that is newer than the last round.
        if observed.peek().is_none() {
            return Vec::new();
        }
        self.rounds.points(observed)
    }

    /// Records a group's committed offset. `is_commit` means that a new commit is known to have happened,
    /// even if the offset has not changed.
    pub(crate) fn handle_offset(
        &mut self,
        now: i64,
        group: &str,
        topic_partition: &TopicPartition,
        offset: i64,
        is_commit: bool,
    ) -> Option<&mut GroupPartition> {
        let key = (self.topics.get_key_value(&topic_partition.topic)?.0.clone(), topic_partition.partition);
        let end = find_end_offsets(&self.topics, &key)?.end();
        let group = self.groups.get_mut(group)?;
        let pair = group.pairs.entry(key).or_default();
        pair.forget_assumption();
        if group.has_retries {
            pair.allow_retries(now, offset);
        }
        if pair.slots.back().is_none_or(|last| last.time < now && (is_commit || last.offset != offset)) {
            pair.commit(now, offset, end);
        }
        Some(pair)
    }

    /// Records that a consumer is assigned a partition. Without a commit, it must at least read what is written from now on.
    pub(crate) fn handle_assignment(&mut self, now: i64, name: &str, partition: &TopicPartition) {
        let is_new = self.groups.get(name).is_some_and(|group| {
            group.seen_at == now && !group.pairs.contains_key(&(partition.topic.clone(), partition.partition))
        });
        if is_new
            && !name.starts_with(CONSOLE_CONSUMER_PREFIX)
            && let Some(end) = self.end_offsets(partition).and_then(EndOffsets::end)
            && let Some(pair) = self.handle_offset(now, name, partition, end, false)
        {
            pair.is_uncommitted = true;
        }
    }

    /// Ends a round, even one that has failed.
    pub(crate) fn set_time(&mut self, now: i64) {
        self.time = now;
        for pair in self.groups.values_mut().flat_map(|group| group.pairs.values_mut()) {
            pair.is_stale = !self.timing.is_recent(pair.verdict.time, now);
        }
    }

    fn observed_pairs(
        &mut self,
        now: i64,
    ) -> impl Iterator<Item = (&(Arc<str>, i32), &mut GroupPartition, &EndOffsets)> {
        let topics = &self.topics;
        let pairs = self
            .groups
            .values_mut()
            .filter(move |group| group.seen_at == now)
            .flat_map(|group| &mut group.pairs);
        pairs.filter_map(move |(key, pair)| {
            Some((key, &mut **pair, find_end_offsets(topics, key).filter(|ends| ends.seen_at == now)?))
        })
    }

    /// Returns the records whose timestamps should be fetched in this round. The timestamps of the others are
    /// estimated until their turn comes.
    pub(crate) fn select_probes(&mut self, now: i64) -> Vec<(TopicPartition, i64)> {
        let timing = self.timing;
        let candidates = self.observed_pairs(now).filter_map(|(key, pair, ends)| {
            Some((pair.probe_priority(now, ends, timing)?, key, pair.first_unread(ends)))
        });
        let mut candidates: Vec<_> = candidates.collect();
        candidates.shared_sort();
        candidates.dedup();
        candidates
            .into_iter()
            .rev()
            .take(PROBES_MAX)
            .map(|(_, (topic, partition), offset)| (TopicPartition::new(topic, *partition), offset))
            .collect()
    }

    pub(crate) fn evaluate(
        &mut self,
        now: i64,
        probes: &BTreeMap<(TopicPartition, i64), Probe>,
        sees_all_commits: bool,
    ) {
        let timing = self.timing;
        for ((topic, partition), pair, ends) in self.observed_pairs(now) {
            let topic_partition = TopicPartition { topic: topic.clone(), partition: *partition };
            if let Some(probe) = probes.get(&(topic_partition, pair.first_unread(ends))) {
                pair.handle_probe(*probe, ends);
            }
            pair.evaluate(now, ends, timing, sees_all_commits);
        }
        self.set_time(now);

        for group in self.groups.values_mut().filter(|group| group.seen_at == now) {
            if let Some(lag @ 0..) = group.lag() {
                let age_ms = group.age_ms();
                Arc::make_mut(&mut group.history).record(now, lag, age_ms);
            }
        }
    }
}
