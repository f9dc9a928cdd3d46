//! Background log compaction: selects the dirtiest log, cleans it, and checkpoints the progress.
//!
//! One task selects logs and runs at most `log.cleaner.threads` cleanings at a time. Each cleaning processes
//! its log in throttled steps (see [`klamm_log::cleaner`]) concurrently with appends, and takes exclusive
//! access to the log only to swap a group of segments. The settings are reloaded on every iteration.
//! Retention is handled elsewhere.
//!
//! **Invariants:** only one task cleans a log at a time. A log that cannot be cleaned is reported once and
//! skipped, without affecting the others. The checkpoint is written after the swaps that it covers.

mod choice;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use klamm_log::LogError;
use klamm_log::cleaner::{
    CleanSettings, CleanStats, CleanableRange, CleanedGroup, Cleaning, CompactionLags, Step,
};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId};
use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;
use tokio::sync::{mpsc, watch};

use self::choice::{Candidate, filthiest, max_dirty_percent};
use self::settings::CleanerConfig;
use crate::partition::Partition;
use crate::partition::registry::Topic;
use crate::storage::Storage;
use crate::throttle::Throttle;
use klamm_host::Pool;

/// How long to wait before retrying a log whose cleaning failed with a transient error, such as a full disk.
const RETRY_MS: u64 = 60_000;
/// The bytes read and written in one job on the blocking pool. The round trip to the pool takes about 40 µs,
/// and the work itself a few milliseconds.
const JOB_BYTES_MAX: u64 = 4 << 20;
/// With a rate limit, jobs are made smaller so that this many run per second.
const JOBS_PER_SECOND: f64 = 20.0;

type PartitionKey = (TopicId, PartitionIndex);

/// A log that was selected for cleaning.
struct SelectedLog {
    topic: Arc<Topic>,
    partition: Arc<Partition>,
    range: CleanableRange,
    /// The log's generation when it was selected.
    generation: u64,
}

/// The result of cleaning one log.
enum Outcome {
    Cleaned(Offset, CleanStats),
    /// The broker is stopping, or the log was deleted, moved or changed during the cleaning. It may be
    /// selected again.
    Abandoned,
    Failed(LogError),
}

/// The state of the task that selects logs.
#[derive(Default)]
struct SchedulerState {
    in_progress: BTreeSet<PartitionKey>,
    /// When each failed log may be selected again. `None` means not until a repair or a restart.
    skipped_until: BTreeMap<PartitionKey, Option<MonoMs>>,
}

/// Runs the cleaner until the broker stops.
pub async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    if !CleanerConfig::is_enabled(&storage.layers.load()) {
        return;
    }

    let (sender, mut completions) = mpsc::unbounded_channel::<(PartitionKey, Outcome)>();
    let throttle = Arc::new(Mutex::new(Throttle::default()));
    let mut state = SchedulerState::default();

    loop {
        let settings = CleanerConfig::from_layers(&storage.layers.load());
        while state.in_progress.len() < settings.threads && !*stop.borrow() {
            let Some(selected) = choose(&storage, &mut state).await else { break };
            let key = (selected.partition.topic_id, selected.partition.index);
            state.in_progress.insert(key);

            let task_storage = storage.clone();
            let stop = stop.clone();
            let throttle = throttle.clone();
            let sender = sender.clone();
            storage.host.spawn("cleaner", async move {
                let outcome = clean(&task_storage, &selected, settings, &throttle, stop).await;
                let outcome = finish(&task_storage, &selected, outcome).await;
                let _ = sender.send((key, outcome));
            });
        }

        let next = storage.host.mono().plus_ms(settings.backoff_ms);
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            Some((key, outcome)) = completions.recv() => {
                state.in_progress.remove(&key);
                if let Outcome::Failed(error) = outcome {
                    let until = is_transient(&error).then(|| storage.host.mono().plus_ms(RETRY_MS));
                    state.skipped_until.insert(key, until);
                }
            }
            () = storage.host.sleep_until(next) => {}
        }

        let uncleanable = state.skipped_until.values().filter(|until| until.is_none()).count();
        storage.metrics.cleaner.uncleanable_partitions.set(i64::try_from(uncleanable).unwrap_or(i64::MAX));
    }
}

