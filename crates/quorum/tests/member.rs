//! What a controller answers, rule by rule.

use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchTopic, PartitionData, ReplicaState,
};
use klamm_protocol::messages::vote::VoteRequest;
use klamm_protocol::time::MonoMs;
use klamm_quorum::log_facts::{Continuation, LogFacts, Voters};
use klamm_quorum::member::messages::{BeginEpoch, EndEpoch, Reply, Vote};
use klamm_quorum::member::{
    Action, AskerId, Election, Event, Member, MemberSettings, ReplicaKey, Request, Response, Start,
};
use klamm_quorum::observer::{Answer, Question, Told};

use crate::member_simulation::settings;

const CLUSTER: &str = "kLaMmPeErKaFkA0000000A";

pub fn key(node: i32) -> ReplicaKey {
    ReplicaKey { node: NodeId(node), directory: DirectoryId(Uuid(100 + node as u128)) }
}

/// A log of 10 records, the last of epoch 3, and three voters.
pub fn log() -> LogFacts {
    let MemberSettings { endpoints, .. } = settings(0, 3);
    let voter =
        |node| Voter { node: NodeId(node), directory: key(node).directory, endpoints: endpoints.clone() };
    LogFacts {
        epochs: vec![(LeaderEpoch(3), Offset(0))],
        end: Offset(10),
        durable_end: Offset(10),
        voters: Voters { all: (0..3).map(voter).collect(), end: Some(Offset(1)), is_dynamic: true },
        ..LogFacts::default()
    }
}

pub fn started(election: Election) -> Start {
    Start { election, committed: Offset(0), has_joined: true }
}

/// Controller 0, which last heard of epoch 5.
fn member(leader: Option<i32>, voted: Option<i32>) -> Member {
    let election = Election { epoch: LeaderEpoch(5), leader: leader.map(NodeId), voted: voted.map(key) };
    Member::new(settings(0, 3), started(election), &log(), MonoMs(0), 1)
}

fn vote(candidate: i32, epoch: i32, last_epoch: i32, end: i64) -> Vote {
    Vote {
        candidate: key(candidate),
        voter: Some(key(0)),
        epoch: LeaderEpoch(epoch),
        last_epoch: LeaderEpoch(last_epoch),
        end: Offset(end),
        is_pre: false,
    }
}

fn ask(member: &mut Member, request: Request) -> (Reply, Vec<Action>) {
    let mut actions = member.handle(MonoMs(1), &log(), Event::Asked(AskerId(9), request));
    let at = actions.iter().position(|action| matches!(action, Action::Answer(AskerId(9), _)));
    match actions.remove(at.expect("an answer")) {
        Action::Answer(_, Response::Reply(reply)) => (reply, actions),
        other => panic!("{other:?}"),
    }
}

fn judged(member: &mut Member, vote: Vote) -> (ErrorCode, bool) {
    let (reply, _) = ask(member, Request::Vote(vote));
    (reply.error, reply.is_granted)
}

#[test]
fn q8_a_question_for_a_vote_is_checked_in_kafkas_order() {
    let request = vote(1, 6, 3, 10).request(CLUSTER);
    assert_eq!(Vote::read(&request, CLUSTER), Ok(vote(1, 6, 3, 10)));
    assert_eq!(Vote::read(&request, "another"), Err(ErrorCode::InconsistentClusterId));
    let nameless = VoteRequest { cluster_id: None, ..request.clone() };
    assert_eq!(Vote::read(&nameless, CLUSTER), Ok(vote(1, 6, 3, 10)));
    assert_eq!(
        Vote::read(&VoteRequest { topics: Vec::new(), ..request }, CLUSTER),
        Err(ErrorCode::InvalidRequest)
    );

    let refused = |vote| judged(&mut member(None, None), vote);
    assert_eq!(refused(vote(1, 4, 4, 10)), (ErrorCode::InvalidRequest, false), "impossible, and old");
    assert_eq!(refused(vote(1, 4, 3, 10)), (ErrorCode::FencedLeaderEpoch, false));
    let to_another = Vote { voter: Some(key(2)), ..vote(1, 6, 3, 10) };
    let mut asked = member(None, None);
    assert_eq!(judged(&mut asked, to_another), (ErrorCode::InvalidVoterKey, false));
    assert_eq!(asked.leader().0, LeaderEpoch(6), "the epoch is taken over all the same");
}

#[test]
fn q9_q11_one_vote_an_epoch_and_none_for_a_shorter_log() {
    let granted = |leader, voted, vote| judged(&mut member(leader, voted), vote).1;
    assert!(granted(None, None, vote(1, 5, 3, 10)));
    assert!(!granted(None, None, vote(1, 5, 3, 9)), "a shorter log");
    assert!(!granted(None, None, vote(1, 5, 2, 50)), "an older one");
    assert!(granted(None, Some(1), vote(1, 5, 3, 10)), "asked again");
    assert!(!granted(None, Some(2), vote(1, 5, 3, 10)), "somebody else has it");
    assert!(!granted(Some(2), None, vote(1, 5, 3, 10)), "there is a leader");
    assert!(granted(Some(2), Some(2), vote(1, 6, 3, 10)), "another epoch");
    assert!(granted(None, None, vote(7, 6, 3, 10)), "q11: whom this log does not name");
}

