//! A single budget for all the request bytes that connections hold.
//!
//! **Invariant:** a claim releases its bytes when it is dropped. A connection that cannot claim memory stops
//! reading until another releases some.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::unfinished::{Allowance, UnfinishedRequest};

/// The budget, shared by all connections.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    bytes_max: usize,
    used_bytes: AtomicUsize,
}

impl MemoryBudget {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, used_bytes: AtomicUsize::new(0) })
    }

    /// Returns the number of bytes currently claimed.
    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }
}

/// The part of the budget that one connection holds.
#[derive(Debug)]
pub(crate) struct MemoryClaim {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl MemoryClaim {
    pub(crate) fn new(budget: Arc<MemoryBudget>) -> Self {
        Self { budget, bytes: 0 }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows or shrinks the claim to `bytes`. Returns false, leaving the claim unchanged, if the budget is
    /// exhausted.
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        self.resize_within(bytes, self.budget.bytes_max)
    }

    /// Like `resize`, but exceeds the budget by what `request` is allowed.
    pub(crate) fn overdraw(&mut self, bytes: usize, request: &UnfinishedRequest) -> bool {
        match request.allowance(self.budget.used_bytes(), self.budget.bytes_max) {
            Allowance::None => false,
            Allowance::FairShare => self.resize_within(bytes, self.budget.bytes_max.saturating_mul(2)),
            Allowance::Unlimited => self.resize_within(bytes, usize::MAX),
        }
    }

    fn resize_within(&mut self, bytes: usize, used_bytes_max: usize) -> bool {
        if bytes <= self.bytes {
            let freed = self.bytes - bytes;
            if freed > 0 {
                self.budget.used_bytes.fetch_sub(freed, Ordering::Relaxed);
            }
            self.bytes = bytes;
            return true;
        }
        let more = bytes - self.bytes;
        let within = |used: usize| used.checked_add(more).filter(|sum| *sum <= used_bytes_max);
        let claimed = self.budget.used_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, within);
        if claimed.is_ok() {
            self.bytes = bytes;
        }
        claimed.is_ok()
    }

    /// Moves the whole claim to a new holder of the memory, leaving this claim empty.
    pub(crate) fn take(&mut self) -> Self {
        let rest = Self::new(self.budget.clone());
        std::mem::replace(self, rest)
    }

    /// Grows the claim to `bytes` even if the budget is exhausted. This is for the few bytes that every
    /// connection may hold, so that a connection with small requests is served under any memory pressure.
    pub(crate) fn force(&mut self, bytes: usize) {
        if !self.resize(bytes) {
            self.budget.used_bytes.fetch_add(bytes - self.bytes, Ordering::Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_share_one_budget() {
        let budget = MemoryBudget::new(100);
        let mut first = MemoryClaim::new(budget.clone());
        let mut second = MemoryClaim::new(budget.clone());
        assert!(first.resize(60));
        assert!(!second.resize(41));
        assert!(second.resize(40));
        assert_eq!(budget.used_bytes(), 100);
        drop(first);
        assert!(second.resize(100));
        drop(second);
        assert_eq!(budget.used_bytes(), 0);
    }
}
