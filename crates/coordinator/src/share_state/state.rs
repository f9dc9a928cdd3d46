//! The key and the persisted state of a share partition.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::WallMs;

use crate::runs::{Runs, range_len};

/// The start offset of a share partition that has never been fetched from. `share.auto.offset.reset`
/// determines the actual start.
pub const NO_START: Offset = Offset(-1);
/// The delivery complete count when it is unknown.
pub const UNKNOWN_COUNT: i32 = -1;
/// The delivery states that are final: acknowledged and archived.
const FINAL_STATES: [i8; 2] = [2, 4];
/// The number of batches up to which a snapshot keeps the details of finished records, as Kafka's does.
const DETAILED_BATCHES_MAX: usize = 1_000;

/// Identifies a share partition. Its text form is the key that is used to find its coordinator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareKey {
    /// The share group.
    pub group: Arc<str>,
    /// The topic.
    pub topic: TopicId,
    /// The partition index.
    pub partition: PartitionIndex,
}

impl ShareKey {
    /// Parses `group:topicId:partition`. It splits from the right, because a group ID may contain colons.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.rsplitn(3, ':');
        let partition = PartitionIndex(parts.next()?.parse().ok()?);
        let topic = TopicId(Uuid::parse(parts.next()?).ok()?);
        let group = parts.next().filter(|group| !group.trim().is_empty())?.into();
        Some(Self { group, topic, partition })
    }
}

impl fmt::Display for ShareKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.group, self.topic, self.partition)
    }
}

/// Consecutive offsets with the same delivery state and delivery count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateBatch {
    /// The offsets in the batch.
    pub offsets: Range<Offset>,
    /// The delivery state: 0 available, 2 acknowledged, 3 archiving, 4 archived.
    pub delivery_state: i8,
    /// The number of times that the records were delivered.
    pub delivery_count: i16,
    /// The time before which available records must not be delivered again. Kafka ignores this tagged field.
    pub retry_at: Option<WallMs>,
}

/// Implements conversions for the two records and two messages that each have their own state batch struct.
macro_rules! state_batches {
    ($($module:ident::$name:ident),*) => {$(
        impl From<&klamm_protocol::messages::$module::$name> for StateBatch {
            fn from(batch: &klamm_protocol::messages::$module::$name) -> Self {
                Self {
                    offsets: Offset(batch.first_offset)..Offset(batch.last_offset.saturating_add(1)),
                    delivery_state: batch.delivery_state,
                    delivery_count: batch.delivery_count,
                    retry_at: (batch.retry_at_ms > 0).then_some(WallMs(batch.retry_at_ms)),
                }
            }
        }

        impl From<StateBatch> for klamm_protocol::messages::$module::$name {
            fn from(batch: StateBatch) -> Self {
                Self {
                    first_offset: batch.offsets.start.0,
                    last_offset: batch.offsets.end.0.saturating_sub(1),
                    delivery_state: batch.delivery_state,
                    delivery_count: batch.delivery_count,
                    retry_at_ms: batch.retry_at.map_or(0, |time| time.0),
                    ..Default::default()
                }
            }
        }
    )*};
}

state_batches!(
    share_state_records::ShareSnapshotValueStateBatch,
    share_state_records::ShareUpdateValueStateBatch,
    read_share_group_state::StateBatch,
    write_share_group_state::StateBatch
);

/// A group's delivery progress on a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryProgress {
    /// The offset below which all deliveries are complete, or [`NO_START`].
    pub start_offset: Offset,
    /// The number of completed deliveries at or above the start offset (KIP-1226), or [`UNKNOWN_COUNT`].
    pub delivery_complete_count: i32,
    /// All known batches in a read, or the changed batches in a write.
    pub batches: Vec<StateBatch>,
}

impl DeliveryProgress {
    /// Returns the progress of a group that has not received anything from `start_offset` onwards.
    #[must_use]
    pub fn starting_at(start_offset: Offset) -> Self {
        let delivery_complete_count = if start_offset == NO_START { UNKNOWN_COUNT } else { 0 };
        Self { start_offset, delivery_complete_count, batches: Vec::new() }
    }

