//! Updates the leader's view of a follower from the follower's fetch request.
//!
//! The follower's fetch offset is recorded as soon as the request arrives. An offset that is outside the
//! leader's log, or on a diverged part of the follower's, is never recorded.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, Offset};
use klamm_replication::leader::ReplicaFetch;

use crate::broker::Broker;
use klamm_host::Host;
use klamm_storage::partition::Partition;
use klamm_storage::read::plan::{self, FetchKey, FetchParams, check_leader_epoch};

/// The broker epoch of a follower that does not send one.
const NO_EPOCH: BrokerEpoch = BrokerEpoch(-1);

/// Records the fetch offsets of follower `node`. Returns the errors of rejected partitions, keyed by their
/// index in `partitions`.
pub(super) fn record_positions<H: Host>(
    broker: &Arc<Broker<H>>,
    node: NodeId,
    epoch: BrokerEpoch,
    partitions: &[(FetchKey, FetchParams)],
    uses_topic_ids: bool,
) -> BTreeMap<usize, ErrorCode> {
    // ISR eligibility and the broker epoch must be read from the same image.
    let index = broker.topics.load();
    let image = broker.image.load();
    let is_isr_eligible = image.is_isr_eligible(node, Some(epoch));
    let is_stale =
        epoch != NO_EPOCH && image.broker(node).is_some_and(|registration| registration.epoch > epoch);
    let mut errors = BTreeMap::new();
    for (position, (key, params)) in partitions.iter().enumerate() {
        let Ok(partition) = plan::find(&index, key, uses_topic_ids) else { continue };
        if check_leader_epoch(&partition, params.current_leader_epoch).is_err()
            || !is_on_log(&partition, params)
        {
            // The read path reports the reason in the response.
            continue;
        }
        if is_stale {
            errors.insert(position, ErrorCode::NotLeaderOrFollower);
            continue;
        }
        let fetch = ReplicaFetch {
            node,
            broker_epoch: epoch,
            offset: Offset(params.fetch_offset),
            log_start: Offset(params.log_start_offset),
            is_isr_eligible,
        };
        match partition.on_follower_fetch(broker.host.mono(), fetch) {
            Ok(false) => {}
            Ok(true) => broker.isr_changes.push(partition),
            Err(error) => {
                errors.insert(position, error);
            }
        }
    }
    errors
}

/// Returns `false` if the log does not contain the fetch offset, or contains it in a different leader epoch.
fn is_on_log(partition: &Partition, params: &FetchParams) -> bool {
    let limits = partition.view.limits();
    let is_in_range = (limits.log_start.0..=limits.end.offset.0).contains(&params.fetch_offset);
    if params.last_fetched_epoch < 0 {
        return is_in_range;
    }
    let epoch_end = partition.view.end_offset_for_epoch(LeaderEpoch(params.last_fetched_epoch));
    is_in_range
        && epoch_end.leader_epoch.0 == params.last_fetched_epoch
        && epoch_end.end_offset.0 >= params.fetch_offset
}
