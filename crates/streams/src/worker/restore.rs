//! Takes a task from its assignment to its first record: opens its local state, and restores it from the changelogs.
//!
//! The ends of the changelogs are looked up only after the task's committed offsets are known. The previous owner's
//! last transaction has ended by then, so the restored state corresponds to those offsets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use klamm_client::{CommittedOffset, ErrorCode, Event, Position, Records, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use super::instance::Instance;
use super::interrupt::{Interrupt, is_temporary};
use super::lookup::{find_mismatch, is_behind, look_up};
use super::maintenance::Storage;
use super::report::restore_lag;
use super::reset::find_outdated;
use super::slot::{Changelog, Completed, Phase, Restore, Slot, Worker};
use crate::error::Error;
use crate::graph::Watermark;
use crate::record::{Record, TaskId};
use crate::state::{ChangelogPosition, DiskEngine, Engine, StoreId, TaskState};
use crate::task::{InputStart, Task, limit_expiry};

/// How often the progress of a long restore is logged.
const REPORT_INTERVAL_MS: u64 = 10_000;
/// The length of a restore from which its rows are sorted and written directly to files. A shorter one would spend more
/// time on syncing a file than it saves.
const STAGED_OFFSETS_MIN: i64 = 10_000;
/// How often a task's local state is replaced before its damage counts as a fault of the disk.
const DAMAGE_COUNT_MAX: u32 = 2;

impl Worker {
    /// Moves each task that is not running to its next phase if it can, and returns whether any has moved.
    pub(super) fn advance_tasks(&mut self) -> Result<bool, Interrupt> {
        let waiting = self.slots.iter().filter(|(_, slot)| slot.task().is_none());
        let mut wanted = Vec::new();
        let mut has_moved = false;
        for id in Vec::from_iter(waiting.map(|(id, _)| *id)) {
            let slot = self.slots.get_mut(&id).expect("the task was just listed");
            match &slot.phase {
                // A standby task has no partitions, and so does not wait here.
                Phase::AwaitingOffsets
                    if slot
                        .partitions
                        .iter()
                        .all(|(partition, _)| self.consumer.progress(partition).is_some()) =>
                {
                    let changelogs = changelog_partitions(&self.instance, id);
                    slot.phase = if changelogs.is_empty() {
                        Phase::Opening(Vec::new())
                    } else {
                        Phase::AwaitingChangelogs(self.lookup_count)
                    };
                    wanted.extend(changelogs);
                    has_moved = true;
                }
                Phase::Opening(changelogs) => {
                    let mut changelogs = changelogs.clone();
                    // A table's own topic may be ahead of what the task has processed.
                    for changelog in changelogs.iter_mut().filter(|_| slot.is_active()) {
                        if self.instance.app.graph.stores[changelog.store].source_topic.is_some() {
                            let committed = self
                                .consumer
                                .committed(&changelog.partition)
                                .map_or(0, |committed| committed.offset);
                            changelog.end_offset =
                                committed.min(changelog.end_offset).max(changelog.start_offset);
                        }
                    }

                    if open_state(&self.instance, self.storage.as_deref(), id, slot, &changelogs)?
                        && self.follow_reset(id)
                    {
                        self.begin_restore(id, changelogs)?;
                        has_moved = true;
                    }
                }
                Phase::Restoring
                    if slot.is_active() && !self.restores.values().any(|restore| restore.task == id) =>
                {
                    // The global stores are unavailable while one is being replaced, and when the instance is stopping.
                    if let Some(global_stores) = self.instance.usable_global_stores() {
                        self.start_task(id, global_stores)?;
                        has_moved = true;
                    }
                }
                _ => {}
            }
        }

        if !wanted.is_empty() {
            let instance = self.instance.clone();
            let number = self.lookup_count;
            self.lookup_count += 1;
            self.run_in_background(Box::pin(async move {
                Completed::Lookup(number, look_up(&instance, &wanted).await)
            }));
        }
        Ok(has_moved)
    }

