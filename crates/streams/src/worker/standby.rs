//! Keeps the stores of standby and warm-up tasks up to date, and measures how far behind they are.
//!
//! Such a task follows its changelogs with the restore consumer. It also needs the group's committed offsets, which
//! say how far it may read a table's own topic, and up to which time its windows may expire.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_assignment::task::Role;
use klamm_client::{Offsets, TopicPartition};
use klamm_util::sync::Poison;

use super::interrupt::Interrupt;
use super::report::restore_lag;
use super::slot::{Completed, Membership, Phase, Restore, Slot, StateProgress, Worker};
use crate::record::TaskId;
use crate::task::limit_expiry;

const REFRESH_INTERVAL_MS: u64 = 5_000;
/// For how long a warm-up task reports the least lag that it has reached. A changelog grows by a burst with each
/// commit, so even a task that keeps pace is often behind.
const CLOSEST_AGE_MS_MAX: u64 = 10_000;

/// The sums of changelog offsets that a worker reports to the assignor.
pub(super) struct OffsetSums {
    pub(super) offsets: BTreeMap<TaskId, i64>,
    pub(super) end_offsets: BTreeMap<TaskId, i64>,
}

impl Worker {
    pub(super) fn tend_standbys(&mut self) {
        if self.slots.values().all(Slot::is_active) {
            self.group_offsets.clear();
            self.handovers.closest.clear();
            return;
        }
        let now_ms = self.now_ms();
        self.note_standby_progress();
        self.note_closest_progress();

        let lag_max = self.instance.settings.group.acceptable_lag;
        if self.timers.handover_at.is_some_and(|at| now_ms >= at)
            && self.membership == Membership::Assigned
            && let Some((id, _)) = self.handovers.closest.iter().find(|(_, closest)| closest.lag <= lag_max)
        {
            tracing::info!(task = %id, "the warm-up task has caught up, so this instance asks to take it over");
            self.timers.handover_at = None;
            self.consumer.request_rejoin();
        }

        if now_ms >= self.timers.standby_refresh_at && !self.timers.is_refreshing_standbys {
            self.timers.standby_refresh_at = now_ms + REFRESH_INTERVAL_MS;
            self.timers.is_refreshing_standbys = true;
            let instance = self.instance.clone();
            self.run_in_background(Box::pin(async move {
                let offsets = instance.admin.group_offsets([&instance.settings.application_id]).await;
                let offsets = offsets.and_then(|offsets| offsets.one());
                let offsets = offsets
                    .inspect_err(|error| tracing::warn!("cannot look up the committed offsets: {error}"));
                Completed::GroupOffsets(offsets.ok())
            }));
        }
    }

    /// Returns how much of each task's state this instance has, and where the changelogs of this worker's tasks end.
    pub(super) fn measure_state(&self) -> OffsetSums {
        let mut sums = OffsetSums { offsets: self.offset_sums(), end_offsets: BTreeMap::new() };
        for (id, slot) in
            self.slots.iter().filter(|(id, _)| !self.instance.app.subtopology(**id).stores.is_empty())
        {
            // A task that was left out would count as running.
            let offset_sum = sums.offsets.entry(*id).or_insert(0);
            let closest = self.handovers.closest.get(id).filter(|_| slot.role == Role::Warmup);
            if let Some(progress) = closest.copied().or_else(|| self.progress_of(*id)) {
                *offset_sum = progress.offset_sum;
                sums.end_offsets.insert(*id, progress.offset_sum.saturating_add(progress.lag));
            }
        }
        sums
    }

