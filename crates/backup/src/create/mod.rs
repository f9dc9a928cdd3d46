//! Creates a backup. The order of the steps gives its guarantee:
//!
//! 1. Read the groups' offsets, and then the high watermarks, while no transaction commits. Whatever a group has consumed
//!    or produced by then is below the high watermarks.
//! 2. Copy the records up to there, and note those whose transactions have no commit marker before that end. Repeat both
//!    steps if the source was not quiet, or if compaction has forced a copy past its end.
//! 3. Copy the schema registry's topic up to its current end, so that it has the schema of every copied record.
//! 4. Check that the store has every object, and write the manifest.

mod base;
mod copier;
mod cursor;
mod source;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use klamm_client::{Admin, Bootstrap, TopicPartition};
use klamm_declaration::Export;
use klamm_mirror::NameFilter;
use klamm_mirror::parts::{Doubt, feature_levels};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;
use tokio::sync::SetOnce;

use self::base::Base;
use self::copier::Copier;
use self::cursor::{Cursor, Goal};
use self::source::{Ends, Reading, SourceTopic};
use crate::error::BackupError;
use crate::job::Job;
use crate::keys::{BackupId, Checkpoint};
use crate::lease::{Holder, Lease};
use crate::manifest::{Manifest, PartitionBackup, Summary, TopicBackup, Wholeness, is_short_lived};
use crate::outline::Outline;
use crate::workers::{self, Worker};

/// How often a run saves its progress, unless the manifest is large.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// The most bytes per second that saving the progress writes.
const CHECKPOINT_RATE: u64 = 200_000;
/// Each round copies only what was written during the previous one, so it soon outruns compaction.
const ROUNDS_MAX: u32 = 10;

/// What to back up.
#[derive(Clone, Debug)]
pub struct CreateOptions {
    /// The topics. Those of the brokers themselves are never included.
    pub topics: NameFilter,
    /// The groups whose offsets are included.
    pub groups: NameFilter,
    /// The schema registry's topic.
    pub schemas_topic: String,
    /// Whether everything is copied again, instead of only what is new.
    pub is_full: bool,
    /// Whether the earlier backups may be those of an unrelated cluster or of a wider selection.
    pub accepts_other_topics: bool,
}

struct Run<'a> {
    job: &'a Job,
    source: &'a Bootstrap,
    admin: Admin,
    options: &'a CreateOptions,
    id: BackupId,
    /// Begins as the previous manifest. It names only objects that are in the store.
    manifest: RefCell<Manifest>,
    has_unsaved_progress: Cell<bool>,
}

/// Backs up `source`, and returns the new manifest. The backup is incomplete if that has [gaps](Manifest::gaps).
///
/// # Errors
/// Fails if a partition or a group cannot be read, or the store cannot be written. The next run continues this one.
pub async fn create(job: &Job, source: &Bootstrap, options: &CreateOptions) -> Result<Manifest, BackupError> {
    let admin = workers::connect(source).await?;
    Lease::hold(job, Holder::Create, async |lease| {
        let base = job.unless_interrupted(job.retrying(async || {
            lease.check_alone().await?;
            Base::read(&job.repository).await
        }));
        let base = base.await?;
        let id = BackupId::after(base.newest_id(), job.now_ms(), job.runtime.random());
        let superseded = base.checkpoints.clone();

        let run = Run {
            job,
            source,
            admin,
            options,
            id,
            manifest: RefCell::default(),
            has_unsaved_progress: false.into(),
        };
        let own = run
            .with_checkpoints(Box::pin(async {
                run.copy_cluster(base).await?;
                run.commit(lease).await
            }))
            .await?;

        // `prune` removes those that are left.
        for checkpoint in own.into_iter().chain(superseded) {
            if job.repository.delete(&checkpoint.key()).await.is_err() {
                break;
            }
        }
        Ok(run.manifest.into_inner())
    })
    .await
}

