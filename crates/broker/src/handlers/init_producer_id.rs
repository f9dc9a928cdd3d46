//! InitProducerId, versions 0 to 5. Assigns a producer ID and epoch.
//!
//! Without a transactional ID, the producer gets an ID that has never been issued before (KIP-98). With one,
//! the transaction coordinator returns an epoch that is higher than that of any earlier producer with that
//! ID. It first aborts any open transaction.
//!
//! - Version 3: the producer's previous ID and epoch (KIP-360).
//! - Version 4: `PRODUCER_FENCED` replaces `INVALID_PRODUCER_EPOCH` (KIP-588).
//! - Version 5: `TRANSACTION_ABORTABLE` (KIP-890), which this handler never returns.
//!
//! | Error | Cause |
//! |---|---|
//! | `INVALID_REQUEST` | The transactional ID is empty, or only one of the producer ID and epoch is set. |
//! | `INVALID_TRANSACTION_TIMEOUT` | The timeout is not positive, or exceeds `transaction.max.timeout.ms`. |
//! | `CONCURRENT_TRANSACTIONS` | The previous transaction's markers are still being written. |
//! | `PRODUCER_FENCED` | A newer producer has initialized this transactional ID. |
//! | `COORDINATOR_LOAD_IN_PROGRESS`, `COORDINATOR_NOT_AVAILABLE`, `NOT_COORDINATOR` | The coordinator is loading, unavailable or on another broker. |

use klamm_coordinator::transaction::{InitProducerId, Producer, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};

use super::context::RequestContext;
use crate::broker::Broker;
use crate::transactions::call_with_fresh_id;

/// The first version that supports `PRODUCER_FENCED`.
const FENCED_VERSION_MIN: i16 = 4;

pub(super) async fn handle(cx: RequestContext, request: InitProducerIdRequest) -> InitProducerIdResponse {
    match init(&cx.broker, &request).await {
        Ok(producer) => InitProducerIdResponse {
            producer_id: producer.id.0,
            producer_epoch: producer.epoch.0,
            ..Default::default()
        },
        Err(error) => InitProducerIdResponse {
            error_code: error.downgrade_producer_fenced(cx.version < FENCED_VERSION_MIN).code(),
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        },
    }
}

async fn init(broker: &Broker, request: &InitProducerIdRequest) -> Result<Producer, ErrorCode> {
    let previous =
        Producer { id: ProducerId(request.producer_id), epoch: ProducerEpoch(request.producer_epoch) };
    let unset = Producer::default();
    if (previous.id == unset.id) != (previous.epoch == unset.epoch) {
        return Err(ErrorCode::InvalidRequest);
    }

    let Some(transactional_id) = &request.transactional_id else {
        // As in Kafka, an idempotent producer's previous ID and epoch are ignored.
        let id = broker.producer_ids.next(&broker.controller).await;
        // This error makes the client retry.
        let id = id.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?;
        return Ok(Producer { id, epoch: ProducerEpoch(0) });
    };
    if transactional_id.is_empty() {
        return Err(ErrorCode::InvalidRequest);
    }

    let command = |new_producer_id| {
        requests::init_producer_id(InitProducerId {
            transactional_id: (**transactional_id).into(),
            timeout_ms: request.transaction_timeout_ms,
            expected: (previous != unset).then_some(previous),
            new_producer_id,
        })
    };
    call_with_fresh_id(broker, transactional_id, command).await
}
