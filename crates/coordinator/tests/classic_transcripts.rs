//! Transcript tests of classic groups, which show the requests, records and responses and their timing.

use crate::classic_client::{consumer, member, protocols, subscription, text, world_without_delay};
use crate::world::{World, client};
use insta::assert_snapshot;
use klamm_coordinator::group::{GroupCommand, GroupReply};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use klamm_protocol::messages::join_group::JoinGroupRequest;
use klamm_protocol::messages::leave_group::LeaveGroupRequest;
use klamm_protocol::messages::sync_group::SyncGroupRequest;
use klamm_protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};

/// Two consumers join within the initial delay, and the second one extends it.
#[test]
fn consumers_form_a_group() {
    let mut world = World::new();
    let a = world.new_id("a");
    let joined_a = world.join("a", member(&a));
    world.advance(2_000);

    let b = world.new_id("b");
    let joined_b = world.join("b", member(&b));
    world.advance(1_000);
    assert!(
        world.is_parked(joined_a),
        "a member joined in the first three seconds, which extends the delay by three more"
    );

    world.advance(3_000);
    assert_eq!(world.join_response(joined_a).members.len(), 2);
    assert!(world.join_response(joined_b).members.is_empty(), "only the leader receives the member list");

    let synced_b = world.sync(&b, 1, &[]);
    assert!(world.is_parked(synced_b));
    world.sync(&a, 1, &[(&a, "t-0"), (&b, "t-1")]);
    assert_eq!(&*world.sync_response(synced_b).assignment, b"t-1");

    world.heartbeat(&a, 1);
    world.commit(&a, 1, 10);
    world.describe();
    world.call(GroupCommand::ListGroups { states: Vec::new(), types: Vec::new() });
    assert_snapshot!(world.take_transcript());
}

#[test]
fn members_join_and_leave() {
    let mut world = world_without_delay();
    let mut ids = world.stable_group(&["a", "b"]);
    world.take_transcript();

    ids.push(world.new_id("c"));
    let joined_c = world.join("c", member(&ids[2]));
    assert_eq!(world.heartbeat(&ids[0], 1), ErrorCode::RebalanceInProgress);

    // A member commits its progress before it rejoins.
    assert_eq!(world.commit(&ids[1], 1, 20), ErrorCode::None);
    world.join("b", member(&ids[1]));
    assert!(world.is_parked(joined_c));
    world.join("a", member(&ids[0]));
    assert_eq!(world.join_response(joined_c).generation_id, 2);
    assert_eq!(world.commit(&ids[1], 2, 21), ErrorCode::RebalanceInProgress);
    for id in [&ids[2], &ids[0], &ids[1]] {
        world.sync_as(id, 2, &ids[0], &ids);
    }

    world.leave(&[(&ids[2], None)]);
    world.join("a", member(&ids[0]));
    let joined_b = world.join("b", member(&ids[1]));
    assert_eq!(world.join_response(joined_b).generation_id, 3);
    world.sync_as(&ids[0], 3, &ids[0], &ids[..2]);

    world.leave(&[(&ids[0], None), (&ids[1], None), ("nobody", None)]);
    assert_eq!(world.state(), "Empty");
    assert_snapshot!(world.take_transcript());
}

/// Up to version 3, a consumer becomes a member without first obtaining an ID. In version 0, the session
/// timeout also serves as the rebalance timeout.
#[test]
fn old_clients_join_without_a_member_id() {
    let mut world = world_without_delay();
    let joined = world.join_with_version("a", JoinGroupRequest { rebalance_timeout_ms: -1, ..consumer() }, 0);
    world.advance(0);
    let id = world.join_response(joined).member_id;
    world.sync(&id, 1, &[(&id, "t-0")]);
    assert_snapshot!(world.take_transcript());
}

