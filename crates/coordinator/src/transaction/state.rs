//! The state of one transactional ID, as stored in `__transaction_state`.
//!
//! This deliberately excludes the waiting requests and the epoch before the last bump, which only a retried
//! InitProducerId needs (see [`super::TransactionCoordinator`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::ids::{PartitionIndex, ProducerEpoch, ProducerId};
use klamm_util::ordered::singleton;

use super::TransactionCtx;

/// The feature level from which the epoch is bumped with every transaction (KIP-890).
pub const EPOCH_BUMP_LEVEL: i16 = 2;
/// The highest epoch that a client may use. One more epoch is reserved for fencing the client.
pub const PRODUCER_EPOCH_LAST: ProducerEpoch = ProducerEpoch(i16::MAX - 1);

/// A producer ID with its epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Producer {
    /// The producer ID, or -1 for none.
    pub id: ProducerId,
    /// The producer epoch, or -1 for none.
    pub epoch: ProducerEpoch,
}

/// A set of partitions, grouped by topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partitions(BTreeMap<Arc<str>, BTreeSet<PartitionIndex>>);

impl Partitions {
    /// Returns `true` if the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if the set contains the partition.
    #[must_use]
    pub fn contains(&self, topic: &str, partition: PartitionIndex) -> bool {
        self.0.get(topic).is_some_and(|topic_partitions| topic_partitions.contains(&partition))
    }

    /// Returns `true` if the set contains all of `others`.
    #[must_use]
    pub fn contains_all(&self, others: &Self) -> bool {
        others.0.iter().all(|(topic, other_partitions)| {
            self.0.get(topic).is_some_and(|topic_partitions| other_partitions.is_subset(topic_partitions))
        })
    }

    /// Adds a partition.
    pub fn insert(&mut self, topic: &str, partition: PartitionIndex) {
        match self.0.get_mut(topic) {
            Some(topic_partitions) => {
                topic_partitions.insert(partition);
            }
            None => {
                self.0.insert(topic.into(), singleton(partition));
            }
        }
    }

    /// Adds all of `others`.
    pub fn extend(&mut self, others: &Self) {
        for (topic, added) in &others.0 {
            self.0.entry(topic.clone()).or_default().extend(added);
        }
    }

    /// Iterates over the topics and their partitions.
    pub fn topics(&self) -> impl Iterator<Item = (&Arc<str>, &BTreeSet<PartitionIndex>)> {
        self.0.iter()
    }

    /// Iterates over the individual partitions.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, PartitionIndex)> {
        self.0.iter().flat_map(|(topic, topic_partitions)| {
            topic_partitions.iter().map(move |partition| (topic, *partition))
        })
    }
}

/// The state of a transaction. The discriminants are the values stored in records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionState {
    /// The producer has an ID but has not started a transaction.
    Empty = 0,
    /// Partitions have been added to the transaction.
    Ongoing = 1,
    /// The transaction will commit, and its markers are being written.
    PrepareCommit = 2,
    /// The transaction will abort, and its markers are being written.
    PrepareAbort = 3,
    /// Every partition has its commit marker.
    CompleteCommit = 4,
    /// Every partition has its abort marker.
    CompleteAbort = 5,
}

