//! A broker of a cluster with several nodes: it learns the metadata, registers, and opens what the cluster has given it. If
//! it is a controller, too, it takes its place among them first.
//!
//! It serves once it is unfenced, which it asks for when its listeners are open ([`Membership`](crate::kraft::membership)). Waits for
//! controllers as long as `initial.broker.registration.timeout.ms`, and says for whom.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use klamm_cluster::config::{Durability, TopicConfig};
use klamm_cluster::controller::{ApiError, BrokerIdentity, RegisterBroker, ReplicaPlace, questions};
use klamm_cluster::features::{KLAMM_CONTROLLER, KLAMM_FLUSHED, SUPPORTED_FEATURES};
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, NodeId};
use klamm_protocol::time::MonoMs;
use klamm_quorum::member::ReplicaKey;
use tokio::sync::watch;

use super::cluster::{cluster_of, log_settings, named, observer_settings, open};
use super::error::StartError;
use super::progress::Progress;
use super::registration::{mark, registration};
use super::serving::{Booted, layers_of, open_partitions};
use super::voting::vote;
use crate::config::{BrokerConfig, ControllerQuorum};
use crate::kraft::client::ControllerClient;
use crate::kraft::error::Unanswered;
use crate::kraft::follower::follow_observer;
use crate::kraft::member::{MemberHandle, observing};
use crate::kraft::membership::Membership;
use crate::kraft::observed::Observed;
use crate::kraft::remote::RemoteController;
use crate::peers::connection::within;
use crate::security::Security;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// Between two attempts.
const REGISTER_RETRY_MS: u64 = 500;
/// So long a broker that is taken for alive may take to answer.
const ALIVE_MS_MAX: u64 = 2_000;
/// So long a broker waits until its controller is a voter.
const VOTE_MS_MAX: u64 = 10_000;
const NO_LEADER_ADVICE: &str = ". A new cluster needs all its controllers. If most of them have lost their disks, see \
                                `klamm quorum recover --help`";

/// Everything up to serving. `bound` are the listeners' addresses.
pub(super) async fn join<H: Host>(
    host: &H,
    config: &BrokerConfig,
    quorum: &ControllerQuorum,
    security: &Arc<Security>,
    bound: &[(String, SocketAddr)],
    progress: &Progress,
) -> Result<Booted<H>, StartError> {
    let deadline = host.mono().plus_ms(quorum.registration_timeout_ms);
    let caller = &security.caller(config.controller_listener_name.as_deref());
    let (dirs, member, mut observed, joins) = match &quorum.voter {
        Some(voter) => {
            let voting = vote(host, config, (quorum, voter), security, &config.log_dirs, progress).await?;
            (voting.dirs, voting.member, voting.observed, voting.joins)
        }
        None => {
            let cluster_id = cluster_of(host, config, quorum, caller, deadline, progress).await?;
            let dirs = open(host, config, &config.log_dirs, cluster_id).await?;
            let settings = observing(observer_settings(config, quorum, &quorum.servers, &dirs));
            let (member, observed) =
                MemberHandle::start(host, settings, log_settings(config, quorum, caller, &dirs), None)
                    .await?;
            (dirs, member, observed, false)
        }
    };
    let has_caught_up = |observed: &Observed| {
        if let Some(why) = observed.not_ready_because() {
            let advice = if observed.leader.is_none() { NO_LEADER_ADVICE } else { "" };
            progress.set(format!("{why}; asking {}{advice}", named(&quorum.servers)));
        }
        observed.has_caught_up
    };
    let image = wait_for_image(host, quorum, &mut observed, deadline, has_caught_up).await?;
    if let Some(what) = unfit(&image, config) {
        return Err(StartError::Unfit { cluster_id: dirs.cluster_id().to_owned(), what });
    }
    if joins {
        wait_for_vote(
            host,
            &mut observed,
            ReplicaKey { node: config.node_id, directory: dirs.metadata_directory_id() },
            progress,
        )
        .await;
    }
    begin(host, &dirs, &image).await?;
    dirs.follow_cordons(&layers_of(config, &image));
    let cluster_id = dirs.cluster_id().to_owned();
    let controller = RemoteController::new(
        host.clone(),
        config.node_id,
        caller,
        cluster_id,
        observed.clone(),
        quorum.answer_timeout_ms,
    );
    let controller = Arc::new(controller);
    let mut node = registration(host, config, bound);
    // Kafka's controllers would only warn of it.
    let are_ours = quorum.voter.is_some()
        || image.controllers().values().all(|it| it.features.contains_key(KLAMM_CONTROLLER));
    if are_ours && TopicConfig::effective(&BTreeMap::new(), &config.layers).durability == Durability::Flushed
    {
        node.features.extend([mark(KLAMM_FLUSHED)]);
    }
    let register = RegisterBroker {
        node,
        rack: config.broker_rack.clone(),
        directories: dirs.online(),
        cordoned: dirs.cordoned(),
        previous_epoch: dirs.previous_epoch(),
        replaces_dead: false,
        silent_brokers: Vec::new(),
    };
    let client = ControllerClient::Remote(controller.clone());
    let epoch = registered(host, &client, register, &image, &dirs, deadline, progress).await?;
    let identity = BrokerIdentity { node: config.node_id, epoch };
    let lost = lost_replicas(&image, config.node_id, &dirs);
    if !lost.is_empty() {
        progress.set("reporting the replicas that were lost with a log directory");
        report_lost(host, &client, identity, &lost, deadline).await?;
    }
    // By what was before its registration this broker would lead what others lead by now
    // (`replication/tests/simulation.rs`).
    let knows_this = |observed: &Observed| {
        // A replica's new directory is reported only if the image names another one.
        let is_reported = |place: &ReplicaPlace| {
            let partition = observed.image.partition(place.topic, place.partition);
            partition.is_none_or(|it| {
                !it.replicas.contains(&identity.node)
                    || !dirs.online().contains(&it.directory_of(identity.node))
            })
        };
        observed.image.broker(identity.node).is_some_and(|known| known.epoch == identity.epoch)
            && lost.iter().all(is_reported)
    };
    let image = wait_for_image(host, quorum, &mut observed, deadline, knows_this).await?;
    progress.set("opening the partitions");
    let (published, coordinators, applier) = open_partitions(host, config, &dirs, &image).await;
    let follower = follow_observer(host, applier, &image, observed);
    let membership =
        Some(Membership::start(host, controller, follower.clone(), dirs.clone(), identity, quorum));
    Ok(Booted { published, member, follower, controller: client, identity, dirs, coordinators, membership })
}

