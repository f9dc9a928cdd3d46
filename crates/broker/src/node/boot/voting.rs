//! Starts a controller in a cluster: checks that it cannot harm an existing quorum, bootstraps a new quorum
//! if it is responsible for that, and opens the controller listener.
//!
//! **Invariant:** a node with an empty directory bootstraps a quorum only after every other listed controller
//! has reported that it is empty too. A majority is not enough, because the last copy of an earlier cluster
//! may be on a controller that is down.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::join_all;
use klamm_cluster::controller::NodeRegistration;
use klamm_cluster::features::{KLAMM_CONTROLLER, KLAMM_DEFERRED_ELECTIONS, KLAMM_DELAYED_DELIVERY};
use klamm_cluster::image::{Endpoint, FeatureRange};
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_cluster::metadata_log::control::Voter;
use klamm_config::{BrokerConfig, ControllerQuorum, HostPort, VoterConfig};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_quorum::member::messages::{Reply, Vote};
use klamm_quorum::member::{MemberSettings, ReplicaKey};
use klamm_util::ordered::CollectOrdered;
use tokio::sync::watch;

use super::cluster::{
    DiscoveredController, agreed_cluster_id, discover_controller, format_servers, log_settings,
    observer_settings, open_log_dirs, read_stored_quorum,
};
use super::error::StartError;
use super::own_address::{QuorumPosition, Resolution, resolve};
use super::progress::StartupProgress;
use super::registration::{
    controller_settings, feature_flag, new_cluster_id, random_uuid, security_protocol_id,
};
use super::unsupported::unsupported_reason;
use crate::controller_listener::{ControllerNode, QuorumIdentity};
use crate::kraft::error::MetadataError;
use crate::kraft::history::{self, Lineage};
use crate::kraft::inspect::InspectedLog;
use crate::kraft::member::{ControllerOptions, MemberHandle, PRE_VOTE_VERSION_MIN};
use crate::kraft::observed::ObservedCluster;
use crate::kraft::stored_quorum::{self, StoredQuorum};
use crate::peers::connection::{Peer, with_timeout};
use crate::security::{NodeSecurity, OutboundIdentity};
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

/// The delay between two rounds of pre-votes from the bootstrapping controller.
const BOOTSTRAP_RETRY_MS: u64 = 200;
/// How long a node that cannot find itself in the list of controllers waits for the remaining names to
/// resolve.
const NAME_WAIT_MS_MAX: u64 = 60_000;
/// How often those names are looked up again.
const NAME_RETRY_MS: u64 = 500;
/// How often a starting controller asks whether the others have elected a leader.
const PROBE_RETRY_MS: u64 = 50;

/// A controller that participates in the quorum.
pub(super) struct StartedController {
    pub(super) dirs: Arc<LogDirs>,
    pub(super) member: MemberHandle,
    pub(super) observed: watch::Receiver<ObservedCluster>,
    /// The name and bound address of its listener.
    pub(super) address: (String, SocketAddr),
    /// Whether it requests to be added as a voter if it is not one.
    pub(super) auto_joins: bool,
}

