//! Random simulation runs of a share group on one node and on three, with kills, power cuts, clean stops,
//! full disks and lost connections.
//!
//! The tests check these invariants:
//!
//! - A record is never redelivered after the broker has confirmed that it was accepted or rejected.
//! - No record is held by two members under the same leader.
//! - At the end, every record that was produced after the group's first fetch was either accepted or is in
//!   the dead-letter topic, because it was rejected or reached the delivery limit.
//!
//! `KLAMM_SHARE_SEEDS` sets the number of runs, and `KLAMM_SHARE_SEED` sets the first seed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use klamm_host::Host;
use klamm_host::sim::SimHost;
use klamm_log::disk::Draw;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::share_fetch::ShareFetchResponse;
use klamm_protocol::time::MonoMs;

use super::client::{creation, fetch, look, send};
use super::{Cluster, NODES, STATIC, name, run};
use crate::peers::connection::{Peer, within};
use crate::security::Caller;
use crate::simulation::share::{
    ACCEPT, OF_GROUP, OF_TOPIC, REJECT, RELEASE, Session, acquired, altering, contents, describing, finding,
    heartbeat, message, partitions, setting, share_version,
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
const FAULTS: usize = 6;
const ANSWER_MS_MAX: u64 = 3_000;

/// The state of the records as the clients have observed it.
#[derive(Default)]
struct Ledger {
    produced: BTreeSet<i64>,
    /// The acknowledgements that were sent, as offset and type, whether or not a response arrived.
    said: BTreeSet<(i64, i8)>,
    done: BTreeSet<i64>,
    /// For each released offset, the delivery count of the last release that the broker confirmed.
    released: BTreeMap<i64, i16>,
    held: BTreeMap<i64, Hold>,
}

#[derive(Clone, Copy)]
struct Hold {
    worker: u64,
    leader_epoch: i32,
    until: MonoMs,
}

struct Clients<'a> {
    host: SimHost,
    nodes: &'a [i32],
    topic: Uuid,
    draw: RefCell<Draw>,
    ledger: RefCell<Ledger>,
    is_producing: Cell<bool>,
}

