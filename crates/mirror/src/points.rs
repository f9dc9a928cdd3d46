//! A *point* is a state of the copies in which every transaction is whole, with the group offsets that it has committed. The
//! mirror records one on the target once it has copied all of it, and a failover rolls back to the latest.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::{Admin, CommittedOffset, Error, Offsets, TopicPartition};
use klamm_protocol::records::{BatchBuilder, Codec};
use klamm_util::ordered::CollectOrdered;
use regex::Regex;
use serde::{Deserialize, Serialize};

use crate::clusters::Clusters;
use crate::layout::Topic;
use crate::ledger::Uncommitted;
use crate::own_topics;

pub(crate) const TOPIC: &str = "__klamm_mirror_points";
/// If the copy has been complete for this long after its last point, a failover does not roll back unasked.
pub(crate) const AGE_MS_MAX: i64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Point {
    /// When the source had this state. It also identifies the point.
    pub at_ms: i64,
    pub scope: Scope,
    /// Whether the mirror has since copied later group offsets and deletions, because it got no newer point.
    pub is_outdated: bool,
    /// The selected topics of the source that were not being copied, by their names on the target.
    pub uncopied: BTreeSet<String>,
    /// By their names on the target.
    pub topics: BTreeMap<String, TopicPoint>,
    /// The topic, partition, offset and metadata of each consumer group's commits.
    pub groups: BTreeMap<String, Vec<(String, i32, i64, String)>>,
}

/// What one mirror copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scope {
    cluster: String,
    prefix: String,
    include: String,
    exclude: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicPoint {
    /// The epoch of the topic's link.
    pub epoch: i64,
    pub partitions: Vec<PartitionPoint>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartitionPoint {
    /// Where the copy began when the point was recorded.
    pub start: i64,
    pub end: i64,
    /// The batches before `end` whose transactions had not been committed yet.
    pub uncommitted: Uncommitted,
}

impl Scope {
    pub(crate) fn of(Clusters { ids, selection, .. }: &Clusters) -> Self {
        Self {
            cluster: ids.source.clone(),
            prefix: selection.prefix.clone(),
            include: selection.topics.include.to_string(),
            exclude: selection.topics.exclude.iter().map(Regex::to_string).collect(),
        }
    }

    fn contains(&self, copy: &Topic) -> bool {
        let Some(name) = copy.name.strip_prefix(&self.prefix) else { return false };
        let matches = |pattern: &String| Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(name));
        copy.link.as_ref().is_some_and(|link| link.source_cluster == self.cluster)
            && matches(&self.include)
            && !self.exclude.iter().any(matches)
    }
}

impl Point {
    /// Returns whether the point has the state of a copy. One whose original was created later is empty in it.
    pub(crate) fn covers(&self, copy: &Topic) -> bool {
        match self.topics.get(&copy.name) {
            Some(topic) => topic.epoch == copy.epoch(),
            // A first link's epoch is the time of its creation.
            None => {
                copy.epoch() > self.at_ms && !self.uncopied.contains(&copy.name) && self.scope.contains(copy)
            }
        }
    }

    pub(crate) fn partition(&self, name: &TopicPartition) -> PartitionPoint {
        let topic = self.topics.get(&*name.topic);
        topic.and_then(|topic| topic.partitions.get(name.partition as usize)).cloned().unwrap_or_default()
    }

    /// Returns a group's offsets.
    pub(crate) fn offsets_of(&self, group: &str) -> Offsets {
        let commits = self.groups.get(group).into_iter().flatten().map(|(topic, index, offset, metadata)| {
            let commit = CommittedOffset { offset: *offset, leader_epoch: None, metadata: metadata.clone() };
            (TopicPartition::new(topic, *index), commit)
        });
        commits.collect_ordered()
    }

    /// Replaces the mirror's earlier point. With the name of a copy that later points will lack, this keeps it for that copy.
    pub(crate) async fn write(&self, target: &Admin, kept_for: Option<&str>) -> Result<(), Error> {
        let key = serde_json::json!([self.scope, kept_for]).to_string();
        let mut batch = BatchBuilder::new().codec(Codec::Lz4);
        let value = serde_json::to_vec(self).expect("a point is valid JSON");
        batch.push(self.at_ms, Some(key.as_bytes()), Some(&value), &[]);
        own_topics::append(target, TOPIC, batch.build()).await
    }

    /// Returns the latest point of each mirror and those with the times `pinned`, oldest first.
    pub(crate) async fn read(target: &Admin, pinned: &[i64]) -> Result<Vec<Self>, Error> {
        let mut points: Vec<(Vec<u8>, Self)> = Vec::new();
        let add = |key: &[u8], value: Option<&[u8]>| {
            if let Some(point) = value.and_then(|value| serde_json::from_slice(value).ok()) {
                points.retain(|(earlier_key, earlier)| earlier_key != key || pinned.contains(&earlier.at_ms));
                points.push((key.to_vec(), point));
            }
        };
        own_topics::read(target, TOPIC, add).await?;
        Ok(points.into_iter().map(|(_, point)| point).collect())
    }
}

impl PartitionPoint {
    /// Returns the first offset that a rollback removes.
    pub(crate) fn first_removed(&self) -> i64 {
        self.uncommitted.first_from(0).unwrap_or(self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_point_keeps_its_form() {
        let text = r#"{"at_ms":5,"scope":{"cluster":"c","prefix":"","include":"t|u","exclude":[]},"is_outdated":false,"uncopied":[],"topics":{"t":{"epoch":2,"partitions":[{"start":0,"end":9,"uncommitted":[{"start":6,"end":8}]}]}},"groups":{"g":[["t",0,4,""]]}}"#;
        let point: Point = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&point).unwrap(), text);
        assert_eq!(point.topics["t"].partitions[0].first_removed(), 6);
    }
}
