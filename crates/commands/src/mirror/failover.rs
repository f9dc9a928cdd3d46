//! `klamm mirror failover`.

use anyhow::{Result, ensure};
use klamm_mirror::{Finding, Kind, Standby};

use super::status::{ensure_none, show_findings, show_positions};
use crate::inventory::Tool;
use crate::support::name_filters::Topics;
use crate::support::session::Session;

pub(super) async fn run(topics: &Topics, is_dry_run: bool, session: &mut Session) -> Result<()> {
    let mut standby = Standby::read(session.admin().await?, &topics.filter()?).await?;
    let read_only = standby.read_only();
    let mut findings = standby.findings();
    if !is_dry_run {
        findings.extend(standby.promote().await);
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
