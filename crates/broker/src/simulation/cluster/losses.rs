//! The ways in which one node of a healthy cluster loses data that it had flushed. The other replicas must keep that data and
//! repair the node, even if they crash at the same time.

use std::path::{Path, PathBuf};

use klamm_log::disk::{Disk, MemoryDisk};
use klamm_util::random::Rng;

use super::faults::pick;
use super::{Cluster, NODES};
use crate::broker::conditions::ConditionKind;

const LOG_STARTS: &str = "log-start-offset-checkpoint";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// The whole disk returns to an earlier state, like one whose write cache has no battery.
    ForgottenWrites,
    /// An operator deletes the oldest segments of every partition.
    DeletedHeads,
    LostFiles,
    EmptiedFiles,
    StaleFiles,
    WrongLogStart,
}

impl Loss {
    pub(super) const ALL: [Self; 6] = [
        Self::ForgottenWrites,
        Self::DeletedHeads,
        Self::LostFiles,
        Self::EmptiedFiles,
        Self::StaleFiles,
        Self::WrongLogStart,
    ];
}

impl Cluster {
    /// Stops `node`, often by a crash of all nodes, and damages its disk. Returns when all replicas are whole again.
    pub(super) async fn lose(&mut self, loss: Loss, node: i32, rng: &mut Rng) {
        let earlier = self.machine(node).disk.after_power_cut(rng.below(u64::MAX));
        self.sleep(rng.between(200..=3_000)).await;

        let stop = pick(rng, &["a clean stop", "its crash", "a crash of all nodes", "a crash of all nodes"]);
        tracing::warn!("at {} ms: {loss:?} on node {node} after {stop}", self.client.mono().0);
        match stop {
            "a clean stop" => self.stop_and_wait(node).await,
            "its crash" => self.crash(node),
            _ => self.nodes.clone().into_iter().for_each(|node| self.crash(node)),
        }
        match loss {
            Loss::ForgottenWrites => self.machine(node).disk = earlier.into(),
            _ => damage(&self.machine(node).disk, &earlier, loss, rng),
        }

        // The damaged node has the best chance to lead if it starts first.
        let mut order = self.nodes.clone();
        order.sort_by_cached_key(|other| if *other == node { 25 } else { rng.below(100) });
        for next in order {
            self.start(next);
            self.sleep(rng.below(2_500)).await;
        }

        self.wait_until("every replica is whole", async |cluster| cluster.is_whole().await).await;
        assert!(
            NODES.iter().all(|node| !self.reports(*node, ConditionKind::LostRecords)),
            "records were given up"
        );
    }

    /// Reads all replicas, because some damage is found only then.
    async fn is_whole(&mut self) -> bool {
        self.sleep(500).await;
        for node in NODES {
            if !self.is_synced(node) || self.reports(node, ConditionKind::CorruptReplica) {
                return false;
            }
            for topic in self.broker(node).topics.load_full().topics() {
                for replica in topic.partitions.load_full().iter().flatten() {
                    if self.read_replica(node, &topic.name, replica.index.0).await.is_err() {
                        return false;
                    }
                }
            }
        }
        true
    }
}

/// Damages about one file in each directory.
fn damage(disk: &MemoryDisk, earlier: &MemoryDisk, loss: Loss, rng: &mut Rng) {
    let log_dirs = children(disk, Path::new("/"), true);
    let partition_dirs = log_dirs.iter().flat_map(|dir| children(disk, dir, true));
    for dir in partition_dirs.chain(log_dirs.clone()) {
        let mut files = children(disk, &dir, false);
        let mut segments = Vec::from_iter(
            files.iter().filter(|path| path.extension().is_some_and(|suffix| suffix == "log")).cloned(),
        );

        // A node refuses to start without its identity, and a controller without the beginning of its metadata.
        files.retain(|path| !path.ends_with("meta.properties"));
        if dir.ends_with("__cluster_metadata-0") {
            segments = Vec::from_iter(segments.pop());
            files.clone_from(&segments);
        }

        let victims = match loss {
            Loss::DeletedHeads => segments[..rng.below(segments.len().max(1) as u64) as usize].to_vec(),
            Loss::WrongLogStart => files.into_iter().filter(|path| path.ends_with(LOG_STARTS)).collect(),
            _ if !segments.is_empty() && rng.below(3) > 0 => vec![pick(rng, &segments)],
            _ => Vec::from_iter((!files.is_empty()).then(|| pick(rng, &files))),
        };
        for path in victims {
            tracing::warn!(?path, "damaging a file");
            match loss {
                Loss::EmptiedFiles => disk.tamper(&path, Vec::clear),
                Loss::StaleFiles => disk
                    .tamper(&path, |bytes| *bytes = earlier.read_file(&path, u64::MAX).unwrap_or_default()),
                Loss::WrongLogStart => disk.tamper(&path, raise_last_offset),
                _ => disk.remove_file(&path).and_then(|()| disk.sync_dir(&dir)),
            }
            .unwrap();
        }
    }
}

/// Makes the last digit of a checkpoint a nine.
fn raise_last_offset(checkpoint: &mut Vec<u8>) {
    checkpoint.truncate(checkpoint.len().saturating_sub(2));
    checkpoint.extend(b"9\n");
}

fn children(disk: &MemoryDisk, dir: &Path, is_dir: bool) -> Vec<PathBuf> {
    let entries = disk.list_dir(dir).unwrap().into_iter().filter(|entry| entry.is_dir == is_dir);
    let mut paths = Vec::from_iter(entries.map(|entry| dir.join(entry.name)));
    paths.sort();
    paths
}
