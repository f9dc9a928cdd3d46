//! Sends consumers to a follower in their own rack (KIP-392), as Kafka's `RackAwareReplicaSelector` does.

use std::collections::BTreeMap;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, Offset};
use klamm_storage::read::plan::{self, FetchKey, FetchParams, ReadLimits, ReadResult, check_leader_epoch};

use super::context::RequestContext;
use crate::broker::Broker;

/// Chooses a follower in `rack` for each partition that this broker leads, and omits the records of the partitions that
/// have one. Returns the followers, keyed by the index in `requested`.
pub(super) fn redirect(
    cx: &RequestContext,
    rack: &str,
    requested: &mut [(FetchKey, FetchParams)],
    limits: ReadLimits,
) -> BTreeMap<usize, NodeId> {
    let broker = &cx.broker;
    let mut followers = BTreeMap::new();
    if !broker.config.has_rack_aware_reads || broker.config.broker_rack.as_deref() == Some(rack) {
        return followers;
    }

    let image = broker.image.load();
    let is_near = |node: NodeId| {
        image.is_active(node)
            && image.broker(node).is_some_and(|registration| {
                registration.rack.as_deref() == Some(rack)
                    && registration.endpoint(&cx.listener_name).is_some()
            })
    };

    let index = broker.topics.load();
    for (position, (key, params)) in requested.iter_mut().enumerate() {
        let Ok(partition) = plan::find(&index, key, limits) else { continue };
        // A follower may still have records that the leader has deleted. Only the leader's error resets the consumer.
        let offset = Offset(params.fetch_offset);
        if check_leader_epoch(&partition, params.current_leader_epoch).is_err()
            || offset < partition.view.limits().log_start
        {
            continue;
        }

        if let Some(follower) = partition.read_replica(offset, &is_near) {
            params.omits_records = true;
            followers.insert(position, follower);
        }
    }
    followers
}

/// Sends a consumer to the leader where a follower's response would reset its position. A consumer without a rack may take
/// this broker for the leader, and trust a log that is merely behind.
pub(super) fn leave_resets_to_leaders(
    broker: &Broker,
    requested: &[(FetchKey, FetchParams)],
    limits: ReadLimits,
    result: &mut ReadResult,
) {
    for (position, (key, _)) in requested.iter().enumerate() {
        let read = &result.partitions[position];
        if (read.error == ErrorCode::OffsetOutOfRange || read.diverging.is_some())
            && !plan::find(&broker.topics.load(), key, limits).is_ok_and(|partition| partition.is_leader())
        {
            result.reject(position, ErrorCode::NotLeaderOrFollower);
        }
    }
}
