//! Commits without a catalog. Version N of a table is `metadata/vN.metadata.json`, and creating that object commits it.
//!
//! `version-hint.text` tells readers the newest version. It is written afterwards, so it can lag, but never names a version
//! that was not committed.
//!
//! **Invariant:** versions are deleted oldest first. So if N exists after N + 1 was seen to be missing, N was the newest.

use serde_json::Value as Json;

use super::store::Store;
use crate::error::{TaskError, TaskResult};

/// The versions of the table in one folder.
pub struct Versions<'a> {
    pub store: &'a Store,
    pub folder: &'a str,
}

/// Returns the version in a key such as `t/metadata/v7.metadata.json`.
pub fn version_of(key: &str) -> Option<u64> {
    key.rsplit_once("/metadata/v")?.1.strip_suffix(".metadata.json")?.parse().ok()
}

/// Returns whether a key is a version that a catalog has written.
pub fn is_foreign_version(key: &str) -> bool {
    [".metadata.json", ".metadata.json.gz"].iter().any(|ending| key.ends_with(ending))
        && version_of(key).is_none()
}

pub fn foreign_writer(url: &str) -> TaskError {
    TaskError::Fatal(format!(
        "{url} shows that a catalog has written to this table; set iceberg.catalog.uri to commit through it, or choose \
         another store.url"
    ))
}

impl Versions<'_> {
    /// Returns the newest version and its metadata.
    pub async fn load(&self) -> TaskResult<Option<(u64, Json)>> {
        let Some(version) = self.newest().await? else { return Ok(None) };
        let key = self.key(version);
        let bytes = self
            .store
            .get(&key)
            .await?
            .ok_or_else(|| TaskError::transient(format_args!("{key} has just been deleted")))?;
        let json = serde_json::from_slice(&bytes)
            .map_err(|_| TaskError::Fatal(format!("{} is not JSON", self.store.url(&key))))?;
        Ok(Some((version, json)))
    }

    /// Finds the newest version, and corrects the hint.
    pub async fn newest(&self) -> TaskResult<Option<u64>> {
        let hint = self.hinted().await?;
        let mut newest = None;
        if let Some(mut version) = hint {
            while self.store.exists(&self.key(version + 1)).await? {
                version += 1;
            }
            newest = self.store.exists(&self.key(version)).await?.then_some(version);
        }
        if newest.is_none() {
            let objects = self.store.list(&format!("{}/metadata/", self.folder)).await?;
            if let Some(foreign) = objects.iter().find(|object| is_foreign_version(&object.key)) {
                return Err(foreign_writer(&self.store.url(&foreign.key)));
            }
            newest = objects.iter().filter_map(|object| version_of(&object.key)).max();
        }

        if let Some(version) = newest.filter(|_| newest != hint) {
            self.write_hint(version).await?;
        }
        Ok(newest)
    }

    pub async fn hinted(&self) -> TaskResult<Option<u64>> {
        let hint = self.store.get(&self.hint_key()).await?;
        Ok(hint.and_then(|text| str::from_utf8(&text).ok()?.trim().parse::<u32>().ok()).map(u64::from))
    }

    /// Returns whether the version is known to be committed. The next load writes the hint of a new table.
    pub async fn commit(&self, version: u64, metadata: Vec<u8>) -> TaskResult<bool> {
        if !self.store.create(&self.key(version), metadata.into()).await? || version == 1 {
            return Ok(false);
        }

        // A writer that was frozen for a day can reuse the name of a deleted version. The table has moved on without it.
        if !self.store.exists(&self.key(version - 1)).await? {
            if self.newest().await? > Some(version) {
                self.store.delete(&self.key(version)).await?;
            }
            return Ok(false);
        }
        self.write_hint(version).await.map(|()| true)
    }

    pub fn key(&self, version: u64) -> String {
        format!("{}/metadata/v{version}.metadata.json", self.folder)
    }

    async fn write_hint(&self, version: u64) -> TaskResult<()> {
        self.store.put(&self.hint_key(), version.to_string().into()).await
    }

    pub fn hint_key(&self) -> String {
        format!("{}/metadata/version-hint.text", self.folder)
    }
}
