//! Reads and validates the metadata log at startup, before anything is written.
//!
//! The inputs are the snapshot, the segments, `quorum-state`, and the bootstrap records that formatting left
//! for the first leader. The result is their combined state, or the reason why this build must not modify
//! them. A standalone node opens its log only after this check.
//!
//! Kafka 4.4 stores the bootstrap records in the first snapshot, and earlier releases store them in
//! `bootstrap.checkpoint`. In both cases Kafka treats them as state only after they have been written to the
//! log.
//!
//! **Invariants:**
//!
//! - This module writes nothing.
//! - A torn write, as left by an interrupted write, marks the end of the log.
//! - Startup fails on an invalid batch that is followed by a valid one, on a gap in the offsets, and on an
//!   unknown record.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use klamm_cluster::features::METADATA_VERSION;
use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::admission::{Capabilities, admit};
use klamm_cluster::metadata_log::batches::{BatchContent, BatchDecodeError, DecodedBatch, decode_batches};
use klamm_cluster::metadata_log::checkpoint::{BOOTSTRAP_CHECKPOINT, Checkpoint, CheckpointId};
use klamm_cluster::metadata_log::control::Voter;
use klamm_cluster::metadata_log::quorum::Quorum;
use klamm_cluster::metadata_log::quorum_state::{QUORUM_STATE, QuorumState, QuorumStateFormat};
use klamm_cluster::record::MetadataRecord;
use klamm_cluster::replay::Replay;
use klamm_cluster::snapshot;
use klamm_log::disk::{Disk, OpenMode, ReadAt, read_full_at};
use klamm_log::{LeaderEpochs, RemnantKind, examine_remnant};
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::records::ScanError;
use klamm_util::sort::SharedSort;

use super::error::{MetadataError, io_error};
use super::snapshots::{file_names, newest_checkpoint, read_checkpoint};

/// The size limit for `quorum-state`, which has a few fields and one entry per voter.
const QUORUM_STATE_BYTES_MAX: u64 = 64 << 10;
/// The size of one read from the log. A larger batch is read on its own.
const READ_BYTES: u64 = 1 << 20;
/// The number of digits in a segment's file name.
const NAME_DIGITS: usize = 20;

/// The state found in a metadata log directory.
pub(crate) struct InspectedLog {
    dir: PathBuf,
    /// The state after replaying the snapshot and the log.
    replay: Replay,
    pub(super) quorum: Quorum,
    quorum_state: Option<QuorumState>,
    /// The end offset of the snapshot.
    start: Offset,
    /// The log end offset.
    pub(crate) end: Offset,
    /// The highest epoch in the snapshot, the log or `quorum-state`.
    pub(super) epoch: LeaderEpoch,
    pub(crate) has_torn_write: bool,
    /// The contents of `leader-epoch-checkpoint`.
    epochs: LeaderEpochs,
    /// The first batch that contradicts them. The checksum does not cover a batch's epoch.
    wrong_epoch: Option<MetadataError>,
    /// Whether the directory has never been formatted.
    pub(crate) is_new: bool,
    /// The bootstrap records from formatting, if no leader has written them to the log yet.
    bootstrap: Option<Vec<MetadataRecord>>,
}

impl InspectedLog {
    /// Reads the log in `dir`, and checks that `local_voter` can lead it.
    pub(crate) fn read(
        disk: &dyn Disk,
        dir: PathBuf,
        local_voter: &Voter,
        capabilities: Capabilities,
        was_clean: bool,
    ) -> Result<Self, MetadataError> {
        let mut inspected = Self::read_unchecked(disk, dir)?;
        // Recovery would cut the log at that batch, and the next start would not miss anything.
        if let Some(error) = inspected.wrong_epoch.take().filter(|_| !was_clean || inspected.has_torn_write) {
            return Err(error);
        }
        if !inspected.is_new {
            inspected.admit(local_voter, capabilities)?;
        }
        Ok(inspected)
    }

