//! Decides when a partition is flushed, and how a flush affects acknowledgements and readers.
//!
//! With `klamm.durability=flushed`, readers and `acks=all` producers see only flushed records. With
//! `page_cache`, a record can be committed as soon as it is written, as in Kafka, and flushes only limit how
//! much recovery has to read. `flush.messages` makes every acknowledgement wait for a flush once that many
//! records are unflushed. This module does not flush; the directory's flusher does.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use klamm_cluster::config::{Durability, TopicConfig};
use klamm_log::{AppendError, FlushJob, Log, LogError, PartitionView};
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::time::MonoMs;

use super::acks::AppendOwner;
use super::waiters::FetchWait;
use super::{AppendFailure, AppendResult, PanicGuard, Partition, PerBatch, Ticket};
use crate::log_dir::DirState;
use crate::log_dir::flusher::{DirtyFlags, Flushable, Urgency};
use klamm_host::{Host, Pool};

/// The topic settings that determine when records are flushed and committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushPolicy {
    pub(super) durability: Durability,
    flush_messages: i64,
    flush_ms: u64,
    /// `min.insync.replicas`.
    min_isr: usize,
}

impl From<&TopicConfig> for FlushPolicy {
    fn from(config: &TopicConfig) -> Self {
        Self {
            durability: config.durability,
            flush_messages: config.flush_messages,
            flush_ms: u64::try_from(config.flush_ms).unwrap_or(0),
            min_isr: usize::try_from(config.min_insync_replicas).unwrap_or(1),
        }
    }
}

/// A [`FlushPolicy`] that can be updated while appenders read it.
pub(super) struct AtomicFlushPolicy {
    flush_messages: AtomicI64,
    flush_ms: AtomicU64,
    min_isr: AtomicUsize,
}

impl AtomicFlushPolicy {
    pub(super) fn new(policy: FlushPolicy) -> Self {
        Self {
            flush_messages: AtomicI64::new(policy.flush_messages),
            flush_ms: AtomicU64::new(policy.flush_ms),
            min_isr: AtomicUsize::new(policy.min_isr),
        }
    }

    pub(super) fn min_isr(&self) -> usize {
        self.min_isr.load(Ordering::Relaxed)
    }

    fn set(&self, policy: FlushPolicy) {
        self.flush_messages.store(policy.flush_messages, Ordering::SeqCst);
        self.flush_ms.store(policy.flush_ms, Ordering::SeqCst);
        self.min_isr.store(policy.min_isr, Ordering::SeqCst);
    }
}

impl Partition {
    /// Applies a change to the topic's configuration.
    pub fn set_flush_policy(self: &Arc<Self>, host: &Host, policy: FlushPolicy) {
        self.flush_policy.set(policy);
        // Records written under the old policy either become visible now or are scheduled for a commit.
        self.watermark.set_durability(policy.durability);
        self.raise_watermark();
        self.waiters.changed();
        self.dir.add_for_commit(host, self);
    }

    /// Records that `bytes` were appended to the log.
    pub(super) fn on_appended(self: &Arc<Self>, host: &Host, bytes: u64) {
        self.unflushed_bytes.fetch_add(bytes, Ordering::SeqCst);
        let dir = &self.dir;
        dir.has_appended.set();
        if !self.is_sole_replica() {
            self.replica_waiters.advanced(bytes);
        }
        if self.watermark.follows_flushes() {
            dir.add_for_commit(host, self);
        } else {
            if self.raise_watermark() {
                self.waiters.advanced(bytes);
            }
            let delay_ms = self.flush_policy.flush_ms.load(Ordering::Relaxed);
            dir.add_for_write_back(host, self, bytes, delay_ms);
        }
    }

