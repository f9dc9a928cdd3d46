//! Measures how much disk space a capped log directory uses.
//!
//! The sizes of the open logs are known in memory. Everything else, such as indexes, the metadata log and stray
//! partitions, is found by a scan of the directory. The caller repeats the scan less often, because it reads the
//! metadata of every file.
//!
//! **Invariant:** a file that cannot be examined counts as empty, so an error never causes an eviction.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use klamm_log::directory::{DirectoryKind, PartitionDirectory};
use klamm_log::disk::Disk;

use crate::partition::Partition;

/// The space in a log directory that the batches of its open logs do not account for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scan {
    /// The size of the volume, if it could be read.
    pub(super) volume_bytes: Option<u64>,
    /// The files of deleted partitions, which are about to be removed.
    pub(super) deleted_bytes: u64,
    /// All other files.
    pub(super) other_bytes: u64,
}

/// Scans the log directory `path`, whose open logs are `partitions`. This blocks.
pub(super) fn scan(disk: &dyn Disk, path: &Path, partitions: &[Arc<Partition>]) -> Scan {
    let mut open = BTreeSet::new();
    for partition in partitions {
        open.insert(PartitionDirectory::live_name(&partition.topic, partition.index));
    }
    let mut scan = Scan { volume_bytes: disk.total_bytes(path).ok(), ..Scan::default() };
    for entry in disk.list_dir(path).unwrap_or_default() {
        let path = path.join(&entry.name);
        if !entry.is_dir {
            scan.other_bytes += file_bytes(disk, &path);
        } else if open.contains(&entry.name) {
            // The retention task itself keeps track of the segments that are waiting to be unlinked.
            let is_counted = |name: &str| !name.ends_with(".log") && !name.ends_with(".deleted");
            scan.other_bytes += files_bytes(disk, &path, is_counted);
        } else if PartitionDirectory::parse(&entry.name)
            .is_some_and(|directory| directory.kind == DirectoryKind::Delete)
        {
            scan.deleted_bytes += files_bytes(disk, &path, |_| true);
        } else {
            scan.other_bytes += files_bytes(disk, &path, |_| true);
        }
    }
    scan
}

fn files_bytes(disk: &dyn Disk, dir: &Path, is_counted: impl Fn(&str) -> bool) -> u64 {
    let entries = disk.list_dir(dir).unwrap_or_default();
    let files = entries.iter().filter(|entry| !entry.is_dir && is_counted(&entry.name));
    files.map(|entry| file_bytes(disk, &dir.join(&entry.name))).sum()
}

fn file_bytes(disk: &dyn Disk, path: &Path) -> u64 {
    disk.metadata(path).map_or(0, |metadata| metadata.len_bytes)
}
