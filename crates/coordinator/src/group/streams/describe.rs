//! StreamsGroupDescribe, versions 0 and 1, which returns the current state of each requested group.

use std::collections::BTreeMap;

use klamm_assignment::assignor;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::messages::streams_group_describe::{
    self as described, Assignment, DescribedGroup, Endpoint, KeyValue, TaskIds, TaskOffset,
};
use klamm_protocol::messages::streams_group_records::TopicInfo;
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::super::record::wire;
use super::super::{GroupCoordinator, GroupCtx};
use super::group::{Member, TaskOffsets};
use super::layout::partition_count;
use super::require_group;
use super::tasks::{Task, Tasks, to_task_lists};
use super::topology::Topology;

impl GroupCoordinator {
    pub(in crate::group) fn describe_streams(&self, cx: &GroupCtx<'_>, id: &str) -> DescribedGroup {
        let base = DescribedGroup { group_id: wire(id), ..Default::default() };
        let group = match require_group(&self.groups, id) {
            Ok(group) => group,
            Err(rejection) => {
                return DescribedGroup {
                    error_code: rejection.error.code(),
                    error_message: Some(rejection.message.into()),
                    ..base
                };
            }
        };

        let soft = self.streams_soft.get(id);
        let members = group.members().iter().map(|(id, member)| {
            describe_member(
                id,
                member,
                group.targets.get(id),
                soft.and_then(|soft| soft.task_offsets.get(id)),
            )
        });
        let topology = group.topology.as_ref().map(|topology| {
            let is_ready = topology.epoch() == group.inputs.validated_topology_epoch;
            describe_topology(topology, is_ready.then_some(cx.image))
        });

        DescribedGroup {
            group_state: WireStr::from_static(group.state_name()),
            group_epoch: group.epoch,
            assignment_epoch: group.assignment_epoch,
            topology,
            members: members.collect(),
            assignor_name: Some(WireStr::from_static(assignor::NAME)),
            ..base
        }
    }
}

/// Describes a topology. Internal topics have their partition counts from `image`, or the counts that the
/// application specified if there is no image.
fn describe_topology(topology: &Topology, image: Option<&MetadataImage>) -> described::Topology {
    let describe = |topic: &TopicInfo| described::TopicInfo {
        name: topic.name.clone(),
        partitions: image.and_then(|image| partition_count(image, &topic.name)).unwrap_or(topic.partitions),
        replication_factor: topic.replication_factor,
        topic_configs: topic
            .topic_configs
            .iter()
            .map(|config| key_value(&config.key, &config.value))
            .collect(),
    };

    let subtopologies = topology.subtopologies().map(|subtopology| {
        let mut result = described::Subtopology {
            subtopology_id: subtopology.subtopology_id.clone(),
            source_topics: subtopology.source_topics.clone(),
            repartition_sink_topics: subtopology.repartition_sink_topics.clone(),
            state_changelog_topics: subtopology.state_changelog_topics.iter().map(describe).collect(),
            repartition_source_topics: subtopology.repartition_source_topics.iter().map(describe).collect(),
        };
        result.source_topics.shared_sort();
        result.repartition_sink_topics.shared_sort();
        result.state_changelog_topics.shared_sort_by(|a, b| a.name.cmp(&b.name));
        result.repartition_source_topics.shared_sort_by(|a, b| a.name.cmp(&b.name));
        result
    });
    described::Topology { epoch: topology.epoch(), subtopologies: Some(subtopologies.collect()) }
}

fn describe_member(
    id: &str,
    member: &Member,
    target: Option<&Tasks>,
    restored: Option<&TaskOffsets>,
) -> described::Member {
    let profile = member.profile.clone();
    described::Member {
        member_id: wire(id),
        member_epoch: member.current.epoch,
        instance_id: profile.instance_id,
        rack_id: profile.rack_id,
        client_id: profile.client_id,
        client_host: profile.client_host,
        topology_epoch: profile.topology_epoch,
        process_id: profile.process_id,
        user_endpoint: profile
            .user_endpoint
            .map(|endpoint| Endpoint { host: endpoint.host, port: endpoint.port }),
        client_tags: profile.client_tags.iter().map(|tag| key_value(&tag.key, &tag.value)).collect(),
        task_offsets: restored.map(|restored| offsets(&restored.report.offsets)).unwrap_or_default(),
        task_end_offsets: restored.map(|restored| offsets(&restored.report.end_offsets)).unwrap_or_default(),
        // A member is responsible for a task until it has revoked it (KAFKA-21182).
        assignment: assignment(&member.current.held().cloned().collect_ordered()),
        target_assignment: target.map(assignment).unwrap_or_default(),
        is_classic: false,
    }
}

fn assignment(tasks: &Tasks) -> Assignment {
    let [active_tasks, standby_tasks, warmup_tasks] =
        to_task_lists(tasks, |subtopology_id, partitions| TaskIds { subtopology_id, partitions });
    Assignment { active_tasks, standby_tasks, warmup_tasks }
}

fn offsets(by_task: &BTreeMap<Task, i64>) -> Vec<TaskOffset> {
    let to_task_offset = |(task, offset): (&Task, &i64)| TaskOffset {
        subtopology_id: wire(&task.subtopology),
        partition: task.partition,
        offset: *offset,
    };
    by_task.iter().map(to_task_offset).collect()
}

fn key_value(key: &WireStr, value: &WireStr) -> KeyValue {
    KeyValue { key: key.clone(), value: value.clone() }
}
