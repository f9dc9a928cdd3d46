//! Reads and writes `__remote_log_metadata`, whichever broker leads its partitions.
//!
//! A partition is read on demand: each task says how recent its view must be. Fetches use the last complete view, so
//! they keep working while the topic is unavailable. That view is recent enough, because this broker has deleted local
//! segments only on its basis.

use std::sync::Arc;

use bytes::Bytes;
use klamm_archive::epoch_entries;
use klamm_cluster::controller::NewTopic;
use klamm_host::Pool;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::offset_times::{EARLIEST, LATEST};
use klamm_protocol::records::{BatchBuilder, BatchRewriter, ScannedEntry, check_crc, scan_batches};
use klamm_protocol::time::MonoMs;
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::PartitionUnavailable;
use klamm_tiering::{
    Catalog, Change, Event, EventError, Extent, Lineage, PartitionCatalog, PartitionId, RemoteSegment,
    SegmentState,
};
use klamm_util::sync::Poison;

use super::context::Remote;
use super::error::RemoteError;
use crate::broker::own_writes::new_topic;
use crate::broker::remote_storage::{MetadataPartition, MetadataState};
use crate::peers::reads::Source;

/// The size of one read. Its records are applied under a lock that fetches need.
const READ_BYTES: u32 = 256 << 10;
/// The size limit of a decompressed batch. Brokers do not compress these records.
const DECOMPRESSED_BYTES_MAX: usize = 16 << 20;
/// An event has at most about 1 KiB, so these fit into the default `max.message.bytes`.
const EVENTS_PER_BATCH_MAX: usize = 128;

impl Remote {
    /// Combines a catalog with the current state of the log.
    pub(super) fn lineage(&self, partition: &Partition, catalog: Arc<PartitionCatalog>) -> Lineage {
        let view = &partition.view;
        loop {
            let before = view.limits();
            let epochs = view.leader_epochs();
            let local_start = view.local_start();
            let after = view.limits();
            if (before.generation, before.log_start) == (after.generation, after.log_start) {
                let log_end = before.end.offset.max(local_start);
                return Lineage {
                    distrusted: self.distrusted(),
                    catalog,
                    epochs: epoch_entries(&epochs),
                    log_start: after.log_start,
                    local_start,
                    log_end,
                };
            }
        }
    }

    pub(super) async fn create_metadata_topic(&self) {
        let config = &self.storage.config;
        let settings = [
            ("cleanup.policy", "delete"),
            ("retention.ms", "-1"),
            ("retention.bytes", "-1"),
            ("remote.storage.enable", "false"),
            ("unclean.leader.election.enable", "false"),
            ("min.insync.replicas", &config.metadata_min_isr.to_string()),
        ];
        let topic = NewTopic {
            partition_count: config.metadata_partitions,
            replication_factor: config.metadata_replication_factor,
            ..new_topic(REMOTE_LOG_METADATA_TOPIC, &settings)
        };
        self.broker.create_topic(topic).await;
    }

    /// Returns all partitions of the metadata topic.
    pub(super) fn sources(&self) -> Vec<Source> {
        let image = self.broker.image.load();
        let Some(topic) = image.topic_by_name(REMOTE_LOG_METADATA_TOPIC) else { return Vec::new() };
        let partitions = topic.partitions.iter();
        partitions
            .map(|(index, partition)| Source {
                topic: topic.id,
                index: *index,
                leader: partition.leader,
                leader_epoch: partition.leader_epoch,
            })
            .collect()
    }

    /// Returns the last complete view of a partition's segments, without waiting.
    pub(crate) fn catalog(&self, partition: &PartitionId) -> Result<Arc<PartitionCatalog>, RemoteError> {
        let view = self.view(self.source(partition)?);
        let state = view.state.lock().unpoisoned();
        state.complete_at.map(|_| state.catalog.partition(partition)).ok_or(RemoteError::Changed)
    }

    /// Returns a view that includes everything that was committed more than `age_ms_max` ago.
    pub(crate) async fn recent_catalog(
        &self,
        partition: &PartitionId,
        age_ms_max: u64,
    ) -> Result<Arc<PartitionCatalog>, RemoteError> {
        self.catch_up(self.source(partition)?, age_ms_max).await.map_err(RemoteError::Metadata)?;
        self.catalog(partition)
    }

    /// Returns everything that is committed in one partition of the metadata topic.
    pub(super) async fn whole_catalog(&self, source: Source) -> Result<Catalog, ErrorCode> {
        self.catch_up(source, 0).await?;
        Ok(self.view(source).state.lock().unpoisoned().catalog.clone())
    }

