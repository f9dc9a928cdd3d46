//! Work that may keep a core busy, away from the threads that serve connections: in `klamm serve` those are the broker's.

use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};

use crate::error::{Code, Result};

#[derive(Clone)]
pub enum Aside {
    Threads(Arc<Semaphore>),
    /// Virtual time knows no other thread.
    #[cfg(test)]
    Here,
}

impl Aside {
    pub fn threads(count_max: usize) -> Self {
        Self::Threads(Arc::new(Semaphore::new(count_max)))
    }

    /// `work` can ask whether its caller has gone.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Fn() -> bool) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let place = match self {
            Self::Threads(places) => places.clone().acquire_owned().await,
            #[cfg(test)]
            Self::Here => return work(&|| false),
        };
        let (done, outcome) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let outcome = work(&|| done.is_closed());
            drop((place, done.send(outcome)));
        });
        outcome.await.unwrap_or_else(|_| {
            Err(Code::StoreFailed.because("the registry has failed at this; see its log"))
        })
    }
}
