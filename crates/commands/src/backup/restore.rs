//! `klamm backup restore`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use klamm_backup::{BackupId, Job, Manifest, Plan, Restore, RestoreOptions, Restored, Source, Stage};
use klamm_client::Bootstrap;
use klamm_declaration::is_operation_state;
use klamm_protocol::topics::check_topic_name;
use klamm_util::ordered::CollectOrdered;

use super::archive::{Archive, ArchiveArgs};
use super::store::{Pace, StoreArgs, watch};
use crate::inventory::Tool;
use crate::remote::{Recovery, StoreOpener, show_losses};
use crate::support::exit::usage_error;
use crate::support::name_filters::{Groups, Topics};
use crate::support::report::{counted, printable, row};
use crate::support::session::{Consent, Session, key_value, setting};
use crate::support::spec;

#[derive(Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// The backup to restore [default: the first one after the time in --until, or else the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    #[command(flatten)]
    topics: Topics,
    #[command(flatten)]
    groups: Groups,
    /// Restore a topic under another name. Without --topics, this also selects it. Only the groups in --groups get offsets in it.
    #[arg(long, value_name = "OLD=NEW", value_parser = key_value, conflicts_with_all = ["archive", "take_over"])]
    rename: Vec<(String, String)>,
    /// End each partition before its first batch with a record after this time, such as 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = spec::time_ms, conflicts_with_all = ["archive", "take_over"])]
    until: Option<i64>,
    /// Also restore all ACLs and quotas.
    #[arg(long)]
    acls: bool,
    /// The number of replicas [default: the number that each topic had]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// A setting of the restored topics, such as remote.storage.enable=false.
    #[arg(long = "topic-config", value_name = "KEY=VALUE", value_parser = setting)]
    overrides: Vec<(String, String)>,
    /// Go ahead despite the losses in the plan, and pass over damaged objects.
    #[arg(long)]
    accept_missing: bool,
    /// Restore topics even if the cluster's schema registry has given the IDs of their schemas to others.
    #[arg(long)]
    no_schema_check: bool,
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    pace: Pace,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(mut args: RestoreArgs, open: StoreOpener, session: &mut Session) -> Result<()> {
    let options = args.options()?;
    let job = args.pace.apply_to(args.store.open(open)?);
    let manifest = args.read_manifest(&job, &options).await?;
    let id = manifest.summary.id;

    let target = Bootstrap::from(&session.properties);
    let mut restore = Box::pin(Restore::read(&job, &target, &manifest, &options)).await?;
    let archive = Box::pin(args.archive.read(&manifest, &options, &mut restore, open, session)).await?;
    ensure!(
        !restore.topics.is_empty() || args.acls || archive.is_some() || restore.sets_positions(),
        "no topic of the backup {id} is selected; see `klamm backup list`"
    );

    let plan = restore.plan(archive.as_ref().map_or(&[], |archive| &archive.topics));
    let mut archive = archive.map(|Archive { recovery, .. }| recovery);
    if let Some(recovery) = &mut archive {
        let folders =
            plan.topics.iter().filter(|topic| topic.source != Source::Backup).flat_map(|topic| &topic.folder);
        for folder in folders {
            recovery.add(folder).await?;
        }
        restore.notes.extend(recovery.notes().into_iter().map(|(topic, note)| format!("{topic}: {note}")));
    }
    let archived = archive.as_ref().map(Recovery::unfinished_topics).unwrap_or_default();
    show_plan(&plan, &restore, &archived, session);

    plan.check(args.accept_missing)?;
    if let Some(recovery) = &mut archive {
        restore.check_groups_in(&archived).await?;
        if options.checks_schemas {
            recovery.check_schemas().await?;
        }
        Box::pin(recovery.check()).await?;
    }

    let others =
        restore.topics.iter().filter(|topic| topic.is_unfinished() && !archived.contains(&topic.name));
    let topics = counted(archived.len() + others.count(), "topic");
    if !session.confirm(args.consent, &format!("restore {topics} from {id}"))? {
        session.report.done_one("would restore", format!("{topics} from {id}"));
        return Ok(());
    }

    if let Some(archive) = &archive {
        Box::pin(archive.execute()).await?;
        restore = Box::pin(Restore::read(&job, &target, &manifest, &options))
            .await
            .context("the archive is restored, but not the backup")?;
    }
    let outcome = watch(&job, session, "offsets", restore.run()).await;
    let Restored { group_count, mut lifted_limits, cuts, notes } = outcome.inspect_err(|_| {
        tracing::warn!(
            "the unfinished topics stay read-only; to continue, run the command again with --backup {id}"
        );
    })?;

    session.report.done_one(
        "restored",
        format!("{topics} and the offsets of {} from {id}", counted(group_count, "group")),
    );
    let cuts =
        cuts.iter().map(|(name, left_out)| row![&*name.topic, name.partition, left_out.start, left_out.end]);
    session.report.table("cuts", "topic partition end end_in_backup", cuts);
    session.report.table("rejected", "not_restored", notes.iter().map(|note| row![note]));
    lifted_limits.extend(archive.iter().flat_map(Recovery::lifted_limits));
    let commands = lifted_limits
        .iter()
        .map(|(name, limits)| row![format!("klamm config set topic {name} {}", limits.join(" "))]);
    session.report.table("retention", "to_expire_records_again", commands);
    if restore.topics.is_empty() || restore.topics.iter().any(|topic| topic.name == topic.original_name()) {
        Tool::Backup.show_next_steps(restore.is_whole, session);
    }
    Ok(())
}

