//! `klamm backup create`.

use anyhow::Result;
use clap::Args;
use klamm_backup::CreateOptions;
use klamm_client::{Bootstrap, Error};
use rustix::fs::Mode;
use rustix::process::umask;

use super::inspect::show_summaries;
use super::store::{Pace, StoreArgs, watch};
use crate::remote::StoreOpener;
use crate::support::name_filters::{Groups, Topics};
use crate::support::report::printable;
use crate::support::session::Session;

#[derive(Args)]
pub(super) struct Create {
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    topics: Topics,
    #[command(flatten)]
    groups: Groups,
    /// The schema registry's topic, which is copied last, and with any selection unless it is excluded.
    #[arg(long, value_name = "NAME", default_value = "_schemas")]
    schemas_topic: String,
    /// Copy everything again, so that this backup shares no object with earlier ones.
    #[arg(long)]
    full: bool,
    /// Go ahead although the earlier backups at this URL are of another cluster or a wider selection.
    #[arg(long)]
    accept_other_topics: bool,
    #[command(flatten)]
    pace: Pace,
}

pub(super) async fn run(args: Create, open: StoreOpener, session: &mut Session) -> Result<()> {
    let job = args.pace.apply_to(args.store.open(open)?);
    let options = CreateOptions {
        // Records are of no use without their schemas.
        topics: args.topics.filter()?.and(&args.schemas_topic),
        groups: args.groups.filter()?,
        schemas_topic: args.schemas_topic,
        is_full: args.full,
        accepts_other_topics: args.accept_other_topics,
    };

    let names = Vec::from_iter(session.admin().await?.list_topics().await?.into_keys());
    let unmatched = args.topics.unmatched(&names);
    let is_any_selected =
        args.topics.filter().is_ok_and(|filter| names.iter().any(|name| filter.contains(name)));
    anyhow::ensure!(is_any_selected || options.topics.selects_any_name(), "no topic matches --topics");

    // The records may be confidential, so other users must not read a directory of backups.
    umask(umask(Mode::RWXO) | Mode::RWXO);
    let source = Bootstrap::from(&session.properties);
    let manifest =
        watch(&job, session, "offsets", Box::pin(klamm_backup::create(&job, &source, &options))).await?;
    for omission in &manifest.omissions {
        tracing::warn!("the backup lacks {}", printable(omission));
    }

    let mut losses = manifest.gaps();
    losses.extend(manifest.transactions.doubt());
    losses.extend(
        manifest.missed().iter().map(|loss| format!("{loss}; back up more often, or use --exclude-topics")),
    );
    losses.extend(unmatched.map(|pattern| format!("no topic matches {pattern}")));
    losses.extend(
        args.groups
            .unmatched(&manifest.group_ids())
            .map(|pattern| format!("no group with offsets matches {pattern}")),
    );
    for loss in losses {
        session.report.fail("the backup is incomplete", &Error::Invalid(loss));
    }
    show_summaries(&[manifest.summary], session);
    Ok(())
}
