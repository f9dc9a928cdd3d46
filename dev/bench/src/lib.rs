//! Benchmarks. The programs in `src/bin` put load on any broker over the network, and `benches` measures
//! how costs grow.
//!
//! No test depends on this crate, so `cargo xtask test` does not build it. This library holds the code that
//! the programs share.

pub mod usage;
