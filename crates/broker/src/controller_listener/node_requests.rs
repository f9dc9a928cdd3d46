//! Handlers for the requests that brokers and other controllers send to the active controller.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::controller::liveness::{ClockReading, Heartbeat};
use klamm_cluster::controller::requests::{self, TypedRequest};
use klamm_cluster::controller::{
    AlterPartitions, ApiError, BrokerIdentity, ControllerCommand, DirectoryAssignment, IsrRequest, LogEnd,
    NodeRegistration, RegisterBroker, ReturningBroker, WithdrawalCause,
};
use klamm_cluster::features::KRAFT_VERSION;
use klamm_cluster::image::{BrokerRegistration, Endpoint, FeatureRange, MetadataImage, RecoveryState};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{
    BrokerEpoch, DirectoryId, LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId, Uuid,
};
use klamm_protocol::messages::allocate_producer_ids::{
    AllocateProducerIdsRequest, AllocateProducerIdsResponse,
};
use klamm_protocol::messages::alter_partition::{
    self, AlterPartitionRequest, AlterPartitionResponse, ResponseTopicData,
};
use klamm_protocol::messages::assign_replicas_to_dirs::{
    self as assign, AssignReplicasToDirsRequest, AssignReplicasToDirsResponse,
};
use klamm_protocol::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use klamm_protocol::messages::broker_registration::{BrokerRegistrationRequest, BrokerRegistrationResponse};
use klamm_protocol::messages::controller_registration::{
    ControllerRegistrationRequest, ControllerRegistrationResponse,
};
use klamm_protocol::time::WallMs;
use klamm_util::ordered::CollectOrdered;

use super::ControllerNode;
use super::broker_liveness::{ProbeResult, probe};
use crate::kraft::withdrawal;

impl ControllerNode {
    /// Calls the active controller. Fails with NOT_CONTROLLER if the sender must try another node.
    pub(super) async fn call_active<A>(&self, controller_request: TypedRequest<A>) -> Result<A, ErrorCode> {
        let active = self.active().ok_or(ErrorCode::NotController)?;
        active.call(controller_request).await.map_err(|_| ErrorCode::NotController)
    }

    /// Returns whether the broker's previous process is known to be dead. Otherwise its session must expire
    /// before the new process can register.
    ///
    /// All of the following must hold:
    ///
    /// - The new process has the previous one's directories, which a live process would have locked.
    /// - The previous process has no heartbeat connection.
    /// - Its listener does not accept connections.
    async fn replaces_dead_process(&self, command: &RegisterBroker) -> bool {
        let Some(active) = self.active() else { return false };
        let image = self.observed.borrow().image.clone();
        let id = command.node.node;
        let Some(previous) = image.broker(id).filter(|previous| !previous.is_fenced) else { return false };
        let has_same_directories = !previous.directories.is_empty()
            && previous.directories.iter().all(|directory| command.directories.contains(directory));
        let is_connected = self.with_liveness(&active, |liveness| {
            !liveness.unconnected(&image).any(|unconnected| unconnected.id == id)
        });
        has_same_directories && !is_connected && probe(&self.host, previous).await != ProbeResult::Accepted
    }
}

fn flatten<A>(result: Result<Result<A, ApiError>, ErrorCode>) -> Result<A, ErrorCode> {
    result.and_then(|result| result.map_err(|error| error.code))
}

fn to_error_code<A>(result: &Result<A, ErrorCode>) -> i16 {
    result.as_ref().err().map_or(ErrorCode::None, |error| *error).code()
}

