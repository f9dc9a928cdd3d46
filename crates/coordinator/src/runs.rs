//! A run-length encoded map from a range of log offsets to values.
//!
//! **Invariants:** the runs cover `start..end` without gaps, no run is empty, and adjacent runs have
//! different values. Time and memory depend on the number of runs, never on the number of offsets.

use std::ops::Range;

use klamm_protocol::ids::Offset;

/// The capacity, in runs, below which the vector is not shrunk.
const MIN_CAPACITY: usize = 16;

/// Returns the number of offsets in the range.
pub(crate) fn range_len(offsets: &Range<Offset>) -> i64 {
    offsets.end.0 - offsets.start.0
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Runs<T> {
    start: Offset,
    /// The exclusive end offset and the value of each run.
    runs: Vec<(Offset, T)>,
}

impl<T: Copy + PartialEq> Runs<T> {
    pub(crate) fn new(start: Offset) -> Self {
        Self { start, runs: Vec::new() }
    }

    pub(crate) fn start(&self) -> Offset {
        self.start
    }

    pub(crate) fn end(&self) -> Offset {
        self.run_start(self.runs.len())
    }

    pub(crate) fn covered(&self) -> Range<Offset> {
        self.start..self.end()
    }

    pub(crate) fn run_count(&self) -> usize {
        self.runs.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Range<Offset>, T)> {
        self.within(self.covered())
    }

    /// Returns the runs, clipped to `offsets`.
    pub(crate) fn within(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Range<Offset>, T)> {
        (self.run_index(offsets.start)..self.runs.len()).map_while(move |index| {
            let (end, value) = self.runs[index];
            let part = self.run_start(index).max(offsets.start)..end.min(offsets.end);
            (!part.is_empty()).then_some((part, value))
        })
    }

    /// Returns the whole runs that overlap `offsets`.
    pub(crate) fn overlapping(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Range<Offset>, T)> {
        let runs = self.within(self.run_start(self.run_index(offsets.start))..self.end());
        runs.take_while(move |(run, _)| run.start < offsets.end)
    }

    /// Extends the covered range to `end`, giving the new offsets `value`.
    pub(crate) fn extend_to(&mut self, end: Offset, value: T) {
        if end > self.end() {
            push_merged(&mut self.runs, end, value);
        }
    }

    /// Replaces the value of each covered part of `offsets` with the result of `change`. This is the only
    /// method that splits runs.
    pub(crate) fn change(&mut self, offsets: Range<Offset>, mut change: impl FnMut(Range<Offset>, T) -> T) {
        if offsets.is_empty() {
            return;
        }

        // Include one neighbour on each side, since it may have to be merged.
        let touched = self.run_index(offsets.start).saturating_sub(1)
            ..self.runs.len().min(self.run_index(offsets.end) + 1);
        let mut changed = Vec::with_capacity(touched.len() + 2);
        for index in touched.clone() {
            let start = self.run_start(index);
            let (end, value) = self.runs[index];
            let part = offsets.start.clamp(start, end)..offsets.end.clamp(start, end);

            if start < part.start {
                push_merged(&mut changed, part.start, value);
            }
            if !part.is_empty() {
                push_merged(&mut changed, part.end, change(part.clone(), value));
            }
            if part.end < end {
                push_merged(&mut changed, end, value);
            }
        }

        self.runs.splice(touched, changed);
    }

    /// Drops the offsets below `start`, which may be past the end.
    pub(crate) fn raise_start(&mut self, start: Offset) {
        if start <= self.start {
            return;
        }
        self.runs.drain(..self.run_index(start));
        self.start = start;
        if self.runs.len() < self.runs.capacity() / 4 {
            self.runs.shrink_to(MIN_CAPACITY.max(2 * self.runs.len()));
        }
    }

    fn run_index(&self, offset: Offset) -> usize {
        self.runs.partition_point(|(end, _)| *end <= offset)
    }

    fn run_start(&self, index: usize) -> Offset {
        index.checked_sub(1).map_or(self.start, |before| self.runs[before].0)
    }
}

fn push_merged<T: PartialEq>(runs: &mut Vec<(Offset, T)>, end: Offset, value: T) {
    match runs.last_mut() {
        Some((last_end, last_value)) if *last_value == value => *last_end = end,
        _ => runs.push((end, value)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_match_a_model_with_one_value_per_offset(
            steps in prop::collection::vec((0..8u8, 0..40i64, 0..40i64, 0..3u8), 0..40)
        ) {
            let mut runs = Runs::new(Offset(0));
            let mut start = 0;
            let mut model = Vec::new();

            for (kind, from, to, value) in steps {
                match kind {
                    0 => {
                        runs.raise_start(Offset(from / 2));
                        start = start.max(from / 2);
                        model.retain(|(offset, _)| *offset >= start);
                    }
                    1 | 2 => {
                        runs.extend_to(Offset(to), value);
                        model.extend((start + model.len() as i64..to).map(|offset| (offset, value)));
                    }
                    _ => {
                        runs.change(Offset(from)..Offset(to), |_, old| (old + value) % 3);
                        for (_, old) in model.iter_mut().filter(|(offset, _)| (from..to).contains(offset)) {
                            *old = (*old + value) % 3;
                        }
                    }
                }

                let joined = model.chunk_by(|one, next| one.1 == next.1);
                let joined = joined.map(|run| (Offset(run[0].0)..Offset(run[0].0 + run.len() as i64), run[0].1));
                prop_assert_eq!(runs.iter().collect::<Vec<_>>(), joined.collect::<Vec<_>>());
            }
        }
    }
}
