//! Random runs in which faults that lose files overlap with each other, with late boots and with an operator's commands.
//!
//! The other runs wait until one loss is repaired, start every node in time, and look only at what clients get in the end. A repair
//! that passes through a state with fewer copies goes unnoticed there. These runs look at the disks after every step (see
//! [`witness`]), and let [`incidents`] strike again while a repair is under way.
//!
//! A fourth invariant is checked after each incident: a history that loses nothing raises no report, leaves no stray directory
//! to delete, and skips no offsets.

mod incidents;
mod witness;

use klamm_log::disk::Disk;
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::BatchBuilder;
use klamm_util::random::Rng;

use self::incidents::Incident;
use self::witness::Witness;
use super::client::TOPIC;
use super::faults::pick;
use super::{Cluster, DYNAMIC_QUORUM, NODES, RECOVERY_MS_MAX, STATIC_QUORUM, run};
use crate::broker::conditions::ConditionKind;
use crate::simulation::produce_request;
use crate::simulation::share::message;

const STEP_MS: u64 = 250;
/// The time in which a node must notice that files have vanished.
const DETECTION_MS: u64 = 8_000;

struct Run<'a> {
    cluster: &'a mut Cluster,
    rng: Rng,
    topic: Uuid,
    witness: Witness,
    write_count: u64,
    /// How far earlier losses have moved the offsets beyond the number of writes.
    skipped_offsets: i64,
    /// Whether the operator sends commands at random moments.
    is_operator_active: bool,
}

