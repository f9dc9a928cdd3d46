//! Building blocks for load generation: rate limiting, record values and a latency histogram.

use std::collections::BTreeMap;
use std::time::Duration;

use klamm_util::random::Rng;
use klamm_util::size::parse_bytes;
use tokio::time::Instant;

use crate::support::spec::InvalidValue;

const VALUE_BYTES_MAX: u64 = 128 << 20;

pub(crate) fn parse_value_size(text: &str) -> Result<u64, InvalidValue> {
    let bytes = text.parse().or_else(|_| parse_bytes(text)).ok();
    bytes.filter(|bytes| *bytes <= VALUE_BYTES_MAX).ok_or(InvalidValue::Size { bytes_max: VALUE_BYTES_MAX })
}

pub(crate) fn parse_rate(text: &str) -> Result<f64, InvalidValue> {
    text.parse().ok().filter(|rate| (0.001..=1e9).contains(rate)).ok_or(InvalidValue::RecordRate)
}

/// An open-loop rate limiter. Each record has a scheduled time that does not depend on how late the previous
/// record was.
pub(crate) struct Pacer {
    /// `None` without a rate limit.
    interval: Option<Duration>,
    last_scheduled: Option<Instant>,
}

impl Pacer {
    pub(crate) fn new(per_second: Option<f64>) -> Self {
        Self { interval: per_second.map(|rate| Duration::from_secs_f64(1.0 / rate)), last_scheduled: None }
    }

    /// Waits until the next record's scheduled time and returns that time. Returns `None` if there is no rate
    /// limit.
    pub(crate) async fn next(&mut self) -> Option<Instant> {
        let interval = self.interval?;
        let scheduled = self.last_scheduled.map_or_else(Instant::now, |last| last + interval);
        self.last_scheduled = Some(scheduled);

        if scheduled > Instant::now() {
            tokio::time::sleep_until(scheduled).await;
        }
        Some(scheduled)
    }
}

/// Generates distinct values of random capital letters, which compress like the values of Kafka's own tool.
pub(crate) struct Values {
    letters: Vec<u8>,
    size_bytes: usize,
}

impl Values {
    /// The length after which the letters repeat. It is prime, and larger than any batch.
    const PERIOD: usize = 2_000_003;

    pub(crate) fn new(size_bytes: usize) -> Self {
        let mut rng = Rng::new(1);
        let letters = (0..Self::PERIOD + size_bytes).map(|_| b'A' + rng.below(26) as u8).collect();
        Self { letters, size_bytes }
    }

    pub(crate) fn get(&self, number: u64) -> &[u8] {
        &self.letters[(number as usize).wrapping_mul(self.size_bytes) % Self::PERIOD..][..self.size_bytes]
    }
}

/// A histogram of latencies in microseconds. It is accurate to within 1% and uses bounded memory.
#[derive(Default)]
pub(crate) struct Latencies {
    counts: BTreeMap<u64, u64>,
    pub(crate) count: u64,
}

impl Latencies {
    pub(crate) fn add(&mut self, latency: Duration) {
        let us = latency.as_micros() as u64;
        // A bucket keeps the eight most significant bits.
        let shift = (us | 0x80).ilog2() - 7;
        *self.counts.entry(us >> shift << shift).or_default() += 1;
        self.count += 1;
    }

    /// Returns the latency at `quantile`, in milliseconds. A quantile of 1.0 gives the maximum.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> f64 {
        let mut seen = 0;
        for (us, count) in &self.counts {
            seen += count;
            if seen as f64 >= quantile * self.count as f64 {
                return *us as f64 / 1_000.0;
            }
        }
        0.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_size_may_have_a_unit() {
        let sizes = ["0", "1.5KiB", "128MiB", "129MiB", "-1"].map(|text| parse_value_size(text).ok());
        assert_eq!(sizes, [Some(0), Some(1_536), Some(VALUE_BYTES_MAX), None, None]);
    }

    #[test]
    fn quantiles_are_accurate_to_one_percent() {
        let mut latencies = Latencies::default();
        for ms in 1..=1_000 {
            latencies.add(Duration::from_millis(ms));
        }
        assert!(
            [0.5, 0.99, 1.0]
                .into_iter()
                .all(|quantile| (990.0..=1_000.0).contains(&(latencies.quantile_ms(quantile) / quantile)))
        );
    }
}
