//! The mutex and the atomics that `turn` uses. The model in `storage/tests/turn.rs` replaces this module with loom's.

pub(crate) use std::sync::{Mutex, MutexGuard, atomic};
