//! Starts a broker in a multi-node cluster. The broker fetches the metadata, registers, and opens the
//! partitions that are assigned to it. If the node is also a controller, it joins the quorum first.
//!
//! The broker serves once it is unfenced, which it requests when its listeners are open (see
//! [`Membership`](crate::broker::membership)). Startup waits for the controllers for up to
//! `initial.broker.registration.timeout.ms`, and reports what it is waiting for.
//!
//! A request to stop ends the start at once while the directories still have their clean-shutdown files. After that, the
//! start continues until the broker can shut down as usual, unless the controller does not respond.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use klamm_cluster::config::{Durability, TopicConfig};
use klamm_cluster::controller::{
    ApiError, BrokerIdentity, DirectoryAssignment, REPLICAS_DEFAULT_MAX, RegisterBroker, requests,
};
use klamm_cluster::features::{KLAMM_BROKER, KLAMM_FLUSHED};
use klamm_cluster::image::MetadataImage;
use klamm_config::{BrokerConfig, ControllerQuorum};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, NodeId};
use klamm_protocol::time::MonoMs;
use klamm_quorum::member::ReplicaKey;
use tokio::sync::watch;

use super::cluster::{
    discover_cluster_id, format_servers, log_settings, lone_controller_advice, observer_settings,
    open_log_dirs,
};
use super::error::StartError;
use super::known_controllers;
use super::progress::StartupProgress;
use super::registration::{feature_flag, registration};
use super::serving::{BootedNode, config_layers_from_image, open_partitions};
use super::unsupported::unsupported_reason;
use super::voting::start_controller;
use crate::broker::membership::{LocalLogs, Membership};
use crate::kraft::applier::PublishedMetadata;
use crate::kraft::client::ControllerClient;
use crate::kraft::error::ControllerCallError;
use crate::kraft::follower::{FollowerHandle, spawn_follower};
use crate::kraft::member::{MemberHandle, observer_member_settings};
use crate::kraft::observed::ObservedCluster;
use crate::kraft::remote::RemoteController;
use crate::peers::connection::with_timeout;
use crate::security::NodeSecurity;
use klamm_host::{Host, Pool};
use klamm_replication::replica::{Health, Step};
use klamm_storage::log_dirs::LogDirs;

/// The delay between registration attempts.
const REGISTER_RETRY_MS: u64 = 500;
/// The time that another broker with this node's ID has to accept a probe.
const PROBE_TIMEOUT_MS: u64 = 2_000;
/// How long the broker waits for its own controller to become a voter, and for the other nodes of a new cluster.
const VOTER_WAIT_MS: u64 = 10_000;
/// How long a start that must stop still waits for the controller. Container runtimes send SIGKILL after ten seconds.
const STOP_GRACE_MS: u64 = 5_000;
const NO_LEADER_ADVICE: &str = ". A new cluster needs all of its controllers to be running. If a majority of them have lost their \
     disks, see `klamm quorum recover --help`";

/// A node that has the current metadata, but has not registered.
struct CaughtUp {
    dirs: Arc<LogDirs>,
    member: MemberHandle,
    observed: watch::Receiver<ObservedCluster>,
    image: MetadataImage,
    /// The time by which it must have registered.
    deadline: MonoMs,
}

