//! Finds what earlier runs have copied, and checks that they copied this cluster.

use std::collections::BTreeMap;

use klamm_mirror::NameFilter;
use klamm_protocol::ids::Uuid;

use super::source::SourceTopic;
use crate::error::BackupError;
use crate::keys::{BackupId, Checkpoint};
use crate::manifest::{Manifest, ManifestError, PartitionBackup, Wholeness};
use crate::outline::Outline;
use crate::repository::Repository;

/// The work of earlier runs.
pub(super) struct Base {
    /// The newest manifest, whether its run has finished or not. All its objects are in the store.
    pub manifest: Manifest,
    pub backups: Vec<BackupId>,
    pub checkpoints: Vec<Checkpoint>,
    /// The newest finished backup.
    pub previous: Outline,
}

impl Base {
    pub(super) async fn read(repository: &Repository) -> Result<Self, BackupError> {
        let backups = repository.ids().await?;
        let finished = backups.iter().map(|id| (id.key(), *id));
        let mut manifest = newest_readable(repository, finished.collect()).await?.unwrap_or_default();
        let previous = Outline::of(&manifest);

        let checkpoints = repository.checkpoints().await?;
        let later = checkpoints.iter().filter(|saved| Some(&saved.run) > backups.last());
        if let Some(progress) =
            newest_readable(repository, later.map(|saved| (saved.key(), saved.run)).collect()).await?
        {
            manifest = progress;
        }

        if manifest.transactions == Wholeness::Unknown {
            let partitions = manifest.topics.values_mut().flat_map(|topic| &mut topic.partitions);
            partitions.for_each(|partition| partition.unknown_end = Some(partition.end));
        }

        let mut base = Self { manifest, backups, checkpoints, previous };
        base.forget_damaged(repository).await?;
        Ok(base)
    }

    pub(super) fn newest_id(&self) -> Option<BackupId> {
        self.backups.last().max(self.checkpoints.last().map(|last| &last.run)).copied()
    }

    /// Returns a topic of the last backup that would be left out, because the source is another cluster, or because the
    /// selection has shrunk without excluding it.
    ///
    /// The cluster ID does not show that, because a cluster that is installed again often has the same. A restored cluster
    /// counts as another one, because it may be a drill.
    pub(super) fn dropped_topic(
        &self,
        cluster_id: &str,
        topics: &BTreeMap<String, SourceTopic>,
        selected: &NameFilter,
    ) -> Option<&String> {
        let is_same_cluster = topics.iter().any(|(name, topic)| {
            let id = topic.backup.uuid();
            self.previous.topics.get(name).is_some_and(|old| old.id == id)
                && (id != Uuid::ZERO || self.previous.cluster_id == cluster_id)
        });
        self.previous.topics.keys().find(|name| !is_same_cluster || !selected.include.is_match(name))
    }

    async fn forget_damaged(&mut self, repository: &Repository) -> Result<(), BackupError> {
        let inventory = repository.inventory().await?;
        let mut damaged = Vec::new();
        for (name, partition) in self.manifest.partitions() {
            if let Err(error) = partition
                .objects
                .iter()
                .try_for_each(|object| repository.check_listed(&inventory, &name, object))
            {
                tracing::warn!("{error}; copying {name} again");
                damaged.push(name);
            }
        }

        for name in damaged {
            *self.manifest.partition_mut(&name) = PartitionBackup::default();
        }
        Ok(())
    }
}

/// Skips damaged manifests, so that one of them does not prevent all further backups.
async fn newest_readable(
    repository: &Repository,
    candidates: Vec<(String, BackupId)>,
) -> Result<Option<Manifest>, BackupError> {
    for (key, id) in candidates.iter().rev() {
        match repository.manifest_at(key, *id).await {
            Err(error @ BackupError::Manifest { source: ManifestError::UnknownFormat(_), .. }) => {
                return Err(error);
            }
            Err(error) if !error.is_transient() => {
                tracing::warn!("{error}; this backup does not build on it")
            }
            result => return result.map(Some),
        }
    }
    Ok(None)
}
