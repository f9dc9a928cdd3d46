//! Tracks the current startup step, for the HTTP endpoints and, if the step is slow, for the log.

use std::sync::Arc;

use arc_swap::ArcSwap;
use klamm_host::Host;

/// How often a slow startup checks whether to log its current step. A cluster whose nodes start together
/// forms sooner than this.
const LOG_INTERVAL_MS: u64 = 5_000;

/// The current step of a node's startup. Clones share the same state.
#[derive(Clone, Debug)]
pub struct StartupProgress(Arc<ArcSwap<String>>);

impl Default for StartupProgress {
    fn default() -> Self {
        Self(Arc::new(ArcSwap::from_pointee("opening the log directories".to_owned())))
    }
}

impl StartupProgress {
    /// Describes what startup is doing or waiting for.
    #[must_use]
    pub fn text(&self) -> String {
        String::clone(&self.0.load())
    }

    /// Replaces that description.
    pub fn set(&self, text: impl Into<String>) {
        self.0.store(Arc::new(text.into()));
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
