//! Follows the metadata log without voting. The observer decides what to fetch from which node, and how each
//! response changes the local log.
//!
//! One request is in flight at a time. [`Observer::next`] returns it, and the caller passes the response, or
//! the lack of one, to [`Observer::handle_response`]. The caller must apply the resulting change to the log
//! before the next request.
//!
//! This module does not deal with connections, files or the meaning of records.
//!
//! **Invariants:**
//! - Committed records are never truncated, whatever a peer sends, and [`Observer::committed`] never
//!   decreases.
//! - A response that no controller of this cluster would send is an [`InvalidResponse`], and all of it is
//!   ignored.

mod records;
mod responses;

use bytes::Bytes;
use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, ReplicaState,
};
use klamm_protocol::messages::fetch_snapshot::{
    FetchSnapshotRequest, FetchSnapshotResponse, RequestPartitionSnapshot, RequestSnapshotId,
    RequestTopicSnapshot,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::topics::METADATA_TOPIC;
use klamm_replication::copying::InvalidBatch;

use crate::log_summary::LogSummary;

/// How long the leader may delay a fetch when it has nothing to send.
const FETCH_WAIT_MS: i32 = 500;
/// The backoff after an unusable response. The value matches Kafka's `reconnect.backoff.max.ms`.
const ERROR_BACKOFF_MS: u64 = 1_000;

/// The address of a controller.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    /// A host name or IP address.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// An observer's identity, and the controllers that it contacts.
#[derive(Clone, Debug)]
pub struct ObserverSettings {
    /// The cluster ID from `meta.properties`.
    pub cluster_id: String,
    /// This node's ID.
    pub node: NodeId,
    /// The ID of this node's metadata log directory.
    pub directory: DirectoryId,
    /// `controller.quorum.bootstrap.servers`, or the addresses in `controller.quorum.voters`, excluding this
    /// node's own.
    pub bootstrap_servers: Vec<Address>,
    /// `controller.quorum.fetch.timeout.ms`.
    pub fetch_timeout_ms: u64,
    /// `controller.quorum.retry.backoff.ms`.
    pub retry_backoff_ms: u64,
    /// `controller.quorum.fetch.max.bytes`.
    pub fetch_bytes_max: i32,
    /// `controller.quorum.fetch.snapshot.max.bytes`.
    pub fetch_snapshot_bytes_max: i32,
}

/// What the caller must do next.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Send the request, and pass the response to [`Observer::handle_response`].
    SendRequest(Address, FollowerRequest),
    /// Wait until this time.
    Wait(MonoMs),
}

/// A request from a follower or observer to a controller.
#[derive(Clone, Debug, PartialEq)]
pub enum FollowerRequest {
    /// Fetches records.
    Fetch(FetchRequest),
    /// Fetches a chunk of a snapshot.
    FetchSnapshot(FetchSnapshotRequest),
}

/// The response to a [`FollowerRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum FollowerResponse {
    /// The response to [`FollowerRequest::Fetch`].
    Fetch(FetchResponse),
    /// The response to [`FollowerRequest::FetchSnapshot`].
    FetchSnapshot(FetchSnapshotResponse),
}

/// The change to the local log that a response requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogChange {
    /// No change.
    None,
    /// Append these batches.
    Append(Bytes),
    /// Truncate the log to this offset.
    Truncate(Offset),
    /// Store a chunk of a snapshot. After the last chunk, reset the log to the snapshot's end offset, unless
    /// the bytes turn out not to be a valid snapshot.
    Snapshot {
        /// The snapshot that the chunk belongs to.
        id: CheckpointId,
        /// The chunk's position in the snapshot file. Position 0 starts a new file and discards any partial
        /// download.
        position: u64,
        /// The contents of the chunk.
        bytes: Bytes,
        /// Whether this is the last chunk.
        is_last: bool,
    },
}

