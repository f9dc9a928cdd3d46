//! Tests of streams group membership, task assignment and offsets.

use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use klamm_protocol::messages::offset_fetch::OffsetFetchRequestGroup;
use klamm_protocol::messages::streams_group_heartbeat::{KeyValue, RequestEndpoint, TaskOffset};
use klamm_protocol::messages::streams_group_records::StreamsGroupMemberMetadataKey;
use klamm_protocol::messages::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic};

use crate::classic_client;
use crate::streams_client::*;
use crate::world::{World, client};

const WEEK_MS: u64 = 7 * 24 * 3_600_000;

/// Returns a group at epoch 3 in which `a` owns task 0 and `b` owns task 1.
fn pair() -> World {
    let mut world = world();
    for request in [join("a"), join("b"), owning("a", 2, &[0], &[]), heartbeat("b", 3)] {
        send_ok(&mut world, request);
    }
    world
}

fn with_instance_id(request: Request) -> Request {
    Request { instance_id: Some("i".into()), ..request }
}

fn commit(world: &mut World, member_id: &str, epoch: i32, partition_index: i32, version: i16) -> ErrorCode {
    let partitions =
        vec![OffsetCommitRequestPartition { partition_index, committed_offset: 7, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        member_id: member_id.to_owned().into(),
        generation_id_or_member_epoch: epoch,
        topics: vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }],
        ..Default::default()
    };
    ErrorCode::of(world.request(requests::offset_commit(request, version)).topics[0].partitions[0].error_code)
}

fn has_offsets(world: &mut World) -> bool {
    let all = OffsetFetchRequestGroup { group_id: "g".into(), topics: None, ..Default::default() };
    !world.request(requests::offset_fetch(all, false)).topics.is_empty()
}

#[test]
fn invalid_heartbeats_are_rejected() {
    let world = &mut pair();
    for request in [
        join(" "),
        Request { group_id: "".into(), ..join("c") },
        Request { instance_id: Some("".into()), ..join("c") },
        Request { rack_id: Some("".into()), ..join("c") },
        Request { rebalance_timeout_ms: -1, ..join("c") },
        Request { topology: None, ..join("c") },
        Request { standby_tasks: None, ..join("c") },
        Request { active_tasks: owning("c", 0, &[0], &[]).active_tasks, ..join("c") },
        Request { member_epoch: 3, ..join("a") },
        Request { warmup_tasks: None, ..owning("a", 3, &[0], &[]) },
        owning("a", 3, &[2], &[]),
        owning("a", 3, &[], &[-1]),
        heartbeat("a", -2),
        heartbeat("a", -3),
    ] {
        assert_eq!(send_err(world, request), ErrorCode::InvalidRequest);
    }

    assert_eq!(send_err(world, heartbeat("c", 3)), ErrorCode::UnknownMemberId);
    assert_eq!(
        send_err(world, Request { group_id: "h".into(), ..heartbeat("a", 3) }),
        ErrorCode::GroupIdNotFound
    );

    for request in [heartbeat("a", 4), heartbeat("a", 2), owning("a", 2, &[0, 1], &[])] {
        assert_eq!(send_err(world, request), ErrorCode::FencedMemberEpoch);
    }
    assert_eq!(send_summary(world, owning("a", 2, &[0], &[])), "3 [0] []");

    world.set_config("group.streams.max.size", "2");
    assert_eq!(send_err(world, join("c")), ErrorCode::GroupMaxSizeReached);
    assert_eq!(send_summary(world, join("b")), "3 [1] []");
    assert!(
        describe(world).members.iter().all(|member| member.instance_id.is_none() && member.rack_id.is_none())
    );
}

#[test]
fn a_static_member_rejoins_without_a_rebalance() {
    let world = &mut world();
    world.set_config("group.streams.max.size", "1");
    send_ok(world, with_instance_id(join("a1")));
    assert_eq!(send_err(world, with_instance_id(join("a2"))), ErrorCode::UnreleasedInstanceId);
    assert_eq!(
        send_summary(world, Request { shutdown_application: true, ..with_instance_id(heartbeat("a1", -2)) }),
        "-2"
    );
    world.advance(44_000);
    assert_eq!(send_summary(world, with_instance_id(join("a2"))), "2 [0, 1] []");
    assert_eq!(send_err(world, with_instance_id(heartbeat("a1", 2))), ErrorCode::FencedInstanceId);
    world.advance(44_000);
    send_ok(world, with_instance_id(heartbeat("a2", -2)));
    world.advance(1_000);
    assert_eq!(state(world), "Empty");
}

