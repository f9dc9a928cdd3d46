//! What is remembered of one share partition, and what names it.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};

use crate::runs::Runs;

/// The start offset of a share partition that nobody has fetched from: `share.auto.offset.reset` decides.
pub const NO_START: Offset = Offset(-1);
/// A delivery complete count that nobody knows.
pub const UNKNOWN_COUNT: i32 = -1;

/// Names a share partition. As text it is the key by which its coordinator is found (T2).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShareKey {
    /// The share group.
    pub group: Arc<str>,
    /// The topic.
    pub topic: TopicId,
    /// Its partition.
    pub partition: PartitionIndex,
}

impl ShareKey {
    /// Reads `group:topicId:partition`, from the right: a group's id may hold colons.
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

/// Neighbouring offsets that have come equally far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateBatch {
    /// Which.
    pub offsets: Range<Offset>,
    /// 0 available, 2 acknowledged, 3 archiving, 4 archived.
    pub delivery_state: i8,
    /// How often they were delivered.
    pub delivery_count: i16,
}

/// Two records and two messages have a struct of their own for it.
macro_rules! state_batches {
    ($($module:ident::$name:ident),*) => {$(
        impl From<&klamm_protocol::messages::$module::$name> for StateBatch {
            fn from(batch: &klamm_protocol::messages::$module::$name) -> Self {
                Self {
                    offsets: Offset(batch.first_offset)..Offset(batch.last_offset.saturating_add(1)),
                    delivery_state: batch.delivery_state,
                    delivery_count: batch.delivery_count,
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

/// How far a group is with a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Everything below is done with; or [`NO_START`].
    pub start_offset: Offset,
    /// How many offsets from the start on are done with, too (KIP-1226); or [`UNKNOWN_COUNT`].
    pub delivery_complete_count: i32,
    /// Where it is read, all that is known; where it is written, what has changed.
    pub batches: Vec<StateBatch>,
}

impl Progress {
    /// Nothing from `start_offset` on was delivered.
    #[must_use]
    pub fn at(start_offset: Offset) -> Self {
        let delivery_complete_count = if start_offset == NO_START { UNKNOWN_COUNT } else { 0 };
        Self { start_offset, delivery_complete_count, batches: Vec::new() }
    }

    /// How many offsets below `log_end` are still to be worked off, if that is known.
    #[must_use]
    pub fn lag(&self, log_end: Offset) -> Option<i64> {
        let done = self.start_offset.0.saturating_add(self.delivery_complete_count.into());
        (self.start_offset.0 >= 0 && self.delivery_complete_count >= 0).then(|| log_end.0.max(done) - done)
    }
}

/// A share partition's progress, with the epochs that fence who writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareState {
    /// Set by each initialization.
    pub state_epoch: i32,
    /// Of the partition's leader.
    pub leader_epoch: LeaderEpoch,
    /// How far the group is.
    pub progress: Progress,
}

impl Default for ShareState {
    fn default() -> Self {
        Self { state_epoch: 0, leader_epoch: LeaderEpoch(0), progress: Progress::at(NO_START) }
    }
}

/// State batches, merged (T4): delivery count and state, in the order in which they decide.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Merged(Runs<Option<(i16, i8)>>);

impl Merged {
    pub(super) fn merge(&mut self, start: Offset, batches: impl IntoIterator<Item = StateBatch>) {
        self.0.raise_start(start);
        for StateBatch { offsets, delivery_state, delivery_count } in batches {
            self.0.extend_to(offsets.end, None);
            self.0.change(offsets, |_, known| known.max(Some((delivery_count, delivery_state))));
        }
    }

    pub(super) fn batches<B: From<StateBatch>>(&self) -> Vec<B> {
        let batch = |(offsets, known): (_, Option<_>)| {
            let (delivery_count, delivery_state) = known?;
            Some(StateBatch { offsets, delivery_state, delivery_count }.into())
        };
        self.0.iter().filter_map(batch).collect()
    }
}
