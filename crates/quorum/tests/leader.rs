//! Tests of the quorum leader's behaviour.

use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use klamm_protocol::time::MonoMs;
use klamm_quorum::log_summary::{LogSummary, Voters};
use klamm_quorum::member::messages::Reply;
use klamm_quorum::member::{
    Action, CallerId, ElectionState, Event, Member, ReplicaKey, Request, Response, VoterChange,
};
use klamm_quorum::observer::{FollowerRequest, LeaderHint};

use crate::member::{initial_state, key, log};
use crate::member_simulation::settings;

/// The node has just started, and one voter does not respond, so it begins a new era.
const EPOCH: LeaderEpoch = LeaderEpoch(10_000);

/// Controller 0 of three, with a log whose writes are durable immediately.
struct Node {
    member: Member,
    log: LogSummary,
    now: MonoMs,
}

impl Node {
    /// Creates a node whose election timeout has expired, and returns the actions that it takes.
    fn timed_out(is_dynamic: bool) -> (Self, Vec<Action>) {
        let mut log = log();
        log.voters.all = (0..3).map(voter).collect();
        if !is_dynamic {
            log.voters.all.iter_mut().for_each(|voter| voter.directory = DirectoryId::UNASSIGNED);
            log.voters.end = None;
            log.voters.is_dynamic = false;
        }
        let election = ElectionState { epoch: LeaderEpoch(5), leader: None, voted: None };
        let now = MonoMs(0);
        let mut node =
            Self { member: Member::new(settings(0, 3), initial_state(election), &log, now, 1), log, now };
        let actions = node.after(2_000);
        (node, actions)
    }

    fn elected(is_dynamic: bool) -> Self {
        let (mut node, pre_votes) = Self::timed_out(is_dynamic);
        let votes = node.grant(&pre_votes);
        node.grant(&votes);
        assert_eq!(node.member.leading_epoch(), Some(EPOCH));
        node
    }

    fn grant(&mut self, requests: &[Action]) -> Vec<Action> {
        let Some(Action::SendRequest(request_id, _, Request::Vote(vote))) = requests.last() else {
            panic!("{requests:?}")
        };
        let leader = LeaderHint { epoch: vote.epoch, leader: NodeId(-1), address: None };
        let reply = Reply { error: ErrorCode::None, is_granted: true, is_unconfirmed: false, leader };
        self.handle(Event::RequestCompleted(*request_id, Ok(Response::Reply(reply))))
    }

    fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut actions = self.member.handle(self.now, &self.log, event);
        for action in actions.clone() {
            let (Action::Lead(_, records) | Action::Write(_, records)) = action else { continue };
            if self.log.last_epoch() < EPOCH {
                self.log.epochs.push((EPOCH, self.log.end));
            }
            self.log.end = self.log.end.plus(records.len() as i64);
            self.log.durable_end = self.log.end;
            if let Some(ControlRecord::KraftVoters(all)) = records.last().cloned() {
                self.log.voters = Voters { all, end: Some(self.log.end), is_dynamic: true };
            }
            actions.extend(self.handle(Event::Woken));
        }
        actions
    }

    fn after(&mut self, ms: u64) -> Vec<Action> {
        self.now = self.now.plus_ms(ms);
        self.handle(Event::Woken)
    }

    /// Handles a fetch from a node that has all records and knows the current high watermark.
    fn fetch(&mut self, node: i32) -> Vec<Action> {
        let partition = FetchPartition {
            current_leader_epoch: EPOCH.0,
            fetch_offset: self.log.end.0,
            last_fetched_epoch: EPOCH.0,
            replica_directory_id: key(node).directory.0,
            high_watermark: self.member.committed().0,
            ..Default::default()
        };
        let topics = vec![FetchTopic {
            topic_id: METADATA_TOPIC_ID.0,
            partitions: vec![partition],
            ..Default::default()
        }];
        let request = FetchRequest { replica_id: node, max_wait_ms: 500, topics, ..Default::default() };
        self.handle(Event::RequestReceived(CallerId(1), Request::Follow(FollowerRequest::Fetch(request))))
    }

    fn change(&mut self, change: VoterChange) -> Option<ErrorCode> {
        outcome(self.handle(Event::ChangeVoters(CallerId(2), change)))
    }
}

/// The result of a voter change, if the actions include its response.
fn outcome(actions: Vec<Action>) -> Option<ErrorCode> {
    actions.into_iter().find_map(|action| match action {
        Action::RespondToVoterChange(_, result) => {
            Some(result.map_or_else(|error| error.code, |()| ErrorCode::None))
        }
        _ => None,
    })
}

fn voter(node: i32) -> Voter {
    Voter {
        node: NodeId(node),
        directory: key(node).directory,
        endpoints: settings(node as usize, 0).endpoints,
    }
}

fn add(node: i32) -> VoterChange {
    VoterChange::Add { voter: voter(node), ack_when_committed: true }
}

