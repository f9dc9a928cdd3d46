//! DescribeTransactions, version 0 (KIP-664). Describes transactional IDs and their transactions.
//!
//! Unlike in Kafka, an ID that is listed twice is described once. Otherwise a small request could produce a
//! response of unlimited size.
//!
//! | Error | Cause |
//! |---|---|
//! | `INVALID_REQUEST` | The transactional ID is empty. |
//! | `TRANSACTIONAL_ID_NOT_FOUND` | The ID has never been used, or has expired. |
//! | `COORDINATOR_LOAD_IN_PROGRESS`, `NOT_COORDINATOR` | The coordinator is loading or is on another broker. |

use std::collections::BTreeSet;

use klamm_coordinator::transaction::{Transaction, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TopicData, TransactionState,
};
use klamm_protocol::wire::WireStr;

use super::context::RequestContext;
use crate::broker::Broker;

pub(super) async fn handle(
    cx: RequestContext,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut transactional_ids = request.transactional_ids;
    let mut seen = BTreeSet::new();
    transactional_ids.retain(|id| seen.insert(id.clone()));
    drop(seen);
    let mut transaction_states = Vec::with_capacity(transactional_ids.len());
    for transactional_id in transactional_ids {
        let state = match describe(&cx.broker, &transactional_id).await {
            Ok(transaction) => to_response(&transaction),
            Err(error) => TransactionState { error_code: error.code(), ..Default::default() },
        };
        transaction_states.push(TransactionState { transactional_id, ..state });
    }
    DescribeTransactionsResponse { transaction_states, ..Default::default() }
}

async fn describe(broker: &Broker, transactional_id: &str) -> Result<Transaction, ErrorCode> {
    if transactional_id.is_empty() {
        return Err(ErrorCode::InvalidRequest);
    }
    let command = requests::describe(transactional_id.into());
    let transaction = broker.coordinators.transactions.call(transactional_id, command).await?;
    transaction.ok_or(ErrorCode::TransactionalIdNotFound)
}

fn to_response(transaction: &Transaction) -> TransactionState {
    let topics = transaction.partitions.topics().map(|(topic, partitions)| TopicData {
        topic: WireStr::from(topic.to_string()),
        partitions: partitions.iter().map(|partition| partition.0).collect(),
        ..Default::default()
    });
    TransactionState {
        transaction_state: WireStr::from_static(transaction.state.name()),
        transaction_timeout_ms: transaction.timeout_ms,
        transaction_start_time_ms: transaction.start_ms,
        producer_id: transaction.producer.id.0,
        producer_epoch: transaction.producer.epoch.0,
        topics: topics.collect(),
        ..Default::default()
    }
}
