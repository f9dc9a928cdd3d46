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
use klamm_cluster::features::KLAMM_CONTROLLER;
use klamm_cluster::image::{Endpoint, FeatureRange};
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_cluster::metadata_log::control::Voter;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::ordered::CollectOrdered;
use klamm_quorum::member::messages::{Reply, Vote};
use klamm_quorum::member::{MemberSettings, ReplicaKey};
use tokio::sync::watch;

use super::cluster::{
    Found, agreed_cluster, ask_controllers, log_settings, named, observer_settings, open, read_past,
};
use super::error::StartError;
use super::progress::Progress;
use super::registration::{controller_settings, draw_uuid, mark, new_cluster_id, protocol_of};
use super::seat::{Resolution, Seat, resolve};
use crate::config::{BrokerConfig, ControllerQuorum, HostPort, VoterConfig};
use crate::kraft::error::MetadataError;
use crate::kraft::history::{self, Lineage};
use crate::kraft::member::{ControllerPart, MemberHandle};
use crate::kraft::observed::Observed;
use crate::kraft::past::{self, Past};
use crate::net::controller_listener::{ControllerNode, QuorumIdentity};
use crate::peers::connection::{Peer, within};
use crate::security::{Caller, Security};
use klamm_host::{Host, Listener, Pool};
use klamm_storage::log_dirs::LogDirs;

/// The delay between two rounds of pre-votes from the bootstrapping controller.
const FOUND_RETRY_MS: u64 = 200;
/// How long a node that cannot find itself in the list of controllers waits for the remaining names to
/// resolve.
const NAME_WAIT_MS_MAX: u64 = 60_000;
/// How often those names are looked up again.
const NAME_RETRY_MS: u64 = 500;
/// The first version of the Vote request that supports pre-votes.
const VOTE_VERSION_MIN: i16 = 2;

/// A controller that participates in the quorum.
pub(super) struct Voting {
    pub(super) dirs: Arc<LogDirs>,
    pub(super) member: MemberHandle,
    pub(super) observed: watch::Receiver<Observed>,
    /// The name and bound address of its listener.
    pub(super) address: (String, SocketAddr),
    /// Whether it requests to be added as a voter if it is not one.
    pub(super) joins: bool,
}

/// Opens the directories in `paths` and starts participating in the quorum, which continues while this node's
/// broker waits for the quorum.
pub(super) async fn vote<H: Host>(
    host: &H,
    config: &BrokerConfig,
    (quorum, voter): (&ControllerQuorum, &VoterConfig),
    security: &Arc<Security>,
    paths: &[PathBuf],
    progress: &Progress,
) -> Result<Voting, StartError> {
    let own = &config.controller_listeners[0];
    let cannot_listen = |error| StartError::cannot_listen(own, error);
    let mut listener = host.bind(&own.bind.host, own.bind.port).await.map_err(cannot_listen)?;
    let past = read_past(host, config).await?;
    let caller = &security.caller(Some(&own.name));
    let seat = find_seat(host, config, (quorum, voter), caller, progress).await?;
    if let [server] = &quorum.servers[..]
        && past == Past::Empty
        && voter.voters.is_empty()
        && resolve(host, server, Some(own)).await == Resolution::Shared
    {
        return Err(StartError::NotTheSoleController { server: server.to_string() });
    }
    let starting = Starting { host, caller, config, quorum, voter, seat, past };
    let found = starting.ask_others().await?;
    if found.as_ref().is_some_and(|found| found.leader.is_some()) {
        starting.refuse_other_history().await?;
    }
    let voters = starting.static_voters(found.as_ref())?;
    let dirs = open(host, config, paths, starting.cluster_id(found.as_ref()).await?).await?;
    let own_voter = starting.voter(config.node_id, dirs.metadata_directory_id(), &starting.seat.address);
    starting.found_if_due(&dirs, &own_voter, progress).await?;
    let settings = MemberSettings {
        endpoints: own_voter.endpoints.clone(),
        observer: observer_settings(config, quorum, &starting.seat.others, &dirs),
        election_timeout_ms: voter.election_timeout_ms,
        election_backoff_ms_max: voter.election_backoff_ms_max,
    };
    let part = ControllerPart {
        voters,
        settings: controller_settings(config),
        first_users: config.first_users.of_new_cluster.clone(),
        standalone: None,
    };
    let (member, observed) =
        MemberHandle::start(host, settings, log_settings(config, quorum, caller, &dirs), Some(part)).await?;
    listener.listen().map_err(cannot_listen)?;
    let address = (own.name.clone(), listener.local_address().map_err(cannot_listen)?);
    let joins = voter.auto_join.unwrap_or(starting.seat.is_named);
    let identity = QuorumIdentity {
        cluster_id: dirs.cluster_id().to_owned(),
        own: registration(host, config, &own_voter),
        voter: own_voter,
        joins,
        security: security.clone(),
    };
    ControllerNode::start(host, Arc::new(config.clone()), identity, &member, observed.clone(), listener);
    // This check runs after the listener is open, so that if two nodes start together, at least one finds the
    // other.
    let is_sole_voter = matches!(&observed.borrow().voters.all[..], [sole] if sole.node == config.node_id);
    if is_sole_voter {
        starting.refuse_rival_quorum().await?;
    }
    Ok(Voting { dirs, member, observed, address, joins })
}

