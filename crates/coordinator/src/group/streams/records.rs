//! Builds the records of streams groups (record types 17 and 19 to 23). Passing `None` produces a tombstone.

use klamm_protocol::messages::streams_group_records::{
    LastAssignmentConfig, StreamsGroupCurrentMemberAssignmentKey, StreamsGroupCurrentMemberAssignmentValue,
    StreamsGroupCurrentMemberAssignmentValueTaskIds as HeldIds, StreamsGroupMemberMetadataKey,
    StreamsGroupMetadataKey, StreamsGroupMetadataValue, StreamsGroupTargetAssignmentMemberKey,
    StreamsGroupTargetAssignmentMemberValue, StreamsGroupTargetAssignmentMemberValueTaskIds as TargetIds,
    StreamsGroupTargetAssignmentMetadataKey, StreamsGroupTargetAssignmentMetadataValue,
    StreamsGroupTopologyKey,
};

use super::super::record::{GroupRecord, wire};
use super::group::{AssignmentInputs, Profile};
use super::reconcile::CurrentAssignment;
use super::tasks::{Tasks, subtopology_tasks, to_task_lists};
use super::topology::Topology;

pub(super) fn epoch(group: &str, epoch: i32, inputs: &AssignmentInputs) -> GroupRecord {
    let configs =
        inputs.configs.iter().map(|(key, value)| LastAssignmentConfig { key: wire(key), value: wire(value) });
    let value = StreamsGroupMetadataValue {
        epoch,
        metadata_hash: inputs.metadata_hash,
        validated_topology_epoch: inputs.validated_topology_epoch,
        last_assignment_configs: Some(configs.collect()),
    };
    (StreamsGroupMetadataKey { group_id: wire(group) }, Some(value)).into()
}

pub(super) fn topology(group: &str, topology: Option<&Topology>) -> GroupRecord {
    (StreamsGroupTopologyKey { group_id: wire(group) }, topology.map(Topology::record).cloned()).into()
}

pub(super) fn profile(group: &str, id: &str, profile: Option<&Profile>) -> GroupRecord {
    (StreamsGroupMemberMetadataKey { group_id: wire(group), member_id: wire(id) }, profile.cloned()).into()
}

pub(super) fn target_epoch(group: &str, assignment_epoch: i32, assignment_timestamp: i64) -> GroupRecord {
    let value = StreamsGroupTargetAssignmentMetadataValue { assignment_epoch, assignment_timestamp };
    (StreamsGroupTargetAssignmentMetadataKey { group_id: wire(group) }, Some(value)).into()
}

pub(super) fn target(group: &str, id: &str, target: Option<&Tasks>) -> GroupRecord {
    let value = target.map(|target| {
        let [active_tasks, standby_tasks, warmup_tasks] =
            to_task_lists(target, |subtopology_id, partitions| TargetIds { subtopology_id, partitions });
        StreamsGroupTargetAssignmentMemberValue { active_tasks, standby_tasks, warmup_tasks }
    });
    (StreamsGroupTargetAssignmentMemberKey { group_id: wire(group), member_id: wire(id) }, value).into()
}

pub(super) fn current_assignment(
    group: &str,
    id: &str,
    current_assignment: Option<&CurrentAssignment>,
) -> GroupRecord {
    let value = current_assignment.map(|current_assignment| {
        let [active_tasks, standby_tasks, warmup_tasks] =
            task_lists_with_epochs(&current_assignment.assigned, current_assignment);
        let [active, standby, warmup] =
            task_lists_with_epochs(&current_assignment.revoking, current_assignment);
        StreamsGroupCurrentMemberAssignmentValue {
            member_epoch: current_assignment.epoch,
            previous_member_epoch: current_assignment.previous_epoch,
            state: current_assignment.state as i8,
            active_tasks,
            standby_tasks,
            warmup_tasks,
            active_tasks_pending_revocation: active,
            standby_tasks_pending_revocation: standby,
            warmup_tasks_pending_revocation: warmup,
        }
    });
    (StreamsGroupCurrentMemberAssignmentKey { group_id: wire(group), member_id: wire(id) }, value).into()
}

/// Returns a member's tombstones, in an order that Kafka can replay.
pub(super) fn member_tombstones(group: &str, id: &str) -> [GroupRecord; 3] {
    [current_assignment(group, id, None), target(group, id, None), profile(group, id, None)]
}

/// Returns the tombstones for a group that has no members.
pub(super) fn group_tombstones(group: &str) -> [GroupRecord; 3] {
    [
        (StreamsGroupTargetAssignmentMetadataKey { group_id: wire(group) }, None).into(),
        (StreamsGroupMetadataKey { group_id: wire(group) }, None).into(),
        topology(group, None),
    ]
}

/// Converts `tasks` to one list per role. Active tasks carry the epochs in which the member received them.
fn task_lists_with_epochs(tasks: &Tasks, current: &CurrentAssignment) -> [Vec<HeldIds>; 3] {
    let [mut active, standby, warmup] = to_task_lists(tasks, |subtopology_id, partitions| HeldIds {
        subtopology_id,
        partitions,
        ..Default::default()
    });
    for ids in &mut active {
        let tasks = subtopology_tasks(&ids.subtopology_id, ids.partitions.iter().copied());
        ids.assignment_epochs = tasks.map(|task| current.active_since.get(&task).copied()).collect();
    }
    [active, standby, warmup]
}
