//! Runs reassignments until a goal is reached.
//!
//! The mover executes a plan a few moves at a time and then plans again, which picks up new topics and
//! cancelled moves. A move starts only if its partition still has the replicas that the plan saw, so a deleted
//! topic or a second copy of the command does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::Args;
use klamm_admin::cluster::state::{ClusterState, partition_of};
use klamm_admin::cluster::throttles::is_among;
use klamm_balance::{Move, Obstacle};
use klamm_client::admin::AdminResults;
use klamm_client::{Admin, ErrorCode, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use klamm_util::size::format_bytes;

use super::goal::{Goal, Limits, require_repaired};
use super::rates::ReplacedRates;
use super::throttle;
use super::waiting::{POLL_INTERVAL, pause, retrying};
use crate::support::progress::Progress;
use crate::support::session::Session;

/// The number of plans after which the mover gives up, because something keeps undoing or refusing its moves.
const PLANS_MAX: usize = 10;
/// Long enough for a broker to restart.
const TARGET_TIMEOUT: Duration = Duration::from_secs(120);
/// The time over which the growth of partitions is measured.
const GROWTH_WINDOW: Duration = Duration::from_secs(5);
/// How long a broker's metadata may lag behind the end of a move. After that, its replicas count as someone else's change.
const METADATA_LAG_MAX: Duration = Duration::from_secs(30);
pub(super) const RESUME_ADVICE: &str = "the running moves continue; run the command again to resume";

// This is not a doc comment, because clap would use it as the command's help text.
#[derive(Args, Clone, Copy)]
pub struct MoveOptions {
    /// Limit each broker's copying to this many bytes per second, such as 50MiB.
    #[arg(long, value_name = "RATE", value_parser = throttle::parse_rate)]
    pub(super) throttle: Option<NonZeroU64>,
    /// Do not fill a broker's disk beyond this percentage [default: 85]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    disk_limit: Option<u8>,
    /// Cancel a move and choose another broker once its target has been down for this long [default: 2m]
    #[arg(long, value_name = "DURATION", value_parser = crate::support::spec::duration)]
    target_timeout: Option<Duration>,
    /// Put several replicas of a partition in one rack if the broker that would avoid that is down or full.
    #[arg(long)]
    allow_shared_racks: bool,
}

impl MoveOptions {
    pub(super) fn limits(&self) -> Limits {
        Limits { disk_percent_max: self.disk_limit, allows_shared_racks: self.allow_shared_racks }
    }
}

/// Moves partitions until `goal` is reached, elects their preferred leaders, and returns the final state.
pub(super) async fn run(
    goal: &Goal,
    options: &MoveOptions,
    admin: &Admin,
    session: &Session,
) -> Result<ClusterState> {
    let mut mover = Mover {
        goal,
        options,
        admin,
        progress: session.progress("partitions moved"),
        pending: Vec::new(),
        touched: BTreeSet::new(),
        recent: BTreeMap::new(),
        refusal: None,
        down_since: BTreeMap::new(),
        awaited_brokers: BTreeSet::new(),
        growth_sample: None,
        has_warned_of_stall: false,
        has_changed_lists: false,
        replaced_rates: ReplacedRates::default(),
        first_estimate: None,
    };
    if options.throttle.is_none() {
        retrying(async || mover.lift_earlier_throttle().await).await?;
    }

    for plan_count in 0..PLANS_MAX {
        let cluster = retrying(async || mover.fetch_cluster().await).await?;
        let mut plan = goal.plan(&cluster, options.limits());
        // The user has seen only the first plan.
        let loses_racks = |obstacle: &&Obstacle| matches!(obstacle, Obstacle::FewerRacks { .. });
        if let Some(obstacle) = plan.obstacles.iter().find(loses_racks).filter(|_| plan_count > 0) {
            tracing::warn!("{obstacle}");
        }

        mover.pending = std::mem::take(&mut plan.moves);
        if mover.pending.is_empty() && mover.covered_moves(&cluster).is_empty() {
            retrying(async || mover.finish(&cluster).await).await?;
            require_repaired(&plan)?;
            return Ok(cluster);
        }

        loop {
            pause(POLL_INTERVAL, RESUME_ADVICE).await?;
            if retrying(async || mover.step().await).await? {
                break;
            }
        }
    }

    Err(mover.refusal.unwrap_or_else(|| {
        anyhow!(
            "something else keeps reassigning these partitions; run the command again once it has finished"
        )
    }))
}

/// Starts moves. A move that ended just before this command began can still have its old and its new replicas in the
/// metadata, so the controller must refuse a move that would change the replication factor by accident.
async fn reassign(admin: &Admin, moves: &[Move]) -> Result<AdminResults<TopicPartition, ()>> {
    let target = |change: &Move| (partition_of(change), Some(change.to.clone()));
    let keeping = moves.iter().filter(|change| change.to.len() == change.from.len());
    let mut results = match admin.reassign_keeping_factor(keeping.map(target).collect_ordered()).await {
        // Kafka before 4.1 cannot check that.
        Err(klamm_client::Error::Unsupported { .. }) => AdminResults(BTreeMap::new()),
        results => results?,
    };

    let others = moves.iter().filter(|change| !results.contains_key(&partition_of(change)));
    let others = admin.reassign(others.map(target).collect_ordered()).await?;
    results.0.extend(others);
    Ok(results)
}

struct Mover<'a> {
    goal: &'a Goal,
    options: &'a MoveOptions,
    admin: &'a Admin,
    progress: Progress,
    /// The moves of the current plan that have not started.
    pending: Vec<Move>,
    /// The partitions that have been planned or seen moving.
    touched: BTreeSet<TopicPartition>,
    /// The moves that were started or seen running, and when that last happened.
    recent: BTreeMap<TopicPartition, (Move, Instant)>,
    /// The latest reason that the controller gave for refusing a move.
    refusal: Option<anyhow::Error>,
    down_since: BTreeMap<i32, Instant>,
    /// The dead brokers that a warning has named as holding up a move.
    awaited_brokers: BTreeSet<i32>,
    growth_sample: Option<(Instant, ClusterState)>,
    has_warned_of_stall: bool,
    /// Whether a list has changed since the rates were last restored.
    has_changed_lists: bool,
    replaced_rates: ReplacedRates,
    /// When the remaining bytes were first counted, and their number.
    first_estimate: Option<(Instant, u64)>,
}

