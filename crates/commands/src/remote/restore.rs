//! `klamm remote restore`: creates topics from the store alone.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use clap::Args;
use klamm_backup::Plan;
use klamm_protocol::ids::TopicId;
use klamm_util::sort::SharedSort;

use super::recovery::{Recovery, RecoveryOptions};
use super::sources::{self, Source};
use super::store::{StoreArgs, StoreOpener};
use crate::inventory::Tool;
use crate::support::report::{counted, row};
use crate::support::session::{Consent, Session};

pub(super) const EXAMPLES: &str = "\
Examples:
  klamm remote restore                             list the topics in the store
  klamm remote restore orders                      bring back a deleted topic, or read another cluster's
  klamm remote restore orders --as orders-old      use another name
  klamm remote restore --all --take-over           replace a lost cluster that has no backup

No object is copied. A restored topic has unlimited retention. If the command is interrupted, run it again.";

#[derive(Args)]
pub(super) struct Restore {
    #[command(flatten)]
    options: RecoveryOptions,
    /// Go ahead despite the losses in the plan. Where offsets are missing, consumers get an error, and can seek past them.
    #[arg(long)]
    accept_missing: bool,
    /// Restore another cluster's topics although this cluster's schema registry may have given their schemas' IDs to others.
    #[arg(long)]
    no_schema_check: bool,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(args: Restore, open: StoreOpener, session: &mut Session) -> Result<()> {
    let (config, archive) = args.store.open(open, session).await?;
    let sources = sources::find(&archive).await?;
    ensure!(!sources.is_empty(), "{config} has no topic; check the URL");
    if args.options.topics.is_empty() && !args.options.all {
        list(&sources, session);
        return Ok(());
    }

    let is_whole = args.options.all;
    let mut recovery = Recovery::new(args.options, session.admin().await?, archive, sources).await?;
    let count = recovery.add_requested().await?;
    if count == 0 {
        session.hint("this cluster already has all of the store's topics");
    }

    session.report.table(
        "plan",
        "topic partition start end segments size_bytes newest_record",
        recovery.plan_rows(),
    );
    session.report.table(
        "notes",
        "topic note",
        recovery.notes().iter().map(|(topic, note)| row![topic, note]),
    );
    let plan = recovery.plan();
    show_losses(&plan, session);

    if !args.no_schema_check {
        recovery.check_schemas().await?;
    }
    plan.check(args.accept_missing)?;
    recovery.check().await?;
    if session.confirm(args.consent, &format!("restore {}", counted(count, "topic")))? {
        let restored = recovery.execute().await?;
        session.report.table(
            "restored",
            "restored id",
            restored.iter().map(|(name, id)| row![name, id.to_string()]),
        );
        if is_whole {
            Tool::Archive.show_next_steps(true, session);
        }
    }
    Ok(())
}

pub(crate) fn show_losses(plan: &Plan, session: &mut Session) {
    let rows = plan.all_losses().map(|loss| row![loss.count, loss.cause.needs_consent(), loss.text]);
    session.report.table("losses", "offsets needs_accept_missing loss", rows);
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
