//! The parallel consumer's loop for a consumer group. It polls, pauses partitions whose buffer is full, and
//! commits.

use klamm_protocol::offset_times::EARLIEST;
use std::collections::BTreeMap;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::ParallelConfig;
use super::forward;
use super::work::{Handler, HandlerPool};
use crate::config::Key;
use crate::consumer::{Commit, Consumer};
use crate::core::consumer::state::Event;
use crate::core::timing::Timer;
use crate::driver::runtime::BoxFuture;
use crate::error::{Error, ErrorCode};
use crate::partition::{Offsets, Partitions, TopicPartition};
use crate::records::ConsumedRecord;

/// Kafka's default for `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4_096;

pub(super) struct GroupRunner {
    consumer: Consumer,
    work: HandlerPool,
    /// The partitions to commit. A revoked partition stays in the consumer's assignment a little longer, but
    /// once the scheduler has dropped it, its position no longer shows which records are complete.
    owned: Partitions,
    commits: FuturesUnordered<Commit>,
    /// The paused partitions, each with its first incomplete offset at the last commit and the number of
    /// commits for which that offset has not changed.
    paused: BTreeMap<TopicPartition, (i64, u32)>,
    metadata_bytes_max: usize,
    commit_interval_ms: u64,
}

impl GroupRunner {
    pub(super) fn new(
        mut consumer: Consumer,
        config: ParallelConfig,
        handler: (usize, Handler),
    ) -> Result<Self, Error> {
        let (group, topics) = consumer.change(|core, _| {
            core.auto_commit_ms = None;
            (core.group_id(), core.subscribed_names())
        });
        let cluster = consumer.0.cluster.clone();
        let mut work = HandlerPool::new(config, handler, cluster.runtime.clone(), group?.to_string());

        if let Some((_, delays)) = &work.config.retry_topics {
            if topics.is_empty() {
                return Err(Error::Invalid(
                    "retry topics require a consumer that subscribes to topics by name".to_owned(),
                ));
            }
            work.retry_steps.extend(topics.iter().flat_map(|topic| {
                (0..delays.len()).map(|step| (forward::retry_topic(topic, step), (topic.clone(), step + 1)))
            }));
            consumer.subscribe(topics.iter().chain(work.retry_steps.keys()))?;
        }

        Ok(Self {
            owned: consumer.assignment(),
            consumer,
            work,
            commits: FuturesUnordered::new(),
            paused: BTreeMap::new(),
            metadata_bytes_max: METADATA_BYTES_MAX,
            commit_interval_ms: cluster.values.number::<u64>(Key::AutoCommitIntervalMs).max(1),
        })
    }

