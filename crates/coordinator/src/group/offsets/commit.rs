//! OffsetCommit and TxnOffsetCommit: validating the committer and writing the records.
//!
//! A request may name a partition any number of times. Each entry is written and gets a result, and the last
//! one wins.
//!
//! A request whose records do not fit in one batch is rejected as a whole, before any record is built. A
//! small request can expand considerably, because every record repeats the group and topic names.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId, TopicId, Uuid};
use klamm_protocol::messages::group_records::OffsetCommitValue;
use klamm_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use klamm_protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
};
use klamm_protocol::records::BATCH_HEADER_BYTES;
use klamm_protocol::wire::WireStr;

use super::super::record::GroupRecord;
use super::super::{Group, GroupCoordinator, GroupCtx, GroupOutcome};
use super::{Committer, key};
use crate::group::capacity;

/// The maximum size of an offset record in bytes, excluding the group ID, the topic name and the metadata.
const RECORD_BYTES_MAX: usize = 80;
/// The retention time of a request that does not specify one.
const DEFAULT_RETENTION: i64 = -1;
/// The first version of OffsetCommit that returns `GROUP_ID_NOT_FOUND` for a missing group.
const GROUP_NOT_FOUND_VERSION_MIN: i16 = 9;
/// The first version of TxnOffsetCommit whose clients understand `STALE_MEMBER_EPOCH` and
/// `GROUP_ID_NOT_FOUND`.
const TRANSACTIONAL_EPOCHS_VERSION_MIN: i16 = 6;

/// The commit for one partition.
struct Commit<'a> {
    topic: &'a str,
    topic_id: Uuid,
    partition: i32,
    offset: i64,
    leader_epoch: i32,
    metadata: Option<&'a WireStr>,
    expire_timestamp: i64,
}

impl GroupCoordinator {
    pub(in super::super) fn commit_offsets(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &OffsetCommitRequest,
        version: i16,
        out: &mut GroupOutcome,
    ) -> OffsetCommitResponse {
        let committer = Committer {
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            generation: request.generation_id_or_member_epoch,
            is_transactional: false,
            version,
        };
        let partitions = request.topics.iter().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .map(|partition| (&*topic.name, TopicId(topic.topic_id), partition.partition_index))
        });
        let request_error = self.validate_commit(cx, &request.group_id, &committer, partitions).err();
        if request_error.is_none()
            && let Some(Group::Classic(group)) = self.groups.get_mut(&*request.group_id)
        {
            group.extend_session_on_commit(cx, &request.member_id);
        }

        let entries = request.topics.iter().flat_map(|topic| {
            let metadata = topic.partitions.iter().map(|partition| partition.committed_metadata.as_ref());
            metadata.map(|metadata| (&*topic.name, metadata))
        });
        let request_error = request_error.or_else(|| batch_size_error(cx, &request.group_id, entries));

        let expire_timestamp = match request.retention_time_ms {
            DEFAULT_RETENTION => -1,
            retention_ms => cx.wall.0.saturating_add(retention_ms),
        };
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for partition in &topic.partitions {
                let commit = Commit {
                    topic: &topic.name,
                    topic_id: topic.topic_id,
                    partition: partition.partition_index,
                    offset: partition.committed_offset,
                    leader_epoch: partition.committed_leader_epoch,
                    metadata: partition.committed_metadata.as_ref(),
                    expire_timestamp,
                };
                let error = request_error.unwrap_or_else(|| write(cx, &request.group_id, &commit, out));
                partitions.push(OffsetCommitResponsePartition {
                    partition_index: partition.partition_index,
                    error_code: error.code(),
                    ..Default::default()
                });
            }
            topics.push(OffsetCommitResponseTopic {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partitions,
                ..Default::default()
            });
        }
        OffsetCommitResponse { topics, ..Default::default() }
    }

    pub(in super::super) fn commit_transactional_offsets(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &TxnOffsetCommitRequest,
        version: i16,
        out: &mut GroupOutcome,
    ) -> TxnOffsetCommitResponse {
        let committer = Committer {
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            generation: request.generation_id,
            is_transactional: true,
            version,
        };

        let topic_id = |name: &str| cx.image.topic_by_name(name).map_or(TopicId::default(), |topic| topic.id);
        let partitions = request.topics.iter().flat_map(|topic| {
            let id = topic_id(&topic.name);
            topic.partitions.iter().map(move |partition| (&*topic.name, id, partition.partition_index))
        });
        let request_error = match self.validate_commit(cx, &request.group_id, &committer, partitions) {
            Ok(()) => None,
            Err(ErrorCode::StaleMemberEpoch | ErrorCode::GroupIdNotFound)
                if version < TRANSACTIONAL_EPOCHS_VERSION_MIN =>
            {
                Some(ErrorCode::IllegalGeneration)
            }
            Err(error) => Some(error),
        };

        let entries = request.topics.iter().flat_map(|topic| {
            let metadata = topic.partitions.iter().map(|partition| partition.committed_metadata.as_ref());
            metadata.map(|metadata| (&*topic.name, metadata))
        });
        let request_error = request_error.or_else(|| batch_size_error(cx, &request.group_id, entries));

        out.transaction = Some((ProducerId(request.producer_id), ProducerEpoch(request.producer_epoch)));
        let mut topics = Vec::with_capacity(request.topics.len());
        for topic in &request.topics {
            let id = topic_id(&topic.name);
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for partition in &topic.partitions {
                let commit = Commit {
                    topic: &topic.name,
                    topic_id: id.0,
                    partition: partition.partition_index,
                    offset: partition.committed_offset,
                    leader_epoch: partition.committed_leader_epoch,
                    metadata: partition.committed_metadata.as_ref(),
                    expire_timestamp: -1,
                };
                let error = request_error.unwrap_or_else(|| write(cx, &request.group_id, &commit, out));
                partitions.push(TxnOffsetCommitResponsePartition {
                    partition_index: partition.partition_index,
                    error_code: error.code(),
                    ..Default::default()
                });
            }
            topics.push(TxnOffsetCommitResponseTopic {
                name: topic.name.clone(),
                partitions,
                ..Default::default()
            });
        }
        TxnOffsetCommitResponse { topics, ..Default::default() }
    }

    fn validate_commit<'a>(
        &self,
        cx: &GroupCtx<'_>,
        group_id: &str,
        committer: &Committer<'_>,
        partitions: impl Iterator<Item = (&'a str, TopicId, i32)>,
    ) -> Result<(), ErrorCode> {
        match self.groups.get(group_id) {
            None if committer.generation < 0 && capacity::is_full(cx) => Err(ErrorCode::PolicyViolation),
            // A client that commits without joining does not need an existing group.
            None if committer.generation < 0 => Ok(()),
            None if committer.is_transactional || committer.version >= GROUP_NOT_FOUND_VERSION_MIN => {
                Err(ErrorCode::GroupIdNotFound)
            }
            None => Err(ErrorCode::IllegalGeneration),
            Some(Group::Classic(group)) => group.validate_commit(committer),
            Some(Group::Consumer(group)) => {
                group.validate_commit(committer, partitions.map(|(_, id, index)| (id, index)))
            }
            Some(Group::Streams(group)) => {
                group.validate_commit(committer, partitions.map(|(name, _, index)| (name, index)))
            }
            Some(Group::Share(_)) => Err(ErrorCode::GroupIdNotFound),
        }
    }
}

