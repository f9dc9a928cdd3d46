//! Reads and writes batches without decoding them, for `klamm mirror`. This module is not covered by semver.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use klamm_protocol::commit_hold::{HoldState, HoldStep};
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use klamm_protocol::messages::fetch::{FetchRequest, PartitionData};
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_protocol::messages::list_transactions::ListTransactionsRequest;
use klamm_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use klamm_protocol::wire::Records;
use klamm_util::ordered::CollectOrdered;

use super::scatter::{Route, partitions};
use super::{Admin, AdminResults, Broker, Call};
use crate::core::metadata::Address;
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic, to_wire_str};

/// How long a deletion waits for the other replicas. Later requests on the connection wait with it.
const DELETION_WAIT_MS: i32 = 2_000;
/// An offset for which a broker that ignores `TruncateTo` deletes nothing.
const INVALID_OFFSET: i64 = -2;
/// The replica ID for which ListOffsets returns the end of the log, rather than the high watermark.
const DEBUGGING_REPLICA: i32 = -2;

/// The limits of [`Admin::fetch_raw`].
#[derive(Clone, Debug, Default)]
pub struct RawFetchLimits {
    /// How long a broker may wait for records.
    pub wait_ms: i32,
    /// The size of the response, which a single partition may use up. The first batch is always complete.
    pub bytes_max: i32,
    /// The partitions after this one are served first.
    pub after: Option<TopicPartition>,
    /// Whether the fetch continues past open transactions.
    pub reads_uncommitted: bool,
}

/// The records that a mirror removes from its copy.
#[derive(Clone, Copy, Debug)]
pub enum MirroredDeletion {
    /// Those before this offset.
    Before(i64),
    /// The batch that contains this offset, and all later ones.
    From(i64),
}

/// What a read-committed fetch has returned for one partition.
#[derive(Clone, Debug, Default)]
pub struct RawFetch {
    /// The batches, of which the last may be incomplete.
    pub bytes: Bytes,
    /// The first offset and the producer ID of each aborted transaction among them.
    pub aborted: Vec<(i64, i64)>,
    /// The log start offset.
    pub start: i64,
    /// The last stable offset.
    pub stable_end: i64,
    /// The high watermark.
    pub end: i64,
}

impl Admin {
    /// Returns a handle that sends the requests for all partitions to `leader`, and retries nothing.
    #[must_use]
    pub fn at_leader(&self, leader: &Broker) -> Self {
        Self { leader: Some(Address::new(&leader.host, leader.port)), ..self.clone() }
    }

    /// Returns a handle whose changes of group offsets are refused once a topic has been promoted.
    #[must_use]
    pub fn as_mirror(&self) -> Self {
        Self { is_mirror: true, ..self.clone() }
    }

