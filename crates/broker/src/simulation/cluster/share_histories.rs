//! Random simulation runs of a share group on one node and on three, with lost connections and the
//! [faults](super::faults) and [losses](super::losses) of the main run.
//!
//! The tests check these invariants:
//!
//! - A record is never redelivered after the broker has confirmed that it was accepted or rejected.
//! - With retry backoff, which every second run has, no record returns early after a confirmed release.
//! - No record is held by two members under the same leader.
//! - At the end, every record that was produced after the group's first fetch was either accepted or is in
//!   the dead-letter topic, because it was rejected or reached the delivery limit.
//!
//! `--seeds` chooses the runs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use klamm_host::sim::SimHost;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::share_fetch::ShareFetchResponse;
use klamm_protocol::time::MonoMs;
use klamm_util::random::Rng;

use super::client::{create_topic_request, describe_partition, fetch_by_id_request, produce};
use super::{Cluster, NODES, STATIC_QUORUM, host_name, run};
use crate::peers::connection::{Peer, with_timeout};
use crate::security::OutboundIdentity;
use crate::simulation::codes::{GROUP_RESOURCE, TOPIC_RESOURCE};
use crate::simulation::share::{
    ACCEPT, REJECT, RELEASE, Session, acquired, alter_offsets_request, contents, describe_offsets_request,
    find_coordinator_request, heartbeat, message, partitions, set_config_request, share_version,
};

const SETTINGS: [&str; 8] = [
    "group.share.min.record.lock.duration.ms=1000",
    "group.share.record.lock.duration.ms=1000",
    "group.share.delivery.count.limit=3",
    "group.share.partition.max.record.locks=100",
    "share.coordinator.state.topic.num.partitions=3",
    "share.coordinator.snapshot.update.records.per.snapshot=7",
    "share.coordinator.state.topic.prune.interval.ms=700",
    "share.coordinator.write.timeout.ms=600",
];
const LOCK_MS: u64 = 1_000;
const DELIVERY_LIMIT: i16 = 3;
const FAULT_COUNT: usize = 6;
const REQUEST_TIMEOUT_MS: u64 = 3_000;

/// The state of the records as the clients have observed it.
#[derive(Default)]
struct Ledger {
    produced: BTreeSet<i64>,
    /// The acknowledgements that were sent, as offset and type, whether or not a response arrived.
    sent_acks: BTreeSet<(i64, i8)>,
    completed: BTreeSet<i64>,
    /// For each released offset, the delivery count of the last release that the broker confirmed.
    released: BTreeMap<i64, i16>,
    /// For the same releases, the earliest time of the next delivery.
    retry_at: BTreeMap<i64, MonoMs>,
    held: BTreeMap<i64, Acquisition>,
}

#[derive(Clone, Copy)]
struct Acquisition {
    worker: u64,
    leader_epoch: i32,
    expires_at: MonoMs,
}

