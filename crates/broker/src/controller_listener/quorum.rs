//! Handlers for the requests that voters and observers send about the metadata log.

use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, Uuid};
use klamm_protocol::messages::begin_quorum_epoch::{BeginQuorumEpochRequest, BeginQuorumEpochResponse};
use klamm_protocol::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};
use klamm_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, ReplicaState, ResponsePartitionData,
    ResponseTopicData,
};
use klamm_protocol::messages::end_quorum_epoch::{EndQuorumEpochRequest, EndQuorumEpochResponse};
use klamm_protocol::messages::fetch::{FetchRequest, FetchResponse};
use klamm_protocol::messages::fetch_snapshot::{FetchSnapshotRequest, FetchSnapshotResponse};
use klamm_protocol::messages::vote::{VoteRequest, VoteResponse};
use klamm_quorum::member::messages::{BeginEpoch, EndEpoch, Vote};
use klamm_quorum::member::{Request, Response};
use klamm_quorum::observer::{FollowerRequest, FollowerResponse};
use tokio::sync::oneshot;

use super::ControllerNode;
use crate::kraft::member::{MemberCommand, QuorumReplicaStatus};
use crate::request::CloseReason;

/// The endpoint type of a controller's listener.
const ENDPOINT_CONTROLLER: i8 = 2;
/// The first DescribeQuorum version whose response has directory IDs and endpoints.
const DESCRIBE_ENDPOINTS_VERSION_MIN: i16 = 2;

impl ControllerNode {
    async fn call_member(&self, request: Request) -> Result<Response, CloseReason> {
        let (reply_to, receiver) = oneshot::channel();
        let stopped =
            || CloseReason::NoController("the metadata log failed, or this node is stopping".to_owned());
        self.member_commands.send(MemberCommand::Request(request, reply_to)).await.map_err(|_| stopped())?;
        receiver.await.map_err(|_| stopped())
    }
}

/// Returns the member task's reply, or an error response if the request is not valid for this cluster.
macro_rules! reply {
    ($node:expr, $request:expr, $kind:ident, $variant:ident, $response:ident) => {
        match $kind::read(&$request, &$node.cluster_id) {
            Err(error) => Ok($response { error_code: error.code(), ..Default::default() }),
            Ok(parsed) => match $node.call_member(Request::$variant(parsed)).await? {
                Response::Reply(reply) => Ok(reply.into()),
                Response::Follow(_) => Err(CloseReason::Malformed("unexpected response type".to_owned())),
            },
        }
    };
}

pub(super) async fn vote(
    node: Arc<ControllerNode>,
    request: VoteRequest,
) -> Result<VoteResponse, CloseReason> {
    reply!(node, request, Vote, Vote, VoteResponse)
}

pub(super) async fn begin_epoch(
    node: Arc<ControllerNode>,
    request: BeginQuorumEpochRequest,
) -> Result<BeginQuorumEpochResponse, CloseReason> {
    reply!(node, request, BeginEpoch, BeginEpoch, BeginQuorumEpochResponse)
}

pub(super) async fn end_epoch(
    node: Arc<ControllerNode>,
    request: EndQuorumEpochRequest,
) -> Result<EndQuorumEpochResponse, CloseReason> {
    reply!(node, request, EndEpoch, EndEpoch, EndQuorumEpochResponse)
}

/// Replaces the leader's address in a response with its address on `$listener`. A leader without one is reported as
/// unknown.
macro_rules! use_listener {
    ($node:expr, $listener:expr, $response:ident.$topics:ident) => {
        if !$node.is_first_listener($listener) {
            $response.node_endpoints.retain_mut(|leader| {
                let Some((host, port)) = $node.endpoint(NodeId(leader.node_id), $listener) else {
                    return false;
                };
                leader.host = host.into();
                leader.port = port.into();
                true
            });
            if $response.node_endpoints.is_empty() {
                for partition in $response.$topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                    partition.current_leader.leader_id = -1;
                }
            }
        }
    };
}

pub(super) async fn fetch(
    node: Arc<ControllerNode>,
    listener: Arc<str>,
    request: FetchRequest,
) -> Result<FetchResponse, CloseReason> {
    match node.call_member(Request::Follow(FollowerRequest::Fetch(request))).await? {
        Response::Follow(FollowerResponse::Fetch(mut response)) => {
            use_listener!(node, &listener, response.responses);
            Ok(response)
        }
        _ => Err(CloseReason::Malformed("unexpected response type".to_owned())),
    }
}

