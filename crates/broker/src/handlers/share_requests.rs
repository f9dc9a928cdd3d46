//! Helpers shared by the share group request handlers.

use klamm_coordinator::group::share::is_enabled;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;

use crate::broker::Broker;
use crate::broker::share_partitions::sessions::{ShareMember, TopicPartition};

/// The length of a UUID in its canonical text form.
const MEMBER_ID_LENGTH_MAX: usize = 36;

/// Validates and returns the member that sent a ShareFetch or ShareAcknowledge request.
pub(super) fn member(
    broker: &Broker,
    group: Option<&str>,
    id: Option<&str>,
) -> Result<ShareMember, ErrorCode> {
    if !is_enabled(&broker.image.load()) {
        return Err(ErrorCode::UnsupportedVersion);
    }
    let id = id.filter(|id| (1..=MEMBER_ID_LENGTH_MAX).contains(&id.encode_utf16().count()));
    let (group, id) = group.zip(id).ok_or(ErrorCode::InvalidRequest)?;
    Ok(ShareMember { group: group.into(), id: id.into() })
}

/// Takes the acknowledgements out of a ShareFetch or ShareAcknowledge request. The result has an entry for
/// every partition that the request names.
macro_rules! take_acknowledgements {
    ($request:expr) => {{
        use klamm_coordinator::share_partition::Acknowledgement;
        use klamm_protocol::ids::{Offset, PartitionIndex, TopicId};

        let mut batches = std::collections::BTreeMap::<_, Vec<_>>::new();
        for topic in std::mem::take(&mut $request.topics) {
            for partition in topic.partitions {
                let key = (TopicId(topic.topic_id), PartitionIndex(partition.partition_index));
                let acks = partition.acknowledgement_batches.into_iter().map(|batch| Acknowledgement {
                    first: Offset(batch.first_offset),
                    last: Offset(batch.last_offset),
                    types: batch.acknowledge_types,
                });
                batches.entry(key).or_default().extend(acks);
            }
        }
        let is_final =
            $request.share_session_epoch == $crate::broker::share_partitions::sessions::FINAL_EPOCH;
        $crate::share::acknowledge::RequestAcknowledgements {
            batches,
            is_renewal: $request.is_renew_ack,
            is_final,
        }
    }};
}
pub(super) use take_acknowledgements;

/// Groups partition results by topic, and calls `topic` to build each topic's entry. The input must be sorted
/// by topic and partition.
pub(super) fn by_topic<P, T>(
    results: impl IntoIterator<Item = (TopicPartition, P)>,
    topic: impl Fn(Uuid, Vec<P>) -> T,
) -> Vec<T> {
    let mut topics: Vec<(Uuid, Vec<P>)> = Vec::new();
    for ((id, _), result) in results {
        match topics.last_mut() {
            Some((last, results)) if *last == id.0 => results.push(result),
            _ => topics.push((id.0, vec![result])),
        }
    }
    topics.into_iter().map(|(id, results)| topic(id, results)).collect()
}
