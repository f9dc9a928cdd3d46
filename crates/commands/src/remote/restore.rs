//! `klamm remote restore`: creates topics from the store alone.
//!
//! The command creates each topic with a setting that names the old topic's folder. The leaders serve nothing until they have taken
//! over that folder's segments. The command then checks their offsets, and removes the setting.
//!
//! The objects stay where they are. The new topic deletes them only if they were handed over to it, which is automatic only if this
//! cluster owns them and no longer has their topic. A drill therefore cannot harm the cluster that it restores from.

mod choice;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use klamm_archive::Archive;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource, NewTopic};
use klamm_client::{Admin, Position, TopicPartition};
use klamm_protocol::ids::{TopicId, Uuid};
use klamm_protocol::schedule::ENABLE_SETTING;
use klamm_protocol::topics::RESTORE_FROM_SETTING;
use klamm_tiering::Folder;
use klamm_tiering::documents::Marker;
use klamm_util::sort::SharedSort;

use super::plan::{self, PartitionPlan, RETENTION_SETTINGS};
use super::sources::{self, Source};
use super::store::{Standing, StoreArgs, StoreOpener, ensure_writable, last_seen};
use super::take_over;
use crate::report::{counted, row};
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
    /// Consider only the topics of the cluster with this ID.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    from_cluster: Option<String>,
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
    /// The topic's ID, if an earlier run has created it.
    created: Option<TopicId>,
    is_finished: bool,
    hands_over: bool,
    /// Whether another topic of this cluster keeps the objects.
    shares: bool,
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
        "these brokers cannot restore topics: {:?}; they need this release of Klamm and klamm.remote.storage.url",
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
    sources.shared_sort_by_key(|source| &source.folder);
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
        let live = self.sources.values().filter(|source| {
            self.args.all && self.is_selected(source) && !source.is_deleted() && !self.is_superseded(source)
        });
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

        let has_own_topics = self.sources.values().any(|source| self.is_live(source));
        ensure!(
            !jobs.is_empty() || has_own_topics,
            "there is nothing to restore; `klamm remote restore` lists the store's topics, and deleted ones must be named"
        );
        if jobs.is_empty() {
            session.hint("this cluster already has all of the store's topics");
        }

        self.show(&jobs, session).await?;
        let hole_count: usize = jobs
            .iter()
            .filter(|job| job.created.is_none() || job.is_finished)
            .flat_map(|job| &job.partitions)
            .map(|plan| plan.holes.len())
            .sum();
        ensure!(
            hole_count == 0 || self.args.accept_missing,
            "offsets are missing in {}; see the notes, and if that is acceptable, add --accept-missing",
            counted(hole_count, "range")
        );
        for job in jobs.iter().filter(|job| job.created.is_none()) {
            self.admin.dry_run().create_topics([self.new_topic(job)]).await?.one()?;
        }
        if !session.confirm(self.args.consent, &format!("restore {}", counted(jobs.len(), "topic")))? {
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

    async fn show(&self, jobs: &[Job], session: &mut Session) -> Result<()> {
        let mut rows = Vec::new();
        let mut notes = Vec::new();
        for job in jobs {
            notes.push(row![job.name, self.describe_ownership(job).await?]);
            if job.is_finished {
                notes.push(row![job.name, "its records have been restored already"]);
                for (index, plan) in job.partitions.iter().enumerate() {
                    for hole in &plan.holes {
                        let note = format!(
                            "partition {index} lacks the offsets {hole}, which were archived since; to get them, \
                             delete the topic and restore it again"
                        );
                        notes.push(row![job.name, note]);
                    }
                }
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
            if settings.contains_key(ENABLE_SETTING) {
                notes.push(row![
                    job.name,
                    "its pending scheduled records are not in the store, and are not restored"
                ]);
            }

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
                    let note = format!(
                        "partition {index} lacks the end of {}; such a transaction is aborted there, but may be \
                         committed in other partitions",
                        counted(count, "transaction")
                    );
                    notes.push(row![job.name, note]);
                }
            }
        }

        session.report.table("plan", "topic partition start end segments size_bytes newest_record", rows);
        session.report.table("notes", "topic note", notes);
        Ok(())
    }

    async fn describe_ownership(&self, job: &Job) -> Result<String> {
        let folder = &job.source.folder;
        if job.shares {
            return Ok(format!(
                "it shares the objects in {folder}; the other topic's retention applies to them until that topic is deleted"
            ));
        }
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
        if job.hands_over || job.shares {
            self.hand_over(job, Some(Folder { topic: job.name.as_str().into(), topic_id })).await?;
        }
        Ok(topic_id)
    }

    /// Makes `topic` the heir or a reader of the source's folder, and of the inherited ones that have the same holder.
    async fn hand_over(&self, job: &Job, topic: Option<Folder>) -> Result<()> {
        let source = &job.source.folder;
        let holder = job.source.heir().unwrap_or(source);
        let inherited = BTreeSet::from_iter(job.partitions.iter().flat_map(|plan| &plan.inherited));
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