/// Closes the active segments that are older than `max.compaction.lag.ms`. Kafka waits for the next record, so an idle
/// topic keeps its deleted values.
async fn roll_overdue(storage: &Arc<Storage>, logs: &[(Arc<Topic>, Arc<Partition>)]) {
    let limited = logs.iter().filter_map(|(topic, partition)| {
        let lag_ms = Some(topic.config.load().max_compaction_lag_ms).filter(|ms| *ms < i64::MAX)?;
        (partition.view.load().1.active().size_bytes() > 0)
            .then(|| (partition.clone(), lag_ms.unsigned_abs()))
    });
    let limited = Vec::from_iter(limited);
    if limited.is_empty() {
        return;
    }

    let host = storage.host.clone();
    let job = move || limited.iter().for_each(|(partition, lag_ms)| partition.roll_if_older(&host, *lag_ms));
    storage.host.offload(Pool::Flush, job).await;
}

/// Returns the next log to clean, if any is due.
async fn choose(storage: &Arc<Storage>, state: &mut SchedulerState) -> Option<SelectedLog> {
    let mono = storage.host.mono();
    let now = storage.host.clocks().earlier();
    storage.metrics.cleaner.record_run(mono);

    state.skipped_until.retain(|_, until| until.is_none_or(|until| until > mono));
    if storage.dirs.node.has_repaired.take() {
        state.skipped_until.clear();
    }

    let mut eligible: Vec<(Arc<Topic>, Arc<Partition>)> = Vec::new();
    let mut compacted = BTreeSet::new();
    for topic in storage.topics.load().topics().filter(|topic| topic.config.load().cleanup_policy.compact) {
        for partition in topic.partitions.load().iter().flatten().filter(|partition| !partition.is_offline())
        {
            let key = (partition.topic_id, partition.index);
            compacted.insert(key);
            // Compaction would merge the segments around a hole, and so hide it.
            let is_skipped = state.skipped_until.contains_key(&key) || !partition.view.holes().is_empty();
            if !state.in_progress.contains(&key) && !is_skipped {
                eligible.push((topic.clone(), partition.clone()));
            }
        }
    }
    state.skipped_until.retain(|key, _| compacted.contains(key));

    roll_overdue(storage, &eligible).await;

    let dirs = storage.dirs.clone();
    let ranges = storage.host.offload(Pool::ColdRead, move || {
        let mut results = Vec::with_capacity(eligible.len());
        for (topic, partition) in eligible {
            let config = topic.config.load();
            let lags = CompactionLags {
                min_ms: config.min_compaction_lag_ms,
                max_ms: config.max_compaction_lag_ms,
                now,
            };
            let checkpoint = dirs.cleaned_up_to(&partition);
            let range = CleanableRange::compute(
                &partition.view,
                checkpoint,
                config.settled_end(partition.index),
                &lags,
            );
            let ratio_min = config.min_cleanable_dirty_ratio;
            drop(config);
            results.push((topic, partition, range.map(|range| Candidate { range, ratio_min })));
        }
        results
    });

    let mut candidates = Vec::new();
    let mut candidate_logs = Vec::new();
    for (topic, partition, candidate) in ranges.await {
        match candidate {
            Ok(candidate) => {
                candidates.push(candidate);
                candidate_logs.push((topic, partition));
            }
            // The log was truncated during the read. The next iteration tries again.
            Err(klamm_log::ReadError::Truncated { .. }) => {}
            Err(error) => {
                partition.report_read_error(&error);
                tracing::error!(
                    topic = %partition.topic, partition = %partition.index, %error,
                    "this log cannot be compacted and is skipped until it is repaired or the broker restarts"
                );
                state.skipped_until.insert((partition.topic_id, partition.index), None);
            }
        }
    }

    storage.metrics.cleaner.max_dirty_percent.set(max_dirty_percent(&candidates));
    let overdue_ms = candidates.iter().map(|candidate| candidate.range.overdue_ms).max().unwrap_or(0);
    storage.metrics.cleaner.max_compaction_delay_ms.set(overdue_ms);

    let index = filthiest(&candidates)
        .or_else(|| candidate_logs.iter().position(|(_, partition)| partition.can_release_held()))?;
    let (topic, partition) = candidate_logs.swap_remove(index);
    if candidates[index].range.is_checkpoint_invalid {
        tracing::warn!(
            topic = %partition.topic, partition = %partition.index,
            "the cleaner checkpoint is outside the log's offset range; treating the entire log as dirty"
        );
    }
    let generation = partition.view.generation();
    Some(SelectedLog { topic, partition, range: candidates[index].range, generation })
}

