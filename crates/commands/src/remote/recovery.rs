//! Creates topics from the store, for `klamm remote restore` and `klamm backup restore`.
//!
//! The command creates each topic with a setting that names the old topic's folder. The leaders serve nothing until they have taken
//! over that folder's segments. The command then checks their offsets, and removes the setting.
//!
//! The objects stay where they are. The new topic deletes them only if they were handed over to it, which is automatic only if this
//! cluster owns them and no longer has their topic. Otherwise it takes an option, and an owner that no longer runs.

mod choice;
mod for_backup;
mod placeholder;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use klamm_archive::Archive;
use klamm_backup::{ArchivedPartition, ArchivedTopic, Plan};
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource, NewTopic};
use klamm_client::{Admin, ErrorCode, Position, TopicPartition};
use klamm_mirror::parts::{CONFLICT_ADVICE, Topic};
use klamm_protocol::ids::{TopicId, Uuid};
use klamm_protocol::mirror_link::NOTES_SETTING;
use klamm_protocol::predecessor::Predecessor;
use klamm_protocol::topics::{RESTORE_FROM_SETTING, SCHEMAS_TOPIC};
use klamm_tiering::Folder;
use klamm_util::ordered::{CollectOrdered, TryCollectOrdered, singleton};

use self::placeholder::Placeholder;
use super::owners::Abandoned;
use super::plan::{self, PartitionPlan, RETENTION_SETTINGS};
use super::sources::{self, Source};
use super::store::{Standing, StoreOpener, ensure_writable, find_store};
use super::take_over;
use crate::support::session::{Session, setting};

/// How long a broker may take to finish the deletions that it has started before a handover.
const DELETION_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the offsets are requested. Each request waits for the client's timeout.
const ATTEMPTS_MAX: u32 = 60;

#[derive(Args, Default)]
pub(crate) struct RecoveryOptions {
    /// The topics to restore. If the store has several with one name, give the folder that the list shows.
    #[arg(value_name = "TOPIC")]
    pub topics: Vec<String>,
    /// Restore every topic that was not deleted.
    #[arg(long, conflicts_with_all = ["topics", "name"])]
    pub all: bool,
    /// Consider only the topics of the cluster with this ID.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub from_cluster: Option<String>,
    /// The name of the restored topic.
    #[arg(long = "as", value_name = "NAME", requires = "topics")]
    pub name: Option<String>,
    /// Take the objects away from the cluster that wrote them, so that this one may delete them. This is refused while that cluster runs.
    #[arg(long)]
    pub take_over: bool,
    /// The number of partitions, if it is higher than the store shows.
    #[arg(short, long, value_name = "N")]
    pub partitions: Option<i32>,
    /// The number of replicas. The default is the topic's former number, or the number of brokers if that is lower.
    #[arg(short, long, value_name = "N")]
    pub replication_factor: Option<i16>,
    /// A setting of the restored topics, such as local.retention.ms=1d.
    #[arg(long = "topic-config", value_name = "KEY=VALUE", value_parser = setting)]
    pub settings: Vec<(String, String)>,
}

/// The restore of some topics.
pub(crate) struct Recovery {
    args: RecoveryOptions,
    admin: Admin,
    archive: Archive,
    standing: Standing,
    sources: BTreeMap<TopicId, Source>,
    /// The cluster's topics.
    existing: BTreeMap<String, TopicId>,
    jobs: Vec<Job>,
    replaced: Abandoned,
}

/// The restore of one topic.
struct Job {
    name: String,
    source: Source,
    /// The topic's ID, if an earlier run has created it.
    created: Option<TopicId>,
    is_finished: bool,
    placeholder: Option<Placeholder>,
    hands_over: bool,
    /// The ID of the other cluster that it takes the objects from.
    other_owner: Option<String>,
    /// Whether another topic of this cluster keeps the objects.
    shares: bool,
    partitions: Vec<PartitionPlan>,
}

impl Job {
    fn archived_topic(&self) -> ArchivedTopic {
        plan::archived_topic(&self.name, &self.source, &self.partitions, self.created.is_some())
    }
}

impl Recovery {
    /// Returns `None` if the brokers have no store.
    pub(crate) async fn find(
        args: RecoveryOptions,
        file: Option<&Path>,
        open: StoreOpener,
        session: &Session,
    ) -> Result<Option<Self>> {
        let Some((_, archive)) = find_store(file, open, session).await? else { return Ok(None) };
        let sources = sources::find(&archive).await?;
        Self::new(args, session.admin().await?, archive, sources).await.map(Some)
    }

