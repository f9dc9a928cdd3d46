//! Describes and counts what a restore will lack.

use std::ops::Range;

use klamm_protocol::schedule::IS_SCHEDULE_SETTING;

use super::{ArchivedTopic, Hole, Obstacle, SelectedTopic, Selection, Stage};
use crate::manifest::{Manifest, TopicBackup, Wholeness};

/// Something that a restore leaves out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Its kind.
    pub cause: Cause,
    /// The number of offsets, if that is known.
    pub count: Option<i64>,
    /// A sentence for the operator, which names the topic.
    pub text: String,
}

/// The kinds of [`Loss`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The source that is used lacks these offsets, or may.
    Missing,
    /// Only the source that is not used has them.
    LeftOut,
    /// Some transactions may be restored in part.
    PartialTransactions,
    /// The original has deleted these records since the backup.
    Expired,
    /// These records were not committed when the backup was taken.
    Uncommitted,
    /// The backup lacks something that the operator has not asked for, or cannot tell whether it does.
    Unasked,
}

impl Cause {
    /// Returns whether a restore with such a loss needs `--accept-missing`.
    #[must_use]
    pub fn needs_consent(self) -> bool {
        matches!(self, Self::Missing | Self::LeftOut | Self::PartialTransactions)
    }

    fn of(self, count: impl Into<Option<i64>>, text: String) -> Loss {
        Loss { cause: self, count: count.into(), text }
    }
}

impl Loss {
    /// Describes an object of the backup that cannot be read.
    pub(crate) fn of_object(name: &str, topic: &TopicBackup, index: usize, hole: &Hole) -> Self {
        let offsets = hole.offsets.start.max(topic.partitions[index].start)..hole.offsets.end;
        let mut loss = missing(name, index, &offsets, &hole.cause);
        if topic.is_compacted() {
            loss.text += ", so their keys keep older values";
        }
        loss.text += " (an earlier --backup may have them in other objects)";
        loss
    }

    pub(crate) fn refusal(&self) -> String {
        format!("{}; to go ahead, add --accept-missing", self.text)
    }
}

pub(super) fn of_whole_backup(selection: &Selection<'_>) -> Vec<Loss> {
    let Selection { manifest, topics, .. } = selection;
    let cause = if selection.has_acls { Cause::Missing } else { Cause::Unasked };
    let mut losses = Vec::from_iter(
        manifest.omissions.iter().map(|what| cause.of(None, format!("the backup lacks {what}"))),
    );

    let mut written = topics.iter().filter(|topic| !matches!(topic.stage, Stage::Finished));
    if manifest.transactions == Wholeness::Unknown && written.next().is_some() {
        let text = "the backup is from an earlier release, which did not note transactions; if any were open when it began, it \
                    may have only a part of them";
        losses.push(Cause::Unasked.of(None, text.to_owned()));
    } else if written.any(|topic| topic.backup.has_transactions() || !manifest.has_transactions()) {
        losses.extend(manifest.transactions.doubt().map(|doubt| Cause::PartialTransactions.of(None, doubt)));
    }

    if manifest.earlier.is_missing && selection.sets_positions {
        let text = "no backup has the groups' positions from before the time in --until, so they would not repeat the work \
                    that they did after it; --exclude-groups leaves them out";
        losses.push(Cause::Missing.of(None, text.to_owned()));
    }
    losses
}

/// Returns what the backup lacks after the offsets that come from the archive.
pub(super) fn in_backup(manifest: &Manifest, topic: &SelectedTopic<'_>, archived_ends: &[i64]) -> Vec<Loss> {
    let SelectedTopic { original: name, backup, .. } = *topic;
    let needed = |index: usize, offsets: &Range<i64>| {
        let start = offsets.start.max(archived_ends.get(index).copied().unwrap_or(0));
        Some(start..offsets.end).filter(|offsets| !offsets.is_empty())
    };

    let mut losses = Vec::new();
    for (index, partition) in backup.partitions.iter().enumerate() {
        let gaps = partition.gaps.iter().filter_map(|gap| needed(index, gap));
        losses
            .extend(gaps.map(|gap| missing(name, index, &gap, "the source deleted them during the backup")));
    }
    for (index, hole) in topic.damaged {
        let hole = needed(*index, &hole.offsets).map(|offsets| Hole { offsets, cause: hole.cause.clone() });
        losses.extend(hole.map(|hole| Loss::of_object(name, backup, *index, &hole)));
    }

    if let count @ 1.. = backup.partitions.iter().map(|partition| partition.ledger.open_count()).sum::<i64>()
    {
        let text = format!(
            "{name} leaves out {count} records of transactions that were open when the backup was taken"
        );
        losses.push(Cause::Uncommitted.of(count, text));
    }
    losses.extend(topic.until_ms.map(|until_ms| before_time(manifest, topic, until_ms)).unwrap_or_default());
    losses
}

