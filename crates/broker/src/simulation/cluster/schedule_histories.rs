//! Random simulation runs of scheduled records, with the [faults](super::faults) and [losses](super::losses) of the main run.
//!
//! Every acknowledged record must arrive, no record may arrive twice, and none may be visible before it is due by the
//! client's clock. `--seeds` chooses the runs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use klamm_host::sim::SimHost;
use klamm_protocol::error_code::ErrorCode;
use klamm_util::random::Rng;

use super::client::{TOPIC, fetch_by_id_request, send_request};
use super::schedules::{SCHEDULE, locate, send};
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::simulation::share::{contents, message};

const FAULT_COUNT: usize = 8;

struct Clients<'a> {
    host: SimHost,
    nodes: &'a [i32],
    rng: RefCell<Rng>,
    is_producing: Cell<bool>,
    /// The earliest time at which each record may arrive, until it has.
    expected: RefCell<BTreeMap<String, i64>>,
    acknowledged: RefCell<BTreeSet<String>>,
    arrived_count: Cell<usize>,
}

impl Clients<'_> {
    fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    fn any_node(&self) -> i32 {
        self.nodes[self.below(self.nodes.len() as u64) as usize]
    }

    async fn pause(&self, ms_max: u64) {
        self.host.sleep_until(self.host.mono().plus_ms(1 + self.below(ms_max))).await;
    }

    async fn produce(&self) {
        for round in (0u64..).take_while(|_| self.is_producing.get()) {
            self.pause(600).await;
            let values = Vec::from_iter((0..=self.below(12)).map(|index| format!("{round}.{index}")));
            let records = Vec::from_iter(values.iter().map(|value| {
                let delay_ms = self.below(15_000);
                let due_ms = self.host.wall().plus_ms(delay_ms).0;
                self.expected.borrow_mut().insert(value.clone(), due_ms);
                match self.below(2) {
                    0 => format!("{value} klamm-delay-ms={delay_ms}"),
                    _ => format!("{value} klamm-deliver-at={due_ms}"),
                }
            }));
            if send(&self.host, self.any_node(), SCHEDULE, &records).await == Some(ErrorCode::None) {
                self.acknowledged.borrow_mut().extend(values);
            }
        }
    }

    async fn consume(&self) {
        loop {
            self.pause(300).await;
            let Some((id, leader)) = locate(&self.host, self.any_node(), TOPIC).await else { continue };
            let request = fetch_by_id_request(id, self.arrived_count.get());
            let Some(response) = send_request(&self.host, leader, &request).await else { continue };

            for (offset, values) in contents(&response.responses[0].partitions[0].records) {
                let due_ms = self.expected.borrow_mut().remove(&values[0]);
                let due_ms = due_ms.unwrap_or_else(|| panic!("{values:?} arrived again at offset {offset}"));
                assert!(self.host.wall().0 >= due_ms, "{values:?} arrived before {due_ms}");
                self.arrived_count.set(offset as usize + 1);
            }
        }
    }

    /// Waits for a moment at which `node` has just written to one of the two logs, which is often in the middle of a step.
    async fn wait_for_write(&self, cluster: &mut Cluster, node: i32) {
        let name = [TOPIC, SCHEDULE][self.below(2) as usize];
        let topic = cluster.broker(node).topics.load().by_name(name).cloned().unwrap();
        let end = || topic.partitions.load()[0].open().map(|log| log.view.limits().end.offset);
        let before = end();
        for _ in (0..500).take_while(|_| end() == before) {
            cluster.sleep(1).await;
        }
        cluster.sleep(self.below(4)).await;
    }

    async fn inject_fault(&self, cluster: &mut Cluster) {
        let node = self.any_node();
        cluster.drive(self.pause(2_000)).await;
        self.wait_for_write(cluster, node).await;
        cluster.suffer_any_fault(node, self.nodes, &mut Rng::new(self.below(u64::MAX))).await;
    }

    async fn inject_faults(&self, cluster: &mut Cluster) {
        for _ in 0..FAULT_COUNT {
            self.inject_fault(cluster).await;
        }

        self.is_producing.set(false);
        cluster.sleep(15_000).await;
        cluster
            .wait_until("nothing is pending, and the consumer has caught up", async |cluster| {
                cluster.list_offset(SCHEDULE, -1).await.is_some_and(|(_, count)| count == 0)
                    && cluster.list_offset(TOPIC, -1).await == Some((self.arrived_count.get() as i64, -1))
            })
            .await;
    }
}

async fn run_simulation(cluster: &mut Cluster, seed: u64, nodes: &[i32]) {
    cluster.start_with_schedule(nodes).await;
    cluster.set_topic_config(SCHEDULE, "delete.retention.ms", "1000").await;
    cluster.set_topic_config(SCHEDULE, "internal.segment.bytes", "8000").await;
    cluster.set_topic_config(TOPIC, "max.message.bytes", "1500").await;
    if seed % 2 == 1 {
        // After the first fault, different brokers then lead the two logs.
        let replicas = Some(nodes.iter().rev().copied().collect());
        let request = message!(alter_partition_reassignments::AlterPartitionReassignmentsRequest {
            topics [name = SCHEDULE.into(), partitions [replicas = replicas]]
        });
        assert_eq!(cluster.send_request(1, &request).await.unwrap().responses[0].partitions[0].error_code, 0);
    }

    let clients = Clients {
        host: cluster.client.clone(),
        nodes,
        rng: Rng::new(seed).into(),
        is_producing: true.into(),
        expected: RefCell::default(),
        acknowledged: RefCell::default(),
        arrived_count: Cell::default(),
    };
    tokio::select! { biased;
        () = Box::pin(clients.inject_faults(cluster)) => {}
        _ = Box::pin(async { tokio::join!(clients.produce(), clients.consume()) }) => unreachable!("the consumer never stops"),
    }

    let acknowledged = clients.acknowledged.take();
    assert_eq!(clients.expected.take().into_keys().find(|value| acknowledged.contains(value)), None);
    assert!(acknowledged.len() >= 30, "too few records were scheduled for a meaningful test");
}

fn run_seeds(count: u64, nodes: &[i32], settings: &[&str]) {
    crate::simulation::print_logs_of_a_single_seed();
    for seed in klamm_long_runs::seeds(0..count) {
        run(seed, settings, async |cluster| Box::pin(run_simulation(cluster, seed, nodes)).await);
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn scheduled_records_on_one_node_arrive_once_and_never_early() {
    run_seeds(6, &[1], &[]);
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn scheduled_records_on_three_nodes_arrive_once_and_never_early() {
    run_seeds(2, &NODES, &[STATIC_QUORUM]);
}
