//! Turns a command's goal and the state of the cluster into a plan, and presents that plan.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;

use anyhow::{Result, bail};
use klamm_admin::cluster::state::{ClusterState, NAMES_SHOWN_MAX, PartitionState, partition_of};
use klamm_balance::BrokerState::{Available, Cordoned, Lost, Paused};
use klamm_balance::{Cause, Obstacle, Plan};
use klamm_client::TopicPartition;
use klamm_util::ordered::CollectOrdered;
use klamm_util::size::format_bytes;
use regex::Regex;

use crate::support::report::{abbreviate, row};
use crate::support::session::Session;

/// What a command wants to achieve.
pub(super) enum Goal {
    /// Balance all topics that are not `excluded`, and raise some to at least these replication `factors`.
    Balance { factors: BTreeMap<&'static str, usize>, excluded: Vec<Regex> },
    /// Move all replicas off these brokers.
    Empty(Vec<i32>),
    /// Give a topic this replication factor.
    Factor(String, NonZeroUsize),
}

/// What a plan may give up to reach its goal.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) disk_percent_max: Option<u8>,
    pub(super) allows_shared_racks: bool,
}

impl Limits {
    pub(super) fn options(self) -> klamm_balance::Options {
        let defaults = klamm_balance::Options::default();
        klamm_balance::Options {
            disk_percent_max: self.disk_percent_max.unwrap_or(defaults.disk_percent_max),
            keeps_racks: !self.allows_shared_racks,
            ..defaults
        }
    }
}

