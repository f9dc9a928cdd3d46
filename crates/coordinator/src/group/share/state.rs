//! Having a share group's state initialized and deleted: the intention is written, then the effect leaves, then what
//! came of it is written. What a crash or a failure leaves in between is taken up again.
//!
//! Invariants:
//! - a group has one change under way at a time;
//! - the record of its partitions is written when a change begins and ends, and never in between;
//! - each initialization has a higher state epoch than the one before: one that comes late is fenced;
//! - a partition that may have state stays in the record, also if its initialization failed: deleting the group finds it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use klamm_cluster::image::MetadataDelta;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::ordered::CollectOrdered;

use super::super::refusal::Refusal;
use super::super::{Group, GroupCoordinator, GroupCtx, GroupEffect, GroupOutcome};
use super::admin::{Admin, Answer};
use super::group::{StatePartitions, each, partitions_of};
use super::target::Turn;
use super::{ShareStateOutcome, ShareTimer, Ticket, existing, records, set_timer};
use crate::contract::ReplyKey;

/// The start offset that leaves it to `share.auto.offset.reset`.
const BY_RESET: i64 = -1;

/// Errors by partition.
pub(super) type Failures = BTreeMap<(TopicId, i32), ErrorCode>;

/// What is under way for one group, and who waits for it. Soft, and kept beside the group: it begins before the
/// group's first record is applied, and may outlast its last.
#[derive(Debug, Default)]
pub(in crate::group) struct Work {
    running: Option<(Change, Option<(ReplyKey, Answer)>)>,
    pub(super) queue: VecDeque<(ReplyKey, Admin)>,
    /// Members that have joined and are not answered yet.
    pub(super) held: Vec<(ReplyKey, Arc<str>)>,
}

/// An effect that has left.
#[derive(Debug)]
pub(super) struct Change {
    ticket: Ticket,
    is_deletion: bool,
    partitions: BTreeSet<(TopicId, i32)>,
}

impl Work {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn begin(&mut self, change: Change, asker: Option<(ReplyKey, Answer)>) {
        assert!(!self.is_running(), "one change at a time");
        self.running = Some((change, asker));
    }
}

impl Turn<'_, '_> {
    /// Where the group begins in partitions that are new to it. One that was added to a topic of the group begins at 0:
    /// `latest` would skip its first records.
    pub fn first_offsets(
        self,
        partitions: impl IntoIterator<Item = (TopicId, i32)>,
    ) -> BTreeMap<(TopicId, i32), i64> {
        let start = |topic| if self.group.partitions.initialized.contains_key(&topic) { 0 } else { BY_RESET };
        partitions.into_iter().map(|partition| (partition, start(partition.0))).collect_ordered()
    }

    /// Writes the next epoch of the group.
    pub fn raise_epoch(self, out: &mut GroupOutcome) -> i32 {
        out.write(records::epoch(self.id, self.group.epoch + 1, self.group.metadata_hash));
        self.group.epoch + 1
    }

    /// `state_epoch` is a group epoch that this outcome writes.
    pub fn initialize(
        self,
        state_epoch: i32,
        start_offsets: BTreeMap<(TopicId, i32), i64>,
        out: &mut GroupOutcome,
    ) -> Change {
        let mut state = self.group.partitions.clone();
        for &(topic, partition) in start_offsets.keys() {
            state.deleting.remove(&topic);
            if !state.is_initialized((topic, partition)) {
                state.initializing.entry(topic).or_default().insert(partition);
            }
        }
        let (ticket, partitions) =
            (self.intend(&state, out), start_offsets.keys().copied().collect_ordered());
        let group_id = self.id.clone();
        out.effects.push(GroupEffect::InitializeShareState { group_id, ticket, state_epoch, start_offsets });
        Change { ticket, is_deletion: false, partitions }
    }

    /// `None` if these topics have no partitions.
    pub fn delete(self, topics: impl Iterator<Item = TopicId>, out: &mut GroupOutcome) -> Option<Change> {
        let mut state = self.group.partitions.clone();
        let mut partitions = BTreeSet::new();
        for topic in topics.collect_ordered::<BTreeSet<_>>() {
            state.initializing.remove(&topic);
            state.initialized.remove(&topic);
            state.deleting.insert(topic);
            partitions.extend(partitions_of(self.cx.image, topic));
        }
        if partitions.is_empty() {
            return None;
        }
        let (ticket, group_id) = (self.intend(&state, out), self.id.clone());
        out.effects.push(GroupEffect::DeleteShareState { group_id, ticket, partitions: partitions.clone() });
        Some(Change { ticket, is_deletion: true, partitions })
    }

    fn intend(self, state: &StatePartitions, out: &mut GroupOutcome) -> Ticket {
        out.write(records::state_partitions(self.cx.image, self.id, state));
        set_timer(
            self.cx,
            self.id,
            ShareTimer::Work,
            self.cx.settings.share.initialize_retry_interval_ms,
            out,
        );
        Ticket((self.cx.random)())
    }

