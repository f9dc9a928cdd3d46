//! Runs CPU-heavy work away from the threads that serve connections. In `klamm serve`, those threads belong
//! to the broker.

use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};

use crate::error::{Code, Result};

#[derive(Clone)]
pub enum BlockingPool {
    Threads(Arc<Semaphore>),
    /// Runs the work on the calling thread, because virtual time does not work with other threads.
    #[cfg(test)]
    Inline,
}

impl BlockingPool {
    pub fn threads(count_max: usize) -> Self {
        Self::Threads(Arc::new(Semaphore::new(count_max)))
    }

    /// Runs `work`. Its argument returns whether the caller has stopped waiting.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Fn() -> bool) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = match self {
            Self::Threads(permits) => permits.clone().acquire_owned().await,
            #[cfg(test)]
            Self::Inline => return work(&|| false),
        };
        let (done, outcome) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let outcome = work(&|| done.is_closed());
            drop((permit, done.send(outcome)));
        });
        outcome
            .await
            .unwrap_or_else(|_| Err(Code::StoreFailed.because("internal error in the registry; see its log")))
    }
}
