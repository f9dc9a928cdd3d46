//! Keeps each log directory within its cap (docs/adr/0033-disk-cap.md).
//!
//! The retention task measures the capped directories every second, and whenever an append exceeds a cap. For a
//! directory above its cap, it first applies normal retention and removes the files that are only waiting for
//! `file.delete.delay.ms`. It evicts only if the directory is then still above the cap.
//!
//! This module deliberately does not choose the segments ([`crate::eviction`] does) or delete their files, which
//! take the same steps as those of normal retention. For a tiered log, it only [requests](crate::partition::tiered) the eviction.
//!
//! **Invariants:**
//! - Nothing is evicted while a `klamm.disk.*` setting is invalid.
//! - A decision is dropped if the broker's or the topic's settings have changed by the time that the log is held.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::config::{ConfigLayers, DiskCap};
use klamm_host::Pool;
use klamm_log::{Log, LogError};
use klamm_protocol::ids::{DirectoryId, Offset, TopicId};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_replication::replica::StartOrigin;
use tokio::sync::watch;

use super::RetentionTask;
use super::usage::{self, Scan};
use crate::eviction::{self, Copies, EvictionPlan, Excess, Hold, LogSummary, SegmentSummary};
use crate::log_dir::{CapUsage, DirState};
use crate::partition::Partition;
use crate::partition::registry::Topic;

/// The interval between scans of a directory in which little happens.
const SCAN_INTERVAL_MS: u64 = 10_000;
/// The age of the oldest scan that may justify an eviction.
const EVICTION_SCAN_AGE_MS_MAX: u64 = 1_000;
/// Above this percentage of the cap, the active segments of untiered logs roll so that they can be evicted later.
const ROLL_PERCENT: u64 = 80;
/// The active segments that are too small to be worth rolling hold at most this fraction of the unprotected
/// logs together, or of the cap while the directory has space. Rolling them all would give every quiet
/// partition another segment every few minutes.
const SMALL_SEGMENTS_DIVISOR: u64 = 4;
/// The minimum time between two log messages about the same topic or directory.
const LOG_INTERVAL_MS: u64 = 60_000;

/// The retention task's state for the cap.
pub(super) struct Capping {
    /// The configuration that `cap` was read from.
    layers: Option<Arc<ConfigLayers>>,
    cap: Option<Arc<DiskCap>>,
    scans: BTreeMap<DirectoryId, LastScan>,
    /// The write time that is assumed for segments whose files have none.
    started_at: WallMs,
    warned_topics: BTreeMap<TopicId, MonoMs>,
    warned_dirs: BTreeMap<DirectoryId, MonoMs>,
    waiting_dirs: BTreeMap<DirectoryId, MonoMs>,
}

struct LastScan {
    scan: Scan,
    at: MonoMs,
    written_bytes: u64,
    /// The logs that were open. The scan is outdated once they change.
    keys: Vec<crate::shared::Key>,
}

/// A directory's use at one moment.
struct Measurement {
    usage: CapUsage,
    /// The use without the files that are about to be removed anyway.
    kept_bytes: u64,
    replicas: Vec<Replica>,
}

#[derive(Clone)]
struct Replica {
    topic: Arc<Topic>,
    partition: Arc<Partition>,
}

/// The segments of one log that were chosen for eviction.
struct Eviction {
    replica: Replica,
    is_tiered: bool,
    /// The generation of the log when they were chosen.
    generation: u64,
    log_start: Offset,
    /// When the newest of them was written.
    written_at: WallMs,
}

impl Capping {
    pub(super) fn new(started_at: WallMs) -> Self {
        Self {
            layers: None,
            cap: None,
            scans: BTreeMap::new(),
            started_at,
            warned_topics: BTreeMap::new(),
            warned_dirs: BTreeMap::new(),
            waiting_dirs: BTreeMap::new(),
        }
    }

    fn update_settings(&mut self, layers: Arc<ConfigLayers>) {
        if self.layers.as_ref().is_some_and(|known| Arc::ptr_eq(known, &layers)) {
            return;
        }
        let cap = DiskCap::from_layers(&layers).unwrap_or_else(|invalid| {
            tracing::error!(
                setting = invalid.name,
                value = invalid.value,
                "the disk cap is off because a setting is invalid: {}",
                invalid.problem
            );
            None
        });
        self.cap = cap.map(Arc::new);
        self.layers = Some(layers);
    }
}

