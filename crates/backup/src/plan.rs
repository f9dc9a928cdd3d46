//! Decides where each topic of a restore comes from, and what it will lack. This module is pure.
//!
//! A tiered topic can be in both the backup and the archive, and either can have a partition's newest records. The archive
//! is restored first, and the backup adds what follows it. The topic comes from the backup alone if the archive would cost
//! records that the backup has, or would bring a part of a transaction.
//!
//! **Invariant:** every offset that either source has is restored, or is counted in a [`Loss`].

mod losses;
#[cfg(test)]
mod tests;

use std::ops::Range;

use klamm_protocol::predecessor::Lineage;

pub use self::losses::{Cause, Loss};
use crate::error::BackupError;
use crate::manifest::{Manifest, TopicBackup};

/// What a restore will do.
#[derive(Debug, Default)]
pub struct Plan {
    /// Every topic that is selected.
    pub topics: Vec<TopicPlan>,
    /// The losses that belong to no single topic.
    pub losses: Vec<Loss>,
}

/// The restore of one topic.
#[derive(Debug)]
pub struct TopicPlan {
    /// Its name on the target.
    pub name: String,
    /// Where its records come from.
    pub source: Source,
    /// The folder of its archive, even if that is not used.
    pub folder: Option<String>,
    /// What it will lack.
    pub losses: Vec<Loss>,
}

/// Where a topic's records come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Source {
    Backup,
    Archive,
    ArchiveThenBackup,
}

/// What the target has of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Nothing.
    Absent,
    /// A topic that has never had a record.
    Empty,
    /// The records from remote storage, but the backup has later ones.
    Behind,
    /// The records from remote storage, which reach at least as far as the backup's.
    Archived,
    /// What an interrupted run has restored.
    Begun,
    /// Everything. Applications may have been using the topic since, so it is left alone.
    Finished,
}

/// The selected part of a backup.
pub(crate) struct Selection<'a> {
    pub manifest: &'a Manifest,
    pub topics: Vec<SelectedTopic<'a>>,
    /// Whether the operator has named the backup, perhaps to undo a deletion that the archive has followed.
    pub is_named: bool,
    pub has_acls: bool,
    pub sets_positions: bool,
}

/// A topic of the backup, and what the store and the target have of it.
pub(crate) struct SelectedTopic<'a> {
    pub name: &'a str,
    pub original: &'a str,
    pub backup: &'a TopicBackup,
    pub stage: Stage,
    pub until_ms: Option<i64>,
    /// Where the records end that the target has got from the archive.
    pub archived_ends: &'a [i64],
    /// The missing objects, by partition.
    pub damaged: &'a [(usize, Hole)],
}

/// What the store of tiered topics has of one.
#[derive(Clone, Debug)]
pub struct ArchivedTopic {
    /// The name that it gets.
    pub name: String,
    /// Its folder in the store.
    pub folder: String,
    /// Its partitions, by index.
    pub partitions: Vec<ArchivedPartition>,
    /// The topics whose records it has, including itself.
    pub lineage: Lineage,
    /// Whether the target's topic of that name has come from it. Its holes are then what it has got since.
    pub is_restored: bool,
}

/// What that store has of one partition.
#[derive(Clone, Debug, Default)]
pub struct ArchivedPartition {
    /// From the first record to the end of the last segment.
    pub offsets: Range<i64>,
    /// The offsets that are known to have been archived, and that no intact segment has.
    pub holes: Vec<Hole>,
    /// The first offsets of the transactions that lack their markers.
    pub open_transactions: Vec<i64>,
    /// Whether it is known to have records of transactions.
    pub has_transactions: bool,
}

/// Offsets that cannot be read.
#[derive(Clone, Debug)]
pub struct Hole {
    /// The range is empty if its end is not known.
    pub offsets: Range<i64>,
    /// Words that can follow "because".
    pub cause: String,
}

/// The reason why the backup cannot continue a topic's archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("the archive belongs to another topic of that name")]
    OtherTopic,
    #[error("an earlier run has chosen that (if it has no new records, delete it to choose again)")]
    Begun,
    #[error("the archive lacks some of the backup's offsets")]
    Hole,
    #[error("the archive ends within a transaction")]
    OpenTransaction,
    #[error("the archive's later records may have only a part of some transactions")]
    LaterTransactions,
}

impl Plan {
    /// Plans a restore from the store of tiered topics alone.
    #[must_use]
    pub fn of_archive(archive: &[ArchivedTopic]) -> Self {
        plan(None, archive)
    }

    /// Returns all losses.
    pub fn all_losses(&self) -> impl Iterator<Item = &Loss> {
        self.topics.iter().flat_map(|topic| &topic.losses).chain(&self.losses)
    }

    /// Applies `--accept-missing`.
    ///
    /// # Errors
    /// Lists the losses that need it.
    pub fn check(&self, accepts_missing: bool) -> Result<(), BackupError> {
        let refused = self.all_losses().filter(|loss| loss.cause.needs_consent() && !accepts_missing);
        BackupError::unless_empty(refused.map(Loss::refusal).collect())
    }
}

