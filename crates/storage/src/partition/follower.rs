//! The follower side of a partition, which appends the leader's batches unchanged.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use klamm_log::{AppendError, AppendOrigin, Log, LogError, Removal, trusted_batch};
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::records::{ScannedEntry, ValidatedBatch, scan_batches};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_replication::follower::CatchUp;
use klamm_util::sync::Poison;

use super::role::ReplicationState;
use super::tiered::Doubt;
use super::{AppendFailure, Partition};
use klamm_host::Host;

/// The data fetched from a leader: complete batches and the leader's offsets.
#[derive(Clone, Debug)]
pub struct LeaderData {
    /// The leader's epoch.
    pub leader_epoch: LeaderEpoch,
    /// The local log end offset at the time of the fetch request.
    pub fetch_offset: Offset,
    /// The batches.
    pub batches: Bytes,
    /// The leader's high watermark.
    pub high_watermark: Offset,
    /// The leader's log start offset.
    pub log_start: Offset,
    /// When the response arrived. All its partitions share one wait for an eviction.
    pub received_at: MonoMs,
}

impl Partition {
    /// Returns true if this follower is outside the ISR, and so far behind that its leader does not wait for it.
    pub fn is_catching_up(&self) -> bool {
        !self.is_in_isr() && self.catch_up().is_behind()
    }

    /// Returns the log start offset that survives a crash. A follower reports only this one to its leader.
    pub fn durable_log_start(&self) -> Offset {
        Offset(self.checkpointed_start.load(Ordering::Acquire))
    }

    pub(super) fn catch_up(&self) -> MutexGuard<'_, CatchUp> {
        self.catch_up.lock().unpoisoned()
    }

    /// Appends the leader's batches and adopts its high watermark and log start offset. Returns the segments
    /// that were removed from the view, whose files the caller must delete.
    ///
    /// Does nothing if the leader epoch or the log end offset has changed since the fetch request.
    pub async fn append_as_follower(
        self: &Arc<Self>,
        host: &Host,
        fetched: LeaderData,
    ) -> Result<Option<Removal>, AppendFailure> {
        if self.is_eviction_behind() {
            self.wait_for_eviction(host, fetched.received_at).await;
        }
        let partition = self.clone();
        let job_host = host.clone();
        // Producers are waiting for an in-sync replica, so it appends in the same way as its leader. A replica that
        // is catching up writes much more at a time, and moving the log start offset may wait for the disk.
        let is_quick = self.is_in_isr() && fetched.log_start <= self.view.limits().log_start;
        let job = move |log: &mut Log| partition.append_fetched(&job_host, log, &fetched);
        let result = if is_quick {
            self.write_with_log(host, job).await
        } else {
            self.with_log_offloaded(host, job).await
        };
        result.unwrap_or(Err(AppendFailure::Closed))
    }

    fn append_fetched(
        self: &Arc<Self>,
        host: &Host,
        log: &mut Log,
        fetched: &LeaderData,
    ) -> Result<Option<Removal>, AppendFailure> {
        if !self.is_follower_in(fetched.leader_epoch) || self.view.limits().end.offset != fetched.fetch_offset
        {
            return Ok(None);
        }

        let storage_failure = |error: LogError| AppendFailure::from(AppendError::Storage(Arc::new(error)));
        let batches = complete_batches(&fetched.batches)?;
        // The active segment's base offset and write time, which only a replica that is catching up needs.
        let active_before = self.is_catching_up().then(|| {
            let (_, segments) = self.view.load();
            let active = segments.active();
            (active.base_offset(), active.file().written_at().filter(|_| active.size_bytes() > 0))
        });

        let written = self.write(host, log, &batches, AppendOrigin::Replication, true);
        for result in written {
            result?;
        }

        // Copied records are not new. If they counted as new, a disk cap could not evict them, and would reject producers.
        if let Some((base_before, written_before)) = active_before
            && let Some(newest_ms @ 0..) = batches.iter().map(|batch| batch.header.max_timestamp).max()
        {
            let written_at = WallMs(newest_ms).min(host.wall()).max(written_before.unwrap_or(WallMs(0)));
            let (_, segments) = self.view.load();
            let touched = segments.iter().rev().take_while(|segment| segment.base_offset() >= base_before);
            touched.for_each(|segment| segment.file().record_write(written_at));

            let now = host.wall();
            batches.iter().for_each(|batch| log.backdate_producer(&batch.header, now));
        }

        self.raise_as_follower(fetched.high_watermark);
        // The last append boundary may be below the new log start offset, which cannot pass the high watermark.
        if fetched.log_start > self.view.limits().high_watermark.offset
            && let Ok(committed) = self.view.position_of(fetched.high_watermark)
            && committed.offset <= fetched.high_watermark
        {
            self.view.raise_high_watermark(committed);
        }

        let limits = self.view.limits();
        if !self.is_in_isr() {
            self.catch_up().record(limits.end.offset, fetched.high_watermark);
        }

        self.tiered.record_leader_start(fetched.leader_epoch, fetched.log_start);
        if self.tiered.doubt().is_some() && self.is_in_isr() {
            self.tiered.resolve(Doubt::StoreTakenOver);
        }

        let log_start = fetched.log_start.min(limits.high_watermark.offset);
        if log_start <= limits.log_start {
            return Ok(None);
        }
        log.advance_log_start(log_start).map(Some).map_err(storage_failure)
    }

    /// Runs `truncate` on a thread that may block, unless the partition has stopped following the leader of
    /// `leader_epoch`.
    pub(crate) async fn truncate_as_follower(
        self: &Arc<Self>,
        host: &Host,
        leader_epoch: LeaderEpoch,
        truncate: impl FnOnce(&mut Log) -> Result<(), LogError> + Send + 'static,
    ) -> Result<(), LogError> {
        let partition = self.clone();
        let truncated = self.with_log_blocking(host, move |log| {
            if !partition.is_follower_in(leader_epoch) {
                return Ok(());
            }
            truncate(log)?;
            if let ReplicationState::Following(ends) = &mut *partition.replication() {
                ends.truncate(partition.view.limits().end.offset);
            }
            Ok(())
        });
        truncated.await.unwrap_or(Ok(()))
    }

    fn is_follower_in(&self, leader_epoch: LeaderEpoch) -> bool {
        !self.is_leader() && self.leader_epoch() == leader_epoch
    }
}

fn complete_batches(region: &Bytes) -> Result<Vec<ValidatedBatch>, AppendError> {
    let complete = scan_batches(region).filter_map(|scanned| match scanned {
        Ok(ScannedEntry::Batch(batch)) => Some(trusted_batch(region.slice(batch.range))),
        _ => None,
    });
    complete.collect()
}
