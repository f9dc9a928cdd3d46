//! EndTxn, versions 0 to 5. Commits or aborts a transaction.
//!
//! The response is sent once the decision is committed to the transaction log. The markers are written
//! afterwards. A commit first waits while a backup or a mirror holds the commits.
//!
//! - Version 2: `PRODUCER_FENCED` replaces `INVALID_PRODUCER_EPOCH` (KIP-588).
//! - Version 5: the epoch is bumped for each transaction (KIP-890), and the response has the producer ID and
//!   epoch that the client uses next.
//!
//! | Error | Cause |
//! |---|---|
//! | `INVALID_REQUEST` | The transactional ID is empty. |
//! | `INVALID_PRODUCER_ID_MAPPING` | The transactional ID is unknown or belongs to another producer. |
//! | `PRODUCER_FENCED` | The producer epoch does not match, or the coordinator has aborted the transaction that the request commits. |
//! | `INVALID_TXN_STATE` | The transaction already ended with the opposite result, or none is open before version 5. |
//! | `CONCURRENT_TRANSACTIONS` | The request is a retry, and the markers are still being written. |
//! | `COORDINATOR_LOAD_IN_PROGRESS`, `COORDINATOR_NOT_AVAILABLE`, `NOT_COORDINATOR` | The coordinator is loading, unavailable or on another broker. |

use klamm_coordinator::transaction::{EPOCH_BUMP_LEVEL, EndTxn, Producer, TransactionResult, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};

use super::context::RequestContext;
use crate::broker::Broker;
use crate::transactions::{call_with_fresh_id, cut};

/// The first version that supports `PRODUCER_FENCED`.
const FENCED_VERSION_MIN: i16 = 2;
/// The first version that bumps the producer epoch.
const BUMP_VERSION_MIN: i16 = 5;

pub(super) async fn handle(cx: RequestContext, request: EndTxnRequest) -> EndTxnResponse {
    match end_transaction(&cx.broker, &request, cx.version).await {
        Ok(producer) => EndTxnResponse {
            producer_id: producer.id.0,
            producer_epoch: producer.epoch.0,
            ..Default::default()
        },
        Err(error) => EndTxnResponse {
            error_code: error.downgrade_producer_fenced(cx.version < FENCED_VERSION_MIN).code(),
            ..Default::default()
        },
    }
}

async fn end_transaction(
    broker: &Broker,
    request: &EndTxnRequest,
    version: i16,
) -> Result<Producer, ErrorCode> {
    if request.transactional_id.is_empty() {
        return Err(ErrorCode::InvalidRequest);
    }
    let command = |new_producer_id| {
        requests::end_txn(EndTxn {
            transactional_id: (*request.transactional_id).into(),
            producer: Producer {
                id: ProducerId(request.producer_id),
                epoch: ProducerEpoch(request.producer_epoch),
            },
            ending: if request.committed { TransactionResult::Commit } else { TransactionResult::Abort },
            client_version: if version >= BUMP_VERSION_MIN { EPOCH_BUMP_LEVEL } else { 0 },
            new_producer_id,
        })
    };

    if request.committed {
        cut::abort_before_commit(broker, &request.transactional_id).await?;
    }
    let _admitted = if request.committed { Some(broker.commit_gate.admit(&broker.host).await) } else { None };
    call_with_fresh_id(broker, &request.transactional_id, command).await
}