pub(super) async fn register_broker(
    node: Arc<ControllerNode>,
    request: BrokerRegistrationRequest,
) -> BrokerRegistrationResponse {
    let error_response =
        |error: ErrorCode| BrokerRegistrationResponse { error_code: error.code(), ..Default::default() };
    if *request.cluster_id != *node.cluster_id {
        return error_response(ErrorCode::InconsistentClusterId);
    }

    let endpoints = request.listeners.iter().map(|listener| Endpoint {
        name: listener.name.to_string().into(),
        host: listener.host.to_string().into(),
        port: listener.port,
        security_protocol: listener.security_protocol,
    });
    let range = |min: i16, max: i16| FeatureRange { level_min: min, level_max: max };
    let features = request.features.iter().map(|feature| {
        (feature.name.to_string(), range(feature.min_supported_version, feature.max_supported_version))
    });
    let command = RegisterBroker {
        node: NodeRegistration {
            node: NodeId(request.broker_id),
            incarnation_id: request.incarnation_id,
            endpoints: endpoints.collect(),
            features: features.collect_ordered(),
        },
        rack: request.rack.as_ref().map(ToString::to_string),
        directories: request.log_dirs.iter().copied().map(DirectoryId).collect(),
        cordoned: Vec::new(),
        previous_epoch: (request.previous_broker_epoch >= 0)
            .then_some(BrokerEpoch(request.previous_broker_epoch)),
        replaces_dead: false,
        silent_brokers: Vec::new(),
    };

    let supports_dynamic_quorum =
        command.node.features.get(KRAFT_VERSION).is_some_and(|range| range.contains(1));
    if node.observed.borrow().voters.is_dynamic && !supports_dynamic_quorum {
        return error_response(ErrorCode::UnsupportedVersion);
    }

    let replaces_dead = node.replaces_dead_process(&command).await;
    let command = RegisterBroker { replaces_dead, silent_brokers: node.silent_brokers(), ..command };
    match flatten(node.call_active(requests::register_broker(command)).await) {
        Ok(epoch) => BrokerRegistrationResponse { broker_epoch: epoch.0, ..Default::default() },
        Err(error) => error_response(error),
    }
}

pub(super) async fn register_controller(
    node: Arc<ControllerNode>,
    request: ControllerRegistrationRequest,
) -> ControllerRegistrationResponse {
    let endpoints = request.listeners.iter().map(|listener| Endpoint {
        name: listener.name.to_string().into(),
        host: listener.host.to_string().into(),
        port: listener.port,
        security_protocol: listener.security_protocol,
    });
    let features: BTreeMap<String, FeatureRange> = request
        .features
        .iter()
        .map(|feature| {
            let level_min = feature.min_supported_version;
            let level_max = feature.max_supported_version;
            (feature.name.to_string(), FeatureRange { level_min, level_max })
        })
        .collect_ordered();
    let registration = NodeRegistration {
        node: NodeId(request.controller_id),
        incarnation_id: request.incarnation_id,
        endpoints: endpoints.collect(),
        features,
    };

    let result = flatten(node.call_active(requests::register_controller(registration)).await);
    ControllerRegistrationResponse { error_code: to_error_code(&result), ..Default::default() }
}

pub(super) async fn heartbeat(
    node: Arc<ControllerNode>,
    request: BrokerHeartbeatRequest,
) -> BrokerHeartbeatResponse {
    let error_response =
        |error: ErrorCode| BrokerHeartbeatResponse { error_code: error.code(), ..Default::default() };
    let Some(active) = node.active() else { return error_response(ErrorCode::NotController) };
    let broker = BrokerIdentity { node: NodeId(request.broker_id), epoch: BrokerEpoch(request.broker_epoch) };
    let image = node.observed.borrow().image.clone();
    let registration = match image.broker(broker.node) {
        None => return error_response(ErrorCode::BrokerIdNotRegistered),
        Some(registration) if registration.epoch != broker.epoch => {
            return error_response(ErrorCode::StaleBrokerEpoch);
        }
        Some(registration) => registration,
    };

    let heartbeat = Heartbeat {
        broker,
        metadata_offset: Offset(request.current_metadata_offset),
        wants_fence: request.want_fence,
        wants_shutdown: request.want_shut_down,
        clock: (request.clock_ms >= 0)
            .then(|| ClockReading { shown: WallMs(request.clock_ms), at: node.host.boot_time() }),
        is_stalled: request.is_stalled,
    };
    let now = node.host.mono();
    let log_ends = Arc::new(LogEnd::decode_all(&request.log_ends));
    let mut outcome = node.with_liveness(&active, |liveness| {
        liveness.reports.insert(broker.node, log_ends.clone());
        let outcome = liveness.handle_heartbeat(now, &image, registration, &heartbeat);
        active.set_stalled_brokers(liveness.stalled());
        outcome
    });

    let unfencing = outcome.command.take_if(|command| matches!(command, ControllerCommand::UnfenceBroker(_)));
    for controller_request in heartbeat_changes(&node, &image, registration, &request, outcome.command) {
        if let Err(error) = flatten(node.call_active(controller_request).await) {
            return error_response(error);
        }
    }
    if unfencing.is_some() {
        let returning =
            ReturningBroker { identity: broker, has_crashed: request.has_crashed, log_ends, waited_ms: 0 };
        let command = node.with_liveness(&active, |liveness| {
            liveness.add_returning(now, &image, returning);
            liveness.unfencing(now, &image, node.config.recovery_wait(), Some(broker.node))
        });
        active.set_returning(command.clone());
        match node.call_active(requests::unfence_brokers(command)).await {
            Ok(unfenced) => outcome.is_fenced = !unfenced.contains(&broker),
            Err(error) => return error_response(error),
        }
    }

    let now = node.host.mono();
    let own = ClockReading { shown: node.host.system_wall(), at: node.host.boot_time() };
    let cluster_time =
        node.with_liveness(&active, |liveness| liveness.cluster_time(now, &image, node.config.node_id, own));
    if !node.config.is_broker {
        node.host.reference_clock().adopt(cluster_time.clone(), own.at);
    }
    let cluster_time = cluster_time.filter(|_| heartbeat.clock.is_some());
    BrokerHeartbeatResponse {
        earliest_clock_ms: cluster_time.as_ref().map_or(-1, |time| time.start().0),
        latest_clock_ms: cluster_time.map_or(-1, |time| time.end().0),
        handles_faults: heartbeat.clock.is_some(),
        is_caught_up: outcome.is_caught_up,
        is_fenced: outcome.is_fenced,
        should_shut_down: outcome.may_shut_down,
        ..Default::default()
    }
}

