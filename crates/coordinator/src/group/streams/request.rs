//! Validates a StreamsGroupHeartbeat request, identifies its sender, and derives the member's new metadata
//! from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_cluster::controller::is_internal;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::streams_group_heartbeat::{
    self as sent, StreamsGroupHeartbeatRequest as Request, TaskOffset,
};
use klamm_protocol::messages::streams_group_records::{Endpoint, KeyValue};
use klamm_protocol::time::MonoMs;
use klamm_protocol::topics::check_topic_name;
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::super::Client;
use super::super::rejection::Rejection;
use super::group::{Member, Profile, StreamsGroup, TaskOffsets};
use super::layout::{Layout, invalid};
use super::reconcile::STATIC_LEAVE_EPOCH;
use super::tasks::{Role, TASKS_MAX, Task, Tasks, from_task_lists};
use super::topology::Topology;

const NO_TIMEOUT: i32 = -1;
/// Clients use numbers as subtopology IDs. The length is limited because every comparison of two tasks reads
/// their IDs.
const SUBTOPOLOGY_ID_BYTES_MAX: usize = 255;

/// Returns the names of all topics in a topology, possibly with duplicates.
pub fn topology_topic_names(topology: &sent::Topology) -> impl Iterator<Item = &str> {
    topology.subtopologies.iter().flat_map(|subtopology| {
        let internal =
            subtopology.repartition_source_topics.iter().chain(&subtopology.state_changelog_topics);
        let names = subtopology.source_topics.iter().chain(&subtopology.repartition_sink_topics);
        names.chain(internal.map(|topic| &topic.name)).map(|name| &**name)
    })
}

/// Runs the checks that do not depend on the group's state.
pub(super) fn validate(request: &Request) -> Result<(), Rejection> {
    let reject = |message: &str| Err(Rejection::new(ErrorCode::InvalidRequest, message));
    request.topology.iter().try_for_each(validate_topology)?;

    let ids = [
        Some(&request.member_id),
        Some(&request.group_id),
        request.instance_id.as_ref(),
        request.rack_id.as_ref(),
    ];
    let mut ids = ["MemberId", "GroupId", "InstanceId", "RackId"].into_iter().zip(ids);
    if let Some((name, _)) = ids.find(|(_, id)| id.is_some_and(|id| id.trim().is_empty())) {
        return reject(&format!("{name} can't be empty."));
    }

    let lists = [&request.active_tasks, &request.standby_tasks, &request.warmup_tasks];
    let mut named_lists = ["ActiveTasks", "StandbyTasks", "WarmupTasks"].into_iter().zip(lists);
    let owned_count: usize = lists.into_iter().flatten().flatten().map(|ids| ids.partitions.len()).sum();
    let owned_ids = lists.into_iter().flatten().flatten().map(|ids| &ids.subtopology_id);
    let topology_ids = request
        .topology
        .iter()
        .flat_map(|topology| &topology.subtopologies)
        .map(|subtopology| &subtopology.subtopology_id);
    if owned_ids.chain(topology_ids).any(|id| id.len() > SUBTOPOLOGY_ID_BYTES_MAX) {
        return reject(&format!("A SubtopologyId has more than {SUBTOPOLOGY_ID_BYTES_MAX} bytes."));
    }

    match request.member_epoch {
        0 if request.rebalance_timeout_ms == NO_TIMEOUT => {
            reject("RebalanceTimeoutMs must be provided in first request.")
        }
        0 => match named_lists.find(|(_, list)| !list.as_ref().is_some_and(Vec::is_empty)) {
            Some((name, _)) => reject(&format!("{name} must be empty when (re-)joining.")),
            None if request.topology.is_none() => reject("Topology must be non-null when (re-)joining."),
            None => Ok(()),
        },
        STATIC_LEAVE_EPOCH if request.instance_id.is_none() => reject("InstanceId can't be null."),
        epoch @ ..STATIC_LEAVE_EPOCH => {
            reject(&format!("MemberEpoch is {epoch}, but must be greater than or equal to -2."))
        }
        _ if lists.iter().any(|list| list.is_some() != lists[0].is_some()) => {
            reject("If one task-type is non-null, all must be non-null.")
        }
        _ if request.topology.is_some() => reject("Topology can only be provided when (re-)joining."),
        _ if owned_count > TASKS_MAX => reject("The member reports more tasks than a group can have."),
        _ => Ok(()),
    }
}