struct Clients<'a> {
    host: SimHost,
    nodes: &'a [i32],
    topic: Uuid,
    backoff_ms: u64,
    rng: RefCell<Rng>,
    ledger: RefCell<Ledger>,
    is_producing: Cell<bool>,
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
        while self.is_producing.get() {
            self.pause(300).await;
            let Some((_, partition)) = describe_partition(&self.host, self.any_node()).await else {
                continue;
            };
            let burst = (0..self.below(6)).map(|_| produce(&self.host, partition.leader_id, self.topic, "x"));
            let responses =
                join_all(burst).await.into_iter().flatten().filter(|response| response.error_code == 0);
            self.ledger.borrow_mut().produced.extend(responses.map(|response| response.base_offset));
        }
    }

    async fn run_worker(&self, worker: u64) {
        for number in 0..u64::MAX {
            self.pause(200).await;
            self.run_session(
                Session { member: format!("{worker} {number}"), topic: self.topic, epoch: 0 },
                worker,
            )
            .await;
            self.ledger.borrow_mut().held.retain(|_, acquisition| acquisition.worker != worker);
        }
    }

    /// Fetches and acknowledges records in one share session until the connection is lost.
    async fn run_session(&self, mut session: Session, worker: u64) -> Option<()> {
        let host = &self.host;
        let caller = OutboundIdentity::plain("member".to_owned());
        let (_, partition) = describe_partition(host, self.any_node()).await?;
        let mut peer = with_timeout(
            host,
            REQUEST_TIMEOUT_MS,
            Peer::connect(host, &host_name(partition.leader_id), 9092, &caller),
        )
        .await
        .ok()?;

        loop {
            let acquisition = Acquisition {
                worker,
                leader_epoch: partition.leader_epoch,
                expires_at: host.mono().plus_ms(LOCK_MS),
            };
            let request = session.fetch(1 + self.below(5) as i32, 300);
            let fetched;
            (peer, fetched) = with_timeout(host, REQUEST_TIMEOUT_MS, peer.send(&request, 2)).await.ok()?;
            if fetched.error_code != 0 || partitions(&fetched).any(|partition| partition.error_code != 0) {
                return None;
            }

            for (offset, count) in self.check_delivery(&fetched, acquisition, partition.leader_id).await {
                self.pause(20).await;
                let kind = match self.below(20) {
                    0 => return None,
                    1 => continue,
                    2 => REJECT,
                    3..8 => RELEASE,
                    _ => ACCEPT,
                };

                self.ledger.borrow_mut().held.retain(|held_offset, acquisition| {
                    (*held_offset, acquisition.worker) != (offset, worker)
                });
                self.ledger.borrow_mut().sent_acks.insert((offset, kind));
                let retry_at = host.mono().plus_ms(self.backoff_ms);
                let response;
                (peer, response) = with_timeout(
                    host,
                    REQUEST_TIMEOUT_MS,
                    peer.send(&session.acknowledge(offset, offset, kind), 2),
                )
                .await
                .ok()?;

                let mut ledger = self.ledger.borrow_mut();
                match (response.responses.first()?.partitions[0].error_code, kind) {
                    (0, RELEASE) => {
                        ledger.released.insert(offset, count);
                        ledger.retry_at.insert(offset, retry_at);
                    }
                    (0, _) => ledger.completed.extend([offset]),
                    _ => {}
                }
            }
        }
    }

    /// Checks the records in a ShareFetch response, and returns their offsets and delivery counts.
    async fn check_delivery(
        &self,
        fetched: &ShareFetchResponse,
        acquisition: Acquisition,
        leader: i32,
    ) -> Vec<(i64, i16)> {
        let sent: Vec<_> = partitions(fetched)
            .flat_map(|partition| contents(&partition.records))
            .map(|record| record.0)
            .collect();
        let expand_range = |(first, last, count)| (first..=last).map(move |offset| (offset, count));
        let delivered: Vec<_> = acquired(fetched).into_iter().flat_map(expand_range).collect();

        let mut overlaps = Vec::new();
        for (offset, count) in &delivered {
            let mut ledger = self.ledger.borrow_mut();
            assert!(
                *offset > 0
                    && sent.contains(offset)
                    && *count <= DELIVERY_LIMIT + i16::from(self.backoff_ms > 0),
                "unexpected delivery of offset {offset} with delivery count {count}"
            );
            assert!(
                !ledger.completed.contains(offset),
                "offset {offset} was redelivered after it had been acknowledged"
            );
            assert!(
                ledger.released.get(offset) < Some(count),
                "the delivery count of offset {offset} did not increase after a release"
            );
            assert!(
                ledger.retry_at.get(offset) <= Some(&self.host.mono()),
                "offset {offset} was retried early"
            );
            overlaps.extend(
                ledger.held.insert(*offset, acquisition).filter(|other| self.host.mono() < other.expires_at),
            );
        }

        for other in overlaps {
            let epoch =
                describe_partition(&self.host, leader).await.map(|(_, partition)| partition.leader_epoch);
            assert_ne!(epoch, Some(other.leader_epoch), "one of {delivered:?} is held by two members");
        }
        delivered
    }

    async fn inject_faults(&self, cluster: &mut Cluster) {
        for _ in 0..FAULT_COUNT {
            let node = self.any_node();
            cluster.drive(self.pause(2_000)).await;
            cluster.suffer_any_fault(node, self.nodes, &mut Rng::new(self.below(u64::MAX))).await;
        }

        self.is_producing.set(false);
        cluster.sleep(6_000).await;
        cluster
            .wait_until("the group's lag is zero", async |cluster| {
                cluster.start_offset_and_lag().await.is_some_and(|(_, lag)| lag == 0)
            })
            .await;
    }
}

