//! Tests of the observer's behaviour.

use bytes::Bytes;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_quorum::observer::{
    Address, FollowerRequest, FollowerResponse, InvalidResponse, LogChange, Observer, Step,
};

use crate::controllers::{Log, Quorum, Record, encode};
use crate::observer_simulation::settings;

const NOW: MonoMs = MonoMs(10_000);

/// Three controllers. Controller 0 is the leader and has two committed records.
fn quorum() -> Quorum {
    let mut quorum = Quorum::new(3);
    quorum.elect(0);
    quorum.append();
    (1..3).for_each(|index| quorum.replicate(index, 9));
    quorum
}

fn next_request(observer: &mut Observer, log: &Log) -> (Address, FollowerRequest) {
    match observer.next(NOW, &log.summary()) {
        Step::SendRequest(to, request) => (to, request),
        Step::Wait(time) => panic!("the observer waits until {time:?}"),
    }
}

/// An observer that knows the leader and has its records.
fn caught_up(quorum: &Quorum) -> (Observer, Log) {
    let mut observer = Observer::new(settings(3), LeaderEpoch(0), Offset(0), 0);
    let mut log = Log::default();
    for _ in 0..3 {
        let (to, request) = next_request(&mut observer, &log);
        let response = quorum.respond(quorum.index_of(&to), &request);
        match observer.handle_response(NOW, &log.summary(), Some(response)).unwrap() {
            LogChange::Append(batches) => {
                log.records.extend(crate::controllers::decode(&batches));
                observer.log_changed(Offset(log.end()));
            }
            other => assert_eq!(other, LogChange::None),
        }
    }
    assert_eq!(observer.committed(), Offset(2));
    (observer, log)
}

/// Returns the result of a fetch whose response is modified by `tamper`.
fn fetch_tampered(
    tamper: impl FnOnce(&mut klamm_protocol::messages::fetch::FetchResponse),
) -> Result<LogChange, InvalidResponse> {
    let quorum = quorum();
    let (mut observer, log) = caught_up(&quorum);
    let (to, request) = next_request(&mut observer, &log);
    assert_eq!(to, Quorum::address(0), "the request goes to the leader");
    let FollowerResponse::Fetch(mut response) = quorum.respond(0, &request) else {
        panic!("expected a fetch response")
    };
    tamper(&mut response);
    let change = observer.handle_response(NOW, &log.summary(), Some(FollowerResponse::Fetch(response)));
    if change.is_err() {
        assert!(matches!(observer.next(NOW, &log.summary()), Step::Wait(_)), "the observer must back off");
    }
    change
}

#[test]
fn without_a_leader_bootstrap_servers_are_tried_in_turn() {
    let mut observer = Observer::new(settings(3), LeaderEpoch(0), Offset(0), 1);
    let log = Log::default();
    let mut targets = Vec::new();
    for round in 0..3 {
        let now = MonoMs(10_000 * round);
        let Step::SendRequest(to, _) = observer.next(now, &log.summary()) else {
            panic!("expected a request")
        };
        targets.push(to);
        assert_eq!(observer.handle_response(now, &log.summary(), None), Ok(LogChange::None));
    }
    assert_eq!(targets, [1, 2, 0].map(Quorum::address));
}

#[test]
fn after_the_fetch_timeout_the_leader_is_tried_in_turn_with_the_others() {
    let quorum = quorum();
    let (mut observer, log) = caught_up(&quorum);
    let mut now = NOW;
    let mut targets = Vec::new();
    for _ in 0..8 {
        now = now.plus_ms(1_000);
        let Step::SendRequest(to, _) = observer.next(now, &log.summary()) else {
            panic!("expected a request")
        };
        targets.push(quorum.index_of(&to));
        observer.handle_response(now, &log.summary(), None).unwrap();
    }
    assert_eq!(targets[..2], [0, 0]);
    assert!((0..3).all(|index| targets[2..].contains(&index)), "{targets:?}");
}

#[test]
fn second_leader_of_an_epoch_is_rejected() {
    let result =
        fetch_tampered(|response| response.responses[0].partitions[0].current_leader.leader_id = 101);
    let second =
        InvalidResponse::SecondLeader { epoch: LeaderEpoch(1), known: NodeId(100), named: NodeId(101) };
    assert_eq!(result, Err(second));
    let result = fetch_tampered(|response| response.responses[0].partitions[0].current_leader.leader_id = 7);
    assert_eq!(result, Err(InvalidResponse::DuplicateNodeId(NodeId(7))));
}

#[test]
fn committed_records_are_never_truncated() {
    let result = fetch_tampered(|response| {
        let diverging = &mut response.responses[0].partitions[0].diverging_epoch;
        diverging.epoch = 1;
        diverging.end_offset = 1;
    });
    assert_eq!(result, Err(InvalidResponse::TruncatesCommitted { to: Offset(1), committed: Offset(2) }));
    let result = fetch_tampered(|response| {
        let snapshot = &mut response.responses[0].partitions[0].snapshot_id;
        snapshot.epoch = 1;
        snapshot.end_offset = 2;
    });
    assert_eq!(result, Err(InvalidResponse::TruncatesCommitted { to: Offset(2), committed: Offset(2) }));
}

#[test]
fn only_complete_contiguous_batches_of_valid_epochs_are_appended() {
    let send = |bytes: Vec<u8>| {
        fetch_tampered(|response| {
            response.responses[0].partitions[0].records = Some(Bytes::from(bytes).into())
        })
    };
    let record = |epoch| Record { epoch, value: 5 };
    let good = encode(2, record(1));
    assert_eq!(send(good.to_vec()), Ok(LogChange::Append(good.clone())));
    assert_eq!(send([&good[..], &encode(3, record(2))].concat()), Ok(LogChange::Append(good.clone())));
    assert_eq!(send([&good[..], &good[..30]].concat()), Ok(LogChange::Append(good.clone())));
    for wrong in [encode(3, record(1)), encode(1, record(1)), encode(2, record(0))] {
        assert!(matches!(send(wrong.to_vec()), Err(InvalidResponse::Records { .. })));
    }
    let mut flipped = good.to_vec();
    flipped[65] ^= 1;
    assert!(matches!(send(flipped), Err(InvalidResponse::Records { .. })));
}

#[test]
fn epoch_in_a_rejected_fetch_is_ignored() {
    let quorum = quorum();
    let (mut observer, log) = caught_up(&quorum);
    let (_, request) = next_request(&mut observer, &log);
    let FollowerResponse::Fetch(mut response) = quorum.respond(0, &request) else {
        panic!("expected a fetch response")
    };
    let partition = &mut response.responses[0].partitions[0];
    partition.error_code = ErrorCode::InvalidRequest.code();
    partition.current_leader.leader_epoch = 99;
    let result = observer.handle_response(NOW, &log.summary(), Some(FollowerResponse::Fetch(response)));
    assert_eq!(result, Err(InvalidResponse::Rejected(ErrorCode::InvalidRequest)));
    assert_eq!(observer.leader(), (LeaderEpoch(1), Some(NodeId(100))));
}

#[test]
fn response_from_another_cluster_is_reported() {
    let result = fetch_tampered(|response| response.error_code = ErrorCode::InconsistentClusterId.code());
    assert_eq!(result, Err(InvalidResponse::OtherCluster("kLaMmPeErKaFkA0000000A".to_owned())));
}
