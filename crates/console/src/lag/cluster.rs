//! One cluster: its topics with their ends, its groups with their pairs, and what could not be seen of it.
//!
//! **Invariant:** a pair is judged only in a round that saw both its partition's end and its group's commits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_client::TopicPartition;
use klamm_protocol::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};

use super::ends::Ends;
use super::history::History;
use super::pair::{Grain, Owner, Pair, Probe, SLOTS, Status};

const PROBES_MAX: usize = 100;
const STRANDED: &str = "the queue's delivery state is missing or unreadable";
/// A group without members is left out after so long without a commit.
const FORGOTTEN_MS: i64 = 7 * 86_400_000;

/// What is not skipped lasts through a restart.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct ClusterLag {
    pub(crate) cluster_id: String,
    pub(crate) topics: BTreeMap<Arc<str>, Topic>,
    pub(crate) groups: BTreeMap<String, Group>,
    /// By group.
    pub(crate) incidents: BTreeMap<String, Incident>,
    /// The end of the last round.
    pub(crate) time: i64,
    #[serde(skip)]
    pub(crate) grain: Grain,
    #[serde(skip)]
    pub(crate) brokers: BTreeMap<i32, String>,
    /// For each thing: since when, and why.
    #[serde(skip)]
    pub(crate) missing: BTreeMap<&'static str, (i64, String)>,
    /// How long the last round took; `None` before the first.
    #[serde(skip)]
    pub(crate) round_ms: Option<i64>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Topic {
    id: String,
    #[serde(skip)]
    pub(crate) partitions: Vec<(Placement, Ends)>,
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
    /// Boxed: a node of the map has room for eleven.
    pub(crate) pairs: BTreeMap<(Arc<str>, i32), Box<Pair>>,
    /// When its commits were last known.
    pub(crate) seen_at: i64,
    #[serde(skip)]
    pub(crate) member_count: usize,
    /// It only keeps offsets.
    #[serde(skip)]
    pub(crate) is_simple: bool,
    /// For a share group: since when its delivery state has been missing or unreadable.
    #[serde(skip)]
    pub(crate) stateless_since: Option<i64>,
    /// That has lasted too long to be a member's first fetch or a coordinator's move.
    #[serde(skip)]
    pub(crate) is_stranded: bool,
    /// Saved apart.
    #[serde(skip)]
    pub(crate) history: Arc<History>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Incident {
    /// Empty until it is open.
    pub(crate) id: String,
    pub(crate) since: i64,
    /// The worst that was told, and when it was told last.
    pub(crate) told: Option<(Status, i64)>,
    /// It was well in the last round.
    pub(crate) is_calm: bool,
}

impl Group {
    /// The partition that says the most: the worst, and of those the one whose records wait the longest.
    pub(crate) fn worst(&self) -> Option<(&(Arc<str>, i32), &Pair)> {
        self.pairs
            .iter()
            .map(|(at, pair)| (at, &**pair))
            .max_by_key(|(_, pair)| (pair.status(), pair.verdict.age_ms, pair.verdict.lag))
    }

    /// Notes whether a share group's delivery state was found in this round.
    pub(crate) fn handle_share_state(&mut self, now: i64, is_missing: bool, grain: Grain) {
        self.stateless_since = is_missing.then(|| self.stateless_since.unwrap_or(now));
        self.is_stranded = self.stateless_since.is_some_and(|since| now - since >= grain.patience_ms);
    }

    /// Why the group is not OK, without numbers.
    pub(crate) fn gist(&self) -> &'static str {
        if self.is_stranded {
            return STRANDED;
        }
        self.worst().map_or("", |(_, pair)| pair.verdict.reason.gist())
    }

    pub(crate) fn status(&self) -> Status {
        if self.is_stranded {
            return Status::Err;
        }
        self.worst().map_or(Status::Ok, |(_, pair)| pair.status().min(Status::Err))
    }

    pub(crate) fn words(&self) -> String {
        match self.worst() {
            _ if self.is_stranded => format!(
                "{STRANDED}; if __share_group_state has lost it, stop the members and reset the group's offsets"
            ),
            None => "nothing is committed".to_owned(),
            Some((_, pair)) if pair.verdict.reason == super::pair::Reason::CaughtUp => pair.words(),
            Some(((topic, partition), pair)) => format!("{topic}-{partition}: {}", pair.words()),
        }
    }

    pub(crate) fn lag(&self) -> i64 {
        self.pairs.values().fold(0, |sum, pair| sum.saturating_add(pair.verdict.lag))
    }

    /// Unknown if it is for any partition: that may be the oldest.
    pub(crate) fn age_ms(&self) -> Option<i64> {
        self.pairs.values().try_fold(None, |most, pair| Some(most.max(Some(pair.verdict.age_ms?))))?
    }

    pub(crate) fn completeness(&self) -> f64 {
        self.pairs.values().filter(|pair| pair.slots.len() == SLOTS).count() as f64
            / self.pairs.len().max(1) as f64
    }

    /// `owners` has each member's partitions. In a stable group they cover every topic that any member subscribes to.
    pub(crate) fn handle_members(&mut self, owners: Vec<(Owner, klamm_client::Partitions)>, is_stable: bool) {
        self.member_count = owners.len();
        let topics: BTreeSet<&str> =
            owners.iter().flat_map(|(_, all)| all).map(|at| &*at.topic).collect_ordered();
        let members: Arc<BTreeSet<String>> =
            Arc::new(owners.iter().map(|(owner, _)| owner.member_id.clone()).collect_ordered());
        for ((topic, _), pair) in &mut self.pairs {
            // If its owner has left and other members have stayed, the topic has lost its reader. When all
            // members have changed, the application was probably redeployed.
            let is_deserted = pair.last_owner.as_ref().is_some_and(|(owner, others)| {
                !members.contains(&owner.member_id) && !members.is_disjoint(others)
            });
            // During a rebalance the assignments are incomplete, so the last stable state counts.
            let lacks_topic = if is_stable {
                !topics.is_empty() && !is_deserted
            } else {
                pair.is_unsubscribed && !owners.is_empty()
            };
            pair.is_unsubscribed = lacks_topic && !topics.contains(&**topic);
            pair.last_owner.take_if(|_| pair.is_unsubscribed);
            pair.owner = None;
        }
        for (owner, partitions) in owners.into_iter().map(|(owner, partitions)| (Arc::new(owner), partitions))
        {
            for at in partitions {
                if let Some(pair) = self.pairs.get_mut(&(at.topic, at.partition)) {
                    pair.owner = Some(owner.clone());
                    pair.last_owner = Some((owner.clone(), members.clone()));
                }
            }
        }
    }
}

