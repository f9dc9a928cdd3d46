//! The messages that controllers exchange, and their conversion to and from Kafka's wire types.

use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::messages::begin_quorum_epoch::{
    self as begin, BeginQuorumEpochRequest, BeginQuorumEpochResponse,
};
use klamm_protocol::messages::end_quorum_epoch::{
    self as end, EndQuorumEpochRequest, EndQuorumEpochResponse,
};
use klamm_protocol::messages::fetch::{
    self, EpochEndOffset, FetchPartition, FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData,
};
use klamm_protocol::messages::fetch_snapshot::{
    self as snapshot, FetchSnapshotRequest, FetchSnapshotResponse, RequestPartitionSnapshot,
    ResponsePartitionSnapshot, ResponseTopicSnapshot,
};
use klamm_protocol::messages::vote::{self, VoteRequest, VoteResponse};
use klamm_protocol::topics::METADATA_TOPIC;

use super::ReplicaKey;
use crate::log_summary::Continuation;
use crate::observer::{Address, LeaderHint};

/// A request for a vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The candidate that wants the vote.
    pub candidate: ReplicaKey,
    /// The voter that the request is addressed to. `None` if the sender cannot specify one (version 0).
    pub voter: Option<ReplicaKey>,
    /// The candidate's epoch.
    pub epoch: LeaderEpoch,
    /// The epoch of the candidate's last record.
    pub last_epoch: LeaderEpoch,
    /// The candidate's log end offset.
    pub end: Offset,
    /// Whether this is a pre-vote (KIP-996).
    pub is_pre_vote: bool,
}

/// A leader's announcement of its epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BeginEpoch {
    /// The voter that the request is addressed to. `None` if the sender cannot specify one (version 0).
    pub voter: Option<ReplicaKey>,
    /// The new leader.
    pub leader: NodeId,
    /// The leader's epoch.
    pub epoch: LeaderEpoch,
    /// The name, host and port of each of the leader's listeners.
    pub endpoints: Vec<(String, String, u16)>,
}

/// A leader's announcement that it has resigned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndEpoch {
    /// The leader that resigned.
    pub leader: NodeId,
    /// The epoch that it led.
    pub epoch: LeaderEpoch,
    /// The preferred successors, best first.
    pub successors: Vec<ReplicaKey>,
    /// The name, host and port of each of the leader's listeners. Kafka needs them if the leader is no longer a voter.
    pub endpoints: Vec<(String, String, u16)>,
}

/// The response to a [`Vote`], [`BeginEpoch`] or [`EndEpoch`] request.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// Why the request was rejected, or `ErrorCode::None`.
    pub error: ErrorCode,
    /// Whether the vote was granted.
    pub is_granted: bool,
    /// Whether the voter has not caught up with a leader since its start. Kafka and releases up to 0.3.0 do not say.
    pub is_unconfirmed: bool,
    /// The leader, as far as the responding node knows.
    pub leader: LeaderHint,
}

/// The outcome of a fetch, from which the leader builds its response.
#[derive(Clone, Copy)]
pub(super) struct FetchOutcome {
    pub(super) error: ErrorCode,
    pub(super) watermark: Option<Offset>,
    /// The snapshot or diverging epoch to send instead of records.
    pub(super) continuation: Option<Continuation>,
}

/// Rejects a request that is for another cluster. A request without a cluster ID is accepted.
fn check_cluster(requested: Option<&str>, cluster_id: &str) -> Result<(), ErrorCode> {
    match requested {
        Some(requested) if requested != cluster_id => Err(ErrorCode::InconsistentClusterId),
        _ => Ok(()),
    }
}

fn key(node: i32, directory: Uuid) -> ReplicaKey {
    ReplicaKey { node: NodeId(node), directory: DirectoryId(directory) }
}

/// Extracts the metadata partition from a request, which must contain no other partition.
macro_rules! partition {
    ($request:expr, $cluster_id:expr) => {{
        check_cluster($request.cluster_id.as_deref(), $cluster_id)?;
        match &$request.topics[..] {
            [topic] if &*topic.topic_name == METADATA_TOPIC => match &topic.partitions[..] {
                [partition] if partition.partition_index == 0 => partition,
                _ => return Err(ErrorCode::InvalidRequest),
            },
            _ => return Err(ErrorCode::InvalidRequest),
        }
    }};
}

