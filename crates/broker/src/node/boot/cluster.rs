//! Determines which cluster a node belongs to, and opens its directories for that cluster.
//!
//! **Invariant:** a directory is only formatted with a cluster id that comes from a controller or from the
//! operator who bootstraps the cluster.

use std::path::PathBuf;
use std::sync::Arc;

use klamm_cluster::features::{KLAMM_CONTROLLER, KRAFT_VERSION};
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_log::directory::meta_properties;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::describe_cluster::DescribeClusterRequest;
use klamm_protocol::time::MonoMs;
use klamm_quorum::observer::{Address, ObserverSettings};

use super::error::StartError;
use super::progress::Progress;
use super::registration::draw_uuid;
use crate::config::{BrokerConfig, ControllerQuorum, HostPort};
use crate::kraft::member::LogSettings;
use crate::kraft::past::Past;
use crate::peers::connection::{Peer, within};
use crate::security::Caller;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// The DescribeCluster endpoint type for controllers (KIP-919).
const CONTROLLERS: i8 = 2;
/// The first DescribeCluster version that has endpoint types.
const DESCRIBE_VERSION_MIN: i16 = 1;
/// The delay between two attempts to contact all controllers.
const ASK_RETRY_MS: u64 = 500;

/// Returns a broker's cluster id, from its directories or else from the controllers.
///
/// An unreachable controller is retried until `deadline`. An error that waiting cannot fix is returned
/// immediately.
pub(super) async fn cluster_of<H: Host>(
    host: &H,
    config: &BrokerConfig,
    quorum: &ControllerQuorum,
    caller: &Caller,
    deadline: MonoMs,
    progress: &Progress,
) -> Result<String, StartError> {
    loop {
        let answer = ask_controllers(host, quorum, caller, &quorum.servers).await;
        if let Some(id) = agreed_cluster(host, config, answer.as_ref().ok()).await? {
            return Ok(id);
        }
        let (reason, may_pass) = answer.err().unwrap_or_default();
        if !may_pass || host.mono() >= deadline {
            return Err(StartError::NoController { servers: named(&quorum.servers), reason });
        }
        progress.set(format!(
            "waiting for one of the controllers {} to respond; {reason}",
            named(&quorum.servers)
        ));
        host.sleep_until(host.mono().plus_ms(ASK_RETRY_MS)).await;
    }
}

/// Returns this node's cluster id, or else the one that `controller` reports. Fails if the two differ.
pub(super) async fn agreed_cluster<H: Host>(
    host: &H,
    config: &BrokerConfig,
    found: Option<&Found>,
) -> Result<Option<String>, StartError> {
    match (known_cluster(host, config).await, found) {
        (Some(known), Some(Found { cluster_id, server, .. })) if known != *cluster_id => {
            Err(StartError::OtherCluster { known, theirs: cluster_id.clone(), servers: server.to_string() })
        }
        (known, _) => Ok(known.or_else(|| found.map(|found| found.cluster_id.clone()))),
    }
}

/// Returns the settings with which a node follows its cluster's metadata log.
pub(super) fn observer_settings(
    config: &BrokerConfig,
    quorum: &ControllerQuorum,
    servers: &[HostPort],
    dirs: &LogDirs,
) -> ObserverSettings {
    ObserverSettings {
        cluster_id: dirs.cluster_id().to_owned(),
        node: config.node_id,
        directory: dirs.metadata_directory_id(),
        bootstrap_servers: servers.iter().map(address).collect(),
        fetch_timeout_ms: quorum.fetch_timeout_ms,
        retry_backoff_ms: quorum.retry_backoff_ms,
        fetch_bytes_max: quorum.fetch_max_bytes,
        fetch_snapshot_bytes_max: quorum.fetch_snapshot_max_bytes,
    }
}

/// Returns the settings of the node's own replica of the metadata log.
pub(super) fn log_settings(
    config: &BrokerConfig,
    quorum: &ControllerQuorum,
    caller: &Caller,
    dirs: &LogDirs,
) -> LogSettings {
    LogSettings {
        dir: dirs.metadata_path(),
        caller: caller.named(format!("raft-client-{}", config.node_id)),
        reserve: dirs.metadata_reserve(),
        snapshot_after_bytes: config.metadata_snapshot_after_bytes,
        request_ms_max: quorum.request_timeout_ms,
    }
}

