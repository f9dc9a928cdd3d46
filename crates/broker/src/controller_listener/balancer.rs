//! The automatic balancer, which runs in the active controller if `klamm.balance.enable` is set.
//!
//! [`policy`] decides, and this module does the I/O. The balancer submits only ordinary reassignments and preferred
//! elections. A reassignment removes a replica only after its replacement is in sync, so a wrong decision costs traffic
//! but no data. Nothing is stored: a new controller starts from the metadata and restarts the timers.

mod policy;
mod sizes;

use std::sync::Arc;

use klamm_balance::Move;
use klamm_cluster::controller::{ElectLeaders, ReassignPartitions, requests};
use klamm_config::BalancerSettings;
use klamm_host::Pool;
use klamm_protocol::ids::{LeaderEpoch, NodeId, PartitionIndex};

use self::policy::{PauseReason, Policy, Starts};
use super::ControllerNode;
use crate::kraft::active::ActiveController;

/// How often the balancer looks at the metadata. It plans only when [`Policy::observe`] asks for it.
const CHECK_INTERVAL_MS: u64 = 1_000;

pub(super) async fn run(node: Arc<ControllerNode>) {
    let mut balancer: Option<Balancer> = None;
    loop {
        tokio::select! { biased;
            () = node.member_commands.closed() => return,
            () = node.host.sleep_until(node.host.mono().plus_ms(CHECK_INTERVAL_MS)) => {}
        }
        let image = node.observed.borrow().image.clone();
        let settings = BalancerSettings::read(&node.config_layers(&image));
        let (Some(active), Some(settings)) = (node.active(), settings) else {
            balancer = None;
            continue;
        };
        balancer.take_if(|balancer| balancer.epoch != active.epoch);
        let balancer = balancer.get_or_insert_with(|| Balancer::new(active.epoch));
        balancer.check(&node, &active, settings).await;
    }
}

/// The balancer of one controller epoch.
struct Balancer {
    epoch: LeaderEpoch,
    policy: Policy,
    /// The last warning. It is not repeated while its cause persists.
    warning: Option<String>,
}

impl Balancer {
    fn new(epoch: LeaderEpoch) -> Self {
        Self { epoch, policy: Policy::default(), warning: None }
    }

    async fn check(&mut self, node: &ControllerNode, active: &ActiveController, settings: BalancerSettings) {
        let image = node.observed.borrow().image.clone();
        let finished = self.policy.take_finished(&image);
        if !finished.is_empty() {
            // An election fails if the preferred replica already leads or is out of sync, which needs no action.
            let command = ElectLeaders { partitions: Some(finished), ..Default::default() };
            let _ = active.call(requests::elect_leaders(command)).await;
        }

        if !self.policy.observe(&image, &settings, node.host.mono()) {
            return;
        }

        let warning = match self.plan(node, settings).await {
            Ok(starts) => {
                start(active, &starts.moves).await;
                starts
                    .obstacles
                    .first()
                    .map(|first| format!("the balancer cannot reach all its goals: {first}"))
            }
            Err(reason) => Some(format!("the balancer is paused: {reason}")),
        };

        if warning != self.warning {
            match &warning {
                Some(warning) => tracing::warn!("{warning}"),
                None => tracing::warn!("nothing holds the balancer back any more"),
            }
            self.warning = warning;
        }
    }

    /// Returns the moves to start, or the reason why the balancer pauses.
    async fn plan(
        &mut self,
        node: &ControllerNode,
        settings: BalancerSettings,
    ) -> Result<Starts, PauseReason> {
        let image = node.observed.borrow().image.clone();
        policy::check_cluster(&image)?;
        let sizes = sizes::collect(node, &image).await?;
        // An operator may have started a reassignment in the meantime.
        let image = node.observed.borrow().image.clone();
        let mut policy = std::mem::take(&mut self.policy);
        let plan = move || (policy.plan(&image, &sizes, &settings), policy);
        let starts;
        (starts, self.policy) = node.host.offload(Pool::ColdRead, plan).await;
        Ok(starts)
    }
}

async fn start(active: &ActiveController, moves: &[Move]) {
    if moves.is_empty() {
        return;
    }
    tracing::warn!(count = moves.len(), "the balancer starts reassignments");
    let mut partitions = Vec::new();
    for Move { topic, index, from, to, .. } in moves {
        tracing::info!(topic, partition = index, ?from, ?to, "the balancer reassigns a partition");
        let target = to.iter().copied().map(NodeId).collect();
        partitions.push(((topic.clone(), PartitionIndex(*index)), Some(target)));
    }
    // A move may replace the target of an operator's reassignment that changes the replication factor.
    let command = ReassignPartitions { partitions, allow_replication_factor_change: true };
    // If this controller has lost its leadership, the next one plans again.
    let Ok(results) = active.call(requests::reassign_partitions(command)).await else { return };
    for ((topic, index), result) in results {
        if let Err(error) = result {
            let reason = error.message.as_deref().unwrap_or(error.code.name());
            tracing::warn!(topic, partition = %index, "the balancer could not reassign a partition: {reason}");
        }
    }
}
