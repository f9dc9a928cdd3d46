//! Online migration of groups between the classic and the consumer protocol (KIP-848).

use crate::classic_client::{instance, member, protocols, subscription, text};
use crate::consumer_client::{describe, error_of, heartbeat, join, owning, send, with_instance_id};
use crate::world::World;
use bytes::Bytes;
use insta::assert_snapshot;
use klamm_coordinator::contract::ReplyKey;
use klamm_coordinator::group::GroupCommand;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use klamm_protocol::messages::consumer_protocol::{
    ConsumerProtocolAssignment, ConsumerProtocolAssignmentTopicPartition, ConsumerProtocolSubscription,
    ConsumerProtocolSubscriptionTopicPartition,
};
use klamm_protocol::messages::join_group::JoinGroupRequest;
use klamm_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use klamm_protocol::wire::{decode_versioned, encode_versioned};

fn world(configs: &[(&str, &str)]) -> (World, TopicId) {
    let mut all =
        vec![("group.initial.rebalance.delay.ms", "0"), ("group.consumer.assignment.interval.ms", "0")];
    all.extend(configs);
    let mut world = World::with_configs(&all);
    let topic = world.create_topic("t", 4);
    (world, topic)
}

/// Returns an encoded assignment of partitions of `t`.
fn assignment(partitions: &[i32], user_data: Option<Bytes>) -> Bytes {
    let topic =
        ConsumerProtocolAssignmentTopicPartition { topic: text("t"), partitions: partitions.to_vec() };
    let assignment = ConsumerProtocolAssignment { assigned_partitions: vec![topic], user_data };
    encode_versioned(&assignment, 1).unwrap()
}

/// Returns the request of a classic consumer that rejoins while owning these partitions of `t`.
fn rejoin_owning(id: &str, owned: &[i32]) -> JoinGroupRequest {
    let topic = ConsumerProtocolSubscriptionTopicPartition { topic: text("t"), partitions: owned.to_vec() };
    let subscription = ConsumerProtocolSubscription {
        topics: vec![text("t")],
        owned_partitions: vec![topic],
        ..Default::default()
    };
    let mut request = member(id);
    request.protocols[0].metadata = encode_versioned(&subscription, 1).unwrap();
    request
}

fn sync_with(world: &mut World, id: &str, generation_id: i32, assignments: &[(&str, Bytes)]) -> ReplyKey {
    let assignments = assignments.iter().map(|(id, assignment)| SyncGroupRequestAssignment {
        member_id: text(id),
        assignment: assignment.clone(),
    });
    world.send(GroupCommand::SyncGroup(SyncGroupRequest {
        group_id: text("g"),
        generation_id,
        member_id: text(id),
        assignments: assignments.collect(),
        ..Default::default()
    }))
}

/// Sends SyncGroup and returns the partitions of `t` that are assigned to the member.
fn sync_partitions(world: &mut World, id: &str, generation_id: i32) -> Vec<i32> {
    let key = sync_with(world, id, generation_id, &[]);
    let response = world.sync_response(key);
    assert_eq!(response.error_code, 0);
    let (_, assignment) = decode_versioned::<ConsumerProtocolAssignment>(response.assignment).unwrap();
    assignment.assigned_partitions.into_iter().flat_map(|topic| topic.partitions).collect()
}

/// Creates a classic group with one consumer that owns all of `t`.
fn classic_group(world: &mut World) -> String {
    let id = world.new_id("a");
    let joined = world.join("a", member(&id));
    world.advance(0);
    assert_eq!(world.join_response(joined).generation_id, 1);
    let key = sync_with(world, &id, 1, &[(&id, assignment(&[0, 1, 2, 3], None))]);
    assert_eq!(world.sync_response(key).error_code, 0);
    id
}

fn join_classic(world: &mut World, request: JoinGroupRequest) -> (ErrorCode, i32) {
    let key = world.join("a", request);
    let response = world.join_response(key);
    (ErrorCode::from_code(response.error_code).unwrap(), response.generation_id)
}

