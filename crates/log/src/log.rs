//! A partition's log, which is the only writer of its files.
//!
//! Every change to the log goes through `&mut Log`. All other code reads the published [`PartitionView`].
//! This file contains the log itself, rolling and closing. Opening, planning, writing and truncating have
//! their own modules.
//!
//! The log deliberately has no threads, clocks, waiting or retries. After a failure that leaves its files in
//! an unknown state, the log is poisoned and rejects further changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::{Clocks, WallMs};

use crate::active::ActiveSegment;
use crate::config::LogConfig;
use crate::disk::Disk;
use crate::error::LogError;
use crate::files::{self, INDEX, LOG, TIME_INDEX, remove_if_exists};
use crate::flush::FlushJob;
use crate::leader_epochs::LeaderEpochs;
use crate::limits::{LogLimits, LogPosition};
use crate::producer::{ProducerState, Verifications, write_snapshot};
use crate::read::{PartitionView, Segments};
use crate::removal::PendingRemovals;
use crate::segment::Segment;

/// A flush also writes the index files once this many entries are unwritten.
const UNWRITTEN_INDEX_ENTRIES_MAX: usize = 256;

/// The writer of one partition's log.
pub struct Log {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// The name of the partition's directory, for use in messages.
    pub(crate) name: String,
    pub(crate) config: LogConfig,
    pub(crate) view: Arc<PartitionView>,
    pub(crate) active: ActiveSegment,
    pub(crate) producers: ProducerState,
    pub(crate) verifications: Verifications,
    pub(crate) epochs: LeaderEpochs,
    /// Incremented by every change, so that a stale plan can be detected.
    pub(crate) version: u64,
    pub(crate) last_snapshot: Offset,
    /// The location of the last snapshot's offset, as a segment base offset and a position. A snapshot that
    /// was found at startup has position 0.
    pub(crate) snapshot_position: (Offset, u32),
    /// Whether the latest epoch is only in memory, because it has no batch yet.
    pub(crate) has_unwritten_epoch: bool,
    /// Whether the checkpoint cannot be extended, and must be replaced before the next batch.
    pub(crate) has_stale_checkpoint: bool,
    pub(crate) poisoned: Option<String>,
    pub(crate) is_interrupted: bool,
    /// Segments that were removed from the head of the log but whose files have not been renamed yet.
    pub(crate) pending_removals: Arc<PendingRemovals>,
}

impl Drop for Log {
    fn drop(&mut self) {
        self.pending_removals.close();
        // The files may be opened again, so a chain cannot wait for space. After a failure, no flush succeeds, so the commit
        // journal keeps its copies.
        if let Err(error) = self.write_chains() {
            drop(self.view.flush.poison(error.to_string()));
        }
    }
}

impl Log {
    /// Returns the view through which the log is read.
    #[must_use]
    pub fn view(&self) -> Arc<PartitionView> {
        Arc::clone(&self.view)
    }

    /// Returns the partition's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the disk that holds the log's files.
    #[must_use]
    pub fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Returns the log's settings.
    #[must_use]
    pub fn config(&self) -> &LogConfig {
        &self.config
    }

    /// Changes the settings for future operations. A log that stops being tiered gives up its remote records.
    pub fn set_config(&mut self, config: LogConfig) {
        if self.config.is_tiered && !config.is_tiered {
            self.raise_log_start(self.view.local_start());
            self.view.publish_copied_end(Offset(0));
        }
        self.view.publish_tiered(config.is_tiered);
        self.config = config;
        self.version += 1;
    }

    /// Returns the producer state as of the log end offset.
    #[must_use]
    pub fn producers(&self) -> &ProducerState {
        &self.producers
    }

    /// Expires producers that have been idle for `producer.id.expiration.ms`, and transaction verifications
    /// of the same age. Returns the number of expired producers.
    pub fn expire_producers(&mut self, clocks: impl Into<Clocks>) -> usize {
        let clocks = clocks.into();
        self.version += 1;
        self.verifications.expire(clocks.wall.0, self.config.producer_id_expiration_ms);
        self.producers.expire(clocks, self.config.producer_id_expiration_ms)
    }

