//! Restores what a tiered log knows about its records in remote storage: their leader epochs and their producers.

use std::path::Path;

use bytes::Bytes;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;

use crate::disk::BlockingMode;
use crate::error::LogError;
use crate::files::remove_segment;
use crate::leader_epochs::LeaderEpochs;
use crate::limits::LogLimits;
use crate::log::Log;
use crate::producer::{
    has_transactions, is_intact_snapshot, only_open_transactions, open_transactions, snapshot_path,
};
use crate::read::PartitionView;
use crate::segment::scan_buffer;

/// The state of a log at the end of a remote segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteState {
    end: Offset,
    epochs: LeaderEpochs,
    producers: Bytes,
}

impl RemoteState {
    /// Parses the epoch file and the producer snapshot of a segment that ends at `end`. Returns `None` if either is
    /// corrupt.
    #[must_use]
    pub fn parse(end: Offset, epochs: &[u8], producers: Bytes) -> Option<Self> {
        let mut epochs = LeaderEpochs::decode(epochs.to_vec(), Path::new("")).ok()?;
        epochs.truncate_from_end(end);
        is_intact_snapshot(&producers).then_some(Self { end, epochs, producers })
    }

    /// Returns the leader epochs up to the end of the segment.
    #[must_use]
    pub fn epochs(&self) -> &LeaderEpochs {
        &self.epochs
    }

    /// Returns the first offsets of the transactions whose markers come after the segment.
    #[must_use]
    pub fn open_transactions(&self) -> Vec<Offset> {
        open_transactions(&self.producers)
    }

    /// Returns whether a producer that has not expired has written a transaction.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        has_transactions(&self.producers)
    }

    /// Forgets the producers, because this cluster may give their IDs to others. Open transactions stay, so that they can be
    /// aborted.
    #[must_use]
    pub fn without_producers(self) -> Self {
        Self { producers: only_open_transactions(&self.producers).into(), ..self }
    }
}

impl Log {
    /// Deletes all local data, and continues the log after a remote segment. A crash in between leaves an empty log, so
    /// the follower repeats this.
    ///
    /// # Panics
    /// Panics if the segment ends at or below `log_start`.
    pub fn restart_after(
        &mut self,
        log_start: Offset,
        state: RemoteState,
        now: WallMs,
    ) -> Result<(), LogError> {
        assert!(log_start < state.end);
        self.truncate_fully_and_start_at(log_start, now)?;
        if !self.config.is_tiered {
            return Ok(());
        }
        let path = snapshot_path(&self.dir, state.end);
        self.disk.write_file_atomically(&path, &state.producers).map_err(LogError::io("write", &path))?;
        let result = self.skip_to(log_start, state, now);
        result.inspect_err(|error| self.interrupt(error))
    }

    /// Opening the log discards the snapshot and the epochs, unless the new segment exists too.
    fn skip_to(&mut self, log_start: Offset, mut state: RemoteState, now: WallMs) -> Result<(), LogError> {
        state.epochs.truncate_from_start(log_start);
        self.epochs = state.epochs;
        self.store_epochs()?;
        remove_segment(&*self.disk, &self.dir, log_start)?;
        self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;
        self.start_empty(log_start, state.end, now)?;
        self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;
        self.rebuild_producers(&self.open_options(now))
    }

    /// Makes the removal of the segments below the log start offset durable. Call this before lowering that offset's checkpoint,
    /// because a crash could otherwise bring back only some of them.
    pub fn finish_removals(&mut self) -> Result<(), LogError> {
        self.pending_removals.rename_all()?;
        self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))
    }

    /// Lowers the start offset of a tiered log. The records before its first segment then count as remote.
    pub fn lower_log_start(&mut self, log_start: Offset) {
        if self.config.is_tiered && log_start < self.view.limits().log_start {
            self.version += 1;
            self.view.publish_copied_end(Offset(0));
            self.view.advance(|current| {
                Some(LogLimits { log_start, generation: current.generation + 1, ..*current })
            });
        }
    }

    /// Adds the epochs from `from` up to the first one that the log has, unless the log has been truncated since it had
    /// this `generation`.
    pub fn restore_epochs(
        &mut self,
        mut earlier: LeaderEpochs,
        from: Offset,
        generation: u64,
    ) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        let limits = self.view.limits();
        if generation != limits.generation {
            return Ok(());
        }
        for entry in self.epochs.entries() {
            earlier.assign(entry.leader_epoch, entry.start_offset);
        }
        earlier.truncate_from_start(from.max(limits.log_start));
        self.epochs = earlier;
        self.version += 1;
        self.store_epochs()
    }
}

impl PartitionView {
    /// Returns the epochs of `remote` below the first local segment, followed by those in the local batches that the log
    /// has no epoch for. This reads their headers, and may block.
    pub fn scan_missing_epochs(&self, mut remote: LeaderEpochs) -> Result<LeaderEpochs, LogError> {
        let (limits, segments) = self.load();
        let first_known =
            self.leader_epochs().entries().first().map_or(limits.end.offset, |entry| entry.start_offset);
        remote.truncate_from_end(segments[0].base_offset());
        for segment in segments.iter().take_while(|segment| segment.base_offset() < first_known) {
            let path = segment.file().path();
            let file = segment.reader(BlockingMode::Blocking).map_err(LogError::io("open", path))?;
            let limit = segment.limit_for(limits.end);
            let mut buffer = scan_buffer(limit.into());
            let mut walk = segment.walk(&file, 0, limit, &mut buffer);
            while let Some(entry) = walk.next().map_err(|error| error.into_log_error(path))? {
                if let Some(header) = entry.header {
                    let start =
                        if remote.latest().is_none() { segments[0].base_offset() } else { entry.base_offset };
                    remote.assign(header.leader_epoch, start);
                }
            }
        }
        Ok(remote)
    }
}
