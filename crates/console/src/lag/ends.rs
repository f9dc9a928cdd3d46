//! Where one partition has ended, and when: from that the time at which an offset was appended.

/// Ten thousand partitions take 6 MiB.
const STEPS_MAX: usize = 24;
/// An end that stays lower for so many rounds is believed: brokers without topic ids show a new topic in no other way.
const DOUBTS_MAX: u8 = 6;

#[derive(Clone, Debug, Default)]
pub(crate) struct Ends {
    pub(crate) start: Option<i64>,
    /// When the end was last seen.
    pub(crate) seen_at: i64,
    epoch: Option<i32>,
    doubts: u8,
    /// The first has all that was there before.
    steps: Vec<Step>,
}

/// The offsets from the step before up to `end` were appended between two times.
#[derive(Clone, Copy, Debug)]
struct Step {
    end: i64,
    after: i64,
    by: i64,
}

/// When an offset was appended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Bracket {
    /// `None` for what was there before the first look.
    pub(crate) after: Option<i64>,
    pub(crate) by: i64,
    /// As if records came evenly between the two.
    pub(crate) guess: Option<i64>,
}

impl Ends {
    pub(crate) fn end(&self) -> Option<i64> {
        self.steps.last().map(|step| step.end)
    }

    /// An answer of a deposed leader is dropped, and within an epoch a log never gets shorter.
    pub(crate) fn observe(&mut self, now: i64, end: i64, epoch: Option<i32>) {
        let is_doubted = (epoch, Some(end)) < (self.epoch, self.end()) && self.doubts < DOUBTS_MAX;
        self.doubts = if is_doubted { self.doubts + 1 } else { 0 };
        if is_doubted {
            return;
        }
        if Some(end) < self.end() {
            *self = Self::default();
        }
        if Some(end) > self.end() {
            self.make_room(now);
            self.steps.push(Step { end, after: self.seen_at, by: now });
        }
        (self.seen_at, self.epoch) = (now, epoch);
    }

    /// Joins the two steps that then blur the least for their age.
    fn make_room(&mut self, now: i64) {
        let blur = |index: &usize| {
            (self.steps[index + 1].by - self.steps[*index].after) * 1_000
                / (now - self.steps[index + 1].by).max(1)
        };
        match (1..STEPS_MAX - 1).filter(|_| self.steps.len() == STEPS_MAX).min_by_key(blur) {
            Some(index) => self.steps[index].after = self.steps.remove(index).after,
            None => self.steps.reserve_exact(1),
        }
    }

    /// Offsets a second, over as much of the last `over_ms.end` as was watched, if that is `over_ms.start` at least.
    pub(crate) fn rate(&self, over_ms: std::ops::Range<i64>) -> Option<f64> {
        let from = self.steps.first()?.by.max(self.seen_at - over_ms.end);
        let count = self.steps.array_windows().fold(0.0, |count, [before, step]| {
            count
                + (step.end - before.end) as f64
                    * ((step.by - from) as f64 / (step.by - step.after).max(1) as f64).clamp(0.0, 1.0)
        });
        (self.seen_at - from >= over_ms.start).then(|| 1e3 * count / (self.seen_at - from) as f64)
    }

    /// `None` at the end and beyond.
    pub(crate) fn bracket(&self, offset: i64) -> Option<Bracket> {
        let index = self.steps.partition_point(|step| step.end <= offset);
        let (step, from) =
            (self.steps.get(index)?, index.checked_sub(1).map(|before| self.steps[before].end));
        let guess = from.map(|from| {
            step.after
                + ((step.by - step.after) as f64 * ((offset - from) as f64 + 0.5) / (step.end - from) as f64)
                    as i64
        });
        Some(Bracket { after: from.map(|_| step.after), by: step.by, guess })
    }
}
