//! A limited number of slots, of which no single caller can take all.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A caller queues for its own allowance first, so its backlog never stands in front of another caller.
#[derive(Debug)]
pub struct Slots {
    all: Arc<Semaphore>,
    per_caller_max: usize,
    by_caller: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

/// One of the [`Slots`], until it is dropped.
#[derive(Debug)]
pub struct Slot {
    _of_all: OwnedSemaphorePermit,
    _of_caller: OwnedSemaphorePermit,
}

/// An extension of an HTTP response whose body holds a [`Slot`] until it has been sent. The slots limit such responses,
/// so they do not count against the port's budget for unsent responses.
#[derive(Debug, Clone, Copy)]
pub struct HoldsSlot;

impl Slots {
    /// `count` slots, of which one caller holds at most `per_caller_max`.
    #[must_use]
    pub fn new(count: usize, per_caller_max: usize) -> Self {
        Self { all: Arc::new(Semaphore::new(count)), per_caller_max, by_caller: Mutex::default() }
    }

    /// Waits for a slot.
    pub async fn take(&self, caller: &str) -> Slot {
        let of_caller = self.allowance(caller).acquire_owned().await.expect("it is never closed");
        let of_all = self.all.clone().acquire_owned().await.expect("it is never closed");
        Slot { _of_all: of_all, _of_caller: of_caller }
    }

    /// A slot, if one is free now.
    #[must_use]
    pub fn try_take(&self, caller: &str) -> Option<Slot> {
        let of_caller = self.allowance(caller).try_acquire_owned().ok()?;
        Some(Slot { _of_all: self.all.clone().try_acquire_owned().ok()?, _of_caller: of_caller })
    }

    fn allowance(&self, caller: &str) -> Arc<Semaphore> {
        let mut by_caller = self.by_caller.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(allowance) = by_caller.get(caller).and_then(Weak::upgrade) {
            return allowance;
        }
        by_caller.retain(|_, allowance| allowance.strong_count() > 0);
        let allowance = Arc::new(Semaphore::new(self.per_caller_max));
        by_caller.insert(caller.to_owned(), Arc::downgrade(&allowance));
        allowance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_leaves_slots_for_the_next() {
        let slots = Slots::new(3, 2);
        let taken = ["bob", "bob", "bob", "ann", "cy"].map(|caller| slots.try_take(caller));
        assert_eq!(taken.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(taken);
        assert!(slots.try_take("bob").is_some());
    }
}
