//! Decides which topics a restore may write, and creates them.
//!
//! **Invariant:** a restore writes only topics that have never had a record, that have only the archived records of the same
//! original, or that the same restore has begun.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::{ConfigChange, NewPartitions};
use klamm_client::{Admin, NewTopic, Position, TopicPartition};
use klamm_mirror::NameFilter;
use klamm_mirror::parts::{Topic, in_state, set_link};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::{LINK_SETTING, LinkState, MirrorLink, NOTES_SETTING};
use klamm_protocol::predecessor::{Lineage, Predecessor, SchemaOrigin};
use klamm_protocol::schedule::{IS_SCHEDULE_SETTING, schedule_topic_of, target_of};
use klamm_util::ordered::singleton;

use super::options::RestoreOptions;
use crate::error::BackupError;
use crate::manifest::{Manifest, PartitionBackup, TopicBackup};
use crate::origin::Origin;
use crate::plan::{Hole, SelectedTopic, Stage};

/// The restore of one topic.
pub struct TopicRestore<'a> {
    /// Its name on the target.
    pub name: String,
    /// What the backup has of it.
    pub backup: &'a TopicBackup,
    /// The number of its replicas.
    pub replication_factor: i16,
    /// What the target had of it when the command began.
    pub stage: Stage,
    pub(super) origin: Origin,
    pub(super) link: MirrorLink,
    /// For each partition, where the records from remote storage end. It is empty if the topic has not come from there.
    archived_ends: Vec<i64>,
    /// The objects that the store does not list, by partition.
    pub(super) damaged: Vec<(usize, Hole)>,
}

impl<'a> TopicRestore<'a> {
    /// Returns the selected topics, as if the target had none of them.
    pub(super) fn select(
        manifest: &'a Manifest,
        options: &RestoreOptions,
        filter: &NameFilter,
        epoch: i64,
    ) -> Result<Vec<Self>, BackupError> {
        let id = manifest.summary.id;
        if let Some(name) = options
            .renames
            .keys()
            .find(|name| !manifest.topics.contains_key(*name) || !options.topics.contains(name))
        {
            return Err(BackupError::Refused(format!(
                "--rename names {name}, which is not a selected topic of the backup {id}"
            )));
        }

        let mut topics = Vec::new();
        let mut names = BTreeSet::new();
        for (original, backup) in
            manifest.topics.iter().filter(|(name, _)| is_selected(manifest, filter, name))
        {
            let name = new_name(manifest, options, original)?;
            if !names.insert(name.clone()) {
                return Err(BackupError::Refused(format!(
                    "two topics would be named {name}; correct --rename"
                )));
            }

            // The registry must never give the ID of a later schema to another one.
            let until_ms = options.until_ms.filter(|_| *original != manifest.schemas_topic);
            let origin = Origin { backup: id, topic: original.clone(), until_ms };
            let replication_factor = options.replication_factor.unwrap_or(backup.replication_factor);
            topics.push(Self {
                name,
                backup,
                replication_factor,
                stage: Stage::Absent,
                archived_ends: Vec::new(),
                damaged: Vec::new(),
                link: origin.link(epoch),
                origin,
            });
        }
        Ok(topics)
    }

    /// Returns the topic's name in the backup.
    #[must_use]
    pub fn original_name(&self) -> &str {
        &self.origin.topic
    }

    /// Returns the partitions by their names on the target.
    pub(super) fn partitions(&self) -> impl Iterator<Item = (TopicPartition, &PartitionBackup)> {
        self.backup.partitions_as(&self.name)
    }

