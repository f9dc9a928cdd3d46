//! When a partition is flushed, and what becomes of answers and readers then.
//!
//! With `klamm.durability=flushed` readers and acks=all see only what a flush has covered; with
//! `page_cache` everything written counts, as in Kafka, and flushes only bound what recovery
//! reads. `flush.messages` makes every answer wait for a flush once so many records are
//! unflushed. What it deliberately does not do: flush (that is the directory's flusher).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use klamm_cluster::config::{Durability, TopicConfig};
use klamm_log::{AppendError, FlushJob, LogError};
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::time::MonoMs;

use super::acks::AppendOwner;
use super::waiters::FetchWait;
use super::{AppendFailure, AppendResult, Partition, Ticket};
use crate::log_dir::DirState;
use crate::log_dir::flusher::{Flushable, IsDirty};
use klamm_host::Host;

/// What a topic's configuration says of when its records count.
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

/// A [`FlushPolicy`] that changes while appenders look at it.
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
    /// The topic's configuration has changed.
    pub fn set_flush_policy<H: Host>(self: &Arc<Self>, host: &H, policy: FlushPolicy) {
        self.flush_policy.set(policy);
        // What was written under the other policy: made visible, or due for a commit.
        self.watermark.set_durability(policy.durability);
        self.raise_watermark();
        self.waiters.changed();
        self.dir.load().add_for_commit(host, self);
    }

    /// The log has `bytes` more.
    pub(super) fn appended<H: Host>(self: &Arc<Self>, host: &H, bytes: u64) {
        self.unflushed_bytes.fetch_add(bytes, Ordering::SeqCst);
        if !self.is_alone() {
            self.replica_waiters.advanced(bytes);
        }
        if self.watermark.follows_flushes() {
            self.dir.load().add_for_commit(host, self);
        } else {
            if self.raise_watermark() {
                self.waiters.advanced(bytes);
            }
            let delay_ms = self.flush_policy.flush_ms.load(Ordering::Relaxed);
            self.dir.load().add_for_write_back(host, self, bytes, delay_ms);
        }
    }

    /// Keeps back the answers that must wait; the others come back.
    /// Whoever kept any back wants a commit ([`Partition::want_commit`]) once he is done appending.
    pub(super) fn park(
        &self,
        tickets: &[Ticket],
        results: Vec<AppendResult>,
        owner: &Arc<dyn AppendOwner>,
    ) -> Vec<Option<AppendResult>> {
        let kept = self.watermark.park(tickets, results, owner, self.is_flush_due());
        if kept.iter().any(Option::is_none) {
            // A flush may have ended, or failed, before these were there to be found.
            self.release_acks();
        }
        kept
    }

    /// Somebody waits for what was appended, and this thread has no time to flush it.
    pub(crate) fn commit_soon<H: Host>(self: &Arc<Self>, host: &H) {
        self.want_commit(host).want_round();
    }

    /// Somebody waits for what was appended, and will ask the directory for a round.
    pub fn want_commit<H: Host>(self: &Arc<Self>, host: &H) -> Arc<DirState> {
        let dir = self.dir();
        // Else it is the other replicas that are waited for.
        if self.is_alone() || self.watermark.follows_flushes() || self.is_flush_due() {
            dir.add_for_commit(host, self);
        }
        dir
    }

    /// By `flush.messages`.
    fn is_flush_due(&self) -> bool {
        let limits = self.view.limits();
        let unflushed = limits.end.offset.0 - limits.durable.offset.0;
        unflushed >= self.flush_policy.flush_messages.load(Ordering::Relaxed)
    }

    /// Waits until everything that is in the log now is committed under the present leadership. Returns false if that
    /// cannot happen any more, because leadership was lost, the partition was closed or a flush failed.
    #[must_use]
    pub async fn committed<H: Host>(self: &Arc<Self>, host: &H) -> bool {
        let epoch = self.last_led_epoch();
        let end = self.view.limits().end.offset;
        loop {
            let wait = FetchWait::new(1);
            self.waiters.register(&wait);
            // Read before the role: a follower's high watermark may pass `end` with other records.
            let is_committed = self.view.limits().high_watermark.offset >= end;
            if !self.is_led_since(epoch) || self.is_offline() || self.is_closed() {
                return false;
            }
            if is_committed {
                return true;
            }
            self.commit_soon(host);
            wait.enough().await;
        }
    }

    /// True if it has records that count only once they are flushed, and are not.
    pub fn owes_flush(&self) -> bool {
        let limits = self.view.limits();
        self.watermark.follows_flushes() && limits.durable.offset < limits.end.offset
    }

    /// Waits until everything that a follower has is on the device, if its records count only then. Who leads by now waits
    /// for nothing.
    pub async fn flushed<H: Host>(self: &Arc<Self>, host: &H) {
        let end = self.view.limits().end.offset;
        while self.watermark.follows_flushes() {
            let wait = FetchWait::new(1);
            self.replica_waiters.register(&wait);
            if self.view.limits().durable.offset >= end
                || self.dir.load().failure().is_some()
                || self.is_closed()
                || self.is_led()
            {
                return;
            }
            self.commit_soon(host);
            wait.enough().await;
        }
    }

    /// Readers wait: what is written and not yet visible becomes so as soon as it can.
    pub fn hurry_commit<H: Host>(self: &Arc<Self>, host: &H) {
        if !self.watermark.is_at_end() {
            self.commit_soon(host);
        }
    }

    /// True if readers see everything that is written.
    pub fn is_committed(&self) -> bool {
        self.watermark.is_at_end()
    }

    /// The partition goes away: nobody's answer may stay behind.
    pub(super) fn fail_acks(&self) {
        self.watermark.fail(&Err(match self.dir.load().failure() {
            None => AppendFailure::Closed,
            Some(error) => AppendError::Storage(error.clone()).into(),
        }));
    }

    pub(super) fn release_acks(&self) {
        if self.is_closed() || self.is_offline() || !self.is_led() {
            self.fail_acks();
        } else {
            self.watermark.release();
        }
    }
}

