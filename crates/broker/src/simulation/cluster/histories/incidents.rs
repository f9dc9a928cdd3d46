//! Sequences of faults that independent random choices would almost never produce.
//!
//! Each incident starts from a healthy cluster, so the test knows which disk it can destroy without losing
//! the last copy of a record. The affected nodes, the durations and the way in which each node stops are
//! still random.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use klamm_log::disk::{Disk, DiskOperation, Fault};

use super::clients::PartitionState;
use super::loads::{Load, PLAIN_TOPIC};
use super::operator::{Election, Operator};
use super::plan::LOG_DIRS;
use super::sickness::Sickness;
use super::transactions::TRANSACTIONAL_TOPIC;
use crate::simulation::cluster::{NODES, host_name};

const TRANSACTION_STATE: &str = "__transaction_state";
/// Enough time for a broker session to expire and for the leader election that follows.
const FAILOVER_MS: u64 = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incident {
    LostDisk,
    LoneLeader,
    LostDiskUnderMinIsr,
    DivergedLeader,
    UncleanElection,
    TotalOutage,
    FullNode,
    FollowersDisconnected,
    ShrinkToOneReplica,
    CoordinatorDisconnected,
    CoordinatorDeposed,
    SickNode(Sickness),
}

impl Incident {
    pub(super) const ALL: [Self; 11] = [
        Self::LostDisk,
        Self::LoneLeader,
        Self::LostDiskUnderMinIsr,
        Self::DivergedLeader,
        Self::UncleanElection,
        Self::TotalOutage,
        Self::FullNode,
        Self::FollowersDisconnected,
        Self::ShrinkToOneReplica,
        Self::CoordinatorDisconnected,
        Self::CoordinatorDeposed,
    ];
}

