//! `klamm remote restore`: creates topics from the store alone.
//!
//! The command creates each topic with a setting that names the old topic's folder. The leaders serve nothing until they have taken
//! over that folder's segments. The command then checks their offsets, and removes the setting.
//!
//! The objects stay where they are. The new topic deletes them only if they were handed over to it, which is automatic only for a deleted
//! topic of the same cluster. A drill therefore cannot harm the cluster that it restores from.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use klamm_archive::Archive;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource, NewTopic};
use klamm_client::{Admin, Position, TopicPartition};
use klamm_protocol::ids::{TopicId, Uuid};
use klamm_protocol::topics::RESTORE_FROM_SETTING;
use klamm_tiering::Folder;
use klamm_tiering::documents::{Handover, Marker};

use super::catalog::Metadata;
use super::plan::{self, PartitionPlan, RETENTION_SETTINGS};
use super::sources::{self, Source};
use super::store::{Standing, StoreArgs, StoreOpener, ensure_writable, last_seen};
use super::take_over;
use crate::report::row;
use crate::session::{Consent, Session, setting};

/// How long a broker may take to finish the deletions that it has started before a handover.
const DELETION_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the offsets are requested. Each request waits for the client's timeout.
const ATTEMPTS_MAX: u32 = 60;

pub(super) const EXAMPLES: &str = "\
Examples:
  klamm remote restore                             list the topics in the store
  klamm remote restore orders                      bring back a deleted topic, or read another cluster's
  klamm remote restore orders --as orders-old      use another name
  klamm remote restore --all --take-over           replace a cluster that is lost

No object is copied. A restored topic has unlimited retention. If the command is interrupted, run it again.";

#[derive(Args)]
pub(super) struct Restore {
    /// The topics to restore. If the store has several with one name, give the folder that the list shows.
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// Restore every topic that was not deleted.
    #[arg(long, conflicts_with_all = ["topics", "name"])]
    all: bool,
    /// The name of the restored topic.
    #[arg(long = "as", value_name = "NAME", requires = "topics")]
    name: Option<String>,
    /// Take the objects away from the cluster that wrote them, so that this one may delete them. Never use it in a drill.
    #[arg(long)]
    take_over: bool,
    /// Restore a topic although some of its offsets are missing. Consumers get an error there, and can seek past them.
    #[arg(long)]
    accept_missing: bool,
    /// The number of partitions, if it is higher than the store shows.
    #[arg(short, long, value_name = "N")]
    partitions: Option<i32>,
    /// The number of replicas. The default is the topic's former number, or the number of brokers if that is lower.
    #[arg(short, long, value_name = "N")]
    replication_factor: Option<i16>,
    /// A setting of the restored topics, such as local.retention.ms=1d.
    #[arg(long = "topic-config", value_name = "KEY=VALUE", value_parser = setting)]
    settings: Vec<(String, String)>,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    consent: Consent,
}

struct Restorer {
    args: Restore,
    admin: Admin,
    archive: Archive,
    standing: Standing,
    sources: BTreeMap<TopicId, Source>,
    /// The cluster's topics.
    existing: BTreeMap<String, TopicId>,
}

/// The restore of one topic.
struct Job {
    name: String,
    source: Source,
    /// The topic's id, if an earlier run has created it.
    created: Option<TopicId>,
    is_finished: bool,
    hands_over: bool,
    partitions: Vec<PartitionPlan>,
}

pub(super) async fn run(args: Restore, open: StoreOpener, session: &mut Session) -> Result<()> {
    let (config, archive) = args.store.open(open, session).await?;
    let sources = sources::find(&archive).await?;
    ensure!(!sources.is_empty(), "{config} has no topic; check the URL");
    if args.topics.is_empty() && !args.all {
        list(&sources, session);
        return Ok(());
    }

    ensure!(args.name.is_none() || args.topics.len() == 1, "--as needs exactly one topic");
    let admin = session.admin().await?;
    let standing = Standing::read(&admin, &archive).await?;
    ensure!(
        standing.unaware.is_empty(),
        "broker(s) {:?} cannot restore topics; they need this release of Klamm and klamm.remote.storage.url",
        standing.unaware
    );
    if args.take_over {
        ensure_writable(&admin, &standing).await?;
    }
    let topics = admin.list_topics().await?.into_iter();
    let existing =
        topics.map(|(name, topic)| Ok((name, TopicId(Uuid::parse(&topic.id)?)))).collect::<Result<_>>()?;
    Restorer { args, admin, archive, standing, sources, existing }.run(session).await
}

