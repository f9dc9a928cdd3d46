//! A set of infrequent connection events that is polled only after one of them has signalled.
//!
//! A connection wakes for a request far more often than for its idle timer or for shutdown. Polling those
//! futures on every wakeup would add noticeably to the cost of a small request.
//!
//! **Invariant:** an event that fires between two polls wakes the connection's task, and the next poll sees
//! it.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use klamm_storage::partition::waker::ProduceWaker;

/// The pending events, and the waker of their connection.
pub(crate) struct RareEvents<E> {
    events: FuturesUnordered<Pin<Box<dyn Future<Output = E> + Send>>>,
    waker: Arc<EventWaker>,
}

struct EventWaker {
    has_event: AtomicBool,
    connection: Arc<ProduceWaker>,
}

impl Wake for EventWaker {
    fn wake(self: Arc<Self>) {
        // Set the flag before waking, so that the woken task sees it.
        self.has_event.store(true, Ordering::Release);
        self.connection.wake();
    }
}

impl<E> RareEvents<E> {
    pub(crate) fn new(connection: Arc<ProduceWaker>) -> Self {
        let waker = Arc::new(EventWaker { has_event: AtomicBool::new(false), connection });
        Self { events: FuturesUnordered::new(), waker }
    }

    /// Adds an event. The connection must poll it with [`Self::take`] before it sleeps.
    pub(crate) fn push(&self, event: impl Future<Output = E> + Send + 'static) {
        self.events.push(Box::pin(event));
        self.waker.has_event.store(true, Ordering::Release);
    }

    /// Returns one event that has fired, or `None` if there are no more.
    pub(crate) fn take(&mut self) -> Option<E> {
        if !self.waker.has_event.load(Ordering::Relaxed) {
            return None;
        }
        // Clear the flag before polling, so that an event that fires afterwards is seen by the next call.
        self.waker.has_event.swap(false, Ordering::AcqRel);
        let waker = Waker::from(self.waker.clone());
        match self.events.poll_next_unpin(&mut Context::from_waker(&waker)) {
            Poll::Ready(Some(event)) => {
                // More events may have fired.
                self.waker.has_event.store(true, Ordering::Release);
                Some(event)
            }
            Poll::Ready(None) | Poll::Pending => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn an_event_wakes_the_connection_and_is_taken_once() {
        let connection = Arc::<ProduceWaker>::default();
        let mut events = RareEvents::new(connection.clone());
        let (first, first_receiver) = oneshot::channel();
        let (second, second_receiver) = oneshot::channel();
        events.push(first_receiver);
        events.push(second_receiver);
        assert_eq!(events.take(), None);
        // The first poll polls every future and requests another wakeup. Consume that wakeup.
        let _ = connection.woken().now_or_never();
        assert_eq!(events.take(), None);
        for (number, sender) in [(1, first), (2, second)] {
            sender.send(number).expect("the receiver is alive");
            assert!(connection.woken().now_or_never().is_some());
            assert_eq!(events.take(), Some(Ok(number)));
            assert_eq!(events.take(), None);
        }
    }

    #[test]
    fn an_event_that_fired_before_it_was_added_is_not_missed() {
        let mut events = RareEvents::new(Arc::<ProduceWaker>::default());
        events.push(std::future::ready(1));
        events.push(std::future::ready(2));
        let mut taken: Vec<_> = std::iter::from_fn(|| events.take()).collect();
        taken.sort_unstable();
        assert_eq!(taken, [1, 2]);
    }
}