impl Operator<'_> {
    pub(super) async fn run_incident(&mut self, incident: Incident) {
        self.settle().await;
        let partitions = self.partitions().await;
        let partition_of = |topic: &str| partitions.iter().find(|state| state.topic == topic).cloned();
        let plain = partition_of(PLAIN_TOPIC).expect("a healthy cluster should describe its topics");
        let random_partition =
            if self.clients.one_in(2) { plain.clone() } else { self.clients.pick(&partitions) };
        self.log(format_args!("starting {incident:?} with {partitions:?}"));

        match incident {
            Incident::SickNode(sickness) => Box::pin(self.make_sick(sickness)).await,
            Incident::LostDisk => self.lose_a_disk().await,
            Incident::LoneLeader => self.run_leader_without_followers(&random_partition).await,
            Incident::LostDiskUnderMinIsr => self.lose_a_disk_under_min_isr(&random_partition).await,
            Incident::DivergedLeader => self.let_leader_diverge(&plain).await,
            Incident::UncleanElection => self.elect_lagging_replica(&plain).await,
            Incident::TotalOutage => self.stop_everything().await,
            Incident::FullNode => self.fill_a_node(&plain).await,
            Incident::FollowersDisconnected => self.disconnect_followers(&random_partition).await,
            Incident::ShrinkToOneReplica => self.shrink_to_one_replica(&random_partition).await,
            Incident::CoordinatorDisconnected | Incident::CoordinatorDeposed => {
                let Some(state) = partition_of(TRANSACTION_STATE) else { return };
                if incident == Incident::CoordinatorDisconnected {
                    self.disconnect_coordinator(&state).await;
                } else {
                    self.depose_coordinator(&state).await;
                }
            }
        }
    }

    /// Destroys data on a stopped node: replaces all of its disks, replaces one disk, or removes one from
    /// `log.dirs`.
    fn destroy_data(&mut self, node: i32) {
        let lost = self.clients.below(2) as usize;
        let kind = self.clients.pick(&["all disks are replaced", "a disk is replaced", "a disk is removed"]);
        self.log(format_args!("{kind} on node {node} ({})", LOG_DIRS[lost]));
        let machine = self.cluster.machine(node);
        assert!(machine.process.is_none());
        machine.settings.retain(|setting| !setting.starts_with("log.dirs="));
        if kind == "all disks are replaced" {
            machine.disk = Default::default();
        } else if machine.disk.remove_dir_all(Path::new(LOG_DIRS[lost])).is_ok() {
            machine.disk.sync_dir(Path::new("/")).unwrap();
        }
        if kind == "a disk is removed" {
            machine.settings.push(format!("log.dirs={}", LOG_DIRS[1 - lost]));
        }
    }

    async fn lose_a_disk(&mut self) {
        let node = self.clients.pick(&NODES);
        self.stop(node).await;
        self.destroy_data(node);
        self.sleep_between(0, 12_000).await;
        self.settle().await;
    }

    async fn stop_followers(&mut self, partition: &PartitionState) {
        for follower in partition.followers() {
            self.stop(follower).await;
            self.sleep_between(0, 8_000).await;
        }
    }

    /// A leader without followers accumulates uncommitted records. It is then restarted or its log is moved
    /// to another directory, and finally another replica may take over.
    async fn run_leader_without_followers(&mut self, partition: &PartitionState) {
        let leader = partition.leader;
        self.stop_followers(partition).await;
        for _ in 0..=self.clients.below(2) {
            self.sleep_between(2_000, 20_000).await;
            if self.clients.one_in(2) {
                self.move_replica(partition, leader).await;
            } else {
                self.stop(leader).await;
                self.start(leader).await;
            }
        }
        self.sleep_between(2_000, 10_000).await;
        self.stop(leader).await;
        partition.followers().into_iter().for_each(|follower| self.cluster.start(follower));
        self.sleep_between(2_000, FAILOVER_MS).await;
    }

    /// The replicas stop one by one. One of them loses data and is the first to restart.
    async fn lose_a_disk_under_min_isr(&mut self, partition: &PartitionState) {
        // Without eligible leader replicas, only the operator knows which of several former followers has all
        // records.
        let is_survivor_known = self.plan.has_elr || self.plan.replication_factor == 2;
        if self.plan.min_isr < 2 || !self.plan.is_flushed || !is_survivor_known {
            return;
        }
        self.stop_followers(partition).await;
        self.stop(partition.leader).await;
        let victim = self.clients.pick(&partition.replicas);
        self.destroy_data(victim);
        self.start(victim).await;
        self.sleep_between(0, FAILOVER_MS).await;
        self.cluster.start_all();
        if !self.plan.has_elr {
            self.elect_survivors(victim).await;
        }
        self.settle().await;
    }

    /// Elects a leader for each partition whose last in-sync replica was on the lost disk, following the
    /// manual.
    async fn elect_survivors(&mut self, victim: i32) {
        self.cluster.sleep(FAILOVER_MS).await;
        self.stop_cleanly(victim).await;
        self.cluster.sleep(FAILOVER_MS).await;
        for partition in self.partitions().await.iter().filter(|state| state.leader < 0) {
            self.elect(Election::Unclean, partition).await;
        }
    }

    /// An isolated leader keeps accepting records. When it reconnects it must truncate its log, and it may
    /// crash at that moment.
    async fn let_leader_diverge(&mut self, partition: &PartitionState) {
        let leader = partition.leader;
        for other in self.cluster.nodes.clone().into_iter().filter(|node| *node != leader) {
            self.cluster.disconnect(leader, other);
        }
        let diverged_at = self.clients.ledger.borrow().log.end_offset();
        self.sleep_between(14_000, 30_000).await;
        if self.clients.one_in(2) {
            self.cluster.kill(leader);
            self.sleep_between(2_000, 6_000).await;
            self.delete_records(diverged_at).await;
        }

        self.heal();
        self.cluster.start(leader);
        let Some(segment) = self.wait_for_truncation(leader).await else { return };

        let disk = self.cluster.machine(leader).disk.clone();
        if self.plan.is_flushed && self.clients.one_in(2) {
            disk.cut_power_after(self.clients.below(12));
            let deadline = self.clients.host.mono().plus_ms(1_000);
            while !disk.is_off() && self.clients.host.mono() < deadline {
                self.cluster.sleep(1).await;
            }
            self.cut_power(leader);
            // The process may already have exited when its disk lost power.
            let machine = self.cluster.machine(leader);
            machine.disk = machine.disk.after_power_cut(self.clients.below(u64::MAX)).into();
        } else {
            // The process dies in the middle of its next append, so only the first few bytes reach the file.
            let torn = Fault::ShortWrite(1 + self.clients.below(70) as usize);
            for fault in [torn, Fault::Write(ErrorKind::Other), Fault::SetLen(ErrorKind::Other)] {
                disk.inject_at(&segment.to_string_lossy(), 0, fault);
            }
            self.sleep_between(20, 200).await;
            self.cluster.kill(leader);
            disk.clear_faults();
        }
    }

    /// Waits until `node` truncates a segment of the plain topic, and returns the segment's path.
    async fn wait_for_truncation(&mut self, node: i32) -> Option<PathBuf> {
        let is_segment = |path: &Path| {
            path.to_string_lossy().contains(PLAIN_TOPIC)
                && path.extension().is_some_and(|extension| extension == "log")
        };
        for _ in 0..FAILOVER_MS {
            self.cluster.sleep(1).await;
            for operation in self.cluster.machine(node).disk.take_journal() {
                if let DiskOperation::SetLen(path, _) = operation
                    && is_segment(&path)
                {
                    return Some(path);
                }
            }
        }
        None
    }

    /// A lagging replica is elected while the others are down. The records that it commits from then on must
    /// not be lost.
    async fn elect_lagging_replica(&mut self, partition: &PartitionState) {
        let lagging_node = self.clients.pick(&partition.followers());
        self.stop(lagging_node).await;
        let fell_behind_at = self.clients.ledger.borrow().log.end_offset();
        self.sleep_between(5_000, FAILOVER_MS).await;
        self.delete_records(fell_behind_at).await;
        self.sleep_between(0, 5_000).await;

        for node in partition.replicas.iter().filter(|node| **node != lagging_node) {
            self.stop(*node).await;
        }
        self.clients.ledger.borrow_mut().log.suspend();

        self.start(lagging_node).await;
        let is_elected = self.wait_until(FAILOVER_MS, async |this| {
            this.elect(Election::Unclean, partition).await;
            this.describe_partition(PLAIN_TOPIC, 0)
                .await
                .is_some_and(|current| current.leader == lagging_node)
        });
        if !is_elected.await {
            self.settle().await;
        }

        self.clients.ledger.borrow_mut().log.resume();
        self.sleep_between(0, 5_000).await;
    }

    /// All nodes die, at once or with one of them up to a second later. That one restarts late, possibly without its data, and
    /// the others must serve in the meantime.
    async fn stop_everything(&mut self) {
        let nodes = self.cluster.nodes.clone();
        let controller = self.cluster.describe_quorum(1).await.map(|quorum| quorum.leader_id);
        let absent = controller.filter(|node| NODES.contains(node) && self.clients.one_in(2));
        let absent = absent.unwrap_or_else(|| self.clients.pick(&NODES));
        if self.clients.one_in(2) {
            nodes.iter().filter(|node| **node != absent).for_each(|node| self.cluster.kill(*node));
            self.sleep_between(300, 1_000).await;
        }
        nodes.iter().for_each(|node| self.cut_power(*node));
        if !self.plan.is_flushed {
            return;
        }
        for node in nodes.into_iter().filter(|node| *node != absent) {
            self.sleep_between(0, 3_000).await;
            self.cluster.start(node);
        }
        self.assert_eventually("the surviving replicas are the leaders", async |this| {
            let partitions = this.partitions().await;
            !partitions.is_empty()
                && partitions.iter().all(|state| state.leader >= 0 && state.leader != absent)
        })
        .await;
        if self.clients.one_in(2) {
            self.destroy_data(absent);
            self.settle().await;
        }
    }

    /// A node runs out of disk space, and the other replicas must keep accepting records.
    async fn fill_a_node(&mut self, partition: &PartitionState) {
        let node = self.clients.pick(&partition.replicas);
        self.log(format_args!("node {node} runs out of space"));
        LOG_DIRS.iter().for_each(|dir| self.fill_directory(node, dir));
        self.sleep_between(20_000, 60_000).await;
        if self.plan.replication_factor > self.plan.min_isr {
            self.expect_progress_of(Load::DurableProducer).await;
        }
    }

    /// Followers that cannot reach their leader leave the ISR and must not rejoin it.
    async fn disconnect_followers(&mut self, partition: &PartitionState) {
        let leader = partition.leader;
        let mut dropped = Vec::new();
        for follower in partition.followers() {
            self.cluster.disconnect(leader, follower);
        }
        for _ in 0..60 {
            self.cluster.sleep(500).await;
            let partitions = self.partitions_at(leader).await;
            let current = partitions
                .iter()
                .find(|state| (&state.topic, state.index) == (&partition.topic, partition.index));
            let Some(current) = current.filter(|current| current.leader == leader) else { return };
            assert!(
                !current.isr.iter().any(|node| dropped.contains(node)),
                "a follower rejoined the ISR although it cannot reach the leader: {current:?}"
            );
            dropped = partition.followers().into_iter().filter(|node| !current.isr.contains(node)).collect();
        }
    }

    /// Producers are waiting for followers when a reassignment removes those followers.
    async fn shrink_to_one_replica(&mut self, partition: &PartitionState) {
        let slow = self.clients.pick(&partition.followers());
        self.cluster.world.cut(&host_name(partition.leader), &host_name(slow));
        self.sleep_between(300, 1_000).await;
        self.reassign(partition, vec![partition.leader]).await;
        self.sleep_between(5_000, 25_000).await;
        self.settle().await;
        self.assert_eventually("the original replicas are restored", async |this| {
            this.reassign(partition, partition.replicas.clone()).await;
            this.cluster.sleep(2_000).await;
            this.describe_partition(&partition.topic, partition.index)
                .await
                .is_some_and(|current| current.replicas == partition.replicas)
        })
        .await;
    }

    /// The transaction coordinator cannot reach a partition's leader. Its requests to write markers time out,
    /// and it resends them later.
    async fn disconnect_coordinator(&mut self, state: &PartitionState) {
        for _ in 0..4 {
            let coordinator = self
                .describe_partition(TRANSACTION_STATE, 0)
                .await
                .map_or(state.leader, |current| current.leader);
            let index = self.clients.below(2) as i32;
            let Some(target) = self.describe_partition(TRANSACTIONAL_TOPIC, index).await else { return };
            if coordinator < 0 || target.leader < 0 || target.leader == coordinator {
                continue;
            }
            self.log(format_args!("node {coordinator} cannot reach node {}", target.leader));
            self.cluster.world.cut(&host_name(coordinator), &host_name(target.leader));
            self.sleep_between(7_000, 25_000).await;
            self.heal();
            self.sleep_between(10_000, 25_000).await;
        }
    }

    /// The transaction coordinator appends decisions that no follower replicates, reloads them after a
    /// restart, and then loses the leadership of its partition.
    async fn depose_coordinator(&mut self, state: &PartitionState) {
        let coordinator = state.leader;
        for follower in state.followers() {
            self.cluster.world.cut(&host_name(coordinator), &host_name(follower));
        }
        self.sleep_between(2_000, 10_000).await;
        for follower in state.followers() {
            self.stop(follower).await;
        }
        self.stop(coordinator).await;
        self.start(coordinator).await;
        self.sleep_between(0, 3_000).await;
        self.heal();
        for other in self.cluster.nodes.clone().into_iter().filter(|node| *node != coordinator) {
            self.cluster.disconnect(coordinator, other);
        }
        self.cluster.start_all();
        self.sleep_between(12_000, 25_000).await;
        self.heal();
    }
}
