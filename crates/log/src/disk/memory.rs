//! A disk in memory for tests and the simulation: deterministic, with a journal of what
//! was done, faults that a test arms beforehand, and power cuts.
//!
//! Bytes and names are kept twice, as everybody sees them and as the device has them
//! ([`content`], [`names`]); [`MemoryDisk::after_power_cut`] draws what a start would find. After a kill
//! a start finds the disk itself: what a failed flush lost is still read then, and gone after the next cut.
//! What it deliberately does not do: threads, time (who simulates threads is told where they wait, see
//! [`simulate_waits`](super::simulate_waits); for others it is only counted).
//! An open handle keeps its bytes after removal or replacement, as on a real disk. Every directory may be a disk of
//! its own: capacity, and a sync of the file system, are those of a path.

mod content;
mod draw;
mod faults;
mod file;
mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use self::content::Content;
pub use self::draw::Draw;
pub use self::faults::Fault;
use self::faults::{Call, Faults};
use self::file::MemoryFile;
use self::names::{Names, Node};
use super::waiting::simulated;
use super::{DirectoryEntry, Disk, DiskFile, DiskLock, FileSystem, Metadata, OpenMode};

/// Something that happened to the disk, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    /// A file came into being.
    Create(PathBuf),
    /// One write call: where and how much was written.
    Write {
        /// The name the file was opened by.
        path: PathBuf,
        /// Position in the file.
        position: u64,
        /// Bytes really written.
        len_bytes: u64,
        /// How many slices the call brought.
        slice_count: usize,
    },
    /// One read call.
    Read {
        /// The name the file was opened by.
        path: PathBuf,
        /// Position in the file.
        position: u64,
        /// Bytes really read.
        len_bytes: u64,
    },
    /// One `write_out`.
    WriteOut {
        /// The name the file was opened by.
        path: PathBuf,
        /// Position in the file.
        position: u64,
        /// Bytes asked for.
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
    /// A file or directory went away.
    Remove(PathBuf),
    /// A directory came into being.
    CreateDir(PathBuf),
}

/// The disk; clones share it.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    names: Names,
    locks: BTreeSet<PathBuf>,
    journal: Vec<DiskOperation>,
    faults: Faults,
    busy_ms: u64,
    /// Bytes all files below a path may hold together; without end where there is none.
    capacities: BTreeMap<PathBuf, u64>,
    /// Changing calls until the power goes; `None` is for ever.
    steps_left: Option<u64>,
    steps_done: u64,
    is_off: bool,
    /// The sync of a directory failed.
    has_lost_names: bool,
    /// Files that were taken out of memory, and their pages that came back since.
    evicted: BTreeMap<PathBuf, BTreeSet<u64>>,
    /// Who reads must not wait for the device.
    is_wait_forbidden: bool,
}

/// The file system that a path lies on: all below.
struct MemoryFileSystem {
    disk: MemoryDisk,
    path: PathBuf,
}

struct MemoryLock {
    disk: MemoryDisk,
    path: PathBuf,
}

