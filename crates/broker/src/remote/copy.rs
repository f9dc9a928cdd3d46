//! Copies one closed segment to remote storage.
//!
//! The steps are: commit `CopyStarted`, write the batches, the indexes and the manifest, and commit `CopyFinished`. A
//! failed copy is resumed under the same segment ID, so an outage does not make the metadata topic grow.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use klamm_host::Pool;
use klamm_log::Segment;
use klamm_log::tiered::{ExportedIndexes, SegmentExport};
use klamm_objects::{PART_BYTES, Upload};
use klamm_protocol::ids::{LeaderEpoch, Uuid};
use klamm_storage::partition::Partition;
use klamm_tiering::{Change, Manifest, PartitionId, RemoteSegment, SegmentState};
use tokio::sync::OwnedSemaphorePermit;

use super::context::{Remote, partition_id};
use super::error::RemoteError;

/// How many parts of one segment are uploaded at once. A single connection to S3 carries less than 100 MB/s.
const PARTS_IN_FLIGHT_MAX: usize = 4;
const CANCEL_CHECK_MS: u64 = 3_000;

/// A copy that has not finished.
pub(super) struct SegmentCopy {
    remote: Remote,
    partition: Arc<Partition>,
    id: PartitionId,
    leader_epoch: LeaderEpoch,
    generation: u64,
    local: Arc<Segment>,
    segment: RemoteSegment,
    progress: Progress,
}

#[derive(PartialEq, Eq)]
enum Progress {
    New,
    /// `CopyStarted` is committed.
    Announced,
    /// Only this manifest is left. It may exist already, so a leader that recovers its log from the store may rely on the objects.
    Describing(Bytes),
    /// The objects are complete. `CopyFinished` may be committed, so replicas may rely on them.
    Uploaded,
}

/// A part of the segment, with the permit that accounts for its memory.
struct Part {
    bytes: Bytes,
    permit: OwnedSemaphorePermit,
}

impl SegmentCopy {
    /// Prepares to copy `local` as `segment`, for as long as the leader of `leader_epoch` stays.
    pub(super) fn new(
        remote: Remote,
        partition: Arc<Partition>,
        leader_epoch: LeaderEpoch,
        local: Arc<Segment>,
        segment: RemoteSegment,
    ) -> Self {
        Self {
            remote,
            id: partition_id(&partition),
            generation: partition.view.generation(),
            partition,
            leader_epoch,
            local,
            segment,
            progress: Progress::New,
        }
    }

    pub(super) fn segment_id(&self) -> Uuid {
        self.segment.id
    }

    /// Returns whether the copy should continue.
    pub(super) fn is_wanted(&self) -> bool {
        let Self { partition, .. } = self;
        let is_enabled = self
            .remote
            .broker
            .topics
            .load()
            .by_id(partition.topic_id)
            .is_some_and(|topic| !topic.config.load().remote_log_copy_disable);
        is_enabled
            && !partition.is_closed()
            && (partition.is_leader_since(self.leader_epoch) || partition.leader_epoch() == self.leader_epoch)
            && partition.view.generation() == self.generation
            && partition.view.is_tiered()
            && partition.view.local_start() < self.segment.offsets.end
    }

    /// Runs the remaining steps.
    pub(super) async fn resume(&mut self) -> Result<(), RemoteError> {
        if let Progress::New | Progress::Announced = self.progress {
            let manifest = self.upload().await?;
            // A follower may have truncated the segment while it was being read.
            if !self.is_wanted() {
                return Err(RemoteError::Changed);
            }
            self.progress = Progress::Describing(manifest);
        }

        if let Progress::Describing(manifest) = &self.progress {
            // The store may have been unmounted or taken over during the upload.
            self.remote.check_ownership().await?;
            let key = self.remote.keys(&self.id, &self.segment).manifest;
            self.remote.storage.store.put(&key, manifest.clone()).await?;
            self.progress = Progress::Uploaded;
        }

        let Self { remote, id, segment, .. } = &*self;
        remote.publish(id, &[Change::update(segment, SegmentState::CopyFinished)]).await?;
        if remote.recent_catalog(id, 0).await?.state(segment.id).is_none() {
            // This broker was paused for so long that another one has deleted the segment, and may have missed objects.
            // They are orphans, but missing metadata alone is never a reason to delete anything.
            tracing::warn!(topic = %id.topic, partition = %id.index, "a segment was deleted during its copy; run `klamm remote check`");
            return Ok(());
        }
        tracing::info!(topic = %id.topic, partition = %id.index, offsets = ?segment.offsets, bytes = segment.size_bytes, "copied a segment to remote storage");
        Ok(())
    }

