//! The background task that enforces retention and deletes segment files.
//!
//! Each partition is checked every `log.retention.check.interval.ms`. Segments that retention or
//! DeleteRecords deletes are removed from the view while the log is held. This task then checkpoints the new
//! log start offsets, renames the files, and deletes them `file.delete.delay.ms` later. It also enforces
//! the cap on disk use (see `capping`), so that segment files have only one task that deletes them.
//!
//! This module deliberately does not decide what to delete (`klamm-log` does), compact logs, or finish
//! pending deletions at shutdown (the next startup does).
//!
//! **Invariants:**
//! - The steps happen in this order: the log start offset advances, the segments leave the view, the log
//!   start offset is checkpointed, the files are renamed, and the files are deleted.
//! - If the log start offset cannot be made durable first, each rename is made durable before the next, so
//!   that retention can still free space on a full disk. This is tested in `log/tests/retention.rs` and
//!   `broker/src/simulation/retention.rs`.
//! - Files are accessed only on threads that may block, and never while a partition's log is held.

mod capping;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::config::{ConfigLayers, TopicConfig};
use klamm_log::{HeadTruncation, LogError, Removal, RetentionLimits};
use klamm_protocol::ids::{DirectoryId, PartitionIndex, TopicId};
use klamm_protocol::time::{Clocks, MonoMs, WallMs};
use tokio::sync::watch;

use crate::log_dir::DirState;
use crate::partition::Partition;
use crate::storage::Storage;
use capping::Capping;
use klamm_host::Pool;

/// The number of partitions that one blocking job checks.
const PARTITIONS_PER_JOB: usize = 256;
/// A timestamp this far in the future delays its segment's deletion enough to deserve a warning. This is the
/// default of `message.timestamp.after.max.ms`.
const FUTURE_TIMESTAMP_WARNING_MS: i64 = 3_600_000;

/// How often the cap's settings are read and the capped directories are measured.
const CAP_INTERVAL_MS: u64 = 1_000;
/// How long appends cannot wake the task after it has found nothing to evict.
const CAP_BACKOFF_MS: u64 = 20;

/// A partition to check, with its topic's retention settings.
struct Candidate {
    partition: Arc<Partition>,
    limits: RetentionLimits,
    delay_ms: u64,
}

/// Renamed files that are waiting for `file.delete.delay.ms`.
struct PendingUnlink {
    dir: DirectoryId,
    removal: Removal,
}

struct RetentionTask {
    storage: Arc<Storage>,
    /// Renamed files, keyed by their deletion time and a number that makes the key unique.
    pending_unlinks: BTreeMap<(MonoMs, u64), PendingUnlink>,
    next_number: u64,
    /// The future timestamps that have already been reported.
    reported_timestamps: BTreeMap<(TopicId, PartitionIndex), i64>,
    capping: Capping,
}

/// `file.delete.delay.ms`.
pub fn delete_delay_ms(config: &TopicConfig) -> u64 {
    u64::try_from(config.file_delete_delay_ms).unwrap_or(0)
}

/// The check interval for topics that are also compacted. Kafka leaves their retention to its cleaner
/// threads, which run more often.
fn compacted_interval_ms(layers: &ConfigLayers) -> u64 {
    layers.integer("log.cleaner.backoff.ms").and_then(|ms| u64::try_from(ms).ok()).unwrap_or(0).max(1)
}

/// Returns the limits that `retention.bytes` and `retention.ms` set for a whole log.
pub fn retention_limits(config: &TopicConfig) -> RetentionLimits {
    match config.cleanup_policy.delete {
        true => RetentionLimits {
            bytes_max: u64::try_from(config.retention_bytes).ok(),
            age_ms_max: (config.retention_ms >= 0).then_some(config.retention_ms),
        },
        // Segments below the log start offset are still deleted.
        false => RetentionLimits::default(),
    }
}

/// The topics that a retention check covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    AllTopics,
    /// Only those with `cleanup.policy=compact,delete`.
    CompactedTopics,
}

