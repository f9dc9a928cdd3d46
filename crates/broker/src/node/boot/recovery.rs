//! `klamm quorum recover`: rebuilds the controller quorum from one surviving copy of the metadata
//! (docs/operate/backup-and-recovery.md).
//!
//! Planning locks the directory and writes nothing else. The plan can be displayed, and is applied only on
//! request.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::join_all;
use klamm_cluster::history::HistoryId;
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_cluster::metadata_log::control::Voter;
use klamm_config::{BrokerConfig, HostPort};
use klamm_host::{Host, Pool};
use klamm_log::Reserve;
use klamm_log::directory::{
    DirectoryKind, LogDirectory, MetaProperties, PartitionDirectory, meta_properties,
};
use klamm_log::disk::Disk;
use klamm_protocol::ids::{DirectoryId, NodeId, Offset, PartitionIndex};
use klamm_protocol::time::WallMs;
use klamm_protocol::topics::METADATA_TOPIC;
use klamm_storage::log_dirs::LogDirsError;

use super::cluster::discover_controller;
use super::error::StartError;
use super::own_address::QuorumPosition;
use super::registration::random_uuid;
use crate::kraft::error::MetadataError;
use crate::kraft::recovery::SurvivingLog;
use crate::security::NodeSecurity;

const ADVICE: &str = "\
Metadata changes after that log end are lost, and with them the records of newer topics and leaders.
Recover from the copy with the highest epoch, and then the highest offset, on any node, brokers included.
A node with a more recent copy will refuse to join.";

/// The reason why a quorum cannot be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The configuration does not describe a controller in a cluster.
    #[error(
        "this configuration does not describe a controller in a cluster; pass --config the file of \
         the controller that should become the first voter"
    )]
    NotAController,
    /// The directory contains no metadata to recover from.
    #[error("{} contains no cluster metadata; run this command on a node whose disk is intact, or specify a \
         copy with --from", .0.display())]
    NoMetadata(PathBuf),
    /// The quorum still has a leader.
    #[error(
        "the controller at {server} follows node {leader}, so the quorum has a leader and needs no \
         recovery. To replace a lost controller, start it with empty directories. To abandon that \
         quorum, stop all its nodes first"
    )]
    QuorumIsAlive {
        /// The controller that responded.
        server: HostPort,
        /// The leader that this controller reported.
        leader: NodeId,
    },
    /// The copy and the target belong to different clusters.
    #[error("{} belongs to cluster {theirs}, but this node belongs to cluster {own}", path.display())]
    OtherCluster {
        /// The path of the copy.
        path: PathBuf,
        /// The copy's cluster ID.
        theirs: String,
        /// This node's cluster ID.
        own: String,
    },
    /// The configuration, the directory lock or `meta.properties` caused an error.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The files of the metadata log could not be read or written.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// A planned recovery. It holds the lock on the metadata directory, so the node cannot start while the plan
/// exists.
pub struct QuorumRecovery {
    disk: Arc<dyn Disk>,
    directory: LogDirectory,
    properties: MetaProperties,
    source: PathBuf,
    survivor: SurvivingLog,
    /// The end offset of the target's own copy, if it is greater than the source's.
    own_later_end: Option<Offset>,
    voter: Voter,
    history_id: HistoryId,
    backup: PathBuf,
    now: WallMs,
}

impl QuorumRecovery {
    /// Plans to make the controller described by `config` the only voter.
    ///
    /// The metadata comes from the log directory `from` if one is given, and otherwise from the controller's
    /// own directory.
    pub(crate) async fn plan_on(
        host: &Host,
        config: &BrokerConfig,
        from: Option<&Path>,
    ) -> Result<Self, RecoveryError> {
        let quorum = config.controller_quorum.as_ref().ok_or(RecoveryError::NotAController)?;
        let position = QuorumPosition::find(
            host,
            config,
            quorum,
            quorum.voter.as_ref().ok_or(RecoveryError::NotAController)?,
        )
        .await?;

        let listener = &config.controller_listeners[0].name;
        let caller = NodeSecurity::open(host, config)
            .await
            .map_err(StartError::from)?
            .outbound_identity(Some(listener));
        let describe = |server| discover_controller(host, quorum, &caller, std::slice::from_ref(server));
        for description in join_all(position.others.iter().map(describe)).await.into_iter().flatten() {
            if let Some(leader) = description.leader {
                return Err(RecoveryError::QuorumIsAlive { server: description.server, leader });
            }
        }

        let endpoints = vec![(listener.clone(), position.address.host, position.address.port)];
        let voter = Voter { node: config.node_id, directory: DirectoryId(random_uuid(host)), endpoints };
        let target = config.metadata_log_dir.clone();
        let source = match from {
            Some(dir) if dir.ends_with(METADATA_DIRECTORY) => dir.join(".."),
            Some(dir) => dir.to_owned(),
            None => target.clone(),
        };
        // Kafka and Klamm both ignore a directory that is named like a stray partition.
        let backup = PartitionDirectory::marked_name(
            METADATA_TOPIC,
            PartitionIndex(0),
            DirectoryKind::Stray,
            random_uuid(host),
        );

        let disk = host.disk();
        let now = host.wall();
        let history_id = HistoryId::from_random(host.random() as u64);
        host.offload(Pool::Flush, move || Self::read(disk, &target, source, voter, history_id, &backup, now))
            .await
    }

