//! Why a broker does not start, and what to do about it.

use std::collections::BTreeSet;

use klamm_cluster::controller::ApiError;
use klamm_protocol::ids::NodeId;

use crate::config::Listener;
use crate::kraft::error::MetadataError;
use crate::security::SecurityError;
use klamm_storage::log_dirs::LogDirsError;

/// Why a broker does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address cannot be listened on.
    #[error("cannot listen on {name}://{address}: {source}; {hint}")]
    Listen {
        /// The listener's name.
        name: String,
        /// As configured.
        address: String,
        /// What the system said.
        source: std::io::Error,
        /// What to do.
        hint: &'static str,
    },
    /// TLS, logins or rights.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// First users come with a cluster's first records.
    #[error(
        "--add-scram is for the first start, and this cluster has begun without the user {0:?}; leave the option out, \
         and add users by kafka-configs.sh"
    )]
    NotFirst(String),
    /// The log directories.
    #[error(transparent)]
    LogDirs(#[from] LogDirsError),
    /// The metadata log.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// There is no room for what a start writes.
    #[error(
        "{0}; a start needs a few MiB on this disk, and what was kept for it is used up: make room there, for instance by \
         moving a partition's directory into another one of log.dirs, and start again"
    )]
    Full(MetadataError),
    /// The controller refuses to let this node register.
    #[error("the controller refuses this node: {0:?}")]
    Refused(ApiError),
    /// No controller of the cluster to join tells what a broker must know.
    #[error(
        "cannot join the cluster of {servers}: {reason}; name its controllers, which are not its brokers' listeners, in \
         controller.quorum.bootstrap.servers or controller.quorum.voters"
    )]
    NoController {
        /// Who was asked.
        servers: String,
        /// What came of it last.
        reason: String,
    },
    /// Nobody has said which cluster this is.
    #[error(
        "this node is one of several controllers, none of the others answers, and its directories belong to no cluster yet; \
         to found one, start all of its nodes with the same id, which may stay where it is:\n  \
         klamm serve --config FILE --cluster-id {id}"
    )]
    NoClusterId {
        /// One that is free.
        id: String,
    },
    /// Klamm votes with controllers of its own only.
    #[error(
        "{server} is a controller of Apache Kafka, and Klamm does not vote with those; \
         to join that cluster set process.roles=broker"
    )]
    KafkasQuorum {
        /// Where that controller is.
        server: String,
    },
    /// A static quorum's voters are the same on every node, at every start.
    #[error(
        "{who} has the voters {known:?}, and controller.quorum.voters names {configured:?} here; name the same. Voters can \
         change after kafka-features.sh upgrade --feature kraft.version=1"
    )]
    OtherVoters {
        /// Another controller, or this one's directory.
        who: String,
        /// Its voters.
        known: BTreeSet<i32>,
        /// Those of the settings.
        configured: BTreeSet<i32>,
    },
    /// Another controller has this node's id.
    #[error(
        "a controller with node.id={node} is alive in cluster {cluster_id}, at {at}; choose another node.id, with log \
         directories of its own, or stop that controller first"
    )]
    Twin {
        /// The id.
        node: NodeId,
        /// The cluster's.
        cluster_id: String,
        /// Where that controller listens.
        at: String,
    },
    /// The node would bootstrap a cluster of its own, although its settings name another node as the controller.
    #[error(
        "controller.quorum.bootstrap.servers names only {server}, which is not this node alone, so this node would start a \
         cluster of its own. For a cluster, list every controller there by a name of its own, in the same order on all \
         nodes. For a single node, remove the setting"
    )]
    NotTheSoleController {
        /// The setting's only entry.
        server: String,
    },
    /// This node is the only voter of its own log, and the controllers that its settings name form another quorum.
    #[error(
        "this node is the only voter of its own metadata log, but {server} belongs to another quorum, so there are two \
         clusters with one id. Empty the directories of the nodes whose data you give up, and start them again"
    )]
    RivalQuorum {
        /// A controller of the other quorum.
        server: String,
    },
    /// The node had to give up while it was starting.
    #[error("{0}")]
    Lost(String),
    /// Nothing says where other nodes reach this controller.
    #[error(
        "{name} listens on every interface, and controller.quorum.bootstrap.servers does not name this machine; add \
         {name}://HOST:{port} to advertised.listeners"
    )]
    NoOwnAddress {
        /// The listener.
        name: String,
        /// Its port.
        port: u16,
    },
    /// The directories were another cluster's.
    #[error(
        "the log directories belong to cluster {known}, and {servers} to cluster {theirs}; name new directories in log.dirs, \
         and no other --cluster-id than theirs, or the controllers of {known}"
    )]
    OtherCluster {
        /// The directories'.
        known: String,
        /// The controllers'.
        theirs: String,
        /// Who was asked.
        servers: String,
    },
    /// Another process has this node's id.
    #[error(
        "a broker with node.id={node} is alive in cluster {cluster_id}{at}; choose another node.id, with log directories of \
         its own, or stop that broker first"
    )]
    Taken {
        /// The id.
        node: NodeId,
        /// The cluster's.
        cluster_id: String,
        /// Where that broker listens.
        at: String,
    },
    /// The cluster relies on what this build does not do.
    #[error("cluster {cluster_id} {what}")]
    Unfit {
        /// The cluster's id.
        cluster_id: String,
        /// What, and what to change.
        what: String,
    },
}

impl StartError {
    /// Says what to do about a full disk.
    pub(crate) fn with_advice(self) -> Self {
        match self {
            Self::Metadata(error) if error.is_full() => Self::Full(error),
            Self::LogDirs(LogDirsError::Log(error)) if error.is_full() => Self::Full(error.into()),
            other => other,
        }
    }

    pub(crate) fn cannot_listen(listener: &Listener, source: std::io::Error) -> Self {
        let hint = match source.kind() {
            std::io::ErrorKind::AddrInUse => {
                "the port is in use: stop who has it, or choose another by --set listeners=PLAINTEXT://HOST:PORT"
            }
            std::io::ErrorKind::PermissionDenied => {
                "choose a port above 1023, or give the process the right to it"
            }
            _ => "name an address of this machine in listeners",
        };
        Self::Listen { name: listener.name.clone(), address: listener.bind.to_string(), source, hint }
    }
}
