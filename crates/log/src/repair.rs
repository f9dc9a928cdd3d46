//! Replaces corrupt batches with their copies from another replica, in place.
//!
//! A batch is identified by its offset and its leader epoch, but each replica compacts by itself. A copy is therefore used
//! only if it provably has the same records as the original. Otherwise, the caller must copy the whole log again.
//!
//! **Invariant:** only quarantined bytes are overwritten, so a crash leaves nothing worse than the corruption.

use std::path::Path;
use std::sync::atomic::Ordering;

use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchHeader, ScannedEntry, check_crc, scan_batches};
use klamm_protocol::time::WallMs;

use crate::disk::{OpenMode, read_full_at, write_all_at};
use crate::error::LogError;
use crate::files::remove_if_exists;
use crate::log::Log;
use crate::producer::{list_snapshots, snapshot_path};
use crate::quarantine::QuarantinedRange;
use crate::read::{Corruption, PartitionView};

type Batch<'a> = (BatchHeader, &'a [u8]);

impl PartitionView {
    /// Returns the corrupt ranges that have been found and whose records have not been deleted.
    #[must_use]
    pub fn corruptions(&self) -> Vec<Corruption> {
        let (limits, segments) = self.load();
        let all = segments.iter().flat_map(|segment| {
            let ranges = segment.file().quarantined().into_iter();
            ranges.map(|range| Corruption { path: segment.file().path().to_owned(), range })
        });
        all.filter(|corruption| corruption.range.end_offset > limits.log_start).collect()
    }

    /// Verifies the segment in this file, if the log still has one, and quarantines what is corrupt. This blocks.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn check_file(&self, path: &Path) -> Result<(), LogError> {
        let segments = self.segments();
        let Some(segment) = segments.iter().find(|segment| segment.file().path() == path) else {
            return Ok(());
        };
        match self.check_segment(segment, &mut Vec::new()) {
            Err(error) if self.is_current(segment) => Err(error.into_log_error(path)),
            _ => Ok(()),
        }
    }
}

impl Log {
    /// Repairs a corrupt range with the batches that another replica has for its offsets. Returns false if they cannot
    /// replace it.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn repair(&mut self, corruption: &Corruption, copies: &[u8], now: WallMs) -> Result<bool, LogError> {
        self.check_not_poisoned()?;
        let Corruption { path, range } = corruption;
        let segments = self.view.segments();
        let found = segments.iter().position(|segment| {
            segment.file().path() == path && segment.file().quarantined().contains(range)
        });
        // Retention or a truncation has removed the range.
        let Some(index) = found else { return Ok(true) };

        let file = self.disk.open(path, OpenMode::Write).map_err(LogError::io("open", path))?;
        let mut stored_header = [0; BATCH_HEADER_BYTES];
        read_full_at(&*file, &mut stored_header, range.position.into())
            .map_err(LogError::io("read", path))?;
        let Some(batches) = self.replacement(range, &stored_header, copies) else { return Ok(false) };

        // A startup may have skipped these batches when it rebuilt the producer state. In a closed segment, that can still
        // matter only for transactions, and the snapshots of all later segments would be wrong.
        let can_replay = index + 1 == segments.len();
        let was_skipped = segments[index].file().has_skipped_batches.load(Ordering::Relaxed);
        if was_skipped
            && !can_replay
            && batches.iter().any(|(header, _)| header.attributes.is_transactional())
        {
            return Ok(false);
        }
        let replays = can_replay && batches.iter().any(|(header, _)| header.has_producer_id());
        if replays {
            self.remove_snapshots_after(range.offset)?;
        }

        let bytes = batches.iter().map(|(_, bytes)| *bytes).collect::<Vec<_>>().concat();
        write_all_at(&*file, &bytes, range.position.into())
            .and_then(|()| file.sync_data())
            .map_err(LogError::io("repair", path))?;
        segments[index].file().quarantine.remove(range);
        if replays {
            self.version += 1;
            self.rebuild_producers(&self.open_options(now)).inspect_err(|error| self.interrupt(error))?;
        }
        Ok(true)
    }

    /// Returns the batches in `copies` that equal the original contents of `range`.
    fn replacement<'a>(
        &self,
        range: &QuarantinedRange,
        stored_header: &[u8],
        copies: &'a [u8],
    ) -> Option<Vec<Batch<'a>>> {
        let intact = Vec::from_iter(scan_batches(copies).map_while(|scanned| match scanned {
            Ok(ScannedEntry::Batch(batch)) if check_crc(batch.bytes) => Some((batch.header, batch.bytes)),
            _ => None,
        }));
        let batches: Vec<Batch<'_>> = intact
            .iter()
            .copied()
            .filter(|(header, _)| {
                header.base_offset >= range.offset && header.next_offset() <= range.end_offset
            })
            .filter(|(header, _)| {
                self.view.epoch_for_offset(header.last_offset()) == Some(header.leader_epoch)
            })
            .collect();

        // One batch with the stored checksum is the original, whatever compaction has done before it.
        let stored_crc = BatchHeader::parse(stored_header).ok().map(|header| header.crc);
        let mut same = batches
            .iter()
            .filter(|(header, _)| Some(header.crc) == stored_crc && header.batch_bytes == range.len_bytes());
        if let (Some(original), None) = (same.next(), same.next()) {
            // The file may have been cut off after this batch, so any later offsets must be unused in the copy too.
            let end = original.0.next_offset();
            let mut later = intact.iter().map(|(header, _)| header.base_offset).filter(|base| *base >= end);
            let is_whole =
                end == range.end_offset || later.next().is_some_and(|base| base >= range.end_offset);
            return is_whole.then(|| vec![*original]);
        }

        let record_count: i64 = batches.iter().map(|(header, _)| i64::from(header.record_count)).sum();
        let size_bytes: usize = batches.iter().map(|(_, bytes)| bytes.len()).sum();
        let is_complete = record_count == range.end_offset.0 - range.offset.0
            && batches.is_sorted_by(|(one, _), (next, _)| one.next_offset() == next.base_offset);
        (is_complete && size_bytes == range.len_bytes() as usize).then_some(batches)
    }

    pub(crate) fn remove_snapshots_after(&self, offset: Offset) -> Result<(), LogError> {
        let snapshots = list_snapshots(&*self.disk, &self.dir).map_err(LogError::io("list", &self.dir))?;
        for snapshot in snapshots.into_iter().filter(|snapshot| *snapshot > offset) {
            remove_if_exists(&*self.disk, &snapshot_path(&self.dir, snapshot))?;
        }
        self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))
    }
}