    pub(super) async fn new(
        args: RecoveryOptions,
        admin: Admin,
        archive: Archive,
        sources: BTreeMap<TopicId, Source>,
    ) -> Result<Self> {
        ensure!(args.name.is_none() || args.topics.len() == 1, "--as needs exactly one topic");
        let standing = Standing::read(&admin, &archive).await?;
        ensure!(
            standing.unaware.is_empty(),
            "these brokers cannot restore topics: {:?}; they need Klamm and klamm.remote.storage.url",
            standing.unaware
        );
        if args.take_over {
            ensure_writable(&admin, &standing).await?;
        }

        let topics = admin.list_topics().await?.into_iter();
        let existing = topics
            .map(|(name, topic)| anyhow::Ok((name, TopicId(Uuid::parse(&topic.id)?))))
            .try_collect_ordered::<BTreeMap<_, _>>()?;
        Ok(Self {
            args,
            admin,
            archive,
            standing,
            sources,
            existing,
            jobs: Vec::new(),
            replaced: Abandoned::default(),
        })
    }

    /// Returns whether the store belongs to another copy of this cluster.
    pub(crate) fn is_copy(&self) -> bool {
        self.standing.is_copy()
    }

    pub(super) fn plan(&self) -> Plan {
        Plan::of_archive(&Vec::from_iter(self.jobs.iter().map(Job::archived_topic)))
    }

    /// Fails if this cluster's schemas are not those of a topic's registry. The store has none to compare them with.
    pub(crate) async fn check_schemas(&self) -> Result<()> {
        let mut arriving = self.jobs.iter().filter(|job| job.created.is_none()).peekable();
        if arriving.peek().is_none()
            || !self.existing.contains_key(SCHEMAS_TOPIC)
            || self.admin.offsets([TopicPartition::new(SCHEMAS_TOPIC, 0)], Position::End).await?.one()? == 0
        {
            return Ok(());
        }

        let described = self.admin.describe_topics([SCHEMAS_TOPIC]).await?.one()?;
        let registry = Topic::read_all(&self.admin, vec![described])
            .await?
            .remove(SCHEMAS_TOPIC)
            .context("it has no settings")??;
        for job in arriving {
            let is_own =
                self.standing.is_owner() && job.source.cluster_id() == Some(&self.standing.cluster_id);
            // Only Klamm's registry is noted in the store.
            let is_same = job
                .source
                .schemas()
                .map_or(is_own || registry.link.is_some(), |origin| registry.descends_from(origin.registry));
            ensure!(
                is_same,
                "{} is from another cluster, so its records may have IDs that this cluster's registry has given to other \
                 schemas; {CONFLICT_ADVICE}",
                job.name
            );
        }
        Ok(())
    }

    /// Returns the notes of a restored topic.
    fn notes_of(&self, source: &Source, predecessor: Predecessor) -> String {
        let own_registry = self.existing.get(SCHEMAS_TOPIC).map(|id| id.0);
        let schemas = source.schemas().filter(|origin| Some(origin.registry) != own_registry);
        source.lineage().through(predecessor).to_notes_with(schemas)
    }

    /// Checks that the topics can be created, and that no cluster which loses objects to them is running.
    pub(crate) async fn check(&mut self) -> Result<()> {
        for job in self.jobs.iter().filter(|job| job.created.is_none()) {
            // A placeholder still has the name.
            let name = if job.placeholder.is_some() {
                format!("{:.230}-restored", job.name)
            } else {
                job.name.clone()
            };
            match self.admin.dry_run().create_topics([self.new_topic(job, &name)]).await?.one() {
                Err(error) if name != job.name && error.code() == Some(ErrorCode::TOPIC_ALREADY_EXISTS) => {}
                outcome => drop(outcome?),
            }
        }

        let original =
            (self.args.take_over && self.standing.is_copy()).then(|| self.standing.cluster_id.clone());
        let owners = self.jobs.iter().filter_map(|job| job.other_owner.clone()).chain(original);
        self.replaced = Abandoned::watch(&self.archive, owners.collect_ordered()).await?;
        Ok(())
    }

    /// Restores the topics, and returns their names and IDs.
    pub(crate) async fn execute(&self) -> Result<Vec<(&str, TopicId)>> {
        let jobs = &self.jobs;
        self.replaced.confirm(&self.archive).await?;
        if self.args.take_over && self.standing.is_copy() {
            take_over::claim_store(&self.admin, &self.archive).await?;
        }
        // The brokers may be about to delete a deleted topic's objects.
        let endangered = Vec::from_iter(jobs.iter().filter(|job| job.hands_over && job.created.is_none()));
        for job in &endangered {
            self.hand_over(job, None).await?;
        }
        if !endangered.is_empty() {
            tokio::time::sleep(DELETION_WAIT).await;
        }

        let mut created = Vec::new();
        for job in jobs {
            created.push(self.create(job).await.with_context(|| format!("cannot create {}", job.name))?);
        }
        for (job, id) in jobs.iter().zip(&created).filter(|(job, _)| !job.is_finished) {
            self.finish(job, *id)
                .await
                .with_context(|| format!("the restore of {} has not finished", job.name))?;
        }
        Ok(jobs.iter().map(|job| &*job.name).zip(created).collect())
    }