/// Only these partitions keep a goal from being reached.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} cannot be moved without a leader; start a broker that has a replica, or give up records with `klamm cluster elect \
     --unclean --recreate-lost --topic TOPIC`, and then run this command again",
    abbreviate(.0, NAMES_SHOWN_MAX)
)]
pub(super) struct Leaderless(Vec<TopicPartition>);

impl Goal {
    pub(super) fn covers(&self, name: &TopicPartition, partition: &PartitionState) -> bool {
        match self {
            Self::Balance { excluded, .. } => !excluded.iter().any(|pattern| pattern.is_match(&name.topic)),
            Self::Empty(brokers) => partition.replicas.iter().any(|id| brokers.contains(id)),
            Self::Factor(topic, _) => *name.topic == **topic,
        }
    }

    pub(super) fn plan(&self, cluster: &ClusterState, limits: Limits) -> Plan {
        let brokers = self.brokers(cluster);
        let available_count = brokers.iter().filter(|broker| broker.state == Available).count();
        let partitions = cluster.partitions.iter().map(|(name, partition)| {
            let replicas = partition.target();
            let replication_factor = match self {
                Self::Balance { factors, .. } => factors
                    .get(&*name.topic)
                    .and_then(|factor| NonZeroUsize::new(available_count.min(*factor).max(replicas.len()))),
                Self::Factor(topic, factor) if *name.topic == **topic => Some(*factor),
                Self::Empty(_) | Self::Factor(..) => None,
            };
            klamm_balance::Partition {
                topic: name.topic.to_string(),
                index: name.partition,
                replicas,
                isr: partition.isr.clone(),
                leader: partition.leader,
                size_bytes: cluster.size(name),
                replication_factor,
                is_pinned: partition.is_moving() || !self.covers(name, partition),
            }
        });

        let defaults = limits.options();
        let has_sizes = cluster.brokers.values().all(|broker| !broker.is_alive || broker.sizes.is_some());
        let options = klamm_balance::Options {
            repair_only: !matches!(self, Self::Balance { .. }),
            bytes: defaults.bytes.filter(|_| has_sizes),
            ..defaults
        };
        let mut plan = klamm_balance::plan(&brokers, &partitions.collect::<Vec<_>>(), &options);

        // A moving partition is planned again once it has arrived, and other topics are not this goal's concern.
        plan.obstacles.retain(|obstacle| match obstacle {
            Obstacle::Unrepaired { topic, index, cause } => {
                let name = TopicPartition::new(topic, *index);
                *cause != Cause::Pinned && self.covers(&name, &cluster.partitions[&name])
            }
            Obstacle::DiskFull { .. } | Obstacle::FewerRacks { .. } | Obstacle::UnevenBytes { .. } => true,
        });
        plan
    }

    fn brokers(&self, cluster: &ClusterState) -> Vec<klamm_balance::Broker> {
        let brokers = cluster.brokers.iter().map(|(id, broker)| {
            let is_leaving = matches!(self, Self::Empty(leaving) if leaving.contains(id));
            let state = match (is_leaving, broker.is_alive) {
                _ if broker.is_cordoned || broker.is_unregistered => Cordoned,
                (true, true) => Cordoned,
                (true, false) => Lost,
                (false, true) => Available,
                (false, false) => Paused,
            };
            klamm_balance::Broker { id: *id, rack: broker.rack.clone(), state, disk: broker.disk }
        });
        brokers.collect()
    }

    /// Adds the plan to the report. Returns its description, or `None` if nothing moves. Unless the goal is
    /// balance, this fails if the goal cannot be reached. Partitions without a leader do not hold the others back.
    pub(super) fn propose(
        &self,
        cluster: &ClusterState,
        limits: Limits,
        session: &mut Session,
    ) -> Result<Option<String>> {
        if let Self::Empty(nodes) = self
            && let Some(problem) = nodes.iter().find_map(|node| cluster.hidden_partition(*node))
        {
            bail!(problem);
        }

        let plan = self.plan(cluster, limits);
        if !matches!(self, Self::Balance { .. }) {
            require_targets(&plan)?;
        }

        let running = cluster.running_moves().into_iter().filter(|change| {
            let name = partition_of(change);
            self.covers(&name, &cluster.partitions[&name])
        });
        let moves: Vec<_> = running.chain(plan.moves).collect();
        session.report.table(
            "plan",
            "topic partition replicas new size_bytes",
            moves
                .iter()
                .map(|change| row![change.topic, change.index, change.from, change.to, change.size_bytes]),
        );

        let mut targets: BTreeMap<_, _> =
            cluster.partitions.iter().map(|(name, partition)| (name, partition.original())).collect_ordered();
        let before = loads(cluster, &targets);
        for change in &moves {
            if let Some(replicas) = targets.get_mut(&partition_of(change)) {
                replicas.clone_from(&change.to);
            }
        }
        let rows = before.into_iter().zip(loads(cluster, &targets).into_values()).map(|((id, old), new)| {
            row![id, old.replicas, new.replicas, old.leaders, new.leaders, old.bytes, new.bytes]
        });
        session.report.table(
            "brokers",
            "broker replicas new_replicas leaders new_leaders size_bytes new_size_bytes",
            rows,
        );

        for obstacle in &plan.obstacles {
            tracing::warn!("{obstacle}");
        }
        let bytes = format_bytes(moves.iter().map(klamm_balance::Move::copied_bytes).sum());
        let loses_racks =
            plan.obstacles.iter().any(|obstacle| matches!(obstacle, Obstacle::FewerRacks { .. }));
        let risk = if loses_racks { "give up rack safety, " } else { "" };
        Ok((!moves.is_empty()).then(|| format!("{risk}reassign {} partitions and copy {bytes}", moves.len())))
    }
}

/// Fails if a partition stays on a broker that must be emptied, or misses its replication factor.
pub(super) fn require_repaired(plan: &Plan) -> Result<()> {
    require_targets(plan)?;

    let leaderless = plan.obstacles.iter().filter_map(|obstacle| match obstacle {
        Obstacle::Unrepaired { topic, index, .. } => Some(TopicPartition::new(topic, *index)),
        _ => None,
    });
    let leaderless: Vec<_> = leaderless.collect();
    if leaderless.is_empty() { Ok(()) } else { Err(Leaderless(leaderless).into()) }
}

/// Fails if no broker can take a replica.
fn require_targets(plan: &Plan) -> Result<()> {
    for obstacle in &plan.obstacles {
        let Obstacle::Unrepaired { cause, .. } = obstacle else { continue };
        let advice = match cause {
            Cause::TooFewBrokers => {
                "add a broker, or lower the factor with `klamm topic alter --replication-factor`"
            }
            Cause::NoDiskSpace => "free disk space, or raise the brokers' disk cap or --disk-limit",
            Cause::RackUnavailable { .. } => {
                "run the command again once that broker can take replicas, or add --allow-shared-racks"
            }
            Cause::NoLeader | Cause::Pinned => continue,
        };
        bail!("{obstacle}; {advice}");
    }
    Ok(())
}

#[derive(Default)]
struct Load {
    replicas: usize,
    leaders: usize,
    bytes: u64,
}

fn loads(cluster: &ClusterState, replicas: &BTreeMap<&TopicPartition, Vec<i32>>) -> BTreeMap<i32, Load> {
    let mut loads: BTreeMap<_, _> = cluster.brokers.keys().map(|id| (*id, Load::default())).collect_ordered();
    for (name, replicas) in replicas {
        for (slot, id) in replicas.iter().enumerate() {
            let load = loads.entry(*id).or_default();
            load.replicas += 1;
            load.leaders += usize::from(slot == 0);
            load.bytes += cluster.size(name);
        }
    }
    loads
}
