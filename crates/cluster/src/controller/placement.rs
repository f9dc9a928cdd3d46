//! Replica placement, which chooses the brokers for a partition's replicas.
//!
//! Leaders are assigned round-robin over the active brokers, from a random start. Each further replica goes
//! to a rack with the fewest replicas of the partition, and to the next broker in that rack. The choice of
//! followers shifts by one in each round, so that a broker's partitions do not all fail over to the same
//! broker.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId};

use super::ApiError;
use crate::image::{MetadataImage, PartitionImage, RecoveryState};

/// Returns the replica lists for `partition_count` partitions.
pub(super) fn place_replicas(
    image: &MetadataImage,
    stalled: &[NodeId],
    partition_count: usize,
    replication_factor: usize,
    start: u64,
) -> Result<Vec<Vec<NodeId>>, ApiError> {
    let reject = |reason: &str| {
        let message = format!("Unable to replicate the partition {replication_factor} time(s): {reason}");
        Err(ApiError::new(ErrorCode::InvalidReplicationFactor, message))
    };

    let usable: Vec<NodeId> =
        image.brokers().keys().copied().filter(|node| !image.is_cordoned(*node)).collect();
    if replication_factor > usable.len() {
        return reject(&format!(
            "The target replication factor of {replication_factor} cannot be reached because only {} broker(s) \
             are registered or some brokers have all their log directories cordoned.",
            usable.len()
        ));
    }
    let active = able_to_serve(image, stalled, &usable);
    if active.is_empty() {
        return reject("All brokers are currently fenced, or have all their log directories cordoned.");
    }

    let inactive: Vec<NodeId> = usable.into_iter().filter(|node| !active.contains(node)).collect();
    let rack = |node: &NodeId| image.broker(*node).and_then(|broker| broker.rack.as_deref());
    let count_in_same_rack =
        |node: &NodeId, among: &[NodeId]| among.iter().filter(|other| rack(other) == rack(node)).count();

    // Order the brokers as the first of each rack, then the second of each rack, and so on, so that
    // neighbours are in different racks.
    let mut ranked: Vec<_> = active
        .iter()
        .enumerate()
        .map(|(index, node)| (count_in_same_rack(node, &active[..index]), rack(node), *node))
        .collect();
    ranked.sort_unstable();

    let start = (start % ranked.len() as u64) as usize;
    let place_partition = |partition: usize| {
        let mut others: Vec<NodeId> = ranked.iter().map(|(.., node)| *node).collect();
        let first = (start + partition) % ranked.len();
        let mut replicas = vec![others.remove(first)];

        // Each round over the brokers shifts the followers, so that a leader does not always get the same ones.
        let shift = (first + partition / ranked.len()) % others.len().max(1);
        others.rotate_left(shift);
        others.extend(&inactive);

        while replicas.len() < replication_factor {
            let best = (0..others.len()).min_by_key(|index| count_in_same_rack(&others[*index], &replicas));
            replicas.push(others.remove(best.expect("there are at least as many brokers as replicas")));
        }
        replicas
    };
    Ok((0..partition_count).map(place_partition).collect())
}

/// Validates a manual replica assignment.
///
/// # Errors
/// Returns INVALID_REPLICA_ASSIGNMENT if the list is empty, contains a duplicate, or names a broker that is
/// not registered or has cordoned all its log directories.
pub fn check_assignment(image: &MetadataImage, replicas: &[NodeId]) -> Result<(), ApiError> {
    check_reassignment(image, replicas, &[])
}

/// Like [`check_assignment`], but the `current` replicas may stay on cordoned brokers.
pub(super) fn check_reassignment(
    image: &MetadataImage,
    replicas: &[NodeId],
    current: &[NodeId],
) -> Result<(), ApiError> {
    let reject = |reason: String| {
        let message = format!("The manual partition assignment includes {reason}");
        Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, message))
    };
    if replicas.is_empty() {
        return reject("an empty replica list.".to_owned());
    }
    let mut sorted = replicas.to_vec();
    sorted.sort_unstable();
    for (index, node) in sorted.iter().enumerate() {
        if image.broker(*node).is_none() {
            return reject(format!("broker {node}, but no such broker is registered."));
        }
        if image.is_cordoned(*node) && !current.contains(node) {
            return reject(format!("broker {node}, but all its log directories are cordoned."));
        }
        if index > 0 && sorted[index - 1] == *node {
            return reject(format!("the broker {node} more than once."));
        }
    }
    Ok(())
}

/// Builds a new partition on `replicas`. The first replica that can serve is the leader.
pub(super) fn new_partition(
    image: &MetadataImage,
    stalled: &[NodeId],
    partition_id: usize,
    replicas: Vec<NodeId>,
) -> Result<PartitionImage, ApiError> {
    let isr = able_to_serve(image, stalled, &replicas);
    let Some(leader) = isr.first().copied() else {
        let message = format!(
            "All brokers specified in the manual partition assignment for partition {partition_id} are fenced or in \
             controlled shutdown."
        );
        return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, message));
    };

    let directory = |node: &NodeId| {
        if !image.metadata_version().has_directories() {
            return DirectoryId::MIGRATING;
        }
        image.broker(*node).map_or(DirectoryId::UNASSIGNED, |broker| broker.default_directory())
    };
    Ok(PartitionImage {
        directories: replicas.iter().map(directory).collect(),
        replicas,
        isr,
        elr: Vec::new(),
        last_known_elr: Vec::new(),
        removing_replicas: Vec::new(),
        adding_replicas: Vec::new(),
        leader,
        recovery_state: RecoveryState::Recovered,
        leader_epoch: LeaderEpoch(0),
        partition_epoch: 0,
    })
}

/// Returns the active brokers among `nodes`. Stalled ones are left out like fenced ones, unless there are no others.
fn able_to_serve(image: &MetadataImage, stalled: &[NodeId], nodes: &[NodeId]) -> Vec<NodeId> {
    let active = nodes.iter().copied().filter(|node| image.is_active(*node));
    let (stalled, healthy): (Vec<NodeId>, Vec<NodeId>) = active.partition(|node| stalled.contains(node));
    if healthy.is_empty() { stalled } else { healthy }
}
