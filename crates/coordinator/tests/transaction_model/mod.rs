//! A naive model of the transaction checks in a log: a partition of values and markers, with the state of
//! each producer.

use std::collections::BTreeMap;

use klamm_coordinator::contract::ReplyKey;
use klamm_coordinator::transaction::{EPOCH_BUMP_LEVEL, Producer, TransactionResult};
use klamm_protocol::ids::{ProducerEpoch, ProducerId};

/// A value, identified by the number of its transaction and its index within that transaction.
pub type Value = (usize, usize);

enum Entry {
    Data(ProducerId, Value),
    Marker(ProducerId, TransactionResult),
}

/// The log's state for one producer.
#[derive(Default)]
struct ProducerState {
    epoch: ProducerEpoch,
    is_open: bool,
    /// The verification request that was sent to the coordinator since the last marker.
    pending_verification: Option<ReplyKey>,
    /// The epoch that the coordinator has verified since the last marker.
    verified: Option<ProducerEpoch>,
}

#[derive(Default)]
pub struct Partition {
    entries: Vec<Entry>,
    producers: BTreeMap<ProducerId, ProducerState>,
}

impl Partition {
    pub fn needs_verification(&self, producer: Producer) -> bool {
        !self.producers.get(&producer.id).is_some_and(|state| state.is_open && state.epoch == producer.epoch)
    }

    /// Records that a verification request was sent to the coordinator.
    pub fn begin_verification(&mut self, producer: Producer, key: ReplyKey) {
        self.producers.entry(producer.id).or_default().pending_verification = Some(key);
    }

    /// Records a successful verification. It is ignored if a marker was written since the request.
    pub fn confirm_verification(&mut self, producer: Producer, key: ReplyKey) {
        let state = self.producers.entry(producer.id).or_default();
        if state.pending_verification.take() == Some(key) {
            state.verified = Some(producer.epoch);
        }
    }

    /// Returns a producer that has an open transaction.
    pub fn open_producer(&self) -> Option<ProducerId> {
        self.producers.iter().find(|(_, state)| state.is_open).map(|(id, _)| *id)
    }

    /// Appends the value and returns whether the log accepted it.
    pub fn append(&mut self, producer: Producer, value: Value) -> bool {
        let state = self.producers.entry(producer.id).or_default();
        let is_open = state.is_open && state.epoch == producer.epoch;
        if producer.epoch < state.epoch || !is_open && state.verified != Some(producer.epoch) {
            return false;
        }
        *state = ProducerState { epoch: producer.epoch, is_open: true, ..ProducerState::default() };
        self.entries.push(Entry::Data(producer.id, value));
        true
    }

    pub fn end(&mut self, producer: Producer, ending: TransactionResult, version: i16) {
        let state = self.producers.entry(producer.id).or_default();
        let is_late = if version >= EPOCH_BUMP_LEVEL {
            producer.epoch <= state.epoch && state.is_open
        } else {
            producer.epoch < state.epoch
        };
        if is_late {
            return;
        }
        *state = ProducerState { epoch: producer.epoch, is_open: false, ..ProducerState::default() };
        self.entries.push(Entry::Marker(producer.id, ending));
    }

    /// Returns the values that a `read_committed` consumer sees.
    pub fn committed(&self) -> Vec<Value> {
        let mut open: BTreeMap<ProducerId, Vec<(usize, Value)>> = BTreeMap::new();
        let mut seen = Vec::new();
        for (offset, entry) in self.entries.iter().enumerate() {
            match entry {
                Entry::Data(producer, value) => open.entry(*producer).or_default().push((offset, *value)),
                Entry::Marker(producer, ending) => {
                    let values = open.remove(producer).unwrap_or_default();
                    if *ending == TransactionResult::Commit {
                        seen.extend(values);
                    }
                }
            }
        }
        seen.sort_unstable();
        seen.into_iter().map(|(_, value)| value).collect()
    }
}