/// Returns the changes to the metadata that a heartbeat calls for, in the order in which they are made.
fn heartbeat_changes(
    node: &ControllerNode,
    image: &MetadataImage,
    registration: &BrokerRegistration,
    request: &BrokerHeartbeatRequest,
    state_change: Option<ControllerCommand>,
) -> Vec<TypedRequest<Result<(), ApiError>>> {
    let broker = BrokerIdentity { node: registration.id, epoch: registration.epoch };
    let mut controller_requests = Vec::new();

    let directories = |ids: &[Uuid]| ids.iter().copied().map(DirectoryId).collect::<Vec<_>>();
    let offline = directories(&request.offline_log_dirs);
    if registration.directories.iter().any(|directory| offline.contains(directory)) {
        controller_requests.push(requests::offline_directories(broker, offline));
    }
    if let Some(cordoned) = &request.cordoned_log_dirs
        && registration.cordoned_directories.as_deref().unwrap_or_default() != directories(cordoned)
    {
        controller_requests.push(requests::cordon_directories(broker, directories(cordoned)));
    }

    // A broker that leads nothing may stop at once. The record of its shutdown shortens the voters' wait for it after a crash.
    let is_stopping =
        request.want_shut_down && matches!(state_change, Some(ControllerCommand::FenceBroker(_)));
    if is_stopping && image.is_active(broker.node) {
        controller_requests.push(requests::begin_controlled_shutdown(broker));
    }
    controller_requests.extend(state_change.map(|command| match command {
        ControllerCommand::BeginControlledShutdown(broker) => requests::begin_controlled_shutdown(broker),
        _ => requests::fence_broker(broker),
    }));

    if request.is_stalled {
        // The broker cannot list its partitions, because it may be unable to store new metadata.
        let partitions = image.topics().values().flat_map(|topic| {
            let shared = topic
                .partitions
                .iter()
                .filter(|(_, state)| state.isr.len() > 1 && state.isr.contains(&broker.node));
            shared.map(|(index, _)| (topic.id, *index))
        });
        controller_requests.push(requests::withdraw_replicas(
            broker,
            WithdrawalCause::StalledDisk,
            partitions.collect(),
            node.silent_brokers(),
        ));
    }
    controller_requests
}

