//! ListTransactions, versions 0 to 2 (KIP-664). Lists the transactional IDs that this broker coordinates.
//!
//! - Version 1: filtering by a transaction's duration (KIP-994).
//! - Version 2: filtering by a regular expression for the ID (KIP-1152).
//!
//! Fails with `COORDINATOR_LOAD_IN_PROGRESS` while any of this broker's coordinator partitions is loading,
//! and with `INVALID_REGULAR_EXPRESSION` for an invalid pattern.
//!
//! With Klamm's tagged field `CommitHoldStep`, the request lists nothing, and [holds the commits](klamm_protocol::commit_hold).
//! With `LostTopics`, it [aborts the transactions that a loss has cut](cut).

use std::collections::BTreeSet;

use klamm_coordinator::transaction::{
    ListedTransaction, Partitions, TransactionFilter, TransactionState, requests,
};
use klamm_protocol::commit_hold::{HoldState, HoldStep};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, ProducerId};
use klamm_protocol::messages::list_transactions::{
    ListTransactionsRequest, ListTransactionsResponse, TransactionState as ListedState,
};
use klamm_protocol::topics::TRANSACTION_TOPIC;
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::context::RequestContext;
use super::long_ids::LongIdBudget;
use crate::broker::Broker;
use crate::coordinator::CoordinatorUnavailable;
use crate::transactions::cut::{self, Loss};
use klamm_host::Pool;

pub(super) async fn handle(cx: RequestContext, request: ListTransactionsRequest) -> ListTransactionsResponse {
    if let Some(step) = HoldStep::from_code(request.commit_hold_step) {
        return hold_commits(&cx.broker, request.commit_hold_id, step).await;
    }
    if !request.lost_topics.is_empty() {
        return Box::pin(abort_cut(&cx.broker, &request)).await;
    }

    let parse_state =
        |name: &WireStr| TransactionState::ALL.into_iter().find(|state| state.name() == &**name);
    let (known, unknown): (Vec<_>, Vec<_>) =
        request.state_filters.iter().cloned().partition(|name| is_kafka_state(name));
    let mut response = ListTransactionsResponse { unknown_state_filters: unknown, ..Default::default() };
    let states = known.iter().filter_map(parse_state).collect_ordered();
    // Compiling a regular expression can take milliseconds and requires no permission, so it is offloaded and
    // charged to the client.
    let filter = if request.transactional_id_pattern.is_some() {
        cx.account.offload(&cx.broker.host, Pool::Cpu, move || build_filter(&request, states)).await
    } else {
        build_filter(&request, states)
    };
    match filter {
        Ok(filter) => match list(&cx.broker, &filter).await {
            Ok(listed) => response.transaction_states = listed.into_iter().map(to_response).collect(),
            Err(error) => response.error_code = error.code(),
        },
        Err(error) => response.error_code = error.code(),
    }
    response
}

/// The response names the partitions that it speaks for, because one without a leader can have a commit that is half written.
async fn hold_commits(broker: &Broker, id: i64, step: HoldStep) -> ListTransactionsResponse {
    let mut state = broker.commit_gate.step(id, step, broker.host.mono());
    let committing = TransactionFilter {
        producer_ids: BTreeSet::new(),
        states: Some([TransactionState::PrepareCommit].into()),
        longer_than_ms: None,
        pattern: None,
    };

    let mut coordinated_partitions = Vec::new();
    for shard in broker.coordinators.transactions.all() {
        coordinated_partitions.push(shard.partition().index.0);
        if step == HoldStep::Check
            && state == HoldState::Quiet
            && !shard.call(requests::list(committing.clone())).await.is_ok_and(|listed| listed.is_empty())
        {
            state = HoldState::Draining;
        }
    }

    let partition_count =
        broker.image.load().topic_by_name(TRANSACTION_TOPIC).map_or(0, |topic| topic.partitions.len());
    ListTransactionsResponse {
        commit_hold_state: state as i8,
        coordinated_partitions,
        transaction_partition_count: partition_count as i32,
        ..Default::default()
    }
}

async fn abort_cut(broker: &Broker, request: &ListTransactionsRequest) -> ListTransactionsResponse {
    let mut loss = Loss { partitions: Partitions::default(), age_ms: request.lost_age_ms };
    for topic in &request.lost_topics {
        topic.partitions.iter().for_each(|index| loss.partitions.insert(&topic.name, PartitionIndex(*index)));
    }
    ListTransactionsResponse {
        aborted_partitions: cut::abort_here(broker, &loss).await,
        ..Default::default()
    }
}

/// Returns true if Kafka has a state with this name. Two of Kafka's states never occur in Klamm, but
/// filtering by them is not an error.
fn is_kafka_state(name: &str) -> bool {
    matches!(name, "Dead" | "PrepareEpochFence")
        || TransactionState::ALL.into_iter().any(|state| state.name() == name)
}

fn build_filter(
    request: &ListTransactionsRequest,
    states: BTreeSet<TransactionState>,
) -> Result<TransactionFilter, ErrorCode> {
    let pattern = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty());
    let pattern = pattern.map(TransactionFilter::compile_pattern).transpose();
    Ok(TransactionFilter {
        producer_ids: request.producer_id_filters.iter().copied().map(ProducerId).collect_ordered(),
        states: (!request.state_filters.is_empty()).then_some(states),
        longer_than_ms: (request.duration_filter >= 0).then_some(request.duration_filter),
        pattern: pattern.map_err(|_| ErrorCode::InvalidRegularExpression)?,
    })
}

async fn list(broker: &Broker, filter: &TransactionFilter) -> Result<Vec<ListedTransaction>, ErrorCode> {
    let mut transactions = Vec::new();
    let mut long_ids = LongIdBudget::new(broker.config.response_bytes_max);
    for shard in broker.coordinators.transactions.all() {
        match shard.call(requests::list(filter.clone())).await {
            Ok(listed) => transactions.extend(
                listed.into_iter().filter(|transaction| long_ids.admit(&transaction.transactional_id)),
            ),
            Err(CoordinatorUnavailable::NotCoordinator | CoordinatorUnavailable::TooLarge) => {}
            Err(error) => return Err(error.error_code()),
        }
    }
    long_ids.finish(broker);
    Ok(transactions)
}

fn to_response(listed: ListedTransaction) -> ListedState {
    ListedState {
        transactional_id: WireStr::from(listed.transactional_id.to_string()),
        producer_id: listed.producer_id.0,
        transaction_state: WireStr::from_static(listed.state.name()),
        ..Default::default()
    }
}
