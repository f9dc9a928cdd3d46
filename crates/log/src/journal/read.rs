//! Reads the journal after a crash, to find the batches that each partition's segments may be missing.
//!
//! **Invariant:** no allocation is larger than the actual content of the file.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use bytes::Bytes;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_util::sort::SharedSort;

use super::JOURNAL;
use super::restore::JournaledBatches;
use super::round::ParsedRound;
use crate::disk::{Disk, OpenMode, read_full_at};
use crate::error::LogError;

/// An upper bound for the size of a journal. A longer file is not a valid journal.
const JOURNAL_BYTES_MAX: u64 = 128 << 20;

/// The journal's batches for each partition.
pub type JournaledTails = BTreeMap<(TopicId, PartitionIndex), JournaledBatches>;

/// Reads the journal of a log directory. The result is empty if there is no journal.
///
/// # Errors
/// Returns [`LogError::Io`] if the journal exists but cannot be read.
pub fn read_journal(disk: &dyn Disk, dir: &Path) -> Result<JournaledTails, LogError> {
    let path = dir.join(JOURNAL);
    let read_error = LogError::io("read", &path);
    let file = match disk.open(&path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(JournaledTails::new()),
        Err(error) => return Err(read_error(error)),
    };

    let len = file.len().map_err(LogError::io("stat", &path))?;
    let half_bytes = if len > JOURNAL_BYTES_MAX { 0 } else { len / 2 };
    let mut halves = Vec::new();
    for start in [0, half_bytes] {
        let mut bytes = vec![0; half_bytes as usize];
        let read = read_full_at(&*file, &mut bytes, start).map_err(LogError::io("read", &path))?;
        bytes.truncate(read);
        halves.push(parse_rounds(Bytes::from(bytes)));
    }

    halves.shared_sort_by_key(|rounds| rounds.first().map(|first| first.generation));
    let mut tails = JournaledTails::new();
    for (topic, partition, batches) in halves.into_iter().flatten().flat_map(|round| round.entries) {
        tails.entry((topic, partition)).or_default().add(batches);
    }
    Ok(tails)
}

/// Parses the rounds of one half, up to the first one that is incomplete or out of sequence.
fn parse_rounds(mut half: Bytes) -> Vec<ParsedRound> {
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
    parsed
}
