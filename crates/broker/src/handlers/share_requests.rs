//! What the requests of share groups have in common.

use klamm_coordinator::group::share::is_served;
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;

use crate::broker::Broker;
use crate::broker::share_partitions::sessions::{Member, TopicPartition};

/// That of a UUID as people write it.
const MEMBER_ID_LENGTH_MAX: usize = 36;

/// Who sends a ShareFetch or a ShareAcknowledge.
pub(super) fn member<H: Host>(
    broker: &Broker<H>,
    group: Option<&str>,
    id: Option<&str>,
) -> Result<Member, ErrorCode> {
    if !is_served(&broker.image.load()) {
        return Err(ErrorCode::UnsupportedVersion);
    }
    let id = id.filter(|id| (1..=MEMBER_ID_LENGTH_MAX).contains(&id.encode_utf16().count()));
    let (group, id) = group.zip(id).ok_or(ErrorCode::InvalidRequest)?;
    Ok(Member { group: group.into(), id: id.into() })
}

/// Takes the acknowledgements out of either request, with an entry for each partition that it names.
macro_rules! said {
    ($request:expr) => {{
        use klamm_coordinator::share_partition::Acknowledgement;
        use klamm_protocol::ids::{Offset, PartitionIndex, TopicId};

        let mut batches = std::collections::BTreeMap::<_, Vec<_>>::new();
        for topic in std::mem::take(&mut $request.topics) {
            for partition in topic.partitions {
                let of = (TopicId(topic.topic_id), PartitionIndex(partition.partition_index));
                let said = partition.acknowledgement_batches.into_iter().map(|batch| Acknowledgement {
                    first: Offset(batch.first_offset),
                    last: Offset(batch.last_offset),
                    types: batch.acknowledge_types,
                });
                batches.entry(of).or_default().extend(said);
            }
        }
        let is_final =
            $request.share_session_epoch == $crate::broker::share_partitions::sessions::FINAL_EPOCH;
        $crate::share::acknowledge::Said { batches, is_renewal: $request.is_renew_ack, is_final }
    }};
}
pub(super) use said;

/// Answers that are ordered by partition, as what `topic` makes of those of each topic.
pub(super) fn by_topic<P, T>(
    answers: impl IntoIterator<Item = (TopicPartition, P)>,
    topic: impl Fn(Uuid, Vec<P>) -> T,
) -> Vec<T> {
    let mut topics: Vec<(Uuid, Vec<P>)> = Vec::new();
    for ((id, _), answer) in answers {
        match topics.last_mut() {
            Some((last, answers)) if *last == id.0 => answers.push(answer),
            _ => topics.push((id.0, vec![answer])),
        }
    }
    topics.into_iter().map(|(id, answers)| topic(id, answers)).collect()
}