/// The replicas that have no log here, after a start with other log directories than `image` knows. The controller finds
/// most of them by their directory, but a partition may have been moved without its knowing.
fn lost_replicas(image: &MetadataImage, node: NodeId, dirs: &LogDirs) -> Vec<ReplicaPlace> {
    let Some(earlier) = image.broker(node).filter(|_| image.metadata_version().has_directories()) else {
        return Vec::new();
    };
    let online = dirs.online();
    let has_changed = earlier.directories.len() != online.len()
        || !online.iter().all(|id| earlier.directories.contains(id));
    // The start that registered the new directories may have ended before its report.
    let is_gone = |id: DirectoryId| {
        ![DirectoryId::UNASSIGNED, DirectoryId::MIGRATING].contains(&id) && !online.contains(&id)
    };
    let mut lost = Vec::new();
    for topic in image.topics().values() {
        for (index, partition) in &topic.partitions {
            let is_replicated = partition.replicas.len() > 1 && partition.replicas.contains(&node);
            let may_be_lost = has_changed || is_gone(partition.directory_of(node));
            if is_replicated && may_be_lost && dirs.is_missing(&topic.name, *index) {
                lost.push(ReplicaPlace { topic: topic.id, partition: *index, directory: DirectoryId::LOST });
            }
        }
    }
    lost
}

/// Reports lost replicas before their logs are recreated. Once a log exists, nothing shows that it was lost.
async fn report_lost<H: Host>(
    host: &H,
    controller: &ControllerClient<H>,
    identity: BrokerIdentity,
    lost: &[ReplicaPlace],
    deadline: MonoMs,
) -> Result<(), StartError> {
    loop {
        match controller.ask_by(host, deadline, questions::assign_replicas(identity, lost.to_vec())).await {
            Ok(result) => return result.map_err(StartError::Refused),
            Err(Unanswered::TimedOut) if host.mono() < deadline => {}
            Err(error) => {
                let reason = error.to_string();
                return Err(StartError::NoController { servers: "the quorum's leader".to_owned(), reason });
            }
        }
    }
}

/// Who is told that three nodes serve may kill one: so a node that asks for a vote has it first, unless that takes long.
async fn wait_for_vote<H: Host>(
    host: &H,
    observed: &mut watch::Receiver<Observed>,
    own: ReplicaKey,
    progress: &Progress,
) {
    progress.set("waiting to be made a voter");
    let votes = |observed: &Observed| !observed.voters.is_dynamic || observed.has_voter(own);
    tokio::select! { biased;
        _ = observed.wait_for(votes) => {}
        () = host.sleep_until(host.mono().plus_ms(VOTE_MS_MAX)) => {}
    }
}