/// Prepares everything that the broker needs before it serves. `bound` holds the listeners' addresses.
pub(super) async fn join(
    host: &Host,
    config: &BrokerConfig,
    quorum: &ControllerQuorum,
    security: &Arc<NodeSecurity>,
    bound: &[(String, SocketAddr)],
    progress: &StartupProgress,
) -> Result<BootedNode, StartError> {
    let caught_up = catch_up(host, config, quorum, security, progress);
    let CaughtUp { dirs, member, mut observed, image, deadline } =
        progress.unless_stopped(host, 0, caught_up).await??;

    prepare_log_dirs(host, &dirs, &image).await?;
    dirs.update_cordons(&config_layers_from_image(config, &image));

    let cluster_id = dirs.cluster_id().to_owned();
    let controller = RemoteController::new(
        host.clone(),
        config.node_id,
        &security.outbound_identity(config.controller_listener_name.as_deref()),
        cluster_id,
        observed.clone(),
        quorum.peer_request_timeout_ms,
    );
    let controller = Arc::new(controller);

    let has_crashed =
        image.broker(config.node_id).is_some_and(|previous| dirs.previous_epoch() != Some(previous.epoch));
    // The leaders have not asked an unregistered broker before they gave records up, and nothing else would show the difference.
    if image.broker(config.node_id).is_none() {
        dirs.request_replacement_of_all(klamm_protocol::ids::Uuid(host.random()));
    }
    let register = broker_registration(host, config, bound, &dirs);
    let client = ControllerClient::Remote(controller.clone());
    let registered = async {
        let epoch =
            register_broker(host, &client, register.clone(), &image, &dirs, deadline, progress).await?;
        let identity = BrokerIdentity { node: config.node_id, epoch };

        let lost = lost_replicas(&image, config.node_id, &dirs);
        if !lost.is_empty() {
            progress.set("reporting the replicas that were lost with a log directory");
            report_lost(host, &client, identity, &lost, deadline).await?;
        }

        // Wait for an image that includes this registration. With an older image, this broker could lead
        // partitions that other brokers have taken over (see `replication/tests/simulation.rs`).
        let has_registration =
            |observed: &ObservedCluster| is_registered(&observed.image, identity, &lost, &dirs);
        let image = wait_for_image(host, quorum, &mut observed, deadline, has_registration).await?;
        Ok::<_, StartError>((identity, image))
    };
    let (identity, image) = progress.unless_stopped(host, STOP_GRACE_MS, registered).await??;

    if quorum.voter.is_some() && image.topics().is_empty() {
        // A request to stop ends only this wait.
        let others = wait_for_other_brokers(host, quorum, &mut observed, progress);
        let _ = progress.unless_stopped(host, 0, others).await;
    }

    progress.set("opening the partitions");
    let opened = Box::pin(open_partitions(host, config, security, &dirs, &image));
    // Only a start after a clean stop can end in one, so a recovery need not be finished first.
    let (published, coordinators, applier) =
        if has_crashed { progress.unless_stopped(host, 0, opened).await? } else { opened.await };
    let follower = spawn_follower(host, applier, &image, observed);

    let reported = give_way(host, quorum, &client, identity, &dirs, &follower, &published);
    let has_lost_records = progress.unless_stopped(host, STOP_GRACE_MS, reported).await??;

    let logs = LocalLogs {
        dirs: dirs.clone(),
        topics: published.topics.clone(),
        has_crashed: has_crashed || has_lost_records,
    };
    let membership =
        Some(Membership::start(host, controller, follower.clone(), logs, register, identity, quorum));
    Ok(BootedNode {
        published,
        member,
        follower,
        controller: client,
        identity,
        dirs,
        coordinators,
        membership,
    })
}

/// Opens the directories and fetches the metadata. This changes no partition's log.
async fn catch_up(
    host: &Host,
    config: &BrokerConfig,
    quorum: &ControllerQuorum,
    security: &Arc<NodeSecurity>,
    progress: &StartupProgress,
) -> Result<CaughtUp, StartError> {
    let mut deadline = host.mono().plus_ms(quorum.registration_timeout_ms);
    let caller = &security.outbound_identity(config.controller_listener_name.as_deref());
    let (dirs, member, mut observed, auto_join) = match &quorum.voter {
        Some(voter) => {
            let controller =
                start_controller(host, config, (quorum, voter), security, &config.log_dirs, progress).await?;
            (controller.dirs, controller.member, controller.observed, controller.auto_joins)
        }
        None => {
            let cluster_id = discover_cluster_id(host, config, quorum, caller, deadline, progress).await?;
            let dirs = open_log_dirs(host, config, &config.log_dirs, cluster_id).await?;
            let servers = known_controllers::addresses(host, config, quorum).await;
            let settings = observer_member_settings(observer_settings(config, quorum, &servers, &dirs));
            let (member, observed) =
                MemberHandle::start(host, settings, log_settings(config, quorum, caller, &dirs), None)
                    .await?;
            (dirs, member, observed, false)
        }
    };

    let has_caught_up = |observed: &ObservedCluster| {
        if let Some(reason) = observed.not_ready_reason() {
            let advice = match observed.leader {
                None if observed.recovery_until.is_none() => {
                    lone_controller_advice(quorum).unwrap_or(NO_LEADER_ADVICE)
                }
                _ => "",
            };
            progress.set(format!("{reason}; contacting {}{advice}", format_servers(&quorum.servers)));
        }
        observed.has_caught_up
    };
    let image = loop {
        let image = wait_for_image(host, quorum, &mut observed, deadline, has_caught_up).await;
        // The wait for other voters does not count against the timeout.
        let extended =
            observed.borrow().recovery_until.map(|until| until.plus_ms(quorum.registration_timeout_ms));
        match extended.filter(|extended| image.is_err() && *extended > deadline) {
            Some(extended) => deadline = extended,
            None => break image?,
        }
    };
    let deadline = deadline.max(host.mono().plus_ms(quorum.registration_timeout_ms));
    if let Some(reason) = unsupported_reason(&image, config) {
        return Err(StartError::UnsupportedCluster { cluster_id: dirs.cluster_id().to_owned(), reason });
    }

    if quorum.voter.is_none() && observed.borrow().voters.is_dynamic {
        known_controllers::confirm_list(host, config, quorum).await;
    }
    if auto_join {
        wait_until_voter(
            host,
            &mut observed,
            ReplicaKey { node: config.node_id, directory: dirs.metadata_directory_id() },
            progress,
        )
        .await;
    }

    Ok(CaughtUp { dirs, member, observed, image, deadline })
}

