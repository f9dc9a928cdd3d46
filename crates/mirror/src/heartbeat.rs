//! Leaves the mirror's latest view of each partition on the target, for `status`, for a failover and for its own next start.
//!
//! The views are the metadata of a group's committed offsets, so they are deleted with their topics.

use std::collections::BTreeMap;

use klamm_client::{Admin, CommittedOffset, Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};

use crate::findings::{Finding, Kind};

/// The group that holds the heartbeats.
pub(crate) const GROUP: &str = "__klamm_mirror";
/// With the limit on a problem's length, this keeps a commit below the size of a batch.
const PARTITIONS_PER_COMMIT: usize = 500;
const PROBLEM_CHARS_MAX: usize = 300;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Heartbeat {
    /// The epoch of the topic's link.
    pub epoch: i64,
    pub at_ms: i64,
    pub source_end: Option<i64>,
    pub target_end: i64,
    pub complete_at_ms: Option<i64>,
    /// When the group offsets that were last copied had been read.
    pub groups_at_ms: Option<i64>,
    pub has_transactions: bool,
    pub problem: Option<String>,
    /// What is wrong with the groups, the ACLs or other topics, and whether it is only a warning. Only each topic's first partition has this.
    pub other_problem: Option<(String, bool)>,
}

impl Heartbeat {
    pub(crate) fn other_finding(&self) -> Option<Finding> {
        let (message, is_warning) = self.other_problem.as_ref()?;
        Some(if *is_warning { Kind::Warning } else { Kind::Groups }.about("the mirror", message))
    }
}

/// The heartbeats by the target's partitions.
pub(crate) type Heartbeats = BTreeMap<TopicPartition, Heartbeat>;

pub(crate) fn shorten(problem: &str) -> String {
    problem.chars().take(PROBLEM_CHARS_MAX).collect()
}

pub(crate) async fn read(target: &Admin) -> Result<Heartbeats, Error> {
    let offsets = target.group_offsets([GROUP]).await?.one()?;
    Ok(offsets
        .into_iter()
        .filter_map(|(name, offset)| Some((name, serde_json::from_str(&offset.metadata).ok()?)))
        .collect_ordered())
}

pub(crate) async fn write(target: &Admin, heartbeats: Heartbeats) -> Result<(), Error> {
    let offsets = heartbeats.into_iter().map(|(name, heartbeat)| {
        let metadata = serde_json::to_string(&heartbeat).expect("a heartbeat is valid JSON");
        (name, CommittedOffset { offset: heartbeat.target_end, leader_epoch: None, metadata })
    });
    for chunk in offsets.collect::<Vec<_>>().chunks(PARTITIONS_PER_COMMIT) {
        target.alter_group_offsets(GROUP, chunk.iter().cloned().collect_ordered()).await?.all()?;
    }
    Ok(())
}

/// Removes the heartbeats of promoted partitions, which would otherwise look like a consumer that falls behind.
pub(crate) async fn remove(target: &Admin, names: Vec<TopicPartition>) -> Result<(), Error> {
    for chunk in names.chunks(PARTITIONS_PER_COMMIT) {
        target.delete_group_offsets(GROUP, chunk.iter().cloned().collect_ordered()).await?.all()?;
    }
    if read(target).await?.is_empty() {
        target.delete_groups([GROUP]).await?.one()?;
    }
    Ok(())
}
