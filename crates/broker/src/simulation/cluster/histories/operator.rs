//! The operator of a simulation run. It sets up the cluster, sends administrative requests, and repairs the
//! cluster after faults.

use klamm_protocol::ids::PartitionIndex;
use klamm_protocol::messages::create_topics::CreatableTopicConfig;
use klamm_protocol::messages::elect_leaders::TopicPartitions;
use klamm_protocol::wire::Request;
use klamm_util::random::Rng;

use super::clients::{Clients, PartitionState};
use super::incidents::Incident;
use super::loads::{COMPACTED_TOPIC, Load, PLAIN_TOPIC};
use super::plan::{LOG_DIRS, Plan, Topology};
use super::transactions::TRANSACTIONAL_TOPIC;
use crate::simulation::cluster::{Cluster, NODES, Phase, RECOVERY_MS_MAX};
use crate::simulation::share::message;

const POLL_MS: u64 = 200;
/// Longer than a leader needs to detect that a follower has stopped fetching.
const SETTLE_MS: u64 = 7_000;

#[derive(Clone, Copy)]
pub(super) enum Election {
    Preferred = 0,
    Unclean = 1,
}

pub(super) struct Operator<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) clients: &'a Clients,
    pub(super) plan: &'a Plan,
}

impl<'a> Operator<'a> {
    pub(super) fn new(cluster: &'a mut Cluster, clients: &'a Clients, plan: &'a Plan) -> Self {
        Self { cluster, clients, plan }
    }

    pub(super) fn rng(&self) -> Rng {
        Rng::new(self.clients.below(u64::MAX))
    }

    pub(super) fn log(&self, event: std::fmt::Arguments<'_>) {
        tracing::warn!("at {} ms: {event}", self.clients.host.mono().0);
    }

    /// Lets the cluster run for a random time between the two bounds.
    pub(super) async fn sleep_between(&mut self, ms_min: u64, ms_max: u64) {
        self.cluster.sleep(ms_min + self.clients.below(ms_max - ms_min + 1)).await;
    }

    /// Waits until `condition` holds. Returns false if it does not hold within `ms_max`.
    pub(super) async fn wait_until(
        &mut self,
        ms_max: u64,
        mut condition: impl AsyncFnMut(&mut Self) -> bool,
    ) -> bool {
        let start = self.clients.host.mono();
        while !condition(self).await {
            if self.clients.host.mono().since_ms(start) > ms_max {
                return false;
            }
            self.cluster.sleep(POLL_MS).await;
        }
        true
    }

    /// Waits until `condition` holds. On a timeout, prints the state of the cluster and panics.
    pub(super) async fn assert_eventually(
        &mut self,
        description: &str,
        condition: impl AsyncFnMut(&mut Self) -> bool,
    ) {
        if self.wait_until(RECOVERY_MS_MAX, condition).await {
            return;
        }
        for node in self.cluster.nodes.clone() {
            let machine = self.cluster.machine(node);
            let progress = machine.process.as_ref().map(|process| process.progress.text());
            println!("node {node}: {:?}, {progress:?}, {}", machine.status.phase.get(), machine.exit_reason);
        }
        self.partitions().await.iter().for_each(|partition| println!("{partition:?}"));
        panic!("timed out waiting until {description}");
    }

    /// Returns a random broker that is in service.
    fn any_broker(&mut self) -> Option<i32> {
        let serving: Vec<_> =
            NODES.into_iter().filter(|node| self.cluster.machine(*node).status.is_serving()).collect();
        (!serving.is_empty()).then(|| self.clients.pick(&serving))
    }

    pub(super) async fn send_admin_request<R: Request>(&mut self, request: &R) -> Option<R::Response> {
        let node = self.any_broker()?;
        self.cluster.send_request(node, request).await
    }

    pub(super) async fn partitions_at(&mut self, node: i32) -> Vec<PartitionState> {
        self.cluster.drive(self.clients.partitions(node)).await.unwrap_or_default()
    }

    /// Returns all partitions according to a random broker, or an empty list if it does not respond or no
    /// broker is in service.
    pub(super) async fn partitions(&mut self) -> Vec<PartitionState> {
        let Some(node) = self.any_broker() else { return Vec::new() };
        self.partitions_at(node).await
    }

    /// Returns the current state of a partition according to a random broker.
    pub(super) async fn describe_partition(&mut self, topic: &str, index: i32) -> Option<PartitionState> {
        self.partitions().await.into_iter().find(|state| state.topic == topic && state.index == index)
    }

