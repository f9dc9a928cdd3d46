//! Room that a log directory keeps for itself, so that a full disk can be emptied (docs/adr/0010-full-disk.md).
//!
//! Giving room back takes some first: the record that a topic is deleted, a new segment before the old one
//! may go, all that a start writes. The reserve is a file of real blocks beside the partitions. Who is refused for want
//! of room, and would give some back, gets it piece by piece; appends do not, or it would be gone by then.
//!
//! Deliberately absent: who may have it and when it is filled again (its callers know).
//!
//! **Invariants:** what the file holds means nothing, so it is never flushed; it is filled again behind each use,
//! since the room that is left over would be the next append's. A disk without one free byte can be emptied, at once
//! and after a kill (`broker/src/simulation/emptying.rs`).

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use crate::disk::{Disk, DiskMutex, OpenMode, write_all_at};
use crate::error::LogError;

/// Beside the partitions' directories; Kafka looks at directories alone.
const RESERVE: &str = "klamm-reserve";

/// Written and removed again to find out whether the disk has space.
const PROBE: &str = "klamm-probe";

/// A start and a stop each write 50 bytes of metadata for every partition, and a few blocks for each that was written:
/// enough for seven restarts with 10,000 partitions.
const RESERVE_BYTES: u64 = 8 << 20;

/// Elastic file systems tell of so much, and are never full.
const ENDLESS_BYTES: u64 = 1 << 60;

/// Given up at once: a new segment with its indexes and snapshot takes four blocks. What is not used may go to an append
/// that comes in between.
const PIECE_BYTES: u64 = 64 << 10;

/// The reserve of one log directory.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// How much the file should have.
    wanted_bytes: u64,
    /// What it has, as far as is known; held while it changes.
    held_bytes: DiskMutex<u64>,
}

impl Reserve {
    /// The reserve of the log directory `dir`, as it lies there.
    #[must_use]
    pub fn find(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        let held_bytes = disk.metadata(&dir.join(RESERVE)).map_or(0, |found| found.len_bytes);
        let is_endless = disk.total_bytes(dir).is_ok_and(|total| total >= ENDLESS_BYTES);
        let wanted_bytes = if is_endless { 0 } else { RESERVE_BYTES };
        Self { disk, dir: dir.to_owned(), wanted_bytes, held_bytes: DiskMutex::new(held_bytes) }
    }

    /// Runs `job`, and again with a piece more room for as long as its error `is_full` and there is a piece.
    pub fn with_room<T, E>(
        &self,
        is_full: impl Fn(&E) -> bool,
        mut job: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let mut has_given = false;
        let result = loop {
            match job() {
                Err(error) if is_full(&error) && self.give(PIECE_BYTES) => has_given = true,
                done => break done,
            }
        };
        if has_given {
            self.fill();
        }
        result
    }

    /// Gives up all of it unless as much is free anyway: for a start or a stop, which write in many places while nobody
    /// appends. [`Reserve::fill`] ends it.
    pub fn open(&self) {
        // A kill may have left it behind.
        let probe = self.dir.join(PROBE);
        if self.disk.exists(&probe).unwrap_or(false) {
            let _ = self.disk.remove_file(&probe);
        }
        if self.disk.available_bytes(&self.dir).is_ok_and(|free| free < RESERVE_BYTES) {
            self.give(RESERVE_BYTES);
        }
    }

    /// Takes what is missing, or what there is of it.
    pub fn fill(&self) {
        let mut held_bytes = self.locked();
        if *held_bytes < self.wanted_bytes {
            // Whatever refuses: it stays smaller, and the next time is soon.
            let _ = self.grow(&mut held_bytes);
        }
    }

    /// True if nothing is missing.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        *self.locked() >= self.wanted_bytes
    }

    /// True if the disk has space for the reserve and for as much again. It is checked by writing a file, because free bytes
    /// say nothing about quotas and inodes.
    #[must_use]
    pub fn has_spare_space(&self) -> bool {
        self.fill();
        if self.disk.available_bytes(&self.dir).is_ok_and(|free| free < RESERVE_BYTES) {
            return false;
        }
        let path = self.dir.join(PROBE);
        let write = || {
            let file = self.disk.open(&path, OpenMode::Create)?;
            let mut positions = (0..self.wanted_bytes).step_by(PIECE_BYTES as usize);
            positions.try_for_each(|position| write_all_at(&*file, &noise(position, PIECE_BYTES), position))
        };
        let is_full = write().is_err_and(|source| LogError::io("write", &path)(source).is_full());
        let _ = self.disk.remove_file(&path);
        !is_full
    }

    fn grow(&self, held_bytes: &mut u64) -> io::Result<()> {
        let file = self.disk.open(&self.dir.join(RESERVE), OpenMode::Create)?;
        *held_bytes = file.len()?;
        let mut piece_bytes = PIECE_BYTES;
        while *held_bytes < self.wanted_bytes {
            let piece = noise(*held_bytes, (self.wanted_bytes - *held_bytes).min(piece_bytes));
            match file.write_vectored_at(&[IoSlice::new(&piece)], *held_bytes) {
                Ok(count) if count > 0 => *held_bytes += count as u64,
                // Some file systems take all of a write or nothing, and there may be room for less.
                Err(error) if error.kind() == io::ErrorKind::StorageFull && piece_bytes > 1 => {
                    piece_bytes /= 2
                }
                refused => return refused.map(drop),
            }
        }
        Ok(())
    }

    /// False if there is nothing to give.
    fn give(&self, bytes: u64) -> bool {
        let mut held_bytes = self.locked();
        let left = held_bytes.saturating_sub(bytes);
        let cut = || self.disk.open(&self.dir.join(RESERVE), OpenMode::Write)?.set_len(left);
        let is_given = *held_bytes > 0 && cut().is_ok();
        if is_given {
            *held_bytes = left;
        }
        is_given
    }

    fn locked(&self) -> MutexGuard<'_, u64> {
        self.held_bytes.lock().expect("nothing panics in here")
    }
}