#[test]
#[ignore = "slow"]
fn ten_thousand_members_that_join_and_vanish_leave_no_state() {
    let world = &mut world();
    world.checks_invariants = false;
    world.set_config("group.streams.initial.rebalance.delay.ms", "3000");
    for number in 0..10_000 {
        send_ok(world, join(&number.to_string()));
    }
    world.advance(3_000);
    world.coordinator.assert_invariants();
    assert_eq!(state(world), "Reconciling");

    // Most members leave explicitly to keep the test fast, since the harness scans all timers each time one
    // fires.
    for number in 2_000..10_000 {
        send_ok(world, heartbeat(&number.to_string(), -1));
    }
    world.advance(600_000);
    world.compact();
    assert_eq!((world.log.len(), world.timers.len()), (0, 1));
}

#[test]
fn a_shutdown_is_reported_until_all_members_have_left() {
    let world = &mut pair();
    send_ok(world, Request { shutdown_application: true, ..heartbeat("a", -1) });
    assert_eq!(send_summary(world, heartbeat("b", 3)), "4 [0, 1] [] !4");
    world.advance(45_000);
    assert_eq!(send_summary(world, join("a")), "6 [0, 1] []");
}

#[test]
fn a_shutdown_ends_when_the_last_running_member_expires() {
    let world = &mut world();
    send_ok(world, join("killed"));
    world.advance(20_000);
    send_ok(world, with_instance_id(join("a1")));
    send_ok(world, Request { shutdown_application: true, ..with_instance_id(heartbeat("a1", -2)) });
    world.advance(30_000);
    assert!(!send_summary(world, with_instance_id(join("a2"))).contains('!'));
}

#[test]
fn missing_tags_are_reported_from_version_1() {
    let world = &mut world();
    world.set_group_config("streams.rack.aware.assignment.tags", "zone");
    assert_eq!(send_summary(world, join("a")), "2 [0, 1] [] !6");
    let old = world.request(requests::streams_group_heartbeat(heartbeat("a", 2), 0, client("c")));
    assert_eq!(old.response.status, Some(Vec::new()));
    let client_tags = Some(vec![KeyValue { key: "zone".into(), value: "east".into() }]);
    assert_eq!(send_summary(world, Request { client_tags, ..heartbeat("a", 2) }), "3");
}

#[test]
fn the_first_assignment_is_delayed_and_prefers_members_with_local_state() {
    let world = &mut world();
    world.set_group_config("streams.initial.rebalance.delay.ms", "3000");
    world.set_group_config("streams.assignment.interval.ms", "1000");
    let task_offsets = Some(vec![TaskOffset { subtopology_id: "0".into(), partition: 1, offset: 9 }]);
    assert_eq!(send_summary(world, Request { task_offsets, ..join("a") }), "1 [] [] !5");
    world.advance(2_999);
    assert_eq!(send_summary(world, join("b")), "1 [] [] !5");
    assert_eq!(state(world), "Assigning");
    world.advance(1);
    assert_eq!(send_summary(world, heartbeat("a", 1)), "3 [1] []");
    send_ok(world, heartbeat("b", -1));
    assert_eq!(send_summary(world, heartbeat("a", 3)), "3 !5");
    world.advance(1_000);
    assert_eq!(send_summary(world, heartbeat("a", 3)), "4 [0, 1] []");
}

/// Adds the offset and the end offset of each of these tasks to a heartbeat.
fn reporting(request: Request, tasks: &[(i32, std::ops::Range<i64>)]) -> Request {
    let entry = |partition, offset| TaskOffset { subtopology_id: "0".into(), partition, offset };
    Request {
        task_offsets: Some(tasks.iter().map(|(partition, left)| entry(*partition, left.start)).collect()),
        task_end_offsets: Some(tasks.iter().map(|(partition, left)| entry(*partition, left.end)).collect()),
        ..request
    }
}

/// The owner reports nothing about its running tasks, as in Java.
#[test]
fn a_task_moves_when_its_warm_up_has_caught_up_even_across_a_load() {
    let world = &mut world();
    send_ok(world, reporting(join("a"), &[]));
    assert_eq!(send_ok(world, reporting(join("b"), &[])).warmup_tasks.unwrap()[0].partitions, [1]);
    assert_eq!(send_summary(world, heartbeat("a", 2)), "3");

    world.crash();
    send_ok(world, heartbeat("a", 3));
    for left in [0..i64::MAX, 0..50_000, 45_000..60_000, 65_000..70_000] {
        assert_eq!(state(world), "Stable");
        world.advance(1_000);
        send_ok(world, reporting(heartbeat("b", 3), &[(1, left)]));
    }
    assert_eq!(send_summary(world, heartbeat("a", 3)), "3 [0] []");
    send_ok(world, reporting(owning("a", 3, &[0], &[]), &[(1, 99_000..99_000)]));

    world.advance(1_000);
    assert_eq!(send_summary(world, reporting(heartbeat("b", 4), &[(1, 70_000..99_000)])), "4 [1] []");
}