/// Returns the error for the whole request if its `entries`, each a topic name and its metadata, might not
/// fit in one batch.
fn batch_size_error<'a>(
    cx: &GroupCtx<'_>,
    group: &str,
    entries: impl Iterator<Item = (&'a str, Option<&'a WireStr>)>,
) -> Option<ErrorCode> {
    let sizes = entries.filter(|(_, metadata)| !metadata.is_some_and(|text| is_too_long(cx, text))).map(
        |(topic, metadata)| {
            RECORD_BYTES_MAX + group.len() + topic.len() + metadata.map_or(0, |text| text.len())
        },
    );
    (BATCH_HEADER_BYTES + sizes.sum::<usize>() > cx.batch_bytes_max)
        .then_some(ErrorCode::InvalidCommitOffsetSize)
}

/// Returns whether the metadata exceeds the limit, counted in UTF-16 code units as in Java.
fn is_too_long(cx: &GroupCtx<'_>, metadata: &WireStr) -> bool {
    metadata.encode_utf16().count() > cx.settings.offset_metadata_bytes_max
}

fn write(cx: &GroupCtx<'_>, group: &str, commit: &Commit<'_>, out: &mut GroupOutcome) -> ErrorCode {
    let metadata = commit.metadata.cloned().unwrap_or_default();
    if is_too_long(cx, &metadata) {
        return ErrorCode::OffsetMetadataTooLarge;
    }
    let value = OffsetCommitValue {
        offset: commit.offset,
        leader_epoch: commit.leader_epoch,
        metadata,
        commit_timestamp: cx.wall.0,
        expire_timestamp: commit.expire_timestamp,
        topic_id: commit.topic_id,
    };
    out.write(GroupRecord::OffsetCommit(key(group, commit.topic, commit.partition), Some(value)));
    ErrorCode::None
}

#[cfg(test)]
mod tests {
    use klamm_protocol::records::BatchBuilder;

    use super::*;
    use crate::record::Codec;

    #[test]
    fn offset_record_never_exceeds_its_estimated_size() {
        for (expire_timestamp, name_len) in [(-1, 0), (5, 0), (-1, 249), (5, 249), (-1, 30_000)] {
            let text = WireStr::from("n".repeat(name_len));
            let value = OffsetCommitValue {
                offset: i64::MAX,
                leader_epoch: i32::MAX,
                metadata: text.clone(),
                commit_timestamp: i64::MAX,
                expire_timestamp,
                topic_id: Uuid(u128::MAX),
            };
            let record = GroupRecord::OffsetCommit(key(&text, &text, i32::MAX), Some(value));
            let (key, value) = record.encode().expect("the record encodes");

            let mut batch = BatchBuilder::new();
            for _ in 0..1_000 {
                batch.push(1, Some(&key), value.as_deref(), &[]);
            }

            let bytes = batch.build().len();
            let estimate = BATCH_HEADER_BYTES + 1_000 * (RECORD_BYTES_MAX + 3 * name_len);
            assert!(
                bytes <= estimate && estimate - bytes < 40_000,
                "{bytes} bytes, but the estimate is {estimate}"
            );
        }
    }
}
