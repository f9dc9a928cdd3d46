//! Reads the journal after a crash, to find the batches that each partition's segments may be missing.
//!
//! A crash can tear the last few rounds, which were never acknowledged. A journal with any other defect that can be recognised is
//! refused, because acknowledged records may exist nowhere else.
//!
//! **Invariant:** no allocation is larger than the actual content of the file.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use bytes::Bytes;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_util::sort::SharedSort;

use super::restore::JournaledBatches;
use super::round::{self, ParsedRound};
use super::{CommitJournal, JOURNAL, KAFKA_GUARD};
use crate::disk::{Disk, OpenMode, read_full_at};
use crate::error::LogError;

/// The largest journal that can be read. Klamm 0.3.0 ignores a larger one, so none may be written while a rollback to that is
/// possible.
const JOURNAL_BYTES_MAX: u64 = 128 << 20;

/// The journal's batches for each partition.
pub type JournaledTails = BTreeMap<(TopicId, PartitionIndex), JournaledBatches>;

/// Reads the journal of a log directory. The result is empty if there is no journal.
///
/// # Errors
/// Returns [`LogError::Io`] if the journal exists but cannot be read, and [`LogError::UnreadableJournal`] if it is damaged or lost.
pub fn read_journal(disk: &dyn Disk, dir: &Path) -> Result<JournaledTails, LogError> {
    let path = dir.join(JOURNAL);
    let unreadable = |reason: String| LogError::UnreadableJournal { path: path.clone(), reason };
    // The guard exists only while the journal is complete.
    let guard = dir.join(KAFKA_GUARD);
    let has_guard = disk.exists(&guard).map_err(LogError::io("stat", &guard))?;
    let file = match disk.open(&path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(LogError::io("read", &path)(error)),
        Err(_) if has_guard => return Err(unreadable("it is missing".to_owned())),
        Err(_) => return Ok(JournaledTails::new()),
    };

    let len = file.len().map_err(LogError::io("stat", &path))?;
    if has_guard && !len.is_power_of_two() {
        return Err(unreadable(format!("it has been cut off at {len} bytes")));
    }
    if len > JOURNAL_BYTES_MAX {
        return Err(unreadable(format!(
            "it has {len} bytes, and this version reads at most {JOURNAL_BYTES_MAX}"
        )));
    }

    let half_bytes = len / 2;
    let mut halves = Vec::new();
    for start in [0, half_bytes] {
        let mut bytes = vec![0; half_bytes as usize];
        let read = read_full_at(&*file, &mut bytes, start).map_err(LogError::io("read", &path))?;
        bytes.truncate(read);
        halves.push(parse_rounds(Bytes::from(bytes)).map_err(unreadable)?);
    }

    halves.shared_sort_by_key(|rounds| rounds.first().map(|first| first.generation));
    let mut tails = JournaledTails::new();
    for (topic, partition, batches) in halves.into_iter().flatten().flat_map(|round| round.entries) {
        tails.entry((topic, partition)).or_default().add(batches);
    }
    Ok(tails)
}

/// Parses the rounds of one half, up to the first one that is incomplete or out of sequence. Fails with the reason if a crash
/// cannot explain what follows.
fn parse_rounds(mut half: Bytes) -> Result<Vec<ParsedRound>, String> {
    if let Some(version) = round::other_version(&half) {
        return Err(format!("it has version {version} of the format, and this version reads only 1"));
    }

    let block_bytes = super::block_bytes(half.len());
    let mut parsed: Vec<ParsedRound> = Vec::new();
    while let Some(round) = ParsedRound::parse(&half) {
        let is_next = round.number as usize == parsed.len()
            && parsed.first().is_none_or(|first| first.generation == round.generation);
        if !is_next {
            break;
        }
        half = half.slice(round.size_bytes..);
        parsed.push(round);
    }

    // Clearing a half may tear its first round. Any other is torn only while it is being flushed, and so are those after it.
    let Some(first) = parsed.first() else { return Ok(parsed) };
    let mut later_rounds = half.chunks(block_bytes).filter_map(round::peek);
    let began_after_flush = |(generation, number)| {
        generation == first.generation && number as usize >= parsed.len() + CommitJournal::FLUSHES_MAX
    };
    if later_rounds.any(began_after_flush) {
        return Err(format!("round {} is damaged, although it was flushed", parsed.len()));
    }
    Ok(parsed)
}