#[test]
fn members_time_out_in_every_state() {
    let mut world = world_without_delay();

    // A member ID that is not used in time expires, and a later join with it fails.
    let a = world.new_id("a");
    world.advance(10_000);
    let joined = world.join("a", member(&a));
    assert_eq!(world.join_response(joined).error_code, ErrorCode::UnknownMemberId.code());

    // Stable: one session expires, and the other member sends a heartbeat just in time.
    let ids = world.stable_group(&["b", "c"]);
    let [b, c] = &*ids else { unreachable!() };
    world.advance(9_000);
    world.heartbeat(b, 1);
    world.advance(1_000);
    assert_eq!(world.heartbeat(b, 1), ErrorCode::RebalanceInProgress);
    assert_eq!(world.heartbeat(c, 1), ErrorCode::UnknownMemberId);

    // PreparingRebalance: the group waits for a member that keeps sending heartbeats but does not rejoin.
    let d = world.new_id("d");
    let joined_d = world.join("d", member(&d));
    for _ in 0..7 {
        world.advance(8_000);
        world.heartbeat(b, 1);
    }
    assert!(world.is_parked(joined_d));
    world.advance(4_000);
    assert_eq!(world.join_response(joined_d).leader.as_str(), d);

    // CompletingRebalance: the leader keeps sending heartbeats but never sends an assignment.
    for _ in 0..7 {
        world.advance(8_000);
        world.heartbeat(&d, 2);
    }
    assert_eq!(world.state(), "CompletingRebalance");
    world.advance(4_000);
    assert_eq!(world.state(), "Empty");
    assert_snapshot!(world.take_transcript());
}

/// A client that stops waiting and joins again leaves behind a member that cannot send heartbeats.
#[test]
fn a_new_member_times_out_while_joining() {
    let mut world = world_without_delay();
    let ids = world.stable_group(&["a"]);
    let joined =
        world.join_with_version("b", JoinGroupRequest { rebalance_timeout_ms: 600_000, ..consumer() }, 3);
    for _ in 0..37 {
        world.advance(8_000);
        world.heartbeat(&ids[0], 1);
    }
    assert!(world.is_parked(joined));
    world.advance(4_000);
    assert_eq!(world.join_response(joined).error_code, ErrorCode::UnknownMemberId.code());
}

#[test]
fn a_member_that_leaves_gets_a_response_to_its_pending_request() {
    let mut world = world_without_delay();
    let ids = world.stable_group(&["a", "b"]);
    let [a, b] = &*ids else { unreachable!() };
    world.take_transcript();
    let joined = world.join("a", member(a));
    world.leave(&[(a, None)]);
    assert_eq!(world.join_response(joined).error_code, ErrorCode::UnknownMemberId.code());
    world.join("b", member(b));
    let c = world.new_id("c");
    world.join("c", member(&c));
    world.join("b", member(b));
    let pending_sync = world.sync(&c, 3, &[]);
    world.leave(&[(&c, None)]);
    assert_eq!(world.sync_response(pending_sync).error_code, ErrorCode::UnknownMemberId.code());
    assert_snapshot!(world.take_transcript());
}

