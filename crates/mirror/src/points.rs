//! A *point* is a state of the copies in which every transaction is whole, with the group offsets that it has committed. The
//! mirror records one on the target once it has copied all of it, and a failover rolls back to the latest.

use std::collections::BTreeMap;

use klamm_client::{Admin, CommittedOffset, Error, Offsets, TopicPartition};
use klamm_protocol::records::{BatchBuilder, Codec};
use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};

use crate::ledger::Uncommitted;
use crate::own_topics;

pub(crate) const TOPIC: &str = "__klamm_mirror_points";
/// If the copy has been complete for this long after its last point, a failover does not roll back unasked.
pub(crate) const AGE_MS_MAX: i64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Point {
    /// When the source had this state. It also identifies the point.
    pub at_ms: i64,
    /// By their names on the target.
    pub topics: BTreeMap<String, TopicPoint>,
    /// The topic, partition, offset and metadata of each consumer group's commits.
    pub groups: BTreeMap<String, Vec<(String, i32, i64, String)>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicPoint {
    /// The epoch of the topic's link.
    pub epoch: i64,
    pub partitions: Vec<PartitionPoint>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartitionPoint {
    pub end: i64,
    /// The batches before `end` whose transactions had not been committed yet.
    pub uncommitted: Uncommitted,
}

impl Point {
    /// Returns a group's offsets.
    pub(crate) fn offsets_of(&self, group: &str) -> Offsets {
        let commits = self.groups[group].iter().map(|(topic, index, offset, metadata)| {
            let commit = CommittedOffset { offset: *offset, leader_epoch: None, metadata: metadata.clone() };
            (TopicPartition::new(topic, *index), commit)
        });
        commits.collect_ordered()
    }

    /// Replaces the earlier points of the mirror that `key` stands for.
    pub(crate) async fn write(&self, target: &Admin, key: &str) -> Result<(), Error> {
        let mut batch = BatchBuilder::new().codec(Codec::Lz4);
        let value = serde_json::to_vec(self).expect("a point is valid JSON");
        batch.push(self.at_ms, Some(key.as_bytes()), Some(&value), &[]);
        own_topics::append(target, TOPIC, batch.build()).await
    }

    /// Returns the latest point of each mirror and those with the times `pinned`, oldest first.
    pub(crate) async fn read(target: &Admin, pinned: &[i64]) -> Result<Vec<Self>, Error> {
        let mut points: Vec<(Vec<u8>, Self)> = Vec::new();
        let mut add = |key: &[u8], value: Option<&[u8]>| {
            if let Some(point) = value.and_then(|value| serde_json::from_slice(value).ok()) {
                points.retain(|(earlier_key, earlier)| earlier_key != key || pinned.contains(&earlier.at_ms));
                points.push((key.to_vec(), point));
            }
        };
        own_topics::read(target, TOPIC, &mut add).await?;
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
        let text = r#"{"at_ms":5,"topics":{"t":{"epoch":2,"partitions":[{"end":9,"uncommitted":[{"start":6,"end":8}]}]}},"groups":{"g":[["t",0,4,""]]}}"#;
        let point: Point = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&point).unwrap(), text);
        assert_eq!(point.topics["t"].partitions[0].first_removed(), 6);
    }
}
