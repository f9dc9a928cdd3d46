//! Starts a standalone node, which is a KRaft quorum of one.
//!
//! The node runs the same metadata log as a controller in a cluster. It opens no controller port and sends no
//! heartbeats: the broker calls its controller directly, and registers and unfences itself.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use klamm_cluster::controller::requests::{self, TypedRequest};
use klamm_cluster::controller::{BrokerIdentity, NodeRegistration, RegisterBroker, ScramChange};
use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::control::Voter;
use klamm_config::{BrokerConfig, HostPort, MetadataLogLimits};
use klamm_protocol::ids::DirectoryId;
use klamm_quorum::member::MemberSettings;
use klamm_quorum::observer::ObserverSettings;
use tokio::sync::watch;

use super::cluster::read_stored_quorum;
use super::error::StartError;
use super::own_address::is_this_node;
use super::registration::{
    controller_endpoints, controller_listeners, controller_settings, random_uuid, registration,
};
use super::serving::{BootedNode, config_layers_from_image, open_partitions};
use crate::kraft::active::ActiveController;
use crate::kraft::client::{ControllerClient, LocalController};
use crate::kraft::error::{ControllerCallError, MetadataError};
use crate::kraft::follower::spawn_follower;
use crate::kraft::inspect::InspectedLog;
use crate::kraft::member::{
    ControllerOptions, MemberHandle, MetadataLogSettings, SoleCopy, StandaloneOptions,
};
use crate::kraft::observed::ObservedCluster;
use crate::kraft::stored_quorum::{self, StoredQuorum};
use crate::node::lone_clock;
use crate::security::{NodeSecurity, OutboundIdentity};
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// The value of all quorum timeouts. None of them ever expires, because the only voter has no other node to
/// wait for.
const QUORUM_TIMEOUT_MS: u64 = 2_000;
/// The most metadata that is written between two snapshots. A start decodes the records after the last snapshot twice,
/// and holds them in memory until the node has elected itself. Each restart adds two records for every partition, so
/// with Kafka's default of 20 MiB, restarts would grow slower and need several times the memory.
const SNAPSHOT_AFTER_BYTES_MAX: u64 = 512 << 10;

/// Prepares everything that the node needs before it serves. `bound` holds the listeners' addresses.
pub(super) async fn start(
    host: &Host,
    config: &BrokerConfig,
    security: &Arc<NodeSecurity>,
    bound: &[(String, SocketAddr)],
) -> Result<BootedNode, StartError> {
    check_sole_controller(host, config).await?;
    let (standalone, voter) = open(host, config).await?;
    let dirs = standalone.dirs.clone();
    let voter_directory = voter.directory;
    let (member, observed) = start_quorum(host, config, standalone, voter).await?;
    let registered = async {
        let controller = StartingController::wait_until_elected(&member, &observed).await?;
        let identity = controller.register(host, config, bound, &dirs).await?;
        Ok((controller.active, identity))
    };
    let (active, identity) = match registered.await {
        Ok(registered) => registered,
        // If the log failed, report that failure, because it is the root cause.
        Err(error) => return Err(member.stop().await.map_or_else(StartError::from, |_| error)),
    };
    let image = observed.borrow().image.clone();
    let (published, coordinators, applier) = open_partitions(host, config, security, &dirs, &image).await;
    let follower = spawn_follower(host, applier, &image, observed);
    let controller =
        ControllerClient::Local(LocalController { active, follower: follower.clone(), voter_directory });
    Ok(BootedNode { published, member, follower, controller, identity, dirs, coordinators, membership: None })
}

/// Returns whether `server` is a loopback or wildcard address that cannot split a cluster, because it has
/// this node's port or no cluster ID is configured.
fn is_harmless(config: &BrokerConfig, server: &HostPort) -> bool {
    let address = server.host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let is_localhost =
        server.host.eq_ignore_ascii_case("localhost") || address == Some(Ipv6Addr::LOCALHOST.into());
    let is_own_port =
        config.controller_listeners.first().is_some_and(|listener| listener.bind.port == server.port);
    let is_local = is_localhost || server.is_wildcard();
    let is_loopback = is_local || address.is_some_and(|address| address.is_loopback());
    is_local && is_own_port || is_loopback && config.cluster_id.is_none()
}

