//! A copy of the metadata log that a quorum keeps: what its leader wrote, and which of it is committed.
//!
//! In Kafka's formats, so that a Kafka node goes on with the directory. Synchronous; called where it may block. What it
//! deliberately does not do: ask anybody, and flush by itself: who only observes fetches again what a power cut takes.
//!
//! **Invariants:** a snapshot is durable before what it replaces goes, and a start repeats what a crash left out; nothing
//! is handed on before it is committed, and all of it once.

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
use klamm_log::disk::{Disk, OpenMode, write_all_at};
use klamm_log::{
    AppendContext, AppendError, AppendOrigin, JournaledBatches, Log, LogConfig, OpenLog, Reserve,
    trusted_batch,
};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{Scanned, scan_batches};
use klamm_protocol::time::WallMs;
use klamm_quorum::log_facts::{LogFacts, Voters};
use klamm_quorum::observer::Change;

use super::error::{MetadataError, io_error};
use super::inspect::read_bootstrap;
use super::snapshots::{self, SNAPSHOT_BYTES_MAX, Snapshot, names, newest_checkpoint, read_checkpoint};
use klamm_storage::log_dirs::log_report;

mod leading;

/// Read from the log at once when it opens.
const READ_BYTES: u32 = 1 << 20;
/// What a snapshot's file ends with until it is whole, as in Kafka.
const UNFINISHED: &str = ".part";

/// The log, its directory, and what of it is not committed.
pub(crate) struct Replica {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    log: Log,
    snapshot: Option<CheckpointId>,
    /// The snapshot behind which the log is whole: the one before the newest, for those who are a little behind.
    start: Option<CheckpointId>,
    /// On a full disk elections and deletions still find room.
    reserve: Arc<Reserve>,
    quorum: Quorum,
    /// Who votes, by each record that says so from the last committed one on (Q27); before the first, those of a static
    /// quorum or of what formatting left.
    voters: Vec<Voters>,
    /// What formatting left for the first leader to write.
    bootstrap: Option<Vec<MetadataRecord>>,
    durable_end: Offset,
    uncommitted: VecDeque<DecodedBatch>,
    /// Bytes that were committed since the last snapshot.
    bytes_since_snapshot: u64,
}

