//! A task's memory of the latest subscription that each left row of a foreign-key join has sent.
//!
//! The memory is neither stored nor complete. A row that it lacks subscribes again if a response is in doubt.
//!
//! **Invariants:** An entry describes its row's latest subscription. The entry of a repeated subscription stays until
//! its response arrives or the row changes, so that response causes no further subscription.

use std::collections::BTreeMap;

/// The number of entries at which those that only save a round trip are forgotten. They then use about 5 MB.
const RECENT_COUNT_MAX: usize = 100_000;
/// The number of repeated subscriptions that can be remembered at a time. Further rows try again when their responses
/// arrive, so each round trip settles this many rows.
const AWAITED_COUNT_MAX: usize = 500_000;

/// A hash of a join and a primary key.
pub(crate) type RowId = [u8; 16];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SentSubscription {
    /// A hash of the subscription's foreign key and value hash.
    pub(crate) digest: u64,
    /// Whether the subscription gets a response even if it has no match.
    pub(crate) is_always_answered: bool,
}

#[derive(Default)]
pub(crate) struct SentSubscriptions {
    recent: BTreeMap<RowId, SentSubscription>,
    awaited: BTreeMap<RowId, SentSubscription>,
}

impl SentSubscriptions {
    pub(crate) fn latest(&self, row: RowId) -> Option<SentSubscription> {
        self.recent.get(&row).or_else(|| self.awaited.get(&row)).copied()
    }

    /// Remembers a subscription for as long as there is space.
    pub(crate) fn remember(&mut self, row: RowId, subscription: SentSubscription) {
        self.awaited.remove(&row);
        if self.recent.len() >= RECENT_COUNT_MAX {
            self.recent.clear();
        }
        self.recent.insert(row, subscription);
    }

    /// Remembers a repeated subscription until the next call for its row.
    pub(crate) fn await_response(&mut self, row: RowId, digest: u64) {
        self.forget(row);
        if self.awaited.len() < AWAITED_COUNT_MAX {
            self.awaited.insert(row, SentSubscription { digest, is_always_answered: true });
        }
    }

    pub(crate) fn forget(&mut self, row: RowId) {
        self.recent.remove(&row);
        self.awaited.remove(&row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_rows_do_not_displace_an_awaited_subscription() {
        let subscription = SentSubscription { digest: 7, is_always_answered: true };
        let mut sent = SentSubscriptions::default();
        sent.await_response([0xff; 16], 7);
        for row in 0..=RECENT_COUNT_MAX as u128 {
            sent.remember(row.to_be_bytes(), subscription);
        }

        assert_eq!(sent.latest([0; 16]), None);
        assert_eq!(sent.latest([0xff; 16]), Some(subscription));
    }
}