/// The member lost its connection, so it never receives the first response.
#[test]
fn a_retried_request_gets_a_response() {
    let mut world = world_without_delay();
    let ids = world.stable_group(&["a", "b"]);
    let [a, b] = &*ids else { unreachable!() };
    world.take_transcript();

    let first = world.join("a", member(a));
    let second = world.join("a", member(a));
    assert_eq!(world.join_response(first).error_code, ErrorCode::RebalanceInProgress.code());
    world.join("b", member(b));
    assert_eq!(world.join_response(second).generation_id, 2);

    // The member has already joined, so it gets the same response again.
    let joined = world.join("b", member(b));
    assert_eq!(world.join_response(joined).generation_id, 2);

    let first = world.sync(b, 2, &[]);
    let second = world.sync(b, 2, &[]);
    assert_eq!(world.sync_response(first).error_code, ErrorCode::RebalanceInProgress.code());
    world.sync(a, 2, &[(b, "t-0")]);
    assert_eq!(&*world.sync_response(second).assignment, b"t-0");
    let again = world.sync(b, 2, &[]);
    assert_eq!(&*world.sync_response(again).assignment, b"t-0");

    // In a stable group, a follower that rejoins with unchanged metadata gets the same response.
    let joined = world.join("b", member(b));
    assert_eq!(world.join_response(joined).generation_id, 2);
    let changed = JoinGroupRequest { protocols: protocols(&[("range", subscription(&["u"]))]), ..member(b) };
    let joined = world.join("b", changed);
    assert!(world.is_parked(joined));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_group_survives_a_crash_in_every_state() {
    let mut world = world_without_delay();

    // Crash when a member ID has been issued but not used.
    let a = world.new_id("a");
    world.crash();
    let joined = world.join("a", member(&a));
    assert_eq!(world.join_response(joined).error_code, ErrorCode::UnknownMemberId.code());

    // Crash while the first members are joining.
    let a = world.new_id("a");
    let joined = world.join("a", member(&a));
    assert!(world.crash().contains(&joined));
    assert_eq!(world.state(), "Empty");

    // Crash while the leader is computing the assignment.
    let a = world.new_id("a");
    world.join("a", member(&a));
    world.advance(0);
    world.crash();
    let synced = world.sync(&a, 1, &[(&a, "t-0")]);
    assert_eq!(world.sync_response(synced).error_code, ErrorCode::UnknownMemberId.code());

    // Crash while the group is stable. The sessions restart.
    let ids = world.stable_group(&["a", "b"]);
    let [a, b] = &*ids else { unreachable!() };
    world.advance(9_000);
    world.crash();
    world.advance(9_000);
    for id in [a, b] {
        assert_eq!(world.heartbeat(id, 1), ErrorCode::None);
    }
    let synced = world.sync(b, 1, &[]);
    assert_eq!(&*world.sync_response(synced).assignment, b.as_bytes());

    // Crash during a later rebalance. Members with a pending request retry.
    world.join("a", member(a));
    world.crash();
    assert_eq!(world.state(), "Stable");
    let joined_b = world.join("b", member(b));
    assert_eq!(world.join_response(joined_b).generation_id, 1, "nothing has changed for a follower");
    world.join("a", member(a));
    let joined_b = world.join("b", member(b));
    assert_eq!(world.join_response(joined_b).generation_id, 2);
    world.crash();
    let synced = world.sync(a, 2, &[]);
    assert_eq!(world.sync_response(synced).error_code, ErrorCode::IllegalGeneration.code());

    // Crash after all members have expired.
    world.advance(10_000);
    assert_eq!(world.state(), "Empty");
    world.crash();
    assert_eq!(world.state(), "Empty");
    assert_snapshot!(world.take_transcript());
}

#[test]
fn the_maximum_group_size_is_enforced() {
    let mut world =
        World::with_configs(&[("group.initial.rebalance.delay.ms", "0"), ("group.max.size", "2")]);
    let ids = world.stable_group(&["a", "b"]);
    let joined = world.join("c", consumer());
    assert_eq!(world.join_response(joined).error_code, ErrorCode::GroupMaxSizeReached.code());
    // A group that is already too large shrinks after a load, by rejecting the last members to rejoin.
    world.set_config("group.max.size", "1");
    world.crash();
    assert_eq!(world.heartbeat(&ids[0], 1), ErrorCode::RebalanceInProgress);
    world.take_transcript();
    world.join("b", member(&ids[1]));
    let joined = world.join("a", member(&ids[0]));
    assert_eq!(world.join_response(joined).error_code, ErrorCode::GroupMaxSizeReached.code());
    world.advance(60_000);
    assert_snapshot!(world.take_transcript());
}

#[test]
fn members_agree_on_a_protocol() {
    let mut world = world_without_delay();
    let metadata = subscription(&["t"]);
    let with = |names: &[&str]| {
        let listed: Vec<_> = names.iter().map(|name| (*name, metadata.clone())).collect();
        JoinGroupRequest { protocols: protocols(&listed), ..consumer() }
    };
    let joined = world.join_with_version("a", with(&["range", "sticky"]), 3);
    world.join_with_version("b", with(&["sticky", "other", "range"]), 3);
    let rejected = world.join_with_version("c", with(&["other"]), 3);
    assert_eq!(world.join_response(rejected).error_code, ErrorCode::InconsistentGroupProtocol.code());
    world.join_with_version("d", with(&["sticky"]), 3);
    world.advance(0);
    assert_eq!(world.join_response(joined).protocol_name.as_deref(), Some("sticky"));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn invalid_requests_get_the_expected_errors() {
    let mut world = world_without_delay();
    let ids = world.stable_group(&["a"]);
    let a = &*ids[0];
    world.take_transcript();

    let no_group = JoinGroupRequest { group_id: text(""), ..member(a) };
    let unknown_group = JoinGroupRequest { group_id: text("h"), ..member(a) };
    let short = JoinGroupRequest { session_timeout_ms: 5_999, ..member(a) };
    let long = JoinGroupRequest { session_timeout_ms: 1_800_001, ..member(a) };
    let connect = JoinGroupRequest { protocol_type: text("connect"), ..member(a) };
    let no_protocols = JoinGroupRequest { protocols: Vec::new(), ..member(a) };
    let no_member = member("nobody");
    let no_instance = JoinGroupRequest { group_instance_id: Some(text("i")), ..member(a) };
    for request in [no_group, unknown_group, short, long, connect, no_protocols, no_member, no_instance] {
        world.join("a", request);
    }

    let pending = world.new_id("b");
    world.join("b", JoinGroupRequest { group_instance_id: Some(text("i")), ..member(&pending) });
    world.join("b", JoinGroupRequest { group_id: text("i"), protocols: Vec::new(), ..consumer() });

    let sync =
        SyncGroupRequest { group_id: text("g"), generation_id: 1, member_id: text(a), ..Default::default() };
    for request in [
        SyncGroupRequest { group_id: text(""), ..sync.clone() },
        SyncGroupRequest { group_id: text("h"), ..sync.clone() },
        SyncGroupRequest { member_id: text("nobody"), ..sync.clone() },
        SyncGroupRequest { generation_id: 0, ..sync.clone() },
        SyncGroupRequest { generation_id: 2, ..sync.clone() },
        SyncGroupRequest { protocol_type: Some(text("connect")), ..sync.clone() },
        SyncGroupRequest { protocol_name: Some(text("sticky")), ..sync },
    ] {
        world.call(GroupCommand::SyncGroup(request));
    }

    world.heartbeat("nobody", 1);
    world.heartbeat(a, 0);
    world.heartbeat(a, 2);
    world.leave(&[("nobody", None), (a, Some("i"))]);
    world.call(GroupCommand::LeaveGroup(LeaveGroupRequest::default()));

    for (id, generation) in [("", -1), ("nobody", 1), (a, 0), (a, -1)] {
        world.commit(id, generation, 5);
    }

    world.call(GroupCommand::DeleteGroup(text("g")));
    world.call(GroupCommand::DeleteGroup(text("h")));
    for version in [5, 6] {
        world.call(GroupCommand::DescribeGroup { group_id: text("h"), version });
    }

    let transcript = world.take_transcript();
    let lines: Vec<&str> = transcript.lines().filter(|line| !line.is_empty()).collect();
    assert_snapshot!(lines.join("\n"));
}

/// The coordinator does not interpret the metadata of other protocol types, such as those of Kafka Connect or
/// a schema registry.
#[test]
fn a_group_of_another_protocol_type() {
    let mut world = world_without_delay();
    let request = JoinGroupRequest {
        protocol_type: text("connect"),
        protocols: protocols(&[("sessioned", "anything".into())]),
        ..consumer()
    };
    let joined = world.join_with_version("a", request, 3);
    world.advance(0);
    let id = world.join_response(joined).member_id;
    let assignments = &[(&*id, "tasks")];
    let key = world.sync(&id, 1, assignments);
    assert_eq!(world.sync_response(key).error_code, ErrorCode::InconsistentGroupProtocol.code());
    let key = world.sync_as(&id, 1, &id, &[id.as_str().to_owned()]);
    assert_eq!(world.sync_response(key).protocol_type.as_deref(), Some("connect"));
    world.crash();
    world.describe();
    world.call(GroupCommand::ListGroups { states: vec!["stable".into()], types: vec!["classic".into()] });
    assert_snapshot!(world.take_transcript());
}

/// Heartbeats are the coordinator's most frequent request, so they must be cheap.
#[test]
fn a_heartbeat_does_not_reschedule_timers() {
    let mut world = world_without_delay();
    let ids = world.stable_group(&["a", "b"]);
    let timers = world.timers.clone();
    world.advance(3_000);
    world.heartbeat(&ids[0], 1);
    world.commit(&ids[0], 1, 5);
    assert_eq!(world.timers, timers);
    world.advance(7_000);
    assert_eq!(
        world.heartbeat(&ids[0], 1),
        ErrorCode::RebalanceInProgress,
        "this member is alive, but the other one has expired"
    );
}

#[test]
fn an_empty_consumer_group_becomes_a_classic_one() {
    let mut world = world_without_delay();
    world.create_topic("t", 1);
    let heartbeat = |member_epoch| GroupCommand::ConsumerGroupHeartbeat {
        request: ConsumerGroupHeartbeatRequest {
            group_id: text("g"),
            member_id: text("m"),
            member_epoch,
            rebalance_timeout_ms: if member_epoch == 0 { 60_000 } else { -1 },
            subscribed_topic_names: (member_epoch == 0).then(|| vec![text("t")]),
            topic_partitions: (member_epoch == 0).then(Vec::new),
            ..Default::default()
        },
        version: 1,
        client: client("c"),
    };
    world.call(heartbeat(0));
    world.call(heartbeat(-1));

    // A member ID that is sent at this point cannot have come from this group.
    let joined = world.join("a", member("a-1"));
    assert_eq!(world.join_response(joined).error_code, ErrorCode::UnknownMemberId.code());
    world.take_transcript();

    let ids = world.stable_group(&["a"]);
    world.crash();
    world.compact();
    world.crash();
    assert_eq!(world.heartbeat(&ids[0], 1), ErrorCode::None);
    world.call(GroupCommand::ListGroups { states: Vec::new(), types: Vec::new() });
    assert_snapshot!(world.take_transcript());
}

#[test]
fn records_that_exceed_the_batch_size_are_rejected_before_writing() {
    let mut world = world_without_delay();
    let ids = world.stable_group(&["a"]);
    let written = world.log.len();

    world.batch_bytes_max = 100;
    assert_eq!(world.commit(&ids[0], 1, 10), ErrorCode::InvalidCommitOffsetSize);

    let partition = TxnOffsetCommitRequestPartition::default();
    let topic =
        TxnOffsetCommitRequestTopic { name: text("t"), partitions: vec![partition; 2], ..Default::default() };
    let request = TxnOffsetCommitRequest {
        group_id: text("g"),
        member_id: text(&ids[0]),
        generation_id: 1,
        topics: vec![topic],
        ..Default::default()
    };
    let GroupReply::TxnOffsetCommit(response) =
        world.call(GroupCommand::TxnOffsetCommit { request, version: 3 })
    else {
        panic!("expected a TxnOffsetCommit response")
    };
    let errors: Vec<i16> =
        response.topics[0].partitions.iter().map(|partition| partition.error_code).collect();
    assert_eq!(errors, [ErrorCode::InvalidCommitOffsetSize.code(); 2]);

    // If the leader's assignment is too large, the group starts another rebalance.
    let joined = world.join("a", member(&ids[0]));
    world.advance(0);
    assert_eq!(world.join_response(joined).generation_id, 2);
    let synced = world.sync_as(&ids[0], 2, &ids[0], &ids);
    assert_eq!(world.sync_response(synced).error_code, ErrorCode::UnknownServerError.code());
    assert_eq!(world.heartbeat(&ids[0], 2), ErrorCode::RebalanceInProgress);
    assert_eq!(world.log.len(), written);

    world.batch_bytes_max = 1_048_588;
    let joined = world.join("a", member(&ids[0]));
    world.advance(0);
    assert_eq!(world.join_response(joined).generation_id, 3);
    let synced = world.sync_as(&ids[0], 3, &ids[0], &ids);
    assert_eq!(world.sync_response(synced).error_code, 0);
    assert_eq!(world.commit(&ids[0], 3, 10), ErrorCode::None);
}

/// Covers KAFKA-21648.
#[test]
fn a_rebalancing_group_is_described_without_assignments() {
    let mut world = world_without_delay();
    let ids = world.stable_group(&["a"]);
    let has_assignments = |world: &mut World, state: &str| {
        let group = world.describe();
        assert_eq!(group.group_state, state);
        group.members.iter().any(|member| !member.member_assignment.is_empty())
    };
    assert!(has_assignments(&mut world, "Stable"));

    let b = world.new_id("b");
    world.join("b", member(&b));
    assert!(!has_assignments(&mut world, "PreparingRebalance"));
    world.join("a", member(&ids[0]));
    assert!(!has_assignments(&mut world, "CompletingRebalance"));
}