    /// Returns the number of offsets below `log_end` whose delivery is not complete, if that is known.
    #[must_use]
    pub fn lag(&self, log_end: Offset) -> Option<i64> {
        let done = self.start_offset.0.saturating_add(self.delivery_complete_count.into());
        (self.start_offset.0 >= 0 && self.delivery_complete_count >= 0).then(|| log_end.0.max(done) - done)
    }
}

/// A share partition's progress, with the epochs that fence its writers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareState {
    /// The state epoch, which is set by each initialization.
    pub state_epoch: i32,
    /// The leader epoch of the partition.
    pub leader_epoch: LeaderEpoch,
    /// The group's delivery progress.
    pub progress: DeliveryProgress,
    /// The number of records that are waiting for a retry. Only a summary has it.
    pub waiting_count: i64,
    /// The start and the end of each range of finished records after the start offset. Only a summary can have them.
    pub finished_offsets: Option<Vec<i64>>,
}

impl Default for ShareState {
    fn default() -> Self {
        Self {
            state_epoch: 0,
            leader_epoch: LeaderEpoch(0),
            progress: DeliveryProgress::starting_at(NO_START),
            waiting_count: 0,
            finished_offsets: None,
        }
    }
}

/// Merged state batches. Where batches overlap, the greater [`Value`] wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MergedBatches(Runs<Option<Value>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Value {
    delivery_count: i16,
    delivery_state: i8,
    retry_at: Option<WallMs>,
}

impl MergedBatches {
    pub(super) fn merge(&mut self, start: Offset, batches: impl IntoIterator<Item = StateBatch>) {
        self.0.raise_start(start);
        for StateBatch { offsets, delivery_state, delivery_count, retry_at } in batches {
            self.0.extend_to(offsets.end, None);
            self.0.change(offsets, |_, value| {
                value.max(Some(Value { delivery_count, delivery_state, retry_at }))
            });
        }
    }

    /// Returns the batches. If there are many, finished neighbours are joined, because any number of them can follow a
    /// record that waits for a retry.
    pub(super) fn batches<B: From<StateBatch>>(&self) -> Vec<B> {
        let mut batches = Vec::from_iter(self.0.iter().filter_map(|(offsets, value)| {
            let Value { delivery_count, delivery_state, retry_at } = value?;
            Some(StateBatch { offsets, delivery_state, delivery_count, retry_at })
        }));

        if batches.len() > DETAILED_BATCHES_MAX {
            batches.dedup_by(|next, joined| {
                let are_final =
                    [&*next, joined].iter().all(|batch| FINAL_STATES.contains(&batch.delivery_state));
                let is_joined = are_final && joined.offsets.end == next.offsets.start;
                if is_joined {
                    // With the highest values, a write that arrives late cannot bring a record back.
                    joined.offsets.end = next.offsets.end;
                    joined.delivery_count = joined.delivery_count.max(next.delivery_count);
                    joined.delivery_state = joined.delivery_state.max(next.delivery_state);
                }
                is_joined
            });
        }
        batches.into_iter().map(B::from).collect()
    }

    /// Returns the start and the end of each range of finished records, unless there are too many ranges or they do not add
    /// up to `finished_count`.
    pub(super) fn finished_offsets(&self, finished_count: i32) -> Option<Vec<i64>> {
        let mut limits = Vec::new();
        let mut count = 0;
        for (offsets, value) in self.0.iter() {
            if value.is_some_and(|value| FINAL_STATES.contains(&value.delivery_state)) {
                count += range_len(&offsets);
                if limits.pop_if(|end| *end == offsets.start.0).is_none() {
                    limits.push(offsets.start.0);
                }
                limits.push(offsets.end.0);
            }
        }
        (count == i64::from(finished_count) && limits.len() <= 2 * DETAILED_BATCHES_MAX).then_some(limits)
    }

    pub(super) fn waiting_count(&self, now: WallMs) -> i64 {
        let waiting =
            self.0.iter().filter(|(_, value)| value.is_some_and(|value| value.retry_at > Some(now)));
        waiting.map(|(offsets, _)| range_len(&offsets)).sum()
    }
}