#[test]
fn new_epoch_starts_only_after_a_majority_grants_the_pre_vote() {
    let (mut node, requests) = Node::timed_out(true);
    assert!(
        requests.iter().all(
            |action| matches!(action, Action::SendRequest(_, _, Request::Vote(vote)) if vote.is_pre_vote)
        )
    );
    let election = ElectionState { epoch: EPOCH, leader: None, voted: Some(key(0)) };
    assert_eq!(node.grant(&requests)[0], Action::Persist(election));
}

#[test]
fn leader_without_fetches_resigns_before_handling_a_late_fetch() {
    let mut node = Node::elected(true);
    node.fetch(2);
    node.now = node.now.plus_ms(60_000);
    let actions = node.fetch(1);
    assert_eq!(node.member.leading_epoch(), None);
    let Action::SendRequest(_, _, Request::EndEpoch(end)) = &actions[0] else { panic!("{actions:?}") };
    assert_eq!(end.successors, [key(2), key(1)]);
}

#[test]
fn begin_epoch_is_resent_to_a_voter_that_does_not_fetch() {
    let mut node = Node::elected(true);
    node.after(900);
    node.fetch(1);
    let actions = node.after(100);
    let [Action::SendRequest(_, _, Request::BeginEpoch(begin))] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!(begin.voter, Some(key(2)));
}

#[test]
fn fetch_is_delayed_only_while_there_is_nothing_to_send() {
    let mut node = Node::elected(true);
    assert!(matches!(node.fetch(1)[..], [Action::RespondWithRecords(..)]), "the high watermark has advanced");
    assert_eq!(node.fetch(1), []);
    assert!(matches!(node.after(500)[..], [Action::RespondWithRecords(..)]));
}

#[test]
fn voter_is_added_once_caught_up_and_counts_from_the_append() {
    let mut node = Node::elected(true);
    node.fetch(3);
    node.log.voters.end = Some(Offset(0));
    assert_eq!(node.change(add(3)), Some(ErrorCode::RequestTimedOut), "no record of this epoch is committed");
    node.fetch(1);
    assert_eq!(node.change(add(1)), Some(ErrorCode::DuplicateVoter));
    assert_eq!(node.change(add(4)), Some(ErrorCode::RequestTimedOut), "node 4 has never fetched");
    assert_eq!(node.change(add(3)), None);
    assert_eq!(
        node.change(VoterChange::Remove(key(2))),
        Some(ErrorCode::RequestTimedOut),
        "only one change at a time"
    );
    assert_eq!(outcome(node.fetch(1)), None, "two of four are not a majority");
    assert_eq!(outcome(node.fetch(3)), Some(ErrorCode::None));
}

#[test]
fn removed_leader_does_not_count_and_resigns_on_commit() {
    let mut node = Node::elected(true);
    node.fetch(1);
    let other_disk = ReplicaKey { node: NodeId(1), ..key(7) };
    assert_eq!(node.change(VoterChange::Remove(other_disk)), Some(ErrorCode::VoterNotFound));
    assert_eq!(node.change(VoterChange::Remove(key(0))), None);
    assert_eq!((outcome(node.fetch(1)), node.member.leading_epoch()), (None, Some(EPOCH)));
    assert_eq!((outcome(node.fetch(2)), node.member.leading_epoch()), (Some(ErrorCode::None), None));
}

#[test]
fn voter_update_is_written_only_if_it_changes_something() {
    let mut node = Node::elected(true);
    node.fetch(1);
    let end = node.log.end;
    assert_eq!(node.change(VoterChange::Update(voter(1), EPOCH)), Some(ErrorCode::None));
    assert_eq!(node.log.end, end);
    let moved = Voter { endpoints: voter(8).endpoints, ..voter(1) };
    assert_eq!(node.change(VoterChange::Update(moved.clone(), EPOCH)), Some(ErrorCode::None));
    assert_eq!(node.log.voters.all[1], moved);
}

#[test]
fn static_quorum_becomes_dynamic_once_all_voters_report_their_directories() {
    let upgrade = || VoterChange::Upgrade { validate_only: false };
    let mut node = Node::elected(false);
    node.fetch(1);
    assert_eq!(node.change(add(3)), Some(ErrorCode::UnsupportedVersion));
    node.change(VoterChange::Update(voter(1), EPOCH));
    assert_eq!(node.change(upgrade()), Some(ErrorCode::InvalidUpdateVersion));
    node.change(VoterChange::Update(voter(2), EPOCH));
    let records =
        vec![ControlRecord::KraftVersion(1), ControlRecord::KraftVoters((0..3).map(voter).collect())];
    assert_eq!(node.handle(Event::ChangeVoters(CallerId(2), upgrade())), [Action::Write(EPOCH, records)]);
    assert_eq!(outcome(node.fetch(1)), Some(ErrorCode::None));
}
