//! Tests of how a streams group's topology is checked against the cluster's topics.

use klamm_coordinator::group::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::streams_group_heartbeat::{CopartitionGroup, KeyValue, Topology};
use proptest::prelude::*;

use crate::streams_client::*;

/// Returns the topics to create, or else the status code. `t` has 2 partitions and `wide` has 5.
fn layout(parts: &[&str]) -> String {
    let world = &mut world();
    world.create_topic("wide", 5);
    let result = send(world, join_with("a", parts));
    let topics =
        result.missing_topics.iter().map(|topic| format!("{}:{}", topic.name, topic.partition_count));
    match result.response.status.unwrap()[0].status_code {
        3 => topics.collect::<Vec<_>>().join(" "),
        code => format!("!{code}"),
    }
}

fn join_modified(parts: &[&str], change: impl FnOnce(&mut Topology)) -> Request {
    let mut request = join_with("b", parts);
    change(request.topology.as_mut().unwrap());
    request
}

#[test]
fn the_group_adopts_the_first_topology() {
    let world = &mut world();
    send_ok(world, join_with("a", &["t", "log"]));
    assert_eq!(send_err(world, join("b")), ErrorCode::StreamsInvalidTopologyEpoch);
    assert_eq!(
        send_err(world, join_modified(&["t", "log"], |topology| topology.epoch = 2)),
        ErrorCode::InvalidRequest
    );
    assert_eq!(
        send_err(world, join_modified(&[], |topology| topology.epoch = -1)),
        ErrorCode::StreamsInvalidTopology
    );
    let long = join_modified(&["t"], |topology| {
        topology.epoch = 0;
        topology.subtopologies[0].subtopology_id = "0".repeat(256).into();
    });
    assert_eq!(send_err(world, long), ErrorCode::InvalidRequest);
    assert_eq!(
        send_summary(world, join_modified(&["t", "log"], |topology| topology.subtopologies.reverse())),
        "3 [] []"
    );
    assert_eq!(send_summary(world, join_modified(&["other"], |topology| topology.epoch = 0)), "4 [] [] !0");
}

/// Covers KAFKA-21302.
#[test]
fn the_order_of_copartitioned_topics_does_not_distinguish_topologies() {
    let world = &mut world();
    let with_groups = |groups: [[i16; 2]; 2]| {
        join_modified(&["w x y z"], |topology| {
            let group =
                |indexes| CopartitionGroup { source_topics: Vec::from(indexes), ..Default::default() };
            topology.subtopologies[0].copartition_groups = groups.map(group).into();
        })
    };
    send_ok(world, with_groups([[0, 1], [2, 3]]));
    send_ok(world, with_groups([[3, 2], [1, 0]]));
    assert_eq!(send_err(world, with_groups([[0, 2], [1, 3]])), ErrorCode::StreamsInvalidTopologyEpoch);
}

#[test]
fn topologies_that_can_never_run_are_rejected() {
    let world = &mut world();
    let topologies: [&[&str]; 11] = [
        &["t t"],
        &["t +log:2"],
        &["__consumer_offsets"],
        &["t >__transaction_state"],
        &["t +a/b"],
        &["<x >y", "<y >x"],
        &["missing", "<x >x"],
        &["t <unwritten"],
        &["+log"],
        &["t >r", "<r:-1"],
        &["t >r", "<r:2147483647"],
    ];
    let malformed = [
        join_modified(&["t", "log"], |topology| topology.subtopologies[1].subtopology_id = "0".into()),
        join_modified(&["t ="], |topology| {
            topology.subtopologies[0].copartition_groups[0].source_topics.push(1)
        }),
        join_modified(&["t ="], |topology| {
            topology.subtopologies[0].copartition_groups[0].repartition_source_topics.push(-1)
        }),
    ];

    for request in topologies.map(|parts| join_with("a", parts)).into_iter().chain(malformed) {
        assert_eq!(send_err(world, request), ErrorCode::StreamsInvalidTopology);
    }

    let with_regex =
        join_modified(&["t"], |topology| topology.subtopologies[0].source_topic_regex.push("t.*".into()));
    assert_eq!(send_err(world, with_regex), ErrorCode::InvalidRequest);
}