    /// Deletes what has been written, if that is safe. Otherwise a later leader does so.
    pub(super) async fn abandon(self) {
        if self.progress == Progress::Announced
            && let Err(error) = self.remote.delete_unfinished(&self.id, &self.segment).await
        {
            self.remote.report(&self.id, "delete an incomplete remote segment", &error);
        }
    }

    /// Writes the batches and the indexes, and returns the manifest.
    async fn upload(&mut self) -> Result<Bytes, RemoteError> {
        let Remote { broker, storage } = self.remote.clone();
        let _permit = storage.copies.acquire().await;
        self.remote.check_ownership().await?;

        let view = self.partition.view.clone();
        let local = self.local.clone();
        let now = broker.host.wall();
        let export =
            broker.host.offload(Pool::ColdRead, move || SegmentExport::begin(&view, local, now)).await?;
        let export = export.filter(|_| self.is_wanted()).ok_or(RemoteError::Changed)?;

        if self.progress == Progress::New {
            self.segment.may_have_aborts = export.has_aborts();
            self.segment.started_at = now;
            self.remote.publish(&self.id, &[Change::Add(self.segment.clone())]).await?;
            self.progress = Progress::Announced;
        }

        let keys = self.remote.keys(&self.id, &self.segment);
        let ExportedIndexes { offsets, timestamps, producers, epochs, transactions, has_transactions } = tokio::select! { biased;
            uploaded = self.upload_batches(&keys.log, export) => uploaded?,
            () = self.until_unwanted() => return Err(RemoteError::Changed),
        };
        let indexes: [&[u8]; 5] = [&offsets, &timestamps, &producers, &epochs, &transactions];
        storage.store.put(&keys.indexes, indexes.concat().into()).await?;
        storage.copied_bytes.fetch_add(self.segment.size_bytes.into(), Ordering::Relaxed);

        let manifest = Manifest::encode(
            &self.id,
            &self.segment,
            broker.config.node_id,
            storage.config.chunk_bytes,
            indexes,
            has_transactions,
        );
        Ok(manifest)
    }

    /// A request can hang for minutes, and would keep a former leader from confirming its successor's copies.
    async fn until_unwanted(&self) {
        loop {
            self.remote.sleep(CANCEL_CHECK_MS).await;
            if !self.is_wanted() {
                return;
            }
        }
    }

    async fn upload_batches(&self, key: &str, export: SegmentExport) -> Result<ExportedIndexes, RemoteError> {
        let store = &self.remote.storage.store;
        let mut export = Some(export);
        if self.segment.size_bytes <= PART_BYTES {
            let Part { bytes, permit: _permit } = self.next_part(&mut export).await?;
            store.put(key, bytes).await?;
        } else {
            let mut upload = store.begin_upload(key).await?;
            if let Err(error) = self.upload_parts(&mut *upload, &mut export).await {
                // If this fails too, it is repeated later.
                let _ = upload.abort().await;
                return Err(error);
            }
        }
        Ok(export.expect("every read has returned the export").finish())
    }

    async fn upload_parts(
        &self,
        upload: &mut dyn Upload,
        export: &mut Option<SegmentExport>,
    ) -> Result<(), RemoteError> {
        let parts = stream::try_unfold(export, move |export| async move {
            if export.as_ref().is_none_or(SegmentExport::is_complete) {
                return Ok::<_, RemoteError>(None);
            }
            Ok(Some((self.next_part(export).await?, export)))
        });
        let send = |Part { bytes, permit }| {
            let sent = upload.put_part(bytes);
            async move {
                let _permit = permit;
                Ok(sent.await?)
            }
        };
        parts.try_for_each_concurrent(PARTS_IN_FLIGHT_MAX, send).await?;
        Ok(upload.complete().await?)
    }

    /// Reads the next part. The export leaves its slot while another thread uses it.
    async fn next_part(&self, slot: &mut Option<SegmentExport>) -> Result<Part, RemoteError> {
        let Remote { broker, storage } = &self.remote;
        let permit =
            storage.upload_parts.clone().acquire_owned().await.expect("the semaphore is never closed");
        let mut export = slot.take().filter(|_| self.is_wanted()).ok_or(RemoteError::Changed)?;
        let read = move || export.next_part(PART_BYTES).map(|bytes| (bytes, export));
        let (bytes, export) = broker.host.offload(Pool::ColdRead, read).await?;
        *slot = Some(export);
        self.remote
            .throttle(
                &storage.copy_throttle,
                "remote.log.manager.copy.max.bytes.per.second",
                bytes.len() as u64,
            )
            .await;
        Ok(Part { bytes, permit })
    }
}
