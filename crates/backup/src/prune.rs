//! Removes old backups, and the objects that no other backup needs.
//!
//! **Invariants:**
//! - Manifests are deleted before objects, so an interruption never leaves a backup that lacks one.
//! - Nothing is deleted unless every kept manifest can be read, and the newest backup has all its objects.
//! - Only keys that a backup command can have written are deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use klamm_client::wire::try_all;

use crate::error::BackupError;
use crate::job::Job;
use crate::keys::{BACKUPS, BackupId, Checkpoint, RUNS, Tag, UNFINISHED_SUFFIX, tag_of};
use crate::lease::{Holder, Lease};
use crate::manifest::{Manifest, Summary};
use crate::repository::{Inventory, REQUESTS_MAX, Repository};

/// The backups to keep. The newest one, and the newest one without gaps, are always kept.
#[derive(Clone, Copy, Debug, Default)]
pub struct Keep {
    /// Those that began within this time.
    pub age: Option<Duration>,
    /// This many of the newest.
    pub count: usize,
}

/// What [`prune`] removes.
#[derive(Debug, Default)]
pub struct Pruning {
    /// The backups.
    pub backups: Vec<BackupId>,
    /// The number of backups that remain.
    pub kept_count: usize,
    /// The keys of the objects.
    pub objects: Vec<String>,
    /// Their size.
    pub size_bytes: u64,
    /// The keys that abandoned runs have left, other than objects.
    leftovers: Vec<String>,
}

/// Removes the backups `ids`, all abandoned runs, and the objects that only those need.
///
/// # Errors
/// Fails while a backup is being created, and if a backup that remains is damaged.
pub async fn prune(job: &Job, ids: &[BackupId]) -> Result<Pruning, BackupError> {
    let work = async |lease: &Lease<'_>| {
        let expired_leases = lease.check_alone().await?;
        let pruning = Pruning::plan(&job.repository, ids).await?;
        let manifests = Vec::from_iter(pruning.backups.iter().map(|id| id.key()));
        let stages = [&manifests, &pruning.leftovers, &pruning.objects, &expired_leases];
        job.progress.add_work(stages.iter().map(|keys| keys.len() as i64).sum());

        let delete = async |key: &String| {
            let mut retries = job.retries();
            loop {
                lease.check_unbroken()?;
                let Err(error) = job.repository.delete(key).await else { break };
                retries.pause_after(error).await?;
            }
            job.progress.advance(1);
            Ok::<_, BackupError>(())
        };
        for keys in stages {
            try_all(REQUESTS_MAX, keys.iter().map(delete)).await?;
        }
        Ok(pruning)
    };
    Lease::hold(job, Holder::Prune, async |lease| job.unless_interrupted(work(lease)).await).await
}

impl Keep {
    /// Returns the backups that are not to be kept.
    ///
    /// # Errors
    /// Fails if there is no backup, or if a manifest cannot be read.
    pub async fn expired(self, job: &Job) -> Result<Vec<BackupId>, BackupError> {
        let summaries = job.repository.summaries(&job.repository.backups().await?).await;
        let summaries = summaries.into_iter().collect::<Result<Vec<_>, _>>().map_err(with_advice)?;
        Ok(self.select_expired(&summaries, job.now_ms()))
    }

    fn select_expired(self, summaries: &[Summary], now_ms: i64) -> Vec<BackupId> {
        let newest_complete = summaries.iter().rfind(|summary| summary.gap_count == 0);
        let is_recent = |summary: &Summary| {
            self.age.is_some_and(|age| {
                i128::from(now_ms) - i128::from(summary.began_at_ms) <= age.as_millis() as i128
            })
        };

        let older = &summaries[..summaries.len().saturating_sub(self.count.max(1))];
        older
            .iter()
            .filter(|summary| !is_recent(summary) && Some(*summary) != newest_complete)
            .map(|summary| summary.id)
            .collect()
    }
}

impl Pruning {
    /// Works out what removing the backups `ids` would delete now.
    ///
    /// # Errors
    /// Fails if a backup that remains is damaged.
    pub async fn plan(repository: &Repository, ids: &[BackupId]) -> Result<Self, BackupError> {
        let all = repository.backups().await?;
        let newest = *all.last().expect("there is a backup");
        let (backups, kept): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|id| ids.contains(id) && *id != newest);
        let mut pruning = Self { backups, kept_count: kept.len(), ..Self::default() };

        let inventory = repository.inventory().await?;
        let mut needed = BTreeSet::new();
        let mut keep = |manifest: &Manifest| needed.extend(manifest.objects().map(|(_, object)| object.tag));
        for id in kept {
            let manifest = repository.manifest(id).await.map_err(with_advice)?;
            if id == newest
                && let Err(error) = repository.check_all_listed(&inventory, &manifest)
            {
                return Err(BackupError::Refused(format!(
                    "the newest backup is damaged, so create another one first: {error}"
                )));
            }
            keep(&manifest);
        }

        // The next backup continues the last run, unless a later one has finished.
        let resumable = repository.checkpoints().await?.pop().filter(|last| last.run > newest);
        if let Some(last) = resumable {
            keep(&repository.manifest_at(&last.key(), last.run).await.map_err(with_advice)?);
        }
        for entry in [repository.list(RUNS).await?, repository.list(BACKUPS).await?].concat() {
            let is_leftover = match entry.key.strip_suffix(UNFINISHED_SUFFIX) {
                Some(key) => BackupId::from_key(key).is_some() || Checkpoint::from_key(key).is_some(),
                None => Checkpoint::from_key(&entry.key).is_some_and(|found| Some(found) != resumable),
            };
            pruning.leftovers.extend(is_leftover.then_some(entry.key));
        }

        pruning.add_unneeded(inventory, &needed);
        Ok(pruning)
    }

    fn add_unneeded(&mut self, inventory: Inventory, needed: &BTreeSet<Tag>) {
        for (key, size_bytes) in inventory.0 {
            if tag_of(key.strip_suffix(UNFINISHED_SUFFIX).unwrap_or(&key))
                .is_some_and(|tag| !needed.contains(&tag))
            {
                self.objects.push(key);
                self.size_bytes += size_bytes;
            }
        }
    }
}

fn with_advice(error: BackupError) -> BackupError {
    match error {
        BackupError::Manifest { .. } => BackupError::Refused(format!(
            "{error}. Its objects are unknown, so nothing was removed; to give it up, delete that manifest"
        )),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_backup_and_the_newest_complete_one_outlive_their_time() {
        let summaries = [(1, 0), (2, 0), (3, 1), (4, 1)].map(|(second, gap_count)| {
            let began_at_ms = second * 1_000;
            Summary {
                id: BackupId::after(None, began_at_ms, 0),
                began_at_ms,
                gap_count,
                ..Summary::default()
            }
        });
        let expired = |seconds, count| {
            Keep { age: Some(Duration::from_secs(seconds)), count }.select_expired(&summaries, 10_000)
        };

        assert_eq!(expired(0, 0), [summaries[0].id, summaries[2].id]);
        assert_eq!(expired(7, 0), [summaries[0].id]);
        assert_eq!(expired(0, 2), [summaries[0].id]);
        assert_eq!(expired(9, 1), []);
    }
}
