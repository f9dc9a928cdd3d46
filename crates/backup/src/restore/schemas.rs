//! Makes sure that no restored record is decoded with another schema than its own.

use klamm_client::Admin;
use klamm_mirror::parts::{CONFLICT_ADVICE, SchemaIds, Topic, read_schemas};
use klamm_protocol::error_code::ErrorCode;

use crate::error::BackupError;
use crate::job::Job;
use crate::manifest::Manifest;
use crate::origin::Origin;

/// The target's schema registry.
#[derive(Default)]
pub(super) struct Registry {
    ids: SchemaIds,
    /// Whether it is the backup's registry, or a restored copy of it.
    is_same: bool,
    /// Whether a restore of this backup has begun to fill it.
    is_begun: bool,
    /// Why it cannot be read.
    denial: Option<String>,
}

impl Registry {
    pub(super) async fn read(admin: &Admin, manifest: &Manifest) -> Result<Self, BackupError> {
        let name = &manifest.schemas_topic;
        let mut registry = Self::default();
        if !manifest.topics.contains_key(name) && !manifest.other_topics.contains_key(name) {
            return Ok(registry);
        }

        match read_schemas(admin, name, &mut registry.ids).await.map_err(BackupError::from) {
            Err(error) if error.has_code(ErrorCode::TopicAuthorizationFailed) => {
                registry.denial = Some(format!(
                    "the schema IDs cannot be compared; allow Read on {name}, or add --no-schema-check: {error}"
                ));
            }
            Err(error) => return Err(error),
            Ok(None) => {}
            Ok(Some(_)) => {
                let described = admin.describe_topics([name]).await?.one()?;
                if let Some(Ok(topic)) = Topic::read_all(admin, vec![described]).await?.remove(name) {
                    let id = manifest.topic_id(name);
                    registry.is_same =
                        id.is_some_and(|id| id == topic.id || topic.restored_from.find(id).is_some());
                    let link = topic.link.filter(|link| !link.state.is_fenced());
                    registry.is_begun = link
                        .as_ref()
                        .and_then(Origin::of)
                        .is_some_and(|origin| origin.backup == manifest.summary.id);
                }
            }
        }
        Ok(registry)
    }

    /// Returns whether the backup's schemas come along with any selection of topics.
    pub(super) fn is_vacant(&self) -> bool {
        self.denial.is_none() && (self.ids.is_empty() || self.is_begun)
    }

    /// Describes why this registry may decode the backup's records with other schemas.
    pub(super) async fn obstacle(
        &self,
        job: &Job,
        manifest: &Manifest,
    ) -> Result<Option<String>, BackupError> {
        let name = &manifest.schemas_topic;
        if self.is_vacant() || self.denial.is_some() {
            return Ok(self.denial.clone());
        }
        let Some(backup) = manifest.topics.get(name) else {
            return Ok((!self.is_same).then(|| {
                format!(
                    "the backup lacks {name}, so its records may have IDs that the target's registry has given to other schemas; \
                     {CONFLICT_ADVICE}"
                )
            }));
        };

        let mut ids = SchemaIds::default();
        for (partition, backup) in backup.partitions_as(name) {
            for object in &backup.objects {
                ids.add(&job.retrying(async || job.repository.object(&partition, object).await).await?);
            }
        }
        Ok(ids.conflict_with(&self.ids))
    }
}
