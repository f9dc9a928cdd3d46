//! The last stage of `klamm cluster balance`, which moves replicas between the log directories of each broker.
//!
//! A broker does not report a move that has failed. The stage therefore ends only when a new plan is empty.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use klamm_admin::cluster::state::ClusterState;
use klamm_balance::{DirectoryPlan, StoredReplica, plan_directories};
use klamm_client::{Admin, Partitions, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use super::goal::Goal;
use super::mover::{MoveOptions, RESUME_ADVICE};
use super::rates::{DIRECTORY_RATE, ReplacedRates};
use super::waiting::{POLL_INTERVAL, pause, retrying};
use crate::support::report::{counted, row};
use crate::support::session::Session;

/// The number of plans after which the stage gives up, because its moves keep failing.
const PLANS_MAX: usize = 5;

type Plans = BTreeMap<i32, DirectoryPlan>;

/// Adds the moves for the present placement to the report. Returns their description, or `None` if nothing moves.
pub(super) fn propose(
    goal: &Goal,
    cluster: &ClusterState,
    options: &MoveOptions,
    session: &mut Session,
) -> Option<String> {
    let mut rows = Vec::new();
    for (id, plan) in plan(goal, cluster, options) {
        rows.extend(plan.moves.iter().map(|moved| {
            row![id, moved.replica.topic, moved.replica.index, moved.from, moved.to, moved.replica.size_bytes]
        }));
    }

    let count = rows.len();
    session.report.table("dirs", "broker topic partition path new_path size_bytes", rows);
    (count > 0).then(|| format!("move {count} replicas between log directories"))
}

/// Moves replicas until the cordoned directories are empty and the others are even.
pub(super) async fn run(goal: &Goal, options: &MoveOptions, admin: &Admin, session: &Session) -> Result<()> {
    let mut replaced = ReplacedRates::default();
    let mut plans = Plans::new();
    for plan_count in 0..=PLANS_MAX {
        let cluster = wait_for_moves(options, &mut replaced, admin, session).await?;
        if let Some((id, _)) =
            plans.iter().find(|(id, plan)| !plan.moves.is_empty() && !cluster.is_described(**id))
        {
            bail!(
                "broker {id} stopped responding while it moved replicas; run the command again once it is back"
            );
        }

        plans = plan(goal, &cluster, options);
        if plan_count == PLANS_MAX || plans.values().all(|plan| plan.moves.is_empty()) {
            break;
        }
        throttle(options, &mut replaced, admin).await?;
        retrying(async || start(&plans, admin).await).await?;
    }
    if !replaced.is_empty() {
        retrying(async || replaced.restore(admin).await).await?;
    }

    for (id, plan) in plans {
        if let Some(failed) = plan.moves.first() {
            bail!("broker {id} has not moved {} to {}; see its log", name_of(&failed.replica), failed.to);
        }
        if plan.stranded_count > 0 {
            bail!(
                "{} cannot leave a cordoned log directory of broker {id}; free space in its other directories, or \
                 raise --disk-limit",
                counted(plan.stranded_count, "replica")
            );
        }
    }
    Ok(())
}

fn plan(goal: &Goal, cluster: &ClusterState, options: &MoveOptions) -> Plans {
    let brokers = cluster.brokers.iter().filter(|(_, broker)| broker.online_dirs.len() > 1);
    let plans = brokers.map(|(id, broker)| {
        // A broker deletes a replica some time after it has left.
        let mut directories = broker.online_dirs.clone();
        for directory in &mut directories {
            directory.replicas.retain(|replica| {
                cluster.partitions.get(&name_of(replica)).is_none_or(|state| state.target().contains(id))
            });
        }

        let is_pinned = |replica: &StoredReplica| {
            let name = name_of(replica);
            cluster.partitions.get(&name).is_none_or(|state| !goal.covers(&name, state))
        };
        (*id, plan_directories(&directories, &is_pinned, &options.limits().options()))
    });
    plans.collect_ordered()
}

async fn start(plans: &Plans, admin: &Admin) -> Result<()> {
    let mut by_target = BTreeMap::<_, Partitions>::new();
    for (id, plan) in plans {
        for moved in &plan.moves {
            by_target.entry((*id, &moved.to)).or_default().insert(name_of(&moved.replica));
        }
    }

    for ((id, path), partitions) in by_target {
        // The cluster may have changed since the plan was made, so the next plan tries again.
        if let Err(error) = admin.move_to_log_dir(id, path, partitions).await?.all() {
            tracing::warn!("broker {id} refuses a move to {path}: {error}");
        }
    }
    Ok(())
}

/// Waits for the running moves, including those of an interrupted command, and returns the state after them.
async fn wait_for_moves(
    options: &MoveOptions,
    replaced: &mut ReplacedRates,
    admin: &Admin,
    session: &Session,
) -> Result<ClusterState> {
    let progress = session.progress("replicas moved between log directories");
    let mut total_count = 0;
    loop {
        let cluster = retrying(async || Ok(ClusterState::fetch(admin).await?)).await?;
        let running_count = cluster.future_replica_count() as u64;
        if running_count == 0 {
            return Ok(cluster);
        }

        throttle(options, replaced, admin).await?;
        total_count = running_count.max(total_count);
        progress.set_total(total_count);
        progress.set(total_count - running_count);
        pause(POLL_INTERVAL, RESUME_ADVICE).await?;
    }
}

async fn throttle(options: &MoveOptions, replaced: &mut ReplacedRates, admin: &Admin) -> Result<()> {
    let Some(rate) = options.throttle.filter(|_| replaced.is_empty()) else { return Ok(()) };
    retrying(async || replaced.replace(admin, &[DIRECTORY_RATE], rate.get(), false).await).await
}

fn name_of(replica: &StoredReplica) -> TopicPartition {
    TopicPartition::new(&replica.topic, replica.index)
}
