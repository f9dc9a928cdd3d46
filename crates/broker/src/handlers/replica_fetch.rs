//! The parts of Fetch that apply only to followers: tracking their progress, and throttling them.
//!
//! The follower's fetch offset is recorded as soon as the request arrives. An offset that is outside the
//! leader's log, or on a diverged part of the follower's, is never recorded.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_replication::leader::ReplicaFetch;

use crate::broker::Broker;
use crate::broker::fetch_sessions::FollowerId;
use crate::broker::throttles::{Limit, Side, Throttles};
use klamm_storage::partition::Partition;
use klamm_storage::read::plan::{self, FetchKey, FetchParams, ReadLimits, ReadResult, check_leader_epoch};

/// The broker epoch of a follower that does not send one.
const NO_EPOCH: BrokerEpoch = BrokerEpoch(-1);

/// Returns whether a later process of the follower has registered.
pub(super) fn is_stale(image: &MetadataImage, (node, epoch): FollowerId) -> bool {
    epoch != NO_EPOCH && image.broker(node).is_some_and(|registration| registration.epoch > epoch)
}

/// Records the fetch offsets of a follower. Returns the errors of rejected partitions, keyed by their
/// index in `partitions`.
pub(super) fn record_positions(
    broker: &Arc<Broker>,
    (node, epoch): FollowerId,
    partitions: &[(FetchKey, FetchParams)],
    limits: ReadLimits,
) -> BTreeMap<usize, ErrorCode> {
    // ISR eligibility and the broker epoch must be read from the same image.
    let index = broker.topics.load();
    let image = broker.image.load();
    let is_isr_eligible = image.is_isr_eligible(node, Some(epoch));
    let is_stale = is_stale(&image, (node, epoch));

    let mut errors = BTreeMap::new();
    for (position, (key, params)) in partitions.iter().enumerate() {
        let Ok(partition) = plan::find(&index, key, limits) else { continue };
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

/// The leader's throttles for one fetch request.
///
/// A partition whose follower is catching up returns no records until its budget allows it. That time is fixed when the
/// request arrives, so all followers that wait for a budget get a turn.
pub(super) struct FetchThrottle {
    throttles: Throttles,
    partitions: Vec<ThrottledPartition>,
}

struct ThrottledPartition {
    /// The partition's position in the request.
    position: usize,
    limit: Limit,
    is_catching_up: bool,
    /// Set while the partition's records are held back.
    held_until: Option<MonoMs>,
}

impl FetchThrottle {
    /// Holds back the throttled partitions of a request from `follower`. Returns `None` if no rate is set.
    pub(super) fn hold(
        broker: &Broker,
        follower: NodeId,
        requested: &mut [(FetchKey, FetchParams)],
        limits: ReadLimits,
    ) -> Option<Self> {
        let throttles = broker.throttles(Side::Leader(follower))?;
        let index = broker.topics.load();
        let now = broker.host.mono();
        let mut partitions = Vec::new();
        for (position, (key, params)) in requested.iter_mut().enumerate() {
            let Ok(partition) = plan::find(&index, key, limits) else { continue };
            let Some(limit) = throttles.limit(&partition) else { continue };
            // A follower that has to truncate its log must learn that without delay.
            let is_catching_up =
                partition.is_follower_catching_up(follower, now) && is_on_log(&partition, params);
            let held_until = is_catching_up.then(|| throttles.ready_at(limit, now));
            params.omits_records = is_catching_up;
            partitions.push(ThrottledPartition { position, limit, is_catching_up, held_until });
        }
        Some(Self { throttles, partitions })
    }

    /// Adds a partition that is never held back, but whose records count against its budget.
    pub(super) fn add_in_sync(&mut self, position: usize, partition: &Partition) {
        if let Some(limit) = self.throttles.limit(partition) {
            self.partitions.push(ThrottledPartition {
                position,
                limit,
                is_catching_up: false,
                held_until: None,
            });
        }
    }

    /// Returns when the next partition that is held back may be read.
    pub(super) fn next_release(&self) -> Option<MonoMs> {
        self.partitions.iter().filter_map(|partition| partition.held_until).min()
    }

    /// Lets the partitions whose time has come be read, and reduces the response to the size that their rate allows.
    pub(super) fn release(
        &mut self,
        now: MonoMs,
        requested: &mut [(FetchKey, FetchParams)],
        limits: &mut ReadLimits,
    ) {
        for partition in &mut self.partitions {
            if partition.held_until.take_if(|until| *until <= now).is_some() {
                requested[partition.position].1.omits_records = false;
                limits.bytes_max = limits.bytes_max.min(partition.limit.rate.response_bytes_max());
            }
        }
    }

    /// Counts the records of the response against the budgets.
    pub(super) fn record(&self, result: &ReadResult, now: MonoMs) {
        for partition in &self.partitions {
            if let Some(region) = &result.partitions[partition.position].region {
                self.throttles.record(
                    partition.limit,
                    region.len_bytes.into(),
                    partition.is_catching_up,
                    now,
                );
            }
        }
    }
}

/// Removes incomplete batches from the partitions in which the follower is behind. In the small responses of a throttled
/// follower, they would waste up to half of the budget.
pub(super) fn drop_partial_batches(requested: &[(FetchKey, FetchParams)], result: &mut ReadResult) {
    for (position, (_, params)) in requested.iter().enumerate() {
        let limits = result.partitions[position].limits;
        if limits.is_some_and(|limits| params.fetch_offset < limits.high_watermark.offset.0) {
            result.drop_partial_batch(position);
        }
    }
}