impl Replica {
    fn is_protected(&self, cap: &DiskCap) -> bool {
        if self.partition.view.is_tiered() {
            // Only segments that have a remote copy are evicted, so no record is lost.
            return cap.keeps(&self.topic.name);
        }
        self.topic.is_internal || cap.protects(&self.topic.name, &self.topic.config.load())
    }
}

impl RetentionTask {
    /// Measures every capped directory, and makes room in those that are above the cap. Returns true if anything
    /// was evicted.
    pub(super) async fn enforce_caps(&mut self, stop: &watch::Receiver<bool>) -> bool {
        self.capping.update_settings(self.storage.layers.load_full());
        let mut has_evicted = false;
        for dir in self.storage.dirs.clone().states() {
            match self.capping.cap.clone().filter(|_| !dir.is_offline()) {
                Some(cap) => has_evicted |= self.enforce_cap(dir, &cap, stop).await,
                None => {
                    dir.cap.clear();
                    self.capping.scans.remove(&dir.id);
                }
            }
        }
        has_evicted
    }

    async fn enforce_cap(
        &mut self,
        dir: &DirState,
        cap: &Arc<DiskCap>,
        stop: &watch::Receiver<bool>,
    ) -> bool {
        let Some(measurement) = self.measure(dir, cap, SCAN_INTERVAL_MS).await else { return false };
        self.evict_copies_early(&measurement, cap).await;
        self.roll_old_segments(measurement.replicas, measurement.usage, cap).await;
        if !measurement.usage.is_above_percent(100) {
            dir.cap.set_exhausted(false);
            return false;
        }

        // Ordinary retention goes first, because it may free enough space without an eviction.
        self.check(super::Scope::AllTopics, stop).await;
        self.unlink_now(dir).await;
        let Some(measurement) = self.measure(dir, cap, EVICTION_SCAN_AGE_MS_MAX).await else { return false };
        let Measurement { usage, kept_bytes, replicas } = measurement;
        if kept_bytes <= usage.cap_bytes || *stop.borrow() {
            dir.cap.set_exhausted(false);
            return false;
        }

        let excess =
            Excess { bytes: kept_bytes - usage.target_bytes(), tolerance_bytes: usage.tolerance_bytes() };
        let job_cap = cap.clone();
        let started_at = self.capping.started_at;
        let now = self.storage.host.wall();
        let job = move || plan(replicas, &job_cap, excess, started_at, now);
        let (evictions, plan) = self.storage.host.offload(Pool::ColdRead, job).await;

        let has_evicted = self.evict(dir, cap, evictions).await;
        if has_evicted {
            self.unlink_now(dir).await;
            self.measure(dir, cap, SCAN_INTERVAL_MS).await;
        }

        let is_exhausted = kept_bytes.saturating_sub(plan.freed_bytes + plan.movable_bytes) > usage.cap_bytes;
        dir.cap.set_exhausted(is_exhausted);
        if is_exhausted {
            self.log_exhaustion(dir, usage, plan.held);
        } else if plan.movable_bytes > 0
            && dir.cap.rejects_tiered_producers()
            && is_log_due(&mut self.capping.waiting_dirs, dir.id, self.storage.host.mono())
        {
            tracing::warn!(directory = %dir.path.display(), "the log directory is above its cap, and rejects producers until tiered segments have moved to remote storage");
        }
        has_evicted
    }

    /// Evicting a copied segment needs the store, so it must happen before the space is needed.
    async fn evict_copies_early(&self, measurement: &Measurement, cap: &DiskCap) {
        let excess_bytes =
            CapUsage { used_bytes: measurement.kept_bytes, ..measurement.usage }.excess_copy_bytes();
        let has_copies = |replica: &&Replica| {
            let view = &replica.partition.view;
            excess_bytes > 0 && view.copied_end() > view.local_start() && !replica.is_protected(cap)
        };
        let partitions = Vec::from_iter(
            measurement.replicas.iter().filter(has_copies).map(|replica| replica.partition.clone()),
        );
        if partitions.is_empty() {
            return;
        }

        let started_at = self.capping.started_at;
        let now = self.storage.host.wall();
        let job = move || {
            let logs = Vec::from_iter(partitions.iter().map(|partition| summarize(partition, started_at).0));
            for ((partition, log), count) in
                partitions.iter().zip(&logs).zip(eviction::choose_copies(&logs, excess_bytes, now))
            {
                if let Some(last) = log.segments[..count].last()
                    && partition.requested_eviction() < Some(last.end)
                {
                    partition.tiered.request_eviction(last.end);
                }
            }
        };
        self.storage.host.offload(Pool::ColdRead, job).await;
    }

