//! Plans the partition reassignments that repair and balance a cluster, for the command line and the
//! controller. The crate does no I/O and keeps no state between plans.
//!
//! [`plan`] pursues these goals in order, and no step worsens an earlier goal:
//!
//! 1. Empty the brokers that are cordoned or lost.
//! 2. Reach each partition's replication factor.
//! 3. Spread each partition's replicas over the racks.
//! 4. Even out the replica counts, first within each topic and then overall.
//! 5. Even out the bytes.
//! 6. Even out the preferred leaders, only by reordering replicas.
//!
//! **Invariants:** The plan does not depend on the order of the input. It has at most one move per partition,
//! so no replica is copied twice. Unless a disk limit held it back, planning again after it has run gives no
//! moves.

mod bytes;
mod candidates;
mod counts;
mod leaders;
mod model;
mod placement;
mod repair;
mod schedule;

pub use crate::model::{
    Broker, BrokerState, ByteBalance, Cause, Disk, Move, Obstacle, Options, Partition, Plan,
};
use crate::placement::Placement;
pub use crate::schedule::{MOVES_PER_BROKER_MAX, startable};

/// Plans the moves for a cluster. A broker that hosts a replica but is missing from `brokers` counts as
/// [`BrokerState::Cordoned`], because a reassignment cannot name an unregistered broker.
#[must_use]
pub fn plan(brokers: &[Broker], partitions: &[Partition], options: &Options) -> Plan {
    let mut placement = Placement::new(brokers, partitions, options.disk_percent_max);
    let mut obstacles = repair::repair(&mut placement);
    let mut is_balancing_bytes = false;
    if !options.repair_only {
        // A step can unblock an earlier goal. The loop ends because every step improves one goal without
        // worsening those before it.
        loop {
            let steps_before = placement.step_count();
            repair::spread_racks(&mut placement);
            counts::even_out(&mut placement);
            if let Some(limits) = &options.bytes {
                is_balancing_bytes |= !bytes::outliers(&placement, limits, limits.trigger_percent).is_empty();
                if is_balancing_bytes {
                    bytes::even_out(&mut placement, limits);
                }
            }
            if placement.step_count() == steps_before {
                break;
            }
        }
        leaders::even_out(&mut placement);
    }
    obstacles.extend(placement.full_brokers().map(|broker| Obstacle::DiskFull { broker }));
    if let Some(limits) = options.bytes.as_ref().filter(|_| is_balancing_bytes) {
        let outliers = bytes::outliers(&placement, limits, limits.settle_percent);
        obstacles.extend(outliers.into_iter().map(|broker| Obstacle::UnevenBytes { broker }));
    }
    Plan { moves: placement.into_moves(), obstacles, is_balancing_bytes }
}