/// Cleans one log.
async fn clean(
    storage: &Arc<Storage>,
    selected: &SelectedLog,
    settings: CleanerConfig,
    throttle: &Mutex<Throttle>,
    mut stop: watch::Receiver<bool>,
) -> Outcome {
    let host = &storage.host;
    let partition = &selected.partition;
    let replicated_end = partition.replicated_end();
    let clean_settings = CleanSettings {
        map_bytes: settings.map_bytes,
        load_factor: settings.load_factor,
        buffer_bytes: settings.buffer_bytes,
        delete_retention_ms: selected.topic.config.load().delete_retention_ms,
        clocks: host.clocks(),
        replicated_end,
        hash_key: host.random(),
    };

    let range = selected.range;
    let started = partition.with_log(host, move |log| log.begin_cleaning(range, clean_settings)).await;
    let mut cleaning = match started {
        None => return Outcome::Abandoned,
        Some(Err(error)) => return Outcome::Failed(error),
        Some(Ok(cleaning)) => cleaning,
    };

    let outcome = loop {
        let is_compacted = selected.topic.config.load().cleanup_policy.compact;
        if *stop.borrow() || partition.is_offline() || !is_compacted {
            break Outcome::Abandoned;
        }

        let rate = CleanerConfig::from_layers(&storage.layers.load()).bytes_per_second;
        let (returned, io_bytes, step) = host
            .offload(Pool::Flush, move || {
                let bytes = JOB_BYTES_MAX.min((rate / JOBS_PER_SECOND) as u64);
                let (io_bytes, step) = run_steps(&mut cleaning, bytes);
                (cleaning, io_bytes, step)
            })
            .await;
        cleaning = returned;

        let now = host.mono();
        let until = throttle.lock().unpoisoned().record(io_bytes, rate, now);
        if until > now {
            tokio::select! { biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = host.sleep_until(until) => {}
            }
        }

        match step {
            Ok(Step::Working { .. }) => {}
            Ok(Step::Swap(group)) => match swap_in(storage, partition, group, replicated_end).await {
                Ok(true) => {}
                Ok(false) => break Outcome::Abandoned,
                Err(error) => break Outcome::Failed(error),
            },
            Ok(Step::Done(end)) => {
                for path in cleaning.repaired() {
                    tracing::warn!(path = %path.display(), "rebuilt a transaction index that was missing aborted transactions");
                }
                return Outcome::Cleaned(end, cleaning.stats());
            }
            Ok(Step::Invalidated) => break Outcome::Abandoned,
            Err(error) => break Outcome::Failed(error),
        }
    };

    if let Err(error) = host.offload(Pool::Flush, move || cleaning.abandon()).await {
        tracing::debug!(%error, "cannot delete the files of an abandoned cleaning; they remain until the next cleaning");
    }
    outcome
}

