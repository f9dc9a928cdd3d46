//! A worker's membership in its group, under either protocol: gaining and losing tasks.
//!
//! **Invariant:** A task is committed and stopped before its partitions are released.

use std::collections::BTreeMap;

use klamm_assignment::task::Role;
use klamm_client::{Event, Partitions, TopicPartition};
use klamm_protocol::error_code::ErrorCode as Code;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::interrupt::{Interrupt, is_temporary};
use super::slot::{Membership, Slot, Worker};
use super::subscription::deletion;
use super::topics;
use crate::error::Error;
use crate::graph::NodeId;
use crate::record::TaskId;
use crate::state::Engine;

/// How much longer than a session the group may refuse a worker. Java's instances do not leave when they close, so
/// they remain members until their sessions time out.
const REFUSAL_GRACE_MS: u64 = 5_000;
const PREPARE_RETRY_MS: u64 = 1_000;

impl Worker {
    /// Handles the consumer's events up to and including the next records. Returns whether there were any.
    pub(super) async fn poll_group(&mut self) -> Result<bool, Interrupt> {
        self.release_damaged_global_stores().await?;

        let mut has_events = false;
        loop {
            match self.consumer.try_next() {
                Ok(Some(Event::Records(records))) => {
                    self.enqueue(&records);
                    // A busy worker may never find its consumer empty.
                    if self.must_join() {
                        self.join().await?;
                    }
                    return Ok(true);
                }
                Ok(Some(Event::Revoking(partitions))) => self.handle_revoking(&partitions).await?,
                Ok(Some(Event::Assigned(added))) if self.instance.settings.group.is_streams_group => {
                    self.handle_streams_assignment(&added).await?
                }
                Ok(Some(Event::Assigned(added))) => {
                    let committed = self.commit_before_adding(&added).await;
                    self.handle_classic_assignment()?;
                    committed?
                }
                Ok(Some(Event::Lost(_))) => self.handle_lost()?,
                Ok(Some(_)) => {}
                Ok(None) if self.must_join() => self.join().await?,
                Ok(None) => return Ok(has_events),
                Err(error) => self.handle_consumer_error(error)?,
            }
            has_events = true;
        }
    }

    fn must_join(&self) -> bool {
        self.consumer.is_waiting_to_join() && !self.instance.is_stopping()
    }

    /// Stops a task, and has it look up its committed offsets again.
    pub(super) fn reset_task(&mut self, id: TaskId) {
        let Some(slot) = self.slots.get_mut(&id) else { return };
        for (partition, _) in &slot.partitions {
            let mut queues = slot.task().into_iter().flat_map(|task| task.queues());
            let queue = queues.find(|queue| queue.partition == *partition);
            // A task that was not running has not moved from its first position. Either call fails only if the
            // partition was lost, and then the task is about to be closed.
            let position = || self.consumer.progress(partition).map(|progress| progress.position);
            _ = self.consumer.pause(partition);
            if let Some(safe_offset) = queue.map(|queue| queue.safe_offset()).or_else(position) {
                // The topic may have been created again, which only its committed offset reflects.
                let needs_bound = queue.is_none_or(|queue| queue.committed_offset() != Some(safe_offset));
                _ = self.consumer.reload_position(partition, needs_bound.then_some(safe_offset));
            }
        }
        slot.stop();
        self.cancel_restores(id);
    }

    /// Closes a task, and saves its committed state.
    pub(super) fn close_task(&mut self, id: TaskId) -> Result<(), Error> {
        self.cancel_restores(id);
        let Some(mut slot) = self.slots.remove(&id) else { return Ok(()) };
        slot.stop();
        let (Some(engine), Some(state), Some(storage)) = (slot.engine, slot.state, &self.storage) else {
            return Ok(());
        };
        engine.seal();
        engine.flush();
        storage.directory.write_offset_sum(id, state.offset_sum());
        // Damaged state is found again and replaced when the task is next opened.
        engine.check().or_else(|error| if error.damaged_directory().is_some() { Ok(()) } else { Err(error) })
    }

