//! Snapshots beside the metadata log: found, read, written, and let go.
//!
//! **Invariant:** a snapshot is durable before what it replaces goes.

use std::path::Path;

use bytes::Bytes;
use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::batches::BatchDecodeError;
use klamm_cluster::metadata_log::checkpoint::{Checkpoint, CheckpointError, CheckpointId};
use klamm_cluster::metadata_log::quorum::Quorum;
use klamm_cluster::snapshot;
use klamm_log::Log;
use klamm_log::disk::Disk;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;

use super::error::{MetadataError, io_error};

/// The largest snapshot that is read: a million partitions take a tenth.
pub(super) const SNAPSHOT_BYTES_MAX: u64 = 2 << 30;
/// Snapshots that are kept: the newest, and one in case it cannot be read.
const SNAPSHOTS_KEPT: usize = 2;

/// An image to write.
pub(super) struct Snapshot<'a> {
    pub(super) id: CheckpointId,
    pub(super) image: &'a MetadataImage,
    /// When the last of it was written.
    pub(super) last_written_at: WallMs,
    pub(super) quorum: &'a Quorum,
}

/// Writes a snapshot, durably.
pub(super) fn write(
    disk: &dyn Disk,
    dir: &Path,
    snapshot: &Snapshot<'_>,
    now: WallMs,
) -> Result<(), MetadataError> {
    let Snapshot { id, image, last_written_at, quorum } = snapshot;
    let checkpoint = Checkpoint {
        last_contained_log_timestamp_ms: last_written_at.0,
        kraft_version: Some(quorum.kraft_version.unwrap_or(0)),
        voters: quorum.voters.clone(),
        records: snapshot::records_of(image),
    };
    let bytes = checkpoint.encode(id.epoch, now, image.metadata_version())?.concat();
    let path = dir.join(id.file_name());
    disk.write_file_atomically(&path, &bytes).map_err(|source| io_error("replace", &path, source))?;
    Ok(())
}

/// Lets go of the log below `end`, where a snapshot ends, and of old snapshots.
pub(super) fn let_go(disk: &dyn Disk, dir: &Path, log: &mut Log, end: Offset) -> Result<(), MetadataError> {
    let removal = log.advance_log_start(end)?;
    // The snapshot's name says where the log starts, and it is durable.
    removal.mark(true)?;
    removal.unlink()?;
    let all = checkpoints(disk, dir)?;
    for old in all.iter().rev().skip(SNAPSHOTS_KEPT) {
        let path = dir.join(old.file_name());
        disk.remove_file(&path).map_err(|source| io_error("remove", &path, source))?;
    }
    Ok(())
}

/// Every snapshot beside the log, the oldest first.
fn checkpoints(disk: &dyn Disk, dir: &Path) -> Result<Vec<CheckpointId>, MetadataError> {
    let mut found: Vec<_> = names(disk, dir)?.iter().filter_map(|name| CheckpointId::parse(name)).collect();
    found.sort();
    Ok(found)
}

pub(super) fn names(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, MetadataError> {
    match disk.list_dir(dir) {
        Ok(entries) => {
            Ok(entries.into_iter().filter(|entry| !entry.is_dir).map(|entry| entry.name).collect())
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(source) => Err(io_error("list", dir, source).into()),
    }
}

type Newest = (Option<(CheckpointId, Checkpoint)>, Option<MetadataError>);

/// The newest snapshot that can be read, and why a newer one cannot: an older one serves if the
/// log reaches back to it.
pub(super) fn newest_checkpoint(disk: &dyn Disk, dir: &Path) -> Result<Newest, MetadataError> {
    let mut failure = None;
    for id in checkpoints(disk, dir)?.into_iter().rev() {
        let path = dir.join(id.file_name());
        match read_checkpoint(disk, &path)? {
            Ok(checkpoint) => return Ok((Some((id, checkpoint)), failure)),
            Err(source) => {
                tracing::warn!(path = %path.display(), error = %source, "cannot read a metadata snapshot");
                failure.get_or_insert(MetadataError::Snapshot { path, source });
            }
        }
    }
    Ok((None, failure))
}

/// A snapshot that is damaged is the caller's business; one that holds what is not known is nobody's.
pub(super) fn read_checkpoint(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Result<Checkpoint, CheckpointError>, MetadataError> {
    let bytes = disk.read_file(path, SNAPSHOT_BYTES_MAX).map_err(|source| io_error("read", path, source))?;
    match Checkpoint::decode(&Bytes::from(bytes)) {
        Err(CheckpointError::Batch(
            source @ (BatchDecodeError::Record { .. } | BatchDecodeError::Control { .. }),
        )) => Err(MetadataError::Unknown { path: path.to_owned(), source }),
        decoded => Ok(decoded),
    }
}
