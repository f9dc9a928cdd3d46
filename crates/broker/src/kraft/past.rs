//! What a controller's directory says of its quorum before the log is opened, and how one is founded in it.

use std::path::Path;

use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::Voter;
use klamm_cluster::metadata_log::quorum::Quorum;
use klamm_cluster::metadata_log::quorum_state::QuorumForm;
use klamm_log::disk::Disk;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::WallMs;

use super::error::{MetadataError, io_error};
use super::inspect::read_quorum_state;
use super::snapshots::{self, Snapshot, newest_checkpoint};

/// The quorum that a directory has known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Past {
    /// None.
    Empty,
    /// One with these voters by configuration.
    Static(Vec<NodeId>),
    /// One whose voters are the log's to name.
    Dynamic,
}

impl Past {
    /// Of the metadata log in `dir`, which need not exist.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, MetadataError> {
        Ok(match read_quorum_state(disk, dir)?.map(|state| state.form) {
            Some(QuorumForm::Static { voters, .. }) if !voters.is_empty() => Self::Static(voters),
            Some(_) => Self::Dynamic,
            None => match newest_checkpoint(disk, dir)?.0 {
                Some((_, checkpoint)) if checkpoint.voters.is_some() => Self::Dynamic,
                _ => Self::Empty,
            },
        })
    }
}

/// Makes `own` the first voter of a new quorum, as `kafka-storage.sh format --standalone` does.
pub(crate) fn found(disk: &dyn Disk, dir: &Path, own: Voter, now: WallMs) -> Result<(), MetadataError> {
    disk.create_dir_all(dir).map_err(|source| io_error("make", dir, source))?;
    let id = CheckpointId { end_offset: Offset(0), epoch: LeaderEpoch(0) };
    // The levels of features that formatting may have left there stay.
    let formatted = newest_checkpoint(disk, dir)?.0.map(|(_, checkpoint)| checkpoint.records);
    let image = formatted.map_or_else(MetadataImage::default, |records| {
        klamm_cluster::snapshot::image_of(Offset(0), &records)
    });
    snapshots::write(
        disk,
        dir,
        &Snapshot { id, image: &image, last_written_at: now, quorum: &Quorum::dynamic(own) },
        now,
    )
}