/// Implements the conversions between [`Reply`] and the response type of one election API.
macro_rules! replies {
    ($module:ident, $response:ident $(, $granted:ident, $unconfirmed:ident)?) => {
        impl From<&$response> for Reply {
            fn from(response: &$response) -> Self {
                let partition = response.topics.first().and_then(|topic| topic.partitions.first());
                let (code, node, epoch) = partition.map_or((response.error_code, -1, -1), |partition| {
                    (partition.error_code, partition.leader_id, partition.leader_epoch)
                });
                let address = response.node_endpoints.iter().find(|endpoint| endpoint.node_id == node);
                let address = address.map(|endpoint| Address { host: endpoint.host.to_string(), port: endpoint.port });
                let code = if response.error_code == 0 { code } else { response.error_code };
                Self {
                    error: ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError),
                    is_granted: false $(|| partition.is_some_and(|partition| partition.$granted))?,
                    is_unconfirmed: false $(|| partition.is_some_and(|partition| partition.$unconfirmed))?,
                    leader: LeaderHint { epoch: LeaderEpoch(epoch), leader: NodeId(node), address },
                }
            }
        }

        impl From<Reply> for $response {
            fn from(Reply { error, is_granted: _is_granted, is_unconfirmed: _is_unconfirmed, leader }: Reply) -> Self {
                let partition = $module::ResponsePartitionData {
                    partition_index: 0,
                    error_code: error.code(),
                    leader_id: leader.leader.0,
                    leader_epoch: leader.epoch.0,
                    $($granted: _is_granted, $unconfirmed: _is_unconfirmed,)?
                };
                let topic = $module::ResponseTopicData {
                    topic_name: METADATA_TOPIC.into(),
                    partitions: vec![partition],
                };
                let endpoint = |Address { host, port }| $module::NodeEndpoint {
                    node_id: leader.leader.0,
                    host: host.into(),
                    port,
                };
                Self {
                    error_code: 0,
                    topics: vec![topic],
                    node_endpoints: leader.address.map(endpoint).into_iter().collect(),
                }
            }
        }
    };
}

replies!(vote, VoteResponse, vote_granted, is_unconfirmed);
replies!(begin, BeginQuorumEpochResponse);
replies!(end, EndQuorumEpochResponse);

impl Vote {
    /// Decodes `request` on a node of the cluster `cluster_id`.
    ///
    /// # Errors
    /// Fails if the request is for another cluster, or is not for the metadata partition alone.
    pub fn read(request: &VoteRequest, cluster_id: &str) -> Result<Self, ErrorCode> {
        let partition = partition!(request, cluster_id);
        Ok(Self {
            candidate: key(partition.replica_id, partition.replica_directory_id),
            voter: (request.voter_id >= 0).then(|| key(request.voter_id, partition.voter_directory_id)),
            epoch: LeaderEpoch(partition.replica_epoch),
            last_epoch: LeaderEpoch(partition.last_offset_epoch),
            end: Offset(partition.last_offset),
            is_pre_vote: partition.pre_vote,
        })
    }

    /// Builds the wire request.
    #[must_use]
    pub fn to_request(&self, cluster_id: &str) -> VoteRequest {
        let partition = vote::RequestPartitionData {
            partition_index: 0,
            replica_epoch: self.epoch.0,
            replica_id: self.candidate.node.0,
            replica_directory_id: self.candidate.directory.0,
            voter_directory_id: self.voter.map_or(Uuid::ZERO, |voter| voter.directory.0),
            last_offset_epoch: self.last_epoch.0,
            last_offset: self.end.0,
            pre_vote: self.is_pre_vote,
        };
        VoteRequest {
            cluster_id: Some(cluster_id.to_owned().into()),
            voter_id: self.voter.map_or(-1, |voter| voter.node.0),
            topics: vec![vote::RequestTopicData {
                topic_name: METADATA_TOPIC.into(),
                partitions: vec![partition],
            }],
        }
    }
}