    pub(super) fn until_stopped(mut self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move {
            let mut next_commit_at = self.work.runtime.mono().plus_ms(self.commit_interval_ms);
            while self.work.failure.is_none() {
                let mut timer = Timer::at(self.work.runtime.mono());
                while timer.is_due(next_commit_at) {
                    next_commit_at = timer.now.plus_ms(self.commit_interval_ms);
                    self.warn_about_stuck_partitions();
                    let commit = self.commit();
                    self.commits.push(commit);
                }

                self.work.start_handlers(&mut timer);
                self.apply_backpressure(&mut timer);

                tokio::select! {
                    biased;
                    event = self.consumer.next() => match event {
                        Ok(Some(event)) => self.handle_event(event).await,
                        Ok(None) => break,
                        Err(error) if error.is_retriable() => tracing::warn!("{error}"),
                        Err(error) => self.work.failure = Some(error),
                    },
                    Some(finished) = self.work.in_flight.next() => self.work.handle_finished(finished),
                    Some(committed) = self.commits.next() => self.handle_committed(committed),
                    () = self.work.runtime.sleep_until(timer.next) => {}
                }
            }

            self.consumer.stop();
            let committed = self.drain(&self.owned.clone()).await;
            let closed = self.consumer.finish().await;
            self.work.failure.take().map_or(committed.and(closed), Err)
        })
    }

    async fn handle_event(&mut self, event: Event) {
        match event {
            Event::Records(records) => {
                for record in &records {
                    self.schedule_record(&record);
                }
            }
            // A record may be written to a retry topic before its partition is first read, so start from the
            // beginning.
            Event::Assigned(assigned) => self.consumer.change(|core, _| {
                self.owned.extend(assigned.iter().cloned());
                for partition in
                    assigned.iter().filter(|partition| self.work.retry_steps.contains_key(&*partition.topic))
                {
                    if let Ok(cursor) = core.positions().cursor(partition) {
                        cursor.reset_time = Some(EARLIEST);
                    }
                }
            }),
            Event::Revoking(revoked) => {
                let committed = self.drain(&revoked).await;
                self.handle_committed(committed);
            }
            Event::Lost(lost) => self.forget(&lost),
            Event::Ended(_) => {}
        }
    }

    fn schedule_record(&mut self, record: &ConsumedRecord<'_>) {
        let partition = record.topic_partition();
        let offset = record.offset();
        let mut due = self.work.runtime.mono();
        self.work.scheduler.advance_to(partition, offset, || {
            self.consumer.0.with_core(|core| core.positions().cursor(partition).ok()?.committed.clone())
        });
        if self.work.retry_steps.contains_key(record.topic()) {
            // Groups that read the same topic share its retry topics, so skip the records of other groups.
            if forward::dlq_header(record, "group").is_some_and(|group| group != self.work.group) {
                return;
            }
            due = due.plus_ms(
                forward::due_ms(record)
                    .map_or(0, |ms| ms.saturating_sub(self.work.runtime.wall().0).max(0) as u64),
            );
        }
        self.work.push(record, due);
    }

    /// Pauses and resumes partitions. A partition is paused when it fills its share of the buffer, so a stuck
    /// partition leaves space for the others.
    fn apply_backpressure(&mut self, timer: &mut Timer) {
        let share = self.work.config.buffer_records.div_ceil(self.work.scheduler.partitions.len().max(1));
        for (partition, state) in &self.work.scheduler.partitions {
            let should_pause = state.progress.pending.len() >= share || !timer.is_due(state.last_due_at);
            match (should_pause, self.paused.contains_key(partition)) {
                (true, false) => {
                    _ = self.consumer.pause(partition);
                    self.paused.insert(partition.clone(), (-1, 0));
                }
                (false, true) => {
                    _ = self.consumer.resume(partition);
                    self.paused.remove(partition);
                }
                _ => {}
            }
        }
    }

    fn warn_about_stuck_partitions(&mut self) {
        for (partition, (last_first, unchanged_count)) in self
            .paused
            .iter_mut()
            .filter(|(partition, _)| !self.work.retry_steps.contains_key(&*partition.topic))
        {
            let first =
                self.work.scheduler.partitions[partition].progress.pending.first().copied().unwrap_or(-1);
            *unchanged_count = if *last_first == first { *unchanged_count + 1 } else { 0 };
            *last_first = first;
            if *unchanged_count == 1 {
                tracing::warn!(
                    "{partition} is paused because its buffer is full; the record at offset {first} has not \
                     completed"
                );
            }
        }
    }

    fn handle_committed(&mut self, committed: Result<(), Error>) {
        if let Some(error) = committed.err().filter(|error| !self.try_shrink_metadata(error)) {
            tracing::warn!("failed to commit offsets: {error}");
        }
    }

    /// Stops starting handlers for these partitions, waits for the running ones, commits, and drops the
    /// partitions.
    async fn drain(&mut self, revoked: &Partitions) -> Result<(), Error> {
        self.work
            .drain(|partition| revoked.contains(partition), self.consumer.0.settings.poll_interval_ms_max)
            .await;
        let mut committed = self.commit().await;
        while committed.as_ref().is_err_and(|error| self.try_shrink_metadata(error)) {
            committed = self.commit().await;
        }
        self.forget(revoked);
        committed
    }

    fn forget(&mut self, partitions: &Partitions) {
        for partition in partitions {
            self.work.scheduler.remove_partition(partition);
        }
        self.owned = &self.owned - partitions;
        self.paused.retain(|partition, _| !partitions.contains(partition));
    }

    /// Halves the metadata limit and returns `true` if the broker rejected the commit's metadata as too
    /// large.
    fn try_shrink_metadata(&mut self, error: &Error) -> bool {
        let is_too_large =
            error.code() == Some(ErrorCode::OFFSET_METADATA_TOO_LARGE) && self.metadata_bytes_max > 0;
        if is_too_large {
            self.metadata_bytes_max /= 2;
        }
        is_too_large
    }

    fn commit(&mut self) -> Commit {
        let offsets = self.consumer.0.with_core(|core| {
            let mut offsets = Offsets::new();
            let mut unrecorded = 0;
            // Use the consumer's position, because it also advances past transaction markers and is known
            // before the first record arrives.
            for (partition, cursor) in
                core.fetcher.positions.cursors.iter().filter(|(partition, _)| self.owned.contains(partition))
            {
                let Some(next) = cursor.next else { continue };
                let (offset, omitted) = self
                    .work
                    .scheduler
                    .advance_to(partition, next.offset, || cursor.committed.clone())
                    .progress
                    .commit(self.metadata_bytes_max);
                unrecorded += omitted;
                offsets.insert(partition.clone(), offset);
            }

            core.counts.insert("parallel-unrecorded-records", unrecorded);
            offsets
        });
        self.consumer.commit_offsets(offsets)
    }
}

/// A cancelled run still commits the completed records. The consumer sends that commit before it leaves its
/// group.
impl Drop for GroupRunner {
    fn drop(&mut self) {
        if !self.owned.is_empty() {
            drop(self.commit());
        }
    }
}