/// Runs the retention task until the broker stops. The first check is after `initial_delay_ms`, and later
/// ones are every `interval_ms`.
pub async fn run(
    storage: Arc<Storage>,
    initial_delay_ms: u64,
    interval_ms: u64,
    mut stop: watch::Receiver<bool>,
) {
    let removals = storage.removals.clone();
    let mut next_check = storage.host.mono().plus_ms(initial_delay_ms);
    let mut next_compacted_check = next_check;
    let cap_exceeded = storage.dirs.cap_exceeded.clone();
    let mut next_cap_check = storage.host.mono();
    let mut cap_backoff_until = None;
    let mut task = RetentionTask {
        capping: Capping::new(storage.host.wall()),
        storage,
        pending_unlinks: BTreeMap::new(),
        next_number: 0,
        reported_timestamps: BTreeMap::new(),
    };

    loop {
        let next = next_check.min(next_compacted_check).min(next_cap_check);
        let due = task.pending_unlinks.keys().next().map_or(next, |(due, _)| next.min(*due));
        let exceeded = async {
            if let Some(until) = cap_backoff_until {
                task.storage.host.sleep_until(until).await;
            }
            cap_exceeded.notified().await;
        };
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = exceeded => next_cap_check = task.storage.host.mono(),
            () = removals.arrived() => {
                // Writers may be waiting for the eviction of tiered segments.
                if task.storage.dirs.states().any(|dir| dir.cap.is_above_percent(100)) {
                    next_cap_check = task.storage.host.mono();
                }
            }
            () = task.storage.host.sleep_until(due) => {}
        }

        task.mark_deleted().await;
        let now = task.storage.host.mono();
        task.unlink(|due, _| due <= now).await;

        if now >= next_cap_check {
            let has_evicted = task.enforce_caps(&stop).await;
            let now = task.storage.host.mono();
            next_cap_check = now.plus_ms(CAP_INTERVAL_MS);
            cap_backoff_until = (!has_evicted).then(|| now.plus_ms(CAP_BACKOFF_MS));
        }

        let is_check_due = now >= next_check;
        if is_check_due || now >= next_compacted_check {
            let scope = if is_check_due { Scope::AllTopics } else { Scope::CompactedTopics };
            task.check(scope, &stop).await;
            let now = task.storage.host.mono();
            next_compacted_check = now.plus_ms(compacted_interval_ms(&task.storage.layers.load()));
            if is_check_due {
                next_check = now.plus_ms(interval_ms);
            }
        }
    }
}

impl RetentionTask {
    /// Applies retention to all topics, or only to those that are also compacted.
    async fn check(&mut self, scope: Scope, stop: &watch::Receiver<bool>) {
        let mut candidates = Vec::new();
        for topic in self.storage.topics.load().topics() {
            let config = topic.config.load();
            let is_compact_and_delete = config.cleanup_policy.delete && config.cleanup_policy.compact;
            if scope == Scope::CompactedTopics && !is_compact_and_delete {
                continue;
            }

            let limits = retention_limits(&config);
            let delay_ms = delete_delay_ms(&config);
            let partitions = topic.partitions.load();
            let to_candidate = |partition: &Arc<Partition>| {
                // The broker applies retention to a tiered log, because it knows the remote segments.
                let limits = if partition.view.is_tiered() { RetentionLimits::default() } else { limits };
                Candidate { partition: partition.clone(), limits, delay_ms }
            };
            candidates.extend(
                partitions.iter().flatten().filter(|partition| !partition.is_offline()).map(to_candidate),
            );
        }

        let mut reported = BTreeMap::new();
        while !candidates.is_empty() && !*stop.borrow() {
            let rest = candidates.split_off(candidates.len().min(PARTITIONS_PER_JOB));
            let job = std::mem::replace(&mut candidates, rest);
            let mut clocks = self.storage.host.clocks();
            let now = clocks.wall;
            if self.storage.host.reference_clock().is_from_cluster() {
                // The other nodes would confirm a jump that was a correction.
                clocks = clocks.earlier().into();
            }
            let decided = self.storage.host.offload(Pool::ColdRead, move || decide(job, clocks)).await;

            for (candidate, truncation) in decided {
                if let Some(timestamp) = truncation.future_timestamp {
                    let key = (candidate.partition.topic_id, candidate.partition.index);
                    if self.reported_timestamps.get(&key) != Some(&timestamp) {
                        warn_about_future_timestamp(&candidate.partition, timestamp, now);
                    }
                    reported.insert(key, timestamp);
                }
                if truncation.segment_count() > 0 {
                    self.delete_segments(candidate, truncation, now).await;
                }
            }
        }

        if scope == Scope::AllTopics {
            self.reported_timestamps = reported;
        } else {
            self.reported_timestamps.extend(reported);
        }
    }

