//! Copies a partition's log to another directory while the log is being written.
//!
//! [`LogCopy::step`] follows the published view. It copies segments byte for byte, and copies the indexes of
//! a segment once the segment is closed. When the copy has nearly caught up, the caller closes the log and
//! [`LogCopy::finish`] copies the rest. The bytes are not validated, because reads check them in the new
//! location just as in the old one. Corrupt remnants that recovery saved are copied too.
//!
//! The caller chooses the directory names (a copy in progress is in a `-future` directory), throttles the
//! copy and decides when to stop.
//!
//! **Invariants:** after `finish`, the copy is durable and identical to the closed log. A segment that is
//! replaced during the copy is copied again, and one that is deleted is deleted from the copy too.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_protocol::ids::{Offset, TopicId};

use crate::directory::partition_metadata;
use crate::disk::{Disk, DiskFile, OpenMode, write_all_at};
use crate::error::LogError;
use crate::files::{
    self, INDEX, LEADER_EPOCH_CHECKPOINT, LOG, SNAPSHOT, TIME_INDEX, TXN_INDEX, remove_if_exists,
    remove_segment,
};
use crate::read::PartitionView;
use crate::segment::{Segment, SegmentFile};

/// The number of bytes that are read and written at a time.
const CHUNK_BYTES: usize = 256 * 1024;

/// A copy of a log in progress.
pub struct LogCopy {
    disk: Arc<dyn Disk>,
    from: PathBuf,
    to: PathBuf,
    segments: BTreeMap<Offset, SegmentCopy>,
}

struct SegmentCopy {
    source: Arc<SegmentFile>,
    target: Arc<dyn DiskFile>,
    bytes: u32,
    /// Whether the segment is closed and its copy is complete and durable.
    is_complete: bool,
}

impl LogCopy {
    /// Creates the directory `to` and begins copying the log in `from`.
    pub fn begin(disk: Arc<dyn Disk>, from: &Path, to: &Path, topic: TopicId) -> Result<Self, LogError> {
        disk.create_dir_all(to).map_err(LogError::io("create", to))?;
        partition_metadata::create(&*disk, to, topic)?;
        let copy = Self { disk, from: from.to_owned(), to: to.to_owned(), segments: BTreeMap::new() };
        // Corrupt remnants are only saved at startup, so it is enough to copy them once.
        for entry in copy.disk.list_dir(from).map_err(LogError::io("list", from))? {
            if !entry.is_dir && files::is_saved_remnant(&entry.name) {
                copy.copy_file(&entry.name)?;
            }
        }
        Ok(copy)
    }

