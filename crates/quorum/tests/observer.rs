//! Tests of the observer's behaviour.

use bytes::Bytes;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_quorum::observer::{Address, Answer, Change, Observer, Question, Step, Unfit};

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

fn ask(observer: &mut Observer, log: &Log) -> (Address, Question) {
    match observer.next(NOW, &log.facts()) {
        Step::Ask(to, question) => (to, question),
        Step::Wait(at) => panic!("the observer waits until {at:?}"),
    }
}

/// An observer that knows the leader and has its records.
fn caught_up(quorum: &Quorum) -> (Observer, Log) {
    let mut observer = Observer::new(settings(3), LeaderEpoch(0), Offset(0), 0);
    let mut log = Log::default();
    for _ in 0..3 {
        let (to, question) = ask(&mut observer, &log);
        let answer = quorum.answer(quorum.at(&to), &question);
        match observer.answered(NOW, &log.facts(), Some(answer)).unwrap() {
            Change::Append(batches) => {
                log.records.extend(crate::controllers::decode(&batches));
                observer.log_changed(Offset(log.end()));
            }
            other => assert_eq!(other, Change::None),
        }
    }
    assert_eq!(observer.committed(), Offset(2));
    (observer, log)
}

/// Returns the result of a fetch whose response is modified by `tamper`.
fn bent(bend: impl FnOnce(&mut klamm_protocol::messages::fetch::FetchResponse)) -> Result<Change, Unfit> {
    let quorum = quorum();
    let (mut observer, log) = caught_up(&quorum);
    let (to, question) = ask(&mut observer, &log);
    assert_eq!(to, Quorum::address(0), "the request goes to the leader");
    let Answer::Fetch(mut response) = quorum.answer(0, &question) else {
        panic!("expected a fetch response")
    };
    bend(&mut response);
    let change = observer.answered(NOW, &log.facts(), Some(Answer::Fetch(response)));
    if change.is_err() {
        assert!(matches!(observer.next(NOW, &log.facts()), Step::Wait(_)), "the observer must back off");
    }
    change
}

#[test]
fn without_a_leader_bootstrap_servers_are_tried_in_turn() {
    let mut observer = Observer::new(settings(3), LeaderEpoch(0), Offset(0), 1);
    let log = Log::default();
    let mut asked = Vec::new();
    for round in 0..3 {
        let now = MonoMs(10_000 * round);
        let Step::Ask(to, _) = observer.next(now, &log.facts()) else { panic!("expected a request") };
        asked.push(to);
        assert_eq!(observer.answered(now, &log.facts(), None), Ok(Change::None));
    }
    assert_eq!(asked, [1, 2, 0].map(Quorum::address));
}

#[test]
fn after_the_fetch_timeout_the_leader_is_tried_in_turn_with_the_others() {
    let quorum = quorum();
    let (mut observer, log) = caught_up(&quorum);
    let mut now = NOW;
    let mut asked = Vec::new();
    for _ in 0..8 {
        now = now.plus_ms(1_000);
        let Step::Ask(to, _) = observer.next(now, &log.facts()) else { panic!("expected a request") };
        asked.push(quorum.at(&to));
        observer.answered(now, &log.facts(), None).unwrap();
    }
    assert_eq!(asked[..2], [0, 0]);
    assert!((0..3).all(|index| asked[2..].contains(&index)), "{asked:?}");
}

#[test]
fn second_leader_of_an_epoch_is_rejected() {
    let refused = bent(|response| response.responses[0].partitions[0].current_leader.leader_id = 101);
    let second = Unfit::SecondLeader { epoch: LeaderEpoch(1), known: NodeId(100), named: NodeId(101) };
    assert_eq!(refused, Err(second));
    let refused = bent(|response| response.responses[0].partitions[0].current_leader.leader_id = 7);
    assert_eq!(refused, Err(Unfit::NamesThisNode(NodeId(7))));
}

#[test]
fn committed_records_are_never_truncated() {
    let refused = bent(|response| {
        let diverging = &mut response.responses[0].partitions[0].diverging_epoch;
        diverging.epoch = 1;
        diverging.end_offset = 1;
    });
    assert_eq!(refused, Err(Unfit::CutsCommitted { to: Offset(1), committed: Offset(2) }));
    let refused = bent(|response| {
        let snapshot = &mut response.responses[0].partitions[0].snapshot_id;
        snapshot.epoch = 1;
        snapshot.end_offset = 2;
    });
    assert_eq!(refused, Err(Unfit::CutsCommitted { to: Offset(2), committed: Offset(2) }));
}

#[test]
fn only_complete_contiguous_batches_of_valid_epochs_are_appended() {
    let send = |bytes: Vec<u8>| {
        bent(|response| response.responses[0].partitions[0].records = Some(Bytes::from(bytes).into()))
    };
    let record = |epoch| Record { epoch, value: 5 };
    let good = encode(2, record(1));
    assert_eq!(send(good.to_vec()), Ok(Change::Append(good.clone())));
    assert_eq!(send([&good[..], &encode(3, record(2))].concat()), Ok(Change::Append(good.clone())));
    assert_eq!(send([&good[..], &good[..30]].concat()), Ok(Change::Append(good.clone())));
    for wrong in [encode(3, record(1)), encode(1, record(1)), encode(2, record(0))] {
        assert!(matches!(send(wrong.to_vec()), Err(Unfit::Records { .. })));
    }
    let mut flipped = good.to_vec();
    flipped[65] ^= 1;
    assert!(matches!(send(flipped), Err(Unfit::Records { .. })));
}

#[test]
fn epoch_in_a_rejected_fetch_is_ignored() {
    let quorum = quorum();
    let (mut observer, log) = caught_up(&quorum);
    let (_, question) = ask(&mut observer, &log);
    let Answer::Fetch(mut response) = quorum.answer(0, &question) else {
        panic!("expected a fetch response")
    };
    let partition = &mut response.responses[0].partitions[0];
    partition.error_code = ErrorCode::InvalidRequest.code();
    partition.current_leader.leader_epoch = 99;
    let refused = observer.answered(NOW, &log.facts(), Some(Answer::Fetch(response)));
    assert_eq!(refused, Err(Unfit::Refuses(ErrorCode::InvalidRequest)));
    assert_eq!(observer.leader(), (LeaderEpoch(1), Some(NodeId(100))));
}

#[test]
fn response_from_another_cluster_is_reported() {
    let refused = bent(|response| response.error_code = ErrorCode::InconsistentClusterId.code());
    assert_eq!(refused, Err(Unfit::OtherCluster("kLaMmPeErKaFkA0000000A".to_owned())));
}
