//! Carries out the transaction coordinator's effects. It writes markers to every partition of an ended
//! transaction, and allocates new IDs for producers that have exhausted their epochs.
//!
//! If a partition is offline or its coordinator is loading, the write is retried until it succeeds. A deleted
//! partition needs no marker. Nothing here is kept across a restart, because a coordinator requests the
//! markers again after it loads.
//!
//! **Invariants:**
//! - The coordinator learns that the markers are written only when all of them are committed.
//! - At most one task writes markers for a transactional ID at a time, and it writes only those that the
//!   coordinator reports when the write begins. A late marker would end the next transaction (see
//!   `coordinator/tests/transaction_simulation.rs`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use klamm_coordinator::transaction::{Markers, Producer, TransactionEffect, TransactionResult, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_util::backoff::Backoff;
use klamm_util::sync::Poison;
use tokio::sync::watch;

use super::chunks::in_chunks;
use super::markers::{Marker, MarkerError, write_marker};
use super::remote;
use crate::broker::Broker;
use crate::coordinator::CoordinatorUnavailable;

/// The delay between two attempts, and the initial backoff after a storage error.
const RETRY_MS: u64 = 100;
/// Each attempt that fails only with storage errors doubles the delay, because a full disk usually stays full
/// for a while.
const STORAGE_BACKOFF: Backoff = Backoff::from_ms(RETRY_MS, 3_200);
/// The minimum interval between warnings about failing attempts.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// The transactional IDs whose markers are being written. The flag is set if the coordinator has requested
/// markers for that ID again since the write began.
type ActiveWriters = Arc<Mutex<BTreeMap<Arc<str>, bool>>>;

/// Handles the coordinator's effects until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    let active_writers = ActiveWriters::default();
    loop {
        let effect = tokio::select! { biased;
            _ = stop.changed() => return,
            effect = broker.coordinators.transactions.effects().take() => effect,
        };

        let task_broker = broker.clone();
        let stopped = stop.clone();
        match effect {
            TransactionEffect::WriteMarkers(id) => {
                if try_register_writer(&active_writers, &id) {
                    let active_writers = active_writers.clone();
                    broker.host.spawn("markers", async move {
                        end_transactions(&task_broker, &id, &active_writers, stopped).await;
                    });
                }
            }
            TransactionEffect::FetchProducerId { transactional_id, producer } => {
                broker.host.spawn("markers", async move {
                    fetch_producer_id(&task_broker, transactional_id, producer).await;
                });
            }
        }
    }
}

/// Registers a writer for `id` and returns `true` if there was none. Otherwise flags the existing writer to
/// run once more and returns `false`.
fn try_register_writer(active_writers: &ActiveWriters, id: &Arc<str>) -> bool {
    let mut active_writers = active_writers.lock().unpoisoned();
    let is_first = !active_writers.contains_key(id);
    active_writers.insert(id.clone(), !is_first);
    is_first
}

async fn fetch_producer_id(broker: &Broker, transactional_id: Arc<str>, producer: Producer) {
    // If anything here fails, the coordinator repeats the effect at its next timeout check.
    if let Ok(fresh) = broker.producer_ids.next(&broker.controller).await {
        let request = requests::abort_timed_out(transactional_id.clone(), producer, fresh);
        let _ = broker.coordinators.transactions.call(&transactional_id, request).await;
    }
}

/// Unregisters a writer task if it panics, so that another task can start for the same ID.
struct WriterGuard<'a> {
    active_writers: &'a ActiveWriters,
    id: &'a Arc<str>,
}

impl Drop for WriterGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.active_writers.lock().unpoisoned().remove(self.id);
        }
    }
}