/// Returns how the topic's state at a time differs from the backup's records up to that time.
fn before_time(manifest: &Manifest, topic: &SelectedTopic<'_>, until_ms: i64) -> Vec<Loss> {
    let SelectedTopic { original: name, backup, .. } = *topic;
    let mut losses = Vec::new();
    for (id, partition, offsets) in
        manifest.earlier.deleted.iter().filter(|(_, partition, _)| *partition.topic == *name)
    {
        let cause = format!("they were deleted after the --backup {id}, which has them");
        losses.push(missing(name, partition.partition as usize, offsets, &cause));
    }

    if backup
        .partitions
        .iter()
        .any(|partition| partition.compaction.and_then(|known| known.missed_at_ms) > Some(until_ms))
    {
        let text = format!(
            "{name} may lack keys that changed after the time in --until, because compaction had removed their earlier values"
        );
        losses.push(Cause::Missing.of(None, text));
    }

    let kept_ms = backup.setting("delete.retention.ms").and_then(|text| text.parse().ok()).unwrap_or(0);
    let is_trimmed =
        backup.has_flag(IS_SCHEDULE_SETTING) && backup.partitions.iter().any(|partition| partition.start > 0);
    if is_trimmed && until_ms < manifest.summary.began_at_ms.saturating_sub(kept_ms) {
        let text = format!(
            "{name} may lack records that were pending at the time in --until, because they had been delivered and deleted"
        );
        losses.push(Cause::Missing.of(None, text));
    }

    if backup.has_transactions() {
        let text = format!(
            "{name} has transactions, which --until would cut; to keep them whole, name an earlier --backup instead"
        );
        losses.push(Cause::PartialTransactions.of(None, text));
    } else if backup.partitions.iter().any(|partition| partition.unknown_end > Some(partition.start)) {
        let text = format!(
            "an earlier release has copied the older records of {name}; if they have transactions, --until cuts those"
        );
        losses.push(Cause::Unasked.of(None, text));
    }
    losses
}

pub(super) fn holes_in(topic: &ArchivedTopic) -> Vec<Loss> {
    let holes = topic.partitions.iter().enumerate().flat_map(|(index, partition)| {
        partition.holes.iter().map(move |hole| missing(&topic.name, index, &hole.offsets, &hole.cause))
    });
    holes.collect()
}

/// Each partition's archive ends with its last closed segment, and nothing there tells which batches belong together.
pub(super) fn transactions_in(topic: &ArchivedTopic, is_single_partition: bool) -> Option<Loss> {
    let name = &topic.name;
    let open_count: usize = topic.partitions.iter().map(|partition| partition.open_transactions.len()).sum();
    if topic.is_restored || !topic.has_transactions() {
        None
    } else if is_single_partition {
        let text = format!("{name} leaves out the transactions whose end is not archived ({open_count})");
        (open_count > 0).then(|| Cause::Uncommitted.of(None, text))
    } else {
        let text = format!(
            "{name} has transactions, and the archive may have only a part of some, because each partition's ends at another \
             time; only a backup of the topic keeps them whole"
        );
        Some(Cause::PartialTransactions.of(None, text))
    }
}

/// The records of another topic of that name are no part of the backup's topic.
pub(super) fn only_in_archive(
    topic: &ArchivedTopic,
    backup: &TopicBackup,
    obstacle: Obstacle,
) -> Option<Loss> {
    let ArchivedTopic { name, folder, .. } = topic;
    let count: i64 = topic.later_counts((obstacle != Obstacle::OtherTopic).then_some(backup)).sum();
    let cause = if matches!(obstacle, Obstacle::OtherTopic | Obstacle::Begun) {
        Cause::Unasked
    } else {
        Cause::LeftOut
    };
    let is_lossy = topic.has_transactions() || !holes_in(topic).is_empty();
    let option = if is_lossy { " --accept-missing" } else { "" };
    let text = format!(
        "{name} comes from the backup alone, because {obstacle}; `klamm remote restore {folder} --as NAME{option}` gets the {count} \
         offsets that only the archive has"
    );
    (count > 0).then(|| cause.of(count, text))
}

/// Ordinary retention always deletes a few, but a backup is named in order to get its own records.
pub(super) fn expired(name: &str, count: i64, is_named: bool) -> Option<Loss> {
    let text = format!(
        "{name} lacks its oldest {count} offsets, which were deleted after the backup; a restore without the archive has them"
    );
    (count > 0).then(|| (if is_named { Cause::LeftOut } else { Cause::Expired }).of(count, text))
}

fn missing(name: &str, index: usize, Range { start, end }: &Range<i64>, cause: &str) -> Loss {
    let count = (start < end).then(|| end - start);
    let last = count.map_or("and later".to_owned(), |_| format!("to {}", end - 1));
    Cause::Missing.of(count, format!("{name}-{index} lacks the offsets {start} {last}, because {cause}"))
}
