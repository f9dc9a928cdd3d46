//! Which cluster a node belongs to, and its directories with it.
//!
//! **Invariant:** a directory is taken for no cluster that neither a controller nor whoever founds it has named.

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

/// Controllers, as an endpoint type of DescribeCluster, which knows them from this version on (KIP-919).
const CONTROLLERS: i8 = 2;
const DESCRIBE_VERSION_MIN: i16 = 1;
/// Between two rounds of questions to all controllers.
const ASK_RETRY_MS: u64 = 500;

/// The id of a broker's cluster: what its directories say, else the controllers. Who does not answer is given time; what
/// no waiting mends is told at once.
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
        progress.set(format!("waiting for one of the controllers {}; {reason}", named(&quorum.servers)));
        host.sleep_until(host.mono().plus_ms(ASK_RETRY_MS)).await;
    }
}

/// The id that this node knows, or else `found`; they must not differ.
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

/// How a node follows the metadata log of its cluster.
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

/// Where its copy of that log is.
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

/// The quorum that this node's metadata directory has known.
pub(super) async fn read_past<H: Host>(host: &H, config: &BrokerConfig) -> Result<Past, StartError> {
    let disk = host.disk();
    let dir = config.metadata_log_dir.join(METADATA_DIRECTORY);
    Ok(host.offload(Pool::Flush, move || Past::read(&*disk, &dir)).await?)
}

/// What the directories say, or the environment for new ones.
async fn known_cluster<H: Host>(host: &H, config: &BrokerConfig) -> Option<String> {
    let (disk, mut paths) = (host.disk(), config.log_dirs.clone());
    paths.push(config.metadata_log_dir.clone());
    let of_disk = host.offload(Pool::Flush, move || {
        let read = |path| meta_properties::read(&*disk, path).ok().flatten();
        paths.iter().find_map(|path| read(path)).map(|properties| properties.cluster_id)
    });
    of_disk.await.or_else(|| config.cluster_id.clone())
}

/// A controller that answers.
pub(super) struct Found {
    pub(super) server: HostPort,
    pub(super) cluster_id: String,
    /// It is not one of Apache Kafka's.
    pub(super) is_ours: bool,
    /// The voters that it knows.
    pub(super) voters: Vec<(NodeId, HostPort)>,
    /// Its log names them.
    pub(super) is_dynamic: bool,
    /// The quorum's leader, if it knows one.
    pub(super) leader: Option<NodeId>,
}

/// The first of `servers` that answers; or what the last one said, and whether another time may help.
pub(super) async fn ask_controllers<H: Host>(
    host: &H,
    quorum: &ControllerQuorum,
    caller: &Caller,
    servers: &[HostPort],
) -> Result<Found, (String, bool)> {
    let request = DescribeClusterRequest { endpoint_type: CONTROLLERS, ..Default::default() };
    let mut refused = ("nobody answers".to_owned(), false);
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
                    (format!("{server} is a listener of a broker"), refused.1)
                }
                error => (format!("{server} answers {}", error.name()), refused.1),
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

/// Opens the directories in `paths`, and makes new ones this cluster's.
pub(super) async fn open<H: Host>(
    host: &H,
    config: &BrokerConfig,
    paths: &[PathBuf],
    cluster_id: String,
) -> Result<Arc<LogDirs>, StartError> {
    let (disk, drawing, node) = (host.disk(), host.clone(), config.node_id);
    let (paths, metadata_path) = (paths.to_vec(), config.metadata_log_dir.clone());
    let opened = host.offload(Pool::Flush, move || {
        let draw = || draw_uuid(&drawing);
        let dirs = LogDirs::open(disk, &paths, &metadata_path, node, Some(&cluster_id), draw)?;
        dirs.open_reserves();
        dirs.write_properties()?;
        Ok::<_, StartError>(Arc::new(dirs))
    });
    opened.await
}