fn broker_registration(
    host: &Host,
    config: &BrokerConfig,
    bound: &[(String, SocketAddr)],
    dirs: &LogDirs,
) -> RegisterBroker {
    let mut node = registration(host, config, bound, dirs);
    // A Kafka controller logs a warning about these features, but keeps them for a Klamm controller that succeeds it.
    node.features.extend([feature_flag(KLAMM_BROKER)]);
    if TopicConfig::effective(&BTreeMap::new(), &config.layers).durability == Durability::Flushed {
        node.features.extend([feature_flag(KLAMM_FLUSHED)]);
    }

    RegisterBroker {
        node,
        rack: config.broker_rack.clone(),
        directories: dirs.online(),
        cordoned: dirs.cordoned(),
        previous_epoch: dirs.previous_epoch(),
        replaces_dead: false,
        silent_brokers: Vec::new(),
    }
}

/// Returns whether `image` includes this process's registration, and its report of the `lost` replicas.
fn is_registered(
    image: &MetadataImage,
    identity: BrokerIdentity,
    lost: &[DirectoryAssignment],
    dirs: &LogDirs,
) -> bool {
    // A replica's new directory is reported only if the image names a different one.
    let is_reported = |assignment: &DirectoryAssignment| {
        let partition = image.partition(assignment.topic, assignment.partition);
        partition.is_none_or(|partition| {
            !partition.replicas.contains(&identity.node)
                || !dirs.online().contains(&partition.directory_of(identity.node))
        })
    };
    image.broker(identity.node).is_some_and(|broker| broker.epoch == identity.epoch)
        && lost.iter().all(is_reported)
}

/// Reports as lost the replicas that must [give way](Step::GiveWay), before the broker can be elected or fetches anything.
/// Returns whether any replica has a lost end.
async fn give_way(
    host: &Host,
    quorum: &ControllerQuorum,
    client: &ControllerClient,
    identity: BrokerIdentity,
    dirs: &Arc<LogDirs>,
    follower: &FollowerHandle,
    published: &PublishedMetadata,
) -> Result<bool, StartError> {
    let topics = published.topics.load_full();
    let replicas = topics.topics().flat_map(|topic| topic.partitions.load().to_vec()).flatten();
    let incomplete = Vec::from_iter(replicas.filter(|replica| replica.has_lost_end()));

    let has_directories = published.image.load().metadata_version().has_directories();
    let electable = incomplete.iter().filter(|replica| {
        has_directories && replica.describe(Health::SOUND).end_step() == Some(Step::GiveWay)
    });
    let electable = Vec::from_iter(electable.map(|replica| DirectoryAssignment {
        topic: replica.topic_id,
        partition: replica.index,
        directory: replica.dir().id,
    }));

    if !electable.is_empty() {
        let lost = Vec::from_iter(
            electable.iter().map(|replica| DirectoryAssignment { directory: DirectoryId::LOST, ..*replica }),
        );
        let deadline = host.mono().plus_ms(quorum.registration_timeout_ms);
        report_lost(host, client, identity, &lost, deadline).await?;

        // With an older image, the broker would take the report back although the partition has no leader.
        tokio::select! { biased;
            () = follower.wait_for(|| is_registered(&published.image.load(), identity, &lost, dirs)) => {}
            () = host.sleep_until(deadline) => {}
        }
        electable.into_iter().for_each(|replica| dirs.record_later(replica));
    }
    Ok(!incomplete.is_empty())
}

