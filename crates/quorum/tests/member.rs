//! Tests of how a controller responds to requests.

use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchTopic, PartitionData, ReplicaState,
};
use klamm_protocol::messages::vote::VoteRequest;
use klamm_protocol::time::MonoMs;
use klamm_quorum::log_summary::{Continuation, LogSummary, Voters};
use klamm_quorum::member::messages::{BeginEpoch, EndEpoch, Reply, Vote};
use klamm_quorum::member::{
    Action, CallerId, ElectionState, Event, InitialState, Member, MemberSettings, ReplicaKey, Request,
    RequestFailure, Response,
};
use klamm_quorum::observer::{FollowerRequest, FollowerResponse, LeaderHint};

use crate::member_simulation::settings;

const CLUSTER: &str = "kLaMmPeErKaFkA0000000A";

pub fn key(node: i32) -> ReplicaKey {
    ReplicaKey { node: NodeId(node), directory: DirectoryId(Uuid(100 + node as u128)) }
}

/// A log with 10 records, the last of which is in epoch 3, and three voters.
pub fn log() -> LogSummary {
    let MemberSettings { endpoints, .. } = settings(0, 3);
    let voter =
        |node| Voter { node: NodeId(node), directory: key(node).directory, endpoints: endpoints.clone() };
    LogSummary {
        epochs: vec![(LeaderEpoch(3), Offset(0))],
        end: Offset(10),
        durable_end: Offset(10),
        voters: Voters { all: (0..3).map(voter).collect(), end: Some(Offset(1)), is_dynamic: true },
        ..LogSummary::default()
    }
}

pub fn initial_state(election: ElectionState) -> InitialState {
    InitialState { election, committed: Offset(0), has_joined: true }
}

/// Controller 0, whose latest known epoch is 5.
fn member(leader: Option<i32>, voted: Option<i32>) -> Member {
    let election = ElectionState { epoch: LeaderEpoch(5), leader: leader.map(NodeId), voted: voted.map(key) };
    Member::new(settings(0, 3), initial_state(election), &log(), MonoMs(0), 1)
}

fn vote(candidate: i32, epoch: i32, last_epoch: i32, end: i64) -> Vote {
    Vote {
        candidate: key(candidate),
        voter: Some(key(0)),
        epoch: LeaderEpoch(epoch),
        last_epoch: LeaderEpoch(last_epoch),
        end: Offset(end),
        is_pre_vote: false,
    }
}

fn send(member: &mut Member, request: Request) -> (Reply, Vec<Action>) {
    let mut actions = member.handle(MonoMs(1), &log(), Event::RequestReceived(CallerId(9), request));
    let index = actions.iter().position(|action| matches!(action, Action::Respond(CallerId(9), _)));
    match actions.remove(index.expect("a response")) {
        Action::Respond(_, Response::Reply(reply)) => (reply, actions),
        other => panic!("{other:?}"),
    }
}

fn vote_result(member: &mut Member, vote: Vote) -> (ErrorCode, bool) {
    let (reply, _) = send(member, Request::Vote(vote));
    (reply.error, reply.is_granted)
}

#[test]
fn vote_request_is_validated_in_kafkas_order() {
    let request = vote(1, 6, 3, 10).to_request(CLUSTER);
    assert_eq!(Vote::read(&request, CLUSTER), Ok(vote(1, 6, 3, 10)));
    assert_eq!(Vote::read(&request, "another"), Err(ErrorCode::InconsistentClusterId));
    let without_cluster_id = VoteRequest { cluster_id: None, ..request.clone() };
    assert_eq!(Vote::read(&without_cluster_id, CLUSTER), Ok(vote(1, 6, 3, 10)));
    assert_eq!(
        Vote::read(&VoteRequest { topics: Vec::new(), ..request }, CLUSTER),
        Err(ErrorCode::InvalidRequest)
    );

    let result_of = |vote| vote_result(&mut member(None, None), vote);
    assert_eq!(
        result_of(vote(1, 4, 4, 10)),
        (ErrorCode::InvalidRequest, false),
        "both inconsistent and stale"
    );
    assert_eq!(result_of(vote(1, 4, 3, 10)), (ErrorCode::FencedLeaderEpoch, false));
    let to_another = Vote { voter: Some(key(2)), ..vote(1, 6, 3, 10) };
    let mut voter = member(None, None);
    assert_eq!(vote_result(&mut voter, to_another), (ErrorCode::InvalidVoterKey, false));
    assert_eq!(voter.leader().0, LeaderEpoch(6), "the epoch is adopted even so");
}

