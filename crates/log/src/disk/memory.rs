//! A deterministic in-memory disk for tests and the simulation. It keeps a journal of its operations and
//! supports fault injection and power cuts.
//!
//! File contents and directory entries are each kept in two versions: the one that reads see and the one that
//! is on the device (see [`content`] and [`names`]). [`MemoryDisk::after_power_cut`] picks a random state
//! that a restart could find. After a process is only killed, the restart uses the same disk, so data lost by
//! a failed flush is still readable until the next power cut.
//!
//! An open handle keeps its content after the file is deleted or replaced, as on a real disk. Every directory
//! can act as a separate disk, because capacity limits and file system syncs apply to a path.
//!
//! The disk deliberately has no threads and no clock. A simulation of threads is notified whenever a call
//! would block (see [`simulate_waits`](super::simulate_waits)). Without a simulation, the waiting time is
//! only added up.

mod content;
mod faults;
mod file;
mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_util::random::Rng;
use klamm_util::sync::Poison;

use self::content::Content;
pub use self::faults::Fault;
use self::faults::{Call, Faults};
use self::file::MemoryFile;
use self::names::{Namespace, Node};
use super::waiting::simulated;
use super::{DirectoryEntry, Disk, DiskFile, DiskLock, FileSystem, Metadata, OpenMode};

/// An operation in the disk's journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    /// A file was created.
    Create(PathBuf),
    /// One write call.
    Write {
        /// The path with which the file was opened.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// The number of bytes actually written.
        len_bytes: u64,
        /// The number of slices passed to the call.
        slice_count: usize,
    },
    /// One read call.
    Read {
        /// The path with which the file was opened.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// The number of bytes actually read.
        len_bytes: u64,
    },
    /// One `write_out` call.
    WriteOut {
        /// The path with which the file was opened.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// The number of bytes requested.
        len_bytes: u64,
    },
    /// `sync_data` or `sync_all`.
    Sync(PathBuf),
    /// `sync_dir`.
    SyncDir(PathBuf),
    /// A sync of the whole file system.
    SyncAll,
    /// `set_len`.
    SetLen(PathBuf, u64),
    /// `rename`.
    Rename(PathBuf, PathBuf),
    /// A file or directory was deleted.
    Remove(PathBuf),
    /// A directory was created.
    CreateDir(PathBuf),
}

/// An in-memory disk. Clones share the same state.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    names: Namespace,
    locks: BTreeSet<PathBuf>,
    journal: Vec<DiskOperation>,
    faults: Faults,
    busy_ms: u64,
    /// The maximum total size of the files below each path. Paths without an entry are unlimited.
    capacities: BTreeMap<PathBuf, u64>,
    /// The number of mutating calls until the power fails, or `None` if it never does.
    steps_left: Option<u64>,
    steps_done: u64,
    is_off: bool,
    /// Whether a directory sync has failed.
    has_failed_dir_sync: bool,
    /// The files that were evicted from the page cache, each with the pages that have been read back since.
    evicted: BTreeMap<PathBuf, BTreeSet<u64>>,
    /// Whether reads that would block on the device fail instead.
    is_wait_forbidden: bool,
    has_many_open_files: bool,
}

/// The file system of a path, which consists of everything below that path.
struct MemoryFileSystem {
    disk: MemoryDisk,
    path: PathBuf,
}

struct MemoryLock {
    disk: MemoryDisk,
    path: PathBuf,
}

