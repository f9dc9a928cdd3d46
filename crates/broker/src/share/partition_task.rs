//! The task of one share partition. It loads the partition's state, writes changes, expires acquisition
//! locks, and releases the partition when it is no longer needed.
//!
//! Requests only record what needs to be done, so an abandoned request never leaves work half finished.
//!
//! **Invariants:** the start offset is written before the first delivery, and reads and writes of the state
//! never overlap.

use std::sync::Arc;

use klamm_coordinator::share_partition::{Now, OffsetReset, ShareConfig, SharePartition, WriteSummary};
use klamm_coordinator::share_state::{DeliveryProgress, Operation, ShareState};
use klamm_host::Pool;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;

use super::drops::DropLog;
use super::{dead_letters, lookup, persister};
use crate::broker::Broker;
use crate::broker::share_partitions::partition::LiveSharePartition;
use crate::remote::Remote;
use crate::remote::timestamps::TimeQuery;

/// How often the task checks whether the partition is still led by this broker and still needed.
const CHECK_INTERVAL_MS: u64 = 5_000;
/// The delay after a failed read or write.
const BACKOFF_MS: u64 = 100;
const NO_STATE_WARNING: &str = "a member is fetching from a share partition that has no state; unless its group was deleted, stop \
     the members and reset the group's offsets";

/// Starts the task for a new share partition.
pub(super) fn start(broker: &Arc<Broker>, live: &Arc<LiveSharePartition>) {
    let task = SharePartitionTask {
        broker: broker.clone(),
        live: live.clone(),
        drops: DropLog::new(live.clone()),
        initial_high_watermark: live.log.view.limits().high_watermark.offset,
    };
    broker.host.spawn("share partition", async move {
        let SharePartitionTask { broker, live, .. } = &task;
        tokio::select! { biased;
            () = live.closed.notified() => {}
            () = task.state_loop() => {}
            () = task.timer_loop() => {}
            () = dead_letters::run(broker, live) => {}
        }
        broker.share_partitions.remove(live);
    });
}

struct SharePartitionTask {
    broker: Arc<Broker>,
    live: Arc<LiveSharePartition>,
    drops: DropLog,
    /// The high watermark at the time of the first fetch, so that records produced while the state is being
    /// read are not skipped.
    initial_high_watermark: Offset,
}

/// The state that the share coordinator has stored, as far as this task knows.
struct StoredState {
    state_epoch: i32,
    start_offset: Offset,
    /// The highest start offset that may be stored, because a failed write may still have taken effect.
    start_offset_max: Offset,
}

impl SharePartitionTask {
    /// Loads the state and writes its changes. Returns when the share partition must be reloaded.
    async fn state_loop(&self) {
        let mut stored = loop {
            let _read_waiters = self.live.take_read_waiters();
            // Box this one-off future so that it does not enlarge the task.
            match Box::pin(self.load()).await {
                Ok(stored) => break stored,
                // Java's consumer would throw on this error, so fetches simply return no records until the
                // load succeeds.
                Err(ErrorCode::CoordinatorNotAvailable) => self.back_off().await,
                Err(error @ ErrorCode::GroupIdNotFound) => {
                    self.warn(&error, NO_STATE_WARNING);
                    self.live.close(Some(ErrorCode::UnknownServerError));
                    return;
                }
                Err(error) => {
                    self.live.close(Some(error));
                    return;
                }
            }
        };

        while self.live.is_current() {
            self.live.state_due.notified().await;
            self.write_changes(&mut stored).await;
            self.revalidate_state(&stored).await;
        }
    }