    /// Reads the log in `dir` without checking that this node can lead it.
    pub(crate) fn read_unchecked(disk: &dyn Disk, dir: PathBuf) -> Result<Self, MetadataError> {
        let (newest, snapshot_error) = newest_checkpoint(disk, &dir)?;
        let has_checkpoint = newest.is_some();
        let (id, mut checkpoint) = newest.unwrap_or((
            CheckpointId { end_offset: Offset(0), epoch: LeaderEpoch(0) },
            Checkpoint::default(),
        ));
        let bootstrap_data = match id.end_offset {
            Offset(0) => std::mem::take(&mut checkpoint.records),
            _ => Vec::new(),
        };

        let quorum_state = read_quorum_state(disk, &dir)?;
        let mut inspected = Self {
            replay: Replay::from_image(snapshot::image_from_records(id.end_offset, &checkpoint.records)),
            quorum: Quorum::from_checkpoint(&checkpoint),
            start: id.end_offset,
            end: id.end_offset,
            epoch: quorum_state.as_ref().map_or(id.epoch, |state| id.epoch.max(state.epoch)),
            quorum_state,
            has_torn_write: false,
            epochs: LeaderEpochs::load(disk, &dir).unwrap_or_default(),
            wrong_epoch: None,
            is_new: false,
            bootstrap: None,
            dir,
        };

        inspected.read_segments(disk, snapshot_error)?;
        if let Some(QuorumStateFormat::Static { voters, .. }) =
            inspected.quorum_state.as_ref().map(|state| &state.format)
            && !inspected.quorum.is_dynamic()
        {
            // `quorum-state` is written at every start, before the leader records the voters in the log.
            inspected.quorum.last_election_voters.clone_from(voters);
        }

        // Some releases treated the first snapshot's records as state and never wrote them to the log, so
        // even a non-empty log may lack them.
        if !bootstrap_data.is_empty() && !inspected.image().features().contains_key(METADATA_VERSION) {
            inspected.bootstrap = Some(bootstrap_data);
        } else if inspected.image().is_empty() {
            inspected.bootstrap = read_bootstrap(disk, &inspected.dir)?;
        }

        inspected.is_new = !has_checkpoint
            && inspected.end == Offset(0)
            && inspected.quorum_state.is_none()
            && inspected.bootstrap.is_none();
        Ok(inspected)
    }

    /// Returns the metadata image of the log. It excludes an open metadata transaction, which will be
    /// aborted.
    pub(crate) fn image(&self) -> &MetadataImage {
        self.replay.stable_image()
    }

    /// Returns the voters that the log names. A static quorum has none.
    pub(crate) fn voters(&self) -> &[Voter] {
        self.quorum.voters.as_deref().unwrap_or_default()
    }

    fn admit(&self, local_voter: &Voter, capabilities: Capabilities) -> Result<(), MetadataError> {
        let bootstrap_data =
            self.bootstrap.as_ref().map(|records| snapshot::image_from_records(Offset(0), records));
        [Some(self.image()), bootstrap_data.as_ref()]
            .into_iter()
            .flatten()
            .try_for_each(|image| {
                admit(&self.quorum, image, local_voter.node, local_voter.directory, capabilities)
            })
            .map_err(|source| MetadataError::UnsupportedCluster { path: self.dir.clone(), source })
    }

    /// Replays the segments. `snapshot_error` is the reason why the newest snapshot could not be used, if
    /// any.
    fn read_segments(
        &mut self,
        disk: &dyn Disk,
        snapshot_error: Option<MetadataError>,
    ) -> Result<(), MetadataError> {
        let segments = segments(disk, &self.dir)?;
        let Some((first, _)) = segments.first() else { return snapshot_error.map_or(Ok(()), Err) };
        if *first > self.start {
            let gap = MetadataError::Gap { path: self.dir.clone(), first: *first };
            return Err(snapshot_error.unwrap_or(gap));
        }

        let mut next_offset = *first;
        for (index, (base, path)) in segments.iter().enumerate() {
            let is_superseded = segments.get(index + 1).is_some_and(|(later, _)| *later <= self.start);
            if is_superseded {
                continue;
            }

            let file = disk.open(path, OpenMode::Read).map_err(|source| io_error("open", path, source))?;
            let len = file.len().map_err(|source| io_error("stat", path, source))?;
            let corrupt = |position, reason| MetadataError::Corrupt { path: path.clone(), position, reason };
            if *base != next_offset && *base > self.start {
                return Err(corrupt(
                    0,
                    format!("the segment starts at offset {base} instead of {next_offset}"),
                ));
            }

            next_offset = *base;
            let Some(invalid) = self.read_segment(path, &*file, len, &mut next_offset)? else { continue };

            // An invalid batch is a torn write only if nothing valid follows it, here or in a later segment.
            let is_last = segments[index + 1..]
                .iter()
                .all(|(_, later)| disk.metadata(later).is_ok_and(|metadata| metadata.len_bytes == 0));
            let remnant = examine_remnant(&*file, invalid.position, len, next_offset)
                .map_err(|source| io_error("read", path, source))?;
            if !is_last || remnant == RemnantKind::ValidBatchFollows {
                return Err(corrupt(invalid.position, invalid.reason));
            }
            self.has_torn_write = true;
            break;
        }

        self.end = next_offset.max(self.start);
        self.replay.advance_to(self.end);
        Ok(())
    }

