//! The state that the tasks and the readers of tiered storage share. They are in `crate::remote`.

pub(crate) mod cache;
pub(crate) mod kept_reads;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use klamm_archive::Archive;
use klamm_cluster::config::ConfigValue;
use klamm_config::{BrokerConfig, RemoteConfig};
use klamm_host::Host;
use klamm_objects::{Directory, ObjectStore, Service, StoreConfig};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::TopicIndex;
use klamm_storage::shared::Key;
use klamm_storage::throttle::Throttle;
use klamm_tiering::Catalog;
use klamm_util::sync::Poison;
use tokio::sync::Semaphore;

use self::cache::Cache;
use self::kept_reads::KeptReads;
use self::status::{Access, StoreStatus};
use crate::observability::exposition::Exposition;

/// How many parts of segments are in memory for uploading. At 8 MiB each, they take 64 MiB.
pub(crate) const UPLOAD_PARTS_MAX: usize = 8;
/// How many requests of readers the store gets at once.
const READS_MAX: usize = 32;
/// How many requests of background tasks the store gets at once, apart from uploads.
const MAINTENANCE_REQUESTS_MAX: usize = 8;
/// How many segments are deleted at once.
const DELETIONS_MAX: usize = 16;
/// How long a problem is not logged again.
const LOG_INTERVAL_MS: u64 = 600_000;

/// How long a segment stays distrusted. Its objects may have been restored by then.
const DISTRUST_MS: u64 = 600_000;

/// One broker's remote storage.
pub(crate) struct RemoteStorage {
    pub(crate) config: RemoteConfig,
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) cache: Mutex<Cache>,
    pub(crate) kept_reads: Mutex<KeptReads>,
    pub(crate) archive: Archive,
    pub(crate) status: StoreStatus,
    /// `klamm.remote.read.only`.
    pub(crate) is_read_only: bool,
    /// The lasting failures of each replica's tasks, by the name of the task.
    pub(crate) failures: Mutex<BTreeMap<(Key, &'static str), String>>,
    pub(crate) deletions: Semaphore,
    pub(crate) surveys: Semaphore,
    /// The partitions of the metadata topic that this broker has needed so far.
    pub(crate) metadata: Mutex<BTreeMap<(TopicId, PartitionIndex), Arc<MetadataPartition>>>,
    pub(crate) metadata_writes: Semaphore,
    pub(crate) copies: Semaphore,
    pub(crate) upload_parts: Arc<Semaphore>,
    pub(crate) reads: Semaphore,
    pub(crate) maintenance: Semaphore,
    pub(crate) copy_throttle: Mutex<Throttle>,
    pub(crate) read_throttle: Mutex<Throttle>,
    pub(crate) copied_bytes: AtomicU64,
    pub(crate) read_bytes: AtomicU64,
    error_count: AtomicU64,
    /// The segments that this broker does not rely on, each with the time at which that began.
    distrusted: Mutex<BTreeMap<Uuid, MonoMs>>,
    logged: Mutex<BTreeMap<String, MonoMs>>,
}

/// This broker's view of one partition of `__remote_log_metadata`.
#[derive(Default)]
pub(crate) struct MetadataPartition {
    /// The task that reads the partition holds this, and is the only writer of `state`.
    pub(crate) reading: tokio::sync::Mutex<()>,
    pub(crate) state: Mutex<MetadataState>,
}

/// The records of a metadata partition that have been applied.
#[derive(Default)]
pub(crate) struct MetadataState {
    pub(crate) catalog: Catalog,
    pub(crate) next_offset: Offset,
    /// Everything that was committed before this time has been applied. The catalog is unusable until this is set.
    pub(crate) complete_at: Option<MonoMs>,
}

/// The program that embeds the broker has supplied no client for the configured bucket.
#[derive(Debug, thiserror::Error)]
#[error("this program has no client for {0}; use a file: URL")]
pub(crate) struct NoStoreClient(Box<StoreConfig>);

impl RemoteStorage {
    /// Returns `None` if remote storage is disabled.
    pub(crate) fn open(
        host: &Host,
        broker_config: &BrokerConfig,
    ) -> Result<Option<Arc<Self>>, NoStoreClient> {
        let Some(config) = broker_config.remote.clone() else { return Ok(None) };
        let store: Arc<dyn ObjectStore> = match (&config.client, config.store.service) {
            (Some(client), _) => client.0.clone(),
            (None, Service::Directory) => Arc::new(Directory::new(host.clone(), config.store.root.as_ref())),
            (None, _) => return Err(NoStoreClient(Box::new(config.store))),
        };

        let cache_bytes =
            broker_config.layers.integer("klamm.remote.cache.bytes").map_or(0, i64::unsigned_abs);
        Ok(Some(Arc::new(Self {
            archive: Archive { store: store.clone(), prefix: config.store.prefix.clone() },
            config,
            store,
            status: StoreStatus::default(),
            is_read_only: broker_config.layers.value("klamm.remote.read.only")
                == Some(ConfigValue::Boolean(true)),
            failures: Mutex::default(),
            deletions: Semaphore::new(DELETIONS_MAX),
            surveys: Semaphore::new(MAINTENANCE_REQUESTS_MAX),
            kept_reads: Mutex::new(KeptReads::new(cache_bytes / 2)),
            cache: Mutex::new(Cache::new(cache_bytes)),
            metadata: Mutex::default(),
            metadata_writes: Semaphore::new(MAINTENANCE_REQUESTS_MAX),
            copies: Semaphore::new(UPLOAD_PARTS_MAX),
            upload_parts: Arc::new(Semaphore::new(UPLOAD_PARTS_MAX)),
            reads: Semaphore::new(READS_MAX),
            maintenance: Semaphore::new(MAINTENANCE_REQUESTS_MAX),
            copy_throttle: Mutex::default(),
            read_throttle: Mutex::default(),
            copied_bytes: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
            error_count: AtomicU64::new(0),
            logged: Mutex::default(),
            distrusted: Mutex::default(),
        })))
    }