/// A response that no controller of this cluster would send. The messages refer to the peer as "it".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResponse {
    /// The peer belongs to another cluster.
    #[error(
        "it belongs to another cluster (this node's cluster.id is {0}); configure the controllers of \
         this node's cluster, or use a directory that was formatted for the other cluster"
    )]
    OtherCluster(String),
    /// A different node responded at a voter's address.
    #[error(
        "it is not the voter that controller.quorum.voters lists at that address; set \
         controller.quorum.voters to the same value on all controllers"
    )]
    OtherVoter,
    /// The peer rejected the request.
    #[error("it responded with {}", .0.name())]
    Rejected(ErrorCode),
    /// The response does not match the request.
    #[error("its response does not match the request")]
    Mismatched,
    /// Two nodes claim to lead the same epoch.
    #[error("it reports node {named} as the leader of epoch {epoch}, but node {known} leads that epoch")]
    SecondLeader {
        /// The epoch.
        epoch: LeaderEpoch,
        /// The leader that this node knows.
        known: NodeId,
        /// The leader that the peer reported.
        named: NodeId,
    },
    /// The peer reports this node as the leader, although it is not.
    #[error(
        "it reports this node ({0}) as the leader, so a controller already uses this node.id; choose \
         another node.id"
    )]
    DuplicateNodeId(NodeId),
    /// The response would remove committed records.
    #[error(
        "it requires truncating the log to offset {to}, but all records below offset {committed} are \
         committed"
    )]
    TruncatesCommitted {
        /// The offset that the log would be truncated to.
        to: Offset,
        /// The offset below which all records are committed.
        committed: Offset,
    },
    /// The records do not continue the local log.
    #[error("its records cannot be appended at offset {end}: {reason}")]
    Records {
        /// The local log end offset.
        end: Offset,
        /// Why the records were rejected.
        reason: InvalidBatch,
    },
}

/// The progress of a snapshot download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Download {
    id: CheckpointId,
    position: i64,
}

/// The epoch and leader, as reported by another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderHint {
    /// The latest epoch that the node knows.
    pub epoch: LeaderEpoch,
    /// The leader of that epoch, or -1 if there is none.
    pub leader: NodeId,
    /// The leader's address.
    pub address: Option<Address>,
}

/// The known leader of an epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Leader {
    node: NodeId,
    /// `None` if the node that reported the leader gave no address.
    address: Option<Address>,
    /// Whether the leader has responded to a fetch and has not been lost since.
    is_live: bool,
}

/// The state machine that follows the quorum's leader.
#[derive(Clone, Debug)]
pub struct Observer {
    settings: ObserverSettings,
    epoch: LeaderEpoch,
    leader: Option<Leader>,
    /// The highest high watermark that any leader has reported.
    watermark: Offset,
    /// Whether any leader has reported a high watermark since this observer started.
    knows_watermark: bool,
    committed: Offset,
    download: Option<Download>,
    /// When the leader last responded.
    last_leader_contact: MonoMs,
    retry_at: MonoMs,
    /// Selects the next bootstrap server.
    next_server: usize,
    /// The epoch in which the in-flight request was sent.
    request_epoch: LeaderEpoch,
}

impl Observer {
    /// Creates an observer that has seen `epoch` and knows that all records below `committed` are committed.
    /// `first_server` can be any number, and selects the bootstrap server to try first.
    #[must_use]
    pub fn new(
        settings: ObserverSettings,
        epoch: LeaderEpoch,
        committed: Offset,
        first_server: usize,
    ) -> Self {
        Self {
            settings,
            epoch,
            leader: None,
            watermark: committed,
            knows_watermark: false,
            committed,
            download: None,
            last_leader_contact: MonoMs(0),
            retry_at: MonoMs(0),
            next_server: first_server,
            request_epoch: epoch,
        }
    }

    /// The offset below which all records are committed and present in the local log.
    #[must_use]
    pub fn committed(&self) -> Offset {
        self.committed
    }

    /// The latest epoch and its leader.
    #[must_use]
    pub fn leader(&self) -> (LeaderEpoch, Option<NodeId>) {
        (self.epoch, self.leader.as_ref().map(|leader| leader.node))
    }

    /// The leader's address, if any node has reported it.
    #[must_use]
    pub fn leader_address(&self) -> Option<&Address> {
        self.leader.as_ref()?.address.as_ref()
    }

