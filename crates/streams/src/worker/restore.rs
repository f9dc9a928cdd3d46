//! Takes a task from its assignment to its first record: opens its local state, and restores it from the changelogs.
//!
//! The ends of the changelogs are looked up only after the task's committed offsets are known. The previous owner's
//! last transaction has ended by then, so the restored state corresponds to those offsets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{ErrorCode, Event, Position, Records, TopicPartition};
use klamm_protocol::ordered::CollectOrdered;

use super::instance::Instance;
use super::interrupt::{Interrupt, is_temporary};
use super::maintenance::Storage;
use super::slot::{Changelog, Completed, Phase, Restore, Slot, Worker};
use crate::error::Error;
use crate::record::{Record, TaskId};
use crate::state::{ChangelogPosition, DiskEngine, Engine, StoreId, StoreKind, TaskState};
use crate::task::{InputStart, Task, limit_expiry};

const LOOKUP_RETRY_MS: u64 = 500;
/// How often a changelog topic may be missing before it counts as deleted rather than as not propagated yet.
const MISSING_ATTEMPTS_MAX: u32 = 20;
/// Kafka's default for `delete.retention.ms`. It applies if the application may not read the topic's settings.
const DEFAULT_DELETE_RETENTION_MS: i64 = 86_400_000;
/// The id that brokers before Kafka 2.8 report for every topic.
const NO_TOPIC_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

