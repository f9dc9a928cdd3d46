//! `klamm cluster health` and `klamm cluster can-stop`. Neither changes anything.

use anyhow::{Result, bail};
use klamm_client::Admin;
use klamm_util::ordered::CollectOrdered;

use super::quorum::QuorumState;
use super::state::{ClusterState, min_isrs};
use super::waiting::{POLL_INTERVAL, is_transient, pause};
use super::{rates, throttle, verdicts};
use crate::support::exit::format_error;
use crate::support::report::row;
use crate::support::session::Session;

#[derive(Default)]
struct Findings {
    problems: Vec<String>,
    warnings: Vec<String>,
}

pub(crate) async fn health(waits: bool, admin: &Admin, session: &mut Session) -> Result<()> {
    let check = async || {
        let (cluster, conditions, unrestored) = tokio::try_join!(
            ClusterState::fetch(admin),
            conditions(admin),
            rates::unrestored_brokers(admin)
        )?;
        let quorum = QuorumState::fetch(admin, &cluster).await?;
        let stale_throttles = throttle::stale_topics(admin, &cluster.running_moves()).await?;

        let warnings = [
            conditions.warnings,
            verdicts::warnings(&cluster, &stale_throttles),
            verdicts::single_points_of_failure(&cluster, &quorum.voters()),
            Vec::from_iter(verdicts::leftover_rates(&cluster, &unrestored)),
        ];
        Ok(Findings {
            problems: [conditions.problems, verdicts::problems(&cluster, &quorum.voters())].concat(),
            warnings: warnings.concat(),
        })
    };

    if !report(check, waits, session).await? {
        bail!("the cluster is not healthy");
    }
    session.report.done_one("the cluster is", "healthy");
    Ok(())
}

/// Returns what the brokers report about themselves.
async fn conditions(admin: &Admin) -> Result<Findings> {
    let mut findings = Findings::default();
    for (id, reported) in admin.broker_conditions().await? {
        if let Err(error) = &reported {
            findings.problems.push(format!("broker {id} does not report its condition: {error}"));
        }
        for condition in reported.into_iter().flatten() {
            let list = if condition.is_problem { &mut findings.problems } else { &mut findings.warnings };
            list.push(format!("broker {id}: {}", condition.message));
        }
    }
    Ok(findings)
}

pub(crate) async fn can_stop(
    node: i32,
    waits: bool,
    allows_downtime: bool,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let check = async || {
        let cluster = ClusterState::fetch(admin).await?;
        let quorum = QuorumState::fetch(admin, &cluster).await?;
        cluster.require_node(node, &quorum.node_ids())?;
        let min_isrs =
            min_isrs(admin, cluster.partitions.keys().map(|name| &*name.topic).collect_ordered()).await?;
        let problems =
            verdicts::reasons_not_to_stop(&cluster, &quorum.voters(), &min_isrs, node, allows_downtime);
        Ok(Findings { problems, warnings: Vec::new() })
    };
    if !report(check, waits, session).await? {
        bail!("node {node} cannot stop now");
    }
    session.report.done_one("it is safe to stop node", node);
    Ok(())
}

/// Runs `check`, until it finds no problem if `waits` is set. Reports the findings and returns whether the
/// check passed.
async fn report(
    check: impl AsyncFn() -> Result<Findings>,
    waits: bool,
    session: &mut Session,
) -> Result<bool> {
    let mut last_problem = None;
    let findings = loop {
        let findings = match check().await {
            Err(error) if is_transient(&error) => {
                let problem =
                    format!("the quorum has no leader, or cannot be reached: {}", format_error(&error));
                Findings { problems: vec![problem], warnings: Vec::new() }
            }
            findings => findings?,
        };

        let Some(problem) = findings.problems.first().filter(|_| waits) else { break findings };
        if last_problem.as_ref() != Some(problem) {
            session.hint(format_args!("waiting: {problem}"));
            last_problem = Some(problem.clone());
        }
        pause(POLL_INTERVAL * 2, "the check has not passed").await?;
    };

    let problems = findings.problems.iter().map(|problem| row!["problem", problem]);
    session.report.table(
        "findings",
        "level finding",
        problems.chain(findings.warnings.iter().map(|warning| row!["warning", warning])),
    );
    Ok(findings.problems.is_empty())
}