impl Run<'_> {
    /// Lets the cluster run, and checks the invariants after each step.
    async fn pass(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(STEP_MS) {
            self.cluster.sleep(STEP_MS.min(ms)).await;
            self.witness.check(self.cluster);
            if self.is_operator_active && self.rng.below(20) == 0 {
                self.send_any_command().await;
            }
        }
    }

    async fn until(&mut self, description: &str, mut condition: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..RECOVERY_MS_MAX / STEP_MS {
            if condition(self.cluster) {
                return;
            }
            self.pass(STEP_MS).await;
        }
        for node in self.cluster.serving() {
            println!(
                "{node}: {:?}, {:?}",
                self.cluster.partition_states(node, TOPIC),
                self.cluster.broker(node).conditions()
            );
        }
        panic!("timed out waiting until {description}");
    }

    /// Tries to write a record with a key of its own. Returns whether it was acknowledged.
    async fn try_write(&mut self) -> bool {
        self.try_write_within(1_000).await
    }

    async fn try_write_within(&mut self, timeout_ms: u64) -> bool {
        let Some(leader) = self.cluster.leading_node() else { return false };
        self.write_count += 1;
        let value = format!("value {}", self.write_count);
        let mut builder = BatchBuilder::new();
        builder.push(self.cluster.client.wall().0, Some(value.as_bytes()), Some(value.as_bytes()), &[]);
        let mut request = produce_request(TOPIC, 0, builder.build());
        request.topic_data[0].topic_id = self.topic;
        request.timeout_ms = timeout_ms as i32;

        let response = self.cluster.send_request(leader, &request).await;
        let is_acknowledged =
            response.is_some_and(|response| response.responses[0].partition_responses[0].error_code == 0);
        if is_acknowledged {
            self.witness.acknowledged.insert(value);
        }
        self.pass(10).await;
        is_acknowledged
    }

    /// Writes a few records, each in a segment of its own.
    async fn write_some(&mut self) {
        let mut missing = self.rng.between(2..=5);
        for _ in 0..RECOVERY_MS_MAX / STEP_MS {
            if self.try_write().await {
                missing -= 1;
            } else {
                self.pass(STEP_MS).await;
            }
            if missing == 0 {
                return;
            }
        }
        panic!("the partition takes no writes");
    }

    async fn elect(&mut self, is_unclean: bool) {
        let Some(node) = self.cluster.serving().pop() else { return };
        let request = message!(elect_leaders::ElectLeadersRequest {
            election_type = i8::from(is_unclean), topic_partitions = None, timeout_ms = 1_000
        });
        self.cluster.send_request(node, &request).await;
    }

    /// Makes `first` the preferred replica, and has it elected.
    async fn prefer(&mut self, first: i32) {
        let Some(node) = self.cluster.serving().pop() else { return };
        let mut replicas = NODES;
        replicas.swap(0, first as usize - 1);
        let request = message!(alter_partition_reassignments::AlterPartitionReassignmentsRequest {
            timeout_ms = 1_000, topics [name = TOPIC.into(), partitions [replicas = Some(replicas.to_vec())]]
        });
        self.cluster.send_request(node, &request).await;
        self.elect(false).await;
    }

    async fn send_any_command(&mut self) {
        if self.rng.below(3) == 0 {
            self.elect(true).await;
        } else {
            let first = pick(&mut self.rng, &NODES);
            self.prefer(first).await;
        }
    }

    /// Waits until all nodes are whole again, and has the operator accept what is reported as lost. Records may be gone only if
    /// `may_lose` is set, or if no disk had them at some time.
    async fn recover(&mut self, may_lose: bool) {
        self.cluster.heal();
        self.cluster.start_all();
        self.pass(DETECTION_MS).await;
        self.is_operator_active = false;
        self.until("every replica is whole", Cluster::is_repaired).await;
        self.witness.check_same_metadata(self.cluster);

        let is_reported = |cluster: &mut Cluster| {
            let kinds = [ConditionKind::LostRecords, ConditionKind::UnconfirmedRecords];
            NODES.iter().any(|node| kinds.iter().any(|kind| cluster.reports(*node, *kind)))
        };
        let gone = self.witness.gone(self.cluster);
        assert!(
            may_lose || gone.is_subset(&self.witness.destroyed),
            "{gone:?} are gone, although a replica had them in time"
        );
        if gone.is_empty() && !self.witness.has_lost_batch {
            self.expect_no_alarm().await;
        }
        if !gone.is_empty() {
            // The witness fails as soon as the cluster looks healthy.
            for node in NODES {
                self.cluster.stop_and_wait(node).await;
                self.cluster.start(node);
                self.until("the node is back", Cluster::is_repaired).await;
            }
        }

        for node in NODES {
            let disk = self.cluster.machine(node).disk.clone();
            let unconfirmed = self.cluster.broker(node).dirs.unconfirmed().into_keys();
            for path in self.cluster.loss_reports(node).into_iter().chain(unconfirmed) {
                disk.remove_dir_all(&path).or_else(|_| disk.remove_file(&path)).unwrap();
            }
            disk.sync_dir("/data".as_ref()).unwrap();
        }
        self.witness.accept_losses(self.cluster);
        self.until("no loss is reported", |cluster| !is_reported(cluster)).await;
        self.skipped_offsets = self.witness.end_offset().0 - self.write_count as i64;
        self.delete_created_topics().await;
    }

    /// Checks that a history that has lost nothing needs no operator, and has skipped no offsets.
    async fn expect_no_alarm(&mut self) {
        for node in NODES {
            let reports = self.cluster.loss_reports(node);
            assert!(reports.is_empty(), "nothing is lost, but node {node} reports {reports:?}");

            // A leader that was elected alone might have forgotten another replica's last records, and no disk shows whether
            // it has. That is worth a warning that expires, but only then.
            let has_doubt = self.cluster.reports(node, ConditionKind::UnconfirmedRecords);
            assert!(
                !has_doubt || self.witness.has_lone_leader,
                "node {node} doubts a leader that was compared"
            );
        }
        self.until("no stray directory is left to delete", |cluster| {
            NODES.into_iter().all(|node| cluster.lasting_strays(node).is_empty())
        })
        .await;

        let end = self.witness.end_offset();
        let end_max = self.skipped_offsets + self.write_count as i64;
        assert!(end.0 <= end_max, "nothing is lost, but the offsets have jumped from {end_max} to {end}");
    }

    /// These topics have one replica, so the next incident could lose them for good.
    async fn delete_created_topics(&mut self) {
        for name in std::mem::take(&mut self.witness.created_topics) {
            let request = message!(delete_topics::DeleteTopicsRequest {
                timeout_ms = 4_000, topics [name = Some(name.into())]
            });
            let response = self.cluster.send_request(1, &request).await;
            assert_eq!(response.map(|response| response.responses[0].error_code), Some(0));
        }
    }
}