/// Ends the prepared transaction of `id`. Also ends the next one, if the coordinator requests its markers
/// before this task finishes.
async fn end_transactions(
    broker: &Broker,
    id: &Arc<str>,
    active_writers: &ActiveWriters,
    stop: watch::Receiver<bool>,
) {
    let _guard = WriterGuard { active_writers, id };
    loop {
        // If there are no markers, either the transaction is complete, or its coordinator is unloaded and
        // will request them again after it loads.
        let mut next = current_markers(broker, id, &stop).await;
        while let Some(markers) = next.take() {
            match write_markers(broker, &markers, &stop).await {
                MarkersOutcome::Written => report_written(broker, &markers, &stop).await,
                // The newer coordinator's marker may never be committed. If this node is the coordinator in
                // an even newer epoch, it writes its own markers.
                MarkersOutcome::Fenced => match current_markers(broker, id, &stop).await {
                    Some(later) if later.coordinator_epoch > markers.coordinator_epoch => next = Some(later),
                    Some(_) => report_written(broker, &markers, &stop).await,
                    None => {}
                },
                MarkersOutcome::Stopped => {}
            }
        }

        let mut active_writers = active_writers.lock().unpoisoned();
        match active_writers.get_mut(id) {
            Some(is_requested_again) if *is_requested_again => *is_requested_again = false,
            _ => {
                active_writers.remove(id);
                return;
            }
        }
    }
}

/// Returns the markers to write for `id`, or `None` if none are pending or the coordinator is not on this
/// node.
async fn current_markers(broker: &Broker, id: &Arc<str>, stop: &watch::Receiver<bool>) -> Option<Markers> {
    loop {
        match broker.coordinators.transactions.shard_for_key(id)?.call(requests::markers(id.clone())).await {
            // The coordinator stays loaded, so it will not request the markers again. Retry here instead.
            Err(CoordinatorUnavailable::NotReplicated) if wait(broker, stop, RETRY_MS).await => {}
            response => return response.ok().flatten(),
        }
    }
}

/// The result of writing a transaction's markers.
enum MarkersOutcome {
    Written,
    /// At least one partition has a marker from a newer coordinator instead.
    Fenced,
    /// The broker is stopping.
    Stopped,
}

/// Writes `markers`, retrying until every partition has accepted or permanently rejected its marker, or the
/// broker stops.
async fn write_markers(broker: &Broker, markers: &Markers, stop: &watch::Receiver<bool>) -> MarkersOutcome {
    let Markers { transactional_id, producer, partitions, .. } = markers;
    let marker = &Marker {
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        coordinator_epoch: markers.coordinator_epoch,
        is_commit: markers.ending == TransactionResult::Commit,
        transaction_version: markers.transaction_version,
    };

    let mut remaining: Vec<(Arc<str>, PartitionIndex)> =
        partitions.iter().map(|(topic, partition)| (topic.clone(), partition)).collect();
    let mut next_warning_at = broker.host.mono();
    let mut failure_count = 0;
    let mut outcome = MarkersOutcome::Written;

    while !remaining.is_empty() {
        let (local, on_other_brokers) = split_by_leader(broker, std::mem::take(&mut remaining));
        // All appends of a chunk start before the first wait, so that one flush covers them.
        let writes = local
            .iter()
            .cloned()
            .map(|(topic, partition)| async move { write_marker(broker, &topic, partition, marker).await });
        let (mut results, remote_results) = tokio::join!(
            in_chunks(writes),
            remote::write_markers(broker, marker, &on_other_brokers, failure_count > 0)
        );
        results.extend(remote_results);
        let on_other_brokers = on_other_brokers.into_iter().map(|(_, topic, partition)| (topic, partition));
        let attempted = local.into_iter().chain(on_other_brokers);

        let should_warn = broker.host.mono() >= next_warning_at;
        if should_warn {
            next_warning_at = broker.host.mono().plus_ms(WARNING_INTERVAL_MS);
        }

        let mut is_storage_only = true;
        for (result, (topic, partition)) in results.into_iter().zip(attempted) {
            match result {
                Ok(()) | Err(MarkerError::UnknownPartition) => {}
                Err(MarkerError::Refused(error)) => {
                    // A partition rejects a marker only if it has seen a newer producer or coordinator epoch.
                    tracing::warn!(%transactional_id, %topic, %partition, %error, "a partition rejected a transaction marker");
                    if error == ErrorCode::TransactionCoordinatorFenced {
                        outcome = MarkersOutcome::Fenced;
                    }
                }
                Err(MarkerError::Unavailable(error)) => {
                    if should_warn {
                        let advice = match error {
                            ErrorCode::KafkaStorageError => "free disk space, or check the disk",
                            _ => "if this lasts, run `klamm cluster health`",
                        };
                        tracing::warn!(
                            %transactional_id, %topic, %partition, %error,
                            "cannot write a transaction marker to this partition, so the transaction \
                             cannot end; retrying; {advice}"
                        );
                    }
                    is_storage_only &= error == ErrorCode::KafkaStorageError;
                    remaining.push((topic, partition));
                }
            }
        }

        if !remaining.is_empty() {
            failure_count = next_failure_count(failure_count, is_storage_only);
            if !wait(broker, stop, STORAGE_BACKOFF.delay_ms(failure_count)).await {
                return MarkersOutcome::Stopped;
            }
        }
    }
    outcome
}