impl Replica {
    /// Opens or creates the log in `dir`; also gives the image that its newest snapshot stands for. A controller has
    /// `configured`: the voters of a quorum whose log names none. With `was_clean`, the log opens without recovery.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        reserve: Arc<Reserve>,
        configured: Option<Vec<Voter>>,
        was_clean: bool,
        now: WallMs,
    ) -> Result<(Self, MetadataImage), MetadataError> {
        disk.create_dir_all(&dir).map_err(|source| io_error("make", &dir, source))?;
        for name in names(&*disk, &dir)?.iter().filter(|name| name.ends_with(UNFINISHED)) {
            let path = dir.join(name);
            disk.remove_file(&path).map_err(|source| io_error("remove", &path, source))?;
        }
        // Without one that can be read the quorum is asked for another.
        let (found, _) = newest_checkpoint(&*disk, &dir)?;
        // What formatting leaves at offset 0 is for the first leader.
        let (found, mut formatted) = match found {
            Some((id, checkpoint)) if id.end_offset == Offset(0) => (None, checkpoint),
            found => (found, Checkpoint::default()),
        };
        let (id, checkpoint) = found.unzip();
        let start = id.map_or(Offset(0), |id: CheckpointId| id.end_offset);
        let open = OpenLog {
            disk: disk.clone(),
            dir: dir.clone(),
            topic_id: METADATA_TOPIC_ID,
            config: LogConfig::default(),
            recovery_point: Offset(0),
            log_start: Offset(0),
            high_watermark: None,
            was_clean,
            journaled: JournaledBatches::default(),
            now,
        };
        let has_log = names(&*disk, &dir)?.iter().any(|name| name.ends_with(".log"));
        let mut log = if has_log {
            let (log, report) = Log::open(open)?;
            log_report(&report);
            log
        } else {
            Log::create(open)?
        };
        let limits = log.view().limits();
        // A broker fetches again what is missing; others rely on what a controller had (Q24).
        if limits.log_start > start && configured.is_some() {
            return Err(MetadataError::Gap { path: dir, first: limits.log_start });
        }
        // The snapshot was fetched in place of this log, which a crash has left (Q23).
        let is_replaced = id.zip(log.view().latest_epoch()).is_some_and(|(id, last)| last < id.epoch);
        if limits.end.offset < start
            || limits.log_start > start
            || is_replaced && limits.end.offset > limits.log_start
        {
            log.truncate_fully_and_start_at(start, now)?;
        }
        let checkpoint: Checkpoint = checkpoint.unwrap_or_default();
        let named = checkpoint.voters.clone().map(|all| (all, id.map(|id| id.end_offset)));
        let voters = match named.or_else(|| formatted.voters.take().map(|all| (all, None))) {
            Some((all, end)) => Voters { all, end, is_dynamic: true },
            None => Voters { all: configured.unwrap_or_default(), end: None, is_dynamic: false },
        };
        let mut this = Self {
            disk,
            dir,
            log,
            snapshot: id,
            start: id,
            reserve,
            quorum: Quorum::of_checkpoint(&checkpoint),
            voters: vec![voters],
            bootstrap: None,
            durable_end: Offset(0),
            uncommitted: VecDeque::new(),
            bytes_since_snapshot: 0,
        };
        this.read_uncommitted(start)?;
        if !formatted.records.is_empty() {
            this.bootstrap = Some(formatted.records);
        } else if !this.has_served() {
            this.bootstrap = read_bootstrap(&*this.disk, &this.dir)?;
        }
        // What a process that was killed had written may be nowhere but in memory.
        this.flush()?;
        Ok((this, snapshot::image_of(start, &checkpoint.records)))
    }

    /// What the protocol asks about.
    pub(crate) fn facts(&self) -> LogFacts {
        let view = self.log.view();
        let epochs = view.leader_epochs();
        let epochs = epochs.entries().iter().map(|entry| (entry.leader_epoch, entry.start_offset));
        let end = view.limits().end.offset;
        LogFacts {
            snapshot: self.snapshot,
            start: self.start,
            epochs: epochs.collect(),
            end,
            durable_end: self.durable_end,
            voters: self.voters.last().cloned().unwrap_or_default(),
            earlier_voters: self
                .voters
                .iter()
                .rev()
                .nth(1)
                .map(|voters| voters.all.clone())
                .unwrap_or_default(),
        }
    }

    /// Does what an answer asks for; gives the image of a snapshot that has taken the log's place.
    pub(crate) fn change(
        &mut self,
        change: Change,
        now: WallMs,
    ) -> Result<Option<MetadataImage>, MetadataError> {
        match change {
            Change::None => {}
            Change::Append(batches) => self.append(&batches, now)?,
            Change::Truncate(to) => {
                self.log.truncate_to(to, now)?;
                let end = self.log.view().limits().end.offset;
                while self.uncommitted.back().is_some_and(|last| last.end_offset > end) {
                    self.uncommitted.pop_back();
                }
                while self.voters.len() > 1 && self.voters.last().is_some_and(|last| last.end > Some(end)) {
                    self.voters.pop();
                }
                self.durable_end = self.durable_end.min(end);
            }
            Change::Snapshot { id, position, bytes, is_last } => {
                self.save(id, position, &bytes)?;
                if is_last {
                    return self.install(id, now).map(Some);
                }
            }
        }
        Ok(None)
    }

    /// What is committed and was not handed on.
    pub(crate) fn take_committed(&mut self, committed: Offset) -> Vec<DecodedBatch> {
        let mut taken = Vec::new();
        while let Some(batch) = self.uncommitted.pop_front_if(|first| first.end_offset <= committed) {
            self.bytes_since_snapshot += batch.size_bytes as u64;
            if let BatchContent::Control(records) = &batch.content {
                records.iter().for_each(|(_, record)| self.quorum.take_in(record));
            }
            taken.push(batch);
        }
        let is_replaced = |next: &Voters| next.end.is_some_and(|end| end <= committed);
        while self.voters.get(1).is_some_and(is_replaced) {
            self.voters.remove(0);
        }
        taken
    }

    /// The history id that an uncommitted record sets, if one does.
    pub(crate) fn uncommitted_history(&self) -> Option<HistoryId> {
        self.uncommitted.iter().find_map(|batch| match &batch.content {
            BatchContent::Records(records) => {
                records.iter().find_map(|(_, record)| HistoryId::of_record(record))
            }
            BatchContent::Control(_) => None,
        })
    }

    /// Bytes that the next start would replay.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Writes `image`, which stands for all that was handed on, and lets go of what it replaces.
    pub(crate) fn write_snapshot(
        &mut self,
        image: &MetadataImage,
        last_written_at: WallMs,
        now: WallMs,
    ) -> Result<(), MetadataError> {
        let end_offset = image.next_offset();
        let Some(epoch) = self.log.view().epoch_for_offset(Offset(end_offset.0 - 1)) else { return Ok(()) };
        let id = CheckpointId { end_offset, epoch };
        // Also if it fails: the next try is as far away as the next snapshot.
        self.bytes_since_snapshot = 0;
        let snapshot = Snapshot { id, image, last_written_at, quorum: &self.quorum };
        snapshots::write(&*self.disk, &self.dir, &snapshot, now)?;
        self.start = self.snapshot.replace(id);
        let committed = self
            .log
            .view()
            .position_of(end_offset)
            .map_err(|error| io_error("read", &self.dir, std::io::Error::other(error)))?;
        self.log.view().raise_high_watermark(committed);
        let start = self.start.map_or(Offset(0), |start| start.end_offset);
        snapshots::let_go(&*self.disk, &self.dir, &mut self.log, start)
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
            let (leader_epoch, origin) = (decoded.epoch, AppendOrigin::Replication);
            self.reserve.with_room(AppendError::is_full, || {
                let plan =
                    self.log.plan(&AppendContext { now, leader_epoch, origin }, std::slice::from_ref(&batch));
                self.log.write(plan).into_iter().try_for_each(|placed| placed.map(drop))
            })?;
            // What comes behind it may find no room.
            self.take_in(decoded);
        }
        Ok(())
    }

    /// False if a write that failed may have left anything.
    pub(crate) fn is_intact(&self) -> bool {
        !self.log.is_poisoned()
    }

    /// Returns true if the log shows that the cluster is past its bootstrap, which makes `bootstrap.checkpoint` obsolete.
    fn has_served(&self) -> bool {
        let registers_broker = |batch: &DecodedBatch| match &batch.content {
            BatchContent::Records(records) => {
                records.iter().any(|(_, record)| matches!(record, MetadataRecord::RegisterBroker(_)))
            }
            BatchContent::Control(_) => false,
        };
        self.snapshot.is_some() || self.uncommitted.iter().any(registers_broker)
    }

    fn take_in(&mut self, batch: DecodedBatch) {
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
        let unknown = |source| MetadataError::Unknown { path: self.dir.clone(), source };
        decode_batches(region).collect::<Result<_, _>>().map_err(unknown)
    }

    /// What lies behind the snapshot: a leader will say what of it is committed.
    fn read_uncommitted(&mut self, start: Offset) -> Result<(), MetadataError> {
        let view = self.log.view().clone();
        let end = view.limits().end;
        let mut next = start;
        let dir = self.dir.clone();
        let failed = |error| io_error("read", &dir, std::io::Error::other(error));
        while let Some(region) = view.read(next, end, READ_BYTES, true).map_err(failed)? {
            let bytes = Bytes::from(region.read().map_err(|source| io_error("read", &self.dir, source))?);
            let whole = scan_batches(&bytes).take_while(Result::is_ok).fold(0, |_, scanned| match scanned {
                Ok(Scanned::Batch(batch)) => batch.range.end,
                _ => 0,
            });
            let batches = self.decode(&bytes.slice(..whole))?;
            // What is there and is no batch is an error, and not the log's end.
            let Some(last) = batches.last() else { return self.decode(&bytes).map(drop) };
            next = last.end_offset;
            batches
                .into_iter()
                .filter(|batch| batch.end_offset > start)
                .for_each(|batch| self.take_in(batch));
        }
        Ok(())
    }

    fn unfinished(&self, id: CheckpointId) -> PathBuf {
        self.dir.join(id.file_name() + UNFINISHED)
    }

    fn save(&self, id: CheckpointId, position: u64, bytes: &Bytes) -> Result<(), MetadataError> {
        let path = self.unfinished(id);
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

    /// A snapshot that was fetched takes the place of the whole log (Q23).
    fn install(&mut self, id: CheckpointId, now: WallMs) -> Result<MetadataImage, MetadataError> {
        let (unfinished, path) = (self.unfinished(id), self.dir.join(id.file_name()));
        let Checkpoint { records, kraft_version, voters, .. } = read_checkpoint(&*self.disk, &unfinished)?
            .map_err(|source| MetadataError::Snapshot { path: unfinished.clone(), source })?;
        let rename = || {
            self.disk.rename(&unfinished, &path)?;
            self.disk.sync_dir(&self.dir)
        };
        rename().map_err(|source| io_error("replace", &path, source))?;
        self.log.truncate_fully_and_start_at(id.end_offset, now)?;
        (self.snapshot, self.start) = (Some(id), Some(id));
        self.uncommitted.clear();
        self.voters.truncate(1);
        self.bytes_since_snapshot = 0;
        self.durable_end = id.end_offset;
        if let Some(all) = voters.clone() {
            self.voters = vec![Voters { all, end: Some(id.end_offset), is_dynamic: true }];
        }
        self.quorum = Quorum { kraft_version, voters, ..Quorum::default() };
        Ok(snapshot::image_of(id.end_offset, &records))
    }

    /// Has the disk take all that is in the log.
    pub(crate) fn flush(&mut self) -> Result<(), MetadataError> {
        // Not the log's own, which may write indexes too: that needs room, and a start reads every batch anyway.
        let view = self.log.view();
        let end = view.limits().end.offset;
        if self.durable_end < end {
            view.begin_flush().run()?;
            self.durable_end = end;
        }
        Ok(())
    }

    /// What formatting left for the first leader to write.
    pub(super) fn take_bootstrap(&mut self) -> Option<Vec<MetadataRecord>> {
        self.bootstrap.take()
    }
}

#[cfg(test)]
mod tests;