impl Flushable for Partition {
    fn is_dirty(&self) -> &IsDirty {
        &self.is_dirty
    }

    fn key(&self) -> (TopicId, PartitionIndex) {
        (self.topic_id, self.index)
    }

    fn dir(&self) -> Arc<DirState> {
        self.dir()
    }

    fn may_be_journaled(&self) -> bool {
        self.is_alone()
    }

    fn is_closed(&self) -> bool {
        self.is_closed()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.unflushed_bytes.load(Ordering::Relaxed)
    }

    fn begin_commit(&self) -> (u64, FlushJob) {
        let bytes = self.unflushed_bytes.swap(0, Ordering::SeqCst);
        (bytes, self.view.begin_flush())
    }

    fn begin_write_back(&self) -> (u64, FlushJob) {
        if self.watermark.follows_flushes() { (0, self.view.begin_flush()) } else { self.begin_commit() }
    }

    fn write_out(&self, job: &FlushJob, piece_bytes: u32) -> Result<(), LogError> {
        if self.watermark.follows_flushes() { Ok(()) } else { job.write_out(piece_bytes) }
    }

    fn flushed(&self, bytes: u64) {
        if self.watermark.follows_flushes() && self.raise_watermark() {
            self.waiters.advanced(bytes);
        }
        if !self.is_led() {
            self.replica_waiters.changed();
        }
        self.release_acks();
    }

    fn flush_postponed(&self, now: MonoMs, bytes: u64, error: &LogError) {
        self.unflushed_bytes.fetch_add(bytes, Ordering::SeqCst);
        if self.complaints.refused(now) {
            tracing::error!(
                topic = %self.topic, partition = %self.index, %error,
                "cannot flush yet, and tries again; producers wait: raise the limit of open files (ulimit -n)"
            );
        }
    }

    fn flush_failed(&self, error: Arc<LogError>) {
        self.watermark.fail(&Err(AppendError::Storage(error).into()));
        self.waiters.changed();
        self.replica_waiters.changed();
    }
}