    async fn delete_segments(&self, candidate: Candidate, truncation: HeadTruncation, now: WallMs) {
        let Candidate { partition, delay_ms, .. } = candidate;
        let job_partition = partition.clone();
        let removals = self.storage.removals.clone();
        let job = move |log: &mut klamm_log::Log| {
            // This may need disk space, because a new active segment is created before the old one is
            // deleted.
            let reserve = &job_partition.dir().reserve;
            let removal = reserve.with_space(LogError::is_full, || log.truncate_head(&truncation, now))?;
            let removed = (removal.segment_count(), removal.size_bytes());
            removals.push(job_partition, removal, delay_ms);
            Ok::<_, LogError>(removed)
        };

        match partition.with_log_offloaded(&self.storage.host, job).await {
            None => {}
            Some(Ok((segments, bytes))) => tracing::info!(
                topic = %partition.topic, partition = %partition.index, segments, bytes,
                log_start = truncation.log_start.0, by_size = truncation.by_size, by_age = truncation.by_age,
                "retention is deleting segments"
            ),
            Some(Err(error)) => {
                partition.dir().record_error(&error);
                tracing::error!(topic = %partition.topic, partition = %partition.index, %error, "retention failed");
            }
        }
    }

    /// Checkpoints the log start offsets, then renames the files of the queued segments for deletion.
    async fn mark_deleted(&mut self) {
        let removals = self.storage.removals.take();
        if removals.is_empty() {
            return;
        }

        for queued in &removals {
            self.storage.metrics.deleted_segments.inc_by(queued.removal.segment_count() as u64);
            self.storage.metrics.deleted_bytes.inc_by(queued.removal.size_bytes());
        }

        let dirs = self.storage.dirs.clone();
        let job = move || {
            for queued in &removals {
                if let Err(error) = queued.removal.keep_producers() {
                    queued.partition.dir().record_error(&error);
                }
            }

            let moved: Vec<_> = removals.iter().map(|queued| queued.partition.clone()).collect();
            let is_durable = dirs.checkpoint_log_starts(&moved);
            let mut marked = Vec::new();
            for (queued, is_durable) in removals.into_iter().zip(is_durable) {
                match queued.removal.mark_deleted(is_durable) {
                    Ok(()) => marked.push(queued),
                    Err(error) => {
                        queued.partition.dir().record_error(&error);
                        let topic = &queued.partition.topic;
                        let partition = queued.partition.index;
                        tracing::error!(
                            %topic, %partition, %error,
                            "cannot rename deleted segments; the next startup will remove them"
                        );
                    }
                }
            }
            marked
        };
        let marked = self.storage.host.offload(Pool::Flush, job).await;

        let now = self.storage.host.mono();
        for queued in marked {
            let pending = PendingUnlink { dir: queued.partition.dir().id, removal: queued.removal };
            self.pending_unlinks.insert((now.plus_ms(queued.delay_ms), self.next_number), pending);
            self.next_number += 1;
        }
    }

    /// Deletes the files of all segments that were removed from the logs in `dir`, without further delay.
    async fn unlink_now(&mut self, dir: &DirState) {
        self.mark_deleted().await;
        self.unlink(|_, pending_dir| pending_dir == dir.id).await;
    }

    /// Deletes the renamed files that `is_due` selects by their deletion time and their log directory.
    async fn unlink(&mut self, is_due: impl Fn(MonoMs, DirectoryId) -> bool) {
        let due = self.pending_unlinks.extract_if(.., |(due, _), pending| is_due(*due, pending.dir));
        let due: Vec<Removal> = due.map(|(_, pending)| pending.removal).collect();
        if due.is_empty() {
            return;
        }
        let job = move || {
            for removal in due {
                if let Err(error) = removal.unlink() {
                    tracing::warn!(%error, "cannot remove a deleted segment; the next startup will try again");
                }
            }
        };
        self.storage.host.offload(Pool::Flush, job).await;
    }
}

fn decide(job: Vec<Candidate>, clocks: Clocks) -> Vec<(Candidate, HeadTruncation)> {
    let decided = job.into_iter().filter_map(|candidate| {
        match candidate.partition.view.decide_retention_by(&candidate.limits, clocks) {
            Ok(truncation) => Some((candidate, truncation)),
            Err(error) => {
                let topic = &candidate.partition.topic;
                let partition = candidate.partition.index;
                tracing::error!(%topic, %partition, %error, "retention cannot determine a segment's age");
                None
            }
        }
    });
    decided
        .filter(|(_, truncation)| truncation.segment_count() > 0 || truncation.future_timestamp.is_some())
        .collect()
}

fn warn_about_future_timestamp(partition: &Partition, timestamp: i64, now: WallMs) {
    if timestamp.saturating_sub(now.0) > FUTURE_TIMESTAMP_WARNING_MS {
        tracing::warn!(
            topic = %partition.topic, partition = %partition.index, timestamp_ms = timestamp,
            "a record's timestamp is in the future, so its segment and all later ones are kept until \
             retention.ms after that time; set message.timestamp.after.max.ms to reject such records"
        );
    }
}
