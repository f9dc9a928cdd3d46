//! Helpers that send the requests of a consumer protocol (KIP-848) client.

use klamm_coordinator::group::{GroupCommand, GroupReply};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::consumer_group_describe::DescribedGroup;
use klamm_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, RequestTopicPartitions,
};
use klamm_protocol::wire::WireStr;

use super::world::{World, client};

/// Returns a world in which assignments are computed without delay.
pub fn world() -> World {
    World::with_configs(&[("group.consumer.assignment.interval.ms", "0")])
}

pub fn text(text: &str) -> WireStr {
    WireStr::from(text.to_owned())
}

/// Returns a join request that subscribes to topics by name.
pub fn join(member_id: &str, topics: &[&str]) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: text("g"),
        member_id: text(member_id),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(topics.iter().map(|name| text(name)).collect()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

/// Returns a heartbeat with no changes.
pub fn heartbeat(member_id: &str, member_epoch: i32) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: text("g"),
        member_id: text(member_id),
        member_epoch,
        ..Default::default()
    }
}

/// Returns a heartbeat that reports the member's owned partitions.
pub fn owning(
    member_id: &str,
    member_epoch: i32,
    owned: &[(TopicId, &[i32])],
) -> ConsumerGroupHeartbeatRequest {
    let owned = owned.iter().map(|(topic, partitions)| RequestTopicPartitions {
        topic_id: topic.0,
        partitions: partitions.to_vec(),
    });
    ConsumerGroupHeartbeatRequest {
        topic_partitions: Some(owned.collect()),
        ..heartbeat(member_id, member_epoch)
    }
}

pub fn with_instance_id(
    instance_id: &str,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest { instance_id: Some(text(instance_id)), ..request }
}

pub fn send(world: &mut World, request: ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse {
    send_with_version(world, 1, request)
}

pub fn send_with_version(
    world: &mut World,
    version: i16,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let command = GroupCommand::ConsumerGroupHeartbeat { request, version, client: client("c") };
    match world.call(command) {
        GroupReply::ConsumerGroupHeartbeat(response) => response,
        other => panic!("{other:?}"),
    }
}

pub fn error_of(response: &ConsumerGroupHeartbeatResponse) -> (ErrorCode, String) {
    let message = response.error_message.as_ref().map(ToString::to_string).unwrap_or_default();
    (ErrorCode::from_code(response.error_code).unwrap(), message)
}

/// Returns the ConsumerGroupDescribe result for group `g`.
pub fn describe(world: &mut World) -> DescribedGroup {
    match world.call(GroupCommand::ConsumerGroupDescribe(text("g"))) {
        GroupReply::ConsumerGroupDescribe(group) => group,
        other => panic!("{other:?}"),
    }
}