    /// Parks the acknowledgements that must wait, and returns the results of the others. If any was parked,
    /// the caller must request a commit with [`Partition::request_commit`] when it has finished appending.
    pub(super) fn park(
        &self,
        tickets: &[Ticket],
        results: PerBatch<AppendResult>,
        owner: &Arc<dyn AppendOwner>,
    ) -> PerBatch<Option<AppendResult>> {
        let immediate = self.watermark.park(tickets, results, owner, self.is_flush_due());
        if immediate.iter().any(Option::is_none) {
            self.dir.has_waiting_acks.set();
            // The others may have been failed just before these were parked.
            if !self.can_commit() {
                self.fail_acks();
            }
        }
        immediate
    }

    /// Has the directory's flusher commit the appended records, for a caller that cannot flush them itself.
    pub fn commit_soon(self: &Arc<Self>, host: &Host) {
        self.request_commit(host).request_round();
    }

    /// Registers the partition for the next commit round and returns its directory. The caller must start the
    /// round.
    pub fn request_commit(self: &Arc<Self>, host: &Host) -> &Arc<DirState> {
        let dir = &self.dir;
        // With other replicas and no flush required, the commit depends only on those replicas.
        if self.is_sole_replica() || self.watermark.follows_flushes() || self.is_flush_due() {
            dir.add_for_commit(host, self);
        }
        dir
    }

    /// Returns true if every acknowledgement must wait for a flush: at least `flush.messages` records are unflushed, or a kill
    /// could lose some. The latter matters for a duplicate, and just after a change of the durability.
    fn is_flush_due(&self) -> bool {
        let durable = self.view.durable_offset();
        let unflushed = self.view.end_offset().0 - durable.0;
        unflushed >= self.flush_policy.flush_messages.load(Ordering::Relaxed)
            || unflushed > 0 && self.watermark.may_have_chain()
    }

    /// Waits until everything that is in the log now is committed under the current leadership. Returns false
    /// if that can no longer happen, because leadership was lost, the partition was closed or a flush failed.
    #[must_use]
    pub async fn committed(self: &Arc<Self>, host: &Host) -> bool {
        let epoch = self.last_led_epoch();
        let end = self.view.limits().end.offset;
        loop {
            let wait = FetchWait::new(1);
            self.waiters.register(&wait);
            // Read before the role: a follower's high watermark may pass `end` with other records.
            let is_committed = self.view.limits().high_watermark.offset >= end;
            if !self.is_leader_since(epoch) || self.is_offline() || self.is_closed() {
                return false;
            }
            if is_committed {
                return true;
            }
            self.commit_soon(host);
            wait.ready().await;
        }
    }

    /// Returns true if records can be committed only once they are flushed.
    pub fn commits_by_flushing(&self) -> bool {
        self.watermark.follows_flushes()
    }

    /// Returns true if the partition has unflushed records that must be flushed before they can be committed.
    pub fn needs_flush(&self) -> bool {
        let limits = self.view.limits();
        self.watermark.needs_durable() && limits.durable.offset < limits.end.offset
    }

    /// On a follower, waits until the whole log is durable if the topic's durability requires that. Returns
    /// immediately if this node has become the leader.
    pub async fn flushed(self: &Arc<Self>, host: &Host) {
        let end = self.view.limits().end.offset;
        while self.watermark.needs_durable() {
            let wait = FetchWait::new(1);
            self.replica_waiters.register(&wait);
            if self.view.limits().durable.offset >= end
                || self.dir.failure().is_some()
                || self.is_closed()
                || self.is_leader()
            {
                return;
            }

            self.request_commit(host).commit(host, Urgency::Follower).await;
            wait.ready().await;
        }
    }

    /// Commits written records that are not yet visible as soon as possible, because readers are waiting.
    pub fn expedite_commit(self: &Arc<Self>, host: &Host) {
        if !self.watermark.is_at_end() {
            self.commit_soon(host);
        }
    }

    /// Returns true if every written record is visible to readers.
    pub fn is_committed(&self) -> bool {
        self.watermark.is_at_end()
    }

