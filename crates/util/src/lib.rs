//! Small helpers that several of Klamm's crates need, and that are not part of Kafka's protocol.
//!
//! Look here before you write a parser for a setting, a retry delay or a random number generator. The crate
//! deliberately does no I/O, reads no clocks and starts no threads.

pub mod backoff;
pub mod duration;
pub mod nearest;
pub mod ordered;
pub mod prometheus;
pub mod properties;
pub mod providers;
pub mod random;
pub mod size;
pub mod sort;
pub mod sync;
pub mod text;