    /// Measures a directory and publishes the result. Returns `None` if its cap cannot be determined.
    async fn measure(&mut self, dir: &DirState, cap: &DiskCap, scan_age_ms_max: u64) -> Option<Measurement> {
        let replicas = self.replicas_in(dir);
        let scan = self.scan(dir, &replicas, scan_age_ms_max).await;
        let Some(cap_bytes) = cap.bytes(scan.volume_bytes) else {
            dir.cap.clear();
            return None;
        };
        let written_bytes = dir.cap.written_bytes();
        let log_bytes: u64 = replicas.iter().map(|replica| replica.partition.view.size_bytes()).sum();
        let kept_bytes = log_bytes + scan.other_bytes;
        let pending = self.pending_unlinks.values().filter(|pending| pending.dir == dir.id);
        let pending_bytes: u64 = pending.map(|pending| pending.removal.size_bytes()).sum();
        let usage = CapUsage { cap_bytes, used_bytes: kept_bytes + pending_bytes + scan.deleted_bytes };
        dir.cap.publish(usage, written_bytes);
        Some(Measurement { usage, kept_bytes, replicas })
    }

    fn replicas_in(&self, dir: &DirState) -> Vec<Replica> {
        let mut replicas = Vec::new();
        for topic in self.storage.topics.load().topics() {
            for partition in topic.partitions.load().iter().flatten() {
                if partition.dir().id == dir.id && !partition.is_closed() {
                    replicas.push(Replica { topic: topic.clone(), partition: partition.clone() });
                }
            }
        }
        replicas
    }

    /// Returns the directory's last scan if that is still accurate, and scans it again otherwise.
    async fn scan(&mut self, dir: &DirState, replicas: &[Replica], age_ms_max: u64) -> Scan {
        let keys: Vec<_> =
            replicas.iter().map(|replica| (replica.partition.topic_id, replica.partition.index)).collect();
        let at = self.storage.host.mono();
        let written_bytes = dir.cap.written_bytes();
        // Indexes grow with the logs, and the files of a deletion or a move change quickly.
        if let Some(last) = self.capping.scans.get(&dir.id)
            && at.since_ms(last.at) < age_ms_max
            && last.keys == keys
            && dir.cap.usage().is_some_and(|usage| written_bytes - last.written_bytes < usage.cap_bytes / 4)
            && last.scan.deleted_bytes == 0
            && self.storage.dirs.next_move().is_none()
        {
            return last.scan;
        }
        let disk = self.storage.host.disk();
        let path = dir.path.clone();
        let partitions: Vec<_> = replicas.iter().map(|replica| replica.partition.clone()).collect();
        let job = move || usage::scan(&*disk, &path, &partitions);
        let scan = self.storage.host.offload(Pool::ColdRead, job).await;
        self.capping.scans.insert(dir.id, LastScan { scan, at, written_bytes, keys });
        scan
    }

