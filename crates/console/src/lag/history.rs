//! A group's lag over time, for charts: five hours by the minute, a week by the half hour.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The milliseconds of a point, and how many are kept.
pub(crate) const GRAINS: [(i64, u32); 2] = [(60_000, 300), (1_800_000, 336)];

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct History([VecDeque<Run>; 2]);

/// Points in a row that are alike, so a group that has caught up takes no room.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Run {
    /// Counted from 1970.
    first: u32,
    last: u32,
    lag: u32,
    /// `u32::MAX` if it is not known.
    age_seconds: u32,
}

impl History {
    /// A point has the last round of its time.
    pub(crate) fn note(&mut self, now: i64, lag: i64, age_ms: Option<i64>) {
        let [lag, age_seconds] =
            [lag, age_ms.map_or(-1, |ms| ms / 1_000)].map(|it| it.try_into().unwrap_or(u32::MAX));
        for (runs, (step_ms, count)) in self.0.iter_mut().zip(GRAINS) {
            let point = (now / step_ms) as u32;
            runs.pop_back_if(|run| run.first >= point);
            runs.back_mut().into_iter().for_each(|run| run.last = run.last.min(point.saturating_sub(1)));
            match runs.back_mut() {
                Some(run) if (run.last + 1, run.lag, run.age_seconds) == (point, lag, age_seconds) => {
                    run.last = point
                }
                _ => {
                    runs.reserve_exact(1);
                    runs.push_back(Run { first: point, last: point, lag, age_seconds });
                }
            }
            let oldest = point.saturating_sub(count - 1);
            while runs.pop_front_if(|run| run.last < oldest).is_some() {}
            runs[0].first = runs[0].first.max(oldest);
        }
    }

    /// Time, lag, and age in milliseconds, by one of [`GRAINS`].
    pub(crate) fn points(&self, grain: usize) -> impl Iterator<Item = (i64, i64, Option<i64>)> {
        self.0[grain].iter().flat_map(move |run| {
            let age_ms = (run.age_seconds < u32::MAX).then(|| 1_000 * i64::from(run.age_seconds));
            (run.first..=run.last)
                .map(move |point| (i64::from(point) * GRAINS[grain].0, run.lag.into(), age_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn it_has_the_last_round_of_each_of_the_last_minutes(rounds in proptest::collection::vec((0..150_000_i64, 0..2_i64), 1..500)) {
            let (mut history, mut model, mut now) = (History::default(), std::collections::BTreeMap::new(), 1 << 40);
            for (pause_ms, lag) in rounds {
                now += pause_ms;
                history.note(now, lag, None);
                model.insert(now / 60_000 * 60_000, lag);
            }
            assert!(history.points(0).map(|it| (it.0, it.1)).eq(model.split_off(&(now + 1 - 300 * 60_000))));
        }
    }
}
