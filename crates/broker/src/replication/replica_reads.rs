//! Reads another broker's replica without counting as its follower. That broker verifies what it sends.

use std::ops::Range;

use bytes::Bytes;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{FetchRequest, ReplicaState};
use klamm_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsTopic,
};
use klamm_protocol::offset_times::{EARLIEST, EARLIEST_LOCAL, LATEST};
use klamm_replication::copying::complete_batches;
use klamm_replication::holes::PeerLog;
use klamm_storage::shared::Key;

use crate::broker::Broker;
use crate::request::DEBUGGING_CONSUMER_ID;

const FETCH_BYTES: i32 = 1 << 20;

/// Complete and intact batches.
pub(crate) struct ReplicaRead {
    pub(crate) batches: Bytes,
    pub(crate) next_offset: Offset,
    /// The offsets that the batches skip.
    pub(super) gaps: Vec<Range<Offset>>,
    pub(super) high_watermark: Offset,
}

/// Reads the next batches from `offset`.
pub(crate) async fn read(
    broker: &Broker,
    node: NodeId,
    (topic, index): Key,
    offset: Offset,
) -> Result<ReplicaRead, ErrorCode> {
    let mut request = FetchRequest {
        replica_state: ReplicaState { replica_id: DEBUGGING_CONSUMER_ID, replica_epoch: -1 },
        max_bytes: FETCH_BYTES,
        ..Default::default()
    };
    request.add(("", topic.0), index.0, offset.0, FETCH_BYTES);

    let data = loop {
        let mut response = broker.brokers.fetch(&broker.image.load_full(), node, &request).await?;
        ErrorCode::check(response.error_code)?;
        let throttle_ms = u64::try_from(response.throttle_time_ms).unwrap_or(0);
        if throttle_ms > 0 {
            broker.host.sleep_until(broker.host.mono().plus_ms(throttle_ms)).await;
        }
        match response.take_partition() {
            Some(data) => break data,
            None if throttle_ms > 0 => {}
            None => return Err(ErrorCode::UnknownServerError),
        }
    };
    ErrorCode::check(data.error_code)?;

    let records = data.records.and_then(|records| records.as_inline().cloned()).unwrap_or_default();
    let mut next_offset = offset;
    let mut gaps = Vec::new();
    let batches = complete_batches(&records, LeaderEpoch(i32::MAX), |header| {
        gaps.extend(Some(next_offset..header.base_offset).filter(|gap| !gap.is_empty()));
        next_offset = header.next_offset();
        Ok(())
    });
    let batches = batches.map_err(|_| ErrorCode::CorruptMessage)?;
    Ok(ReplicaRead { batches, next_offset, gaps, high_watermark: Offset(data.high_watermark) })
}

/// Returns the offsets that the replica on `node` has. Kafka and releases up to 0.3.0 do not say what they cannot read.
pub(super) async fn describe(broker: &Broker, node: NodeId, key: Key) -> Result<PeerLog, ErrorCode> {
    let log_start = offset(broker, node, key, EARLIEST).await?;
    let end = offset(broker, node, key, LATEST).await?;
    let local = list(broker, node, key, EARLIEST_LOCAL).await?;
    Ok(PeerLog {
        log_start,
        local: Offset(local.offset)..end,
        unreadable: local
            .unreadable_offsets
            .as_chunks()
            .0
            .iter()
            .map(|&[start, end]| Offset(start)..Offset(end))
            .collect(),
        tombstone_end: Offset(local.tombstone_end),
        is_in_sync: broker
            .image
            .load()
            .partition(key.0, key.1)
            .is_some_and(|state| state.isr.contains(&node)),
    })
}

/// Returns the offset below which the replica on `node` may have removed tombstones, or -1 if it does not say.
pub(super) async fn tombstone_end(broker: &Broker, node: NodeId, key: Key) -> Result<Offset, ErrorCode> {
    Ok(Offset(list(broker, node, key, EARLIEST).await?.tombstone_end))
}

/// Returns the offset that a special `timestamp` stands for on `node`.
pub(super) async fn offset(
    broker: &Broker,
    node: NodeId,
    key: Key,
    timestamp: i64,
) -> Result<Offset, ErrorCode> {
    Ok(Offset(list(broker, node, key, timestamp).await?.offset))
}

async fn list(
    broker: &Broker,
    node: NodeId,
    (topic, index): Key,
    timestamp: i64,
) -> Result<ListOffsetsPartitionResponse, ErrorCode> {
    let image = broker.image.load_full();
    let name = image.topic(topic).ok_or(ErrorCode::UnknownTopicId)?.name.to_string().into();
    let partition = ListOffsetsPartition { partition_index: index.0, current_leader_epoch: -1, timestamp };
    let request = ListOffsetsRequest {
        replica_id: DEBUGGING_CONSUMER_ID,
        topics: vec![ListOffsetsTopic { name, partitions: vec![partition] }],
        ..Default::default()
    };

    let mut response = broker.brokers.send(&image, node, &request, 0).await?;
    let listed = response
        .topics
        .pop()
        .and_then(|mut topic| topic.partitions.pop())
        .ok_or(ErrorCode::UnknownServerError)?;
    ErrorCode::check(listed.error_code).map(|()| listed)
}