fn ends_of<'a>(
    topics: &'a BTreeMap<Arc<str>, Topic>,
    (topic, partition): &(Arc<str>, i32),
) -> Option<&'a Ends> {
    Some(&topics.get(topic)?.partitions.get(*partition as usize)?.1)
}

impl ClusterLag {
    pub(crate) fn group(&self, name: &str) -> Option<&Group> {
        self.groups.get(name).filter(|it| {
            it.member_count > 0
                || it.is_stranded
                || it.pairs.values().any(|pair| self.time - pair.last().time < FORGOTTEN_MS)
        })
    }

    pub(crate) fn shown_groups(&self) -> impl Iterator<Item = (&String, &Group)> {
        self.groups.keys().filter_map(|name| Some((name, self.group(name)?)))
    }

    /// All topics, each with its id. One that is gone, or has a new id, takes its pairs with it.
    pub(crate) fn handle_topics(&mut self, topics: impl Iterator<Item = (String, String, Vec<Placement>)>) {
        let mut gone = std::mem::take(&mut self.topics);
        for (name, id, placements) in topics {
            let kept =
                gone.get(&*name).is_some_and(|it| it.id == id).then(|| gone.remove_entry(&*name)).flatten();
            let (name, mut topic) =
                kept.unwrap_or_else(|| (name.into(), Topic { id, partitions: Vec::new() }));
            topic.partitions.resize_with(placements.len(), Default::default);
            topic.partitions.iter_mut().zip(placements).for_each(|(own, placement)| own.0 = placement);
            self.topics.insert(name, topic);
        }
        self.groups
            .values_mut()
            .filter(|_| !gone.is_empty())
            .for_each(|group| group.pairs.retain(|at, _| !gone.contains_key(&at.0)));
    }

