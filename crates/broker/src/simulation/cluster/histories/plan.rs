//! The parameters of a simulation run, which its seed determines before the run starts.
//!
//! Each run uses only a few kinds of faults and clients. This makes rare sequences far more likely than an
//! even mix of all kinds would.

use klamm_util::random::Rng;

use super::faults::Fault;
use super::incidents::Incident;
use super::loads::Load;
use super::sickness::Sickness;
use crate::simulation::cluster::faults::{MachineFault, pick};
use crate::simulation::cluster::losses::Loss;
use crate::simulation::cluster::{Cluster, DYNAMIC_QUORUM, STATIC_QUORUM};
use crate::simulation::transactional_client::TransactionVersion;

pub(super) const LOG_DIRS: [&str; 2] = ["/a", "/b"];

/// With these short intervals, a run of a few minutes reaches states that take hours with the defaults.
const SETTINGS: [&str; 16] = [
    "log.dirs=/a,/b",
    "metadata.log.dir=/metadata",
    "request.timeout.ms=4000",
    "replica.lag.time.max.ms=4000",
    "replica.fetch.max.bytes=600",
    "auto.leader.rebalance.enable=false",
    "log.initial.task.delay.ms=1000",
    "log.cleaner.backoff.ms=1000",
    "log.retention.check.interval.ms=5000",
    "log.segment.delete.delay.ms=1000",
    "log.flush.offset.checkpoint.interval.ms=2000",
    "log.flush.start.offset.checkpoint.interval.ms=2000",
    "log.message.timestamp.after.max.ms=9223372036854775807",
    "transaction.state.log.num.partitions=1",
    "offsets.topic.segment.bytes=1048576",
    "group.consumer.assignment.interval.ms=0",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topology {
    StaticQuorum,
    DynamicQuorum,
    DedicatedController,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) topology: Topology,
    pub(super) replication_factor: usize,
    pub(super) min_isr: usize,
    /// Whether eligible leader replicas are enabled. Clusters migrated from Kafka 3 do not have them.
    pub(super) has_elr: bool,
    /// False for `klamm.durability=page_cache`, which gives no guarantee in a power cut.
    pub(super) is_flushed: bool,
    /// Whether flushes take so long that commit rounds overlap.
    pub(super) has_slow_flushes: bool,
    pub(super) fetcher_count: u64,
    pub(super) has_balancer: bool,
    /// Whether the compacted topic's first record is more than 2^32 offsets above its start.
    pub(super) has_offset_gap: bool,
    /// What befalls one node in the middle of the run.
    pub(super) sickness: Option<Sickness>,
    pub(super) step_count: usize,
    pub(super) loads: Vec<Load>,
    pub(super) faults: Vec<Fault>,
    pub(super) incidents: Vec<Incident>,
}

/// Returns a random subset with about one in `rarity` of `choices`.
fn sample<T: Copy>(rng: &mut Rng, rarity: u64, choices: &[T]) -> Vec<T> {
    choices.iter().copied().filter(|_| rng.below(rarity) == 0).collect()
}

impl Plan {
    pub(super) fn from_seed(seed: u64) -> Self {
        use Topology::{DedicatedController, DynamicQuorum, StaticQuorum};
        let rng = &mut Rng::new(seed);
        let mut loads = vec![Load::DurableProducer, Load::LeaderAckProducer, Load::Consumer, Load::Monitor];
        let optional = [
            Load::KeyedProducer,
            Load::GroupMember,
            Load::Transactions(TransactionVersion::V1),
            Load::Transactions(TransactionVersion::V2),
        ];
        loads.extend(sample(rng, 2, &optional));

        Self {
            topology: pick(rng, &[StaticQuorum, DynamicQuorum, DedicatedController, DedicatedController]),
            replication_factor: pick(rng, &[2, 3]),
            min_isr: pick(rng, &[1, 2, 2]),
            has_elr: pick(rng, &[true, true, false]),
            is_flushed: rng.below(6) != 0,
            has_slow_flushes: seed % 4 == 3,
            fetcher_count: 1 + seed % 3,
            has_balancer: false,
            loads,
            faults: sample(rng, 2, &Fault::all()),
            incidents: (0..2).map(|_| pick(rng, &Incident::ALL)).collect(),
            has_offset_gap: rng.below(3) == 0,
            sickness: None,
            // Nine consecutive seeds cover every length. Seed 0, which the quick tier runs, is the shortest.
            step_count: 8 + 4 * (seed % 9) as usize,
        }
    }

