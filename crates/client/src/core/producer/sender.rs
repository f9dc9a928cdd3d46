//! The state machine for all partitions of one producer. It accepts records, builds produce requests, and
//! applies each response to its batches.
//!
//! **Invariant:** Every record that `append` accepts is settled exactly once.

mod answers;
mod requests;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::records::{BATCH_HEADER_BYTES, Codec};
use klamm_protocol::time::MonoMs;

pub(crate) use self::requests::{Action, Ticket};
use self::waiting::WaitQueues;
pub(crate) use self::waiting::{Admission, WaitId};
use super::batch::{Batch, Packing};
use super::memory::Memory;
use super::partitioner::by_weight;
use super::queue::Queue;
use super::receipt::{BatchReport, Delivery, Receipt, Untold};
use super::settings::Settings;
use super::transaction::Transactions;
use crate::core::metadata::{Hints, View};
use crate::core::timing::{Backoff, Dice, NEVER};
use crate::error::Error;
use crate::partition::TopicPartition;
use crate::record::EncodedRecord;

pub(crate) struct Sender {
    settings: Settings,
    memory: Arc<Memory>,
    pub(crate) view: Arc<View>,
    topic_indexes: BTreeMap<Arc<str>, usize>,
    topics: Vec<Topic>,
    /// The queues that have batches, sorted by topic and partition.
    active: BTreeSet<Place>,
    waiting: WaitQueues,
    brokers: BTreeMap<i32, Broker>,
    pub(crate) transactions: Transactions,
    backoff: Backoff,
    dice: Dice,
    /// Wakes the task that polls the sender. A delivery uses it to end a linger.
    waker: Waker,
    /// The time at which that task will poll next without being woken.
    polls_at: MonoMs,
    /// Whether that task must be woken. The I/O layer takes this flag and the next three fields: the batches
    /// to compress, the reports of settled batches, and the hints for the metadata.
    pub(crate) needs_poll: bool,
    pub(crate) to_pack: Vec<Packing>,
    pub(crate) reports: Vec<BatchReport>,
    pub(crate) hints: Hints,
    pub(crate) untold: Untold,
    counts: Counts,
}

/// The index of a topic in `Sender::topics`, and a partition of that topic.
type Place = (usize, usize);

struct Topic {
    name: Arc<str>,
    /// One queue for each partition. The list never shrinks, so that sequence numbers are kept; only the
    /// first `partition_count` partitions currently exist.
    queues: Vec<Queue>,
    count: i32,
    /// When the topic was last used, or `None` once it has been idle for too long to keep requesting its
    /// metadata.
    used_at: Option<MonoMs>,
    /// The partition for records without a key, and the number of bytes that have gone to it.
    sticky: Option<(usize, usize)>,
    turn: i32,
    /// The estimated compression ratio, as compressed size divided by uncompressed size.
    ratio: f64,
    /// The uncompressed size to which a batch may grow, given `ratio`.
    limit_bytes: usize,
}

#[derive(Default)]
struct Broker {
    in_flight: usize,
    is_dialed: bool,
    failure: Option<Error>,
    /// The first partition that did not fit into the last request. The next request starts with it.
    resume_at: Place,
}

#[derive(Default)]
struct Counts {
    records: u64,
    bytes: u64,
    requests: u64,
    retries: u64,
    errors: u64,
    splits: u64,
}

/// The reason why a record could not be appended to a batch.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Refusal {
    /// The metadata of this partition is missing, and has been requested.
    NoMetadata(TopicPartition),
    NoMemory,
    Final(Error),
}

impl Sender {
    pub(crate) fn new(settings: Settings, backoff: Backoff, seed: u64, waker: Waker) -> Self {
        Self {
            memory: Memory::new(settings.memory_bytes, waker.clone()),
            transactions: Transactions::new(&settings, backoff.clone()),
            waker: if settings.can_hurry { waker } else { Waker::noop().clone() },
            settings,
            backoff,
            view: Arc::default(),
            topic_indexes: BTreeMap::new(),
            topics: Vec::new(),
            active: BTreeSet::new(),
            waiting: WaitQueues::default(),
            brokers: BTreeMap::new(),
            dice: Dice(seed),
            polls_at: NEVER,
            needs_poll: false,
            to_pack: Vec::new(),
            reports: Vec::new(),
            hints: Hints::default(),
            untold: Untold::default(),
            counts: Counts::default(),
        }
    }

