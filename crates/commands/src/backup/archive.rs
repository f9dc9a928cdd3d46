//! Combines a backup with the archive of the same cluster's tiered topics.
//!
//! Either can have a partition's newest records. The archive is restored first, and the backup then adds what follows it.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use klamm_backup::{Manifest, Restore, RestoreOptions, Stage, TopicBackup};

use crate::remote::{ArchivedTopic, Recovery, RecoveryOptions, StoreOpener};
use crate::support::exit::format_error;
use crate::support::report::{abbreviate, row};
use crate::support::session::Session;

/// How long a restore that does not need the archive waits for the comparison with it.
const COMPARISON_WAIT: Duration = Duration::from_secs(30);
/// How many topics a note names.
const LISTED_MAX: usize = 10;
/// The reasons why the backup cannot continue an archive of the same topic.
const HOLE: &str = "the archive lacks some of its offsets";
const OPEN_TRANSACTION: &str = "the archive ends within a transaction";

#[derive(Args)]
pub(super) struct ArchiveArgs {
    /// Restore tiered topics from the brokers' remote storage too, but only read it, as in a drill.
    #[arg(long)]
    archive: bool,
    /// Like --archive, and take the remote storage over from the lost cluster. Never use it in a drill.
    #[arg(long)]
    take_over: bool,
    /// A broker's server.properties, if the keys for its remote storage are not in the environment.
    #[arg(long, value_name = "FILE")]
    archive_config: Option<PathBuf>,
}

/// What the operator has chosen to restore.
#[derive(Clone, Copy)]
pub(super) struct Choice<'a> {
    pub manifest: &'a Manifest,
    pub options: &'a RestoreOptions,
    /// Whether the backup was named, perhaps to undo a deletion that the archive has followed.
    pub is_named: bool,
}

impl ArchiveArgs {
    /// Shows how the archive differs from the backup. Returns what to restore from it, if the operator wants that.
    pub(super) async fn plan(
        &self,
        choice: Choice<'_>,
        restore: &mut Restore<'_>,
        open: StoreOpener,
        session: &mut Session,
    ) -> Result<Option<Recovery>> {
        if self.is_wanted() {
            return self.compare(choice, restore, open, session).await;
        }

        if restore.is_whole && choice.options.until_ms.is_none() {
            let comparison =
                tokio::time::timeout(COMPARISON_WAIT, self.compare(choice, restore, open, session));
            if let Err(error) = comparison.await.context("it takes too long").flatten() {
                restore.notes.push(format!(
                    "the archive of tiered topics may have later records, but cannot be read: {}",
                    format_error(&error)
                ));
            }
        }
        Ok(None)
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.archive || self.take_over
    }

    async fn compare(
        &self,
        choice: Choice<'_>,
        restore: &mut Restore<'_>,
        open: StoreOpener,
        session: &mut Session,
    ) -> Result<Option<Recovery>> {
        let Choice { manifest, options, .. } = choice;
        let wanted = RecoveryOptions {
            take_over: self.take_over,
            accept_missing: options.accepts_missing,
            replication_factor: options.replication_factor,
            settings: Vec::from_iter(options.overrides.clone()),
            ..RecoveryOptions::default()
        };
        let Some(mut recovery) =
            Recovery::find(wanted, self.archive_config.as_deref(), open, session).await?
        else {
            if manifest.topics.values().any(TopicBackup::is_tiered) {
                restore.notes.push("the archive of tiered topics may have later records, but the brokers have no klamm.remote.storage.url".to_owned());
            }
            restore.notes.extend(absent(choice, &[]).filter(|_| self.is_wanted()));
            return Ok(None);
        };

        let topics = recovery.topics_of(manifest, &options.topics).await?;
        let is_newer = show_ends(&topics, manifest, session);
        restore.notes.extend(absent(choice, &topics).filter(|_| self.is_wanted()));
        for topic in restore.topics.iter().filter(|topic| topic.backup.is_tiered() && self.is_wanted()) {
            if topics.iter().all(|archived| *archived.folder.topic != *topic.name) {
                restore.notes.push(format!(
                    "the brokers' store has no archive of {}; if it should, check klamm.remote.storage.url",
                    topic.name
                ));
            }
        }
        for topic in &topics {
            let name = &topic.folder.topic;
            let is_begun = restore
                .topics
                .iter()
                .any(|topic| *topic.name == **name && matches!(topic.stage, Stage::Begun | Stage::Finished));
            let obstacle = obstacle(topic, choice).or(is_begun.then_some(
                "an earlier run has chosen that (if it has no new records, delete it to choose again)",
            ));
            if let Some(reason) = obstacle.filter(|_| !topic.is_restored) {
                let left_count: i64 = later_counts(topic, manifest).map(|(_, count)| count).sum();
                let is_loss =
                    self.is_wanted() && left_count > 0 && [HOLE, OPEN_TRANSACTION].contains(&reason);
                ensure!(
                    !is_loss || options.accepts_missing,
                    "{name} can come only from the backup, because {reason}, so it would lack {left_count} offsets that only \
                     the archive has; to go ahead, add --accept-missing, and then get them with `klamm remote restore {} --as NAME`",
                    topic.folder
                );
                restore.notes.push(format!(
                    "{name} comes from the backup alone, because {reason}; to read its archive, run `klamm remote restore {} --as NAME`",
                    topic.folder
                ));
            } else if self.is_wanted() {
                recovery.add(&topic.folder.to_string()).await?;
                restore.notes.extend(describe_expired(topic, manifest));
            }
        }

        if is_newer && !self.is_wanted() {
            restore.notes.push(
                "the archive has later records, which only --take-over restores, or --archive in a drill"
                    .to_owned(),
            );
        }
        if recovery.is_copy() && !self.take_over {
            restore.notes.push("without --take-over, this cluster cannot write to its remote storage, so the backup's records must fit on its disks".to_owned());
        }
        restore
            .notes
            .extend(recovery.notes().await?.into_iter().map(|(topic, note)| format!("{topic}: {note}")));
        recovery.check().await?;
        restore.check_groups_in(manifest, &recovery.unfinished_topics()).await?;
        Ok(Some(recovery))
    }
}

