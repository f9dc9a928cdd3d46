//! The parallel consumer's loop: it polls, starts handlers, takes their results, and commits.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use klamm_protocol::time::MonoMs;

use super::letters::{self, Letter};
use super::{BatchFailure, Failure, LastResort, Order, Parallel};
use crate::consumer::Commit;
use crate::core::consumer::state::Event;
use crate::core::parallel::{Item, Scheduler, Strand};
use crate::core::producer::partitioner::murmur2;
use crate::core::timing::Timer;
use crate::driver::runtime::{BoxFuture, Runtime};
use crate::error::{Error, ErrorCode};
use crate::partition::{Offsets, Partitions, TopicPartition};
use crate::records::{ConsumedRecord, OwnedRecord};

/// Kafka's default of `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4_096;
const DRAIN_MS_MAX: u64 = 30_000;

type Handler = Arc<dyn Fn(Vec<OwnedRecord>) -> BoxFuture<'static, Result<(), BatchFailure>> + Send + Sync>;

enum Finished {
    /// Without a result it has panicked.
    Handler(Vec<Item<OwnedRecord>>, Option<Result<(), BatchFailure>>),
    Letter(Item<OwnedRecord>, Result<(), Error>),
    Commit(Result<(), Error>),
}

pub(super) struct Run {
    plan: Parallel,
    batch_records: usize,
    handler: Handler,
    runtime: Arc<dyn Runtime>,
    group: String,
    /// For each retry topic the topic that it is for, and the step after it.
    steps: BTreeMap<String, (String, usize)>,
    /// The consumer has a partition a little longer, and its position says nothing of what is done once the lane is forgotten.
    owned: Partitions,
    scheduler: Scheduler<OwnedRecord>,
    under_way: FuturesUnordered<BoxFuture<'static, Finished>>,
    running: usize,
    /// So many more jobs get one record each, to find the one that a batch has panicked at.
    singly: usize,
    /// With the first open offset at the last commit, and for how many commits that has been so.
    paused: BTreeMap<TopicPartition, (i64, u32)>,
    metadata_bytes_max: usize,
    commit_interval_ms: u64,
    failure: Option<Error>,
}

impl Run {
    pub(super) fn new(mut plan: Parallel, batch_records: usize, handler: Handler) -> Result<Self, Error> {
        let (group, topics) = plan.consumer.change(|core, _| {
            core.auto_commit_ms = None;
            (core.group_id(), core.subscribed_names())
        });
        let mut steps = BTreeMap::new();
        if let Some((_, delays)) = &plan.retry_topics {
            topics.first().ok_or_else(|| {
                Error::Invalid("retry topics need a consumer that subscribes by names".to_owned())
            })?;
            steps.extend(topics.iter().flat_map(|topic| {
                (0..delays.len()).map(|step| (letters::retry_topic(topic, step), (topic.clone(), step + 1)))
            }));
            plan.consumer.subscribe(topics.iter().chain(steps.keys()))?;
        }
        let cluster = plan.consumer.0.cluster.clone();
        Ok(Self {
            owned: plan.consumer.assignment(),
            plan,
            batch_records,
            handler,
            steps,
            runtime: cluster.runtime.clone(),
            group: group?.to_string(),
            scheduler: Scheduler::new(),
            under_way: FuturesUnordered::new(),
            running: 0,
            singly: 0,
            paused: BTreeMap::new(),
            metadata_bytes_max: METADATA_BYTES_MAX,
            commit_interval_ms: cluster.values.number::<u64>("auto.commit.interval.ms").max(1),
            failure: None,
        })
    }

    pub(super) async fn until_stopped(mut self) -> Result<(), Error> {
        let mut commits_at = self.runtime.mono().plus_ms(self.commit_interval_ms);
        while self.failure.is_none() {
            let mut timer = Timer::at(self.runtime.mono());
            while timer.is_due(commits_at) {
                commits_at = timer.now.plus_ms(self.commit_interval_ms);
                self.name_what_blocks();
                let commit = self.commit();
                self.under_way.push(Box::pin(async { Finished::Commit(commit.await) }));
            }
            self.start_handlers(&mut timer);
            self.regulate(&mut timer);
            tokio::select! {
                biased;
                event = self.plan.consumer.next() => match event {
                    Ok(Some(event)) => self.handle_event(event).await,
                    Ok(None) => break,
                    Err(error) if error.is_retriable() => tracing::warn!("{error}"),
                    Err(error) => self.failure = Some(error),
                },
                Some(finished) = self.under_way.next() => self.handle_finished(finished),
                () = self.runtime.sleep_until(timer.next) => {}
            }
        }
        let committed = self.drain(&self.owned.clone()).await;
        let closed = self.plan.consumer.close().await;
        self.failure.map_or(committed.and(closed), Err)
    }

    async fn handle_event(&mut self, event: Event) {
        match event {
            Event::Records(records) => records.iter().for_each(|record| self.take_in(&record)),
            // A letter may be written before its partition is read.
            Event::Assigned(new) => self.plan.consumer.change(|core, _| {
                self.owned.extend(new.iter().cloned());
                for at in new.iter().filter(|at| self.steps.contains_key(&*at.topic)) {
                    let _ = core.positions().cursor(at).map(|cursor| cursor.resets_to_beginning = true);
                }
            }),
            Event::Revoking(going) => {
                let committed = self.drain(&going).await;
                self.handle_finished(Finished::Commit(committed));
            }
            Event::Lost(gone) => self.forget(&gone),
            Event::Ended(_) => {}
        }
    }