    pub(super) fn random_replicas(&self) -> Vec<i32> {
        let mut replicas = NODES.to_vec();
        replicas.rotate_left(self.clients.below(3) as usize);
        replicas.swap(1, 1 + self.clients.below(2) as usize);
        replicas.truncate(self.plan.replication_factor);
        replicas
    }

    pub(super) async fn set_up(&mut self) {
        self.cluster.start_all();
        self.assert_eventually("all nodes are synced", async |this| {
            NODES.into_iter().all(|node| this.cluster.is_synced(node))
        })
        .await;
        if !self.plan.has_elr {
            let request = message!(update_features::UpdateFeaturesRequest {
                feature_updates [feature = "eligible.leader.replicas.version".into(), upgrade_type = 2]
            });
            assert_eq!(self.send_admin_request(&request).await.unwrap().error_code, 0);
        }

        let compaction = [
            ("cleanup.policy", "compact"),
            ("min.cleanable.dirty.ratio", "0.01"),
            ("delete.retention.ms", "5000"),
            ("internal.segment.bytes", "1024"),
        ];
        self.create_topic(PLAIN_TOPIC, 1, &[("internal.segment.bytes", "8000")]).await;
        self.create_topic(COMPACTED_TOPIC, 1, &compaction).await;
        self.create_topic(TRANSACTIONAL_TOPIC, 2, &[]).await;

        // Compaction never leaves a gap at the end of a log, so something must write after it.
        let is_written =
            self.plan.loads.iter().any(|load| matches!(load, Load::KeyedProducer | Load::Transactions(_)));
        if self.plan.has_offset_gap && is_written {
            self.cluster.sleep(1_000).await;
            for node in NODES {
                self.cluster.kill(node);
                self.cluster.add_offset_gap(node, COMPACTED_TOPIC);
            }
            self.settle().await;
        }
    }

    async fn create_topic(
        &mut self,
        name: &'static str,
        partitions: i32,
        configs: &[(&'static str, &'static str)],
    ) {
        let mut request = message!(create_topics::CreateTopicsRequest {
            timeout_ms = 4_000, topics [name = name.into(), num_partitions = -1, replication_factor = -1]
        });
        let topic = &mut request.topics[0];
        topic.assignments.extend((0..partitions).map(|index| {
            message!(create_topics::CreatableReplicaAssignment { partition_index = index, broker_ids = self.random_replicas() })
        }));
        topic.configs.extend(configs.iter().map(|(name, value)| CreatableTopicConfig {
            name: (*name).into(),
            value: Some((*value).into()),
        }));
        let created = self.send_admin_request(&request).await.unwrap().topics.remove(0);
        assert_eq!(created.error_code, 0, "{:?}", created.error_message);
    }

    pub(super) async fn reassign(&mut self, partition: &PartitionState, replicas: Vec<i32>) {
        self.log(format_args!("reassigning {partition:?} to {replicas:?}"));
        let request = message!(alter_partition_reassignments::AlterPartitionReassignmentsRequest {
            timeout_ms = 4_000,
            topics [name = partition.topic.clone().into(), partitions [partition_index = partition.index, replicas = Some(replicas)]]
        });
        self.send_admin_request(&request).await;
    }

    pub(super) async fn elect(&mut self, election: Election, partition: &PartitionState) {
        let target =
            TopicPartitions { topic: partition.topic.clone().into(), partitions: vec![partition.index] };
        let request = message!(elect_leaders::ElectLeadersRequest {
            election_type = election as i8, topic_partitions = Some(vec![target]), timeout_ms = 4_000
        });
        self.send_admin_request(&request).await;
    }

    /// Moves a replica to a random log directory of its node.
    pub(super) async fn move_replica(&mut self, partition: &PartitionState, node: i32) {
        let path = self.clients.pick(&LOG_DIRS);
        self.log(format_args!("moving {partition:?} to {path} on node {node}"));
        let request = message!(alter_replica_log_dirs::AlterReplicaLogDirsRequest {
            dirs [path = path.into(), topics [name = partition.topic.clone().into(), partitions = vec![partition.index]]]
        });
        self.cluster.send_request(node, &request).await;
    }

