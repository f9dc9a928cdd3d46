//! Restores a backup to a Klamm cluster.
//!
//! [`Restore::plan`] checks what it can without changing anything. [`Restore::run`] then creates the topics as read-only,
//! appends the records, sets the groups' offsets, and only then opens the topics to producers. Every step can be repeated.

mod choice;
mod declared;
mod groups;
mod options;
mod records;
mod settings;
mod topics;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use klamm_client::{Admin, Bootstrap, NewTopic, Position, TopicPartition};
use klamm_declaration::{ApplyError, Declaration};
use klamm_mirror::parts::{Group, check_is_klamm, in_state, probe_leaders, set_link};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::LinkState;
use klamm_util::ordered::CollectOrdered;

pub use self::choice::choose;
use self::declared::Declared;
use self::groups::Extent;
pub use self::options::RestoreOptions;
use self::records::Appender;
pub use self::topics::{Stage, TopicRestore};
use crate::error::BackupError;
use crate::job::Job;
use crate::manifest::Manifest;
use crate::repository::REQUESTS_MAX;
use crate::workers;

/// How many obstacles an error lists.
const LISTED_MAX: usize = 20;

/// A restore that has been checked, and has not changed anything yet.
pub struct Restore<'a> {
    /// The selected topics.
    pub topics: Vec<TopicRestore<'a>>,
    /// What the restore leaves out.
    pub notes: Vec<String>,
    job: &'a Job,
    target: &'a Bootstrap,
    admin: Admin,
    options: &'a RestoreOptions,
    groups: BTreeMap<String, Group>,
    /// The offsets that named groups lack in the topics that an earlier run has finished.
    late_groups: BTreeMap<String, Group>,
    declared: Declared,
}

/// The result of a restore.
#[derive(Debug, Default)]
pub struct Restored {
    /// The number of groups that have been given offsets.
    pub group_count: usize,
    /// Each topic's former limits as `KEY=VALUE`, which the operator must set again.
    pub lifted_limits: BTreeMap<String, Vec<String>>,
    /// The partitions that the time limit has shortened, each with the offsets that were left out.
    pub cuts: BTreeMap<TopicPartition, Range<i64>>,
    /// The settings and the metadata that the target has rejected.
    pub notes: Vec<String>,
}

impl<'a> Restore<'a> {
    /// Checks that the store has the selected topics, and that `target` can take them.
    ///
    /// # Errors
    /// Lists what is in the way, such as a missing object or a topic that is not empty.
    pub async fn plan(
        job: &'a Job,
        target: &'a Bootstrap,
        manifest: &'a Manifest,
        options: &'a RestoreOptions,
    ) -> Result<Self, BackupError> {
        let admin = workers::connect(target).await?;
        job.retrying(async || Ok(check_is_klamm(&admin).await?)).await?;

        let mut topics = TopicRestore::select(manifest, options, job.now_ms().max(1))?;
        let mut obstacles = inspect(job, &admin, &mut topics).await?;
        let groups = groups::select(manifest, &unfinished(&topics), options);
        let finished = Vec::from_iter(
            topics.iter().filter(|topic| options.names_groups && topic.stage == Stage::Finished),
        );
        let late_groups =
            job.retrying(async || groups::select_missing(&admin, manifest, &finished, options).await).await?;
        for groups in [&groups, &late_groups] {
            obstacles.extend(job.retrying(async || groups::obstacles(&admin, groups).await).await?);
        }

        // A group can have settings before it has offsets.
        let is_whole = topics.len() == manifest.topics.len() && options.renames.is_empty();
        let has_group = |id: &str| {
            groups.contains_key(id)
                || late_groups.contains_key(id)
                || is_whole && options.groups.contains(id) && !manifest.groups.contains_key(id)
        };
        let declaration: Declaration = manifest.declaration.parse().map_err(ApplyError::from)?;
        let notes = if is_whole { left_out(&admin, &declaration, options).await } else { Vec::new() };
        let declared = Declared::select(declaration, options.has_acls, &has_group);

        let mut restore = Self { topics, notes, job, target, admin, options, groups, late_groups, declared };
        obstacles.extend(restore.check_backup(manifest).await?);
        if !options.names_groups {
            obstacles.extend(restore.check_finished().await?);
        }
        refuse(obstacles)?;

        let rejected = job.retrying(async || restore.check_settings().await).await?;
        restore.notes.extend(rejected);
        Ok(restore)
    }

