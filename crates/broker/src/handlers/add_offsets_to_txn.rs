//! AddOffsetsToTxn, versions 0 to 4. Adds a group's offsets to a transaction, by adding the group's partition
//! of `__consumer_offsets`.
//!
//! - Version 2: `PRODUCER_FENCED` replaces `INVALID_PRODUCER_EPOCH` (KIP-588).
//! - Version 4: `TRANSACTION_ABORTABLE` (KIP-890).
//!
//! The errors are those of AddPartitionsToTxn, plus `COORDINATOR_NOT_AVAILABLE` if the offsets topic cannot
//! be created.

use std::sync::Arc;

use klamm_coordinator::transaction::{Partitions, Producer};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};

use super::context::RequestContext;
use super::find_coordinator;
use crate::broker::Broker;
use crate::coordinator::OFFSETS_TOPIC;
use crate::transactions;

/// The first version that supports `PRODUCER_FENCED`.
const FENCED_VERSION_MIN: i16 = 2;

pub(super) async fn handle(cx: RequestContext, request: AddOffsetsToTxnRequest) -> AddOffsetsToTxnResponse {
    let error = add(&cx.broker, &request).await.err().unwrap_or(ErrorCode::None);
    let error_code = error.downgrade_producer_fenced(cx.version < FENCED_VERSION_MIN).code();
    AddOffsetsToTxnResponse { error_code, ..Default::default() }
}

async fn add(broker: &Arc<Broker>, request: &AddOffsetsToTxnRequest) -> Result<(), ErrorCode> {
    // Finding the group's coordinator would create the topic, but some clients only do that after this
    // request.
    find_coordinator::create_offsets_topic(broker).await;
    let partition = broker.coordinators.groups.partition_for_key(&request.group_id);
    let mut partitions = Partitions::default();
    partitions.insert(OFFSETS_TOPIC, partition.ok_or(ErrorCode::CoordinatorNotAvailable)?);
    let producer =
        Producer { id: ProducerId(request.producer_id), epoch: ProducerEpoch(request.producer_epoch) };
    // A client that sends this request does not bump its epoch for each transaction, so the transaction
    // version is 0.
    transactions::add(broker, &request.transactional_id, producer, partitions, 0).await
}