pub(super) async fn fetch_snapshot(
    node: Arc<ControllerNode>,
    listener: Arc<str>,
    request: FetchSnapshotRequest,
) -> Result<FetchSnapshotResponse, CloseReason> {
    match node.call_member(Request::Follow(FollowerRequest::FetchSnapshot(request))).await? {
        Response::Follow(FollowerResponse::FetchSnapshot(mut response)) => {
            use_listener!(node, &listener, response.topics);
            Ok(response)
        }
        _ => Err(CloseReason::Malformed("unexpected response type".to_owned())),
    }
}

/// Handles DescribeQuorum, which only the leader can serve.
pub(super) async fn describe(
    node: Arc<ControllerNode>,
    request: DescribeQuorumRequest,
    version: i16,
) -> Result<DescribeQuorumResponse, CloseReason> {
    let (reply_to, receiver) = oneshot::channel();
    let stopped =
        || CloseReason::NoController("the metadata log failed, or this node is stopping".to_owned());
    node.member_commands.send(MemberCommand::Describe(reply_to)).await.map_err(|_| stopped())?;
    let described = receiver.await.map_err(|_| stopped())?;

    let topics = |partition: ResponsePartitionData| {
        let topics = request.topics.into_iter().map(|topic| ResponseTopicData {
            topic_name: topic.topic_name,
            partitions: vec![partition.clone()],
            ..Default::default()
        });
        topics.collect()
    };
    let Some(quorum) = described else {
        let error_code = ErrorCode::NotLeaderOrFollower.code();
        let topics = topics(ResponsePartitionData { error_code, ..Default::default() });
        return Ok(DescribeQuorumResponse { topics, ..Default::default() });
    };

    let has_endpoints = version >= DESCRIBE_ENDPOINTS_VERSION_MIN;
    let state = |replica: &QuorumReplicaStatus| ReplicaState {
        replica_id: replica.key.node.0,
        replica_directory_id: if has_endpoints { replica.key.directory.0 } else { Uuid::ZERO },
        log_end_offset: replica.end.map_or(-1, |end| end.0),
        last_fetch_timestamp: replica.last_fetch_at.map_or(-1, |at| at.0),
        last_caught_up_timestamp: replica.caught_up_at.map_or(-1, |at| at.0),
        ..Default::default()
    };
    let partition = ResponsePartitionData {
        partition_index: 0,
        leader_id: quorum.leader.0,
        leader_epoch: quorum.epoch.0,
        high_watermark: quorum.high_watermark.map_or(-1, |watermark| watermark.0),
        current_voters: quorum.voters.iter().map(state).collect(),
        observers: quorum.observers.iter().map(state).collect(),
        ..Default::default()
    };

    let observed = node.observed.borrow();
    let nodes = observed.voters.all.iter().filter(|_| has_endpoints).map(|voter| Node {
        node_id: voter.node.0,
        listeners: voter
            .endpoints
            .iter()
            .map(|(name, host, port)| Listener {
                name: name.clone().into(),
                host: host.clone().into(),
                port: *port,
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    });
    Ok(DescribeQuorumResponse { topics: topics(partition), nodes: nodes.collect(), ..Default::default() })
}

/// Handles DescribeCluster: returns the controllers and the cluster ID.
pub(super) async fn describe_cluster(
    node: Arc<ControllerNode>,
    listener: Arc<str>,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    if request.endpoint_type != ENDPOINT_CONTROLLER {
        let message = "The request was sent to an endpoint of type CONTROLLER, but we wanted an endpoint of type BROKER";
        return DescribeClusterResponse {
            error_code: ErrorCode::MismatchedEndpointType.code(),
            error_message: Some(message.into()),
            endpoint_type: ENDPOINT_CONTROLLER,
            ..Default::default()
        };
    }

    let observed = node.observed.borrow().clone();
    let controllers = observed.voters.all.iter().filter_map(|voter| {
        // The recorded address comes first, because a starting controller looks there for another process with its ID.
        let recorded = voter.endpoints.iter().find(|(name, ..)| *name == *listener);
        let recorded = recorded.map(|(_, host, port)| (host.clone(), *port));
        let (host, port) = recorded.or_else(|| node.endpoint(voter.node, &listener))?;
        Some(DescribeClusterBroker {
            broker_id: voter.node.0,
            host: host.into(),
            port: i32::from(port),
            ..Default::default()
        })
    });

    DescribeClusterResponse {
        endpoint_type: ENDPOINT_CONTROLLER,
        cluster_id: node.cluster_id.clone().into(),
        controller_id: observed.leader.map_or(-1, |leader| leader.0),
        brokers: controllers.collect(),
        ..Default::default()
    }
}
