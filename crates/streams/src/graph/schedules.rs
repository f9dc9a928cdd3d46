//! The times at which a task calls its processors' `punctuate` methods.

use super::node::NodeId;

/// The clock that a schedule follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clock {
    /// The highest timestamp of the task's input records. It stands still while no records arrive.
    Stream,
    /// The system's clock.
    Wall,
}

/// Identifies one of a processor's schedules. [`Context::schedule`](crate::Context::schedule) returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule(u64);

struct Entry {
    id: Schedule,
    node: NodeId,
    clock: Clock,
    interval_ms: i64,
    /// `None` once the next time would overflow.
    due_at: Option<i64>,
    /// Whether its time is capped by its node's watermark.
    follows_watermark: bool,
}

#[derive(Default)]
pub(crate) struct Schedules {
    entries: Vec<Entry>,
    added_count: u64,
}

impl Schedules {
    /// Adds a schedule that is due at the first multiple of `interval_ms` after `start` that is later than `after`.
    /// That is `start` itself if it is later than `after`.
    pub(crate) fn add(
        &mut self,
        node: NodeId,
        clock: Clock,
        interval_ms: i64,
        start: i64,
        after: i64,
    ) -> Schedule {
        assert!(interval_ms > 0 && start >= 0);
        self.added_count += 1;
        let id = Schedule(self.added_count);
        self.entries.push(Entry {
            id,
            node,
            clock,
            interval_ms,
            due_at: next_time(start, interval_ms, after),
            follows_watermark: false,
        });
        id
    }

    pub(crate) fn cancel(&mut self, id: Schedule) {
        self.entries.retain(|entry| entry.id != id);
    }

    pub(crate) fn contains(&self, id: Schedule) -> bool {
        self.entries.iter().any(|entry| entry.id == id)
    }

    pub(crate) fn next_due(&self, clock: Clock) -> Option<i64> {
        self.entries.iter().filter(|entry| entry.clock == clock).filter_map(|entry| entry.due_at).min()
    }

    /// Makes a schedule by stream time wait for its node's watermark.
    pub(crate) fn tie_to_watermark(&mut self, id: Schedule) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.id == id) {
            entry.follows_watermark = true;
        }
    }

    pub(crate) fn follows_watermark(&self, node: NodeId) -> bool {
        self.entries.iter().any(|entry| entry.node == node && entry.follows_watermark)
    }

    /// Returns the earliest schedule that is due, with its current time, and moves it past that time. Missed times are
    /// skipped.
    pub(crate) fn take_due(
        &mut self,
        clock: Clock,
        now: i64,
        watermark_of: impl Fn(NodeId) -> i64,
    ) -> Option<(NodeId, Schedule, i64)> {
        let time_of =
            |entry: &Entry| if entry.follows_watermark { now.min(watermark_of(entry.node)) } else { now };
        let is_due =
            |entry: &&mut Entry| entry.clock == clock && entry.due_at.is_some_and(|at| at <= time_of(entry));
        let entry = self.entries.iter_mut().filter(is_due).min_by_key(|entry| entry.due_at)?;

        let time = time_of(entry);
        entry.due_at = next_time(entry.due_at?, entry.interval_ms, time);
        Some((entry.node, entry.id, time))
    }
}

fn next_time(start: i64, interval_ms: i64, after: i64) -> Option<i64> {
    if start > after {
        return Some(start);
    }
    (after - (after - start) % interval_ms).checked_add(interval_ms)
}
