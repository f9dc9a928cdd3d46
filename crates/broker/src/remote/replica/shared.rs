//! What the parts of a replica's task share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use klamm_cluster::config::TopicConfig;
use klamm_host::Pool;
use klamm_log::{HeadTruncation, Log, LogError, PartitionView, ReadError, Removal, RetentionLimits};
use klamm_protocol::time::WallMs;
use klamm_storage::partition::Partition;
use klamm_storage::retention::delete_delay_ms;
use klamm_tiering::{Lineage, PartitionId};
use klamm_util::sync::Poison;
use tokio::sync::Notify;

use crate::remote::context::{Remote, partition_id};
use crate::remote::error::RemoteError;

/// How many remote segments one round deletes or verifies, so that a backlog does not hold up copying.
pub(super) const SEGMENTS_PER_ROUND_MAX: usize = 64;
/// A failure is lasting once it has happened this often in a row.
pub(super) const LASTING_FAILURE_COUNT: u32 = 3;

/// Whether a step has left work for another round.
pub(super) type StepResult = Result<bool, RemoteError>;

type RetentionRule = fn(&PartitionView, &RetentionLimits, WallMs) -> Result<HeadTruncation, ReadError>;
type LogJob = Box<dyn FnOnce(&mut Log) -> Result<(), LogError> + Send>;

pub(super) struct Replica<'a> {
    pub(super) remote: Remote,
    pub(super) partition: Arc<Partition>,
    pub(super) id: PartitionId,
    /// Starts the next round.
    pub(super) wake: &'a Notify,
    /// Whether a segment is being copied, and has not failed yet.
    pub(super) is_copying: AtomicBool,
    /// Whether the disk cap has waited so long for the leader's copies that this follower makes its own.
    pub(super) copies_as_follower: AtomicBool,
}

impl<'a> Replica<'a> {
    pub(super) fn new(remote: Remote, partition: Arc<Partition>, wake: &'a Notify) -> Self {
        Self {
            remote,
            id: partition_id(&partition),
            partition,
            wake,
            is_copying: false.into(),
            copies_as_follower: false.into(),
        }
    }

    pub(super) fn is_confirmed_leader(&self) -> bool {
        self.partition.is_leader()
            && !self.partition.is_held()
            && self.remote.broker.is_leadership_recent(&self.partition)
    }

    pub(super) fn lineage(&self) -> Result<Lineage, RemoteError> {
        Ok(self.remote.lineage(&self.partition, self.remote.catalog(&self.id)?))
    }

    pub(super) fn config(&self) -> Result<Arc<TopicConfig>, RemoteError> {
        let topics = self.remote.broker.topics.load();
        Ok(topics.by_id(self.id.topic_id).ok_or(RemoteError::Changed)?.config.load_full())
    }

    /// Sets or clears what the health check reports about one part of the task.
    pub(super) fn set_failure(&self, part: &'static str, failure: Option<String>) {
        let PartitionId { topic, topic_id, index } = &self.id;
        let key = ((*topic_id, *index), part);
        let mut failures = self.remote.storage.failures.lock().unpoisoned();
        match failure {
            Some(failure) => failures.insert(key, format!("{topic}-{index} {failure}")),
            None => failures.remove(&key),
        };
    }

    pub(super) fn clear_failures(&self) {
        self.remote
            .storage
            .failures
            .lock()
            .unpoisoned()
            .retain(|(key, _), _| *key != (self.id.topic_id, self.id.index));
    }

    /// Closes the active segment unless it is empty.
    pub(super) async fn roll(&self) -> Result<(), RemoteError> {
        let now = self.remote.broker.host.wall();
        self.change_log(move |log| log.roll_now(now).map(|()| None)).await
    }

    pub(super) async fn decide(
        &self,
        rule: RetentionRule,
        limits: RetentionLimits,
    ) -> Result<HeadTruncation, RemoteError> {
        let host = &self.remote.broker.host;
        let view = self.partition.view.clone();
        let now = host.clocks().earlier();
        Ok(host.offload(Pool::ColdRead, move || rule(&view, &limits, now)).await?)
    }

    /// Runs `change` with the log, and queues the files of the segments that it removes for deletion.
    pub(super) async fn change_log(
        &self,
        change: impl Fn(&mut Log) -> Result<Option<Removal>, LogError> + Send + 'static,
    ) -> Result<(), RemoteError> {
        let partition = self.partition.clone();
        let removals = self.remote.broker.removals.clone();
        let delay_ms = delete_delay_ms(&*self.config()?);
        let job: LogJob = Box::new(move |log| {
            let dir = partition.dir();
            let removal = dir.reserve.with_space(LogError::is_full, || change(log));
            if let Some(removal) = removal.inspect_err(|error| dir.record_error(error))? {
                removals.push(partition, removal, delay_ms);
            }
            Ok(())
        });
        Ok(self
            .partition
            .with_log_offloaded(&self.remote.broker.host, job)
            .await
            .ok_or(RemoteError::Changed)??)
    }
}
