//! Determines the kind of quorum in a controller's directory before the log is opened, and bootstraps a new
//! quorum.

use std::path::Path;

use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::Voter;
use klamm_cluster::metadata_log::quorum::Quorum;
use klamm_cluster::metadata_log::quorum_state::QuorumStateFormat;
use klamm_log::disk::Disk;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::WallMs;

use super::error::{MetadataError, io_error};
use super::inspect::read_quorum_state;
use super::snapshots::{self, Snapshot, newest_checkpoint};

/// The kind of quorum that a metadata directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredQuorum {
    /// The directory has never belonged to a quorum.
    Empty,
    /// A static quorum with these configured voters.
    Static(Vec<NodeId>),
    /// A dynamic quorum, whose voters are recorded in the log.
    Dynamic,
}

impl StoredQuorum {
    /// Reads the kind of quorum from the metadata log in `dir`, which need not exist.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, MetadataError> {
        Ok(match read_quorum_state(disk, dir)?.map(|state| state.format) {
            Some(QuorumStateFormat::Static { voters, .. }) if !voters.is_empty() => Self::Static(voters),
            Some(_) => Self::Dynamic,
            None => match newest_checkpoint(disk, dir)?.0 {
                Some((_, checkpoint)) if checkpoint.voters.is_some() => Self::Dynamic,
                _ => Self::Empty,
            },
        })
    }
}

/// Makes `local_voter` the first voter of a new quorum, as `kafka-storage.sh format --standalone` does.
pub(crate) fn bootstrap_quorum(
    disk: &dyn Disk,
    dir: &Path,
    local_voter: Voter,
    now: WallMs,
) -> Result<(), MetadataError> {
    disk.create_dir_all(dir).map_err(|source| io_error("create", dir, source))?;
    let id = CheckpointId { end_offset: Offset(0), epoch: LeaderEpoch(0) };
    // Keep any feature levels that formatting has written.
    let bootstrap_records = newest_checkpoint(disk, dir)?.0.map(|(_, checkpoint)| checkpoint.records);
    let image = bootstrap_records.map_or_else(MetadataImage::default, |records| {
        klamm_cluster::snapshot::image_from_records(Offset(0), &records)
    });
    snapshots::write(
        disk,
        dir,
        &Snapshot { id, image: &image, last_written_at: now, quorum: &Quorum::dynamic(local_voter) },
        now,
    )
}