    /// Copies a record into its batch. `now` is only called for a new batch, so most records do not read the
    /// clock.
    pub(crate) fn append(
        &mut self,
        record: &EncodedRecord<'_>,
        now: impl Fn() -> MonoMs,
    ) -> Result<Delivery, Refusal> {
        self.append_in_turn(record, now, false)
    }

    /// Appends a record without overtaking the waiting records. A record that `has_waited` is older than
    /// those that are still waiting.
    #[inline]
    fn append_in_turn(
        &mut self,
        record: &EncodedRecord<'_>,
        now: impl Fn() -> MonoMs,
        has_waited: bool,
    ) -> Result<Delivery, Refusal> {
        let size_bytes = record.size_bytes_max();
        self.check(record, BATCH_HEADER_BYTES + size_bytes).map_err(Refusal::Final)?;
        let index = self.topic_index(record.topic)?;
        if let Some(refusal) = self.waiting.refusal((index, None)).filter(|_| !has_waited) {
            return Err(refusal.clone());
        }
        self.require_metadata(index, &now)?;
        let topic = &mut self.topics[index];
        let partition = match self.settings.partitioner.choose(record, topic.count, &mut topic.turn) {
            Some(partition) if (0..topic.count).contains(&partition) => partition as usize,
            Some(partition) => return Err(self.ask_for(index, partition, now())),
            None => self.sticky(index, size_bytes),
        };
        let place = (index, partition);
        let limit_bytes = self.topics[index].limit_bytes;
        if self.waiting.refusal((index, Some(partition as i32))).is_some() {
            return Err(Refusal::NoMetadata(self.queue(place).partition.clone()));
        }
        if !self.queue(place).batches.back_mut().is_some_and(|last| last.make_room(size_bytes, limit_bytes)) {
            if !has_waited && self.waiting.lacks_memory() {
                return Err(Refusal::NoMemory);
            }
            self.open(place, BATCH_HEADER_BYTES + size_bytes, record.timestamp_ms, now())?;
        }
        let batch = self.queue(place).batches.back_mut().expect("the queue has an open batch");
        let delivery = Delivery { index: batch.push(record), receipt: batch.receipt.clone() };
        if batch.size_bytes() >= limit_bytes {
            self.close(place);
        }
        Ok(delivery)
    }

    fn check(&self, record: &EncodedRecord<'_>, size_bytes: usize) -> Result<(), Error> {
        for (property, limit_bytes) in [
            ("max.request.size", self.settings.request_bytes_max),
            ("buffer.memory", self.settings.memory_bytes),
        ] {
            if size_bytes > limit_bytes {
                return Err(Error::RecordTooLarge { size_bytes, property, limit_bytes });
            }
        }
        match self.transactions.obstacle() {
            None if record.timestamp_ms < 0 => {
                Err(Error::Invalid(format!("the timestamp {} is before the Unix epoch", record.timestamp_ms)))
            }
            obstacle => obstacle.map_or(Ok(()), |error| Err(error.clone())),
        }
    }

    pub(crate) fn partition_count(&mut self, topic: &str, now: MonoMs) -> Result<i32, Refusal> {
        let index = self.topic_index(topic)?;
        self.require_metadata(index, || now)?;
        Ok(self.topics[index].count)
    }

    pub(crate) fn explain(&self, refusal: Refusal) -> Error {
        match refusal {
            Refusal::NoMetadata(at) => self.view.obstacle(&at),
            Refusal::NoMemory => Error::BufferFull,
            Refusal::Final(error) => error,
        }
    }

    fn topic_index(&mut self, name: &str) -> Result<usize, Refusal> {
        match self.topic_indexes.get(name) {
            Some(index) => Ok(*index),
            None => self.add_topic(name).map_err(Refusal::Final),
        }
    }

    fn require_metadata(&mut self, index: usize, now: impl Fn() -> MonoMs) -> Result<(), Refusal> {
        if self.topics[index].count > 0 { Ok(()) } else { Err(self.ask_for(index, 0, now())) }
    }

    fn add_topic(&mut self, name: &str) -> Result<usize, Error> {
        crate::core::metadata::check_topic_name(name)?;
        let name = Arc::<str>::from(name);
        let index = self.topics.len();
        self.topic_indexes.insert(name.clone(), index);
        self.topics.push(Topic {
            name,
            queues: Vec::new(),
            count: 0,
            used_at: None,
            sticky: None,
            turn: 0,
            ratio: 1.0,
            limit_bytes: 0,
        });
        self.set_ratio(index, 1.0);
        Ok(index)
    }

