//! The delays between the delivery attempts of a share group.

/// Describes the values that [`RetryBackoff::parse`] accepts.
pub(super) const ALLOWED: &str = "a list of up to 24 delays in milliseconds, each from 0 to 86400000";
/// A record is delivered at most 25 times.
const DELAYS_MAX: usize = 24;
const DELAY_MS_MAX: u32 = 24 * 3_600_000;

/// The delay after each failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryBackoff([u32; DELAYS_MAX]);

impl RetryBackoff {
    /// No delays, as in Kafka.
    pub const NONE: Self = Self([0; DELAYS_MAX]);

    /// Parses a list such as `1000,10000`, whose last value repeats.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut delays_ms = [0; DELAYS_MAX];
        for (index, item) in text.trim().split_terminator(',').enumerate() {
            let delay_ms = item.trim().parse().ok().filter(|ms| *ms <= DELAY_MS_MAX && index < DELAYS_MAX)?;
            delays_ms[index..].fill(delay_ms);
        }
        Some(Self(delays_ms))
    }

    /// Returns whether any attempt is delayed.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        *self != Self::NONE
    }

    /// Returns the delay after a record has been delivered `delivery_count` times.
    #[must_use]
    pub fn delay_ms(&self, delivery_count: u8) -> u64 {
        self.0[usize::from(delivery_count).clamp(1, DELAYS_MAX) - 1].into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_delay_repeats() {
        let backoff = RetryBackoff::parse(" 0, 1000 ,86400000").unwrap();
        assert_eq!(
            [1, 2, 3, 4, 255].map(|count| backoff.delay_ms(count) / 1_000),
            [0, 1, 86_400, 86_400, 86_400]
        );
        assert_eq!(RetryBackoff::parse(" "), Some(RetryBackoff::NONE));
    }

    #[test]
    fn values_beyond_the_limits_are_rejected() {
        assert!(RetryBackoff::parse(&"1,".repeat(24)).is_some());
        for text in ["1s", "-1", "1,,2", "1.5", "86400001", &"1,".repeat(25)] {
            assert_eq!(RetryBackoff::parse(text), None, "{text}");
        }
    }
}
