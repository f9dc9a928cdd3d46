//! The remote segments that exist according to the metadata topic.
//!
//! Brokers write that topic as ordinary producers, so events can be repeated, and a former leader's event can arrive
//! late. An event that is impossible in the segment's current state is ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};

use crate::event::{Change, Event};
use crate::keys::Folder;
use crate::segment::{PartitionId, RemoteSegment, SegmentState};

/// The remote segments of many partitions.
#[derive(Clone, Debug, Default)]
pub struct Catalog(BTreeMap<(TopicId, PartitionIndex), Arc<PartitionCatalog>>);

/// The remote segments of one partition whose deletion has not finished.
#[derive(Clone, Debug)]
pub struct PartitionCatalog {
    id: PartitionId,
    /// Ordered by end offset and ID. Segments are usually added at the back and removed from the front.
    segments: VecDeque<Arc<RemoteSegment>>,
    end_offsets: BTreeMap<Uuid, Offset>,
    deleted_end: Offset,
}

impl Catalog {
    /// Applies the next event.
    pub fn apply(&mut self, Event { partition, change }: Event) {
        let entry = self.0.entry((partition.topic_id, partition.index));
        let catalog = Arc::make_mut(entry.or_insert_with(|| PartitionCatalog::empty(partition)));
        match change {
            Change::Add(segment) => catalog.add(segment),
            Change::Update { id, state, custom_metadata } => catalog.update(id, state, custom_metadata),
        }
    }

    /// Returns a snapshot of one partition's segments.
    #[must_use]
    pub fn partition(&self, id: &PartitionId) -> Arc<PartitionCatalog> {
        self.0.get(&(id.topic_id, id.index)).cloned().unwrap_or_else(|| PartitionCatalog::empty(id.clone()))
    }

    /// Drops a partition's entry, unless it has segments. Its topic must have been deleted.
    pub fn forget(&mut self, id: &PartitionId) {
        if self.partition(id).segments.is_empty() {
            self.0.remove(&(id.topic_id, id.index));
        }
    }

    /// Returns every partition that an event has mentioned, and that has not been forgotten.
    pub fn partitions(&self) -> impl Iterator<Item = &Arc<PartitionCatalog>> {
        self.0.values()
    }

    /// Checks each partition's order and index. The tests call this after every event.
    #[cfg(test)]
    pub(crate) fn assert_invariants(&self) {
        for (key, partition) in &self.0 {
            assert_eq!(*key, (partition.id.topic_id, partition.id.index));
            assert_eq!(partition.end_offsets.len(), partition.segments.len(), "the index has a stale entry");
            assert!(partition.segments().is_sorted_by_key(|segment| (segment.offsets.end, segment.id)));

            for (position, segment) in partition.segments().enumerate() {
                assert_eq!(partition.position(segment.id), Some(position), "the index misses {segment:?}");
                assert_ne!(segment.state, SegmentState::DeleteFinished, "a deleted segment is listed");
            }
        }
    }
}

impl PartitionCatalog {
    /// Returns the partition.
    #[must_use]
    pub fn id(&self) -> &PartitionId {
        &self.id
    }

    /// Returns the segments in any state, ordered by end offset.
    pub fn segments(&self) -> impl Iterator<Item = &Arc<RemoteSegment>> {
        self.segments.iter()
    }

    /// Returns the readable segments that have an offset at or above `from`, ordered by end offset.
    pub fn finished_from(&self, from: Offset) -> impl DoubleEndedIterator<Item = &Arc<RemoteSegment>> {
        let first = self.segments.partition_point(|segment| segment.offsets.end <= from);
        self.segments.range(first..).filter(|segment| segment.state == SegmentState::CopyFinished)
    }

    /// Returns a segment's state, or `None` if the segment is unknown or deleted.
    #[must_use]
    pub fn state(&self, id: Uuid) -> Option<SegmentState> {
        Some(self.segments[self.position(id)?].state)
    }

    /// Returns the highest end offset of a readable segment whose deletion has started.
    #[must_use]
    pub fn deleted_end(&self) -> Offset {
        self.deleted_end
    }

    /// Returns the other topics' folders that hold some of the segments.
    #[must_use]
    pub fn inherited(&self) -> BTreeSet<Folder> {
        self.segments().filter_map(|segment| segment.inherited_from(&self.id)).collect()
    }

    /// Returns a catalog in which these copies have finished too, unless their deletion has started.
    #[must_use]
    pub fn with_finished(&self, segments: Vec<RemoteSegment>) -> Arc<Self> {
        let mut catalog = self.clone();
        for segment in segments {
            let id = segment.id;
            catalog.add(segment);
            catalog.update(id, SegmentState::CopyFinished, Box::default());
        }
        Arc::new(catalog)
    }

    /// Returns the catalog of a partition without segments.
    #[must_use]
    pub fn empty(id: PartitionId) -> Arc<Self> {
        Arc::new(Self { id, segments: VecDeque::new(), end_offsets: BTreeMap::new(), deleted_end: Offset(0) })
    }

    fn position(&self, id: Uuid) -> Option<usize> {
        Some(self.count_before(*self.end_offsets.get(&id)?, id))
    }

    fn count_before(&self, end: Offset, id: Uuid) -> usize {
        self.segments.partition_point(|segment| (segment.offsets.end, segment.id) < (end, id))
    }

    fn add(&mut self, segment: RemoteSegment) {
        if segment.state == SegmentState::CopyStarted && !self.end_offsets.contains_key(&segment.id) {
            self.end_offsets.insert(segment.id, segment.offsets.end);
            self.segments.insert(self.count_before(segment.offsets.end, segment.id), Arc::new(segment));
        }
    }

    fn update(&mut self, id: Uuid, state: SegmentState, custom_metadata: Box<[u8]>) {
        let Some(position) =
            self.position(id).filter(|position| self.segments[*position].state.may_become(state))
        else {
            return;
        };
        if state == SegmentState::DeleteFinished {
            self.segments.remove(position);
            self.end_offsets.remove(&id);
            // A partition may never again have as many segments.
            self.segments.shrink_to(4 * self.segments.len().next_power_of_two());
            return;
        }

        let segment = Arc::make_mut(&mut self.segments[position]);
        if segment.state == SegmentState::CopyFinished {
            self.deleted_end = self.deleted_end.max(segment.offsets.end);
        }
        segment.state = state;
        if !custom_metadata.is_empty() {
            segment.custom_metadata = custom_metadata;
        }
    }
}