#[test]
fn q6_a_vote_is_written_before_it_is_told() {
    let request = Request::Vote(vote(1, 6, 3, 10));
    let actions = member(None, None).handle(MonoMs(1), &log(), Event::Asked(AskerId(9), request));
    let election = Election { epoch: LeaderEpoch(6), leader: None, voted: Some(key(1)) };
    assert_eq!(actions[0], Action::Persist(election));
}

#[test]
fn q10_a_pre_vote_is_for_those_who_miss_a_leader_and_changes_nothing() {
    let pre = |epoch| Vote { is_pre: true, ..vote(1, epoch, 3, 10) };
    let mut follower = member(Some(2), None);
    let (reply, actions) = ask(&mut follower, Request::Vote(pre(5)));
    assert!(reply.is_granted, "it has not heard of its leader yet");
    assert!(!actions.iter().any(|action| matches!(action, Action::Persist(_))));

    let (question, ..) = actions
        .iter()
        .find_map(|action| match action {
            Action::Ask(question, address, _) => Some((*question, address)),
            _ => None,
        })
        .expect("it fetches");
    let mut answer = empty_partition();
    answer.current_leader.leader_epoch = 5;
    answer.current_leader.leader_id = 2;
    let response = Response::Follow(Answer::Fetch(fetch_response(answer)));
    follower.handle(MonoMs(2), &log(), Event::Answered(question, Ok(response)));
    assert!(!ask(&mut follower, Request::Vote(pre(5))).0.is_granted, "its leader answers");

    let end = EndEpoch { leader: NodeId(2), epoch: LeaderEpoch(5), successors: vec![key(1), key(0)] };
    assert_eq!(ask(&mut follower, Request::EndEpoch(end)).0.error, ErrorCode::None);
    assert!(ask(&mut follower, Request::Vote(pre(5))).0.is_granted, "its leader goes");
}

fn empty_partition() -> PartitionData {
    PartitionData { high_watermark: -1, records: Some(bytes::Bytes::new().into()), ..Default::default() }
}

fn fetch_response(partition: PartitionData) -> klamm_protocol::messages::fetch::FetchResponse {
    use klamm_protocol::messages::fetch::{FetchResponse, FetchableTopicResponse};
    let topic_id = klamm_cluster::metadata_log::METADATA_TOPIC_ID.0;
    let topic = FetchableTopicResponse { topic_id, partitions: vec![partition], ..Default::default() };
    FetchResponse { responses: vec![topic], ..Default::default() }
}

#[test]
fn q26_an_empty_disk_votes_for_nobody_who_has_records() {
    let election = Election { epoch: LeaderEpoch(0), leader: None, voted: None };
    let empty = LogFacts { voters: log().voters, ..LogFacts::default() };
    let start = Start { election, committed: Offset(0), has_joined: false };
    let asked = |vote: Vote| {
        let mut new = Member::new(settings(0, 3), start, &empty, MonoMs(0), 1);
        let actions = new.handle(MonoMs(1), &empty, Event::Asked(AskerId(9), Request::Vote(vote)));
        let is_granted = actions
            .iter()
            .any(|action| matches!(action, Action::Answer(_, Response::Reply(reply)) if reply.is_granted));
        (is_granted, actions.contains(&Action::Joined))
    };
    assert_eq!(asked(vote(1, 6, 3, 10)), (false, false), "a lost disk may have had more");
    assert_eq!(asked(vote(1, 1, 0, 0)), (true, true), "a quorum is founded");
}

#[test]
fn q26_an_empty_disk_founds_nothing_before_all_were_asked() {
    let election = Election { epoch: LeaderEpoch(0), leader: None, voted: None };
    let empty = LogFacts { voters: log().voters, ..LogFacts::default() };
    let start = Start { election, committed: Offset(0), has_joined: false };
    let mut new = Member::new(settings(0, 3), start, &empty, MonoMs(0), 1);
    let now = new.deadline().max(MonoMs(2_000));
    let asked = new.handle(now, &empty, Event::Woken);
    let questions: Vec<_> = asked
        .iter()
        .filter_map(|action| match action {
            Action::Ask(question, _, Request::Vote(vote)) if vote.is_pre => Some(*question),
            _ => None,
        })
        .collect();
    assert_eq!(questions.len(), 2);
    let reply = |is_granted, leader: i32| {
        let told = Told {
            epoch: LeaderEpoch(if leader < 0 { 0 } else { 7 }),
            leader: NodeId(leader),
            address: None,
        };
        Ok(Response::Reply(Reply { error: ErrorCode::None, is_granted, leader: told }))
    };
    let others = new.handle(now, &empty, Event::Answered(questions[0], reply(true, -1)));
    assert!(others.is_empty(), "two of three are a majority, and the third may know a leader: {others:?}");
    new.handle(now, &empty, Event::Answered(questions[1], reply(false, 2)));
    assert_eq!(new.leader(), (LeaderEpoch(7), Some(NodeId(2))));
}