    async fn load(&self) -> Result<StoredState, ErrorCode> {
        let Self { broker, live, .. } = self;
        broker.create_topic(persister::state_topic(&broker.config)).await;
        let ShareState { state_epoch, mut progress, .. } =
            self.execute(Operation::Read(live.leader_epoch)).await?;
        if progress.start_offset.0 < 0 {
            progress = DeliveryProgress::starting_at(self.initial_start_offset().await?);
            self.write(state_epoch, progress.clone()).await?;
        }

        // The log has lost records that were delivered. New records at those offsets must not be treated as
        // complete.
        let log_end = live.log.view.limits().end.offset;
        if progress.batches.last().map_or(progress.start_offset, |last| last.offsets.end) > log_end {
            progress = DeliveryProgress::starting_at(progress.start_offset.min(log_end));
            tracing::warn!(
                group = &*live.key.group, topic = %live.log.topic, partition = %live.log.index, start = progress.start_offset.0,
                "share group state is past the log end offset; resetting it"
            );
            self.execute(Operation::Initialize { state_epoch, start_offset: progress.start_offset }).await?;
        }

        // Writes that seemed to fail can have finished more records than the stored summary shows. Without a correction, an
        // idle group would keep that lag.
        let loaded =
            SharePartition::load(lookup::delivery_rules(broker, &live.key.group), &progress, self.now());
        let summary = DeliveryProgress {
            delivery_complete_count: i32::try_from(loaded.state_counts().complete).unwrap_or(i32::MAX),
            ..DeliveryProgress::starting_at(loaded.window().start)
        };
        // A read from another broker does not include the stored count.
        if summary.start_offset > progress.start_offset
            || summary.delivery_complete_count > progress.delivery_complete_count.max(0)
        {
            self.write(state_epoch, summary.clone()).await?;
            progress = summary;
        }

        live.set_loaded(loaded);
        Ok(StoredState {
            state_epoch,
            start_offset: progress.start_offset,
            start_offset_max: progress.start_offset,
        })
    }

    /// Determines the initial start offset from `share.auto.offset.reset`.
    async fn initial_start_offset(&self) -> Result<Offset, ErrorCode> {
        let host = &self.broker.host;
        let view = self.live.log.view.clone();
        let reset = ShareConfig::for_group(&self.broker.image.load(), &self.live.key.group).offset_reset();
        let since = match reset {
            OffsetReset::Latest => return Ok(self.initial_high_watermark),
            OffsetReset::Earliest => return Ok(view.limits().log_start),
            OffsetReset::ByDurationMs(ms) => host.wall().0.saturating_sub(ms).max(0),
        };

        if let Some(remote) = Remote::of(&self.broker).filter(|_| view.is_tiered()) {
            let deadline = host.mono().plus_ms(remote.search_timeout_ms());
            let found = remote.find_record(
                &self.live.log,
                TimeQuery::AtOrAfter(since),
                view.limits().high_watermark,
                deadline,
            );
            let found = found.await.map_err(|_| ErrorCode::KafkaStorageError)?;
            return Ok(found.map_or(self.initial_high_watermark, |found| found.offset));
        }

        let search = move || view.offset_for_timestamp(since, view.limits().high_watermark);
        let found = host.offload(Pool::ColdRead, search).await.map_err(|error| {
            self.warn(&error, "cannot determine the start offset of a share group");
            ErrorCode::KafkaStorageError
        })?;
        Ok(found.map_or(self.initial_high_watermark, |found| found.offset))
    }

    async fn write_changes(&self, stored: &mut StoredState) {
        let Self { broker, live, .. } = self;
        let rules = lookup::delivery_rules(broker, &live.key.group);
        let Some((progress, waiters)) = live.begin_write(rules, self.now()) else { return };

        let start_offset = progress.start_offset;
        stored.start_offset_max = stored.start_offset_max.max(start_offset);
        let mut result = self.write(stored.state_epoch, progress).await;
        match result {
            Ok(()) => match live.with_state(SharePartition::write_succeeded) {
                Some(finished) => {
                    stored.start_offset = start_offset;
                    self.report(finished);
                }
                // The partition has been closed, and its next owner may have read the state before this
                // write.
                None => result = Err(ErrorCode::NotLeaderOrFollower),
            },
            Err(ErrorCode::CoordinatorNotAvailable | ErrorCode::UnknownServerError) => {
                live.with_state(SharePartition::write_failed);
            }
            Err(_) => live.close(None),
        }

        for waiter in waiters {
            // The waiter may have gone away.
            let _ = waiter.send(result);
        }
        if result.is_err() {
            broker.share_partitions.metrics.failed_writes.inc();
            self.back_off().await;
        }
    }

