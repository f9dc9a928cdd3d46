//! What the standard streams are connected to, and output that is safe for a terminal.

#![allow(unsafe_code, reason = "rustix assumes that a process group's ID is never 0")]

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::FileTypeExt as _;

use klamm_util::text::for_terminal;

/// Writes output that may contain users' text. A terminal gets its control characters escaped.
pub fn print_stdout(bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    match stdout.is_terminal() {
        true => stdout.write_all(for_terminal(bytes.as_ref()).as_bytes())?,
        false => stdout.write_all(bytes.as_ref())?,
    }
    stdout.flush()
}

pub(crate) fn is_pipe(stream: impl AsFd) -> bool {
    let metadata = stream.as_fd().try_clone_to_owned().and_then(|stream| File::from(stream).metadata());
    metadata.is_ok_and(|metadata| metadata.file_type().is_fifo())
}

/// Returns whether this process is the foreground job of `terminal`, or `None` if that does not control it.
///
/// A process group whose leader is outside this PID namespace has the ID 0. Two such groups count as the same.
pub(crate) fn is_in_foreground(terminal: impl AsFd) -> Option<bool> {
    // SAFETY: neither call takes a pointer, and the descriptor stays open during them.
    let (foreground, own) = unsafe { (libc::tcgetpgrp(terminal.as_fd().as_raw_fd()), libc::getpgrp()) };
    (foreground >= 0).then_some(foreground == own)
}
