//! Watches the log directories, reports their state to the controller, and takes failed ones out of service.
//!
//! A directory fails through [`DirState::fail`](klamm_storage::log_dir::DirState::fail). From that call on,
//! its partitions return `KAFKA_STORAGE_ERROR`. This task then closes their logs so that nothing more is
//! written, wakes the requests that wait on them, and has the controller move their leadership (KIP-858).
//!
//! **Invariant:** a partition's directory is reported until the controller has confirmed it. Otherwise the
//! partition would keep its leader when that directory fails.

use std::sync::Arc;

use klamm_cluster::controller::requests::TypedRequest;
use klamm_cluster::controller::{ApiError, BrokerIdentity, DirectoryAssignment, requests};
use klamm_protocol::ids::DirectoryId;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::broker::membership::Membership;
use klamm_host::Pool;

/// How often reserve files are refilled and failed work is retried: opening partitions and reporting to the
/// controller.
const RETRY_MS: u64 = 5_000;

/// Runs until the broker stops. If the broker cannot continue, sends the reason to `fatal_error` and returns.
pub(crate) async fn run(
    broker: Arc<Broker>,
    identity: BrokerIdentity,
    mut stop: watch::Receiver<bool>,
    fatal_error: watch::Sender<Option<String>>,
) {
    let mut next_retry = broker.host.mono().plus_ms(RETRY_MS);
    loop {
        let is_retry = tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.dirs.changed() => false,
            () = broker.host.sleep_until(next_retry) => true,
        };

        if is_retry {
            next_retry = broker.host.mono().plus_ms(RETRY_MS);
            if !broker.dirs.are_reserves_filled() {
                let dirs = broker.dirs.clone();
                broker.host.offload(Pool::Flush, move || dirs.fill_reserves()).await;
            }
            if broker.dirs.retry_unopened() {
                broker.follower.reopen().await;
            }
        }

        let failed = broker.dirs.newly_failed();
        if !failed.is_empty() {
            close_offline(&broker).await;
        }
        if let Some(reason) = broker.dirs.fatal_failure() {
            fatal_error.send_replace(Some(reason));
            return;
        }

        let records_directories = broker.image.load().metadata_version().has_directories();
        let mut assignments = if records_directories { broker.dirs.take_unrecorded() } else { Vec::new() };
        broker.dirs.requeue_unrecorded(
            assignments.extract_if(.., |replica| must_stay_lost(&broker, replica)).collect(),
        );
        if !assignments.is_empty()
            && !report(&broker, requests::assign_replicas(identity, assignments.clone())).await
        {
            broker.dirs.requeue_unrecorded(assignments);
        }
        if !failed.is_empty() {
            report(&broker, requests::offline_directories(identity, failed)).await;
        }

        let cordoned = broker.dirs.cordoned();
        let registered = broker
            .image
            .load()
            .broker(identity.node)
            .map(|registration| registration.cordoned_directories.clone());
        if !is_retry && registered.flatten().unwrap_or_default() != cordoned {
            report(&broker, requests::cordon_directories(identity, cordoned)).await;
        }
    }
}

/// Returns true for a replica that has lost its log, while its partition has no leader. Without a directory, it is the last
/// choice in an unclean election. Another controller could not elect it at all.
fn must_stay_lost(broker: &Broker, replica: &DirectoryAssignment) -> bool {
    let image = broker.image.load();
    broker.membership.as_ref().is_some_and(Membership::controller_handles_faults)
        && image.partition(replica.topic, replica.partition).is_some_and(|state| {
            !state.has_leader()
                && state.replicas.len() > 1
                && state.directory_of(broker.config.node_id) == DirectoryId::LOST
        })
}

async fn close_offline(broker: &Arc<Broker>) {
    let mut logs = Vec::new();
    for topic in broker.topics.load_full().topics() {
        for partition in topic.partitions.load_full().iter().flatten() {
            if partition.is_offline() {
                logs.extend(partition.close(&broker.host).await);
                partition.waiters.changed();
            }
        }
    }
    // Dropping a log can block while another job renames files in its directory, so do it in the background.
    let host = broker.host.clone();
    broker.host.spawn("closing", async move { host.offload(Pool::Flush, move || drop(logs)).await });
}

/// Returns true if the controller has accepted the report.
async fn report(broker: &Arc<Broker>, request: TypedRequest<Result<(), ApiError>>) -> bool {
    let deadline = broker.host.mono().plus_ms(RETRY_MS);
    // If the metadata log has failed, the broker already reports that it is not ready, so there is nothing to
    // log.
    let Ok(result) = broker.controller.call_with_deadline(&broker.host, deadline, request).await else {
        return false;
    };
    if let Err(error) = &result {
        tracing::error!(?error, "the controller rejected a report about the log directories");
    }
    result.is_ok()
}