    /// Carries the restore out.
    ///
    /// # Errors
    /// Fails if an object is damaged or the target is unavailable. The unfinished topics then stay read-only.
    pub async fn run(&self) -> Result<Restored, BackupError> {
        self.job.unless_interrupted(Box::pin(self.run_steps())).await
    }

    /// Returns what the backup or the store lacks, unless the operator accepts that.
    async fn check_backup(&mut self, manifest: &Manifest) -> Result<Vec<String>, BackupError> {
        let repository = &self.job.repository;
        let inventory = self.job.retrying(async || repository.inventory().await).await?;
        let mut obstacles = Vec::new();
        let mut losses = Vec::new();
        for topic in unfinished(&self.topics) {
            losses.extend(topic.losses(manifest.summary.began_at_ms));
            for (name, partition) in topic.backup.partitions_as(topic.original_name()) {
                let errors = partition
                    .objects
                    .iter()
                    .filter_map(|object| repository.check_listed(&inventory, &name, object).err());
                obstacles.extend(
                    errors.map(|error| format!("{error}; choose another --backup, or use --exclude-topics")),
                );
            }
        }

        let omissions = manifest.omissions.iter().map(|omission| format!("the backup lacks {omission}"));
        (if self.options.has_acls { &mut losses } else { &mut self.notes }).extend(omissions);
        if self.options.accepts_missing {
            self.notes.extend(losses);
        } else {
            obstacles.extend(
                losses.iter().map(|loss| format!("{loss}; choose another --backup, or add --accept-missing")),
            );
        }
        Ok(obstacles)
    }