    pub(super) fn handle_group_offsets(&mut self, offsets: Option<Offsets>) -> Result<(), Interrupt> {
        self.timers.is_refreshing_standbys = false;
        let Some(offsets) = offsets else { return Ok(()) };
        let app = self.instance.app.clone();
        let now = self.instance.now();

        let mut restores = Vec::new();
        for (id, slot) in self.slots.iter_mut().filter(|(_, slot)| is_following(slot)) {
            let Some(state) = &mut slot.state else { continue };
            let subtopology = app.subtopology(*id);
            let partition =
                |topic: &Arc<str>| TopicPartition { topic: topic.clone(), partition: id.partition };
            let inputs = Vec::from_iter(self.instance.layout.lock().ignore_poison().partitions_of(*id));
            let committed = inputs.iter().filter_map(|input| offsets.get(input));
            limit_expiry(&app, subtopology, committed.cloned(), state);

            let mut is_current = true;
            for &store in &subtopology.stores {
                let changelog = partition(&app.changelogs[store]);
                let start_offset = state.store(store).position.offset;
                if let Some(restore) = self.restores.get_key_value(&changelog) {
                    let lag = restore_lag(self.restore_consumer.as_ref(), restore, start_offset);
                    let fetched_at = self
                        .restore_consumer
                        .as_ref()
                        .and_then(|consumer| consumer.fetched_at_ms(&changelog));
                    is_current &= lag
                        .is_some_and(|lag| lag <= self.instance.settings.group.acceptable_lag as u64)
                        && fetched_at.is_some_and(|at| now.mono_ms.saturating_sub(at) <= REFRESH_INTERVAL_MS);
                } else if let Some(committed) =
                    offsets.get(&changelog).filter(|committed| committed.offset > start_offset)
                {
                    is_current &=
                        committed.offset - start_offset <= self.instance.settings.group.acceptable_lag;
                    restores.push((
                        changelog,
                        Restore { task: *id, store, start_offset, end_offset: Some(committed.offset) },
                    ));
                }
            }

            if is_current {
                state.commit(now.wall_ms);
            }
        }

        self.group_offsets = offsets;
        restores.into_iter().try_for_each(|(partition, restore)| self.add_restore(partition, restore))
    }

    /// Moves the positions of the stores past the transaction markers that the restore consumer has skipped.
    fn note_standby_progress(&mut self) {
        let Some(consumer) = &self.restore_consumer else { return };
        for (partition, restore) in self.restores.iter().filter(|(_, restore)| restore.end_offset.is_none()) {
            let state = self.slots.get_mut(&restore.task).and_then(|slot| slot.state.as_mut());
            if let Some((state, progress)) = state.zip(consumer.progress(partition)) {
                let position = &mut state.store_mut(restore.store).position;
                position.is_before_marker &= progress.position <= position.offset;
                position.offset = position.offset.max(progress.position);
            }
        }
    }

    fn note_closest_progress(&mut self) {
        let previous = std::mem::take(&mut self.handovers.closest);
        for id in self.task_ids(Role::Warmup) {
            let Some(current) = self.progress_of(id) else { continue };
            let closer = previous.get(&id).filter(|earlier| {
                earlier.lag < current.lag && current.at_ms - earlier.at_ms <= CLOSEST_AGE_MS_MAX
            });
            self.handovers.closest.insert(id, *closer.unwrap_or(&current));
        }
    }

    /// Returns how far a task's state is, or `None` if the end of one of its changelogs is not known.
    fn progress_of(&self, id: TaskId) -> Option<StateProgress> {
        let slot = &self.slots[&id];
        let state = slot.state().filter(|_| matches!(slot.phase, Phase::Restoring | Phase::Running(_)))?;
        // Standby tasks fetch nothing while an active task is restoring, so their ends are outdated.
        if !slot.is_active() && self.restores.values().any(|restore| self.slots[&restore.task].is_active()) {
            return None;
        }

        let mut lag = 0_i64;
        for (store_id, store) in state.stores().filter(|(_, store)| store.definition.has_changelog) {
            let changelog = TopicPartition {
                topic: self.instance.app.changelogs[store_id].clone(),
                partition: id.partition,
            };
            let offset = store.position.offset;
            lag = lag.saturating_add(match self.restores.get_key_value(&changelog) {
                Some(restore) => restore_lag(self.restore_consumer.as_ref(), restore, offset)? as i64,
                None if slot.is_active() => 0,
                None if self.group_offsets.is_empty() => return None,
                None => self
                    .group_offsets
                    .get(&changelog)
                    .map_or(0, |committed| (committed.offset - offset).max(0)),
            });
        }
        Some(StateProgress { offset_sum: state.total_offset_sum(), lag, at_ms: self.now_ms() })
    }
}

fn is_following(slot: &Slot) -> bool {
    !slot.is_active() && matches!(slot.phase, Phase::Restoring)
}