impl MemoryDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes lookups ignore the case of names, which is still stored, as on macOS and Windows.
    pub fn ignore_case(&self) {
        self.state().names.ignores_case = true;
    }

    /// Injects a fault into the next call that it applies to.
    pub fn inject(&self, fault: Fault) {
        self.inject_after(0, fault);
    }

    /// Injects a fault after `calls` calls of its kind have succeeded.
    pub fn inject_after(&self, calls: u32, fault: Fault) {
        self.inject_at("", calls, fault);
    }

    /// Like [`MemoryDisk::inject_after`], but only for calls on paths that contain `path_filter`.
    pub fn inject_at(&self, path_filter: &str, calls: u32, fault: Fault) {
        self.state().faults.arm(path_filter, calls, fault);
    }

    /// Makes every sync and every cold read of a path that contains `path_filter` take `ms` milliseconds. A
    /// value of 0 removes the delay.
    pub fn set_slow(&self, path_filter: &str, ms: u64) {
        self.state().faults.set_slow(path_filter, ms);
    }

    /// Returns whether [`MemoryDisk::set_slow`] applies to any path.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.state().faults.has_slow_paths()
    }

    /// Simulates running out of file descriptors. While `is_denied` is set, no file or directory can be
    /// opened.
    pub fn deny_descriptors(&self, is_denied: bool) {
        self.state().faults.deny_descriptors(is_denied);
    }

    /// Sets what [`Disk::has_many_open_files`] returns.
    pub fn set_many_open_files(&self, has_many: bool) {
        self.state().has_many_open_files = has_many;
    }

    /// Removes all faults, both unused one-time faults and persistent ones.
    pub fn clear_faults(&self) {
        self.state().faults = Faults::default();
    }

    /// Limits the total size of all files. Writes beyond the limit fail with `StorageFull`.
    pub fn set_capacity_bytes(&self, bytes: Option<u64>) {
        self.set_dir_capacity_bytes(Path::new("/"), bytes);
    }

    /// Limits the total size of the files below `dir`, which then counts as a device of its own.
    pub fn set_dir_capacity_bytes(&self, dir: &Path, bytes: Option<u64>) {
        let capacities = &mut self.state().capacities;
        match bytes {
            Some(bytes) => {
                capacities.insert(dir.to_owned(), bytes);
            }
            None => {
                capacities.remove(dir);
            }
        }
    }

    /// Returns the total size of all files.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.dir_used_bytes(Path::new("/"))
    }

    /// Returns the total size of the files below `dir`.
    #[must_use]
    pub fn dir_used_bytes(&self, dir: &Path) -> u64 {
        self.state().names.used_bytes(dir)
    }

    /// Evicts a file from the page cache. Each page stays evicted until a blocking read fetches it.
    pub fn evict(&self, path: &Path) {
        self.state().evicted.insert(path.to_owned(), BTreeSet::new());
    }

    /// Sets whether a blocking read of evicted pages fails with an error.
    pub fn forbid_waits(&self, is_forbidden: bool) {
        self.state().is_wait_forbidden = is_forbidden;
    }

    /// Returns the operations since the previous call and clears the journal.
    #[must_use]
    pub fn take_journal(&self) -> Vec<DiskOperation> {
        std::mem::take(&mut self.state().journal)
    }

    /// Returns the time that slow calls have taken since the previous call. Only time that no simulation
    /// accounted for is counted.
    #[must_use]
    pub fn take_busy_ms(&self) -> u64 {
        std::mem::take(&mut self.state().busy_ms)
    }

    /// Cuts the power during the mutating call (a write, a length change, a directory change or a sync) that
    /// follows `steps` more such calls. That call may or may not take effect, and every call from then on
    /// fails.
    pub fn cut_power_after(&self, steps: u64) {
        self.state().steps_left = Some(steps);
    }

    /// Returns the number of mutating calls so far.
    #[must_use]
    pub fn steps_done(&self) -> u64 {
        self.state().steps_done
    }

    /// Returns whether the power has been cut.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.state().is_off
    }

    /// Returns whether a directory sync has failed. After such a failure, a journaling file system accepts no
    /// more changes until it is remounted.
    #[must_use]
    pub fn has_failed_dir_sync(&self) -> bool {
        self.state().has_failed_dir_sync
    }

    /// Simulates a failed background write-back of a file's dirty pages that has not been reported to any
    /// handle yet.
    ///
    /// # Errors
    /// Returns `NotFound` if the file does not exist.
    pub fn fail_write_back(&self, path: &Path) -> io::Result<()> {
        let file = self.state().names.file(path).ok_or(io::ErrorKind::NotFound)?;
        file.lock().unpoisoned().fail_sync();
        Ok(())
    }

    /// Returns the disk that a restart would find if the power failed now. `seed` determines which unsynced
    /// bytes and directory entries are kept, lost, torn or reordered. This disk is not changed.
    #[must_use]
    pub fn after_power_cut(&self, seed: u64) -> Self {
        let state = self.state();
        let names = state.names.after_power_cut(&mut Rng::new(seed));
        let capacities = state.capacities.clone();
        Self(Arc::new(Mutex::new(State { names, capacities, ..State::default() })))
    }

    /// Changes a file's bytes directly on the device, bypassing the disk API. Returns `NotFound` if the file
    /// does not exist.
    pub fn tamper(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let file = self.state().names.file(path).ok_or(io::ErrorKind::NotFound)?;
        let mut content = file.lock().unpoisoned();
        let mut bytes = content.bytes().to_vec();
        change(&mut bytes);
        *content = Content::durable(bytes);
        Ok(())
    }

    /// Returns a disk with the same files in the same state of durability. Handles, locks, faults and the
    /// journal are not copied.
    #[must_use]
    pub fn fork(&self) -> Self {
        let names = self.state().names.fork();
        Self(Arc::new(Mutex::new(State { names, ..State::default() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unpoisoned()
    }

    /// Called before every mutating call. Other simulated threads may run at this point.
    fn wait(&self, ms: u64) -> io::Result<()> {
        match simulated() {
            Some(waits) => waits.wait_for_device(ms),
            None => {
                self.state().busy_ms += ms;
                Ok(())
            }
        }
    }

    fn wait_for_sync(&self, path: &Path) -> io::Result<()> {
        let slow_ms = self.state().faults.slow_ms(path);
        self.wait(slow_ms)
    }
}

/// Returns the pages that a byte range touches.
fn touched_pages(position: u64, len_bytes: u64) -> std::ops::Range<u64> {
    const PAGE_BYTES: u64 = 4096;
    position / PAGE_BYTES..(position + len_bytes).div_ceil(PAGE_BYTES)
}

impl State {
    fn is_cold(&self, path: &Path, position: u64, len_bytes: u64) -> bool {
        let hot = self.evicted.get(path);
        len_bytes > 0
            && hot.is_some_and(|hot| !touched_pages(position, len_bytes).all(|page| hot.contains(&page)))
    }

    /// Applies an injected fault, if there is one, to a call that either fails or succeeds as a whole.
    fn apply_fault(&mut self, call: Call, path: &Path) -> io::Result<()> {
        match self.faults.take(call, path) {
            Some(
                Fault::Write(kind)
                | Fault::Sync(kind)
                | Fault::SyncDir(kind)
                | Fault::SetLen(kind)
                | Fault::Read(kind)
                | Fault::Create(kind)
                | Fault::Rename(kind),
            ) => Err(kind.into()),
            Some(Fault::Slow(ms)) => {
                self.busy_ms += ms;
                Ok(())
            }
            Some(Fault::ShortWrite(_) | Fault::DirectReadBitFlip) | None => Ok(()),
        }
    }

    /// Fails if there is not enough disk space for the file to grow by `growth_bytes`.
    fn check_capacity(&self, path: &Path, growth_bytes: u64) -> io::Result<()> {
        let is_full = |(dir, capacity): (&PathBuf, &u64)| {
            path.starts_with(dir) && self.names.used_bytes(dir) + growth_bytes > *capacity
        };
        if self.capacities.iter().any(is_full) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn check_power(&self) -> io::Result<()> {
        if self.is_off { Err(io::Error::other("the power is off")) } else { Ok(()) }
    }

    /// Begins a mutating call. Returns `true` if the power fails during this call.
    fn begin_step(&mut self) -> io::Result<bool> {
        self.check_power()?;
        self.steps_done += 1;
        match &mut self.steps_left {
            Some(0) => self.is_off = true,
            Some(steps) => *steps -= 1,
            None => {}
        }
        Ok(self.is_off)
    }

    /// Ends a mutating call. Returns an error if the power failed during it.
    fn finish_step(&mut self, operation: DiskOperation) -> io::Result<()> {
        self.journal.push(operation);
        self.check_power()
    }
}

impl Disk for MemoryDisk {
    fn has_many_open_files(&self) -> bool {
        self.state().has_many_open_files
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if matches!(mode, OpenMode::Create | OpenMode::CreateNew) {
            self.wait(0)?;
        }

        let mut state = self.state();
        state.check_power()?;
        state.faults.check_descriptors()?;

        let content = match (state.names.find(path), mode) {
            (_, OpenMode::WriteDirect) => return Err(io::ErrorKind::Unsupported.into()),
            (Some(Node::Dir(_)), _) => return Err(io::ErrorKind::IsADirectory.into()),
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(Node::File(file)), _) => file,
            (None, OpenMode::Read | OpenMode::Write) => return Err(io::ErrorKind::NotFound.into()),
            (None, OpenMode::Create | OpenMode::CreateNew) => {
                state.begin_step()?;
                state.apply_fault(Call::Create, path)?;
                let file = state.names.create_file(path, Content::default())?;
                state.finish_step(DiskOperation::Create(path.to_owned()))?;
                file
            }
        };

        let writable = mode != OpenMode::Read;
        let seen_failures = content.lock().unpoisoned().reported_failures().into();
        Ok(Arc::new(MemoryFile {
            disk: self.clone(),
            path: path.to_owned(),
            content,
            writable,
            seen_failures,
        }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.check_power()?;
        let mut missing = Vec::new();
        for dir in path.ancestors() {
            match state.names.find(dir) {
                Some(Node::Dir(_)) => break,
                Some(Node::File(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
                None => missing.push(dir),
            }
        }
        for dir in missing.into_iter().rev() {
            state.begin_step()?;
            state.names.create_dir(dir)?;
            state.finish_step(DiskOperation::CreateDir(dir.to_owned()))?;
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.begin_step()?;
        state.apply_fault(Call::Rename, from)?;
        state.names.rename(from, to)?;
        state.finish_step(DiskOperation::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.check_power()?;
        if state.names.file(path).is_none() {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.begin_step()?;
        state.names.remove_file(path)?;
        state.finish_step(DiskOperation::Remove(path.to_owned()))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.faults.check_descriptors()?;
        state.begin_step()?;
        state.names.remove_dir_all(path)?;
        state.finish_step(DiskOperation::Remove(path.to_owned()))
    }

    fn list_dir(&self, path: &Path) -> io::Result<Vec<DirectoryEntry>> {
        let state = self.state();
        state.check_power()?;
        state.faults.check_descriptors()?;
        let entry = |(name, node)| DirectoryEntry { name, is_dir: matches!(node, Node::Dir(_)) };
        Ok(state.names.list(path)?.into_iter().map(entry).collect())
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let state = self.state();
        state.check_power()?;
        let (len_bytes, is_dir) = match state.names.find(path) {
            Some(Node::File(file)) => (names::file_len(&file), false),
            Some(Node::Dir(_)) => (0, true),
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        let device = state.capacities.keys().filter(|dir| path.starts_with(dir)).count() as u64;
        Ok(Metadata { len_bytes, is_dir, modified_ms: 0, created_ms: 0, device })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.wait_for_sync(path)?;
        let mut state = self.state();
        state.faults.check_descriptors()?;
        if state.begin_step()? {
            return state.finish_step(DiskOperation::SyncDir(path.to_owned()));
        }
        let result =
            state.apply_fault(Call::SyncDir, path).and_then(|()| state.apply_fault(Call::Sync, path));
        if let Err(error) = result {
            state.names.fail_sync(path)?;
            state.has_failed_dir_sync = true;
            return Err(error);
        }
        state.names.sync(path)?;
        state.finish_step(DiskOperation::SyncDir(path.to_owned()))
    }

    fn file_system(&self, path: &Path) -> io::Result<Arc<dyn FileSystem>> {
        self.state().faults.check_descriptors()?;
        Ok(Arc::new(MemoryFileSystem { disk: self.clone(), path: path.to_owned() }))
    }

    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.open(path, OpenMode::Create)?;
        if !self.state().locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(MemoryLock { disk: self.clone(), path: path.to_owned() }))
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let state = self.state();
        let limits = state.capacities.iter().filter(|(dir, _)| path.starts_with(dir));
        Ok(limits.map(|(_, capacity)| *capacity).min().unwrap_or(u64::MAX))
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        let state = self.state();
        let limits = state.capacities.iter().filter(|(dir, _)| path.starts_with(dir));
        let available = limits.map(|(dir, capacity)| capacity.saturating_sub(state.names.used_bytes(dir)));
        Ok(available.min().unwrap_or(u64::MAX))
    }
}

impl FileSystem for MemoryFileSystem {
    fn sync(&self) -> io::Result<()> {
        self.disk.wait_for_sync(&self.path)?;
        let mut state = self.disk.state();
        if state.begin_step()? {
            return state.finish_step(DiskOperation::SyncAll);
        }
        if let Err(error) = state.apply_fault(Call::Sync, &self.path) {
            state.names.fail_sync_all(&self.path);
            return Err(error);
        }
        state.names.sync_all(&self.path);
        state.finish_step(DiskOperation::SyncAll)
    }
}

impl DiskLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.disk.state().locks.remove(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{read_full_at, write_all_at};

    #[test]
    fn faults_fire_once_and_short_writes_are_continued() {
        let disk = MemoryDisk::new();
        let file = disk.open(Path::new("/f"), OpenMode::Create).unwrap();
        disk.inject(Fault::ShortWrite(2));
        write_all_at(&*file, b"hello", 0).unwrap();
        disk.inject(Fault::Write(io::ErrorKind::StorageFull));
        let error = write_all_at(&*file, b"x", 5).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        let mut buffer = [0; 9];
        assert_eq!(read_full_at(&*file, &mut buffer, 0).unwrap(), 5);
        assert_eq!(&buffer[..5], b"hello");
        let writes = disk.take_journal().iter().filter(|o| matches!(o, DiskOperation::Write { .. })).count();
        assert_eq!(writes, 2);
    }

    #[test]
    fn open_handle_survives_rename_and_deletion_of_its_directory() {
        let disk = MemoryDisk::new();
        disk.create_dir_all(Path::new("/d/t-0")).unwrap();
        let file = disk.open(Path::new("/d/t-0/log"), OpenMode::Create).unwrap();
        write_all_at(&*file, b"abc", 0).unwrap();
        disk.rename(Path::new("/d/t-0"), Path::new("/d/t-0.x-delete")).unwrap();
        assert_eq!(disk.read_file(Path::new("/d/t-0.x-delete/log"), 9).unwrap(), b"abc");
        disk.remove_dir_all(Path::new("/d/t-0.x-delete")).unwrap();
        assert_eq!(file.len().unwrap(), 3);
        assert!(disk.list_dir(Path::new("/d")).unwrap().is_empty());
        assert!(disk.open(Path::new("/gone/f"), OpenMode::Create).is_err());
    }

    #[test]
    fn write_to_a_full_disk_stores_nothing() {
        let disk = MemoryDisk::new();
        disk.set_capacity_bytes(Some(4));
        let file = disk.open(Path::new("/f"), OpenMode::Create).unwrap();
        assert!(write_all_at(&*file, b"hello", 0).is_err());
        write_all_at(&*file, b"four", 0).unwrap();
        assert_eq!(disk.available_bytes(Path::new("/")).unwrap(), 0);
    }

    #[test]
    fn power_cut_preserves_synced_data() {
        let disk = MemoryDisk::new();
        let path = Path::new("/f");
        let file = disk.open(path, OpenMode::Create).unwrap();
        write_all_at(&*file, b"safe", 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        disk.cut_power_after(1);
        write_all_at(&*file, b"lost", 4).unwrap();
        assert!(file.sync_data().is_err() && disk.is_off());
        assert!(file.len().is_err() && disk.list_dir(Path::new("/")).is_err());
        let outcomes: BTreeSet<Vec<u8>> =
            (0..40).map(|seed| disk.after_power_cut(seed).read_file(path, 99).unwrap()).collect();
        assert!(outcomes.contains(&b"safe"[..]) && outcomes.contains(&b"safelost"[..]), "{outcomes:?}");
        assert!(outcomes.iter().all(|bytes| bytes.starts_with(b"safe")));
    }
}
