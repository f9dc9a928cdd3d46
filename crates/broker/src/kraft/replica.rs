//! This node's replica of the metadata log: the records that the leader wrote, and how many of them are
//! committed.
//!
//! The files use Kafka's formats, so that a Kafka node can take over the directory. All methods are
//! synchronous and must be called on a thread that may block. The replica never contacts other nodes, and
//! does not flush appends on its own.
//!
//! **Invariants:**
//!
//! - A snapshot is durable before the data that it replaces is deleted. Startup completes any step that a
//!   crash interrupted.
//! - Each batch is handed out exactly once, and only after it is committed.

pub(crate) use leader::NOT_JOINED;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::history::HistoryId;
use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_cluster::metadata_log::batches::{BatchContent, DecodedBatch, decode_batches};
use klamm_cluster::metadata_log::checkpoint::{Checkpoint, CheckpointId};
use klamm_cluster::metadata_log::control::{ControlRecord, Voter};
use klamm_cluster::metadata_log::quorum::Quorum;
use klamm_cluster::record::MetadataRecord;
use klamm_cluster::snapshot;
use klamm_config::MetadataLogLimits;
use klamm_log::disk::{Disk, OpenMode, write_all_at};
use klamm_log::{
    AppendContext, AppendError, AppendOrigin, JournaledBatches, Log, LogConfig, LogError, OpenLogOptions,
    Reserve, trusted_batch,
};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{ScannedEntry, scan_batches};
use klamm_protocol::time::WallMs;
use klamm_quorum::log_summary::{LogSummary, Voters};
use klamm_quorum::observer::LogChange;

use super::error::{MetadataError, io_error};
use super::inspect::read_bootstrap;
use super::snapshots::{self, SNAPSHOT_BYTES_MAX, Snapshot, file_names, newest_checkpoint, read_checkpoint};
use klamm_storage::log_dirs::log_report;

mod leader;

/// The size of one read while the log is being opened.
const READ_BYTES: u32 = 1 << 20;
/// The suffix of a snapshot file that is still incomplete, as in Kafka.
const PARTIAL_SUFFIX: &str = ".part";

/// The metadata log, its snapshots and its uncommitted batches.
pub(crate) struct MetadataReplica {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    log: Log,
    open_options: Box<OpenLogOptions>,
    snapshot: Option<CheckpointId>,
    /// The snapshot from whose end the log is complete. This is the second newest one, so that slightly
    /// lagging followers can still fetch records.
    start: Option<CheckpointId>,
    /// The reserve file, which provides space for elections and deletions when the disk is full.
    reserve: Arc<Reserve>,
    quorum: Quorum,
    /// The voter sets, from the last committed one on. Until the log has a voters record, this holds the
    /// static voters or those that formatting wrote.
    voters: Vec<Voters>,
    /// The bootstrap records that formatting left for the first leader to write.
    bootstrap: Option<Vec<MetadataRecord>>,
    durable_end: Offset,
    uncommitted: VecDeque<DecodedBatch>,
    /// The number of bytes committed since the last snapshot.
    bytes_since_snapshot: u64,
}

/// What a standalone node has found out about its log before opening it. That log is the only copy, so no part of it
/// may be discarded.
#[derive(Clone, Copy)]
pub(crate) struct SoleCopy {
    /// Whether the log was closed cleanly and has no torn write, so that it can be opened without recovery.
    pub(crate) was_clean: bool,
    /// The offset after the last valid batch.
    pub(crate) end: Offset,
}

