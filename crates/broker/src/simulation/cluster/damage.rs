//! Damages the files and clocks of a simulated cluster, and looks at single replicas.

use std::path::{Path, PathBuf};

use klamm_log::disk::Disk;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::PartitionIndex;

use super::Cluster;
use crate::broker::conditions::ConditionKind;
use crate::replication::replica_reads;

pub(super) const MONTH_MS: i64 = 30 * 86_400_000;

impl Cluster {
    /// Makes the clock of a machine wrong, also for its later processes.
    pub(super) fn set_clock(&mut self, node: i32, ahead_ms: i64) {
        let machine = self.machine(node);
        machine.wall_ahead_ms = ahead_ms;
        machine.process.iter().for_each(|process| process.host.set_wall_ahead_ms(ahead_ms));
    }

    /// Returns the segment files of a replica, in order.
    pub(super) fn segments(&mut self, node: i32, topic: &str, index: i32) -> Vec<PathBuf> {
        let disk = self.machine(node).disk.clone();
        let mut segments = Vec::new();
        for log_dir in disk.list_dir(Path::new("/")).unwrap() {
            let dir = PathBuf::from(format!("/{}/{topic}-{index}", log_dir.name));
            let files = disk.list_dir(&dir).unwrap_or_default().into_iter().map(|file| dir.join(file.name));
            segments
                .extend(files.filter(|path| path.extension().is_some_and(|extension| extension == "log")));
        }
        segments.sort();
        segments
    }

    /// Flips one bit on the device. `bit` wraps around at the end of the file.
    pub(super) fn flip_bit(&mut self, node: i32, path: &Path, bit: usize) {
        let disk = &self.machine(node).disk;
        let flip = |bytes: &mut Vec<u8>| {
            if let Some(position) = (bit / 8).checked_rem(bytes.len()) {
                tracing::warn!(?path, position, bit = bit % 8, size = bytes.len(), "flipping a bit");
                bytes[position] ^= 1 << (bit % 8);
            }
        };
        disk.tamper(path, flip).unwrap();
        disk.evict(path);
    }

    /// Continues the log of a stopped node at offset five billion, as if compaction had removed everything in between.
    pub(super) fn add_offset_gap(&mut self, node: i32, topic: &str) {
        let Some(last) = self.segments(node, topic, 0).pop() else { return };
        let disk = &self.machine(node).disk;
        disk.write_file_atomically(&last.with_file_name("00000000005000000000.log"), &[]).unwrap();
    }

    /// Reads the committed batches of one replica, as `klamm cluster verify` does.
    pub(super) async fn read_replica(
        &mut self,
        node: i32,
        topic: &str,
        index: i32,
    ) -> Result<Vec<u8>, ErrorCode> {
        let broker =
            self.machine(node).status.broker.borrow().upgrade().ok_or(ErrorCode::BrokerNotAvailable)?;
        let replica =
            broker.topics.load().by_name(topic).and_then(|topic| topic.replica(PartitionIndex(index)).ok());
        let replica = replica.ok_or(ErrorCode::ReplicaNotAvailable)?;
        let key = (replica.topic_id, replica.index);
        let limits = replica.view.limits();

        let mut batches = Vec::new();
        let mut next = limits.log_start;
        while next < limits.high_watermark.offset {
            let read = self.drive(replica_reads::read(&broker, broker.config.node_id, key, next)).await?;
            if read.next_offset <= next {
                break;
            }
            batches.extend_from_slice(&read.batches);
            next = read.next_offset;
        }
        Ok(batches)
    }

    /// Returns the files and directories that an operator deletes to accept a loss.
    pub(super) fn loss_reports(&mut self, node: i32) -> Vec<PathBuf> {
        self.broker(node).dirs.losses().into_keys().collect()
    }

    pub(super) fn reports(&mut self, node: i32, kind: ConditionKind) -> bool {
        self.broker(node).conditions().iter().any(|condition| condition.kind == kind)
    }
}
