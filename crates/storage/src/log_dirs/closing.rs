//! The clean stop: every log closed, then what the next start goes by, then the marker that says so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_log::directory::CleanShutdown;
use klamm_log::{Log, LogError, remove_journal};
use klamm_protocol::ids::{BrokerEpoch, DirectoryId};

use super::{LogDirs, io_error};
use crate::partition::Partition;

/// More logs than this in a directory are closed together.
const SINGLY_CLOSED_MAX: usize = 16;

/// What became of a partition's log; `None` if it was not there to be closed.
type Closed = (Arc<Partition>, Option<Result<(), LogError>>);

impl LogDirs {
    /// Closes every log, and marks the stop of each directory as clean where all is well.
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
                lost => {
                    // Who was deleted meanwhile has no place any more.
                    let key = (partition.topic.clone(), partition.index);
                    if let Some(place) = self.places.lock().expect("nothing panics in here").get(&key) {
                        self.dirs[place.dir].has_failed.store(true, Ordering::Relaxed);
                    }
                    failure = lost.and_then(Result::err).or(failure);
                }
            }
        }
        for (place, dir) in self.dirs.iter().enumerate() {
            if dir.state.is_offline() {
                let path = dir.directory.path().to_owned();
                let reason = "the log directory is offline".to_owned();
                failure.get_or_insert(LogError::Poisoned { path, reason });
                continue;
            }
            // One that is full keeps no other from a clean stop.
            if let Err(error) = self.mark_clean(place, &closed, epoch) {
                failure.get_or_insert(error);
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Few logs are synced file by file, many with one sync of their file system: each log alone takes five.
    fn close_logs(&self, logs: Vec<(Arc<Partition>, Option<Box<Log>>)>) -> Vec<Closed> {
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
            let Some(file_system) = dir.file_system.as_ref().filter(|_| logs.len() > SINGLY_CLOSED_MAX)
            else {
                closed.extend(logs.into_iter().map(|(partition, log)| (partition, Some(log.close()))));
                continue;
            };
            let written: Vec<_> =
                logs.into_iter().map(|(partition, log)| (partition, log.close_unsynced())).collect();
            let synced = file_system.sync().map_err(io_error("sync the file system of", &dir.state.path));
            closed.extend(written.into_iter().map(|(partition, written)| {
                (partition, Some(written.and_then(|flush| flush.covered(&synced).map(drop))))
            }));
        }
        closed
    }

    fn mark_clean(
        &self,
        place: usize,
        closed: &[Arc<Partition>],
        epoch: BrokerEpoch,
    ) -> Result<(), LogError> {
        let dir = &self.dirs[place];
        self.write_checkpoints(place, closed, true)?;
        if dir.has_failed.load(Ordering::Relaxed) {
            let path = dir.directory.path().to_owned();
            let reason = "a log in it could not be opened or closed".to_owned();
            return Err(LogError::Poisoned { path, reason });
        }
        remove_journal(&*self.disk, dir.directory.path())?;
        dir.directory.write_clean_shutdown(CleanShutdown { broker_epoch: epoch })
    }
}