impl MetadataReplica {
    /// Opens or creates the log in `dir`, and returns it with the image of its newest snapshot.
    ///
    /// `static_voters` is `Some` on a controller, and applies if the log names no voters.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        reserve: Arc<Reserve>,
        limits: MetadataLogLimits,
        static_voters: Option<Vec<Voter>>,
        sole_copy: Option<SoleCopy>,
        now: WallMs,
    ) -> Result<(Self, MetadataImage), MetadataError> {
        disk.create_dir_all(&dir).map_err(|source| io_error("create", &dir, source))?;
        for name in file_names(&*disk, &dir)?.iter().filter(|name| name.ends_with(PARTIAL_SUFFIX)) {
            let path = dir.join(name);
            disk.remove_file(&path).map_err(|source| io_error("remove", &path, source))?;
        }

        // If no snapshot is readable, a new one is fetched from the quorum.
        let (newest, _) = newest_checkpoint(&*disk, &dir)?;
        // A snapshot at offset 0 comes from formatting, and holds the first leader's bootstrap records.
        let (newest, mut bootstrap_checkpoint) = match newest {
            Some((id, checkpoint)) if id.end_offset == Offset(0) => (None, checkpoint),
            newest => (newest, Checkpoint::default()),
        };
        let (id, checkpoint) = newest.unzip();
        let start = id.map_or(Offset(0), |id: CheckpointId| id.end_offset);

        let open = OpenLogOptions {
            disk: disk.clone(),
            dir: dir.clone(),
            topic_id: METADATA_TOPIC_ID,
            config: LogConfig {
                segment_bytes: limits.segment_bytes,
                segment_ms: limits.segment_ms,
                ..LogConfig::default()
            },
            // Damage below the snapshot must not cut off the only copy of what follows.
            recovery_point: if sole_copy.is_some_and(|copy| !copy.was_clean) { start } else { Offset(0) },
            log_start: Offset(0),
            high_watermark: None,
            was_clean: sole_copy.is_some_and(|copy| copy.was_clean),
            journaled_batches: JournaledBatches::default(),
            now,
        };
        let mut log = Self::open_log(open.clone())?;

        let limits = log.view().limits();
        // A broker can refetch the missing records. A controller cannot discard its log, because other nodes
        // rely on it.
        if limits.log_start > start && static_voters.is_some() {
            return Err(MetadataError::Gap { path: dir, first: limits.log_start });
        }
        if let Some(copy) = sole_copy.filter(|copy| copy.end != limits.end.offset.max(start)) {
            return Err(MetadataError::EndMismatch {
                path: dir,
                opened: limits.end.offset,
                inspected: copy.end,
            });
        }
        Self::align_with_snapshot(&mut log, id, sole_copy, now)?;

        let checkpoint: Checkpoint = checkpoint.unwrap_or_default();
        let snapshot_voters = checkpoint.voters.clone().map(|all| (all, id.map(|id| id.end_offset)));
        let voters =
            match snapshot_voters.or_else(|| bootstrap_checkpoint.voters.take().map(|all| (all, None))) {
                Some((all, end)) => Voters { all, end, is_dynamic: true },
                None => Voters { all: static_voters.unwrap_or_default(), end: None, is_dynamic: false },
            };
        let mut this = Self {
            disk,
            dir,
            log,
            open_options: Box::new(OpenLogOptions { was_clean: false, ..open }),
            snapshot: id,
            start: id,
            reserve,
            quorum: Quorum::from_checkpoint(&checkpoint),
            voters: vec![voters],
            bootstrap: None,
            durable_end: Offset(0),
            uncommitted: VecDeque::new(),
            bytes_since_snapshot: 0,
        };
        this.read_uncommitted(start)?;

        if !bootstrap_checkpoint.records.is_empty() {
            this.bootstrap = Some(bootstrap_checkpoint.records);
        } else if !this.is_past_bootstrap() {
            this.bootstrap = read_bootstrap(&*this.disk, &this.dir)?;
        }

        // Data written by a killed process may exist only in the page cache.
        this.flush()?;
        Ok((this, snapshot::image_from_records(start, &checkpoint.records)))
    }

    /// Opens the log if its directory has segments, and otherwise creates it.
    fn open_log(options: OpenLogOptions) -> Result<Log, MetadataError> {
        let has_log = file_names(&*options.disk, &options.dir)?.iter().any(|name| name.ends_with(".log"));
        if !has_log {
            return Ok(Log::create(options)?);
        }

        let (log, report) = Log::open(options)?;
        log_report(&report);
        Ok(log)
    }

    /// Empties a log that does not continue the snapshot, and starts it at the snapshot's end.
    fn align_with_snapshot(
        log: &mut Log,
        snapshot: Option<CheckpointId>,
        sole_copy: Option<SoleCopy>,
        now: WallMs,
    ) -> Result<(), MetadataError> {
        let start = snapshot.map_or(Offset(0), |id| id.end_offset);
        let limits = log.view().limits();

        // A crash has left behind a log that a fetched snapshot was meant to replace.
        let is_replaced = sole_copy.is_none()
            && snapshot.zip(log.view().latest_epoch()).is_some_and(|(id, last)| last < id.epoch);
        if limits.end.offset < start
            || limits.log_start > start
            || is_replaced && limits.end.offset > limits.log_start
        {
            log.truncate_fully_and_start_at(start, now)?;
        }
        Ok(())
    }

    /// Returns the summary of the log that the quorum state machine needs.
    pub(crate) fn summary(&self) -> LogSummary {
        let view = self.log.view();
        let epochs = view.leader_epochs();
        let epochs = epochs.entries().iter().map(|entry| (entry.leader_epoch, entry.start_offset));
        let end = view.limits().end.offset;
        LogSummary {
            snapshot: self.snapshot,
            start: self.start,
            epochs: epochs.collect(),
            end,
            durable_end: self.durable_end,
            voters: self.voters.last().cloned().unwrap_or_default(),
            previous_voters: self
                .voters
                .iter()
                .rev()
                .nth(1)
                .map(|voters| voters.all.clone())
                .unwrap_or_default(),
        }
    }

    /// Applies the change that a fetch response requires. If a snapshot replaced the log, returns the
    /// snapshot's image.
    pub(crate) fn apply_change(
        &mut self,
        change: LogChange,
        now: WallMs,
    ) -> Result<Option<MetadataImage>, MetadataError> {
        match change {
            LogChange::None => {}
            LogChange::Append(batches) => self.append(&batches, now)?,
            LogChange::Truncate(to) => {
                self.truncate(&|log| log.truncate_to(to, now))?;
                let end = self.log.view().limits().end.offset;

                while self.uncommitted.back().is_some_and(|last| last.end_offset > end) {
                    self.uncommitted.pop_back();
                }
                while self.voters.len() > 1 && self.voters.last().is_some_and(|last| last.end > Some(end)) {
                    self.voters.pop();
                }
                self.durable_end = self.durable_end.min(end);
            }
            LogChange::Snapshot { id, position, bytes, is_last } => {
                // After an interruption, the snapshot is complete and in place.
                if !self.is_interrupted() {
                    self.save_snapshot_chunk(id, position, &bytes)?;
                }
                if is_last {
                    return self.install_snapshot(id, now).map(Some);
                }
            }
        }
        Ok(None)
    }

    /// Returns the batches below `committed` that have not been returned before.
    pub(crate) fn take_committed(&mut self, committed: Offset) -> Vec<DecodedBatch> {
        let mut taken = Vec::new();
        while let Some(batch) = self.uncommitted.pop_front_if(|first| first.end_offset <= committed) {
            self.bytes_since_snapshot += batch.size_bytes as u64;
            if let BatchContent::Control(records) = &batch.content {
                for (_, record) in records {
                    self.quorum.apply(record);
                }
            }
            taken.push(batch);
        }
        let is_replaced = |next: &Voters| next.end.is_some_and(|end| end <= committed);
        while self.voters.get(1).is_some_and(is_replaced) {
            self.voters.remove(0);
        }
        taken
    }

    /// Returns the history ID that an uncommitted record sets, if any.
    pub(crate) fn uncommitted_history(&self) -> Option<HistoryId> {
        self.uncommitted.iter().find_map(|batch| match &batch.content {
            BatchContent::Records(records) => {
                records.iter().find_map(|(_, record)| HistoryId::from_record(record))
            }
            BatchContent::Control(_) => None,
        })
    }

    /// Returns the batches that this process does not know to be committed.
    pub(crate) fn uncommitted(&self) -> impl Iterator<Item = &DecodedBatch> {
        self.uncommitted.iter()
    }

    /// Returns the number of bytes that the next start would replay.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Writes a snapshot of `image`, which must include every batch handed out so far. Then deletes obsolete
    /// segments and snapshots.
    pub(crate) fn write_snapshot(
        &mut self,
        image: &MetadataImage,
        last_written_at: WallMs,
        now: WallMs,
    ) -> Result<(), MetadataError> {
        // Reset the counter first, so that a failed write is not retried until the next snapshot is due.
        self.bytes_since_snapshot = 0;
        let end_offset = image.next_offset();
        let Some(epoch) = self.log.view().epoch_for_offset(Offset(end_offset.0 - 1)) else { return Ok(()) };
        let id = CheckpointId { end_offset, epoch };
        let snapshot = Snapshot { id, image, last_written_at, quorum: &self.quorum };
        snapshots::write(&*self.disk, &self.dir, &snapshot, now)?;
        self.start = self.snapshot.replace(id);
        self.mark_committed(end_offset)?;
        // The previous snapshot stays as a fallback, in case the new one is unreadable.
        let start = self.start.map_or(Offset(0), |start| start.end_offset);
        snapshots::delete_before(&*self.disk, &self.dir, &mut self.log, start)?;
        // Only whole segments can be deleted.
        Ok(self.log.roll_now(now)?)
    }

    /// Deletes everything before the newest snapshot if the log exceeds its retention `limits`.
    pub(crate) fn apply_retention(
        &mut self,
        limits: MetadataLogLimits,
        now: WallMs,
    ) -> Result<(), MetadataError> {
        let Some(newest) = self.snapshot else { return Ok(()) };
        if !snapshots::is_fallback_expired(&*self.disk, &self.dir, self.log.view().size_bytes(), limits, now)?
        {
            return Ok(());
        }
        // The snapshot is about to become the only copy of its records.
        let path = self.dir.join(newest.file_name());
        read_checkpoint(&*self.disk, &path)?.map_err(|source| MetadataError::Snapshot { path, source })?;
        self.mark_committed(newest.end_offset)?;
        self.start = Some(newest);
        snapshots::delete_before(&*self.disk, &self.dir, &mut self.log, newest.end_offset)
    }

    /// Allows the log to delete the records below `end`.
    fn mark_committed(&self, end: Offset) -> Result<(), MetadataError> {
        let view = self.log.view();
        let position = view
            .position_of(end)
            .map_err(|error| io_error("read", &self.dir, std::io::Error::other(error)))?;
        view.raise_high_watermark(position);
        Ok(())
    }

    /// Closes the log.
    pub(crate) fn close(self) -> Result<(), MetadataError> {
        Ok(self.log.close()?)
    }

    fn append(&mut self, region: &Bytes, now: WallMs) -> Result<(), MetadataError> {
        let decoded = self.decode(region)?;
        let mut start = 0;
        for decoded in decoded {
            let end = start + decoded.size_bytes;
            let batch = trusted_batch(region.slice(start..end))?;
            start = end;
            let leader_epoch = decoded.epoch;
            let origin = AppendOrigin::Replication;
            self.reserve.with_space(AppendError::is_full, || {
                let plan =
                    self.log.plan(&AppendContext { now, leader_epoch, origin }, std::slice::from_ref(&batch));
                self.log.write(plan).into_iter().try_for_each(|result| result.map(drop))
            })?;
            // Track each batch immediately, because the next one may fail on a full disk.
            self.track_uncommitted(decoded);
        }
        Ok(())
    }

    /// Runs a truncation, with space from the reserve if necessary. If it fails, the same change must be applied again.
    fn truncate(&mut self, truncation: &dyn Fn(&mut Log) -> Result<(), LogError>) -> Result<(), LogError> {
        self.reserve.with_space(LogError::is_full, || {
            if self.log.is_interrupted() {
                (self.log, _) = Log::open(OpenLogOptions::clone(&self.open_options))?;
            }
            truncation(&mut self.log).inspect_err(|error| self.log.interrupt(error))
        })
    }

    /// Returns whether a truncation has stopped halfway, although the disk works.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.log.is_interrupted()
    }

    /// Returns `false` if a failed write may have left partial data in the log.
    pub(crate) fn is_intact(&self) -> bool {
        !self.log.is_poisoned()
    }

    /// Returns whether the log shows that the cluster is past its bootstrap, which makes
    /// `bootstrap.checkpoint` obsolete.
    fn is_past_bootstrap(&self) -> bool {
        let registers_broker = |batch: &DecodedBatch| match &batch.content {
            BatchContent::Records(records) => {
                records.iter().any(|(_, record)| matches!(record, MetadataRecord::RegisterBroker(_)))
            }
            BatchContent::Control(_) => false,
        };
        self.snapshot.is_some() || self.uncommitted.iter().any(registers_broker)
    }

    fn track_uncommitted(&mut self, batch: DecodedBatch) {
        if let BatchContent::Control(records) = &batch.content {
            let voters = records.iter().find_map(|(_, record)| match record {
                ControlRecord::KraftVoters(all) => Some(all.clone()),
                _ => None,
            });
            let end = Some(batch.end_offset);
            self.voters.extend(voters.map(|all| Voters { all, end, is_dynamic: true }));
        }
        self.uncommitted.push_back(batch);
    }

    fn decode(&self, region: &Bytes) -> Result<Vec<DecodedBatch>, MetadataError> {
        let unsupported_record = |source| MetadataError::UnsupportedRecord { path: self.dir.clone(), source };
        decode_batches(region).collect::<Result<_, _>>().map_err(unsupported_record)
    }

    /// Loads the batches after the snapshot. They count as uncommitted until a leader reports otherwise.
    fn read_uncommitted(&mut self, start: Offset) -> Result<(), MetadataError> {
        let view = self.log.view().clone();
        let end = view.limits().end;
        let mut next = start;
        let dir = self.dir.clone();
        let read_error = |error| io_error("read", &dir, std::io::Error::other(error));
        while let Some(region) = view.read(next, end, READ_BYTES, true).map_err(read_error)? {
            let bytes = Bytes::from(region.read().map_err(|source| io_error("read", &self.dir, source))?);
            let complete_len =
                scan_batches(&bytes).take_while(Result::is_ok).fold(0, |_, scanned| match scanned {
                    Ok(ScannedEntry::Batch(batch)) => batch.range.end,
                    _ => 0,
                });
            let batches = self.decode(&bytes.slice(..complete_len))?;
            // Data that is not a valid batch is an error, not the end of the log.
            let Some(last) = batches.last() else { return self.decode(&bytes).map(drop) };
            next = last.end_offset;
            for batch in batches.into_iter().filter(|batch| batch.end_offset > start) {
                self.track_uncommitted(batch);
            }
        }
        Ok(())
    }

    fn partial_snapshot_path(&self, id: CheckpointId) -> PathBuf {
        self.dir.join(id.file_name() + PARTIAL_SUFFIX)
    }

    fn save_snapshot_chunk(
        &self,
        id: CheckpointId,
        position: u64,
        bytes: &Bytes,
    ) -> Result<(), MetadataError> {
        let path = self.partial_snapshot_path(id);
        let write = || {
            if position + bytes.len() as u64 > SNAPSHOT_BYTES_MAX {
                return Err(std::io::Error::from(std::io::ErrorKind::FileTooLarge));
            }
            let file = self.disk.open(&path, OpenMode::Create)?;
            file.set_len(position)?;
            write_all_at(&*file, bytes, position)?;
            file.sync_all()
        };
        write().map_err(|source| io_error("write", &path, source))?;
        Ok(())
    }

    /// Replaces the whole log with a fetched snapshot.
    fn install_snapshot(&mut self, id: CheckpointId, now: WallMs) -> Result<MetadataImage, MetadataError> {
        let path = self.dir.join(id.file_name());
        let partial_path = if self.is_interrupted() { path.clone() } else { self.partial_snapshot_path(id) };
        let Checkpoint { records, kraft_version, voters, .. } = read_checkpoint(&*self.disk, &partial_path)?
            .map_err(|source| MetadataError::Snapshot { path: partial_path.clone(), source })?;
        let rename = || {
            self.disk.rename(&partial_path, &path)?;
            self.disk.sync_dir(&self.dir)
        };
        if partial_path != path {
            rename().map_err(|source| io_error("replace", &path, source))?;
        }

        self.truncate(&|log| log.truncate_fully_and_start_at(id.end_offset, now))?;
        self.snapshot = Some(id);
        self.start = Some(id);
        self.uncommitted.clear();
        self.voters.truncate(1);
        self.bytes_since_snapshot = 0;
        self.durable_end = id.end_offset;
        if let Some(all) = voters.clone() {
            self.voters = vec![Voters { all, end: Some(id.end_offset), is_dynamic: true }];
        }
        self.quorum = Quorum { kraft_version, voters, ..Quorum::default() };
        Ok(snapshot::image_from_records(id.end_offset, &records))
    }

    /// Flushes the log to disk.
    pub(crate) fn flush(&mut self) -> Result<(), MetadataError> {
        // Do not use the log's own flush, which may also write indexes. That needs disk space, and startup
        // reads every batch anyway.
        let view = self.log.view();
        let end = view.limits().end.offset;
        if self.durable_end < end {
            view.begin_flush().run()?;
            self.durable_end = end;
        }
        Ok(())
    }

    /// Takes the bootstrap records that formatting left for the first leader to write.
    pub(super) fn take_bootstrap(&mut self) -> Option<Vec<MetadataRecord>> {
        self.bootstrap.take()
    }
}

#[cfg(test)]
mod tests;
