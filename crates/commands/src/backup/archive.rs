//! Reads the archive of the tiered topics that belong with a backup.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use klamm_backup::{ArchivedTopic, Manifest, Restore, RestoreOptions, TopicBackup};

use crate::remote::{Recovery, RecoveryOptions, StoreOpener};
use crate::support::exit::format_error;
use crate::support::report::{abbreviate, row};
use crate::support::session::Session;

/// How long a restore that does not need the archive waits for the comparison with it.
const COMPARISON_WAIT: Duration = Duration::from_secs(30);
/// How many topics a note names.
const LISTED_MAX: usize = 10;

#[derive(Args)]
pub(super) struct ArchiveArgs {
    /// Restore tiered topics from the brokers' remote storage too, but only read it, as in a drill.
    #[arg(long)]
    archive: bool,
    /// Like --archive, and take the remote storage over from the lost cluster. This is refused while that cluster runs.
    #[arg(long)]
    take_over: bool,
    /// A broker's server.properties, if the keys for its remote storage are not in the environment.
    #[arg(long, value_name = "FILE")]
    archive_config: Option<PathBuf>,
}

/// The brokers' store, and its topics that belong with the backup.
pub(super) struct Archive {
    pub recovery: Recovery,
    pub topics: Vec<ArchivedTopic>,
}

impl ArchiveArgs {
    pub(super) fn is_wanted(&self) -> bool {
        self.archive || self.take_over
    }

    /// Shows how the archive differs from the backup. Returns it only if the operator wants to restore from it.
    pub(super) async fn read(
        &self,
        manifest: &Manifest,
        options: &RestoreOptions,
        restore: &mut Restore<'_>,
        open: StoreOpener,
        session: &mut Session,
    ) -> Result<Option<Archive>> {
        let is_compared = restore.is_whole && options.until_ms.is_none();
        let notes = &mut restore.notes;
        let finding = Box::pin(self.find(manifest, options, notes, open, session));
        if self.is_wanted() {
            let archive = finding.await?;
            let topics = archive.as_ref().map_or(&[][..], |archive| &archive.topics);
            notes.extend(absent(manifest, options, topics));
            if archive.as_ref().is_some_and(|archive| archive.recovery.is_copy()) && !self.take_over {
                notes.push("without --take-over, this cluster cannot write to its remote storage, so the backup's records must fit on its disks".to_owned());
            }
            return Ok(archive);
        }
        if !is_compared {
            return Ok(None);
        }

        let is_newer = |topic: &ArchivedTopic| {
            !topic.is_restored && topic.later_counts(manifest.topics.get(&topic.name)).any(|count| count > 0)
        };
        match tokio::time::timeout(COMPARISON_WAIT, finding).await.context("it takes too long").flatten() {
            Ok(Some(archive)) if archive.topics.iter().any(is_newer) => {
                notes.push(
                    "the archive has later records, which only --take-over restores, or --archive in a drill"
                        .to_owned(),
                );
            }
            Ok(_) => {}
            Err(error) => notes.push(format!(
                "the archive of tiered topics may have later records, but cannot be read: {}",
                format_error(&error)
            )),
        }
        Ok(None)
    }

    async fn find(
        &self,
        manifest: &Manifest,
        options: &RestoreOptions,
        notes: &mut Vec<String>,
        open: StoreOpener,
        session: &mut Session,
    ) -> Result<Option<Archive>> {
        let wanted = RecoveryOptions {
            take_over: self.take_over,
            replication_factor: options.replication_factor,
            settings: Vec::from_iter(options.overrides.clone()),
            ..RecoveryOptions::default()
        };
        let Some(recovery) = Recovery::find(wanted, self.archive_config.as_deref(), open, session).await?
        else {
            if manifest.topics.values().any(TopicBackup::is_tiered) {
                notes.push("the archive of tiered topics may have later records, but the brokers have no klamm.remote.storage.url".to_owned());
            }
            return Ok(None);
        };

        let topics = recovery.topics_of(manifest, &options.topics).await?;
        show_ends(&topics, manifest, session);
        for (name, _) in
            manifest.topics.iter().filter(|(name, topic)| topic.is_tiered() && options.topics.contains(name))
        {
            if self.is_wanted() && topics.iter().all(|archived| archived.name != *name) {
                notes.push(format!("the brokers' store has no archive of {name}; if it should, check klamm.remote.storage.url"));
            }
        }
        Ok(Some(Archive { recovery, topics }))
    }
}

fn show_ends(topics: &[ArchivedTopic], manifest: &Manifest, session: &mut Session) {
    let mut rows = Vec::new();
    for topic in topics {
        let backup = manifest.topics.get(&topic.name);
        for (index, (partition, later_count)) in
            topic.partitions.iter().zip(topic.later_counts(backup)).enumerate()
        {
            let end =
                backup.and_then(|backup| backup.partitions.get(index)).map_or(0, |partition| partition.end);
            rows.push(row![topic.name, index, end, partition.offsets.end, later_count]);
        }
    }
    session.report.table(
        "archive",
        "tiered_topic partition end_in_backup end_in_archive only_in_archive",
        rows,
    );
}

/// Names the topics that the backup has left out, unless the archive has them.
fn absent(manifest: &Manifest, options: &RestoreOptions, archived: &[ArchivedTopic]) -> Option<String> {
    let names = manifest
        .other_topics
        .keys()
        .filter(|name| options.topics.contains(name) && archived.iter().all(|topic| topic.name != **name));
    let names = Vec::from_iter(names.cloned());
    (!names.is_empty()).then(|| {
        format!(
            "neither the backup nor the archive has {}; for tiered topics, check klamm.remote.storage.url",
            abbreviate(&names, LISTED_MAX)
        )
    })
}
