//! The documents in a store.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use klamm_objects::{ObjectInfo, ObjectStore, StoreError};
use klamm_protocol::ids::TopicId;
use klamm_tiering::Folder;
use klamm_tiering::documents::{self, Handover, TopicNote};
use klamm_util::sort::SharedSort;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// How many small objects one operation reads at once.
pub(crate) const READS_MAX: usize = 16;

/// A store and its prefix. The keys in all methods are relative to that prefix.
#[derive(Clone)]
pub struct Archive {
    /// The bucket or the directory.
    pub store: Arc<dyn ObjectStore>,
    /// The text that precedes every key.
    pub prefix: String,
}

impl Archive {
    /// Reads a document, or returns `None` if it does not exist.
    pub async fn read<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, StoreError> {
        let key = format!("{}{key}", self.prefix);
        match self.store.get(&key, 0..documents::BYTES_MAX).await {
            Err(StoreError::Missing) => Ok(None),
            bytes => documents::decode(&bytes?).map(Some).map_err(|error| {
                StoreError::Failed(format!("{key} is invalid ({error}); restore or delete it"))
            }),
        }
    }

    /// Writes a document.
    pub async fn write(&self, key: &str, document: &(impl Serialize + Sync)) -> Result<(), StoreError> {
        self.store.put(&format!("{}{key}", self.prefix), documents::encode(document)).await
    }

    /// Lists the objects whose keys start with `start`, in the order of their keys.
    pub async fn list(&self, start: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        let mut objects = self.store.list(&format!("{}{start}", self.prefix)).await?;
        objects.iter_mut().for_each(|object| object.key.replace_range(..self.prefix.len(), ""));
        objects.shared_sort_by(|one, other| one.key.cmp(&other.key));
        Ok(objects)
    }

    /// Returns the notes about all topics, of any cluster.
    pub async fn topic_notes(&self) -> Result<Vec<TopicNote>, StoreError> {
        self.read_all(TopicNote::NAME).await
    }

    /// Returns the documents about all folders that have been handed over.
    pub async fn handovers(&self) -> Result<Vec<Handover>, StoreError> {
        self.read_all(Handover::NAME).await
    }

    /// Returns the folders that have been handed over to `topic`.
    pub async fn handed_over_to(&self, topic: TopicId) -> Result<Vec<Folder>, StoreError> {
        let is_heir = |handover: &Handover| handover.heir.as_ref().is_some_and(|heir| heir.topic_id == topic);
        Ok(self.handovers().await?.into_iter().filter(is_heir).map(|handover| handover.folder).collect())
    }

    async fn read_all<T: DeserializeOwned>(&self, name: &str) -> Result<Vec<T>, StoreError> {
        let objects = self.list(documents::TOPICS_PREFIX).await?;
        let keys = objects.iter().map(|object| &object.key).filter(|key| key.ends_with(name));
        let reads = Vec::from_iter(keys.map(|key| self.read(key)));
        let found: Vec<Option<T>> = stream::iter(reads).buffered(READS_MAX).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Returns the topic that may delete the objects in the folder of `topic`. There is none while they are being handed over.
    pub async fn holder_of(&self, topic: TopicId) -> Result<Option<TopicId>, StoreError> {
        let handover: Option<Handover> = self.read(&Handover::key(topic)).await?;
        Ok(handover.map_or(Some(topic), |handover| handover.heir.map(|heir| heir.topic_id)))
    }

    /// Returns to whom the objects in `folder` belong, which by default is its own topic.
    pub async fn handover_of(&self, folder: &Folder) -> Result<Handover, StoreError> {
        let stored = self.read(&Handover::key(folder.topic_id)).await?;
        Ok(stored.unwrap_or_else(|| Handover {
            folder: folder.clone(),
            heir: Some(folder.clone()),
            readers: Default::default(),
        }))
    }

    /// Records to whom a folder's objects belong.
    pub async fn hand_over(&self, handover: &Handover) -> Result<(), StoreError> {
        self.write(&Handover::key(handover.folder.topic_id), handover).await
    }

    /// Deletes all documents about a topic. Its note has the last key, so an interrupted deletion can be found and repeated.
    pub async fn forget(&self, topic: TopicId) -> Result<(), StoreError> {
        for object in self.list(&documents::topic_prefix(topic)).await? {
            self.store.delete(&format!("{}{}", self.prefix, object.key)).await?;
        }
        Ok(())
    }
}