fn list(sources: &BTreeMap<TopicId, Source>, session: &mut Session) {
    let mut sources = Vec::from_iter(sources.values());
    sources.sort_by_key(|source| &source.folder);
    let rows = sources.into_iter().map(|source| {
        let state = source
            .heir()
            .map(|heir| format!("restored as {heir}"))
            .or(source.is_deleted().then(|| "deleted".to_owned()));
        row![
            &*source.folder.topic,
            source.folder.to_string(),
            source.cluster_id(),
            source.partition_count,
            source.size_bytes,
            state
        ]
    });
    session.report.table("topics", "topic folder cluster partitions size_bytes state", rows);
}

impl Restorer {
    async fn run(&self, session: &mut Session) -> Result<()> {
        let mut requested = BTreeSet::from_iter(self.args.topics.iter().map(String::as_str));
        let live = self
            .sources
            .values()
            .filter(|source| self.args.all && !source.is_deleted() && !self.is_superseded(source));
        requested.extend(live.map(|source| &*source.folder.topic));
        let mut jobs: Vec<Job> = Vec::new();
        for topic in requested {
            let Some(job) = self.prepare(topic).await? else { continue };
            ensure!(
                jobs.iter().all(|other| other.name != job.name),
                "two topics would be named {}; restore one of them with --as",
                job.name
            );
            jobs.push(job);
        }

        self.show(&jobs, session).await?;
        let hole_count: usize = jobs
            .iter()
            .filter(|job| job.created.is_none())
            .flat_map(|job| &job.partitions)
            .map(|plan| plan.holes.len())
            .sum();
        ensure!(
            hole_count == 0 || self.args.accept_missing,
            "{hole_count} range(s) of offsets are missing; put their objects back, or add --accept-missing"
        );
        for job in jobs.iter().filter(|job| job.created.is_none()) {
            self.admin.dry_run().create_topics([self.new_topic(job)]).await?.one()?;
        }
        if !session.confirm(self.args.consent, &format!("restore {} topic(s)", jobs.len()))? {
            return Ok(());
        }

        if self.args.take_over && self.standing.is_copy() {
            take_over::claim(&self.admin, &self.archive).await?;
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
        for job in &jobs {
            created.push(self.create(job).await.with_context(|| format!("cannot create {}", job.name))?);
        }
        let mut rows = Vec::new();
        for (job, id) in jobs.iter().zip(created) {
            if !job.is_finished {
                self.finish(job)
                    .await
                    .with_context(|| format!("the restore of {} has not finished", job.name))?;
            }
            rows.push(row![job.name, id.to_string()]);
        }
        session.report.table("restored", "restored id", rows);
        Ok(())
    }

    /// Returns whether the store also has the topic that was restored from this one.
    fn is_superseded(&self, source: &Source) -> bool {
        source.heir().is_some_and(|heir| self.sources.contains_key(&heir.topic_id))
    }

    fn is_live(&self, source: &Source) -> bool {
        self.existing.get(&*source.folder.topic) == Some(&source.folder.topic_id)
    }

    /// Returns `None` if `--all` has found one of the cluster's own topics.
    async fn prepare(&self, requested: &str) -> Result<Option<Job>> {
        let is_requested =
            |source: &&Source| *source.folder.topic == *requested || source.folder.to_string() == requested;
        let mut candidates = Vec::from_iter(self.sources.values().filter(is_requested));
        let first = candidates.first().with_context(|| {
            format!("the store has no topic {requested}; `klamm remote restore` lists its topics")
        })?;
        let name = self.args.name.clone().unwrap_or_else(|| first.folder.topic.to_string());
        let created = self.existing.get(&name).copied();

        let mut is_finished = false;
        if let Some(id) = created {
            candidates.retain(|source| source.folder.topic_id != id);
            let is_own = candidates.iter().all(|source| source.is_deleted());
            let unfinished = self.unfinished_source(&name).await?;
            is_finished = unfinished.is_none();
            match unfinished {
                Some(folder) => candidates.retain(|source| source.folder == folder),
                None => {
                    let inherited = self.inherited_by(id).await?;
                    let is_empty = |source: &Source| source.size_bytes == 0 && !source.is_deleted();
                    candidates.retain(|source| {
                        inherited.contains(&source.folder)
                            || source.heir().is_some_and(|heir| heir.topic_id == id)
                            || is_empty(source)
                    });
                }
            }
            if candidates.is_empty() && self.args.all && is_own {
                return Ok(None);
            }
            ensure!(
                !candidates.is_empty(),
                "the cluster already has a topic {name}; choose another name with --as"
            );
        }

        prefer(&mut candidates, |source| !self.is_superseded(source));
        prefer(&mut candidates, |source| !self.is_live(source));
        prefer(&mut candidates, |source| !source.is_deleted() || !self.args.all && source.size_bytes > 0);
        if candidates.len() > 1 && !is_finished {
            let folders = Vec::from_iter(candidates.iter().map(|source| source.folder.to_string()));
            bail!(
                "the store has several topics {requested}; name one of these folders instead: {}",
                folders.join(", ")
            );
        }

        let source = candidates[0].clone();
        let holder = source.heir().unwrap_or(&source.folder);
        let is_in_use =
            self.existing.get(&*holder.topic) == Some(&holder.topic_id) && Some(holder.topic_id) != created;
        ensure!(
            !(self.args.take_over && is_in_use),
            "the topic {} of this cluster still uses the objects, so they cannot be taken over",
            holder.topic
        );
        let is_own_deleted = self.standing.is_owner()
            && source.cluster_id() == Some(&self.standing.cluster_id)
            && source.heir().is_none()
            && !is_in_use;
        let hands_over = self.args.take_over || is_own_deleted || Some(holder.topic_id) == created;
        ensure!(
            self.args.partitions.is_none_or(|count| count >= source.partition_count),
            "{requested} has at least {} partitions",
            source.partition_count
        );
        let partitions = plan::partitions(&self.archive, &source).await?;
        Ok(Some(Job { name, source, created, is_finished, hands_over, partitions }))
    }

    async fn unfinished_source(&self, topic: &str) -> Result<Option<Folder>> {
        let entries =
            self.admin.describe_configs([ConfigResource::new(ConfigKind::Topic, topic)]).await?.one()?;
        Ok(entries.get(RESTORE_FROM_SETTING).and_then(|entry| Folder::parse(entry.value.as_deref()?)))
    }

    async fn inherited_by(&self, topic: TopicId) -> Result<BTreeSet<Folder>> {
        let mut metadata = Metadata::default();
        metadata.catch_up(&self.admin).await?;
        Ok(metadata
            .catalog
            .partitions()
            .filter(|catalog| catalog.id().topic_id == topic)
            .flat_map(|catalog| catalog.inherited())
            .collect())
    }

    async fn show(&self, jobs: &[Job], session: &mut Session) -> Result<()> {
        let mut rows = Vec::new();
        let mut notes = Vec::new();
        for job in jobs {
            notes.push(row![job.name, self.describe_ownership(job).await?]);
            if job.is_finished {
                notes.push(row![job.name, "its records have been restored already"]);
                continue;
            }

            let former = job.source.note.as_ref().map(|note| {
                RETENTION_SETTINGS
                    .map(|key| format!("{key}={}", note.settings.get(key).map_or("-1", String::as_str)))
            });
            let settings = plan::settings(&job.source, &self.args.settings);
            let retention = RETENTION_SETTINGS.map(|key| format!("{key}={}", settings[key])).join(" and ");
            notes.push(match former {
                Some(former) => {
                    row![job.name, format!("it gets {retention}; it had {}", former.join(" and "))]
                }
                None => row![
                    job.name,
                    format!(
                        "it gets {retention}; its former settings and its number of partitions are unknown"
                    )
                ],
            });
            for (index, plan) in job.partitions.iter().enumerate() {
                let newest = plan
                    .newest_timestamp_ms
                    .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok())
                    .map(|time| time.to_string());
                rows.push(row![
                    job.name,
                    index,
                    plan.offsets.start.0,
                    plan.offsets.end.0,
                    plan.segment_count,
                    plan.size_bytes,
                    newest
                ]);
                notes.extend(
                    plan.holes
                        .iter()
                        .map(|hole| row![job.name, format!("partition {index} lacks the offsets {hole}")]),
                );
                notes.extend(
                    plan.unusable
                        .iter()
                        .map(|(key, reason)| row![job.name, format!("{key} is left out: {reason}")]),
                );
                if let count @ 1.. = plan.open_transaction_count {
                    notes.push(row![job.name, format!("partition {index} lacks the end of {count} transaction(s); they are aborted there, but may be committed in other partitions")]);
                }
            }
        }
        session.report.table("plan", "topic partition start end segments size_bytes newest_record", rows);
        session.report.table("notes", "topic note", notes);
        Ok(())
    }

