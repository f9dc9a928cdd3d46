//! `klamm cluster controller`, which changes the voters of a dynamic quorum.

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use klamm_admin::cluster::quorum::QuorumState;
use klamm_admin::cluster::state::{ClusterState, broker_settings, settings_by_broker};
use klamm_admin::cluster::verdicts::reason_to_keep_voter;
use klamm_client::Admin;
use klamm_client::admin::ControllerEndpoint;
use klamm_protocol::error_code::ErrorCode as Code;

use super::waiting::retrying;
use crate::support::exit::print_stderr;
use crate::support::report::row;
use crate::support::session::{Consent, Session};

/// The setting that keeps a node from asking to become a voter.
const DECOMMISSIONED: &str = "klamm.decommissioned.directory.id";

#[derive(Subcommand)]
pub enum ControllerCommand {
    /// Make a running controller a voter.
    Add {
        node: i32,
        /// The controller's listeners. Required for a node that is not also a broker.
        #[arg(long = "endpoint", value_name = "NAME://HOST:PORT", value_delimiter = ',')]
        endpoints: Vec<ControllerEndpoint>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove a voter from the quorum. The node keeps running.
    Remove {
        node: i32,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(crate) async fn run(command: ControllerCommand, admin: &Admin, session: &mut Session) -> Result<()> {
    let cluster = ClusterState::fetch(admin).await?;
    let quorum = QuorumState::fetch(admin, &cluster).await?;
    let (ControllerCommand::Add { node, .. } | ControllerCommand::Remove { node, .. }) = command;
    cluster.require_node(node, &quorum.node_ids())?;

    match (command, quorum.voter(node)) {
        (ControllerCommand::Add { .. }, Some(_)) => session.report.done_one("already a voter: node", node),
        (ControllerCommand::Remove { .. }, None) => session.report.done_one("not a voter: node", node),
        (ControllerCommand::Add { mut endpoints, consent, .. }, None) => {
            require_dynamic(&quorum)?;
            let observer = quorum
                .running_observer(node)
                .with_context(|| format!("node {node} is not running; start it first"))?;
            if endpoints.is_empty() {
                endpoints = configured_endpoints(admin, &cluster, node).await?;
            }

            let addresses: Vec<_> = endpoints
                .iter()
                .map(|endpoint| format!("{}://{}:{}", endpoint.listener, endpoint.host, endpoint.port))
                .collect();
            session.report.table(
                "plan",
                "node directory endpoints",
                [row![node, observer.directory_id, addresses]],
            );

            if session.confirm(consent, &format!("make node {node} a voter"))? {
                retrying(async || {
                    ignoring(
                        admin.add_voter(node, &observer.directory_id, &endpoints).await,
                        &[Code::DuplicateVoter],
                    )
                })
                .await?;
                session.report.done_one("added voter", node);
                // Adding a voter needs no permission to change settings, and the setting has no effect on a voter.
                if let Err(error) = set_decommissioned(admin, node, None).await {
                    tracing::info!("cannot clear {DECOMMISSIONED}: {error}");
                }
            }
        }
        (ControllerCommand::Remove { consent, .. }, Some(voter)) => {
            check_removal(&quorum, node)?;
            session.report.table(
                "plan",
                "node directory endpoints",
                [row![node, voter.directory_id, voter.endpoints]],
            );
            if session.confirm(consent, &format!("remove node {node} from the quorum"))? {
                remove_voter(admin, &cluster, node, session).await?;
            }
        }
    }
    Ok(())
}

/// Fails if `node` is a voter that cannot be removed.
pub(super) fn check_removal(quorum: &QuorumState, node: i32) -> Result<()> {
    if quorum.voter(node).is_none() {
        return Ok(());
    }
    if let Some(reason) = reason_to_keep_voter(&quorum.voters(), node) {
        bail!(reason);
    }
    require_dynamic(quorum)
}

/// Removes `node` if it is still a voter. The quorum is checked again, because it may have changed.
pub(super) async fn remove_voter(
    admin: &Admin,
    cluster: &ClusterState,
    node: i32,
    session: &mut Session,
) -> Result<()> {
    let was_voter = retrying(async || {
        let quorum = QuorumState::fetch(admin, cluster).await?;
        check_removal(&quorum, node)?;
        let Some(voter) = quorum.voter(node) else { return Ok(false) };
        ignoring(admin.remove_voter(node, &voter.directory_id).await, &[Code::VoterNotFound])?;
        Ok(true)
    });
    if was_voter.await? {
        session.report.done_one("removed voter", node);
        print_stderr(format_args!(
            "Update controller.quorum.bootstrap.servers on every node, so that it lists the current voters and not node {node}."
        ));
    }
    Ok(())
}

/// Sets or clears the ID of the metadata directory with which `node` must not ask to become a voter. Returns `false` if
/// no broker knows that setting.
pub(super) async fn set_decommissioned(admin: &Admin, node: i32, directory_id: Option<&str>) -> Result<bool> {
    retrying(async || {
        let mut brokers = settings_by_broker(admin, &[DECOMMISSIONED]).await?.successes();
        brokers.retain(|_, settings| settings.get(DECOMMISSIONED).is_some_and(|entry| entry.value.is_some()));
        let Some(via) = brokers.keys().find_map(|broker| broker.name.parse().ok()) else { return Ok(false) };

        let result = admin.set_node_config(via, node, DECOMMISSIONED, directory_id).await;
        ignoring(result, &[Code::BrokerIdNotRegistered]).map(|()| true)
    })
    .await
}

/// Treats these error codes as success, because a retry or another command has already made the change.
pub(super) fn ignoring(result: Result<(), klamm_client::Error>, codes: &[Code]) -> Result<()> {
    match result {
        Err(error) if error.code().is_some_and(|code| codes.contains(&Code::of(code.0))) => Ok(()),
        result => Ok(result?),
    }
}

fn require_dynamic(quorum: &QuorumState) -> Result<()> {
    ensure!(
        !quorum.is_static(),
        "the voters of a static quorum cannot change; run `klamm cluster features set kraft.version=1` first"
    );
    Ok(())
}

/// Reads the controller listeners from the settings of a node that is also a broker.
async fn configured_endpoints(
    admin: &Admin,
    cluster: &ClusterState,
    node: i32,
) -> Result<Vec<ControllerEndpoint>> {
    ensure!(
        cluster.is_alive(node),
        "node {node} is not a live broker, so give its listener with --endpoint CONTROLLER://HOST:PORT"
    );

    let settings =
        broker_settings(admin, node, &["controller.listener.names", "advertised.listeners", "listeners"])
            .await?;
    let list =
        |key| settings.get(key).and_then(|entry| entry.value.as_deref()).unwrap_or_default().split(',');
    let listeners = || {
        list("advertised.listeners")
            .chain(list("listeners"))
            .filter_map(|listener| listener.parse::<ControllerEndpoint>().ok())
    };
    let mut endpoints: Vec<_> = list("controller.listener.names")
        .filter_map(|name| listeners().find(|endpoint| endpoint.listener.eq_ignore_ascii_case(name.trim())))
        .collect();
    ensure!(
        !endpoints.is_empty(),
        "node {node} is not a controller; restart it with the controller role and a controller listener"
    );

    for endpoint in endpoints.iter_mut().filter(|endpoint| ["", "0.0.0.0", "::"].contains(&&*endpoint.host)) {
        endpoint.host.clone_from(&cluster.brokers[&node].host);
    }
    Ok(endpoints)
}
