//! Loads, creates and commits to tables, with or without a catalog.

use std::collections::BTreeMap;

use super::catalog::Catalog;
use super::store::Store;
use super::versions::Versions;
use crate::data::Field;
use crate::error::{TaskError, TaskResult};
use crate::lake::{
    Change, DataFile, Entry, FieldOrigin, LakeError, Manifest, Metadata, Snapshot, StoredPosition,
    TableSchema, evolve,
};

/// The beginning of the name of each file that the sink may delete again. Some catalogs accept only a plain UUID.
pub const OWN_PREFIX: &str = "klamm-";
/// Each conflict means that another writer has succeeded.
const ATTEMPTS_MAX: u64 = 30;
const BACKOFF_STEP_MS: u64 = 20;

/// The place of all tables.
pub struct Lake {
    pub store: Store,
    pub catalog: Option<Catalog>,
}

/// One version of a table.
pub struct Table<'a> {
    lake: &'a Lake,
    topic: &'a str,
    pub metadata: Metadata,
    /// Zero in a catalog.
    version: u64,
    conflict_count: u64,
}

/// The step of one partition's position in a commit.
pub struct Move {
    pub partition: i32,
    pub from: Option<StoredPosition>,
    pub to: Option<StoredPosition>,
}

pub fn table_name(topic: &str) -> String {
    topic.replace(['.', '-'], "_")
}

pub fn table_error(topic: &str, error: LakeError) -> TaskError {
    TaskError::Fatal(format!("the table {} {error}", table_name(topic)))
}

impl Lake {
    pub async fn check(&self) -> TaskResult<()> {
        let Some(catalog) = &self.catalog else { return self.store.check_conditional_writes().await };
        catalog.prepare().await?;
        self.store.list(&format!("{}klamm-probe/", self.store.prefix)).await.map(drop)
    }

    /// Returns the folder in which the sink creates a topic's table.
    pub fn folder(&self, topic: &str) -> String {
        format!("{}{}", self.store.prefix, table_name(topic))
    }

    pub async fn load<'a>(&'a self, topic: &'a str) -> TaskResult<Option<Table<'a>>> {
        let folder = self.folder(topic);
        let loaded = match &self.catalog {
            Some(catalog) => catalog.load(&table_name(topic)).await?.map(|json| (0, json)),
            None => Versions { store: &self.store, folder: &folder }.load().await?,
        };
        let Some((version, json)) = loaded else { return Ok(None) };

        let metadata = Metadata::parse(json, topic).map_err(|error| table_error(topic, error))?;
        if self.catalog.is_none() && metadata.location() != self.store.url(&folder) {
            let location = metadata.location();
            return Err(TaskError::Fatal(format!(
                "{folder} is a copy of the table {location}, and refers to its files; correct store.url"
            )));
        }
        Ok(Some(Table { lake: self, topic, metadata, version, conflict_count: 0 }))
    }

    /// Loads the table that has this ID.
    pub async fn load_known<'a>(&'a self, topic: &'a str, uuid: &str) -> TaskResult<Table<'a>> {
        let table = self.load(topic).await?.filter(|table| table.metadata.uuid() == uuid);
        table.ok_or_else(|| {
            TaskError::transient(format_args!("the table {} has been deleted", table_name(topic)))
        })
    }

    pub async fn load_or_create<'a>(&'a self, topic: &'a str, fields: &[Field]) -> TaskResult<Table<'a>> {
        if let Some(table) = self.load(topic).await? {
            return Ok(table);
        }

        let Self { store, catalog } = self;
        let folder = self.folder(topic);
        let versions = Versions { store, folder: &folder };
        let mut schema = TableSchema::default();
        evolve(&mut schema, fields, FieldOrigin::Sink);
        let metadata =
            Metadata::new(&store.random_name(), &store.url(&folder), topic, &schema, store.runtime.wall().0);
        match catalog {
            None => drop(versions.commit(1, metadata.to_bytes()).await?),
            Some(catalog) => {
                if let Some(version) = versions.hinted().await? {
                    return Err(TaskError::Fatal(format!(
                        "the catalog lacks the table {}.{}; register {} under that name, or choose another store.url",
                        catalog.namespace.join("."),
                        table_name(topic),
                        store.url(&versions.key(version))
                    )));
                }
                catalog.create(&metadata.creation_request(&table_name(topic))).await?;
            }
        }
        self.load(topic).await?.ok_or_else(|| {
            TaskError::transient(format_args!("the new table {} is missing", table_name(topic)))
        })
    }

