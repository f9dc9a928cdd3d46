//! Runs futures on threads of their own.
#![allow(clippy::disallowed_methods, reason = "threads are started only if the runtime is not simulated")]

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

use crate::error::Error;

pub(super) fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, Error> {
    let spawned = std::thread::Builder::new().name(name).spawn(run);
    spawned.map_err(|error| Error::WorkerLost(format!("its thread could not be started: {error}")))
}

/// Waits for threads that were told to end, but not for one that is busy in the application's code.
pub(super) fn wait_briefly(threads: &[JoinHandle<()>]) {
    const WAIT_MAX: Duration = Duration::from_secs(1);
    let started = Instant::now();
    while !threads.iter().all(JoinHandle::is_finished) && started.elapsed() < WAIT_MAX {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Blocks the current thread until `future` completes.
///
/// Unlike tokio's `block_on`, calls may be nested, which a worker needs in order to wait for its producer in the middle
/// of a record.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            // This call may have consumed a wakeup that was meant for an enclosing one.
            waker.wake_by_ref();
            return result;
        }
        std::thread::park();
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