    /// Takes up what the record says is unfinished.
    fn resume(self, out: &mut GroupOutcome) -> Option<Change> {
        let state = self.group.partitions.within(self.cx.image);
        if !state.deleting.is_empty() {
            return self.delete(state.deleting.into_iter(), out);
        }
        if !state.initializing.is_empty() {
            return Some(self.initialize(
                self.raise_epoch(out),
                self.first_offsets(each(&state.initializing)),
                out,
            ));
        }
        if state != self.group.partitions {
            out.write(records::state_partitions(self.cx.image, self.id, &state));
        }
        None
    }
}

impl Change {
    /// What it has made of `state`. Unless somebody is told of each partition a topic counts as a whole: partitions
    /// that lag behind would be taken for added ones.
    fn settle(&self, mut state: StatePartitions, failed: &Failures, is_told: bool) -> StatePartitions {
        let failed_topics: BTreeSet<TopicId> = failed.keys().map(|(topic, _)| *topic).collect_ordered();
        for partition in &self.partitions {
            let is_topic_done = !failed_topics.contains(&partition.0);
            if self.is_deletion && is_topic_done {
                state.deleting.remove(&partition.0);
            } else if !self.is_deletion && (is_topic_done || is_told && !failed.contains_key(partition)) {
                state.note_initialized(*partition);
            }
        }
        state
    }
}

impl GroupCoordinator {
    /// Writes what came of a change, and answers who waited for it.
    pub(in crate::group) fn share_state_changed(
        &mut self,
        cx: &GroupCtx<'_>,
        outcome: ShareStateOutcome,
        out: &mut GroupOutcome,
    ) {
        let ShareStateOutcome { group_id: ref id, ticket, mut failed } = outcome;
        let Some(work) = self.share_work.get_mut(id) else { return };
        let Some((change, asker)) = work.running.take_if(|(change, _)| change.ticket == ticket) else {
            return;
        };
        // The state of a topic that is gone goes with it.
        failed.retain(|_, error| !(change.is_deletion && *error == ErrorCode::UnknownTopicOrPartition));
        let is_paused = !failed.is_empty() && work.queue.is_empty();
        let pause_ms = if is_paused { cx.settings.share.initialize_retry_interval_ms } else { 0 };
        set_timer(cx, id, ShareTimer::Work, pause_ms, out);

        let group = existing(&self.groups, id).expect("a group stays while its state changes");
        let turn = Turn { cx, id, group };
        let state = change.settle(group.partitions.clone(), &failed, asker.is_some());
        if state != group.partitions {
            out.write(records::state_partitions(cx.image, id, &state));
        }
        let target = (state.initialized != group.partitions.initialized && !group.is_empty())
            .then(|| turn.assign(turn.raise_epoch(out), group.members.iter(), &state.initialized, out));
        if let Some((key, answer)) = asker {
            let reply = answer.finish(turn, &failed, out);
            out.reply(key, reply);
        }
        self.answer_held(cx, id, target.as_ref(), out);
    }

    /// See [`ShareTimer::Work`].
    pub(super) fn go_on_with_state(&mut self, cx: &GroupCtx<'_>, id: &Arc<str>, out: &mut GroupOutcome) {
        let work = self.share_work.entry(id.clone()).or_default();
        if let Some((change, _)) = &work.running {
            let failed =
                change.partitions.iter().map(|one| (*one, ErrorCode::RequestTimedOut)).collect_ordered();
            let outcome = ShareStateOutcome { group_id: id.clone(), ticket: change.ticket, failed };
            self.share_state_changed(cx, outcome, out);
        } else if let Some((key, admin)) = work.queue.pop_front() {
            set_timer(cx, id, ShareTimer::Work, 0, out);
            self.begin_admin(cx, id, key, &admin, out);
        } else if let Some(change) =
            existing(&self.groups, id).ok().and_then(|group| Turn { cx, id, group }.resume(out))
        {
            work.begin(change, None);
        } else {
            self.share_work.remove(id);
        }
    }

    /// The record of the group's partitions was refused: if a change was to begin with it, its effect has not left.
    pub(super) fn withdraw_change(&mut self, cx: &GroupCtx<'_>, id: &Arc<str>, out: &mut GroupOutcome) {
        let work = self.share_work.remove(id).unwrap_or_default();
        let queued = work.queue.into_iter().map(|(key, admin)| (key, admin.blank_answer()));
        for (key, answer) in work.running.and_then(|(_, asker)| asker).into_iter().chain(queued) {
            out.reply(key, answer.refuse(id, Refusal::not_written()));
        }
        set_timer(cx, id, ShareTimer::Work, cx.settings.share.initialize_retry_interval_ms, out);
    }

    /// Has deleted topics taken out of the groups' records; a group with work gets to that by itself.
    pub(in crate::group) fn forget_share_topics(
        &self,
        cx: &GroupCtx<'_>,
        delta: &MetadataDelta,
        out: &mut GroupOutcome,
    ) {
        if delta.topics_deleted.is_empty() {
            return;
        }
        for (id, group) in &self.groups {
            if let Group::Share(group) = group
                && group.partitions.topics().any(|topic| cx.image.topic(topic).is_none())
                && !self.share_work.contains_key(id)
            {
                set_timer(cx, id, ShareTimer::Work, 0, out);
            }
        }
    }
}