impl Mover<'_> {
    /// Fetches the cluster's state until it shows the end of every finished move, which a Kafka broker or a slow one may
    /// learn late. A plan would otherwise keep the old and the new replicas, and so raise the replication factor.
    async fn fetch_cluster(&mut self) -> Result<ClusterState> {
        loop {
            let cluster = ClusterState::fetch(self.admin).await?;
            self.remember(&cluster.running_moves());
            if !self.recent.values().any(|(recent, _)| cluster.lags_behind(recent)) {
                return Ok(cluster);
            }
            pause(POLL_INTERVAL, RESUME_ADVICE).await?;
        }
    }

    fn remember(&mut self, moves: &[Move]) {
        self.recent.retain(|_, (_, seen_at)| seen_at.elapsed() < METADATA_LAG_MAX);
        self.recent
            .extend(moves.iter().map(|running| (partition_of(running), (running.clone(), Instant::now()))));
    }

    fn covered_moves(&self, cluster: &ClusterState) -> Vec<Move> {
        let mut moves = cluster.running_moves();
        moves.retain(|change| {
            self.goal.covers(&partition_of(change), &cluster.partitions[&partition_of(change)])
        });
        moves
    }

    /// Stops throttling the goal's running moves, so that a resumed command follows its own options.
    async fn lift_earlier_throttle(&mut self) -> Result<()> {
        let cluster = self.fetch_cluster().await?;
        let covered = self.covered_moves(&cluster);
        let mut others = cluster.running_moves();
        others.retain(|change| !covered.contains(change));
        if self.unthrottle(&others).await? && !covered.is_empty() {
            tracing::warn!("the running moves are no longer throttled; add --throttle to limit them again");
        }
        Ok(())
    }

    /// Starts the moves that can start. Returns whether the current plan has finished.
    async fn step(&mut self) -> Result<bool> {
        let cluster = self.fetch_cluster().await?;
        self.pending.retain(|change| {
            let is_as_planned = cluster
                .partitions
                .get(&partition_of(change))
                .is_some_and(|now| now.replicas == change.from && !now.is_moving());
            is_as_planned && change.adding().all(|id| cluster.is_alive(id))
        });

        let running = cluster.running_moves();
        let covered = self.covered_moves(&cluster);
        let starting: Vec<_> =
            klamm_balance::startable(&self.pending, &running).into_iter().cloned().collect();
        self.show_progress(&cluster, &covered);

        if let Some(rate) = self.options.throttle {
            if !starting.is_empty() || self.growth_sample.is_none() {
                throttle::set_rates(self.admin, &mut self.replaced_rates, rate.get()).await?;
            }
            self.update_lists(&[&covered[..], &starting[..]].concat(), &running).await?;
            self.warn_of_stall(&cluster, rate.get());
        }

        self.cancel_moves_to_dead_brokers(&cluster, &covered).await?;
        let is_finished = self.pending.is_empty() && covered.is_empty();
        self.start(&starting).await?;
        Ok(is_finished)
    }

    async fn start(&mut self, moves: &[Move]) -> Result<()> {
        self.remember(moves);
        let results = reassign(self.admin, moves).await?;
        self.pending.retain(|change| !results.contains_key(&partition_of(change)));
        for error in results.into_iter().filter_map(|(_, result)| result.err()) {
            match error.code() {
                Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {}
                Some(ErrorCode::CLUSTER_AUTHORIZATION_FAILED) => return Err(error.into()),
                // The cluster may have changed since the plan was made, so the next plan tries again.
                Some(ErrorCode::INVALID_REPLICATION_FACTOR) => {
                    let advice =
                        "a broker's metadata is out of date; run the command again once it has caught up";
                    self.refusal = Some(anyhow!(error).context(advice));
                }
                _ => self.refusal = Some(error.into()),
            }
        }
        Ok(())
    }

    async fn update_lists(&mut self, throttled: &[Move], running: &[Move]) -> Result<throttle::ListUpdate> {
        let update =
            throttle::update_lists(self.admin, throttled, &|topic, index| is_among(running, topic, index))
                .await?;
        self.has_changed_lists |= update.has_changed;
        Ok(update)
    }

    /// Removes all throttles except those of the `running` moves. Returns whether a list has changed.
    async fn unthrottle(&mut self, running: &[Move]) -> Result<bool> {
        let update = self.update_lists(&[], running).await?;
        let is_moving = |topic: &str| running.iter().any(|moving| moving.topic == topic);
        update
            .restore_rates(self.admin, &mut self.replaced_rates, &is_moving, self.has_changed_lists)
            .await?;
        self.has_changed_lists = false;
        Ok(update.has_changed)
    }

    async fn cancel_moves_to_dead_brokers(&mut self, cluster: &ClusterState, moves: &[Move]) -> Result<()> {
        let timeout = self.options.target_timeout.unwrap_or(TARGET_TIMEOUT);
        self.down_since.retain(|id, _| !cluster.is_alive(*id));

        let mut cancellations = BTreeMap::new();
        for change in moves {
            // A move that lowers the factor completes only when all remaining replicas are in sync.
            let lowers_factor = change.to.len() < change.from.len();
            let awaited = change
                .to
                .iter()
                .filter(|id| lowers_factor && change.from.contains(id) && !cluster.is_alive(**id));
            for id in awaited {
                if self.awaited_brokers.insert(*id) {
                    tracing::warn!(
                        "{} keeps its replica on broker {id}, so its move waits until that broker is back",
                        partition_of(change)
                    );
                }
            }

            for id in change.adding().filter(|id| !cluster.is_alive(*id)) {
                let since = self.down_since.entry(id).or_insert_with(|| {
                    tracing::warn!("broker {id} is down; the moves to it are cancelled unless it returns within {timeout:?}");
                    Instant::now()
                });
                if since.elapsed() >= timeout {
                    cancellations.insert(partition_of(change), None);
                }
            }
        }

        for name in self.admin.reassign(cancellations).await?.successes().keys() {
            tracing::warn!("cancelled the move of {name}, because its target is down");
        }
        Ok(())
    }

    fn warn_of_stall(&mut self, cluster: &ClusterState, rate: u64) {
        if let Some((time, before)) = &self.growth_sample {
            if time.elapsed() < GROWTH_WINDOW {
                return;
            }
            let demand = throttle::highest_demand(before, cluster, time.elapsed());
            if let Some((id, needed)) =
                demand.filter(|(_, needed)| *needed >= rate && !self.has_warned_of_stall)
            {
                tracing::warn!(
                    "the throttle of {}/s stalls the move, because broker {id} needs {}/s for new records alone; run the command again with a higher --throttle",
                    format_bytes(rate),
                    format_bytes(needed)
                );
                self.has_warned_of_stall = true;
            }
        }
        self.growth_sample = Some((Instant::now(), cluster.clone()));
    }

    fn show_progress(&mut self, cluster: &ClusterState, running: &[Move]) {
        let mut bytes_left = 0;
        for change in running.iter().chain(&self.pending) {
            let name = partition_of(change);
            let missing =
                |id| cluster.size(&name).saturating_sub(cluster.replica_size(&name, id).unwrap_or(0));
            bytes_left += change.adding().map(missing).sum::<u64>();
            self.touched.insert(name);
        }
        let (started, first_bytes) = *self.first_estimate.get_or_insert((Instant::now(), bytes_left));
        let rate = (first_bytes.saturating_sub(bytes_left) as f64 / started.elapsed().as_secs_f64()) as u64;
        let estimate = bytes_left.checked_div(rate).map_or(String::new(), |seconds| {
            format!(" at {}/s, about {} min", format_bytes(rate), seconds.div_ceil(60))
        });
        self.progress.set_total(self.touched.len() as u64);
        self.progress.set(self.touched.len().saturating_sub(running.len() + self.pending.len()) as u64);
        self.progress.set_detail(format!("{} left{estimate}", format_bytes(bytes_left)));
    }

    /// Removes the throttles of finished moves, including those of an earlier run, and elects leaders.
    async fn finish(&mut self, cluster: &ClusterState) -> Result<()> {
        self.unthrottle(&cluster.running_moves()).await?;

        let misplaced = cluster.partitions.iter().filter(|(name, partition)| {
            let can_take_over = |id: &i32| partition.leader != Some(*id) && partition.isr.contains(id);
            (self.touched.contains(name) || self.goal.covers(name, partition))
                && partition.replicas.first().is_some_and(can_take_over)
        });
        let results = self
            .admin
            .elect_leaders(misplaced.map(|(name, _)| name.clone()).collect_ordered(), false)
            .await?;
        for error in results.into_iter().filter_map(|(_, result)| result.err()) {
            if error.code() != Some(ErrorCode::ELECTION_NOT_NEEDED) {
                tracing::warn!("cannot elect the preferred leader: {error}");
            }
        }
        Ok(())
    }
}