#[test]
fn a_load_moves_no_task_to_a_member_that_is_waiting_for_its_turn_to_warm_up() {
    let world = &mut world();
    world.set_group_config("streams.num.warmup.replicas", "1");
    world.create_topic("wide", 3);
    world.create_topic("wide-log", 3);
    for id in ["a", "b", "c"] {
        send_ok(world, reporting(join_with(id, &["wide +wide-log"]), &[]));
    }
    assert_eq!(send_summary(world, heartbeat("a", 2)), "4");

    world.crash();
    send_ok(world, reporting(heartbeat("b", 3), &[]));
    assert_eq!(send_summary(world, heartbeat("a", 4)), "4");
}

#[test]
fn a_task_moves_at_once_if_the_group_allows_no_warm_ups() {
    let world = &mut world();
    world.set_group_config("streams.num.warmup.replicas", "0");
    send_ok(world, reporting(join("a"), &[]));
    send_ok(world, reporting(join("b"), &[]));
    assert_eq!(send_summary(world, heartbeat("a", 2)), "2 [0] []");
}

#[test]
fn group_settings_apply_from_the_next_heartbeat() {
    let world = &mut pair();
    world.set_group_config("streams.num.standby.replicas", "2");
    world.set_group_config("streams.heartbeat.interval.ms", "6000");
    world.set_group_config("streams.session.timeout.ms", "50000");
    world.set_group_config("streams.task.offset.interval.ms", "20000");
    world.set_group_config("streams.acceptable.recovery.lag", "5");
    assert_eq!(send_summary(world, heartbeat("a", 3)), "4 [0] [1]");
    world.advance(49_999);
    let response = send_ok(world, heartbeat("a", 4));
    assert_eq!(
        (response.heartbeat_interval_ms, response.task_offset_interval_ms, response.acceptable_recovery_lag),
        (6_000, 20_000, 5)
    );
}

#[test]
fn a_task_is_revoked_before_reassignment_and_changes_role_in_place() {
    let world = &mut world();
    world.set_config("group.streams.num.standby.replicas", "1");
    assert_eq!(send_summary(world, join("a")), "2 [0, 1] []");
    assert_eq!(send_summary(world, join("b")), "3 [] [0]");
    assert_eq!(send_summary(world, heartbeat("a", 2)), "2 [0] [1]");
    assert_eq!(send_summary(world, owning("a", 2, &[0, 1], &[])), "2 [0] [1]", "the response was lost");
    assert_eq!((send_summary(world, heartbeat("b", 3)), state(world)), ("3".into(), "Reconciling".into()));
    assert_eq!(send_summary(world, owning("a", 2, &[0], &[1])), "3");
    assert_eq!((send_summary(world, heartbeat("b", 3)), state(world)), ("3 [1] [0]".into(), "Stable".into()));
    send_ok(world, heartbeat("a", -1));
    assert_eq!(send_summary(world, heartbeat("b", 3)), "4 [0, 1] []");
}

/// Returns a group in which `a` has not started tasks 0 and 1 yet, so it loses task 1 immediately. It misses
/// the response that reports this.
fn slow_starter(standby_count: &str) -> World {
    let mut world = world();
    world.set_config("group.streams.num.standby.replicas", standby_count);
    for request in [join("a"), join("b"), owning("a", 2, &[], &[])] {
        send_ok(&mut world, request);
    }
    world
}

#[test]
fn a_member_that_missed_a_response_gets_its_tasks_again() {
    assert_eq!(send_summary(&mut slow_starter("0"), owning("a", 2, &[0], &[])), "3 [0] []");
}

#[test]
fn a_member_that_starts_a_lost_task_cannot_commit_for_it() {
    for standby_count in ["0", "1"] {
        let world = &mut slow_starter(standby_count);
        assert_eq!(send_err(world, owning("a", 2, &[0, 1], &[])), ErrorCode::FencedMemberEpoch);
        assert_eq!(commit(world, "a", 2, 1, 9), ErrorCode::StaleMemberEpoch);
    }
}