fn validate_topology(topology: &sent::Topology) -> Result<(), Rejection> {
    // A negative epoch would count as older than any topology, so the request's topics could differ from the
    // group's. The member would then never be authorized for the group's topics.
    if topology.epoch < 0 {
        return Err(invalid("The topology's epoch is negative.".to_owned()));
    }

    let matching_names = |is_bad: fn(&str) -> bool| {
        let mut seen = BTreeSet::new();
        let names: Vec<_> =
            topology_topic_names(topology).filter(|name| is_bad(name) && seen.insert(*name)).collect();
        (!names.is_empty()).then(|| names.join(","))
    };
    if let Some(names) = matching_names(is_internal) {
        return Err(invalid(format!(
            "Use of Kafka internal topics {names} in a Kafka Streams topology is prohibited."
        )));
    }
    if let Some(names) = matching_names(|name| check_topic_name(name).is_err()) {
        return Err(invalid(format!("Topic names {names} are not valid topic names.")));
    }

    for subtopology in &topology.subtopologies {
        // Reject duplicate sources, because every task is processed once for each source.
        let mut seen = BTreeSet::new();
        let mut sources = subtopology
            .source_topics
            .iter()
            .chain(subtopology.repartition_source_topics.iter().map(|topic| &topic.name));
        if let Some(name) = sources.find(|name| !seen.insert(*name)) {
            return Err(invalid(format!(
                "Subtopology {} lists source topic {name} more than once.",
                subtopology.subtopology_id
            )));
        }
    }

    let mut changelogs =
        topology.subtopologies.iter().flat_map(|subtopology| &subtopology.state_changelog_topics);
    if let Some(sent::TopicInfo { name, partitions, .. }) = changelogs.find(|topic| topic.partitions != 0) {
        return Err(invalid(format!(
            "Changelog topic {name} must have an undefined partition count, but it is set to {partitions}."
        )));
    }
    if topology.subtopologies.iter().any(|subtopology| !subtopology.source_topic_regex.is_empty()) {
        let message = "Regular expressions for source topics are not supported yet.";
        return Err(Rejection::new(ErrorCode::InvalidRequest, message));
    }
    Ok(())
}

/// The member that sent a heartbeat.
pub(super) struct Sender<'a> {
    pub id: Arc<str>,
    /// The existing member, if any. Its ID differs from `id` when a static member rejoins.
    pub existing: Option<(&'a Arc<str>, &'a Member)>,
    /// The tasks that the sender reports as owned.
    pub owned: Option<Tasks>,
}

impl<'a> Sender<'a> {
    pub fn from_request(
        group: &'a StreamsGroup,
        request: &Request,
        max_size: usize,
    ) -> Result<Self, Rejection> {
        let owned = match (&request.active_tasks, &request.standby_tasks, &request.warmup_tasks) {
            (Some(active), Some(standby), Some(warmup)) => {
                Some(from_task_lists([active, standby, warmup], |ids| (&ids.subtopology_id, &ids.partitions)))
            }
            _ => None,
        };

        let id = Arc::from(&*request.member_id);
        let received = request.member_epoch;
        if received == 0 {
            return Ok(Self { id, existing: find_joining_member(group, request, max_size)?, owned });
        }

        let existing @ (_, Member { current, .. }) = identify(group, request)?;

        // Accept the previous epoch, because the response with the new epoch may have been lost. That
        // response may have changed the role of a standby or warm-up task. Active tasks must match, though:
        // one that the member has lost may be running elsewhere, and the new epoch would let the member
        // commit offsets for it.
        let is_held = |owned: &Tasks| {
            let held: BTreeSet<&Task> = current.held().map(|(task, _)| task).collect_ordered();
            owned.iter().all(|(task, role)| match role {
                Role::Active => current.active_since.contains_key(task),
                _ => held.contains(task),
            })
        };

        let is_previous = received == current.previous_epoch && received < current.epoch;
        if received == current.epoch || is_previous && owned.as_ref().is_some_and(is_held) {
            Ok(Self { id, existing: Some(existing), owned })
        } else {
            Err(Rejection::fenced_epoch("streams", received, current.epoch))
        }
    }