/// Returns the replicas that have no local log after a start with different log directories than `image`
/// records.
///
/// The controller identifies most of them by their directory, but a partition may have been moved without its
/// knowledge.
fn lost_replicas(image: &MetadataImage, node: NodeId, dirs: &LogDirs) -> Vec<DirectoryAssignment> {
    if !image.metadata_version().has_directories() {
        return Vec::new();
    }
    let Some(previous) = image.broker(node) else { return Vec::new() };

    let online = dirs.online();
    let has_changed = previous.directories.len() != online.len()
        || !online.iter().all(|id| previous.directories.contains(id));
    // An earlier start may have registered the new directories and then ended before it reported the lost
    // replicas.
    let is_offline = |id: DirectoryId| {
        ![DirectoryId::UNASSIGNED, DirectoryId::MIGRATING].contains(&id) && !online.contains(&id)
    };

    let mut lost = Vec::new();
    for topic in image.topics().values() {
        for (index, partition) in &topic.partitions {
            let is_replicated = partition.replicas.len() > 1 && partition.replicas.contains(&node);
            let may_be_lost = has_changed || is_offline(partition.directory_of(node));
            if is_replicated && may_be_lost && dirs.is_missing(&topic.name, *index) {
                lost.push(DirectoryAssignment {
                    topic: topic.id,
                    partition: *index,
                    directory: DirectoryId::LOST,
                });
            }
        }
    }
    lost
}

/// Reports lost replicas, so that they are not elected.
async fn report_lost(
    host: &Host,
    controller: &ControllerClient,
    identity: BrokerIdentity,
    lost: &[DirectoryAssignment],
    deadline: MonoMs,
) -> Result<(), StartError> {
    loop {
        match controller
            .call_with_deadline(host, deadline, requests::assign_replicas(identity, lost.to_vec()))
            .await
        {
            Ok(result) => return result.map_err(StartError::RejectedByController),
            Err(ControllerCallError::TimedOut) if host.mono() < deadline => {}
            Err(error) => {
                let reason = error.to_string();
                return Err(StartError::NoController { servers: "the quorum leader".to_owned(), reason });
            }
        }
    }
}

/// Waits, for a limited time, until this auto-joining node is a voter. An operator who sees three nodes
/// serving may stop one, which is safe only if all three vote.
async fn wait_until_voter(
    host: &Host,
    observed: &mut watch::Receiver<ObservedCluster>,
    local_key: ReplicaKey,
    progress: &StartupProgress,
) {
    progress.set("waiting to become a voter");
    let is_settled = |observed: &ObservedCluster| {
        !observed.voters.is_dynamic || observed.has_voter(local_key) || observed.is_decommissioned(local_key)
    };
    tokio::select! { biased;
        _ = observed.wait_for(is_settled) => {}
        () = host.sleep_until(host.mono().plus_ms(VOTER_WAIT_MS)) => {}
    }
}

/// Waits, for a limited time, until the nodes of a new cluster have registered. The first topic would otherwise get fewer
/// replicas by default.
async fn wait_for_other_brokers(
    host: &Host,
    quorum: &ControllerQuorum,
    observed: &mut watch::Receiver<ObservedCluster>,
    progress: &StartupProgress,
) {
    progress.set("waiting for the other brokers to register");
    let listed_count = quorum.voter.as_ref().map_or(0, |voter| voter.voters.len()).max(quorum.servers.len());
    let is_complete =
        |observed: &ObservedCluster| observed.image.brokers().len() >= listed_count.min(REPLICAS_DEFAULT_MAX);
    tokio::select! { biased;
        _ = observed.wait_for(is_complete) => {}
        () = host.sleep_until(host.mono().plus_ms(VOTER_WAIT_MS)) => {}
    }
}