    /// Returns whether what has been read of `source` so far mentions a partition that `matches`.
    pub(super) fn has_entry(&self, source: Source, matches: &dyn Fn(&PartitionId) -> bool) -> bool {
        self.view(source).state.lock().unpoisoned().catalog.partitions().any(|entry| matches(entry.id()))
    }

    /// Drops the entry of a deleted topic's partition, unless it has segments.
    pub(super) async fn forget(&self, source: Source, partition: &PartitionId) {
        let view = self.view(source);
        let _reading = view.reading.lock().await;
        view.state.lock().unpoisoned().catalog.forget(partition);
    }

    /// Returns the first offset of a partition of the metadata topic whose record must stay, or `limit` if that is lower.
    pub(crate) async fn first_needed_record(
        &self,
        partition: &Partition,
        limit: Offset,
    ) -> Result<Offset, ErrorCode> {
        let source = self
            .sources()
            .into_iter()
            .find(|source| source.index == partition.index)
            .ok_or(ErrorCode::UnknownTopicId)?;
        let catalog = self.whole_catalog(source).await?;
        let is_needed = |Event { partition, change }: &Event| matches!(change, Change::Add(segment) if catalog.partition(partition).state(segment.id).is_some());

        let mut next = partition.view.limits().log_start;
        while next < limit {
            let DecodedBatches { events, next_offset } =
                decode(&self.read_batches(source, next).await?, next)?;
            if let Some((offset, _)) = events.iter().find(|(_, event)| event.as_ref().is_ok_and(is_needed)) {
                return Ok(limit.min(*offset));
            }
            next = next_offset;
        }
        Ok(limit)
    }

    /// Commits events in their order. After an error, they may still be committed.
    pub(super) async fn publish(
        &self,
        partition: &PartitionId,
        changes: &[Change],
    ) -> Result<(), RemoteError> {
        for changes in changes.chunks(EVENTS_PER_BATCH_MAX) {
            let source = self.source(partition)?;
            let topic = self.broker.topics.load().by_id(source.topic).cloned().ok_or(RemoteError::Changed)?;
            let now = self.broker.host.wall();
            let mut batch = BatchBuilder::new();
            for change in changes {
                let event = Event { partition: partition.clone(), change: change.clone() };
                batch.push(now.0, None, Some(&event.encode(self.broker.config.node_id, now)), &[]);
            }

            let _permit = self.storage.metadata_writes.acquire().await;
            Box::pin(self.broker.write_batch(source.leader, &topic, source.index, batch.build()))
                .await
                .map_err(RemoteError::Metadata)?;
        }
        Ok(())
    }

    /// Adds the segments of `extents` that were found in the store, and that `known` lacks. Returns their number.
    pub(super) async fn publish_found(
        &self,
        known: &PartitionCatalog,
        extents: Vec<Extent>,
    ) -> Result<usize, RemoteError> {
        let mut changes = Vec::new();
        for Extent { segment, .. } in extents {
            if known.state(segment.id) != Some(SegmentState::CopyFinished) {
                changes.push(Change::Add(RemoteSegment {
                    state: SegmentState::CopyStarted,
                    ..(*segment).clone()
                }));
                changes.push(Change::update(&segment, SegmentState::CopyFinished));
            }
        }
        self.publish(known.id(), &changes).await?;
        self.recent_catalog(known.id(), 0).await?;
        Ok(changes.len() / 2)
    }

    fn source(&self, partition: &PartitionId) -> Result<Source, RemoteError> {
        let sources = self.sources();
        let index = partition.metadata_partition(sources.len());
        sources.into_iter().find(|source| source.index == index).ok_or(RemoteError::Changed)
    }

    fn view(&self, source: Source) -> Arc<MetadataPartition> {
        self.storage.metadata.lock().unpoisoned().entry((source.topic, source.index)).or_default().clone()
    }

