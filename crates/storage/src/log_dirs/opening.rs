//! Opens and creates partitions, in parallel to speed up recovery after a crash.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use klamm_cluster::controller::DirectoryAssignment;
use klamm_host::Host;
use klamm_log::directory::partition_metadata;
use klamm_log::{Log, LogConfig, LogError, OpenLogOptions, RecoveryReport, Remnant};
use klamm_protocol::ids::{DirectoryId, PartitionIndex, TopicId};
use klamm_protocol::time::WallMs;
use klamm_replication::replica::{Files, JournalState, ReplicaRecord, Standing};
use klamm_util::sync::Poison;

use super::{Dir, LogDirs, io_error};
use crate::log_dir::BLOCKING_JOBS_MAX;
use crate::partition::tiered::Doubt;
use crate::partition::{FlushPolicy, Partition, Role};

/// A thread that opens a log has several files open at times, so there is only one for this many descriptors.
const DESCRIPTORS_PER_THREAD: usize = 64;
/// Fewer partitions than this are opened on the calling thread.
const OPEN_PARALLEL_MIN: usize = 8;

/// A partition to open or to create.
pub struct PartitionSpec {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The topic's ID.
    pub topic_id: TopicId,
    /// The partition index.
    pub index: PartitionIndex,
    /// This node's role for the partition.
    pub role: Role,
    /// The log directory that the cluster metadata assigns to this replica.
    pub directory: DirectoryId,
    /// True if nothing can have been written to the partition yet.
    pub is_new: bool,
    /// True if the node is opening the partitions that it had before its start.
    pub is_starting: bool,
    /// False if the partition cannot have any records in remote storage yet.
    pub may_have_archive: bool,
    /// The log settings from the topic's configuration.
    pub config: LogConfig,
    /// When the partition's records are flushed and may be acknowledged.
    pub flush_policy: FlushPolicy,
}

/// The result of opening a partition: `None` if its log could not be opened.
pub(crate) type OpenedPartition = ((TopicId, PartitionIndex), Option<Arc<Partition>>);

/// A log that has been opened or created, with what is known about it.
struct OpenedLog {
    log: Log,
    report: RecoveryReport,
    record: ReplicaRecord,
    standing: Standing,
}

impl LogDirs {
    /// Opens or creates partitions. A failure is logged and yields `None` for that partition.
    pub fn open_all(self: &Arc<Self>, host: &Host, specs: Vec<PartitionSpec>) -> Vec<OpenedPartition> {
        // Creating and recovering logs mostly waits for flushes.
        let threads = match specs.len() {
            ..OPEN_PARALLEL_MIN => 1,
            _ => (host.descriptors_max() / DESCRIPTORS_PER_THREAD).min(BLOCKING_JOBS_MAX * self.dirs.len()),
        };
        let now = host.wall();
        let dirs = self.clone();
        let job_host = host.clone();
        let open = move |spec: PartitionSpec| {
            let partition = dirs.open_one(&job_host, &spec, now);
            (spec, partition)
        };
        let mut opened = host.map_parallel(specs, threads, open);

        // After a power failure, many logs end before their checkpoints. One write serves them all.
        for dir in &self.dirs {
            dir.accept_doubtful_starts();
            let is_here = |partition: &mut Arc<Partition>| partition.dir().id == dir.state.id;
            if opened.iter_mut().filter_map(|(_, partition)| partition.as_mut()).any(is_here)
                && let Err(error) = dir.write_lowered_offsets()
            {
                for (spec, partition) in &mut opened {
                    if partition.take_if(is_here).is_some() {
                        self.handle_open_failure(dir, spec, &error, false);
                    }
                }
            }
        }

        opened.into_iter().map(|(spec, partition)| ((spec.topic_id, spec.index), partition)).collect()
    }

    fn open_one(&self, host: &Host, spec: &PartitionSpec, now: WallMs) -> Option<Arc<Partition>> {
        let move_source = self.take_move_source(spec.topic_id, spec.index);
        if let Some(partition) = self.open_in_place(host, spec, now) {
            return Some(partition);
        }

        if let Err(error) = self.undo_move(&move_source?) {
            self.record_error(&error);
            tracing::error!(topic = %spec.topic, partition = %spec.index, %error, "cannot return to the source of a failed move");
            return None;
        }
        tracing::error!(topic = %spec.topic, partition = %spec.index, "the target of a move failed; the partition stays in its log directory");
        self.open_in_place(host, spec, now)
    }

