//! Reads one partition of a compacted topic into a map, on demand.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_client::runtime::MonoMs;
use klamm_client::{Position, TopicPartition};
use klamm_util::ordered::singleton;
use serde_json::Value as Json;
use tokio::sync::Mutex;

use super::topic::{Cluster, TopicSpec};
use crate::error::{TaskError, TaskResult};

/// An older view is read again from the start, because compaction may have removed a tombstone since.
const VIEW_AGE_MS_MAX: u64 = 10 * 60_000;
/// How long a read waits for an open transaction. It is longer than a source's transaction timeout.
const OPEN_TRANSACTION_MS_MAX: u64 = 90_000;
const RETRY_MS: u64 = 20;

pub struct CompactedLog {
    pub cluster: Cluster,
    pub topic: TopicSpec,
    pub partition: TopicPartition,
    cached: Mutex<(Arc<View>, MonoMs)>,
}

/// The latest committed value of each key, up to the offset `end`.
#[derive(Clone, Default)]
pub struct View {
    pub topic_id: String,
    pub end: i64,
    leader_epoch: Option<i32>,
    pub entries: BTreeMap<String, Entry>,
}

#[derive(Clone)]
pub struct Entry {
    pub offset: i64,
    /// The record's text as a JSON string, if the record is not JSON.
    pub value: Json,
}

impl CompactedLog {
    pub fn new(cluster: &Cluster, topic: &TopicSpec, partition: i32) -> Self {
        Self {
            cluster: cluster.clone(),
            topic: topic.clone(),
            partition: TopicPartition::new(&topic.name, partition),
            cached: Mutex::new((Arc::default(), MonoMs(0))),
        }
    }

    /// Returns a view with everything that was committed before this call. It creates the topic if it is missing.
    pub async fn read(&self) -> TaskResult<Arc<View>> {
        let Self { cluster, partition, .. } = self;
        let description = self.topic.ensure(cluster).await?;
        if description.partitions.len() <= partition.partition as usize {
            let name = &self.topic.name;
            return Err(TaskError::Fatal(format!(
                "{name} must have at least {} partitions",
                self.topic.partitions
            )));
        }

        let mut cached = self.cached.lock().await;
        let (view, read_at) = &mut *cached;
        let leader_changed = || TaskError::transient(format!("the leader of {partition} is changing"));
        let end = cluster
            .admin
            .offsets_for_times(singleton((partition.clone(), -1)))
            .await?
            .one()?
            .ok_or_else(leader_changed)?;
        let is_same_topic = view.topic_id == description.id;
        if is_same_topic && end.leader_epoch.is_some() && end.leader_epoch < view.leader_epoch {
            return Err(leader_changed());
        }

        let now = cluster.runtime.mono();
        let is_reusable = is_same_topic && view.end <= end.offset && now.since_ms(*read_at) < VIEW_AGE_MS_MAX;
        if !is_same_topic && !view.topic_id.is_empty() {
            tracing::error!(
                "{} has been deleted, so the configurations, offsets or statuses in it are lost",
                self.topic.name
            );
        }
        if !is_reusable {
            self.topic.check_policy(cluster).await?;
            let start = cluster.admin.offsets([partition.clone()], Position::Beginning).await?.one()?;
            *view = Arc::new(View { topic_id: description.id, end: start, ..View::default() });
        }
        *read_at = now;

        // The end is the high watermark. The last stable offset could hide a transaction that has been committed.
        while view.end < end.offset {
            // A source that continued from an aborted offset would skip the records that were aborted with it.
            let read = cluster.admin.read_committed_batches(partition, view.end).await;
            let (records, next) = read.map_err(|error| TaskError::in_operation("Read", error))?;
            if next <= view.end {
                if cluster.runtime.mono().since_ms(now) > OPEN_TRANSACTION_MS_MAX {
                    return Err(TaskError::transient(format!(
                        "{partition} has an open transaction; see klamm transaction list"
                    )));
                }
                cluster.sleep(RETRY_MS).await;
                continue;
            }

            let view = Arc::make_mut(view);
            for record in &records {
                view.apply(record.offset(), record.key().unwrap_or_default(), record.value());
            }
            view.end = next;
            view.leader_epoch = end.leader_epoch;
        }
        Ok(view.clone())
    }
}

impl View {
    fn apply(&mut self, offset: i64, key: &[u8], value: Option<&[u8]>) {
        let key = String::from_utf8_lossy(key).into_owned();
        match value {
            Some(bytes) => {
                let value =
                    serde_json::from_slice(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into());
                self.entries.insert(key, Entry { offset, value });
            }
            None => _ = self.entries.remove(&key),
        }
    }
}
