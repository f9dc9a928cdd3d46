//! Deletes a remote segment. The metadata records the start and the end of a deletion, so another broker can finish it.

use std::sync::Arc;

use klamm_host::Host;
use klamm_tiering::{PartitionId, RemoteSegment, SegmentState};

use super::context::Remote;
use super::error::RemoteError;

/// After this many failures in a row, the store is taken to be down. A single object that cannot be deleted must not
/// hold up the others.
const FAILURES_MAX: usize = 3;

impl<H: Host> Remote<H> {
    /// Deletes `segments` for as long as `may_continue` holds. Returns the last error.
    pub(super) async fn delete_segments(
        &self,
        partition: &PartitionId,
        segments: &[Arc<RemoteSegment>],
        may_continue: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), RemoteError> {
        let mut result = Ok(());
        let mut failure_count = 0;
        // A retry starts anywhere, so that the same few segments cannot end every attempt.
        let is_retry = segments.first().is_some_and(|it| it.state == SegmentState::DeleteStarted);
        let first = if is_retry { self.broker.host.random() as usize % segments.len() } else { 0 };
        for segment in segments[first..].iter().chain(&segments[..first]) {
            if failure_count == FAILURES_MAX || !may_continue() {
                break;
            }
            let deleted = self.delete_segment(partition, segment).await;
            failure_count = if deleted.is_ok() { 0 } else { failure_count + 1 };
            result = deleted.and(result);
        }
        result
    }

    pub(super) async fn delete_segment(
        &self,
        partition: &PartitionId,
        segment: &RemoteSegment,
    ) -> Result<(), RemoteError> {
        if segment.state != SegmentState::DeleteStarted {
            self.publish_state(partition, segment, SegmentState::DeleteStarted).await?;
        }
        for key in self.keys(partition, segment).all() {
            let _permit = self.storage.maintenance.acquire().await;
            self.storage.store.delete(key).await?;
        }
        self.publish_state(partition, segment, SegmentState::DeleteFinished).await?;
        tracing::debug!(topic = %partition.topic, partition = %partition.index, offsets = ?segment.offsets, "deleted a remote segment");
        Ok(())
    }
}
