//! The records of share groups (types 10 to 15): building them and applying them to the state.

use std::sync::Arc;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::{TopicId, Uuid};
use klamm_protocol::messages::share_group_records::{
    ShareGroupCurrentMemberAssignmentKey, ShareGroupCurrentMemberAssignmentValue,
    ShareGroupMemberMetadataKey, ShareGroupMemberMetadataValue, ShareGroupMetadataKey,
    ShareGroupMetadataValue, ShareGroupStatePartitionMetadataKey, ShareGroupStatePartitionMetadataValue,
    ShareGroupTargetAssignmentMemberKey, ShareGroupTargetAssignmentMemberValue,
    ShareGroupTargetAssignmentMetadataKey, ShareGroupTargetAssignmentMetadataValue, TopicInfo,
    TopicPartition, TopicPartitions, TopicPartitionsInfo,
};
use klamm_util::ordered::CollectOrdered;

use super::super::assignor::Assignment;
use super::super::record::{GroupRecord, wire};
use super::super::{Group, GroupCoordinator};
use super::group::{Member, ShareGroup, StatePartitions, iter_partitions};

/// The only state that a share group member can be in.
const STABLE: i8 = 0;

pub(super) fn epoch(group: &str, epoch: i32, metadata_hash: i64) -> GroupRecord {
    (ShareGroupMetadataKey { group_id: wire(group) }, Some(ShareGroupMetadataValue { epoch, metadata_hash }))
        .into()
}

pub(super) fn subscription(group: &str, id: &str, member: Option<&Member>) -> GroupRecord {
    let value = member.map(|member| ShareGroupMemberMetadataValue {
        rack_id: member.rack_id.as_deref().map(wire),
        client_id: wire(&member.client_id),
        client_host: wire(&member.client_host),
        subscribed_topic_names: member.subscribed.iter().map(|name| wire(name)).collect(),
    });
    (ShareGroupMemberMetadataKey { group_id: wire(group), member_id: wire(id) }, value).into()
}

pub(super) fn target_epoch(group: &str, assignment_epoch: i32, assignment_timestamp: i64) -> GroupRecord {
    let value = ShareGroupTargetAssignmentMetadataValue { assignment_epoch, assignment_timestamp };
    (ShareGroupTargetAssignmentMetadataKey { group_id: wire(group) }, Some(value)).into()
}

pub(super) fn target(group: &str, id: &str, target: Option<&Assignment>) -> GroupRecord {
    let value = target.map(|target| ShareGroupTargetAssignmentMemberValue {
        topic_partitions: to_topic_lists(target)
            .map(|(topic_id, partitions)| TopicPartition { topic_id, partitions })
            .collect(),
    });
    (ShareGroupTargetAssignmentMemberKey { group_id: wire(group), member_id: wire(id) }, value).into()
}

pub(super) fn current_assignment(group: &str, id: &str, member: Option<&Member>) -> GroupRecord {
    let value = member.map(|member| ShareGroupCurrentMemberAssignmentValue {
        member_epoch: member.epoch,
        previous_member_epoch: member.previous_epoch,
        state: STABLE,
        assigned_partitions: to_topic_lists(&member.assigned)
            .map(|(topic_id, partitions)| TopicPartitions { topic_id, partitions })
            .collect(),
    });
    (ShareGroupCurrentMemberAssignmentKey { group_id: wire(group), member_id: wire(id) }, value).into()
}

/// Builds the record of the group's state partitions, omitting deleted topics.
pub(super) fn state_partitions(image: &MetadataImage, group: &str, state: &StatePartitions) -> GroupRecord {
    let name = |id: Uuid| image.topic(TopicId(id)).map(|topic| wire(&topic.name));
    let info = |(topic_id, partitions)| {
        Some(TopicPartitionsInfo { topic_id, topic_name: name(topic_id)?, partitions })
    };
    let deleting = |id: &TopicId| Some(TopicInfo { topic_id: id.0, topic_name: name(id.0)? });
    let value = ShareGroupStatePartitionMetadataValue {
        initializing_topics: to_topic_lists(&state.initializing).filter_map(info).collect(),
        initialized_topics: to_topic_lists(&state.initialized).filter_map(info).collect(),
        deleting_topics: state.deleting.iter().filter_map(deleting).collect(),
    };
    (ShareGroupStatePartitionMetadataKey { group_id: wire(group) }, Some(value)).into()
}

/// Returns the tombstones of one member, in the order in which Kafka can load them.
pub(super) fn member_tombstones(group: &str, id: &str) -> [GroupRecord; 3] {
    [current_assignment(group, id, None), target(group, id, None), subscription(group, id, None)]
}

/// Returns the tombstones of an empty group.
pub(super) fn group_tombstones(group: &str) -> [GroupRecord; 3] {
    [
        (ShareGroupTargetAssignmentMetadataKey { group_id: wire(group) }, None).into(),
        (ShareGroupStatePartitionMetadataKey { group_id: wire(group) }, None).into(),
        (ShareGroupMetadataKey { group_id: wire(group) }, None).into(),
    ]
}