/// Finds this node in the list of controllers. Its name may take a while to appear in DNS, as a new pod's does.
async fn find_seat<H: Host>(
    host: &H,
    config: &BrokerConfig,
    (quorum, voter): (&ControllerQuorum, &VoterConfig),
    caller: &Caller,
    progress: &Progress,
) -> Result<Seat, StartError> {
    let deadline = host.mono().plus_ms(NAME_WAIT_MS_MAX);
    loop {
        let seat = Seat::find(host, config, quorum, voter).await;
        if seat.as_ref().is_ok_and(|seat| seat.is_named) {
            return seat;
        }
        let mut unknown = Vec::new();
        for server in &quorum.servers {
            if resolve(host, server, None).await == Resolution::Unknown {
                unknown.push(server.clone());
            }
        }
        // A name may have appeared between the two lookups.
        if unknown.is_empty() {
            return Seat::find(host, config, quorum, voter).await;
        }
        // Only the first controller bootstraps the quorum, so nothing can start without its name.
        let is_first_unknown = unknown.first() == quorum.servers.first();
        let has_quorum = async || {
            let found = ask_controllers(host, quorum, caller, &quorum.servers).await;
            found.is_ok_and(|found| !found.voters.is_empty())
        };
        if host.mono() >= deadline && (!is_first_unknown || has_quorum().await) {
            return seat;
        }
        progress
            .set(format!("waiting for {} to resolve, because it may refer to this node", named(&unknown)));
        host.sleep_until(host.mono().plus_ms(NAME_RETRY_MS)).await;
    }
}

/// The state of a starting controller before it has written anything.
struct Starting<'a, H> {
    host: &'a H,
    config: &'a BrokerConfig,
    quorum: &'a ControllerQuorum,
    voter: &'a VoterConfig,
    caller: &'a Caller,
    seat: Seat,
    past: Past,
}

