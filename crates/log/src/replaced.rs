//! Frees the files of a damaged log as far as the log that replaces it has copied them.
//!
//! **Invariant:** a segment is deleted only once the new log durably has its offsets, and no later leader has used them again.

use std::path::Path;

use klamm_protocol::ids::Offset;

use crate::error::LogError;
use crate::files::{self, LOG, remove_segment};
use crate::leader_epochs::LeaderEpochs;
use crate::read::PartitionView;

impl PartitionView {
    /// Deletes the segments in `old_dir` that this log has copied. Returns whether that includes all records below
    /// `committed_end`. This blocks.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn release_copied(&self, old_dir: &Path, committed_end: Offset) -> Result<bool, LogError> {
        let disk = &*self.flush.disk;
        let old_epochs = LeaderEpochs::load(disk, old_dir).unwrap_or_default();
        // The copy of a compacted log may not know an epoch, and then attributes its offsets to an earlier one.
        let has_all_below = |end: Offset| {
            let last = end.plus(-1);
            end <= self.limits().flushed.offset
                && old_epochs
                    .epoch_for_offset(last)
                    .is_none_or(|old| self.epoch_for_offset(last) <= Some(old))
        };

        let entries = disk.list_dir(old_dir).map_err(LogError::io("list", old_dir))?;
        let bases =
            Vec::from_iter(entries.iter().filter_map(|entry| files::parse_base_offset(&entry.name, LOG)));
        for pair in bases.windows(2).take_while(|pair| has_all_below(pair[1])) {
            remove_segment(disk, old_dir, pair[0])?;
        }
        Ok(has_all_below(committed_end))
    }
}
