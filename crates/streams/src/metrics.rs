//! What an instance reports about its tasks, its stores and its restores.

use std::sync::Arc;

use klamm_client::TopicPartition;

use crate::record::TaskId;

/// What an instance does with a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskStatus {
    /// The task is waiting for its offsets, or restoring its stores.
    Restoring,
    /// The task is processing records.
    Running,
    /// The instance keeps a copy of the task's stores.
    Standby,
    /// The instance is restoring the task's stores in order to take the task over.
    WarmingUp,
}

/// The metrics of one task. Its counters begin at zero whenever the task starts, also after a failed commit.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TaskMetrics {
    /// The task.
    pub id: TaskId,
    /// The worker that has the task, counted from 1.
    pub worker: usize,
    /// What the worker does with the task.
    pub status: TaskStatus,
    /// The number of input records that were processed.
    pub processed_total: u64,
    /// The number of records that were dropped or skipped.
    pub dropped_total: u64,
    /// The number of input offsets that are left to process, as of the last fetch. It is `None` until that is known.
    pub lag: Option<u64>,
    /// The highest timestamp of the input, or `None` before the first record.
    pub stream_time: Option<i64>,
    /// How far the time that closes windows is behind the highest timestamp, because it waits for the tasks before a
    /// repartition topic. It is 0 until that time has advanced once.
    pub watermark_lag_ms: u64,
    /// The number of asynchronous calls that are running.
    pub running_calls: usize,
    /// The size of the task's files. All stores of a task share them.
    pub disk_bytes: u64,
    /// The task's stores, once they are open.
    pub stores: Vec<StoreMetrics>,
}

/// The metrics of one store in one task.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoreMetrics {
    /// The name of the store.
    pub name: String,
    /// The number of lookups and of steps in scans by the task. Queries are not counted.
    pub read_total: u64,
    /// The number of rows that the task has written or deleted.
    pub write_total: u64,
    /// The memory of the writes since the last commit.
    pub uncommitted_bytes: usize,
    /// The changelog offset up to which the store is committed or restored.
    pub changelog_offset: i64,
    /// The number of changelog offsets that are left to restore.
    pub restore_lag: u64,
}

/// How far a store has been restored. See [`StreamsConnector::on_restore`](crate::StreamsConnector::on_restore).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestoreProgress<'a> {
    /// The name of the store.
    pub store: &'a str,
    /// The partition of the changelog, or of a global store's topic.
    pub partition: &'a TopicPartition,
    /// The number of offsets that have been read. A compacted topic has fewer records than offsets.
    pub restored: u64,
    /// The number of offsets to read in all. The restore has finished when `restored` equals it.
    pub total: u64,
}

pub(crate) type RestoreListener = Arc<dyn Fn(&RestoreProgress<'_>) + Send + Sync>;
