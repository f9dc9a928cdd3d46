//! The commit journal of a log directory. It holds copies of appends, so that one flush makes them
//! durable for all partitions.
//!
//! Flushing segments takes time in proportion to the number of partitions. A round of group commit instead
//! writes the new batches of all partitions to one preallocated file and flushes only that file. The segments
//! are flushed within a second, after which the copies are no longer needed and are cleared. After a crash,
//! recovery restores the batches that had not reached the segments (see [`restore`]).
//! `docs/adr/0002-group-commit.md` has the reasons and the measurements.
//!
//! Clearing a half writes only its [`trailer`], so the rounds are erased later (see [`residue`]). Rounds are padded to whole
//! pages, and bypass the page cache if the file system allows that.
//!
//! The flusher, not this module, decides which rounds use the journal and when segments are flushed. The
//! journal deliberately stores no file names. A copy belongs to an offset in a topic partition, so it applies
//! only where that log ends, whichever file that is.
//!
//! **Invariants:** the file has two halves. Rounds are written to one half while the segments that the other
//! half covers are flushed. A half is reused only after it has been durably cleared. A round that a later
//! one counts as flushed is never taken for a torn write (see [`read`]). A log is truncated only while the journal has no copy of its batches (see
//! [`CommitJournal::has_copies`]).

mod buffer;
mod read;
mod residue;
mod restore;
mod round;
mod trailer;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;

use self::buffer::AlignedBuffer;
use self::residue::Residue;
use self::round::RoundHeader;
use crate::disk::{DIRECT_ALIGN_BYTES, Disk, DiskFile, DiskMutex, OpenMode, write_all_at};
use crate::error::LogError;

pub use read::{JournalContents, JournaledLogs, read_journal};
pub use restore::JournaledBatches;
pub use round::JournalRound;

/// The journal's file name. It sits next to the partition directories, where Kafka ignores everything but
/// directories.
pub const JOURNAL: &str = "klamm-commit-journal";

/// An empty directory that exists as long as the journal does. Kafka does not read the journal, and refuses to start with a
/// directory that is not a partition's. Its error shows this name.
pub const KAFKA_GUARD: &str = "start-and-stop-klamm-before-kafka";

/// The size of the direct writes that fill a journal with zeros. Other I/O waits for one of them.
const FILL_BYTES: usize = 256 << 10;
/// A half has space for at least this many small rounds. The tiny journals of simulations thus get less padding.
const ROUNDS_MIN: usize = 64;

/// The outcome of a round's write, which is locked until it is known. It is `true` if the round and all earlier ones of its
/// half were written.
type WriteOutcome = Arc<DiskMutex<bool>>;

/// The writer of a log directory's commit journal.
pub struct CommitJournal {
    /// One handle for each flush that may run at a time, because a handle reports a lost write only once.
    files: Vec<Arc<dyn DiskFile>>,
    /// Another handle, for clearing a half while rounds are written.
    file_for_clearing: Arc<dyn DiskFile>,
    path: PathBuf,
    half_bytes: u32,
    /// The size of a round is a multiple of this.
    block_bytes: usize,
    /// The size of one write of zeros.
    fill_bytes: usize,
    residues: Mutex<[Residue; 2]>,
    writer: Mutex<Writer>,
    progress: Mutex<Progress>,
    /// The partitions that have copies in each half.
    partitions: Mutex<[BTreeSet<(TopicId, PartitionIndex)>; 2]>,
}

#[derive(Clone)]
struct Writer {
    /// The half that rounds are written to: 0 or 1.
    half: u8,
    /// Incremented whenever a half is started, so that stale rounds from its previous use are not mistaken
    /// for new ones.
    generation: u64,
    /// The number of rounds in the current half. `position` is where the next round starts within that half.
    round_count: u32,
    position: u32,
    last_write: Option<WriteOutcome>,
}

impl Writer {
    fn new(half: u8, generation: u64) -> Self {
        Self { half, generation, round_count: 0, position: 0, last_write: None }
    }
}

/// A generation, and a number of its first rounds.
type RoundCount = (u64, u32);

/// How far the rounds of each half have got.
#[derive(Default)]
struct Progress {
    written: [RoundCount; 2],
    flushed: [RoundCount; 2],
}

