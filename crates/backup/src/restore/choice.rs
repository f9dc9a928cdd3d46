//! Chooses the backup that a restore reads.
//!
//! The state at a given time takes two backups. The first one after that time has the records. The last one before it has
//! positions from which no group skips work, because the later positions include work whose results the cut removes.

use klamm_mirror::NameFilter;

use super::options::RestoreOptions;
use crate::error::BackupError;
use crate::keys::BackupId;
use crate::manifest::{Commit, Earlier, Manifest, is_short_lived};
use crate::outline::Outline;
use crate::repository::Repository;

/// Reads the backup `named`, or else the one that suits `options` best. With a time limit, its groups are moved back.
///
/// # Errors
/// Fails if a manifest cannot be read, or if no backup is named and records were deleted close to the time limit.
pub async fn choose(
    repository: &Repository,
    named: Option<BackupId>,
    options: &RestoreOptions,
) -> Result<Manifest, BackupError> {
    let Some(until_ms) = options.until_ms else {
        return read_with_setbacks(repository, named, options).await;
    };

    let mut before = None;
    let mut after = None;
    for summary in repository.summaries(&repository.backups().await?).await {
        match summary {
            Ok(summary) if summary.began_at_ms <= until_ms => before = Some(summary.id),
            Ok(summary) => after = after.or(Some(summary.id)),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => tracing::warn!("{error}"),
        }
    }

    let id = repository.find(named.or(after)).await?;
    let mut manifest = repository.manifest(id).await?;
    manifest.setbacks.clear();
    if manifest.summary.began_at_ms <= until_ms {
        tracing::warn!(
            "the backup {id} began before the time in --until, so it lacks the records in between"
        );
        return Ok(manifest);
    }

    check_changelogs(&manifest, before, options)?;
    if let Some(before) = before {
        let earlier = repository.manifest(before).await?;
        if named.is_none() {
            manifest.earlier = check_deletions(&earlier, &manifest, &options.topics)?;
        }
        rewind_groups(&mut manifest, &earlier);
    } else {
        manifest.earlier.is_missing = true;
    }
    Ok(manifest)
}

/// Keeps only the setbacks that the operator may have overlooked, and can still undo.
async fn read_with_setbacks(
    repository: &Repository,
    named: Option<BackupId>,
    options: &RestoreOptions,
) -> Result<Manifest, BackupError> {
    let id = repository.find(named).await?;
    let ids = repository.backups().await?;
    let previous = ids.iter().rfind(|other| **other < id);
    let mut manifest = repository.manifest(id).await.map_err(|error| match (&error, previous) {
        (BackupError::Manifest { .. }, Some(previous)) => {
            BackupError::Refused(format!("{error}; for the backup before it, add --backup {previous}"))
        }
        _ => error,
    })?;

    // Release 0.2.0 notes neither features nor setbacks.
    let mut unnoted = Vec::new();
    if let Some(previous) = previous.filter(|_| manifest.features.is_empty() && manifest.setbacks.is_empty())
        && let Ok(earlier) = repository.manifest(*previous).await
    {
        unnoted = Outline::of(&earlier).compare(&manifest, &|_| true);
    }
    manifest.setbacks = Outline::of(&manifest).setbacks_with(unnoted, &ids);
    manifest.setbacks.retain(|name, _| named.is_none() && options.topics.contains(name));
    Ok(manifest)
}

/// No backup has the positions that belong to a changelog's state at an arbitrary time.
fn check_changelogs(
    manifest: &Manifest,
    before: Option<BackupId>,
    options: &RestoreOptions,
) -> Result<(), BackupError> {
    let gets_positions = |topic: &String| options.topics.contains(topic) && options.sets_positions_in(topic);
    for changelog in manifest.topics.keys().filter(|name| name.ends_with("-changelog")) {
        // Of the groups `billing` and `billing-stats`, the second owns `billing-stats-counts-changelog`.
        let mut prefixes = changelog.rmatch_indices('-').map(|(end, _)| &changelog[..end]);
        let Some((id, group)) = prefixes.find_map(|prefix| manifest.groups.get_key_value(prefix)) else {
            continue;
        };

        if options.groups.contains(id) && group.offsets.keys().any(gets_positions) {
            let earlier = before.map_or(String::new(), |before| format!(" and add --backup {before}"));
            return Err(BackupError::Refused(format!(
                "--until would falsify the aggregates of {id:?}, because its positions would not match {changelog}; remove \
                 --until{earlier}, or leave the group out with --exclude-groups and rebuild its state with `klamm streams reset`"
            )));
        }
    }
    Ok(())
}

/// The time limit is often the moment before a mistaken deletion, which the later backup has followed.
fn check_deletions(
    earlier: &Manifest,
    later: &Manifest,
    selected: &NameFilter,
) -> Result<Earlier, BackupError> {
    let [earlier_id, later_id] = [earlier, later].map(|manifest| manifest.summary.id);
    let refuse = |name: &dyn std::fmt::Display| {
        Err(BackupError::Refused(format!(
            "{name} was deleted or emptied between the backups on either side of the time in --until; choose --backup {earlier_id}, \
             which has its records, or --backup {later_id}, which has the later records of the other topics"
        )))
    };

    let mut deleted = Vec::new();
    for (name, old) in
        earlier.topics.iter().filter(|(name, _)| selected.contains(name) && !is_short_lived(name))
    {
        let Some(new) = later.topics.get(name).filter(|new| new.id == old.id) else { return refuse(name) };
        for ((name, old), new) in old.partitions_as(name).zip(&new.partitions) {
            if old.start < old.end && old.end <= new.start {
                return refuse(&name);
            }
            deleted.extend((old.start < new.start).then_some((earlier_id, name, old.start..new.start)));
        }
    }
    Ok(Earlier { is_missing: false, deleted })
}

/// Gives each group the lower of its two positions, because it may also have been reset or deleted in between.
fn rewind_groups(manifest: &mut Manifest, earlier: &Manifest) {
    let is_same = |topic: &String| {
        earlier.topics.get(topic).zip(manifest.topics.get(topic)).is_some_and(|(old, new)| old.id == new.id)
    };
    let mut groups = earlier.groups.clone();
    for group in groups.values_mut() {
        group.offsets.retain(|topic, _| is_same(topic));
    }

    for (id, later) in &manifest.groups {
        if !groups.contains_key(id) {
            tracing::warn!(
                "the backup {} lacks the group {id:?}, so its position is the beginning",
                earlier.summary.id
            );
        }
        let group = groups.entry(id.clone()).or_default();
        group.is_share = later.is_share;

        for (topic, commits) in &later.offsets {
            for (index, commit) in commits {
                let lowest = group.offsets.entry(topic.clone()).or_default().entry(*index).or_default();
                if commit.offset < lowest.offset {
                    *lowest = Commit { offset: commit.offset, ..Commit::default() };
                }
            }
        }
    }
    manifest.groups = groups;
}