/// Replaces a group's segments with their cleaned copies. Returns `false` if the copies are out of date.
async fn swap_in(
    storage: &Storage,
    partition: &Arc<Partition>,
    group: CleanedGroup,
    replicated_end: Offset,
) -> Result<bool, LogError> {
    let host = &storage.host;
    let dirs = storage.dirs.clone();
    let job_partition = partition.clone();
    let is_checkpointed =
        host.offload(Pool::Flush, move || dirs.checkpoint_before_cleaning(&job_partition)).await?;

    // A replica that has been added or emptied since the cleaning began needs what it has removed.
    let job_partition = partition.clone();
    let swap = move |log: &mut klamm_log::Log| {
        if !is_checkpointed
            || job_partition.replicated_end() < replicated_end
            || !log.view().holes().is_empty()
        {
            return log.discard_cleaned(&group).map(|()| None);
        }
        job_partition.raise_tombstone_end(log, group.tombstone_end)?;
        log.replace_segments(&group)
    };
    let replaced = match partition.with_log_blocking(host, swap).await {
        // The partition was deleted or changed, or retention removed the segments first.
        None | Some(Ok(None)) => return Ok(false),
        Some(Ok(Some(replaced))) => replaced,
        Some(Err(error)) => {
            partition.dir().record_error(&error);
            return Err(error);
        }
    };

    if let Err(error) = host.offload(Pool::Flush, move || replaced.remove()).await {
        tracing::warn!(
            %error,
            "cannot delete a segment replaced by compaction; its disk space is freed at the next restart"
        );
    }
    Ok(true)
}

/// Runs steps until `bytes` bytes have been read and written, or a step needs the caller's action. Returns
/// the number of bytes and the last step.
fn run_steps(cleaning: &mut Cleaning, bytes: u64) -> (u64, Result<Step, LogError>) {
    let mut total_bytes = 0;
    loop {
        match cleaning.step() {
            Ok(Step::Working { io_bytes }) => {
                total_bytes += io_bytes;
                if total_bytes >= bytes {
                    return (total_bytes, Ok(Step::Working { io_bytes }));
                }
            }
            other => return (total_bytes, other),
        }
    }
}

/// Logs the outcome of a cleaning, and updates the metrics and the checkpoint.
async fn finish(storage: &Arc<Storage>, selected: &SelectedLog, outcome: Outcome) -> Outcome {
    let SelectedLog { partition, range, .. } = selected;
    match outcome {
        Outcome::Cleaned(end, stats) => {
            storage.metrics.cleaner.record_cleaning(&stats);
            partition.set_held_end(stats.held_end, storage.host.mono());
            tracing::info!(
                topic = %partition.topic, partition = %partition.index,
                from = %range.first_dirty, to = %end, keys = stats.key_count,
                read_bytes = stats.read_bytes, written_bytes = stats.written_bytes,
                read_records = stats.read_records, kept_records = stats.kept_records,
                "compacted"
            );

            let dirs = storage.dirs.clone();
            let job_partition = partition.clone();
            let checkpointed =
                storage.host.offload(Pool::Flush, move || dirs.checkpoint_cleaned(&job_partition, end)).await;
            match checkpointed {
                Ok(()) => Outcome::Cleaned(end, stats),
                Err(error) => {
                    partition.dir().record_error(&error);
                    tracing::error!(%error, "cannot write the cleaner's checkpoint");
                    Outcome::Failed(error)
                }
            }
        }
        Outcome::Failed(error) => {
            // The error is expected if the partition was deleted, moved or truncated, because its files are no
            // longer at their old paths.
            let is_open = partition.with_log(&storage.host, |_| ()).await.is_some();
            if !is_open || partition.is_offline() || partition.view.generation() != selected.generation {
                return Outcome::Abandoned;
            }

            partition.report_error(&error);
            if is_transient(&error) {
                tracing::warn!(
                    topic = %partition.topic, partition = %partition.index, %error,
                    "not enough disk space or other resources to compact this log; retrying in one \
                     minute"
                );
            } else {
                tracing::error!(
                    topic = %partition.topic, partition = %partition.index, %error,
                    "this log cannot be compacted and is skipped until it is repaired or the broker restarts"
                );
            }
            Outcome::Failed(error)
        }
        Outcome::Abandoned => Outcome::Abandoned,
    }
}

/// Returns whether `error` may clear without any repair to this log, as a full disk may.
fn is_transient(error: &LogError) -> bool {
    matches!(error, LogError::Io { .. }) && !error.is_disk_failure()
}
