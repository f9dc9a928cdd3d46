//! A worker's part in a classic group: what it tells the leader, and what it does with the leader's assignment.

use klamm_assignment::task::Role;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::interrupt::Interrupt;
use super::slot::{Membership, Worker};
use crate::formats::membership::{Assignment, Subscription};
use crate::internal_topics::{sources_hash, topology_hash};
use crate::record::TaskId;

/// The least time from an assignment to the rebalance that a warm-up task asks for. It limits the rebalances if the
/// task falls behind again each time.
const HANDOVER_DELAY_MS: u64 = 3_000;
/// How long transactions pause for a rebalance. One that takes longer is usually waiting for the session of a dead
/// member to expire. They then resume, at the risk that the end of the rebalance aborts one of them.
const REBALANCE_PAUSE_MS: u64 = 5_000;

impl Worker {
    pub(super) async fn join(&mut self) -> Result<(), Interrupt> {
        self.commit().await?;
        self.handovers.resume_at_ms = None;
        let had_assignment = self.membership == Membership::Assigned;
        self.membership = Membership::Joining { had_assignment };
        self.publish_state();
        if !self.refresh_layout().await? {
            return Ok(());
        }

        let instance = &self.instance;
        let group = &instance.settings.group;
        let topology_hash = topology_hash(&instance.app);
        // A static member that restarts with another endpoint or number of standbys needs a new assignment too.
        let wishes = format!("{:?} {} {:?}", group.endpoint, group.standby_count, group.tags);
        let seed = xxhash_rust::xxh3::xxh3_64_with_seed(wishes.as_bytes(), topology_hash);
        self.joined_layout_hash = instance.layout.lock().ignore_poison().hash(seed);

        let sums = self.measure_state();
        let is_unfinished = |id: &TaskId| self.slots.get(id).is_some_and(|slot| slot.task().is_none());
        let stateless = instance.app.graph.partitioned_subtopologies().filter(|(_, subtopology)| {
            !instance.app.stores_of(subtopology).any(|(_, store)| store.has_changelog)
        });

        let subscription = Subscription {
            process_id: instance.process_id.clone(),
            topology_hash,
            layout_hash: self.joined_layout_hash,
            tasks: self.task_ids(Role::Active),
            offset_sums: sums.offsets,
            standbys: self.task_ids(Role::Standby),
            warm_ups: self.task_ids(Role::Warmup),
            endpoint: group.endpoint.clone(),
            tags: group.tags.clone(),
            end_offset_sums: sums.end_offsets,
            takeovers: self
                .handovers
                .takeovers
                .iter()
                .copied()
                .filter(is_unfinished)
                .filter(|_| had_assignment)
                .collect_ordered(),
            sources_hash: sources_hash(&instance.app),
            stateless: stateless.map(|(id, _)| id).collect(),
            started_at_ms: *self.handovers.started_at_ms.get_or_insert(instance.now().wall_ms),
            upgraded: self.handovers.upgraded.clone(),
        };

        self.consumer.join(subscription.encode().into());
        self.handovers.resume_at_ms =
            instance.settings.is_exactly_once.then(|| self.now_ms() + REBALANCE_PAUSE_MS);
        Ok(())
    }

    pub(super) fn handle_classic_assignment(&mut self) -> Result<(), Interrupt> {
        // The coordinator may give a static member that has restarted its previous assignment, without a rebalance.
        let assignment = Assignment::decode(&self.consumer.accept_assignment());
        let Some(assignment) =
            assignment.filter(|assignment| assignment.member_layout_hash == self.joined_layout_hash)
        else {
            self.consumer.request_rejoin();
            self.consumer.assignment().iter().for_each(|partition| _ = self.consumer.pause(partition));
            self.membership = Membership::Outside;
            return Ok(());
        };

        self.membership = Membership::Assigned;
        if assignment.must_rejoin {
            self.consumer.request_rejoin();
        }
        if assignment.leader_topology_hash != topology_hash(&self.instance.app) {
            self.membership = Membership::Outside;
            tracing::warn!(
                "this instance gets no tasks, because its topology uses other topics than that of the group's leader; \
                 it will get some when all instances run the same topology"
            );
        }

        *self.instance.hosts.lock().ignore_poison() = assignment.hosts;
        self.handovers.takeovers = assignment.takeovers;
        self.warn_about_downgrades();
        self.handovers.upgraded = assignment.upgraded;
        self.timers.handover_at = Some(self.now_ms() + HANDOVER_DELAY_MS);

        let standbys = assignment.standbys.into_iter().map(|id| (id, Role::Standby));
        self.apply_assignment(
            standbys.chain(assignment.warm_ups.into_iter().map(|id| (id, Role::Warmup))).collect_ordered(),
        )
    }

    fn warn_about_downgrades(&self) {
        let active = self.tasks_of(&self.consumer.assignment());
        for id in active.keys().filter(|id| self.handovers.upgraded.contains(id)) {
            tracing::warn!(
                task = %id,
                "this instance takes the task back from a later version of the application, which has left the group; \
                 the stores that only that version has will miss the records that this instance processes"
            );
        }
    }
}
