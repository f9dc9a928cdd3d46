//! A share group as its records say it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::TopicId;
use klamm_protocol::ordered::CollectOrdered;

use super::super::assignor::Assignment;

/// A share group.
#[derive(Debug)]
pub struct ShareGroup {
    /// Rises whenever the target must be computed again, and with each initialization of state.
    pub(super) epoch: i32,
    pub(super) metadata_hash: i64,
    /// The group epoch that the target was computed for.
    pub(super) assignment_epoch: i32,
    /// When it was, wall clock; 0 if that is not known.
    pub(super) assignment_timestamp: i64,
    pub(super) members: BTreeMap<Arc<str>, Member>,
    pub(super) targets: BTreeMap<Arc<str>, Assignment>,
    pub(super) partitions: StatePartitions,
    /// Soft: the version of the topics at which all subscribed partitions had state.
    pub(super) checked_topics: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    pub rack_id: Option<Arc<str>>,
    pub client_id: Arc<str>,
    pub client_host: Arc<str>,
    pub subscribed: Arc<BTreeSet<Arc<str>>>,
    pub epoch: i32,
    pub previous_epoch: i32,
    pub assigned: Arc<Assignment>,
}

/// For which partitions `__share_group_state` has, or may have, something of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StatePartitions {
    /// Asked for, and not known to be there.
    pub initializing: Assignment,
    pub initialized: Assignment,
    /// Not known to be gone.
    pub deleting: BTreeSet<TopicId>,
}

impl Default for ShareGroup {
    fn default() -> Self {
        Self {
            // Where Kafka's groups begin: there is an assignment, of nothing, to nobody.
            epoch: 1,
            metadata_hash: 0,
            assignment_epoch: 1,
            assignment_timestamp: 0,
            members: BTreeMap::new(),
            targets: BTreeMap::new(),
            partitions: StatePartitions::default(),
            checked_topics: None,
        }
    }
}

impl ShareGroup {
    pub(in crate::group) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(in crate::group) fn state_name(&self) -> &'static str {
        if self.is_empty() { "Empty" } else { "Stable" }
    }

    /// All members but one.
    pub(super) fn others<'a>(
        &'a self,
        id: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Member)> + Clone {
        self.members.iter().filter(move |(other, _)| ***other != *id)
    }
}

impl StatePartitions {
    pub fn is_initialized(&self, (topic, partition): (TopicId, i32)) -> bool {
        self.initialized.get(&topic).is_some_and(|partitions| partitions.contains(&partition))
    }

    /// Every topic that is named, some more than once.
    pub fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.initializing.keys().chain(self.initialized.keys()).chain(&self.deleting).copied()
    }

    /// Without topics that are gone: the share coordinator deletes their state by itself.
    pub fn within(&self, image: &MetadataImage) -> Self {
        let mut left = self.clone();
        left.initializing.retain(|topic, _| image.topic(*topic).is_some());
        left.initialized.retain(|topic, _| image.topic(*topic).is_some());
        left.deleting.retain(|topic| image.topic(*topic).is_some());
        left
    }

    pub fn note_initialized(&mut self, (topic, partition): (TopicId, i32)) {
        self.initialized.entry(topic).or_default().insert(partition);
        if let Some(partitions) = self.initializing.get_mut(&topic) {
            partitions.remove(&partition);
            if partitions.is_empty() {
                self.initializing.remove(&topic);
            }
        }
    }
}

/// One partition after the other.
pub(super) fn each(assignment: &Assignment) -> impl Iterator<Item = (TopicId, i32)> {
    assignment.iter().flat_map(|(topic, partitions)| partitions.iter().map(|partition| (*topic, *partition)))
}

/// All that the topic has; none if it is gone.
pub(super) fn partitions_of(image: &MetadataImage, topic: TopicId) -> impl Iterator<Item = (TopicId, i32)> {
    image.topic(topic).into_iter().flat_map(|topic| topic.partitions.keys().map(|index| (topic.id, index.0)))
}

/// The names that anybody of them subscribes to.
pub(super) fn subscribed_by<'a>(
    members: impl Iterator<Item = (&'a Arc<str>, &'a Member)>,
) -> BTreeSet<&'a Arc<str>> {
    members.flat_map(|(_, member)| member.subscribed.iter()).collect_ordered()
}