impl TransactionState {
    /// All states.
    pub const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::PrepareCommit,
        Self::PrepareAbort,
        Self::CompleteCommit,
        Self::CompleteAbort,
    ];

    /// Returns the state with this numeric ID.
    #[must_use]
    pub fn from_id(id: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|state| *state as i8 == id)
    }

    /// Returns the name that DescribeTransactions and ListTransactions use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::PrepareCommit => "PrepareCommit",
            Self::PrepareAbort => "PrepareAbort",
            Self::CompleteCommit => "CompleteCommit",
            Self::CompleteAbort => "CompleteAbort",
        }
    }

    /// Returns the transaction's result if its markers are being written.
    #[must_use]
    pub fn prepared(self) -> Option<TransactionResult> {
        match self {
            Self::PrepareCommit => Some(TransactionResult::Commit),
            Self::PrepareAbort => Some(TransactionResult::Abort),
            _ => None,
        }
    }

    /// Returns the result of the last transaction if it is complete.
    #[must_use]
    pub fn completed(self) -> Option<TransactionResult> {
        match self {
            Self::CompleteCommit => Some(TransactionResult::Commit),
            Self::CompleteAbort => Some(TransactionResult::Abort),
            _ => None,
        }
    }

    /// Returns whether a transactional ID in this state can expire.
    #[must_use]
    pub fn may_expire(self) -> bool {
        self == Self::Empty || self.completed().is_some()
    }
}

/// Whether a transaction commits or aborts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionResult {
    /// The transaction's writes take effect.
    Commit,
    /// The transaction's writes are discarded.
    Abort,
}

impl TransactionResult {
    pub(super) fn prepare(self) -> TransactionState {
        match self {
            Self::Commit => TransactionState::PrepareCommit,
            Self::Abort => TransactionState::PrepareAbort,
        }
    }

    pub(super) fn complete(self) -> TransactionState {
        match self {
            Self::Commit => TransactionState::CompleteCommit,
            Self::Abort => TransactionState::CompleteAbort,
        }
    }
}

/// The state of a transactional ID and of its current or most recent transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The current producer ID and epoch.
    pub producer: Producer,
    /// The producer ID before the most recent state change.
    pub previous_producer_id: ProducerId,
    /// The producer ID to switch to when this transaction completes, if the epoch is exhausted.
    pub next_producer_id: ProducerId,
    /// The transaction timeout.
    pub timeout_ms: i32,
    /// The state of the transaction.
    pub state: TransactionState,
    /// The partitions that will receive a marker.
    pub partitions: Partitions,
    /// When the transaction started, in wall-clock milliseconds, or -1 if there is no transaction.
    pub start_ms: i64,
    /// When the state last changed, in wall-clock milliseconds.
    pub last_update_ms: i64,
    /// The `transaction.version` level that the client uses.
    pub client_version: i16,
}

impl Transaction {
    /// Returns `true` if no higher epoch is available to clients.
    #[must_use]
    pub fn is_epoch_exhausted(&self) -> bool {
        self.producer.epoch >= PRODUCER_EPOCH_LAST
    }

    /// Returns `true` if the transaction is ongoing and has exceeded its timeout.
    #[must_use]
    pub fn is_timed_out(&self, cx: &TransactionCtx<'_>) -> bool {
        self.state == TransactionState::Ongoing
            && cx.ms_since(self.start_ms).is_none_or(|ms| ms > i64::from(self.timeout_ms))
    }

    /// Returns whether the coordinator must abort the transaction, because it has timed out or some of its records may be lost.
    pub(super) fn must_abort(&self, cx: &TransactionCtx<'_>, is_doubtful: bool) -> bool {
        self.is_timed_out(cx) || is_doubtful && self.state == TransactionState::Ongoing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_ids_match_the_record_format() {
        for (id, state) in (0..).zip(TransactionState::ALL) {
            assert_eq!(TransactionState::from_id(id), Some(state), "{}", state.name());
        }
        // Kafka's `Dead` and `PrepareEpochFence` states are never written.
        assert_eq!(TransactionState::from_id(6), None);
        assert_eq!(TransactionState::from_id(-1), None);
    }

    #[test]
    fn partitions_are_a_set() {
        let mut some = Partitions::default();
        some.insert("a", PartitionIndex(1));
        let mut more = some.clone();
        more.insert("a", PartitionIndex(0));
        more.insert("b", PartitionIndex(0));
        assert!(more.contains_all(&some) && !some.contains_all(&more));
        some.extend(&more);
        assert_eq!(some, more);
        assert_eq!(some.iter().count(), 3);
    }
}
