//! Counts the records of a fetch for the per-topic metrics, without reading their batches.
//!
//! The count is the number of offsets in the region. It is exact for a region that reaches the end of its segment
//! or the reader's limit, as every fetch of a consumer that keeps up does. For a region that the fetch size cuts
//! short, it is estimated from the average record size in the rest of the segment.

use std::sync::Arc;

use klamm_log::{FileRegion, LogPosition};

use crate::partition::Partition;
use crate::partition::counters::TrafficCounters;

/// The records of a read, which are counted only if they are sent. A fetch that waits reads several times.
#[derive(Debug)]
pub struct Tally {
    counters: Arc<TrafficCounters>,
    records: u64,
    bytes: u64,
}

impl Tally {
    /// Creates the tally for a region that was read with the limit `up_to`.
    pub(super) fn new(partition: &Partition, region: &FileRegion, up_to: LogPosition) -> Self {
        let (end_offset, end_position) = if region.segment_base == up_to.segment_base {
            (up_to.offset, up_to.position)
        } else {
            let (_, segments) = partition.view.load();
            let index = segments.floor(region.segment_base);
            let next_base = segments.get(index + 1).map_or(up_to.offset, |next| next.base_offset());
            (next_base, segments[index].size_bytes())
        };
        let bytes = u64::from(region.len_bytes);
        let offsets_left = u64::try_from(end_offset.0 - region.base_offset.0).unwrap_or(0);
        let bytes_left = u64::from(end_position).saturating_sub(region.position).max(bytes).max(1);
        let records = offsets_left.saturating_mul(bytes).saturating_add(bytes_left / 2) / bytes_left;
        Self::exact(partition, records, bytes)
    }

    pub(super) fn exact(partition: &Partition, records: u64, bytes: u64) -> Self {
        Self { counters: partition.counters.clone(), records, bytes }
    }

    /// Counts the records as sent to a consumer.
    pub fn record(&self) {
        self.counters.record_fetched(self.records, self.bytes);
    }
}
