//! Reads the records of one partition that it has evicted or lost from remote storage.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use klamm_host::Pool;
use klamm_log::disk::BlockingMode;
use klamm_log::tiered::decode_aborted;
use klamm_log::{AbortedTransaction, ReadError};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_storage::partition::Partition;
use klamm_storage::read::plan::{Isolation, RemoteRecords};
use klamm_tiering::{IndexKind, Lineage, SegmentState};

use super::batches::Batches;
use super::context::{Remote, partition_id};
use super::error::RemoteError;
use super::objects::SegmentObjects;

#[derive(Clone, Copy)]
pub(crate) struct ReadOptions {
    /// The first batch may exceed this size.
    pub(crate) bytes_max: u64,
    pub(crate) isolation: Isolation,
    /// Whether the following blocks are loaded too.
    pub(crate) reads_ahead: bool,
}

impl Remote {
    /// Reads the batches that overlap `offsets`, as far as one segment has them. The caller must apply its own timeout.
    pub(crate) fn read<'a>(
        &'a self,
        partition: &'a Arc<Partition>,
        offsets: Range<Offset>,
        options: ReadOptions,
    ) -> BoxFuture<'a, Result<RemoteRecords, ErrorCode>> {
        Box::pin(async move {
            let from = offsets.start;
            let end = offsets.end.min(options.isolation.limit(&partition.view.limits()).offset);
            let mut damaged = BTreeSet::new();
            loop {
                match self.read_records(partition, from..end, options).await {
                    Ok(records) => return Ok(records),
                    // The segment is now distrusted, so the next attempt reads another copy if there is one.
                    Err(RemoteError::Corrupt { segment, .. }) if damaged.insert(segment) => {}
                    Err(_) if from < partition.view.limits().log_start => {
                        return Err(ErrorCode::OffsetOutOfRange);
                    }
                    Err(error) => return Err(self.error_code(partition, error).await),
                }
            }
        })
    }

    /// Returns the first of `offsets` that one remote segment has.
    pub(crate) async fn first_archived(
        &self,
        partition: &Partition,
        offsets: Range<Offset>,
    ) -> Result<Option<Range<Offset>>, RemoteError> {
        let catalog = self.recent_catalog(&partition_id(partition), 0).await?;
        Ok(self.lineage(partition, catalog).extents(offsets).next().map(|extent| extent.offsets))
    }

    /// Reports a reader's error, and returns the code for the client. All codes but `CORRUPT_MESSAGE` are retried.
    pub(super) async fn error_code(&self, partition: &Partition, error: RemoteError) -> ErrorCode {
        let id = partition_id(partition);
        let code = match &error {
            RemoteError::Changed
            | RemoteError::Read(ReadError::Tiered { .. } | ReadError::OffsetOutOfRange { .. }) => {
                return ErrorCode::ReplicaNotAvailable;
            }
            RemoteError::Corrupt { .. } | RemoteError::Hole(_) => {
                // Another broker may just have deleted the segment. The log start offset will then follow.
                let noticed_at = match &error {
                    RemoteError::Corrupt { segment, .. } => self.storage.distrust(*segment, self.now()),
                    _ => self.now(),
                };
                let Ok(catalog) = self.recent_catalog(&id, self.now().since_ms(noticed_at)).await else {
                    return ErrorCode::ReplicaNotAvailable;
                };

                let is_lasting = match &error {
                    RemoteError::Corrupt { segment, .. } => {
                        catalog.state(*segment) == Some(SegmentState::CopyFinished)
                    }
                    RemoteError::Hole(offset) => self.lineage(partition, catalog).is_lost(*offset),
                    _ => false,
                };
                if !is_lasting {
                    return ErrorCode::ReplicaNotAvailable;
                }
                ErrorCode::CorruptMessage
            }
            _ => ErrorCode::KafkaStorageError,
        };

        self.report(&id, "read from remote storage", &error);
        code
    }

    async fn read_records(
        &self,
        partition: &Arc<Partition>,
        mut offsets: Range<Offset>,
        ReadOptions { bytes_max, isolation, reads_ahead }: ReadOptions,
    ) -> Result<RemoteRecords, RemoteError> {
        let id = partition_id(partition);
        let lineage = self.lineage(partition, self.catalog(&id)?);
        let from = offsets.start;
        let mut pieces = Vec::new();
        let mut size_bytes = 0;
        let mut has_transactions = false;

        // A segment can end with a gap, in which case the records are in the next one.
        while pieces.is_empty() && !offsets.is_empty() {
            if offsets.start >= lineage.local_start
                && !partition.view.holes().iter().any(|hole| hole.contains(&from))
            {
                pieces.extend(self.first_local_batch(partition, offsets.clone()).await?);
                has_transactions = true;
                offsets.start = offsets.end;
                break;
            }

            let extent = lineage.extent_at(offsets.start).ok_or(RemoteError::Hole(offsets.start))?;
            let end = extent.offsets.end.min(offsets.end);
            let objects = SegmentObjects::new(self, &id, extent.segment);
            let mut batches = Batches::seek(&objects, offsets.start).await?;
            if reads_ahead {
                batches.read_ahead();
            }

            offsets.start = end;
            while let Some(batch) =
                batches.peek().filter(|batch| batch.offsets().start < end || pieces.is_empty())
            {
                size_bytes += batch.bytes().len() as u64;
                if size_bytes > bytes_max && !pieces.is_empty() {
                    break;
                }
                match batches.take(batch).await {
                    // The verified batch proves that there is a gap up to `end`.
                    Ok(_) if batch.offsets().start >= end => break,
                    Ok(bytes) => pieces.push(bytes),
                    Err(error) if pieces.is_empty() => return Err(error),
                    // The next read starts at this batch, and gets the error.
                    Err(_) => break,
                }
                has_transactions |= batch.is_transactional();
                offsets.start = batch.offsets().end;
            }
        }

        let mut aborted = (isolation == Isolation::ReadCommitted).then(Vec::new);
        if let Some(aborted) = aborted.as_mut().filter(|_| has_transactions) {
            let transactions = self.aborted(partition, &lineage, from..offsets.start).await?;
            let overlapping =
                transactions.iter().filter(|transaction| transaction.first_offset < offsets.start);
            aborted.extend(
                overlapping.map(|transaction| (transaction.producer_id.0, transaction.first_offset.0)),
            );
        }

        // Even a single batch is copied, because it would keep its whole block in memory.
        let bytes = pieces.concat().into();
        Ok(RemoteRecords { bytes, offset_count: offsets.start.0.abs_diff(from.0), aborted })
    }

    async fn first_local_batch(
        &self,
        partition: &Partition,
        offsets: Range<Offset>,
    ) -> Result<Option<bytes::Bytes>, RemoteError> {
        let view = partition.view.clone();
        let read = move || {
            let region =
                view.read_checked(offsets.start, view.limits().high_watermark, 0, true, &mut Vec::new())?;
            let Some(region) = region.filter(|region| region.base_offset < offsets.end) else {
                return Ok(None);
            };
            let path = region.file.path().to_owned();
            Ok(Some(
                region
                    .read()
                    .map_err(|source| ReadError::Io { path, position: region.position, source })?
                    .into(),
            ))
        };
        self.broker.host.offload(Pool::ColdRead, read).await
    }

    /// Returns at least the aborted transactions that overlap `offsets`. A transaction is listed in the segment that has
    /// its marker, which can be any later one.
    async fn aborted(
        &self,
        partition: &Partition,
        lineage: &Lineage,
        offsets: Range<Offset>,
    ) -> Result<Vec<AbortedTransaction>, RemoteError> {
        let mut aborted = Vec::new();
        let mut next = offsets.start;
        while next < lineage.local_start {
            let extent = lineage.extent_at(next).ok_or(RemoteError::Hole(next))?;
            next = extent.offsets.end;
            if !extent.segment.may_have_aborts {
                continue;
            }

            let objects = SegmentObjects::new(self, lineage.catalog.id(), extent.segment);
            let entries = decode_aborted(&objects.index(IndexKind::Transaction).await?)
                .filter(|entries| {
                    entries.iter().all(|entry| objects.segment.offsets.contains(&entry.last_offset))
                })
                .ok_or_else(|| objects.corrupt(&objects.keys.indexes, "its transaction index is corrupt"))?;
            for entry in entries.into_iter().filter(|entry| extent.offsets.contains(&entry.last_offset)) {
                aborted.push(entry);
                if entry.last_stable_offset >= offsets.end {
                    return Ok(aborted);
                }
            }
        }

        let view = partition.view.clone();
        let mut local = view.aborted_from(next, BlockingMode::NonBlocking);
        if local.as_ref().is_err_and(ReadError::would_block) {
            local = self
                .broker
                .host
                .offload(Pool::ColdRead, move || view.aborted_from(next, BlockingMode::Blocking))
                .await;
        }
        aborted.extend(local?);
        Ok(aborted)
    }
}
