//! `klamm cluster drain` and `klamm cluster decommission`.

use anyhow::{Context, Result, ensure};
use klamm_admin::cluster::quorum::QuorumState;
use klamm_admin::cluster::state::{CORDONED, ClusterState, id_list};
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{Admin, NewTopic};
use klamm_protocol::error_code::ErrorCode as Code;
use klamm_util::ordered::{CollectOrdered, singleton};

use super::controller::{check_removal, ignoring, remove_voter, set_decommissioned};
use super::goal::{Goal, Leaderless};
use super::mover::{self, MoveOptions};
use super::waiting::{POLL_INTERVAL, pause, retrying};
use crate::support::exit::print_stderr;
use crate::support::session::{Consent, Session};

/// The `metadata.version` of Kafka 4.3, which introduced cordons (KIP-1066).
const CORDON_METADATA_VERSION: i16 = 30;

pub(crate) async fn drain(
    nodes: &[i32],
    options: &MoveOptions,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let cluster = ClusterState::fetch(admin).await?;
    nodes.iter().try_for_each(|node| cluster.require_node(*node, &[]))?;
    let goal = Goal::Empty(nodes.to_vec());
    let moves = goal
        .propose(&cluster, options.limits(), session)?
        .map_or(String::new(), |action| format!(", {action}"));
    if session.confirm(consent, &format!("cordon broker {}{moves}", id_list(nodes.iter().copied())))? {
        cordon(admin, &cluster, nodes).await?;
        mover::run(&goal, options, admin, session).await?;
        nodes.iter().for_each(|node| session.report.done_one("drained broker", node));
    }
    Ok(())
}

pub(crate) async fn undo_drain(
    nodes: &[i32],
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let cluster = ClusterState::fetch(admin).await?;
    for node in nodes {
        cluster.require_node(*node, &[])?;
    }

    if !consent.dry_run {
        let (alive, stopped): (Vec<i32>, Vec<i32>) = nodes.iter().partition(|node| cluster.is_alive(**node));
        change_cordons(admin, alive, ConfigChange::Delete).await?;
        for node in stopped {
            let via = cluster.alive_brokers().next().context("no broker is alive")?;
            admin
                .set_node_config(via, node, CORDONED, None)
                .await
                .with_context(|| format!("broker {node} is down; start it first"))?;
            tracing::warn!("broker {node} is down, and may stay cordoned until it starts");
        }

        for node in nodes {
            set_decommissioned(admin, *node, None).await?;
        }
        session.hint("run `klamm cluster balance` to move replicas back");
    }

    let verb = if consent.dry_run { "would uncordon broker" } else { "uncordoned broker" };
    for node in nodes {
        session.report.done_one(verb, node);
    }
    Ok(())
}

pub(crate) async fn decommission(
    node: i32,
    options: &MoveOptions,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let cluster = ClusterState::fetch(admin).await?;
    let quorum = QuorumState::fetch(admin, &cluster).await?;
    cluster.require_node(node, &quorum.node_ids())?;
    check_removal(&quorum, node)?;
    ensure!(
        cluster.alive_brokers().any(|id| id != node),
        "node {node} is the only live broker; add another first"
    );
    let goal = Goal::Empty(vec![node]);
    let moves = goal
        .propose(&cluster, options.limits(), session)?
        .map_or(String::new(), |action| format!("{action}, and "));
    if !session.confirm(consent, &format!("{moves}remove node {node} from the cluster"))? {
        return Ok(());
    }

    cordon(admin, &cluster, &[node]).await?;
    // A partition without a leader keeps the broker registered, but is no reason to keep a dead voter.
    let drained = match mover::run(&goal, options, admin, session).await {
        Err(error) if !error.is::<Leaderless>() => return Err(error),
        drained => drained,
    };
    keep_out_of_quorum(admin, &quorum, node).await;
    remove_voter(admin, &cluster, node, session).await?;
    let _ = session.report.show();
    drained?;

    wait_until_stopped(admin, node).await?;
    // Without a cordon, the broker may have received new partitions before it stopped.
    let cluster = mover::run(&goal, options, admin, session).await?;
    if cluster.brokers.contains_key(&node) {
        retrying(async || ignoring(admin.unregister_broker(node).await, &[Code::BrokerIdNotRegistered]))
            .await?;
    }
    // A resumed run cannot tell whether the node was a controller, and a cluster without this API keeps the registration.
    retrying(async || match admin.unregister_controller(node).await {
        Err(klamm_client::Error::Unsupported { .. }) => Ok(()),
        result => ignoring(result, &[Code::UnsupportedVersion, Code::ControllerIdNotRegistered]),
    })
    .await?;
    session.report.done_one("decommissioned node", node);
    Ok(())
}