impl Progress {
    fn header(&self, generation: u64, number: u32) -> RoundHeader {
        let flushed_in = |wanted| {
            self.flushed.iter().find(|(generation, _)| *generation == wanted).map_or(0, |(_, count)| *count)
        };
        RoundHeader {
            generation,
            number,
            flushed_count: flushed_in(generation),
            previous_flushed_count: flushed_in(generation.wrapping_sub(1)),
        }
    }
}

/// A half of the journal that accepts no more rounds.
#[must_use = "pass the half to `CommitJournal::clear` so that it can be reused"]
pub struct FullHalf {
    half: u8,
    /// The generation of its next use, or `None` if it is unused and stays the current half.
    next_generation: Option<u64>,
    last_write: Option<WriteOutcome>,
}

impl CommitJournal {
    /// How many calls of [`CommitJournal::flush`] may run at a time.
    pub const FLUSHES_MAX: usize = 4;

    /// Creates an empty journal with two halves. Any batches that an earlier process left in the journal must
    /// already be in the segments. `half_bytes` is a power of two.
    ///
    /// `random` becomes the first generation. Recovery also looks at the records of old rounds, and no producer may be able to make
    /// those look like a current round.
    ///
    /// # Errors
    /// Returns [`LogError::Io`] if a disk operation fails. No file is left behind in that case.
    pub fn create(disk: &dyn Disk, dir: &Path, half_bytes: u32, random: u64) -> Result<Self, LogError> {
        assert!(half_bytes.is_power_of_two());
        let path = dir.join(JOURNAL);
        let block_bytes = block_bytes(half_bytes as usize);
        let generation = random / 2;
        let create = |mode, fill_bytes| {
            disk.open(&path, OpenMode::Create)?.set_len(0)?;
            let file = disk.open(&path, mode)?;
            for half in [0, 1] {
                let rounds = rounds_range(half_bytes, half);
                write_zeros(&*file, rounds.clone(), fill_bytes)?;
                write_all_at(&*file, &trailer::build(generation + u64::from(half)), rounds.end)?;
            }
            // A device with larger blocks rejects this write.
            write_all_at(&*file, &AlignedBuffer::zeroed(block_bytes), rounds_range(half_bytes, 1).start)?;

            file.sync_all()?;
            disk.sync_dir(dir)?;
            disk.create_dir_all(&dir.join(KAFKA_GUARD))?;
            disk.sync_dir(dir)?;
            io::Result::Ok(Self {
                files: (0..Self::FLUSHES_MAX).map(|_| disk.open(&path, mode)).collect::<io::Result<_>>()?,
                file_for_clearing: file,
                path: path.clone(),
                half_bytes,
                block_bytes,
                fill_bytes,
                residues: Mutex::default(),
                writer: Mutex::new(Writer::new(0, generation)),
                progress: Mutex::default(),
                partitions: Mutex::default(),
            })
        };

        let created = create(OpenMode::WriteDirect, FILL_BYTES).or_else(|error| match error.kind() {
            // After a larger write, the page cache would treat several pages as one.
            ErrorKind::Unsupported | ErrorKind::InvalidInput => create(OpenMode::Write, DIRECT_ALIGN_BYTES),
            _ => Err(error),
        });
        created.map_err(LogError::io("create", &path)).inspect_err(|_| drop(remove_journal(disk, dir)))
    }

    /// Writes and empties a round, which the next [`CommitJournal::flush`] makes durable. Calls may overlap.
    ///
    /// `guard` is dropped before the write, once [`CommitJournal::has_copies`] includes the round. Returns `false` if the
    /// round does not fit into the current half, or if a write to that half has failed.
    #[must_use]
    pub fn write<G>(&self, round: &mut JournalRound, guard: G) -> bool {
        round.pad(self.block_bytes);
        let outcome = WriteOutcome::default();
        let mut is_written = outcome.lock().unpoisoned();
        let reserved = self.reserve(round, &outcome);
        drop(guard);

        if let Some(Writer { half, generation, round_count, position, last_write }) = reserved {
            let position = rounds_range(self.half_bytes, half).start + u64::from(position);
            let header = self.progress.lock().unpoisoned().header(generation, round_count);
            let written = write_all_at(&*self.files[0], round.finish(header), position);
            if written.is_err() {
                self.close_half(generation);
            }
            // Recovery reads a round only if all earlier ones are complete.
            *is_written = last_write.is_none_or(|earlier| *earlier.lock().unpoisoned()) && written.is_ok();
            if *is_written {
                let written = &mut self.progress.lock().unpoisoned().written[usize::from(half)];
                *written = (generation, round_count + 1).max(*written);
            }
        }
        round.clear();
        *is_written
    }

