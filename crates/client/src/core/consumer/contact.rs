//! A consumer waits for a broker that is away. One that never reached any is set up wrongly, and is told.

use klamm_protocol::time::MonoMs;

use crate::error::Error;

pub(crate) struct Contact {
    limit_ms: u64,
    /// Until any broker that the metadata names has answered: since when that fails.
    unreached: Option<Option<MonoMs>>,
}

impl Contact {
    pub(crate) fn new(limit_ms: u64) -> Self {
        Self { limit_ms, unreached: Some(None) }
    }

    /// For each request that has ended; gives what to tell.
    pub(crate) fn handle(&mut self, now: MonoMs, failure: Option<&Error>) -> Option<Error> {
        self.unreached = self.unreached.filter(|_| failure.is_some());
        let since = self.unreached.as_mut()?;
        since.get_or_insert(now);
        since.take_if(|since| now.since_ms(*since) >= self.limit_ms)?;
        Some(Error::timed_out("default.api.timeout.ms", self.limit_ms, failure.cloned()))
    }
}
