//! Detects a consumer that has never reached any broker.
//!
//! A consumer normally waits for an unavailable broker without reporting an error. But one that has never
//! reached a broker is probably misconfigured, so it reports a timeout.

use klamm_protocol::time::MonoMs;

use crate::error::Error;

pub(crate) struct Reachability {
    limit_ms: u64,
    /// `None` once any broker from the metadata has responded. Until then, the inner value is the time since
    /// which requests have been failing.
    failing_since: Option<Option<MonoMs>>,
}

impl Reachability {
    pub(crate) fn new(limit_ms: u64) -> Self {
        Self { limit_ms, failing_since: Some(None) }
    }

    /// Records the outcome of a request, and returns the error to report to the application, if any.
    pub(crate) fn handle(&mut self, now: MonoMs, failure: Option<&Error>) -> Option<Error> {
        if failure.is_none_or(Error::is_abandoned) {
            self.failing_since = None;
        }
        let since = self.failing_since.as_mut()?;
        since.get_or_insert(now);
        since.take_if(|since| now.since_ms(*since) >= self.limit_ms)?;
        Some(Error::timed_out("default.api.timeout.ms", self.limit_ms, failure.cloned()))
    }
}
