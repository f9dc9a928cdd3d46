//! `klamm cluster health` and `klamm cluster can-stop`. Neither changes anything.

use anyhow::{Result, bail};
use futures_util::future::LocalBoxFuture;
use klamm_admin::cluster::health::{Findings, Level, NO_QUORUM, is_transient};
use klamm_admin::cluster::quorum::QuorumState;
use klamm_admin::cluster::state::{ClusterState, min_isrs};
use klamm_admin::cluster::verdicts;
use klamm_client::{Admin, Error};
use klamm_util::ordered::CollectOrdered;

use super::waiting::{POLL_INTERVAL, pause};
use crate::support::report::row;
use crate::support::session::Session;

pub(crate) async fn health(waits: bool, admin: &Admin, session: &mut Session) -> Result<()> {
    let findings = report(&|| Box::pin(async { Ok(Findings::fetch(admin).await) }), waits, session).await?;
    if findings.first(Level::Problem).is_some() {
        bail!("the cluster is not healthy");
    }
    if let Some(gap) = findings.first(Level::Unknown) {
        bail!("it is not known whether the cluster is healthy, because {gap}");
    }
    session.report.done_one("the cluster is", "healthy");
    Ok(())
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

        let mut findings = Findings::default();
        findings.add_all(
            Level::Problem,
            verdicts::reasons_not_to_stop(&cluster, &quorum.voters(), &min_isrs, node, allows_downtime),
        );
        Ok(findings)
    };
    if report(&|| Box::pin(check()), waits, session).await?.first(Level::Problem).is_some() {
        bail!("node {node} cannot stop now");
    }
    session.report.done_one("it is safe to stop node", node);
    Ok(())
}

/// Runs `check` and reports its findings. If `waits` is set, repeats it while it finds something that may pass.
async fn report<'a>(
    check: &dyn Fn() -> LocalBoxFuture<'a, Result<Findings, Error>>,
    waits: bool,
    session: &mut Session,
) -> Result<Findings> {
    let mut last_reason = String::new();
    let findings = loop {
        let findings = match check().await {
            Err(error) if is_transient(&error) => {
                let mut findings = Findings::default();
                findings.add(Level::Problem, NO_QUORUM.to_owned(), Some(&error));
                findings
            }
            findings => findings?,
        };

        let passing_gap =
            findings.first(Level::Unknown).filter(|gap| gap.cause.as_ref().is_some_and(is_transient));
        let Some(reason) = findings.first(Level::Problem).or(passing_gap).filter(|_| waits) else {
            break findings;
        };
        if last_reason != reason.text {
            session.hint(format_args!("waiting: {reason}"));
            last_reason.clone_from(&reason.text);
        }
        pause(POLL_INTERVAL * 2, "the check has not passed").await?;
    };

    let rows = findings.all().iter().map(|finding| row![finding.level.name(), finding.to_string()]);
    session.report.table("findings", "level finding", rows);
    Ok(findings)
}