/// Covers KAFKA-19661: after a load, the state is not `NotReady` just because no heartbeat has checked the
/// topics yet.
#[test]
fn tasks_are_added_and_removed_with_their_topics() {
    let world = &mut world();
    assert_eq!(send_summary(world, join_with("a", &["in +store"])), "2 [] [] !1");
    world.create_topic("in", 1);
    assert_eq!(send_summary(world, heartbeat("a", 2)), "3 !3");
    assert_eq!(state(world), "NotReady");
    world.create_topic("store", 1);
    assert_eq!(send_summary(world, heartbeat("a", 3)), "4 [0] []");
    world.crash();
    assert_eq!(state(world), "Stable");
    world.create_topic("in", 2);
    assert_eq!(send_summary(world, heartbeat("a", 4)), "4 [] [] !2");
    world.create_topic("store", 2);
    assert_eq!(send_summary(world, owning("a", 4, &[], &[])), "6 [0, 1] []");
}

#[test]
fn partition_counts_of_internal_topics_are_derived() {
    assert_eq!(layout(&["t wide +s >r", "<r +u"]), "r:5 s:5 u:5");
    assert_eq!(layout(&["<y +s", "<x >y", "wide >x"]), "s:5 x:5 y:5");
    assert_eq!(layout(&["t >x", "<x:7 >y", "<y"]), "x:7 y:7");
    assert_eq!(layout(&["t <x >x"]), "x:2");
    assert_eq!(layout(&["wide >r", "t <r = +s"]), "r:2 s:2");
    assert_eq!(layout(&["wide >x >y", "<x:3 <y ="]), "x:3 y:3");
    assert_eq!(layout(&["t >x", "wide >y", "<x <y ="]), "x:5 y:5");
    let unequal: [&[&str]; 4] =
        [&["t wide ="], &["wide >r", "t <r:3 ="], &["t >x >y", "<x:3 <y:4 ="], &["wide +log"]];
    assert_eq!(unequal.map(layout), ["!2"; 4]);
}

#[test]
fn a_failed_topic_creation_is_reported_for_two_heartbeat_intervals() {
    let world = &mut world();
    let config = KeyValue { key: "cleanup.policy".into(), value: "compact".into() };
    let request = join_modified(&["t +store"], |topology| {
        topology.subtopologies[0].state_changelog_topics[0].topic_configs.push(config)
    });
    let topic = send(world, request).missing_topics.remove(0);
    assert_eq!(topic.replication_factor, -1);
    assert_eq!(Vec::from_iter(topic.configs), [("cleanup.policy".into(), Some("compact".into()))]);
    world.request(requests::streams_topic_creation_failed("g".into(), "No room.".into()));
    for (ms, count, reason) in [(9_999, 0, "; No room."), (1, 1, "")] {
        world.advance(ms);
        let result = send(world, heartbeat("b", 2));
        assert_eq!(result.missing_topics.len(), count);
        assert_eq!(
            *result.response.status.unwrap()[0].status_detail,
            format!("Internal topics are missing: store{reason}")
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_topology_is_rejected_or_requests_its_missing_topics_once(
        parts in prop::collection::vec("(t|wide|<[xy]) ((t|wide|<[xyt](:3)?|>[xy]|\\+[sx]|=) ){0,4}", 1..4),
    ) {
        let world = &mut world();
        world.create_topic("wide", 5);
        let request = join_with("a", &Vec::from_iter(parts.iter().map(String::as_str)));
        let result = send(world, request.clone());
        prop_assert_eq!(result.response.error_code != 0, world.log.is_empty());
        for topic in result.missing_topics {
            prop_assert!([2, 3, 5].contains(&topic.partition_count));
            world.create_topic(&topic.name, topic.partition_count);
        }
        prop_assert!(send(world, request).missing_topics.is_empty());
    }
}
