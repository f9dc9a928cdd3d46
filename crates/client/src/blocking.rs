//! For programs without `async`: any call of any client, waited for on the caller's thread.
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
//! The tasks of clients that were connected this way share one thread, which begins with the first call.

use std::sync::LazyLock;
use std::time::Duration;

use crate::driver::runtime::{Runtime, Tokio};

static RUNTIME: LazyLock<tokio::runtime::Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("klamm-client")
        .enable_all()
        .build()
        .expect("a thread can be started")
});

/// In place of `.await`. Both methods panic inside an async task, which they would block.
pub trait Wait: Future + Sized {
    /// Until it is done.
    fn wait(self) -> Self::Output {
        RUNTIME.block_on(self)
    }

    /// `None` if it is not done within `limit`: `consumer.poll().wait_for(limit)`.
    fn wait_for(self, limit: Duration) -> Option<Self::Output> {
        RUNTIME.block_on(async {
            let runtime: &dyn Runtime = &Tokio::current();
            runtime.until(runtime.after(limit), self).await
        })
    }
}

impl<F: Future> Wait for F {}
