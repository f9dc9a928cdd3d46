//! The handle through which a broker uses its remote storage. The other modules add the operations.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use klamm_cluster::features::KLAMM_STORE_OWNERSHIP;
use klamm_objects::StoreError;
use klamm_protocol::ids::Uuid;
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::Partition;
use klamm_storage::throttle::Throttle;
use klamm_tiering::documents::Claim;
use klamm_tiering::{ObjectKeys, PartitionId, RemoteSegment};
use klamm_util::backoff::Backoff;
use klamm_util::sync::Poison;

use super::error::RemoteError;
use crate::broker::Broker;
use crate::broker::remote_storage::RemoteStorage;
use crate::broker::remote_storage::status::Access;

/// How old a check of the claim may be when a change to the store or the disk begins.
const CHECK_AGE_MS_MAX: u64 = 1_000;

/// A broker that has remote storage.
#[derive(Clone)]
pub(crate) struct Remote {
    pub(super) broker: Arc<Broker>,
    pub(super) storage: Arc<RemoteStorage>,
}

pub(crate) fn partition_id(partition: &Partition) -> PartitionId {
    PartitionId { topic: partition.topic.clone(), topic_id: partition.topic_id, index: partition.index }
}

impl Remote {
    /// Returns `None` if remote storage is disabled, in which case no log is tiered.
    pub(crate) fn of(broker: &Arc<Broker>) -> Option<Self> {
        Some(Self { storage: broker.remote_storage.clone()?, broker: broker.clone() })
    }

    /// Returns the segments that this broker currently does not rely on.
    pub(crate) fn distrusted(&self) -> Vec<Uuid> {
        self.storage.distrusted(self.now())
    }

    /// Returns this broker's open replicas of tiered topics.
    pub(super) fn tiered_replicas(&self) -> Vec<Arc<Partition>> {
        let index = self.broker.topics.load();
        let topics = index.topics().filter(|topic| topic.config.load().remote_storage_enable);
        topics.flat_map(|topic| topic.partitions.load().to_vec()).flatten().collect()
    }

    pub(super) fn now(&self) -> MonoMs {
        self.broker.host.mono()
    }

    pub(super) async fn sleep(&self, ms: u64) {
        self.broker.host.sleep_until(self.now().plus_ms(ms)).await;
    }

    /// Returns the current value of a broker setting that is a positive number.
    pub(super) fn setting(&self, name: &str) -> u64 {
        self.broker.config_layers.load().integer(name).expect("the setting has a default").unsigned_abs()
    }

    pub(super) fn interval_ms(&self) -> u64 {
        self.setting("remote.log.manager.task.interval.ms")
    }

    /// Returns the delay after a task has failed `failure_count` times in a row.
    pub(super) fn backoff_ms(&self, failure_count: u32) -> u64 {
        let first_ms = self.setting("remote.log.manager.task.retry.backoff.ms");
        let longest_ms = self.setting("remote.log.manager.task.retry.backoff.max.ms");
        Backoff::from_ms(first_ms, longest_ms).delay_ms(failure_count)
    }

    /// Waits until the rate in `setting` allows a transfer of this size.
    pub(super) async fn throttle(&self, throttle: &Mutex<Throttle>, setting: &str, size_bytes: u64) {
        let now = self.now();
        let allowed_at = throttle.lock().unpoisoned().record(size_bytes, self.setting(setting) as f64, now);
        if allowed_at > now {
            self.broker.host.sleep_until(allowed_at).await;
        }
    }

    /// Fails unless a recent check has shown this broker to be an owner of the store. Returns since when it has been one.
    pub(super) async fn check_ownership(&self) -> Result<MonoMs, RemoteError> {
        let check = self.storage.status.latest.borrow().clone();
        match check.access {
            Access::Owner(since) if self.now().since_ms(check.started_at) <= CHECK_AGE_MS_MAX => Ok(since),
            Access::Owner(_) => self.recheck_ownership().await,
            _ => Err(RemoteError::NoAccess),
        }
    }

    /// Checks the claim now. After a change, this shows that it has not gone to a bare mount point.
    pub(super) async fn recheck_ownership(&self) -> Result<MonoMs, RemoteError> {
        match self.storage.status.check_now().await {
            Access::Owner(since) => Ok(since),
            _ => Err(RemoteError::NoAccess),
        }
    }

    /// Reads a segment's object. It counts as missing only if the store is the cluster's.
    pub(super) async fn get(&self, key: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let loaded = self.storage.store.get(key, range).await;
        if loaded == Err(StoreError::Missing)
            && self.storage.status.access() != Access::ReadOnly
            && self.read_claim().await?.is_none()
        {
            return Err(self.missing_claim());
        }
        loaded
    }

    pub(super) async fn read_claim(&self) -> Result<Option<Claim>, StoreError> {
        self.storage.archive.read(&Claim::key(&self.broker.cluster_id)).await
    }

    pub(super) fn missing_claim(&self) -> StoreError {
        StoreError::Failed(format!(
            "the store lacks this cluster's claim {}; check klamm.remote.storage.url, and that a directory is mounted and \
             shared. If it is the right store, run `klamm remote take-over`",
            Claim::key(&self.broker.cluster_id)
        ))
    }

    /// Returns whether this broker does the work that only one broker of the cluster should do.
    pub(super) fn is_first_broker(&self) -> bool {
        let image = self.broker.image.load();
        let mut able = image
            .brokers()
            .values()
            .filter(|broker| !broker.is_fenced && broker.features.contains_key(KLAMM_STORE_OWNERSHIP));
        able.next().is_some_and(|first| first.id == self.broker.config.node_id)
    }

    /// Returns how long the objects of a deleted topic stay.
    pub(super) fn deletion_delay_ms(&self) -> u64 {
        self.setting("log.segment.delete.delay.ms")
    }

    pub(super) fn keys(&self, partition: &PartitionId, segment: &RemoteSegment) -> ObjectKeys {
        ObjectKeys::new(&self.storage.config.store.prefix, partition, segment)
    }

    /// Counts and logs a failure to do `action`. An outage is logged once for all partitions, and a corrupt object once
    /// for all its readers.
    pub(super) fn report(&self, partition: &PartitionId, action: &str, error: &RemoteError) {
        let PartitionId { topic, index, .. } = partition;
        let (subject, is_outage) = match error {
            RemoteError::Changed | RemoteError::NoAccess => return,
            RemoteError::Store(_) => (action.to_owned(), true),
            RemoteError::Metadata(code) => (code.to_string(), true),
            RemoteError::Corrupt { key, .. } => (key.clone(), false),
            _ => (format!("{action} {topic}-{index}"), false),
        };
        match self.storage.record_error(&subject, self.now()) {
            true if is_outage => {
                tracing::warn!(%topic, partition = %index, %error, "cannot {action}; retrying")
            }
            true => tracing::error!(%topic, partition = %index, %error, "cannot {action}"),
            false => {}
        }
    }
}