#[test]
fn a_member_that_does_not_revoke_in_time_is_fenced_after_a_load() {
    let world = &mut world();
    for request in [join("a"), join("b"), heartbeat("a", 2)] {
        send_ok(world, request);
    }
    world.crash();
    world.advance(REBALANCE_TIMEOUT_MS as u64 - 1);
    send_ok(world, heartbeat("a", 2));
    world.advance(1);
    assert_eq!(send_err(world, heartbeat("a", 2)), ErrorCode::UnknownMemberId);
}

#[test]
fn an_older_epoch_can_commit_for_tasks_owned_since_then() {
    let world = &mut pair();
    assert_eq!(commit(world, "a", 2, 1, 9), ErrorCode::StaleMemberEpoch);
    send_ok(world, heartbeat("b", -1));
    send_ok(world, heartbeat("a", 3));
    world.crash();

    for (epoch, partition, is_accepted) in
        [(4, 1, true), (3, 1, false), (2, 0, true), (1, 0, false), (5, 0, false)]
    {
        let expected = if is_accepted { ErrorCode::None } else { ErrorCode::StaleMemberEpoch };
        assert_eq!(
            commit(world, "a", epoch, partition, 9),
            expected,
            "partition {partition} at epoch {epoch}"
        );
    }
    assert_eq!(commit(world, "a", 4, 0, 8), ErrorCode::UnsupportedVersion);
    assert_eq!(commit(world, "", -1, 0, 9), ErrorCode::UnknownMemberId);

    let topics = vec![TxnOffsetCommitRequestTopic {
        name: "t".into(),
        partitions: vec![Default::default()],
        ..Default::default()
    }];
    let anonymous = TxnOffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() };
    assert_eq!(
        world.request(requests::txn_offset_commit(anonymous, 5)).topics[0].partitions[0].error_code,
        0
    );

    let stale = OffsetFetchRequestGroup {
        group_id: "g".into(),
        member_id: Some("a".into()),
        member_epoch: 3,
        ..Default::default()
    };
    assert_eq!(
        world.request(requests::offset_fetch(stale, false)).error_code,
        ErrorCode::StaleMemberEpoch.code()
    );
}

#[test]
fn endpoints_are_sent_only_when_they_change_even_across_a_load() {
    let world = &mut world();
    world.create_topic("narrow", 1);
    let join_with_endpoint = |id: &str| Request {
        user_endpoint: Some(RequestEndpoint { host: id.to_owned().into(), port: 80 }),
        ..join_with(id, &["t narrow"])
    };

    let first = send_ok(world, join_with_endpoint("a"));
    let topics = &first.partitions_by_user_endpoint.unwrap()[0].active_partitions;
    assert_eq!(
        Vec::from_iter(topics.iter().map(|topic| (&*topic.topic, topic.partitions.len()))),
        [("narrow", 1), ("t", 2)]
    );

    let with_known_epoch =
        Request { endpoint_information_epoch: first.endpoint_information_epoch, ..heartbeat("a", 2) };
    world.crash();
    assert_eq!(send_ok(world, with_known_epoch.clone()).partitions_by_user_endpoint, None);

    world.set_config("group.streams.assignment.interval.ms", "1000");
    send_ok(world, join_with_endpoint("b"));
    let both = send_ok(world, with_known_epoch);
    assert_eq!(both.partitions_by_user_endpoint.unwrap().len(), 2);

    send_ok(world, heartbeat("b", -1));
    let with_known_epoch =
        Request { endpoint_information_epoch: both.endpoint_information_epoch, ..heartbeat("a", 2) };
    assert_eq!(send_ok(world, with_known_epoch).partitions_by_user_endpoint.unwrap().len(), 1);
}

#[test]
fn the_threads_of_an_instance_share_one_endpoint() {
    let world = &mut world();
    let join_with_endpoint = |id: &str| Request {
        user_endpoint: Some(RequestEndpoint { host: "h".into(), port: 80 }),
        ..join_with(id, &["t"])
    };
    send_ok(world, join_with_endpoint("a"));
    let endpoints = send_ok(world, join_with_endpoint("b")).partitions_by_user_endpoint.unwrap();
    assert_eq!(
        Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.active_partitions[0].partitions.len())),
        [2]
    );
}

