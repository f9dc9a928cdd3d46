//! What the metadata says about one remote segment.

use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::murmur::murmur2;
use klamm_protocol::time::WallMs;
use klamm_util::sort::SharedSort;

/// A copy that has not finished after this long is considered abandoned. Until then, its broker may still be writing
/// objects, which an earlier deletion would miss.
const ABANDONED_AFTER_MS: i64 = 3_600_000;
/// The largest offset that a log accepts.
const OFFSET_MAX: i64 = 1 << 62;

/// A partition of a tiered topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionId {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The topic's ID.
    pub topic_id: TopicId,
    /// The partition index.
    pub index: PartitionIndex,
}

/// The life cycle of a remote segment. A copy that fails goes from `CopyStarted` directly to `DeleteStarted`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentState {
    /// Some of the objects may exist.
    CopyStarted = 0,
    /// All objects exist, and may be read.
    CopyFinished = 1,
    /// Some of the objects may be gone.
    DeleteStarted = 2,
    /// All objects are gone.
    DeleteFinished = 3,
}

/// The first offset of a leader epoch, in a log or in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EpochEntry {
    /// The leader epoch.
    pub epoch: LeaderEpoch,
    /// Its first offset.
    pub start: Offset,
}

/// One copy of a log segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteSegment {
    /// Identifies this copy. Several copies can hold the same offsets.
    pub id: Uuid,
    /// The offsets from the segment's base offset to that of the next segment.
    pub offsets: Range<Offset>,
    /// The largest record timestamp.
    pub max_timestamp_ms: i64,
    /// When the copy started.
    pub started_at: WallMs,
    /// The leader epochs of the records, in ascending order. There is at least one.
    pub epochs: Box<[EpochEntry]>,
    /// The size of the segment file.
    pub size_bytes: u32,
    /// False if the segment is known to have no abort markers (KIP-1058).
    pub may_have_aborts: bool,
    /// The current state.
    pub state: SegmentState,
    /// What Kafka's storage plugin has attached to the segment.
    pub custom_metadata: Box<[u8]>,
}

impl PartitionId {
    /// Returns the partition of the metadata topic that Kafka uses for this partition's segments.
    #[must_use]
    pub fn metadata_partition(&self, partition_count: usize) -> PartitionIndex {
        let fold = |half: u64| (half ^ half >> 32) as i32;
        let TopicId(Uuid(bits)) = self.topic_id;
        // This is Java's `Objects.hash`.
        let fields = [fold(bits as u64), fold((bits >> 64) as u64), self.index.0];
        let hash = fields.into_iter().fold(1_i32, |hash, field| hash.wrapping_mul(31).wrapping_add(field));
        PartitionIndex((murmur2(&hash.to_be_bytes()) as usize % partition_count.max(1)) as i32)
    }
}

impl SegmentState {
    pub(crate) fn may_become(self, next: Self) -> bool {
        match self {
            Self::CopyStarted => matches!(next, Self::CopyFinished | Self::DeleteStarted),
            Self::CopyFinished => next == Self::DeleteStarted,
            Self::DeleteStarted => next == Self::DeleteFinished,
            Self::DeleteFinished => false,
        }
    }
}

impl RemoteSegment {
    /// Returns the leader epoch of the last record.
    #[must_use]
    pub fn last_epoch(&self) -> LeaderEpoch {
        self.epochs.last().map(|entry| entry.epoch).unwrap_or_default()
    }

    /// Returns whether a broker may still be writing the objects.
    #[must_use]
    pub fn may_be_copying(&self, now: WallMs) -> bool {
        self.state == SegmentState::CopyStarted
            && now.0.saturating_sub(self.started_at.0) < ABANDONED_AFTER_MS
    }
}

/// The part of a segment's description that is impossible.
pub(crate) enum InvalidOffsets {
    Range,
    Epochs,
}

/// Validates a segment's first and last offset, and the start of each of its epochs.
pub(crate) fn checked_offsets(
    first: i64,
    last: i64,
    epochs: impl Iterator<Item = (i32, i64)>,
) -> Result<(Range<Offset>, Box<[EpochEntry]>), InvalidOffsets> {
    if first < 0 || !(first..OFFSET_MAX).contains(&last) {
        return Err(InvalidOffsets::Range);
    }

    let used = epochs.filter(|(_, start)| *start <= last);
    let mut epochs: Box<[EpochEntry]> =
        used.map(|(epoch, start)| EpochEntry { epoch: LeaderEpoch(epoch), start: Offset(start) }).collect();
    epochs.shared_sort();
    if epochs.is_empty() || !epochs.is_sorted_by_key(|entry| entry.start) {
        return Err(InvalidOffsets::Epochs);
    }
    Ok((Offset(first)..Offset(last + 1), epochs))
}