#[test]
fn member_votes_once_per_epoch_and_never_for_a_shorter_log() {
    let granted = |leader, voted, vote| vote_result(&mut member(leader, voted), vote).1;
    assert!(granted(None, None, vote(1, 5, 3, 10)));
    assert!(!granted(None, None, vote(1, 5, 3, 9)), "a shorter log");
    assert!(!granted(None, None, vote(1, 5, 2, 50)), "an older last epoch");
    assert!(granted(None, Some(1), vote(1, 5, 3, 10)), "a repeated request");
    assert!(!granted(None, Some(2), vote(1, 5, 3, 10)), "already voted for another candidate");
    assert!(!granted(Some(2), None, vote(1, 5, 3, 10)), "there is a leader");
    assert!(granted(Some(2), Some(2), vote(1, 6, 3, 10)), "a later epoch");
    assert!(granted(None, None, vote(7, 6, 3, 10)), "a candidate that is not a voter in this log");
}

#[test]
fn vote_is_persisted_before_the_response_is_sent() {
    let request = Request::Vote(vote(1, 6, 3, 10));
    let actions = member(None, None).handle(MonoMs(1), &log(), Event::RequestReceived(CallerId(9), request));
    let election = ElectionState { epoch: LeaderEpoch(6), leader: None, voted: Some(key(1)) };
    assert_eq!(actions[0], Action::Persist(election));
}