#[test]
fn a_classic_group_is_upgraded_and_downgraded_again() {
    let (mut world, t) = world(&[]);
    let a = classic_group(&mut world);
    world.commit(&a, 1, 5);
    world.take_transcript();

    // The first consumer protocol member gets nothing yet, because all partitions are still owned.
    assert_eq!(send(&mut world, join("new", &["t"])).member_epoch, 2);
    assert_eq!(world.heartbeat(&a, 1), ErrorCode::RebalanceInProgress);

    // The classic member continues with the partitions that it keeps, and rejoins once it has revoked the
    // rest.
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1, 2, 3])), (ErrorCode::None, 1));
    assert_eq!(sync_partitions(&mut world, &a, 1), [0, 1]);
    assert_eq!(world.commit(&a, 1, 6), ErrorCode::None);
    assert_eq!(world.heartbeat(&a, 1), ErrorCode::RebalanceInProgress);
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1])), (ErrorCode::None, 2));
    assert_eq!(sync_partitions(&mut world, &a, 2), [0, 1]);
    assert_eq!(world.heartbeat(&a, 2), ErrorCode::None);
    send(&mut world, owning("new", 2, &[(t, &[])]));
    assert_eq!(describe(&mut world).group_state, "Stable");

    // The last consumer protocol member leaves. The group is downgraded, and the remaining member rejoins.
    send(&mut world, heartbeat("new", -1));
    world.advance(0);
    assert_eq!(world.heartbeat(&a, 2), ErrorCode::RebalanceInProgress);
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1])), (ErrorCode::None, 3));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_partition_that_is_not_revoked_stays_with_its_member_through_a_downgrade_and_an_upgrade() {
    let (mut world, _) = world(&[]);
    classic_group(&mut world);
    send(&mut world, join("first", &["t"]));
    send(&mut world, heartbeat("first", -1));
    world.advance(0);

    let joined = send(&mut world, join("second", &["t"]));
    assert_eq!(joined.assignment.unwrap().topic_partitions, []);
}

#[test]
fn a_static_member_that_downgrades_the_group_gets_no_partition_that_is_not_revoked() {
    let (mut world, _) = world(&[]);
    let a = classic_group(&mut world);
    send(&mut world, with_instance_id("i", join("new", &["t"])));

    let key = world.join("b", instance("i"));
    let joined = world.join_response(key);
    world.advance(0);
    let key = sync_with(&mut world, &joined.member_id, joined.generation_id, &[]);
    assert_eq!(world.sync_response(key).error_code, ErrorCode::RebalanceInProgress.code());
    assert_ne!(world.heartbeat(&a, 1), ErrorCode::None);
}

#[test]
fn an_upgrade_leaves_a_cooperative_member_the_partitions_that_it_still_owns() {
    for is_interrupted in [true, false] {
        let (mut world, _) = world(&[]);
        let a = classic_group(&mut world);
        let b = world.new_id("b");
        world.join("b", member(&b));
        assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1, 2, 3])), (ErrorCode::None, 2));
        if is_interrupted {
            let c = world.new_id("c");
            world.join("c", member(&c));
        } else {
            sync_with(&mut world, &a, 2, &[(&a, assignment(&[0, 1], None)), (&b, assignment(&[], None))]);
        }

        let joined = send(&mut world, join("new", &["t"]));
        assert_eq!(joined.assignment.unwrap().topic_partitions, [], "interrupted: {is_interrupted}");
    }
}

#[test]
fn a_static_member_that_upgrades_an_unsettled_group_starts_a_new_assignment() {
    // The initial rebalance is still waiting, or the leader has left partitions out.
    for (delay_ms, assigned) in [("3000", None), ("0", Some([0, 1]))] {
        let (mut world, _) = world(&[("group.initial.rebalance.delay.ms", delay_ms)]);
        let key = world.join("a", instance("i"));
        world.advance(0);
        if let Some(assigned) = assigned {
            let id = world.join_response(key).member_id.to_string();
            sync_with(&mut world, &id, 1, &[(&id, assignment(&assigned, None))]);
        }

        let joined = send(&mut world, with_instance_id("i", join("new", &["t"])));
        assert!(joined.member_epoch > 0);
        assert_eq!(joined.assignment.unwrap().topic_partitions[0].partitions, [0, 1, 2, 3]);
    }
}

