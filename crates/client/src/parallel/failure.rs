//! How a handler says no, and how often it is asked again.

use std::time::Duration;

/// Why a record was not handled. Any error turns into one by `?`, and is retried.
#[derive(Debug)]
pub struct Failure {
    pub(super) message: String,
    pub(super) is_final: bool,
}

impl Failure {
    /// No retry will help: the record has failed for good.
    pub fn reject(why: impl ToString) -> Self {
        Self { message: why.to_string(), is_final: true }
    }
}

impl<E: std::fmt::Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { message: error.to_string(), is_final: false }
    }
}

/// Where a batch has failed.
#[derive(Debug)]
pub struct BatchFailure {
    pub(super) index: usize,
    pub(super) failure: Failure,
}

impl BatchFailure {
    /// The records before `index` are done, that one has failed, and those behind it come again.
    pub fn at(index: usize, failure: impl Into<Failure>) -> Self {
        Self { index, failure: failure.into() }
    }
}

/// How often a record is tried, and the pauses between.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Retry {
    attempts: u32,
    first: Duration,
    longest: Duration,
}

impl Retry {
    /// So many attempts in all, with pauses that double from 100 ms to 30 s.
    pub fn exponential(attempts: u32) -> Self {
        Self { attempts, first: Duration::from_millis(100), longest: Duration::from_secs(30) }
    }

    /// Other pauses; the same twice for a fixed one.
    pub fn pauses(self, first: Duration, longest: Duration) -> Self {
        Self { first, longest, ..self }
    }

    /// `None` when the attempts are spent.
    pub(super) fn pause_after(&self, failures: u32) -> Option<Duration> {
        (failures < self.attempts)
            .then(|| self.first.saturating_mul(1 << (failures - 1).min(31)).min(self.longest))
    }
}
