//! Keeps a node from following a metadata log other than the one that it has a copy of.
//!
//! The leader puts its log's [`HistoryId`] into every fetch response. A node is bound to an id once it has seen the id
//! committed, and remembers that in a file beside the log. Leaders that run Kafka or an earlier release of Klamm send no id,
//! and are not checked.

use std::path::Path;

use klamm_cluster::history::HistoryId;
use klamm_log::disk::Disk;
use klamm_quorum::member::Response;
use klamm_quorum::observer::Answer;

use super::error::{MetadataError, io_error};

/// The file's name. Kafka ignores it.
pub(super) const HISTORY_ID: &str = "history-id";
const FILE_BYTES_MAX: u64 = 64;
/// Sent by a leader whose log has no id yet. The id travels in `last_stable_offset`, which KRaft leaves at -1.
const NO_ID_YET: i64 = 0;

/// How a response relates to the log that this node is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lineage {
    /// It comes from the same log, or does not say.
    Compatible,
    /// It comes from a leader whose log has no id yet, which therefore lacks a committed record.
    Unidentified,
    /// It comes from the leader of the log with this id.
    Foreign(HistoryId),
}

/// The id that the log in `dir` is bound to.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<HistoryId>, MetadataError> {
    let path = dir.join(HISTORY_ID);
    match disk.read_file(&path, FILE_BYTES_MAX) {
        // A damaged file is written again from the log.
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).parse().ok()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(io_error("read", &path, source).into()),
    }
}

/// Durably binds the log in `dir` to `id`.
pub(super) fn write(disk: &dyn Disk, dir: &Path, id: HistoryId) -> Result<(), MetadataError> {
    let path = dir.join(HISTORY_ID);
    Ok(disk
        .write_file_atomically(&path, format!("{id}\n").as_bytes())
        .map_err(|source| io_error("write", &path, source))?)
}

/// Puts the id of a leader's log into its response to a fetch.
pub(super) fn stamp(response: &mut Response, id: Option<HistoryId>) {
    if let Response::Follow(Answer::Fetch(response)) = response {
        for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
            partition.last_stable_offset = id.map_or(NO_ID_YET, HistoryId::number);
        }
    }
}

/// Compares a response with the id that this node is `bound` to.
pub(super) fn lineage(response: &Response, bound: HistoryId) -> Lineage {
    let Response::Follow(Answer::Fetch(response)) = response else { return Lineage::Compatible };
    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    match partitions.next().map(|partition| partition.last_stable_offset) {
        Some(NO_ID_YET) => Lineage::Unidentified,
        number => {
            let foreign = number.and_then(HistoryId::from_number).filter(|id| *id != bound);
            foreign.map_or(Lineage::Compatible, Lineage::Foreign)
        }
    }
}