impl<H: Host> Starting<'_, H> {
    fn voter(&self, node: NodeId, directory: DirectoryId, address: &HostPort) -> Voter {
        let name = self.config.controller_listeners[0].name.clone();
        Voter { node, directory, endpoints: vec![(name, address.host.clone(), address.port)] }
    }

    /// Returns the voters to use while the log contains no voter set. Only their node ids identify them.
    fn static_voters(&self, found: Option<&Found>) -> Result<Vec<Voter>, StartError> {
        let alone = [(self.config.node_id, self.seat.address.clone())];
        let voters = match &self.past {
            // The quorum is already dynamic, so the configured voters are out of date.
            Past::Empty if found.is_some_and(|found| found.is_dynamic) => &[],
            // A standalone node is being turned into the first controller of a cluster.
            Past::Static(known) if *known == [self.config.node_id] && self.voter.voters.is_empty() => {
                &alone[..]
            }
            Past::Static(known) => {
                self.check_voters(&self.config.metadata_log_dir.display(), known.iter().copied())?;
                &self.voter.voters
            }
            Past::Empty | Past::Dynamic => &self.voter.voters,
        };
        Ok(voters.iter().map(|(node, address)| self.voter(*node, DirectoryId::UNASSIGNED, address)).collect())
    }

    /// Checks that `known` equals the configured static voters. Two different sets could each form a
    /// majority.
    fn check_voters(
        &self,
        who: &dyn std::fmt::Display,
        known: impl Iterator<Item = NodeId>,
    ) -> Result<(), StartError> {
        let known: BTreeSet<i32> = known.map(|node| node.0).collect_ordered();
        let configured: BTreeSet<i32> = self.voter.voters.iter().map(|(node, _)| node.0).collect_ordered();
        if known == configured {
            Ok(())
        } else {
            Err(StartError::OtherVoters { who: who.to_string(), known, configured })
        }
    }

    /// Returns the cluster description from the first other controller that responds, if any. Fails
    /// immediately if retrying cannot help.
    async fn ask_others(&self) -> Result<Option<Found>, StartError> {
        let others = &self.seat.others;
        match ask_controllers(self.host, self.quorum, self.caller, others).await {
            Err((reason, false)) if !others.is_empty() => {
                Err(StartError::NoController { servers: named(others), reason })
            }
            answer => Ok(answer.ok()),
        }
    }

    /// Determines the cluster id from the directories, else from the configuration, else from another
    /// controller.
    async fn cluster_id(&self, found: Option<&Found>) -> Result<String, StartError> {
        let Self { host, config, seat, .. } = self;
        let cluster_id = agreed_cluster(*host, config, found).await?;
        if let Some(found) = found {
            self.check_against(found).await?;
        }
        match cluster_id {
            Some(id) => Ok(id),
            None if seat.others.is_empty() => Ok(new_cluster_id(*host)),
            // The operator must supply the id, because two nodes that each generated one would bootstrap two
            // clusters.
            None => Err(StartError::NoClusterId { id: new_cluster_id(*host) }),
        }
    }

    async fn check_against(&self, found: &Found) -> Result<(), StartError> {
        let node = self.config.node_id;
        if !found.is_ours {
            return Err(StartError::KafkasQuorum { server: found.server.to_string() });
        }
        // This process is not listening yet, so any response from its address comes from another process.
        if let Some((_, at)) = found.voters.iter().find(|(voter, _)| *voter == node)
            && let Ok(twin) =
                ask_controllers(self.host, self.quorum, self.caller, std::slice::from_ref(at)).await
            && twin.cluster_id == found.cluster_id
        {
            return Err(StartError::Twin { node, cluster_id: twin.cluster_id, at: at.to_string() });
        }
        // A node that already has quorum state is checked against that state instead.
        let are_static = !found.is_dynamic && !found.voters.is_empty() && !self.voter.voters.is_empty();
        if are_static && self.past == Past::Empty {
            self.check_voters(&found.server, found.voters.iter().map(|(node, _)| *node))?;
        }
        Ok(())
    }

    /// Checks, for the only voter of a log, that no listed controller belongs to a quorum with a different
    /// leader or sole voter.
    async fn refuse_rival_quorum(&self) -> Result<(), StartError> {
        let ask = |server| ask_controllers(self.host, self.quorum, self.caller, std::slice::from_ref(server));
        for found in join_all(self.seat.others.iter().map(ask)).await.into_iter().flatten() {
            let sole_voter = match &found.voters[..] {
                [(node, _)] if found.is_dynamic => Some(*node),
                _ => None,
            };
            if found.leader.or(sole_voter).is_some_and(|node| node != self.config.node_id) {
                return Err(StartError::RivalQuorum { server: found.server.to_string() });
            }
        }
        Ok(())
    }

    /// Checks that the quorum's leader has the same history id before this node participates. Votes carry no
    /// history id, so the others might otherwise elect this node.
    async fn refuse_other_history(&self) -> Result<(), StartError> {
        let disk = self.host.disk();
        let dir = self.config.metadata_log_dir.join(METADATA_DIRECTORY);
        let path = dir.clone();
        let Some(own) = self.host.offload(Pool::Flush, move || history::read(&*disk, &dir)).await? else {
            return Ok(());
        };
        let ask = |server: &HostPort| {
            let server = server.clone();
            within(self.host, self.quorum.request_timeout_ms, async move {
                let peer = Peer::connect(self.host, &server.host, server.port, self.caller).await?;
                Ok((server, peer.ask(&history::probe(), 0).await?.1))
            })
        };
        for (server, response) in join_all(self.seat.others.iter().map(ask)).await.into_iter().flatten() {
            if let Lineage::Foreign(theirs) = history::lineage(&response, own) {
                return Err(
                    MetadataError::OtherHistory { path, own, leader: server.to_string(), theirs }.into()
                );
            }
        }
        Ok(())
    }

    /// Bootstraps the quorum if this is the first listed controller and all controllers are empty.
    ///
    /// This node sends the others a pre-vote for an empty log, which only an empty controller grants.
    async fn found_if_due(&self, dirs: &LogDirs, own: &Voter, progress: &Progress) -> Result<(), StartError> {
        let Self { host, seat, .. } = self;
        if !seat.founds || self.past != Past::Empty {
            return Ok(());
        }
        let candidate = ReplicaKey { node: own.node, directory: own.directory };
        let epoch = LeaderEpoch(0);
        let vote = Vote { candidate, voter: None, epoch, last_epoch: epoch, end: Offset(0), is_pre: true };
        let request = &vote.request(dirs.cluster_id());
        let ask = |server: HostPort| {
            within(*host, self.quorum.request_timeout_ms, async move {
                let peer = Peer::connect(*host, &server.host, server.port, self.caller).await?;
                Ok(Reply::from(&peer.ask(request, VOTE_VERSION_MIN).await?.1))
            })
        };
        loop {
            let answers = join_all(seat.others.clone().into_iter().map(ask)).await;
            let silent = seat.others.iter().zip(&answers).filter(|(_, answer)| answer.is_err());
            let silent: Vec<HostPort> = silent.map(|(server, _)| server.clone()).collect();
            let replies: Vec<Reply> = answers.into_iter().flatten().collect();
            if replies.iter().any(|reply| reply.error == ErrorCode::InconsistentClusterId) {
                // A controller of another cluster has started since the first check. Repeating the check
                // reports both ids.
                self.cluster_id(self.ask_others().await?.as_ref()).await?;
            } else if replies.iter().any(|reply| !reply.is_granted && reply.leader.epoch > epoch) {
                return Ok(());
            } else if replies.iter().any(|reply| !reply.is_granted) {
                // Another node may be about to bootstrap the quorum, or may have abandoned the attempt.
                if self.ask_others().await?.is_some_and(|found| !found.voters.is_empty()) {
                    return Ok(());
                }
                progress.set(
                    "another controller is bootstrapping the cluster; if this persists, check that \
                     controller.quorum.bootstrap.servers is identical on all nodes",
                );
                host.sleep_until(host.mono().plus_ms(FOUND_RETRY_MS)).await;
                continue;
            } else if silent.is_empty() {
                let disk = host.disk();
                let dir = dirs.metadata_path();
                let own = own.clone();
                let now = host.wall();
                return Ok(host.offload(Pool::Flush, move || past::found(&*disk, &dir, own, now)).await?);
            }
            progress.set(format!(
                "waiting for {}: a new cluster starts once all its controllers are running and list \
                 the same controllers in the same order",
                named(&silent)
            ));
            host.sleep_until(host.mono().plus_ms(FOUND_RETRY_MS)).await;
        }
    }
}

fn registration<H: Host>(host: &H, config: &BrokerConfig, own: &Voter) -> NodeRegistration {
    let endpoints = own.endpoints.iter().map(|(name, host, port)| Endpoint {
        name: name.as_str().into(),
        host: host.as_str().into(),
        port: *port,
        security_protocol: protocol_of(config, name),
    });
    let mut features = FeatureRange::of_this_build();
    features.extend([mark(KLAMM_CONTROLLER)]);
    NodeRegistration {
        node: own.node,
        incarnation_id: draw_uuid(host),
        endpoints: endpoints.collect(),
        features,
    }
}
