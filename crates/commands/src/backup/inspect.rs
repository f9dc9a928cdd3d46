//! `klamm backup list`, `verify` and `export`, which only read the store.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use klamm_backup::{BackupId, Summary};
use klamm_client::Error;

use super::store::{Pace, StoreArgs, watch};
use crate::apply::print_declaration;
use crate::remote::StoreOpener;
use crate::support::report::row;
use crate::support::session::Session;
use crate::support::spec::{self, now_ms};

#[derive(Args)]
pub(super) struct List {
    #[command(flatten)]
    store: StoreArgs,
    /// List the partitions in this backup.
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    /// List the groups' positions in that backup, or else in the newest.
    #[arg(long, conflicts_with = "max_age")]
    positions: bool,
    /// Fail unless a backup without gaps began within this time, such as 26h.
    #[arg(long, value_name = "DURATION", value_parser = spec::duration, conflicts_with = "backup")]
    max_age: Option<Duration>,
}

#[derive(Args)]
pub(super) struct Verify {
    #[command(flatten)]
    store: StoreArgs,
    /// The backup to verify [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    /// Verify every backup.
    #[arg(long, conflicts_with = "backup")]
    all: bool,
    #[command(flatten)]
    pace: Pace,
}

#[derive(Args)]
pub(super) struct Export {
    #[command(flatten)]
    store: StoreArgs,
    /// The backup to print [default: the newest]
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
}

pub(super) async fn list(args: List, open: StoreOpener, session: &mut Session) -> Result<()> {
    let job = args.store.open(open)?;
    if args.backup.is_some() || args.positions {
        let manifest = job.repository.manifest(job.repository.find(args.backup).await?).await?;
        if args.positions {
            let rows = manifest
                .positions()
                .into_iter()
                .map(|(id, name, offset)| row![id, &*name.topic, name.partition, offset]);
            session.report.table("positions", "group topic partition offset", rows);
            return Ok(());
        }

        let rows = manifest.partitions().map(|(name, partition)| {
            row![&*name.topic, name.partition, partition.start, partition.end, partition.size_bytes()]
        });
        session.report.table("partitions", "topic partition start end size_bytes", rows);
        session.report.table(
            "gaps",
            "gap",
            [manifest.gaps(), manifest.missed()].concat().iter().map(|gap| row![gap]),
        );
        return Ok(());
    }

    let ids = job.repository.backups().await?;
    let mut summaries = Vec::new();
    for (id, summary) in ids.iter().zip(job.repository.summaries(&ids).await) {
        match summary {
            Ok(summary) => summaries.push(summary),
            Err(error) => session.report.fail(id, &Error::Invalid(error.to_string())),
        }
    }
    show_summaries(&summaries, session);

    let has_recent = |age: Duration| {
        summaries.iter().any(|summary| {
            summary.gap_count == 0 && u128::from(now_ms().abs_diff(summary.began_at_ms)) <= age.as_millis()
        })
    };
    ensure!(args.max_age.is_none_or(has_recent), "no backup without gaps began within the --max-age");
    Ok(())
}

pub(super) async fn verify(args: Verify, open: StoreOpener, session: &mut Session) -> Result<()> {
    let job = args.pace.apply_to(args.store.open(open)?);
    let ids = if args.all {
        job.repository.backups().await?
    } else {
        vec![job.repository.find(args.backup).await?]
    };
    let results = watch(&job, session, "objects", Box::pin(klamm_backup::verify(&job, &ids))).await?;

    for result in &results {
        for fault in &result.faults {
            session.report.fail(result.id, &Error::Invalid(fault.clone()));
        }
    }
    let rows = results
        .iter()
        .map(|result| row![result.id, result.object_count, result.size_bytes, result.faults.len()]);
    session.report.table("verified", "backup objects size_bytes faults", rows);
    if results.last().is_some_and(|newest| !newest.faults.is_empty()) {
        tracing::warn!(
            "later backups can share a damaged object; `klamm backup create --full` copies everything again"
        );
    }
    session.report.has_any_success = results.iter().any(|result| result.faults.is_empty());
    Ok(())
}

pub(super) async fn export(args: Export, open: StoreOpener, session: &mut Session) -> Result<()> {
    let job = args.store.open(open)?;
    let manifest = job.repository.manifest(job.repository.find(args.backup).await?).await?;
    for omission in manifest.omissions {
        session.report.fail("the backup lacks", &Error::Invalid(omission));
    }
    print_declaration(&manifest.declaration, session)
}

pub(super) fn show_summaries(summaries: &[Summary], session: &mut Session) {
    let rows = summaries.iter().map(|summary| {
        let Summary {
            id,
            cluster_id,
            began_at_ms,
            topic_count,
            group_count,
            size_bytes,
            read_bytes,
            gap_count,
        } = summary;
        let began = jiff::Timestamp::from_millisecond(*began_at_ms).ok().map(|time| format!("{time:.0}"));
        row![id, began, cluster_id, topic_count, group_count, size_bytes, read_bytes, gap_count]
    });
    session.report.table("backups", "backup began cluster topics groups size_bytes read_bytes gaps", rows);
}