    /// Returns whether `id` is the sender's current or new member ID.
    pub fn has_id(&self, id: &Arc<str>) -> bool {
        *id == self.id || self.existing.is_some_and(|(existing_id, _)| existing_id == id)
    }

    /// Checks that every owned task either exists or was assigned to the member before a topic's partition
    /// count decreased.
    pub fn check_owned(&self, layout: &Layout) -> Result<(), Rejection> {
        let Some(owned) = self.owned.as_ref().filter(|_| layout.is_ready()) else { return Ok(()) };
        let assigned: BTreeSet<&Task> = self
            .existing
            .iter()
            .flat_map(|(_, member)| member.current.held())
            .map(|(task, _)| task)
            .collect_ordered();
        for (Task { subtopology: id, partition }, _) in
            owned.iter().filter(|(task, _)| !assigned.contains(task))
        {
            let message = match layout.task_counts.get(&**id) {
                None => format!("Subtopology {id} does not exist in the topology."),
                Some(count) if (0..*count).contains(partition) => continue,
                Some(count) => format!(
                    "Task {partition} for subtopology {id} is invalid. Number of tasks for this subtopology: {count}"
                ),
            };
            return Err(Rejection::new(ErrorCode::InvalidRequest, message));
        }
        Ok(())
    }
}

/// Returns the member that sent a request other than a join.
pub(super) fn identify<'a>(
    group: &'a StreamsGroup,
    request: &Request,
) -> Result<(&'a Arc<str>, &'a Member), Rejection> {
    let id = &*request.member_id;
    let Some(instance_id) = request.instance_id.as_deref() else {
        return group
            .members()
            .get_key_value(id)
            .ok_or_else(|| Rejection::unknown_member(id, &request.group_id));
    };
    let owner = group.static_member(instance_id).ok_or_else(|| Rejection::unknown_instance(instance_id))?;
    if **owner.0 == *id { Ok(owner) } else { Err(Rejection::fenced_instance(id, instance_id, owner.0)) }
}

fn find_joining_member<'a>(
    group: &'a StreamsGroup,
    request: &Request,
    max_size: usize,
) -> Result<Option<(&'a Arc<str>, &'a Member)>, Rejection> {
    let existing = group.members().get_key_value(&*request.member_id);
    if let Some(instance_id) = request.instance_id.as_deref()
        && existing.is_some_and(|(_, member)| member.profile.instance_id.as_deref() != Some(instance_id))
    {
        return Err(Rejection::changed_instance(&request.member_id, instance_id));
    }

    if let Some(instance_id) = request.instance_id.as_deref()
        && let Some((owner_id, owner)) = group.static_member(instance_id)
    {
        // The instance ID's current owner may rejoin after it was fenced or lost its first response.
        if existing.is_none() && owner.current.epoch != STATIC_LEAVE_EPOCH {
            return Err(Rejection::unreleased_instance(&request.member_id, instance_id, owner_id));
        }
        return Ok(Some((owner_id, owner)));
    }
    if existing.is_none() && group.members().len() >= max_size {
        return Err(Rejection::full("streams", max_size));
    }
    Ok(existing)
}