    /// The number of records that the quorum has committed and the local log does not have yet.
    #[must_use]
    pub fn lag(&self) -> i64 {
        self.watermark.0 - self.committed.0
    }

    /// Whether a leader has reported a high watermark and the local log has reached it.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.knows_watermark && self.lag() == 0
    }

    /// When the leader last responded, or was first reported by another node.
    pub(crate) fn last_leader_contact(&self) -> MonoMs {
        self.last_leader_contact
    }

    /// Whether the leader of this epoch has responded, and has not resigned or become unreachable since.
    #[must_use]
    pub fn has_live_leader(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.is_live)
    }

    /// Records that the leader has resigned or does not respond.
    pub(crate) fn mark_leader_lost(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.is_live = false;
        }
    }

    /// Starts a new epoch on this node's initiative. The epoch has no leader yet.
    pub(crate) fn begin_epoch(&mut self) {
        self.epoch = LeaderEpoch(self.epoch.0.saturating_add(1));
        self.leader = None;
        self.download = None;
    }

    /// Makes `epoch` the one that [`Self::begin_epoch`] starts next, unless it has been reached.
    pub(crate) fn skip_to(&mut self, epoch: LeaderEpoch) {
        self.epoch = self.epoch.max(LeaderEpoch(epoch.0 - 1));
    }

    /// Records that all records below `watermark` are committed. Used while this node is the leader.
    pub(crate) fn commit(&mut self, watermark: Offset) {
        self.watermark = self.watermark.max(watermark);
        self.knows_watermark = true;
        self.committed = self.committed.max(watermark);
    }

    /// Returns what to do next, given the current state of the log.
    pub fn next(&mut self, now: MonoMs, log: &LogSummary) -> Step {
        if now < self.retry_at {
            return Step::Wait(self.retry_at);
        }
        let Some(address) = self.choose_target(now, log) else {
            return Step::Wait(now.plus_ms(ERROR_BACKOFF_MS));
        };

        self.request_epoch = self.epoch;
        let request = match self.download {
            Some(download) => FollowerRequest::FetchSnapshot(self.fetch_snapshot_request(download)),
            None => FollowerRequest::Fetch(self.fetch_request(log)),
        };
        Step::SendRequest(address, request)
    }

    /// Handles the result of the in-flight request: its response, or `None` if the connection failed or timed
    /// out.
    ///
    /// # Errors
    /// Returns [`InvalidResponse`] for a response that no controller would send. The observer then backs off
    /// before its next request.
    pub fn handle_response(
        &mut self,
        now: MonoMs,
        log: &LogSummary,
        result: Option<FollowerResponse>,
    ) -> Result<LogChange, InvalidResponse> {
        let change = match result {
            None => {
                self.back_off(now, self.settings.retry_backoff_ms);
                Ok(LogChange::None)
            }
            Some(FollowerResponse::Fetch(response)) if self.download.is_none() => {
                self.handle_fetch_response(now, log, response)
            }
            Some(FollowerResponse::FetchSnapshot(response)) if self.download.is_some() => {
                self.handle_snapshot_response(now, response)
            }
            Some(_) => Err(InvalidResponse::Mismatched),
        };

        // Do this even on a node that is not a voter according to its own log. It may have been added as one,
        // and may then receive a pre-vote request.
        if now.since_ms(self.last_leader_contact) > self.settings.fetch_timeout_ms {
            self.mark_leader_lost();
        }
        if change.is_err() {
            self.back_off(now, ERROR_BACKOFF_MS);
        }
        change
    }

    /// Must be called after each change to the log, with the new log end offset.
    pub fn log_changed(&mut self, end: Offset) {
        self.committed = self.committed.max(self.watermark.min(end));
    }

    /// Reports that a [`LogChange`] could not be applied. Another node may be able to send valid data.
    pub fn log_change_failed(&mut self, now: MonoMs) {
        self.download = None;
        self.back_off(now, ERROR_BACKOFF_MS);
    }

    /// Checks this state against itself and the log. The simulations call this after every step.
    ///
    /// # Panics
    /// Panics if an invariant is broken.
    pub fn assert_invariants(&self, log: &LogSummary) {
        assert!(self.committed <= log.end, "the log ends at {} and lacks committed records", log.end);
        assert!(self.committed <= self.watermark, "no leader has committed this much: {self:?}");
        assert!(log.last_epoch() <= self.epoch, "the log has records of an unknown epoch: {self:?}");
        assert!(self.request_epoch <= self.epoch, "the epoch fell after the last request: {self:?}");

        let (_, leader) = self.leader();
        assert_ne!(leader, Some(self.settings.node), "this node follows itself");
    }

    /// Chooses where to send the next request. That is the leader for as long as it responds. Otherwise the
    /// bootstrap servers and the leader are tried in turn, until one reports a leader. Returns `None` if
    /// there is no other node.
    fn choose_target(&self, now: MonoMs, log: &LogSummary) -> Option<Address> {
        let leader = self.leader.as_ref().and_then(|leader| leader.address.as_ref());
        let is_silent = now.since_ms(self.last_leader_contact) > self.settings.fetch_timeout_ms;
        if !is_silent && let Some(leader) = leader {
            return Some(leader.clone());
        }

        // The voters may have replaced all bootstrap servers. Their addresses are used only once a leader has confirmed
        // the log, because a restored backup has those of the original cluster. A voter contacts them in its elections.
        let mut servers = self.settings.bootstrap_servers.clone();
        let voters = &log.voters.all;
        if self.is_caught_up() && voters.iter().all(|voter| voter.node != self.settings.node) {
            for (_, host, port) in voters.iter().flat_map(|voter| &voter.endpoints) {
                let address = Address { host: host.clone(), port: *port };
                if !servers.contains(&address) {
                    servers.push(address);
                }
            }
        }

        let index = self.next_server % (servers.len() + usize::from(leader.is_some())).max(1);
        servers.get(index).or(leader).cloned()
    }

    /// Backs off after a failed request, and moves on to the next bootstrap server.
    fn back_off(&mut self, now: MonoMs, backoff_ms: u64) {
        self.next_server = self.next_server.wrapping_add(1);
        self.retry_at = now.plus_ms(backoff_ms);
    }

    fn fetch_request(&self, log: &LogSummary) -> FetchRequest {
        let partition = FetchPartition {
            partition: 0,
            current_leader_epoch: self.epoch.0,
            fetch_offset: log.end.0,
            last_fetched_epoch: log.last_epoch().0,
            log_start_offset: -1,
            partition_max_bytes: 0,
            replica_directory_id: self.settings.directory.0,
            high_watermark: self.committed.0,
        };
        let topic = FetchTopic {
            topic: METADATA_TOPIC.into(),
            topic_id: METADATA_TOPIC_ID.0,
            partitions: vec![partition],
        };
        FetchRequest {
            cluster_id: Some(self.settings.cluster_id.clone().into()),
            replica_state: ReplicaState { replica_id: self.settings.node.0, replica_epoch: -1 },
            max_wait_ms: FETCH_WAIT_MS,
            min_bytes: 0,
            max_bytes: self.settings.fetch_bytes_max,
            topics: vec![topic],
            ..Default::default()
        }
    }

    fn fetch_snapshot_request(&self, download: Download) -> FetchSnapshotRequest {
        let Download { id, position } = download;
        let partition = RequestPartitionSnapshot {
            partition: 0,
            current_leader_epoch: self.epoch.0,
            snapshot_id: RequestSnapshotId { end_offset: id.end_offset.0, epoch: id.epoch.0 },
            position,
            replica_directory_id: self.settings.directory.0,
        };
        FetchSnapshotRequest {
            cluster_id: Some(self.settings.cluster_id.clone().into()),
            replica_id: self.settings.node.0,
            max_bytes: self.settings.fetch_snapshot_bytes_max,
            topics: vec![RequestTopicSnapshot { name: METADATA_TOPIC.into(), partitions: vec![partition] }],
        }
    }
}
