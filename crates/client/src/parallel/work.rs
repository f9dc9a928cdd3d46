//! The handlers at work, whichever kind of consumer feeds them: which run, and what becomes of a record that fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use klamm_protocol::time::MonoMs;

use super::letters::{self, Letter};
use super::{BatchFailure, Failure, LastResort, Order, Plan};
use crate::core::parallel::{Item, Scheduler, Strand};
use crate::core::producer::partitioner::murmur2;
use crate::core::share::acknowledgements::Acknowledge;
use crate::core::timing::Timer;
use crate::driver::runtime::{BoxFuture, Runtime};
use crate::error::Error;
use crate::partition::TopicPartition;
use crate::records::{ConsumedRecord, OwnedRecord};
use crate::share::ShareHandle;

const DRAIN_MS_MAX: u64 = 30_000;
/// In a share group, the pause before a record's first release. It doubles with each delivery.
const RELEASE_PAUSE_MS: u64 = 1_000;
const RELEASE_PAUSE_MS_MAX: u64 = 30_000;
/// How many failed records in a row may be set aside before a success is needed.
const SET_ASIDE_CREDIT_MAX: usize = 32;

pub(super) type Handler =
    Arc<dyn Fn(Vec<OwnedRecord>) -> BoxFuture<'static, Result<(), BatchFailure>> + Send + Sync>;

pub(super) enum Finished {
    /// Without a result it has panicked.
    Handler(Vec<Item<OwnedRecord>>, Option<Result<(), BatchFailure>>),
    Letter(Box<Item<OwnedRecord>>, Result<(), Error>),
    /// The pause before a failed record of a share group is released.
    /// The pause before a failed record's release is over. The flag is set if `set_aside_count` includes it.
    ReleasePause(Box<Item<OwnedRecord>>, bool),
}

pub(super) struct Work {
    pub(super) plan: Plan,
    pub(super) batch_records: usize,
    handler: Handler,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) group: String,
    /// For each retry topic the topic that it is for, and the step after it.
    pub(super) steps: BTreeMap<String, (String, usize)>,
    /// In a share group: who is told of each record.
    pub(super) share: Option<ShareHandle>,
    pub(super) scheduler: Scheduler<OwnedRecord>,
    pub(super) under_way: FuturesUnordered<BoxFuture<'static, Finished>>,
    pub(super) running: usize,
    /// In a share group, the number of failed records that are set aside: they wait to be released, and other
    /// records may use their slots in the meantime.
    pub(super) set_aside_count: usize,
    /// Records that have been set aside once. Setting them aside again costs no credit.
    set_aside: BTreeSet<(TopicPartition, i64)>,
    /// How many more may be set aside. Each success earns one, so that an outage does not draw in the whole queue.
    set_aside_credit: usize,
    /// So many more jobs get one record each, to find the one that a batch has panicked at.
    singly: usize,
    pub(super) failure: Option<Error>,
}

impl Work {
    pub(super) fn new(
        plan: Plan,
        (batch_records, handler): (usize, Handler),
        runtime: Arc<dyn Runtime>,
        group: String,
    ) -> Self {
        Self {
            plan,
            batch_records,
            handler,
            runtime,
            group,
            steps: BTreeMap::new(),
            share: None,
            scheduler: Scheduler::new(),
            under_way: FuturesUnordered::new(),
            running: 0,
            set_aside_count: 0,
            set_aside: BTreeSet::new(),
            set_aside_credit: 0,
            singly: 0,
            failure: None,
        }
    }

    /// After [`Scheduler::reach`] in its partition.
    pub(super) fn push(&mut self, record: &ConsumedRecord<'_>, due: MonoMs) {
        let (at, offset) = (record.topic_partition(), record.offset());
        let strand = match (self.plan.order, record.key()) {
            (Order::Key, Some(key)) => Strand::Hash(murmur2(key)),
            (Order::Partition, _) => Strand::Hash(0),
            _ => Strand::Offset(offset),
        };
        self.scheduler.push(at, offset, strand, due, record.detach());
    }

    pub(super) fn start_handlers(&mut self, timer: &mut Timer) {
        while self.running < self.plan.concurrency && self.failure.is_none() {
            let items = self.scheduler.take(timer, if self.singly > 0 { 1 } else { self.batch_records });
            if items.is_empty() {
                return;
            }
            let handler = self.handler.clone();
            let records = items.iter().map(|item| item.record.clone()).collect();
            let (mut tell, told) = tokio::sync::oneshot::channel();
            self.runtime.spawn(Box::pin(async move {
                // The receiver goes away with the parallel consumer, and that cancels the handler.
                let result = tokio::select! {
                    biased;
                    () = tell.closed() => return,
                    result = handler(records) => result,
                };
                drop(tell.send(result));
            }));
            self.under_way.push(Box::pin(async { Finished::Handler(items, told.await.ok()) }));
            (self.running, self.singly) = (self.running + 1, self.singly.saturating_sub(1));
        }
    }

    /// Starts nothing more of the partitions that are going, and waits for what runs of them.
    pub(super) async fn drain(
        &mut self,
        is_going: impl Fn(&TopicPartition) -> bool,
        poll_interval_ms_max: u64,
    ) {
        self.scheduler.lanes.iter_mut().for_each(|(at, lane)| lane.is_closing = is_going(at));
        let deadline = self.runtime.mono().plus_ms(DRAIN_MS_MAX.min(poll_interval_ms_max / 2));
        while self.scheduler.lanes.values().any(|lane| lane.is_closing && lane.out > 0) {
            let Some(Some(finished)) = self.runtime.until(deadline, self.under_way.next()).await else {
                break;
            };
            self.handle_finished(finished);
            self.start_handlers(&mut Timer::at(self.runtime.mono()));
        }
    }

