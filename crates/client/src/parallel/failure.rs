//! The errors that a handler returns, and the retry policy.

use std::time::Duration;

use klamm_util::backoff::Backoff;

/// The error that a [`Parallel`](crate::Parallel) handler returns when it cannot process a record.
///
/// The `?` operator converts any error into a `Failure`, which is retried according to the [`Retry`] policy.
/// Use [`Failure::reject`] if a retry cannot help.
#[derive(Debug)]
pub struct Failure {
    pub(super) message: String,
    pub(super) is_final: bool,
}

impl Failure {
    /// Creates a permanent failure. The record is not retried.
    pub fn reject(reason: impl ToString) -> Self {
        Self { message: reason.to_string(), is_final: true }
    }
}

impl<E: std::fmt::Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { message: error.to_string(), is_final: false }
    }
}

/// The error that a batch handler returns. It identifies the record that failed.
#[derive(Debug)]
pub struct BatchFailure {
    pub(super) index: usize,
    pub(super) failure: Failure,
}

impl BatchFailure {
    /// Reports that the record at `index` has failed. The records before it are complete, and the records
    /// after it are passed to a handler again.
    pub fn at(index: usize, failure: impl Into<Failure>) -> Self {
        Self { index, failure: failure.into() }
    }
}

/// A retry policy: how many times a record is attempted, and how long to pause between attempts.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Retry {
    attempts: u32,
    backoff: Backoff,
}

impl Retry {
    /// Creates a policy that makes `attempts` attempts in total, including the first. The pause starts at 100
    /// ms and doubles up to 30 s.
    pub fn exponential(attempts: u32) -> Self {
        Self { attempts, backoff: Backoff::from_ms(100, 30_000) }
    }

    /// Sets the first pause and the longest pause. Pass the same duration twice for a fixed pause.
    pub fn backoff(self, first: Duration, longest: Duration) -> Self {
        Self { backoff: Backoff::new(first, longest), ..self }
    }

    /// Returns the pause before the next attempt, or `None` if no attempts are left.
    pub(crate) fn pause_after(&self, failures: u32) -> Option<Duration> {
        (failures < self.attempts).then(|| self.backoff.delay(failures))
    }
}