#[test]
fn a_static_member_that_downgrades_the_group_learns_its_protocol() {
    let (mut world, _) = world(&[]);
    classic_group(&mut world);
    send(&mut world, with_instance_id("i", join("new", &["t"])));

    let protocols =
        protocols(&[("cooperative-sticky", subscription(&["t"])), ("range", subscription(&["t"]))]);
    let key = world.join("b", JoinGroupRequest { protocols, ..instance("i") });
    assert_eq!(world.join_response(key).protocol_name.as_deref(), Some("range"));
}

#[test]
fn the_rebalance_after_a_downgrade_survives_a_crash() {
    let (mut world, t) = world(&[]);
    let a = classic_group(&mut world);
    send(&mut world, join("new", &["t"]));
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1])), (ErrorCode::None, 2));
    assert_eq!(sync_partitions(&mut world, &a, 2), [0, 1]);
    send(&mut world, owning("new", 2, &[(t, &[])]));
    send(&mut world, heartbeat("new", -1));
    world.advance(0);
    // No member has seen the rebalance yet, so each reloaded coordinator must start it again.
    world.crash();
    world.crash();
    assert_eq!(world.heartbeat(&a, 2), ErrorCode::RebalanceInProgress);
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1])), (ErrorCode::None, 3));
    // Once the group has an assignment, a reload does not trigger another rebalance.
    let key = sync_with(&mut world, &a, 3, &[(&a, assignment(&[0, 1, 2, 3], None))]);
    assert!(world.take_reply(key).is_some());
    world.crash();
    assert_eq!(world.heartbeat(&a, 3), ErrorCode::None);
}

#[test]
fn an_upgrade_makes_waiting_classic_members_rejoin() {
    let (mut world, _) = world(&[]);
    let a = classic_group(&mut world);
    let b = world.new_id("b");
    let waiting = world.join("b", member(&b));
    assert!(world.is_parked(waiting));
    send(&mut world, join("new", &["t"]));
    let response = world.join_response(waiting);
    assert_eq!((response.error_code, &*response.member_id), (ErrorCode::RebalanceInProgress.code(), &*b));
    assert_eq!(describe(&mut world).members.len(), 3);
    assert_eq!(world.heartbeat(&a, 1), ErrorCode::RebalanceInProgress);
    world.crash();
    assert_eq!(describe(&mut world).members.len(), 3);
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1, 2, 3])).0, ErrorCode::None);
}

#[test]
fn classic_members_join_a_consumer_group() {
    let (mut world, t) = world(&[]);
    send(&mut world, join("new", &["t"]));
    world.take_transcript();
    let a = world.new_id("a");
    assert_eq!(join_classic(&mut world, member(&a)), (ErrorCode::None, 3));
    assert!(sync_partitions(&mut world, &a, 3).is_empty());
    // The classic member waits for the other member's partitions, and must rejoin once they are released.
    assert_eq!(world.heartbeat(&a, 3), ErrorCode::None);
    send(&mut world, owning("new", 2, &[(t, &[0, 1, 2, 3])]));
    assert_eq!(world.heartbeat(&a, 3), ErrorCode::None);
    send(&mut world, owning("new", 2, &[(t, &[0, 1])]));
    assert_eq!(world.heartbeat(&a, 3), ErrorCode::RebalanceInProgress);
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[])), (ErrorCode::None, 3));
    assert_eq!(sync_partitions(&mut world, &a, 3), [2, 3]);
    world.leave(&[(&a, None), ("nobody", None), ("", Some("nobody"))]);
    assert_snapshot!(world.take_transcript());
}

