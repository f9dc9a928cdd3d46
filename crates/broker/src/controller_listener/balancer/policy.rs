//! Decides when the balancer plans, and what the planner may touch. This module is pure.
//!
//! | A broker that is | is given to the planner as |
//! |---|---|
//! | cordoned | cordoned, so it is emptied |
//! | active for less than the settling time | paused |
//! | active for longer | available |
//! | down for less than `klamm.balance.replace.after.ms` | paused |
//! | down for longer | lost, so it is emptied |
//!
//! While a broker that has replicas is down, or any broker is settling, the planner only empties brokers.

use std::collections::{BTreeMap, BTreeSet};

use klamm_balance::{Broker, BrokerState, ByteBalance, Disk, Move, Obstacle, Options, Partition};
use klamm_cluster::controller::NamedPartition;
use klamm_cluster::features::KLAMM_BROKER;
use klamm_cluster::image::{MetadataImage, PartitionImage};
use klamm_config::BalancerSettings;
use klamm_protocol::ids::{BrokerEpoch, NodeId, PartitionIndex};
use klamm_protocol::time::MonoMs;

use crate::peers::log_dirs::DescribeError;

/// How often the balancer plans if neither a broker changes its state nor a move ends.
const PLAN_INTERVAL_MS: u64 = 30_000;
/// How long a broker must be active before it receives replicas, so that one which keeps crashing gets none.
const SETTLE_MS: u64 = 120_000;
/// How full a disk may get while a broker is down. Above this share of a disk cap, a broker copies no new replica.
const REPAIR_DISK_PERCENT_MAX: u8 = 90;

/// What the brokers report about their disks.
#[derive(Default)]
pub(super) struct Sizes {
    /// The size of each partition's largest replica.
    pub(super) partitions: BTreeMap<(String, i32), u64>,
    pub(super) disks: BTreeMap<NodeId, Disk>,
}

/// The moves to start now.
pub(super) struct Starts {
    pub(super) moves: Vec<Move>,
    pub(super) obstacles: Vec<Obstacle>,
}

#[derive(Default)]
pub(super) struct Policy {
    brokers: BTreeMap<NodeId, ObservedBroker>,
    next_plan: MonoMs,
    /// The partitions that the balancer is moving.
    moving: BTreeSet<NamedPartition>,
    is_balancing_bytes: bool,
}

#[derive(Clone, Copy)]
struct ObservedBroker {
    /// The broker's epoch while it is active, which changes with each restart.
    active_epoch: Option<BrokerEpoch>,
    since: MonoMs,
    state: BrokerState,
}

/// The reason why the balancer starts no move.
#[derive(Debug, thiserror::Error)]
pub(super) enum PauseReason {
    #[error("broker {0} runs Kafka, which would not limit the traffic")]
    Unthrottled(NodeId),
    #[error("{down_count} of {count} brokers are down, which is more than a third")]
    Outage { down_count: usize, count: usize },
    #[error("broker {broker} does not report its disk use: {source}")]
    NoSizes { broker: NodeId, source: DescribeError },
}

/// Returns the reason why no replica should move, if there is one.
pub(super) fn check_cluster(image: &MetadataImage) -> Result<(), PauseReason> {
    if let Some(other) = image.brokers().values().find(|broker| !broker.features.contains_key(KLAMM_BROKER)) {
        return Err(PauseReason::Unthrottled(other.id));
    }
    let down_count = down_with_replicas(image).len();
    let count = down_count + image.brokers().keys().filter(|node| image.is_active(**node)).count();
    if down_count * 3 > count {
        // This is more likely an outage that will end than a loss, and the remaining brokers are busy enough.
        return Err(PauseReason::Outage { down_count, count });
    }
    Ok(())
}

/// Returns the brokers that are down, except those that have been emptied. Those stay registered until an operator
/// removes them, and must not hold the balancer back.
fn down_with_replicas(image: &MetadataImage) -> BTreeSet<NodeId> {
    let is_down = |node: &&NodeId| image.broker(**node).is_some() && !image.is_active(**node);
    let mut down = BTreeSet::new();
    for partition in image.topics().values().flat_map(|topic| topic.partitions.values()) {
        down.extend(partition.replicas.iter().filter(is_down));
    }
    down
}

impl Policy {
    /// Returns the partitions whose moves have ended since the last call.
    pub(super) fn take_finished(&mut self, image: &MetadataImage) -> Vec<NamedPartition> {
        let has_ended = |(topic, index): &NamedPartition| {
            image
                .topic_by_name(topic)
                .and_then(|topic| topic.partitions.get(index))
                .is_none_or(|partition| !is_moving(partition))
        };
        let finished: Vec<NamedPartition> = self.moving.extract_if(.., has_ended).collect();
        if !finished.is_empty() {
            self.next_plan = MonoMs(0);
        }
        finished
    }

    /// Updates the states of the brokers. Returns true if it is time to plan.
    pub(super) fn observe(
        &mut self,
        image: &MetadataImage,
        settings: &BalancerSettings,
        now: MonoMs,
    ) -> bool {
        self.brokers.retain(|node, _| image.broker(*node).is_some());
        let mut is_due = now >= self.next_plan;
        for broker in image.brokers().values() {
            let active_epoch = image.is_active(broker.id).then_some(broker.epoch);
            let before = self.brokers.get(&broker.id);
            let since = before
                .filter(|before| before.active_epoch == active_epoch)
                .map_or(now, |before| before.since);
            let elapsed_ms = now.since_ms(since);
            let state = match active_epoch {
                _ if image.is_cordoned(broker.id) => BrokerState::Cordoned,
                Some(_) if elapsed_ms >= SETTLE_MS.min(settings.replace_after_ms) => BrokerState::Available,
                None if elapsed_ms >= settings.replace_after_ms => BrokerState::Lost,
                _ => BrokerState::Paused,
            };
            is_due |= before.is_some_and(|before| before.state != state);
            self.brokers.insert(broker.id, ObservedBroker { active_epoch, since, state });
        }
        if is_due {
            self.next_plan = now.plus_ms(PLAN_INTERVAL_MS);
        }
        is_due
    }

