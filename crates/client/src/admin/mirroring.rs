//! Reads and writes batches without decoding them, for `klamm mirror`. This module is not covered by semver.

use std::collections::BTreeMap;

use bytes::Bytes;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use klamm_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use klamm_protocol::wire::Records;

use super::scatter::{Route, partitions};
use super::{Admin, AdminResults, Call};
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic, to_wire_str};

const FETCH_BYTES_MAX: usize = 8 << 20;
const PARTITION_BYTES_MIN: usize = 64 << 10;

/// What a read-committed fetch has returned for one partition.
#[derive(Clone, Debug, Default)]
pub struct RawFetch {
    /// The batches, of which the last may be incomplete.
    pub bytes: Bytes,
    /// The first offset and the producer id of each aborted transaction among them.
    pub aborted: Vec<(i64, i64)>,
    /// The last stable offset.
    pub stable_end: i64,
}

impl Admin {
    /// Fetches batches from each partition's topic id, which may be zero, and offset, and waits up to `wait_ms` if a broker has none. The partition that
    /// is listed first is sure to get a whole batch, and `rotation` selects it.
    pub fn fetch_raw(
        &self,
        offsets: BTreeMap<TopicPartition, (Uuid, i64)>,
        wait_ms: i32,
        rotation: usize,
    ) -> Call<'_, AdminResults<TopicPartition, RawFetch>> {
        let partition_max_bytes = (FETCH_BYTES_MAX / offsets.len().max(2)).max(PARTITION_BYTES_MIN) as i32;
        Box::pin(async move {
            let ids: BTreeMap<&str, Uuid> = offsets.iter().map(|(it, (id, _))| (&*it.topic, *id)).collect();
            let names: BTreeMap<Uuid, &str> = ids.iter().map(|(name, id)| (*id, *name)).collect();
            let build = |requested: &[TopicPartition]| {
                let (last, first) = requested.split_at(rotation % requested.len());
                let partitions = first.iter().chain(last).map(|it| {
                    (
                        it,
                        FetchPartition {
                            partition: it.partition,
                            fetch_offset: offsets[it].1,
                            partition_max_bytes,
                            ..Default::default()
                        },
                    )
                });
                FetchRequest {
                    max_wait_ms: wait_ms,
                    min_bytes: 1,
                    max_bytes: FETCH_BYTES_MAX as i32,
                    isolation_level: 1,
                    topics: by_topic(partitions, |topic, partitions| FetchTopic {
                        topic_id: ids[&*topic],
                        topic,
                        partitions,
                        ..Default::default()
                    }),
                    ..Default::default()
                }
            };
            let keys = offsets.keys().cloned().collect();
            self.call_each(
                keys,
                |it| Route::Leader(it.clone()),
                build,
                |requested, mut response| {
                    Error::check(response.error_code, "a fetch", None)?;
                    // A throttling broker responds without any partition.
                    if response.responses.is_empty() {
                        return Ok(requested
                            .iter()
                            .map(|it| (it.clone(), Ok(RawFetch::default())))
                            .collect());
                    }
                    for topic in response.responses.iter_mut().filter(|topic| topic.topic.is_empty()) {
                        topic.topic = to_wire_str(names.get(&topic.topic_id).unwrap_or(&""));
                    }
                    partitions!(
                        response.responses,
                        topic,
                        partitions,
                        |it| it.partition_index,
                        None,
                        RawFetch::of(it)
                    )
                },
            )
            .await
        })
    }

    /// Appends batches at the offsets that they have, with `acks=all`. Only Klamm's brokers support this.
    ///
    /// A partition fails with `OFFSET_OUT_OF_RANGE` unless it ends where its first batch begins.
    pub fn append_mirrored(
        &self,
        batches: BTreeMap<TopicPartition, Bytes>,
    ) -> Call<'_, AdminResults<TopicPartition, ()>> {
        Box::pin(async move {
            let build = |requested: &[TopicPartition]| {
                let partitions = requested.iter().map(|it| {
                    (
                        it,
                        PartitionProduceData {
                            index: it.partition,
                            records: Some(Records::Inline(batches[it].clone())),
                            keeps_offsets: true,
                        },
                    )
                });
                ProduceRequest {
                    transactional_id: None,
                    acks: -1,
                    timeout_ms: self.timeout_ms(),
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
                |it| Route::Leader(it.clone()),
                build,
                |_, response| {
                    partitions!(
                        response.responses,
                        name,
                        partition_responses,
                        |it| it.index,
                        it.error_message.as_deref(),
                        ()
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
                .map(|it| (it.first_offset, it.producer_id))
                .collect(),
            stable_end: data.last_stable_offset,
        }
    }
}