    /// Returns a plan in which nodes are half alive between other faults. Consecutive seeds cover every sickness.
    pub(super) fn with_sick_node(seed: u64) -> Self {
        let rng = &mut Rng::new(!seed);
        let mut plan = Self::from_seed(seed);
        plan.step_count = 8;
        plan.sickness = Some(Sickness::ALL[seed as usize % Sickness::ALL.len()]);
        plan.incidents[0] = Incident::SickNode(pick(rng, &Sickness::ALL));

        // The seeds that CI runs can always spare a replica.
        if seed % 10 < 5 {
            plan.replication_factor = 3;
        }
        let level = pick(rng, &[TransactionVersion::V1, TransactionVersion::V2]);
        plan.loads.extend([Load::KeyedProducer, Load::Transactions(level)]);
        plan.loads.sort();
        plan.loads.dedup();
        plan
    }

    /// Returns a plan in which one node at a time loses flushed data. Consecutive seeds cover every kind of loss.
    pub(super) fn with_losses(seed: u64) -> Self {
        let mut plan = Self::with_sick_node(seed);
        plan.sickness = Some(Sickness::Loss(Loss::ALL[seed as usize % Loss::ALL.len()]));
        // With neither, only the operator can elect a leader once the last in-sync replica has lost its log.
        plan.has_elr |= !plan.is_flushed;
        plan.incidents = Loss::ALL.map(|loss| Incident::SickNode(Sickness::Loss(loss))).to_vec();
        plan
    }

    /// Returns a plan in which the balancer moves replicas while nodes and links fail.
    pub(super) fn with_balancer(seed: u64) -> Self {
        use MachineFault::{CleanStop, Kill, OneWayDisconnect, Pause, PowerCut, TwoWayDisconnect};
        let plan = Self::from_seed(seed);
        let transactions = plan.loads.iter().copied().find(|load| matches!(load, Load::Transactions(_)));
        Self {
            has_balancer: true,
            step_count: 24,
            replication_factor: 2,
            loads: [Load::DurableProducer, Load::Consumer].into_iter().chain(transactions).collect(),
            faults: [Kill, CleanStop, PowerCut, Pause, OneWayDisconnect, TwoWayDisconnect]
                .map(Fault::Machine)
                .into_iter()
                .chain([Fault::Reassignment])
                .collect(),
            incidents: Vec::new(),
            ..plan
        }
    }

    pub(super) fn configure(&self, cluster: &mut Cluster) {
        cluster.world.back_off_retransmissions();
        cluster.settings.extend(SETTINGS.map(str::to_owned));
        cluster.settings.extend([
            format!("klamm.durability={}", if self.is_flushed { "flushed" } else { "page_cache" }),
            format!("offsets.topic.replication.factor={}", self.replication_factor),
            format!("transaction.state.log.replication.factor={}", self.replication_factor),
            format!("min.insync.replicas={}", self.min_isr),
            format!("num.replica.fetchers={}", self.fetcher_count),
            format!("transaction.state.log.min.isr={}", self.min_isr),
        ]);
        if self.has_slow_flushes {
            cluster.slow_paths.extend(["/a/", "/b/"]);
        }
        if self.has_balancer {
            let balancer = ["enable=true", "replace.after.ms=10000", "rate=20000"];
            cluster.settings.extend(balancer.map(|setting| format!("klamm.balance.{setting}")));
        }
        match self.topology {
            Topology::StaticQuorum => cluster.settings.push(STATIC_QUORUM.to_owned()),
            Topology::DynamicQuorum => cluster.settings.push(DYNAMIC_QUORUM.to_owned()),
            Topology::DedicatedController => cluster.use_dedicated_controller(),
        }
    }
}