/// Keeps `node` from becoming a voter if it starts again. A new node with its ID has another directory, and may.
async fn keep_out_of_quorum(admin: &Admin, quorum: &QuorumState, node: i32) {
    if quorum.is_static() {
        return;
    }

    let observers = quorum.quorum.observers.iter().filter(|observer| observer.id == node);
    let replica = quorum.voter(node).or_else(|| observers.max_by_key(|observer| observer.last_fetch_ms));
    let directory_id = replica.map_or("*", |replica| &replica.directory_id);
    let reason = match set_decommissioned(admin, node, Some(directory_id)).await {
        Ok(true) => return,
        Ok(false) => "the cluster cannot record its removal".to_owned(),
        Err(error) => error.to_string(),
    };
    tracing::warn!("disable the service of node {node}, which could otherwise rejoin the quorum: {reason}");
}

async fn wait_until_stopped(admin: &Admin, node: i32) -> Result<()> {
    let is_running = async || {
        let cluster = ClusterState::fetch(admin).await?;
        Ok(cluster.is_alive(node)
            || QuorumState::fetch(admin, &cluster).await?.running_observer(node).is_some())
    };
    if retrying(is_running).await? {
        print_stderr(format_args!("Node {node} is no longer needed. Stop its process now."));
    }
    while retrying(is_running).await? {
        pause(POLL_INTERVAL, "stop the node, and run the command again to unregister it").await?;
    }
    Ok(())
}

/// Keeps new partitions off the brokers among `nodes`, if the cluster supports that.
async fn cordon(admin: &Admin, cluster: &ClusterState, nodes: &[i32]) -> Result<()> {
    let features = admin.describe_features().await?.features;
    if features.get("metadata.version").is_none_or(|feature| feature.level < CORDON_METADATA_VERSION) {
        tracing::warn!(
            "cordons need metadata.version 4.3-IV0, so new topics can still be placed on a drained broker"
        );
        return Ok(());
    }
    let alive = nodes.iter().copied().filter(|id| cluster.is_alive(*id));
    change_cordons(admin, alive.collect(), ConfigChange::Set("*".to_owned())).await?;

    let is_stopped =
        |id: &&i32| cluster.brokers.get(id).is_some_and(|broker| !broker.is_alive && !broker.is_unregistered);
    for node in nodes.iter().filter(is_stopped) {
        if let Err(error) = retrying(async || cordon_stopped(admin, cluster, nodes, *node).await).await {
            tracing::warn!(
                "new topics can still be placed on broker {node}, which cannot be cordoned while it is down: {error}"
            );
        }
    }
    Ok(())
}

async fn cordon_stopped(admin: &Admin, cluster: &ClusterState, leaving: &[i32], node: i32) -> Result<()> {
    let via =
        cluster.alive_brokers().min_by_key(|id| leaving.contains(id) || cluster.brokers[id].is_cordoned);
    let via = via.context("no broker is alive")?;
    admin.set_node_config(via, node, CORDONED, Some("*")).await?;

    // Other controllers store the setting too, but go by what the broker has reported. A dry run shows the difference.
    let probe = NewTopic::new("klamm-cordon-check").replicas(vec![vec![via, node]]);
    let is_accepted = admin.dry_run().create_topics([probe]).await?.one().is_ok();
    ensure!(!is_accepted, "the controller applies the cordon only once the broker starts");
    Ok(())
}

async fn change_cordons(admin: &Admin, brokers: Vec<i32>, change: ConfigChange) -> Result<()> {
    let to_change = |id: &i32| {
        (ConfigResource::new(ConfigKind::Broker, id), singleton((CORDONED.to_owned(), change.clone())))
    };
    retrying(async || {
        Ok(admin.alter_configs(brokers.iter().map(to_change).collect_ordered()).await?.all().map(drop)?)
    })
    .await
}
