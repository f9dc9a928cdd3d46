//! The interface between the transaction coordinator and the rest of the broker.
//!
//! The functions here send requests to the coordinator. [`effects`] carries out the work that the
//! coordinator's state machines request, which is to write the markers of ended transactions. This module
//! keeps no state and makes no decisions; `klamm_coordinator::transaction` does both.

pub(crate) mod admission;
pub(crate) mod chunks;
pub(crate) mod cut;
pub(crate) mod effects;
pub(crate) mod markers;
mod remote;

use std::sync::Arc;

use klamm_coordinator::contract::CoordinatorRequest;
use klamm_coordinator::transaction::requests::{self, NextProducer};
use klamm_coordinator::transaction::{
    AddPartitions, EPOCH_BUMP_LEVEL, Partitions, Producer, TransactionCoordinator,
};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::ProducerId;

use crate::broker::Broker;
use crate::coordinator::CoordinatorUnavailable;

/// Returns the coordinator's response to a producer's request, or `NOT_COORDINATOR` if another broker may
/// have taken over.
///
/// Many responses need no write, for example when a partition is already in the transaction. A deposed
/// coordinator would base them on an earlier transaction, and the producer's next records would end up in
/// that transaction.
async fn call_as_leader<A>(
    broker: &Broker,
    transactional_id: &str,
    request: CoordinatorRequest<TransactionCoordinator, A>,
) -> Result<A, ErrorCode> {
    let since = broker.host.mono();
    let shard =
        broker.coordinators.transactions.shard_for_key(transactional_id).ok_or(ErrorCode::NotCoordinator)?;
    let response = shard.call(request).await.map_err(CoordinatorUnavailable::error_code)?;
    if !broker.confirm_leadership(shard.partition(), since).await {
        return Err(ErrorCode::NotCoordinator);
    }
    Ok(response)
}

/// Sends a request that returns the producer's ID and epoch. If the coordinator needs a new producer ID, this
/// allocates one and sends the request again.
pub(crate) async fn call_with_fresh_id(
    broker: &Broker,
    transactional_id: &str,
    build_request: impl Fn(Option<ProducerId>) -> CoordinatorRequest<TransactionCoordinator, NextProducer>,
) -> Result<Producer, ErrorCode> {
    if let Some(result) = call_as_leader(broker, transactional_id, build_request(None)).await? {
        return result;
    }
    // If no ID can be allocated, return an error that the client retries.
    let fresh = broker.producer_ids.next(&broker.controller).await;
    let fresh = fresh.map_err(|_| ErrorCode::CoordinatorNotAvailable)?;
    let response = call_as_leader(broker, transactional_id, build_request(Some(fresh))).await?;
    response.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
}

/// Returns those of `partitions` that are not in the transaction of `producer`. The producer may not write to
/// them.
///
/// # Errors
/// Returns the coordinator's error, which applies to all partitions.
pub(crate) async fn verify(
    broker: &Broker,
    transactional_id: &str,
    producer: Producer,
    partitions: Partitions,
) -> Result<Partitions, ErrorCode> {
    let id = require_non_empty(transactional_id)?;
    let request = requests::verify_partitions(id, producer, partitions);
    call_as_leader(broker, transactional_id, request).await?
}

/// Adds `partitions` to the transaction of `producer`. `client_version` is the transaction version that the
/// client uses.
///
/// # Errors
/// Returns the coordinator's error, which applies to all partitions.
pub(crate) async fn add(
    broker: &Broker,
    transactional_id: &str,
    producer: Producer,
    partitions: Partitions,
    client_version: i16,
) -> Result<(), ErrorCode> {
    let id = require_non_empty(transactional_id)?;
    let request = AddPartitions { transactional_id: id, producer, partitions, client_version };
    call_as_leader(broker, transactional_id, requests::add_partitions(request)).await?
}

/// Like [`add`] or [`verify`], but works whether the coordinator of `transactional_id` is on this broker or
/// on another. With `verify_only`, returns the partitions that are not in the transaction.
async fn add_or_verify(
    broker: &Broker,
    transactional_id: &str,
    producer: Producer,
    partitions: Partitions,
    verify_only: bool,
) -> Result<Partitions, ErrorCode> {
    let own_id = broker.config.node_id;
    let coordinator = broker.coordinators.transactions.leader_for_key(transactional_id);
    match coordinator.filter(|leader| leader.0 >= 0 && *leader != own_id) {
        Some(node) => {
            require_non_empty(transactional_id)?;
            remote::add(broker, node, transactional_id, producer, &partitions, verify_only).await
        }
        None if verify_only => verify(broker, transactional_id, producer, partitions).await,
        None => {
            add(broker, transactional_id, producer, partitions, EPOCH_BUMP_LEVEL).await?;
            Ok(Partitions::default())
        }
    }
}

fn require_non_empty(transactional_id: &str) -> Result<Arc<str>, ErrorCode> {
    if transactional_id.is_empty() { Err(ErrorCode::InvalidRequest) } else { Ok(transactional_id.into()) }
}
