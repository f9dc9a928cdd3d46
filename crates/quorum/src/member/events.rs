//! What happens to a controller, and what it has others do.

use klamm_cluster::controller::ApiError;
use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::FetchResponse;
use klamm_protocol::messages::fetch_snapshot::FetchSnapshotResponse;

use super::messages::{BeginEpoch, EndEpoch, Reply, Vote};
use crate::observer::{Address, Answer, Change, ObserverSettings, Question, Unfit};

/// A controller, and how patient it is.
#[derive(Clone, Debug)]
pub struct MemberSettings {
    /// How it follows.
    pub observer: ObserverSettings,
    /// Where controllers reach this node: name, host and port of its controller listeners, the one they use first.
    pub endpoints: Vec<(String, String, u16)>,
    /// `controller.quorum.election.timeout.ms`.
    pub election_timeout_ms: u64,
    /// `controller.quorum.election.backoff.max.ms`.
    pub election_backoff_ms_max: u64,
}

/// A node and the directory of its metadata log: who votes. The same node with an empty disk is another voter (Q26).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaKey {
    /// The node.
    pub node: NodeId,
    /// The directory; unassigned for a voter of a static quorum, whose id alone counts.
    pub directory: DirectoryId,
}

impl ReplicaKey {
    /// True if `voter` is meant.
    #[must_use]
    pub fn is(&self, voter: &Voter) -> bool {
        self.is_meant(voter.node, voter.directory)
    }

    pub(super) fn is_meant(&self, node: NodeId, directory: DirectoryId) -> bool {
        self.node == node && (directory == DirectoryId::UNASSIGNED || self.directory == directory)
    }
}

/// What must survive a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Election {
    /// The latest epoch.
    pub epoch: LeaderEpoch,
    /// Who leads it, or has.
    pub leader: Option<NodeId>,
    /// For whom this node voted in it.
    pub voted: Option<ReplicaKey>,
}

/// With what a controller starts.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// As it was last persisted.
    pub election: Election,
    /// Everything below it is committed.
    pub committed: Offset,
    /// False for a disk that was empty, until [`Action::Joined`]: another may have been lost, with votes and records on it.
    pub has_joined: bool,
}

/// What happened.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Time went by, or the log changed.
    Woken,
    /// Another node asks.
    Asked(AskerId, Request),
    /// What came of a question.
    Answered(QuestionId, Result<Response, Lost>),
    /// Somebody wants other voters.
    ChangeVoters(AskerId, VoterChange),
    /// This node cannot lead.
    Resign,
    /// The node stops: it leads nothing from here on, and stands for no election.
    Stop,
}

/// A change of who votes (KIP-853).
#[derive(Clone, Debug, PartialEq)]
pub enum VoterChange {
    /// One more.
    Add {
        /// Who.
        voter: Voter,
        /// The answer waits until the change is committed.
        waits: bool,
    },
    /// One fewer.
    Remove(ReplicaKey),
    /// A voter tells the leader of an epoch its directory, and where it listens.
    Update(Voter, LeaderEpoch),
    /// The voters of a static quorum stand in its log from here on (`kraft.version` 1).
    Upgrade {
        /// Only say what would happen.
        validate_only: bool,
    },
}

/// Why a question has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lost {
    /// The connection failed, or it took too long.
    Silent,
    /// Nobody listens there: the process is gone.
    Refused,
}

/// Who waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AskerId(pub u64);

/// A question of this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QuestionId(pub u64);

/// What nodes of a quorum ask each other.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// For a vote.
    Vote(Vote),
    /// To follow.
    BeginEpoch(BeginEpoch),
    /// To elect somebody else.
    EndEpoch(EndEpoch),
    /// For records or a snapshot.
    Follow(Question),
}

/// What they answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// To all but [`Request::Follow`].
    Reply(Reply),
    /// To [`Request::Follow`].
    Follow(Answer),
}

/// What to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Write this durably.
    Persist(Election),
    /// Write durably that this disk has joined the quorum: it has all that a lost one may have had.
    Joined,
    /// Change the log, durably.
    Change(Change),
    /// This node leads the epoch: write these records in it, in one batch, and then what it decides.
    Lead(LeaderEpoch, Vec<ControlRecord>),
    /// Write these records in the epoch that this node leads, in one batch.
    Write(LeaderEpoch, Vec<ControlRecord>),
    /// Tell what came of a change of the voters.
    AnswerChange(AskerId, Result<(), ApiError>),
    /// Ask another node.
    Ask(QuestionId, Address, Request),
    /// Answer another node.
    Answer(AskerId, Response),
    /// Answer with the records from an offset on, as many as fit in some bytes and one batch at least.
    AnswerRecords(AskerId, FetchResponse, Offset, i32),
    /// Answer with the part of a snapshot that this response names, in some bytes at most.
    AnswerSnapshot(AskerId, FetchSnapshotResponse, i32),
    /// An answer that no controller would send: tell whose.
    Tell(QuestionId, Unfit),
}