    /// Rolls the active segments that have reached the minimum retention time. A segment that keeps receiving
    /// records would otherwise never become old enough to be evicted.
    ///
    /// Tiered logs also roll while this directory has space, so that a fuller follower finds copies of its segments.
    async fn roll_old_segments(&self, mut replicas: Vec<Replica>, usage: CapUsage, cap: &DiskCap) {
        let is_nearly_full = usage.is_above_percent(ROLL_PERCENT);
        replicas.retain(|replica| {
            (is_nearly_full || replica.partition.view.is_tiered()) && !replica.is_protected(cap)
        });

        let total_bytes: u64 = if is_nearly_full {
            replicas.iter().map(|replica| replica.partition.view.size_bytes()).sum()
        } else {
            usage.cap_bytes
        };
        let size_bytes_min = total_bytes / SMALL_SEGMENTS_DIVISOR / replicas.len().max(1) as u64;
        replicas.retain(|replica| {
            let (_, segments) = replica.partition.view.load();
            u64::from(segments.active().size_bytes()) >= size_bytes_min
        });
        if replicas.is_empty() {
            return;
        }

        let host = self.storage.host.clone();
        let age_ms_min = cap.min_retention_ms;
        let job =
            move || replicas.iter().for_each(|replica| replica.partition.roll_if_older(&host, age_ms_min));
        self.storage.host.offload(Pool::Flush, job).await;
    }

    /// Removes the chosen segments from their logs. Returns true if any were removed.
    async fn evict(&mut self, dir: &DirState, cap: &Arc<DiskCap>, evictions: Vec<Eviction>) -> bool {
        let mut newest_by_topic: BTreeMap<TopicId, (Arc<str>, i64)> = BTreeMap::new();
        for eviction in evictions {
            let partition = eviction.replica.partition.clone();
            if eviction.is_tiered {
                partition.tiered.request_eviction(eviction.log_start);
                continue;
            }

            let written_ms = eviction.written_at.0;
            match self.evict_from_log(cap, eviction).await {
                Ok(0) => {}
                Ok(bytes) => {
                    partition.counters.record_evicted(bytes);
                    let entry = newest_by_topic.entry(partition.topic_id);
                    let (_, newest_ms) = entry.or_insert((partition.topic.clone(), written_ms));
                    *newest_ms = written_ms.max(*newest_ms);
                }
                Err(error) => {
                    dir.record_error(&error);
                    tracing::error!(topic = %partition.topic, partition = %partition.index, %error, "eviction failed");
                }
            }
        }

        let now = self.storage.host.mono();
        for (id, (topic, newest_ms)) in &newest_by_topic {
            if is_log_due(&mut self.capping.warned_topics, *id, now) {
                let retention_ms = self.storage.host.wall().0.saturating_sub(*newest_ms).max(0);
                tracing::warn!(
                    %topic, directory = %dir.path.display(), achieved_retention_ms = retention_ms,
                    "the disk cap is deleting records before their retention ends; raise the cap or lower the \
                     topic's retention"
                );
            }
        }
        !newest_by_topic.is_empty()
    }

    /// Returns the number of bytes that were removed from the log.
    async fn evict_from_log(&self, cap: &Arc<DiskCap>, eviction: Eviction) -> Result<u64, LogError> {
        let partition = eviction.replica.partition.clone();
        let storage = self.storage.clone();
        let planned_layers = self.capping.layers.clone();
        let cap = cap.clone();

        let job = move |log: &mut Log| {
            let Eviction { replica, generation, log_start, .. } = eviction;
            let is_current =
                planned_layers.is_some_and(|layers| Arc::ptr_eq(&layers, &storage.layers.load()));
            if !is_current || replica.is_protected(&cap) || log.config().is_tiered {
                return Ok(0);
            }

            let now = storage.host.wall();
            let reserve = &replica.partition.dir().reserve;
            let removal =
                reserve.with_space(LogError::is_full, || log.evict_below(log_start, generation, now))?;
            let bytes = removal.size_bytes();
            storage.removals.push(replica.partition.clone(), removal, 0);

            // If the topic is tiered later, this start offset must not delete the leader's copies.
            let start = StartOrigin::Own(log.view().limits().log_start);
            if bytes > 0
                && !replica.partition.is_leader()
                && storage.layers.load().has_remote_storage()
                && let Err(error) = replica.partition.update_record(log, |record| record.start = start)
            {
                replica.partition.dir().record_error(&error);
            }
            Ok(bytes)
        };
        partition.with_log_offloaded(&self.storage.host, job).await.unwrap_or(Ok(0))
    }