impl ArchivedTopic {
    /// Returns the number of each partition's offsets that follow the backup's.
    pub fn later_counts<'a>(&'a self, backup: Option<&'a TopicBackup>) -> impl Iterator<Item = i64> + 'a {
        self.partitions.iter().enumerate().map(move |(index, ArchivedPartition { offsets, .. })| {
            (offsets.end - offsets.start.max(end_in(backup, index))).max(0)
        })
    }

    fn has_transactions(&self) -> bool {
        self.partitions.iter().any(|partition| partition.has_transactions)
    }

    /// Returns the number of the backup's offsets that the archive has deleted since.
    fn expired_count(&self, backup: &TopicBackup) -> i64 {
        let pairs = self.partitions.iter().zip(&backup.partitions);
        pairs.map(|(archived, backup)| (archived.offsets.start.min(backup.end) - backup.start).max(0)).sum()
    }

    fn ends(&self) -> Vec<i64> {
        self.partitions.iter().map(|partition| partition.offsets.end).collect()
    }
}

pub(crate) fn plan(backup: Option<&Selection<'_>>, archive: &[ArchivedTopic]) -> Plan {
    let selected = backup.map_or(&[][..], |backup| &backup.topics);
    let only_archived = Vec::from_iter(
        archive.iter().filter(|archived| selected.iter().all(|topic| topic.name != archived.name)),
    );

    // The records of a single partition are whole, unless a group's position must match them.
    let counts = selected.iter().map(|topic| topic.backup.partitions.len());
    let is_single = counts.chain(only_archived.iter().map(|topic| topic.partitions.len())).sum::<usize>()
        <= 1
        && backup.is_none();

    let mut plan = Plan::default();
    if let Some(backup) = backup {
        for topic in &backup.topics {
            plan.topics.push(plan_topic(
                backup,
                topic,
                archive.iter().find(|archived| archived.name == topic.name),
            ));
        }
        plan.losses = losses::of_whole_backup(backup);
    }
    for archived in only_archived {
        let mut losses = losses::holes_in(archived);
        losses.extend(losses::transactions_in(archived, is_single));
        let (name, folder) = (archived.name.clone(), Some(archived.folder.clone()));
        plan.topics.push(TopicPlan { name, source: Source::Archive, folder, losses });
    }
    plan
}

fn plan_topic(
    selection: &Selection<'_>,
    topic: &SelectedTopic<'_>,
    archived: Option<&ArchivedTopic>,
) -> TopicPlan {
    let mut archived_ends = topic.archived_ends.to_vec();
    let mut losses = Vec::new();
    if let Some(archived) = archived {
        let later_count: i64 = archived.later_counts(Some(topic.backup)).sum();
        let expired_count = archived.expired_count(topic.backup);
        let is_backup_enough =
            selection.is_named && expired_count > 0 && later_count == 0 && topic.damaged.is_empty();

        if archived.is_restored {
            losses = losses::holes_in(archived);
        } else if let Some(obstacle) = obstacle(topic, archived) {
            losses.extend(losses::only_in_archive(archived, topic.backup, obstacle));
        } else if !is_backup_enough {
            archived_ends = archived.ends();
            losses = losses::holes_in(archived);
            losses.extend(losses::expired(topic.name, expired_count, selection.is_named));
        }
    }

    if !matches!(topic.stage, Stage::Finished | Stage::Archived) {
        losses.extend(losses::in_backup(selection.manifest, topic, &archived_ends));
    }
    let is_behind = (0..topic.backup.partitions.len())
        .any(|index| archived_ends.get(index).copied().unwrap_or(0) < end_in(Some(topic.backup), index));
    let source = match (archived_ends.is_empty(), is_behind) {
        (true, _) => Source::Backup,
        (false, true) => Source::ArchiveThenBackup,
        (false, false) => Source::Archive,
    };
    TopicPlan {
        name: topic.name.to_owned(),
        source,
        folder: archived.map(|archived| archived.folder.clone()),
        losses,
    }
}

fn obstacle(topic: &SelectedTopic<'_>, archived: &ArchivedTopic) -> Option<Obstacle> {
    let Some(common) = archived.lineage.find(topic.backup.uuid()) else { return Some(Obstacle::OtherTopic) };
    if matches!(topic.stage, Stage::Begun | Stage::Finished) {
        return Some(Obstacle::Begun);
    }

    let has_transactions = topic.backup.has_transactions() || archived.has_transactions();
    archived.partitions.iter().enumerate().find_map(|(index, partition)| {
        let end = end_in(Some(topic.backup), index);
        let has_diverged = common.end(index as i32) < Some(end.min(partition.offsets.end));
        if has_diverged
            || partition.holes.iter().any(|hole| hole.offsets.start < end.min(partition.offsets.end))
        {
            Some(Obstacle::Hole)
        } else if partition.open_transactions.iter().any(|first| *first < end) {
            Some(Obstacle::OpenTransaction)
        } else {
            (has_transactions && partition.offsets.end > end).then_some(Obstacle::LaterTransactions)
        }
    })
}

fn end_in(backup: Option<&TopicBackup>, index: usize) -> i64 {
    backup.and_then(|backup| backup.partitions.get(index)).map_or(0, |partition| partition.end)
}