    pub(super) fn handle_lookup(&mut self, number: u64, changelogs: &[Changelog]) {
        for (id, slot) in &mut self.slots {
            if matches!(slot.phase, Phase::AwaitingChangelogs(awaited) if awaited == number) {
                let stores = &self.instance.app.subtopology(*id).stores;
                let is_own = |changelog: &&Changelog| {
                    changelog.partition.partition == id.partition && stores.contains(&changelog.store)
                };
                slot.phase = Phase::Opening(changelogs.iter().filter(is_own).cloned().collect());
            }
        }
    }

    /// Applies one poll of the restore consumer, and returns whether there was anything.
    pub(super) fn poll_restores(&mut self) -> Result<bool, Interrupt> {
        let Some(consumer) = self.restore_consumer.as_mut().filter(|_| !self.restores.is_empty()) else {
            return Ok(false);
        };

        match consumer.try_next() {
            Ok(Some(Event::Records(records))) => self.apply_changelog(&records)?,
            Ok(Some(Event::Ended(partition))) => self.finish_restore(&partition),
            Ok(Some(_)) => {}
            Ok(None) => return Ok(false),
            Err(klamm_client::Error::Truncated { partition, .. }) => {
                if let Some(&Restore { task: id, store, .. }) = self.restores.get(&partition) {
                    self.reset_task(id);
                    if let Some(slot) = self.slots.get_mut(&id) {
                        wipe_store(&self.instance, id, slot, store, "its changelog was truncated");
                    }
                }
            }
            // The next lookup finds out what has happened to the changelog.
            Err(error) if is_changelog_gone(&error) => {
                for id in self.restores.values().map(|restore| restore.task).collect_ordered::<BTreeSet<_>>()
                {
                    self.reset_task(id);
                }
            }
            Err(error) if is_temporary(&error) => tracing::warn!("{error}"),
            Err(error) => return Err(Interrupt::Fatal(error.into())),
        }
        Ok(true)
    }

    pub(super) fn cancel_restores(&mut self, id: TaskId) {
        if self.restores.extract_if(.., |_, restore| restore.task == id).count() > 0 {
            self.assign_restores();
        }
    }

    /// Logs how far the active tasks have been restored, at intervals.
    pub(super) fn log_restores(&mut self) {
        let now_ms = self.now_ms();
        if now_ms < self.timers.restore_report_at {
            return;
        }
        self.timers.restore_report_at = now_ms + REPORT_INTERVAL_MS;
        for (partition, restore) in &self.restores {
            let slot = &self.slots[&restore.task];
            if let Some((state, end_offset)) =
                slot.state().zip(restore.end_offset).filter(|_| slot.is_active())
            {
                let total = end_offset - restore.start_offset;
                let done = state.store(restore.store).position.offset - restore.start_offset;
                let percent = 100 * i128::from(done) / i128::from(total.max(1));
                tracing::info!(task = %restore.task, "restored {done} of {total} offsets ({percent} %) of {partition}");
            }
        }
    }

    /// Reads a changelog partition from the start offset of `restore` on.
    pub(super) fn add_restore(
        &mut self,
        partition: TopicPartition,
        restore: Restore,
    ) -> Result<(), Interrupt> {
        let Restore { start_offset, end_offset, .. } = restore;
        self.restores.insert(partition.clone(), restore);
        self.assign_restores();
        let consumer =
            self.restore_consumer.as_mut().expect("a topology with changelogs has a restore consumer");
        consumer.seek(&partition, Position::Offset(start_offset))?;
        Ok(end_offset.map_or(Ok(()), |end_offset| consumer.end_at(&partition, end_offset))?)
    }

