//! ShareGroupDescribe, version 1, and the partitions that DescribeShareGroupOffsets reports when the request
//! names none.

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::share_group_describe::{self as described, DescribedGroup, TopicPartitions};
use klamm_protocol::wire::WireStr;

use super::super::assignor::Assignment;
use super::super::record::wire;
use super::super::{GroupCoordinator, GroupCtx};
use super::group::Member;
use super::{assignor, check_enabled, records, require_group};

impl GroupCoordinator {
    pub(in crate::group) fn describe_share(&self, cx: &GroupCtx<'_>, id: &str) -> DescribedGroup {
        let base = DescribedGroup { group_id: wire(id), ..Default::default() };
        match check_enabled(cx).and_then(|()| require_group(&self.groups, id)) {
            Ok(group) => DescribedGroup {
                group_state: WireStr::from_static(group.state_name()),
                group_epoch: group.epoch,
                assignment_epoch: group.assignment_epoch,
                assignor_name: WireStr::from_static(assignor::NAME),
                members: group.members.iter().map(|(id, member)| describe(cx.image, id, member)).collect(),
                ..base
            },
            Err(rejection) => DescribedGroup {
                error_code: rejection.error.code(),
                error_message: Some(rejection.message.into()),
                ..base
            },
        }
    }

    pub(in crate::group) fn share_partitions(&self, cx: &GroupCtx<'_>, id: &str) -> Assignment {
        require_group(&self.groups, id)
            .map(|group| group.partitions.without_deleted_topics(cx.image).initialized)
            .unwrap_or_default()
    }
}

fn describe(image: &MetadataImage, id: &str, member: &Member) -> described::Member {
    // Deleted topics have no name and are omitted.
    let topics = records::to_topic_lists(&member.assigned).filter_map(|(topic_id, partitions)| {
        Some(TopicPartitions {
            topic_id,
            topic_name: wire(&image.topic(TopicId(topic_id))?.name),
            partitions,
        })
    });
    described::Member {
        member_id: wire(id),
        rack_id: member.rack_id.as_deref().map(wire),
        member_epoch: member.epoch,
        client_id: wire(&member.client_id),
        client_host: wire(&member.client_host),
        subscribed_topic_names: member.subscribed.iter().map(|name| wire(name)).collect(),
        assignment: described::Assignment { topic_partitions: topics.collect() },
    }
}