#[test]
fn an_empty_controller_lets_only_one_node_bootstrap_a_quorum() {
    let election = Election { epoch: LeaderEpoch(0), leader: None, voted: None };
    let start = Start { election, committed: Offset(0), has_joined: false };
    let empty = LogFacts::default();
    let mut new = Member::new(settings(0, 3), start, &empty, MonoMs(0), 1);
    let mut is_granted = |founder| {
        let request = Request::Vote(Vote { voter: None, is_pre: true, ..vote(founder, 0, 0, 0) });
        let actions = new.handle(MonoMs(1), &empty, Event::Asked(AskerId(9), request));
        actions
            .iter()
            .any(|action| matches!(action, Action::Answer(_, Response::Reply(reply)) if reply.is_granted))
    };
    assert_eq!([is_granted(1), is_granted(2), is_granted(1)], [true, false, true]);
}

#[test]
fn a_copy_cannot_continue_at_a_negative_offset() {
    assert_ne!(log().continuation(Offset(-1), LeaderEpoch(3)), Continuation::Records);
}

#[test]
fn q7_who_led_an_epoch_does_not_lead_it_again_and_is_not_named() {
    let mut earlier = member(Some(0), Some(0));
    assert_eq!(earlier.leader(), (LeaderEpoch(5), None));
    assert!(!judged(&mut earlier, vote(1, 5, 3, 10)).1);
    let now = earlier.deadline();
    earlier.handle(now, &log(), Event::Woken);
    assert_eq!(earlier.leader(), (LeaderEpoch(6), None));
}

#[test]
fn q12_questions_for_a_leader_are_refused_with_who_leads() {
    let fetch = |epoch| {
        let partition = FetchPartition {
            current_leader_epoch: epoch,
            fetch_offset: 10,
            last_fetched_epoch: 3,
            ..Default::default()
        };
        let topic_id = klamm_cluster::metadata_log::METADATA_TOPIC_ID.0;
        let topic = FetchTopic { topic_id, partitions: vec![partition], ..Default::default() };
        let request = FetchRequest {
            replica_state: ReplicaState { replica_id: 1, replica_epoch: -1 },
            topics: vec![topic],
            ..Default::default()
        };
        let mut asked = member(Some(2), None);
        let begin = BeginEpoch {
            voter: Some(key(0)),
            leader: NodeId(2),
            epoch: LeaderEpoch(5),
            endpoints: settings(2, 3).endpoints,
        };
        ask(&mut asked, Request::BeginEpoch(begin));
        let request = Request::Follow(Question::Fetch(request));
        let actions = asked.handle(MonoMs(1), &log(), Event::Asked(AskerId(9), request));
        let answered = actions.into_iter().find_map(|action| match action {
            Action::Answer(_, Response::Follow(Answer::Fetch(response))) => Some(response),
            _ => None,
        });
        let response = answered.expect("an answer");
        assert_eq!(&*response.node_endpoints[0].host, "controller-2");
        let partition = &response.responses[0].partitions[0];
        assert_eq!((partition.current_leader.leader_id, partition.current_leader.leader_epoch), (2, 5));
        ErrorCode::of(partition.error_code)
    };
    assert_eq!(fetch(4), ErrorCode::FencedLeaderEpoch);
    assert_eq!(fetch(6), ErrorCode::UnknownLeaderEpoch);
    assert_eq!(fetch(5), ErrorCode::NotLeaderOrFollower);
}

#[test]
fn q20_an_epoch_opens_with_its_leader_and_voters_that_no_record_names() {
    let mut log = log();
    log.voters.all.truncate(1);
    log.voters.end = None;
    let election = Election { epoch: LeaderEpoch(5), leader: None, voted: None };
    let mut alone = Member::new(settings(0, 1), started(election), &log, MonoMs(0), 1);
    let actions = alone.handle(MonoMs(0), &log, Event::Woken);
    let election = Election { epoch: LeaderEpoch(6), leader: Some(NodeId(0)), voted: Some(key(0)) };
    assert_eq!(actions[0], Action::Persist(election));
    let Action::Lead(LeaderEpoch(6), records) = &actions[1] else { panic!("{actions:?}") };
    let [
        ControlRecord::LeaderChange(change),
        ControlRecord::KraftVersion(1),
        ControlRecord::KraftVoters(voters),
    ] = &records[..]
    else {
        panic!("{records:?}")
    };
    assert_eq!((change.leader, voters.len()), (NodeId(0), 1));
    assert_eq!(change.granting_voters, [NodeId(0)]);
    assert_eq!(alone.watermark(), None, "q19: nothing of this epoch is committed");
    (log.epochs, log.end) = (vec![(LeaderEpoch(3), Offset(0)), (LeaderEpoch(6), Offset(10))], Offset(13));
    alone.handle(MonoMs(1), &log, Event::Woken);
    assert_eq!(alone.watermark(), None, "it is not on the disk");
    log.durable_end = log.end;
    alone.handle(MonoMs(1), &log, Event::Woken);
    assert_eq!(alone.watermark(), Some(Offset(13)));
}
