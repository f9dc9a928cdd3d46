//! What is done in one partition, as an offset and the metadata of its commit.
//!
//! The metadata is `k1.` and, in base64, varints: the offset that it belongs to, then by turns how many offsets are not
//! done and how many are. Whatever else is found there, or belongs to another offset, says that nothing is done.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use base64::prelude::{BASE64_STANDARD_NO_PAD as BASE64, Engine as _};

use crate::partition::CommittedOffset;

const PREFIX: &str = "k1.";

pub(crate) struct Progress {
    /// Below it all is done but `open`.
    next: i64,
    pub(crate) open: BTreeSet<i64>,
    /// From `next` on: what was done before this assignment.
    done: VecDeque<Range<i64>>,
}

impl Progress {
    pub(crate) fn new(position: i64, committed: Option<&CommittedOffset>) -> Self {
        let done = committed.filter(|it| it.offset <= position).and_then(decode).unwrap_or_default();
        let mut this = Self { next: position, open: BTreeSet::new(), done };
        this.reach(position);
        this
    }

    /// False if that lies behind.
    pub(crate) fn reach(&mut self, position: i64) -> bool {
        while self.done.pop_front_if(|run| run.end <= position).is_some() {}
        std::mem::replace(&mut self.next, position) <= position
    }

    /// Whether it is still to be done.
    pub(crate) fn take_in(&mut self, offset: i64) -> bool {
        let is_done = self.done.front().is_some_and(|run| run.contains(&offset));
        self.reach(offset + 1);
        !is_done && self.open.insert(offset)
    }

    pub(crate) fn finish(&mut self, offset: i64) {
        self.open.remove(&offset);
    }

    /// With how many offsets are done and found no room in `bytes_max`.
    pub(crate) fn commit(&self, bytes_max: usize) -> (CommittedOffset, u64) {
        let base = self.open.first().copied().unwrap_or(self.next);
        let between = self
            .open
            .iter()
            .zip(self.open.iter().skip(1).chain([&self.next]))
            .map(|(one, other)| one + 1..*other);
        let runs = between
            .chain(self.done.iter().map(|run| run.start.max(self.next)..run.end))
            .filter(|run| !run.is_empty());
        let (mut bytes, mut at, mut left_out) = (Vec::from_iter(varint(base)), base, 0);
        for run in runs {
            let more = varint(run.start - at).chain(varint(run.end - run.start));
            if left_out == 0
                && PREFIX.len() + ((bytes.len() + more.clone().count()) * 4).div_ceil(3) <= bytes_max
            {
                bytes.extend(more);
                at = run.end;
            } else {
                left_out += run.end.abs_diff(run.start);
            }
        }
        let metadata = if at > base { format!("{PREFIX}{}", BASE64.encode(bytes)) } else { String::new() };
        (CommittedOffset { metadata, ..base.into() }, left_out)
    }
}

fn varint(number: i64) -> impl Iterator<Item = u8> + Clone {
    let groups = std::iter::successors(Some(number as u64), |rest| Some(rest >> 7).filter(|rest| *rest > 0));
    groups.map(|rest| rest as u8 & 0x7f | u8::from(rest > 0x7f) << 7)
}

/// The offsets above a commit that its metadata calls done, in order.
pub fn decode(committed: &CommittedOffset) -> Option<VecDeque<Range<i64>>> {
    let bytes = BASE64
        .decode(committed.metadata.strip_prefix(PREFIX)?)
        .ok()
        .filter(|bytes| bytes.last() < Some(&0x80))?;
    let number = |groups: &[u8]| {
        groups.iter().try_rfold(0_i64, |high, low| Some(high.checked_mul(0x80)? | i64::from(low & 0x7f)))
    };
    let mut numbers = bytes.split_inclusive(|byte| *byte < 0x80).map(number);
    let (mut at, mut runs) = (numbers.next()?.filter(|base| *base == committed.offset)?, VecDeque::new());
    while let Some(gap) = numbers.next() {
        let start = at.checked_add(gap?)?;
        at = start.checked_add(numbers.next()??)?;
        runs.push_back(start..at);
    }
    Some(runs)
}
