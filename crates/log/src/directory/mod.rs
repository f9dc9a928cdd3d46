//! A log directory (one entry of `log.dirs`) with its lock, metadata files and partition directories.
//!
//! A log directory contains `meta.properties`, `.lock`, `.kafka_cleanshutdown`, the four offset checkpoints
//! and one directory for each partition. The metadata files are always replaced atomically and durably.
//!
//! This module deliberately does not decide which partitions belong in the directory, or when to delete those
//! that are marked for deletion.

pub mod checkpoint;
pub mod meta_properties;
pub mod partition_metadata;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_protocol::ids::{BrokerEpoch, PartitionIndex, Uuid};
use klamm_util::sort::SharedSort;

pub use self::checkpoint::{AnnotatedCheckpoint, OffsetCheckpoint, TopicIds};
pub use self::meta_properties::MetaProperties;
use crate::disk::{Disk, DiskLock};
use crate::error::LogError;

/// The file that a node keeps locked while it uses a directory.
pub const LOCK: &str = ".lock";
const CLEAN_SHUTDOWN: &str = ".kafka_cleanshutdown";
const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
const LOG_STARTS: &str = "log-start-offset-checkpoint";
const CLEANER_OFFSETS: &str = "cleaner-offset-checkpoint";
const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";
/// The longest file name that all file systems accept.
const NAME_BYTES_MAX: usize = 255;

/// A log directory that this process has locked.
pub struct LogDirectory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    _lock: Box<dyn DiskLock>,
    created_lock_file: bool,
    ignores_case: bool,
}

/// The content of the clean shutdown file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanShutdown {
    /// The broker epoch of the process that shut down, or -1 if the file does not contain one.
    pub broker_epoch: BrokerEpoch,
}

/// The kind of a partition directory, as indicated by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DirectoryKind {
    /// `<topic>-<partition>`.
    Live,
    /// `….<id>-delete`: marked for deletion.
    Delete,
    /// `….<id>-stray`: a partition that does not belong here but is retained.
    Stray,
    /// `….<id>-future`: a copy in progress from another log directory.
    Future,
}

/// A partition's directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionDirectory {
    /// The topic name. It is truncated if the directory name would have been too long with its suffix.
    pub topic: String,
    /// The partition index.
    pub partition: PartitionIndex,
    /// The kind that the name indicates.
    pub kind: DirectoryKind,
    /// The directory name.
    pub name: String,
}

impl DirectoryKind {
    fn suffix(self) -> Option<&'static str> {
        match self {
            Self::Live => None,
            Self::Delete => Some("-delete"),
            Self::Stray => Some("-stray"),
            Self::Future => Some("-future"),
        }
    }
}

impl PartitionDirectory {
    /// Returns the name of a live partition's directory.
    #[must_use]
    pub fn live_name(topic: &str, partition: PartitionIndex) -> String {
        format!("{topic}-{partition}")
    }

    /// Returns the directory name with a random ID and the suffix for `kind`. The topic name is truncated if
    /// the result would be too long.
    #[must_use]
    pub fn marked_name(topic: &str, partition: PartitionIndex, kind: DirectoryKind, id: Uuid) -> String {
        let Some(suffix) = kind.suffix() else { return Self::live_name(topic, partition) };
        let end = format!("-{partition}.{:032x}{suffix}", id.0);
        // Topic names are ASCII.
        let kept = topic.len().min(NAME_BYTES_MAX - end.len());
        format!("{}{end}", topic.get(..kept).unwrap_or(topic))
    }

    /// Parses a directory name. Returns `None` if it is not the name of a partition directory.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let marked = [DirectoryKind::Delete, DirectoryKind::Stray, DirectoryKind::Future]
            .into_iter()
            .find_map(|kind| Some((kind, name.strip_suffix(kind.suffix()?)?)))
            .and_then(|(kind, rest)| {
                let (stem, id) = rest.rsplit_once('.')?;
                let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
                is_id.then_some((kind, stem))
            });
        let (kind, stem) = marked.unwrap_or((DirectoryKind::Live, name));
        let (topic, digits) = stem.rsplit_once('-')?;
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        let partition = PartitionIndex(digits.parse().ok().filter(|_| is_number)?);
        if topic.is_empty() && kind == DirectoryKind::Live {
            return None;
        }
        Some(Self { topic: topic.to_owned(), partition, kind, name: name.to_owned() })
    }
}