    /// Checks the topics again, and updates the layout. Returns false if that must be repeated.
    pub(super) async fn refresh_layout(&mut self) -> Result<bool, Interrupt> {
        let instance = self.instance.clone();
        let previous = instance.layout.lock().ignore_poison().clone();
        let prepare = topics::prepare(
            &instance.app,
            &instance.settings,
            &instance.admin,
            &*instance.runtime,
            Some(&previous),
        );

        match self.query_server().serve_during(instance.unless_stopping(prepare)).await {
            Some(Ok(layout)) => {
                *instance.layout.lock().ignore_poison() = layout;
                if !instance.app.graph.patterns.is_empty() {
                    self.subscribe()?;
                }
                Ok(true)
            }
            Some(Err(Error::Client(error))) if is_temporary(&error) => {
                tracing::warn!("cannot check the application's topics, and will try again: {error}");
                let pause = instance.unless_stopping(instance.sleep_ms(PREPARE_RETRY_MS));
                self.query_server().serve_during(pause).await;
                Ok(false)
            }
            Some(Err(error)) => Err(Interrupt::Fatal(error)),
            None => Ok(false),
        }
    }

    /// Returns the sum of the changelog offsets of each task whose state this worker has open, or this instance has
    /// on disk.
    pub(super) fn offset_sums(&self) -> BTreeMap<TaskId, i64> {
        let mut sums =
            self.storage.as_ref().map(|storage| storage.directory.offset_sums()).unwrap_or_default();
        sums.extend(self.slots.iter().filter_map(|(id, slot)| Some((*id, slot.state()?.total_offset_sum()))));
        sums
    }

    /// Opens the active tasks whose partitions the consumer has, and `copies` in their roles. Closes all other tasks.
    pub(super) fn apply_assignment(&mut self, mut copies: BTreeMap<TaskId, Role>) -> Result<(), Interrupt> {
        let app = self.instance.app.clone();
        let active = self.tasks_of(&self.consumer.assignment());
        let has_changelogs = |id: &TaskId| {
            let subtopology = app.graph.subtopologies.get(id.subtopology as usize);
            subtopology
                .is_some_and(|subtopology| app.stores_of(subtopology).any(|(_, store)| store.has_changelog))
        };
        copies.retain(|id, _| has_changelogs(id) && !active.contains_key(id));

        let roles = active.keys().map(|id| (*id, Role::Active)).chain(copies.clone());
        let roles: BTreeMap<TaskId, Role> = roles.collect_ordered();
        if !self.slots.iter().map(|(id, slot)| (id, &slot.role)).eq(&roles) {
            let names = |role: Role| {
                Vec::from_iter(
                    roles.iter().filter(|(_, assigned)| **assigned == role).map(|(id, _)| id.to_string()),
                )
            };
            tracing::info!(
                worker = self.number,
                tasks = ?names(Role::Active),
                standbys = ?names(Role::Standby),
                warm_ups = ?names(Role::Warmup),
                "tasks assigned"
            );
        }
        self.instance
            .worker_tasks
            .update(|all| all.insert(self.number, roles.keys().copied().collect_ordered()));

        for id in Vec::from_iter(self.slots.keys().copied().filter(|id| !roles.contains_key(id))) {
            self.close_task(id)?;
        }
        for (id, role) in copies {
            let slot = self.slots.entry(id).or_insert_with(|| Slot::new(role));
            assert!(!slot.is_active(), "an active task is stopped when its partitions are revoked");
            slot.role = role;
        }
        for (id, partitions) in active {
            if self.slots.get(&id).is_none_or(|slot| slot.partitions != partitions) {
                self.open_task(id, partitions)?;
            }
        }

        self.may_need_commit = true;
        self.timers.refused_since = None;
        Ok(())
    }

    /// Commits if a running task gains a partition. It starts again, and would repeat its work during the rebalance.
    pub(super) async fn commit_before_adding(&mut self, added: &Partitions) -> Result<(), Interrupt> {
        let is_running =
            self.tasks_of(added).keys().any(|id| self.slots.get(id).and_then(Slot::task).is_some());
        if is_running { self.commit().await } else { Ok(()) }
    }

    async fn handle_revoking(&mut self, partitions: &Partitions) -> Result<(), Interrupt> {
        // A deletion may be the reason. Unlike this consumer, the next owner could not tell that an offset is outdated.
        let deletion = deletion(&self.instance, &mut partitions.iter(), 0);
        let is_exactly_once = self.instance.settings.is_exactly_once;
        let committed = tokio::select! {
            biased;
            committed = self.commit() => committed,
            error = deletion, if is_exactly_once => Err(Interrupt::Retry(error)),
        };

        for id in self.tasks_of(partitions).into_keys() {
            // If a topic has shrunk, the next assignment gives the task some of its partitions back.
            self.deactivate_task(id);
        }
        committed
    }