/// Returns whether the archive has records that neither the backup nor the cluster has.
fn show_ends(topics: &[ArchivedTopic], manifest: &Manifest, session: &mut Session) -> bool {
    let mut rows = Vec::new();
    let mut is_newer = false;
    for topic in topics {
        let name = &*topic.folder.topic;
        for (index, (plan, (end, later_count))) in
            topic.partitions.iter().zip(later_counts(topic, manifest)).enumerate()
        {
            is_newer |= later_count > 0 && !topic.is_restored;
            rows.push(row![name, index, end, plan.offsets.end.0, later_count]);
        }
    }
    session.report.table(
        "archive",
        "tiered_topic partition end_in_backup end_in_archive only_in_archive",
        rows,
    );
    is_newer
}

/// Returns each partition's end in the backup, and the number of later offsets in the archive.
fn later_counts(topic: &ArchivedTopic, manifest: &Manifest) -> impl Iterator<Item = (i64, i64)> {
    let backup = manifest.topics.get(&*topic.folder.topic);
    topic.partitions.iter().enumerate().map(move |(index, plan)| {
        let end = backup.and_then(|backup| backup.partitions.get(index)).map_or(0, |partition| partition.end);
        (end, (plan.offsets.end.0 - end.max(plan.offsets.start.0)).max(0))
    })
}

/// Names the topics that the backup has left out, unless the archive has them.
fn absent(Choice { manifest, options, .. }: Choice<'_>, archived: &[ArchivedTopic]) -> Option<String> {
    let names = manifest.other_topics.keys().filter(|name| {
        options.topics.contains(name) && archived.iter().all(|topic| *topic.folder.topic != **name)
    });
    let names = Vec::from_iter(names.cloned());
    (!names.is_empty()).then(|| {
        format!(
            "neither the backup nor the archive has {}; for tiered topics, check klamm.remote.storage.url",
            abbreviate(&names, LISTED_MAX)
        )
    })
}

/// Returns the number of the backup's offsets that the archive has deleted since.
fn expired_count(archived: &ArchivedTopic, backup: &TopicBackup) -> i64 {
    let pairs = archived.partitions.iter().zip(&backup.partitions);
    pairs.map(|(plan, backup)| (plan.offsets.start.0.min(backup.end) - backup.start).max(0)).sum()
}

fn describe_expired(archived: &ArchivedTopic, manifest: &Manifest) -> Option<String> {
    let name = &archived.folder.topic;
    let count = expired_count(archived, manifest.topics.get(&**name)?);
    (count > 0).then(|| format!("{name}: its oldest {count} offsets were deleted after the backup, and stay deleted; --rename restores them beside it"))
}

/// Returns why restoring a topic's archive would cost records that the backup has.
fn obstacle(archived: &ArchivedTopic, Choice { manifest, is_named, .. }: Choice<'_>) -> Option<&'static str> {
    let name = &*archived.folder.topic;
    let backup = manifest.topics.get(name)?;
    let Some(common) = manifest.topic_id(name).and_then(|id| archived.lineage.find(id)) else {
        return Some("the archive belongs to another topic of that name");
    };

    // Ordinary retention always deletes a few.
    let offset_count: i64 = backup.partitions.iter().map(|partition| partition.end - partition.start).sum();
    if is_named && expired_count(archived, backup) > offset_count / 2 {
        return Some("the archive has deleted most of the records that the --backup has");
    }

    (0..).zip(&archived.partitions).zip(&backup.partitions).find_map(|((index, plan), backup)| {
        let has_diverged = common.end(index) < Some(backup.end.min(plan.offsets.end.0));
        if has_diverged || plan.first_hole.is_some_and(|offset| offset.0 < backup.end) {
            Some(HOLE)
        } else if plan.open_transactions.iter().any(|first| first.0 < backup.end) {
            Some(OPEN_TRANSACTION)
        } else {
            None
        }
    })
}