#[test]
fn pre_vote_is_granted_only_without_a_live_leader_and_persists_nothing() {
    let pre = |epoch| Vote { is_pre_vote: true, ..vote(1, epoch, 3, 10) };
    let mut follower = member(Some(2), None);
    let (reply, actions) = send(&mut follower, Request::Vote(pre(5)));
    assert!(reply.is_granted, "the leader has not responded yet");
    assert!(!actions.iter().any(|action| matches!(action, Action::Persist(_))));

    let (request_id, ..) = actions
        .iter()
        .find_map(|action| match action {
            Action::SendRequest(request_id, address, _) => Some((*request_id, address)),
            _ => None,
        })
        .expect("a fetch request");
    let mut partition = empty_partition();
    partition.current_leader.leader_epoch = 5;
    partition.current_leader.leader_id = 2;
    let response = Response::Follow(FollowerResponse::Fetch(fetch_response(partition)));
    follower.handle(MonoMs(2), &log(), Event::RequestCompleted(request_id, Ok(response)));
    assert!(!send(&mut follower, Request::Vote(pre(5))).0.is_granted, "the leader is live");

    let end = EndEpoch {
        leader: NodeId(2),
        epoch: LeaderEpoch(5),
        successors: vec![key(1), key(0)],
        endpoints: Vec::new(),
    };
    assert_eq!(send(&mut follower, Request::EndEpoch(end)).0.error, ErrorCode::None);
    assert!(send(&mut follower, Request::Vote(pre(5))).0.is_granted, "the leader has resigned");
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
fn empty_disk_does_not_vote_for_a_candidate_with_records() {
    let election = ElectionState { epoch: LeaderEpoch(0), leader: None, voted: None };
    let empty = LogSummary { voters: log().voters, ..LogSummary::default() };
    let start = InitialState { election, committed: Offset(0), has_joined: false };
    let request_vote = |vote: Vote| {
        let mut new = Member::new(settings(0, 3), start, &empty, MonoMs(0), 1);
        let actions = new.handle(MonoMs(1), &empty, Event::RequestReceived(CallerId(9), Request::Vote(vote)));
        let is_granted = actions
            .iter()
            .any(|action| matches!(action, Action::Respond(_, Response::Reply(reply)) if reply.is_granted));
        (is_granted, actions.contains(&Action::Joined))
    };
    assert_eq!(request_vote(vote(1, 6, 3, 10)), (false, false), "a lost disk may have had more records");
    assert_eq!(request_vote(vote(1, 1, 0, 0)), (true, true), "a new quorum is bootstrapped");
}

#[test]
fn empty_disk_does_not_bootstrap_until_all_voters_respond() {
    let election = ElectionState { epoch: LeaderEpoch(0), leader: None, voted: None };
    let empty = LogSummary { voters: log().voters, ..LogSummary::default() };
    let start = InitialState { election, committed: Offset(0), has_joined: false };
    let mut new = Member::new(settings(0, 3), start, &empty, MonoMs(0), 1);

    let now = new.deadline().max(MonoMs(2_000));
    let actions = new.handle(now, &empty, Event::Woken);
    let request_ids: Vec<_> = actions
        .iter()
        .filter_map(|action| match action {
            Action::SendRequest(request_id, _, Request::Vote(vote)) if vote.is_pre_vote => Some(*request_id),
            _ => None,
        })
        .collect();
    assert_eq!(request_ids.len(), 2);

    let reply = |is_granted, leader: i32| {
        let hint = LeaderHint {
            epoch: LeaderEpoch(if leader < 0 { 0 } else { 7 }),
            leader: NodeId(leader),
            address: None,
        };
        Ok(Response::Reply(Reply { error: ErrorCode::None, is_granted, is_unconfirmed: false, leader: hint }))
    };

    let others = new.handle(now, &empty, Event::RequestCompleted(request_ids[0], reply(true, -1)));
    assert!(others.is_empty(), "two of three are a majority, but the third may know a leader: {others:?}");
    new.handle(now, &empty, Event::RequestCompleted(request_ids[1], reply(false, 2)));
    assert_eq!(new.leader(), (LeaderEpoch(7), Some(NodeId(2))));
}

#[test]
fn an_empty_controller_lets_only_one_node_bootstrap_a_quorum() {
    let election = ElectionState { epoch: LeaderEpoch(0), leader: None, voted: None };
    let start = InitialState { election, committed: Offset(0), has_joined: false };
    let empty = LogSummary::default();
    let mut new = Member::new(settings(0, 3), start, &empty, MonoMs(0), 1);
    let mut is_granted = |candidate| {
        let request = Request::Vote(Vote { voter: None, is_pre_vote: true, ..vote(candidate, 0, 0, 0) });
        let actions = new.handle(MonoMs(1), &empty, Event::RequestReceived(CallerId(9), request));
        actions
            .iter()
            .any(|action| matches!(action, Action::Respond(_, Response::Reply(reply)) if reply.is_granted))
    };
    assert_eq!([is_granted(1), is_granted(2), is_granted(1)], [true, false, true]);
}

#[test]
fn follower_cannot_continue_at_a_negative_offset() {
    assert_ne!(log().continuation(Offset(-1), LeaderEpoch(3)), Continuation::Records);
}

#[test]
fn restarted_leader_does_not_resume_or_advertise_its_epoch() {
    let mut former_leader = member(Some(0), Some(0));
    assert_eq!(former_leader.leader(), (LeaderEpoch(5), None));
    assert!(!vote_result(&mut former_leader, vote(1, 5, 3, 10)).1);
    let now = former_leader.deadline();
    former_leader.handle(now, &log(), Event::Woken);
    assert_eq!(former_leader.leader(), (LeaderEpoch(6), None));
}

#[test]
fn non_leader_rejects_fetches_and_reports_the_leader() {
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

        let mut follower = member(Some(2), None);
        let begin = BeginEpoch {
            voter: Some(key(0)),
            leader: NodeId(2),
            epoch: LeaderEpoch(5),
            endpoints: settings(2, 3).endpoints,
        };
        send(&mut follower, Request::BeginEpoch(begin));

        let request = Request::Follow(FollowerRequest::Fetch(request));
        let actions = follower.handle(MonoMs(1), &log(), Event::RequestReceived(CallerId(9), request));
        let response = actions.into_iter().find_map(|action| match action {
            Action::Respond(_, Response::Follow(FollowerResponse::Fetch(response))) => Some(response),
            _ => None,
        });

        let response = response.expect("a response");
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
fn epoch_starts_with_a_leader_change_and_any_unrecorded_voters() {
    let mut log = log();
    log.voters.all.truncate(1);
    log.voters.end = None;
    let election = ElectionState { epoch: LeaderEpoch(5), leader: None, voted: None };
    let mut alone = Member::new(settings(0, 1), initial_state(election), &log, MonoMs(0), 1);

    let actions = alone.handle(MonoMs(0), &log, Event::Woken);
    let election = ElectionState { epoch: LeaderEpoch(6), leader: Some(NodeId(0)), voted: Some(key(0)) };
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
    assert_eq!(alone.watermark(), None, "no record of this epoch is committed");

    log.epochs = vec![(LeaderEpoch(3), Offset(0)), (LeaderEpoch(6), Offset(10))];
    log.end = Offset(13);
    alone.handle(MonoMs(1), &log, Event::Woken);
    assert_eq!(alone.watermark(), None, "the records are not flushed");

    log.durable_end = log.end;
    alone.handle(MonoMs(1), &log, Event::Woken);
    assert_eq!(alone.watermark(), Some(Offset(13)));
}

/// Lets a pre-vote start, fails it at one voter as Kafka 3.9 would, and returns the epoch afterwards.
fn epoch_after_unsupported_pre_vote(log: &LogSummary) -> LeaderEpoch {
    let election = ElectionState { epoch: LeaderEpoch(5), leader: None, voted: None };
    let mut member = Member::new(settings(0, 3), initial_state(election), log, MonoMs(0), 1);
    let now = MonoMs(60_000);
    for action in member.handle(now, log, Event::Woken) {
        if let Action::SendRequest(request_id, _, Request::Vote(vote)) = action {
            assert!(vote.is_pre_vote);
            member.handle(now, log, Event::RequestCompleted(request_id, Err(RequestFailure::NoPreVote)));
        }
    }
    assert_eq!(member.leading_epoch(), None, "a skipped pre-vote is not a vote");
    member.leader().0
}

#[test]
fn voters_without_pre_votes_allow_an_election_unless_the_log_is_empty() {
    assert_eq!(epoch_after_unsupported_pre_vote(&log()), LeaderEpoch(10_000));
    let empty = LogSummary { voters: Voters { end: None, ..log().voters }, ..LogSummary::default() };
    assert_eq!(epoch_after_unsupported_pre_vote(&empty), LeaderEpoch(5));
}
