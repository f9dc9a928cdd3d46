//! Applies streams group records to the state, both on a live partition and during replay. The records may
//! arrive in any order that compaction can produce.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_protocol::messages::streams_group_records::StreamsGroupCurrentMemberAssignmentValue;
use klamm_protocol::wire::{self, Message};
use klamm_util::ordered::CollectOrdered;

use super::super::record::GroupRecord;
use super::super::{Group, GroupCoordinator};
use super::group::{AssignmentInputs, FIRST_EPOCH, StreamsGroup};
use super::reconcile::{CurrentAssignment, State};
use super::request::sorted_tags;
use super::require_group;
use super::tasks::{from_task_lists, subtopology_tasks};
use super::topology::Topology;

impl GroupCoordinator {
    /// Applies a record of the streams group `id`.
    ///
    /// If no such streams group exists, a tombstone is ignored and any other record creates the group. The
    /// new group replaces a group of another type, because after compaction old offset commits can come first
    /// and will have created one (KAFKA-20254).
    pub(in crate::group) fn apply_streams(&mut self, id: &str, record: &GroupRecord) {
        match self.groups.get_mut(id) {
            Some(Group::Streams(_)) if matches!(record, GroupRecord::StreamsGroupMetadata(_, None)) => {
                self.groups.remove(id);
            }
            Some(Group::Streams(group)) => group.apply(record),
            _ if record.is_tombstone() => {}
            _ => {
                let mut group = Box::<StreamsGroup>::default();
                group.apply(record);
                self.groups.insert(id.into(), Group::Streams(group));
            }
        }

        let Some(soft) = self.streams_soft.get_mut(id) else { return };
        soft.endpoint_epoch = None;
        match record {
            GroupRecord::StreamsGroupMemberMetadata(key, None) => {
                soft.task_offsets.remove(&*key.member_id);
            }
            // Drop the soft state on this record, which follows the removal of the last member. Doing it on
            // the member's tombstone would also drop it when a static member only changes its ID.
            GroupRecord::StreamsGroupMetadata(..)
                if require_group(&self.groups, id).ok().is_none_or(StreamsGroup::is_empty) =>
            {
                self.streams_soft.remove(id);
            }
            _ => {}
        }
    }
}

impl StreamsGroup {
    fn apply(&mut self, record: &GroupRecord) {
        match record {
            GroupRecord::StreamsGroupMetadata(_, Some(value)) => {
                let configs = value.last_assignment_configs.iter().flatten();
                self.epoch = value.epoch;
                self.inputs = AssignmentInputs {
                    metadata_hash: value.metadata_hash,
                    validated_topology_epoch: value.validated_topology_epoch,
                    configs: configs
                        .map(|config| (config.key.to_string(), config.value.to_string()))
                        .collect_ordered(),
                };
            }
            GroupRecord::StreamsGroupTopology(_, value) => {
                self.topology = value.as_ref().map(|value| Arc::new(Topology::new(detached(value))));
            }
            GroupRecord::StreamsGroupMemberMetadata(key, Some(value)) => {
                let mut profile = detached(value);
                profile.client_tags =
                    sorted_tags(profile.client_tags.iter().map(|tag| (&tag.key, &tag.value)));
                self.change_member(&key.member_id, |member| member.profile = profile);
            }
            GroupRecord::StreamsGroupMemberMetadata(key, None) => {
                self.remove_member(&key.member_id);
                // A load that overlaps a compaction can miss the target's own tombstone (KAFKA-21102).
                self.targets.remove(&*key.member_id);
            }
            GroupRecord::StreamsGroupTargetAssignmentMetadata(_, value) => {
                self.assignment_epoch = value.as_ref().map_or(FIRST_EPOCH, |value| value.assignment_epoch);
                self.assignment_timestamp = value.as_ref().map_or(0, |value| value.assignment_timestamp);
            }
            GroupRecord::StreamsGroupTargetAssignmentMember(key, Some(value)) => {
                let lists = [&value.active_tasks, &value.standby_tasks, &value.warmup_tasks];
                let target = from_task_lists(lists, |ids| (&ids.subtopology_id, &ids.partitions));
                self.targets.insert(Arc::from(&*key.member_id), target);
            }
            GroupRecord::StreamsGroupTargetAssignmentMember(key, None) => {
                self.targets.remove(&*key.member_id);
            }
            GroupRecord::StreamsGroupCurrentMemberAssignment(key, value)
                if value.is_some() || self.members().contains_key(&*key.member_id) =>
            {
                let current = value.as_ref().map(read_current_assignment).unwrap_or_default();
                self.change_member(&key.member_id, |member| member.current = Arc::new(current));
            }
            _ => {}
        }
    }
}

fn read_current_assignment(value: &StreamsGroupCurrentMemberAssignmentValue) -> CurrentAssignment {
    let assigned = [&value.active_tasks, &value.standby_tasks, &value.warmup_tasks];
    let revoking = [
        &value.active_tasks_pending_revocation,
        &value.standby_tasks_pending_revocation,
        &value.warmup_tasks_pending_revocation,
    ];
    // A state that was written by a newer Kafka version is read as `UnreleasedTasks`, so that the member is
    // reconciled again.
    let state = [State::Stable, State::UnrevokedTasks].into_iter().find(|state| *state as i8 == value.state);

    let mut active_since = BTreeMap::new();
    for ids in assigned[0].iter().chain(revoking[0]) {
        // Kafka 4.1 did not write assignment epochs.
        let epochs =
            ids.assignment_epochs.iter().flatten().copied().chain(std::iter::repeat(value.member_epoch));
        active_since
            .extend(subtopology_tasks(&ids.subtopology_id, ids.partitions.iter().copied()).zip(epochs));
    }

    CurrentAssignment {
        epoch: value.member_epoch,
        previous_epoch: value.previous_member_epoch,
        state: state.unwrap_or(State::UnreleasedTasks),
        assigned: from_task_lists(assigned, |ids| (&ids.subtopology_id, &ids.partitions)),
        revoking: from_task_lists(revoking, |ids| (&ids.subtopology_id, &ids.partitions)),
        active_since,
    }
}

/// Returns a copy of `value` that owns its bytes. The strings in `value` are slices of a request, or of a
/// large buffer that was read during replay.
fn detached<M: Message + Clone>(value: &M) -> M {
    let version = *M::VERSIONS.end();
    let copy =
        wire::encode_data(value, version).ok().and_then(|bytes| wire::decode_data(bytes, version).ok());
    copy.unwrap_or_else(|| value.clone())
}
