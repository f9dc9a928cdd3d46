//! What a start waits for, told to who asks and, once it takes a while, to the log.

use std::sync::Arc;

use arc_swap::ArcSwap;
use klamm_host::Host;

/// A cluster whose nodes start together is there sooner.
const TELL_AFTER_MS: u64 = 5_000;

/// Where a start stands. Clones see the same.
#[derive(Clone, Debug)]
pub struct Progress(Arc<ArcSwap<String>>);

impl Default for Progress {
    fn default() -> Self {
        Self(Arc::new(ArcSwap::from_pointee("opening the log directories".to_owned())))
    }
}

impl Progress {
    /// What the start does or waits for, in words.
    #[must_use]
    pub fn text(&self) -> String {
        String::clone(&self.0.load())
    }

    pub(crate) fn set(&self, text: impl Into<String>) {
        self.0.store(Arc::new(text.into()));
    }

    /// What `start` gives; each of its steps that takes long is told once.
    pub(crate) async fn tell_during<H: Host, T>(&self, host: &H, start: impl Future<Output = T>) -> T {
        let mut start = Box::pin(start);
        let mut told = String::new();
        loop {
            tokio::select! { biased;
                done = &mut start => return done,
                () = host.sleep_until(host.mono().plus_ms(TELL_AFTER_MS)) => {}
            }
            if std::mem::replace(&mut told, self.text()) != told {
                tracing::warn!("starting: {told}");
            }
        }
    }
}
