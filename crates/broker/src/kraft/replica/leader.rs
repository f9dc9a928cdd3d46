//! The replica operations that only a controller needs: persisting election state, writing as the leader, and
//! serving followers.

use bytes::Bytes;
use klamm_cluster::features::MetadataVersion;
use klamm_cluster::metadata_log::batches::{encode_control, encode_records};
use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_cluster::metadata_log::control::ControlRecord;
use klamm_cluster::metadata_log::quorum_state::{QUORUM_STATE, QuorumState, QuorumStateFormat};
use klamm_cluster::record::MetadataRecord;
use klamm_log::LogError;
use klamm_log::disk::{OpenMode, read_full_at};
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::WallMs;
use klamm_quorum::member::{ElectionState, ReplicaKey};

use super::super::error::{MetadataError, io_error};
use super::super::inspect::read_quorum_state;
use super::MetadataReplica;

/// The maximum size of the records or snapshot chunk in one response, regardless of the requested size.
const RESPONSE_BYTES_MAX: i32 = 8 << 20;

/// The name of the file that marks a disk as not having joined its quorum yet. The file is stored next to the
/// log, and Kafka ignores it.
pub(crate) const NOT_JOINED: &str = "not-joined";

impl MetadataReplica {
    /// Reads the persisted election state. Returns `None` if the directory has none.
    pub(crate) fn election(&self) -> Result<Option<ElectionState>, MetadataError> {
        let state = read_quorum_state(&*self.disk, &self.dir)?;
        Ok(state.map(|state| {
            let directory = match state.format {
                QuorumStateFormat::Dynamic { voted_directory } => voted_directory,
                QuorumStateFormat::Static { .. } => DirectoryId::UNASSIGNED,
            };
            ElectionState {
                epoch: state.epoch,
                leader: (state.leader.0 >= 0).then_some(state.leader),
                voted: (state.voted.0 >= 0).then_some(ReplicaKey { node: state.voted, directory }),
            }
        }))
    }

    /// Durably writes the election state.
    pub(crate) fn persist_election(&self, election: &ElectionState) -> Result<(), MetadataError> {
        let voters = self.voters.last();
        let format = match voters.filter(|voters| !voters.is_dynamic) {
            Some(voters) => QuorumStateFormat::Static {
                cluster_id: String::new(),
                applied_offset: 0,
                voters: voters.all.iter().map(|voter| voter.node).collect(),
            },
            None => QuorumStateFormat::Dynamic {
                voted_directory: election.voted.map_or(DirectoryId::UNASSIGNED, |voted| voted.directory),
            },
        };
        let state = QuorumState {
            leader: election.leader.unwrap_or(NodeId(-1)),
            epoch: election.epoch,
            voted: election.voted.map_or(NodeId(-1), |voted| voted.node),
            format,
        };

        let path = self.dir.join(QUORUM_STATE);
        Ok(self.reserve.with_space(LogError::is_full, || {
            let written = self.disk.write_file_atomically(&path, state.encode().as_bytes());
            written.map_err(|source| io_error("replace", &path, source))
        })?)
    }

    /// Returns `false` from the first start on an empty disk until [`Self::mark_joined`] is called. If
    /// `is_new` is set, this creates the flag file.
    pub(crate) fn has_joined(&self, is_new: bool) -> Result<bool, MetadataError> {
        let path = self.dir.join(NOT_JOINED);
        if is_new {
            let written = self.disk.write_file_atomically(&path, b"");
            written.map_err(|source| io_error("write", &path, source))?;
            return Ok(false);
        }
        let exists = self.disk.exists(&path).map_err(|source| io_error("stat", &path, source))?;
        Ok(!exists)
    }

    /// Records that this disk has caught up with everything that the disk it replaces, if any, may have
    /// stored.
    pub(crate) fn mark_joined(&self) -> Result<(), MetadataError> {
        let path = self.dir.join(NOT_JOINED);
        let removed = self.disk.remove_file(&path).and_then(|()| self.disk.sync_dir(&self.dir));
        Ok(removed.map_err(|source| io_error("remove", &path, source))?)
    }