impl Run<'_> {
    async fn copy_cluster(&self, base: Base) -> Result<(), BackupError> {
        let Self { job, admin, options, .. } = self;
        let cluster_id = job.retrying(async || {
            source::check_permissions(admin, &options.topics, &options.groups).await?;
            Ok(admin.describe_cluster().await?.cluster_id)
        });
        let cluster_id = cluster_id.await?;

        // The IDs come first, so that no position is taken for one in a later topic of the same name.
        let listed = job.retrying(async || Ok(admin.list_topics().await?)).await?;
        let mut other_topics: BTreeMap<_, _> =
            listed.into_iter().map(|(name, topic)| (name, topic.id)).collect_ordered();
        let reading = source::read(job, admin, options, base.manifest.has_transactions()).await?;
        other_topics.retain(|name, _| !options.topics.contains(name) && !name.starts_with("__"));

        let topics = self.read_topics(&reading.ends).await?;
        self.check_source(&base, &cluster_id, &topics)?;
        job.retrying(async || source::check_schedules(admin, &topics, &options.topics).await).await?;
        let export = job
            .retrying(async || Ok(Export::read(admin, &|name| options.topics.contains(name)).await?))
            .await?;
        let features = job.retrying(async || Ok(feature_levels(admin).await?)).await?;

        let continues_full_run = base.manifest.is_full && !base.backups.contains(&base.manifest.summary.id);
        let mut earlier = base.manifest.topics;
        earlier.retain(|name, _| topics.contains_key(name) && (continues_full_run || !options.is_full));
        self.manifest.replace(Manifest {
            summary: Summary { id: self.id, cluster_id, ..Summary::default() },
            topics: earlier,
            is_full: options.is_full,
            // A checkpoint must not look like one in format 1.
            transactions: Wholeness::Doubtful("the run has not finished".to_owned()),
            schemas_topic: options.schemas_topic.clone(),
            other_topics,
            features,
            ..Manifest::default()
        });

        // A topic that a restore or a failover has replaced was not deleted.
        let mut previous = base.previous;
        previous
            .topics
            .retain(|name, old| topics.get(name).is_none_or(|new| new.predecessor != Some(old.id)));
        for (name, origin) in topics.iter().filter_map(|(name, topic)| Some((name, topic.origin.as_ref()?))) {
            previous.note_restore(name, origin.backup);
        }

        let had_schemas = topics.contains_key(&options.schemas_topic);
        let Reading { mut groups, began_at_ms, .. } =
            Box::pin(self.copy_whole(reading, topics, &previous)).await?;
        let is_schemas_topic = |name: &str| name == options.schemas_topic && options.topics.contains(name);
        let schemas = self
            .read_topics(&job.retrying(async || source::read_ends(admin, &is_schemas_topic).await).await?)
            .await?;
        if had_schemas && schemas.is_empty() {
            return Err(BackupError::Refused(format!(
                "{} was deleted during the backup; check the schema registry, and run the command again",
                options.schemas_topic
            )));
        }
        self.copy_topics(schemas, &previous).await?;

        let mut manifest = self.manifest.borrow_mut();
        groups.retain(|_, group| {
            group.offsets.retain(|topic, _| {
                manifest.topics.contains_key(topic) || manifest.other_topics.contains_key(topic)
            });
            !group.offsets.is_empty()
        });
        manifest.groups = groups;
        manifest.summary.began_at_ms = began_at_ms;
        manifest.declaration = export.declaration.to_string();
        manifest.omissions =
            export.omissions.iter().map(|(what, error)| format!("{what} ({error})")).collect();

        let setbacks = previous.compare(&manifest, &|name| options.topics.contains(name));
        for (name, setback) in &setbacks {
            tracing::warn!("{} before that is pruned", setback.describe(name));
        }
        manifest.setbacks = previous.setbacks_with(setbacks, &base.backups);
        Ok(())
    }

    /// Copies all topics but the registry's, until they agree on which transactions are committed. Returns the last reading.
    async fn copy_whole(
        &self,
        mut reading: Reading,
        mut topics: BTreeMap<String, SourceTopic>,
        previous: &Outline,
    ) -> Result<Reading, BackupError> {
        for round in 1.. {
            let is_copy = topics.values().any(|topic| topic.is_unsettled);
            topics.remove(&self.options.schemas_topic);
            self.copy_topics(topics, previous).await?;

            let (wholeness, may_improve) = judge(&self.manifest.borrow(), &reading, is_copy);
            self.manifest.borrow_mut().transactions = wholeness;
            if !may_improve || round == ROUNDS_MAX {
                break;
            }
            reading = source::read(self.job, &self.admin, self.options, true).await?;
            topics = self.read_topics(&reading.ends).await?;
        }
        Ok(reading)
    }

    async fn read_topics(&self, ends: &Ends) -> Result<BTreeMap<String, SourceTopic>, BackupError> {
        self.job.retrying(async || source::read_topics(&self.admin, ends).await).await
    }

    /// A scheduled backup of an empty cluster or of a drill would become the newest one, and `prune` would remove the others.
    fn check_source(
        &self,
        base: &Base,
        cluster_id: &str,
        topics: &BTreeMap<String, SourceTopic>,
    ) -> Result<(), BackupError> {
        let dropped = base.dropped_topic(cluster_id, topics, &self.options.topics);
        let Some(name) = dropped.filter(|_| !self.options.accepts_other_topics) else { return Ok(()) };
        Err(BackupError::Refused(format!(
            "the backups in {} have topics such as {name}, which this one would lack or replace with others of that name; use \
             another URL, or add --accept-other-topics if this cluster has taken their place",
            self.job.repository
        )))
    }

    async fn copy_topics(
        &self,
        topics: BTreeMap<String, SourceTopic>,
        previous: &Outline,
    ) -> Result<(), BackupError> {
        let mut work = Vec::new();
        for (name, SourceTopic { mut backup, mut goals, .. }) in topics {
            for (index, goal) in goals.iter_mut().enumerate() {
                let Some(copied_end) = previous.end(&name, backup.uuid(), index) else { break };
                goal.copied_end = copied_end;
                if copied_end < goal.offsets.start {
                    backup.missed.insert(index as i32, copied_end..goal.offsets.start);
                }
            }
            self.add_topic(&name, backup);
            work.extend((0..).map(|index| TopicPartition::new(&name, index)).zip(goals));
        }

        // These lose records soonest.
        work.shared_sort_by_key(|(name, goal)| (!is_short_lived(&name.topic), goal.tombstone_ms.is_none()));
        for (_, goal) in &work {
            self.job.progress.add_work(goal.offsets.end - goal.offsets.start);
        }
        workers::for_each(self.job, self.source, work, async |worker, (name, goal)| {
            self.copy_partition(worker, &name, goal).await
        })
        .await
    }

    /// Keeps what earlier runs have copied, unless the topic has been created again.
    fn add_topic(&self, name: &str, mut topic: TopicBackup) {
        let topics = &mut self.manifest.borrow_mut().topics;
        if let Some(earlier) = topics.remove(name).filter(|earlier| earlier.id == topic.id) {
            let count = topic.partitions.len();
            topic.partitions = earlier.partitions;
            topic.partitions.resize_with(count, PartitionBackup::default);
        }
        topics.insert(name.to_owned(), topic);
    }

    async fn copy_partition(
        &self,
        worker: &Worker,
        name: &TopicPartition,
        goal: Goal,
    ) -> Result<(), BackupError> {
        let topic_id = self.manifest.borrow().topics[&*name.topic].uuid();
        let previous = self.manifest.borrow_mut().partition_mut(name).clone();
        let start = goal.offsets.start;
        let cursor = Cursor::new(previous, goal);
        self.job.progress.advance(cursor.remaining().start - start);
        let save = |partition| {
            *self.manifest.borrow_mut().partition_mut(name) = partition;
            self.has_unsaved_progress.set(true);
        };
        Copier::new(self.job, worker, name, topic_id, cursor).run(&save).await
    }

    async fn commit(&self, lease: &Lease<'_>) -> Result<(), BackupError> {
        let repository = &self.job.repository;
        self.manifest.borrow_mut().summarize(self.job.progress.bytes.get());

        let attempt = async || {
            // If this process has been suspended, `prune` may have removed its objects.
            lease.check_alone().await?;
            let inventory = repository.inventory().await?;
            repository.check_all_listed(&inventory, &self.manifest.borrow())?;
            drop(inventory);

            lease.check_unbroken()?;
            repository.put_manifest(&self.id.key(), self.encoded()).await
        };
        self.job.retrying(attempt).await?;
        self.has_unsaved_progress.set(false);
        Ok(())
    }

    /// Runs `work`, and saves the progress at intervals and after a failure. Returns the last checkpoint.
    async fn with_checkpoints(
        &self,
        work: impl Future<Output = Result<(), BackupError>>,
    ) -> Result<Option<Checkpoint>, BackupError> {
        let ended = SetOnce::new();
        let working = async {
            let outcome = self.job.unless_interrupted(work).await;
            let _ = ended.set(());
            outcome
        };

        let (outcome, saved) = tokio::join!(biased; working, self.save_progress_until(&ended));
        outcome.map(|()| saved)
    }

    async fn save_progress_until(&self, ended: &SetOnce<()>) -> Option<Checkpoint> {
        let Job { repository, runtime, .. } = self.job;
        let mut interval = CHECKPOINT_INTERVAL;
        let mut saved = None;
        let mut number = 0;
        while !ended.initialized() || self.has_unsaved_progress.get() {
            runtime.timeout_at(runtime.deadline_after(interval), ended.wait()).await;
            if !self.has_unsaved_progress.take() {
                continue;
            }

            number += 1;
            let checkpoint = Checkpoint { run: self.id, number: Some(number) };
            let bytes = self.encoded();
            interval = interval.max(Duration::from_secs(bytes.len() as u64 / CHECKPOINT_RATE));
            if let Err(error) = repository.put_manifest(&checkpoint.key(), bytes).await {
                tracing::warn!("the progress was not saved: {error}");
            } else if let Some(earlier) = saved.replace(checkpoint)
                && repository.delete(&earlier.key()).await.is_err()
            {
                // The checkpoints pile up in a bucket that forbids deletions.
                interval *= 2;
            }
        }
        saved
    }

    fn encoded(&self) -> Bytes {
        self.manifest.borrow().encode().into()
    }
}

/// Tells whether a copy up to `reading` has its transactions whole, and whether another round may change that.
fn judge(manifest: &Manifest, reading: &Reading, is_copy: bool) -> (Wholeness, bool) {
    let overrun = manifest.partitions().find(|(name, partition)| {
        *name.topic != *manifest.schemas_topic
            && reading.ends.offsets.get(name).is_some_and(|end| partition.end > *end)
    });
    match (reading.doubt, overrun) {
        _ if is_copy => (Wholeness::Doubtful(Doubt::Copy.to_string()), false),
        _ if !manifest.has_transactions() => (Wholeness::Whole, false),
        (Some(doubt), _) => (Wholeness::Doubtful(doubt.to_string()), !reading.has_insisted),
        (None, Some((name, _))) => {
            (Wholeness::Doubtful(format!("{name} was compacted faster than it could be copied")), true)
        }
        (None, None) => (Wholeness::Whole, false),
    }
}