    /// Makes all written rounds durable. Calls that overlap must each have their own `slot`, which is below
    /// [`CommitJournal::FLUSHES_MAX`].
    ///
    /// # Errors
    /// As after any failed flush, it is unknown what is durable, so the log directory must go offline.
    pub fn flush(&self, slot: usize) -> Result<(), LogError> {
        let written = self.progress.lock().unpoisoned().written;
        self.files[slot].sync_data().map_err(LogError::io("flush", &self.path))?;

        let mut progress = self.progress.lock().unpoisoned();
        for (flushed, written) in progress.flushed.iter_mut().zip(written) {
            *flushed = written.max(*flushed);
        }
        Ok(())
    }

    /// Returns whether recovery could restore batches of this partition. It would also restore truncated ones.
    #[must_use]
    pub fn has_copies(&self, topic: TopicId, partition: PartitionIndex) -> bool {
        self.partitions.lock().unpoisoned().iter().any(|half| half.contains(&(topic, partition)))
    }

    /// Returns the file beyond whose end the [`ChainBudget`](crate::ChainBudget) keeps its disk space, which then lasts as long
    /// as the journal.
    #[must_use]
    pub fn reserve_file(&self) -> Arc<dyn DiskFile> {
        Arc::clone(&self.file_for_clearing)
    }

    /// Returns the size of each half.
    #[must_use]
    pub fn half_bytes(&self) -> u32 {
        self.half_bytes
    }

    /// Returns the space that is left in the current half.
    #[must_use]
    pub fn free_bytes(&self) -> u32 {
        self.half_bytes - self.lock_writer().position
    }

    /// Switches to the other half, which must have been cleared, and returns the current one. The batches in
    /// the returned half belong to logs that are already dirty, so it can be cleared once a flush that starts
    /// now has covered those logs.
    pub fn switch_half(&self) -> FullHalf {
        let mut writer = self.lock_writer();
        let mut full =
            FullHalf { half: writer.half, next_generation: None, last_write: writer.last_write.take() };
        self.residues.lock().unpoisoned()[usize::from(full.half)].record_use(writer.position);
        // Only a half that takes no rounds can be erased.
        if self.has_residue() {
            full.next_generation = Some(writer.generation + 2);
            *writer = Writer::new(1 - writer.half, writer.generation + 1);
        }
        full
    }

    /// Clears a half whose batches are all durable in the segments.
    ///
    /// # Errors
    /// See [`CommitJournal::flush`].
    pub fn clear(&self, full: &FullHalf) -> Result<(), LogError> {
        let Some(generation) = full.next_generation else { return Ok(()) };
        // A write that is still running could overwrite a round of the next generation.
        drop(full.last_write.as_ref().map(|last_write| last_write.lock().unpoisoned()));

        let position = rounds_range(self.half_bytes, full.half).end;
        write_all_at(&*self.file_for_clearing, &trailer::build(generation), position)
            .and_then(|()| self.file_for_clearing.sync_data())
            .map_err(LogError::io("clear", &self.path))?;
        self.partitions.lock().unpoisoned()[usize::from(full.half)].clear();
        Ok(())
    }

    /// Returns whether a half may still have bytes of cleared rounds. Keep switching, clearing and erasing until none has.
    #[must_use]
    pub fn has_residue(&self) -> bool {
        self.residues.lock().unpoisoned().iter().any(|residue| !residue.is_empty())
    }

    /// Zeroes the bytes of a cleared half that no round has overwritten for a while. Call this before the next switch.
    ///
    /// # Errors
    /// See [`CommitJournal::flush`].
    pub fn erase(&self, cleared: &FullHalf, now: MonoMs) -> Result<(), LogError> {
        let half = usize::from(cleared.half);
        let mut residue = self.residues.lock().unpoisoned()[half];
        let stale = residue.take_stale(now);
        if !stale.is_empty() {
            let start = rounds_range(self.half_bytes, cleared.half).start;
            let positions = start + u64::from(stale.start)..start + u64::from(stale.end);
            write_zeros(&*self.file_for_clearing, positions, self.fill_bytes)
                .and_then(|()| self.file_for_clearing.sync_data())
                .map_err(LogError::io("erase", &self.path))?;
        }
        self.residues.lock().unpoisoned()[half] = residue;
        Ok(())
    }

