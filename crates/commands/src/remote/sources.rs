//! Finds the topics that a store holds.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use klamm_archive::Archive;
use klamm_protocol::ids::{TopicId, Uuid};
use klamm_protocol::predecessor::{Lineage, SchemaOrigin};
use klamm_tiering::Folder;
use klamm_tiering::documents::{self, Handover, TopicNote};

/// A topic that can be restored.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) folder: Folder,
    /// Kafka and earlier releases write no note.
    pub(super) note: Option<TopicNote>,
    pub(super) handover: Option<Handover>,
    /// Without a note, this misses the last partitions if they have no segment.
    pub(super) partition_count: i32,
    pub(super) size_bytes: u64,
    /// Whether any partition has had records, perhaps in another topic's folder.
    pub(super) has_offsets: bool,
}

impl Source {
    pub(super) fn is_deleted(&self) -> bool {
        self.note.as_ref().is_some_and(|note| note.is_deleted)
    }

    pub(super) fn heir(&self) -> Option<&Folder> {
        self.handover.as_ref()?.heir.as_ref().filter(|heir| **heir != self.folder)
    }

    pub(super) fn lineage(&self) -> Lineage {
        self.note.as_ref().map(|note| Lineage::parse(&note.restored_from)).unwrap_or_default()
    }

    pub(super) fn schemas(&self) -> Option<SchemaOrigin> {
        SchemaOrigin::from_note(&self.note.as_ref()?.schemas)
    }

    pub(super) fn cluster_id(&self) -> Option<&str> {
        self.note.as_ref().map(|note| &*note.cluster_id)
    }
}

pub(super) async fn find(archive: &Archive) -> Result<BTreeMap<TopicId, Source>> {
    let unknown = |folder: Folder| Source {
        folder,
        note: None,
        handover: None,
        partition_count: 0,
        size_bytes: 0,
        has_offsets: false,
    };
    let mut sources = BTreeMap::new();
    for note in archive.topic_notes().await.context("cannot read the store")? {
        let source = Source { partition_count: note.partitions, ..unknown(note.folder.clone()) };
        sources.insert(note.folder.topic_id, Source { note: Some(note), ..source });
    }

    for object in archive.list("").await.context("cannot list the store")? {
        if let [folder, index, _] = Vec::from_iter(object.key.split('/'))[..]
            && let Some(folder) = Folder::parse(folder)
            && let Ok(index) = index.parse::<u16>()
        {
            let source = sources.entry(folder.topic_id).or_insert_with(|| unknown(folder));
            source.partition_count = source.partition_count.max(i32::from(index) + 1);
            source.size_bytes += object.size_bytes;
            source.has_offsets = true;
        } else if let Some((id, name)) =
            object.key.strip_prefix(documents::TOPICS_PREFIX).and_then(|rest| rest.split_once('/'))
            && let Ok(id) = Uuid::parse(id)
            && name.starts_with(|letter: char| letter.is_ascii_digit())
        {
            sources.entry(TopicId(id)).and_modify(|source| source.has_offsets = true);
        }
    }

    for handover in archive.handovers().await? {
        sources.entry(handover.folder.topic_id).and_modify(|source| source.handover = Some(handover));
    }
    Ok(sources)
}
