//! The interface through which a directory's flusher accesses a partition's log.

use std::sync::Arc;

use klamm_log::{FlushJob, LogError, PartitionView};
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::time::MonoMs;

use super::DirtyFlags;

/// A log that receives appends and must be flushed.
pub(crate) trait Flushable: Send + Sync {
    /// Returns the flags that record which of the directory's dirty lists contain this log.
    fn dirty_flags(&self) -> &DirtyFlags;
    /// Returns the view of the log.
    fn view(&self) -> &Arc<PartitionView>;
    /// Returns the topic ID and partition index of the log.
    fn key(&self) -> (TopicId, PartitionIndex);
    /// Returns whether a copy in the commit journal may count as durable. It may not for a log that is being
    /// truncated or replaced, because the next startup would restore the removed batches.
    fn may_be_journaled(&self) -> bool;
    /// Returns whether a coordinator stores its state in the log, so that heartbeats and commits wait for it.
    fn is_coordinators(&self) -> bool;
    /// Returns whether the log has been closed and no longer completes any requests.
    fn is_closed(&self) -> bool;
    /// Returns the approximate number of bytes that the next flush has to write.
    fn unflushed_bytes(&self) -> u64;
    /// Returns the same for a flush of the log's own files, which includes what only the journal has made durable.
    fn unsynced_bytes(&self) -> u64;
    /// Starts a flush of everything written so far for a commit round, which is a flush that producers or
    /// readers are waiting for. Also returns the byte count to pass to [`Flushable::flushed`].
    fn begin_flush_for_commit(&self) -> (u64, FlushJob);
    /// Like `begin_flush_for_commit`, but for a write-back, which is a background flush that no one is
    /// waiting for. If readers see only durable data, the next commit round makes these bytes visible to
    /// them.
    fn begin_flush_for_write_back(&self) -> (u64, FlushJob);
    /// Writes most of a write-back's data to the device ahead of the flush, `chunk_bytes` at a time. Does
    /// nothing if the log is also flushed by commit rounds, which would have to wait for it.
    fn write_out(&self, job: &FlushJob, chunk_bytes: u32) -> Result<(), LogError>;
    /// Called after a successful flush of `bytes` bytes, once the new durable end offset has been published.
    fn flushed(&self, bytes: u64);
    /// Called when a flush is left to another round. The `bytes` carry over to that one.
    fn flush_abandoned(&self, bytes: u64);
    /// Called when a flush could not start. The `bytes` carry over to the next flush, and waiters keep
    /// waiting.
    fn flush_postponed(&self, now: MonoMs, bytes: u64, error: &LogError);
    /// Called when a flush has failed. No append that waits for a flush can succeed after this.
    fn flush_failed(&self, error: Arc<LogError>);
}