    /// Returns whether the restore writes to the topic.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        !matches!(self.stage, Stage::Finished | Stage::Archived)
    }

    pub(super) fn destination(&self) -> (String, (String, usize)) {
        let partition_count = self.backup.partitions.len().max(self.archived_ends.len());
        (self.origin.topic.clone(), (self.name.clone(), partition_count))
    }

    /// Returns the partitions that only remote storage has, with their ends.
    pub(super) fn added_partitions(&self) -> impl Iterator<Item = (TopicPartition, i64)> {
        let added = (0..).zip(&self.archived_ends).skip(self.backup.partitions.len());
        added.map(|(index, end)| (TopicPartition::new(&self.name, index), *end))
    }

    pub(super) fn archived_end(&self, partition: i32) -> Option<i64> {
        self.archived_ends.get(partition as usize).copied()
    }

    /// Advises deleting the topic, unless that could delete the only copy of archived records.
    pub(super) fn removal_advice(&self) -> String {
        if self.archived_ends.is_empty() {
            return "delete it".to_owned();
        }
        format!(
            "keep its archive with `klamm remote restore {} --as NAME`, and only then delete it",
            self.name
        )
    }

    /// Makes the topic writable, and notes how far it has the records of its original.
    pub(super) async fn promote(
        &self,
        admin: &Admin,
        mut ends: Vec<i64>,
        schemas: Option<SchemaOrigin>,
    ) -> Result<(), BackupError> {
        ends.resize(ends.len().max(self.archived_ends.len()), 0);
        for (end, archived_end) in ends.iter_mut().zip(&self.archived_ends) {
            *end = (*end).max(*archived_end);
        }

        // The brokers compare these ends with the scheduled records that count as delivered.
        let link = in_state(&self.link, LinkState::Promoted, ends.clone());
        let note = ConfigChange::Set(
            Lineage(vec![Predecessor { topic: self.backup.uuid(), ends }]).to_notes_with(schemas),
        );
        Ok(set_link(admin, &self.name, &link, singleton((NOTES_SETTING.to_owned(), note))).await?)
    }

    /// Returns what the plan needs to know.
    pub(super) fn selected(&self) -> SelectedTopic<'_> {
        SelectedTopic {
            name: &self.name,
            original: self.original_name(),
            backup: self.backup,
            stage: self.stage,
            until_ms: self.origin.until_ms,
            archived_ends: &self.archived_ends,
            damaged: &self.damaged,
        }
    }

    /// Looks at the target's topic, and fails unless the restore can use it.
    pub(super) async fn inspect(&mut self, admin: &Admin) -> Result<(), BackupError> {
        let Some(existing) = self.read(admin).await? else {
            return self.check_creation(admin).await;
        };

        let original =
            existing.restored_from.find(self.backup.uuid()).filter(|_| self.origin.until_ms.is_none());
        self.archived_ends = original.map(|old| old.ends.clone()).unwrap_or_default();
        self.stage = self.stage_of(admin, &existing).await?;
        self.replication_factor = existing.replica_count() as i16;
        if let Some(link) = existing.link.filter(|_| self.stage != Stage::Empty) {
            self.link = link;
        }
        Ok(())
    }

    /// Makes the topic exist with its link and all its partitions, and returns it. This can be repeated.
    pub(super) async fn create(&self, admin: &Admin) -> Result<Topic, BackupError> {
        let invisible = || {
            BackupError::Unavailable(format!("the brokers do not show the new state of {} yet", self.name))
        };
        let Some(existing) = self.read(admin).await? else {
            return match admin.create_topics([self.new_topic()]).await?.one().map_err(BackupError::from) {
                Err(error) if !error.has_code(ErrorCode::TopicAlreadyExists) => Err(error),
                _ => self
                    .read(admin)
                    .await?
                    .filter(|topic| topic.link.as_ref() == Some(&self.link))
                    .ok_or_else(invisible),
            };
        };

        if matches!(self.stage_of(admin, &existing).await?, Stage::Empty | Stage::Behind) {
            set_link(admin, &self.name, &self.link, BTreeMap::new()).await?;
            return Err(invisible());
        }
        if existing.link.as_ref() != Some(&self.link) {
            return Err(BackupError::Refused(format!("another command is restoring {}", self.name)));
        }

        if existing.partitions.len() < self.backup.partitions.len() {
            let more = NewPartitions {
                topic: self.name.clone(),
                count: self.backup.partitions.len() as i32,
                replicas: Vec::new(),
            };
            return match admin.create_partitions([more]).await?.one().map_err(BackupError::from) {
                Err(error) if !error.has_code(ErrorCode::InvalidPartitions) => Err(error),
                _ => Err(invisible()),
            };
        }
        Ok(existing)
    }

    async fn read(&self, admin: &Admin) -> Result<Option<Topic>, BackupError> {
        match admin.describe_topics([&self.name]).await?.one().map_err(BackupError::from) {
            Err(error) if error.has_code(ErrorCode::UnknownTopicOrPartition) => Ok(None),
            described => {
                Ok(Topic::read_all(admin, vec![described?]).await?.remove(&self.name).transpose()?)
            }
        }
    }

    async fn stage_of(&self, admin: &Admin, existing: &Topic) -> Result<Stage, BackupError> {
        let name = &self.name;
        let refuse = |reason: &str| {
            // Deleting a tiered topic deletes its archive.
            let deletion = if existing.setting("remote.storage.enable") == Some("true") {
                " if you need neither it nor its archive"
            } else {
                ""
            };
            Err(BackupError::Refused(format!(
                "{name} {reason}; delete it{deletion}, restore beside it with --rename, or leave it out with --exclude-topics"
            )))
        };

        let origin = existing.link.as_ref().and_then(Origin::of);
        let stage = match (origin, existing.state()) {
            (_, None) if !self.archived_ends.is_empty() => return self.stage_after_archive(admin).await,
            (_, None) => Stage::Empty,
            (Some(origin), Some(LinkState::Promoted)) if origin == self.origin => return Ok(Stage::Finished),
            (Some(origin), Some(LinkState::Mirroring)) if origin == self.origin => Stage::Begun,
            (Some(origin), Some(LinkState::Mirroring)) => {
                return Err(BackupError::Refused(format!(
                    "{name} is partly restored; continue with {}, or {}",
                    origin.options(name),
                    self.removal_advice()
                )));
            }
            (Some(origin), _) => {
                return refuse(&format!("has already been restored, with {}", origin.options(name)));
            }
            // The restore of an archive was about to replace the topic.
            (None, _) if existing.link.as_ref().is_some_and(MirrorLink::is_restore) => Stage::Empty,
            (None, _) => return refuse("is or was the copy of a mirror"),
        };

        if stage == Stage::Empty {
            let names =
                existing.partitions.iter().map(|partition| TopicPartition::new(name, partition.partition));
            if admin.log_ends(names.collect()).await?.all()?.values().any(|end| *end > 0) {
                return refuse("is not empty");
            }
            if existing.replica_count() < self.replication_factor as usize {
                return refuse(&format!(
                    "exists with fewer than {} replicas (see --replication-factor)",
                    self.replication_factor
                ));
            }
        }
        if existing.partitions.len() > self.backup.partitions.len().max(self.archived_ends.len()) {
            let reason = "has more partitions than in the backup, so keys would change their partition";
            if stage == Stage::Empty {
                return Err(BackupError::Refused(format!("{name} {reason}; it is empty, so delete it")));
            }
            return refuse(reason);
        }
        Ok(stage)
    }

    async fn stage_after_archive(&self, admin: &Admin) -> Result<Stage, BackupError> {
        let behind = self
            .partitions()
            .filter(|(name, backup)| self.archived_end(name.partition).unwrap_or(0) < backup.end);
        let mut behind = Vec::from_iter(behind.map(|(name, _)| name));
        if behind.is_empty() {
            return Ok(Stage::Archived);
        }

        behind.retain(|name| self.archived_end(name.partition).is_some());
        let ends = admin.offsets(behind, Position::End).await?.all()?;
        match ends.iter().find(|(name, end)| Some(**end) != self.archived_end(name.partition)) {
            None => Ok(Stage::Behind),
            Some((name, _)) => Err(BackupError::Refused(format!(
                "the backup has later records than {name} got from the archive, but their offsets have been used since, by a \
                 producer or to abort a transaction; leave the topic out with --exclude-topics, which still sets its groups' \
                 positions, and restore those records beside it with --rename"
            ))),
        }
    }

    async fn check_creation(&self, admin: &Admin) -> Result<(), BackupError> {
        let name = &self.name;
        let Err(error) =
            admin.dry_run().create_topics([self.new_topic()]).await?.one().map_err(BackupError::from)
        else {
            return Ok(());
        };
        Err(if error.has_code(ErrorCode::InvalidReplicationFactor) {
            let count = self.replication_factor;
            BackupError::Refused(format!(
                "{name} needs {count} brokers for its replicas; start them, or choose --replication-factor"
            ))
        } else if error.has_code(ErrorCode::TopicAlreadyExists) {
            BackupError::Unavailable(error.to_string())
        } else {
            error
        })
    }

    fn new_topic(&self) -> NewTopic {
        NewTopic::new(&self.name)
            .partitions(self.backup.partitions.len() as i32)
            .replication_factor(self.replication_factor)
            .config(LINK_SETTING, &self.link)
    }
}

/// Returns the topic that `name` delivers to, if it is a schedule topic.
fn delivery_target<'a>(manifest: &Manifest, name: &'a str) -> Option<&'a str> {
    target_of(name).filter(|_| manifest.topics[name].has_flag(IS_SCHEDULE_SETTING))
}

/// A schedule topic is restored together with the topic that it delivers to.
fn is_selected(manifest: &Manifest, filter: &NameFilter, name: &str) -> bool {
    let is_implied = delivery_target(manifest, name).is_some_and(|target| filter.contains(target));
    filter.contains(name) || is_implied && !filter.excludes(name)
}

fn new_name(manifest: &Manifest, options: &RestoreOptions, original: &str) -> Result<String, BackupError> {
    let Some(target) = delivery_target(manifest, original) else {
        return Ok(options.renamed(original).to_owned());
    };

    let name = schedule_topic_of(options.renamed(target));
    if options.renames.get(original).is_some_and(|chosen| *chosen != name) {
        return Err(BackupError::Refused(format!(
            "{original} holds the scheduled records of {target}; rename only that topic"
        )));
    }
    Ok(name)
}