/// The metadata, once it is as far as `is_enough` says.
async fn wait_for_image<H: Host>(
    host: &H,
    quorum: &ControllerQuorum,
    observed: &mut watch::Receiver<Observed>,
    deadline: MonoMs,
    is_enough: impl Fn(&Observed) -> bool,
) -> Result<MetadataImage, StartError> {
    let image = tokio::select! { biased;
        found = observed.wait_for(|observed| is_enough(observed)) => {
            found.ok().map(|observed| observed.image.clone())
        }
        () = host.sleep_until(deadline) => None,
    };
    image.ok_or_else(|| {
        if let Some(failure) = &observed.borrow().failure {
            return StartError::Lost(failure.clone());
        }
        let reason = observed.borrow().trouble.clone().unwrap_or_else(|| "none of them leads".to_owned());
        StartError::NoController { servers: named(&quorum.servers), reason }
    })
}

/// What the cluster relies on and this build does not do, with what to change.
fn unfit(image: &MetadataImage, config: &BrokerConfig) -> Option<String> {
    for (name, level) in image.features() {
        let known = SUPPORTED_FEATURES.iter().find(|feature| *feature.name == **name);
        let (level_min, level_max) = known.map_or((0, 0), |feature| (feature.level_min, feature.level_max));
        if *level != 0 && !(level_min..=level_max).contains(level) {
            return Some(format!(
                "has {name} at level {level}, and this build knows {level_min} to {level_max}; start a newer one"
            ));
        }
    }
    if !image.acls().is_empty() && !config.has_authorizer {
        return Some(
            "has ACLs, and here clients would be let past them; set authorizer.class.name as on its other brokers"
                .to_owned(),
        );
    }
    let is_tiered = |name: &str| {
        image
            .topic_setting(name, "remote.storage.enable")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    };
    let tiered = image.topic_ids().keys().find(|name| is_tiered(name))?;
    Some(format!(
        "keeps the topic {tiered} in remote storage, which Klamm does not read yet; it may join clusters without"
    ))
}

async fn begin<H: Host>(host: &H, dirs: &Arc<LogDirs>, image: &MetadataImage) -> Result<(), StartError> {
    let (dirs, topic_ids) = (dirs.clone(), image.topic_ids().clone());
    let begun = host.offload(Pool::Flush, move || {
        dirs.open_reserves();
        dirs.begin(|topic| topic_ids.get(topic).copied())
    });
    Ok(begun.await?)
}

/// The broker's epoch. An earlier process of this broker counts until its session has ended, also after a clean stop (B5).
async fn registered<H: Host>(
    host: &H,
    controller: &ControllerClient<H>,
    register: RegisterBroker,
    image: &MetadataImage,
    dirs: &LogDirs,
    deadline: MonoMs,
    progress: &Progress,
) -> Result<BrokerEpoch, StartError> {
    let earlier = image.broker(register.node.node).filter(|earlier| !earlier.is_fenced);
    let is_own = |earlier: &&Arc<_>| {
        let earlier: &klamm_cluster::image::BrokerRegistration = earlier;
        earlier.directories.iter().any(|id| register.directories.contains(id))
    };
    progress.set("registering with the controller");
    loop {
        match controller.ask_by(host, deadline, questions::register_broker(register.clone())).await {
            Ok(Ok(epoch)) => return Ok(epoch),
            Ok(Err(ApiError { code: ErrorCode::DuplicateBrokerRegistration, .. })) => {
                let others = earlier.filter(|earlier| !is_own(earlier));
                let is_alive = match others.and_then(|other| other.endpoints.first()) {
                    None => false,
                    Some(at) => answers(host, &at.host, at.port).await,
                };
                if is_alive || host.mono().plus_ms(REGISTER_RETRY_MS) >= deadline {
                    let endpoint = earlier.and_then(|earlier| earlier.endpoints.first());
                    let at = endpoint.map(|at| format!(", at {}:{}", at.host, at.port)).unwrap_or_default();
                    let cluster_id = dirs.cluster_id().to_owned();
                    return Err(StartError::Taken { node: register.node.node, cluster_id, at });
                }
                progress.set(format!(
                    "waiting until the controller takes the process that was node {} before for gone",
                    register.node.node
                ));
                host.sleep_until(host.mono().plus_ms(REGISTER_RETRY_MS)).await;
            }
            Ok(Err(error)) => return Err(StartError::Refused(error)),
            Err(Unanswered::TimedOut) if host.mono() < deadline => {}
            Err(error) => {
                let reason = error.to_string();
                return Err(StartError::NoController { servers: "the quorum's leader".to_owned(), reason });
            }
        }
    }
}

/// True if a node is there.
async fn answers<H: Host>(host: &H, name: &str, port: u16) -> bool {
    within(host, ALIVE_MS_MAX, async { Ok(host.connect(name, port).await?) }).await.is_ok()
}