    /// Reads both directories and builds the plan. The directory ID in `voter` is used only if the target has
    /// none yet.
    fn read(
        disk: Arc<dyn Disk>,
        target: &Path,
        source: PathBuf,
        mut voter: Voter,
        history_id: HistoryId,
        backup: &str,
        now: WallMs,
    ) -> Result<Self, RecoveryError> {
        let source_properties = meta_properties::read(&*disk, &source).map_err(MetadataError::from)?;
        let cluster_id =
            source_properties.ok_or_else(|| RecoveryError::NoMetadata(source.clone()))?.cluster_id;
        let directory = LogDirectory::open(disk.clone(), target).map_err(MetadataError::from)?;
        let survivor = SurvivingLog::read(&*disk, &source.join(METADATA_DIRECTORY))?;
        let survivor = survivor.ok_or_else(|| RecoveryError::NoMetadata(source.clone()))?;

        let new_properties = MetaProperties {
            cluster_id: cluster_id.clone(),
            node_id: voter.node,
            directory_id: None,
            others: Default::default(),
        };
        let mut properties =
            directory.meta_properties().map_err(MetadataError::from)?.unwrap_or(new_properties);
        if properties.cluster_id != cluster_id {
            return Err(RecoveryError::OtherCluster {
                path: source,
                theirs: cluster_id,
                own: properties.cluster_id,
            });
        }
        if properties.node_id != voter.node {
            let error = LogDirsError::OtherNode {
                path: target.to_owned(),
                found: properties.node_id,
                expected: voter.node,
            };
            return Err(StartError::from(error).into());
        }
        voter.directory = *properties.directory_id.get_or_insert(voter.directory);

        let own_log = SurvivingLog::read(&*disk, &target.join(METADATA_DIRECTORY)).ok().flatten();
        let own_later_end = own_log
            .map(|own_log| own_log.image.next_offset())
            .filter(|end| *end > survivor.image.next_offset());

        let backup = target.join(backup);
        Ok(Self {
            disk,
            directory,
            properties,
            source,
            survivor,
            own_later_end,
            voter,
            history_id,
            backup,
            now,
        })
    }

    /// Carries out the plan. This blocks.
    ///
    /// # Errors
    /// Returns [`RecoveryError::Metadata`] if a file cannot be read or written. The command can then be run again.
    pub fn apply(self) -> Result<(), RecoveryError> {
        // The node refills its reserve when it starts.
        Reserve::load(self.disk.clone(), self.directory.path()).release_if_low();
        self.directory.write_meta_properties(&self.properties).map_err(MetadataError::from)?;
        let dir = self.directory.path().join(METADATA_DIRECTORY);
        Ok(self.survivor.install(&*self.disk, &dir, &self.backup, self.voter, self.history_id, self.now)?)
    }
}

/// Describes the metadata that was found and what applying the plan will do.
impl fmt::Display for QuorumRecovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SurvivingLog { image, epoch, voters } = &self.survivor;
        let list = |nodes: &mut dyn Iterator<Item = &NodeId>| {
            nodes.map(NodeId::to_string).collect::<Vec<_>>().join(", ")
        };
        let (_, host, port) = &self.voter.endpoints[0];

        writeln!(f, "The metadata in {}:", self.source.join(METADATA_DIRECTORY).display())?;
        writeln!(f, "  cluster     {}", self.properties.cluster_id)?;
        writeln!(f, "  log end     offset {}, epoch {epoch}", image.next_offset())?;
        writeln!(f, "  voters      {}", list(&mut voters.iter()))?;
        writeln!(f, "  brokers     {}", list(&mut image.brokers().keys()))?;
        writeln!(f, "  topics      {}", image.topics().len())?;
        writeln!(f, "  partitions  {}", image.partition_count())?;

        writeln!(f, "\nThis command will:")?;
        let dir = self.directory.path().join(METADATA_DIRECTORY);
        writeln!(f, "  1. Copy {} to {}.", dir.display(), self.backup.display())?;
        writeln!(
            f,
            "  2. Make node {}, at {host}:{port}, the only voter, with the metadata above.",
            self.voter.node
        )?;

        if let Some(end) = self.own_later_end {
            writeln!(f, "\nWARNING: this node's own metadata is more recent. It ends at offset {end}.")?;
        }
        writeln!(f, "\n{ADVICE}")
    }
}