pub(super) async fn alter_partition(
    node: Arc<ControllerNode>,
    request: AlterPartitionRequest,
) -> AlterPartitionResponse {
    let broker = BrokerIdentity { node: NodeId(request.broker_id), epoch: BrokerEpoch(request.broker_epoch) };
    if let Some((cause, partitions)) = withdrawal::parse(&request) {
        let result = node
            .call_active(requests::withdraw_replicas(broker, cause, partitions, node.silent_brokers()))
            .await;
        return AlterPartitionResponse { error_code: to_error_code(&flatten(result)), ..Default::default() };
    }

    let isr_request = |topic: Uuid, partition: &alter_partition::RequestPartitionData| {
        let without_epochs = partition.new_isr.iter().map(|member| (NodeId(*member), None));
        let with_epochs = partition.new_isr_with_epochs.iter().map(|member| {
            let epoch = (member.broker_epoch >= 0).then_some(BrokerEpoch(member.broker_epoch));
            (NodeId(member.broker_id), epoch)
        });
        IsrRequest {
            topic: TopicId(topic),
            partition: PartitionIndex(partition.partition_index),
            leader_epoch: LeaderEpoch(partition.leader_epoch),
            partition_epoch: partition.partition_epoch,
            isr: without_epochs.chain(with_epochs).collect(),
            recovery_state: RecoveryState::from_code(partition.leader_recovery_state),
            next_leader_epoch: (partition.next_leader_epoch >= 0)
                .then_some(LeaderEpoch(partition.next_leader_epoch)),
        }
    };

    let partitions = request
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|partition| isr_request(topic.topic_id, partition)));
    let command = AlterPartitions { broker, partitions: partitions.collect() };
    let results = match flatten(node.call_active(requests::alter_partitions(command)).await) {
        Ok(results) => results,
        Err(error) => return AlterPartitionResponse { error_code: error.code(), ..Default::default() },
    };

    let mut topics: BTreeMap<TopicId, Vec<alter_partition::ResponsePartitionData>> = BTreeMap::new();
    for ((topic, partition), result) in results {
        let data = match result {
            Ok(state) => alter_partition::ResponsePartitionData {
                partition_index: partition.0,
                leader_id: state.leader.0,
                leader_epoch: state.leader_epoch.0,
                isr: state.isr.iter().map(|member| member.0).collect(),
                leader_recovery_state: state.recovery_state.code(),
                partition_epoch: state.partition_epoch,
                ..Default::default()
            },
            Err(error) => alter_partition::ResponsePartitionData {
                partition_index: partition.0,
                error_code: error.code.code(),
                ..Default::default()
            },
        };
        topics.entry(topic).or_default().push(data);
    }
    let topics =
        topics.into_iter().map(|(topic, partitions)| ResponseTopicData { topic_id: topic.0, partitions });
    AlterPartitionResponse { topics: topics.collect(), ..Default::default() }
}

pub(super) async fn assign_replicas(
    node: Arc<ControllerNode>,
    request: AssignReplicasToDirsRequest,
) -> AssignReplicasToDirsResponse {
    let broker = BrokerIdentity { node: NodeId(request.broker_id), epoch: BrokerEpoch(request.broker_epoch) };
    let mut replicas = Vec::new();
    for directory in &request.directories {
        for topic in &directory.topics {
            replicas.extend(topic.partitions.iter().map(|partition| DirectoryAssignment {
                topic: TopicId(topic.topic_id),
                partition: PartitionIndex(partition.partition_index),
                directory: DirectoryId(directory.id),
            }));
        }
    }

    let image = node.observed.borrow().image.clone();
    let result = flatten(node.call_active(requests::assign_replicas(broker, replicas)).await);

    let partition_error = |topic: Uuid, index: i32| {
        let Some(topic) = image.topic(TopicId(topic)) else { return ErrorCode::UnknownTopicId };
        match topic.partitions.get(&PartitionIndex(index)) {
            None => ErrorCode::UnknownTopicOrPartition,
            Some(partition) if !partition.replicas.contains(&broker.node) => ErrorCode::NotLeaderOrFollower,
            Some(_) => ErrorCode::None,
        }
    };
    let topics = |topics: &[assign::RequestTopicData]| {
        let partitions = |topic: &assign::RequestTopicData| {
            let entries = topic.partitions.iter().map(|partition| assign::ResponsePartitionData {
                partition_index: partition.partition_index,
                error_code: partition_error(topic.topic_id, partition.partition_index).code(),
            });
            entries.collect()
        };
        let entries = topics.iter().map(|topic| assign::ResponseTopicData {
            topic_id: topic.topic_id,
            partitions: partitions(topic),
        });
        entries.collect()
    };

    let directories = request.directories.iter().map(|directory| assign::ResponseDirectoryData {
        id: directory.id,
        topics: topics(&directory.topics),
    });
    AssignReplicasToDirsResponse {
        error_code: to_error_code(&result),
        directories: if result.is_ok() { directories.collect() } else { Vec::new() },
        ..Default::default()
    }
}

pub(super) async fn allocate_producer_ids(
    node: Arc<ControllerNode>,
    request: AllocateProducerIdsRequest,
) -> AllocateProducerIdsResponse {
    let broker = BrokerIdentity { node: NodeId(request.broker_id), epoch: BrokerEpoch(request.broker_epoch) };
    match flatten(node.call_active(requests::allocate_producer_ids(broker)).await) {
        Ok(block) => AllocateProducerIdsResponse {
            producer_id_start: block.first.0,
            producer_id_len: block.count,
            ..Default::default()
        },
        Err(error) => AllocateProducerIdsResponse { error_code: error.code(), ..Default::default() },
    }
}
