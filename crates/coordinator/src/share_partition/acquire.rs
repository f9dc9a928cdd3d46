//! Which records a member gets, in two steps: what to read, and what of that is still available when it has been read.

use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;

use super::{Delivery, Reason, SharePartition, State};
use crate::runs::count_of;

/// So far a batch that is taken whole may reach beyond a full window: a snapshot takes up to 20 bytes for each offset, and
/// must fit one batch of `__share_group_state`.
const BEYOND_WINDOW_MAX: i64 = 20_000;

/// How much a member asks for (D4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demand {
    /// MaxRecords, less what other partitions have given; at least 1.
    pub records_max: i64,
    /// The limit holds inside a batch, too (KIP-1206); else the last batch is taken whole.
    pub is_strict: bool,
    /// What is acquired is told in parts of at least so many offsets that end with batches, unless it is strict.
    pub batch_size: i64,
}

/// A batch of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBatch {
    /// From its base offset to behind its last one.
    pub offsets: Range<Offset>,
    /// Why it is not for members, if so.
    pub passed_over: Option<Reason>,
}

/// Offsets that are a member's now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acquired {
    /// Which.
    pub offsets: Range<Offset>,
    /// With this delivery.
    pub delivery_count: u8,
}

impl SharePartition {
    /// The offsets to read for up to `records_max` records, whether the log has them yet or not; `None` while the window is
    /// full and nothing in it is available (D2).
    #[must_use]
    pub fn wanted(&self, records_max: i64) -> Option<Range<Offset>> {
        let inside =
            self.window.iter().filter(|(_, it)| it.rests_in(State::Available)).map(|(offsets, _)| offsets);
        let behind = Some(self.window.end()..self.full_at()).filter(|room| !room.is_empty());
        let mut available = inside.chain(behind).peekable();
        let start = available.peek()?.start;
        let (mut end, mut left, mut between) = (start, records_max, 0);
        for offsets in available {
            // What lies between is sent, too, and dropped by the client.
            between += offsets.start.0 - end.0;
            if left == 0 || between > records_max {
                break;
            }
            let count = count_of(&offsets).min(left);
            (end, left) = (offsets.start.plus(count), left - count);
        }
        Some(start..end)
    }

    /// Locks for `member` what is available in `batches`: those that the log has from `from` on, where something
    /// [`SharePartition::wanted`] began. What lies between them, or is not for members, is archived (D11).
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

    /// Adds what the member gets of one batch.
    fn choose(&mut self, batch: Range<Offset>, choice: &mut Choice) {
        for (offsets, delivery) in
            self.window.within(batch.clone()).filter(|(_, it)| it.rests_in(State::Available))
        {
            if self.is_suspect(delivery) {
                match choice.acquired.last() {
                    None => choice.narrow(self.suspects_at_once(offsets.start, delivery)),
                    // The same run, in its next batch.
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

    /// It came back so often that it, or a neighbour, may be what members fail on.
    fn is_suspect(&self, delivery: Delivery) -> bool {
        delivery.count >= self.suspect_from_count()
    }

    /// Fewer with each attempt and one with the last, so that a bad record takes no good one with it (D5).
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

/// What a member is about to get.
struct Choice {
    demand: Demand,
    left: i64,
    acquired: Vec<Acquired>,
}

impl Choice {
    fn narrow(&mut self, count: i64) {
        (self.left, self.demand.is_strict) = (self.left.min(count), true);
    }

    /// Takes as much of `offsets` as is asked for; tells where that ends.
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
