//! Replaces the source segments of a group with the cleaned segments.
//!
//! The steps on disk are the same as in Kafka, so either broker can complete a swap that the other began:
//!
//! 1. The `.cleaned` files are renamed to `.swap`.
//! 2. The old segments are renamed to `.deleted`.
//! 3. The `.swap` files get their final names.
//!
//! The directory is synced between the steps, so that a power failure cannot reorder them. While a `.cleaned`
//! file exists, the swap has not taken effect. After that, [`crate::start`] completes an interrupted swap.
//!
//! **Invariants** (see `log/tests/cleaner_crash.rs` and `log/tests/cleaner.rs`):
//!
//! - A power failure at any step of the cleaning, the swap or the recovery that follows preserves the last
//!   value of every key.
//! - If the source segments have changed in the meantime, the log is left unchanged.
//! - Readers get the new segments, with their files open, before any old file name disappears. Reads of the
//!   old segments continue to work.
//! - Limits that point into an old segment move past it.
//! - If a swap fails halfway, the log is poisoned.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_protocol::ids::Offset;

use crate::disk::Disk;
use crate::error::LogError;
use crate::files::{self, CLEANED, DELETED, INDEX, LOG, SWAP, TIME_INDEX, TXN_INDEX, remove_if_exists};
use crate::limits::{LogLimits, LogPosition};
use crate::log::Log;
use crate::producer::snapshot_path;
use crate::read::Segments;
use crate::segment::Segment;

/// The files of a cleaned segment. The log file comes first, so as long as its name ends in `.swap`, no other
/// file of the segment has its final name.
const SUFFIXES: [&str; 4] = [LOG, INDEX, TIME_INDEX, TXN_INDEX];

/// Cleaned segments, which are durable as `.cleaned` files, together with their source segments.
#[must_use = "the log does not change until the group is passed to `Log::replace_segments`"]
pub struct CleanedGroup {
    pub(crate) sources: Vec<Arc<Segment>>,
    pub(crate) outputs: Vec<Arc<Segment>>,
    /// The end of the last batch whose tombstones or marker may have been removed, or zero.
    pub tombstone_end: Offset,
}

/// The files of the segments that a swap replaced, which are ready to be deleted.
#[must_use = "call `remove` to free the disk space of the old segments"]
pub struct ReplacedSegments {
    disk: Arc<dyn Disk>,
    deleted: Vec<PathBuf>,
}

impl Log {
    /// Replaces the source segments of `group` with the cleaned ones. If the source segments have changed
    /// since the cleaning began, this deletes the cleaned files and returns `None`.
    ///
    /// # Errors
    /// If the swap fails halfway, the files are in an intermediate state and the log is poisoned.
    pub fn replace_segments(&mut self, group: &CleanedGroup) -> Result<Option<ReplacedSegments>, LogError> {
        self.check_not_poisoned()?;
        let segments = self.view.segments();
        let Some(first) = find_sources(&segments, &group.sources) else {
            discard(&*self.disk, &self.dir, group)?;
            return Ok(None);
        };

        let replaced = segments[first].base_offset()..segments[first + group.sources.len()].base_offset();
        if let Err(error) = self.unlist_segments(replaced) {
            discard(&*self.disk, &self.dir, group)?;
            return Err(error);
        }
        let result = self.swap(&segments, first, group);
        result.map(Some).inspect_err(|error| self.interrupt(error))
    }

    /// Deletes the files of a group that will not be swapped in.
    pub fn discard_cleaned(&self, group: &CleanedGroup) -> Result<(), LogError> {
        discard(&*self.disk, &self.dir, group)
    }

    /// Puts a group whose files end in `suffix` in the place of its sources, which begin at the index `first`. There may be none.
    pub(crate) fn swap_staged(
        &mut self,
        first: usize,
        group: &CleanedGroup,
        suffix: &str,
    ) -> Result<ReplacedSegments, LogError> {
        for output in &group.outputs {
            rename_all(&*self.disk, &self.dir, output.base_offset(), suffix, CLEANED)?;
        }
        sync(&*self.disk, &self.dir)?;
        self.swap(&self.view.segments(), first, group)
    }

