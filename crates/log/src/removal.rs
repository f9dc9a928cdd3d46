//! Deletes the files of segments that were removed from the head of a log. They are renamed first and deleted
//! later.
//!
//! Segments are removed from the view with exclusive access to the log, which needs no I/O. Their files are
//! handled here, on a thread that may block. [`Removal::mark_deleted`] gives them names that recovery does
//! not treat as segments, and [`Removal::unlink`] deletes them once no more reads are expected.
//!
//! A reader that has a file open can continue, and later readers get `OFFSET_OUT_OF_RANGE` (see
//! `broker/src/simulation/retention.rs`).
//!
//! **Invariants** (see `log/tests/retention.rs`):
//!
//! - Nothing is renamed after the log is closed or its file names are reused, because the path may then
//!   belong to another log.
//! - The oldest segment is renamed first, so that a power failure cannot leave a gap.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_protocol::ids::Offset;
use klamm_util::sync::Poison;

use crate::disk::{Disk, DiskMutex, OpenMode, with_suffix};
use crate::error::LogError;
use crate::files::{self, DELETED, INDEX, LOG, SNAPSHOT, TIME_INDEX, TXN_INDEX, remove_if_exists};

/// The log file comes first, because an index without a log file is deleted at the next startup.
const SUFFIXES: [&str; 5] = [LOG, INDEX, TIME_INDEX, TXN_INDEX, SNAPSHOT];

/// Segments that have been removed from the view but whose files still exist.
#[must_use = "the files remain until they are marked as deleted and unlinked"]
pub struct Removal {
    pending_removals: Arc<PendingRemovals>,
    bases: Vec<Offset>,
    kept_snapshot: Option<Offset>,
    size_bytes: u64,
    is_tiered: bool,
    has_holes: bool,
}

/// The segments of one log that have been removed from the view but whose files have not been renamed yet.
pub(crate) struct PendingRemovals {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Held while files are renamed. It is locked before `waiting`.
    renaming: DiskMutex<()>,
    /// The base offsets of the segments. This lock is never held during I/O, because the appender adds to the
    /// set.
    waiting: Mutex<BTreeSet<Offset>>,
}

impl Removal {
    pub(crate) fn new(
        pending_removals: Arc<PendingRemovals>,
        bases: Vec<Offset>,
        kept_snapshot: Option<Offset>,
        size_bytes: u64,
        is_tiered: bool,
        has_holes: bool,
    ) -> Self {
        pending_removals.waiting().extend(&bases);
        Self { pending_removals, bases, kept_snapshot, size_bytes, is_tiered, has_holes }
    }

    /// Returns whether no segment is removed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bases.is_empty()
    }

    /// Returns the number of removed segments.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.bases.len()
    }

    /// Returns the total size of the batches in the removed segments.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Flushes the snapshot that will be the only trace of the producers in the removed segments. Call this before making the
    /// new log start offset durable. A failure must not keep a full disk from being freed.
    ///
    /// # Errors
    /// Fails if the snapshot exists but cannot be flushed.
    pub fn keep_producers(&self) -> Result<(), LogError> {
        let Some(offset) = self.kept_snapshot else { return Ok(()) };
        let PendingRemovals { disk, dir, .. } = &*self.pending_removals;
        let path = files::segment_file(dir, offset, SNAPSHOT);
        match disk
            .open(&path, OpenMode::Write)
            .and_then(|file| file.sync_all())
            .and_then(|()| disk.sync_dir(dir))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            synced => synced.map_err(LogError::io("sync", &path)),
        }
    }

    /// Renames the files to `.deleted`, starting with any that an earlier removal has not renamed yet. If the
    /// new log start offset is not durable, each segment's rename is made durable before the next one.
    ///
    /// # Errors
    /// On failure, the remaining files keep their names, and the next startup finds them below the log start
    /// offset.
    pub fn mark_deleted(&self, is_start_durable: bool) -> Result<(), LogError> {
        let Some(last) = self.bases.last() else { return Ok(()) };
        let bases: Vec<Offset> = self.pending_removals.waiting().range(..=*last).copied().collect();
        if self.is_tiered && !bases.is_empty() {
            // The log start offset does not say where a tiered log continues. Only the name of its first segment does, so
            // that name must be durable.
            let PendingRemovals { disk, dir, .. } = &*self.pending_removals;
            match disk.sync_dir(dir) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                synced => synced.map_err(LogError::io("sync", dir))?,
            }
        }
        if !is_start_durable && !bases.is_empty() && !self.has_holes {
            // After a crash, the list would make these segments look lost. The next roll writes it again. A hole has no other
            // record, and missing it is worse.
            let PendingRemovals { disk, dir, .. } = &*self.pending_removals;
            remove_if_exists(&**disk, &dir.join(files::SEGMENT_LIST))?;
        }
        self.pending_removals.rename(bases, is_start_durable && !self.is_tiered)
    }

    /// Deletes the renamed files.
    ///
    /// # Errors
    /// On failure, the remaining files are deleted at the next startup.
    pub fn unlink(self) -> Result<(), LogError> {
        let PendingRemovals { disk, dir, .. } = &*self.pending_removals;
        for base in &self.bases {
            for suffix in SUFFIXES {
                remove_if_exists(&**disk, &with_suffix(&files::segment_file(dir, *base, suffix), DELETED))?;
            }
        }
        Ok(())
    }
}

impl PendingRemovals {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { disk, dir, renaming: DiskMutex::default(), waiting: Mutex::default() })
    }

    /// Renames all pending segments. Call this before the log reuses their file names.
    pub(crate) fn rename_all(&self) -> Result<(), LogError> {
        let bases = self.waiting().clone();
        self.rename(bases, false)
    }

    /// Drops all pending renames when the log is closed, because its path may soon belong to another log.
    pub(crate) fn close(&self) {
        let _guard = self.lock_renaming();
        self.waiting().clear();
    }

    fn rename(
        &self,
        bases: impl IntoIterator<Item = Offset>,
        is_start_durable: bool,
    ) -> Result<(), LogError> {
        let _guard = self.lock_renaming();
        let mut has_renamed = false;
        for base in bases {
            if !self.waiting().contains(&base) {
                continue;
            }

            if has_renamed && !is_start_durable {
                self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;
            }
            for suffix in SUFFIXES {
                let name = files::segment_file(&self.dir, base, suffix);
                match self.disk.rename(&name, &with_suffix(&name, DELETED)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(LogError::io("rename", Path::new(&name))(error));
                    }
                    _ => {}
                }
            }

            has_renamed = true;
            self.waiting().remove(&base);
        }
        Ok(())
    }

    fn lock_renaming(&self) -> MutexGuard<'_, ()> {
        self.renaming.lock().unpoisoned()
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeSet<Offset>> {
        self.waiting.lock().unpoisoned()
    }
}
