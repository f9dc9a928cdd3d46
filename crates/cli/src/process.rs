//! Signals and resource limits of the process, for every command that runs a server.

use rustix::fs::Mode;
use rustix::process::umask;
use tokio::signal::unix::Signal;

/// Waits for SIGTERM or SIGINT.
pub async fn shutdown_signal(terminate: &mut Signal, interrupt: &mut Signal) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

/// Raises the limit on open files. It is sized for shells, but a broker needs a file per segment and a socket per
/// client.
pub fn raise_open_files_limit() {
    if let Err(error) = klamm_broker::host::process::raise_open_files_limit() {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

/// Denies other users the files that this process creates. They hold records, and the metadata can hold passwords.
pub fn hide_new_files() {
    umask(umask(Mode::RWXO) | Mode::RWXO);
}