/// Opens the directories in `paths` and starts participating in the quorum, which continues while this node's
/// broker waits for the quorum.
pub(super) async fn start_controller(
    host: &Host,
    config: &BrokerConfig,
    (quorum, voter): (&ControllerQuorum, &VoterConfig),
    security: &Arc<NodeSecurity>,
    paths: &[PathBuf],
    progress: &StartupProgress,
) -> Result<StartedController, StartError> {
    let listener_config = &config.controller_listeners[0];
    let mut listeners = Vec::new();
    for configured in &config.controller_listeners {
        let bound = host.bind(&configured.bind.host, configured.bind.port).await;
        listeners.push(bound.map_err(|error| StartError::cannot_listen(configured, error))?);
    }

    let stored = read_stored_quorum(host, config).await?;
    let caller = &security.outbound_identity(Some(&listener_config.name));
    let position = find_position(host, config, (quorum, voter), caller, progress).await?;
    if let [server] = &quorum.servers[..]
        && stored == StoredQuorum::Empty
        && voter.voters.is_empty()
        && resolve(host, server, Some(listener_config)).await == Resolution::Shared
    {
        return Err(StartError::NotTheSoleController { server: server.to_string() });
    }

    let startup = ControllerStartup { host, caller, config, quorum, voter, position, stored };
    let description = startup.describe_others().await?;
    if description.is_some() {
        startup.check_same_history().await?;
    }
    let voters = startup.static_voters(description.as_ref())?;
    let cluster_id = startup.cluster_id(description.as_ref()).await?;
    let recorded = startup.check_own_metadata(&cluster_id).await?;
    let own_address = startup.position.voter_address(host, config, recorded).await;

    let dirs = open_log_dirs(host, config, paths, cluster_id).await?;
    let own_voter = startup.own_voter(dirs.metadata_directory_id(), &own_address);
    startup.bootstrap_if_needed(&dirs, &own_voter, progress).await?;

    let settings = MemberSettings {
        endpoints: own_voter.endpoints.clone(),
        observer: observer_settings(config, quorum, &startup.position.others, &dirs),
        election_timeout_ms: voter.election_timeout_ms,
        election_backoff_ms_max: voter.election_backoff_ms_max,
        recovery_wait: config.recovery_wait(),
        has_crashed: dirs.previous_epoch().is_none(),
        // The member finds these in its log.
        stopped_nodes: Vec::new(),
    };
    let options = ControllerOptions {
        voters,
        settings: controller_settings(config),
        initial_users: config.bootstrap_users.initial(&|| host.random()),
        standalone: None,
    };
    let (member, observed) =
        MemberHandle::start(host, settings, log_settings(config, quorum, caller, &dirs), Some(options))
            .await?;

    for (configured, listener) in config.controller_listeners.iter().zip(&mut listeners) {
        listener.listen().map_err(|error| StartError::cannot_listen(configured, error))?;
    }
    let bound =
        listeners[0].local_address().map_err(|error| StartError::cannot_listen(listener_config, error))?;
    let address = (listener_config.name.clone(), bound);

    let auto_joins = voter.auto_join.unwrap_or(startup.position.is_listed);
    let identity = QuorumIdentity {
        cluster_id: dirs.cluster_id().to_owned(),
        registration: registration(host, config, &own_voter),
        voter: own_voter,
        auto_join: auto_joins,
        security: security.clone(),
    };
    ControllerNode::start(
        host,
        Arc::new(config.clone()),
        &dirs,
        identity,
        &member,
        observed.clone(),
        listeners,
    );

    // This check runs after the listener is open, so that if two nodes start together, at least one finds the
    // other.
    let is_sole_voter = matches!(&observed.borrow().voters.all[..], [sole] if sole.node == config.node_id);
    if is_sole_voter {
        startup.check_no_rival_quorum().await?;
    }
    Ok(StartedController { dirs, member, observed, address, auto_joins })
}

/// Finds this node in the list of controllers. Its name may take a while to appear in DNS, as a new pod's does.
async fn find_position(
    host: &Host,
    config: &BrokerConfig,
    (quorum, voter): (&ControllerQuorum, &VoterConfig),
    caller: &OutboundIdentity,
    progress: &StartupProgress,
) -> Result<QuorumPosition, StartError> {
    let deadline = host.mono().plus_ms(NAME_WAIT_MS_MAX);
    loop {
        let position = QuorumPosition::find(host, config, quorum, voter).await;
        if position.as_ref().is_ok_and(|position| position.is_listed) {
            return position;
        }

        let mut unknown = Vec::new();
        for server in &quorum.servers {
            if resolve(host, server, None).await == Resolution::Unknown {
                unknown.push(server.clone());
            }
        }
        // A name may have appeared between the two lookups.
        if unknown.is_empty() {
            return QuorumPosition::find(host, config, quorum, voter).await;
        }

        // Only the first controller bootstraps the quorum, so nothing can start without its name.
        let is_first_unknown = unknown.first() == quorum.servers.first();
        let has_quorum = async || {
            let description = discover_controller(host, quorum, caller, &quorum.servers).await;
            description.is_ok_and(|controller| !controller.voters.is_empty())
        };
        if host.mono() >= deadline && (!is_first_unknown || has_quorum().await) {
            return position;
        }

        progress.set(format!(
            "waiting for {} to resolve, because it may refer to this node",
            format_servers(&unknown)
        ));
        host.sleep_until(host.mono().plus_ms(NAME_RETRY_MS)).await;
    }
}

/// The state of a starting controller before it has written anything.
struct ControllerStartup<'a> {
    host: &'a Host,
    config: &'a BrokerConfig,
    quorum: &'a ControllerQuorum,
    voter: &'a VoterConfig,
    caller: &'a OutboundIdentity,
    position: QuorumPosition,
    stored: StoredQuorum,
}

