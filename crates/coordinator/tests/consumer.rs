//! Transcript tests of consumer groups (KIP-848), which show the requests, records and responses.

use crate::consumer_client::{
    describe, error_of, heartbeat, join, owning, send, send_with_version, text, with_instance_id, world,
};
use crate::world::World;
use insta::assert_snapshot;
use klamm_cluster::acl::{ALLOW, LITERAL, Operation, ResourceType};
use klamm_cluster::image::ConfigResourceType;
use klamm_cluster::record::MetadataRecord;
use klamm_coordinator::group::{Client, GroupCommand, GroupReply, GroupTimer, TopicAuthorizer};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use klamm_protocol::messages::group_records::{
    ConsumerGroupMemberMetadataKey, ConsumerGroupPartitionMetadataKey, ConsumerGroupPartitionMetadataValue,
};
use klamm_protocol::messages::metadata_records::{AccessControlEntryRecord, ConfigRecord};
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use klamm_protocol::messages::offset_fetch::OffsetFetchRequestGroup;

#[test]
fn a_second_member_takes_over_half_of_the_partitions() {
    let mut world = world();
    let t = world.create_topic("t", 4);
    world.take_transcript();
    send(&mut world, join("a", &["t"]));
    send(&mut world, join("b", &["t"]));
    // The first member learns which partitions to revoke, and reports when it has done so.
    send(&mut world, heartbeat("a", 2));
    send(&mut world, owning("a", 2, &[(t, &[0, 1, 2, 3])]));
    send(&mut world, owning("a", 2, &[(t, &[0, 1])]));
    send(&mut world, heartbeat("b", 3));
    send(&mut world, heartbeat("b", 3));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn the_group_is_empty_after_the_last_member_leaves() {
    let mut world = world();
    world.create_topic("t", 2);
    send(&mut world, join("a", &["t"]));
    send(&mut world, join("b", &["t"]));
    world.take_transcript();
    send(&mut world, heartbeat("b", -1));
    send(&mut world, heartbeat("a", 2));
    send(&mut world, heartbeat("a", -1));
    send(&mut world, heartbeat("a", -1));
    describe(&mut world);
    world.call(GroupCommand::DeleteGroup(text("g")));
    describe(&mut world);
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_static_member_leaves_temporarily_and_is_replaced() {
    let mut world = world();
    let t = world.create_topic("t", 2);
    send(&mut world, with_instance_id("i", join("a", &["t"])));
    world.take_transcript();
    // The member cannot be replaced while it is active.
    send(&mut world, with_instance_id("i", join("b", &["t"])));
    send(&mut world, with_instance_id("i", heartbeat("b", 2)));
    send(&mut world, with_instance_id("j", heartbeat("a", 2)));
    send(&mut world, with_instance_id("i", heartbeat("a", -2)));
    // A new member with the same instance ID takes over the assignment without a rebalance.
    send(&mut world, with_instance_id("i", join("b", &["t"])));
    send(&mut world, with_instance_id("i", owning("a", 2, &[(t, &[0, 1])])));
    send(&mut world, with_instance_id("i", heartbeat("b", -1)));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn the_previous_epoch_is_accepted_and_others_are_fenced() {
    let mut world = world();
    let t = world.create_topic("t", 2);
    let u = world.create_topic("u", 1);
    send(&mut world, join("a", &["t"]));
    let more = ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: Some(vec![text("t"), text("u")]),
        ..owning("a", 2, &[(t, &[0, 1])])
    };
    assert_eq!(send(&mut world, more).member_epoch, 3);

    // The response was lost. The member reports its old partitions, and gets the assignment again if it sends
    // a full request.
    assert_eq!(send(&mut world, owning("a", 2, &[(t, &[0])])).member_epoch, 3);
    let all = ConsumerGroupHeartbeatRequest { member_epoch: 2, ..join("a", &["t", "u"]) };
    assert!(send(&mut world, all).assignment.is_some());

    for (request, relation) in [
        (heartbeat("a", 2), "smaller member epoch (2)"),
        (owning("a", 2, &[(t, &[0, 7])]), "smaller member epoch (2)"),
        (owning("a", 1, &[(t, &[0])]), "smaller member epoch (1)"),
        (owning("a", 4, &[(u, &[0])]), "greater member epoch (4)"),
    ] {
        let (error, message) = error_of(&send(&mut world, request));
        assert_eq!(error, ErrorCode::FencedMemberEpoch);
        let expected = format!(
            "The consumer group member has a {relation} than the one known by the group coordinator (3). The \
             member must abandon all its partitions and rejoin."
        );
        assert_eq!(message, expected);
    }

    // A fenced member rejoins with epoch 0 and keeps its partitions.
    let again = send(&mut world, join("a", &["t", "u"]));
    assert_eq!((again.member_epoch, again.assignment.unwrap().topic_partitions.len()), (3, 2));
}

#[test]
fn invalid_requests_are_rejected_with_kafkas_messages() {
    use ErrorCode::{
        GroupIdNotFound, GroupMaxSizeReached, InvalidRegularExpression, InvalidRequest, UnknownMemberId,
        UnsupportedAssignor, UnsupportedVersion,
    };

    let mut world = World::with_configs(&[("group.consumer.max.size", "1")]);
    send(&mut world, join("a", &["t"]));

    let joining = || join("b", &["t"]);
    let cases: Vec<(i16, ConsumerGroupHeartbeatRequest, ErrorCode, &str)> = vec![
        (
            1,
            ConsumerGroupHeartbeatRequest { member_id: text(""), ..joining() },
            InvalidRequest,
            "MemberId can't be empty.",
        ),
        (0, heartbeat("", 1), InvalidRequest, "MemberId can't be empty."),
        (0, heartbeat("", -1), InvalidRequest, "MemberId can't be empty."),
        (
            1,
            ConsumerGroupHeartbeatRequest { group_id: text(" "), ..joining() },
            InvalidRequest,
            "GroupId can't be empty.",
        ),
        (1, with_instance_id("", joining()), InvalidRequest, "InstanceId can't be empty."),
        (
            1,
            ConsumerGroupHeartbeatRequest { rack_id: Some(text("")), ..joining() },
            InvalidRequest,
            "RackId can't be empty.",
        ),
        (1, heartbeat("b", 0), InvalidRequest, "RebalanceTimeoutMs must be provided in first request."),
        (
            1,
            ConsumerGroupHeartbeatRequest { topic_partitions: None, ..joining() },
            InvalidRequest,
            "TopicPartitions must be empty when (re-)joining.",
        ),
        (
            1,
            ConsumerGroupHeartbeatRequest { subscribed_topic_names: None, ..joining() },
            InvalidRequest,
            "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when (re-)joining.",
        ),
        (1, heartbeat("b", -2), InvalidRequest, "InstanceId can't be null."),
        (1, heartbeat("b", -3), InvalidRequest, "MemberEpoch is invalid."),
        (
            1,
            ConsumerGroupHeartbeatRequest { server_assignor: Some(text("sticky")), ..joining() },
            UnsupportedAssignor,
            "ServerAssignor sticky is not supported. Supported assignors: uniform, range.",
        ),
        (
            1,
            joining(),
            GroupMaxSizeReached,
            "The consumer group has reached its maximum capacity of 1 members.",
        ),
        (1, heartbeat("b", -1), UnknownMemberId, "Member b is not a member of group g."),
        (1, with_instance_id("i", heartbeat("a", -1)), UnknownMemberId, "Instance id i is unknown."),
        (1, with_instance_id("i", heartbeat("a", 2)), UnknownMemberId, "Instance id i is unknown."),
        (
            1,
            ConsumerGroupHeartbeatRequest { group_id: text("h"), ..heartbeat("a", 1) },
            GroupIdNotFound,
            "Consumer group h not found.",
        ),
        (
            1,
            ConsumerGroupHeartbeatRequest { group_id: text("h"), ..heartbeat("a", -1) },
            GroupIdNotFound,
            "Group h not found.",
        ),
        (
            1,
            ConsumerGroupHeartbeatRequest { subscribed_topic_regex: Some(text("[")), ..heartbeat("a", 2) },
            InvalidRegularExpression,
            "SubscribedTopicRegex `[` is not a valid regular expression: missing closing ].",
        ),
    ];

    let log_len = world.log.len();
    for (version, request, error, message) in cases {
        let response = send_with_version(&mut world, version, request);
        assert_eq!(error_of(&response), (error, message.to_owned()));
    }

    world.set_config("group.consumer.max.size", "10");
    let (error, _) = error_of(&send(&mut world, heartbeat("b", 2)));
    assert_eq!(error, UnknownMemberId);

    world.set_config("group.coordinator.rebalance.protocols", "classic");
    assert_eq!(error_of(&send(&mut world, joining())).0, UnsupportedVersion);
    assert_eq!(world.log.len(), log_len, "nothing was written");
}

#[test]
fn the_server_generates_a_missing_member_id() {
    let mut world = world();
    let joined = send_with_version(&mut world, 0, join("", &["t"]));
    let id = joined.member_id.unwrap();
    assert_eq!(id.len(), 22);
    assert_eq!(send_with_version(&mut world, 0, heartbeat(&id, joined.member_epoch)).error_code, 0);
}

#[test]
fn a_member_without_heartbeats_is_fenced() {
    let mut world = world();
    world.create_topic("t", 1);
    send(&mut world, join("a", &["t"]));
    world.advance(44_000);
    send(&mut world, heartbeat("a", 2));
    world.advance(44_000);
    assert_eq!(send(&mut world, heartbeat("a", 2)).error_code, 0);
    world.take_transcript();
    world.advance(45_000);
    assert_snapshot!(world.take_transcript());
    assert!(world.timers.keys().all(|timer| !matches!(timer, GroupTimer::Consumer(..))));
}

#[test]
fn a_static_member_that_rejoins_with_the_same_id_still_expires() {
    let mut world = world();
    world.create_topic("t", 1);
    send(&mut world, with_instance_id("i", join("a", &["t"])));
    send(&mut world, with_instance_id("i", heartbeat("a", 2)));
    send(&mut world, with_instance_id("i", heartbeat("a", -2)));
    assert_eq!(send(&mut world, with_instance_id("i", join("a", &["t"]))).error_code, 0);
    world.advance(44_999);
    assert_eq!(describe(&mut world).members.len(), 1);
    world.advance(1);
    assert_eq!(describe(&mut world).members.len(), 0);
    assert_eq!(
        send(&mut world, with_instance_id("i", join("b", &["t"]))).error_code,
        0,
        "the instance id was released"
    );
}

#[test]
fn a_member_that_does_not_revoke_in_time_is_fenced() {
    let mut world = world();
    let t = world.create_topic("t", 2);
    let slow = ConsumerGroupHeartbeatRequest { rebalance_timeout_ms: 10_000, ..join("a", &["t"]) };
    send(&mut world, slow);
    send(&mut world, join("b", &["t"]));
    send(&mut world, owning("a", 2, &[(t, &[0, 1])]));
    world.take_transcript();
    world.advance(9_000);
    send(&mut world, heartbeat("a", 2));
    world.advance(1_000);
    send(&mut world, heartbeat("a", 2));
    send(&mut world, heartbeat("b", 3));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn assignments_wait_for_the_assignment_interval() {
    let mut world = World::with_configs(&[("group.consumer.assignment.interval.ms", "1000")]);
    world.create_topic("t", 2);
    assert_eq!(send(&mut world, join("a", &["t"])).member_epoch, 2);
    let early = send(&mut world, join("b", &["t"]));
    assert_eq!((early.member_epoch, early.assignment.unwrap().topic_partitions.len()), (2, 0));
    world.advance(999);
    assert_eq!(send(&mut world, heartbeat("b", 2)).member_epoch, 2);
    world.advance(1);
    assert_eq!(send(&mut world, heartbeat("b", 2)).member_epoch, 3);
}

#[test]
fn setting_the_clock_back_does_not_delay_assignments() {
    for crashes in [false, true] {
        let mut world = World::with_configs(&[("group.consumer.assignment.interval.ms", "1000")]);
        world.create_topic("t", 2);
        send(&mut world, join("a", &["t"]));
        world.advance(500);
        world.clock_ms = -900_000;
        if crashes {
            world.crash();
        }
        // A reloaded coordinator does not know about the clock change, so it treats the interval after a
        // future timestamp as elapsed.
        let epoch = if crashes { 3 } else { 2 };
        assert_eq!(send(&mut world, join("b", &["t"])).member_epoch, epoch);
        world.advance(500);
        assert_eq!(send(&mut world, heartbeat("b", epoch)).member_epoch, 3);
    }
}

#[test]
fn setting_the_clock_back_does_not_delay_regex_resolution() {
    let mut world = world();
    let matching = ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: None,
        subscribed_topic_regex: Some(text("t.*")),
        ..join("a", &[])
    };
    send(&mut world, matching);
    world.advance(1);
    world.clock_ms = -900_000;
    world.create_topic("tt", 1);
    world.advance(10_000);
    send(&mut world, heartbeat("a", 1));
    world.advance(0);
    let assignment = send(&mut world, heartbeat("a", 2)).assignment.expect("a topic matches");
    assert_eq!(assignment.topic_partitions.len(), 1);
}

#[test]
fn added_partitions_are_detected_on_the_next_heartbeat() {
    let mut world = world();
    world.create_topic("t", 1);
    send(&mut world, join("a", &["t"]));
    world.take_transcript();
    world.create_topic("other", 1);
    send(&mut world, heartbeat("a", 2));
    world.create_topic("t", 3);
    send(&mut world, heartbeat("a", 2));
    world.delete_topic("t");
    send(&mut world, heartbeat("a", 3));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_changed_client_id_and_host_are_recorded() {
    let mut world = world();
    world.create_topic("t", 2);
    send(&mut world, join("a", &["t"]));
    send(&mut world, heartbeat("a", 2));
    let client = Client { id: text("moved"), host: text("/10.0.0.1"), topic_authorizer: None };
    world.call(GroupCommand::ConsumerGroupHeartbeat { request: heartbeat("a", 2), version: 1, client });
    let member = describe(&mut world).members.remove(0);
    assert_eq!((&*member.client_id, &*member.client_host), ("moved", "/10.0.0.1"));
}

#[test]
fn a_regex_does_not_match_unauthorized_topics() {
    let mut world = world();
    world.create_topic("hidden", 1);
    world.create_topic("seen", 2);
    let acl = AccessControlEntryRecord {
        resource_type: ResourceType::Topic as i8,
        resource_name: text("seen"),
        pattern_type: LITERAL,
        principal: text("User:a"),
        host: text("*"),
        operation: Operation::Describe as i8,
        permission_type: ALLOW,
        ..Default::default()
    };
    world.change_image(&[MetadataRecord::AccessControlEntry(acl)]);

    let authorizer = Some(TopicAuthorizer(std::sync::Arc::new(|topic| topic == "seen")));
    let request = ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: None,
        subscribed_topic_regex: Some(text(".*")),
        ..join("a", &[])
    };
    for request in [request, heartbeat("a", 1)] {
        let client = Client { id: text("a"), host: text("/h"), topic_authorizer: authorizer.clone() };
        world.call(GroupCommand::ConsumerGroupHeartbeat { request, version: 1, client });
        world.advance(0);
    }

    let topics = send(&mut world, heartbeat("a", 1)).assignment.expect("a topic matches").topic_partitions;
    assert_eq!(topics.iter().map(|topic| topic.partitions.len()).collect::<Vec<_>>(), [2]);
}

#[test]
fn a_regex_matches_existing_and_new_topics() {
    let mut world = world();
    world.create_topic("foo-1", 1);
    world.create_topic("bar", 1);
    world.take_transcript();
    let with_regex = |regex: &str, request: ConsumerGroupHeartbeatRequest| ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: None,
        subscribed_topic_regex: Some(text(regex)),
        ..request
    };

    send(&mut world, with_regex("foo.*", join("a", &[])));
    world.advance(0);
    send(&mut world, heartbeat("a", 1));

    // A regex is resolved again at most once every ten seconds.
    world.create_topic("foo-2", 1);
    send(&mut world, heartbeat("a", 2));
    world.advance(10_001);
    send(&mut world, heartbeat("a", 2));
    world.advance(0);
    send(&mut world, heartbeat("a", 2));

    // Switching to another regex deletes the record of the first one.
    send(&mut world, with_regex("ba(r|z)", heartbeat("a", 3)));
    send(&mut world, owning("a", 3, &[]));
    world.advance(0);
    send(&mut world, heartbeat("a", 3));

    describe(&mut world);
    send(&mut world, heartbeat("a", -1));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn members_choose_the_assignor_by_majority() {
    let mut world = world();
    world.create_topic("t", 2);
    let with_assignor = |member_id: &str, assignor: &str| ConsumerGroupHeartbeatRequest {
        server_assignor: Some(text(assignor)),
        ..join(member_id, &["t"])
    };
    let assignor = |world: &mut World| describe(world).assignor_name.to_string();
    send(&mut world, join("a", &["t"]));
    assert_eq!(assignor(&mut world), "uniform");
    send(&mut world, with_assignor("b", "range"));
    assert_eq!(assignor(&mut world), "range");
    send(&mut world, with_assignor("c", "uniform"));
    assert_eq!(assignor(&mut world), "uniform");
}

#[test]
fn a_static_member_can_rejoin_a_full_group() {
    let mut world = World::with_configs(&[("group.consumer.max.size", "1")]);
    world.create_topic("t", 2);
    let join_as = |instance_id: &str, member_id: &str| with_instance_id(instance_id, join(member_id, &["t"]));
    let first = send(&mut world, join_as("i", "a"));
    assert_eq!(error_of(&send(&mut world, join_as("i", "b"))).0, ErrorCode::UnreleasedInstanceId);
    send(&mut world, with_instance_id("i", heartbeat("a", -2)));
    assert_eq!(error_of(&send(&mut world, join_as("other", "b"))).0, ErrorCode::GroupMaxSizeReached);
    let again = send(&mut world, join_as("i", "b"));
    assert_eq!((again.member_epoch, again.assignment), (first.member_epoch, first.assignment));
}

#[test]
fn changing_the_assignor_rebalances_the_group() {
    let mut world = world();
    world.create_topic("t", 2);
    let with_assignor = |epoch: i32, assignor: &str| ConsumerGroupHeartbeatRequest {
        server_assignor: Some(text(assignor)),
        ..heartbeat("a", epoch)
    };
    assert_eq!(send(&mut world, join("a", &["t"])).member_epoch, 2);
    world.advance(1_000);
    assert_eq!(send(&mut world, with_assignor(2, "uniform")).member_epoch, 2, "the assignor is unchanged");
    assert_eq!(send(&mut world, with_assignor(2, "range")).member_epoch, 3);
    world.advance(2_000);
    assert_eq!(send(&mut world, with_assignor(3, "range")).member_epoch, 3);
}

#[test]
fn group_config_overrides_apply() {
    let mut world = world();
    for (name, value) in
        [("consumer.session.timeout.ms", "50000"), ("consumer.heartbeat.interval.ms", "6000")]
    {
        world.change_image(&[MetadataRecord::Config(ConfigRecord {
            resource_type: ConfigResourceType::Group.code(),
            resource_name: text("g"),
            name: text(name),
            value: Some(text(value)),
        })]);
    }
    assert_eq!(send(&mut world, join("a", &["t"])).heartbeat_interval_ms, 6_000);
    world.advance(49_999);
    assert_eq!(send(&mut world, heartbeat("a", 2)).error_code, 0);
    world.advance(50_000);
    assert_eq!(error_of(&send(&mut world, heartbeat("a", 2))).0, ErrorCode::UnknownMemberId);
}

#[test]
fn a_reload_restores_the_group() {
    let mut world = world();
    let t = world.create_topic("t", 2);
    send(&mut world, join("a", &["t"]));
    send(&mut world, join("b", &["t"]));
    send(&mut world, owning("a", 2, &[(t, &[0, 1])]));
    let before = describe(&mut world);
    world.crash();
    assert_eq!(describe(&mut world), before);
    world.compact();
    world.crash();
    assert_eq!(describe(&mut world), before);
    // The session and rebalance timeouts restart.
    world.advance(44_999);
    assert_eq!(send(&mut world, owning("a", 2, &[(t, &[0])])).member_epoch, 3);
    world.advance(1);
    assert_eq!(error_of(&send(&mut world, heartbeat("b", 3))).0, ErrorCode::UnknownMemberId);
}

#[test]
fn kafka_4_0_partition_metadata_is_deleted_with_the_next_change() {
    let mut world = world();
    world.create_topic("t", 1);
    send(&mut world, join("a", &["t"]));
    let key = ConsumerGroupPartitionMetadataKey { group_id: text("g") };
    world.append((key, Some(ConsumerGroupPartitionMetadataValue::default())).into());
    world.crash();
    world.take_transcript();
    send(&mut world, heartbeat("a", 2));
    send(&mut world, heartbeat("a", 2));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn an_older_epoch_can_commit_for_partitions_owned_since_then() {
    let mut world = world();
    let t = world.create_topic("t", 2);
    let commit = |world: &mut World, member_id: &str, epoch: i32, partition: i32, version: i16| {
        let partition = OffsetCommitRequestPartition { partition_index: partition, ..Default::default() };
        let topic = OffsetCommitRequestTopic {
            name: text("t"),
            topic_id: t.0,
            partitions: vec![partition],
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: text("g"),
            member_id: text(member_id),
            generation_id_or_member_epoch: epoch,
            topics: vec![topic],
            ..Default::default()
        };
        match world.call(GroupCommand::OffsetCommit { request, version }) {
            GroupReply::OffsetCommit(response) => {
                ErrorCode::from_code(response.topics[0].partitions[0].error_code).unwrap()
            }
            other => panic!("{other:?}"),
        }
    };

    send(&mut world, join("a", &["t"]));
    send(&mut world, join("b", &["t"]));
    send(&mut world, owning("a", 2, &[(t, &[0, 1])]));

    // A member can still commit for a partition that it is revoking.
    assert_eq!(commit(&mut world, "a", 2, 1, 10), ErrorCode::None);
    assert_eq!(send(&mut world, owning("a", 2, &[(t, &[0])])).member_epoch, 3);
    assert_eq!(commit(&mut world, "a", 3, 0, 10), ErrorCode::None);
    assert_eq!(
        commit(&mut world, "a", 2, 0, 10),
        ErrorCode::None,
        "the commit was in flight when the epoch was bumped"
    );

    assert_eq!(commit(&mut world, "a", 2, 1, 10), ErrorCode::StaleMemberEpoch);
    assert_eq!(commit(&mut world, "a", 1, 0, 10), ErrorCode::StaleMemberEpoch);
    assert_eq!(commit(&mut world, "a", 4, 0, 10), ErrorCode::StaleMemberEpoch);
    assert_eq!(commit(&mut world, "a", 3, 0, 8), ErrorCode::UnsupportedVersion);
    assert_eq!(commit(&mut world, "nobody", 3, 0, 10), ErrorCode::UnknownMemberId);
    assert_eq!(commit(&mut world, "", -1, 0, 10), ErrorCode::UnknownMemberId);

    // A partition that returns to the member belonged to another member until then.
    send(&mut world, heartbeat("b", -1));
    assert_eq!(send(&mut world, heartbeat("a", 3)).member_epoch, 4);
    assert_eq!(commit(&mut world, "a", 3, 1, 10), ErrorCode::StaleMemberEpoch);
    assert_eq!(commit(&mut world, "a", 3, 0, 10), ErrorCode::None);

    let fetch = |world: &mut World, member_id: Option<&str>, member_epoch: i32| {
        let member_id = member_id.map(text);
        let group =
            OffsetFetchRequestGroup { group_id: text("g"), member_id, member_epoch, ..Default::default() };
        match world.call(GroupCommand::OffsetFetch { group, require_stable: false }) {
            GroupReply::OffsetFetch(group) => ErrorCode::from_code(group.error_code).unwrap(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(fetch(&mut world, None, -1), ErrorCode::None);
    assert_eq!(fetch(&mut world, Some("a"), 4), ErrorCode::None);
    assert_eq!(fetch(&mut world, Some("a"), 3), ErrorCode::StaleMemberEpoch);
    assert_eq!(fetch(&mut world, Some("b"), 3), ErrorCode::UnknownMemberId);

    // An empty group accepts commits without a member epoch.
    send(&mut world, heartbeat("a", -1));
    assert_eq!(commit(&mut world, "", -1, 0, 10), ErrorCode::None);
}

#[test]
fn offset_retention_starts_when_the_last_member_leaves() {
    let configs = [("offsets.retention.minutes", "1"), ("offsets.retention.check.interval.ms", "1000")];
    for crashes in [false, true] {
        let mut world = World::with_configs(&configs);
        let t = world.create_topic("t", 1);
        let epoch = send(&mut world, join("a", &["t"])).member_epoch;

        let partition = OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() };
        let request = OffsetCommitRequest {
            group_id: text("g"),
            member_id: text("a"),
            generation_id_or_member_epoch: epoch,
            topics: vec![OffsetCommitRequestTopic {
                name: text("t"),
                topic_id: t.0,
                partitions: vec![partition],
                ..Default::default()
            }],
            ..Default::default()
        };
        world.call(GroupCommand::OffsetCommit { request, version: 10 });

        // The member has nothing new to commit for two minutes.
        for _ in 0..4 {
            world.advance(30_000);
            send(&mut world, heartbeat("a", epoch));
        }

        send(&mut world, heartbeat("a", -1));
        if crashes {
            world.crash();
        }

        world.advance(59_000);
        assert_eq!(describe(&mut world).error_code, 0, "the committed offset keeps the group alive");
        world.advance(2_000);
        assert_ne!(describe(&mut world).error_code, 0);
    }
}

/// Covers KAFKA-21409.
#[test]
fn a_member_that_changes_to_a_regex_without_topics_hands_its_partitions_over() {
    let mut world = world();
    world.create_topic("t", 2);
    let with_regex = |regex: &str, request: ConsumerGroupHeartbeatRequest| ConsumerGroupHeartbeatRequest {
        subscribed_topic_regex: Some(text(regex)),
        ..request
    };
    send(&mut world, with_regex("t.*", join("a", &[])));
    world.advance(0);
    let a_epoch = send(&mut world, with_regex("t.*", join("a", &[]))).member_epoch;
    let b_epoch = send(&mut world, with_regex("t.*", join("b", &[]))).member_epoch;

    world.advance(10_001);
    send(&mut world, with_regex("none.*", owning("a", a_epoch, &[])));
    world.advance(0);

    let assignment =
        send(&mut world, heartbeat("b", b_epoch)).assignment.expect("the assignment has changed");
    assert_eq!(assignment.topic_partitions[0].partitions, [0, 1]);
}

#[test]
fn a_static_member_can_repeat_its_join() {
    let mut world = world();
    world.create_topic("t", 2);
    let first = send(&mut world, with_instance_id("i", join("a", &["t"])));

    let written = world.log.len();
    assert_eq!(send(&mut world, with_instance_id("i", join("a", &["t"]))), first);
    assert_eq!(world.log.len(), written);
}

#[test]
fn a_member_cannot_change_its_instance_id() {
    let mut world = world();
    send(&mut world, join("dynamic", &["t"]));
    send(&mut world, with_instance_id("i", join("static", &["t"])));
    send(&mut world, with_instance_id("j", join("away", &["t"])));
    send(&mut world, with_instance_id("j", heartbeat("away", -2)));

    for (member_id, instance_id) in [("dynamic", "j"), ("dynamic", "k"), ("static", "j"), ("static", "k")] {
        let response = send(&mut world, with_instance_id(instance_id, join(member_id, &["t"])));
        assert_eq!(error_of(&response).0, ErrorCode::InvalidRequest, "{member_id} as {instance_id}");
    }
}

#[test]
fn only_a_join_removes_the_rack() {
    let mut world = world();
    let in_rack = ConsumerGroupHeartbeatRequest { rack_id: Some(text("r")), ..join("a", &["t"]) };
    send(&mut world, with_instance_id("i", in_rack));
    send(&mut world, with_instance_id("i", heartbeat("a", 2)));
    assert_eq!(describe(&mut world).members[0].rack_id.as_deref(), Some("r"));

    send(&mut world, with_instance_id("i", heartbeat("a", -2)));
    send(&mut world, with_instance_id("i", join("b", &["t"])));
    assert_eq!(describe(&mut world).members[0].rack_id, None);
}

/// Covers KAFKA-21102: a load that overlaps a compaction can miss the other tombstones of a member.
#[test]
fn the_tombstone_of_a_member_also_removes_its_target() {
    let mut world = world();
    world.create_topic("t", 2);
    send(&mut world, join("a", &["t"]));

    let key = ConsumerGroupMemberMetadataKey { group_id: text("g"), member_id: text("a") };
    world.append((key.clone(), None).into());
    world.append((key, Some(Default::default())).into());
    assert_eq!(describe(&mut world).members[0].target_assignment.topic_partitions, []);
}