    /// Describes the topics that an earlier run has restored, but that no longer have all of those records.
    async fn check_finished(&self) -> Result<Vec<String>, BackupError> {
        let extents = self.finished_extents().await?;
        let has_shrunk = |topic: &&TopicRestore<'_>| {
            topic.partitions().any(|(name, backup)| {
                extents.get(&name).is_some_and(|extent| extent.offsets.start > backup.start)
            })
        };
        let advice = "was restored from this backup, but some of those records have been deleted since; restore beside it \
                      with --rename, or leave it out with --exclude-topics";
        Ok(self.topics.iter().filter(has_shrunk).map(|topic| format!("{} {advice}", topic.name)).collect())
    }

    /// Returns the restored offsets that the finished topics still have.
    async fn finished_extents(&self) -> Result<BTreeMap<TopicPartition, Extent>, BackupError> {
        let partitions = || {
            self.topics
                .iter()
                .filter(|topic| topic.stage == Stage::Finished)
                .flat_map(TopicRestore::partitions)
        };
        let starts =
            self.offsets(&Vec::from_iter(partitions().map(|(name, _)| name)), Position::Beginning).await?;
        let extent = |start: i64, end: i64| Extent { offsets: start..end.max(start), is_cut: false };
        Ok(partitions()
            .map(|(name, backup)| (name.clone(), extent(starts[&name], backup.end)))
            .collect_ordered())
    }

    async fn offsets(
        &self,
        names: &[TopicPartition],
        position: Position,
    ) -> Result<BTreeMap<TopicPartition, i64>, BackupError> {
        self.job.retrying(async || Ok(self.admin.offsets(names.to_vec(), position).await?.all()?)).await
    }

    /// Describes the group settings that the target will reject.
    async fn check_settings(&self) -> Result<Vec<String>, BackupError> {
        if let Some(topic) = self
            .topics
            .iter()
            .find(|topic| topic.stage == Stage::Absent && !self.options.overrides.is_empty())
        {
            let unlimited = NewTopic::new(&topic.name)
                .replication_factor(topic.replication_factor)
                .config("retention.ms", -1);
            let trial =
                self.options.overrides.iter().fold(unlimited, |trial, (key, value)| trial.config(key, value));
            self.admin.dry_run().create_topics([trial]).await?.one()?;
        }
        let plan = self.declared.plan(self.job, &self.admin).await?;
        Ok(plan
            .warnings
            .iter()
            .map(|warning| format!("a setting is not restored: {}", warning.message))
            .collect())
    }

    async fn run_steps(&self) -> Result<Restored, BackupError> {
        let Self { job, admin, options, .. } = self;
        let topics = unfinished(&self.topics);

        // The ACLs come first, because they may have to protect the records.
        job.retrying(async || self.declared.apply(job, admin).await).await?;
        let rejected = self.for_each(&topics, async |topic| {
            topic.configure(admin, &topic.create(admin).await?, &options.overrides).await
        });
        let mut notes = rejected.await?.concat();
        self.wait_for_leaders(&topics, LinkState::Mirroring).await?;

        let mut extents = self.append_records(&topics).await?;
        self.check_extents(&mut extents).await?;
        notes.extend(self.write_groups(extents.clone()).await?);

        let promote = async |topic: &&TopicRestore<'_>| {
            // The brokers compare these ends with the scheduled records that count as delivered.
            let ends = topic.partitions().map(|(name, _)| extents[&name].offsets.end);
            let link = in_state(&topic.link, LinkState::Promoted, ends.collect());
            Ok(set_link(admin, &topic.name, &link, BTreeMap::new()).await?)
        };
        self.for_each(&topics, promote).await?;
        self.wait_for_leaders(&topics, LinkState::Promoted).await?;

        let cuts =
            topics.iter().flat_map(|topic| topic.partitions()).filter(|(name, _)| extents[name].is_cut);
        let limits =
            self.topics.iter().map(|topic| (topic.name.clone(), topic.lifted_limits(&options.overrides)));
        Ok(Restored {
            cuts: cuts
                .map(|(name, backup)| (name.clone(), extents[&name].offsets.end..backup.end))
                .collect_ordered(),
            group_count: self.groups.len()
                + self.late_groups.keys().filter(|id| !self.groups.contains_key(*id)).count(),
            lifted_limits: limits.filter(|(_, limits)| !limits.is_empty()).collect_ordered(),
            notes,
        })
    }

    async fn append_records(
        &self,
        topics: &[&TopicRestore<'_>],
    ) -> Result<BTreeMap<TopicPartition, Extent>, BackupError> {
        let work = Vec::from_iter(
            topics.iter().flat_map(|topic| topic.partitions().map(|(name, backup)| (*topic, name, backup))),
        );
        for (_, _, backup) in &work {
            self.job.progress.add_work(backup.end - backup.start);
        }

        let extents = RefCell::new(BTreeMap::new());
        workers::for_each(self.job, self.target, work, async |worker, (topic, name, backup)| {
            let offsets = Appender::new(self.job, worker, topic, &name).run().await?;
            extents.borrow_mut().insert(name, Extent { is_cut: offsets.end < backup.end, offsets });
            Ok(())
        })
        .await?;
        Ok(extents.into_inner())
    }

    /// Checks that the target still has what it has acknowledged. Only a retention that the operator chose may move a start.
    async fn check_extents(&self, extents: &mut BTreeMap<TopicPartition, Extent>) -> Result<(), BackupError> {
        let names = Vec::from_iter(extents.keys().cloned());
        let starts = self.offsets(&names, Position::Beginning).await?;
        let ends = self.offsets(&names, Position::End).await?;
        let has_retention = self.options.overrides.keys().any(|key| key.starts_with("retention."));

        for (name, Extent { offsets, .. }) in extents {
            if starts[name] > offsets.start && !has_retention {
                return Err(BackupError::Refused(format!(
                    "the target has deleted the records of {name} before offset {}; delete the topic, and restore it again",
                    starts[name]
                )));
            }
            if ends[name] != offsets.end || starts[name] < offsets.start {
                return Err(BackupError::Refused(format!(
                    "{name} has lost a part of what was restored; run the command again"
                )));
            }
            offsets.start = starts[name].min(offsets.end);
        }
        Ok(())
    }

    /// Describes the metadata that the target has rejected.
    async fn write_groups(
        &self,
        mut extents: BTreeMap<TopicPartition, Extent>,
    ) -> Result<Vec<String>, BackupError> {
        extents.extend(self.finished_extents().await?);

        // If a second command has finished a topic meanwhile, the brokers refuse the mirror's client.
        let mut notes = Vec::new();
        for (admin, groups) in [(&self.admin.as_mirror(), &self.groups), (&self.admin, &self.late_groups)] {
            let written = self
                .for_each(&Vec::from_iter(groups), async |(id, group)| {
                    groups::write(admin, id, group, &extents).await
                })
                .await?;
            notes.extend(written.into_iter().flatten());
        }
        Ok(notes)
    }

    async fn wait_for_leaders(
        &self,
        topics: &[&TopicRestore<'_>],
        state: LinkState,
    ) -> Result<(), BackupError> {
        let attempt = async || {
            let epochs =
                topics.iter().flat_map(|topic| topic.partitions().map(|(name, _)| (name, topic.link.epoch)));
            let Some((name, response)) =
                probe_leaders(&self.admin, &epochs.collect_ordered(), state).await?.pop_first()
            else {
                return Ok(());
            };
            match response.map_err(BackupError::from) {
                Err(error) if !error.has_code(ErrorCode::PolicyViolation) => Err(error),
                _ => Err(BackupError::Unavailable(format!(
                    "the leader of {name} has not applied the topic's new state"
                ))),
            }
        };
        self.job.retrying(attempt).await
    }

    /// Runs a step for each item, with retries.
    async fn for_each<I, T>(
        &self,
        items: &[I],
        step: impl AsyncFn(&I) -> Result<T, BackupError>,
    ) -> Result<Vec<T>, BackupError> {
        let step = &step;
        stream::iter(items)
            .map(|item| self.job.retrying(async move || step(item).await))
            .buffered(REQUESTS_MAX)
            .try_collect()
            .await
    }
}

fn unfinished<'a, 'b>(topics: &'a [TopicRestore<'b>]) -> Vec<&'a TopicRestore<'b>> {
    topics.iter().filter(|topic| topic.stage != Stage::Finished).collect()
}

