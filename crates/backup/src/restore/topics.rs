//! Decides which topics a restore may write, and creates them.
//!
//! **Invariant:** a restore writes only topics that have never had a record, or that the same restore has begun.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::NewPartitions;
use klamm_client::{Admin, NewTopic, TopicPartition};
use klamm_mirror::NameFilter;
use klamm_mirror::parts::{Topic, set_link};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::{LINK_SETTING, LinkState, MirrorLink};
use klamm_protocol::schedule::{MARKER_SETTING, schedule_topic_of, target_of};

use super::options::RestoreOptions;
use crate::error::BackupError;
use crate::manifest::{Manifest, PartitionBackup, TopicBackup};
use crate::origin::Origin;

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
}

/// What the target has of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Nothing.
    Absent,
    /// A topic that has never had a record.
    Empty,
    /// What an interrupted run has restored.
    Begun,
    /// Everything. Applications may have been using the topic since, so it is left alone.
    Finished,
}

impl<'a> TopicRestore<'a> {
    /// Returns the selected topics, as if the target had none of them.
    pub(super) fn select(
        manifest: &'a Manifest,
        options: &RestoreOptions,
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
            manifest.topics.iter().filter(|(name, _)| is_selected(manifest, &options.topics, name))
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

    /// Describes what the restored topic would lack.
    pub(super) fn losses(&self, backup_ms: i64) -> Vec<String> {
        let mut losses = self.backup.gaps(self.original_name());
        let missed_at_ms =
            self.backup.partitions.iter().filter_map(|partition| partition.compaction?.missed_at_ms).max();
        if self.origin.until_ms.zip(missed_at_ms).is_some_and(|(until, missed_at)| until < missed_at) {
            losses.push(format!(
                "{} may lack keys that changed after the time in --until, because compaction had removed their earlier values",
                self.original_name()
            ));
        }

        let kept_ms =
            self.backup.setting("delete.retention.ms").and_then(|text| text.parse().ok()).unwrap_or(0);
        let is_trimmed = self.backup.has_flag(MARKER_SETTING)
            && self.backup.partitions.iter().any(|partition| partition.start > 0);
        if is_trimmed && self.origin.until_ms.is_some_and(|until| until < backup_ms.saturating_sub(kept_ms)) {
            losses.push(format!(
                "{} may lack records that were pending at the time in --until, because they had been delivered and deleted",
                self.original_name()
            ));
        }
        losses
    }

    /// Looks at the target's topic, and fails unless the restore can use it.
    pub(super) async fn inspect(&mut self, admin: &Admin) -> Result<(), BackupError> {
        let Some(existing) = self.read(admin).await? else {
            return self.check_creation(admin).await;
        };

        self.stage = self.stage_of(admin, &existing).await?;
        self.replication_factor = existing.replica_count() as i16;
        if let Some(link) = existing.link {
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

        if self.stage_of(admin, &existing).await? == Stage::Empty {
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
            Err(BackupError::Refused(format!(
                "{name} {reason}; delete it, restore beside it with --rename, or leave it out with --exclude-topics"
            )))
        };

        let origin = existing.link.as_ref().and_then(Origin::of);
        let stage = match (origin, existing.state()) {
            (_, None) => Stage::Empty,
            (Some(origin), Some(LinkState::Promoted)) if origin == self.origin => return Ok(Stage::Finished),
            (Some(origin), Some(LinkState::Mirroring)) if origin == self.origin => Stage::Begun,
            (Some(origin), Some(LinkState::Mirroring)) => {
                return Err(BackupError::Refused(format!(
                    "{name} is partly restored; continue with {}, or delete it",
                    origin.options(name)
                )));
            }
            (Some(origin), _) => {
                return refuse(&format!("has already been restored, with {}", origin.options(name)));
            }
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
        if existing.partitions.len() > self.backup.partitions.len() {
            return refuse("has more partitions than in the backup, so keys would change their partition");
        }
        Ok(stage)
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
    target_of(name).filter(|_| manifest.topics[name].has_flag(MARKER_SETTING))
}

/// A schedule topic is restored together with the topic that it delivers to.
fn is_selected(manifest: &Manifest, filter: &NameFilter, name: &str) -> bool {
    let is_implied = delivery_target(manifest, name).is_some_and(|target| filter.contains(target));
    filter.contains(name) || is_implied && !filter.excludes(name)
}

fn new_name(manifest: &Manifest, options: &RestoreOptions, original: &str) -> Result<String, BackupError> {
    let renamed = |name: &str| options.renames.get(name).cloned().unwrap_or_else(|| name.to_owned());
    let Some(target) = delivery_target(manifest, original) else { return Ok(renamed(original)) };

    let name = schedule_topic_of(&renamed(target));
    if options.renames.get(original).is_some_and(|chosen| *chosen != name) {
        return Err(BackupError::Refused(format!(
            "{original} holds the scheduled records of {target}; rename only that topic"
        )));
    }
    Ok(name)
}
