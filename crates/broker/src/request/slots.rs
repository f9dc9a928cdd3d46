//! Keeps a connection's responses in request order, with one slot per request.
//!
//! **Invariant:** a response is sent only after the responses of all earlier slots (tested in
//! `broker/src/net/connection_tests.rs`).

use std::collections::VecDeque;

/// The maximum number of requests in flight on one connection. Further requests are not read until a slot is
/// free. Kafka's clients use 5, but librdkafka can be configured for up to 1,000,000.
pub(crate) const SLOTS_MAX: usize = 128;

/// A slot's state: a pending request `P`, or its response `R`.
#[derive(Debug)]
enum Slot<P, R> {
    Parked(P),
    Ready(R),
}

/// The slots of one connection.
#[derive(Debug)]
pub(crate) struct Slots<P, R> {
    /// The number of the slot at the front of `queue`.
    head_number: u64,
    queue: VecDeque<Slot<P, R>>,
}

impl<P, R> Default for Slots<P, R> {
    fn default() -> Self {
        Self { head_number: 0, queue: VecDeque::new() }
    }
}

impl<P, R> Slots<P, R> {
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() >= SLOTS_MAX
    }

    /// Returns the number that the next slot will have.
    pub(crate) fn next_number(&self) -> u64 {
        self.head_number + self.queue.len() as u64
    }

    pub(crate) fn push_parked(&mut self, work: P) -> u64 {
        let number = self.next_number();
        self.queue.push_back(Slot::Parked(work));
        number
    }

    /// Returns the pending request in a slot, or `None` once the slot is complete.
    pub(crate) fn parked(&mut self, number: u64) -> Option<&mut P> {
        let index = usize::try_from(number.checked_sub(self.head_number)?).ok()?;
        match self.queue.get_mut(index)? {
            Slot::Parked(work) => Some(work),
            Slot::Ready(_) => None,
        }
    }

    /// Completes a parked slot. If this fails, the connection must close, because every later response would
    /// wait for the missing one.
    pub(crate) fn complete<E>(
        &mut self,
        number: u64,
        build_response: impl FnOnce(P) -> Result<R, E>,
    ) -> Result<(), E> {
        let Some(index) = number.checked_sub(self.head_number).and_then(|index| usize::try_from(index).ok())
        else {
            return Ok(());
        };
        match self.queue.remove(index) {
            Some(Slot::Parked(work)) => self.queue.insert(index, Slot::Ready(build_response(work)?)),
            Some(ready) => self.queue.insert(index, ready),
            None => {}
        }
        Ok(())
    }

    /// Removes and returns the first response, if it is ready.
    pub(crate) fn pop_ready(&mut self) -> Option<R> {
        match self.queue.front()? {
            Slot::Parked(_) => None,
            Slot::Ready(_) => {
                self.head_number += 1;
                match self.queue.pop_front()? {
                    Slot::Ready(response) => Some(response),
                    Slot::Parked(_) => None,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_sent_in_request_order() {
        let mut slots = Slots::<&str, String>::default();
        let first = slots.push_parked("a");
        let second = slots.push_parked("b");
        let third = slots.push_parked("c");
        assert_eq!(slots.pop_ready(), None);
        slots.complete(third, |work| Ok::<_, ()>(work.to_uppercase())).unwrap();
        slots.complete(second, |work| Ok::<_, ()>(work.to_owned())).unwrap();
        assert_eq!(slots.pop_ready(), None);
        slots.complete(first, |work| Ok::<_, ()>(work.to_uppercase())).unwrap();
        let order: Vec<_> = std::iter::from_fn(|| slots.pop_ready()).collect();
        assert_eq!(order, ["A", "b", "C"]);
        assert_eq!(slots.next_number(), 3);
        slots
            .complete(first, |_| -> Result<String, ()> { unreachable!("the slot was already removed") })
            .unwrap();
    }
}