/// Fails if a new node's only bootstrap server is another node.
///
/// Kafka grows a quorum by giving every node the first controller as its only bootstrap server. In Klamm,
/// each of those nodes would become a separate cluster.
async fn check_sole_controller(host: &Host, config: &BrokerConfig) -> Result<(), StartError> {
    let Some(server) = &config.sole_controller else { return Ok(()) };
    if read_stored_quorum(host, config).await? != StoredQuorum::Empty
        || is_harmless(config, server)
        || is_this_node(host, config, server).await
    {
        return Ok(());
    }
    Err(StartError::NotTheSoleController { server: server.to_string() })
}

/// Locks the directories, and checks that this node may lead their metadata log. Nothing is written before
/// that check. Also returns this node's voter identity.
async fn open(host: &Host, config: &BrokerConfig) -> Result<(StandaloneOptions, Voter), StartError> {
    let disk = host.disk();
    let paths = config.log_dirs.clone();
    let metadata_path = config.metadata_log_dir.clone();
    let node = config.node_id;
    let capabilities = config.capabilities();
    let configured_id = config.cluster_id.clone();
    let now = host.wall();
    let job_host = host.clone();
    let endpoints = controller_endpoints(config);

    let opened = host.offload(Pool::Flush, move || {
        let dirs =
            LogDirs::open(disk.clone(), &paths, &metadata_path, node, configured_id.as_deref(), || {
                random_uuid(&job_host)
            })?;
        let voter = Voter { node, directory: dirs.metadata_directory_id(), endpoints };
        let was_clean = dirs.was_metadata_clean();
        let inspected =
            match InspectedLog::read(&*disk, dirs.metadata_path(), &voter, capabilities, was_clean) {
                Ok(inspected) => inspected,
                Err(error) => {
                    dirs.release_unused();
                    return Err(error.into());
                }
            };

        lone_clock::resume(&job_host, &metadata_path);
        dirs.release_reserves_if_low();
        dirs.begin(|topic| inspected.image().topic_ids().get(topic).copied())?;
        let voter = if inspected.is_new {
            // A new directory gets a dynamic quorum (ADR 0001).
            stored_quorum::bootstrap_quorum(&*disk, &dirs.metadata_path(), voter.clone(), now)?;
            voter
        } else {
            // Keep the recorded endpoints. They only matter if Kafka or a cluster takes over the directory.
            inspected
                .voters()
                .first()
                .cloned()
                .unwrap_or(Voter { directory: DirectoryId::UNASSIGNED, ..voter })
        };

        let log = SoleCopy { was_clean: was_clean && !inspected.has_torn_write, end: inspected.end };
        let standalone = StandaloneOptions { log, dirs: Arc::new(dirs) };
        Ok::<_, StartError>((standalone, voter))
    });
    opened.await
}

async fn start_quorum(
    host: &Host,
    config: &BrokerConfig,
    standalone: StandaloneOptions,
    voter: Voter,
) -> Result<(MemberHandle, watch::Receiver<ObservedCluster>), MetadataError> {
    let dirs = &standalone.dirs;
    let settings = MemberSettings {
        observer: ObserverSettings {
            cluster_id: dirs.cluster_id().to_owned(),
            node: config.node_id,
            directory: dirs.metadata_directory_id(),
            bootstrap_servers: Vec::new(),
            fetch_timeout_ms: QUORUM_TIMEOUT_MS,
            retry_backoff_ms: QUORUM_TIMEOUT_MS,
            fetch_bytes_max: 0,
            fetch_snapshot_bytes_max: 0,
        },
        endpoints: voter.endpoints.clone(),
        election_timeout_ms: QUORUM_TIMEOUT_MS,
        election_backoff_ms_max: QUORUM_TIMEOUT_MS,
        recovery_wait: Default::default(),
        has_crashed: false,
        stopped_nodes: Vec::new(),
    };

    let log = MetadataLogSettings {
        dir: dirs.metadata_path(),
        identity: OutboundIdentity::plain(format!("raft-client-{}", config.node_id)),
        reserve: dirs.metadata_reserve(),
        limits: MetadataLogLimits {
            snapshot_after_bytes: config.metadata_log.snapshot_after_bytes.min(SNAPSHOT_AFTER_BYTES_MAX),
            ..config.metadata_log
        },
        request_timeout_ms: QUORUM_TIMEOUT_MS,
    };

    let controller = ControllerOptions {
        voters: vec![voter],
        settings: controller_settings(config),
        initial_users: config.bootstrap_users.initial(&|| host.random()),
        standalone: Some(standalone),
    };
    MemberHandle::start(host, settings, log, Some(controller)).await
}

