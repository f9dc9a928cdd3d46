//! Reads and writes the backups in one store. Nothing is retried here.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use klamm_client::TopicPartition;
use klamm_client::runtime::Runtime;
use klamm_client::wire::all;
use klamm_objects::{ObjectInfo, ObjectStore, StoreConfig, StoreError, StoreFuture};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use crate::batches::covers;
use crate::error::BackupError;
use crate::keys::{BACKUPS, BackupId, Checkpoint, DATA, RUNS};
use crate::manifest::{HEAD_BYTES_MAX, Manifest, ManifestError, Object, Summary, sha256};

/// Enough for about six million objects.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;
/// A request that takes this long is reported, again and again.
const SLOW_REQUEST: Duration = Duration::from_secs(30);
/// It then fails after ten minutes, which is enough for an object on a link of 1 Mbit/s that four workers share.
const SLOW_REPORTS_MAX: u32 = 20;
/// How many small requests are in flight at once.
pub(crate) const REQUESTS_MAX: usize = 16;

/// The backups of one cluster. Its `Display` form is its URL.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn ObjectStore>,
    pub(crate) runtime: Arc<dyn Runtime>,
    prefix: String,
    url: String,
}

/// The size of each object in the store, by key.
pub(crate) struct Inventory(pub BTreeMap<String, u64>);

impl Repository {
    /// Uses the place that `config` names within `store`.
    #[must_use]
    pub fn new(config: &StoreConfig, store: Arc<dyn ObjectStore>, runtime: Arc<dyn Runtime>) -> Self {
        Self { store, runtime, prefix: config.prefix.clone(), url: config.to_string() }
    }

    /// Lists the finished backups, oldest first. There is at least one.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or has no backup.
    pub async fn backups(&self) -> Result<Vec<BackupId>, BackupError> {
        let ids = self.ids().await?;
        if ids.is_empty() {
            return Err(BackupError::Refused(format!("{self} has no finished backup; check the URL")));
        }
        Ok(ids)
    }

    /// Returns the backup `named`, or else the newest.
    ///
    /// # Errors
    /// Fails if there is no such backup.
    pub async fn find(&self, named: Option<BackupId>) -> Result<BackupId, BackupError> {
        let ids = self.backups().await?;
        let id = named.or(ids.last().copied()).expect("there is a backup");
        if !ids.contains(&id) {
            return Err(BackupError::Refused(format!("{self} has no backup {id}; see `klamm backup list`")));
        }
        Ok(id)
    }

    /// Reads the summaries of these backups, in the same order.
    pub async fn summaries(&self, ids: &[BackupId]) -> Vec<Result<Summary, BackupError>> {
        let read = async |id: &BackupId| {
            let key = id.key();
            self.check_manifest(
                &key,
                *id,
                Summary::decode(&self.get(&key, HEAD_BYTES_MAX).await?),
                |summary| summary.id,
            )
        };
        all(REQUESTS_MAX, ids.iter().map(read)).await
    }

    /// Reads the manifest of a finished backup.
    ///
    /// # Errors
    /// Fails if it is missing, is damaged or has an unknown format.
    pub async fn manifest(&self, id: BackupId) -> Result<Manifest, BackupError> {
        self.manifest_at(&id.key(), id).await
    }

    pub(crate) async fn ids(&self) -> Result<Vec<BackupId>, BackupError> {
        let mut ids = Vec::from_iter(
            self.list(BACKUPS).await?.iter().filter_map(|entry| BackupId::from_key(&entry.key)),
        );
        ids.shared_sort();
        Ok(ids)
    }

    /// Lists the checkpoints, oldest first.
    pub(crate) async fn checkpoints(&self) -> Result<Vec<Checkpoint>, BackupError> {
        let mut found = Vec::from_iter(
            self.list(RUNS).await?.iter().filter_map(|entry| Checkpoint::from_key(&entry.key)),
        );
        found.shared_sort();
        Ok(found)
    }

    pub(crate) async fn manifest_at(&self, key: &str, id: BackupId) -> Result<Manifest, BackupError> {
        self.check_manifest(
            key,
            id,
            Manifest::decode(&self.get(key, MANIFEST_BYTES_MAX).await?),
            |manifest| manifest.summary.id,
        )
    }

