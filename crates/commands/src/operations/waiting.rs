//! Pauses and retries for commands that watch a cluster for a long time.

use std::time::Duration;

use anyhow::{Context, Result};
use klamm_admin::cluster::health;

use crate::support::exit::{Interrupted, format_error, interruption};

/// The pause between two checks of the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Each attempt already retries for `default.api.timeout.ms`, so this outlasts a controller failover.
const ATTEMPTS_MAX: usize = 5;

/// Sleeps, and fails on Ctrl-C. `advice` tells the user what is left running.
pub(super) async fn pause(duration: Duration, advice: &'static str) -> Result<()> {
    match tokio::time::timeout(duration, interruption()).await {
        Ok(()) => Err(Interrupted).context(advice),
        Err(_) => Ok(()),
    }
}

/// Repeats `attempt` while it fails in a way that may pass.
pub(super) async fn retrying<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Err(error) if is_transient(&error) => tracing::warn!("{}; retrying", format_error(&error)),
            outcome => return outcome,
        }
        pause(POLL_INTERVAL, "run the command again to continue").await?;
    }
    attempt().await
}

pub(super) fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(health::is_transient)
}