    /// Stops relying on a segment for a while, and returns since when it has been distrusted.
    pub(crate) fn distrust(&self, segment: Uuid, now: MonoMs) -> MonoMs {
        *self.distrusted.lock().unpoisoned().entry(segment).or_insert(now)
    }

    pub(crate) fn distrusted(&self, now: MonoMs) -> Vec<Uuid> {
        let mut segments = self.distrusted.lock().unpoisoned();
        segments.retain(|_, since| now.since_ms(*since) < DISTRUST_MS);
        segments.keys().copied().collect()
    }

    /// Counts an error, and returns whether to log it. Errors with the same `subject` are logged only now and then.
    pub(crate) fn record_error(&self, subject: &str, now: MonoMs) -> bool {
        self.error_count.fetch_add(1, Ordering::Relaxed);
        let mut logged = self.logged.lock().unpoisoned();
        logged.retain(|_, at| now.since_ms(*at) < LOG_INTERVAL_MS);
        !logged.contains_key(subject) && logged.insert(subject.to_owned(), now).is_none()
    }

    /// Describes why segments are neither copied nor deleted, if the whole store is the cause.
    pub(crate) fn store_problem(&self) -> Option<String> {
        let store = &self.config.store;
        let check = self.status.latest.borrow();
        match (&check.access, &check.write_error) {
            (Access::Unknown, _) => Some(format!("{store} has not responded yet")),
            (Access::Unavailable(cause), _) | (Access::Owner(_), Some(cause)) => Some(format!(
                "cannot use remote storage at {store}, so segments stay on the local disk: {cause}"
            )),
            (Access::ReadOnly, _) if !self.is_read_only => Some(format!(
                "this cluster only reads {store}, because it was restored or copied, another copy has taken the store \
                 over, or the broker that stopped last is still down; if this cluster is to replace all other copies, run \
                 `klamm remote take-over`"
            )),
            _ => None,
        }
    }

    /// Renders the metrics. Sizes cover the partitions that this broker leads, so that they add up across a cluster.
    pub(crate) fn render(&self, out: &mut Exposition, topics: &TopicIndex) {
        let check = self.status.latest.borrow().clone();
        let is_available =
            !matches!(check.access, Access::Unknown | Access::Unavailable(_)) && check.write_error.is_none();
        out.family(
            "remote_available",
            "gauge",
            "1 while the remote store responds, has the cluster's claim and accepts writes",
        );
        out.sample("", &[], u8::from(is_available));
        out.family(
            "remote_owned",
            "gauge",
            "1 while this broker owns the remote store, or no topic has been tiered",
        );
        out.sample("", &[], u8::from(matches!(check.access, Access::Owner(_) | Access::Unused)));

        let counters = [
            ("remote_copied_bytes", "Bytes of segments written to remote storage", &self.copied_bytes),
            ("remote_read_bytes", "Bytes read from remote storage", &self.read_bytes),
            ("remote_errors", "Failed operations on remote storage or its metadata", &self.error_count),
        ];
        for (name, help, counter) in counters {
            out.family(name, "counter", help);
            out.sample("_total", &[], counter.load(Ordering::Relaxed));
        }

        let mut gauge = |name: &'static str, help: &str, measure: fn(&Partition) -> u64| {
            out.family(name, "gauge", help);
            for topic in topics.topics().filter(|topic| topic.config.load().remote_storage_enable) {
                let partitions = topic.partitions.load();
                let led = partitions.iter().flatten().filter(|partition| partition.is_leader());
                out.sample(
                    "",
                    &[("topic", &topic.name)],
                    led.map(|partition| measure(partition)).sum::<u64>(),
                );
            }
        };
        gauge("remote_local_bytes", "Size of a tiered topic on its leaders' disks", |partition| {
            partition.view.size_bytes()
        });
        gauge("remote_size_bytes", "Size of a topic in remote storage", |partition| {
            partition.remote_bytes.load(Ordering::Relaxed)
        });
        gauge("remote_copy_lag_bytes", "Size of the closed segments that are not copied yet", |partition| {
            partition.view.uncopied_bytes()
        });
    }
}