impl MemoryDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Arms a fault for the next call that it can strike.
    pub fn inject(&self, fault: Fault) {
        self.inject_after(0, fault);
    }

    /// Arms a fault that lets so many calls of its kind pass.
    pub fn inject_after(&self, calls: u32, fault: Fault) {
        self.inject_at("", calls, fault);
    }

    /// As [`MemoryDisk::inject_after`], for calls on paths with `part` in them.
    pub fn inject_at(&self, part: &str, calls: u32, fault: Fault) {
        self.state().faults.arm(part, calls, fault);
    }

    /// From now on every sync and every cold read of a path with `part` in it takes so many milliseconds; 0 ends that.
    pub fn set_slow(&self, part: &str, ms: u64) {
        self.state().faults.set_slow(part, ms);
    }

    /// From now on no file and no directory can be opened, or they can again: the process has no descriptors left.
    pub fn deny_descriptors(&self, is_denied: bool) {
        self.state().faults.deny_descriptors(is_denied);
    }

    /// Forgets the faults that were not used, and ends those that last.
    pub fn clear_faults(&self) {
        self.state().faults = Faults::default();
    }

    /// Limits what all files may hold together: writes beyond fail with `StorageFull`.
    pub fn set_capacity_bytes(&self, bytes: Option<u64>) {
        self.set_capacity_bytes_of(Path::new("/"), bytes);
    }

    /// The same for the files below a directory.
    pub fn set_capacity_bytes_of(&self, dir: &Path, bytes: Option<u64>) {
        let capacities = &mut self.state().capacities;
        match bytes {
            Some(bytes) => drop(capacities.insert(dir.to_owned(), bytes)),
            None => drop(capacities.remove(dir)),
        }
    }

    /// Bytes all files hold together.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes_of(Path::new("/"))
    }

    /// Bytes the files below a directory hold together.
    #[must_use]
    pub fn used_bytes_of(&self, dir: &Path) -> u64 {
        self.state().names.used_bytes(dir)
    }

    /// Takes a file out of memory; each page until somebody waits for a read of it.
    pub fn evict(&self, path: &Path) {
        self.state().evicted.insert(path.to_owned(), BTreeSet::new());
    }

    /// From now on who waits for a read of an evicted file gets an error, or no longer does.
    pub fn forbid_waits(&self, is_forbidden: bool) {
        self.state().is_wait_forbidden = is_forbidden;
    }

    /// Takes the journal of everything done since it was last taken.
    #[must_use]
    pub fn take_journal(&self) -> Vec<DiskOperation> {
        std::mem::take(&mut self.state().journal)
    }

    /// How long slow calls took since this was last asked, where no simulation let the time pass.
    #[must_use]
    pub fn take_busy_ms(&self) -> u64 {
        std::mem::take(&mut self.state().busy_ms)
    }

    /// Lets the power go at the changing call (write, length, name, sync) behind so many
    /// more: it may have happened or not, and every call from there on fails.
    pub fn cut_power_after(&self, steps: u64) {
        self.state().steps_left = Some(steps);
    }

    /// Changing calls so far.
    #[must_use]
    pub fn steps_done(&self) -> u64 {
        self.state().steps_done
    }

    /// True once the power is gone.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.state().is_off
    }

    /// True once the sync of a directory failed: a file system with a journal takes nothing more then, until it is
    /// mounted anew.
    #[must_use]
    pub fn has_lost_names(&self) -> bool {
        self.state().has_lost_names
    }

    /// The device has refused what waited of a file, and nobody was told yet.
    ///
    /// # Errors
    /// `NotFound` without such a file.
    pub fn fail_write_back(&self, path: &Path) -> io::Result<()> {
        let file = self.state().names.file(path).ok_or(io::ErrorKind::NotFound)?;
        file.lock().expect("no holder panics").fail_sync();
        Ok(())
    }

    /// The disk as a start finds it after the power went now: unsynced bytes and names kept,
    /// lost, torn or reordered as `seed` wants it. This disk stays as it is.
    #[must_use]
    pub fn after_power_cut(&self, seed: u64) -> Self {
        let state = self.state();
        let names = state.names.after_power_cut(&mut Draw::new(seed));
        let capacities = state.capacities.clone();
        Self(Arc::new(Mutex::new(State { names, capacities, ..State::default() })))
    }

    /// Changes a file's bytes on the device, behind everybody's back; `NotFound` without such a file.
    pub fn tamper(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let file = self.state().names.file(path).ok_or(io::ErrorKind::NotFound)?;
        let mut content = file.lock().expect("no holder panics");
        let mut bytes = content.bytes().to_vec();
        change(&mut bytes);
        *content = Content::durable(bytes);
        Ok(())
    }

    /// A disk with the same files, as durable as here; none of the handles, locks, faults or journal.
    #[must_use]
    pub fn fork(&self) -> Self {
        let names = self.state().names.fork();
        Self(Arc::new(Mutex::new(State { names, ..State::default() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }

    /// Before every changing call: others may go on here.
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

/// The pages that a range touches.
fn pages_of(position: u64, len_bytes: u64) -> std::ops::Range<u64> {
    const PAGE_BYTES: u64 = 4096;
    position / PAGE_BYTES..(position + len_bytes).div_ceil(PAGE_BYTES)
}

impl State {
    fn is_cold(&self, path: &Path, position: u64, len_bytes: u64) -> bool {
        let hot = self.evicted.get(path);
        len_bytes > 0 && hot.is_some_and(|hot| !pages_of(position, len_bytes).all(|page| hot.contains(&page)))
    }

    /// A fault of a call that can only fail or not.
    fn failure(&mut self, call: Call, path: &Path) -> io::Result<()> {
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
            Some(Fault::ShortWrite(_) | Fault::FlippedPastCache) | None => Ok(()),
        }
    }

    /// Refuses a write where there is no room for what the file would grow by.
    fn refuse_if_full(&self, path: &Path, growth_bytes: u64) -> io::Result<()> {
        let is_full = |(dir, capacity): (&PathBuf, &u64)| {
            path.starts_with(dir) && self.names.used_bytes(dir) + growth_bytes > *capacity
        };
        if self.capacities.iter().any(is_full) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn refuse_if_off(&self) -> io::Result<()> {
        if self.is_off { Err(io::Error::other("the power is off")) } else { Ok(()) }
    }

    /// Before every changing call; true if the power goes during this one.
    fn step(&mut self) -> io::Result<bool> {
        self.refuse_if_off()?;
        self.steps_done += 1;
        match &mut self.steps_left {
            Some(0) => self.is_off = true,
            Some(steps) => *steps -= 1,
            None => {}
        }
        Ok(self.is_off)
    }

    /// The end of a changing call: an error if the power went during it.
    fn done(&mut self, operation: DiskOperation) -> io::Result<()> {
        self.journal.push(operation);
        self.refuse_if_off()
    }
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        if matches!(mode, OpenMode::Create | OpenMode::CreateNew) {
            self.wait(0)?;
        }
        let mut state = self.state();
        state.refuse_if_off()?;
        state.faults.refuse_without_descriptor()?;
        let content = match (state.names.find(path), mode) {
            (Some(Node::Dir(_)), _) => return Err(io::ErrorKind::IsADirectory.into()),
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(Node::File(file)), _) => file,
            (None, OpenMode::Read | OpenMode::Write) => return Err(io::ErrorKind::NotFound.into()),
            (None, OpenMode::Create | OpenMode::CreateNew) => {
                state.step()?;
                state.failure(Call::Create, path)?;
                let file = state.names.create_file(path, Content::default())?;
                state.done(DiskOperation::Create(path.to_owned()))?;
                file
            }
        };
        let writable = mode != OpenMode::Read;
        let heard = content.lock().expect("no holder panics").told_failures().into();
        Ok(Arc::new(MemoryFile { disk: self.clone(), path: path.to_owned(), content, writable, heard }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.refuse_if_off()?;
        let mut missing = Vec::new();
        for dir in path.ancestors() {
            match state.names.find(dir) {
                Some(Node::Dir(_)) => break,
                Some(Node::File(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
                None => missing.push(dir),
            }
        }
        for dir in missing.into_iter().rev() {
            state.step()?;
            state.names.create_dir(dir)?;
            state.done(DiskOperation::CreateDir(dir.to_owned()))?;
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.step()?;
        state.failure(Call::Rename, from)?;
        state.names.rename(from, to)?;
        state.done(DiskOperation::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.refuse_if_off()?;
        if state.names.file(path).is_none() {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.step()?;
        state.names.remove_file(path)?;
        state.done(DiskOperation::Remove(path.to_owned()))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.wait(0)?;
        let mut state = self.state();
        state.faults.refuse_without_descriptor()?;
        state.step()?;
        state.names.remove_dir_all(path)?;
        state.done(DiskOperation::Remove(path.to_owned()))
    }

    fn list_dir(&self, path: &Path) -> io::Result<Vec<DirectoryEntry>> {
        let state = self.state();
        state.refuse_if_off()?;
        state.faults.refuse_without_descriptor()?;
        let entry = |(name, node)| DirectoryEntry { name, is_dir: matches!(node, Node::Dir(_)) };
        Ok(state.names.list(path)?.into_iter().map(entry).collect())
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let state = self.state();
        state.refuse_if_off()?;
        match state.names.find(path) {
            Some(Node::File(file)) => {
                Ok(Metadata { len_bytes: names::len_of(&file), is_dir: false, modified_ms: 0 })
            }
            Some(Node::Dir(_)) => Ok(Metadata { len_bytes: 0, is_dir: true, modified_ms: 0 }),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.wait_for_sync(path)?;
        let mut state = self.state();
        state.faults.refuse_without_descriptor()?;
        if state.step()? {
            return state.done(DiskOperation::SyncDir(path.to_owned()));
        }
        let failure = state.failure(Call::SyncDir, path).and_then(|()| state.failure(Call::Sync, path));
        if let Err(error) = failure {
            state.names.fail_sync(path)?;
            state.has_lost_names = true;
            return Err(error);
        }
        state.names.sync(path)?;
        state.done(DiskOperation::SyncDir(path.to_owned()))
    }

    fn file_system(&self, path: &Path) -> io::Result<Arc<dyn FileSystem>> {
        self.state().faults.refuse_without_descriptor()?;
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
        let of = state.capacities.iter().filter(|(dir, _)| path.starts_with(dir));
        Ok(of.map(|(_, capacity)| *capacity).min().unwrap_or(u64::MAX))
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        let state = self.state();
        let of = state.capacities.iter().filter(|(dir, _)| path.starts_with(dir));
        let left = of.map(|(dir, capacity)| capacity.saturating_sub(state.names.used_bytes(dir)));
        Ok(left.min().unwrap_or(u64::MAX))
    }
}

impl FileSystem for MemoryFileSystem {
    fn sync(&self) -> io::Result<()> {
        self.disk.wait_for_sync(&self.path)?;
        let mut state = self.disk.state();
        if state.step()? {
            return state.done(DiskOperation::SyncAll);
        }
        if let Err(error) = state.failure(Call::Sync, &self.path) {
            state.names.fail_sync_all(&self.path);
            return Err(error);
        }
        state.names.sync_all(&self.path);
        state.done(DiskOperation::SyncAll)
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
    fn faults_strike_once_and_short_writes_are_continued() {
        let disk = MemoryDisk::new();
        let file = disk.open(Path::new("/f"), OpenMode::Create).unwrap();
        disk.inject(Fault::ShortWrite(2));
        write_all_at(&*file, b"hello", 0).unwrap();
        disk.inject(Fault::Write(io::ErrorKind::StorageFull));
        let error = write_all_at(&*file, b"x", 5).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        let mut back = [0; 9];
        assert_eq!(read_full_at(&*file, &mut back, 0).unwrap(), 5);
        assert_eq!(&back[..5], b"hello");
        let writes = disk.take_journal().iter().filter(|o| matches!(o, DiskOperation::Write { .. })).count();
        assert_eq!(writes, 2);
    }

    #[test]
    fn a_handle_outlives_its_name_and_directories_move_whole() {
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
    fn a_full_disk_takes_nothing_of_a_write() {
        let disk = MemoryDisk::new();
        disk.set_capacity_bytes(Some(4));
        let file = disk.open(Path::new("/f"), OpenMode::Create).unwrap();
        assert!(write_all_at(&*file, b"hello", 0).is_err());
        write_all_at(&*file, b"four", 0).unwrap();
        assert_eq!(disk.available_bytes(Path::new("/")).unwrap(), 0);
    }

    #[test]
    fn the_power_goes_at_a_step_and_a_start_finds_what_was_synced() {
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
        let found: BTreeSet<Vec<u8>> =
            (0..40).map(|seed| disk.after_power_cut(seed).read_file(path, 99).unwrap()).collect();
        assert!(found.contains(&b"safe"[..]) && found.contains(&b"safelost"[..]), "{found:?}");
        assert!(found.iter().all(|bytes| bytes.starts_with(b"safe")));
    }
}