#[test]
fn invalid_classic_requests_to_a_consumer_group_get_kafkas_errors() {
    let (mut world, _) = world(&[]);
    send(&mut world, join("new", &["t"]));
    let a = world.new_id("a");
    assert_eq!(join_classic(&mut world, member(&a)).0, ErrorCode::None);

    let mut other = member("other");
    other.protocols[0].name = text("sticky");
    assert_eq!(join_classic(&mut world, other).0, ErrorCode::InconsistentGroupProtocol);
    let mut malformed = member("other");
    malformed.protocols[0].metadata = Bytes::from_static(b"\0\x01\x7f");
    assert_eq!(join_classic(&mut world, malformed).0, ErrorCode::InconsistentGroupProtocol);
    let connect = JoinGroupRequest { protocol_type: text("connect"), ..member("other") };
    assert_eq!(join_classic(&mut world, connect).0, ErrorCode::InconsistentGroupProtocol);
    let static_member = JoinGroupRequest { member_id: text("other"), ..instance("i") };
    assert_eq!(join_classic(&mut world, static_member).0, ErrorCode::UnknownMemberId);

    assert_eq!(world.heartbeat("nobody", 3), ErrorCode::UnknownMemberId);
    assert_eq!(
        world.heartbeat("new", 2),
        ErrorCode::UnknownMemberId,
        "that member uses the consumer protocol"
    );
    assert_eq!(world.heartbeat(&a, 2), ErrorCode::IllegalGeneration);

    let sync_error = |world: &mut World, request: SyncGroupRequest| {
        let key = world.send(GroupCommand::SyncGroup(request));
        ErrorCode::from_code(world.sync_response(key).error_code).unwrap()
    };
    let sync = || SyncGroupRequest {
        group_id: text("g"),
        generation_id: 3,
        member_id: text(&a),
        ..Default::default()
    };
    let other_generation = SyncGroupRequest { generation_id: 2, ..sync() };
    assert_eq!(sync_error(&mut world, other_generation), ErrorCode::IllegalGeneration);
    let other_type = SyncGroupRequest { protocol_type: Some(text("connect")), ..sync() };
    assert_eq!(sync_error(&mut world, other_type), ErrorCode::InconsistentGroupProtocol);
    let other_name = SyncGroupRequest { protocol_name: Some(text("sticky")), ..sync() };
    assert_eq!(sync_error(&mut world, other_name), ErrorCode::InconsistentGroupProtocol);

    send(&mut world, join("newer", &["t"]));
    assert_eq!(sync_error(&mut world, sync()), ErrorCode::RebalanceInProgress);

    // A commit with the wrong generation gets the classic protocol's error.
    assert_eq!(world.commit(&a, 9, 1), ErrorCode::IllegalGeneration);
    world.set_config("group.consumer.migration.policy", "disabled");
    assert_eq!(join_classic(&mut world, member(&a)).0, ErrorCode::InconsistentGroupProtocol);
}

#[test]
fn classic_members_have_their_own_timeouts() {
    let (mut world, t) = world(&[]);
    send(&mut world, join("new", &["t"]));
    let fenced = |world: &mut World, id: &str| world.heartbeat(id, 3) == ErrorCode::UnknownMemberId;

    // The session timeout is ten seconds.
    let a = world.new_id("a");
    assert_eq!(join_classic(&mut world, member(&a)).1, 3);
    world.advance(9_999);
    assert!(!fenced(&mut world, &a));
    world.advance(10_000);
    assert!(fenced(&mut world, &a));

    // A member that never fetches its assignment is removed after the rebalance timeout of one minute.
    assert_eq!(send(&mut world, owning("new", 2, &[(t, &[0, 1, 2, 3])])).member_epoch, 4);
    let b = world.new_id("b");
    assert_eq!(join_classic(&mut world, member(&b)).1, 5);
    send(&mut world, owning("new", 4, &[(t, &[0, 1, 2, 3])]));
    assert_eq!(send(&mut world, owning("new", 4, &[(t, &[0, 1])])).member_epoch, 5);
    for _ in 0..8 {
        world.heartbeat(&b, 5);
        send(&mut world, heartbeat("new", 5));
        world.advance(8_000);
    }
    assert_eq!(world.heartbeat(&b, 5), ErrorCode::UnknownMemberId);
}

