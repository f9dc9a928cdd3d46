//! A node that is its own controller: it leads the metadata log in its own directory.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use klamm_cluster::controller::{
    BrokerIdentity, Controller, NodeRegistration, RegisterBroker, ScramChange, questions, with_first_users,
};
use klamm_cluster::metadata_log::control::Voter;
use klamm_cluster::record::MetadataRecord;
use klamm_cluster::replay::Replay;

use super::cluster::read_past;
use super::error::StartError;
use super::registration::{
    controller_endpoints, controller_listeners, controller_settings, draw_uuid, registration,
};
use super::seat::is_this_node;
use super::serving::{Booted, layers_of, open_partitions};
use crate::config::{BrokerConfig, HostPort};
use crate::metadata::inspect::Inspected;
use crate::metadata::parts::Starting;
use crate::metadata::past::Past;
use crate::metadata::store::{MetadataStore, Settings};
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// Everything up to serving. `bound` are the listeners' addresses.
pub(super) async fn found<H: Host>(
    host: &H,
    config: &BrokerConfig,
    bound: &[(String, SocketAddr)],
) -> Result<Booted<H>, StartError> {
    refuse_another_controller(host, config).await?;
    let Opened { dirs, mut store, replay, bootstrap } = open(host, config).await?;
    let dirs = Arc::new(dirs);
    let now = host.wall();
    let (store, first_offset) = host
        .offload(Pool::Flush, move || {
            let led = store.lead(now);
            (store, led)
        })
        .await;
    let first_offset = first_offset?;
    let mut controller = Controller::new(controller_settings(config), replay);
    let is_empty = controller.is_empty();
    controller.advance_to(first_offset);
    let mut metadata = Starting::new(host.clone(), controller, store);
    metadata.ask(questions::abort_open_transaction()).await?.map_err(StartError::Refused)?;
    if is_empty || bootstrap.is_some() {
        let bootstrap = Some(with_first_users(bootstrap, &config.first_users.of_new_cluster));
        metadata.ask(questions::bootstrap(bootstrap)).await?.map_err(StartError::Refused)?;
    }
    add_users(config, &mut metadata).await?;
    dirs.follow_cordons(&layers_of(config, metadata.image()));
    let registration = registration(host, config, bound);
    let of_controller = NodeRegistration { endpoints: controller_listeners(config), ..registration.clone() };
    metadata.ask(questions::register_controller(of_controller)).await?.map_err(StartError::Refused)?;
    let register = RegisterBroker {
        node: registration,
        rack: config.broker_rack.clone(),
        directories: dirs.online(),
        cordoned: dirs.cordoned(),
        previous_epoch: dirs.previous_epoch(),
        // The lock on the directories is ours.
        replaces_dead: true,
        silent_brokers: Vec::new(),
    };
    let epoch = metadata.ask(questions::register_broker(register)).await?.map_err(StartError::Refused)?;
    let identity = BrokerIdentity { node: config.node_id, epoch };
    metadata.ask(questions::unfence_broker(identity)).await?.map_err(StartError::Refused)?;
    let (published, coordinators, applier) = open_partitions(host, config, &dirs, metadata.image()).await;
    let metadata = metadata.start(dirs.clone(), applier);
    Ok(Booted { published, metadata, identity, dirs, coordinators, membership: None })
}

/// True for a loopback or wildcard address that cannot split a cluster: it has this node's port, or no cluster id is given.
fn is_harmless(config: &BrokerConfig, server: &HostPort) -> bool {
    let address = server.host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let is_localhost =
        server.host.eq_ignore_ascii_case("localhost") || address == Some(Ipv6Addr::LOCALHOST.into());
    let is_own_port = config.controller_listeners.first().is_some_and(|own| own.bind.port == server.port);
    let is_local = is_localhost || server.is_wildcard();
    let is_loopback = is_local || address.is_some_and(|address| address.is_loopback());
    is_local && is_own_port || is_loopback && config.cluster_id.is_none()
}

/// Kafka grows a quorum by giving every node the first controller as its only bootstrap server. Each of those nodes would
/// become a cluster of its own here.
async fn refuse_another_controller<H: Host>(host: &H, config: &BrokerConfig) -> Result<(), StartError> {
    let Some(server) = &config.sole_controller else { return Ok(()) };
    if read_past(host, config).await? != Past::Empty
        || is_harmless(config, server)
        || is_this_node(host, config, server).await
    {
        return Ok(());
    }
    Err(StartError::NotTheSoleController { server: server.to_string() })
}

async fn add_users<H: Host>(config: &BrokerConfig, metadata: &mut Starting<H>) -> Result<(), StartError> {
    let known = metadata.image().scram().clone();
    let is_missing = |user: &ScramChange| !known.contains_key(&(user.mechanism, user.user.as_str().into()));
    if let Some(late) = config.first_users.of_new_cluster.iter().find(|user| is_missing(user)) {
        return Err(StartError::NotFirst(late.user.clone()));
    }
    if let Some((admin, replaces)) = &config.first_users.admin
        && (*replaces || is_missing(admin))
    {
        let results = metadata.ask(questions::alter_scram(vec![admin.clone()])).await?;
        results.into_iter().try_for_each(|(_, result)| result).map_err(StartError::Refused)?;
    }
    if !known.is_empty() && !config.protocols.values().any(|protocol| protocol.has_sasl()) {
        tracing::warn!(
            "this cluster has users, and no listener asks for a login; is --secure or a setting missing?"
        );
    }
    Ok(())
}

struct Opened {
    dirs: LogDirs,
    store: MetadataStore,
    replay: Replay,
    bootstrap: Option<Vec<MetadataRecord>>,
}

async fn open<H: Host>(host: &H, config: &BrokerConfig) -> Result<Opened, StartError> {
    let disk = host.disk();
    let paths = config.log_dirs.clone();
    let metadata_path = config.metadata_log_dir.clone();
    let (node, has_authorizer) = (config.node_id, config.has_authorizer);
    let wanted = config.cluster_id.clone();
    let now = host.wall();
    let drawing = host.clone();
    let endpoints = controller_endpoints(config);
    let snapshot_after_bytes = config.metadata_snapshot_after_bytes;
    let opened = host.offload(Pool::Flush, move || {
        let dirs = LogDirs::open(disk.clone(), &paths, &metadata_path, node, wanted.as_deref(), || {
            draw_uuid(&drawing)
        })?;
        let voter = Voter { node, directory: dirs.metadata_directory_id(), endpoints };
        let (was_clean, reserve) = (dirs.was_metadata_clean(), dirs.metadata_reserve());
        let settings = Settings { was_clean, snapshot_after_bytes, reserve };
        let mut inspected = match Inspected::read(&*disk, dirs.metadata_path(), &voter, has_authorizer) {
            Ok(inspected) => inspected,
            Err(error) => {
                dirs.leave();
                return Err(error.into());
            }
        };
        let bootstrap = inspected.take_bootstrap();
        dirs.open_reserves();
        dirs.begin(|topic| inspected.image().topic_ids().get(topic).copied())?;
        let (store, replay) = MetadataStore::open(disk, inspected, voter, settings, now)?;
        Ok::<_, StartError>(Opened { dirs, store, replay, bootstrap })
    });
    opened.await
}