impl BeginEpoch {
    /// Decodes `request` on a node of the cluster `cluster_id`.
    ///
    /// # Errors
    /// Fails if the request is for another cluster, or is not for the metadata partition alone.
    pub fn read(request: &BeginQuorumEpochRequest, cluster_id: &str) -> Result<Self, ErrorCode> {
        let partition = partition!(request, cluster_id);
        let endpoint = |endpoint: &begin::LeaderEndpoint| {
            (endpoint.name.to_string(), endpoint.host.to_string(), endpoint.port)
        };
        Ok(Self {
            voter: (request.voter_id >= 0).then(|| key(request.voter_id, partition.voter_directory_id)),
            leader: NodeId(partition.leader_id),
            epoch: LeaderEpoch(partition.leader_epoch),
            endpoints: request.leader_endpoints.iter().map(endpoint).collect(),
        })
    }

    /// Builds the wire request.
    #[must_use]
    pub fn to_request(&self, cluster_id: &str) -> BeginQuorumEpochRequest {
        let partition = begin::RequestPartitionData {
            partition_index: 0,
            voter_directory_id: self.voter.map_or(Uuid::ZERO, |voter| voter.directory.0),
            leader_id: self.leader.0,
            leader_epoch: self.epoch.0,
        };
        let endpoint = |(name, host, port): &(String, String, u16)| begin::LeaderEndpoint {
            name: name.clone().into(),
            host: host.clone().into(),
            port: *port,
        };
        BeginQuorumEpochRequest {
            cluster_id: Some(cluster_id.to_owned().into()),
            voter_id: self.voter.map_or(-1, |voter| voter.node.0),
            topics: vec![begin::RequestTopicData {
                topic_name: METADATA_TOPIC.into(),
                partitions: vec![partition],
            }],
            leader_endpoints: self.endpoints.iter().map(endpoint).collect(),
        }
    }
}

impl EndEpoch {
    /// Decodes `request` on a node of the cluster `cluster_id`.
    ///
    /// # Errors
    /// Fails if the request is for another cluster, or is not for the metadata partition alone.
    pub fn read(request: &EndQuorumEpochRequest, cluster_id: &str) -> Result<Self, ErrorCode> {
        let partition = partition!(request, cluster_id);
        let by_id = partition.preferred_successors.iter().map(|node| key(*node, Uuid::ZERO));
        let candidate =
            |replica: &end::ReplicaInfo| key(replica.candidate_id, replica.candidate_directory_id);
        Ok(Self {
            leader: NodeId(partition.leader_id),
            epoch: LeaderEpoch(partition.leader_epoch),
            successors: by_id.chain(partition.preferred_candidates.iter().map(candidate)).collect(),
            endpoints: request
                .leader_endpoints
                .iter()
                .map(|endpoint| (endpoint.name.to_string(), endpoint.host.to_string(), endpoint.port))
                .collect(),
        })
    }

    /// Builds the wire request.
    #[must_use]
    pub fn to_request(&self, cluster_id: &str) -> EndQuorumEpochRequest {
        let candidate = |key: &ReplicaKey| end::ReplicaInfo {
            candidate_id: key.node.0,
            candidate_directory_id: key.directory.0,
        };
        let partition = end::RequestPartitionData {
            partition_index: 0,
            leader_id: self.leader.0,
            leader_epoch: self.epoch.0,
            preferred_successors: self.successors.iter().map(|key| key.node.0).collect(),
            preferred_candidates: self.successors.iter().map(candidate).collect(),
        };

        let endpoint = |(name, host, port): &(String, String, u16)| end::LeaderEndpoint {
            name: name.clone().into(),
            host: host.clone().into(),
            port: *port,
        };
        EndQuorumEpochRequest {
            cluster_id: Some(cluster_id.to_owned().into()),
            topics: vec![end::RequestTopicData {
                topic_name: METADATA_TOPIC.into(),
                partitions: vec![partition],
            }],
            leader_endpoints: self.endpoints.iter().map(endpoint).collect(),
        }
    }
}

/// Extracts the metadata partition from a fetch, which must contain no other partition.
pub(super) fn fetch_partition<'a>(
    request: &'a FetchRequest,
    cluster_id: &str,
) -> Result<&'a FetchPartition, ErrorCode> {
    check_cluster(request.cluster_id.as_deref(), cluster_id)?;
    match &request.topics[..] {
        [topic] if topic.topic_id == METADATA_TOPIC_ID.0 || &*topic.topic == METADATA_TOPIC => {
            match &topic.partitions[..] {
                [partition] if partition.partition == 0 => Ok(partition),
                _ => Err(ErrorCode::InvalidRequest),
            }
        }
        _ => Err(ErrorCode::InvalidRequest),
    }
}

