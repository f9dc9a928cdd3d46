//! Restores a backup to a Klamm cluster.
//!
//! [`Restore::read`] and [`Restore::plan`] check what they can without changing anything. [`Restore::run`] then creates the topics as read-only,
//! appends the records, sets the groups' offsets, and only then opens the topics to producers. Every step can be repeated.

mod adopted;
mod choice;
mod damage;
mod declared;
mod groups;
mod notes;
mod options;
mod records;
mod schemas;
mod settings;
mod topics;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use klamm_client::wire::try_all;
use klamm_client::{Admin, Bootstrap, NewTopic, Position, TopicPartition};
use klamm_declaration::{ApplyError, Declaration};
use klamm_mirror::parts::{Group, check_is_klamm, probe_leaders};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::LinkState;
use klamm_protocol::predecessor::SchemaOrigin;
use klamm_util::ordered::CollectOrdered;

use self::adopted::Adopted;
pub use self::choice::choose;
use self::damage::{Damage, hole_of};
use self::declared::Declared;
use self::groups::Extent;
pub use self::options::RestoreOptions;
use self::records::Appender;
use self::schemas::Registry;
pub use self::topics::TopicRestore;
use crate::error::BackupError;
use crate::job::Job;
use crate::manifest::Manifest;
use crate::plan::{self, ArchivedTopic, Plan, Selection, Stage};
use crate::repository::REQUESTS_MAX;
use crate::workers;

/// A restore that has been checked, and has not changed anything yet.
pub struct Restore<'a> {
    /// The selected topics.
    pub topics: Vec<TopicRestore<'a>>,
    /// What else the operator should know.
    pub notes: Vec<String>,
    /// The losses for which an earlier backup is the better choice.
    pub setbacks: Vec<String>,
    /// Whether all topics are selected, apart from excluded ones, and keep their names.
    pub is_whole: bool,
    job: &'a Job,
    target: &'a Bootstrap,
    admin: Admin,
    manifest: &'a Manifest,
    options: &'a RestoreOptions,
    groups: BTreeMap<String, Group>,
    /// The offsets that groups lack in the `adopted` topics.
    late_groups: BTreeMap<String, Group>,
    declared: Declared,
    adopted: Adopted,
    damage: Damage,
    /// The registry whose IDs the records have, if the target lacks its schemas.
    absent_schemas: Option<SchemaOrigin>,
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
    /// The settings and the metadata that the target has rejected, and the offsets of damaged objects.
    pub notes: Vec<String>,
}