    async fn describe_ownership(&self, job: &Job) -> Result<String> {
        let folder = &job.source.folder;
        if !job.hands_over {
            return Ok(format!(
                "it only reads the objects in {folder}, which their owner can still delete; --take-over changes that"
            ));
        }

        let other_cluster =
            job.source.cluster_id().filter(|id| *id != self.standing.cluster_id || self.standing.is_copy());
        let mut text = format!("it takes over the objects in {folder}");
        if let Some(id) = other_cluster
            && let Some(marker) = self.archive.read::<Marker>(&Marker::key(id)).await?
        {
            text += &format!(" from cluster {id}, which was last seen {}", last_seen(&marker));
        }
        Ok(text)
    }

    fn new_topic(&self, Job { name, source, .. }: &Job) -> NewTopic {
        let broker_count = i16::try_from(self.standing.members.len()).unwrap_or(i16::MAX);
        let former_replicas = source.note.as_ref().map(|note| note.replication_factor.min(broker_count));
        let topic = NewTopic::new(name)
            .partitions(self.args.partitions.unwrap_or(source.partition_count))
            .replication_factor(self.args.replication_factor.or(former_replicas));
        let settings = plan::settings(source, &self.args.settings);
        settings
            .iter()
            .fold(topic, |topic, (key, value)| topic.config(key, value))
            .config(RESTORE_FROM_SETTING, &source.folder)
    }

