//! The parallel consumer: which record may run, and what counts as done.
//!
//! **Invariants:** of one chain (a key, a partition, or a record alone) one job runs at a time, also across assignments;
//! the committed offset is that of the first record that is not done.

pub(crate) mod progress;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use klamm_protocol::time::MonoMs;

use self::progress::Progress;
use super::timing::Timer;
use crate::partition::{CommittedOffset, TopicPartition};

/// What must stay in order within a partition.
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
    /// Its items that are handed out.
    out: usize,
}

pub(crate) struct Lane {
    pub(crate) progress: Progress,
    assignment: u64,
    pub(crate) is_closing: bool,
    pub(crate) out: usize,
    /// Its last record is not due before.
    pub(crate) rests_until: MonoMs,
}

pub(crate) struct Scheduler<R> {
    pub(crate) lanes: BTreeMap<TopicPartition, Lane>,
    chains: BTreeMap<ChainId, Chain<R>>,
    /// Chains of which nothing is out: by when their first is due, or was, and its offset.
    ready: BTreeSet<(MonoMs, i64, ChainId)>,
    assignment_count: u64,
}

impl<R> Scheduler<R> {
    pub(crate) fn new() -> Self {
        Self { lanes: BTreeMap::new(), chains: BTreeMap::new(), ready: BTreeSet::new(), assignment_count: 0 }
    }

    /// Reading is at `position`. A partition begins with what was committed; one whose log has gone back begins anew.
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
        self.lanes.get_mut(at).expect("it was made")
    }

    /// After [`Scheduler::reach`] of its offset.
    pub(crate) fn push(
        &mut self,
        at: &TopicPartition,
        offset: i64,
        strand: Strand,
        not_before: MonoMs,
        record: R,
    ) {
        let lane = self.lanes.get_mut(at).expect("reached");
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

    /// Up to `count_max` records for one job; those of a chain in their order.
    pub(crate) fn take(&mut self, timer: &mut Timer, count_max: usize) -> Vec<Item<R>> {
        let mut items = Vec::new();
        while items.len() < count_max && self.ready.first().is_some_and(|first| timer.is_due(first.0)) {
            let (_, _, id) = self.ready.pop_first().expect("looked at");
            let (Some(lane), Some(chain)) =
                (self.lanes.get_mut(&id.0).filter(|lane| !lane.is_closing), self.chains.get_mut(&id))
            else {
                continue;
            };
            while let Some(item) =
                chain.waiting.pop_front_if(|item| items.len() < count_max && item.not_before <= timer.now)
            {
                (chain.out, lane.out) = (chain.out + 1, lane.out + 1);
                items.push(item);
            }
        }
        items
    }

    /// False for a result of an earlier assignment.
    pub(crate) fn counts(&self, item: &Item<R>) -> bool {
        self.lanes.get(&item.chain.0).is_some_and(|lane| lane.assignment == item.assignment)
    }

    /// Takes an item back, as done or to run again; of several that are not done, the last first.
    pub(crate) fn give_back(&mut self, item: Item<R>, is_done: bool) {
        let id = item.chain.clone();
        let chain = self.chains.get_mut(&id).expect("it stays while anything is out");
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
