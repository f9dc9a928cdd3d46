//! Whether this process is in the foreground of its terminal.

#![allow(unsafe_code, reason = "rustix assumes that a process group's ID is never 0")]

use std::os::fd::{AsFd, AsRawFd as _};

/// Returns whether this process is the foreground job of `terminal`, or `None` if that does not control it.
///
/// A process group whose leader is outside this PID namespace has the ID 0. Two such groups count as the same.
pub(crate) fn is_in_foreground(terminal: impl AsFd) -> Option<bool> {
    // SAFETY: neither call takes a pointer, and the descriptor stays open during them.
    let (foreground, own) = unsafe { (libc::tcgetpgrp(terminal.as_fd().as_raw_fd()), libc::getpgrp()) };
    (foreground >= 0).then_some(foreground == own)
}