impl Worker {
    /// Moves each task that is not running to its next phase if it can, and returns whether any has moved.
    pub(super) fn advance_tasks(&mut self) -> Result<bool, Interrupt> {
        let waiting = self.slots.iter().filter(|(_, slot)| slot.task().is_none());
        let mut wanted = Vec::new();
        let mut has_moved = false;
        for id in Vec::from_iter(waiting.map(|(id, _)| *id)) {
            let slot = self.slots.get_mut(&id).expect("the task was just listed");
            match &slot.phase {
                Phase::AwaitingOffsets
                    if slot.partitions.iter().all(|(it, _)| self.consumer.progress(it).is_some()) =>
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
                    let changelogs = changelogs.clone();
                    if open_state(&self.instance, self.storage.as_deref(), id, slot, &changelogs)? {
                        self.begin_restore(id, changelogs)?;
                        has_moved = true;
                    }
                }
                Phase::Restoring if !self.restores.values().any(|restore| restore.task == id) => {
                    self.start_task(id)?;
                    has_moved = true;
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
                let is_own =
                    |it: &&Changelog| it.partition.partition == id.partition && stores.contains(&it.store);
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
                if let Some(id) = self.restores.get(&partition).map(|restore| restore.task) {
                    self.reset_task(id);
                    self.slots
                        .entry(id)
                        .and_modify(|slot| wipe(&self.instance, id, slot, "its changelog was truncated"));
                }
            }
            // The next lookup finds out what has happened to the changelog.
            Err(error) if error.code().is_some_and(is_changelog_gone) => {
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

    fn assign_restores(&mut self) {
        if let Some(consumer) = &mut self.restore_consumer {
            consumer
                .assign(self.restores.keys().cloned())
                .expect("the names of the changelogs were validated");
        }
    }

    fn begin_restore(&mut self, id: TaskId, changelogs: Vec<Changelog>) -> Result<(), Interrupt> {
        let slot = self.slots.get_mut(&id).expect("the task is being opened");
        let state = slot.state.as_mut().expect("the state was just opened");
        slot.phase = Phase::Restoring;
        let app = &self.instance.app;
        let committed =
            slot.partitions.iter().filter_map(|(partition, _)| self.consumer.committed(partition));
        limit_expiry(&app.graph, app.subtopology(id), committed, state);
        let mut ranges = Vec::new();
        for Changelog { store, partition, topic_id, start_offset, end_offset, .. } in changelogs {
            let position = &mut state.store_mut(store).position;
            if position.topic_id.is_empty() {
                *position = ChangelogPosition { topic_id, offset: start_offset, is_before_marker: false };
            }
            if is_behind(position, end_offset) {
                ranges.push((partition.clone(), position.offset..end_offset));
                self.restores.insert(partition, Restore { task: id, store, end_offset });
            }
        }
        if ranges.is_empty() {
            return Ok(());
        }
        let offset_count: i64 = ranges.iter().map(|(_, range)| range.end - range.start).sum();
        tracing::info!(task = %id, "restoring from {offset_count} changelog offsets");
        self.assign_restores();
        let consumer =
            self.restore_consumer.as_mut().expect("a topology with changelogs has a restore consumer");
        for (partition, range) in ranges {
            consumer.seek(&partition, Position::Offset(range.start))?;
            consumer.end_at(&partition, range.end)?;
        }
        Ok(())
    }

    fn apply_changelog(&mut self, records: &Records) -> Result<(), Error> {
        let now = self.instance.now();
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
                state.restore(restore.store, (partition, record.offset()), &content)?;
                count += 1;
                let position = &mut state.store_mut(restore.store).position;
                position.offset = record.offset() + 1;
                position.is_before_marker = false;
            }
            // Until the restore has finished, the state is no more current than it was.
            state.commit(state.current_at_ms().unwrap_or(now.wall_ms));
            self.instance.metrics.restored.fetch_add(count, Relaxed);
        }
        Ok(())
    }

    fn finish_restore(&mut self, partition: &TopicPartition) {
        let Some(restore) = self.restores.remove(partition) else { return };
        let slot = self.slots.get_mut(&restore.task);
        let state =
            slot.and_then(|slot| slot.state.as_mut()).expect("a task that restores has its state open");
        let position = &mut state.store_mut(restore.store).position;
        position.offset = restore.end_offset;
        position.is_before_marker = false;
        self.assign_restores();
    }

    fn start_task(&mut self, id: TaskId) -> Result<(), Interrupt> {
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
        let Some(inputs) = inputs.collect() else {
            // The partitions were lost a moment ago, or their topic was recreated.
            slot.stop();
            return Ok(());
        };
        let mut state = slot.state.take().expect("a restored task has its state open");
        state.commit(now.wall_ms);
        let app = &self.instance.app;
        slot.phase =
            Phase::Running(Box::new(Task::new(app.clone(), app.subtopology(id).clone(), id, state, inputs)));
        for (partition, _) in &slot.partitions {
            self.consumer.resume(partition)?;
        }
        self.may_need_commit = true;
        tracing::info!(task = %id, "the task is running");
        Ok(slot.task_mut().expect("the task was just created").start(now, &mut self.sender)?)
    }
}

fn is_changelog_gone(code: ErrorCode) -> bool {
    [ErrorCode::OFFSET_OUT_OF_RANGE, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION].contains(&code)
}

fn is_behind(position: &ChangelogPosition, end_offset: i64) -> bool {
    position.offset + i64::from(position.is_before_marker) < end_offset
}

fn changelog_partitions(instance: &Instance, id: TaskId) -> Vec<(StoreId, TopicPartition)> {
    let app = &instance.app;
    let logged = app.stores_of(app.subtopology(id)).filter(|(_, definition)| definition.has_changelog);
    let partition =
        |store: StoreId| TopicPartition { topic: app.changelogs[store].clone(), partition: id.partition };
    logged.map(|(store, _)| (store, partition(store))).collect()
}

/// Opens a task's state if it is not open, and replaces it if it cannot be brought up to date. Returns false if the
/// task's directory is still in use.
fn open_state(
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
            let Some(reason) = find_mismatch(state, changelogs, instance.now().wall_ms) else {
                return Ok(true);
            };
            wipe(instance, id, slot, reason);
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

pub(super) fn wipe(instance: &Instance, id: TaskId, slot: &mut Slot, reason: &str) {
    tracing::warn!(task = %id, "discarding the local state and restoring it from the changelogs, because {reason}");
    instance.metrics.wipes.fetch_add(1, Relaxed);
    slot.discard_state();
}

/// Returns the reason why reading the rest of the changelogs would not give the right state.
fn find_mismatch(state: &TaskState, changelogs: &[Changelog], now_ms: i64) -> Option<&'static str> {
    let age_ms = now_ms.saturating_sub(state.current_at_ms().unwrap_or(now_ms));
    changelogs.iter().find_map(|changelog| {
        let position = &state.store(changelog.store).position;
        let ids = [&*position.topic_id, &*changelog.topic_id];
        if position.topic_id.is_empty() {
            None
        } else if ids[0] != ids[1] && !ids.contains(&NO_TOPIC_ID) {
            Some("a changelog topic was deleted and created again")
        } else if !(changelog.start_offset..=changelog.end_offset).contains(&position.offset) {
            Some("its offset is no longer in the changelog")
        } else if is_behind(position, changelog.end_offset) && age_ms > changelog.delete_retention_ms {
            Some("it is older than delete.retention.ms, so the changelog may have lost tombstones")
        } else {
            None
        }
    })
}

/// Looks the changelogs up, and retries for as long as the cluster is unavailable.
async fn look_up(instance: &Instance, wanted: &[(StoreId, TopicPartition)]) -> Result<Vec<Changelog>, Error> {
    let mut missing_count = 0;
    loop {
        match try_look_up(instance, wanted).await {
            Err(klamm_client::Error::Refused {
                code: ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, about, ..
            }) => {
                missing_count += 1;
                if missing_count == MISSING_ATTEMPTS_MAX {
                    return Err(Error::InternalTopicDeleted(about));
                }
            }
            Err(error) if is_temporary(&error) => {
                tracing::warn!("cannot look up the changelogs, and will try again: {error}")
            }
            result => return Ok(result?),
        }
        instance.sleep_ms(LOOKUP_RETRY_MS).await;
    }
}

async fn try_look_up(
    instance: &Instance,
    wanted: &[(StoreId, TopicPartition)],
) -> Result<Vec<Changelog>, klamm_client::Error> {
    const DELETE_RETENTION: &str = "delete.retention.ms";
    const CLEANUP_POLICY: &str = "cleanup.policy";
    let admin = &instance.admin;
    let partitions = || wanted.iter().map(|(_, partition)| partition.clone());
    let names: BTreeSet<Arc<str>> = partitions().map(|partition| partition.topic).collect_ordered();
    let resource = |name: &str| ConfigResource::new(ConfigKind::Topic, name);
    let topics = admin.describe_topics(&names).await?.all()?;
    let configs = admin.describe_config_keys(
        names.iter().map(|name| resource(name)).collect(),
        &[DELETE_RETENTION, CLEANUP_POLICY],
    );
    let configs = configs.await?.successes();
    let starts = admin.offsets(partitions(), Position::Beginning).await?.all()?;
    let ends = admin.offsets(partitions(), Position::End).await?.all()?;
    let changelog = |(store, partition): &(StoreId, TopicPartition)| {
        let configs = configs.get(&resource(&partition.topic));
        let config = |key: &str| configs?.get(key)?.value.as_deref();
        let is_windowed = matches!(instance.app.graph.stores[*store].kind, StoreKind::Window { .. });
        if partition.partition == 0 && !is_windowed && config(CLEANUP_POLICY) == Some("delete") {
            tracing::warn!(
                "the changelog {} is not compacted, so its store will lose rows; set cleanup.policy=compact on it",
                partition.topic
            );
        }
        Changelog {
            store: *store,
            partition: partition.clone(),
            topic_id: topics[&*partition.topic].id.clone(),
            start_offset: starts[partition],
            end_offset: ends[partition],
            delete_retention_ms: config(DELETE_RETENTION)
                .and_then(|value| value.parse().ok())
                .unwrap_or(DEFAULT_DELETE_RETENTION_MS),
        }
    };
    Ok(wanted.iter().map(changelog).collect())
}