impl Cluster {
    fn serving(&mut self) -> Vec<i32> {
        NODES.into_iter().filter(|node| self.machine(*node).status.is_serving()).collect()
    }

    fn leading_node(&mut self) -> Option<i32> {
        self.serving()
            .into_iter()
            .find(|node| self.state_of(*node).is_some_and(|state| state.leader.0 == *node))
    }

    fn state_of(&mut self, node: i32) -> Option<klamm_cluster::image::PartitionImage> {
        self.machine(node).status.is_serving().then(|| self.partition_states(node, TOPIC).remove(0))
    }

    /// Returns the names of the stray directories that only an operator would delete.
    fn lasting_strays(&mut self, node: i32) -> Vec<String> {
        let expiring = self.broker(node).dirs.unconfirmed();
        let entries = self.machine(node).disk.list_dir("/data".as_ref()).unwrap();
        let strays = entries.into_iter().map(|entry| entry.name).filter(|name| name.ends_with("-stray"));
        strays.filter(|name| !expiring.keys().any(|path| path.ends_with(name))).collect()
    }

    fn is_repaired(&mut self) -> bool {
        self.start_all();
        NODES.into_iter().all(|node| {
            self.is_synced(node)
                && !self.reports(node, ConditionKind::CorruptReplica)
                && self.state_of(node).is_some_and(|state| state.isr.len() == NODES.len())
        })
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn no_repair_or_election_makes_a_loss_worse() {
    crate::simulation::print_logs_of_a_single_seed();
    for seed in klamm_long_runs::seeds(0..2 * Incident::ALL.len() as u64) {
        let mut rng = Rng::new(seed);
        let incident = Incident::ALL[seed as usize % Incident::ALL.len()];
        let is_dedicated = incident.needs_dedicated_controller().unwrap_or_else(|| rng.below(2) == 0);
        let quorum = (!is_dedicated).then(|| pick(&mut rng, &[STATIC_QUORUM, DYNAMIC_QUORUM]));
        let snapshots = pick(&mut rng, &["1000", "1000000"]);
        let snapshots = format!("metadata.log.max.record.bytes.between.snapshots={snapshots}");

        run(seed, &Vec::from_iter(quorum.into_iter().chain([&*snapshots])), async |cluster| {
            if is_dedicated {
                cluster.use_dedicated_controller();
            }
            cluster.start_all();
            let topic = cluster.start_with_topic(&NODES).await;
            cluster.set_config(Some(TOPIC), "segment.ms", Some("1")).await;
            cluster
                .set_config(
                    Some(TOPIC),
                    "cleanup.policy",
                    Some(pick(&mut rng, &["delete", "delete", "compact"])),
                )
                .await;
            cluster.start_and_sync().await;

            let mut run = Run {
                cluster,
                rng,
                topic,
                witness: Witness::default(),
                write_count: 0,
                skipped_offsets: 0,
                is_operator_active: false,
            };
            let possible = Incident::ALL
                .into_iter()
                .filter(|next| next.needs_dedicated_controller() != Some(!is_dedicated));
            let next = pick(&mut run.rng, &Vec::from_iter(possible));
            for incident in [incident, next] {
                run.write_some().await;
                run.pass(2_000).await;
                tracing::warn!("at {} ms: {incident:?}", run.cluster.client.mono().0);
                Box::pin(run.suffer(incident)).await;
            }
        });
    }
}
