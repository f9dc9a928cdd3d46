//! The background task that enforces retention and deletes segment files.
//!
//! Each partition is checked every `log.retention.check.interval.ms`. Segments that retention or
//! DeleteRecords deletes are removed from the view while the log is held. This task then checkpoints the new
//! log start offsets, renames the files, and deletes them `file.delete.delay.ms` later.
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

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::config::{ConfigLayers, TopicConfig};
use klamm_log::{HeadCut, LogError, Removal, RetentionLimits};
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::time::{MonoMs, WallMs};
use tokio::sync::watch;

use crate::partition::Partition;
use crate::removals::Leaving;
use crate::storage::Storage;
use klamm_host::{Host, Pool};

/// The number of partitions that one blocking job checks.
const PARTITIONS_PER_JOB: usize = 256;
/// A timestamp this far in the future delays its segment's deletion enough to deserve a warning. This is the
/// default of `message.timestamp.after.max.ms`.
const FUTURE_MS_WORTH_TELLING: i64 = 3_600_000;

/// A partition to check, with its topic's retention settings.
struct Candidate {
    partition: Arc<Partition>,
    limits: RetentionLimits,
    delay_ms: u64,
}

struct LogManager<H: Host> {
    storage: Arc<Storage<H>>,
    /// Renamed files, keyed by their deletion time and a number that makes the key unique.
    waiting: BTreeMap<(MonoMs, u64), Removal>,
    next_number: u64,
    /// The future timestamps that have already been reported.
    told: BTreeMap<(TopicId, PartitionIndex), i64>,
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

fn limits_of(config: &TopicConfig) -> RetentionLimits {
    match config.cleanup_policy.delete {
        true => RetentionLimits {
            bytes_max: u64::try_from(config.retention_bytes).ok(),
            age_ms_max: (config.retention_ms >= 0).then_some(config.retention_ms),
        },
        // Segments below the log start offset are still deleted.
        false => RetentionLimits::default(),
    }
}

/// Runs the retention task until the broker stops. The first check is after `initial_delay_ms`, and later
/// ones are every `interval_ms`.
pub async fn run<H: Host>(
    storage: Arc<Storage<H>>,
    initial_delay_ms: u64,
    interval_ms: u64,
    mut stop: watch::Receiver<bool>,
) {
    let removals = storage.removals.clone();
    let mut next_check = storage.host.mono().plus_ms(initial_delay_ms);
    let mut next_compacted_check = next_check;
    let mut manager = LogManager { storage, waiting: BTreeMap::new(), next_number: 0, told: BTreeMap::new() };
    loop {
        let next = next_check.min(next_compacted_check);
        let due = manager.waiting.keys().next().map_or(next, |(due, _)| next.min(*due));
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = removals.arrived() => {}
            () = manager.storage.host.sleep_until(due) => {}
        }
        let left = removals.take();
        if !left.is_empty() {
            manager.mark(left).await;
        }
        manager.unlink_due().await;
        let now = manager.storage.host.mono();
        let is_check_due = now >= next_check;
        if is_check_due || now >= next_compacted_check {
            manager.check(is_check_due, &stop).await;
            let now = manager.storage.host.mono();
            next_compacted_check = now.plus_ms(compacted_interval_ms(&manager.storage.layers.load()));
            if is_check_due {
                next_check = now.plus_ms(interval_ms);
            }
        }
    }
}

impl<H: Host> LogManager<H> {
    /// Applies retention to all topics, or only to those that are also compacted.
    async fn check(&mut self, is_of_all: bool, stop: &watch::Receiver<bool>) {
        let mut candidates = Vec::new();
        for topic in self.storage.topics.load().topics() {
            let config = topic.config.load();
            let is_both = config.cleanup_policy.delete && config.cleanup_policy.compact;
            if !is_of_all && !is_both {
                continue;
            }
            let limits = limits_of(&config);
            let delay_ms = delete_delay_ms(&config);
            let partitions = topic.partitions.load();
            let of =
                |partition: &Arc<Partition>| Candidate { partition: partition.clone(), limits, delay_ms };
            candidates.extend(partitions.iter().flatten().filter(|one| !one.is_offline()).map(of));
        }
        let mut told = BTreeMap::new();
        while !candidates.is_empty() && !*stop.borrow() {
            let rest = candidates.split_off(candidates.len().min(PARTITIONS_PER_JOB));
            let job = std::mem::replace(&mut candidates, rest);
            let now = self.storage.host.wall();
            let decided = self.storage.host.offload(Pool::ColdRead, move || decide(job, now)).await;
            for (candidate, cut) in decided {
                if let Some(timestamp) = cut.future_timestamp {
                    let key = (candidate.partition.topic_id, candidate.partition.index);
                    if self.told.get(&key) != Some(&timestamp) {
                        tell_of_future(&candidate.partition, timestamp, now);
                    }
                    told.insert(key, timestamp);
                }
                if cut.segment_count() > 0 {
                    self.cut(candidate, cut, now).await;
                }
            }
        }
        if is_of_all {
            self.told = told;
        } else {
            self.told.extend(told);
        }
    }

