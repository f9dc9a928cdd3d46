//! Finds the topics that came back in another way, usually from remote storage, and lack only their groups' positions.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::{Admin, TopicPartition};
use klamm_mirror::parts::Topic;
use klamm_protocol::mirror_link::LinkState;
use klamm_util::ordered::CollectOrdered;

use super::groups::Destinations;
use super::options::RestoreOptions;
use super::topics::TopicRestore;
use crate::error::BackupError;
use crate::manifest::Manifest;
use crate::plan::Stage;

/// Writable topics that have records of the backup's source, at the same offsets.
#[derive(Default)]
pub(super) struct Adopted {
    pub topics: Destinations,
    /// Where those records end. Later offsets belong to new records, which no group must skip.
    pub ends: BTreeMap<TopicPartition, i64>,
}

impl Adopted {
    pub(super) async fn find(
        admin: &Admin,
        manifest: &Manifest,
        restored: &[TopicRestore<'_>],
        options: &RestoreOptions,
    ) -> Result<Self, BackupError> {
        // A topic is often excluded only because it exists.
        let consumed = manifest.groups.values().flat_map(|group| group.offsets.keys()).map(String::as_str);
        let mut originals: BTreeSet<_> = consumed
            .filter(|name| options.topics.include.is_match(name) && options.until_ms.is_none())
            .collect_ordered();
        for topic in restored.iter().filter(|topic| topic.stage != Stage::Archived) {
            originals.remove(topic.original_name());
        }

        let mut listed = admin.list_topics().await?;
        let existing = originals.iter().filter_map(|name| listed.remove(options.renamed(name)));
        let mut existing = Topic::read_all(admin, existing.collect()).await?;

        let mut adopted = Self::default();
        for original in originals {
            let topic = match existing
                .remove(options.renamed(original))
                .map(|read| read.map_err(BackupError::from))
            {
                Some(Err(error)) if error.is_transient() => return Err(error),
                Some(Ok(topic)) if topic.state().is_none_or(|state| state == LinkState::Promoted) => topic,
                _ => continue,
            };
            if let Some(old) = manifest.topic_id(original).and_then(|id| topic.restored_from.find(id)) {
                let count = topic.partitions.len();
                adopted.ends.extend(
                    (0..count as i32)
                        .map(|index| (TopicPartition::new(&topic.name, index), old.end(index).unwrap_or(0))),
                );
                adopted.topics.insert(original.to_owned(), (topic.name, count));
            }
        }

        let finished = restored.iter().filter(|topic| topic.stage == Stage::Finished);
        for topic in finished.filter(|_| options.names_groups) {
            adopted.topics.extend([topic.destination()]);
            adopted.ends.extend(topic.partitions().map(|(name, backup)| (name, backup.end)));
            adopted.ends.extend(topic.added_partitions());
        }
        Ok(adopted)
    }
}