    /// Copies up to about `bytes_max` published bytes and returns the number of bytes that remain to be
    /// copied.
    pub fn step(&mut self, view: &PartitionView, bytes_max: u64) -> Result<u64, LogError> {
        let (limits, segments) = view.load();
        self.remove_obsolete_segments(&segments)?;
        let mut budget = bytes_max;
        let mut remaining = 0;
        for segment in segments.iter() {
            let is_active = segment.base_offset() >= limits.end.segment_base;
            let size = if segment.base_offset() == limits.end.segment_base {
                limits.end.position
            } else {
                segment.size_bytes()
            };
            match self.copy_segment(segment, size, !is_active, &mut budget) {
                Ok(segment_remaining) => remaining += segment_remaining,
                // The segment was removed while it was being read. The next step handles that.
                Err(_) if !is_in_view(view, segment) => remaining += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(remaining)
    }

    /// Returns the number of log bytes that have been copied.
    #[must_use]
    pub fn copied_bytes(&self) -> u64 {
        self.segments.values().map(|copied| u64::from(copied.bytes)).sum()
    }

    /// Copies the rest of the log and makes the whole copy durable. The log that published `view` must
    /// already be closed.
    pub fn finish(mut self, view: &PartitionView) -> Result<(), LogError> {
        while self.step(view, u64::MAX)? > 0 {}
        let names = self.disk.list_dir(&self.from).map_err(LogError::io("list", &self.from))?;
        for (base, copied) in &self.segments {
            if !copied.is_complete {
                self.copy_indexes(*base)?;
                copied.target.sync_all().map_err(LogError::io("flush", &self.target_path(*base)))?;
            }
        }
        for entry in names.iter().filter(|entry| !entry.is_dir) {
            if [LEADER_EPOCH_CHECKPOINT, files::SEGMENT_LIST].contains(&&*entry.name)
                || files::parse_base_offset(&entry.name, SNAPSHOT).is_some()
            {
                self.copy_file(&entry.name)?;
            }
        }
        self.disk.sync_dir(&self.to).map_err(LogError::io("sync", &self.to))
    }

    fn target_path(&self, base: Offset) -> PathBuf {
        files::segment_file(&self.to, base, LOG)
    }

    fn remove_obsolete_segments(&mut self, segments: &[Arc<Segment>]) -> Result<(), LogError> {
        let is_in_log =
            |copied: &SegmentCopy| segments.iter().any(|segment| Arc::ptr_eq(segment.file(), &copied.source));
        let obsolete: Vec<Offset> =
            self.segments.iter().filter(|(_, copied)| !is_in_log(copied)).map(|(base, _)| *base).collect();
        for base in obsolete {
            self.segments.remove(&base);
            remove_segment(&*self.disk, &self.to, base)?;
        }
        Ok(())
    }

    /// Copies part of a segment and returns the number of its bytes that remain to be copied.
    fn copy_segment(
        &mut self,
        segment: &Segment,
        size: u32,
        is_closed: bool,
        budget: &mut u64,
    ) -> Result<u64, LogError> {
        let base = segment.base_offset();
        let path = self.target_path(base);
        if !self.segments.contains_key(&base) {
            let target = self.disk.open(&path, OpenMode::Create).map_err(LogError::io("create", &path))?;
            let source = Arc::clone(segment.file());
            self.segments.insert(base, SegmentCopy { source, target, bytes: 0, is_complete: false });
        }
        let copied = self.segments.get_mut(&base).expect("the entry was inserted above");
        if copied.is_complete {
            return Ok(0);
        }

        let bytes_before = copied.bytes;
        let mut buffer = vec![0; CHUNK_BYTES];
        while copied.bytes < size && *budget > 0 {
            let chunk_bytes = CHUNK_BYTES.min(u64::from(size - copied.bytes).min(*budget) as usize);
            let source = copied.source.get().map_err(LogError::io("open", copied.source.path()))?;
            let read = source.read_at(&mut buffer[..chunk_bytes], u64::from(copied.bytes));
            let count = read.map_err(LogError::io("read", copied.source.path()))?;
            if count == 0 {
                let error = io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the segment file is shorter than its recorded size",
                );
                return Err(LogError::io("read", copied.source.path())(error));
            }

            write_all_at(&*copied.target, &buffer[..count], u64::from(copied.bytes))
                .map_err(LogError::io("write", &path))?;
            copied.bytes += u32::try_from(count).expect("a read returns at most one chunk");
            *budget = budget.saturating_sub(count as u64);
        }

        let remaining = u64::from(size - copied.bytes.min(size));
        if remaining == 0 && is_closed {
            copied.target.sync_all().map_err(LogError::io("flush", &path))?;
            self.copy_indexes(base)?;
            self.segments.get_mut(&base).expect("the entry was inserted above").is_complete = true;
        } else if copied.bytes > bytes_before {
            // Flush now. Otherwise `finish` would have to flush everything while producers wait for it.
            copied.target.sync_data().map_err(LogError::io("flush", &path))?;
        }
        Ok(remaining)
    }

    fn copy_indexes(&self, base: Offset) -> Result<(), LogError> {
        [INDEX, TIME_INDEX, TXN_INDEX].iter().try_for_each(|suffix| {
            let name = files::segment_file(Path::new(""), base, suffix);
            self.copy_file(&name.to_string_lossy())
        })
    }

    /// Copies a small file and flushes the copy. Does nothing if the file does not exist.
    fn copy_file(&self, name: &str) -> Result<(), LogError> {
        let from = self.from.join(name);
        let to = self.to.join(name);
        let source = match self.disk.open(&from, OpenMode::Read) {
            Ok(source) => source,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(LogError::io("open", &from)(error)),
        };
        remove_if_exists(&*self.disk, &to)?;
        let target = self.disk.open(&to, OpenMode::CreateNew).map_err(LogError::io("create", &to))?;
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut position = 0;
        loop {
            let count = source.read_at(&mut buffer, position).map_err(LogError::io("read", &from))?;
            if count == 0 {
                return target.sync_all().map_err(LogError::io("flush", &to));
            }
            write_all_at(&*target, &buffer[..count], position).map_err(LogError::io("write", &to))?;
            position += count as u64;
        }
    }
}

fn is_in_view(view: &PartitionView, segment: &Arc<Segment>) -> bool {
    view.load().1.iter().any(|current| Arc::ptr_eq(current.file(), segment.file()))
}