impl ControllerStartup<'_> {
    fn voter(&self, node: NodeId, directory: DirectoryId, address: &HostPort) -> Voter {
        let name = self.config.controller_listeners[0].name.clone();
        Voter { node, directory, endpoints: vec![(name, address.host.clone(), address.port)] }
    }

    /// Returns this node as a voter, with an endpoint for each of its controller listeners.
    fn own_voter(&self, directory: DirectoryId, first: &HostPort) -> Voter {
        let mut voter = self.voter(self.config.node_id, directory, first);
        for listener in &self.config.controller_listeners[1..] {
            let address = listener.advertised.as_ref().unwrap_or(&listener.bind);
            let host = if address.is_wildcard() { &first.host } else { &address.host };
            voter.endpoints.push((listener.name.clone(), host.clone(), address.port));
        }
        voter
    }

    /// Checks that this node supports the metadata that it has on disk, before it writes or votes. Returns the address
    /// that the voter set there has for this node.
    async fn check_own_metadata(&self, cluster_id: &str) -> Result<Option<HostPort>, StartError> {
        let Self { host, config, .. } = self;
        let disk = host.disk();
        let dir = config.metadata_log_dir.join(METADATA_DIRECTORY);
        let Ok(log) = host.offload(Pool::Flush, move || InspectedLog::read_unchecked(&*disk, dir)).await
        else {
            // Opening the log either repairs or reports whatever makes it unreadable.
            return Ok(None);
        };
        if let Some(reason) = unsupported_reason(log.image(), config) {
            return Err(StartError::UnsupportedCluster { cluster_id: cluster_id.to_owned(), reason });
        }
        let own_entries = log.voters().iter().filter(|voter| voter.node == config.node_id);
        let mut endpoints = own_entries.flat_map(|voter| &voter.endpoints);
        let first = endpoints.find(|(name, ..)| *name == config.controller_listeners[0].name);
        Ok(first.map(|(_, host, port)| HostPort { host: host.clone(), port: *port }))
    }

    /// Returns the voters to use while the log contains no voter set. Only their node IDs identify them.
    fn static_voters(&self, description: Option<&DiscoveredController>) -> Result<Vec<Voter>, StartError> {
        let only_this_node = [(self.config.node_id, self.position.address.clone())];
        let voters = match &self.stored {
            // The quorum is already dynamic, so the configured voters are out of date.
            StoredQuorum::Empty if description.is_some_and(|description| description.is_dynamic) => &[],
            // A standalone node is being turned into the first controller of a cluster.
            StoredQuorum::Static(stored_voters)
                if *stored_voters == [self.config.node_id] && self.voter.voters.is_empty() =>
            {
                &only_this_node[..]
            }
            StoredQuorum::Static(stored_voters) => {
                self.check_voters(&self.config.metadata_log_dir.display(), stored_voters.iter().copied())?;
                &self.voter.voters
            }
            StoredQuorum::Empty | StoredQuorum::Dynamic => &self.voter.voters,
        };
        Ok(voters.iter().map(|(node, address)| self.voter(*node, DirectoryId::UNASSIGNED, address)).collect())
    }

    /// Checks that `actual` equals the configured static voters. Two different sets could each form a
    /// majority.
    fn check_voters(
        &self,
        origin: &dyn std::fmt::Display,
        actual: impl Iterator<Item = NodeId>,
    ) -> Result<(), StartError> {
        let actual: BTreeSet<i32> = actual.map(|node| node.0).collect_ordered();
        let configured: BTreeSet<i32> = self.voter.voters.iter().map(|(node, _)| node.0).collect_ordered();
        if actual == configured {
            Ok(())
        } else {
            Err(StartError::VoterMismatch { origin: origin.to_string(), actual, configured })
        }
    }

    /// Returns the cluster description from the first other controller that responds, if any. Fails
    /// immediately if retrying cannot help.
    async fn describe_others(&self) -> Result<Option<DiscoveredController>, StartError> {
        let others = &self.position.others;
        match discover_controller(self.host, self.quorum, self.caller, others).await {
            Err(failure) if !failure.is_retriable && !others.is_empty() => Err(StartError::NoController {
                servers: format_servers(others),
                reason: failure.reason.to_string(),
            }),
            result => Ok(result.ok()),
        }
    }

    /// Determines the cluster ID from the directories, else from the configuration, else from another
    /// controller.
    async fn cluster_id(&self, description: Option<&DiscoveredController>) -> Result<String, StartError> {
        let Self { host, config, position, .. } = self;
        let cluster_id = agreed_cluster_id(host, config, description).await?;
        if let Some(description) = description {
            self.check_against(description).await?;
        }
        match cluster_id {
            Some(id) => Ok(id),
            None if position.others.is_empty() => Ok(new_cluster_id(host)),
            // The operator must supply the ID, because two nodes that each generated one would bootstrap two
            // clusters.
            None => Err(StartError::NoClusterId { id: new_cluster_id(host) }),
        }
    }

    async fn check_against(&self, description: &DiscoveredController) -> Result<(), StartError> {
        let node = self.config.node_id;
        // This process is not listening yet, so any response from its address comes from another process.
        if let Some((_, address)) = description.voters.iter().find(|(voter, _)| *voter == node)
            && let Ok(duplicate) =
                discover_controller(self.host, self.quorum, self.caller, std::slice::from_ref(address)).await
            && duplicate.cluster_id == description.cluster_id
        {
            return Err(StartError::DuplicateControllerId {
                node,
                cluster_id: duplicate.cluster_id,
                address: address.to_string(),
            });
        }
        // A node that already has quorum state is checked against that state instead.
        let has_static_voters =
            !description.is_dynamic && !description.voters.is_empty() && !self.voter.voters.is_empty();
        // Kafka lists the controllers that have registered, which need not be the voters.
        if has_static_voters && description.is_klamm && self.stored == StoredQuorum::Empty {
            self.check_voters(&description.server, description.voters.iter().map(|(node, _)| *node))?;
        }
        Ok(())
    }

    /// Checks, for the only voter of a log, that no listed controller belongs to a quorum with a different
    /// leader or sole voter.
    async fn check_no_rival_quorum(&self) -> Result<(), StartError> {
        let describe =
            |server| discover_controller(self.host, self.quorum, self.caller, std::slice::from_ref(server));
        for description in join_all(self.position.others.iter().map(describe)).await.into_iter().flatten() {
            let sole_voter = match &description.voters[..] {
                [(node, _)] if description.is_dynamic => Some(*node),
                _ => None,
            };
            if description.leader.or(sole_voter).is_some_and(|node| node != self.config.node_id) {
                return Err(StartError::ConflictingQuorum { server: description.server.to_string() });
            }
        }
        Ok(())
    }

    /// Checks that the quorum's leader has the same history ID before this node participates. Votes carry no
    /// history ID, so the others might otherwise elect this node. If they have no leader but can elect one without
    /// this node, it waits for that election, unless they report the same ID.
    async fn check_same_history(&self) -> Result<(), StartError> {
        let disk = self.host.disk();
        let dir = self.config.metadata_log_dir.join(METADATA_DIRECTORY);
        let path = dir.clone();
        let Some(local_history) = self.host.offload(Pool::Flush, move || history::read(&*disk, &dir)).await?
        else {
            return Ok(());
        };

        let probe = |server: &HostPort| {
            let server = server.clone();
            with_timeout(self.host, self.quorum.request_timeout_ms, async move {
                let peer = Peer::connect(self.host, &server.host, server.port, self.caller).await?;
                let is_klamm = peer.feature_level(KLAMM_CONTROLLER).is_some();
                Ok((server, is_klamm, peer.send(&history::probe(), 0).await?.1))
            })
        };
        let others = &self.position.others;
        let election_ms = self.quorum.fetch_timeout_ms + 2 * self.voter.election_timeout_ms;
        let deadline = self.host.mono().plus_ms(election_ms + self.config.recovery_wait().all_ms);

        loop {
            let responses = Vec::from_iter(join_all(others.iter().map(probe)).await.into_iter().flatten());
            for (server, _, response) in &responses {
                if let Lineage::Foreign(leader_history) = history::lineage(response, local_history) {
                    let leader = server.to_string();
                    let mismatch =
                        MetadataError::HistoryMismatch { path, local_history, leader, leader_history };
                    return Err(mismatch.into());
                }
            }

            // A leader that runs Kafka never sends a history ID, so there is nothing to wait for.
            let is_conclusive = responses
                .iter()
                .any(|(_, is_klamm, response)| !is_klamm || history::is_from_leader(response));
            let is_majority = 2 * responses.len() > others.len() + 1;
            let is_shared =
                responses.iter().all(|(.., response)| history::is_from_follower_of(response, local_history));
            if is_conclusive || is_shared || !is_majority || self.host.mono() >= deadline {
                return Ok(());
            }
            self.host.sleep_until(self.host.mono().plus_ms(PROBE_RETRY_MS)).await;
        }
    }

    /// Bootstraps the quorum if this is the first listed controller and all controllers are empty.
    ///
    /// This node sends the others a pre-vote for an empty log, which only an empty controller grants.
    async fn bootstrap_if_needed(
        &self,
        dirs: &LogDirs,
        own_voter: &Voter,
        progress: &StartupProgress,
    ) -> Result<(), StartError> {
        let Self { host, position, .. } = self;
        if !position.is_bootstrapper || self.stored != StoredQuorum::Empty {
            return Ok(());
        }

        let candidate = ReplicaKey { node: own_voter.node, directory: own_voter.directory };
        let epoch = LeaderEpoch(0);
        let vote =
            Vote { candidate, voter: None, epoch, last_epoch: epoch, end: Offset(0), is_pre_vote: true };
        let request = &vote.to_request(dirs.cluster_id());
        let send_pre_vote = |server: HostPort| {
            with_timeout(host, self.quorum.request_timeout_ms, async move {
                let peer = Peer::connect(host, &server.host, server.port, self.caller).await?;
                if peer.feature_level(KLAMM_CONTROLLER).is_none() {
                    return Ok(None);
                }
                Ok(Some(Reply::from(&peer.send(request, PRE_VOTE_VERSION_MIN).await?.1)))
            })
        };

        loop {
            let responses = join_all(position.others.clone().into_iter().map(send_pre_vote)).await;
            let unreachable =
                position.others.iter().zip(&responses).filter(|(_, response)| response.is_err());
            let unreachable: Vec<HostPort> = unreachable.map(|(server, _)| server.clone()).collect();
            let Some(replies) = responses.into_iter().flatten().collect::<Option<Vec<Reply>>>() else {
                // One of the others runs Kafka, whose quorums are created by formatting.
                return Ok(());
            };

            if replies.iter().any(|reply| reply.error == ErrorCode::InconsistentClusterId) {
                // A controller of another cluster has started since the first check. Repeating the check
                // reports both IDs.
                self.cluster_id(self.describe_others().await?.as_ref()).await?;
            } else if replies.iter().any(|reply| !reply.is_granted && reply.leader.epoch > epoch) {
                return Ok(());
            } else if replies.iter().any(|reply| !reply.is_granted) {
                // Another node may be about to bootstrap the quorum, or may have abandoned the attempt.
                if self.describe_others().await?.is_some_and(|description| !description.voters.is_empty()) {
                    return Ok(());
                }
                progress.set(
                    "another controller is bootstrapping the cluster; if this persists, check that \
                     controller.quorum.bootstrap.servers is identical on all nodes",
                );
                host.sleep_until(host.mono().plus_ms(BOOTSTRAP_RETRY_MS)).await;
                continue;
            } else if unreachable.is_empty() {
                let disk = host.disk();
                let dir = dirs.metadata_path();
                let own_voter = own_voter.clone();
                let now = host.wall();
                return Ok(host
                    .offload(Pool::Flush, move || {
                        stored_quorum::bootstrap_quorum(&*disk, &dir, own_voter, now)
                    })
                    .await?);
            }

            progress.set(format!(
                "waiting for {}: a new cluster starts once all its controllers are running and list \
                 the same controllers in the same order",
                format_servers(&unreachable)
            ));
            host.sleep_until(host.mono().plus_ms(BOOTSTRAP_RETRY_MS)).await;
        }
    }
}

fn registration(host: &Host, config: &BrokerConfig, voter: &Voter) -> NodeRegistration {
    let endpoints = voter.endpoints.iter().map(|(name, host, port)| Endpoint {
        name: name.as_str().into(),
        host: host.as_str().into(),
        port: *port,
        security_protocol: security_protocol_id(config, name),
    });
    let mut features = FeatureRange::all_supported();
    features.extend([KLAMM_CONTROLLER, KLAMM_DEFERRED_ELECTIONS, KLAMM_DELAYED_DELIVERY].map(feature_flag));
    NodeRegistration {
        node: voter.node,
        incarnation_id: random_uuid(host),
        endpoints: endpoints.collect(),
        features,
    }
}
