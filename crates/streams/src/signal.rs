//! The signals that ask a process to end. The library handles them only if the program calls this module.

/// Completes when the process receives Ctrl-C or, on Unix, `SIGTERM`. Pass it to
/// [`Streams::run_until`](crate::Streams::run_until).
///
/// Kubernetes, Docker and systemd stop a process with `SIGTERM`. Once this future has been polled, the two signals no
/// longer end the process by themselves.
///
/// # Panics
///
/// Panics outside a tokio runtime that has I/O enabled.
pub async fn shutdown_signal() {
    if let Err(error) = receive().await {
        tracing::error!("cannot handle signals, so they will end the process without a commit: {error}");
        std::future::pending::<()>().await;
    }
}

#[cfg(unix)]
async fn receive() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        _ = terminate.recv() => Ok(()),
        received = tokio::signal::ctrl_c() => received,
    }
}

#[cfg(not(unix))]
async fn receive() -> std::io::Result<()> {
    tokio::signal::ctrl_c().await
}
