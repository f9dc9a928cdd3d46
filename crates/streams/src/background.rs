//! A tokio runtime on a thread of its own, on which synchronous code can wait for a future.
#![allow(clippy::disallowed_methods, reason = "no simulated instance uses it")]

use std::sync::{OnceLock, mpsc};

use tokio::runtime::{Builder, Runtime};

/// The runtime starts when it is first used.
#[derive(Debug, Default)]
pub(crate) struct BackgroundRuntime(OnceLock<Result<Runtime, String>>);

impl BackgroundRuntime {
    /// Blocks until `future` completes. This also works on a thread that belongs to another runtime.
    pub(crate) fn block_on<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, String> {
        let start = || Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime =
            self.0.get_or_init(|| start().map_err(|error| format!("cannot start a runtime: {error}")));
        let (sender, receiver) = mpsc::channel();
        runtime.as_ref().map_err(String::clone)?.spawn(async move { drop(sender.send(future.await)) });
        receiver.recv().map_err(|_| "a background task has panicked".to_owned())
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        // Dropping a runtime waits for its threads, which is not allowed within another runtime.
        if let Some(Ok(runtime)) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
