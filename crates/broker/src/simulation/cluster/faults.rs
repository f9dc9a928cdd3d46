//! The faults of machines and networks, from which all random runs of a cluster draw. None of them may cause the loss of a
//! committed record, however they overlap.

use std::io::ErrorKind;

use klamm_log::disk;
use klamm_util::random::Rng;

use super::client::TOPIC;
use super::losses::Loss;
use super::{Cluster, host_name};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MachineFault {
    Kill,
    CleanStop,
    PowerCut,
    ClusterPowerCut,
    FullDisk,
    FailedFlush,
    Pause,
    OneWayDisconnect,
    TwoWayDisconnect,
    Isolation,
    ClockJump,
}

impl MachineFault {
    pub(super) const ALL: [Self; 11] = [
        Self::Kill,
        Self::CleanStop,
        Self::PowerCut,
        Self::ClusterPowerCut,
        Self::FullDisk,
        Self::FailedFlush,
        Self::Pause,
        Self::OneWayDisconnect,
        Self::TwoWayDisconnect,
        Self::Isolation,
        Self::ClockJump,
    ];

    /// Returns whether the fault is about what other nodes make of it.
    fn needs_cluster(self) -> bool {
        matches!(
            self,
            Self::Pause | Self::OneWayDisconnect | Self::TwoWayDisconnect | Self::Isolation | Self::ClockJump
        )
    }
}

pub(super) fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize].clone()
}

impl Cluster {
    /// Begins a fault, which lasts until the cluster is healed and the node is started.
    pub(super) fn inject(&mut self, fault: MachineFault, node: i32, rng: &mut Rng) {
        let others = Vec::from_iter(self.nodes.iter().copied().filter(|other| *other != node));
        let other = if others.is_empty() { node } else { pick(rng, &others) };
        tracing::warn!(
            "at {} ms: {fault:?} on node {node} (the other node is {other})",
            self.client.mono().0
        );

        let disk = self.machine(node).disk.clone();
        match fault {
            MachineFault::Kill => self.kill(node),
            MachineFault::CleanStop => self.terminate(node),
            MachineFault::PowerCut => self.crash(node),
            MachineFault::ClusterPowerCut => self.nodes.clone().into_iter().for_each(|node| self.crash(node)),
            MachineFault::FullDisk => disk.set_capacity_bytes(Some(disk.used_bytes())),
            MachineFault::FailedFlush if self.is_flushed() => {
                disk.inject_after(rng.below(5) as u32, disk::Fault::Sync(ErrorKind::Other));
                self.machine(node).needs_reboot = true;
            }
            MachineFault::FailedFlush => {}
            MachineFault::Pause => self.set_suspended(node, true),
            MachineFault::OneWayDisconnect => self.world.cut(&host_name(node), &host_name(other)),
            MachineFault::TwoWayDisconnect => self.disconnect(node, other),
            MachineFault::Isolation => others.iter().for_each(|other| self.disconnect(node, *other)),
            MachineFault::ClockJump => {
                // Most clocks may jump at once. A larger jump would then legitimately expire producer IDs.
                let ahead_ms = (rng.below(13) as i64 - 6) * 3_600_000;
                self.machine(node)
                    .process
                    .iter()
                    .for_each(|process| process.host.set_wall_ahead_ms(ahead_ms));
            }
        }
    }

    /// Has `node` suffer a random fault, loss or reassignment for a while, and waits until the running `nodes` serve the test topic again.
    pub(super) async fn suffer_any_fault(&mut self, node: i32, nodes: &[i32], rng: &mut Rng) {
        self.nodes = nodes.to_vec();
        let is_cluster = nodes.len() > 1;
        if is_cluster && rng.below(4) == 0 {
            Box::pin(self.lose(pick(rng, &Loss::ALL), node, rng)).await;
            return self.settle().await;
        }
        if is_cluster && rng.below(6) == 0 {
            return Box::pin(self.move_away_and_back(node, rng)).await;
        }

        let faults = MachineFault::ALL.into_iter().filter(|fault| is_cluster || !fault.needs_cluster());
        let fault = pick(rng, &Vec::from_iter(faults));
        self.inject(fault, node, rng);
        if fault == MachineFault::CleanStop {
            self.wait_for_exit(node).await;
        }
        self.sleep(rng.below(if fault.needs_cluster() { 20_000 } else { 2_000 })).await;

        self.set_clock(node, 0);
        self.heal();
        self.wait_until("all replicas are in sync", async |cluster| {
            nodes.iter().for_each(|node| cluster.start(*node));
            nodes.iter().all(|node| cluster.is_synced(*node))
        })
        .await;
        if is_cluster {
            self.settle().await;
        }
    }

    /// Removes a node's replica of the test topic, and then gives it a new one.
    async fn move_away_and_back(&mut self, node: i32, rng: &mut Rng) {
        let others = Vec::from_iter(self.nodes.iter().copied().filter(|other| *other != node));
        for replicas in [others.clone(), [&[node], &others[..]].concat()] {
            self.wait_until("the replicas have moved", async |cluster| {
                let _ = cluster.try_reassign(TOPIC, 0, &replicas).await;
                cluster
                    .describe_partition(node)
                    .await
                    .is_some_and(|(_, partition)| partition.replica_nodes == replicas)
            })
            .await;
            self.sleep(rng.below(2_000)).await;
        }
        self.settle().await;
    }

    /// Cuts a node's power. If the cluster does not flush, that would lose records, so this only kills the process.
    pub(super) fn crash(&mut self, node: i32) {
        if self.is_flushed() { self.cut_power(node) } else { self.kill(node) }
    }

    fn is_flushed(&self) -> bool {
        !self.settings.iter().any(|setting| setting == "klamm.durability=page_cache")
    }
}