/// Covers KAFKA-20254: after compaction, the old commits precede the records of the group that took over the
/// ID.
#[test]
fn an_empty_group_changes_its_protocol_and_keeps_its_offsets() {
    let world = &mut world();
    world.set_config("group.initial.rebalance.delay.ms", "0");
    let type_after_load = |world: &mut World| {
        world.compact();
        world.crash();
        assert!(has_offsets(world));
        world.request(requests::list_groups(Vec::new(), Vec::new()))[0].group_type.to_string()
    };
    let ids = world.stable_group(&["old"]);
    assert_eq!(commit(world, &ids[0], 1, 0, 9), ErrorCode::None);
    assert_eq!(send_err(world, join("a")), ErrorCode::GroupIdNotFound);
    world.leave(&[(&ids[0], None)]);
    assert_eq!(send_err(world, join_with("a", &["<x >x"])), ErrorCode::StreamsInvalidTopology);
    send_ok(world, join("a"));
    assert_eq!(type_after_load(world), "streams");
    let key = world.join("old", classic_client::consumer());
    assert_eq!(world.join_response(key).error_code, ErrorCode::InconsistentGroupProtocol.code());
    send_ok(world, heartbeat("a", -1));
    world.stable_group(&["old"]);
    assert_eq!(type_after_load(world), "classic");
    assert_eq!(world.log.len(), 2);
}

#[test]
fn a_rejected_protocol_change_leaves_no_records_of_the_old_protocol() {
    let world = &mut world();
    world.set_config("group.initial.rebalance.delay.ms", "0");
    send_ok(world, join("a"));
    send_ok(world, heartbeat("a", -1));
    world.rejections_left = 1;
    world.join("early", classic_client::consumer());
    // Wait until the pending member ID has expired.
    world.advance(60_000);
    world.stable_group(&["old"]);
    world.compact();
    assert_eq!(world.log.len(), 1);
}

/// Covers KAFKA-19372: the topology does not keep offsets from expiring.
#[test]
fn an_empty_group_expires_or_is_deleted_with_its_offsets() {
    for is_deleted in [false, true] {
        let world = &mut pair();
        commit(world, "a", 3, 0, 9);
        assert_eq!(
            world.request(requests::delete_group("g".into())).error_code,
            ErrorCode::NonEmptyGroup.code()
        );
        world.advance(WEEK_MS);
        assert!(has_offsets(world));
        if is_deleted {
            assert_eq!(world.request(requests::delete_group("g".into())).error_code, 0);
        } else {
            world.advance(600_000);
        }
        world.compact();
        assert!(world.log.is_empty());
    }
}

#[test]
fn a_member_cannot_change_its_instance_id() {
    let world = &mut world();
    send_ok(world, join("a"));
    assert_eq!(send_err(world, with_instance_id(join("a"))), ErrorCode::InvalidRequest);

    send_ok(world, with_instance_id(join("b")));
    assert_eq!(
        send_err(world, Request { instance_id: Some("j".into()), ..join("b") }),
        ErrorCode::InvalidRequest
    );
}

/// Covers KAFKA-21212.
#[test]
fn only_a_join_removes_the_rack() {
    let world = &mut world();
    send_ok(world, with_instance_id(Request { rack_id: Some("r".into()), ..join("a1") }));
    send_ok(world, with_instance_id(heartbeat("a1", 2)));
    assert_eq!(describe(world).members[0].rack_id.as_deref(), Some("r"));

    send_ok(world, with_instance_id(heartbeat("a1", -2)));
    send_ok(world, with_instance_id(join("a2")));
    assert_eq!(describe(world).members[0].rack_id, None);
}

/// Covers KAFKA-21182.
#[test]
fn a_task_is_described_as_assigned_until_it_has_been_revoked() {
    let world = &mut world();
    let described =
        |world: &mut World| describe(world).members[0].assignment.active_tasks[0].partitions.clone();
    send_ok(world, join("a"));
    send_ok(world, join("b"));

    assert_eq!(send_summary(world, heartbeat("a", 2)), "2 [0] []");
    assert_eq!(described(world), [0, 1]);
    send_ok(world, owning("a", 2, &[0], &[]));
    assert_eq!(described(world), [0]);
}

/// Covers KAFKA-21102: a load that overlaps a compaction can miss the other tombstones of a member.
#[test]
fn the_tombstone_of_a_member_also_removes_its_target() {
    let world = &mut world();
    send_ok(world, join("a"));

    let key = StreamsGroupMemberMetadataKey { group_id: "g".into(), member_id: "a".into() };
    world.append((key.clone(), None).into());
    world.append((key, Some(Default::default())).into());
    assert_eq!(describe(world).members[0].target_assignment.active_tasks, []);
}