    /// Gives the restore consumer its partitions. Those of standby tasks wait while an active task is restoring.
    fn assign_restores(&mut self) {
        let Some(consumer) = &mut self.restore_consumer else { return };
        consumer.assign(self.restores.keys().cloned()).expect("the names of the changelogs were validated");
        let is_active = |restore: &Restore| self.slots.get(&restore.task).is_some_and(Slot::is_active);
        let has_active = self.restores.values().any(is_active);
        for (partition, restore) in &self.restores {
            let changed = if has_active && !is_active(restore) {
                consumer.pause(partition)
            } else {
                consumer.resume(partition)
            };
            changed.expect("the partition was just assigned");
        }
    }

    /// Empties the stores that a reset has outdated. Returns false if the task's state must be opened again.
    fn follow_reset(&mut self, id: TaskId) -> bool {
        let slot = self.slots.get_mut(&id).expect("the task is being opened");
        let Some((stores, lineage)) = find_outdated(&self.instance, &self.consumer, slot) else {
            return true;
        };
        for store in stores {
            wipe_store(&self.instance, id, slot, store, "the application was reset");
        }

        let Some(state) = &mut slot.state else { return false };
        state.save_lineage(lineage);
        true
    }

    fn begin_restore(&mut self, id: TaskId, changelogs: Vec<Changelog>) -> Result<(), Interrupt> {
        let slot = self.slots.get_mut(&id).expect("the task is being opened");
        let is_active = slot.is_active();
        let state = slot.state.as_mut().expect("the state was just opened");
        slot.phase = Phase::Restoring;
        let app = &self.instance.app;
        let committed: Vec<CommittedOffset> =
            slot.partitions.iter().filter_map(|(partition, _)| self.consumer.committed(partition)).collect();
        limit_expiry(app, app.subtopology(id), committed.into_iter(), state);

        let mut restores = Vec::new();
        for Changelog { store, partition, topic_id, start_offset, end_offset, .. } in changelogs {
            let local = state.store_mut(store);
            if local.position.topic_id.is_empty() {
                local.current_at_ms = self.instance.now().wall_ms;
            }
            // Retention may have deleted the marker at the store's position.
            if local.position.topic_id.is_empty() || local.position.offset < start_offset {
                local.position =
                    ChangelogPosition { topic_id, offset: start_offset, is_before_marker: false };
            }
            if end_offset - local.position.offset >= STAGED_OFFSETS_MIN {
                local.start_staging();
            }

            let position = &local.position;
            // A standby task reads a table's own topic only when it has learned the committed offset.
            let is_needed = if is_active {
                is_behind(position, end_offset)
            } else {
                app.graph.stores[store].writes_changelog()
            };
            if is_needed {
                let end_offset = is_active.then_some(end_offset);
                restores.push((
                    partition,
                    Restore { task: id, store, start_offset: position.offset, end_offset },
                ));
            }
        }

        if !is_active {
            self.timers.standby_refresh_at = 0;
        } else if !restores.is_empty() {
            let offset_count: i64 = restores
                .iter()
                .filter_map(|(_, restore)| Some(restore.end_offset? - restore.start_offset))
                .sum();
            tracing::info!(task = %id, "restoring from {offset_count} changelog offsets");
            self.timers.restore_report_at = self.now_ms() + REPORT_INTERVAL_MS;
        }

        for (partition, restore) in restores {
            self.report_restore(&partition, &restore, restore.start_offset);
            self.add_restore(partition, restore)?;
        }
        Ok(())
    }

    fn report_restore(&self, partition: &TopicPartition, restore: &Restore, position: i64) {
        if let Some(end_offset) = restore.end_offset.filter(|_| self.slots[&restore.task].is_active()) {
            self.instance.report_restore(
                restore.store,
                partition,
                restore.start_offset..end_offset,
                position,
            );
        }
    }