    fn take_in(&mut self, record: &ConsumedRecord<'_>) {
        let (at, offset, mut due) = (record.topic_partition(), record.offset(), self.runtime.mono());
        self.scheduler.reach(at, offset, || {
            self.plan.consumer.0.quietly(|core| core.positions().cursor(at).ok()?.committed.clone())
        });
        if self.steps.contains_key(record.topic()) {
            // Groups that read one topic share its retry topics.
            if letters::told(record, "group").is_some_and(|group| group != self.group) {
                return;
            }
            due = due.plus_ms(
                letters::due_ms(record)
                    .map_or(0, |ms| ms.saturating_sub(self.runtime.wall().0).max(0) as u64),
            );
        }
        let strand = match (self.plan.order, record.key()) {
            (Order::Key, Some(key)) => Strand::Hash(murmur2(key)),
            (Order::Partition, _) => Strand::Hash(0),
            _ => Strand::Offset(offset),
        };
        self.scheduler.push(at, offset, strand, due, record.detach());
    }

    fn start_handlers(&mut self, timer: &mut Timer) {
        while self.running < self.plan.concurrency && self.failure.is_none() {
            let items = self.scheduler.take(timer, if self.singly > 0 { 1 } else { self.batch_records });
            if items.is_empty() {
                return;
            }
            let (handler, records, (tell, told)) = (
                self.handler.clone(),
                items.iter().map(|item| item.record.clone()).collect(),
                tokio::sync::oneshot::channel(),
            );
            self.runtime.spawn(Box::pin(async move { drop(tell.send(handler(records).await)) }));
            self.under_way.push(Box::pin(async { Finished::Handler(items, told.await.ok()) }));
            (self.running, self.singly) = (self.running + 1, self.singly.saturating_sub(1));
        }
    }

    /// A partition pauses at its share of the buffer, so that one which is stuck leaves room for the others.
    fn regulate(&mut self, timer: &mut Timer) {
        let share = self.plan.buffer_records.div_ceil(self.scheduler.lanes.len().max(1));
        for (at, lane) in &self.scheduler.lanes {
            match (
                lane.progress.open.len() >= share || !timer.is_due(lane.rests_until),
                self.paused.contains_key(at),
            ) {
                (true, false) => _ = (self.plan.consumer.pause(at), self.paused.insert(at.clone(), (-1, 0))),
                (false, true) => _ = (self.plan.consumer.resume(at), self.paused.remove(at)),
                _ => {}
            }
        }
    }

    fn name_what_blocks(&mut self) {
        for (at, seen) in self.paused.iter_mut().filter(|(at, _)| !self.steps.contains_key(&*at.topic)) {
            let first = self.scheduler.lanes[at].progress.open.first().copied().unwrap_or(-1);
            *seen = (first, if seen.0 == first { seen.1 + 1 } else { 0 });
            if seen.1 == 1 {
                tracing::warn!("{at} is paused with a full buffer: the record at offset {first} is not done");
            }
        }
    }

    fn handle_finished(&mut self, finished: Finished) {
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
                items.into_iter().for_each(|item| self.scheduler.give_back(item, true));
            }
            Finished::Letter(item, result) => {
                self.scheduler.give_back(item, result.is_ok());
                self.failure = self.failure.take().or(result.err());
            }
            Finished::Commit(Err(error)) if !self.shrinks_metadata(&error) => {
                tracing::warn!("offsets were not committed: {error}")
            }
            Finished::Commit(_) => {}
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
                return self.scheduler.give_back(item, true);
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
        self.under_way.push(Box::pin(async { Finished::Letter(item, sending.await) }));
    }

    /// Starts nothing more of these, waits for what runs, commits, and forgets them.
    async fn drain(&mut self, going: &Partitions) -> Result<(), Error> {
        self.scheduler.lanes.iter_mut().for_each(|(at, lane)| lane.is_closing = going.contains(at));
        let deadline = self
            .runtime
            .mono()
            .plus_ms(DRAIN_MS_MAX.min(self.plan.consumer.0.settings.poll_interval_ms_max / 2));
        while self.scheduler.lanes.values().any(|lane| lane.is_closing && lane.out > 0) {
            let Some(Some(finished)) = self.runtime.until(deadline, self.under_way.next()).await else {
                break;
            };
            self.handle_finished(finished);
            self.start_handlers(&mut Timer::at(self.runtime.mono()));
        }
        let mut committed = self.commit().await;
        while committed.as_ref().is_err_and(|error| self.shrinks_metadata(error)) {
            committed = self.commit().await;
        }
        self.forget(going);
        committed
    }

    fn forget(&mut self, partitions: &Partitions) {
        partitions.iter().for_each(|at| self.scheduler.forget(at));
        self.owned = &self.owned - partitions;
        self.paused.retain(|at, _| !partitions.contains(at));
    }

    fn shrinks_metadata(&mut self, error: &Error) -> bool {
        let is_too_large =
            error.code() == Some(ErrorCode::OFFSET_METADATA_TOO_LARGE) && self.metadata_bytes_max > 0;
        self.metadata_bytes_max >>= u8::from(is_too_large);
        is_too_large
    }

    fn commit(&mut self) -> Commit {
        let offsets = self.plan.consumer.0.quietly(|core| {
            let (mut offsets, mut unrecorded) = (Offsets::new(), 0);
            // By the position, which passes markers too, and has a value before the first record.
            for (at, cursor) in
                core.fetcher.positions.cursors.iter().filter(|(at, _)| self.owned.contains(at))
            {
                let Some(next) = cursor.next else { continue };
                let (offset, left_out) = self
                    .scheduler
                    .reach(at, next.offset, || cursor.committed.clone())
                    .progress
                    .commit(self.metadata_bytes_max);
                unrecorded += left_out;
                offsets.insert(at.clone(), offset);
            }
            core.counts.insert("parallel-unrecorded-records", unrecorded);
            offsets
        });
        self.plan.consumer.commit_offsets(offsets)
    }
}
