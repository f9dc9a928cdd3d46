//! Reports that acknowledged records are gone, until an operator has seen that.
//!
//! Each report is a file, so it survives restarts, and deleting the file ends it. Records that this node still has are in a
//! `-stray` directory, which neither Klamm nor Kafka deletes, and its [record](super::stray_record) is the report. Offsets that no replica has are
//! described by a file in the log directory.
//!
//! **Invariant:** a report is durable before the log forgets what it is about.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use klamm_cluster::image::MetadataImage;
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_log::directory::{DirectoryKind, PartitionDirectory};
use klamm_log::disk::Disk;
use klamm_log::{Log, LogError};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::topics::{PartitionNames, TRANSACTION_TOPIC};

use super::stray_record::{self, StrayRecord};
use super::{LogDirs, io_error};
use crate::log_dir::DirState;
use crate::partition::Partition;
use crate::partition::record::{key_name, parse_key_name};

/// The name of a file about lost offsets continues with a [`key_name`].
const FILE_PREFIX: &str = "klamm-lost-records-";
/// Further losses of one partition are only logged.
const FILE_BYTES_MAX: u64 = 2_048;
const HANGING_ADVICE: &str =
    ", so transactions may stay open; abort those that `klamm transaction hanging --older-than 1s` lists";

/// Has the stray directory `path` reported as a loss, by this process's next scan or by a later process.
///
/// # Errors
/// Fails if the disk does.
pub fn mark_as_lost(disk: &dyn Disk, path: &Path) -> Result<(), LogError> {
    StrayRecord::Lost.write(disk, path)
}

impl LogDirs {
    /// Returns what an operator must delete to accept each loss, and the message about it.
    pub fn losses(&self) -> BTreeMap<PathBuf, String> {
        self.faulty_logs().losses.clone()
    }

    /// Describes the losses in at most two messages, each with the one step that accepts all of its losses: one for the
    /// records that no directory keeps, and one for the stray directories.
    pub fn describe_losses(&self) -> Vec<String> {
        let (files, strays): (Vec<_>, Vec<_>) =
            self.losses().into_iter().partition(|(path, _)| reported_topic(path).is_some());
        describe_files(&files).into_iter().chain(describe_strays(&strays)).collect()
    }

    /// Finds and forgets the reports of a dedicated controller, which has no partitions to do that for. This blocks.
    pub fn scan_metadata_losses(&self) {
        self.load_losses(&self.metadata.path);
        self.losses().into_keys().for_each(|path| self.forget_if_accepted(&path));
    }

    /// Returns whether any loss is reported.
    pub fn has_losses(&self) -> bool {
        !self.faulty_logs().losses.is_empty()
    }

    /// Forgets the losses that an operator has accepted, by deleting the report or its topic. This blocks.
    pub fn check_losses(&self, image: &MetadataImage) {
        for path in self.losses().into_keys() {
            let topic = reported_topic(&path);
            if topic.is_some_and(|topic| image.topic(topic).is_none()) {
                let _ = self.disk.remove_file(&path);
            }
            self.forget_if_accepted(&path);
        }
    }

    fn forget_if_accepted(&self, path: &Path) {
        if self.disk.exists(path).is_ok_and(|exists| !exists) {
            self.faulty_logs().losses.remove(path);
        }
    }