    /// Closes the share partition if the stored state has been changed by something else. Without this check,
    /// a partition that has nothing to write would never be fenced.
    async fn revalidate_state(&self, stored: &StoredState) {
        let read_waiters = self.live.take_read_waiters();
        if read_waiters.is_empty() {
            return;
        }
        let starts = stored.start_offset..=stored.start_offset_max;
        match self.execute(Operation::Summarize).await {
            Ok(state)
                if state.state_epoch == stored.state_epoch
                    && starts.contains(&state.progress.start_offset) => {}
            Err(ErrorCode::CoordinatorNotAvailable) => {
                drop(self.live.revalidate());
                self.back_off().await;
            }
            _ => self.live.close(None),
        }
    }

    async fn timer_loop(&self) {
        let Self { broker, live, .. } = self;
        let mut next_revalidation = broker.host.mono().plus_ms(CHECK_INTERVAL_MS);
        while live.is_current() {
            let now = broker.host.mono();
            // A session may outlive its member, and only the group's coordinator learns when the state is
            // altered in the meantime.
            if now >= next_revalidation
                && broker.coordinators.groups.leader_for_key(&live.key.group) != Some(broker.config.node_id)
            {
                next_revalidation = now.plus_ms(CHECK_INTERVAL_MS);
                drop(live.revalidate());
            }

            self.drops.log_if_due(now);
            let (count, next) = live.expire(now, now.plus_ms(CHECK_INTERVAL_MS));
            broker.share_partitions.metrics.expired_locks.inc_by(count.unsigned_abs());
            tokio::select! { biased;
                () = live.timer_due.notified() => {}
                () = broker.host.sleep_until(next) => {}
            }

            let has_sessions = broker.share_partitions.sessions().has_group(&live.key.group);
            if !has_sessions {
                live.close_if_idle();
            }
        }
    }

    async fn write(&self, state_epoch: i32, progress: DeliveryProgress) -> Result<(), ErrorCode> {
        let state = ShareState {
            state_epoch,
            leader_epoch: self.live.leader_epoch,
            progress,
            ..ShareState::default()
        };
        self.execute(Operation::Write(state)).await.map(drop)
    }

    /// Executes an operation on the share coordinator, and maps its errors to those that members receive.
    async fn execute(&self, operation: Operation) -> Result<ShareState, ErrorCode> {
        persister::execute(&self.broker, &self.live.key, operation).await.map_err(|error| match error.code {
            ErrorCode::FencedLeaderEpoch | ErrorCode::FencedStateEpoch => ErrorCode::NotLeaderOrFollower,
            // The state was never initialized, or has been deleted.
            ErrorCode::InvalidRequest | ErrorCode::GroupIdNotFound => ErrorCode::GroupIdNotFound,
            ErrorCode::UnknownTopicOrPartition => error.code,
            other => {
                self.warn(
                    &other,
                    "cannot access the state of a share partition; check the __share_group_state topic",
                );
                if other == ErrorCode::CoordinatorNotAvailable {
                    other
                } else {
                    ErrorCode::UnknownServerError
                }
            }
        })
    }

    fn report(&self, finished: WriteSummary) {
        let metrics = &self.broker.share_partitions.metrics;
        metrics.record_write(&finished);
        for (reason, offsets) in finished.dropped {
            metrics.dropped.inc_by(self.drops.add(reason, offsets));
        }
        self.drops.log_if_due(self.broker.host.mono());

        if finished.is_fragmented {
            self.warn(
                &"too many separate records are waiting for a retry",
                "a share group gets no new records until earlier ones are finished",
            );
        }
    }

    fn now(&self) -> Now {
        Now { mono: self.broker.host.mono(), wall: self.broker.host.wall() }
    }

    fn warn(&self, error: &dyn std::fmt::Display, message: &str) {
        let Self { broker, live, .. } = self;
        if !broker.is_stopping() && broker.share_partitions.log_throttle.should_log_error(broker.host.mono())
        {
            tracing::warn!(group = &*live.key.group, topic = %live.log.topic, partition = %live.log.index, %error, "{message}");
        }
    }

    async fn back_off(&self) {
        self.broker.host.sleep_until(self.broker.host.mono().plus_ms(BACKOFF_MS)).await;
    }
}
