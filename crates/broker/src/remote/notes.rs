//! Keeps a note about each tiered topic in the store, from which `klamm remote restore` can create the topic again.
//!
//! One broker of the cluster does this. It removes a deleted topic's documents once its segments are gone.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::image::ConfigResource;
use klamm_protocol::ids::TopicId;
use klamm_protocol::mirror_link::MIRROR_SETTINGS;
use klamm_protocol::predecessor::SchemaOrigin;
use klamm_protocol::time::MonoMs;
use klamm_protocol::topics::{HIGHEST_SCHEMA_SETTING, RESTORE_FROM_SETTING};
use klamm_tiering::Folder;
use klamm_tiering::documents::TopicNote;
use klamm_util::ordered::CollectOrdered;

use super::context::Remote;
use super::error::RemoteError;
use crate::kraft::applier::dynamic_configs;

const INTERVAL_MS: u64 = 1_000;

/// What the store has, as far as this broker knows.
struct Notes {
    stored: BTreeMap<TopicId, TopicNote>,
    /// The topics that this broker has seen. Another one may be missing because the cluster has lost its disks.
    seen: BTreeSet<TopicId>,
    /// When to look whether a deleted topic's segments are gone.
    cleanups: BTreeMap<TopicId, MonoMs>,
}

/// Runs until the future is dropped.
pub(super) async fn run(remote: Remote) {
    let mut notes = None;
    loop {
        remote.sleep(INTERVAL_MS).await;
        if !remote.is_first_broker() {
            notes = None;
        } else if remote.storage.status.is_owner()
            && let Err(RemoteError::Store(error)) = Box::pin(remote.update_notes(&mut notes)).await
            && remote.storage.record_error("notes", remote.now())
        {
            tracing::warn!(%error, "cannot save the settings of tiered topics in the store; retrying");
        }
    }
}

impl Remote {
    async fn update_notes(&self, notes: &mut Option<Notes>) -> Result<(), RemoteError> {
        let Notes { stored, seen, cleanups } = match notes {
            Some(notes) => notes,
            None => {
                let all = self.storage.archive.topic_notes().await?;
                let own = all.into_iter().filter(|note| note.cluster_id == self.broker.cluster_id);
                notes.insert(Notes {
                    stored: own.map(|note| (note.folder.topic_id, note)).collect_ordered(),
                    seen: BTreeSet::new(),
                    cleanups: BTreeMap::new(),
                })
            }
        };

        let mut wanted = self.current_notes();
        seen.extend(wanted.keys());
        for (id, note) in stored.iter().filter(|(id, _)| seen.contains(id)) {
            wanted.entry(*id).or_insert_with(|| TopicNote { is_deleted: true, ..note.clone() });
        }
        for (id, note) in wanted {
            if stored.get(&id) != Some(&note) {
                self.check_ownership().await?;
                self.storage.archive.write(&TopicNote::key(id), &note).await?;
                stored.insert(id, note);
                cleanups.remove(&id);
            }
        }

        for topic_id in
            Vec::from_iter(stored.values().filter(|note| note.is_deleted).map(|note| note.folder.topic_id))
        {
            let next_attempt = self.now().plus_ms(self.deletion_delay_ms().max(self.interval_ms()));
            if *cleanups.entry(topic_id).or_insert(next_attempt) <= self.now() {
                cleanups.insert(topic_id, next_attempt);
                if self.clean_up(&stored[&topic_id].folder).await? {
                    stored.remove(&topic_id);
                    seen.remove(&topic_id);
                    cleanups.remove(&topic_id);
                }
            }
        }
        Ok(())
    }

    fn current_notes(&self) -> BTreeMap<TopicId, TopicNote> {
        let image = self.broker.image.load();
        let registry =
            dynamic_configs(&image, &ConfigResource::broker_default()).remove(HIGHEST_SCHEMA_SETTING);
        let schemas = registry
            .and_then(|value| Some(SchemaOrigin::from_setting(&value)?.1.to_note()))
            .unwrap_or_default();
        let mut notes = BTreeMap::new();
        for topic in self.broker.topics.load().topics() {
            let config = topic.config.load();
            let Some(state) = image.topic(topic.id).filter(|_| config.remote_storage_enable) else {
                continue;
            };

            let mut settings = dynamic_configs(&image, &ConfigResource::topic(&*topic.name));
            settings
                .retain(|name, _| name != RESTORE_FROM_SETTING && !MIRROR_SETTINGS.contains(&name.as_str()));
            let retention = [
                ("retention.ms", config.retention_ms),
                ("retention.bytes", config.retention_bytes),
                ("local.retention.ms", config.local_retention_ms),
                ("local.retention.bytes", config.local_retention_bytes),
            ];
            settings.extend(retention.map(|(key, value)| (key.to_owned(), value.max(-1).to_string())));

            let replica_count = state
                .partitions
                .values()
                .next()
                .map_or(1, |first| first.replicas.len() - first.adding_replicas.len());
            let note = TopicNote {
                folder: Folder { topic: topic.name.clone(), topic_id: topic.id },
                cluster_id: self.broker.cluster_id.clone(),
                partitions: state.partitions.len() as i32,
                replication_factor: replica_count as i16,
                settings,
                is_deleted: false,
                restored_from: config.restored_from.to_notes(),
                schemas: schemas.clone(),
            };
            notes.insert(topic.id, note);
        }
        notes
    }

    /// Removes the documents about a deleted topic and about those that it was restored from. Returns false while segments are left.
    async fn clean_up(&self, deleted: &Folder) -> Result<bool, RemoteError> {
        let archive = &self.storage.archive;
        self.check_ownership().await?;
        if archive.holder_of(deleted.topic_id).await? != Some(deleted.topic_id) {
            return Ok(true);
        }

        let mut folders = archive.handed_over_to(deleted.topic_id).await?;
        folders.push(deleted.clone());
        for folder in &folders {
            if !archive.list(&format!("{folder}/")).await?.is_empty() {
                return Ok(false);
            }
        }
        for folder in folders {
            archive.forget(folder.topic_id).await?;
        }
        Ok(true)
    }
}
