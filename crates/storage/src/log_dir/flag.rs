//! A flag by which a periodic task learns that it need not go through the partitions of a directory.

use std::sync::atomic::{AtomicBool, Ordering};

/// Records that something has happened in some partition since the flag was last taken.
#[derive(Default)]
pub struct ChangeFlag(AtomicBool);

impl ChangeFlag {
    /// Sets the flag. Call this after the change.
    pub fn set(&self) {
        // Read first, so that the partitions of a directory do not contend for one cache line.
        if !self.0.load(Ordering::SeqCst) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    /// Clears the flag, and returns whether it was set. Call this before looking for the changes.
    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::SeqCst)
    }

    /// Clears all the flags, and returns whether any of them was set.
    pub fn take_all<'a>(flags: impl Iterator<Item = &'a Self>) -> bool {
        flags.fold(false, |was_set, flag| was_set | flag.take())
    }
}
