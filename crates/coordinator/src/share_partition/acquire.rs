//! Selects the records for a member in two steps: first the offsets to read, and then, after the read, the
//! records that are still available.

use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;

use super::{Delivery, Reason, SharePartition, State};
use crate::runs::count_of;

/// The number of offsets by which a batch that is acquired whole may exceed a full window. A snapshot takes
/// up to 20 bytes per offset and must fit in one batch of `__share_group_state`.
const BEYOND_WINDOW_MAX: i64 = 20_000;

/// The limits on how many records a member acquires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demand {
    /// The request's `MaxRecords` minus the records already acquired from other partitions. It is at least 1.
    pub records_max: i64,
    /// Whether the limit also applies within a batch (KIP-1206). Otherwise, the last batch is acquired whole.
    pub is_strict: bool,
    /// Unless the limit is strict, acquired offsets are reported in ranges of at least this size that end on
    /// batch boundaries.
    pub batch_size: i64,
}

/// A record batch in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBatch {
    /// The offsets from the base offset to the last offset.
    pub offsets: Range<Offset>,
    /// The reason why the batch must not be delivered, if any.
    pub passed_over: Option<Reason>,
}

/// A range of offsets that a member has acquired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acquired {
    /// The acquired offsets.
    pub offsets: Range<Offset>,
    /// The delivery count, including this delivery.
    pub delivery_count: u8,
}

impl SharePartition {
    /// Returns the offsets to read in order to acquire up to `records_max` records, even if the log does not
    /// contain them yet. Returns `None` while the window is full and has no available records.
    #[must_use]
    pub fn wanted(&self, records_max: i64) -> Option<Range<Offset>> {
        let inside =
            self.window.iter().filter(|(_, it)| it.rests_in(State::Available)).map(|(offsets, _)| offsets);
        let behind = Some(self.window.end()..self.full_at()).filter(|room| !room.is_empty());
        let mut available = inside.chain(behind).peekable();
        let start = available.peek()?.start;
        let mut end = start;
        let mut left = records_max;
        let mut between = 0;
        for offsets in available {
            // The records between available ranges are also sent, and the client drops them.
            between += offsets.start.0 - end.0;
            if left == 0 || between > records_max {
                break;
            }
            let count = count_of(&offsets).min(left);
            end = offsets.start.plus(count);
            left -= count;
        }
        Some(start..end)
    }

    /// Acquires the available records in `batches` for `member`.
    ///
    /// `batches` are the log's batches starting at `from`, which is the start of a range returned by
    /// [`SharePartition::offsets_to_read`]. Gaps between them and undeliverable batches are archived.
    pub fn acquire(
        &mut self,
        now: MonoMs,
        member: &Arc<str>,
        demand: Demand,
        from: Offset,
        batches: &[LogBatch],
    ) -> Vec<Acquired> {
        let mut choice = Choice { demand, left: demand.records_max, acquired: Vec::new() };
        let mut next = from;
        for batch in batches {
            if choice.left <= 0 || next >= self.window.end().max(self.full_at()) {
                break;
            }
            self.pass_over(next..batch.offsets.start, Reason::Gap);
            let offsets = next.max(batch.offsets.start)..batch.offsets.end;
            next = next.max(offsets.end);
            match batch.passed_over {
                Some(reason) => self.pass_over(offsets, reason),
                None => self.choose(offsets, &mut choice),
            }
        }
        let count = choice.acquired.iter().map(|acquired| count_of(&acquired.offsets)).sum();
        let lock =
            (count > 0).then(|| self.locks.add(member, now.plus_ms(self.rules.lock_duration_ms), count));
        for Acquired { offsets, delivery_count } in &choice.acquired {
            let acquired =
                Delivery { state: State::Acquired, count: *delivery_count, lock, ..Delivery::default() };
            self.window.change(offsets.clone(), |_, _| acquired);
        }
        choice.acquired
    }

    /// Adds the records that the member gets from one batch to the selection.
    fn choose(&mut self, batch: Range<Offset>, choice: &mut Choice) {
        for (offsets, delivery) in
            self.window.within(batch.clone()).filter(|(_, it)| it.rests_in(State::Available))
        {
            if self.is_suspect(delivery) {
                match choice.acquired.last() {
                    None => choice.narrow(self.suspects_at_once(offsets.start, delivery)),
                    // The same run continues in the next batch.
                    Some(last) if last.is_continued_by(&offsets, delivery) => {}
                    Some(_) => choice.narrow(0),
                }
            }
            choice.take(offsets, delivery);
        }
        if self.window.end() < self.full_at() {
            let beyond = if choice.demand.is_strict { 0 } else { BEYOND_WINDOW_MAX };
            let end = batch.end.min(Offset(self.full_at().0.saturating_add(beyond)));
            let taken_to = choice.take(self.window.end()..end, Delivery::default());
            self.window.extend_to(taken_to, Delivery::default());
        }
    }

    fn full_at(&self) -> Offset {
        Offset(self.window.start().0.saturating_add(self.rules.record_locks_max))
    }

    fn suspect_from_count(&self) -> u8 {
        self.rules.delivery_count_limit.div_ceil(2).max(2)
    }

    /// Returns whether the record was redelivered so often that it, or a neighbour, may be causing members to
    /// fail.
    fn is_suspect(&self, delivery: Delivery) -> bool {
        delivery.count >= self.suspect_from_count()
    }

    /// Returns how many suspect records to deliver together. The number shrinks with each attempt and is one
    /// for the last attempt, so that good records are not archived along with a bad one.
    fn suspects_at_once(&self, from: Offset, delivery: Delivery) -> i64 {
        if delivery.count.saturating_add(1) >= self.rules.delivery_count_limit {
            return 1;
        }
        let run =
            self.window.within(from..self.window.end()).next().map_or(0, |(offsets, _)| count_of(&offsets));
        run.unbounded_shr(u32::from(delivery.count - self.suspect_from_count()) + 1).max(1)
    }
}

impl Acquired {
    fn is_continued_by(&self, offsets: &Range<Offset>, available: Delivery) -> bool {
        self.offsets.end == offsets.start && self.delivery_count == available.count.saturating_add(1)
    }
}

/// The records selected for a member so far.
struct Choice {
    demand: Demand,
    left: i64,
    acquired: Vec<Acquired>,
}

impl Choice {
    fn narrow(&mut self, count: i64) {
        self.left = self.left.min(count);
        self.demand.is_strict = true;
    }

    /// Selects as much of `offsets` as the limits allow, and returns the end of the selected range.
    fn take(&mut self, mut offsets: Range<Offset>, available: Delivery) -> Offset {
        let Demand { is_strict, batch_size, .. } = self.demand;
        let count = count_of(&offsets).min(if is_strict { self.left } else { i64::MAX });
        if count <= 0 {
            return offsets.start;
        }
        offsets.end = offsets.start.plus(count);
        self.left -= count;
        match self.acquired.last_mut().filter(|last| last.is_continued_by(&offsets, available)) {
            Some(last) if is_strict || count_of(&last.offsets) < batch_size => last.offsets.end = offsets.end,
            _ => {
                let delivery_count = available.count.saturating_add(1);
                self.acquired.push(Acquired { offsets: offsets.clone(), delivery_count });
            }
        }
        offsets.end
    }
}