/// Bytes that no file system compresses: zeros would take no room.
fn noise(seed: u64, len_bytes: u64) -> Vec<u8> {
    let mut state = seed ^ 0x9E37_79B9_7F4A_7C15;
    let mut bytes = Vec::with_capacity(len_bytes as usize + 8);
    while (bytes.len() as u64) < len_bytes {
        // Xorshift: Marsaglia's triple for 64 bits.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len_bytes as usize);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Fault, MemoryDisk};

    const DIR: &str = "/d";

    fn full(kind: &io::Error) -> bool {
        kind.kind() == io::ErrorKind::StorageFull
    }

    /// A disk with a reserve, and full but for `free_bytes`.
    fn full_disk(free_bytes: u64) -> (MemoryDisk, Reserve) {
        let disk = MemoryDisk::new();
        disk.set_capacity_bytes(Some(1 << 30));
        disk.create_dir_all(Path::new(DIR)).unwrap();
        let reserve = Reserve::find(Arc::new(disk.clone()), Path::new(DIR));
        assert!(!reserve.is_whole());
        reserve.fill();
        assert!(reserve.is_whole());
        disk.set_capacity_bytes(Some(disk.used_bytes() + free_bytes));
        (disk, reserve)
    }

    fn free(disk: &MemoryDisk) -> u64 {
        disk.available_bytes(Path::new(DIR)).unwrap()
    }

    #[test]
    fn who_gives_room_back_gets_some_first_and_what_is_left_is_kept() {
        let (disk, reserve) = full_disk(0);
        let file = disk.open(Path::new("/d/f"), OpenMode::Create).unwrap();
        let written = vec![1; 3 * PIECE_BYTES as usize];
        assert!(full(&write_all_at(&*file, &written, 0).unwrap_err()));
        reserve.with_room(full, || write_all_at(&*file, &written, 0)).unwrap();
        assert_eq!((file.len().unwrap(), free(&disk)), (written.len() as u64, 0), "the rest is no append's");
        file.set_len(0).unwrap();
        reserve.fill();
        assert!(reserve.is_whole());
    }

    #[test]
    fn other_errors_cost_nothing_and_one_that_stays_ends_with_the_reserve() {
        let (disk, reserve) = full_disk(10);
        let mut calls = 0;
        let mut fail = |kind: io::ErrorKind| {
            calls += 1;
            Err::<(), _>(io::Error::from(kind))
        };
        reserve.with_room(full, || fail(io::ErrorKind::NotFound)).unwrap_err();
        reserve.with_room(full, || fail(io::ErrorKind::StorageFull)).unwrap_err();
        assert_eq!(calls, 1 + 1 + RESERVE_BYTES / PIECE_BYTES);
        assert!(reserve.is_whole() && free(&disk) == 10);
    }

    #[test]
    fn spare_space_is_what_can_be_written() {
        assert!(!full_disk(RESERVE_BYTES - 1).1.has_spare_space());
        let (disk, reserve) = full_disk(RESERVE_BYTES);
        assert!(reserve.has_spare_space());
        assert_eq!(free(&disk), RESERVE_BYTES, "the probe is removed");
        disk.inject(Fault::Write(io::ErrorKind::QuotaExceeded));
        assert!(!reserve.has_spare_space());
    }

    #[test]
    fn a_start_has_all_of_it_and_only_where_there_is_need() {
        let (disk, reserve) = full_disk(RESERVE_BYTES);
        reserve.open();
        assert!(reserve.is_whole(), "there is room enough");
        let (disk_again, _) = (disk.clone(), disk.set_capacity_bytes(Some(disk.used_bytes() + 7)));
        let found = Reserve::find(Arc::new(disk_again), Path::new(DIR));
        found.open();
        assert_eq!(free(&disk), RESERVE_BYTES + 7);
        found.fill();
        assert!(found.is_whole() && free(&disk) == 7);
    }
}
