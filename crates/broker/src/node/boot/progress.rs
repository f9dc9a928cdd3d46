//! Tracks the current startup step, for the HTTP endpoints and, if the step is slow, for the log. It also carries
//! a request to stop, because only the startup knows at which steps it can end without leaving the state of a crash.

use std::sync::Arc;

use arc_swap::ArcSwap;
use klamm_host::Host;
use tokio::sync::watch;

use super::error::StartError;

/// How often a slow startup checks whether to log its current step. A cluster whose nodes start together
/// forms sooner than this.
const LOG_INTERVAL_MS: u64 = 5_000;

/// The current step of a node's startup. Clones share the same state.
#[derive(Clone, Debug)]
pub struct StartupProgress {
    step: Arc<ArcSwap<String>>,
    must_stop: watch::Sender<bool>,
}

impl Default for StartupProgress {
    fn default() -> Self {
        let step = Arc::new(ArcSwap::from_pointee("opening the log directories".to_owned()));
        Self { step, must_stop: watch::Sender::new(false) }
    }
}

impl StartupProgress {
    /// Describes what startup is doing or waiting for.
    #[must_use]
    pub fn text(&self) -> String {
        String::clone(&self.step.load())
    }

    /// Replaces that description.
    pub fn set(&self, text: impl Into<String>) {
        self.step.store(Arc::new(text.into()));
    }

    /// Makes the startup end soon with [`StartError::Stopped`]. The caller must keep polling it.
    pub fn request_stop(&self) {
        self.must_stop.send_replace(true);
    }

    /// Runs `step`, but abandons it `grace_ms` after a request to stop.
    pub(crate) async fn unless_stopped<T>(
        &self,
        host: &Host,
        grace_ms: u64,
        step: impl Future<Output = T>,
    ) -> Result<T, StartError> {
        let abandoned = async {
            let _ = self.must_stop.subscribe().wait_for(|must_stop| *must_stop).await;
            if grace_ms > 0 {
                host.sleep_until(host.mono().plus_ms(grace_ms)).await;
            }
        };
        tokio::select! { biased;
            () = abandoned => Err(StartError::Stopped { has_failed: false }),
            done = Box::pin(step) => Ok(done),
        }
    }

    /// Runs `start` to completion, and logs each slow step once.
    pub(crate) async fn log_during<T>(&self, host: &Host, start: impl Future<Output = T>) -> T {
        let mut start = Box::pin(start);
        let mut logged = String::new();
        loop {
            tokio::select! { biased;
                done = &mut start => return done,
                () = host.sleep_until(host.mono().plus_ms(LOG_INTERVAL_MS)) => {}
            }
            let step = self.text();
            if step != logged {
                tracing::warn!("starting: {step}");
                logged = step;
            }
        }
    }
}
