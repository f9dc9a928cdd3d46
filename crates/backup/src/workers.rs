//! Works on a few partitions at a time, so that the memory in use depends neither on their number nor on their size.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_client::admin::Broker;
use klamm_client::wire::try_all;
use klamm_client::wire::{RawFetch, RawFetchLimits};
use klamm_client::{Admin, Bootstrap, Class, Error, Position, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::BatchHeader;
use klamm_util::ordered::singleton;

use crate::error::BackupError;
use crate::job::Job;

/// Each worker holds up to two objects.
pub(crate) const WORKER_COUNT: usize = 4;
/// How long a fetch waits for an open transaction, or for remote storage.
const FETCH_WAIT_MS: i32 = 500;

/// Connections to a cluster. A broker handles one request of a connection at a time, so each worker has its own.
pub(crate) struct Worker {
    pub admin: Admin,
    /// The last topic that has turned out to be deleted.
    pub deleted_topic: RefCell<Option<Arc<str>>>,
    /// The leaders of one topic. The client would look up all of them for every request.
    leaders: RefCell<BTreeMap<TopicPartition, Broker>>,
}

/// Connects with the properties that the guarantees of a backup depend on, whatever the user's file says.
pub(crate) async fn connect(cluster: &Bootstrap) -> Result<Admin, BackupError> {
    let cluster =
        cluster.clone().set("isolation.level", "read_uncommitted").set("allow.auto.create.topics", false);
    Ok(Admin::connect(cluster).await?)
}

/// Runs `work` for each item, and stops at the first error.
pub(crate) async fn for_each<T>(
    job: &Job,
    cluster: &Bootstrap,
    items: Vec<T>,
    work: impl AsyncFn(&Worker, T) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let count = items.len().min(WORKER_COUNT);
    let queue = RefCell::new(items.into_iter());
    let next = || queue.borrow_mut().next();

    let run = async |_| {
        let worker = Worker {
            admin: job.retrying(async || connect(cluster).await).await?,
            deleted_topic: RefCell::default(),
            leaders: RefCell::default(),
        };
        while let Some(item) = next() {
            Box::pin(work(&worker, item)).await?;
        }
        Ok(())
    };
    try_all(count, (0..count).map(run)).await.map(drop)
}

impl Worker {
    /// Makes one attempt of a call at a partition's leader.
    pub(crate) async fn at_leader<T>(
        &self,
        partition: &TopicPartition,
        call: impl AsyncFnOnce(Admin) -> Result<T, Error>,
    ) -> Result<T, BackupError> {
        let outcome =
            async { Ok::<_, BackupError>(call(self.admin.at_leader(&self.leader(partition).await?)).await?) }
                .await;
        outcome.map_err(|error| {
            self.leaders.take();
            match error {
                // The errors of a connection do not name the partition.
                BackupError::Cluster(cause)
                    if cause.code().is_none() && cause.class() == Class::Retriable =>
                {
                    BackupError::Unavailable(format!("{partition} is unavailable: {cause}"))
                }
                _ if error.has_code(ErrorCode::KafkaStorageError) => BackupError::Unavailable(format!(
                    "{error}; the leader's disk is full, at its cap or failing"
                )),
                _ => error,
            }
        })
    }

    pub(crate) async fn offset(
        &self,
        partition: &TopicPartition,
        position: Position,
    ) -> Result<i64, BackupError> {
        self.at_leader(partition, async |admin| admin.offsets([partition.clone()], position).await?.one())
            .await
    }

    /// Fetches committed batches, or else treats the high watermark as the stable end.
    pub(crate) async fn fetch(
        &self,
        partition: &TopicPartition,
        topic_id: Uuid,
        offset: i64,
        bytes_max: usize,
        reads_uncommitted: bool,
    ) -> Result<RawFetch, BackupError> {
        let limits = RawFetchLimits {
            wait_ms: FETCH_WAIT_MS,
            bytes_max: bytes_max as i32,
            reads_uncommitted,
            after: None,
        };
        let offsets = singleton((partition.clone(), (topic_id, offset)));
        let fetch =
            self.at_leader(partition, async |admin| admin.fetch_raw(offsets, limits).await?.one()).await?;

        // A leader that has been cut off from its cluster still responds.
        if fetch.bytes.is_empty() {
            self.leaders.take();
        }
        Ok(if reads_uncommitted { RawFetch { stable_end: fetch.end, ..fetch } } else { fetch })
    }

    /// Returns the header of the batch that has `offset`, or else of the next one.
    pub(crate) async fn header_at(
        &self,
        partition: &TopicPartition,
        topic_id: Uuid,
        offset: i64,
    ) -> Result<BatchHeader, BackupError> {
        let fetch = self.fetch(partition, topic_id, offset, 1, true).await?;
        BatchHeader::parse(&fetch.bytes).map_err(|_| unreadable(partition, offset))
    }

    async fn leader(&self, partition: &TopicPartition) -> Result<Broker, BackupError> {
        if !self.leaders.borrow().contains_key(partition) {
            let topic = self.admin.describe_topics([&partition.topic]).await?.one()?;
            let brokers = self.admin.describe_cluster().await?.brokers;

            let mut leaders = BTreeMap::new();
            for (name, state) in topic.topic_partitions().zip(&topic.partitions) {
                leaders.extend(
                    brokers
                        .iter()
                        .find(|broker| Some(broker.id) == state.leader)
                        .map(|broker| (name, broker.clone())),
                );
            }
            self.leaders.replace(leaders);
        }

        let leader = self.leaders.borrow().get(partition).cloned();
        leader.ok_or_else(|| BackupError::Unavailable(format!("{partition} has no leader")))
    }
}

pub(crate) fn unreadable(partition: &TopicPartition, offset: i64) -> BackupError {
    BackupError::Unavailable(format!("the leader of {partition} returns no records for offset {offset}"))
}