    pub(crate) async fn put_manifest(&self, key: &str, bytes: Bytes) -> Result<(), BackupError> {
        if bytes.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(BackupError::Refused(
                "the manifest would exceed 1 GiB; divide the topics among several URLs with --topics"
                    .to_owned(),
            ));
        }
        self.put(key, bytes).await
    }

    /// Reads an object, and verifies its checksum.
    pub(crate) async fn object(
        &self,
        partition: &TopicPartition,
        object: &Object,
    ) -> Result<Bytes, BackupError> {
        let key = object.key(partition);
        // The further byte reveals an object that has grown.
        let bytes = self.get(&key, u64::from(object.size_bytes) + 1).await?;
        let is_intact = sha256(&bytes) == object.sha256 && covers(&bytes, object.start..object.end);
        if is_intact { Ok(bytes) } else { Err(self.changed(&key)) }
    }

    pub(crate) async fn inventory(&self) -> Result<Inventory, BackupError> {
        Ok(Inventory(
            self.list(DATA).await?.into_iter().map(|entry| (entry.key, entry.size_bytes)).collect_ordered(),
        ))
    }

    /// Fails unless `inventory` has the object, with the right size.
    pub(crate) fn check_listed(
        &self,
        inventory: &Inventory,
        partition: &TopicPartition,
        object: &Object,
    ) -> Result<(), BackupError> {
        let key = object.key(partition);
        match inventory.0.get(&key) {
            Some(size_bytes) if *size_bytes == u64::from(object.size_bytes) => Ok(()),
            Some(_) => Err(self.changed(&key)),
            None => Err(BackupError::Missing { url: self.url_of(&key) }),
        }
    }

    pub(crate) fn check_all_listed(
        &self,
        inventory: &Inventory,
        manifest: &Manifest,
    ) -> Result<(), BackupError> {
        manifest
            .objects()
            .try_for_each(|(partition, object)| self.check_listed(inventory, &partition, object))
    }

    /// Lists a folder. The keys are relative to the repository.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<ObjectInfo>, BackupError> {
        let mut entries = self.request("list", folder, self.store.list(&self.full_key(folder))).await?;
        for entry in &mut entries {
            entry.key.drain(..self.prefix.len());
        }
        Ok(entries)
    }

    pub(crate) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), BackupError> {
        self.request("write", key, self.store.put(&self.full_key(key), bytes)).await
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), BackupError> {
        self.request("delete", key, self.store.delete(&self.full_key(key))).await
    }

    fn changed(&self, key: &str) -> BackupError {
        BackupError::Changed { url: self.url_of(key) }
    }

    async fn get(&self, key: &str, bytes_max: u64) -> Result<Bytes, BackupError> {
        match self.request("read", key, self.store.get(&self.full_key(key), 0..bytes_max)).await {
            Err(BackupError::Store { url, source: StoreError::Missing, .. }) => {
                Err(BackupError::Missing { url })
            }
            result => result,
        }
    }

    fn check_manifest<T>(
        &self,
        key: &str,
        id: BackupId,
        decoded: Result<T, ManifestError>,
        id_of: fn(&T) -> BackupId,
    ) -> Result<T, BackupError> {
        let source = match decoded {
            Ok(value) if id_of(&value) == id => return Ok(value),
            Ok(value) => ManifestError::Renamed(id_of(&value)),
            Err(error) => error,
        };
        Err(BackupError::Manifest { url: self.url_of(key), source })
    }

    /// Waits for a response, but not silently or for ever. A network file system has no time limit of its own.
    async fn request<T>(
        &self,
        action: &'static str,
        key: &str,
        mut response: StoreFuture<'_, T>,
    ) -> Result<T, BackupError> {
        let failed = |source| BackupError::Store { action, url: self.url_of(key), source };
        for _ in 0..SLOW_REPORTS_MAX {
            match self.runtime.timeout_at(self.runtime.deadline_after(SLOW_REQUEST), &mut response).await {
                Some(result) => return result.map_err(failed),
                None => tracing::warn!("still waiting to {action} {}", self.url_of(key)),
            }
        }
        Err(failed(StoreError::Failed("the store does not respond".to_owned())))
    }

    fn full_key(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    fn url_of(&self, key: &str) -> String {
        format!("{}{key}", self.url)
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}
