//! Finds offsets by timestamp in a tiered log, whose remote records come before its local ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use klamm_host::Pool;
use klamm_log::tiered::offset_before_timestamp;
use klamm_log::{LogPosition, TimestampOffset};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::Partition;
use klamm_tiering::{Extent, IndexKind, Lineage};

use super::batches::Batches;
use super::context::{Remote, partition_id};
use super::error::RemoteError;
use super::objects::SegmentObjects;

/// The record to find.
#[derive(Clone, Copy)]
pub(crate) enum TimeQuery {
    /// The first record with at least this timestamp.
    AtOrAfter(i64),
    /// The first record with the largest timestamp.
    Largest,
}

impl Remote {
    /// Returns the default time limit for [`Self::find_record`].
    pub(crate) fn search_timeout_ms(&self) -> u64 {
        self.setting("remote.list.offsets.request.timeout.ms")
    }

    /// Searches the whole log below `up_to`.
    pub(crate) fn find_record<'a>(
        &'a self,
        partition: &'a Arc<Partition>,
        query: TimeQuery,
        up_to: LogPosition,
        deadline: MonoMs,
    ) -> BoxFuture<'a, Result<Option<TimestampOffset>, ErrorCode>> {
        let search = async move {
            let mut damaged = BTreeSet::new();
            loop {
                let local_start = partition.view.local_start();
                match self.search_log(partition, query, up_to).await {
                    // A segment that has left the disk in the meantime may have been missed.
                    _ if partition.view.local_start() != local_start => {}
                    // There may be another copy of the segment.
                    Err(RemoteError::Corrupt { segment, .. }) if damaged.insert(segment) => {}
                    Ok(found) => return Ok(found.filter(|found| found.offset < up_to.offset)),
                    Err(error) => return Err(self.error_code(partition, error).await),
                }
            }
        };
        Box::pin(async move {
            tokio::select! { biased;
                () = self.broker.host.sleep_until(deadline) => Err(ErrorCode::RequestTimedOut),
                found = search => found,
            }
        })
    }

    async fn search_log(
        &self,
        partition: &Partition,
        query: TimeQuery,
        up_to: LogPosition,
    ) -> Result<Option<TimestampOffset>, RemoteError> {
        let view = partition.view.clone();
        let search_locally = move || match query {
            TimeQuery::AtOrAfter(timestamp) => view.offset_for_timestamp(timestamp, up_to),
            TimeQuery::Largest => view.max_timestamp(up_to),
        };
        let local = self.broker.host.offload(Pool::ColdRead, search_locally).await?;
        if partition.view.local_start() <= partition.view.limits().log_start {
            return Ok(local);
        }

        let lineage = self.lineage(partition, self.catalog(&partition_id(partition))?);
        let timestamp = match query {
            TimeQuery::AtOrAfter(timestamp) => timestamp,
            TimeQuery::Largest => {
                self.largest_timestamp(&lineage, local.map_or(0, |found| found.timestamp)).await?
            }
        };

        let mut next = lineage.log_start;
        while next < lineage.local_start {
            let extent = lineage.extent_at(next).ok_or(RemoteError::Hole(next))?;
            next = extent.offsets.end;
            if extent.segment.max_timestamp_ms >= timestamp
                && let Some(found) = self.search_extent(&lineage, extent, timestamp).await?
            {
                return Ok(Some(found));
            }
        }
        Ok(local)
    }

    /// Returns the largest timestamp of the remote records, or `largest` if that is larger.
    async fn largest_timestamp(&self, lineage: &Lineage, mut largest: i64) -> Result<i64, RemoteError> {
        let mut partial_extents = Vec::new();
        for extent in lineage.extents(lineage.log_start..lineage.local_start) {
            if extent.offsets == extent.segment.offsets {
                largest = largest.max(extent.segment.max_timestamp_ms);
            } else {
                partial_extents.push(extent);
            }
        }
        for extent in partial_extents {
            if extent.segment.max_timestamp_ms > largest {
                largest = largest.max(self.largest_in_extent(lineage, extent).await?);
            }
        }
        Ok(largest)
    }

    /// Returns the largest timestamp in a part of a segment, or -1 if there is none. The record with the segment's largest
    /// timestamp may have been deleted or truncated, in which case all batches of the extent are read.
    async fn largest_in_extent(&self, lineage: &Lineage, extent: Extent) -> Result<i64, RemoteError> {
        let segment_max = extent.segment.max_timestamp_ms;
        if self.search_extent(lineage, extent.clone(), segment_max).await?.is_some() {
            return Ok(segment_max);
        }
        let objects = SegmentObjects::new(self, lineage.catalog.id(), extent.segment);
        let from = extent.offsets.start;
        let mut batches = Batches::seek(&objects, from).await?;
        let mut largest = -1;
        while let Some(batch) = batches.peek().filter(|batch| batch.offsets().start < extent.offsets.end) {
            let bytes = batches.take(batch).await?;
            let batch_max = if batch.offsets().start < from {
                let read =
                    self.broker.host.offload(Pool::Cpu, move || batch.max_timestamp_from(&bytes, from)).await;
                read.map_err(|reason| batches.corrupt(batch.bytes().start, reason))?
            } else {
                batch.max_timestamp()
            };
            largest = largest.max(batch_max);
        }
        Ok(largest)
    }

    async fn search_extent(
        &self,
        lineage: &Lineage,
        extent: Extent,
        timestamp: i64,
    ) -> Result<Option<TimestampOffset>, RemoteError> {
        let objects = SegmentObjects::new(self, lineage.catalog.id(), extent.segment);
        let index = objects.index(IndexKind::Timestamp).await?;
        let hint = offset_before_timestamp(&index, objects.segment.offsets.start, timestamp);
        let mut from = if extent.offsets.contains(&hint) { hint } else { extent.offsets.start };
        let mut batches = Batches::seek(&objects, from).await?;
        if from > extent.offsets.start
            && batches.peek().is_none_or(|batch| batch.max_timestamp() >= timestamp)
        {
            // The index is wrong, because the batch that it names must be earlier than the timestamp.
            from = extent.offsets.start;
            batches = Batches::seek(&objects, from).await?;
        }

        while let Some(batch) = batches.peek().filter(|batch| batch.offsets().start < extent.offsets.end) {
            let bytes = batches.take(batch).await?;
            if batch.max_timestamp() >= timestamp {
                let found = self
                    .broker
                    .host
                    .offload(Pool::Cpu, move || batch.first_record(&bytes, timestamp, from))
                    .await;
                if let Some(found) = found.map_err(|reason| batches.corrupt(batch.bytes().start, reason))? {
                    return Ok(Some(found));
                }
            }
            from = batch.offsets().end;
        }
        Ok(None)
    }
}