#[test]
fn switching_protocols_cancels_the_members_old_deadlines() {
    let (mut world, t) = world(&[]);
    send(&mut world, join("new", &["t"]));
    // The member has a minute to fetch its assignment, but switches to the consumer protocol instead.
    let a = world.new_id("a");
    assert_eq!(join_classic(&mut world, member(&a)).1, 3);
    let mut epoch = send(&mut world, join(&a, &["t"])).member_epoch;
    for _ in 0..8 {
        world.advance(8_000);
        send(&mut world, owning("new", 2, &[(t, &[0, 1])]));
        let response = send(&mut world, heartbeat(&a, epoch));
        assert_eq!(error_of(&response), (ErrorCode::None, String::new()));
        epoch = response.member_epoch;
    }
}

#[test]
fn a_static_member_changes_its_protocol() {
    let (mut world, t) = world(&[]);
    send(&mut world, with_instance_id("i", join("new", &["t"])));
    world.take_transcript();

    // A classic process replaces the old one, which has not left. It keeps the assignment without a
    // rebalance, and the group is downgraded because its last consumer protocol member is gone.
    let key = world.join("a", instance("i"));
    let response = world.join_response(key);
    assert_eq!((response.error_code, response.generation_id), (0, 2));
    world.advance(0);
    let id = response.member_id.to_string();
    assert_eq!(sync_partitions(&mut world, &id, 2), [0, 1, 2, 3]);
    assert_eq!(
        error_of(&send(&mut world, with_instance_id("i", heartbeat("new", 2)))).0,
        ErrorCode::GroupIdNotFound
    );

    // Switch back to the consumer protocol.
    let back = send(&mut world, with_instance_id("i", join("newer", &["t"])));
    assert_eq!(back.assignment.unwrap().topic_partitions[0].partitions, [0, 1, 2, 3]);
    assert_eq!(
        send(&mut world, with_instance_id("i", owning("newer", back.member_epoch, &[(t, &[0, 1, 2, 3])])))
            .error_code,
        0
    );
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_group_that_cannot_be_upgraded_stays_classic() {
    for (configs, protocol, metadata, reason) in [
        (
            &[("group.consumer.migration.policy", "downgrade")][..],
            "consumer",
            None,
            "online upgrade is disabled.",
        ),
        (&[], "connect", None, "the group does not use the consumer embedded protocol."),
        (
            &[("group.consumer.max.size", "1")],
            "consumer",
            None,
            "the group size exceeds the consumer group maximum size.",
        ),
        (
            &[],
            "consumer",
            Some(Bytes::from_static(b"mine")),
            "an unsupported custom assignor is in use. Please refer to the documentation or switch to a default \
             assignor before re-attempting the upgrade.",
        ),
    ] {
        let (mut world, _) = world(configs);
        let join_request = |id: &str| JoinGroupRequest { protocol_type: text(protocol), ..member(id) };
        let mut ids = Vec::new();
        for client in ["a", "b"] {
            let request = join_request("");
            let key = world.join(client, request);
            ids.push(world.join_response(key).member_id.to_string());
        }

        let first = world.join("a", join_request(&ids[0]));
        let second = world.join("b", join_request(&ids[1]));
        world.advance(0);
        let leader = world.join_response(first).leader.to_string();
        world.join_response(second);
        let assigned: Vec<(&str, Bytes)> =
            ids.iter().map(|id| (&**id, assignment(&[], metadata.clone()))).collect();
        let key = sync_with(&mut world, &leader, 1, &assigned);
        assert_eq!(world.sync_response(key).error_code, 0);

        let (error, message) = error_of(&send(&mut world, join("new", &["t"])));
        assert_eq!(error, ErrorCode::GroupIdNotFound);
        assert_eq!(message, format!("Cannot upgrade classic group g to consumer group because {reason}"));
        assert_eq!(world.heartbeat(&ids[0], 1), ErrorCode::None);
    }
}

#[test]
fn a_downgrade_that_is_not_allowed_leaves_a_consumer_group_of_classic_members() {
    let (mut world, _) = world(&[("group.consumer.migration.policy", "upgrade")]);
    let a = classic_group(&mut world);
    send(&mut world, join("new", &["t"]));
    send(&mut world, heartbeat("new", -1));
    let group = describe(&mut world);
    assert_eq!((group.error_code, group.members.len()), (0, 1));
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1, 2, 3])).0, ErrorCode::None);
}

