//! Reads every disk after each step, and checks three invariants:
//!
//! - No node drops its copy of an acknowledged record. It may move it to a stray directory.
//! - An offset of an epoch has the same bytes on every disk and at all times, in the test topic and in the metadata log. An epoch
//!   has one leader, and in-sync replicas agree on what is committed.
//! - If the cluster looks healthy, each replica has every acknowledged record, and each topic that was created exists.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use klamm_log::disk::{Disk, MemoryDisk};
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex};
use klamm_protocol::records::{BATCH_HEADER_BYTES, RecordIter, ScannedEntry, scan_batches};
use klamm_protocol::time::MonoMs;

use super::{Cluster, DETECTION_MS, NODES, TOPIC};
use crate::broker::conditions::ConditionKind;

const PARTITION_DIR: &str = "t-0";
const METADATA_DIR: &str = "__cluster_metadata-0";

#[derive(Default)]
pub(super) struct Witness {
    /// The values of the acknowledged records.
    pub(super) acknowledged: BTreeSet<String>,
    /// Those of which the faults have left no copy.
    pub(super) destroyed: BTreeSet<String>,
    /// Whether a report is right even if every acknowledged record is there. A node cannot know what a missing file held, so it
    /// must also report the last copy of a record whose producer had given up. And a replica that fills a hole with the markers of
    /// an accepted loss cannot tell them from new ones, so it reports that loss again.
    pub(super) has_lost_batch: bool,
    /// Whether the incident has a crashed replica elected without the other candidates.
    pub(super) has_lone_leader: bool,
    pub(super) created_topics: BTreeSet<&'static str>,
    disks: BTreeMap<i32, Contents>,
    /// The checksum of each batch that was ever seen, by log, epoch and offset.
    batches: BTreeMap<(&'static str, LeaderEpoch, Offset), u32>,
    leaders: BTreeMap<LeaderEpoch, NodeId>,
    last_fault_at: MonoMs,
}

/// What one disk has of the test topic.
#[derive(Default)]
struct Contents {
    /// Identifies the state of the disk that was read.
    version: Option<(Arc<MemoryDisk>, u64)>,
    live: BTreeMap<Offset, String>,
    /// The first and the next offset of each batch in the live log, including markers.
    live_batches: BTreeSet<(Offset, Offset)>,
    /// The offsets of the markers among them.
    markers: BTreeSet<Offset>,
    /// The values in the live log and in stray directories.
    copies: BTreeSet<String>,
}

impl Witness {
    pub(super) fn check(&mut self, cluster: &mut Cluster) {
        for node in cluster.nodes.clone() {
            let Some(before) = self.read(cluster, node) else { continue };
            let dropped = before.copies.difference(&self.disks[&node].copies);
            let dropped = Vec::from_iter(dropped.filter(|value| self.acknowledged.contains(*value)));
            assert!(dropped.is_empty(), "node {node} has dropped its copies of {dropped:?}");
        }
        self.check_in_sync_replicas(cluster);

        let has_lone_leader = self.has_lone_leader;
        let has_problem = |cluster: &mut Cluster, node| {
            !cluster.is_synced(node)
                || has_lone_leader && cluster.reports(node, ConditionKind::UnconfirmedRecords)
                || [ConditionKind::CorruptReplica, ConditionKind::LostRecords]
                    .iter()
                    .any(|kind| cluster.reports(node, *kind))
        };
        let is_healthy = cluster.serving() == NODES && !NODES.iter().any(|node| has_problem(cluster, *node));
        if is_healthy && cluster.client.mono().since_ms(self.last_fault_at) > DETECTION_MS {
            let is_settled = NODES
                .iter()
                .all(|node| cluster.state_of(*node).is_some_and(|state| state.isr.len() == NODES.len()));
            let gone = self.gone(cluster);
            assert!(!is_settled || gone.is_empty(), "the cluster looks healthy without {gone:?}");
        }
    }

    /// Takes note of files that a fault or an operator has just removed.
    pub(super) fn record_fault(&mut self, cluster: &mut Cluster) {
        let before = self.live_batches();
        for node in cluster.nodes.clone() {
            let Some(old) = self.read(cluster, node) else { continue };
            let new = &self.disks[&node];
            self.has_lost_batch |= !new.live_batches.is_empty() && !old.markers.is_subset(&new.markers);
        }
        self.has_lost_batch |= !before.is_subset(&self.live_batches());

        let has_copy =
            |value: &&String| self.disks.values().any(|disk| disk.live.values().any(|live| live == *value));
        let destroyed = Vec::from_iter(self.acknowledged.iter().filter(|value| !has_copy(value)).cloned());
        self.destroyed.extend(destroyed);
        self.last_fault_at = cluster.client.mono();
    }

    /// Returns the acknowledged records that some replica lacks, and the created topics that are unknown. All nodes must serve.
    pub(super) fn gone(&self, cluster: &mut Cluster) -> BTreeSet<String> {
        let is_lacked = |value: &&String| {
            NODES.iter().any(|node| self.disks[node].live.values().all(|live| live != *value))
        };
        let image = cluster.broker(1).image.load_full();
        let topics = self.created_topics.iter().filter(|name| image.topic_by_name(name).is_none());
        self.acknowledged
            .iter()
            .filter(is_lacked)
            .cloned()
            .chain(topics.map(|name| (*name).to_owned()))
            .collect()
    }