    pub(super) fn handle_finished(&mut self, finished: Finished) {
        match finished {
            Finished::Handler(items, None) if items.len() > 1 => {
                (self.running, self.singly) = (self.running - 1, self.singly + items.len());
                items.into_iter().rev().for_each(|item| self.scheduler.give_back(item, false));
            }
            Finished::Handler(mut items, result) => {
                self.running -= 1;
                if let Err(BatchFailure { index, failure }) =
                    result.unwrap_or_else(|| Err(BatchFailure::at(0, "the handler panicked")))
                {
                    items
                        .drain(index.min(items.len() - 1) + 1..)
                        .rev()
                        .for_each(|item| self.scheduler.give_back(item, false));
                    self.handle_failure(items.pop().expect("a job has records"), failure);
                }
                items.into_iter().for_each(|item| self.finish(item, Acknowledge::Accept));
            }
            Finished::ReleasePause(item, was_set_aside) => {
                self.set_aside_count -= usize::from(was_set_aside);
                self.finish(*item, Acknowledge::Release);
            }
            Finished::Letter(item, Ok(())) => self.finish(*item, Acknowledge::Accept),
            Finished::Letter(item, Err(error)) => {
                self.scheduler.give_back(*item, false);
                self.failure.get_or_insert(error);
            }
        }
    }

    fn handle_failure(&mut self, mut item: Item<OwnedRecord>, Failure { message, is_final }: Failure) {
        item.failures += 1;
        let pause = self.plan.retry.pause_after(item.failures).filter(|_| !is_final);
        if pause.is_some() || !self.scheduler.counts(&item) {
            item.not_before = pause.map_or(MonoMs(0), |pause| self.runtime.after(pause));
            return self.scheduler.give_back(item, false);
        }
        let record = item.record.get();
        let (origin, step) =
            self.steps.get(record.topic()).map_or((record.topic(), 0), |(origin, step)| (origin, *step));
        let next = self
            .plan
            .retry_topics
            .as_ref()
            .filter(|_| !is_final)
            .and_then(|(producer, delays)| Some((producer, delays.get(step)?)));
        let (producer, topic, due_ms) = match (next, &self.plan.last_resort) {
            (Some((producer, delay)), _) => (
                producer,
                letters::retry_topic(origin, step),
                Some(self.runtime.wall().plus_ms(delay.as_millis() as u64).0),
            ),
            (None, LastResort::DeadLetter(producer, topic)) => (producer, topic.clone(), None),
            (None, LastResort::Skip) => {
                tracing::warn!("skipped {}", record.error(message));
                return self.finish(item, Acknowledge::Accept);
            }
            (None, LastResort::Stop) if self.share.is_some() && is_final => {
                tracing::warn!("rejected {}", record.error(message));
                return self.finish(item, Acknowledge::Reject);
            }
            (None, LastResort::Stop) if self.share.is_some() => {
                tracing::warn!("releasing {}", record.error(message));
                return self.release_after_pause(item);
            }
            (None, LastResort::Stop) => {
                self.failure.get_or_insert(record.error(message));
                return self.scheduler.give_back(item, false);
            }
        };
        let letter = Letter {
            record: item.record.clone(),
            is_retry: step > 0,
            group: self.group.clone(),
            failures: item.failures,
            message,
            due_ms,
        };
        let sending = letter.send(producer.clone(), topic);
        self.under_way.push(Box::pin(async { Finished::Letter(Box::new(item), sending.await) }));
    }

    /// A consumer that is stopped releases the record at once.
    fn release_after_pause(&mut self, item: Item<OwnedRecord>) {
        let earlier_deliveries = item.record.get().delivery_count().unwrap_or(1).saturating_sub(1);
        let pause_ms = (RELEASE_PAUSE_MS << earlier_deliveries.min(16)).min(RELEASE_PAUSE_MS_MAX);
        let share = self.share.clone().expect("only a share group releases records");
        let runtime = self.runtime.clone();
        let until = runtime.mono().plus_ms(pause_ms);
        let place = (item.record.get().topic_partition().clone(), item.record.get().offset());
        if self.set_aside_credit > 0 && self.set_aside.insert(place.clone()) {
            self.set_aside_credit -= 1;
        }
        let is_set_aside = self.set_aside.contains(&place);
        if self.set_aside.len() > self.plan.buffer_records {
            self.set_aside.pop_first();
        }
        self.set_aside_count += usize::from(is_set_aside);
        self.under_way.push(Box::pin(async move {
            runtime.until(until, share.stopped()).await;
            Finished::ReleasePause(Box::new(item), is_set_aside)
        }));
    }

    fn finish(&mut self, item: Item<OwnedRecord>, kind: Acknowledge) {
        if kind == Acknowledge::Accept {
            self.set_aside_credit = SET_ASIDE_CREDIT_MAX.min(self.set_aside_credit + 1);
        }
        // One that is not this member's any more comes again, and the consumer has said why.
        self.share.iter().for_each(|share| _ = share.acknowledge(&item.record.get(), kind));
        self.scheduler.give_back(item, true);
    }
}
