//! What a connector implements, and what it is given.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use klamm_client::runtime::{BoxFuture, Runtime};
use klamm_client::{ConsumedRecord, Partitions, TopicPartition};
use serde_json::Value as Json;
use tokio::sync::{mpsc, watch};

use super::progress::Attempt;
use crate::data::Record;
use crate::error::TaskResult;
use crate::settings::{Problem, Providers, Secrets};
use crate::store::{Cluster, ConfigStore, SourceState};

/// The trace of a source has this if it has failed because it cannot continue from its offset.
pub const GAP_NOTICE: &str = "so the topics may differ from the tables";

/// The entry of a source's state in which the task counts skipped records, in the transaction that skips them.
pub const SKIPS_KEY: &str = "skips";

/// The number of skipped records of each topic, by its name before any transform.
pub type Skips = BTreeMap<String, u64>;

/// The offset of the next record to read in each partition.
pub type PartitionOffsets = BTreeMap<TopicPartition, i64>;

pub type SinkPositions = BTreeMap<TopicPartition, SinkPosition>;

/// Where a sink continues in a partition.
#[derive(Clone, Default)]
pub struct SinkPosition {
    pub offset: i64,
    /// `None` if a user or an earlier release has stored the offset.
    pub topic_id: Option<String>,
    /// The offset and the timestamp of one of the last records that the target has received.
    pub landmark: Option<(i64, i64)>,
    /// Whether no sink, not even a Java one, is known to have written the partition's records to this target.
    pub is_fresh: bool,
}

pub enum Connector {
    Source(Box<dyn Source>),
    Sink(Box<dyn Sink>),
}

/// What a connector may use, apart from its settings.
#[derive(Clone)]
pub struct Environment {
    pub name: String,
    /// The runtime for connections to the addresses that a connector names.
    pub runtime: Arc<dyn Runtime>,
    pub cluster: Cluster,
    pub configs: Arc<ConfigStore>,
    pub providers: Providers,
    pub secrets: Secrets,
    pub memory_bytes: usize,
    /// The directories under which a connector may keep a store.
    pub store_paths: Vec<PathBuf>,
}

pub trait Source: Send + Sync {
    /// Returns the source partition, which is the key of this source's offset.
    fn partition(&self) -> Json;

    /// Connects to the external system, and returns what would keep the source from working.
    fn check(&self) -> BoxFuture<'_, Findings>;

    /// Returns the name of the replication slot, which no other source on the same server may use.
    fn slot(&self) -> &str;

    /// Returns the address of the server, as the settings have it.
    fn address(&self) -> &str;

    /// Identifies the running server, whichever address leads to it.
    fn server(&self) -> BoxFuture<'_, TaskResult<String>>;

    /// Measures what the server keeps for this source, whether or not it is running.
    fn backlog(&self) -> BoxFuture<'_, TaskResult<Backlog>>;

    fn tables(&self, state: &SourceState) -> TaskResult<TableReport>;

    /// Checks an offset that a user wants to store.
    fn check_offset(&self, offset: &Json) -> TaskResult<()>;

    /// Sends everything after `offset` to `output`, until an error occurs or the future is dropped.
    fn run<'a>(
        &'a self,
        offset: Option<Json>,
        state: SourceState,
        output: &'a SourceOutput<'a>,
    ) -> BoxFuture<'a, TaskResult<!>>;
}

pub trait Sink: Send + Sync {
    /// Connects to the external system, and returns what would keep the sink from working.
    fn check(&self) -> BoxFuture<'_, Vec<Problem>>;

    /// Returns the largest number of records for one call of `write`.
    fn batch_records_max(&self) -> usize;

    /// Returns the sink's buffer, if it collects records over many calls of `write`.
    fn buffer(&mut self) -> Option<&mut dyn SinkBuffer> {
        None
    }

    /// Returns whether two records with the same offset would share a row in the target.
    fn keys_rows_by_offset(&self) -> bool {
        false
    }