    async fn catch_up(&self, source: Source, age_ms_max: u64) -> Result<(), ErrorCode> {
        let needed = MonoMs(self.now().0.saturating_sub(age_ms_max));
        let view = self.view(source);
        let _reading = view.reading.lock().await;

        // The leader may have changed during the wait.
        let is_same = |other: &Source| (other.topic, other.index) == (source.topic, source.index);
        let source = self.sources().into_iter().find(is_same).ok_or(ErrorCode::UnknownTopicId)?;
        if view.state.lock().unpoisoned().complete_at > Some(needed) {
            return Ok(());
        }

        let started_at = self.now();
        let end = Box::pin(self.list_offset(source, LATEST)).await?;
        let mut next = view.state.lock().unpoisoned().next_offset;
        if end < next {
            tracing::warn!(partition = %source.index, "{REMOTE_LOG_METADATA_TOPIC} has lost records; reading it again");
            *view.state.lock().unpoisoned() = MetadataState::default();
            next = Offset(0);
        }

        while next < end {
            let advanced = match Box::pin(self.read_batches(source, next)).await {
                Err(ErrorCode::OffsetOutOfRange) => {
                    // The missed records may have deleted segments. All others are described by later records.
                    let next_offset = Box::pin(self.list_offset(source, EARLIEST)).await?;
                    *view.state.lock().unpoisoned() =
                        MetadataState { next_offset, ..MetadataState::default() };
                    next_offset
                }
                batches => self.apply(decode(&batches?, next)?, &mut view.state.lock().unpoisoned()),
            };
            if advanced <= next {
                return Err(ErrorCode::OffsetNotAvailable);
            }
            next = advanced;
        }

        view.state.lock().unpoisoned().complete_at = Some(started_at);
        Ok(())
    }

    /// Returns the next offset to read.
    fn apply(
        &self,
        DecodedBatches { events, next_offset }: DecodedBatches,
        state: &mut MetadataState,
    ) -> Offset {
        for (offset, event) in events {
            match event {
                Ok(event) => state.catalog.apply(event),
                Err(error) if self.storage.record_error(REMOTE_LOG_METADATA_TOPIC, self.now()) => {
                    tracing::warn!(%offset, %error, "ignoring a record in {REMOTE_LOG_METADATA_TOPIC}");
                }
                Err(_) => {}
            }
        }
        state.next_offset = next_offset;
        next_offset
    }

    /// Returns the partition if this broker leads it.
    pub(super) fn local(&self, source: Source) -> Result<Option<Arc<Partition>>, ErrorCode> {
        if source.leader != self.broker.config.node_id {
            return Ok(None);
        }
        let topic =
            self.broker.topics.load().by_id(source.topic).cloned().ok_or(ErrorCode::UnknownTopicId)?;
        topic.partition(source.index).map(Some).map_err(PartitionUnavailable::error_code)
    }

    /// Unlike Fetch, this fails while a new leader's high watermark is behind its predecessor's.
    async fn list_offset(&self, source: Source, timestamp: i64) -> Result<Offset, ErrorCode> {
        if let Some(partition) = self.local(source)? {
            if !partition.is_watermark_current() || !self.broker.is_leadership_recent(&partition) {
                return Err(ErrorCode::OffsetNotAvailable);
            }
            let limits = partition.view.limits();
            return Ok(if timestamp == LATEST { limits.high_watermark.offset } else { limits.log_start });
        }
        self.broker.brokers.list_offset(&self.broker.image.load_full(), source, timestamp).await
    }

    async fn read_batches(&self, source: Source, from: Offset) -> Result<Bytes, ErrorCode> {
        if let Some(partition) = self.local(source)? {
            let limits = partition.view.limits();
            if from < limits.log_start {
                return Err(ErrorCode::OffsetOutOfRange);
            }
            let read =
                move || partition.view.read(from, limits.high_watermark, READ_BYTES, true).ok()??.read().ok();
            return self
                .broker
                .host
                .offload(Pool::ColdRead, read)
                .await
                .map(Bytes::from)
                .ok_or(ErrorCode::KafkaStorageError);
        }

        self.broker.brokers.read_batches(&self.broker.image.load_full(), source, from, READ_BYTES).await
    }
}

struct DecodedBatches {
    events: Vec<(Offset, Result<Event, EventError>)>,
    next_offset: Offset,
}

/// Decodes the complete batches of a read at `from`. Fails if there is none.
fn decode(batches: &[u8], from: Offset) -> Result<DecodedBatches, ErrorCode> {
    let mut decoded = DecodedBatches { events: Vec::new(), next_offset: from };
    let mut decoder = BatchRewriter::new();
    for entry in scan_batches(batches) {
        let Ok(ScannedEntry::Batch(batch)) = entry else { break };
        if !check_crc(batch.bytes) {
            return Err(ErrorCode::CorruptMessage);
        }

        let records = decoder.records(&batch.header, batch.bytes, DECOMPRESSED_BYTES_MAX);
        for record in records.map_err(|_| ErrorCode::CorruptMessage)? {
            let record = record.map_err(|_| ErrorCode::CorruptMessage)?;
            decoded.events.push((record.offset, Event::decode(record.value.unwrap_or_default())));
        }
        decoded.next_offset = batch.header.next_offset();
    }
    if decoded.next_offset > from { Ok(decoded) } else { Err(ErrorCode::OffsetNotAvailable) }
}
