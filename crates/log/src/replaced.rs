//! Frees the files of a damaged log as far as the log that replaces it has copied them.
//!
//! **Invariant:** a segment is deleted only once the new log durably has its offsets, and no leader has given them up or used
//! them again.

use std::ops::Range;
use std::path::Path;

use klamm_protocol::ids::Offset;

use crate::disk::OpenMode;
use crate::error::LogError;
use crate::files::{self, LOG, remove_segment};
use crate::leader_epochs::LeaderEpochs;
use crate::read::PartitionView;
use crate::segment::{Walk, scan_buffer};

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
        for (index, base) in bases.iter().copied().enumerate() {
            let next = bases.get(index + 1).copied();
            let end = next.unwrap_or(committed_end);
            if !has_all_below(end) {
                break;
            }
            if self.has_given_up(&files::segment_file(old_dir, base, LOG), base..end)? {
                return Ok(false);
            }
            if next.is_some() {
                remove_segment(disk, old_dir, base)?;
            }
        }
        Ok(has_all_below(committed_end))
    }

    /// Returns whether this log has [markers](crate::loss_markers) where the segment file `old` has records.
    fn has_given_up(&self, old: &Path, offsets: Range<Offset>) -> Result<bool, LogError> {
        let count = |path: &Path| {
            let count = || {
                let file = self.flush.disk.open(path, OpenMode::Read)?;
                let len = file.len()?;
                let mut buffer = scan_buffer(len);
                let mut walk = Walk::new(&*file, 0, len, &mut buffer);
                let headers =
                    std::iter::from_fn(|| walk.next().ok().flatten()).filter_map(|entry| entry.header);
                Ok(headers
                    .filter(|header| header.gap_start().is_some() && offsets.contains(&header.base_offset))
                    .count())
            };
            count().map_err(LogError::io("read", path))
        };

        let segments = self.segments();
        let copies = segments[segments.floor(offsets.start)..]
            .iter()
            .take_while(|copy| copy.base_offset() < offsets.end);
        let copied_count = copies.map(|copy| count(copy.file().path())).sum::<Result<usize, _>>()?;
        Ok(copied_count > 0 && copied_count > count(old).unwrap_or(0))
    }
}
