//! The part of Produce that `klamm mirror` uses.
//!
//! With Klamm's tagged field `KeepsOffsets`, a partition's data is any number of batches that keep their offsets. They
//! are appended only if the first begins at the end of the log, so a repeated request doubles nothing. The request needs
//! acks=all and no transactional ID. Such batches bypass the topic's rules, so they require `Alter` as well as `Write`.
//!
//! | Error | Cause |
//! |---|---|
//! | `OFFSET_OUT_OF_RANGE` | The log does not end where the first batch begins. |
//! | `POLICY_VIOLATION` | The topic has no link, the tagged field `MirrorEpoch` is not that of its link, or the link has been stopped. |
//! | `INVALID_TOPIC_EXCEPTION` | The topic has been promoted, or is internal. |

use klamm_cluster::acl::Operation;
use klamm_log::{AppendError, AppendOrigin};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::PartitionIndex;
use klamm_protocol::messages::produce::{PartitionProduceData, TopicProduceData};
use klamm_protocol::mirror_link::LinkState;
use klamm_protocol::records::validate_mirrored;
use klamm_storage::partition::Ticket;
use klamm_storage::partition::registry::{PartitionUnavailable, Topic};

use super::{PartitionRejection, PendingBatch, SCRATCH};
use crate::handlers::context::RequestContext;
use crate::handlers::mirror_links::{accepts_mirror, is_promoted};

/// The first version of Produce that has tagged fields.
const FLEXIBLE_VERSION: i16 = 9;

/// Validates one partition's batches. `requested` is the request's entry for `topic`.
pub(super) fn pending_batches(
    cx: &RequestContext,
    topic: &Topic,
    requested: &TopicProduceData,
    data: &PartitionProduceData,
    batches_max: usize,
    ticket: Ticket,
) -> Result<Vec<PendingBatch>, PartitionRejection> {
    if let Some(access) = &cx.access {
        access.topic_by_name_or_id(Operation::Alter, &requested.name, requested.topic_id)?;
    }
    if topic.is_internal {
        return Err(ErrorCode::InvalidTopicException.into());
    }

    let partition = topic.partition(PartitionIndex(data.index)).map_err(PartitionUnavailable::error_code)?;
    if !accepts_mirror(&topic.config.load(), data.mirror_epoch) {
        let message = Some(AppendError::MirrorFenced.to_string());
        // A promotion learns from the code which state this leader has applied.
        let code = if is_promoted(&cx.broker, &topic.name) {
            ErrorCode::InvalidTopicException
        } else {
            ErrorCode::PolicyViolation
        };
        return Err(PartitionRejection { message, ..code.into() });
    }
    if !partition.has_enough_in_sync() {
        return Err(ErrorCode::NotEnoughReplicas.into());
    }

    let records = data.records.as_ref().and_then(|records| records.as_inline()).cloned().unwrap_or_default();
    let rules = topic.produce_rules(cx.broker.host.wall(), FLEXIBLE_VERSION);
    let batches =
        SCRATCH.with_borrow_mut(|scratch| validate_mirrored(&records, batches_max, &rules, scratch))?;

    // A producer's marker could otherwise end someone else's transaction.
    let is_rewinding =
        topic.config.load().mirror_link.as_ref().is_some_and(|link| link.state == LinkState::Rewinding);
    if !is_rewinding && batches.iter().any(|batch| batch.header.has_producer_id()) {
        return Err(ErrorCode::InvalidRecord.into());
    }

    let Some(first) = batches.first() else { return Ok(Vec::new()) };
    let origin = AppendOrigin::Mirror { start: first.header.previous_end() };
    Ok(batches
        .into_iter()
        .map(|batch| PendingBatch { partition: partition.clone(), batch, origin, ticket })
        .collect())
}
