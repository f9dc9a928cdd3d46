//! A blocking interface for programs that do not use `async`.
//!
//! Import the [`Wait`] trait, and write `.wait()` wherever async code would write `.await`. This works for
//! every call of every client, and blocks the calling thread until the call completes.
//!
//! ```no_run
//! use klamm_client::blocking::Wait;
//! use klamm_client::{Producer, Record};
//!
//! let producer = Producer::connect("127.0.0.1:9092").wait()?;
//! producer.send(Record::to("greetings").value("hello")).wait()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! All clients that are connected in this way run their background tasks on one shared thread, which starts
//! with the first call.

use std::sync::LazyLock;
use std::time::Duration;

use crate::driver::runtime::{Runtime, TokioRuntime};

static RUNTIME: LazyLock<tokio::runtime::Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("klamm-client")
        .enable_all()
        .build()
        .expect("failed to start the runtime of the blocking client")
});

/// Blocking replacements for `.await`, implemented for every future.
///
/// # Panics
///
/// Both methods panic if they are called from an async task, because they would block it.
pub trait Wait: Future + Sized {
    /// Blocks until the future completes, and returns its output.
    fn wait(self) -> Self::Output {
        RUNTIME.block_on(self)
    }

    /// Blocks until the future completes, or drops it and returns `None` once `limit` has passed.
    ///
    /// For example, `consumer.poll().wait_for(limit)` polls with a timeout.
    fn wait_for(self, limit: Duration) -> Option<Self::Output> {
        RUNTIME.block_on(async {
            let runtime: &dyn Runtime = &TokioRuntime::current();
            runtime.timeout_at(runtime.deadline_after(limit), self).await
        })
    }
}

impl<F: Future> Wait for F {}
