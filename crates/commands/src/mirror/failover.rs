//! `klamm mirror failover`.

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use klamm_mirror::{Finding, Kind, PartialTransactions, Standby};

use super::status::{ensure_none, show_findings, show_positions};
use crate::inventory::Tool;
use crate::support::name_filters::Topics;
use crate::support::session::Session;

#[derive(Args)]
pub struct Failover {
    #[command(flatten)]
    topics: Topics,
    /// What to do if no recent state of the copies has every transaction whole. By default, the command then refuses.
    #[arg(long, value_name = "CHOICE")]
    partial_transactions: Option<Choice>,
    /// Only show how far each partition has got.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Choice {
    /// Remove all records after the last such state, however old it is.
    Drop,
    /// Remove nothing, even if there is such a state.
    Keep,
}

pub(super) async fn run(args: &Failover, session: &mut Session) -> Result<()> {
    let is_dry_run = args.dry_run;
    let choice = match args.partial_transactions {
        None => PartialTransactions::DropIfRecent,
        Some(Choice::Drop) => PartialTransactions::Drop,
        Some(Choice::Keep) => PartialTransactions::Keep,
    };
    let mut standby = Standby::read(session.admin().await?, &args.topics.filter()?).await?;
    let read_only = standby.read_only();
    let mut findings = standby.findings();
    if let Err(error) = standby.plan(choice).await {
        show_positions(&standby.positions().await, session);
        return Err(error).context("nothing was changed");
    }
    if !is_dry_run {
        findings
            .extend(standby.fail_over(choice).await.context("the failover has not finished; run it again")?);
    }

    let positions = standby.positions().await;
    show_positions(&positions, session);
    show_findings(&findings, session);
    ensure!(
        !positions.is_empty(),
        "no selected topic of this cluster is a mirrored copy; -b must name the standby, and --topics its own names. Copies by \
         earlier releases are always writable"
    );
    let remaining = standby.read_only();
    for topic in read_only.iter().filter(|topic| !remaining.contains(topic)) {
        session.report.done_one("promoted", topic);
    }

    if !is_dry_run {
        Tool::Mirror.show_next_steps(true, session);
    }

    // A failover goes ahead with the records that there are.
    let failures: Vec<Finding> = findings.into_iter().filter(|finding| finding.kind != Kind::Gaps).collect();
    ensure_none(&failures, "these may not be writable yet, so run the command again")
}