    pub(crate) fn ends_of(&self, at: &TopicPartition) -> Option<&Ends> {
        ends_of(&self.topics, &(at.topic.clone(), at.partition))
    }

    pub(crate) fn ends(&mut self, at: &TopicPartition) -> Option<&mut Ends> {
        Some(&mut self.topics.get_mut(&at.topic)?.partitions.get_mut(at.partition as usize)?.1)
    }

    /// `is_commit`: it is known to be new, even if the offset is the old one.
    pub(crate) fn handle_offset(
        &mut self,
        now: i64,
        group: &str,
        at: &TopicPartition,
        offset: i64,
        is_commit: bool,
    ) -> Option<&mut Pair> {
        let key = (self.topics.get_key_value(&at.topic)?.0.clone(), at.partition);
        let (end, pair) =
            (ends_of(&self.topics, &key)?.end(), self.groups.get_mut(group)?.pairs.entry(key).or_default());
        if pair.slots.back().is_none_or(|last| last.time < now && (is_commit || last.offset != offset)) {
            pair.commit(now, offset, end);
        }
        Some(pair)
    }

    fn seen_pairs(&mut self, now: i64) -> impl Iterator<Item = (&(Arc<str>, i32), &mut Pair, &Ends)> {
        let (topics, pairs) = (
            &self.topics,
            self.groups
                .values_mut()
                .filter(move |group| group.seen_at == now)
                .flat_map(|group| &mut group.pairs),
        );
        pairs.filter_map(move |(at, pair)| {
            Some((at, &mut **pair, ends_of(topics, at).filter(|ends| ends.seen_at == now)?))
        })
    }

    /// The records to look at in this round; the others wait, and are estimated meanwhile.
    pub(crate) fn probes(&mut self, now: i64) -> Vec<(TopicPartition, i64)> {
        let grain = self.grain;
        let needs = self.seen_pairs(now).filter_map(|(at, pair, ends)| {
            Some((pair.need_of_probe(now, ends, grain)?, at, pair.first_unread(ends)))
        });
        let mut needs: Vec<_> = needs.collect();
        needs.sort_unstable();
        needs.dedup();
        needs
            .into_iter()
            .rev()
            .take(PROBES_MAX)
            .map(|(_, at, offset)| (TopicPartition::new(&at.0, at.1), offset))
            .collect()
    }

    pub(crate) fn judge(
        &mut self,
        now: i64,
        probes: &BTreeMap<(TopicPartition, i64), Probe>,
        sees_all_commits: bool,
    ) {
        let grain = self.grain;
        for (at, pair, ends) in self.seen_pairs(now) {
            if let Some(probe) = probes
                .get(&(TopicPartition { topic: at.0.clone(), partition: at.1 }, pair.first_unread(ends)))
            {
                pair.handle_probe(*probe, ends);
            }
            pair.judge(now, ends, grain, sees_all_commits);
        }
        for group in self.groups.values_mut().filter(|it| it.seen_at == now && !it.pairs.is_empty()) {
            let (lag, age_ms) = (group.lag(), group.age_ms());
            Arc::make_mut(&mut group.history).note(now, lag, age_ms);
        }
        self.time = now;
    }
}
