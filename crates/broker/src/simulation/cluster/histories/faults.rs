//! Individual faults and administrative actions. They may overlap in any way, and none of them may cause the
//! loss of a committed record.

use super::incidents::Incident;
use super::operator::{Election, Operator};
use super::plan::LOG_DIRS;
use crate::simulation::cluster::faults::MachineFault;

/// The clients work for at least this long, in simulated time.
const LOAD_MS_MIN: u64 = 70_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Machine(MachineFault),
    FullDirectory,
    MoveBetweenDirectories,
    DeleteRecords,
    Reassignment,
    PreferredElection,
}

impl Fault {
    pub(super) fn all() -> Vec<Self> {
        let others = [
            Self::FullDirectory,
            Self::MoveBetweenDirectories,
            Self::DeleteRecords,
            Self::Reassignment,
            Self::PreferredElection,
        ];
        MachineFault::ALL.map(Self::Machine).into_iter().chain(others).collect()
    }
}

impl Operator<'_> {
    /// Injects the plan's faults and incidents, mixed with repairs. The cluster is healthy when this returns.
    pub(super) async fn inject_faults(&mut self) {
        for step in 0..self.plan.step_count {
            if let Some(sickness) = self.plan.sickness.filter(|_| step == self.plan.step_count / 2) {
                Box::pin(self.run_incident(Incident::SickNode(sickness))).await;
            }

            let ms_max = self.clients.pick(&[100, 4_000, 4_000, 15_000]);
            self.sleep_between(0, ms_max).await;
            match self.clients.below(12) {
                0 | 1 => {
                    self.log(format_args!("ending all faults"));
                    self.heal();
                }
                2..5 => {
                    self.log(format_args!("starting all nodes"));
                    self.cluster.start_all();
                }
                5 | 6 if self.plan.has_balancer => self.sleep_between(10_000, 20_000).await,
                5 | 6 => Box::pin(self.run_incident(self.clients.pick(&self.plan.incidents))).await,
                _ if self.plan.faults.is_empty() => {}
                _ => self.inject_fault(self.clients.pick(&self.plan.faults)).await,
            }
        }
        self.settle().await;

        // One fault can stop all writes for most of a short run.
        self.cluster.sleep(LOAD_MS_MIN.saturating_sub(self.cluster.client.mono().0)).await;
    }

    async fn inject_fault(&mut self, fault: Fault) {
        let node = self.clients.pick(&self.cluster.nodes);
        match fault {
            Fault::Machine(fault) => self.cluster.inject(fault, node, &mut self.rng()),
            Fault::FullDirectory => self.fill_directory(node, self.clients.pick(&LOG_DIRS)),
            Fault::DeleteRecords => drop(self.delete_records(0).await),
            Fault::MoveBetweenDirectories | Fault::Reassignment | Fault::PreferredElection => {
                self.alter_random_partition(fault).await;
            }
        }
    }

    pub(super) fn fill_directory(&mut self, node: i32, dir: &str) {
        self.log(format_args!("filling {dir} on node {node}"));
        let disk = &self.cluster.machine(node).disk;
        disk.set_dir_capacity_bytes(dir.as_ref(), Some(disk.dir_used_bytes(dir.as_ref())));
    }

    async fn alter_random_partition(&mut self, fault: Fault) {
        let partitions = self.partitions().await;
        if partitions.is_empty() {
            return;
        }
        let partition = self.clients.pick(&partitions);
        match fault {
            Fault::MoveBetweenDirectories => {
                self.move_replica(&partition, self.clients.pick(&partition.replicas)).await
            }
            Fault::Reassignment => self.reassign(&partition, self.random_replicas()).await,
            _ => self.elect(Election::Preferred, &partition).await,
        }
    }
}
