//! Keeps a node from following a metadata log other than the one that it has a copy of.
//!
//! The leader puts its log's [`HistoryId`] into every fetch response. A node is bound to an id once it has seen the id
//! committed, and remembers that in a file beside the log. Leaders that run Kafka or an earlier release of Klamm send no id,
//! and are not checked.

use std::path::Path;

use klamm_cluster::controller::METADATA_TOPIC;
use klamm_cluster::history::{Ancestor, HistoryId};
use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_log::disk::Disk;
use klamm_protocol::ids::Offset;
use klamm_protocol::messages::fetch::{
    AbortedTransaction, FetchPartition, FetchRequest, FetchResponse, FetchTopic,
};

use super::error::{MetadataError, io_error};

/// The file's name. Kafka ignores it.
pub(super) const HISTORY_ID: &str = "history-id";
const FILE_BYTES_MAX: u64 = 64;
/// Sent by a leader whose log has no id yet. The id travels in `last_stable_offset`, and the ancestors in
/// `aborted_transactions`; KRaft uses neither.
const NO_ID_YET: i64 = 0;

/// How a response relates to the log that this node is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lineage {
    /// It comes from the same log, or does not say.
    Compatible,
    /// It comes from a leader whose log has no id yet, which therefore lacks a committed record.
    Unidentified,
    /// It comes from a quorum that was rebuilt from a copy of this node's log. That copy ended at this offset.
    RebuiltAt(Offset),
    /// It comes from the leader of the log with this id.
    Foreign(HistoryId),
}

/// The id that the log in `dir` is bound to.
pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<HistoryId>, MetadataError> {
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

/// Puts the id and the ancestors of a leader's log into its response to a fetch.
pub(super) fn stamp(response: &mut FetchResponse, id: Option<HistoryId>, ancestors: &[Ancestor]) {
    let entry = |ancestor: &Ancestor| AbortedTransaction {
        producer_id: ancestor.id.number(),
        first_offset: ancestor.end.0,
    };
    for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.last_stable_offset = id.map_or(NO_ID_YET, HistoryId::number);
        if !ancestors.is_empty() {
            partition.aborted_transactions = Some(ancestors.iter().map(entry).collect());
        }
    }
}

/// A fetch that changes nothing. The leader rejects its epoch, but stamps the response like any other.
pub(crate) fn probe() -> FetchRequest {
    let partitions = vec![FetchPartition { current_leader_epoch: 0, ..Default::default() }];
    let topic = FetchTopic { topic: METADATA_TOPIC.into(), topic_id: METADATA_TOPIC_ID.0, partitions };
    FetchRequest { topics: vec![topic], ..Default::default() }
}

/// Compares a response with the id that this node is `bound` to.
pub(crate) fn lineage(response: &FetchResponse, bound: HistoryId) -> Lineage {
    let Some(partition) = response.responses.iter().flat_map(|topic| &topic.partitions).next() else {
        return Lineage::Compatible;
    };
    if partition.last_stable_offset == NO_ID_YET {
        return Lineage::Unidentified;
    }
    let Some(theirs) = HistoryId::from_number(partition.last_stable_offset).filter(|id| *id != bound) else {
        return Lineage::Compatible;
    };
    let ancestor =
        partition.aborted_transactions.iter().flatten().find(|entry| entry.producer_id == bound.number());
    ancestor.map_or(Lineage::Foreign(theirs), |entry| Lineage::RebuiltAt(Offset(entry.first_offset)))
}