/// The node's controller while the broker starts, before any partition is open.
struct StartingController<'a> {
    active: ActiveController,
    observed: &'a watch::Receiver<ObservedCluster>,
}

impl<'a> StartingController<'a> {
    /// Waits until the node has elected itself and the cluster's bootstrap records are committed.
    async fn wait_until_elected(
        member: &MemberHandle,
        observed: &'a watch::Receiver<ObservedCluster>,
    ) -> Result<Self, StartError> {
        let active = member.active().wait_for(Option::is_some).await.ok().and_then(|active| active.clone());
        let this = Self { active: active.ok_or(MetadataError::EarlierWriteFailed)?, observed };
        // The controller first runs its startup commands. This command changes nothing, and completes after
        // them.
        this.call(requests::abort_open_transaction()).await?.map_err(StartError::RejectedByController)?;
        if this.image().is_empty() {
            return Err(MetadataError::NoSpace.into());
        }
        Ok(this)
    }

    /// Registers the node as controller and as broker, and unfences the broker.
    async fn register(
        &self,
        host: &Host,
        config: &BrokerConfig,
        bound: &[(String, SocketAddr)],
        dirs: &LogDirs,
    ) -> Result<BrokerIdentity, StartError> {
        self.add_users(config).await?;
        dirs.update_cordons(&config_layers_from_image(config, &self.image()));

        let registration = registration(host, config, bound, dirs);
        let controller_registration =
            NodeRegistration { endpoints: controller_listeners(config), ..registration.clone() };
        self.call(requests::register_controller(controller_registration))
            .await?
            .map_err(StartError::RejectedByController)?;

        let register = RegisterBroker {
            node: registration,
            rack: config.broker_rack.clone(),
            directories: dirs.online(),
            cordoned: dirs.cordoned(),
            previous_epoch: dirs.previous_epoch(),
            // This process holds the lock on the directories, so the previous process has exited.
            replaces_dead: true,
            silent_brokers: Vec::new(),
        };
        let epoch = self
            .call(requests::register_broker(register))
            .await?
            .map_err(StartError::RejectedByController)?;

        let identity = BrokerIdentity { node: config.node_id, epoch };
        self.call(requests::unfence_broker(identity)).await?.map_err(StartError::RejectedByController)?;
        Ok(identity)
    }

    async fn add_users(&self, config: &BrokerConfig) -> Result<(), StartError> {
        let existing = self.image().scram().clone();
        let is_missing =
            |user: &ScramChange| !existing.contains_key(&(user.mechanism, user.user.as_str().into()));
        if let Some(missing) = config.bootstrap_users.for_new_cluster.iter().find(|user| is_missing(user)) {
            return Err(StartError::AlreadyBootstrapped(missing.user.clone()));
        }

        if let Some((admin, replaces)) = &config.bootstrap_users.admin
            && (*replaces || is_missing(admin))
        {
            let results = self.call(requests::alter_scram(vec![admin.clone()])).await?;
            results
                .into_iter()
                .try_for_each(|(_, result)| result)
                .map_err(StartError::RejectedByController)?;
        }

        if !existing.is_empty() && !config.protocols.values().any(|protocol| protocol.has_sasl()) {
            tracing::warn!(
                "this cluster has SCRAM users, but no listener requires authentication; check whether \
                 --secure or a listener setting is missing"
            );
        }
        Ok(())
    }

    async fn call<A>(&self, request: TypedRequest<A>) -> Result<A, MetadataError> {
        self.active.call(request).await.map_err(|error| match error {
            ControllerCallError::DiskFull => MetadataError::NoSpace,
            ControllerCallError::NotController
            | ControllerCallError::TimedOut
            | ControllerCallError::Stopped => MetadataError::EarlierWriteFailed,
        })
    }

    fn image(&self) -> MetadataImage {
        self.observed.borrow().image.clone()
    }
}