/// Finds out what the target has of each topic, and describes those that are in the way.
async fn inspect(
    job: &Job,
    admin: &Admin,
    topics: &mut [TopicRestore<'_>],
) -> Result<Vec<String>, BackupError> {
    let inspect_one = async |topic: &mut TopicRestore<'_>| {
        let mut retries = job.retries();
        loop {
            match topic.inspect(admin).await {
                Ok(()) => return Ok::<_, BackupError>(None),
                Err(BackupError::Refused(obstacle)) => return Ok(Some(obstacle)),
                Err(error) => retries.pause_after(error).await?,
            }
        }
    };
    let obstacles: Vec<_> =
        stream::iter(topics).map(inspect_one).buffered(REQUESTS_MAX).try_collect().await?;
    Ok(obstacles.into_iter().flatten().collect())
}

/// Describes what the restore of a whole cluster leaves to the operator.
async fn left_out(admin: &Admin, declaration: &Declaration, options: &RestoreOptions) -> Vec<String> {
    let existing = admin.list_users().await.unwrap_or_default();
    let users = declaration.user_names().into_iter().filter(|name| !existing.contains_key(name));
    let mut notes = Vec::from_iter(users.map(|name| {
        format!("a backup has no passwords, so run `klamm user set` unless the user {name:?} exists")
    }));

    if declaration.has_acls_or_quotas() && !options.has_acls {
        notes.push("the backup has ACLs or quotas, which only --acls restores".to_owned());
    }
    if declaration.has_broker_settings() {
        notes.push("the brokers' own settings are not restored; `klamm backup export` shows them".to_owned());
    }
    notes
}

fn refuse(mut obstacles: Vec<String>) -> Result<(), BackupError> {
    if obstacles.is_empty() {
        return Ok(());
    }
    if obstacles.len() > LISTED_MAX {
        let more = obstacles.split_off(LISTED_MAX).len();
        obstacles.push(format!("and {more} more"));
    }
    Err(BackupError::Refused(format!("nothing was changed:\n  {}", obstacles.join("\n  "))))
}
