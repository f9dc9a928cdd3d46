//! The high watermark, below which a partition's records are committed for readers and producers.
//!
//! Only the partition's role logic moves it. When this node is the leader and the only replica, it follows
//! the local log, up to either the written or the flushed end. Readers see it in the log's view, and producer
//! acknowledgements wait here.
//!
//! **Invariant:** the high watermark never decreases, even when the durability setting changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use klamm_cluster::config::Durability;
use klamm_log::{LogLimits, PartitionView};
use klamm_protocol::time::MonoMs;

use super::acks::{AckCondition, AppendOwner, LogProgress, ParkedAck, ParkedAcks};
use super::{AppendResult, PerBatch, Ticket};

/// The high watermark of a partition that this node leads, and the acknowledgements that are waiting for it.
pub(super) struct Watermark {
    view: Arc<PartitionView>,
    /// True if records can be committed only once they are flushed, rather than once they are written.
    follows_flushes: AtomicBool,
    /// Whether the last append may have stayed in its segment's chain.
    may_have_chain: AtomicBool,
    acks: ParkedAcks,
}

impl Watermark {
    /// Creates the high watermark of an opened log. Everything found at startup is durable, so it is
    /// committed if this node is the leader and the only replica.
    pub(super) fn new(view: Arc<PartitionView>, durability: Durability, is_sole_leader: bool) -> Self {
        if is_sole_leader {
            view.raise_high_watermark_to_end();
        }
        let follows_flushes = AtomicBool::new(durability == Durability::Flushed);
        Self { view, follows_flushes, may_have_chain: AtomicBool::new(false), acks: ParkedAcks::default() }
    }

    /// Changes the durability setting. Records that were already written may become committable immediately.
    pub(super) fn set_durability(&self, durability: Durability) {
        self.follows_flushes.store(durability == Durability::Flushed, Ordering::SeqCst);
    }

    /// Returns true if records can be committed only once they are flushed.
    pub(super) fn follows_flushes(&self) -> bool {
        self.follows_flushes.load(Ordering::SeqCst)
    }

    /// Call this with `true` before an append to a chain, and with `false` after the chain was written.
    pub(super) fn set_may_have_chain(&self, may_have_chain: bool) {
        self.may_have_chain.store(may_have_chain, Ordering::Release);
    }

    /// Returns true if a kill could lose the records that are not durable. Read the log's limits first.
    pub(super) fn may_have_chain(&self) -> bool {
        self.may_have_chain.load(Ordering::Acquire)
    }

    /// Returns true if only durable records may be committed now. After a change to `page_cache`, that lasts as long as the chain.
    /// Read the log's limits first.
    pub(super) fn needs_durable(&self) -> bool {
        self.follows_flushes() || self.may_have_chain()
    }

    /// Advances the high watermark after the log has grown or been flushed.
    pub(super) fn follow_log(&self) {
        if self.follows_flushes() {
            self.view.raise_high_watermark_to_durable();
            return;
        }
        self.view.advance(|current| {
            let to = if self.may_have_chain() { current.durable } else { current.end };
            (to.offset >= current.high_watermark.offset)
                .then_some(LogLimits { high_watermark: to, ..*current })
        });
    }

    /// Returns true if every written record is visible to readers.
    pub(super) fn is_at_end(&self) -> bool {
        let limits = self.view.limits();
        limits.high_watermark.offset >= limits.end.offset
    }

    /// Parks the acknowledgements that must wait, and returns the results of the others. If `is_flush_due` is
    /// true, all of them wait for a flush.
    pub(super) fn park(
        &self,
        tickets: &[Ticket],
        results: PerBatch<AppendResult>,
        owner: &Arc<dyn AppendOwner>,
        is_flush_due: bool,
    ) -> PerBatch<Option<AppendResult>> {
        // Lock first. A thread that raises the limits after this reading then finds the acknowledgements.
        let mut queue = self.acks.lock_queue();
        let progress = self.progress();
        let follows_flushes = self.follows_flushes();

        let park_if_needed = |(result, ticket): (AppendResult, &Ticket)| {
            let append_info = match result {
                Ok(append_info) => append_info,
                rejected => return Some(rejected),
            };

            let is_acks_all = ticket.waits_for_commit;
            let condition = AckCondition {
                watermark: is_acks_all,
                flush: is_flush_due || follows_flushes && is_acks_all,
            };
            if condition.is_met(&append_info, progress) {
                return Some(Ok(append_info));
            }

            queue.push_back(ParkedAck { owner: owner.clone(), ticket: *ticket, append_info, condition });
            None
        };

        results.into_iter().zip(tickets).map(park_if_needed).collect()
    }

    /// Completes the acknowledgements whose batches now meet their condition.
    pub(super) fn release(&self) {
        self.acks.release(self.progress());
    }

    /// Fails the acknowledgements whose deadline has passed, and returns whether any others are waiting.
    pub(super) fn time_out(&self, now: MonoMs) -> bool {
        self.acks.time_out(now)
    }

    fn progress(&self) -> LogProgress {
        LogProgress { watermark: self.view.high_watermark_offset(), durable: self.view.durable_offset() }
    }

    /// Completes every pending acknowledgement with the given failure.
    pub(super) fn fail(&self, result: &AppendResult) {
        self.acks.fail(result);
    }
}