    /// Reserves space for a round, and returns the writer's state from before that.
    fn reserve(&self, round: &JournalRound, outcome: &WriteOutcome) -> Option<Writer> {
        let mut writer = self.lock_writer();
        let end = u32::try_from(writer.position as usize + round.len_bytes()).ok();
        let before = writer.clone();
        writer.position = end.filter(|end| *end <= self.half_bytes)?;
        writer.round_count += 1;
        writer.last_write = Some(Arc::clone(outcome));

        self.partitions.lock().unpoisoned()[usize::from(writer.half)].extend(round.keys());
        Some(before)
    }

    /// Stops further rounds in the half of this generation. Recovery would ignore them, because one before them is missing.
    fn close_half(&self, generation: u64) {
        let mut writer = self.lock_writer();
        if writer.generation == generation {
            writer.position = self.half_bytes;
        }
    }

    fn lock_writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().unpoisoned()
    }
}

/// Returns the positions of a half's rounds. Its trailer follows them.
fn rounds_range(half_bytes: u32, half: u8) -> Range<u64> {
    let start = u64::from(half) * (u64::from(half_bytes) + trailer::BYTES as u64);
    start..start + u64::from(half_bytes)
}

fn block_bytes(half_bytes: usize) -> usize {
    1 << (half_bytes / ROUNDS_MIN).clamp(round::HEADER_BYTES, DIRECT_ALIGN_BYTES).ilog2()
}

fn write_zeros(file: &dyn DiskFile, positions: Range<u64>, write_bytes: usize) -> io::Result<()> {
    let zeros = AlignedBuffer::zeroed(write_bytes);
    positions.clone().step_by(write_bytes).try_for_each(|position| {
        write_all_at(file, &zeros[..write_bytes.min((positions.end - position) as usize)], position)
    })
}

/// Replaces the journal that an earlier process has left with one that has only `logs`.
///
/// # Errors
/// Returns [`LogError::Io`] if a disk operation fails. A crash or a failure leaves either journal.
pub fn rewrite_journal(disk: &dyn Disk, dir: &Path, logs: &JournaledLogs) -> Result<(), LogError> {
    let mut round = JournalRound::new();
    for (key, batches) in logs {
        round.add_copies(*key, batches);
    }
    round.pad(DIRECT_ALIGN_BYTES);

    // The first half has that round, and an empty one that would show damage to it. The second half is empty.
    let first = RoundHeader { generation: 1, ..RoundHeader::default() };
    let mut bytes = round.finish(first).to_vec();
    bytes.extend(JournalRound::new().finish(RoundHeader { number: 1, flushed_count: 1, ..first }));
    let half_bytes = bytes.len().next_multiple_of(DIRECT_ALIGN_BYTES);
    bytes.resize(half_bytes, 0);
    bytes.extend(&*trailer::build(first.generation));
    bytes.resize(bytes.len() + half_bytes, 0);
    bytes.extend(&*trailer::build(first.generation + 1));

    let path = dir.join(JOURNAL);
    disk.write_file_atomically(&path, &bytes).map_err(LogError::io("replace", &path))
}

/// Frees the disk space that an earlier process has kept for its chains, so that their batches can be restored on a full disk.
pub fn release_journal_reserve(disk: &dyn Disk, dir: &Path) {
    // If this fails, the space is freed with the file.
    let _ = disk.open(&dir.join(JOURNAL), OpenMode::Write).and_then(|file| file.release_spare_space());
}

/// Deletes a directory's journal. Call this after a clean shutdown, when all data is in the segments.
///
/// # Errors
/// Returns [`LogError::Io`] if a disk operation fails.
pub fn remove_journal(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    let remove = |name: &str, call: &dyn Fn(&Path) -> io::Result<()>| {
        let path = dir.join(name);
        if disk.exists(&path).map_err(LogError::io("stat", &path))? {
            call(&path).map_err(LogError::io("remove", &path))?;
            disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;
        }
        Ok(())
    };
    // The guard goes first, because recovery takes a guard without a journal for a loss.
    remove(KAFKA_GUARD, &|path| disk.remove_dir_all(path))?;
    remove(JOURNAL, &|path| disk.remove_file(path))
}
