//! The random number generator for simulations. It is SplitMix64, so the same seed always yields the same
//! sequence.

/// A small random number generator that is good enough for varying faults and workloads.
#[derive(Clone, Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number below `bound`, which must not be 0. The modulo bias is far too small for a
    /// test to detect.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }
}
