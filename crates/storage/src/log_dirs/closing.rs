//! Clean shutdown: closes every log, writes the checkpoints, and then writes the clean-shutdown file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_log::directory::CleanShutdown;
use klamm_log::{Log, LogError, remove_journal};
use klamm_protocol::ids::{BrokerEpoch, DirectoryId};
use klamm_util::sync::Poison;

use super::{LogDirs, io_error};
use crate::partition::Partition;

/// A directory with more logs than this closes them with a single file system sync.
const CLOSE_INDIVIDUALLY_MAX: usize = 16;

/// The result of closing a partition's log, or `None` if the log was not available to be closed.
type CloseResult = (Arc<Partition>, Option<Result<(), LogError>>);

impl LogDirs {
    /// Closes every log, and writes the clean-shutdown file in each directory that had no failure.
    pub fn close(
        &self,
        logs: Vec<(Arc<Partition>, Option<Box<Log>>)>,
        epoch: BrokerEpoch,
    ) -> Result<(), LogError> {
        let mut failure = None;
        let mut closed = Vec::with_capacity(logs.len());
        for (partition, result) in self.close_logs(logs) {
            match result {
                Some(Ok(())) => closed.push(partition),
                not_closed => {
                    // A partition that was deleted in the meantime has no location.
                    let key = (partition.topic.clone(), partition.index);
                    if let Some(location) = self.locations.lock().unpoisoned().get(&key) {
                        self.dirs[location.dir].has_failed.store(true, Ordering::Relaxed);
                    }
                    failure = not_closed.and_then(Result::err).or(failure);
                }
            }
        }

        for (dir_index, dir) in self.dirs.iter().enumerate() {
            if dir.state.is_offline() {
                let path = dir.directory.path().to_owned();
                let reason = "the log directory is offline".to_owned();
                failure.get_or_insert(LogError::Poisoned { path, reason });
                continue;
            }
            // A full directory must not prevent the others from shutting down cleanly.
            if let Err(error) = self.mark_clean(dir_index, &closed, epoch) {
                failure.get_or_insert(error);
            }
        }

        failure.map_or(Ok(()), Err)
    }

    /// Closes the logs. Closing a log on its own takes five syncs, so a directory with many logs syncs its
    /// file system once instead.
    fn close_logs(&self, logs: Vec<(Arc<Partition>, Option<Box<Log>>)>) -> Vec<CloseResult> {
        let mut closed = Vec::with_capacity(logs.len());
        let mut by_dir: BTreeMap<DirectoryId, Vec<_>> = BTreeMap::new();
        for (partition, log) in logs {
            match log {
                None => closed.push((partition, None)),
                Some(log) => by_dir.entry(partition.dir().id).or_default().push((partition, log)),
            }
        }

        for dir in &self.dirs {
            let logs = by_dir.remove(&dir.state.id).unwrap_or_default();
            let Some(file_system) = dir.file_system.as_ref().filter(|_| logs.len() > CLOSE_INDIVIDUALLY_MAX)
            else {
                closed.extend(logs.into_iter().map(|(partition, log)| (partition, Some(log.close()))));
                continue;
            };

            let written: Vec<_> =
                logs.into_iter().map(|(partition, log)| (partition, log.close_unsynced())).collect();
            let synced = file_system.sync().map_err(io_error("sync the file system of", &dir.state.path));
            closed.extend(written.into_iter().map(|(partition, written)| {
                (partition, Some(written.and_then(|flush| flush.finish_after_syncfs(&synced).map(drop))))
            }));
        }
        closed
    }

    fn mark_clean(
        &self,
        dir_index: usize,
        closed: &[Arc<Partition>],
        epoch: BrokerEpoch,
    ) -> Result<(), LogError> {
        let dir = &self.dirs[dir_index];
        self.write_checkpoints(dir_index, closed, true)?;
        if dir.has_failed.load(Ordering::Relaxed) {
            let path = dir.directory.path().to_owned();
            let reason = "a log in this directory could not be opened or closed".to_owned();
            return Err(LogError::Poisoned { path, reason });
        }
        remove_journal(&*self.disk, dir.directory.path())?;
        dir.directory.write_clean_shutdown(CleanShutdown { broker_epoch: epoch })
    }
}