type LocalPartition = (Arc<str>, PartitionIndex);
type RemotePartition = (NodeId, Arc<str>, PartitionIndex);

/// Splits `partitions` into those that this node writes itself and those that other brokers lead.
fn split_by_leader(
    broker: &Broker,
    partitions: Vec<LocalPartition>,
) -> (Vec<LocalPartition>, Vec<RemotePartition>) {
    let image = broker.image.load();
    let local_node = broker.config.node_id;
    let mut local = Vec::new();
    let mut on_other_brokers = Vec::new();
    for (topic, partition) in partitions {
        let metadata = image.topic_by_name(&topic).and_then(|metadata| metadata.partitions.get(&partition));
        match metadata.map(|metadata| metadata.leader).filter(|leader| leader.0 >= 0 && *leader != local_node)
        {
            Some(leader) => on_other_brokers.push((leader, topic, partition)),
            None => local.push((topic, partition)),
        }
    }
    (local, on_other_brokers)
}

/// Reports to the coordinator that the markers are written. Retries until the report succeeds, the
/// coordinator leaves this node, or the broker stops.
async fn report_written(broker: &Broker, markers: &Markers, stop: &watch::Receiver<bool>) {
    let Markers { transactional_id, prepared_at, .. } = markers;
    loop {
        let Some(shard) = broker.coordinators.transactions.shard_for_key(transactional_id) else { return };
        match shard.call(requests::markers_written(transactional_id.clone(), *prepared_at)).await {
            Ok(()) => return,
            // The coordinator is loading or is about to. It may have processed the report although its
            // response was lost. Repeating the report is safe, because `prepared_at` identifies this
            // transaction.
            Err(_) => {
                if !wait(broker, stop, RETRY_MS).await {
                    return;
                }
            }
        }
    }
}

/// Counts a failed attempt. An error other than a storage error restarts the backoff, because it may clear at
/// any moment.
fn next_failure_count(failure_count: u32, is_storage_only: bool) -> u32 {
    if is_storage_only { failure_count.saturating_add(1) } else { 1 }
}

/// Sleeps for `ms`. Returns `false` if the broker stops first.
async fn wait(broker: &Broker, stop: &watch::Receiver<bool>, ms: u64) -> bool {
    let mut stop = stop.clone();
    if *stop.borrow() {
        return false;
    }
    tokio::select! { biased;
        _ = stop.changed() => false,
        () = broker.host.sleep_until(broker.host.mono().plus_ms(ms)) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_storage_errors_increase_the_retry_delay() {
        let mut failure_count = 0;
        let mut pause_ms = |is_storage_only: bool| {
            failure_count = next_failure_count(failure_count, is_storage_only);
            STORAGE_BACKOFF.delay_ms(failure_count)
        };

        assert_eq!([true; 8].map(&mut pause_ms), [100, 200, 400, 800, 1_600, 3_200, 3_200, 3_200]);
        assert_eq!([false, false, true].map(pause_ms), [100, 100, 200]);
    }
}
