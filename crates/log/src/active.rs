//! Bookkeeping for the active segment: its index entries, its largest timestamp and when to roll it.
//!
//! [`ActiveSegment`] owns the state that only the appender uses. The parts that readers need go into the
//! published [`Segment`]. The index files lag behind the in-memory indexes until they are written.

use std::io;
use std::path::Path;
use std::sync::Arc;

use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;

use crate::config::LogConfig;
use crate::disk::{Disk, OpenMode};
use crate::error::LogError;
use crate::files::{self, INDEX, LOG, TIME_INDEX};
use crate::segment::{
    Entry, OFFSET_ENTRY_BYTES, OffsetEntry, OffsetIndex, Segment, SegmentFile, TIME_ENTRY_BYTES, TimeEntry,
    TimeIndex, write_entries,
};

pub(crate) struct ActiveSegment {
    pub segment: Arc<Segment>,
    /// The size in bytes of the complete batches in the file, which are published or about to be.
    pub size: u32,
    pub shape: SegmentShape,
    bytes_since_entry: u32,
    largest_time_entry: TimeEntry,
    /// The number of index entries in memory. The `_written` fields count how many of them are in the files.
    offset_entries: usize,
    time_entries: usize,
    last_indexed_timestamp: i64,
    offset_entries_written: usize,
    time_entries_written: usize,
}

/// The state that determines when a segment rolls. `plan` advances a copy of it batch by batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentShape {
    pub base_offset: Offset,
    pub size: u32,
    /// The largest timestamp of the first batch. `segment.ms` is measured from it.
    pub first_timestamp: Option<i64>,
    pub created: WallMs,
    /// Whether one of the index files has no capacity for another entry.
    pub is_index_full: bool,
}

impl SegmentShape {
    pub(crate) fn new(base_offset: Offset, created: WallMs) -> Self {
        Self { base_offset, size: 0, first_timestamp: None, created, is_index_full: false }
    }

    /// Returns whether a batch must go into a new segment.
    pub(crate) fn must_roll(
        &self,
        config: &LogConfig,
        batch_bytes: u32,
        max_timestamp: i64,
        last_offset: Offset,
        now: WallMs,
    ) -> bool {
        // This applies to an empty segment too: compaction can leave any gap before the first batch that a follower copies.
        if last_offset.0 - self.base_offset.0 > i64::from(i32::MAX) {
            return true;
        }
        if self.size == 0 {
            return false;
        }

        let age_ms = match self.first_timestamp {
            Some(first) if first >= 0 => max_timestamp.saturating_sub(first),
            _ => now.0.saturating_sub(self.created.0),
        };
        self.size > config.segment_bytes.saturating_sub(batch_bytes)
            || age_ms > config.segment_ms.saturating_sub(config.jitter_ms(self.base_offset))
            || self.is_index_full
    }

    pub(crate) fn add(&mut self, batch_bytes: u32, max_timestamp: i64) {
        self.size += batch_bytes;
        self.first_timestamp.get_or_insert(max_timestamp);
    }
}

impl ActiveSegment {
    /// Creates an empty segment with base offset `base`, including its log file.
    pub(crate) fn create(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        base: Offset,
        now: WallMs,
    ) -> Result<Self, LogError> {
        let path = files::segment_file(dir, base, LOG);
        let file = disk.open(&path, OpenMode::Create).map_err(LogError::io("create", &path))?;
        // A roll that failed halfway may have left this file behind.
        file.set_len(0).map_err(LogError::io("truncate", &path))?;
        let file = Arc::new(SegmentFile::growing(Arc::clone(disk), path, file, 0));
        let indexes = (OffsetIndex::in_memory(&[]), TimeIndex::in_memory(&[]));
        let segment = Segment::active(disk, dir, file, base, 0, indexes, -1);
        segment.transactions.mark_all_checked();
        let mut active = Self::new(Arc::new(segment), now, false);
        active.shape = SegmentShape::new(base, now);
        Ok(active)
    }