    fn new_topic(&self, job: &Job, name: &str) -> NewTopic {
        let Job { source, placeholder, .. } = job;
        let broker_count = i16::try_from(self.standing.members.len()).unwrap_or(i16::MAX);
        let former_replicas = source.note.as_ref().map(|note| note.replication_factor.min(broker_count));
        let topic = NewTopic::new(name)
            .partitions(self.args.partitions.unwrap_or(source.partition_count))
            .replication_factor(
                self.args
                    .replication_factor
                    .or(placeholder.as_ref().map(Placeholder::replication_factor).max(former_replicas)),
            );

        let declared = placeholder.as_ref().map(Placeholder::settings).unwrap_or_default();
        let settings = plan::settings(source, declared, &self.args.settings);
        settings
            .iter()
            .fold(topic, |topic, (key, value)| topic.config(key, value))
            .config(RESTORE_FROM_SETTING, &source.folder)
            .config(NOTES_SETTING, self.notes_of(source, plan::predecessor(source, &job.partitions)))
    }

    async fn create(&self, job: &Job) -> Result<TopicId> {
        if let Some(placeholder) = &job.placeholder {
            placeholder.delete(&self.admin).await?;
        }
        let topic_id = match job.created {
            Some(id) => id,
            None => TopicId(Uuid::parse(
                &self.admin.create_topics([self.new_topic(job, &job.name)]).await?.one()?,
            )?),
        };
        if job.hands_over || job.shares {
            self.hand_over(job, Some(Folder { topic: job.name.as_str().into(), topic_id })).await?;
        }
        Ok(topic_id)
    }

    /// Makes `topic` the heir or a reader of the source's folder, and of the inherited ones that have the same holder.
    async fn hand_over(&self, job: &Job, topic: Option<Folder>) -> Result<()> {
        let source = &job.source.folder;
        let holder = job.source.heir().unwrap_or(source);
        let inherited =
            job.partitions.iter().flat_map(|plan| &plan.inherited).collect_ordered::<BTreeSet<_>>();
        for folder in inherited.into_iter().chain([source]) {
            let mut handover = self.archive.handover_of(folder).await?;
            if handover.heir.as_ref().is_none_or(|heir| heir == holder) {
                if job.shares {
                    handover.readers.extend(topic.clone())
                } else {
                    handover.heir.clone_from(&topic)
                }
                self.archive.hand_over(&handover).await.context("cannot write to the store")?;
            }
        }
        Ok(())
    }

    /// Waits until the leaders have the planned offsets.
    async fn finish(&self, job: &Job, id: TopicId) -> Result<()> {
        let names = Vec::from_iter(
            (0..job.partitions.len()).map(|index| TopicPartition::new(&job.name, index as i32)),
        );
        let mut attempt_count = 0;
        let ends = loop {
            let error =
                match self.admin.offsets(names.clone(), Position::End).await.and_then(|ends| ends.all()) {
                    Ok(ends) => break ends,
                    Err(error) => error,
                };
            attempt_count += 1;
            let mut problems = Standing::read(&self.admin, &self.archive).await?.problems;
            problems.retain(|problem| problem.contains(&format!(": {}-", job.name)));
            ensure!(
                problems.is_empty() && attempt_count < ATTEMPTS_MAX,
                "{}; run the command again when that is fixed",
                problems.first().unwrap_or(&error.to_string())
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        let starts = self.admin.offsets(names.clone(), Position::Beginning).await?.all()?;
        let has_retention = self.args.settings.iter().any(|(key, _)| RETENTION_SETTINGS.contains(&&**key));
        for (name, ArchivedPartition { offsets, .. }) in
            names.iter().zip(job.partitions.iter().map(|plan| &plan.archived))
        {
            ensure!(
                ends[name] >= offsets.end && (starts[name] <= offsets.start || has_retention),
                "{name} has the offsets from {} to {} instead of {} to {}; check that the brokers use this store, and that nothing \
                 deletes its objects, then run the command again",
                starts[name],
                ends[name],
                offsets.start,
                offsets.end
            );
        }

        // In a drill, the original may have archived more since the plan was made.
        let mut predecessor = plan::predecessor(&job.source, &job.partitions);
        if names.iter().any(|name| Some(ends[name]) > predecessor.end(name.partition)) {
            for catalog in self.catalogs_of(id).await? {
                if let Some((end, inherited)) =
                    predecessor.ends.get_mut(catalog.id().index.0 as usize).zip(plan::inherited_end(&catalog))
                {
                    *end = inherited.0.max(*end);
                }
            }
        }

        let change = BTreeMap::from([
            (RESTORE_FROM_SETTING.to_owned(), ConfigChange::Delete),
            (NOTES_SETTING.to_owned(), ConfigChange::Set(self.notes_of(&job.source, predecessor))),
        ]);
        Ok(self
            .admin
            .alter_configs(singleton((ConfigResource::new(ConfigKind::Topic, &job.name), change)))
            .await?
            .one()?)
    }
}