    /// Writes a new file of the table at `location`, and returns its URL.
    pub async fn put_data(&self, location: &str, bytes: bytes::Bytes) -> TaskResult<String> {
        let url = self.new_url(location, "data", "parquet");
        self.store.put(self.store.key(&url)?, bytes).await.map(|()| url)
    }

    fn new_url(&self, location: &str, folder: &str, extension: &str) -> String {
        let prefix = if self.catalog.is_some() { "" } else { OWN_PREFIX };
        format!("{location}/{folder}/{prefix}{}.{extension}", self.store.random_name())
    }
}

impl Table<'_> {
    pub fn schema(&self) -> TaskResult<TableSchema> {
        self.metadata.schema().map_err(|error| self.error(error))
    }

    pub fn positions(&self) -> TaskResult<BTreeMap<i32, StoredPosition>> {
        self.metadata.positions().map_err(|error| self.error(error))
    }

    /// A table that has moved to a catalog must not be read by its folder, which would show deleted rows and no new ones.
    pub async fn retire_hint(&self) -> TaskResult<()> {
        let Lake { store, catalog } = self.lake;
        let versions = Versions { store, folder: &self.lake.folder(self.topic) };
        if catalog.is_some()
            && self.metadata.location() == store.url(versions.folder)
            && versions.hinted().await?.is_some()
        {
            store.delete(&versions.hint_key()).await?;
        }
        Ok(())
    }

    /// Makes room for `fields`, and returns the table's schema. Files need the new IDs, so this is a commit of its own.
    pub async fn evolve(&mut self, fields: &[Field], origin: FieldOrigin) -> TaskResult<TableSchema> {
        loop {
            let current = self.schema()?;
            let mut wanted = current.clone();
            evolve(&mut wanted, fields, origin);
            if wanted == current {
                return Ok(current);
            }
            self.commit(&Change { schema: Some(wanted), ..Change::default() }).await?;
            self.reload().await?;
        }
    }

    /// Adds the files and moves the positions in one step, unless another task has moved one of them.
    pub async fn append(&mut self, files: &[DataFile], moves: &[Move]) -> TaskResult<()> {
        let snapshot_id = self.new_snapshot_id();
        let entries = Vec::from_iter(files.iter().map(|file| Entry::added(file, snapshot_id)));
        let added =
            if files.is_empty() { None } else { Some(self.write_manifest(&entries, snapshot_id).await?) };

        loop {
            // After a lost response, the commit is found by its positions. If they are another task's, so are equal rows.
            let stored = self.positions()?;
            if moves.iter().all(|step| stored.get(&step.partition) == step.to.as_ref()) {
                return Ok(());
            }
            if let Some(step) = moves.iter().find(|step| stored.get(&step.partition) != step.from.as_ref()) {
                let topic = self.topic;
                return Err(TaskError::transient(format_args!(
                    "another task has written {topic}-{} to its table",
                    step.partition
                )));
            }

            let mut snapshot = None;
            if let Some(added) = &added {
                let mut manifests = self.manifests().await?;
                if self.lake.catalog.is_none() {
                    self.merge(&mut manifests, snapshot_id).await?;
                }
                manifests.push(added.clone());
                snapshot = Some(self.write_snapshot(manifests, snapshot_id, files).await?);
            }
            let positions = moves.iter().map(|step| (step.partition, step.to.clone())).collect();
            if self.commit(&Change { schema: None, snapshot, positions }).await? {
                return Ok(());
            }
            self.reload().await?;
        }
    }

    /// Returns whether the change is known to be committed. In either case, this version is then out of date.
    pub async fn commit(&self, change: &Change) -> TaskResult<bool> {
        let Lake { store, catalog } = self.lake;
        let now_ms = store.runtime.wall().0;
        match catalog {
            Some(catalog) => {
                catalog.commit(&table_name(self.topic), self.metadata.commit_request(change, now_ms)).await
            }
            None => {
                let versions = Versions { store, folder: &self.lake.folder(self.topic) };
                versions.commit(self.version + 1, self.metadata.applied(change, now_ms).to_bytes()).await
            }
        }
    }

    /// Returns the manifests of the current snapshot.
    pub async fn manifests(&self) -> TaskResult<Vec<Manifest>> {
        let Some(url) = self.metadata.manifest_list() else { return Ok(Vec::new()) };
        self.read_list(url).await
    }

    pub async fn read_list(&self, url: &str) -> TaskResult<Vec<Manifest>> {
        Manifest::read_list(&self.lake.store.get_referenced(url).await?).map_err(|error| self.error(error))
    }

    pub async fn read_entries(&self, manifest: &Manifest) -> TaskResult<Vec<Entry>> {
        manifest
            .read_entries(&self.lake.store.get_referenced(manifest.path()).await?)
            .map_err(|error| self.error(error))
    }

    pub async fn write_manifest(&self, entries: &[Entry], snapshot_id: i64) -> TaskResult<Manifest> {
        let url = self.lake.new_url(self.metadata.location(), "metadata", "avro");
        let (bytes, manifest) =
            Manifest::write(&self.metadata, entries, &url, snapshot_id).map_err(|error| self.error(error))?;
        self.lake.store.put(self.lake.store.key(&url)?, bytes.into()).await.map(|()| manifest)
    }

    pub async fn write_snapshot(
        &self,
        mut manifests: Vec<Manifest>,
        id: i64,
        added: &[DataFile],
    ) -> TaskResult<Snapshot> {
        let url = self.lake.new_url(self.metadata.location(), "metadata", "avro");
        let bytes = Manifest::write_list(&mut manifests, id, self.metadata.next_sequence_number())
            .map_err(|error| self.error(error))?;
        self.lake.store.put(self.lake.store.key(&url)?, bytes.into()).await?;

        let total = |count: fn(&Manifest) -> i64| manifests.iter().map(count).fold(0, i64::saturating_add);
        Ok(Snapshot {
            id,
            manifest_list: url,
            added_files: added.len(),
            added_rows: added.iter().map(|file| file.row_count).sum(),
            total_files: total(Manifest::file_count),
            total_rows: total(Manifest::row_count),
        })
    }

    pub fn new_snapshot_id(&self) -> i64 {
        (self.lake.store.runtime.random() as i64 & i64::MAX).max(1)
    }

    async fn merge(&self, manifests: &mut Vec<Manifest>, snapshot_id: i64) -> TaskResult<()> {
        let mut entries = Vec::new();
        for manifest in Manifest::take_mergeable(manifests) {
            entries.append(&mut self.read_entries(&manifest).await?);
        }
        if !entries.is_empty() {
            manifests.push(self.write_manifest(&entries, snapshot_id).await?);
        }
        Ok(())
    }

    /// Waits a little longer after each conflict.
    async fn reload(&mut self) -> TaskResult<()> {
        if self.conflict_count == ATTEMPTS_MAX {
            return Err(TaskError::transient(format_args!(
                "other writers keep the table {} too busy",
                table_name(self.topic)
            )));
        }
        let runtime = &self.lake.store.runtime;
        let delay_ms = runtime.random() as u64 % (1 + self.conflict_count * BACKOFF_STEP_MS);
        runtime.sleep_until(runtime.mono().plus_ms(delay_ms)).await;

        let newer = self.lake.load_known(self.topic, self.metadata.uuid()).await?;
        *self = Self { conflict_count: self.conflict_count + 1, ..newer };
        Ok(())
    }

    fn error(&self, error: LakeError) -> TaskError {
        table_error(self.topic, error)
    }
}