    fn open_in_place(&self, host: &Host, spec: &PartitionSpec, now: WallMs) -> Option<Arc<Partition>> {
        self.faulty_logs().failures.remove(&(spec.topic_id, spec.index));
        let (dir_index, is_unreported) = self.choose_dir(spec)?;
        let dir = &self.dirs[dir_index];
        if dir.state.is_offline() {
            return None;
        }

        let key = (spec.topic_id, spec.index);
        let is_retry = self.unopened().remove(&key);
        // The journal may have copies from an earlier replica of this partition, which do not belong in a new one.
        let opened = dir
            .state
            .remove_copies(host, spec.topic_id, spec.index)
            .and_then(|()| self.replace_if_requested(dir_index, spec))
            .and_then(|()| self.open_log(dir, spec, now));
        if opened.is_err() {
            self.keep_journal_damage(dir, spec, now);
        }
        // Until a loss is in the replica's record, the lost directory in the metadata is its only evidence.
        if is_unreported && (opened.is_ok() || self.missing_files(dir, spec) == Files::Missing) {
            let directory = dir.state.id;
            self.record_later(DirectoryAssignment { topic: spec.topic_id, partition: spec.index, directory });
        }
        for dir in &self.dirs {
            dir.record_open_attempt(&*self.disk, spec.topic_id, spec.index, opened.is_ok());
        }

        let OpenedLog { mut log, report, record, standing } = match opened {
            Ok(opened) => opened,
            Err(error) => {
                self.handle_open_failure(dir, spec, &error, is_retry);
                return None;
            }
        };

        // Record the epoch before its first append, so that (offset, epoch) pairs never repeat.
        if spec.role.is_leader()
            && let Err(error) = log.assign_leader_epoch(spec.role.assignment.leader_epoch)
        {
            dir.has_failed.store(true, Ordering::Relaxed);
            dir.state.record_error(&error);
            tracing::error!(topic = %spec.topic, partition = %spec.index, %error, "cannot become leader of the partition");
            return None;
        }

        self.node.interrupted_logs().remove(&key);
        let partition = Partition::new(
            spec.topic.clone(),
            spec.topic_id,
            spec.index,
            &spec.role,
            log,
            spec.flush_policy,
            dir.state.clone(),
        );
        partition.adopt_record(record, standing);
        partition.inherit_loss(&spec.role, now);

        let limits = partition.view.limits();
        let may_lack_archived = limits.log_start == limits.end.offset || partition.has_lost_end();
        if spec.config.is_tiered && may_lack_archived && spec.may_have_archive {
            partition.tiered.raise_doubt(Doubt::Opened);
        }
        if let Err(error) = partition.with_unshared_log(|log| self.settle_end_now(host, &partition, log)) {
            // The broker tries again, and logs the failure.
            partition.report_error(&error);
        }

        // One write then serves all logs that will be repaired.
        if !partition.view.holes().is_empty() {
            dir.forget_cleaning(&spec.topic, spec.index);
        }
        report.corruptions.iter().for_each(|corruption| partition.suspect(&corruption.path));
        Some(partition)
    }

    /// Stores that a log that could not be opened may have lost its end with the journal, which is about to be replaced.
    fn keep_journal_damage(&self, dir: &Dir, spec: &PartitionSpec, now: WallMs) {
        if self.journal_state(dir, spec).0 == JournalState::Intact {
            return;
        }
        let stored = self.load_record(dir, spec, None, now);
        if let Err(error) = stored.and_then(|stored| self.examine(dir, spec, stored, Files::Unopened, now)) {
            // An offline directory keeps its journal.
            dir.state.fail(&error);
        }
    }

    fn handle_open_failure(&self, dir: &Dir, spec: &PartitionSpec, error: &LogError, is_retry: bool) {
        dir.has_failed.store(true, Ordering::Relaxed);
        dir.state.record_error(error);
        self.record_open_failure(spec, error);
        if is_transient(error) {
            self.unopened().insert((spec.topic_id, spec.index));
        }
        if !is_retry {
            tracing::error!(topic = %spec.topic, partition = %spec.index, %error, "cannot open a partition");
        }
    }

    /// Asks the metadata applier to retry the partitions that failed to open for a temporary reason, such as a
    /// full disk. Returns false if there are none.
    pub fn retry_unopened(&self) -> bool {
        let mut unopened = self.unopened().clone();
        let interrupted = self.node.interrupted_logs().clone();
        unopened.extend(interrupted.into_iter().filter(|key| self.open_failure(*key).is_none()));
        for (topic, index) in &unopened {
            self.reopen(*topic, *index);
        }
        !unopened.is_empty()
    }

    /// Stops retrying a partition that has been deleted.
    pub fn forget_unopened(&self, topic: TopicId, index: PartitionIndex) {
        self.unopened().remove(&(topic, index));
        self.node.interrupted_logs().remove(&(topic, index));
    }

