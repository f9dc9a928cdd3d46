//! Loads the state of many partitions into the processor's cache at once.
//!
//! An append reads about fifty cache lines, in a dozen allocations that point to each other. Under load, the records of other
//! partitions have evicted them all, and the processor waits for one after the other. A log therefore publishes their addresses as
//! its *footprint*. A caller that is about to visit many partitions prefetches all of those first, so that the waits overlap.

use std::sync::Arc;

use klamm_protocol::ids::ProducerId;

use crate::footprint::{Footprint, Lines};
use crate::log::Log;
use crate::read::PartitionView;

/// A footprint is recorded after one in this many appends. Only the ends of the indexes move that often, by a word each time.
const APPENDS_PER_RECORDING: u64 = 4;

/// What a caller will do with each partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visit {
    /// It reads or moves the log's limits.
    Limits,
    /// It also reads the newest batches, or begins a flush.
    Read,
    /// It appends.
    Append,
}

/// Starts to load what the visits of `partitions` need. `view` returns the view of a partition's log.
pub fn prefetch<'a, P: ?Sized + 'a>(
    partitions: impl Iterator<Item = &'a Arc<P>> + Clone,
    view: impl Fn(&P) -> &Arc<PartitionView>,
    visit: Visit,
) {
    // A lone partition has no others to overlap its waits with.
    if partitions.clone().nth(1).is_none() {
        return;
    }

    // Each pass follows the pointers that the one before has loaded.
    partitions.clone().for_each(|partition| Lines::of_shared(partition).prefetch());
    partitions.clone().for_each(|partition| Lines::of_shared(view(partition)).prefetch());
    let footprints = partitions.map(|partition| &view(partition).footprint);
    match visit {
        Visit::Limits => {}
        Visit::Read => footprints.for_each(Footprint::prefetch_for_read),
        Visit::Append => footprints.for_each(Footprint::prefetch_for_append),
    }
}

impl Log {
    /// Keeps the footprint up to date. Call this after an append by `producer`.
    pub(crate) fn record_footprint(&self, producer: ProducerId) {
        if !self.version.is_multiple_of(APPENDS_PER_RECORDING) {
            return;
        }

        let segments = self.view.segments();
        let segment = &self.active.segment;
        let [chain, last_block] = segment.file().chain().lines();
        let of_read = [
            Lines::of_shared(&segments),
            Lines::of(segments.active()),
            Lines::of_shared(segment),
            Lines::of_shared(segment.file()),
            chain,
            last_block,
        ];

        let [key, entry] = self.producers.lines(producer);
        let epoch = self.epochs.entries().last().map_or_else(Lines::default, Lines::of);
        let of_append = [Lines::of(self), epoch, key, entry].into_iter().chain(segment.index_lines());
        self.view.footprint.record(of_read, of_append);
    }
}