    fn ask_for(&mut self, index: usize, partition: i32, now: MonoMs) -> Refusal {
        match self.topics[index].used_at.replace(now) {
            None => self.want_used_topics(),
            Some(_) => self.hints.is_stale = true,
        }
        self.needs_poll = true;
        Refusal::NoMetadata(TopicPartition { topic: self.topics[index].name.clone(), partition })
    }

    fn want_used_topics(&mut self) {
        let used = self.topics.iter().filter(|topic| topic.used_at.is_some());
        self.hints.wanted = Some((used.map(|topic| topic.name.clone()).collect_ordered(), false));
    }

    /// Returns the partition for a record without a key (KIP-794).
    ///
    /// The producer stays on a partition until a batch's worth of bytes has gone to it. It then switches at
    /// the end of a batch, and at the latest after twice that amount.
    fn sticky(&mut self, index: usize, size_bytes: usize) -> usize {
        let Topic { sticky, queues, limit_bytes, .. } = &mut self.topics[index];
        if let Some((partition, sent_bytes)) = sticky {
            let open_bytes =
                queues[*partition].batches.back().filter(|last| last.is_open()).map(Batch::size_bytes);
            match open_bytes {
                Some(bytes) if bytes + size_bytes > *limit_bytes => {
                    let place = (index, *partition);
                    self.close(place);
                }
                _ if *sent_bytes < *limit_bytes * if open_bytes.is_some() { 2 } else { 1 } => {
                    // Subtract the allowance that `size_bytes_max` makes for the longest varints.
                    *sent_bytes += size_bytes - 28;
                    return *partition;
                }
                _ => {}
            }
        }
        let topic = &mut self.topics[index];
        let length = |queue: &Queue| if self.settings.is_adaptive { queue.batches.len() } else { 0 };
        let led: Vec<_> = topic
            .queues
            .iter()
            .filter(|queue| queue.leader.is_some())
            .map(|queue| (queue.partition.partition, length(queue)))
            .collect();
        let partition = by_weight(&led, &mut self.dice)
            .map_or_else(|| self.dice.below(topic.count as u64) as usize, |it| it as usize);
        topic.sticky = Some((partition, size_bytes));
        partition
    }

    fn open(
        &mut self,
        place: Place,
        size_bytes: usize,
        timestamp_ms: i64,
        now: MonoMs,
    ) -> Result<(), Refusal> {
        self.close(place);
        let usual_bytes = self.queue(place).usual_bytes.min(self.topics[place.0].limit_bytes);
        let Some(buffer) =
            self.memory.take(size_bytes.max(usual_bytes)).or_else(|| self.memory.take(size_bytes))
        else {
            // Lingering batches hold memory that this record needs, so send them without further delay.
            self.close_all();
            return Err(Refusal::NoMemory);
        };
        let receipt = Receipt::new(self.queue(place).partition.clone(), self.waker.clone());
        self.queue(place).batches.push_back(Batch::open(receipt, buffer, timestamp_ms, now));
        self.topics[place.0].used_at = Some(now);
        self.active.insert(place);
        let due = now.plus_ms(self.settings.linger_ms);
        if due < self.polls_at && self.is_next(place) {
            self.polls_at = due;
            self.needs_poll = true;
        }
        Ok(())
    }

    /// Returns whether all batches before the last one are in flight. If not, a response must arrive first,
    /// and it triggers a poll.
    fn is_next(&mut self, place: Place) -> bool {
        self.queue(place).batches.iter().nth_back(1).is_none_or(|before| before.is_in_flight)
    }

    fn close(&mut self, place: Place) {
        let queue = &mut self.topics[place.0].queues[place.1];
        let Some(last) = queue.batches.back_mut().filter(|last| last.is_open()) else { return };
        queue.usual_bytes = last.size_bytes();
        match last.close(self.settings.compression) {
            Some(packing) => self.to_pack.push(packing),
            None => self.needs_poll |= self.is_next(place),
        }
    }

    /// Closes all open batches, which ends their linger.
    pub(crate) fn close_all(&mut self) {
        self.active.clone().into_iter().for_each(|place| self.close(place));
    }

