//! Remembers the replicas that lacked flushed records at startup, until the controller knows about them.
//!
//! Opening a log lowers its checkpoints, which are the only evidence of the loss. An empty marker file in the log directory
//! therefore carries it across a crash.

use std::collections::BTreeSet;
use std::path::PathBuf;

use klamm_log::disk::OpenMode;
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};

use super::replacement::Key;
use super::{Dir, LogDirs, PartitionSpec, io_error};

/// A marker's name continues with the topic ID in hexadecimal, a hyphen and the partition.
const MARKER_PREFIX: &str = ".klamm-shortened-";

#[derive(Default)]
pub(super) struct ShortenedLogs {
    keys: BTreeSet<Key>,
    /// Whether a partition that is not new had no directory, and no checkpoint said how long its log was.
    has_missing: bool,
    is_reported: bool,
}

impl LogDirs {
    /// Returns the replicas whose loss has not been reported. This blocks.
    pub fn shortened(&self) -> BTreeSet<Key> {
        let mut keys = self.faulty_logs().shortened.keys.clone();
        keys.extend(self.markers().into_iter().map(|(key, _)| key));
        keys
    }

    /// Returns whether a replica may have lost everything, which only the others can show.
    pub fn has_missing_logs(&self) -> bool {
        self.faulty_logs().shortened.has_missing
    }

    pub(super) fn record_missing(&self) {
        self.faulty_logs().shortened.has_missing = true;
    }

    /// Records that the losses have been reported. This blocks.
    pub fn forget_shortened(&self) {
        self.faulty_logs().shortened = ShortenedLogs { is_reported: true, ..ShortenedLogs::default() };
        for (_, path) in self.markers() {
            let removed = self
                .disk
                .remove_file(&path)
                .and_then(|()| path.parent().map_or(Ok(()), |dir| self.disk.sync_dir(dir)));
            if let Err(error) = removed.map_err(io_error("remove", &path)) {
                self.record_error(&error);
            }
        }
    }

    pub(super) fn record_shortened(&self, dir: &Dir, spec: &PartitionSpec, end: Offset, flushed_end: Offset) {
        tracing::warn!(
            topic = %spec.topic, partition = %spec.index, %end, %flushed_end,
            "this replica has lost records that it had flushed, unless its topic was deleted and created again"
        );
        if spec.role.is_sole_replica() || self.faulty_logs().shortened.is_reported {
            return;
        }
        self.faulty_logs().shortened.keys.insert((spec.topic_id, spec.index));

        let path = dir.state.path.join(format!("{MARKER_PREFIX}{:x}-{}", spec.topic_id.0.0, spec.index.0));
        let created =
            self.disk.open(&path, OpenMode::Create).and_then(|_| self.disk.sync_dir(&dir.state.path));
        if let Err(error) = created.map_err(io_error("create", &path)) {
            self.record_error(&error);
        }
    }

    fn markers(&self) -> Vec<(Key, PathBuf)> {
        let mut markers = Vec::new();
        for dir in self.states().filter(|dir| !dir.is_offline()) {
            markers.extend(self.disk.list_dir(&dir.path).into_iter().flatten().filter_map(|entry| {
                let (topic, index) =
                    entry.name.strip_prefix(MARKER_PREFIX).filter(|_| !entry.is_dir)?.split_once('-')?;
                let topic = TopicId(Uuid(u128::from_str_radix(topic, 16).ok()?));
                Some(((topic, PartitionIndex(index.parse().ok()?)), dir.path.join(&entry.name)))
            }));
        }
        markers
    }
}
