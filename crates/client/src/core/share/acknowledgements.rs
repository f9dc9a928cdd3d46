//! What a member says of its records, until a leader has answered; and the commits that wait for that.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use klamm_protocol::time::MonoMs;

use crate::core::consumer::commits::Done;
use crate::error::Error;
use crate::partition::TopicPartition;

/// What becomes of a record of a share group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledge {
    /// It is done, and never comes again.
    Accept = 1,
    /// It comes again, to any member, unless its attempts are spent.
    Release = 2,
    /// It cannot be done: it never comes again, and goes to the group's dead-letter topic if there is one.
    Reject = 3,
    /// It takes longer: its lock begins anew, and it is still to be acknowledged.
    Renew = 4,
}

/// The type for an offset that was acquired and has no record.
pub(super) const GAP: i8 = 0;

/// For one request.
pub(super) struct Said {
    /// First offset, last offset and type, in the order in which they were said.
    pub(super) batches: BTreeMap<TopicPartition, Vec<(i64, i64, i8)>>,
    pub(super) since: MonoMs,
    /// The numbers of the commits that answer for them.
    pub(super) commits: RangeInclusive<u64>,
}

impl Said {
    pub(super) fn new(now: MonoMs, commit: u64) -> Self {
        Self { batches: BTreeMap::new(), since: now, commits: commit..=commit }
    }

    pub(super) fn push(&mut self, commit: u64, at: &TopicPartition, batch: (i64, i64, i8)) {
        self.commits = *self.commits.start()..=commit;
        match self.batches.get_mut(at) {
            Some(batches) => push_joined(batches, batch),
            None => _ = self.batches.insert(at.clone(), vec![batch]),
        }
    }

    /// Of the offsets of one partition.
    pub(super) fn count(&self, at: &TopicPartition) -> u64 {
        self.batches[at]
            .iter()
            .fold(0, |sum, (first, last, _)| sum.saturating_add(last.abs_diff(*first)).saturating_add(1))
    }

    /// As a broker wants them: rising, each offset once.
    pub(super) fn sort(&mut self) {
        for batches in self.batches.values_mut() {
            batches.sort_unstable();
            std::mem::take(batches).into_iter().for_each(|batch| push_joined(batches, batch));
        }
    }
}

fn push_joined(batches: &mut Vec<(i64, i64, i8)>, (first, last, kind): (i64, i64, i8)) {
    match batches.last_mut() {
        Some(before) if before.2 == kind && (before.0..=before.1.saturating_add(1)).contains(&first) => {
            before.1 = before.1.max(last);
        }
        _ => batches.push((first, last, kind)),
    }
}

/// Commits are numbered; each answers for what was said since the one before.
#[derive(Default)]
pub(super) struct Commits {
    /// Of the one that is not asked for yet.
    pub(super) next: u64,
    waiting: VecDeque<(u64, Done)>,
    failures: BTreeMap<u64, Error>,
    /// Acknowledgements of single offsets that a leader has taken.
    pub(super) taken_count: u64,
    pub(super) failed_count: u64,
}

impl Commits {
    pub(super) fn begin(&mut self) -> Done {
        let done = Done::default();
        self.waiting.push_back((self.next, done.clone()));
        self.next += 1;
        done
    }

    /// What was `said` of one partition has not counted.
    pub(super) fn fail(&mut self, said: &Said, at: &TopicPartition, error: &Error) {
        self.failed_count += said.count(at);
        if said.commits.contains(&self.next) {
            tracing::warn!("records of {at} were not acknowledged, and may come again: {error}");
        }
        said.commits
            .clone()
            .for_each(|number| _ = self.failures.entry(number).or_insert_with(|| error.clone()));
    }

    pub(super) fn fail_next(&mut self, error: Error) {
        self.failures.entry(self.next).or_insert(error);
    }

    /// What has failed so far was logged, and is no commit's business.
    pub(super) fn forget_failures(&mut self) {
        self.failures.remove(&self.next);
    }

    /// Ends those below `open`, the first for which anything is unanswered.
    pub(super) fn finish(&mut self, open: u64) {
        while let Some((number, done)) = self.waiting.pop_front_if(|(number, _)| *number < open) {
            done.keep(self.failures.remove(&number).map_or(Ok(()), Err));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn batches_rise_and_say_of_each_offset_what_was_said(
            said in prop::collection::btree_map(0..60_i64, 0..4_i8, 1..60).prop_map(Vec::from_iter).prop_shuffle()
        ) {
            let (mut all, at) = (Said::new(MonoMs(0), 0), TopicPartition::new("t", 0));
            said.iter().for_each(|(offset, kind)| all.push(0, &at, (*offset, *offset, *kind)));
            all.sort();
            let batches = &all.batches[&at];
            let told = batches.iter().flat_map(|(first, last, kind)| (*first..=*last).map(move |it| (it, *kind)));
            prop_assert_eq!(Vec::from_iter(told), Vec::from_iter(BTreeMap::from_iter(said)));
            prop_assert!(batches.windows(2).all(|two| two[0].1 + 1 < two[1].0 || two[0].2 != two[1].2));
        }
    }
}
