//! A histogram of durations that many threads can add to. A duration is off by at most one sixteenth.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Each power of two has 2^3 buckets.
const STEP_BITS: u32 = 3;
const STEPS: usize = 1 << STEP_BITS;
/// The last bucket starts at about an hour.
pub(crate) const BUCKET_COUNT: usize = 30 * STEPS;

pub(crate) type Buckets = [u64; BUCKET_COUNT];

#[derive(Debug)]
pub(crate) struct Histogram([AtomicU64; BUCKET_COUNT]);

impl Default for Histogram {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; BUCKET_COUNT])
    }
}

impl Histogram {
    pub(crate) fn record(&self, duration_us: u64, count: u64) {
        self.0[bucket_of(duration_us)].fetch_add(count, Relaxed);
    }

    pub(crate) fn buckets(&self) -> Buckets {
        self.0.each_ref().map(|count| count.load(Relaxed))
    }
}

fn bucket_of(duration_us: u64) -> usize {
    let shift = duration_us.max(STEPS as u64).ilog2() - STEP_BITS;
    (shift as usize * STEPS + (duration_us >> shift) as usize).min(BUCKET_COUNT - 1)
}

/// Returns the duration in the middle of a bucket.
pub(crate) fn bucket_ms(bucket: usize) -> f64 {
    let shift = (bucket / STEPS).saturating_sub(1);
    let start_us = ((bucket - shift * STEPS) as u64) << shift;
    (start_us + (1 << shift) / 2) as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_bucket_is_close_to_its_durations(number: u32, shift in 0..32) {
            let duration_us = f64::from(number >> shift);
            let reported_us = bucket_ms(bucket_of(duration_us as u64)) * 1e3;
            assert!((reported_us - duration_us).abs() <= duration_us / 16.0 + 1e-3);
        }
    }
}