impl LogDirectory {
    /// Creates the directory if needed and locks it.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, LogError> {
        create_durably(&*disk, path)?;
        let lock_path = path.join(LOCK);
        let created_lock_file = !disk.exists(&lock_path).map_err(LogError::io("stat", &lock_path))?;
        let lock = disk.lock_file(&lock_path).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => LogError::Locked { path: lock_path.clone() },
            _ => LogError::io("lock", &lock_path)(error),
        })?;

        let upper_case = path.join(LOCK.to_ascii_uppercase());
        let ignores_case = disk.exists(&upper_case).map_err(LogError::io("stat", &upper_case))?;
        Ok(Self { disk, path: path.to_owned(), _lock: lock, created_lock_file, ignores_case })
    }

    /// Returns whether names that differ only in case refer to the same file, as is usual on macOS and Windows.
    #[must_use]
    pub fn ignores_case(&self) -> bool {
        self.ignores_case
    }

    /// Releases a directory that will not be used after all, and deletes the lock file if
    /// [`LogDirectory::open`] created it.
    pub fn release_unused(self) {
        if self.created_lock_file {
            // Kafka deletes this file at every shutdown, but a leftover file is harmless, so errors are
            // ignored.
            let _ = self.disk.remove_file(&self.path.join(LOCK));
        }
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the disk that holds the directory.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the path of a partition's directory.
    #[must_use]
    pub fn partition_path(&self, topic: &str, partition: PartitionIndex) -> PathBuf {
        self.path.join(PartitionDirectory::live_name(topic, partition))
    }

    /// Reads `meta.properties`.
    pub fn meta_properties(&self) -> Result<Option<MetaProperties>, LogError> {
        meta_properties::read(&*self.disk, &self.path)
    }

    /// Replaces `meta.properties`.
    pub fn write_meta_properties(&self, properties: &MetaProperties) -> Result<(), LogError> {
        meta_properties::write(&*self.disk, &self.path, properties)
    }

    /// Lists the partition directories and the links to them, sorted by topic and partition.
    pub fn partitions(&self) -> Result<Vec<PartitionDirectory>, LogError> {
        let entries = self.disk.list_dir(&self.path).map_err(LogError::io("list", &self.path))?;
        let links_to_dir =
            |name: &str| self.disk.metadata(&self.path.join(name)).is_ok_and(|found| found.is_dir);
        let mut directories: Vec<PartitionDirectory> = entries
            .iter()
            .filter_map(|entry| {
                PartitionDirectory::parse(&entry.name).filter(|_| entry.is_dir || links_to_dir(&entry.name))
            })
            .collect();
        directories.shared_sort();
        Ok(directories)
    }

    /// Renames a partition's directory. The new name survives a crash once [`LogDirectory::sync_names`] has succeeded.
    pub fn rename_partition(&self, from: &str, to: &str) -> Result<(), LogError> {
        let from = self.path.join(from);
        self.disk.rename(&from, &self.path.join(to)).map_err(LogError::io("rename", &from))
    }

    /// Makes the names of the partition directories durable.
    pub fn sync_names(&self) -> Result<(), LogError> {
        self.disk.sync_dir(&self.path).map_err(LogError::io("sync", &self.path))
    }

    /// Deletes a partition's directory and its contents.
    pub fn remove_partition(&self, name: &str) -> Result<(), LogError> {
        let path = self.path.join(name);
        self.disk.remove_dir_all(&path).map_err(LogError::io("remove", &path))
    }

    /// Reads the clean shutdown file without changing it. Returns `None` if there is none, as after a crash.
    pub fn clean_shutdown(&self) -> Result<Option<CleanShutdown>, LogError> {
        let path = self.path.join(CLEAN_SHUTDOWN);
        let bytes = match self.disk.read_file(&path, 4096) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            // The existence of the file matters more than its content.
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Vec::new(),
            Err(error) => return Err(LogError::io("read", &path)(error)),
        };
        // Kafka before 3.8 left an empty file.
        let value: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let broker_epoch = BrokerEpoch(value["brokerEpoch"].as_i64().unwrap_or(-1));
        Ok(Some(CleanShutdown { broker_epoch }))
    }

    /// Durably deletes the clean shutdown file. Call this before the first write after startup.
    pub fn remove_clean_shutdown(&self) -> Result<(), LogError> {
        let path = self.path.join(CLEAN_SHUTDOWN);
        match self.disk.remove_file(&path) {
            Ok(()) => self.disk.sync_dir(&self.path).map_err(LogError::io("sync", &self.path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(LogError::io("remove", &path)(error)),
        }
    }

    /// Writes the clean shutdown file. This must be the process's last write to the directory.
    pub fn write_clean_shutdown(&self, shutdown: CleanShutdown) -> Result<(), LogError> {
        let path = self.path.join(CLEAN_SHUTDOWN);
        let text = format!("{{\"version\":0,\"brokerEpoch\":{}}}", shutdown.broker_epoch);
        self.disk.write_file_atomically(&path, text.as_bytes()).map_err(LogError::io("replace", &path))
    }

    /// Reads the recovery points: the offset up to which each log is durable.
    pub fn recovery_points(&self) -> Result<AnnotatedCheckpoint, LogError> {
        checkpoint::read_annotated(&*self.disk, &self.path.join(RECOVERY_POINTS))
    }

    /// Returns whether the file of the recovery points has any content. It has after a clean shutdown, even without logs.
    #[must_use]
    pub fn has_recovery_points_file(&self) -> bool {
        self.disk.metadata(&self.path.join(RECOVERY_POINTS)).is_ok_and(|file| file.len_bytes > 0)
    }

    /// Replaces the recovery points.
    pub fn write_recovery_points(
        &self,
        offsets: &OffsetCheckpoint,
        topic_ids: &TopicIds,
    ) -> Result<(), LogError> {
        checkpoint::write_identified_offsets(
            &*self.disk,
            &self.path.join(RECOVERY_POINTS),
            offsets,
            topic_ids,
        )
    }

    /// Reads the log start offsets, and whether they are intact. Only logs from which records have been deleted need an entry.
    pub fn log_starts(&self) -> Result<AnnotatedCheckpoint, LogError> {
        checkpoint::read_annotated(&*self.disk, &self.path.join(LOG_STARTS))
    }

    /// Replaces the log start offsets.
    pub fn write_log_starts(&self, offsets: &OffsetCheckpoint, is_intact: bool) -> Result<(), LogError> {
        checkpoint::write_checked_offsets(&*self.disk, &self.path.join(LOG_STARTS), offsets, is_intact)
    }

    /// Reads the offset up to which each compacted log has been cleaned.
    pub fn cleaner_offsets(&self) -> Result<OffsetCheckpoint, LogError> {
        checkpoint::read_offsets(&*self.disk, &self.path.join(CLEANER_OFFSETS))
    }

    /// Replaces the offsets up to which logs were cleaned.
    pub fn write_cleaner_offsets(&self, offsets: &OffsetCheckpoint) -> Result<(), LogError> {
        checkpoint::write_offsets(&*self.disk, &self.path.join(CLEANER_OFFSETS), offsets)
    }

    /// Reads the last checkpointed high watermarks.
    pub fn high_watermarks(&self) -> Result<OffsetCheckpoint, LogError> {
        checkpoint::read_offsets(&*self.disk, &self.path.join(HIGH_WATERMARKS))
    }

    /// Replaces the high watermarks.
    pub fn write_high_watermarks(&self, offsets: &OffsetCheckpoint) -> Result<(), LogError> {
        checkpoint::write_offsets(&*self.disk, &self.path.join(HIGH_WATERMARKS), offsets)
    }
}

/// Creates a directory and its missing parents, and makes each new directory entry durable. Otherwise a crash
/// could lose the directory together with the files that were flushed in it.
fn create_durably(disk: &dyn Disk, path: &Path) -> Result<(), LogError> {
    let mut missing = Vec::new();
    for ancestor in path.ancestors().filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        if disk.exists(ancestor).map_err(LogError::io("stat", ancestor))? {
            break;
        }
        missing.push(ancestor);
    }
    disk.create_dir_all(path).map_err(LogError::io("create", path))?;
    for parent in missing.iter().rev().filter_map(|created| created.parent()) {
        disk.sync_dir(parent).map_err(LogError::io("sync", parent))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn directory_names_encode_topic_partition_and_kind() {
        let parse = |name: &str| PartitionDirectory::parse(name).map(|d| (d.topic, d.partition.0, d.kind));
        assert_eq!(parse("a-b-12"), Some(("a-b".to_owned(), 12, DirectoryKind::Live)));
        for name in ["a", "a-", "-1", "a-1x", "__cluster_metadata", "a--1.lock"] {
            assert_eq!(parse(name), None, "{name}");
        }
        let long = "t".repeat(249);
        for kind in [DirectoryKind::Delete, DirectoryKind::Stray, DirectoryKind::Future] {
            let name = PartitionDirectory::marked_name("x.y", PartitionIndex(3), kind, Uuid(7));
            assert_eq!(parse(&name), Some(("x.y".to_owned(), 3, kind)), "{name}");
            let name = PartitionDirectory::marked_name(&long, PartitionIndex(3), kind, Uuid(7));
            assert_eq!(name.len(), 255);
            assert_eq!(parse(&name).unwrap().2, kind);
        }
    }

    #[test]
    fn directory_is_locked_and_records_a_clean_shutdown() {
        let disk = MemoryDisk::new();
        let open = || LogDirectory::open(Arc::new(disk.clone()), Path::new("/d"));
        let directory = open().unwrap();
        assert!(matches!(open(), Err(LogError::Locked { .. })));
        assert_eq!(directory.clean_shutdown().unwrap(), None);
        let shutdown = CleanShutdown { broker_epoch: BrokerEpoch(12) };
        directory.write_clean_shutdown(shutdown).unwrap();
        let text = disk.read_file(Path::new("/d/.kafka_cleanshutdown"), 99).unwrap();
        assert_eq!(text, br#"{"version":0,"brokerEpoch":12}"#);
        assert_eq!(directory.clean_shutdown().unwrap(), Some(shutdown));
        directory.remove_clean_shutdown().unwrap();
        directory.remove_clean_shutdown().unwrap();
        assert_eq!(directory.clean_shutdown().unwrap(), None);
        drop(directory);
        open().unwrap();
    }
}
