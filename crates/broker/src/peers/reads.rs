//! Reads a partition that another broker leads, as a consumer would.

use bytes::Bytes;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId};
use klamm_protocol::messages::fetch::FetchRequest;
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_protocol::wire::WireStr;

use super::brokers::BrokerClient;

/// A partition and its leader.
#[derive(Clone, Copy)]
pub(crate) struct Source {
    pub(crate) topic: TopicId,
    pub(crate) index: PartitionIndex,
    pub(crate) leader: NodeId,
    pub(crate) leader_epoch: LeaderEpoch,
}

impl BrokerClient {
    /// Returns the offset for `timestamp`, or -1 if there is none.
    pub(crate) async fn list_offset(
        &self,
        image: &MetadataImage,
        source: Source,
        timestamp: i64,
    ) -> Result<Offset, ErrorCode> {
        let partition = ListOffsetsPartition {
            partition_index: source.index.0,
            current_leader_epoch: source.leader_epoch.0,
            timestamp,
        };
        let topics = vec![ListOffsetsTopic { name: topic_name(image, source)?, partitions: vec![partition] }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };

        let response = self.send(image, source.leader, &request, 0).await?;
        let result = response.topics.first().and_then(|topic| topic.partitions.first());
        let result = result.ok_or(ErrorCode::UnknownServerError)?;
        ErrorCode::check(result.error_code).map(|()| Offset(result.offset))
    }

    /// Returns the batches that start with the one that has `from`. The last one may be incomplete.
    pub(crate) async fn read_batches(
        &self,
        image: &MetadataImage,
        source: Source,
        from: Offset,
        bytes_max: u32,
    ) -> Result<Bytes, ErrorCode> {
        let mut request = FetchRequest::default();
        let topic = (&*topic_name(image, source)?, source.topic.0);
        request.add(topic, source.index.0, from.0, bytes_max.cast_signed()).current_leader_epoch =
            source.leader_epoch.0;

        let mut response = self.fetch(image, source.leader, &request).await?;
        ErrorCode::check(response.error_code)?;
        let result = response.take_partition().ok_or(ErrorCode::ThrottlingQuotaExceeded)?;
        ErrorCode::check(result.error_code)?;
        Ok(result.records.as_ref().and_then(|records| records.as_inline().cloned()).unwrap_or_default())
    }
}

fn topic_name(image: &MetadataImage, source: Source) -> Result<WireStr, ErrorCode> {
    Ok(image.topic(source.topic).ok_or(ErrorCode::UnknownTopicId)?.name.to_string().into())
}