    pub(super) fn unopened(&self) -> MutexGuard<'_, BTreeSet<(TopicId, PartitionIndex)>> {
        self.unopened.lock().unpoisoned()
    }

    fn open_log(&self, dir: &Dir, spec: &PartitionSpec, now: WallMs) -> Result<OpenedLog, LogError> {
        let path = dir.directory.partition_path(&spec.topic, spec.index);
        let has_dir = self.disk.exists(&path).map_err(io_error("stat", &path))?;
        let exists = has_dir
            && partition_metadata::read_intact(&*self.disk, &path)?
                .is_none_or(|found| found == spec.topic_id);
        dir.claim_offsets(&spec.topic, spec.index, spec.topic_id, has_dir && !exists);
        let stored = self.load_record(dir, spec, exists.then_some(&path), now)?;

        let mut missing = None;
        if !exists {
            missing = Some(self.examine(dir, spec, stored, self.missing_files(dir, spec), now)?);
            if has_dir {
                self.set_aside(dir, &spec.topic, spec.index)?;
            }
            dir.remove_offsets_durably(&spec.topic, spec.index)?;
        }

        if !spec.role.is_sole_replica() {
            dir.forget_doubtful_start(&spec.topic, spec.index);
        }
        let (recovery_point, log_start) = dir.checkpointed_offsets(&spec.topic, spec.index);
        let options = OpenLogOptions {
            disk: self.disk.clone(),
            dir: path,
            topic_id: spec.topic_id,
            config: LogConfig {
                is_compacted: spec.config.is_compacted || dir.may_have_compacted(),
                // The other nodes have not confirmed this node's clock yet, so producers expire only later.
                producer_id_expiration_ms: if exists && !spec.role.is_sole_replica() {
                    i64::MAX
                } else {
                    spec.config.producer_id_expiration_ms
                },
                ..spec.config.clone()
            },
            recovery_point,
            log_start,
            // With other replicas, the high watermark cannot be derived from the local log.
            high_watermark: (!spec.role.is_sole_replica())
                .then(|| dir.checkpointed_high_watermark(&spec.topic, spec.index)),
            was_clean: dir.was_clean && !self.node.interrupted_logs().contains(&(spec.topic_id, spec.index)),
            journaled_batches: self.journaled_batches(dir, spec.topic_id, spec.index),
            now,
        };

        if let Some((record, standing)) = missing {
            return Ok(OpenedLog {
                log: Log::create(options)?,
                report: RecoveryReport::default(),
                record,
                standing,
            });
        }

        let (mut log, report) = Log::open(options)?;
        log.set_config(spec.config.clone());
        log_report(&report);

        let limits = log.view().limits();
        let files = Files::Log { start: limits.log_start, end: limits.end.offset };
        let (record, standing) = self.examine(dir, spec, stored, files, now)?;
        dir.lower_offsets(&spec.topic, spec.index, limits.end.offset);
        Ok(OpenedLog { log, report, record, standing })
    }
}

/// Returns true for errors that leave the files intact, such as a full disk or too many open files.
fn is_transient(error: &LogError) -> bool {
    matches!(error, LogError::Io { .. }) && !error.is_disk_failure()
}

/// Logs what recovery found and repaired while opening a log.
pub fn log_report(report: &RecoveryReport) {
    for path in report.leftovers.iter().chain(&report.bad_snapshots) {
        // Any shutdown can leave deleted files whose removal delay had not expired.
        if path.extension().is_some_and(|suffix| suffix == "deleted") {
            tracing::info!(path = %path.display(), "removed a deleted file");
        } else {
            tracing::warn!(path = %path.display(), "cleaned up a file left over from an earlier shutdown");
        }
    }

    if report.restored_batches > 0 {
        tracing::info!(
            batches = report.restored_batches,
            "restored batches missing from a segment from the commit journal"
        );
    }

    for path in &report.rebuilt_indexes {
        tracing::warn!(path = %path.display(), "rebuilt a missing or corrupt index");
    }
    for path in &report.ignored_files {
        tracing::warn!(path = %path.display(), "ignored a file with invalid contents");
    }

    for corruption in &report.corruptions {
        tracing::error!(
            path = %corruption.path.display(), position = corruption.position, reason = corruption.reason,
            "found corruption below the recovery point; the data is kept, and reading it returns \
             CORRUPT_MESSAGE"
        );
    }

    for truncation in &report.truncations {
        let path = truncation.path.display();
        match &truncation.remnant {
            Remnant::Zeros => {}
            Remnant::Torn(reason) => {
                tracing::warn!(%path, position = truncation.position, removed_bytes = truncation.removed_bytes, reason, "truncated a torn write at the end of the log");
            }
            Remnant::Corrupt { reason, saved_path } => {
                tracing::error!(
                    %path, position = truncation.position, removed_bytes = truncation.removed_bytes, reason,
                    kept = %saved_path.display(),
                    "found a corrupt batch followed by valid batches; the log was truncated and its \
                     remnant saved to a separate file"
                );
            }
        }
    }
}
