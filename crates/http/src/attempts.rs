//! A bounded record of recently accepted and rejected credentials.
//!
//! Entries are keyed by an HMAC of the credential, and the caller passes in the time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long a rejected credential is rejected again without contacting the cluster. This keeps a client with
/// an outdated password from putting load on the brokers.
const REJECTION_TTL: Duration = Duration::from_secs(2);
/// The limit on accepted and rejected entries combined.
const ENTRIES_MAX: usize = 4_096;

/// The outcome of the last authentication attempt with a credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    Accepted,
    Rejected,
}

#[derive(Default)]
pub(crate) struct Attempts(BTreeMap<String, (Attempt, Instant)>);

impl Attempts {
    pub(crate) fn last(&self, key: &str, now: Instant) -> Option<Attempt> {
        let (attempt, at) = *self.0.get(key)?;
        (attempt == Attempt::Accepted || now < at + REJECTION_TTL).then_some(attempt)
    }

    /// Records an attempt. When the map is full, the oldest rejection is evicted first, so password guessing
    /// cannot evict an accepted credential.
    pub(crate) fn record(&mut self, key: String, attempt: Attempt, now: Instant) {
        self.0.insert(key, (attempt, now));
        if self.0.len() > ENTRIES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, (attempt, at))| (*attempt == Attempt::Accepted, *at));
            let oldest = oldest.expect("the map is over its limit, so it is not empty").0.clone();
            self.0.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_expire_and_never_evict_an_accepted_credential() {
        let mut attempts = Attempts::default();
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        attempts.record("good".to_owned(), Attempt::Accepted, start);
        for guess in 0..ENTRIES_MAX {
            attempts.record(guess.to_string(), Attempt::Rejected, later);
        }
        assert_eq!(attempts.0.len(), ENTRIES_MAX);
        assert_eq!(attempts.last("7", later), Some(Attempt::Rejected));
        let end = later + REJECTION_TTL;
        assert_eq!(["7", "good"].map(|key| attempts.last(key, end)), [None, Some(Attempt::Accepted)]);
    }
}