impl Clients<'_> {
    fn below(&self, bound: u64) -> u64 {
        self.draw.borrow_mut().below(bound)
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
            let Some((_, partition)) = look(&self.host, self.any_node()).await else { continue };
            let burst = (0..self.below(6)).map(|_| send(&self.host, partition.leader_id, self.topic, "x"));
            let answers = join_all(burst).await.into_iter().flatten().filter(|it| it.error_code == 0);
            self.ledger.borrow_mut().produced.extend(answers.map(|it| it.base_offset));
        }
    }

    async fn work(&self, worker: u64) {
        for number in 0u64.. {
            self.pause(200).await;
            self.work_in(
                Session { member: format!("{worker} {number}"), topic: self.topic, epoch: 0 },
                worker,
            )
            .await;
            self.ledger.borrow_mut().held.retain(|_, hold| hold.worker != worker);
        }
    }

    /// Fetches and acknowledges records in one share session until the connection is lost.
    async fn work_in(&self, mut session: Session, worker: u64) -> Option<()> {
        let host = &self.host;
        let caller = Caller::plain("member".to_owned());
        let (_, partition) = look(host, self.any_node()).await?;
        let mut peer =
            within(host, ANSWER_MS_MAX, Peer::connect(host, &name(partition.leader_id), 9092, &caller))
                .await
                .ok()?;
        loop {
            let hold =
                Hold { worker, leader_epoch: partition.leader_epoch, until: host.mono().plus_ms(LOCK_MS) };
            let request = session.fetch(1 + self.below(5) as i32, 300);
            let fetched;
            (peer, fetched) = within(host, ANSWER_MS_MAX, peer.ask(&request, 2)).await.ok()?;
            if fetched.error_code != 0 || partitions(&fetched).any(|it| it.error_code != 0) {
                return None;
            }
            for (offset, count) in self.receive(&fetched, hold, partition.leader_id).await {
                self.pause(20).await;
                let kind = match self.below(20) {
                    0 => return None,
                    1 => continue,
                    2 => REJECT,
                    3..8 => RELEASE,
                    _ => ACCEPT,
                };
                self.ledger.borrow_mut().held.retain(|at, hold| (*at, hold.worker) != (offset, worker));
                self.ledger.borrow_mut().said.insert((offset, kind));
                let answer;
                (peer, answer) =
                    within(host, ANSWER_MS_MAX, peer.ask(&session.acknowledge(offset, offset, kind), 2))
                        .await
                        .ok()?;
                let mut ledger = self.ledger.borrow_mut();
                match (answer.responses.first()?.partitions[0].error_code, kind) {
                    (0, RELEASE) => ledger.released.extend([(offset, count)]),
                    (0, _) => ledger.done.extend([offset]),
                    _ => {}
                }
            }
        }
    }

    /// Checks the records in a ShareFetch response, and returns their offsets and delivery counts.
    async fn receive(&self, fetched: &ShareFetchResponse, hold: Hold, leader: i32) -> Vec<(i64, i16)> {
        let sent: Vec<_> = partitions(fetched).flat_map(|it| contents(&it.records)).map(|it| it.0).collect();
        let each = |(first, last, count)| (first..=last).map(move |offset| (offset, count));
        let delivered: Vec<_> = acquired(fetched).into_iter().flat_map(each).collect();
        let mut overlaps = Vec::new();
        for (offset, count) in &delivered {
            let mut ledger = self.ledger.borrow_mut();
            assert!(
                *offset > 0 && sent.contains(offset) && *count <= DELIVERY_LIMIT,
                "unexpected delivery of offset {offset} with delivery count {count}"
            );
            assert!(
                !ledger.done.contains(offset),
                "offset {offset} was redelivered after it had been acknowledged"
            );
            assert!(
                ledger.released.get(offset) < Some(count),
                "the delivery count of offset {offset} did not increase after a release"
            );
            overlaps.extend(ledger.held.insert(*offset, hold).filter(|other| self.host.mono() < other.until));
        }
        for other in overlaps {
            let epoch = look(&self.host, leader).await.map(|(_, partition)| partition.leader_epoch);
            assert_ne!(epoch, Some(other.leader_epoch), "one of {delivered:?} is held by two members");
        }
        delivered
    }

    async fn cause_faults(&self, cluster: &mut Cluster) {
        for _ in 0..FAULTS {
            let node = self.any_node();
            cluster.during(self.pause(2_000)).await;
            match self.below(6) {
                0 => cluster.kill(node),
                1 | 2 => cluster.cut_power(node),
                3 => {
                    cluster.terminate(node);
                    cluster.last_words(node).await;
                }
                _ => cluster.machine(node).disk.set_capacity_bytes(Some(0)),
            }
            cluster.during(self.pause(2_000)).await;
            if self.nodes.len() > 1 {
                cluster.calm().await;
            } else {
                cluster.machine(node).disk.set_capacity_bytes(None);
                cluster.start(node);
                cluster
                    .until("the node is serving", async |cluster| cluster.look(node).await.is_some())
                    .await;
            }
        }
        self.is_producing.set(false);
        cluster.pass(6_000).await;
        cluster
            .until("the group's lag is zero", async |cluster| {
                cluster.start_and_lag().await.is_some_and(|(_, lag)| lag == 0)
            })
            .await;
    }
}

impl Cluster {
    async fn coordinator(&mut self) -> Option<i32> {
        Some(self.ask(1, &finding(0, "g")).await?.coordinators[0].node_id)
    }

    async fn start_and_lag(&mut self) -> Option<(i64, i64)> {
        let node = self.coordinator().await?;
        let described = self.ask(node, &describing()).await?.groups.pop()?.topics.pop()?.partitions.pop()?;
        Some((described.start_offset, described.lag))
    }

    /// Starts the nodes and creates an empty share group whose start offset is after the topic's first
    /// record. Returns the ids of that topic and of the dead-letter topic.
    pub(super) async fn begin_queue(&mut self, nodes: &[i32]) -> (Uuid, Uuid) {
        let topic = self.begin(nodes).await;
        let others_first: Vec<_> = nodes.iter().copied().rev().collect();
        let letters = self.ask(1, &creation("dlq.t", &others_first)).await.unwrap().topics[0].topic_id;
        self.ask(1, &setting(OF_TOPIC, "dlq.t", "errors.deadletterqueue.group.enable", "true")).await;
        self.ask(1, &setting(OF_GROUP, "g", "errors.deadletterqueue.topic.name", "dlq.t")).await;
        assert_eq!(self.ask(1, &share_version(2)).await.unwrap().error_code, 0);
        self.send(1, topic, "before").await;
        self.until("the group has a start offset", async |cluster| {
            let node = cluster.coordinator().await.unwrap();
            cluster.ask(node, &heartbeat(0)).await;
            cluster.ask(node, &heartbeat(-1)).await;
            cluster.ask(1, &Session { member: "m".to_owned(), topic, epoch: 0 }.fetch(1, 0)).await;
            cluster.start_and_lag().await == Some((1, 0))
        })
        .await;
        (topic, letters)
    }
}