    /// Durably reports that a partition has lost something that no directory keeps. This blocks.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn report_loss(
        &self,
        dir: &DirState,
        (topic, key): (&str, (TopicId, PartitionIndex)),
        what: &str,
    ) -> Result<(), LogError> {
        let advice = if topic == TRANSACTION_TOPIC { HANGING_ADVICE } else { "" };
        let description = format!("{topic}-{} {what}{advice}", key.1);
        let path = report_path(dir, key);
        let mut text =
            String::from_utf8_lossy(&self.disk.read_file(&path, u64::MAX).unwrap_or_default()).into_owned();
        if !text.lines().any(|line| line == description) && (text.len() as u64) < FILE_BYTES_MAX {
            text = format!("{text}{description}\n");
            let write =
                || self.disk.write_file_atomically(&path, text.as_bytes()).map_err(io_error("write", &path));
            dir.reserve.with_space(LogError::is_full, write)?;
        }
        tracing::error!("{description}");
        self.load_offset_report(path);
        Ok(())
    }

    /// Returns whether this node had metadata that the controllers have forgotten.
    pub(super) fn has_lost_metadata(&self) -> bool {
        self.faulty_logs().losses.keys().any(|path| is_metadata(path))
    }

    /// Finds the reports that earlier processes have left in a directory. This blocks.
    pub fn load_losses(&self, dir: &Path) {
        for entry in self.disk.list_dir(dir).unwrap_or_default() {
            let path = dir.join(&entry.name);
            if !entry.is_dir && reported_topic(&path).is_some() {
                self.load_offset_report(path);
            } else if entry.name.ends_with("-stray") {
                self.load_stray(path);
            }
        }
    }

    fn load_offset_report(&self, path: PathBuf) {
        let bytes = self.disk.read_file(&path, 2 * FILE_BYTES_MAX).unwrap_or_default();
        let lines = Vec::from_iter(String::from_utf8_lossy(&bytes).lines().map(str::to_owned));
        let message = format!("{}; delete {} to accept that", lines.join("; "), path.display());
        self.faulty_logs().losses.insert(path, message);
    }

    pub(super) fn load_stray(&self, path: PathBuf) {
        if let Some(record) = StrayRecord::read(&*self.disk, &path) {
            self.remember_stray(path, record);
        }
    }

    pub(super) fn remember_stray(&self, path: PathBuf, record: StrayRecord) {
        let advice = match record {
            StrayRecord::Unconfirmed { .. } | StrayRecord::Replaced { .. } => {
                self.faulty_logs().passing_strays.insert(path, record);
                return;
            }
            _ if is_metadata(&path) => {
                "has metadata that the controllers lack after a crash; find the changes with `klamm debug dump`, repeat those that you need"
            }
            StrayRecord::InDoubt => {
                "has records that the cluster lacks, and that may have been acknowledged before a crash; read them with `klamm debug dump`"
            }
            StrayRecord::Lost => {
                "has committed records that the cluster has lost; read them with `klamm debug dump`"
            }
        };
        let message = format!("{} {advice}, and then delete the directory", path.display());
        self.faulty_logs().losses.insert(path, message);
    }

    /// Moves the records from `offset` on to a new directory. The caller must then truncate the log there.
    pub(super) fn rescue(
        &self,
        partition: &Partition,
        log: &mut Log,
        offset: Offset,
        unique_id: Uuid,
    ) -> Result<(), LogError> {
        let committed_end = partition.view.limits().high_watermark.offset;
        let record = if offset < committed_end { StrayRecord::Lost } else { StrayRecord::InDoubt };
        self.move_to_stray(partition, log, offset, unique_id, record, &|path| {
            tracing::error!(
                topic = %partition.topic, partition = %partition.index, from = %offset,
                %committed_end, kept = %path.display(),
                "the leader lacks records that may have been committed; this replica keeps its copy in another directory"
            );
        })
    }

    /// Moves the records from `offset` on to a new directory with this record. Calls `announce` with the directory if
    /// it stays.
    pub(super) fn move_to_stray(
        &self,
        partition: &Partition,
        log: &mut Log,
        offset: Offset,
        unique_id: Uuid,
        record: StrayRecord,
        announce: &dyn Fn(&Path),
    ) -> Result<(), LogError> {
        let dir = partition.dir();
        let name = PartitionDirectory::marked_name(
            &partition.topic,
            partition.index,
            DirectoryKind::Stray,
            unique_id,
        );
        let path = dir.path.join(name);

        let create = || {
            self.disk.create_dir_all(&path).map_err(io_error("create", &path))?;
            record.write(&*self.disk, &path)?;
            self.disk.sync_dir(&dir.path).map_err(io_error("create", &path))
        };
        let moved = create().and_then(|()| log.move_end(offset, &path));
        if moved.is_err() && !log.is_poisoned() {
            // The log still has everything, and each retry would leave another directory.
            let _ = self.disk.remove_dir_all(&path);
            return moved;
        }

        announce(&path);
        self.remember_stray(path, record);
        moved
    }
}

fn describe_files(reports: &[(PathBuf, String)]) -> Option<String> {
    let (_, first) = reports.first()?;
    if reports.len() == 1 {
        return Some(first.clone());
    }

    // Each message begins with its partition, unless its file was unreadable.
    let mut names = PartitionNames::default();
    for (path, message) in reports {
        match message.split(' ').next().and_then(PartitionDirectory::parse) {
            Some(named) => names.add(&named.topic, named.partition.0),
            None => names.add(file_name(path), 0),
        }
    }
    let has_hanging = reports.iter().any(|(_, message)| message.contains(HANGING_ADVICE));
    Some(format!(
        "{} lost records{}; `rm {}` accepts that, and deletes the files that list the offsets",
        names.with_verb("has", "have"),
        if has_hanging { HANGING_ADVICE } else { "" },
        patterns(reports, &format!("{FILE_PREFIX}*")),
    ))
}

fn describe_strays(reports: &[(PathBuf, String)]) -> Option<String> {
    let (_, first) = reports.first()?;
    if reports.len() == 1 {
        return Some(first.clone());
    }

    let mut names = PartitionNames::default();
    for named in reports.iter().filter_map(|(path, _)| PartitionDirectory::parse(file_name(path))) {
        names.add(&named.topic, named.partition.0);
    }
    // The command goes by the records, because other stray directories may hold records that are still being copied.
    Some(format!(
        "{} records that the cluster lacks, in {} directories that end in -stray; read them with `klamm debug dump`, and then \
         delete them all with `grep -LE '{}' {} | while read -r file; do rm -r \"${{file%/*}}\"; done`",
        names.with_verb("has", "have"),
        reports.len(),
        stray_record::NOT_LOST_PATTERN,
        patterns(reports, &format!("*-stray/{}", stray_record::FILE_NAME)),
    ))
}

/// Returns `pattern` in each log directory that has one of the reports, as arguments for a shell.
fn patterns(reports: &[(PathBuf, String)], pattern: &str) -> String {
    let mut dirs = Vec::from_iter(reports.iter().filter_map(|(path, _)| path.parent()));
    dirs.dedup();
    let argument = |dir: &Path| {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).display().to_string();
        if dir.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte)) {
            format!("{dir}/{pattern}")
        } else {
            format!("'{}'/{pattern}", dir.replace('\'', r"'\''"))
        }
    };
    Vec::from_iter(dirs.into_iter().map(argument)).join(" ")
}

fn report_path(dir: &DirState, key: (TopicId, PartitionIndex)) -> PathBuf {
    dir.path.join(format!("{FILE_PREFIX}{}", key_name(key)))
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns the topic, if `path` is a report about offsets.
fn reported_topic(path: &Path) -> Option<TopicId> {
    parse_key_name(file_name(path).strip_prefix(FILE_PREFIX)?).map(|(topic, _)| topic)
}

fn is_metadata(path: &Path) -> bool {
    file_name(path).starts_with(METADATA_DIRECTORY)
}
