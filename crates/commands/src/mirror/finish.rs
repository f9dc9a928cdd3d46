//! `klamm mirror finish`, which promotes the copies only if nothing is missing.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use klamm_mirror::{Clusters, Cutover, GroupReport, Kind, Survey};
use klamm_util::sort::SharedSort;
use tokio::time::Instant;

use super::status::{NAMES_MAX, ensure_none, show_findings, show_topics};
use crate::support::report::{abbreviate, row};
use crate::support::session::Session;
use crate::support::spec;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub struct FinishOptions {
    /// How long the source must have had no writes and no commits.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = spec::duration)]
    idle: Duration,
    /// How long to wait for that.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = spec::duration)]
    wait: Duration,
    /// Which offsets a group gets if it is ahead on the target, or has members there [default: fail and name it]
    #[arg(long, value_name = "SIDE")]
    prefer: Option<Side>,
    /// Promote the copies despite these kinds of problem.
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    accept: Vec<Acceptable>,
    /// Copy the group offsets and make all checks, but leave the copies read-only.
    #[arg(long)]
    check: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Side {
    Source,
    Target,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Acceptable {
    /// Records that the copy lacks, and keys that the source has deleted.
    Gaps,
    /// Groups whose offsets or settings cannot be copied.
    Groups,
    /// ACLs that differ or cannot be read.
    Acls,
}

impl Acceptable {
    fn of(kind: Kind) -> Option<Self> {
        match kind {
            Kind::Gaps => Some(Self::Gaps),
            Kind::Groups => Some(Self::Groups),
            Kind::Acls => Some(Self::Acls),
            Kind::Stopped | Kind::Waiting | Kind::Warning => None,
        }
    }
}

pub(super) async fn run(clusters: &Clusters, options: &FinishOptions, session: &mut Session) -> Result<()> {
    let mut cutover = Cutover::new(clusters, options.prefer == Some(Side::Source));
    let settled = wait_until_settled(clusters, &mut cutover, options, session).await?;

    // The notes are read before the offsets, so only another survey is sure to have those of the last batches.
    let (audited, groups_before) = cutover.poll().await?;
    let audit = cutover.audit(&audited).await?;
    // The audit can take long.
    let (mut survey, groups) = cutover.poll().await?;
    if let Some(activity) = describe_activity(&settled, &audited, &groups_before)
        .or_else(|| describe_activity(&settled, &survey, &groups))
    {
        bail!("{activity}");
    }

    let mut findings = [survey.findings.clone(), groups.failures.clone(), audit.findings].concat();
    findings.extend(survey.behind().iter().map(|name| Kind::Waiting.about(name, "it is no longer complete")));
    findings.shared_sort();
    findings.dedup();
    for finding in findings
        .iter_mut()
        .filter(|finding| Acceptable::of(finding.kind).is_some_and(|kind| options.accept.contains(&kind)))
    {
        finding.kind = Kind::Warning;
    }

    let mut flags: Vec<String> = findings
        .iter()
        .filter_map(|finding| Some(Acceptable::of(finding.kind)?.to_possible_value()?.get_name().to_owned()))
        .collect();
    flags.dedup();
    let advice = if flags.is_empty() {
        String::new()
    } else {
        format!(" (--accept {} overrides that)", flags.join(","))
    };
    let mut verdict =
        ensure_none(&findings, &format!("nothing was promoted{advice}, because these have problems"))
            .and_then(|()| check_groups(&groups, options));

    if verdict.is_ok() && !options.check && !survey.partitions.is_empty() {
        findings.extend(cutover.promote(&survey).await?);
        verdict = ensure_none(&findings, "do not move the clients yet, because these have problems");
        survey.partitions.values_mut().for_each(|status| status.is_promoted |= verdict.is_ok());
    }

    show_topics(&survey, session)?;
    session.report.table(
        "copied",
        "consumer_groups share_groups acls",
        [row![groups.consumer_count, groups.share_count, audit.acl_count]],
    );
    show_findings(&findings, session);
    verdict?;
    if options.check {
        session.report.done_one("checked:", "the copies are ready, and still read-only");
    } else {
        session.report.done_one(
            "finished:",
            "point the clients at the target, and stop `klamm mirror run` unless it copies other topics",
        );
    }
    Ok(())
}

/// Waits until the source is idle and its records have been copied.
async fn wait_until_settled(
    clusters: &Clusters,
    cutover: &mut Cutover<'_>,
    options: &FinishOptions,
    session: &mut Session,
) -> Result<Survey> {
    let (mut survey, _) = cutover.poll().await?;
    let mut active_at = Instant::now();
    let deadline = active_at + options.wait.max(options.idle);
    let mut activity = String::new();
    let has = |survey: &Survey, kind: Kind| survey.findings.iter().any(|finding| finding.kind == kind);

    let is_active = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (next, groups) = cutover.poll().await?;
        let now = Instant::now();
        if let Some(description) = describe_activity(&survey, &next, &groups) {
            active_at = now;
            activity = description;
        }
        survey = next;

        let is_idle = now > active_at && now - active_at >= options.idle;
        if has(&survey, Kind::Stopped) {
            break false;
        } else if is_idle && survey.behind().is_empty() && !has(&survey, Kind::Waiting) {
            return Ok(survey);
        } else if now >= deadline {
            break !is_idle;
        }
    };

    survey.check_mirror(clusters).await;
    show_topics(&survey, session)?;
    show_findings(&survey.findings, session);
    ensure!(!is_active, "{activity}");
    let open = survey.open_transactions(clusters).await?;
    ensure!(open.is_empty(), "transactions are still open on the source: {}", abbreviate(&open, NAMES_MAX));
    ensure_none(&survey.findings, "nothing was promoted, because these have problems")?;
    bail!("these partitions are still behind: {}", abbreviate(&survey.behind(), NAMES_MAX))
}

fn check_groups(groups: &GroupReport, options: &FinishOptions) -> Result<()> {
    ensure!(
        groups.differing.is_empty() || options.prefer == Some(Side::Target),
        "these groups have other offsets on the target: {}. To keep those, pass --prefer target. To overwrite them, stop the \
         groups' members there and pass --prefer source",
        abbreviate(&groups.differing, NAMES_MAX)
    );
    Ok(())
}

/// Names the partitions that were written and the groups that were active on the source between two surveys.
fn describe_activity(before: &Survey, after: &Survey, groups: &GroupReport) -> Option<String> {
    let written = after.partitions.iter().filter(|(name, status)| {
        before.partitions.get(name).is_none_or(|old| old.source_end != status.source_end)
    });
    let written: Vec<_> = written.map(|(name, _)| name).collect();

    let writers = (!written.is_empty())
        .then(|| format!("producers are still writing to the source: {}", abbreviate(&written, NAMES_MAX)));
    let readers = (!groups.reading.is_empty()).then(|| {
        format!("groups are still reading from the source: {}", abbreviate(&groups.reading, NAMES_MAX))
    });
    writers.into_iter().chain(readers).reduce(|first, second| format!("{first}; {second}"))
}