    /// Stops an active task. Its state stays open until an assignment says whether it is still needed.
    fn deactivate_task(&mut self, id: TaskId) {
        self.reset_task(id);
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.role = Role::Standby;
            slot.partitions.clear();
        }
    }

    /// Stops the tasks if a global store is damaged. It can be replaced only when no task has a view of it.
    async fn release_damaged_global_stores(&mut self) -> Result<(), Interrupt> {
        if self.tasks().next().is_none()
            || self.instance.usable_global_stores().is_some()
            || self.instance.is_stopping()
        {
            return Ok(());
        }

        if self.membership == Membership::Assigned {
            self.commit().await?;
        }
        let problem = "a global store is damaged, and the tasks wait until it has been restored";
        Err(Interrupt::Retry(klamm_client::Error::Invalid(problem.to_owned()).into()))
    }

    fn open_task(&mut self, id: TaskId, partitions: Vec<(TopicPartition, NodeId)>) -> Result<(), Interrupt> {
        for (partition, source) in &partitions {
            let settings = self.instance.app.graph.nodes[*source].source();
            // Starting at the end of a new topic would skip the records that were written before it was found.
            if self.instance.layout.lock().ignore_poison().new_topics.contains(&partition.topic) {
                self.consumer.set_reset(partition, false)?;
            } else if let Some(is_latest) = settings.and_then(|settings| settings.resets_to_latest) {
                self.consumer.set_reset(partition, is_latest)?;
            }
            self.consumer.pause(partition)?;
        }
        // The task exists if it was a standby, or if a topic has grown and it gains a partition.
        self.reset_task(id);
        let slot = self.slots.entry(id).or_insert_with(|| Slot::new(Role::Active));
        slot.role = Role::Active;
        slot.partitions = partitions;
        Ok(())
    }

    fn handle_lost(&mut self) -> Result<(), Interrupt> {
        self.membership = Membership::Outside;
        for id in self.task_ids(Role::Active) {
            self.deactivate_task(id);
        }
        // The worker's timers do not run while it waits for the cluster.
        if let Some(storage) = &self.storage {
            self.engines().for_each(|engine| storage.checkpoint(engine));
        }

        let problem = "this worker has lost its tasks, because it had no contact with the group's coordinator for \
                       session.timeout.ms, or was busy for max.poll.interval.ms";
        Err(Interrupt::Retry(klamm_client::Error::Invalid(problem.to_owned()).into()))
    }

    fn handle_consumer_error(&mut self, error: klamm_client::Error) -> Result<(), Interrupt> {
        let code = error.code().map_or(Code::None, |code| Code::of(code.0));
        if matches!(code, Code::InconsistentGroupProtocol | Code::GroupIdNotFound) {
            let now_ms = self.now_ms();
            let group = &self.instance.settings.application_id;
            let since_ms = *self.timers.refused_since.get_or_insert_with(|| {
                tracing::warn!(
                    "waiting for the members of group {group} that use another protocol or assignor to leave"
                );
                now_ms
            });
            if now_ms - since_ms > self.instance.settings.clients.session_timeout_ms + REFUSAL_GRACE_MS {
                return Err(Interrupt::Fatal(Error::ForeignMembers(group.clone())));
            }
        } else if code == Code::UnknownTopicOrPartition {
            // The next rebalance checks the topics, and reports those that are really missing.
            self.consumer.request_rejoin();
        } else if is_temporary(&error) {
            tracing::warn!("{error}");
        } else {
            return Err(Interrupt::Fatal(error.into()));
        }
        Ok(())
    }

    /// Groups partitions by their tasks. Each comes with its source node, in the order of the topology.
    pub(super) fn tasks_of(
        &self,
        partitions: &Partitions,
    ) -> BTreeMap<TaskId, Vec<(TopicPartition, NodeId)>> {
        let mut tasks = BTreeMap::<TaskId, Vec<_>>::new();
        for partition in partitions {
            let (subtopology, source) = self.sources[&partition.topic];
            let inputs = tasks.entry(TaskId { subtopology, partition: partition.partition }).or_default();
            inputs.insert(
                inputs.partition_point(|(_, earlier)| *earlier <= source),
                (partition.clone(), source),
            );
        }
        tasks
    }
}