    /// Like [`Partition::close`], but writes the chains first, because those of a closed log cannot wait for disk space. Do not
    /// cancel this.
    ///
    /// # Errors
    /// The partition stays open if that write fails.
    pub async fn write_chains_and_close(self: &Arc<Self>, host: &Host) -> Result<Option<Box<Log>>, LogError> {
        let Some(log) = self.take_log(host).await else { return Ok(None) };
        let guard = PanicGuard(self, host.panics());
        let (written, log) = host.offload(Pool::Flush, move || (log.write_chains(), log)).await;
        drop(guard);

        if let Err(error) = written {
            self.drain_and_release(host, log);
            return Err(error);
        }
        self.reject_all();
        Ok(Some(log))
    }

    /// Fails all pending acknowledgements, because the partition can no longer commit them.
    pub(super) fn fail_acks(&self) {
        self.watermark.fail(&Err(match self.dir.failure() {
            None => AppendFailure::Closed,
            Some(error) => AppendError::Storage(error.clone()).into(),
        }));
    }

    pub(super) fn release_acks(&self) {
        if self.can_commit() { self.watermark.release() } else { self.fail_acks() }
    }

    fn can_commit(&self) -> bool {
        self.is_leader() && !self.is_offline() && !self.is_closed()
    }
}

impl Flushable for Partition {
    fn dirty_flags(&self) -> &DirtyFlags {
        &self.dirty_flags
    }

    fn view(&self) -> &Arc<PartitionView> {
        &self.view
    }

    fn key(&self) -> (TopicId, PartitionIndex) {
        (self.topic_id, self.index)
    }

    fn may_be_journaled(&self) -> bool {
        !self.is_truncating() && !self.is_closed()
    }

    fn is_coordinators(&self) -> bool {
        klamm_cluster::controller::is_internal(&self.topic)
    }

    fn is_closed(&self) -> bool {
        self.is_closed()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.unflushed_bytes.load(Ordering::Relaxed)
    }

    fn unsynced_bytes(&self) -> u64 {
        let (limits, segments) = self.view.load();
        let unsynced = &segments[segments.floor(limits.flushed.segment_base)..];
        let size_bytes: u64 = unsynced.iter().map(|segment| u64::from(segment.size_bytes())).sum();
        size_bytes.saturating_sub(limits.flushed.position.into())
    }

    fn begin_flush_for_commit(&self) -> (u64, FlushJob) {
        let bytes = self.unflushed_bytes.swap(0, Ordering::SeqCst);
        (bytes, self.view.begin_flush())
    }

    fn begin_flush_for_write_back(&self) -> (u64, FlushJob) {
        if self.watermark.follows_flushes() {
            (0, self.view.begin_flush())
        } else {
            self.begin_flush_for_commit()
        }
    }

    fn write_out(&self, job: &FlushJob, chunk_bytes: u32) -> Result<(), LogError> {
        if self.watermark.follows_flushes() { Ok(()) } else { job.write_out(chunk_bytes) }
    }

    fn flushed(&self, bytes: u64) {
        if self.watermark.needs_durable() && self.raise_watermark() {
            self.waiters.advanced(bytes);
        }
        if !self.is_leader() {
            self.replica_waiters.changed();
        }
        self.release_acks();
    }

    fn flush_abandoned(&self, bytes: u64) {
        self.unflushed_bytes.fetch_add(bytes, Ordering::SeqCst);
    }

    fn flush_postponed(&self, now: MonoMs, bytes: u64, error: &LogError) {
        self.flush_abandoned(bytes);
        let advice = if error.is_full() {
            self.dir.record_error(error);
            "free some disk space"
        } else {
            self.dir.node.record_shortage(now, error);
            "raise the open file limit (ulimit -n)"
        };
        if self.error_throttle.should_log_error(now) {
            tracing::error!(
                topic = %self.topic, partition = %self.index, %error,
                "cannot flush yet and will retry while producers wait; {advice}"
            );
        }
    }

    fn flush_failed(&self, error: Arc<LogError>) {
        self.watermark.fail(&Err(AppendError::Storage(error).into()));
        self.waiters.changed();
        self.replica_waiters.changed();
    }
}
