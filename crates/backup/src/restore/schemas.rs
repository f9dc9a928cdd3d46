//! Makes sure that no record is decoded with another schema than its own, whether it is restored or was there before.

use klamm_client::Admin;
use klamm_mirror::parts::{CONFLICT_ADVICE, OTHER_IDS, SchemaIds, Topic, has_other_schema_ids, read_schemas};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::predecessor::SchemaOrigin;

use crate::error::BackupError;
use crate::job::Job;
use crate::manifest::Manifest;
use crate::origin::Origin;

/// The target's schema registry.
#[derive(Default)]
pub(super) struct Registry {
    ids: SchemaIds,
    /// Whether it is the backup's registry, or a copy of it.
    is_same: bool,
    /// Whether a restore of this backup has begun to fill it.
    is_begun: bool,
    /// Whether it is empty, although the target has records with the IDs of some other registry.
    has_other_ids: bool,
    /// Why it cannot be read.
    denial: Option<String>,
}

impl Registry {
    pub(super) async fn read(
        admin: &Admin,
        manifest: &Manifest,
        is_checked: bool,
    ) -> Result<Self, BackupError> {
        let name = &manifest.schemas_topic;
        let mut registry = Self::default();
        if !manifest.topics.contains_key(name) && !manifest.other_topics.contains_key(name) {
            return Ok(registry);
        }

        let id = manifest.topic_id(name);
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
                    registry.is_same = id.is_some_and(|id| topic.descends_from(id));
                    let origin =
                        topic.link.filter(|link| !link.state.is_fenced()).as_ref().and_then(Origin::of);
                    registry.is_begun = origin.is_some_and(|origin| origin.backup == manifest.summary.id);
                }
            }
        }
        registry.has_other_ids = is_checked
            && registry.is_vacant()
            && !registry.is_begun
            && has_other_schema_ids(admin, id.unwrap_or(Uuid::ZERO)).await?;
        Ok(registry)
    }

    /// Returns whether the backup's schemas come along with any selection of topics.
    pub(super) fn is_vacant(&self) -> bool {
        self.denial.is_none() && !self.has_other_ids && (self.ids.is_empty() || self.is_begun)
    }

    /// Describes why the backup's schemas must not be restored.
    pub(super) fn obstacle_to_schemas(&self, name: &str) -> Option<String> {
        self.has_other_ids.then(|| format!("{name}: {OTHER_IDS}"))
    }

    /// For records that come without their schemas, returns what their topics must note, or why they must not come.
    pub(super) async fn admit(
        &self,
        job: &Job,
        manifest: &Manifest,
    ) -> Result<Result<Option<SchemaOrigin>, String>, BackupError> {
        let name = &manifest.schemas_topic;
        if let Some(denial) = &self.denial {
            return Ok(Err(denial.clone()));
        }
        let Some(backup) = manifest.topics.get(name) else {
            return Ok(if self.is_same || self.ids.is_empty() {
                Ok(None)
            } else {
                Err(format!(
                    "the backup lacks {name}, so its records may have IDs that the target's registry has given to other schemas; \
                     {CONFLICT_ADVICE}"
                ))
            });
        };

        let mut ids = SchemaIds::default();
        for (partition, backup) in backup.partitions_as(name) {
            for object in &backup.objects {
                ids.add(&job.retrying(async || job.repository.object(&partition, object).await).await?);
            }
        }
        Ok(ids.conflict_with(&self.ids).map_or(Ok(ids.origin(backup.uuid()).filter(|_| !self.is_same)), Err))
    }
}
