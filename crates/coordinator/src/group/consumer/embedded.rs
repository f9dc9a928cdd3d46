//! The consumer protocol that is embedded in the classic group protocol: serialized subscriptions and
//! assignments.
//!
//! A version newer than the latest known one is decoded as that version, and trailing bytes are ignored.

use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::PartitionIndex;
use klamm_protocol::messages::consumer_group_heartbeat::RequestTopicPartitions;
use klamm_protocol::messages::consumer_protocol::{
    ConsumerProtocolAssignment, ConsumerProtocolAssignmentTopicPartition, ConsumerProtocolSubscription,
};
use klamm_protocol::wire::{self, DecodeError, Decoder, Message, Source};
use klamm_util::ordered::CollectOrdered;

use super::super::assignor::Assignment;
use super::records::wire as text;

/// The protocol type of consumers.
pub(super) const PROTOCOL_TYPE: &str = "consumer";
/// An empty string takes one byte on the wire, but more in memory.
const EXPANSION_MAX: usize = 64;

/// Decodes a consumer's subscription.
pub(super) fn decode_subscription(bytes: &[u8]) -> Result<ConsumerProtocolSubscription, DecodeError> {
    read(bytes)
}

/// Decodes a consumer's assignment.
pub(super) fn decode_assignment(bytes: &[u8]) -> Result<ConsumerProtocolAssignment, DecodeError> {
    read(bytes)
}

/// Encodes an assignment in the same version as the member's `subscription`.
pub(super) fn encode_assignment(
    image: &MetadataImage,
    subscription: &[u8],
    assigned: &Assignment,
) -> Result<Bytes, DecodeError> {
    let version = decoder(subscription).i16()?.clamp(0, *ConsumerProtocolAssignment::VERSIONS.end());
    let topics = assigned.iter().filter_map(|(id, partitions)| {
        let topic = text(&image.topic(*id)?.name);
        Some(ConsumerProtocolAssignmentTopicPartition {
            topic,
            partitions: partitions.iter().copied().collect(),
        })
    });
    let assignment = ConsumerProtocolAssignment { assigned_partitions: topics.collect(), user_data: None };
    Ok(wire::encode_versioned(&assignment, version).expect("every version can encode an assignment"))
}

/// Returns the subscription's owned partitions by topic ID, omitting topics that do not exist.
pub(super) fn owned_partitions(
    image: &MetadataImage,
    subscription: &ConsumerProtocolSubscription,
) -> Vec<RequestTopicPartitions> {
    let topics = subscription.owned_partitions.iter().filter_map(|owned| {
        let topic_id = image.topic_by_name(&owned.topic)?.id.0;
        Some(RequestTopicPartitions { topic_id, partitions: owned.partitions.clone() })
    });
    topics.collect()
}

/// Returns the assignment by topic ID, omitting topics and partitions that do not exist. A topic may have been
/// created again with fewer partitions (KAFKA-21649).
pub(super) fn with_ids(image: &MetadataImage, assignment: &ConsumerProtocolAssignment) -> Assignment {
    let topics = assignment.assigned_partitions.iter().filter_map(|assigned| {
        let topic = image.topic_by_name(&assigned.topic)?;
        let exists = |index: &i32| topic.partitions.contains_key(&PartitionIndex(*index));
        Some((topic.id, assigned.partitions.iter().copied().filter(exists).collect_ordered()))
    });
    topics.collect_ordered()
}

/// Returns copies of the subscription's topic names.
pub(super) fn topic_names(
    subscription: &ConsumerProtocolSubscription,
) -> std::collections::BTreeSet<Arc<str>> {
    subscription.topics.iter().map(|name| Arc::from(&**name)).collect_ordered()
}

fn read<M: Message>(bytes: &[u8]) -> Result<M, DecodeError> {
    let mut decoder = decoder(bytes);
    let version = decoder.i16()?.min(*M::VERSIONS.end());
    M::decode(&mut decoder, version)
}

fn decoder(bytes: &[u8]) -> Decoder {
    let budget_bytes = bytes.len().saturating_mul(EXPANSION_MAX).saturating_add(4096);
    Decoder::new(Bytes::copy_from_slice(bytes), budget_bytes)
}