    /// Returns the positions that the target has stored for newly assigned partitions, or `None` if it never stores
    /// any. They take precedence over the group's offsets.
    fn open<'a>(
        &'a mut self,
        _partitions: &'a Partitions,
    ) -> BoxFuture<'a, TaskResult<Option<SinkPositions>>> {
        Box::pin(async { Ok(None) })
    }

    /// Receives the positions from which the opened partitions will be read.
    fn start<'a>(&'a mut self, _positions: &'a SinkPositions) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Forgets partitions that are no longer assigned.
    fn close(&mut self, _partitions: &Partitions) {}

    /// Prepares to write what has been fetched, which ends at the given offsets.
    fn prepare<'a>(&'a mut self, _ends: &'a PartitionOffsets) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the offset from which a partition's records must wait. If `write` lowers it and returns a transient
    /// error, the task continues with the other partitions.
    fn limit(&self, _partition: &TopicPartition) -> i64 {
        i64::MAX
    }

    /// Learns that the partition's next write passes over a bad record.
    fn skip(&mut self, _partition: &TopicPartition) {}

    /// Does the work that needs no record, about once a second, and returns the current warnings.
    fn maintain(&mut self) -> BoxFuture<'_, TaskResult<Vec<String>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Writes all records or none of them. `next` has the offsets that follow them, and `records` may be empty.
    fn write<'a>(
        &'a mut self,
        records: &'a [Record],
        next: &'a PartitionOffsets,
    ) -> BoxFuture<'a, TaskResult<()>>;

    /// Returns all offsets that the target has stored.
    fn stored_offsets(&self) -> BoxFuture<'_, TaskResult<PartitionOffsets>> {
        Box::pin(async { Ok(PartitionOffsets::new()) })
    }

    /// Changes the offsets that the target has stored. `None` deletes one.
    fn alter_offsets<'a>(
        &'a self,
        _changes: &'a [(TopicPartition, Option<i64>)],
    ) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(async { Ok(()) })
    }
}

/// Takes a sink's records one by one, including the bad ones. `Sink::write` then gets only the offsets that follow them, and
/// confirms nothing.
pub trait SinkBuffer: Send {
    /// `record` has the reason if the converters or the transforms have failed.
    fn add<'a>(
        &'a mut self,
        original: ConsumedRecord<'a>,
        record: Result<&'a Record, &'a str>,
    ) -> BoxFuture<'a, TaskResult<()>>;

    /// Sends everything to the target, because the task is about to lose partitions or to stop.
    fn flush(&mut self) -> BoxFuture<'_, TaskResult<()>>;

    fn is_empty(&self) -> bool;

    /// Returns the offsets that the target has confirmed since the last call.
    fn take_confirmed(&mut self) -> PartitionOffsets;
}

/// Records from a source, and the offset from which the source would continue after them.
pub struct Batch {
    pub records: Vec<Record>,
    pub offset: Json,
    /// The entries of the source's state that have changed.
    pub state: SourceState,
    /// Whether the batch ends a unit that consumers should see as a whole, such as a database transaction.
    pub is_boundary: bool,
}

pub struct SourceOutput<'a> {
    /// Holds one batch, so a source waits while Kafka is slow.
    pub batches: mpsc::Sender<Batch>,
    pub committed: watch::Receiver<Committed>,
    pub attempt: &'a Attempt<'a>,
}

/// What Kafka has committed in this attempt.
#[derive(Default)]
pub struct Committed {
    pub offset: Json,
    pub batches: u64,
    /// The entry [`SKIPS_KEY`] of the state.
    pub skips: Arc<Skips>,
}

/// The result of examining a connector's external system.
pub struct Findings {
    pub problems: Vec<Problem>,
    /// What deserves a look, but does not keep the connector from being created.
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, Default)]
pub struct Backlog {
    pub retained_bytes: u64,
    /// The part of the log that the source has not confirmed.
    pub lag_bytes: u64,
}

pub struct TableReport {
    pub tables: Vec<TableStatus>,
    /// The ID of the last request that the states include.
    pub handled_request: i64,
}

#[derive(serde::Serialize)]
pub struct TableStatus {
    pub name: String,
    pub state: &'static str,
    /// Why the table is stale.
    pub reason: Option<String>,
}

impl From<Vec<Problem>> for Findings {
    fn from(problems: Vec<Problem>) -> Self {
        Self { problems, warnings: Vec::new() }
    }
}
