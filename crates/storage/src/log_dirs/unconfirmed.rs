//! Keeps a replica's last records for a while if nothing shows whether they were committed.
//!
//! A replica that is elected alone after a crash has every committed record, unless its disk has forgotten flushed writes. If another
//! replica returns later with records beyond its own stored high watermark, they were almost certainly never acknowledged. Every
//! power cut under load leaves such records, so they are no [loss](super::losses) and need no operator. They are the only evidence
//! of a bad disk, though, so they move to a `-stray` directory that the node warns about, and deletes when it expires.

use std::collections::BTreeMap;
use std::path::PathBuf;

use klamm_log::{Log, LogError};
use klamm_protocol::ids::{Offset, Uuid};
use klamm_protocol::time::WallMs;
use klamm_util::ordered::CollectOrdered;

use super::stray_record::StrayRecord;
use super::{LogDirs, io_error};
use crate::partition::Partition;

/// Kafka's default retention, after which most topics would have deleted the records anyway.
const KEEP_MS: u64 = 7 * 24 * 3_600_000;

impl LogDirs {
    /// Returns the directories with unconfirmed records, and when each expires.
    pub fn unconfirmed(&self) -> BTreeMap<PathBuf, WallMs> {
        let logs = self.faulty_logs();
        let unconfirmed = logs.passing_strays.iter().filter_map(|(path, record)| match record {
            StrayRecord::Unconfirmed { expires_at } => Some((path.clone(), *expires_at)),
            _ => None,
        });
        unconfirmed.collect_ordered()
    }

    /// Deletes the directories that have expired, and forgets those that an operator has deleted. This blocks.
    pub fn expire_unconfirmed(&self, now: WallMs) {
        for (path, expires_at) in self.unconfirmed() {
            if self.disk.exists(&path).unwrap_or(true) {
                if now < expires_at {
                    continue;
                }
                if let Err(error) = self.disk.remove_dir_all(&path).map_err(io_error("remove", &path)) {
                    // The next start finds the directory again.
                    self.record_error(&error);
                } else {
                    tracing::info!(path = %path.display(), "deleted unconfirmed records that have expired");
                }
            }
            self.faulty_logs().passing_strays.remove(&path);
        }
    }

    /// Moves the records from `offset` on to a new directory. The caller must then truncate the log there.
    pub(super) fn keep_unconfirmed(
        &self,
        partition: &Partition,
        log: &mut Log,
        offset: Offset,
        unique_id: Uuid,
        now: WallMs,
    ) -> Result<(), LogError> {
        let record = StrayRecord::Unconfirmed { expires_at: now.plus_ms(KEEP_MS) };
        self.move_to_stray(partition, log, offset, unique_id, record, &|path| {
            tracing::warn!(
                topic = %partition.topic, partition = %partition.index, from = %offset, kept = %path.display(),
                "a leader that was elected alone lacks this replica's last records, which are not known to be committed; \
                 keeping them for a week"
            );
        })
    }
}