/// The node that sent the fetch, or -1 for a client that is not a replica.
pub(super) fn fetching_node(request: &FetchRequest) -> NodeId {
    NodeId(request.replica_id.max(request.replica_state.replica_id))
}

pub(super) fn fetch_error_response(error: ErrorCode) -> FetchResponse {
    FetchResponse { error_code: error.code(), ..Default::default() }
}

pub(super) fn fetch_response(outcome: FetchOutcome, leader: &LeaderHint) -> FetchResponse {
    let FetchOutcome { error, watermark, continuation } = outcome;
    let (snapshot_id, diverging_epoch) = match continuation {
        Some(Continuation::Snapshot(id)) => {
            (fetch::SnapshotId { end_offset: id.end_offset.0, epoch: id.epoch.0 }, EpochEndOffset::default())
        }
        Some(Continuation::Diverging(epoch, end)) => {
            (fetch::SnapshotId::default(), EpochEndOffset { epoch: epoch.0, end_offset: end.0 })
        }
        Some(Continuation::Records) | None => Default::default(),
    };

    let partition = PartitionData {
        partition_index: 0,
        error_code: error.code(),
        high_watermark: watermark.map_or(-1, |watermark| watermark.0),
        diverging_epoch,
        snapshot_id,
        current_leader: fetch::LeaderIdAndEpoch { leader_id: leader.leader.0, leader_epoch: leader.epoch.0 },
        records: Some(bytes::Bytes::new().into()),
        ..Default::default()
    };

    let endpoint = |Address { host, port }: &Address| fetch::NodeEndpoint {
        node_id: leader.leader.0,
        host: host.clone().into(),
        port: i32::from(*port),
        rack: None,
    };
    FetchResponse {
        responses: vec![FetchableTopicResponse {
            topic: METADATA_TOPIC.into(),
            topic_id: METADATA_TOPIC_ID.0,
            partitions: vec![partition],
        }],
        node_endpoints: leader.address.iter().map(endpoint).collect(),
        ..Default::default()
    }
}

/// Extracts the metadata partition from a snapshot fetch, which must contain no other partition.
pub(super) fn snapshot_partition<'a>(
    request: &'a FetchSnapshotRequest,
    cluster_id: &str,
) -> Result<&'a RequestPartitionSnapshot, ErrorCode> {
    check_cluster(request.cluster_id.as_deref(), cluster_id)?;
    match &request.topics[..] {
        [topic] if &*topic.name == METADATA_TOPIC => match &topic.partitions[..] {
            [partition] if partition.partition == 0 => Ok(partition),
            _ => Err(ErrorCode::InvalidRequest),
        },
        _ => Err(ErrorCode::InvalidRequest),
    }
}

pub(super) fn snapshot_error_response(error: ErrorCode) -> FetchSnapshotResponse {
    FetchSnapshotResponse { error_code: error.code(), ..Default::default() }
}

pub(super) fn snapshot_response(
    requested: &RequestPartitionSnapshot,
    error: ErrorCode,
    leader: &LeaderHint,
) -> FetchSnapshotResponse {
    let partition = ResponsePartitionSnapshot {
        index: 0,
        error_code: error.code(),
        snapshot_id: snapshot::ResponseSnapshotId {
            end_offset: requested.snapshot_id.end_offset,
            epoch: requested.snapshot_id.epoch,
        },
        current_leader: snapshot::LeaderIdAndEpoch {
            leader_id: leader.leader.0,
            leader_epoch: leader.epoch.0,
        },
        position: requested.position,
        ..Default::default()
    };

    let endpoint = |Address { host, port }: &Address| snapshot::NodeEndpoint {
        node_id: leader.leader.0,
        host: host.clone().into(),
        port: *port,
    };
    FetchSnapshotResponse {
        topics: vec![ResponseTopicSnapshot { name: METADATA_TOPIC.into(), partitions: vec![partition] }],
        node_endpoints: leader.address.iter().map(endpoint).collect(),
        ..Default::default()
    }
}