async fn history(cluster: &mut Cluster, seed: u64, nodes: &[i32]) {
    let (topic, letters) = cluster.begin_queue(nodes).await;
    let host = cluster.client.clone();
    let draw = Draw::new(seed).into();
    let clients = Clients { host, nodes, topic, draw, ledger: RefCell::default(), is_producing: true.into() };
    let working =
        async { tokio::join!(clients.produce(), join_all((0..3).map(|worker| clients.work(worker)))) };
    tokio::select! { biased;
        () = Box::pin(clients.cause_faults(cluster)) => {}
        _ = Box::pin(working) => unreachable!("the members never stop"),
    }
    let Ledger { produced, said, .. } = clients.ledger.take();
    let mut given_up = BTreeSet::new();
    for node in nodes {
        let fetched = cluster.ask(*node, &fetch(letters, 0)).await.unwrap();
        for (_, values) in contents(&fetched.responses[0].partitions[0].records) {
            let offset = values[3].parse().unwrap();
            let count = values[5].parse();
            assert!(count == Ok(DELIVERY_LIMIT) || said.contains(&(offset, REJECT)), "{values:?}");
            given_up.insert(offset);
        }
    }
    let skipped =
        produced.iter().find(|offset| !said.contains(&(**offset, ACCEPT)) && !given_up.contains(offset));
    assert_eq!(skipped, None);
    assert!(produced.len() >= 10, "too few records were produced for a meaningful test");
    println!("{} records, {} dead letters", produced.len(), given_up.len());
}

fn histories(count: u64, nodes: &[i32], more: &[&str]) {
    let asked = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = asked("KLAMM_SHARE_SEED").unwrap_or(0);
    for seed in first..first + asked("KLAMM_SHARE_SEEDS").unwrap_or(count) {
        println!("KLAMM_SHARE_SEED={seed}");
        run(seed, &[&SETTINGS, more].concat(), async |cluster| Box::pin(history(cluster, seed, nodes)).await);
    }
}

#[test]
fn share_group_on_one_node_neither_loses_nor_repeats_records() {
    histories(8, &[1], &[]);
}

#[test]
fn share_group_on_three_nodes_neither_loses_nor_repeats_records() {
    histories(3, &NODES, &[STATIC]);
}

#[test]
fn offsets_are_altered_and_deleted_when_leader_and_coordinators_are_on_different_brokers() {
    run(1, &[STATIC], async |cluster| {
        cluster.start_all();
        for (topic, node) in [("__consumer_offsets", 2), ("__share_group_state", 3)] {
            cluster
                .until("the internal topic is created", async |cluster| {
                    cluster
                        .ask(1, &creation(topic, &[node]))
                        .await
                        .is_some_and(|it| it.topics[0].error_code == 0)
                })
                .await;
        }
        let (topic, _) = cluster.begin_queue(&NODES).await;
        assert_eq!(cluster.ask(2, &altering(0)).await.unwrap().responses[0].partitions[0].error_code, 0);
        assert_eq!(cluster.start_and_lag().await, Some((0, 1)));
        let request = Session { member: "m".to_owned(), topic, epoch: 0 }.fetch(1, 0);
        assert_eq!(acquired(&cluster.ask(1, &request).await.unwrap()), [(0, 0, 1)]);
        // An altered offset also takes effect in a session that has outlived its member and has no state to
        // write.
        let host = cluster.client.clone();
        let caller = Caller::plain("member".to_owned());
        let mut session = Session { member: "stays".to_owned(), topic, epoch: 0 };
        let mut peer = Peer::connect(&host, &name(1), 9092, &caller).await.ok().unwrap();
        for count in [2, 1] {
            let fetched;
            (peer, fetched) = cluster.during(peer.ask(&session.fetch(1, 20_000), 2)).await.ok().unwrap();
            assert_eq!(acquired(&fetched), [(0, 0, count)]);
            (peer, _) = cluster.during(peer.ask(&session.acknowledge(0, 0, ACCEPT), 2)).await.ok().unwrap();
            assert_eq!(cluster.ask(2, &altering(0)).await.unwrap().error_code, 0);
        }
        assert_eq!(cluster.ask(3, &request).await.unwrap().node_endpoints[0].node_id, 1);
        let deletion = message!(delete_groups::DeleteGroupsRequest { groups_names = vec!["g".into()] });
        assert_eq!(cluster.ask(2, &deletion).await.unwrap().results[0].error_code, 0);
        assert_eq!(acquired(&cluster.ask(1, &request).await.unwrap()), []);
    });
}