    async fn cut(&self, candidate: Candidate, truncation: HeadCut, now: WallMs) {
        let Candidate { partition, delay_ms, .. } = candidate;
        let of = partition.clone();
        let removals = self.storage.removals.clone();
        let job = move |log: &mut klamm_log::Log| {
            // This may need disk space, because a new active segment is created before the old one is
            // deleted.
            let reserve = &of.dir().reserve;
            let removal = reserve.with_room(LogError::is_full, || log.cut_head(&truncation, now))?;
            let gone = (removal.segment_count(), removal.size_bytes());
            removals.leave(of, removal, delay_ms);
            Ok::<_, LogError>(gone)
        };
        match partition.with_log_offloaded(&self.storage.host, job).await {
            None => {}
            Some(Ok((segments, bytes))) => tracing::info!(
                topic = %partition.topic, partition = %partition.index, segments, bytes,
                log_start = truncation.log_start.0, by_size = truncation.by_size, by_age = truncation.by_age,
                "retention is deleting segments"
            ),
            Some(Err(error)) => {
                partition.dir().note(&error);
                tracing::error!(topic = %partition.topic, partition = %partition.index, %error, "retention failed");
            }
        }
    }

    /// Checkpoints the log start offsets, then renames the segment files for deletion.
    async fn mark(&mut self, all: Vec<Leaving>) {
        for one in &all {
            self.storage.metrics.deleted_segments.inc_by(one.removal.segment_count() as u64);
            self.storage.metrics.deleted_bytes.inc_by(one.removal.size_bytes());
        }
        let dirs = self.storage.dirs.clone();
        let job = move || {
            let moved: Vec<_> = all.iter().map(|one| one.partition.clone()).collect();
            let is_durable = dirs.checkpoint_log_starts(&moved);
            let marked = all.into_iter().zip(is_durable).filter_map(|(one, is_durable)| {
                match one.removal.mark(is_durable) {
                    Ok(()) => Some((one.removal, one.delay_ms)),
                    Err(error) => {
                        one.partition.dir().note(&error);
                        let topic = &one.partition.topic;
                        let partition = one.partition.index;
                        tracing::error!(
                            %topic, %partition, %error,
                            "cannot rename deleted segments; the next startup will remove them"
                        );
                        None
                    }
                }
            });
            marked.collect::<Vec<_>>()
        };
        let marked = self.storage.host.offload(Pool::Flush, job).await;
        let now = self.storage.host.mono();
        for (removal, delay_ms) in marked {
            self.waiting.insert((now.plus_ms(delay_ms), self.next_number), removal);
            self.next_number += 1;
        }
    }

    async fn unlink_due(&mut self) {
        let later = self.waiting.split_off(&(self.storage.host.mono().plus_ms(1), 0));
        let due = std::mem::replace(&mut self.waiting, later);
        if due.is_empty() {
            return;
        }
        let job = move || {
            for removal in due.into_values() {
                if let Err(error) = removal.unlink() {
                    tracing::warn!(%error, "cannot remove a deleted segment; the next startup will try again");
                }
            }
        };
        self.storage.host.offload(Pool::Flush, job).await;
    }
}

fn decide(job: Vec<Candidate>, now: WallMs) -> Vec<(Candidate, HeadCut)> {
    let decided = job.into_iter().filter_map(|candidate| {
        match candidate.partition.view.decide_retention(&candidate.limits, now) {
            Ok(cut) => Some((candidate, cut)),
            Err(error) => {
                let topic = &candidate.partition.topic;
                let partition = candidate.partition.index;
                tracing::error!(%topic, %partition, %error, "retention cannot determine a segment's age");
                None
            }
        }
    });
    decided.filter(|(_, cut)| cut.segment_count() > 0 || cut.future_timestamp.is_some()).collect()
}

fn tell_of_future(partition: &Partition, timestamp: i64, now: WallMs) {
    if timestamp.saturating_sub(now.0) > FUTURE_MS_WORTH_TELLING {
        tracing::warn!(
            topic = %partition.topic, partition = %partition.index, timestamp_ms = timestamp,
            "a record's timestamp is in the future, so its segment and all later ones are kept until \
             retention.ms after that time; set message.timestamp.after.max.ms to reject such records"
        );
    }
}