#[test]
fn classic_members_take_over_from_the_last_consumer_member_without_a_downgrade() {
    let (mut world, t) = world(&[("group.consumer.migration.policy", "upgrade")]);
    let a = classic_group(&mut world);
    send(&mut world, join("new", &["t"]));
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1])), (ErrorCode::None, 2));
    assert_eq!(sync_partitions(&mut world, &a, 2), [0, 1]);
    send(&mut world, owning("new", 2, &[(t, &[])]));
    send(&mut world, heartbeat("new", -1));
    assert_eq!(world.heartbeat(&a, 2), ErrorCode::RebalanceInProgress);
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1])), (ErrorCode::None, 3));
    assert_eq!(sync_partitions(&mut world, &a, 3), [0, 1, 2, 3]);
    assert_eq!(world.heartbeat(&a, 3), ErrorCode::None);
}

#[test]
fn empty_groups_are_converted_directly() {
    let (mut world, _) = world(&[]);
    let a = classic_group(&mut world);
    world.leave(&[(&a, None)]);
    world.take_transcript();
    assert_eq!(send(&mut world, join("new", &["t"])).member_epoch, 2);
    send(&mut world, heartbeat("new", -1));
    let b = world.new_id("b");
    let key = world.join("b", member(&b));
    world.advance(0);
    assert_eq!(world.join_response(key).generation_id, 1);
    assert_snapshot!(world.take_transcript());
    assert_eq!(world.state(), "CompletingRebalance");
}

/// Covers KAFKA-21303. The group's own session timeout is 45 seconds.
#[test]
fn a_classic_member_keeps_its_session_timeout_after_a_load() {
    for session_timeout_ms in [10_000, 120_000] {
        let (mut world, _) = world(&[("group.consumer.migration.policy", "upgrade")]);
        send(&mut world, join("new", &["t"]));
        let a = world.new_id("a");
        join_classic(&mut world, JoinGroupRequest { session_timeout_ms, ..member(&a) });
        sync_partitions(&mut world, &a, 3);

        world.crash();
        let is_member =
            |world: &mut World| describe(world).members.iter().any(|member| member.member_id == a);
        world.advance(session_timeout_ms as u64 - 1);
        assert!(is_member(&mut world), "{session_timeout_ms} ms");
        world.advance(1);
        assert!(!is_member(&mut world), "{session_timeout_ms} ms");
    }
}

/// Covers KAFKA-21458.
#[test]
fn a_consumer_group_of_classic_members_assigns_added_partitions() {
    let (mut world, _) = world(&[("group.consumer.migration.policy", "upgrade")]);
    let a = classic_group(&mut world);
    send(&mut world, join("new", &["t"]));
    send(&mut world, heartbeat("new", -1));
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1, 2, 3])), (ErrorCode::None, 3));
    assert_eq!(sync_partitions(&mut world, &a, 3), [0, 1, 2, 3]);

    world.create_topic("t", 5);
    assert_eq!(world.heartbeat(&a, 3), ErrorCode::RebalanceInProgress);
    assert_eq!(join_classic(&mut world, rejoin_owning(&a, &[0, 1, 2, 3])), (ErrorCode::None, 4));
    assert_eq!(sync_partitions(&mut world, &a, 4), [0, 1, 2, 3, 4]);
}