    fn apply_changelog(&mut self, records: &Records) -> Result<(), Error> {
        let mut records = records.iter().peekable();
        while let Some(partition) = records.peek().map(|record| record.topic_partition()) {
            let restore = &self.restores[partition];
            let slot = self.slots.get_mut(&restore.task);
            let state =
                slot.and_then(|slot| slot.state.as_mut()).expect("a task that restores has its state open");
            let mut count = 0;
            while let Some(record) = records.next_if(|record| record.topic_partition() == partition) {
                let headers = record.headers().collect();
                let content = Record {
                    key: record.key(),
                    value: record.value(),
                    timestamp: record.timestamp(),
                    headers,
                };
                self.instance.app.restore(state, restore.store, (partition, record.offset()), &content)?;
                count += 1;
                let position = &mut state.store_mut(restore.store).position;
                position.offset = record.offset() + 1;
                position.is_before_marker = false;
            }

            let position = state.store(restore.store).position.offset;
            // The last offset may hold a transaction marker.
            if restore_lag(self.restore_consumer.as_ref(), (partition, restore), position)
                .is_some_and(|lag| lag <= 1)
            {
                state.stop_staging(restore.store);
            }
            state.commit_restored(restore.store);

            self.instance.metrics.restored.fetch_add(count, Relaxed);
            // The end is reported only once, when the consumer has reached it.
            if Some(position) < restore.end_offset {
                self.report_restore(partition, restore, position);
            }
        }
        Ok(())
    }

    fn finish_restore(&mut self, partition: &TopicPartition) {
        let Some(restore) = self.restores.remove(partition) else { return };
        let slot = self.slots.get_mut(&restore.task);
        let state =
            slot.and_then(|slot| slot.state.as_mut()).expect("a task that restores has its state open");
        let position = &mut state.store_mut(restore.store).position;
        let end_offset = restore.end_offset.expect("only a partition that has an end reaches it");
        position.offset = end_offset;
        position.is_before_marker = false;
        self.report_restore(partition, &restore, end_offset);
        self.assign_restores();
    }

    fn start_task(&mut self, id: TaskId, global_stores: Arc<TaskState>) -> Result<(), Interrupt> {
        let now = self.instance.now();
        let slot = self.slots.get_mut(&id).expect("the task has been restored");
        let inputs = slot.partitions.iter().map(|(partition, source)| {
            let progress = self.consumer.progress(partition)?;
            Some(InputStart {
                partition: partition.clone(),
                source: *source,
                progress,
                committed: self.consumer.committed(partition),
            })
        });
        let Some(inputs) = inputs.collect::<Option<Vec<_>>>() else {
            // The partitions were lost a moment ago, or their topic was recreated.
            slot.stop();
            return Ok(());
        };

        Task::check_windows(&self.instance.app, id, &inputs)?;
        let mut state = slot.state.take().expect("a restored task has its state open");
        state.commit(now.wall_ms);
        let app = &self.instance.app;
        let waits = |watermark: &Watermark| self.instance.can_be_disordered(watermark);
        let task =
            Task::new(app.clone(), app.subtopology(id).clone(), id, state, global_stores, inputs, &waits);
        slot.phase = Phase::Running(Box::new(task));

        for (partition, _) in &slot.partitions {
            self.consumer.resume(partition)?;
        }
        self.may_need_commit = true;
        tracing::info!(task = %id, "the task is running");
        Ok(slot.task_mut().expect("the task was just created").start(now, &mut self.sender)?)
    }
}

fn is_changelog_gone(error: &klamm_client::Error) -> bool {
    // The consumer loses its position when a topic is created again.
    matches!(error, klamm_client::Error::NoOffset(_))
        || matches!(
            error.code(),
            Some(ErrorCode::OFFSET_OUT_OF_RANGE | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)
        )
}

fn changelog_partitions(instance: &Instance, id: TaskId) -> Vec<(StoreId, TopicPartition)> {
    let app = &instance.app;
    let logged = app.stores_of(app.subtopology(id)).filter(|(_, definition)| definition.has_changelog);
    let partition =
        |store: StoreId| TopicPartition { topic: app.changelogs[store].clone(), partition: id.partition };
    logged.map(|(store, _)| (store, partition(store))).collect()
}