impl Cluster {
    async fn coordinator(&mut self) -> Option<i32> {
        Some(self.send_request(1, &find_coordinator_request(0, "g")).await?.coordinators[0].node_id)
    }

    async fn start_offset_and_lag(&mut self) -> Option<(i64, i64)> {
        let node = self.coordinator().await?;
        let described = self
            .send_request(node, &describe_offsets_request())
            .await?
            .groups
            .pop()?
            .topics
            .pop()?
            .partitions
            .pop()?;
        Some((described.start_offset, described.lag))
    }

    /// Starts the nodes and creates an empty share group whose start offset is after the topic's first
    /// record. Returns the IDs of that topic and of the dead-letter topic.
    pub(super) async fn start_with_share_group(&mut self, nodes: &[i32]) -> (Uuid, Uuid) {
        let topic = self.start_with_topic(nodes).await;
        let reversed_nodes: Vec<_> = nodes.iter().copied().rev().collect();
        let dead_letter_topic =
            self.send_request(1, &create_topic_request("dlq.t", &reversed_nodes)).await.unwrap().topics[0]
                .topic_id;
        self.send_request(
            1,
            &set_config_request(TOPIC_RESOURCE, "dlq.t", "errors.deadletterqueue.group.enable", "true"),
        )
        .await;
        self.send_request(
            1,
            &set_config_request(GROUP_RESOURCE, "g", "errors.deadletterqueue.topic.name", "dlq.t"),
        )
        .await;
        assert_eq!(self.send_request(1, &share_version(2)).await.unwrap().error_code, 0);

        self.produce(1, topic, "before").await;
        self.wait_until("the group has a start offset", async |cluster| {
            let node = cluster.coordinator().await.unwrap();
            cluster.send_request(node, &heartbeat(0)).await;
            cluster.send_request(node, &heartbeat(-1)).await;
            cluster.send_request(1, &Session { member: "m".to_owned(), topic, epoch: 0 }.fetch(1, 0)).await;
            cluster.start_offset_and_lag().await == Some((1, 0))
        })
        .await;
        (topic, dead_letter_topic)
    }
}

async fn run_simulation(cluster: &mut Cluster, seed: u64, nodes: &[i32]) {
    let (topic, dead_letter_topic) = cluster.start_with_share_group(nodes).await;
    let host = cluster.client.clone();
    let (backoff_ms, text) = [(0, ""), (2_500, "2500")][seed as usize % 2];
    cluster
        .send_request(1, &set_config_request(GROUP_RESOURCE, "g", "klamm.share.retry.backoff.ms", text))
        .await;
    cluster.sleep(500).await;
    let rng = Rng::new(seed).into();
    let clients = Clients {
        host,
        nodes,
        topic,
        backoff_ms,
        rng,
        ledger: RefCell::default(),
        is_producing: true.into(),
    };

    let workload =
        async { tokio::join!(clients.produce(), join_all((0..3).map(|worker| clients.run_worker(worker)))) };
    tokio::select! { biased;
        () = Box::pin(clients.inject_faults(cluster)) => {}
        _ = Box::pin(workload) => unreachable!("the members never stop"),
    }

    let Ledger { produced, sent_acks, .. } = clients.ledger.take();
    let mut dead_lettered = BTreeSet::new();
    for node in nodes {
        let fetched = cluster.send_request(*node, &fetch_by_id_request(dead_letter_topic, 0)).await.unwrap();
        for (_, values) in contents(&fetched.responses[0].partitions[0].records) {
            let offset = values[3].parse().unwrap();
            let count = values[5].parse();
            assert!(
                count.is_ok_and(|count: i16| count >= DELIVERY_LIMIT)
                    || sent_acks.contains(&(offset, REJECT)),
                "{values:?}"
            );
            dead_lettered.insert(offset);
        }
    }

    let skipped = produced
        .iter()
        .find(|offset| !sent_acks.contains(&(**offset, ACCEPT)) && !dead_lettered.contains(offset));
    assert_eq!(skipped, None);
    assert!(produced.len() >= 10, "too few records were produced for a meaningful test");
    println!("{} records, {} dead letters", produced.len(), dead_lettered.len());
}