    /// Fetches batches from each partition's topic ID, which may be zero, and offset. A broker that throttles the client returns
    /// no batches, and ends of -1.
    pub fn fetch_raw(
        &self,
        offsets: BTreeMap<TopicPartition, (Uuid, i64)>,
        limits: RawFetchLimits,
    ) -> Call<'_, AdminResults<TopicPartition, RawFetch>> {
        Box::pin(async move {
            let ids: BTreeMap<&str, Uuid> =
                offsets.iter().map(|(partition, (id, _))| (&*partition.topic, *id)).collect_ordered();
            let names: BTreeMap<Uuid, &str> = ids.iter().map(|(name, id)| (*id, *name)).collect_ordered();

            let build = |requested: &[TopicPartition]| {
                let (last, first) = requested.split_at(
                    requested.partition_point(|partition| Some(partition) <= limits.after.as_ref()),
                );
                let mut request = FetchRequest {
                    max_wait_ms: limits.wait_ms,
                    min_bytes: 1,
                    max_bytes: limits.bytes_max,
                    isolation_level: (!limits.reads_uncommitted).into(),
                    ..Default::default()
                };
                for name in first.iter().chain(last) {
                    request.add(
                        (&name.topic, ids[&*name.topic]),
                        name.partition,
                        offsets[name].1,
                        limits.bytes_max,
                    );
                }
                request
            };

            let keys = offsets.keys().cloned().collect();
            self.call_each(
                keys,
                |partition| Route::Leader(partition.clone()),
                build,
                |requested, mut response| {
                    Error::check(response.error_code, "a fetch", None)?;
                    // A throttling broker responds without any partition.
                    if response.responses.is_empty() {
                        return Ok(requested
                            .iter()
                            .map(|partition| {
                                (
                                    partition.clone(),
                                    Ok(RawFetch { stable_end: -1, end: -1, ..RawFetch::default() }),
                                )
                            })
                            .collect());
                    }

                    for topic in response.responses.iter_mut().filter(|topic| topic.topic.is_empty()) {
                        topic.topic = to_wire_str(names.get(&topic.topic_id).unwrap_or(&""));
                    }
                    partitions!(
                        response.responses,
                        topic,
                        partitions,
                        |data| data.partition_index,
                        None,
                        RawFetch::of(data)
                    )
                },
            )
            .await
        })
    }

    /// Appends batches at the offsets that they have, with `acks=all`. Each partition comes with the epoch of its topic's link.
    /// Only Klamm's brokers support this.
    ///
    /// A partition fails with `OFFSET_OUT_OF_RANGE` unless it ends where its first batch begins.
    pub fn append_mirrored(
        &self,
        batches: BTreeMap<TopicPartition, (i64, Bytes)>,
        timeout_ms: i32,
    ) -> Call<'_, AdminResults<TopicPartition, ()>> {
        Box::pin(async move {
            let build = |requested: &[TopicPartition]| {
                let partitions = requested.iter().map(|partition| {
                    let (link_epoch, bytes) = &batches[partition];
                    (
                        partition,
                        PartitionProduceData {
                            index: partition.partition,
                            records: Some(Records::Inline(bytes.clone())),
                            mirror_epoch: *link_epoch,
                            keeps_offsets: true,
                        },
                    )
                });
                ProduceRequest {
                    transactional_id: None,
                    acks: -1,
                    timeout_ms,
                    topic_data: by_topic(partitions, |name, partition_data| TopicProduceData {
                        name,
                        partition_data,
                        ..Default::default()
                    }),
                }
            };

            let keys = batches.keys().cloned().collect();
            self.call_each(
                keys,
                |partition| Route::Leader(partition.clone()),
                build,
                |_, response| {
                    partitions!(
                        response.responses,
                        name,
                        partition_responses,
                        |result| result.index,
                        result.error_message.as_deref(),
                        ()
                    )
                },
            )
            .await
        })
    }

    /// Removes records from mirrored partitions, each of which comes with the epoch of its topic's link. Returns the new start or end.
    pub fn delete_mirrored(
        &self,
        deletions: BTreeMap<TopicPartition, (i64, MirroredDeletion)>,
    ) -> Call<'_, AdminResults<TopicPartition, i64>> {
        Box::pin(async move {
            let build = |requested: &[TopicPartition]| {
                let partitions = requested.iter().map(|name| {
                    let (mirror_epoch, deletion) = deletions[name];
                    let (offset, truncate_to) = match deletion {
                        MirroredDeletion::Before(offset) => (offset, -1),
                        MirroredDeletion::From(offset) => (INVALID_OFFSET, offset),
                    };
                    (
                        name,
                        DeleteRecordsPartition {
                            partition_index: name.partition,
                            offset,
                            mirror_epoch,
                            truncate_to,
                        },
                    )
                });
                let topics = by_topic(partitions, |name, partitions| DeleteRecordsTopic { name, partitions });
                DeleteRecordsRequest { topics, timeout_ms: DELETION_WAIT_MS }
            };

            let keys = deletions.keys().cloned().collect();
            self.call_each(
                keys,
                |name| Route::Leader(name.clone()),
                build,
                |_, response| {
                    partitions!(
                        response.topics,
                        name,
                        partitions,
                        |result| result.partition_index,
                        None,
                        result.low_watermark
                    )
                },
            )
            .await
        })
    }

    /// Takes one step of a [hold](klamm_protocol::commit_hold) on all brokers, and returns the least of their states.
    pub fn hold_commits(&self, id: i64, step: HoldStep) -> Call<'_, HoldState> {
        Box::pin(async move {
            // The filter keeps the response of a broker that ignores the tagged fields small.
            let request = ListTransactionsRequest {
                commit_hold_id: id,
                commit_hold_step: step as i8,
                producer_id_filters: vec![-1],
                ..Default::default()
            };
            let responses = self.call_all_brokers(request, |_, response| Ok(response)).await?.all()?;

            let states = responses.values().map(|response| HoldState::from_code(response.commit_hold_state));
            let coordinated: BTreeSet<i32> = responses
                .values()
                .flat_map(|response| response.coordinated_partitions.clone())
                .collect_ordered();
            let is_complete = responses
                .values()
                .all(|response| response.transaction_partition_count as usize <= coordinated.len());
            Ok(states.fold(if is_complete { HoldState::Quiet } else { HoldState::NotHeld }, HoldState::min))
        })
    }

    /// Returns where the leaders' logs end, including the records that are still being replicated.
    pub fn log_ends(&self, names: Vec<TopicPartition>) -> Call<'_, AdminResults<TopicPartition, i64>> {
        Box::pin(async move {
            let build = |requested: &[TopicPartition]| {
                let latest = |partition_index| ListOffsetsPartition {
                    partition_index,
                    timestamp: -1,
                    ..Default::default()
                };
                let partitions = requested.iter().map(|name| (name, latest(name.partition)));
                let topics = by_topic(partitions, |name, partitions| ListOffsetsTopic { name, partitions });
                ListOffsetsRequest { replica_id: DEBUGGING_REPLICA, topics, ..Default::default() }
            };

            self.call_each(
                names,
                |name| Route::Leader(name.clone()),
                build,
                |_, response| {
                    partitions!(
                        response.topics,
                        name,
                        partitions,
                        |result| result.partition_index,
                        None,
                        result.offset
                    )
                },
            )
            .await
        })
    }
}

impl RawFetch {
    fn of(data: &PartitionData) -> Self {
        Self {
            bytes: data.records.as_ref().and_then(Records::as_inline).cloned().unwrap_or_default(),
            aborted: data
                .aborted_transactions
                .iter()
                .flatten()
                .map(|transaction| (transaction.first_offset, transaction.producer_id))
                .collect(),
            start: data.log_start_offset,
            stable_end: data.last_stable_offset,
            end: data.high_watermark,
        }
    }
}
