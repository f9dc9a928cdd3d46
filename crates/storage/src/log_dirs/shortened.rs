//! Remembers the replicas that lacked flushed records at startup, until the controller knows about them.
//!
//! Opening a log lowers its checkpoints, which are the only evidence of the loss. An empty marker file in the log directory
//! therefore carries it across a crash.

use std::collections::BTreeSet;
use std::path::PathBuf;

use klamm_log::Marker;
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};

use super::replacement::Key;
use super::{Dir, LogDirs, PartitionSpec};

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
        keys.extend(self.markers().into_iter().map(|(key, ..)| key));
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
        for (_, dir, name) in self.markers() {
            if let Err(error) = Marker::new(&*self.disk, &dir, &name).remove() {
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

        let name = format!("{MARKER_PREFIX}{:x}-{}", spec.topic_id.0.0, spec.index.0);
        if let Err(error) = Marker::new(&*self.disk, &dir.state.path, &name).write("") {
            self.record_error(&error);
        }
    }

    fn markers(&self) -> Vec<(Key, PathBuf, String)> {
        let mut markers = Vec::new();
        for dir in self.states().filter(|dir| !dir.is_offline()) {
            markers.extend(self.disk.list_dir(&dir.path).into_iter().flatten().filter_map(|entry| {
                let (topic, index) =
                    entry.name.strip_prefix(MARKER_PREFIX).filter(|_| !entry.is_dir)?.split_once('-')?;
                let topic = TopicId(Uuid(u128::from_str_radix(topic, 16).ok()?));
                Some(((topic, PartitionIndex(index.parse().ok()?)), dir.path.clone(), entry.name.clone()))
            }));
        }
        markers
    }
}
