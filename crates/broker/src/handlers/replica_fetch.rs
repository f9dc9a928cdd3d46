//! Updates the leader's view of a follower from the follower's fetch request.
//!
//! The follower's position counts as soon as the request arrives. A position that is not on the leader's log
//! never counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, Offset};
use klamm_replication::leader::ReplicaFetch;

use crate::broker::Broker;
use klamm_host::Host;
use klamm_storage::partition::Partition;
use klamm_storage::read::plan::{self, FetchKey, FetchWanted, check_leader_epoch};

/// The broker epoch of a follower that does not send one.
const NO_EPOCH: BrokerEpoch = BrokerEpoch(-1);

/// Records the fetch offsets of follower `node`. Returns the errors of rejected partitions, keyed by their
/// index in `wanted`.
pub(super) fn note<H: Host>(
    broker: &Arc<Broker<H>>,
    node: NodeId,
    epoch: BrokerEpoch,
    wanted: &[(FetchKey, FetchWanted)],
    uses_topic_ids: bool,
) -> BTreeMap<usize, ErrorCode> {
    // ISR eligibility and the broker epoch must be read from the same image.
    let index = broker.topics.load();
    let image = broker.image.load();
    let may_join = image.may_be_in_sync(node, Some(epoch));
    let is_stale = epoch != NO_EPOCH && image.broker(node).is_some_and(|known| known.epoch > epoch);
    let mut refused = BTreeMap::new();
    for (place, (key, want)) in wanted.iter().enumerate() {
        let Ok(partition) = plan::find(&index, key, uses_topic_ids) else { continue };
        if check_leader_epoch(&partition, want.current_leader_epoch).is_err() || !is_on_log(&partition, want)
        {
            // The read path reports the reason in the response.
            continue;
        }
        if is_stale {
            refused.insert(place, ErrorCode::NotLeaderOrFollower);
            continue;
        }
        let fetch = ReplicaFetch {
            node,
            broker_epoch: epoch,
            offset: Offset(want.fetch_offset),
            log_start: Offset(want.log_start_offset),
            may_join,
        };
        match partition.replica_fetched(broker.host.mono(), fetch) {
            Ok(false) => {}
            Ok(true) => broker.isr_changes.leave(partition),
            Err(error) => {
                refused.insert(place, error);
            }
        }
    }
    refused
}

/// Returns `false` if the log does not contain the fetch offset, or contains it in a different leader epoch.
fn is_on_log(partition: &Partition, want: &FetchWanted) -> bool {
    let limits = partition.view.limits();
    let is_there = (limits.log_start.0..=limits.end.offset.0).contains(&want.fetch_offset);
    if want.last_fetched_epoch < 0 {
        return is_there;
    }
    let known = partition.view.end_offset_for_epoch(LeaderEpoch(want.last_fetched_epoch));
    is_there && known.leader_epoch.0 == want.last_fetched_epoch && known.end_offset.0 >= want.fetch_offset
}