    /// Replays a segment that starts at `next_offset`, and advances that offset. Stops at the first invalid
    /// batch and returns it.
    fn read_segment(
        &mut self,
        path: &Path,
        file: &dyn ReadAt,
        len: u64,
        next_offset: &mut Offset,
    ) -> Result<Option<InvalidBatch>, MetadataError> {
        let mut position = 0;
        let mut read_bytes = READ_BYTES;
        while position < len {
            let remaining = len - position;
            let mut bytes = vec![0; read_bytes.min(remaining) as usize];
            let read =
                read_full_at(file, &mut bytes, position).map_err(|source| io_error("read", path, source))?;
            bytes.truncate(read);
            let region = Bytes::from(bytes);

            let before = position;
            read_bytes = READ_BYTES;
            for batch in decode_batches(&region) {
                let batch = match batch {
                    Ok(batch) => batch,
                    // The batch crosses the end of the chunk, not of the file. Start the next chunk with it.
                    Err(BatchDecodeError::Scan(ScanError::Torn { needed_bytes, .. }))
                        if needed_bytes as u64 <= len - position && (region.len() as u64) < remaining =>
                    {
                        read_bytes = READ_BYTES.max(needed_bytes as u64);
                        break;
                    }
                    Err(
                        error @ (BatchDecodeError::Scan(_)
                        | BatchDecodeError::Corrupt { .. }
                        | BatchDecodeError::Legacy { .. }),
                    ) => return Ok(Some(InvalidBatch { position, reason: describe_error(&error) })),
                    Err(source) => {
                        return Err(MetadataError::UnsupportedRecord { path: path.to_owned(), source });
                    }
                };

                if batch.base_offset != *next_offset {
                    let reason =
                        format!("the batch starts at offset {} instead of {next_offset}", batch.base_offset);
                    // The checksum does not cover the base offset. If a torn write left its bytes unwritten,
                    // the offset is too small.
                    if batch.base_offset < *next_offset {
                        return Ok(Some(InvalidBatch { position, reason }));
                    }
                    return Err(MetadataError::Corrupt { path: path.to_owned(), position, reason });
                }

                self.check_epoch(path, position, &batch);
                position += batch.size_bytes as u64;
                *next_offset = batch.end_offset;
                self.replay_batch(&batch);
            }

            // No progress means that the file has shrunk, so another process must have modified it.
            if position == before && read_bytes == READ_BYTES {
                let reason = "unexpected end of file".to_owned();
                return Ok(Some(InvalidBatch { position, reason }));
            }
        }
        Ok(None)
    }

    fn check_epoch(&mut self, path: &Path, position: u64, batch: &DecodedBatch) {
        if let Some(expected) = self.epochs.epoch_for_offset(batch.base_offset)
            && expected != batch.epoch
            && batch.base_offset >= self.start
        {
            let reason =
                format!("the batch has epoch {}, but leader-epoch-checkpoint has {expected}", batch.epoch);
            self.wrong_epoch.get_or_insert(MetadataError::Corrupt {
                path: path.to_owned(),
                position,
                reason,
            });
        }
    }

    fn replay_batch(&mut self, batch: &DecodedBatch) {
        self.epoch = self.epoch.max(batch.epoch);
        if batch.end_offset <= self.start {
            return;
        }
        match &batch.content {
            BatchContent::Records(records) => {
                // A batch may begin below the snapshot's end.
                for (offset, record) in records.iter().filter(|(offset, _)| *offset >= self.start) {
                    self.replay.apply(*offset, record);
                }
            }
            BatchContent::Control(records) => {
                for (_, record) in records {
                    self.quorum.apply(record);
                }
            }
        }
        self.replay.advance_to(batch.end_offset);
    }
}

/// The position at which a segment becomes unreadable, and the reason.
struct InvalidBatch {
    position: u64,
    reason: String,
}

fn describe_error(error: &BatchDecodeError) -> String {
    match std::error::Error::source(error) {
        Some(source) => source.to_string(),
        None => error.to_string(),
    }
}

/// Returns the base offsets and paths of the segments, in ascending order.
fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<(Offset, PathBuf)>, MetadataError> {
    let mut segments: Vec<_> = file_names(disk, dir)?
        .into_iter()
        .filter_map(|name| {
            let digits = name.strip_suffix(".log")?;
            let is_number = digits.len() == NAME_DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit());
            if !is_number {
                return None;
            }
            let base = digits.parse().ok()?;
            Some((Offset(base), dir.join(name)))
        })
        .collect();
    segments.shared_sort();
    Ok(segments)
}

/// Reads `bootstrap.checkpoint`, which is in the parent of the metadata log's directory.
pub(super) fn read_bootstrap(
    disk: &dyn Disk,
    dir: &Path,
) -> Result<Option<Vec<MetadataRecord>>, MetadataError> {
    let path = dir.parent().unwrap_or(dir).join(BOOTSTRAP_CHECKPOINT);
    if !disk.exists(&path).map_err(|source| io_error("stat", &path, source))? {
        return Ok(None);
    }
    match read_checkpoint(disk, &path)? {
        Ok(checkpoint) => Ok(Some(checkpoint.records)),
        Err(source) => Err(MetadataError::Snapshot { path, source }),
    }
}

pub(super) fn read_quorum_state(disk: &dyn Disk, dir: &Path) -> Result<Option<QuorumState>, MetadataError> {
    let path = dir.join(QUORUM_STATE);
    let bytes = match disk.read_file(&path, QUORUM_STATE_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(io_error("read", &path, source).into()),
    };
    match QuorumState::parse(&String::from_utf8_lossy(&bytes)) {
        Ok(state) => Ok(Some(state)),
        Err(source) => Err(MetadataError::QuorumState { path, source }),
    }
}
