//! The recent history of one partition's end offset, from which the monitor estimates when an offset was
//! appended.

/// With this many steps each, ten thousand partitions take 6 MiB.
const STEPS_MAX: usize = 24;
/// An end offset that stays lower than before for this many rounds is accepted. On brokers without topic IDs,
/// this is the only sign that a topic was recreated.
const IGNORED_ROUNDS_MAX: u8 = 6;

#[derive(Clone, Debug, Default)]
pub(crate) struct EndOffsets {
    pub(crate) start: Option<i64>,
    /// When the end offset was last observed.
    pub(crate) seen_at: i64,
    epoch: Option<i32>,
    ignored_rounds: u8,
    /// The first step covers everything that was appended before the first observation.
    steps: Vec<Step>,
}

/// The offsets from the previous step's `end` up to this `end` were appended between the times `after` and
/// `by`.
#[derive(Clone, Copy, Debug)]
struct Step {
    end: i64,
    after: i64,
    by: i64,
}

/// The time range in which an offset was appended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct AppendTimeRange {
    /// `None` if the offset was appended before the first observation.
    pub(crate) after: Option<i64>,
    pub(crate) by: i64,
    /// An estimate that assumes that records arrived evenly between the two times.
    pub(crate) estimate: Option<i64>,
}

impl EndOffsets {
    pub(crate) fn end(&self) -> Option<i64> {
        self.steps.last().map(|step| step.end)
    }

    pub(crate) fn bounds(&self) -> Option<std::ops::Range<i64>> {
        self.end().map(|end| self.start.unwrap_or(0).min(end)..end)
    }

    /// Records an observed end offset.
    ///
    /// An observation from an older leader epoch is ignored. So is a lower offset in the same epoch, because
    /// a log never shrinks within an epoch.
    pub(crate) fn observe(&mut self, now: i64, end: i64, epoch: Option<i32>) {
        let is_stale =
            (epoch, Some(end)) < (self.epoch, self.end()) && self.ignored_rounds < IGNORED_ROUNDS_MAX;
        self.ignored_rounds = if is_stale { self.ignored_rounds + 1 } else { 0 };
        if is_stale {
            return;
        }
        if Some(end) < self.end() {
            *self = Self::default();
        }
        if Some(end) > self.end() {
            self.reserve_step(now);
            self.steps.push(Step { end, after: self.seen_at, by: now });
        }
        self.seen_at = now;
        self.epoch = epoch;
    }

    /// Makes space for one more step. If the list is full, merges the two steps that lose the least precision
    /// relative to their age.
    fn reserve_step(&mut self, now: i64) {
        let imprecision = |index: &usize| {
            (self.steps[index + 1].by - self.steps[*index].after) * 1_000
                / (now - self.steps[index + 1].by).max(1)
        };
        match (1..STEPS_MAX - 1).filter(|_| self.steps.len() == STEPS_MAX).min_by_key(imprecision) {
            Some(index) => self.steps[index].after = self.steps.remove(index).after,
            None => self.steps.reserve_exact(1),
        }
    }

    /// Returns the offsets per second over the observed part of the last `over_ms.end` milliseconds, or
    /// `None` if that part is shorter than `over_ms.start`.
    pub(crate) fn rate(&self, over_ms: std::ops::Range<i64>) -> Option<f64> {
        let from = self.steps.first()?.by.max(self.seen_at - over_ms.end);
        let count = self.steps.array_windows().fold(0.0, |count, [before, step]| {
            count
                + (step.end - before.end) as f64
                    * ((step.by - from) as f64 / (step.by - step.after).max(1) as f64).clamp(0.0, 1.0)
        });
        (self.seen_at - from >= over_ms.start).then(|| 1e3 * count / (self.seen_at - from) as f64)
    }

    /// Returns when `offset` was appended, or `None` if it is at or beyond the end offset.
    pub(crate) fn append_time(&self, offset: i64) -> Option<AppendTimeRange> {
        let index = self.steps.partition_point(|step| step.end <= offset);
        let step = self.steps.get(index)?;
        let from = index.checked_sub(1).map(|before| self.steps[before].end);
        let estimate = from.map(|from| {
            step.after
                + ((step.by - step.after) as f64 * ((offset - from) as f64 + 0.5) / (step.end - from) as f64)
                    as i64
        });
        Some(AppendTimeRange { after: from.map(|_| step.after), by: step.by, estimate })
    }
}
