//! Records that wait for a topic's metadata or for room in `buffer.memory`.
//!
//! A record that cannot go into a batch is copied into its topic's queue, and the producer's task appends it later. Its
//! caller only awaits the result, so a future that is not being polled never holds up the records behind it.
//!
//! **Invariant:** while a topic has waiting records, no later record of that topic is appended.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::MonoMs;

use super::{Refusal, Sender};
use crate::core::producer::receipt::Delivery;
use crate::core::promise::Promise;
use crate::core::timing::Timer;
use crate::error::Error;
use crate::record::{EncodedRecord, Header};

/// The result of a waiting record: its place in a batch, or why it got none.
pub(crate) type Admission = Arc<Promise<Result<Delivery, Error>>>;

/// Identifies a waiting record, so that its caller can withdraw it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitId {
    topic_index: usize,
    number: u64,
}

/// The waiting records of all topics.
#[derive(Default)]
pub(super) struct WaitQueues {
    /// By topic index. No queue is empty.
    by_topic: BTreeMap<usize, WaitQueue>,
    next_number: u64,
    /// How many metadata updates the sender has seen.
    pub(super) view_count: u64,
}

struct WaitQueue {
    /// By number, which is the order of arrival.
    records: BTreeMap<u64, Waiting>,
    /// Why the last attempt failed.
    refusal: Refusal,
    /// The counts of views and of freed buffers before that attempt. The next attempt is made when one has changed.
    tried_at: Option<(u64, u64)>,
}

struct Waiting {
    partition: Option<i32>,
    timestamp_ms: i64,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    deadline: MonoMs,
    first_view_count: u64,
    admission: Admission,
}

impl WaitQueues {
    /// What holds up the records of a topic, if any are waiting.
    #[inline]
    pub(super) fn refusal(&self, topic_index: usize) -> Option<&Refusal> {
        self.by_topic.get(&topic_index).map(|queue| &queue.refusal)
    }
}

impl Sender {
    /// Queues a record that `append` has just refused for lack of metadata or memory.
    pub(crate) fn wait(
        &mut self,
        record: &EncodedRecord<'_>,
        refusal: Refusal,
        now: MonoMs,
    ) -> (WaitId, Admission) {
        assert!(!matches!(refusal, Refusal::Final(_)), "a record waits only for something that can change");
        let id = WaitId { topic_index: self.topic_indexes[record.topic], number: self.waiting.next_number };
        self.waiting.next_number += 1;
        let admission = Admission::default();
        let headers = record.headers.iter().map(|(name, value)| (name.to_vec(), value.map(<[u8]>::to_vec)));
        let waiting = Waiting {
            partition: record.partition,
            timestamp_ms: record.timestamp_ms,
            key: record.key.map(<[u8]>::to_vec),
            value: record.value.map(<[u8]>::to_vec),
            headers: headers.collect(),
            deadline: now.plus_ms(self.settings.block_ms_max),
            first_view_count: self.waiting.view_count,
            admission: admission.clone(),
        };
        let queue = self.waiting.by_topic.entry(id.topic_index).or_insert_with(|| {
            self.needs_poll = true;
            WaitQueue { records: BTreeMap::new(), refusal, tried_at: None }
        });
        queue.records.insert(id.number, waiting);
        (id, admission)
    }

    /// Removes a record whose caller has stopped waiting. Does nothing if the record has left its queue.
    pub(crate) fn withdraw(&mut self, id: WaitId) {
        let Some(queue) = self.waiting.by_topic.get_mut(&id.topic_index) else { return };
        if queue.records.first_key_value().is_some_and(|(first, _)| *first == id.number) {
            queue.tried_at = None;
            self.needs_poll = true;
        }
        queue.records.remove(&id.number);
        if queue.records.is_empty() {
            self.waiting.by_topic.remove(&id.topic_index);
        }
    }

    /// Appends waiting records, the oldest first, and fails those that have no hope or have waited for `max.block.ms`.
    pub(super) fn admit_waiting(&mut self, timer: &mut Timer) {
        let first_numbers = self.waiting.by_topic.iter().filter_map(|(topic_index, queue)| {
            queue.records.first_key_value().map(|(number, _)| (*number, *topic_index))
        });
        let mut heads: BTreeSet<(u64, usize)> = first_numbers.collect_ordered();
        // Memory goes to the oldest record that waits for it, so small records cannot starve a large one.
        let mut is_memory_full = false;
        while let Some((number, topic_index)) = heads.pop_first() {
            let mut queue = self.waiting.by_topic.remove(&topic_index).expect("it has a first record");
            match self.admit_first(timer, topic_index, &mut queue, is_memory_full) {
                Some(result) => {
                    queue.records.remove(&number).expect("it is the first").admission.keep(result);
                    queue.tried_at = None;
                    heads.extend(queue.records.first_key_value().map(|(next, _)| (*next, topic_index)));
                }
                None => is_memory_full |= queue.refusal == Refusal::NoMemory,
            }
            if !queue.records.is_empty() {
                self.waiting.by_topic.insert(topic_index, queue);
            }
        }
    }

    /// The result of a queue's first record, or `None` if it has to wait longer.
    fn admit_first(
        &mut self,
        timer: &mut Timer,
        topic_index: usize,
        queue: &mut WaitQueue,
        is_memory_full: bool,
    ) -> Option<Result<Delivery, Error>> {
        let (_, first) = queue.records.first_key_value().expect("no queue is empty");
        let counts = (self.waiting.view_count, self.memory.freed_count());
        let has_changed = match (&queue.refusal, queue.tried_at) {
            (Refusal::NoMemory, _) if is_memory_full => false,
            (_, None) => true,
            (Refusal::NoMemory, Some(before)) => before.1 != counts.1,
            (_, Some(before)) => before.0 != counts.0,
        };
        if has_changed {
            queue.tried_at = Some(counts);
            match self.append_waiting(topic_index, first, timer.now) {
                Ok(delivery) => return Some(Ok(delivery)),
                Err(Refusal::Final(error)) => return Some(Err(error)),
                Err(Refusal::NoMetadata(at))
                    if self.view.is_hopeless(&at.topic, counts.0 - first.first_view_count, timer.now) =>
                {
                    return Some(Err(self.view.obstacle(&at)));
                }
                Err(refusal) => queue.refusal = refusal,
            }
        }
        timer.is_due(first.deadline).then(|| {
            let last = self.explain(queue.refusal.clone());
            Err(Error::timed_out("max.block.ms", self.settings.block_ms_max, Some(last)))
        })
    }

    fn append_waiting(&mut self, topic_index: usize, it: &Waiting, now: MonoMs) -> Result<Delivery, Refusal> {
        let topic = self.topics[topic_index].name.clone();
        let headers: Vec<Header<'_>> =
            it.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
        let record = EncodedRecord {
            topic: &topic,
            partition: it.partition,
            timestamp_ms: it.timestamp_ms,
            key: it.key.as_deref(),
            value: it.value.as_deref(),
            headers: &headers,
        };
        // The user's partitioner runs before any state changes, so its panic costs only this record.
        catch_unwind(AssertUnwindSafe(|| self.append(&record, || now)))
            .unwrap_or_else(|_| Err(Refusal::Final(Error::Invalid("the partitioner panicked".to_owned()))))
    }

    /// Fails every waiting record.
    pub(super) fn fail_all_waiting(&mut self, error: &Error) {
        for queue in std::mem::take(&mut self.waiting.by_topic).into_values() {
            queue.records.values().for_each(|record| record.admission.keep(Err(error.clone())));
        }
    }
}
