//! `klamm mirror status`, and the tables that the other commands share with it.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use klamm_client::Error;
use klamm_mirror::{Clusters, CopyPosition, Finding, Kind, PartitionStatus, Standby, Survey};
use klamm_util::sort::SharedSort;

use super::source::Source;
use crate::support::report::{abbreviate, printable, row};
use crate::support::session::Session;

/// How many names an error message lists.
pub(super) const NAMES_MAX: usize = 10;

pub(super) async fn run(source: &Source, session: &mut Session) -> Result<()> {
    let clusters = connect_or_show_target(source, session).await?;
    let mut survey = Survey::take(&clusters).await?;
    survey.check_mirror(&clusters).await;

    show_topics(&survey, session)?;
    show_findings(&survey.findings, session);
    ensure_none(&survey.findings, "these have problems")
}

/// Connects to both clusters. If only the target responds, this shows what it knows before it fails.
pub(super) async fn connect_or_show_target(source: &Source, session: &mut Session) -> Result<Clusters> {
    let error = match source.connect(session).await {
        Err(error)
            if matches!(
                error.downcast_ref().map(Error::root_cause),
                Some(Error::Network { .. } | Error::TimedOut { .. })
            ) =>
        {
            error
        }
        result => return result,
    };

    let standby = Standby::read(session.admin().await?, &source.selected.filter()?).await?;
    show_positions(&standby.positions().await, session);
    Err(error.context("cannot reach the source; `klamm mirror failover` takes over without it"))
}

pub(super) fn show_topics(survey: &Survey, session: &mut Session) -> Result<()> {
    let mut topics: BTreeMap<&str, Vec<PartitionStatus>> = BTreeMap::new();
    for (partition, status) in &survey.partitions {
        topics.entry(&partition.topic).or_default().push(*status);
    }
    ensure!(
        !topics.is_empty() || survey.findings.iter().any(|finding| finding.kind != Kind::Warning),
        "no topic of the source matches"
    );

    let rows = topics.iter().map(|(topic, partitions)| {
        let lag: i64 = partitions.iter().map(PartitionStatus::lag).sum();
        let lag_seconds = partitions.iter().map(|status| status.lag_ms / 1000).max();
        row![topic, partitions.len(), lag, lag_seconds, partitions.iter().any(|status| status.is_promoted)]
    });
    session.report.table("topics", "topic partitions lag lag_seconds promoted", rows);
    Ok(())
}

pub(super) fn show_positions(positions: &[CopyPosition], session: &mut Session) {
    let time = |ms: Option<i64>| Some(jiff::Timestamp::from_millisecond(ms?).ok()?.to_string());
    let rows = positions.iter().map(|position| {
        let missing = position.source_end.zip(position.end).map(|(source_end, end)| source_end - end);
        row![
            position.partition.to_string(),
            position.end,
            missing,
            time(position.complete_at_ms),
            time(position.groups_at_ms),
            position.removed_count
        ]
    });
    session.report.table(
        "positions",
        "partition copied_to missing_at_least complete_at groups_at rolled_back",
        rows,
    );
}

/// Lists the problems in a table, and logs the warnings.
pub(super) fn show_findings(findings: &[Finding], session: &mut Session) {
    let (warnings, problems): (Vec<_>, Vec<_>) =
        findings.iter().partition(|finding| finding.kind == Kind::Warning);
    let row = |finding: &&Finding| row![finding.subject, finding.message];
    // Scripts read the subject from the field `partition`.
    let columns = if session.report.is_json { "partition problem" } else { "subject problem" };
    session.report.table("problems", columns, problems.iter().map(row));

    if session.report.is_json {
        session.report.table("warnings", "subject warning", warnings.iter().map(row));
    } else {
        warnings.iter().for_each(|warning| tracing::warn!("{}", printable(&warning.to_string())));
    }
}

/// Fails if there are other findings than warnings, and lists their subjects after `verdict`.
pub(super) fn ensure_none(findings: &[Finding], verdict: &str) -> Result<()> {
    let mut subjects: Vec<String> = findings
        .iter()
        .filter(|finding| finding.kind != Kind::Warning)
        .map(|finding| printable(&finding.subject))
        .collect();
    subjects.shared_sort();
    subjects.dedup();
    ensure!(subjects.is_empty(), "{verdict}: {}", abbreviate(&subjects, NAMES_MAX));
    Ok(())
}
