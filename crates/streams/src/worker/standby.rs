//! Keeps the stores of standby and warm-up tasks up to date.
//!
//! Such a task follows its changelogs with the restore consumer. It also needs the group's committed offsets, which
//! say how far it may read a table's own topic, and up to which time its windows may expire.

use std::sync::Arc;

use klamm_assignment::task::Role;
use klamm_client::{Offsets, TopicPartition};

use super::interrupt::Interrupt;
use super::report::restore_lag;
use super::slot::{Completed, Membership, Phase, Restore, Slot, Worker};
use super::watch::lock;
use crate::record::TaskId;
use crate::task::limit_expiry;

const REFRESH_INTERVAL_MS: u64 = 5_000;

impl Worker {
    pub(super) fn tend_standbys(&mut self) {
        if self.slots.values().all(Slot::is_active) {
            return;
        }
        let now_ms = self.now_ms();
        self.note_standby_progress();
        if self.timers.handover_at.is_some_and(|at| now_ms >= at)
            && self.membership == Membership::Assigned
            && let Some(id) = self.task_ids(Role::Warmup).into_iter().find(|id| self.has_caught_up(*id))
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
            let inputs = Vec::from_iter(lock(&self.instance.layout).partitions_of(*id));
            let committed = inputs.iter().filter_map(|input| offsets.get(input));
            limit_expiry(&app, subtopology, committed.cloned(), state);
            let mut is_current = true;
            for &store in &subtopology.stores {
                let changelog = partition(&app.changelogs[store]);
                let start_offset = state.store(store).position.offset;
                if let Some(restore) = self.restores.get_key_value(&changelog) {
                    let lag = restore_lag(self.restore_consumer.as_ref(), restore, start_offset);
                    let fetched_at =
                        self.restore_consumer.as_ref().and_then(|it| it.fetched_at_ms(&changelog));
                    is_current &= lag
                        .is_some_and(|lag| lag <= self.instance.settings.group.acceptable_lag as u64)
                        && fetched_at.is_some_and(|at| now.mono_ms.saturating_sub(at) <= REFRESH_INTERVAL_MS);
                } else if let Some(committed) = offsets.get(&changelog).filter(|it| it.offset > start_offset)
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

    /// Returns whether a task is so close to the ends of its changelogs that the leader will hand it over.
    fn has_caught_up(&self, id: TaskId) -> bool {
        let slot = &self.slots[&id];
        let Some(state) = slot.state().filter(|_| is_following(slot)) else { return false };
        let lags =
            state.stores().filter(|(_, store)| store.definition.has_changelog).map(|(store_id, store)| {
                let changelog = TopicPartition {
                    topic: self.instance.app.changelogs[store_id].clone(),
                    partition: id.partition,
                };
                match self.restores.get_key_value(&changelog) {
                    Some(restore) => {
                        restore_lag(self.restore_consumer.as_ref(), restore, store.position.offset)
                    }
                    None => {
                        Some((self.group_offsets.get(&changelog)?.offset - store.position.offset).max(0)
                            as u64)
                    }
                }
            });
        // The task goes on running until the rebalance, so half of the limit is kept in reserve.
        lags.sum::<Option<u64>>()
            .is_some_and(|lag| lag <= self.instance.settings.group.acceptable_lag as u64 / 2)
    }
}

fn is_following(slot: &Slot) -> bool {
    !slot.is_active() && matches!(slot.phase, Phase::Restoring)
}