    pub(super) fn accept_losses(&mut self, cluster: &mut Cluster) {
        self.record_fault(cluster);
        let gone = self.gone(cluster);
        self.acknowledged.retain(|value| !gone.contains(value));
        self.created_topics.retain(|name| !gone.contains(*name));
        self.destroyed.clear();
        self.has_lost_batch = false;
        self.has_lone_leader = false;
    }

    /// Returns the highest log end offset of the test topic.
    pub(super) fn end_offset(&self) -> Offset {
        self.live_batches().into_iter().map(|(_, next)| next).max().unwrap_or_default()
    }

    pub(super) fn check_same_metadata(&self, cluster: &mut Cluster) {
        let images = NODES.map(|node| cluster.broker(node).image.load_full());
        for pair in images.windows(2).filter(|pair| pair[0].next_offset() == pair[1].next_offset()) {
            assert_eq!(pair[0], pair[1], "two nodes have different metadata at the same offset");
        }
    }

    fn live_batches(&self) -> BTreeSet<(Offset, Offset)> {
        self.disks.values().flat_map(|disk| &disk.live_batches).copied().collect()
    }

    fn check_in_sync_replicas(&mut self, cluster: &mut Cluster) {
        let mut committed = BTreeMap::new();
        for node in cluster.serving() {
            let Some(state) = cluster.state_of(node) else { continue };
            let leader = *self.leaders.entry(state.leader_epoch).or_insert(state.leader);
            assert_eq!(leader, state.leader, "epoch {} has two leaders", state.leader_epoch);

            let replica = cluster
                .broker(node)
                .topics
                .load()
                .by_name(TOPIC)
                .and_then(|topic| topic.replica(PartitionIndex(0)).ok());
            let Some(replica) = replica.filter(|_| state.isr.contains(&NodeId(node))) else { continue };
            for (offset, value) in self.disks[&node].live.range(..replica.view.limits().high_watermark.offset)
            {
                let known = *committed.entry((state.leader_epoch, *offset)).or_insert(value);
                assert_eq!(known, value, "in-sync replicas differ at offset {offset}");
            }
        }
    }

    /// Reads a node's disk again. Returns what it had before, unless it has not changed.
    fn read(&mut self, cluster: &mut Cluster, node: i32) -> Option<Contents> {
        let disk = cluster.machine(node).disk.clone();
        let known = self.disks.get(&node).and_then(|contents| contents.version.as_ref());
        if known.is_some_and(|(known, steps)| Arc::ptr_eq(known, &disk) && *steps == disk.steps_done()) {
            return None;
        }

        let mut contents =
            Contents { version: Some((disk.clone(), disk.steps_done())), ..Contents::default() };
        for entry in disk.list_dir(Path::new("/data")).unwrap_or_default() {
            let is_stray = entry.name.starts_with(PARTITION_DIR) && entry.name.ends_with("-stray");
            let log = match &*entry.name {
                METADATA_DIR => METADATA_DIR,
                name if name == PARTITION_DIR || is_stray => PARTITION_DIR,
                _ => continue,
            };

            let dir = Path::new("/data").join(&entry.name);
            let files = disk.list_dir(&dir).unwrap_or_default();
            // A swap is complete as soon as its files have this name.
            for file in
                files.iter().filter(|file| file.name.ends_with(".log") || file.name.ends_with(".log.swap"))
            {
                let bytes = disk.read_file(&dir.join(&file.name), u64::MAX).unwrap();
                for scanned in scan_batches(&bytes).take_while(|_| entry.name == PARTITION_DIR) {
                    let Ok(ScannedEntry::Batch(batch)) = scanned else { break };
                    let header = batch.header;
                    contents.live_batches.insert((header.base_offset, header.next_offset()));
                    contents.markers.extend(header.attributes.is_control().then_some(header.base_offset));
                }
                for (offset, value) in self.scan(log, &bytes) {
                    contents.live.extend((!is_stray).then(|| (offset, value.clone())));
                    contents.copies.insert(value);
                }
            }
        }
        self.disks.insert(node, contents)
    }

    /// Checks the batches of a segment against all others, and returns the values of the test topic.
    fn scan(&mut self, log: &'static str, bytes: &[u8]) -> Vec<(Offset, String)> {
        let mut values = Vec::new();
        for scanned in scan_batches(bytes) {
            let Ok(ScannedEntry::Batch(batch)) = scanned else { break };
            let header = batch.header;
            // A marker stands in for records that no replica has.
            if log == PARTITION_DIR && header.attributes.is_control() {
                continue;
            }

            let known =
                *self.batches.entry((log, header.leader_epoch, header.base_offset)).or_insert(header.crc);
            assert_eq!(
                known, header.crc,
                "{log} has used offset {} of epoch {} twice",
                header.base_offset, header.leader_epoch
            );
            if log == PARTITION_DIR {
                let records = RecordIter::new(&header, &batch.bytes[BATCH_HEADER_BYTES..]).flatten();
                values.extend(records.filter_map(|record| {
                    Some((header.base_offset, String::from_utf8(record.value?.to_vec()).ok()?))
                }));
            }
        }
        values
    }
}