fn run_seeds(count: u64, nodes: &[i32], extra_settings: &[&str]) {
    crate::simulation::print_logs_of_a_single_seed();
    for seed in klamm_long_runs::seeds(0..count) {
        run(seed, &[&SETTINGS, extra_settings].concat(), async |cluster| {
            Box::pin(run_simulation(cluster, seed, nodes)).await
        });
    }
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn share_group_on_one_node_neither_loses_nor_repeats_records() {
    run_seeds(8, &[1], &[]);
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn share_group_on_three_nodes_neither_loses_nor_repeats_records() {
    run_seeds(3, &NODES, &[STATIC_QUORUM]);
}

#[test]
fn offsets_are_altered_and_deleted_when_leader_and_coordinators_are_on_different_brokers() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.start_all();
        for (topic, node) in [("__consumer_offsets", 2), ("__share_group_state", 3)] {
            cluster
                .wait_until("the internal topic is created", async |cluster| {
                    cluster
                        .send_request(1, &create_topic_request(topic, &[node]))
                        .await
                        .is_some_and(|response| response.topics[0].error_code == 0)
                })
                .await;
        }
        let (topic, _) = cluster.start_with_share_group(&NODES).await;

        assert_eq!(
            cluster.send_request(2, &alter_offsets_request(0)).await.unwrap().responses[0].partitions[0]
                .error_code,
            0
        );
        assert_eq!(cluster.start_offset_and_lag().await, Some((0, 1)));
        let request = Session { member: "m".to_owned(), topic, epoch: 0 }.fetch(1, 0);
        assert_eq!(acquired(&cluster.send_request(1, &request).await.unwrap()), [(0, 0, 1)]);

        // An altered offset also takes effect in a session that has outlived its member and has no state to
        // write.
        let host = cluster.client.clone();
        let caller = OutboundIdentity::plain("member".to_owned());
        let mut session = Session { member: "stays".to_owned(), topic, epoch: 0 };
        let mut peer = Peer::connect(&host, &host_name(1), 9092, &caller).await.ok().unwrap();
        for count in [2, 1] {
            let fetched;
            (peer, fetched) = cluster.drive(peer.send(&session.fetch(1, 20_000), 2)).await.ok().unwrap();
            assert_eq!(acquired(&fetched), [(0, 0, count)]);
            (peer, _) = cluster.drive(peer.send(&session.acknowledge(0, 0, ACCEPT), 2)).await.ok().unwrap();
            assert_eq!(cluster.send_request(2, &alter_offsets_request(0)).await.unwrap().error_code, 0);
        }
        assert_eq!(cluster.send_request(3, &request).await.unwrap().node_endpoints[0].node_id, 1);

        let deletion = message!(delete_groups::DeleteGroupsRequest { groups_names = vec!["g".into()] });
        assert_eq!(cluster.send_request(2, &deletion).await.unwrap().results[0].error_code, 0);
        assert_eq!(acquired(&cluster.send_request(1, &request).await.unwrap()), []);
    });
}
