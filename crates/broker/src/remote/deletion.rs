//! Deletes remote segments. The metadata records the start and the end of a deletion, so another broker can finish it.
//!
//! A segment whose objects belong to another topic, because one was restored from the other, only leaves the metadata.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use klamm_objects::StoreError;
use klamm_tiering::{Change, PartitionId, RemoteSegment, SegmentState};
use klamm_util::ordered::CollectOrdered;

use super::context::Remote;
use super::error::RemoteError;

/// How many segments are deleted after one check of their owner.
const BATCH_SEGMENTS_MAX: usize = 32;

impl Remote {
    /// Deletes `segments` for as long as `may_continue` holds. An object that cannot be deleted does not hold up the others.
    pub(super) async fn delete_segments(
        &self,
        partition: &PartitionId,
        segments: &[Arc<RemoteSegment>],
        may_continue: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), RemoteError> {
        let mut result = Ok(());
        for batch in segments.chunks(BATCH_SEGMENTS_MAX) {
            // If this cluster runs on a fresh snapshot, its original takes the store back within an interval.
            let owner_since = self.check_ownership().await?;
            if self.now().since_ms(owner_since) < 2 * self.interval_ms() {
                return Err(RemoteError::Changed);
            }

            let folder_of = |segment: &Arc<RemoteSegment>| {
                segment.inherited_from(partition).map_or(partition.topic_id, |folder| folder.topic_id)
            };
            let mut own_folders = BTreeSet::new();
            for folder in batch.iter().map(folder_of).collect_ordered::<BTreeSet<_>>() {
                if self.storage.archive.holder_of(folder).await? == Some(partition.topic_id) {
                    own_folders.insert(folder);
                }
            }
            if !may_continue() {
                break;
            }

            let unstarted = batch.iter().filter(|segment| segment.state != SegmentState::DeleteStarted);
            let started =
                Vec::from_iter(unstarted.map(|segment| Change::update(segment, SegmentState::DeleteStarted)));
            self.publish(partition, &started).await?;
            let deletions = Vec::from_iter(batch.iter().map(|segment| {
                self.delete_objects(partition, segment, own_folders.contains(&folder_of(segment)))
            }));
            let mut finished = Vec::new();
            for deleted in join_all(deletions).await {
                result = deleted.map(|change| finished.push(change)).and(result);
            }

            self.recheck_ownership().await?;
            self.publish(partition, &finished).await?;
        }
        Ok(result?)
    }

    /// Deletes the remains of this broker's own copy, which nobody else can rely on.
    pub(super) async fn delete_unfinished(
        &self,
        partition: &PartitionId,
        segment: &RemoteSegment,
    ) -> Result<(), RemoteError> {
        self.check_ownership().await?;
        self.publish(partition, &[Change::update(segment, SegmentState::DeleteStarted)]).await?;
        self.publish(partition, &[self.delete_objects(partition, segment, true).await?]).await
    }

    /// Returns the event that finishes the deletion.
    async fn delete_objects(
        &self,
        partition: &PartitionId,
        segment: &RemoteSegment,
        is_own: bool,
    ) -> Result<Change, StoreError> {
        if is_own {
            let _permit = self.storage.deletions.acquire().await;
            for key in self.keys(partition, segment).all() {
                self.storage.store.delete(key).await?;
            }
            tracing::debug!(topic = %partition.topic, partition = %partition.index, offsets = ?segment.offsets, "deleted a remote segment");
        }
        Ok(Change::update(segment, SegmentState::DeleteFinished))
    }
}
