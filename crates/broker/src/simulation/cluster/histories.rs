//! Three nodes and producers, while everything happens that may: kills, clean stops, power cuts of one or all, cut links,
//! nodes that stand still, clocks that jump, disks that are full, fail a flush or come back empty. What acks=all
//! acknowledged is in the log afterwards, where it was said; and once it is quiet all vote, and have the same log.
//!
//! `KLAMM_CLUSTER_SEEDS` (8) asks for more, `KLAMM_CLUSTER_SEED` for those from one on. A single one tells what
//! the nodes log. Odd seeds have a dynamic quorum.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use klamm_host::Host;
use klamm_host::sim::SimHost;
use klamm_log::disk::{Disk, Fault};
use klamm_protocol::records::{Scanned, scan_batches};

use super::client::{ANSWER_MS_MAX, look, send};
use super::{Cluster, DYNAMIC, NODES, STATIC, name, run};

const STEPS: usize = 25;

/// What was acknowledged, by offset.
type Acknowledged = Arc<Mutex<BTreeMap<i64, String>>>;

/// Sends one record after the other to whom `node` takes for the leader; none is sent twice.
async fn produce(client: SimHost, node: i32, acked: Acknowledged) {
    for number in 0.. {
        let value = format!("{node}-{number}");
        if let Some((topic_id, partition)) = look(&client, node).await
            && let Some(answer) = send(&client, partition.leader_id, topic_id, &value).await
            && answer.error_code == 0
        {
            let earlier = acked.lock().expect("one thread").insert(answer.base_offset, value);
            assert_eq!(earlier, None, "two records have offset {}", answer.base_offset);
        }
        client.sleep_until(client.mono().plus_ms(client.random() as u64 % 200)).await;
    }
}

impl Cluster {
    fn draw(&self, below: u64) -> u64 {
        self.client.random() as u64 % below
    }

    /// One fault, or the end of some.
    async fn disturb(&mut self) {
        let node = 1 + self.draw(3) as i32;
        let other = 1 + (node + self.draw(2) as i32) % 3;
        let disk = self.machine(node).disk.clone();
        let fault = self.draw(20);
        tracing::warn!(fault, node, other, at_ms = self.client.mono().0, "the history goes on");
        match fault {
            0 | 1 => self.kill(node),
            2 => self.cut_power(node),
            3 => NODES.into_iter().for_each(|node| self.cut_power(node)),
            4 => self.world.cut(&name(node), &name(other)),
            5 => {
                self.world.cut(&name(node), &name(other));
                self.world.cut(&name(other), &name(node));
            }
            6 => self.terminate(node),
            7 => self.set_suspended(node, true),
            8 => disk.set_capacity_bytes(Some(disk.used_bytes())),
            9 => disk.inject_after(self.draw(5) as u32, Fault::Sync(std::io::ErrorKind::Other)),
            10 => {
                let ahead_ms = (self.draw(49) as i64 - 24) * 3_600_000;
                self.machine(node)
                    .process
                    .iter()
                    .for_each(|process| process.host.set_wall_ahead_ms(ahead_ms));
            }
            11 => {
                // Only one copy may be missing at a time.
                self.settle().await;
                self.lose_disk(node);
                self.settle().await;
            }
            12..=14 => self.heal(),
            _ => self.start_all(),
        }
    }

    /// Calm, also behind what nobody had noticed yet.
    async fn settle(&mut self) {
        self.calm().await;
        self.pass(ANSWER_MS_MAX).await;
        self.calm().await;
    }

    /// The batches in a node's files.
    fn log_of(&mut self, node: i32) -> Vec<Vec<u8>> {
        let (disk, dir) = (self.machine(node).disk.fork(), Path::new("/data/t-0"));
        let mut names: Vec<_> =
            disk.list_dir(dir).expect("there").into_iter().map(|entry| entry.name).collect();
        names.sort();
        let mut batches = Vec::new();
        for name in names.iter().filter(|name| name.ends_with(".log")) {
            let bytes = disk.read_file(&dir.join(name), u64::MAX).expect("there");
            batches.extend(scan_batches(&bytes).map_while(|scanned| match scanned {
                Ok(Scanned::Batch(batch)) => Some(batch.bytes.to_vec()),
                _ => None,
            }));
        }
        batches
    }
}

/// How many records were acknowledged, in how many milliseconds.
async fn history(cluster: &mut Cluster) -> (usize, u64) {
    cluster.begin(&NODES).await;
    let (producers, acked) = (cluster.world.start("producers", Arc::default()), Acknowledged::default());
    NODES
        .into_iter()
        .for_each(|node| producers.spawn("producer", produce(producers.clone(), node, acked.clone())));
    for _ in 0..STEPS {
        let ms_max = [100, 4_000, 4_000, 15_000][cluster.draw(4) as usize];
        cluster.pass(cluster.draw(ms_max)).await;
        cluster.disturb().await;
    }
    cluster.settle().await;
    producers.kill();
    let acked = acked.lock().expect("no producer has panicked").clone();
    let end = acked.last_key_value().map_or(0, |(last, _)| *last as usize + 1);
    let found = cluster.read(1, end).await;
    for (offset, value) in &acked {
        assert_eq!(&found[*offset as usize], value, "at offset {offset} of {end}");
    }
    cluster.pass(60_000).await;
    let logs = NODES.map(|node| cluster.log_of(node));
    assert!(
        logs[0].len() >= end && logs.iter().all(|log| *log == logs[0]),
        "the logs differ: {:?}",
        logs.map(|log| log.len())
    );
    (acked.len(), cluster.client.mono().0)
}

#[test]
fn r9_r26_what_a_cluster_acknowledged_survives_whatever_happens() {
    let asked = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = asked("KLAMM_CLUSTER_SEED").unwrap_or(0);
    if asked("KLAMM_CLUSTER_SEEDS") == Some(1) {
        tracing_subscriber::fmt().without_time().with_ansi(false).with_test_writer().init();
    }
    let (mut count, mut ms, mut failed) = (0, 0, Vec::new());
    for seed in first..first + asked("KLAMM_CLUSTER_SEEDS").unwrap_or(8) {
        match std::panic::catch_unwind(|| run(seed, &[[STATIC, DYNAMIC][seed as usize % 2]], history)) {
            Ok(more) => (count, ms) = (count + more.0, ms + more.1),
            Err(_) => failed.push(seed),
        }
    }
    println!("{count} records were acknowledged in {:.1} hours", ms as f64 / 3.6e6);
    assert!(failed.is_empty(), "seeds {failed:?}");
    assert!(count > 100, "{count} records are no load");
}

#[test]
fn one_seed_is_one_history() {
    assert_eq!(run(1, &[DYNAMIC], history), run(1, &[DYNAMIC], history));
}