    async fn create(&self, job: &Job) -> Result<TopicId> {
        let topic_id = match job.created {
            Some(id) => id,
            None => TopicId(Uuid::parse(&self.admin.create_topics([self.new_topic(job)]).await?.one()?)?),
        };
        if job.hands_over {
            self.hand_over(job, Some(Folder { topic: job.name.as_str().into(), topic_id })).await?;
        }
        Ok(topic_id)
    }

    /// Hands over the source's folder, and the folders that belong to it. It may have only read others.
    async fn hand_over(&self, job: &Job, heir: Option<Folder>) -> Result<()> {
        let source = &job.source.folder;
        let inherited = BTreeSet::from_iter(job.partitions.iter().flat_map(|plan| &plan.inherited));
        for folder in inherited.into_iter().chain([source]) {
            if folder == source
                || self
                    .archive
                    .holder_of(folder.topic_id)
                    .await?
                    .is_none_or(|holder| holder == source.topic_id)
            {
                let handover = Handover { folder: folder.clone(), heir: heir.clone() };
                self.archive
                    .write(&Handover::key(folder.topic_id), &handover)
                    .await
                    .context("cannot write to the store")?;
            }
        }
        Ok(())
    }

    /// Waits until the leaders have the planned offsets.
    async fn finish(&self, job: &Job) -> Result<()> {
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
        for (name, PartitionPlan { offsets, .. }) in names.iter().zip(&job.partitions) {
            ensure!(
                ends[name] >= offsets.end.0 && (starts[name] <= offsets.start.0 || has_retention),
                "{name} has the offsets from {} to {} instead of {} to {}; check that the brokers use this store, and that nothing \
                 deletes its objects, then run the command again",
                starts[name],
                ends[name],
                offsets.start,
                offsets.end
            );
        }

        let change = BTreeMap::from([(RESTORE_FROM_SETTING.to_owned(), ConfigChange::Delete)]);
        Ok(self
            .admin
            .alter_configs(BTreeMap::from([(ConfigResource::new(ConfigKind::Topic, &job.name), change)]))
            .await?
            .one()?)
    }
}

/// Keeps only the candidates that satisfy `is_better`, unless there are none.
fn prefer(candidates: &mut Vec<&Source>, is_better: impl Fn(&Source) -> bool) {
    if candidates.iter().any(|source| is_better(source)) {
        candidates.retain(|source| is_better(source));
    }
}
