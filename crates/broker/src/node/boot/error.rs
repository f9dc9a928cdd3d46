//! Startup errors. Each message says what failed and how to fix it.

use std::collections::BTreeSet;

use klamm_cluster::controller::ApiError;
use klamm_config::Listener;
use klamm_protocol::ids::NodeId;

use crate::kraft::error::MetadataError;
use crate::security::SecurityError;
use klamm_storage::log_dirs::LogDirsError;

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener cannot bind its address.
    #[error("cannot listen on {name}://{address}: {source}; {hint}")]
    Listen {
        /// The listener's name.
        name: String,
        /// The configured address.
        address: String,
        /// The error from the operating system.
        source: std::io::Error,
        /// Advice for the operator.
        hint: &'static str,
    },
    /// The node was asked to stop before it served.
    #[error("stopped during startup")]
    Stopped {
        /// Whether the logs could not be closed. The cause has been logged.
        has_failed: bool,
    },
    /// TLS, authentication or authorization cannot be set up.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// An initial SCRAM user was given, but the cluster was already bootstrapped without it.
    #[error(
        "--add-scram applies only to a cluster's first start, and this cluster was created without \
         the user {0:?}; remove the option and add the user with `klamm user set`"
    )]
    AlreadyBootstrapped(String),
    /// The log directories cannot be opened.
    #[error(transparent)]
    LogDirs(#[from] LogDirsError),
    /// The metadata log cannot be used.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// There is not enough disk space for the writes that startup needs.
    #[error(
        "{0}; startup needs a few MiB on this disk, and the reserve file is used up. Free some disk \
         space, for example by moving a partition's directory to another directory in log.dirs, and \
         restart"
    )]
    DiskFull(MetadataError),
    /// The controller rejected this node's registration.
    #[error("the controller rejected this node with {}: {}", .0.code.name(), .0.message.as_deref().unwrap_or("no reason was given"))]
    RejectedByController(ApiError),
    /// No controller provided the information that the broker needs to join the cluster.
    #[error(
        "cannot join the cluster through {servers}: {reason}; check that \
         controller.quorum.bootstrap.servers or controller.quorum.voters lists the controllers' \
         listeners, not the brokers'"
    )]
    NoController {
        /// The controllers that were contacted.
        servers: String,
        /// The last failure.
        reason: String,
    },
    /// The cluster ID is unknown.
    #[error(
        "this node is one of several controllers, none of the others responds, and its directories \
         belong to no cluster yet. To bootstrap a new cluster, start all of its nodes with the same \
         id (the option can stay for later starts):\n  klamm serve --config FILE --cluster-id {id}"
    )]
    NoClusterId {
        /// A newly generated ID that the operator can use.
        id: String,
    },
    /// The configured voters differ from those of the static quorum. They must be the same on every node and
    /// at every start.
    #[error(
        "{origin} has the voters {actual:?}, and controller.quorum.voters names {configured:?} here; set \
         controller.quorum.voters to the same value on every node. To change the voters, first run \
         klamm cluster features set kraft.version=1"
    )]
    VoterMismatch {
        /// Where the other voters were found: another controller, or this node's directory.
        origin: String,
        /// The voters found there.
        actual: BTreeSet<i32>,
        /// The configured voters.
        configured: BTreeSet<i32>,
    },
    /// Another running controller has this node's ID.
    #[error(
        "a controller with node.id={node} is alive in cluster {cluster_id}, at {address}; choose another \
         node.id with separate log directories, or stop that controller first"
    )]
    DuplicateControllerId {
        /// The node ID.
        node: NodeId,
        /// The cluster ID.
        cluster_id: String,
        /// The address of the other controller.
        address: String,
    },
    /// The node would bootstrap a separate cluster, although its settings name another node as the
    /// controller.
    #[error(
        "controller.quorum.bootstrap.servers names only {server}, which does not uniquely identify \
         this node, so this node would start a separate cluster. To run a cluster, list every \
         controller there under its own host name, in the same order on all nodes. To run a single \
         node, remove the setting"
    )]
    NotTheSoleController {
        /// The setting's only entry.
        server: String,
    },
    /// This node is the only voter of its own log, and the configured controllers form a different quorum.
    #[error(
        "this node is the only voter of its own metadata log, but {server} belongs to another quorum, \
         so two clusters have the same id. Decide which cluster's data to discard, empty the \
         directories of its nodes, and restart them"
    )]
    ConflictingQuorum {
        /// A controller of the other quorum.
        server: String,
    },
    /// A fatal error occurred during startup.
    #[error("{0}")]
    Fatal(String),
    /// The settings do not say at which address other nodes can reach this controller.
    #[error(
        "{name} listens on every interface, and controller.quorum.bootstrap.servers does not name this machine; add \
         {name}://HOST:{port} to advertised.listeners"
    )]
    NoAdvertisedAddress {
        /// The listener's name.
        name: String,
        /// The listener's port.
        port: u16,
    },
    /// The directories belong to a different cluster than the controllers do.
    #[error(
        "the log directories belong to cluster {local_id}, but {servers} belongs to cluster {remote_id}. To \
         join {remote_id}, set log.dirs to new directories, and omit --cluster-id or set it to that id. \
         To stay in {local_id}, configure that cluster's controllers"
    )]
    ClusterIdMismatch {
        /// The cluster ID of the directories.
        local_id: String,
        /// The cluster ID of the controllers.
        remote_id: String,
        /// The controllers that were contacted.
        servers: String,
    },
    /// Another running broker has this node's ID.
    #[error(
        "a broker with node.id={node} is alive in cluster {cluster_id}{address_suffix}; choose another node.id \
         with separate log directories, or stop that broker first"
    )]
    DuplicateBrokerId {
        /// The node ID.
        node: NodeId,
        /// The cluster ID.
        cluster_id: String,
        /// The other broker's address as a suffix for the message, or an empty string if it is unknown.
        address_suffix: String,
    },
    /// The cluster uses a feature that this node does not support.
    #[error("cluster {cluster_id} {reason}")]
    UnsupportedCluster {
        /// The cluster ID.
        cluster_id: String,
        /// The unsupported feature, and what to change.
        reason: String,
    },
}

impl StartError {
    /// Converts an error that a full disk caused into one that says how to free space.
    pub(crate) fn with_advice(self) -> Self {
        match self {
            Self::Metadata(error) if error.is_full() => Self::DiskFull(error),
            Self::LogDirs(LogDirsError::Log(error)) if error.is_full() => Self::DiskFull(error.into()),
            other => other,
        }
    }

    pub(crate) fn cannot_listen(listener: &Listener, source: std::io::Error) -> Self {
        let hint = match source.kind() {
            std::io::ErrorKind::AddrInUse => {
                "the port is in use: stop the process that uses it, or choose another port with --set \
                 listeners=PLAINTEXT://HOST:PORT"
            }
            std::io::ErrorKind::PermissionDenied => {
                "choose a port above 1023, or allow the process to bind privileged ports"
            }
            _ => "set listeners to an address of this machine",
        };
        Self::Listen { name: listener.name.clone(), address: listener.bind.to_string(), source, hint }
    }
}
