//! Lists, reads, writes and deletes the snapshots of the metadata log.
//!
//! **Invariant:** a snapshot is durable before the data that it replaces is deleted.

use std::path::Path;

use bytes::Bytes;
use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::batches::BatchDecodeError;
use klamm_cluster::metadata_log::checkpoint::{Checkpoint, CheckpointError, CheckpointId};
use klamm_cluster::metadata_log::quorum::Quorum;
use klamm_cluster::snapshot;
use klamm_config::MetadataLogLimits;
use klamm_log::Log;
use klamm_log::disk::Disk;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;
use klamm_util::sort::SharedSort;

use super::error::{MetadataError, io_error};

/// The maximum size of a snapshot that is read. A million partitions take a tenth of this.
pub(super) const SNAPSHOT_BYTES_MAX: u64 = 2 << 30;

/// The contents of a snapshot that is about to be written.
pub(super) struct Snapshot<'a> {
    pub(super) id: CheckpointId,
    pub(super) image: &'a MetadataImage,
    /// The timestamp of the last record that the snapshot includes.
    pub(super) last_written_at: WallMs,
    pub(super) quorum: &'a Quorum,
}

/// Durably writes a snapshot.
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
        records: snapshot::records_from_image(image),
    };
    let bytes = checkpoint.encode(id.epoch, now, image.metadata_version())?.concat();
    let path = dir.join(id.file_name());
    disk.write_file_atomically(&path, &bytes).map_err(|source| io_error("replace", &path, source))?;
    Ok(())
}

/// Deletes the records and the snapshots that precede the snapshot with the end offset `end`.
pub(super) fn delete_before(
    disk: &dyn Disk,
    dir: &Path,
    log: &mut Log,
    end: Offset,
) -> Result<(), MetadataError> {
    let removal = log.advance_log_start(end)?;
    // The log start offset is already durable, because the snapshot's file name records it.
    removal.mark_deleted(true)?;
    removal.unlink()?;
    let ids = checkpoints(disk, dir)?;
    for old in ids.iter().filter(|id| id.end_offset < end) {
        let path = dir.join(old.file_name());
        disk.remove_file(&path).map_err(|source| io_error("remove", &path, source))?;
    }
    Ok(())
}

/// Returns true if there is a snapshot besides the newest, and it exceeds a retention limit.
pub(super) fn is_fallback_expired(
    disk: &dyn Disk,
    dir: &Path,
    log_bytes: u64,
    limits: MetadataLogLimits,
    now: WallMs,
) -> Result<bool, MetadataError> {
    let mut files = Vec::new();
    for id in checkpoints(disk, dir)? {
        let path = dir.join(id.file_name());
        files.push(disk.metadata(&path).map_err(|source| io_error("read", &path, source))?);
    }
    let [.., fallback, _] = &files[..] else { return Ok(false) };
    let total_bytes = log_bytes + files.iter().map(|file| file.len_bytes).sum::<u64>();
    let age_ms = now.0.saturating_sub(fallback.modified_ms);
    Ok(limits.retention_bytes.is_some_and(|max| total_bytes > max)
        || limits.retention_ms.is_some_and(|max| age_ms > max))
}

/// Returns the IDs of all snapshots in `dir`, oldest first.
fn checkpoints(disk: &dyn Disk, dir: &Path) -> Result<Vec<CheckpointId>, MetadataError> {
    let mut ids: Vec<_> =
        file_names(disk, dir)?.iter().filter_map(|name| CheckpointId::parse(name)).collect();
    ids.shared_sort();
    Ok(ids)
}

pub(super) fn file_names(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, MetadataError> {
    match disk.list_dir(dir) {
        Ok(entries) => {
            Ok(entries.into_iter().filter(|entry| !entry.is_dir).map(|entry| entry.name).collect())
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(source) => Err(io_error("list", dir, source).into()),
    }
}

type NewestCheckpoint = (Option<(CheckpointId, Checkpoint)>, Option<MetadataError>);

/// Returns the newest readable snapshot, and the error of a newer unreadable one, if any. An older snapshot
/// is usable if the log reaches back to it.
pub(super) fn newest_checkpoint(disk: &dyn Disk, dir: &Path) -> Result<NewestCheckpoint, MetadataError> {
    let mut failure = None;
    for id in checkpoints(disk, dir)?.into_iter().rev() {
        let path = dir.join(id.file_name());
        match read_checkpoint(disk, &path)? {
            Ok(checkpoint) => return Ok((Some((id, checkpoint)), failure)),
            Err(source) => {
                tracing::warn!(path = %path.display(), error = %source, "failed to read a metadata snapshot");
                failure.get_or_insert(MetadataError::Snapshot { path, source });
            }
        }
    }
    Ok((None, failure))
}

/// Reads a snapshot. Corruption is returned as the inner error, for the caller to handle. An unknown record
/// is always fatal, and is returned as the outer error.
pub(super) fn read_checkpoint(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Result<Checkpoint, CheckpointError>, MetadataError> {
    let bytes = disk.read_file(path, SNAPSHOT_BYTES_MAX).map_err(|source| io_error("read", path, source))?;
    match Checkpoint::decode(&Bytes::from(bytes)) {
        Err(CheckpointError::Batch(
            source @ (BatchDecodeError::Record { .. } | BatchDecodeError::Control { .. }),
        )) => Err(MetadataError::UnsupportedRecord { path: path.to_owned(), source }),
        decoded => Ok(decoded),
    }
}
