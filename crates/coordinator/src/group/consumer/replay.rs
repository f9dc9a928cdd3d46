//! Applies consumer group records to the state, both live and during replay.
//!
//! Applying a record never fails. A sequence that Kafka's coordinator fails to load, such as a group's
//! tombstone before those of its members, is applied as it was intended.

use std::sync::Arc;

use super::super::record::GroupRecord;
use super::super::{Group, GroupCoordinator};
use super::group::{ConsumerGroup, ResolvedRegex};
use super::member::{LEAVE_EPOCH, Member};
use klamm_protocol::ids::TopicId;

impl GroupCoordinator {
    /// Applies a consumer group record. Records of other group types are ignored.
    pub(in super::super) fn apply_consumer(&mut self, record: &GroupRecord) {
        match record {
            GroupRecord::ConsumerGroupMetadata(key, None) => {
                if let Some(Group::Consumer(_)) = self.groups.get(&*key.group_id) {
                    self.groups.remove(&*key.group_id);
                }
            }
            GroupRecord::ConsumerGroupMetadata(key, value) => {
                self.update_consumer_group(&key.group_id, value.is_some(), |group| {
                    if let Some(value) = value {
                        group.epoch = value.epoch;
                        group.metadata_hash = value.metadata_hash;
                    }
                })
            }
            GroupRecord::ConsumerGroupPartitionMetadata(key, value) => {
                self.update_consumer_group(&key.group_id, value.is_some(), |group| {
                    group.has_partition_metadata = value.is_some();
                });
            }
            GroupRecord::ConsumerGroupMemberMetadata(key, value) => {
                self.update_consumer_group(&key.group_id, value.is_some(), |group| match value {
                    Some(value) => {
                        let mut member = group.member(&key.member_id).cloned().unwrap_or_default();
                        member.apply_metadata(value);
                        group.put_member(&key.member_id, member);
                    }
                    None => group.remove_member(&key.member_id),
                });
            }
            GroupRecord::ConsumerGroupTargetAssignmentMetadata(key, value) => {
                self.update_consumer_group(&key.group_id, value.is_some(), |group| {
                    group.assignment_epoch = value.as_ref().map_or(-1, |value| value.assignment_epoch);
                    group.assignment_timestamp = value.as_ref().map_or(0, |value| value.assignment_timestamp);
                });
            }
            GroupRecord::ConsumerGroupTargetAssignmentMember(key, value) => {
                let target = value.as_ref().map(|value| {
                    let topics = value.topic_partitions.iter();
                    topics
                        .map(|topic| (TopicId(topic.topic_id), topic.partitions.iter().copied().collect()))
                        .collect()
                });
                self.update_consumer_group(&key.group_id, value.is_some(), |group| {
                    group.put_target(&key.member_id, target)
                });
            }
            GroupRecord::ConsumerGroupCurrentMemberAssignment(key, value) => {
                self.update_consumer_group(&key.group_id, value.is_some(), |group| {
                    let existing = group.member(&key.member_id).cloned();
                    match (value, existing) {
                        (Some(value), existing) => {
                            let mut member = existing.unwrap_or_default();
                            member.apply_current_assignment(value);
                            group.put_member(&key.member_id, member);
                        }
                        (None, Some(member)) => {
                            let departed = Member {
                                member_epoch: LEAVE_EPOCH,
                                previous_member_epoch: LEAVE_EPOCH,
                                assigned: Arc::default(),
                                pending_revocation: Arc::default(),
                                ..member
                            };
                            group.put_member(&key.member_id, departed);
                        }
                        (None, None) => {}
                    }
                });
            }
            GroupRecord::ConsumerGroupRegularExpression(key, value) => {
                let resolved = value.as_ref().map(|value| ResolvedRegex {
                    topics: value.topics.iter().map(|name| Arc::from(&**name)).collect(),
                    version: value.version,
                    timestamp: value.timestamp,
                });
                self.update_consumer_group(&key.group_id, value.is_some(), |group| {
                    group.put_resolved(&key.regular_expression, resolved);
                });
            }
            _ => {}
        }
    }

    /// Applies `change` to a consumer group.
    ///
    /// If there is no such group, a tombstone has no effect. A record with a value creates the group,
    /// replacing any group of another type that precedes it in the log.
    fn update_consumer_group(
        &mut self,
        id: &str,
        create_if_missing: bool,
        change: impl FnOnce(&mut ConsumerGroup),
    ) {
        if !matches!(self.groups.get(id), Some(Group::Consumer(_))) {
            if !create_if_missing {
                return;
            }
            self.groups.insert(id.into(), Group::Consumer(Box::default()));
        }
        if let Some(Group::Consumer(group)) = self.groups.get_mut(id) {
            change(group);
        }
    }
}
