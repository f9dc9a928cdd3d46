//! The scheduler of the parallel consumer, which decides which records may run and which offsets are done.
//!
//! A chain is a sequence of records that must run in order: those of one key, those of one partition, or a
//! single record.
//!
//! **Invariants:**
//!
//! - Each chain has at most one job running at a time, even across assignments.
//! - The committed offset is that of the first record that is not done.

pub(crate) mod progress;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use klamm_protocol::time::MonoMs;

use self::progress::Progress;
use super::timing::Timer;
use crate::partition::{CommittedOffset, TopicPartition};

/// Identifies the records of a partition that must run in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Strand {
    Hash(u32),
    Offset(i64),
}

type ChainId = (TopicPartition, Strand);

#[derive(Debug)]
pub(crate) struct Item<R> {
    pub(crate) record: R,
    pub(crate) failures: u32,
    pub(crate) not_before: MonoMs,
    offset: i64,
    chain: ChainId,
    assignment: u64,
}

struct Chain<R> {
    waiting: VecDeque<Item<R>>,
    /// The number of this chain's items that are running.
    out: usize,
}

pub(crate) struct Lane {
    pub(crate) progress: Progress,
    assignment: u64,
    pub(crate) is_closing: bool,
    pub(crate) out: usize,
    /// The time before which the partition's last record is not due.
    pub(crate) rests_until: MonoMs,
}

pub(crate) struct Scheduler<R> {
    pub(crate) lanes: BTreeMap<TopicPartition, Lane>,
    chains: BTreeMap<ChainId, Chain<R>>,
    /// The chains that have no running item, ordered by the due time and then the offset of their first item.
    ready: BTreeSet<(MonoMs, i64, ChainId)>,
    assignment_count: u64,
}

impl<R> Scheduler<R> {
    pub(crate) fn new() -> Self {
        Self { lanes: BTreeMap::new(), chains: BTreeMap::new(), ready: BTreeSet::new(), assignment_count: 0 }
    }

    /// Records that reading has reached `position`, and returns the partition's state.
    ///
    /// A new partition starts from its committed offset. A partition whose position has moved backwards
    /// starts again with no progress.
    pub(crate) fn reach(
        &mut self,
        at: &TopicPartition,
        position: i64,
        committed: impl FnOnce() -> Option<CommittedOffset>,
    ) -> &mut Lane {
        let progress = match self.lanes.get_mut(at).map(|lane| lane.progress.reach(position)) {
            Some(true) => None,
            Some(false) => Some(Progress::new(position, None)),
            None => Some(Progress::new(position, committed().as_ref())),
        };
        if let Some(progress) = progress {
            self.forget(at);
            self.assignment_count += 1;
            self.lanes.insert(
                at.clone(),
                Lane {
                    progress,
                    assignment: self.assignment_count,
                    is_closing: false,
                    out: 0,
                    rests_until: MonoMs(0),
                },
            );
        }
        self.lanes.get_mut(at).expect("the partition's state exists or was just inserted")
    }

    /// Queues a record. Call [`Scheduler::advance_to`] with its offset first.
    pub(crate) fn push(
        &mut self,
        at: &TopicPartition,
        offset: i64,
        strand: Strand,
        not_before: MonoMs,
        record: R,
    ) {
        let lane = self.lanes.get_mut(at).expect("`advance_to` has created the partition's state");
        if !lane.progress.take_in(offset) {
            return;
        }
        lane.rests_until = not_before;
        let id = (at.clone(), strand);
        let chain =
            self.chains.entry(id.clone()).or_insert_with(|| Chain { waiting: VecDeque::new(), out: 0 });
        chain.waiting.push_back(Item {
            record,
            failures: 0,
            not_before,
            offset,
            chain: id.clone(),
            assignment: lane.assignment,
        });
        self.offer(id);
    }

    /// Takes up to `count_max` records for one job. The records of each chain stay in order.
    pub(crate) fn take(&mut self, timer: &mut Timer, count_max: usize) -> Vec<Item<R>> {
        let mut items = Vec::new();
        while items.len() < count_max && self.ready.first().is_some_and(|first| timer.is_due(first.0)) {
            let (_, _, id) =
                self.ready.pop_first().expect("the loop condition has checked that a chain is ready");
            let Some(lane) = self.lanes.get_mut(&id.0).filter(|lane| !lane.is_closing) else { continue };
            let Some(chain) = self.chains.get_mut(&id) else { continue };
            while let Some(item) =
                chain.waiting.pop_front_if(|item| items.len() < count_max && item.not_before <= timer.now)
            {
                chain.out += 1;
                lane.out += 1;
                items.push(item);
            }
        }
        items
    }

    /// Returns whether the item belongs to the partition's current assignment. Results from an earlier
    /// assignment are ignored.
    pub(crate) fn counts(&self, item: &Item<R>) -> bool {
        self.lanes.get(&item.chain.0).is_some_and(|lane| lane.assignment == item.assignment)
    }

    /// Takes back an item, either as done or to be run again. To keep their order, release several unfinished
    /// items last first.
    pub(crate) fn give_back(&mut self, item: Item<R>, is_done: bool) {
        let id = item.chain.clone();
        let chain = self.chains.get_mut(&id).expect("a chain is kept while any of its items is running");
        chain.out -= 1;
        if let Some(lane) = self.lanes.get_mut(&id.0).filter(|lane| lane.assignment == item.assignment) {
            lane.out -= 1;
            if is_done { lane.progress.finish(item.offset) } else { chain.waiting.push_front(item) }
        }
        self.offer(id);
    }

    fn offer(&mut self, id: ChainId) {
        match (self.chains[&id].out, self.chains[&id].waiting.front()) {
            (0, Some(first)) => _ = self.ready.insert((first.not_before, first.offset, id)),
            (0, None) => _ = self.chains.remove(&id),
            _ => {}
        }
    }

    pub(crate) fn forget(&mut self, at: &TopicPartition) {
        if self.lanes.remove(at).is_some() {
            self.ready.retain(|(_, _, id)| id.0 != *at);
            self.chains.iter_mut().filter(|(id, _)| id.0 == *at).for_each(|(_, chain)| chain.waiting.clear());
            self.chains.retain(|id, chain| id.0 != *at || chain.out > 0);
        }
    }
}