    fn swap(
        &mut self,
        segments: &Segments,
        first: usize,
        group: &CleanedGroup,
    ) -> Result<ReplacedSegments, LogError> {
        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        self.remove_stale_cleaned_files(group)?;

        // Rename the lowest segment last. Until it is renamed, recovery rolls back the whole swap.
        for output in group.outputs.iter().rev() {
            rename_all(&*disk, &dir, output.base_offset(), CLEANED, SWAP)?;
            sync(&*disk, &dir)?;
        }

        // Readers switch to the new segments before the old files lose their names.
        let following = &segments[first + group.sources.len()..];
        let list = |outputs: Vec<Arc<Segment>>| {
            let kept = segments[..first].iter().cloned();
            Segments::new(kept.chain(outputs).chain(following.iter().cloned()).collect())
        };
        self.view.publish_segments(list(group.outputs.clone()));
        self.move_limits(group, following[0].base_offset());
        self.version += 1;

        let mut deleted = Vec::with_capacity(group.sources.len());
        for source in &group.sources {
            let from = files::segment_file(&dir, source.base_offset(), LOG);
            let to = files::segment_file(&dir, source.base_offset(), &format!("{LOG}{DELETED}"));
            disk.rename(&from, &to).map_err(LogError::io("rename", &from))?;
            deleted.push(to);
        }
        sync(&*disk, &dir)?;

        for output in &group.outputs {
            rename_all(&*disk, &dir, output.base_offset(), SWAP, "")?;
        }
        let has_no_output = |base: Offset| group.outputs.iter().all(|output| output.base_offset() != base);
        for base in
            group.sources.iter().map(|source| source.base_offset()).filter(|base| has_no_output(*base))
        {
            for suffix in [INDEX, TIME_INDEX, TXN_INDEX] {
                remove_if_exists(&*disk, &files::segment_file(&dir, base, suffix))?;
            }
            remove_if_exists(&*disk, &snapshot_path(&dir, base))?;
        }
        sync(&*disk, &dir)?;

        // Publish the same segments again, under their final names.
        let named = group.outputs.iter().map(|output| Arc::new(output.to_closed(&disk, &dir)));
        self.view.publish_segments(list(named.collect()));
        self.list_segments_durably()?;
        Ok(ReplacedSegments { disk, deleted })
    }

    /// Deletes `.cleaned` files that do not belong to `group`, because they would make recovery roll back
    /// this swap.
    fn remove_stale_cleaned_files(&self, group: &CleanedGroup) -> Result<(), LogError> {
        let entries = self.disk.list_dir(&self.dir).map_err(LogError::io("list", &self.dir))?;
        for entry in entries.iter().filter(|entry| entry.name.ends_with(CLEANED)) {
            let path = self.dir.join(&entry.name);
            let is_ours = group.outputs.iter().any(|output| {
                SUFFIXES.iter().any(|s| {
                    files::segment_file(&self.dir, output.base_offset(), &format!("{s}{CLEANED}")) == path
                })
            });
            if !is_ours {
                remove_if_exists(&*self.disk, &path)?;
            }
        }
        Ok(())
    }

    /// Moves each limit at the end of a replaced segment to the start of the segment `next`, which is the
    /// same offset.
    fn move_limits(&self, group: &CleanedGroup, next: Offset) {
        let next_start = LogPosition { offset: next, segment_base: next, position: 0 };
        let moved = |limit: LogPosition| {
            let is_in_source = group.sources.iter().any(|source| source.base_offset() == limit.segment_base);
            // The whole output is durable and readable.
            if is_in_source && limit.offset <= next { next_start } else { limit }
        };
        self.view.advance(|current| {
            let flushed = moved(current.flushed);
            let durable = moved(current.durable);
            Some(LogLimits { flushed, durable, high_watermark: moved(current.high_watermark), ..*current })
        });
    }
}

impl CleanedGroup {
    /// Returns the total size of the cleaned segments.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.outputs.iter().map(|output| u64::from(output.size_bytes())).sum()
    }
}

impl ReplacedSegments {
    /// Deletes the files of the old segments. Reads in progress continue, because they hold the files open.
    pub fn remove(self) -> Result<(), LogError> {
        self.deleted.iter().try_for_each(|path| remove_if_exists(&*self.disk, path))
    }
}

/// Returns the index of `sources` in the log, if exactly these segments are still there and another segment
/// follows them.
fn find_sources(segments: &Segments, sources: &[Arc<Segment>]) -> Option<usize> {
    let first = segments.floor(sources.first()?.base_offset());
    let current = segments.get(first..first + sources.len())?;
    let is_same = current.iter().zip(sources).all(|(segment, source)| Arc::ptr_eq(segment, source));
    (is_same && first + sources.len() < segments.len()).then_some(first)
}

fn discard(disk: &dyn Disk, dir: &Path, group: &CleanedGroup) -> Result<(), LogError> {
    group.outputs.iter().try_for_each(|output| {
        SUFFIXES.iter().try_for_each(|suffix| {
            let name = format!("{suffix}{CLEANED}");
            remove_if_exists(disk, &files::segment_file(dir, output.base_offset(), &name))
        })
    })
}

fn rename_all(disk: &dyn Disk, dir: &Path, base: Offset, from: &str, to: &str) -> Result<(), LogError> {
    for suffix in SUFFIXES {
        let old = files::segment_file(dir, base, &format!("{suffix}{from}"));
        let new = files::segment_file(dir, base, &format!("{suffix}{to}"));
        disk.rename(&old, &new).map_err(LogError::io("rename", &old))?;
    }
    Ok(())
}

fn sync(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    disk.sync_dir(dir).map_err(LogError::io("sync", dir))
}