/// Creates a classic group from these join requests, whose leader assigns the given partitions of `t`. Returns the
/// member IDs.
fn classic_group_of(world: &mut World, members: &[(JoinGroupRequest, &[i32])]) -> Vec<String> {
    let keys: Vec<_> =
        members.iter().map(|(request, _)| world.join_with_version("c", request.clone(), 3)).collect();
    world.advance(0);
    let responses: Vec<_> = keys.into_iter().map(|key| world.join_response(key)).collect();

    let ids: Vec<String> = responses.iter().map(|response| response.member_id.to_string()).collect();
    let assignments: Vec<_> =
        ids.iter().zip(members).map(|(id, (_, partitions))| (&**id, assignment(partitions, None))).collect();
    let key = sync_with(world, &responses[0].leader, 1, &assignments);
    assert_eq!(world.sync_response(key).error_code, 0);
    ids
}

/// Returns the partitions that the members of the consumer group hold, sorted, with any duplicates.
fn held_partitions(world: &mut World) -> Vec<i32> {
    let topics = describe(world).members.into_iter().flat_map(|member| member.assignment.topic_partitions);
    let mut partitions: Vec<i32> = topics.flat_map(|topic| topic.partitions).collect();
    partitions.sort_unstable();
    partitions
}

/// Covers KAFKA-21684.
#[test]
fn an_upgrade_leaves_a_partition_that_was_assigned_twice_with_one_member() {
    let (mut world, _) = world(&[]);
    let ids = classic_group_of(&mut world, &[(member(""), &[0, 1, 2]), (instance("i"), &[2, 3])]);

    send(&mut world, with_instance_id("i", join("new", &["t"])));
    assert_eq!(world.heartbeat(&ids[0], 1), ErrorCode::RebalanceInProgress);
    assert_eq!(held_partitions(&mut world), [0, 1, 2, 3]);
}

/// Covers KAFKA-21649.
#[test]
fn an_upgrade_drops_the_partitions_that_a_recreated_topic_lacks() {
    let (mut world, _) = world(&[]);
    classic_group_of(&mut world, &[(instance("i"), &[0, 1, 2, 3])]);
    world.delete_topic("t");
    world.create_topic("t", 2);

    let joined = send(&mut world, with_instance_id("i", join("new", &["t"])));
    assert_eq!(joined.assignment.unwrap().topic_partitions[0].partitions, [0, 1]);
}

/// Covers KAFKA-21645. The static member's only JoinGroup preceded its assignment, so it reported no partitions.
#[test]
fn an_upgrade_after_an_interrupted_rebalance_leaves_a_silent_member_its_partitions() {
    let (mut world, _) = world(&[]);
    let silent = JoinGroupRequest { session_timeout_ms: 120_000, ..instance("i") };
    let ids = classic_group_of(&mut world, &[(member(""), &[]), (silent, &[0, 1, 2, 3])]);
    let rejoined = world.join("a", rejoin_owning(&ids[0], &[]));
    world.advance(60_000);
    assert_eq!(world.join_response(rejoined).generation_id, 2);
    world.join_with_version("c", member(""), 3);

    let joined = send(&mut world, join("new", &["t"]));
    assert_eq!(joined.assignment.unwrap().topic_partitions, []);
}

/// Covers KAFKA-21719.
#[test]
fn a_classic_member_can_sync_with_the_selected_protocol_after_an_upgrade() {
    let (mut world, _) = world(&[]);
    let protocols = protocols(&[("roundrobin", subscription(&["t"])), ("range", subscription(&["t"]))]);
    let prefers_another = JoinGroupRequest { protocols, ..member("") };
    let ids = classic_group_of(&mut world, &[(instance("i"), &[0, 1]), (prefers_another, &[2, 3])]);

    send(&mut world, with_instance_id("i", join("new", &["t"])));
    let key = world.sync(&ids[1], 1, &[]);
    assert_eq!(world.sync_response(key).error_code, 0);
}

#[test]
fn a_classic_member_that_joins_without_a_rack_has_none() {
    let (mut world, _) = world(&[]);
    send(&mut world, join("other", &["t"]));
    let in_rack = ConsumerGroupHeartbeatRequest { rack_id: Some(text("r")), ..join("new", &["t"]) };
    send(&mut world, with_instance_id("i", in_rack));

    assert_eq!(join_classic(&mut world, instance("i")).0, ErrorCode::None);
    assert!(describe(&mut world).members.iter().all(|member| member.rack_id.is_none()));
}