/// Returns the group's topology, or the request's if the group has none yet.
pub(super) fn topology(group: &StreamsGroup, request: &Request) -> Result<Arc<Topology>, Rejection> {
    match (&group.topology, request.topology.as_ref().map(Topology::from_request)) {
        (Some(current), Some(sent)) if sent.epoch() == current.epoch() && sent != **current => {
            let message = format!(
                "The group already has another topology at epoch {}. Run one version of the application in all members.",
                current.epoch()
            );
            Err(Rejection::new(ErrorCode::StreamsInvalidTopologyEpoch, message))
        }
        (Some(current), Some(sent)) if sent.epoch() > current.epoch() => {
            Err(Rejection::new(ErrorCode::InvalidRequest, "Topology updates are not supported yet."))
        }
        (Some(current), _) => Ok(current.clone()),
        (None, Some(sent)) => Ok(Arc::new(sent)),
        // The topology record was corrupt. Fencing makes the member rejoin and send the topology again.
        (None, None) => Err(Rejection::new(ErrorCode::FencedMemberEpoch, "The group has no topology.")),
    }
}

/// Returns the member's metadata as updated by the request. The result references the request's buffer.
pub(super) fn updated_profile(old: Profile, request: &Request, client: &Client) -> Profile {
    let endpoint =
        request.user_endpoint.as_ref().map(|sent| Endpoint { host: sent.host.clone(), port: sent.port });
    let tags =
        request.client_tags.as_ref().map(|tags| sorted_tags(tags.iter().map(|tag| (&tag.key, &tag.value))));
    // A join describes the member completely, so it also removes what a static member's previous process had.
    let is_joining = request.member_epoch == 0;
    Profile {
        instance_id: request.instance_id.clone().or(old.instance_id),
        rack_id: request.rack_id.clone().or(old.rack_id.filter(|_| !is_joining)),
        client_id: client.id.clone(),
        client_host: client.host.clone(),
        rebalance_timeout_ms: match request.rebalance_timeout_ms {
            NO_TIMEOUT => old.rebalance_timeout_ms,
            timeout_ms => timeout_ms,
        },
        topology_epoch: request.topology.as_ref().map_or(old.topology_epoch, |topology| topology.epoch),
        process_id: request.process_id.clone().unwrap_or(old.process_id),
        user_endpoint: endpoint.or(old.user_endpoint.filter(|_| !is_joining)),
        client_tags: tags.unwrap_or(old.client_tags),
    }
}

/// Returns the tags sorted by key, as a [`Profile`] stores them.
pub(super) fn sorted_tags<'a>(tags: impl Iterator<Item = (&'a WireStr, &'a WireStr)>) -> Vec<KeyValue> {
    let by_key: BTreeMap<_, _> = tags.collect_ordered();
    by_key.into_iter().map(|(key, value)| KeyValue { key: key.clone(), value: value.clone() }).collect()
}

impl TaskOffsets {
    /// Stores the offsets that the request reports. Offsets of unknown tasks are dropped, because nothing
    /// else limits how much a member can store here.
    pub fn update(&mut self, request: &Request, layout: &Layout, now: MonoMs) {
        self.has_end_offsets |= request.task_end_offsets.is_some();
        if request.task_offsets.is_some() {
            self.reported_at = Some(now);
        }

        let read = |reported: &TaskOffset| {
            let count = *layout.task_counts.get(&*reported.subtopology_id)?;
            let task =
                Task { subtopology: Arc::from(&*reported.subtopology_id), partition: reported.partition };
            (0..count).contains(&reported.partition).then_some((task, reported.offset))
        };
        for (stored, sent) in [
            (&mut self.report.offsets, &request.task_offsets),
            (&mut self.report.end_offsets, &request.task_end_offsets),
        ] {
            if let Some(sent) = sent {
                *stored = sent.iter().filter_map(read).collect_ordered();
            }
        }
    }
}