    /// Deletes the records of the plain topic below a random offset that is at least `offset_min`.
    pub(super) async fn delete_records(&mut self, offset_min: i64) -> Option<()> {
        let partition = self.describe_partition(PLAIN_TOPIC, 0).await.filter(|state| state.leader >= 0)?;
        let (start, end) = self.cluster.drive(self.clients.offsets(&partition)).await?;
        let lowest = offset_min.clamp(start.min(end), end);
        let offset = lowest + self.clients.below((end - lowest + 1) as u64) as i64;
        self.log(format_args!("deleting the records below {offset}"));
        self.clients.ledger.borrow_mut().log.allow_deletion_below(offset);
        let request = message!(delete_records::DeleteRecordsRequest {
            timeout_ms = 1_000, topics [name = PLAIN_TOPIC.into(), partitions [offset = offset]]
        });
        let response = self.cluster.drive(self.clients.send_request(partition.leader, &request, 2)).await?;
        let is_confirmed = response.topics[0].partitions[0].error_code == 0;
        is_confirmed.then(|| self.clients.ledger.borrow_mut().log.confirmed_start = offset)
    }

    pub(super) fn cut_power(&mut self, node: i32) {
        self.log(format_args!("cutting the power of node {node}"));
        self.cluster.crash(node);
    }

    /// Sends SIGTERM to a node and kills it if it takes too long to stop, as a service manager does.
    pub(super) async fn stop_cleanly(&mut self, node: i32) {
        self.log(format_args!("stopping node {node}"));
        self.cluster.terminate(node);
        self.wait_until(40_000, async |this| this.cluster.machine(node).process.is_none()).await;
        self.cluster.kill(node);
    }

    /// Stops a node's process in a randomly chosen way.
    pub(super) async fn stop(&mut self, node: i32) {
        match self.clients.below(4) {
            0 => self.cut_power(node),
            1 => {
                self.log(format_args!("killing node {node}"));
                self.cluster.kill(node);
            }
            _ => self.stop_cleanly(node).await,
        }
    }

    /// Starts a node and waits a limited time for it to serve. It cannot serve without a majority of the
    /// controllers.
    pub(super) async fn start(&mut self, node: i32) {
        self.log(format_args!("starting node {node}"));
        self.cluster.start(node);
        self.wait_until(15_000, async |this| this.cluster.machine(node).status.phase.get() == Phase::Serving)
            .await;
    }

    pub(super) fn heal(&mut self) {
        self.cluster.heal();
        for node in self.cluster.nodes.clone() {
            let disk = self.cluster.machine(node).disk.clone();
            LOG_DIRS.iter().for_each(|dir| disk.set_dir_capacity_bytes(dir.as_ref(), None));
            drop(disk.take_journal());
        }
    }

    async fn is_healthy(&mut self) -> bool {
        for node in NODES {
            let is_fully_replicated =
                |state: &PartitionState| state.leader >= 0 && state.isr.len() == state.replicas.len();
            if !self.cluster.is_synced(node)
                || !self.partitions_at(node).await.iter().all(is_fully_replicated)
            {
                return false;
            }
        }
        self.plan.topology == Topology::DedicatedController || self.cluster.has_voters(&NODES).await
    }

    /// Ends all faults, and waits until all nodes are serving and all replicas are in sync.
    pub(super) async fn settle(&mut self) {
        self.log(format_args!("repairing everything"));
        self.heal();
        for wait_ms in [SETTLE_MS, 0] {
            self.assert_eventually("the cluster is healthy", async |this| {
                this.cluster.start_all();
                this.is_healthy().await
            })
            .await;
            self.cluster.sleep(wait_ms).await;
        }
        self.log(format_args!("the cluster is healthy"));
        NODES.into_iter().for_each(|node| self.expect_no_false_alarm(node));
    }

    /// Checks that a history that loses nothing raises no report and skips no offsets.
    fn expect_no_false_alarm(&mut self, node: i32) {
        /// More records than any run writes, and fewer than a replica skips after a crash.
        const RECORDS_MAX: i64 = 1_000_000;

        let Some(broker) = self.cluster.machine(node).status.broker.borrow().upgrade() else { return };
        let may_lose = self.plan.incidents.contains(&Incident::UncleanElection);
        assert!(may_lose || self.cluster.loss_reports(node).is_empty(), "{:?}", broker.conditions());

        let topics = broker.topics.load();
        let plain = topics.by_name(PLAIN_TOPIC).and_then(|topic| topic.replica(PartitionIndex(0)).ok());
        let end = plain.map_or(0, |replica| replica.view.limits().end.offset.0);
        assert!(may_lose || end < RECORDS_MAX, "nothing is lost, but the offsets have jumped to {end}");
        assert!(
            self.plan.sickness.is_some() || broker.metrics.replica_repairs.get() == 0,
            "node {node} has repaired an intact replica"
        );
    }
}