    /// Plans, and returns the moves that may start beside the running ones.
    pub(super) fn plan(
        &mut self,
        image: &MetadataImage,
        sizes: &Sizes,
        settings: &BalancerSettings,
    ) -> Starts {
        let brokers = self.planner_brokers(image, sizes);
        let is_settling =
            |broker: &Broker| broker.state == BrokerState::Paused && image.is_active(NodeId(broker.id));
        let mut bytes = ByteBalance::default();
        if !self.is_balancing_bytes {
            bytes.trigger_percent = BalancerSettings::TRIGGER_PERCENT;
        }
        let mut options = Options {
            repair_only: brokers.iter().any(is_settling),
            bytes: Some(bytes),
            ..Options::default()
        };

        let down = down_with_replicas(image);
        // A replica in a crowded rack is better than none. A later plan spreads the replicas again.
        options.keeps_racks = !down.iter().any(|node| self.state(image, *node) == BrokerState::Lost);
        if !down.is_empty() {
            options.repair_only = true;
            options.disk_percent_max = REPAIR_DISK_PERCENT_MAX;
        }

        let (partitions, running) = self.planner_partitions(image, sizes, settings);
        let mut plan = klamm_balance::plan(&brokers, &partitions, &options);
        let is_at_rest = plan.moves.is_empty() && running.is_empty();
        self.is_balancing_bytes = (self.is_balancing_bytes || plan.is_balancing_bytes) && !is_at_rest;

        // The order of the replicas is planned for the final placement, which later plans may still change.
        let is_reordering = |planned: &Move| planned.adding().chain(planned.removing()).next().is_none();
        if !running.is_empty() || !plan.moves.iter().all(is_reordering) {
            plan.moves.retain(|planned| !is_reordering(planned));
        }

        let moves: Vec<Move> = klamm_balance::startable(&plan.moves, &running).into_iter().cloned().collect();
        self.moving
            .extend(moves.iter().map(|planned| (planned.topic.clone(), PartitionIndex(planned.index))));
        Starts { moves, obstacles: plan.obstacles }
    }

    fn planner_brokers(&self, image: &MetadataImage, sizes: &Sizes) -> Vec<Broker> {
        let to_broker = |id: &NodeId| Broker {
            id: id.0,
            rack: image.broker(*id).and_then(|broker| broker.rack.as_deref()).map(str::to_owned),
            state: self.state(image, *id),
            disk: sizes.disks.get(id).copied(),
        };
        image.brokers().keys().map(to_broker).collect()
    }

    /// Returns the partitions, and the reassignments that keep running.
    fn planner_partitions(
        &self,
        image: &MetadataImage,
        sizes: &Sizes,
        settings: &BalancerSettings,
    ) -> (Vec<Partition>, Vec<Move>) {
        let mut partitions = Vec::new();
        let mut running = Vec::new();
        for topic in image.topics().values() {
            let is_excluded = settings.excluded_topics.contains(&topic.name);
            for (index, state) in &topic.partitions {
                let target = ids_without(&state.replicas, &state.removing_replicas);
                // Such a partition moves even if it is moving already, because that reassignment may never complete.
                let needs_repair = target.iter().any(|id| self.state(image, NodeId(*id)).must_be_emptied());
                let is_steady = !is_moving(state) && state.isr.len() == state.replicas.len();

                let partition = Partition {
                    topic: topic.name.to_string(),
                    index: index.0,
                    replicas: target,
                    isr: ids_without(&state.isr, &[]),
                    leader: state.has_leader().then_some(state.leader.0),
                    size_bytes: sizes
                        .partitions
                        .get(&(topic.name.to_string(), index.0))
                        .copied()
                        .unwrap_or(0),
                    replication_factor: None,
                    is_pinned: is_excluded || !is_steady && !needs_repair,
                };

                if is_moving(state) && partition.is_pinned {
                    running.push(Move {
                        topic: partition.topic.clone(),
                        index: partition.index,
                        from: ids_without(&state.replicas, &state.adding_replicas),
                        to: partition.replicas.clone(),
                        leader: partition.leader,
                        size_bytes: partition.size_bytes,
                    });
                }
                partitions.push(partition);
            }
        }
        (partitions, running)
    }

    /// Returns a broker's state. `image` may be newer than the last one that was observed.
    fn state(&self, image: &MetadataImage, node: NodeId) -> BrokerState {
        let Some(broker) = image.broker(node) else { return BrokerState::Cordoned };
        let active_epoch = image.is_active(node).then_some(broker.epoch);
        let observed = self.brokers.get(&node).filter(|observed| observed.active_epoch == active_epoch);
        observed.map_or(BrokerState::Paused, |observed| observed.state)
    }
}

fn is_moving(partition: &PartitionImage) -> bool {
    !partition.adding_replicas.is_empty() || !partition.removing_replicas.is_empty()
}

fn ids_without(nodes: &[NodeId], omitted: &[NodeId]) -> Vec<i32> {
    nodes.iter().filter(|node| !omitted.contains(node)).map(|node| node.0).collect()
}
