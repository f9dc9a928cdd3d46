//! Decides when a client or a node replaces the OAuth token that it authenticates with.
//!
//! **Invariant:** a token stays in use until it expires or a new one has arrived, so an outage of the provider that is shorter
//! than the rest of its life goes unnoticed.

use klamm_protocol::time::{MonoMs, WallMs};

use crate::jwt::unverified_claims;

/// A later renewal would leave the provider no time to respond.
const RENEWAL_FRACTION_MAX: f64 = 0.9;
/// The shortest time between two renewals. A file may have the same token until it is almost over.
const RENEWAL_INTERVAL_MS_MIN: u64 = 1_000;
/// The lifetime of a token that states none.
const UNSTATED_LIFETIME_MS: u64 = 60_000;
/// If a token is rejected while it is younger than this, its successor would be rejected too.
const FRESH_MS: u64 = 5_000;

/// A token with its times. It is secret, so this type does not implement `Debug`.
pub struct HeldToken {
    /// The token itself.
    pub text: String,
    /// When brokers stop accepting it.
    pub expires_at: WallMs,
    fetched_at: MonoMs,
    renew_at: MonoMs,
}

impl HeldToken {
    /// `stated_s` is the provider's `expires_in`. If the token has an `exp` as well, the earlier time counts.
    #[must_use]
    pub fn new(
        text: String,
        stated_s: Option<u64>,
        renewal_fraction: f64,
        now: MonoMs,
        wall: WallMs,
    ) -> Self {
        let claimed_ms = unverified_claims(&text)
            .and_then(|claims| Some((claims["exp"].as_f64()? * 1e3 - wall.0 as f64) as u64));
        // By a wrong clock, `exp` may have passed although the provider has just issued the token.
        let claimed_ms = claimed_ms.filter(|ms| *ms > 0 || stated_s.is_none());
        let stated_ms = stated_s.map(|seconds| seconds.saturating_mul(1_000));
        let lifetime_ms = claimed_ms.into_iter().chain(stated_ms).min().unwrap_or(UNSTATED_LIFETIME_MS);

        let renewal_ms = (lifetime_ms as f64 * renewal_fraction.min(RENEWAL_FRACTION_MAX)) as u64;
        Self {
            text,
            expires_at: wall.plus_ms(lifetime_ms),
            fetched_at: now,
            renew_at: now.plus_ms(renewal_ms.max(RENEWAL_INTERVAL_MS_MIN)),
        }
    }

    /// Returns whether the token has not expired.
    #[must_use]
    pub fn is_valid(&self, wall: WallMs) -> bool {
        wall < self.expires_at
    }

    /// Returns whether the provider has issued the token a moment ago.
    #[must_use]
    pub fn is_fresh(&self, now: MonoMs) -> bool {
        now.since_ms(self.fetched_at) < FRESH_MS
    }

    /// Returns whether to ask for a new token. The monotonic clock stands still while a machine is suspended, so the wall
    /// clock is checked too.
    #[must_use]
    pub fn is_due(&self, was_rejected: bool, now: MonoMs, wall: WallMs) -> bool {
        now >= self.renew_at || (was_rejected || !self.is_valid(wall)) && !self.is_fresh(now)
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};

    use super::*;

    #[test]
    fn the_earlier_of_both_lifetimes_counts_unless_the_clock_is_wrong() {
        let jwt = |exp: u32| format!("a.{}.c", BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"exp":{exp}}}"#)));
        for (text, stated_s, lifetime_s) in [
            (jwt(150), None, 50),
            (jwt(150), Some(3_600), 50),
            (jwt(99), Some(20), 20),
            ("opaque".to_owned(), None, 60),
        ] {
            let token = HeldToken::new(text, stated_s, 0.8, MonoMs(0), WallMs(100_000));
            let is_due = |ms| token.is_due(false, MonoMs(ms), WallMs(100_000));
            assert_eq!(token.expires_at, WallMs(100_000).plus_ms(lifetime_s * 1_000));
            assert_eq!([is_due(lifetime_s * 800 - 1), is_due(lifetime_s * 800)], [false, true]);
        }
    }
}