/// Waits until `is_ready` holds, and returns the metadata image.
async fn wait_for_image(
    host: &Host,
    quorum: &ControllerQuorum,
    observed: &mut watch::Receiver<ObservedCluster>,
    deadline: MonoMs,
    is_ready: impl Fn(&ObservedCluster) -> bool,
) -> Result<MetadataImage, StartError> {
    let image = tokio::select! { biased;
        result = observed.wait_for(|observed| is_ready(observed)) => {
            result.ok().map(|observed| observed.image.clone())
        }
        () = host.sleep_until(deadline) => None,
    };
    image.ok_or_else(|| {
        if let Some(failure) = &observed.borrow().failure {
            return StartError::Fatal(failure.clone());
        }
        let reason = observed
            .borrow()
            .problem
            .clone()
            .unwrap_or_else(|| "none of the controllers is the leader".to_owned());
        StartError::NoController { servers: format_servers(&quorum.servers), reason }
    })
}

async fn prepare_log_dirs(host: &Host, dirs: &Arc<LogDirs>, image: &MetadataImage) -> Result<(), StartError> {
    let dirs = dirs.clone();
    let topic_ids = image.topic_ids().clone();
    let prepared = host.offload(Pool::Flush, move || {
        dirs.release_reserves_if_low();
        dirs.begin(|topic| topic_ids.get(topic).copied())
    });
    Ok(prepared.await?)
}

/// Registers the broker and returns its epoch. A previous process of this broker blocks the registration
/// until its session has expired, even after a clean shutdown.
async fn register_broker(
    host: &Host,
    controller: &ControllerClient,
    register: RegisterBroker,
    image: &MetadataImage,
    dirs: &LogDirs,
    deadline: MonoMs,
    progress: &StartupProgress,
) -> Result<BrokerEpoch, StartError> {
    let previous = image.broker(register.node.node).filter(|previous| !previous.is_fenced);
    let shares_directories = |previous: &&Arc<_>| {
        let previous: &klamm_cluster::image::BrokerRegistration = previous;
        previous.directories.iter().any(|id| register.directories.contains(id))
    };

    progress.set("registering with the controller");
    loop {
        match controller.call_with_deadline(host, deadline, requests::register_broker(register.clone())).await
        {
            Ok(Ok(epoch)) => return Ok(epoch),
            Ok(Err(ApiError { code: ErrorCode::DuplicateBrokerRegistration, .. })) => {
                let other_broker = previous.filter(|previous| !shares_directories(previous));
                let is_alive = match other_broker.and_then(|other| other.endpoints.first()) {
                    None => false,
                    Some(endpoint) => accepts_connections(host, &endpoint.host, endpoint.port).await,
                };
                if is_alive || host.mono().plus_ms(REGISTER_RETRY_MS) >= deadline {
                    let endpoint = previous.and_then(|previous| previous.endpoints.first());
                    let address_suffix = endpoint
                        .map(|endpoint| format!(", at {}:{}", endpoint.host, endpoint.port))
                        .unwrap_or_default();
                    let cluster_id = dirs.cluster_id().to_owned();
                    return Err(StartError::DuplicateBrokerId {
                        node: register.node.node,
                        cluster_id,
                        address_suffix,
                    });
                }

                progress.set(format!(
                    "waiting for the session of the previous process with node.id={} to expire",
                    register.node.node
                ));
                host.sleep_until(host.mono().plus_ms(REGISTER_RETRY_MS)).await;
            }
            Ok(Err(error)) => return Err(StartError::RejectedByController(error)),
            Err(ControllerCallError::TimedOut) if host.mono() < deadline => {}
            Err(error) => {
                let reason = error.to_string();
                return Err(StartError::NoController { servers: "the quorum leader".to_owned(), reason });
            }
        }
    }
}

/// Returns whether the address accepts connections.
async fn accepts_connections(host: &Host, name: &str, port: u16) -> bool {
    with_timeout(host, PROBE_TIMEOUT_MS, async { Ok(host.connect(name, port).await?) }).await.is_ok()
}