impl<'a> Restore<'a> {
    /// Finds out what the store and `target` have of the selected topics, and checks that `target` can take them.
    ///
    /// # Errors
    /// Lists what is in the way, such as a topic that is not empty.
    pub async fn read(
        job: &'a Job,
        target: &'a Bootstrap,
        manifest: &'a Manifest,
        options: &'a RestoreOptions,
    ) -> Result<Self, BackupError> {
        let admin = workers::connect(target).await?;
        job.retrying(async || Ok(check_is_klamm(&admin).await?)).await?;

        let registry =
            job.retrying(async || Registry::read(&admin, manifest, options.checks_schemas).await).await?;
        let mut names =
            manifest.topics.keys().chain(manifest.other_topics.keys().filter(|_| options.uses_archive));
        let brings_schemas = registry.is_vacant() && names.any(|name| options.topics.contains(name));
        let filter =
            if brings_schemas { options.topics.and(&manifest.schemas_topic) } else { options.topics.clone() };

        let mut topics = TopicRestore::select(manifest, options, &filter, job.now_ms().max(1))?;
        let mut obstacles = inspect(job, &admin, &mut topics).await?;
        let arriving = Vec::from_iter(unfinished(&topics).into_iter().map(|topic| &topic.name));
        let mut absent_schemas = None;
        if arriving.contains(&&manifest.schemas_topic) {
            obstacles.extend(registry.obstacle_to_schemas(&manifest.schemas_topic));
        } else if options.checks_schemas && (options.uses_archive || !arriving.is_empty()) {
            match Box::pin(registry.admit(job, manifest)).await? {
                Ok(origin) => absent_schemas = origin,
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        find_damage(job, &mut topics).await?;

        let destinations = unfinished(&topics).iter().map(|topic| topic.destination()).collect_ordered();
        let groups = groups::select(manifest, &destinations, options);
        let adopted = job.retrying(async || Adopted::find(&admin, manifest, &topics, options).await).await?;
        let late_groups = job
            .retrying(async || groups::select_missing(&admin, manifest, &adopted.topics, options).await)
            .await?;
        for groups in [&groups, &late_groups] {
            obstacles.extend(job.retrying(async || groups::obstacles(&admin, groups).await).await?);
        }

        // A group can have settings before it has offsets.
        let is_whole = (options.topics.selects_any_name() || topics.len() == manifest.topics.len())
            && options.renames.is_empty();
        let has_group = |id: &str| {
            groups.contains_key(id) || late_groups.contains_key(id) || is_whole && options.groups.contains(id)
        };
        let declaration: Declaration = manifest.declaration.parse().map_err(ApplyError::from)?;
        let mut notes = Vec::from_iter(notes::throttling(&admin).await);
        if is_whole {
            notes.extend(notes::left_out(&admin, manifest, &declaration, options).await);
        }
        let declared = Declared::select(declaration, options.has_acls, &has_group);

        let setbacks = manifest
            .setbacks
            .iter()
            .flat_map(|(name, all)| all.iter().map(|setback| setback.describe(name)))
            .collect();
        let damage = Damage::new(options.accepts_missing);
        let mut restore = Self {
            topics,
            notes,
            setbacks,
            is_whole,
            job,
            target,
            admin,
            manifest,
            options,
            groups,
            late_groups,
            declared,
            adopted,
            damage,
            absent_schemas,
        };
        if !options.names_groups {
            obstacles.extend(restore.check_finished().await?);
        }
        if !obstacles.is_empty() {
            obstacles.append(&mut restore.setbacks);
        }
        BackupError::unless_empty(obstacles)?;

        let rejected = job.retrying(async || restore.check_settings().await).await?;
        restore.notes.extend(rejected);
        Ok(restore)
    }

    /// Decides where each topic comes from, given what `archive` has of the tiered ones.
    #[must_use]
    pub fn plan(&self, archive: &[ArchivedTopic]) -> Plan {
        let selection = Selection {
            manifest: self.manifest,
            topics: self.topics.iter().map(TopicRestore::selected).collect(),
            is_named: self.options.names_backup,
            has_acls: self.options.has_acls,
            sets_positions: self.sets_positions(),
        };
        plan::plan(Some(&selection), archive)
    }

    /// Returns whether any group gets a position.
    #[must_use]
    pub fn sets_positions(&self) -> bool {
        !self.groups.is_empty() || !self.late_groups.is_empty()
    }

    /// Checks the groups of `topics`, which are about to come from remote storage.
    ///
    /// # Errors
    /// Lists the groups whose positions could not be set.
    pub async fn check_groups_in(&self, topics: &[String]) -> Result<(), BackupError> {
        let manifest = self.manifest;
        let destinations =
            topics.iter().map(|name| (name.clone(), (name.clone(), groups::partition_count(manifest, name))));
        let groups = groups::select(manifest, &destinations.collect_ordered(), self.options);
        BackupError::unless_empty(
            self.job.retrying(async || groups::obstacles(&self.admin, &groups).await).await?,
        )
    }

    /// Carries the restore out.
    ///
    /// # Errors
    /// Fails if an object is damaged or the target is unavailable. The unfinished topics then stay read-only.
    pub async fn run(&self) -> Result<Restored, BackupError> {
        self.job.unless_interrupted(Box::pin(self.run_steps())).await
    }

    /// Describes the topics that an earlier run has restored, but that no longer have all of those records.
    async fn check_finished(&self) -> Result<Vec<String>, BackupError> {
        let finished = self.topics.iter().filter(|topic| {
            topic.stage == Stage::Finished && !(self.options.uses_archive && topic.backup.is_tiered())
        });
        let ends = finished.flat_map(TopicRestore::partitions).map(|(name, backup)| (name, backup.end));
        let extents = self.extents_up_to(&ends.collect_ordered()).await?;
        let has_shrunk = |topic: &&TopicRestore<'_>| {
            topic.partitions().any(|(name, backup)| {
                extents.get(&name).is_some_and(|extent| extent.offsets.start > backup.start)
            })
        };
        let advice = "was restored from this backup, but some of those records have been deleted since; restore beside it \
                      with --rename, or leave it out with --exclude-topics";
        Ok(self.topics.iter().filter(has_shrunk).map(|topic| format!("{} {advice}", topic.name)).collect())
    }

    /// Returns the offsets before `ends` that the target still has.
    async fn extents_up_to(
        &self,
        ends: &BTreeMap<TopicPartition, i64>,
    ) -> Result<BTreeMap<TopicPartition, Extent>, BackupError> {
        let starts = self.offsets(&Vec::from_iter(ends.keys().cloned()), Position::Beginning).await?;
        let extent = |start: i64, end: i64| Extent { offsets: start..end.max(start), is_cut: false };
        Ok(ends.iter().map(|(name, end)| (name.clone(), extent(starts[name], *end))).collect_ordered())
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

        // The ACLs come first, because they may have to protect the records. The quotas would throttle them.
        job.retrying(async || self.declared.without_quotas().apply(job, admin).await).await?;
        let rejected = self.for_each(&topics, async |topic| {
            topic.configure(admin, &topic.create(admin).await?, &options.overrides).await
        });
        let mut notes = rejected.await?.concat();
        self.wait_for_leaders(&topics, LinkState::Mirroring).await?;

        let extents = self.append_records(&topics).await?;
        notes.extend(self.damage.losses());
        notes.extend(self.write_groups(extents.clone()).await?);
        if options.has_acls {
            job.retrying(async || self.declared.apply(job, admin).await).await?;
        }

        let promote = async |topic: &&TopicRestore<'_>| {
            let ends = topic.partitions().map(|(name, _)| extents[&name].offsets.end).collect();
            topic.promote(admin, ends, self.absent_schemas).await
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
        let mut work = Vec::new();
        let mut archived_ends = BTreeMap::new();
        for topic in topics {
            archived_ends.extend(topic.added_partitions());
            for (name, backup) in topic.partitions() {
                let archived_end = topic.archived_end(name.partition);
                archived_ends.extend(archived_end.map(|end| (name.clone(), end)));
                work.extend((archived_end < Some(backup.end)).then_some((*topic, name, backup)));
            }
        }
        for (_, _, backup) in &work {
            self.job.progress.add_work(backup.end - backup.start);
        }

        let extents = RefCell::new(BTreeMap::new());
        workers::for_each(self.job, self.target, work, async |worker, (topic, name, backup)| {
            let offsets = Appender::new(self.job, worker, &self.damage, topic, &name).run().await?;
            extents.borrow_mut().insert(name, Extent { is_cut: offsets.end < backup.end, offsets });
            Ok(())
        })
        .await?;

        let mut appended = extents.into_inner();
        self.check_extents(&mut appended, &archived_ends).await?;
        let mut all = self.extents_up_to(&archived_ends).await?;
        all.extend(appended);
        Ok(all)
    }

    /// Checks that the target still has what it has acknowledged. Only a retention that the operator chose may move a start.
    async fn check_extents(
        &self,
        extents: &mut BTreeMap<TopicPartition, Extent>,
        archived_ends: &BTreeMap<TopicPartition, i64>,
    ) -> Result<(), BackupError> {
        let names = Vec::from_iter(extents.keys().cloned());
        let starts = self.offsets(&names, Position::Beginning).await?;
        let ends = self.offsets(&names, Position::End).await?;
        let has_retention = self.options.overrides.keys().any(|key| key.starts_with("retention."));

        for (name, Extent { offsets, .. }) in extents {
            // In a drill, the original's retention applies to the archive.
            if starts[name] > offsets.start.max(archived_ends.get(name).copied().unwrap_or(0))
                && !has_retention
            {
                let topic = self
                    .topics
                    .iter()
                    .find(|topic| *topic.name == *name.topic)
                    .expect("the topic is selected");
                return Err(BackupError::Refused(format!(
                    "the target has deleted the records of {name} before offset {}; to restore the topic again, {}",
                    starts[name],
                    topic.removal_advice()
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
        extents.extend(self.extents_up_to(&self.adopted.ends).await?);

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
        try_all(REQUESTS_MAX, items.iter().map(|item| self.job.retrying(async move || step(item).await)))
            .await
    }
}

fn unfinished<'a, 'b>(topics: &'a [TopicRestore<'b>]) -> Vec<&'a TopicRestore<'b>> {
    topics.iter().filter(|topic| topic.is_unfinished()).collect()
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
    let obstacles = try_all(REQUESTS_MAX, topics.iter_mut().map(inspect_one)).await?;
    Ok(obstacles.into_iter().flatten().collect())
}

/// Notes the objects that the store does not list.
async fn find_damage(job: &Job, topics: &mut [TopicRestore<'_>]) -> Result<(), BackupError> {
    let inventory = job.retrying(async || job.repository.inventory().await).await?;
    for topic in topics {
        let mut damaged = Vec::new();
        for (name, partition) in topic.backup.partitions_as(topic.original_name()) {
            damaged.extend(partition.objects.iter().filter_map(|object| {
                let error = job.repository.check_listed(&inventory, &name, object).err()?;
                Some((name.partition as usize, hole_of(object, &error)))
            }));
        }
        topic.damaged = damaged;
    }
    Ok(())
}
