//! The inputs and outputs of a controller's state machine: settings, events and actions.

use klamm_cluster::controller::{ApiError, RecoveryWait};
use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::FetchResponse;
use klamm_protocol::messages::fetch_snapshot::FetchSnapshotResponse;

use super::messages::{BeginEpoch, EndEpoch, Reply, Vote};
use super::replica_key::ReplicaKey;
use crate::observer::{
    Address, FollowerRequest, FollowerResponse, InvalidResponse, LogChange, ObserverSettings,
};

/// A controller's identity and timeouts.
#[derive(Clone, Debug)]
pub struct MemberSettings {
    /// The settings for following the leader.
    pub observer: ObserverSettings,
    /// The name, host and port of each of this node's controller listeners. Other controllers use the first
    /// one.
    pub endpoints: Vec<(String, String, u16)>,
    /// `controller.quorum.election.timeout.ms`.
    pub election_timeout_ms: u64,
    /// `controller.quorum.election.backoff.max.ms`.
    pub election_backoff_ms_max: u64,
    /// For how long after its start this node wants the consent of more than a majority, unless it finds a leader. The longer
    /// wait applies after a crash.
    pub recovery_wait: RecoveryWait,
    /// Whether the previous process may have crashed. That consent then includes the voters that are down.
    pub has_crashed: bool,
    /// The nodes that have shut down cleanly according to this node's log, and have not started since.
    pub stopped_nodes: Vec<NodeId>,
}

/// The election state that must survive a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectionState {
    /// The latest epoch.
    pub epoch: LeaderEpoch,
    /// The node that leads or led that epoch.
    pub leader: Option<NodeId>,
    /// The candidate that this node voted for in that epoch.
    pub voted: Option<ReplicaKey>,
}

/// The state that a controller starts with.
#[derive(Clone, Copy, Debug)]
pub struct InitialState {
    /// The election state that was last persisted.
    pub election: ElectionState,
    /// The offset below which all records are committed.
    pub committed: Offset,
    /// `false` for a disk that started empty, until [`Action::Joined`]. Such a disk may replace a lost one
    /// that held votes and records.
    pub has_joined: bool,
}

/// An input to the state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Time has passed, or the log has changed.
    Woken,
    /// Another node sent a request.
    RequestReceived(CallerId, Request),
    /// A request from this node received a response or failed.
    RequestCompleted(RequestId, Result<Response, RequestFailure>),
    /// A caller requests a change to the voter set.
    ChangeVoters(CallerId, VoterChange),
    /// This node is unable to lead and must resign.
    Resign,
    /// The node is stopping. It resigns and does not stand for election again.
    Stop,
}

/// A change to the voter set (KIP-853).
#[derive(Clone, Debug, PartialEq)]
pub enum VoterChange {
    /// Adds a voter.
    Add {
        /// The voter to add.
        voter: Voter,
        /// Whether the response waits until the change is committed.
        ack_when_committed: bool,
    },
    /// Removes a voter.
    Remove(ReplicaKey),
    /// A voter reports its directory ID and endpoints to the leader of the given epoch.
    Update(Voter, LeaderEpoch),
    /// Makes a static quorum dynamic by writing its voters to the log (`kraft.version` 1).
    Upgrade {
        /// Whether to only check the upgrade without performing it.
        validate_only: bool,
    },
}

/// Why a request received no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFailure {
    /// The connection failed or the request timed out.
    NoResponse,
    /// The connection was refused, which means that the process is gone.
    ConnectionRefused,
    /// The request was a pre-vote, which the node does not support. That is the case in Kafka 3.9.
    NoPreVote,
}

/// Identifies a caller that is waiting for a response from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallerId(pub u64);

/// Identifies a request that this node sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request between the nodes of a quorum.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Requests a vote.
    Vote(Vote),
    /// Announces a new leader to follow.
    BeginEpoch(BeginEpoch),
    /// Announces the leader's resignation, so that another node is elected.
    EndEpoch(EndEpoch),
    /// Fetches records or a snapshot.
    Follow(FollowerRequest),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The response to any request other than [`Request::Follow`].
    Reply(Reply),
    /// The response to [`Request::Follow`].
    Follow(FollowerResponse),
}

/// An action that the caller must perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Store the election state durably.
    Persist(ElectionState),
    /// Record durably that this disk has joined the quorum, meaning that it has everything that a lost disk
    /// may have held.
    Joined,
    /// Change the log durably.
    ChangeLog(LogChange),
    /// This node has become leader of the epoch. Write these records in one batch, before anything else that
    /// it writes as leader.
    Lead(LeaderEpoch, Vec<ControlRecord>),
    /// Write these records in one batch, in the epoch that this node leads.
    Write(LeaderEpoch, Vec<ControlRecord>),
    /// Respond to a request to change the voter set.
    RespondToVoterChange(CallerId, Result<(), ApiError>),
    /// Send a request to another node.
    SendRequest(RequestId, Address, Request),
    /// Respond to another node.
    Respond(CallerId, Response),
    /// Respond with the records from the given offset on, up to the given number of bytes but with at least
    /// one batch.
    RespondWithRecords(CallerId, FetchResponse, Offset, i32),
    /// Respond with the snapshot chunk that the response identifies, up to the given number of bytes.
    RespondWithSnapshot(CallerId, FetchSnapshotResponse, i32),
    /// Report the node that responded to this request with something that no controller of this cluster would
    /// send.
    ReportInvalidResponse(RequestId, InvalidResponse),
}