/// Reads which kind of quorum this node's metadata directory belongs to.
pub(super) async fn read_past<H: Host>(host: &H, config: &BrokerConfig) -> Result<Past, StartError> {
    let disk = host.disk();
    let dir = config.metadata_log_dir.join(METADATA_DIRECTORY);
    Ok(host.offload(Pool::Flush, move || Past::read(&*disk, &dir)).await?)
}

/// Returns the cluster id stored in the directories or, for new directories, the configured one.
async fn known_cluster<H: Host>(host: &H, config: &BrokerConfig) -> Option<String> {
    let disk = host.disk();
    let mut paths = config.log_dirs.clone();
    paths.push(config.metadata_log_dir.clone());
    let of_disk = host.offload(Pool::Flush, move || {
        let read = |path| meta_properties::read(&*disk, path).ok().flatten();
        paths.iter().find_map(|path| read(path)).map(|properties| properties.cluster_id)
    });
    of_disk.await.or_else(|| config.cluster_id.clone())
}

/// A controller that responded, and what it reported.
pub(super) struct Found {
    pub(super) server: HostPort,
    pub(super) cluster_id: String,
    /// Whether it is a Klamm controller, as opposed to one of Apache Kafka.
    pub(super) is_ours: bool,
    /// The voters that the controller knows of.
    pub(super) voters: Vec<(NodeId, HostPort)>,
    /// Whether the quorum is dynamic, with its voters recorded in the log.
    pub(super) is_dynamic: bool,
    /// The leader of the quorum, if the controller knows of one.
    pub(super) leader: Option<NodeId>,
}

/// Returns the first of `servers` that responds as a controller. Otherwise returns the last server's error,
/// and whether a retry may help.
pub(super) async fn ask_controllers<H: Host>(
    host: &H,
    quorum: &ControllerQuorum,
    caller: &Caller,
    servers: &[HostPort],
) -> Result<Found, (String, bool)> {
    let request = DescribeClusterRequest { endpoint_type: CONTROLLERS, ..Default::default() };
    let mut refused = ("no controller responded".to_owned(), false);
    for server in servers {
        let asking = async {
            let peer = Peer::connect(host, &server.host, server.port, caller).await?;
            peer.ask(&request, DESCRIBE_VERSION_MIN).await
        };
        refused = match within(host, quorum.request_timeout_ms, asking).await {
            Ok((peer, answer)) => match ErrorCode::of(answer.error_code) {
                ErrorCode::None => {
                    let voters = answer.brokers.iter().filter_map(|voter| {
                        let address =
                            HostPort { host: voter.host.to_string(), port: u16::try_from(voter.port).ok()? };
                        Some((NodeId(voter.broker_id), address))
                    });
                    return Ok(Found {
                        server: server.clone(),
                        cluster_id: answer.cluster_id.to_string(),
                        is_ours: peer.feature_level(KLAMM_CONTROLLER).is_some(),
                        voters: voters.collect(),
                        is_dynamic: peer.feature_level(KRAFT_VERSION) > Some(0),
                        leader: (answer.controller_id >= 0).then_some(NodeId(answer.controller_id)),
                    });
                }
                ErrorCode::MismatchedEndpointType => {
                    (format!("{server} is a listener of a broker, not of a controller"), refused.1)
                }
                error => (format!("{server} responded with {}", error.name()), refused.1),
            },
            Err(error) => (format!("{server}: {error}"), true),
        };
    }
    Err(refused)
}

pub(super) fn named(servers: &[HostPort]) -> String {
    servers.iter().map(HostPort::to_string).collect::<Vec<_>>().join(",")
}

fn address(server: &HostPort) -> Address {
    Address { host: server.host.clone(), port: server.port }
}

/// Opens the directories in `paths`, and formats new ones for the cluster.
pub(super) async fn open<H: Host>(
    host: &H,
    config: &BrokerConfig,
    paths: &[PathBuf],
    cluster_id: String,
) -> Result<Arc<LogDirs>, StartError> {
    let disk = host.disk();
    let drawing = host.clone();
    let node = config.node_id;
    let paths = paths.to_vec();
    let metadata_path = config.metadata_log_dir.clone();
    let opened = host.offload(Pool::Flush, move || {
        let draw = || draw_uuid(&drawing);
        let dirs = LogDirs::open(disk, &paths, &metadata_path, node, Some(&cluster_id), draw)?;
        dirs.open_reserves();
        dirs.write_properties()?;
        Ok::<_, StartError>(Arc::new(dirs))
    });
    opened.await
}
