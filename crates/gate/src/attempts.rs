//! Which credentials were accepted or refused lately. Keys are keyed hashes, and time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// A refused credential is refused again without asking the cluster, so a client with an old password costs nothing.
const REFUSAL_REMEMBERED: Duration = Duration::from_secs(2);
/// Of both kinds together.
const ENTRIES_MAX: usize = 4_096;

/// What happened when a credential was last tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    Accepted,
    Refused,
}

#[derive(Default)]
pub(crate) struct Attempts(BTreeMap<String, (Attempt, Instant)>);

impl Attempts {
    pub(crate) fn last(&self, key: &str, now: Instant) -> Option<Attempt> {
        let (attempt, at) = *self.0.get(key)?;
        (attempt == Attempt::Accepted || now < at + REFUSAL_REMEMBERED).then_some(attempt)
    }

    /// When there is no room the oldest refusal goes first, so guessing pushes out no accepted credential.
    pub(crate) fn note(&mut self, key: String, attempt: Attempt, now: Instant) {
        self.0.insert(key, (attempt, now));
        if self.0.len() > ENTRIES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, (attempt, at))| (*attempt == Attempt::Accepted, *at));
            let oldest = oldest.expect("it is full").0.clone();
            self.0.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_expire_and_never_push_out_an_accepted_credential() {
        let mut attempts = Attempts::default();
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        attempts.note("good".to_owned(), Attempt::Accepted, start);
        (0..ENTRIES_MAX).for_each(|guess| attempts.note(guess.to_string(), Attempt::Refused, later));
        assert_eq!(attempts.0.len(), ENTRIES_MAX);
        assert_eq!(attempts.last("7", later), Some(Attempt::Refused));
        let end = later + REFUSAL_REMEMBERED;
        assert_eq!(["7", "good"].map(|key| attempts.last(key, end)), [None, Some(Attempt::Accepted)]);
    }
}