/// Opens a task's state if it is not open, and empties the stores that cannot be brought up to date. Returns false if
/// the task's directory is still in use.
pub(super) fn open_state(
    instance: &Instance,
    storage: Option<&Storage>,
    id: TaskId,
    slot: &mut Slot,
    changelogs: &[Changelog],
) -> Result<bool, Error> {
    let app = &instance.app;
    let stores = || app.stores_of(app.subtopology(id));
    loop {
        if let Some(state) = &slot.state {
            let mismatch = changelogs.iter().find_map(|changelog| {
                let store = state.store(changelog.store);
                let reason = find_mismatch(&store.position, changelog, store.age_ms(instance.now().wall_ms))?;
                Some((changelog.store, reason))
            });
            let Some((store, reason)) = mismatch else { return Ok(true) };
            wipe_store(instance, id, slot, store, reason);
            continue;
        }

        let Some(storage) = storage.filter(|_| stores().any(|(_, store)| !store.is_in_memory)) else {
            slot.state = TaskState::open(stores(), None)?;
            continue;
        };
        let Some(lease) = storage.directory.lease(id) else { return Ok(false) };
        let is_new = std::mem::take(&mut slot.must_wipe);
        if is_new {
            lease.wipe()?;
        }

        let opened =
            DiskEngine::open(&lease.engine_path(), &storage.caches, Arc::new(lease)).and_then(|engine| {
                let engine = Arc::new(engine);
                Ok((TaskState::open(stores(), Some(engine.clone() as Arc<dyn Engine>))?, engine))
            });
        match opened {
            Ok((Some(state), engine)) => {
                for name in &state.discarded_names {
                    if stores().any(|(_, store)| store.name == *name) {
                        report_wipe(instance, id, name, "its definition has changed");
                    } else {
                        tracing::info!(task = %id, "deleting the local state of store {name}, which the task no longer has");
                    }
                }

                // The previous run may have ended with compactions left to do.
                storage.checkpoint(&engine);
                slot.state = Some(state);
                slot.engine = Some(engine);
            }
            Ok((None, _)) => wipe(instance, id, slot, "it was written for other stores"),
            Err(error) if error.damaged_directory().is_some() && !is_new => {
                wipe(instance, id, slot, &error.to_string())
            }
            Err(error) => return Err(error),
        }
    }
}

/// Stops a task and discards its state if `cause` is damage to its files, and returns whether it is.
pub(super) fn wipe_if_damaged(
    instance: &Instance,
    id: TaskId,
    slot: &mut Slot,
    cause: &Error,
) -> Result<bool, Error> {
    if slot.engine.as_ref().zip(cause.damaged_directory()).is_none_or(|(engine, path)| engine.path() != path)
    {
        return Ok(false);
    }

    slot.damage_count += 1;
    if slot.damage_count > DAMAGE_COUNT_MAX {
        return Err(cause.clone());
    }
    slot.stop();
    wipe(instance, id, slot, "it is damaged");
    Ok(true)
}

/// Empties one store of a task that is not running.
fn wipe_store(instance: &Instance, id: TaskId, slot: &mut Slot, store: StoreId, reason: &str) {
    if slot.state.as_mut().is_some_and(|state| state.discard_store(store)) {
        report_wipe(instance, id, &instance.app.graph.stores[store].name, reason);
    } else {
        wipe(instance, id, slot, reason);
    }
}

fn report_wipe(instance: &Instance, id: TaskId, store: &str, reason: &str) {
    tracing::warn!(task = %id, "discarding the local state of store {store}, because {reason}");
    instance.metrics.wipes.fetch_add(1, Relaxed);
}

/// Discards all stores of a task that is not running, with their files.
pub(super) fn wipe(instance: &Instance, id: TaskId, slot: &mut Slot, reason: &str) {
    tracing::warn!(task = %id, "discarding the local state and restoring it from the changelogs, because {reason}");
    instance.metrics.wipes.fetch_add(1, Relaxed);
    slot.discard_state();
}