    pub(crate) fn unsettled(&self) -> impl Iterator<Item = &Batch> {
        self.active.iter().flat_map(|(topic, partition)| &self.topics[*topic].queues[*partition].batches)
    }

    pub(crate) fn handle_packed(&mut self, packed: Packing) {
        let at = &packed.receipt.partition;
        let place = (self.topic_indexes[&at.topic], at.partition as usize);
        // Lower the estimate slowly but raise it at once, because an optimistic estimate costs a split.
        let guess = self.topics[place.0].ratio;
        self.set_ratio(
            place.0,
            packed.ratio.max(if packed.ratio > guess { guess + 0.05 } else { guess - 0.005 }),
        );
        let queue = &mut self.topics[place.0].queues[place.1];
        let most_bytes = self.settings.request_bytes_max;
        let Some(index) = queue.index_of(&packed.receipt) else { return };
        self.needs_poll |= index <= queue.in_flight;
        let batch = &mut queue.batches[index];
        batch.handle_packed(packed);
        if batch.size_bytes() > most_bytes && batch.record_count() > 1 {
            self.split(place, index);
        }
    }

    /// Sets a topic's compression estimate and derives its batch limit, because `batch.size` refers to
    /// compressed bytes.
    fn set_ratio(&mut self, index: usize, ratio: f64) {
        let Settings { batch_bytes, request_bytes_max, memory_bytes, compression, .. } = self.settings;
        let topic = &mut self.topics[index];
        let plain_bytes = batch_bytes.min(request_bytes_max);
        topic.ratio = if compression.0 == Codec::None { 1.0 } else { ratio.clamp(0.02, 1.0) };
        topic.limit_bytes = ((plain_bytes as f64 / topic.ratio) as usize)
            .min((memory_bytes / 4).min(1 << 26).max(plain_bytes));
    }

    fn split(&mut self, place: Place, index: usize) {
        let batches = &mut self.topics[place.0].queues[place.1].batches;
        for mut half in
            batches.remove(index).expect("the index refers to a batch in the queue").split().into_iter().rev()
        {
            self.to_pack.extend(half.close(self.settings.compression));
            batches.insert(index, half);
        }
        self.counts.splits += 1;
        self.set_ratio(place.0, 1.0);
    }

    pub(crate) fn handle_view(&mut self, now: MonoMs, view: Arc<View>) {
        let mut has_idle = false;
        for topic in &mut self.topics {
            let is_empty = topic.queues.iter().all(|queue| queue.batches.is_empty());
            has_idle |= topic
                .used_at
                .take_if(|at| is_empty && now.since_ms(*at) > self.settings.topic_idle_ms_max)
                .is_some();
            topic.count = if topic.used_at.is_some() { view.partition_count(&topic.name) } else { 0 };
            let new = (topic.queues.len() as i32..topic.count)
                .map(|partition| TopicPartition { topic: topic.name.clone(), partition });
            topic.queues.extend(new.map(|at| Queue::new(at, self.backoff.clone())));
            topic.queues.iter_mut().for_each(|queue| queue.leader = view.leader(&queue.partition));
            topic.sticky.take_if(|(partition, _)| topic.queues[*partition].leader.is_none());
        }
        if has_idle {
            self.want_used_topics();
        }
        self.view = view;
        self.waiting.view_count += 1;
    }

    fn queue(&mut self, (topic, partition): Place) -> &mut Queue {
        &mut self.topics[topic].queues[partition]
    }

    pub(crate) fn metrics(&self) -> BTreeMap<&'static str, u64> {
        let Counts { records, bytes, requests, retries, errors, splits } = self.counts;
        BTreeMap::from([
            ("record-send-total", records),
            ("byte-total", bytes),
            ("request-total", requests),
            ("record-retry-total", retries),
            ("record-error-total", errors),
            ("batch-split-total", splits),
            ("requests-in-flight", self.brokers.values().map(|broker| broker.in_flight as u64).sum()),
            ("buffer-total-bytes", self.settings.memory_bytes as u64),
            (
                "buffer-available-bytes",
                self.settings.memory_bytes.saturating_sub(self.memory.used_bytes()) as u64,
            ),
        ])
    }

    #[cfg(test)]
    pub(crate) fn used_bytes(&self) -> usize {
        self.memory.used_bytes()
    }
}