    /// Wraps a segment whose two indexes are in memory. `are_indexes_written` says whether the index files
    /// already contain all of their entries.
    pub(crate) fn new(segment: Arc<Segment>, created: WallMs, are_indexes_written: bool) -> Self {
        let offset_entries = segment.offset_index.entries_from(0).len();
        let times = segment.time_index.entries_from(0);
        let base_offset = segment.base_offset();
        Self {
            size: segment.size_bytes(),
            shape: SegmentShape { size: segment.size_bytes(), ..SegmentShape::new(base_offset, created) },
            bytes_since_entry: 0,
            largest_time_entry: times
                .last()
                .copied()
                .unwrap_or(TimeEntry { timestamp: -1, relative_offset: 0 }),
            offset_entries,
            time_entries: times.len(),
            last_indexed_timestamp: times.last().map_or(-1, |entry| entry.timestamp),
            offset_entries_written: if are_indexes_written { offset_entries } else { 0 },
            time_entries_written: if are_indexes_written { times.len() } else { 0 },
            segment,
        }
    }

    /// Returns the largest timestamp in the segment, or -1 if there is none.
    pub(crate) fn max_timestamp(&self) -> i64 {
        self.largest_time_entry.timestamp
    }

    /// Records a batch that was appended at `entry.position`, updating the size, the largest timestamp and
    /// the indexes.
    pub(crate) fn add(&mut self, config: &LogConfig, entry: &Entry) {
        self.index_batch(config, entry);
        self.shape.add(entry.size_bytes, entry.max_timestamp);
        self.size = entry.end();
    }

    /// Keeps the bytes up to `position` in the file, even though they contain no readable batch.
    pub(crate) fn keep_up_to(&mut self, position: u32) {
        self.size = position;
        self.shape.size = position;
    }

    /// Updates the largest timestamp and the indexes for a batch that is already in the file and counted in
    /// its size.
    pub(crate) fn index_batch(&mut self, config: &LogConfig, entry: &Entry) {
        let relative_offset = self.relative(entry.last_offset);
        if entry.max_timestamp > self.largest_time_entry.timestamp {
            self.largest_time_entry = TimeEntry { timestamp: entry.max_timestamp, relative_offset };
        }
        if self.bytes_since_entry > config.index_interval_bytes {
            self.segment.offset_index.push(OffsetEntry { relative_offset, position: entry.position });
            self.offset_entries += 1;
            self.push_time_entry();
            self.bytes_since_entry = 0;
        }
        self.bytes_since_entry = self.bytes_since_entry.saturating_add(entry.size_bytes);
        let is_full =
            |entries: usize, bytes: usize| entries + 1 >= config.segment_index_bytes as usize / bytes;
        self.shape.is_index_full =
            is_full(self.offset_entries, OFFSET_ENTRY_BYTES) || is_full(self.time_entries, TIME_ENTRY_BYTES);
    }

    /// Returns whether at least `count` offset index entries are unwritten, which makes a write worthwhile.
    pub(crate) fn has_many_unwritten(&self, count: usize) -> bool {
        self.offset_entries - self.offset_entries_written >= count
    }

    /// Writes the in-memory index entries that the index files do not have yet.
    pub(crate) fn write_indexes(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        self.write_indexes_as(disk, dir, "")
    }

    /// Completes the indexes of a segment that will no longer grow. The time index must end with the
    /// segment's largest timestamp.
    pub(crate) fn finish(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        self.finish_as(disk, dir, "")
    }

    /// Like [`Self::finish`], but for index files whose names end in `marker_suffix`.
    pub(crate) fn finish_as(&mut self, disk: &dyn Disk, dir: &Path, marker_suffix: &str) -> io::Result<()> {
        self.push_time_entry();
        self.write_indexes_as(disk, dir, marker_suffix)
    }

    fn write_indexes_as(&mut self, disk: &dyn Disk, dir: &Path, marker_suffix: &str) -> io::Result<()> {
        let path =
            |suffix| files::segment_file(dir, self.shape.base_offset, &format!("{suffix}{marker_suffix}"));
        let entries = self.segment.offset_index.entries_from(self.offset_entries_written);
        write_entries(disk, &path(INDEX), self.offset_entries_written, &entries)?;
        let times = self.segment.time_index.entries_from(self.time_entries_written);
        write_entries(disk, &path(TIME_INDEX), self.time_entries_written, &times)?;
        self.offset_entries_written += entries.len();
        self.time_entries_written += times.len();
        Ok(())
    }

    fn push_time_entry(&mut self) {
        if self.largest_time_entry.timestamp > self.last_indexed_timestamp {
            self.segment.time_index.push(self.largest_time_entry);
            self.time_entries += 1;
            self.last_indexed_timestamp = self.largest_time_entry.timestamp;
        }
    }

    fn relative(&self, offset: Offset) -> u32 {
        u32::try_from(offset.0 - self.shape.base_offset.0)
            .expect("a segment rolls before its relative offsets overflow")
    }
}