    /// Returns the offset at which recovery would start. Everything below it is durable.
    #[must_use]
    pub fn recovery_point(&self) -> Offset {
        self.view.limits().flushed.offset
    }

    /// Returns the total size of all segments.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.view.size_bytes()
    }

    /// Starts a new leader epoch at the log end offset. A new leader calls this first.
    pub fn assign_leader_epoch(&mut self, epoch: LeaderEpoch) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        let end = self.view.limits().end.offset;
        if self.epochs.latest().is_some_and(|latest| latest.leader_epoch >= epoch) {
            return Ok(());
        }
        // The epoch is only stored with its first batch, so that starting with 20,000 idle partitions flushes
        // nothing.
        if self.epochs.assign(epoch, end) {
            self.has_unwritten_epoch = true;
            self.view.publish_epochs(self.epochs.clone());
        }
        Ok(())
    }

    /// Rolls the active segment if a batch with timestamp `now` would cause a roll. Returns whether it
    /// rolled.
    pub fn roll_if_due(&mut self, now: WallMs) -> Result<bool, LogError> {
        let end = self.view.limits().end.offset;
        let is_due = self.active.shape.must_roll(&self.config, 0, now.0, end, now);
        if is_due {
            self.check_not_poisoned()?;
            self.roll(end, now)?;
        }
        Ok(is_due)
    }

    /// Rolls the active segment unless it is empty.
    pub fn roll_now(&mut self, now: WallMs) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        if self.active.size == 0 {
            return Ok(());
        }
        self.roll(self.view.limits().end.offset, now)
    }

    /// Returns the size of the batches in the active segment.
    #[must_use]
    pub fn active_segment_bytes(&self) -> u64 {
        self.active.size.into()
    }

    /// Returns the time since the active segment was created, or since it was opened if an earlier process
    /// created it.
    #[must_use]
    pub fn active_segment_age_ms(&self, now: WallMs) -> u64 {
        u64::try_from(now.0.saturating_sub(self.active.shape.created.0)).unwrap_or(0)
    }

    /// Begins a flush of everything appended so far, including index entries.
    pub fn begin_flush(&mut self) -> Result<FlushJob, LogError> {
        self.check_not_poisoned()?;
        if self.active.has_many_unwritten(UNWRITTEN_INDEX_ENTRIES_MAX) {
            self.write_indexes()?;
        }
        Ok(self.view.begin_flush())
    }

    /// Flushes everything.
    ///
    /// # Errors
    /// See [`FlushJob::run`].
    pub fn flush(&mut self) -> Result<(), LogError> {
        self.begin_flush()?.run().map(drop)
    }

    /// Writes the segments' chains. This waits for a running flush, whose late write could otherwise undo a truncation.
    ///
    /// # Errors
    /// See [`FlushJob::write_chains`].
    pub fn write_chains(&self) -> Result<(), LogError> {
        let segments = self.view.segments();
        for file in segments.iter().map(|segment| segment.file()).filter(|file| file.may_be_written()) {
            let _guard = self.view.flush.lock()?;
            self.view.flush.write_chain(file)?;
            file.mark_written();
        }
        Ok(())
    }

    /// Drops a log whose files are about to be deleted. Unlike dropping it otherwise, this works on a full disk.
    pub fn discard(self) {
        if self.write_chains().is_err_and(|error| error.is_full())
            && let Ok(_guard) = self.view.flush.lock()
        {
            let segments = self.view.segments();
            let files = segments.iter().map(|segment| segment.file());
            files.filter(|file| file.has_chain()).for_each(|file| file.chain().discard());
        }
    }

    /// Writes a durable snapshot of the producer state at the log end offset, so that recovery can start
    /// there.
    pub fn snapshot_producers(&mut self) -> Result<(), LogError> {
        self.take_snapshot(self.view.limits().end.offset, true)
    }

    /// Makes every record durable and writes the other files that are trusted when the log is next opened
    /// after a clean shutdown. If those files do not fit on a full disk, the next open only takes longer.
    ///
    /// This does not write `.kafka_cleanshutdown`, which belongs to the log directory.
    pub fn close(mut self) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        self.write_chains()?;
        self.view.begin_flush().run()?;
        self.write_shutdown_files(true)?;
        files::sync_indexes(&*self.disk, &self.dir, self.active.segment.base_offset())?;
        self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))
    }

    /// Like [`Log::close`], but for closing many logs together. Nothing is durable until the whole file
    /// system is synced. Pass the result of that sync to [`FlushJob::finish_after_syncfs`] on the returned
    /// job.
    ///
    /// # Errors
    /// See [`Log::close`].
    pub fn close_unsynced(mut self) -> Result<FlushJob, LogError> {
        let view = self.view();
        if view.flush.is_elsewhere {
            self.close()?;
        } else {
            self.check_not_poisoned()?;
            self.write_chains()?;
            self.write_shutdown_files(false)?;
        }
        Ok(view.begin_flush())
    }

    /// Writes the indexes and the producer snapshot, which the next open trusts after a clean shutdown.
    fn write_shutdown_files(&mut self, is_durable: bool) -> Result<(), LogError> {
        let base = self.active.segment.base_offset();
        if let Err(error) = self.active.finish(&*self.disk, &self.dir) {
            // Delete both indexes, because one may be ahead of the other and the next open would trust it.
            for suffix in [INDEX, TIME_INDEX] {
                remove_if_exists(&*self.disk, &files::segment_file(&self.dir, base, suffix))?;
            }
            let path = self.active.segment.file().path();
            ignore_disk_full(Err(LogError::io("write the indexes of", path)(error)))?;
        }
        for segment in self.view.segments().iter() {
            let write_error = LogError::io("write the .txnindex of", segment.file().path());
            ignore_disk_full(segment.transactions.write_missing().map_err(write_error))?;
        }
        if self.has_stale_checkpoint {
            ignore_disk_full(self.store_epochs())?;
        }
        ignore_disk_full(self.take_snapshot(self.view.limits().end.offset, is_durable))
    }

    /// Returns whether a failure has left the files in an unknown state.
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        self.poisoned.is_some() || self.view.flush_failure().is_some()
    }

    /// Returns whether the log is poisoned although its disk works. Opening it again as after a crash makes it usable.
    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted
    }

    /// Poisons the log, because `error` has stopped a change to its files halfway.
    pub fn interrupt(&mut self, error: &LogError) {
        self.is_interrupted |= !self.is_poisoned() && !error.is_disk_failure();
        self.poison(error.to_string());
    }

    pub(crate) fn poison(&mut self, reason: String) {
        self.poisoned.get_or_insert(reason);
    }

    pub(crate) fn check_not_poisoned(&self) -> Result<(), LogError> {
        match self.poisoned.as_deref().or_else(|| self.view.flush_failure()) {
            None => Ok(()),
            Some(reason) if self.is_interrupted => {
                Err(LogError::Interrupted { path: self.dir.clone(), reason: reason.to_owned() })
            }
            Some(reason) => Err(LogError::Poisoned { path: self.dir.clone(), reason: reason.to_owned() }),
        }
    }

    pub(crate) fn raise_log_start(&mut self, offset: Offset) {
        if offset > self.view.limits().log_start {
            self.version += 1;
            self.view.advance(|current| Some(LogLimits { log_start: offset, ..*current }));
            if self.epochs.truncate_from_start(offset) {
                // The checkpoint file may lag behind, because opening the log truncates it to the log start
                // offset.
                self.view.publish_epochs(self.epochs.clone());
            }
        }
    }

    pub(crate) fn publish_unstable(&self) {
        self.view.publish_unstable(self.producers.unstable().copied().collect());
    }

    /// Adds new epochs to the checkpoint, if possible without a flush.
    pub(crate) fn extend_epochs(&mut self) -> Result<(), LogError> {
        if self.has_stale_checkpoint || !self.config.defers_epochs {
            return self.store_epochs();
        }
        match self.epochs.extend_checkpoint(&*self.disk, &self.dir) {
            Ok(true) => {}
            Ok(false) => return self.store_epochs(),
            Err(error) => {
                // The file may be torn.
                self.has_stale_checkpoint = true;
                self.epochs = (*self.view.leader_epochs()).clone();
                return Err(error);
            }
        }

        self.view.flush.epoch_changes.increment();
        self.has_unwritten_epoch = false;
        self.view.publish_epochs(self.epochs.clone());
        Ok(())
    }

    /// Durably replaces the leader epoch checkpoint.
    pub(crate) fn store_epochs(&mut self) -> Result<(), LogError> {
        if let Err(error) = self.epochs.store(&*self.disk, &self.dir) {
            // Revert to the published epochs. Otherwise the next append would assume that the epoch is
            // already stored.
            self.epochs = (*self.view.leader_epochs()).clone();
            // A failed directory sync may have lost other directory entries too.
            if error.is_disk_failure() {
                self.poison(error.to_string());
            }
            return Err(error);
        }
        self.has_stale_checkpoint = false;
        self.has_unwritten_epoch = false;
        self.view.publish_epochs(self.epochs.clone());
        Ok(())
    }

    pub(crate) fn write_indexes(&mut self) -> Result<(), LogError> {
        self.active
            .write_indexes(&*self.disk, &self.dir)
            .map_err(LogError::io("write the indexes of", self.active.segment.file().path()))
    }

    pub(crate) fn take_snapshot(&mut self, offset: Offset, is_durable: bool) -> Result<(), LogError> {
        if offset <= self.last_snapshot {
            return Ok(());
        }
        let active = Arc::clone(&self.active.segment);
        let flush_error = LogError::io("flush the .txnindex of", active.file().path());
        active.transactions.sync().map_err(flush_error)?;
        write_snapshot(&*self.disk, &self.dir, offset, &self.producers, is_durable)
            .map_err(LogError::io("write a producer snapshot in", &self.dir))?;
        self.last_snapshot = offset;
        self.view.record_dir_change();
        Ok(())
    }

    /// Closes the active segment and starts a new one at `base`, which is the offset of the next batch.
    pub(crate) fn roll(&mut self, base: Offset, now: WallMs) -> Result<(), LogError> {
        // If the next segment survived a power cut without this one's end, recovery would take the gap for compaction's.
        // A closed segment may also be deleted, and recovery could then not find its epochs.
        if self.config.is_compacted || self.view.has_unflushed_epochs() {
            self.flush()?;
        }

        let file = self.active.segment.file();
        file.write_chain().map_err(LogError::io("append to", file.path()))?;
        self.active
            .finish(&*self.disk, &self.dir)
            .map_err(LogError::io("write the indexes of", self.active.segment.file().path()))?;
        self.take_snapshot(base, false)?;

        let next = match ActiveSegment::create(&self.disk, &self.dir, base, now) {
            Ok(next) => next,
            Err(error) => {
                // If the empty file stayed, it would mark the end of the log at the next startup, even though
                // smaller batches may still be appended to the previous segment.
                let path = files::segment_file(&self.dir, base, LOG);
                if let Err(remove_error) = remove_if_exists(&*self.disk, &path) {
                    self.poison(format!(
                        "a segment roll failed ({error}) and its new file could not be deleted ({remove_error})"
                    ));
                }
                // The next flush makes the deletion durable.
                self.view.record_dir_change();
                return Err(error);
            }
        };

        // Record the new file before any limit points into it, so that a flush that reaches the segment also
        // makes its directory entry durable.
        self.view.record_dir_change();
        let (_, segments) = self.view.load();
        let mut list: Vec<Arc<Segment>> = segments.to_vec();
        let last = list.last_mut().expect("a log has an active segment");
        *last = Arc::new(last.to_closed(&self.disk, &self.dir));
        list.push(Arc::clone(&next.segment));
        self.view.publish_segments(Segments::new(list));
        self.list_last_closed();

        self.active = next;
        self.version += 1;

        let end = LogPosition { segment_base: base, position: 0, ..self.view.limits().end };
        self.view.advance(|current| Some(LogLimits { end, ..*current }));
        Ok(())
    }
}

/// Ignores a disk-full error. This is for files that the next open can do without.
fn ignore_disk_full(written: Result<(), LogError>) -> Result<(), LogError> {
    written.or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
}
