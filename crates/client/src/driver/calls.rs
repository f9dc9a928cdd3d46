//! The events that a state machine's task waits for: responses to its requests, a signal, or a deadline.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake};

use futures_util::stream::{FuturesUnordered, StreamExt};
use futures_util::task::AtomicWaker;
use klamm_protocol::time::MonoMs;

use super::runtime::{BoxFuture, Runtime};
use crate::core::timing::NEVER;

/// Notifies a single task that it has work to do.
#[derive(Default)]
pub(crate) struct Signal {
    is_raised: AtomicBool,
    waker: AtomicWaker,
}

impl Signal {
    pub(crate) fn raise(&self) {
        if !self.is_raised.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    pub(crate) fn take(&self, context: &Context<'_>) -> bool {
        self.waker.register(context.waker());
        self.is_raised.swap(false, Ordering::AcqRel)
    }

    pub(crate) async fn raised(&self) {
        std::future::poll_fn(|context| if self.take(context) { Poll::Ready(()) } else { Poll::Pending })
            .await;
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.raise();
    }
}

/// A timer that is reset only for an earlier deadline. An early wakeup costs less than a new timer for each
/// request.
#[derive(Default)]
pub(crate) struct Alarm(Option<(MonoMs, BoxFuture<'static, ()>)>);

impl Alarm {
    pub(crate) fn has_fired(&mut self, context: &mut Context<'_>, runtime: &dyn Runtime, at: MonoMs) -> bool {
        if at < self.0.as_ref().map_or(NEVER, |(deadline, _)| *deadline) {
            self.0 = Some((at, runtime.sleep_until(at)));
        }
        self.0.take_if(|(_, sleep)| sleep.as_mut().poll(context).is_ready()).is_some()
    }
}

/// A response, bound to the handler that applies it to the state machine `C`.
pub(crate) type CompletedCall<C> = Box<dyn FnOnce(&mut C, MonoMs) + Send>;

pub(crate) struct Calls<C> {
    in_flight: FuturesUnordered<BoxFuture<'static, CompletedCall<C>>>,
    alarm: Alarm,
}

impl<C> Calls<C> {
    pub(crate) fn new() -> Self {
        Self { in_flight: FuturesUnordered::new(), alarm: Alarm::default() }
    }

    pub(crate) fn start<T: Send + 'static>(
        &mut self,
        call: impl Future<Output = T> + Send + 'static,
        handle: impl FnOnce(&mut C, MonoMs, T) + Send + 'static,
    ) {
        self.in_flight.push(Box::pin(async move {
            let response = call.await;
            Box::new(move |core: &mut C, now| handle(core, now, response)) as CompletedCall<C>
        }));
    }

    /// Waits for calls to complete and returns all that have. The result is empty if the signal or the
    /// deadline came first.
    pub(crate) async fn next(
        &mut self,
        runtime: &dyn Runtime,
        signal: &Signal,
        at: MonoMs,
    ) -> Vec<CompletedCall<C>> {
        std::future::poll_fn(|context| {
            let mut completed = Vec::new();
            while let Poll::Ready(Some(call)) = self.in_flight.poll_next_unpin(context) {
                completed.push(call);
            }
            if signal.take(context) || !completed.is_empty() || self.alarm.has_fired(context, runtime, at) {
                Poll::Ready(completed)
            } else {
                Poll::Pending
            }
        })
        .await
    }
}