    fn log_exhaustion(&mut self, dir: &DirState, usage: CapUsage, held: Option<(TopicId, Hold)>) {
        if !is_log_due(&mut self.capping.warned_dirs, dir.id, self.storage.host.mono()) {
            return;
        }

        let topics = self.storage.topics.load();
        let advice = match held.and_then(|(id, hold)| Some((&topics.by_id(id)?.name, hold))) {
            Some((topic, Hold::Recent)) => format!(
                "the records of {topic} are too recent to delete; slow its producers down, raise the cap or lower \
                 klamm.disk.min.retention.ms"
            ),
            Some((topic, Hold::CopyDisabled)) => format!(
                "{topic} has remote.log.copy.disable=true, so its newer records must stay on the disk; remove that \
                 setting, lower its retention or raise the cap"
            ),
            Some((topic, Hold::CopyStuck)) => format!(
                "the records of {topic} cannot be moved to remote storage; `klamm cluster health` shows why"
            ),
            Some((topic, Hold::Unstable)) => format!(
                "the records of {topic} are not committed yet; check its in-sync replicas and open transactions"
            ),
            None => "only protected topics and other files are left; delete some of them or raise the cap"
                .to_owned(),
        };

        tracing::error!(
            directory = %dir.path.display(), cap_bytes = usage.cap_bytes, used_bytes = usage.used_bytes,
            "the log directory is at its cap, and producers get KAFKA_STORAGE_ERROR: {advice}"
        );
    }
}

/// Chooses the segments to evict from the unprotected replicas. This may block to read file times.
fn plan(
    mut replicas: Vec<Replica>,
    cap: &DiskCap,
    excess: Excess,
    started_at: WallMs,
    now: WallMs,
) -> (Vec<Eviction>, EvictionPlan) {
    replicas.retain(|replica| !replica.is_protected(cap));
    let (logs, generations): (Vec<_>, Vec<_>) =
        replicas.iter().map(|replica| summarize(&replica.partition, started_at)).unzip();
    let plan = eviction::choose(&logs, excess, cap.min_retention_ms, now);

    // Closing every tiered active segment would fill the store with tiny objects. Those that stay take less than the space between the
    // tolerance and the cap.
    let tiered_count = logs.iter().filter(|log| log.copies.is_some()).count().max(1) as u64;
    let active_bytes_min = excess.tolerance_bytes / 5 / tiered_count;
    let evictions = replicas.into_iter().enumerate().filter_map(|(index, replica)| {
        let log = &logs[index];
        let active_base = replica.partition.view.load().1.active().base_offset();
        let is_worthwhile = |segment: &&SegmentSummary| {
            log.copies.is_none() || segment.end <= active_base || segment.size_bytes >= active_bytes_min
        };
        let last = log.segments[..plan.segment_counts[index]].iter().rfind(is_worthwhile)?;
        Some(Eviction {
            replica,
            generation: generations[index],
            is_tiered: logs[index].copies.is_some(),
            log_start: last.end,
            written_at: last.written_at,
        })
    });
    (evictions.collect(), plan)
}

/// Returns a summary of the partition's log, and the log's generation.
fn summarize(partition: &Partition, started_at: WallMs) -> (LogSummary, u64) {
    let (limits, segments) = partition.view.load();
    // A roll since the limits were read may have added segments, and an empty active segment frees nothing.
    let count = segments.partition_point(|segment| segment.base_offset() < limits.end.offset);
    let summaries = (0..count).map(|index| {
        let end = segments.get(index + 1).map_or(limits.end.offset, |next| next.base_offset());
        SegmentSummary {
            end,
            size_bytes: segments[index].size_bytes().into(),
            written_at: segments[index].file().written_at().unwrap_or(started_at),
        }
    });
    let copies = || Copies { confirmed_end: partition.view.copied_end(), copier: partition.tiered.copier() };
    let summary = LogSummary {
        topic: partition.topic_id,
        last_stable: limits.last_stable.offset,
        copies: partition.view.is_tiered().then(copies),
        segments: summaries.collect(),
    };
    (summary, limits.generation)
}

/// Returns true if nothing was logged about `key` recently, and records that something is logged now.
fn is_log_due<K: Ord>(logged: &mut BTreeMap<K, MonoMs>, key: K, now: MonoMs) -> bool {
    logged.retain(|_, at| now.since_ms(*at) < LOG_INTERVAL_MS);
    let is_due = !logged.contains_key(&key);
    logged.entry(key).or_insert(now);
    is_due
}