/// Converts an assignment to the form used in records and messages.
pub(super) fn to_topic_lists(assignment: &Assignment) -> impl Iterator<Item = (Uuid, Vec<i32>)> {
    assignment.iter().map(|(topic, partitions)| (topic.0, partitions.iter().copied().collect()))
}

fn collect_assignment<'a>(topics: impl Iterator<Item = (Uuid, &'a Vec<i32>)>) -> Assignment {
    let topics = topics.filter(|(_, partitions)| !partitions.is_empty());
    topics
        .map(|(id, partitions)| (TopicId(id), partitions.iter().copied().collect_ordered()))
        .collect_ordered()
}

impl GroupCoordinator {
    /// Applies a record of the share group `id`.
    ///
    /// If there is no such group, a tombstone has no effect. A record with a value creates the group,
    /// replacing any group of another type that precedes it in the log.
    pub(in crate::group) fn apply_share(&mut self, id: &str, record: &GroupRecord) {
        match self.groups.get_mut(id) {
            Some(Group::Share(_)) if matches!(record, GroupRecord::ShareGroupMetadata(_, None)) => {
                self.groups.remove(id);
            }
            Some(Group::Share(group)) => group.apply(record),
            _ if record.is_tombstone() => {}
            _ => {
                let mut group = Box::<ShareGroup>::default();
                group.apply(record);
                self.groups.insert(id.into(), Group::Share(group));
            }
        }
    }
}

impl ShareGroup {
    fn apply(&mut self, record: &GroupRecord) {
        match record {
            GroupRecord::ShareGroupMetadata(_, Some(value)) => {
                self.epoch = value.epoch;
                self.metadata_hash = value.metadata_hash;
            }
            GroupRecord::ShareGroupMemberMetadata(key, Some(value)) => {
                let member = self.members.entry(Arc::from(&*key.member_id)).or_default();
                member.rack_id = value.rack_id.as_deref().map(Arc::from);
                member.client_id = Arc::from(&*value.client_id);
                member.client_host = Arc::from(&*value.client_host);
                member.subscribed = Arc::new(
                    value.subscribed_topic_names.iter().map(|name| Arc::from(&**name)).collect_ordered(),
                );
            }
            GroupRecord::ShareGroupMemberMetadata(key, None) => {
                self.members.remove(&*key.member_id);
                // A load that overlaps a compaction can miss the target's own tombstone (KAFKA-21102).
                self.targets.remove(&*key.member_id);
            }
            GroupRecord::ShareGroupTargetAssignmentMetadata(_, value) => {
                self.assignment_epoch = value.as_ref().map_or(-1, |value| value.assignment_epoch);
                self.assignment_timestamp = value.as_ref().map_or(0, |value| value.assignment_timestamp);
            }
            GroupRecord::ShareGroupTargetAssignmentMember(key, Some(value)) => {
                let target = collect_assignment(
                    value.topic_partitions.iter().map(|topic| (topic.topic_id, &topic.partitions)),
                );
                self.targets.insert(Arc::from(&*key.member_id), target);
            }
            GroupRecord::ShareGroupTargetAssignmentMember(key, None) => {
                self.targets.remove(&*key.member_id);
            }
            GroupRecord::ShareGroupCurrentMemberAssignment(key, Some(value)) => {
                let member = self.members.entry(Arc::from(&*key.member_id)).or_default();
                member.epoch = value.member_epoch;
                member.previous_epoch = value.previous_member_epoch;
                let topics = value.assigned_partitions.iter();
                member.assigned =
                    Arc::new(collect_assignment(topics.map(|topic| (topic.topic_id, &topic.partitions))));
            }
            GroupRecord::ShareGroupCurrentMemberAssignment(key, None) => {
                if let Some(member) = self.members.get_mut(&*key.member_id) {
                    member.epoch = -1;
                    member.previous_epoch = -1;
                    member.assigned = Arc::default();
                }
            }
            GroupRecord::ShareGroupStatePartitionMetadata(_, value) => {
                self.partitions = value.as_ref().map(read_partitions).unwrap_or_default();
                self.checked_topics = None;
            }
            _ => {}
        }
    }
}

fn read_partitions(value: &ShareGroupStatePartitionMetadataValue) -> StatePartitions {
    let read = |topics: &[TopicPartitionsInfo]| {
        collect_assignment(topics.iter().map(|topic| (topic.topic_id, &topic.partitions)))
    };
    let mut state = StatePartitions {
        initializing: read(&value.initializing_topics),
        initialized: Assignment::new(),
        deleting: value.deleting_topics.iter().map(|topic| TopicId(topic.topic_id)).collect_ordered(),
    };
    // A partition that is in both lists has state and must not be initialized again.
    let initialized = read(&value.initialized_topics);
    for partition in iter_partitions(&initialized) {
        state.mark_initialized(partition);
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers KAFKA-21102: a load that overlaps a compaction can miss the other tombstones of a member.
    #[test]
    fn the_tombstone_of_a_member_also_removes_its_target() {
        let mut group = ShareGroup::default();
        group.apply(&target("g", "a", Some(&Assignment::new())));

        let key = ShareGroupMemberMetadataKey { group_id: "g".into(), member_id: "a".into() };
        group.apply(&(key, None).into());
        assert!(group.targets.is_empty());
    }
}
