//! Reads the journal after a crash, to find the batches that each partition's segments may be missing.
//!
//! A crash can tear the rounds that had not been flushed, and those were never acknowledged. Every round says how many earlier
//! ones had been flushed when it was written, so a later round tells damage from a torn write. Damage does not end the
//! reading: the caller gets all intact rounds, and learns which logs the damaged ones cannot have affected.
//!
//! **Invariant:** no allocation is larger than the actual content of the file.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_util::sort::SharedSort;

use super::restore::JournaledBatches;
use super::round::{self, ParsedRound, Version};
use super::{JOURNAL, KAFKA_GUARD, trailer};
use crate::disk::{Disk, DiskFile, OpenMode, read_full_at};
use crate::error::LogError;

/// The largest half that can be read, with its trailer.
const HALF_BYTES_MAX: u64 = (64 << 20) + trailer::BYTES as u64;

/// The journal's batches for each partition.
pub type JournaledLogs = BTreeMap<(TopicId, PartitionIndex), JournaledBatches>;

/// What a crash has left in a journal.
#[derive(Debug, Default)]
pub struct JournalContents {
    /// The batches of the intact rounds.
    pub logs: JournaledLogs,
    /// Describes a defect that no crash explains. Any log may then lack acknowledged records, unless it reaches its
    /// [`JournaledBatches::proven_end`].
    pub damage: Option<String>,
}

/// The intact rounds of one half, in order.
struct Half {
    generation: u64,
    rounds: Vec<ParsedRound>,
}

/// Reads the journal of a log directory. The result is empty if there is no journal.
///
/// # Errors
/// Returns [`LogError::Io`] if the journal exists but cannot be read, and [`LogError::LaterFormat`] if a later release wrote it.
pub fn read_journal(disk: &dyn Disk, dir: &Path) -> Result<JournalContents, LogError> {
    let path = dir.join(JOURNAL);
    // The guard exists only while the journal is complete.
    let guard = dir.join(KAFKA_GUARD);
    let has_guard = disk.exists(&guard).map_err(LogError::io("stat", &guard))?;
    let lost = |reason: String| JournalContents { damage: has_guard.then_some(reason), ..Default::default() };
    let file = match disk.open(&path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(lost("it is missing".to_owned())),
        Err(error) => return Err(LogError::io("read", &path)(error)),
    };

    let len = file.len().map_err(LogError::io("stat", &path))?;
    let half_bytes = len / 2;
    let read = |start, len_bytes| read_range(&*file, start, len_bytes).map_err(LogError::io("read", &path));
    let mut generations = Vec::new();
    let mut versions = Vec::new();
    for start in [0, half_bytes] {
        let trailer_start = (start + half_bytes).saturating_sub(trailer::BYTES as u64).max(start);
        generations.push(trailer::parse(&read(trailer_start, start + half_bytes - trailer_start)?));
        versions.extend(round::version_digit(&read(start, round::HEADER_BYTES as u64)?));
    }

    let has_trailer = generations.iter().any(Option::is_some);
    if half_bytes > HALF_BYTES_MAX || !has_trailer && versions.iter().any(|digit| *digit > b'2') {
        return Err(LogError::LaterFormat { path });
    }
    if !has_trailer && (versions.contains(&b'2') || has_guard && !len.is_power_of_two()) {
        return Ok(lost(format!("it has been cut off or overwritten, and has {len} bytes")));
    }

    let mut halves = Vec::new();
    for (start, generation) in [0, half_bytes].into_iter().zip(&generations) {
        halves.extend(match generation {
            Some(generation) => {
                let bytes = read(start, half_bytes.saturating_sub(trailer::BYTES as u64))?;
                Some(Half::parse(&bytes, Version::Two, *generation))
            }
            None if has_trailer => None,
            None => Half::parse_version_1(&read(start, half_bytes)?),
        });
    }

    let mut contents = combine(halves);
    if has_guard && has_trailer && generations.contains(&None) {
        contents.record_damage("the end of one of its halves is damaged".to_owned());
    }
    Ok(contents)
}

fn read_range(file: &dyn DiskFile, start: u64, len_bytes: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; len_bytes as usize];
    let read = read_full_at(file, &mut bytes, start)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Collects the batches of both halves in the order in which they were written.
fn combine(mut halves: Vec<Half>) -> JournalContents {
    halves.shared_sort_by_key(|half| half.generation);
    let flushed_counts = Vec::from_iter(halves.iter().map(|half| {
        let rounds = halves.iter().flat_map(|half| &half.rounds);
        rounds.map(|round| round.header.flushed_in(half.generation)).max().unwrap_or(0)
    }));

    let mut contents = JournalContents::default();
    for (half, flushed_count) in halves.into_iter().zip(flushed_counts) {
        let damaged = |number| format!("round {number} is damaged, although it was flushed");
        let mut next = 0;
        for round in half.rounds {
            if round.header.number != next {
                // Nothing after a torn round has been acknowledged.
                if next >= flushed_count {
                    break;
                }
                contents.record_damage(damaged(next));
            }

            next = round.header.number.saturating_add(1);
            for (topic, partition, batches) in round.entries {
                contents.logs.entry((topic, partition)).or_default().add(batches);
            }
        }
        if next < flushed_count {
            contents.record_damage(damaged(next));
        }
    }
    contents
}

impl JournalContents {
    /// Records a defect that follows all batches that have been added so far.
    fn record_damage(&mut self, reason: String) {
        self.damage.get_or_insert(reason);
        self.logs.values_mut().for_each(JournaledBatches::doubt_end);
    }
}

impl Half {
    /// Finds the intact rounds of `generation`. After a round that is not intact, the next one starts at some block.
    fn parse(bytes: &[u8], version: Version, generation: u64) -> Self {
        let block_bytes = super::block_bytes(bytes.len());
        let mut rounds: Vec<ParsedRound> = Vec::new();
        let mut position = 0;
        while position < bytes.len() {
            let rest = &bytes[position..];
            let is_later = |header: &round::RoundHeader| {
                header.generation == generation
                    && rounds.last().is_none_or(|last| last.header.number < header.number)
            };
            match round::peek(rest, version).filter(is_later).and_then(|_| ParsedRound::parse(rest, version))
            {
                Some(round) => {
                    position += round.size_bytes;
                    rounds.push(round);
                }
                None => position = (position + 1).next_multiple_of(block_bytes),
            }
        }
        Self { generation, rounds }
    }

    /// Version 1 has no trailer. It clears a half by overwriting the first round, so a half without that one is empty.
    fn parse_version_1(bytes: &[u8]) -> Option<Self> {
        let first = ParsedRound::parse(bytes, Version::One).filter(|first| first.header.number == 0)?;
        Some(Self::parse(bytes, Version::One, first.header.generation))
    }
}