impl RestoreArgs {
    fn options(&mut self) -> Result<RestoreOptions> {
        let mut renames = BTreeMap::new();
        for (old, new) in &self.rename {
            for name in [old, new] {
                check_topic_name(name)
                    .map_err(|error| usage_error(format!("--rename {}: {error}", printable(name))))?;
            }
            if renames.insert(old.clone(), new.clone()).is_some() {
                return Err(usage_error(format!("--rename names {old} twice")));
            }
        }
        if let Some((key, _)) = self.overrides.iter().find(|(key, _)| is_operation_state(key)) {
            return Err(usage_error(format!("--topic-config cannot set {key}")));
        }

        self.topics.default_to(&Vec::from_iter(renames.keys().cloned()))?;
        Ok(RestoreOptions {
            topics: self.topics.filter()?,
            groups: self.groups.filter()?,
            renames,
            names_groups: self.groups.is_explicit(),
            until_ms: self.until,
            replication_factor: self.replication_factor,
            overrides: self.overrides.iter().cloned().collect_ordered(),
            has_acls: self.acls,
            accepts_missing: self.accept_missing,
            names_backup: self.backup.is_some(),
            checks_schemas: !self.no_schema_check,
            uses_archive: self.archive.is_wanted(),
        })
    }

    /// Returns the manifest of the backup to restore, which has every topic that was asked for.
    async fn read_manifest(&self, job: &Job, options: &RestoreOptions) -> Result<Manifest> {
        let repository = &job.repository;
        let manifest = klamm_backup::choose(repository, self.backup, options).await?;
        let id = manifest.summary.id;
        if let Some(pattern) = self.groups.unmatched(&manifest.group_ids()) {
            bail!("no group of the backup {id} matches {pattern}; an earlier --backup may have it");
        }

        let unmatched =
            |manifest: &Manifest| self.topics.unmatched(&Vec::from_iter(manifest.topics.keys().cloned()));
        let mut names = Vec::from_iter(manifest.topics.keys().cloned());
        if self.archive.is_wanted() {
            names.extend(manifest.other_topics.keys().cloned());
        }
        let Some(pattern) = self.topics.unmatched(&names) else { return Ok(manifest) };
        for other in repository.backups().await?.into_iter().rev().filter(|other| *other != id) {
            if repository.manifest(other).await.is_ok_and(|manifest| unmatched(&manifest).is_none()) {
                bail!(
                    "no topic of the backup {id} matches {pattern}; for the newest one that has it, add --backup {other}"
                );
            }
        }
        bail!("no topic of the backup {id} matches {pattern}; see `klamm backup list --backup {id}`")
    }
}

fn show_plan(plan: &Plan, restore: &Restore<'_>, archived: &[String], session: &mut Session) {
    for setback in &restore.setbacks {
        tracing::warn!("{}", printable(setback));
    }

    let rows = plan.topics.iter().map(|planned| {
        let topic = restore.topics.iter().find(|topic| topic.name == planned.name);
        let action = match topic.map_or(Stage::Archived, |topic| topic.stage) {
            _ if archived.contains(&planned.name) => "create",
            Stage::Behind => "add the records after the archive",
            Stage::Archived => "set the positions",
            Stage::Absent => "create",
            Stage::Empty => "fill",
            Stage::Begun => "continue",
            Stage::Finished => "none, already restored",
        };
        let source = match planned.source {
            Source::Backup => "backup",
            Source::Archive => "archive",
            Source::ArchiveThenBackup => "archive, then backup",
        };
        row![
            planned.name,
            topic.map_or(&*planned.name, |topic| topic.original_name()),
            topic.map(|topic| topic.backup.partitions.len()),
            topic.map(|topic| topic.replication_factor),
            topic.map(|topic| topic.backup.size_bytes()),
            action,
            source
        ]
    });
    session.report.table("plan", "topic from partitions replicas size_bytes action source", rows);
    show_losses(plan, session);
    session.report.table("notes", "note", restore.notes.iter().map(|note| row![note]));
}