    /// Writes control records in the epoch that this node leads. The first such write starts the epoch.
    pub(crate) fn write_control(
        &mut self,
        epoch: LeaderEpoch,
        records: &[ControlRecord],
        now: WallMs,
    ) -> Result<(), MetadataError> {
        let batch = encode_control(self.end(), epoch, now, records)?;
        if self.log.view().latest_epoch() != Some(epoch) {
            self.reserve.with_space(LogError::is_full, || self.log.assign_leader_epoch(epoch))?;
        }
        self.append_as_leader(&batch.bytes, now)
    }

    /// Writes the records of the active controller's decisions. They share one batch if they fit. Otherwise
    /// each decision becomes one batch or one metadata transaction. The last batch is not flushed.
    pub(crate) fn write(
        &mut self,
        epoch: LeaderEpoch,
        decisions: &[Vec<MetadataRecord>],
        version: MetadataVersion,
        now: WallMs,
    ) -> Result<(), MetadataError> {
        if let [batch] = &encode_records(self.end(), epoch, now, version, &decisions.concat())?[..] {
            return self.append_as_leader(&batch.bytes, now);
        }
        for records in decisions {
            for batch in encode_records(self.end(), epoch, now, version, records)? {
                self.append_as_leader(&batch.bytes, now)?;
            }
        }
        Ok(())
    }

    /// Flushes the previous batch before appending, so that a power failure can tear only the last one.
    /// Recovery can then treat an invalid batch that is followed by a valid one as corruption.
    fn append_as_leader(&mut self, batch: &Bytes, now: WallMs) -> Result<(), MetadataError> {
        self.flush()?;
        self.append(batch, now)
    }

    /// Returns the log end offset.
    pub(crate) fn end(&self) -> Offset {
        self.log.view().limits().end.offset
    }

    /// Reads whole batches starting at `from`, whether or not they are committed.
    pub(crate) fn read(&self, from: Offset, bytes_max: i32) -> Result<Bytes, MetadataError> {
        let view = self.log.view();
        let end = view.limits().end;
        if from >= end.offset {
            return Ok(Bytes::new());
        }
        let bytes_max = u32::try_from(bytes_max.min(RESPONSE_BYTES_MAX)).unwrap_or(0);
        let region = view
            .read(from, end, bytes_max, true)
            .map_err(|error| io_error("read", &self.dir, std::io::Error::other(error)))?;
        let Some(region) = region else { return Ok(Bytes::new()) };
        Ok(Bytes::from(region.read().map_err(|source| io_error("read", &self.dir, source))?))
    }

    /// Returns the size of a snapshot and a chunk starting at `position`, or `None` if the snapshot does not
    /// exist.
    pub(crate) fn read_snapshot(
        &self,
        id: CheckpointId,
        position: u64,
        bytes_max: i32,
    ) -> Result<Option<(u64, Bytes)>, MetadataError> {
        let path = self.dir.join(id.file_name());
        // The snapshot at offset 0 comes from formatting, and only the local leader may use it.
        if id.end_offset == Offset(0)
            || !self.disk.exists(&path).map_err(|source| io_error("stat", &path, source))?
        {
            return Ok(None);
        }
        let read = || {
            let file = self.disk.open(&path, OpenMode::Read)?;
            let size = file.len()?;
            let chunk_len = u64::try_from(bytes_max.min(RESPONSE_BYTES_MAX))
                .unwrap_or(0)
                .min(size.saturating_sub(position));
            let mut bytes = vec![0; usize::try_from(chunk_len).unwrap_or(0)];
            let read = read_full_at(&*file, &mut bytes, position)?;
            bytes.truncate(read);
            Ok((size, Bytes::from(bytes)))
        };
        Ok(Some(read().map_err(|source| io_error("read", &path, source))?))
    }
}
