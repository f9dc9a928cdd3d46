//! Plans the reset of a group's offsets.

use std::collections::BTreeMap;
use std::ops::Range;

use klamm_client::{Admin, Error, Partitions, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::groups::GroupProgress;
use crate::progress::ResetEffect;
use crate::wording::counted;

/// The start offset and the end offset of each partition.
pub type Bounds = BTreeMap<TopicPartition, Range<i64>>;

/// Where a reset moves a group.
#[derive(Clone, Debug)]
pub enum ResetTarget {
    /// The same position in every partition.
    At(Position),
    /// This many offsets before the end.
    BeforeEnd(i64),
    /// The committed offset plus this number. A partition without a committed offset is left out.
    Shift(i64),
    /// A separate offset for each partition. A partition without one is left out.
    Offsets(BTreeMap<TopicPartition, i64>),
}

/// What a reset does to one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetChange {
    /// The group's offset, if it has one.
    pub old: Option<i64>,
    /// The offset to set.
    pub new: i64,
    /// What that does to the records.
    pub effect: ResetEffect,
    /// Together with `old`, this changes whenever the group finishes a record.
    finished_count: Option<i64>,
}

/// Fetches the start offset and the end offset of each partition.
///
/// # Errors
/// Fails if the offsets of any partition cannot be listed.
pub async fn fetch_bounds(admin: &Admin, partitions: &Partitions) -> Result<Bounds, Error> {
    let (starts, ends) = tokio::try_join!(
        admin.offsets(partitions.clone(), Position::Beginning),
        admin.offsets(partitions.clone(), Position::End)
    )?;
    let ends = ends.all()?;
    let bounds = starts.all()?.into_iter().map(|(partition, start)| {
        let end = ends[&partition];
        (partition, start..end)
    });
    Ok(bounds.collect_ordered())
}

/// Returns the new offsets of the partitions in `bounds`, for a group with the offsets `committed`. They lie within the bounds.
///
/// # Errors
/// Fails if the target is a time, and its offset cannot be looked up in every partition.
pub async fn new_offsets(
    admin: &Admin,
    bounds: &Bounds,
    committed: &BTreeMap<TopicPartition, i64>,
    target: &ResetTarget,
) -> Result<BTreeMap<TopicPartition, i64>, Error> {
    let looked_up = match target {
        ResetTarget::At(Position::Beginning | Position::End | Position::Offset(_)) => BTreeMap::new(),
        ResetTarget::At(position) => {
            admin.offsets(Vec::from_iter(bounds.keys().cloned()), *position).await?.all()?
        }
        _ => BTreeMap::new(),
    };
    let changes = bounds.iter().filter_map(|(partition, bounds)| {
        let old = committed.get(partition).copied();
        let requested = match target {
            ResetTarget::At(Position::Beginning) => bounds.start,
            ResetTarget::At(Position::End) => bounds.end,
            ResetTarget::At(Position::Offset(offset)) => *offset,
            ResetTarget::At(_) => *looked_up.get(partition)?,
            ResetTarget::BeforeEnd(count) => bounds.end - count,
            ResetTarget::Shift(shift) => old?.saturating_add(*shift),
            ResetTarget::Offsets(offsets) => *offsets.get(partition)?,
        };
        // The bounds come from two requests, so the start may have passed the end, which `clamp` would panic on.
        Some((partition.clone(), requested.min(bounds.end).max(bounds.start)))
    });
    Ok(changes.collect_ordered())
}

/// Says what setting the offsets `new` does to a group. `bounds` must have been fetched before `progress`.
#[must_use]
pub fn plan_reset(
    bounds: &Bounds,
    progress: &GroupProgress,
    new: &BTreeMap<TopicPartition, i64>,
) -> ResetPlan {
    let changes = new.iter().map(|(partition, &new)| {
        let log = &bounds[partition];
        let old = progress.get(partition).and_then(Option::as_ref);
        let change = OffsetChange {
            old: old.map(|old| old.offset),
            new,
            effect: old.map(|old| old.effect_of_reset(log, new)).unwrap_or_default(),
            finished_count: old.and_then(|old| old.finished_count(Some(log.end))),
        };
        (partition.clone(), change)
    });
    ResetPlan(changes.collect())
}

/// The change of each partition.
#[derive(Debug)]
pub struct ResetPlan(pub Vec<(TopicPartition, OffsetChange)>);

impl ResetPlan {
    /// Returns the progress that the plan starts from. The plan is true only while that stays the same.
    #[must_use]
    pub fn basis(&self) -> Vec<[Option<i64>; 2]> {
        self.0.iter().map(|(_, change)| [change.old, change.finished_count]).collect()
    }

    /// Describes the effect, as in `skip 1 record and read 7 records again`.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut total = ResetEffect::default();
        for (_, OffsetChange { effect, .. }) in &self.0 {
            total.skipped += effect.skipped;
            total.repeated += effect.repeated;
            total.is_bound |= effect.is_bound;
        }
        let bound = if total.is_bound { "up to " } else { "" };
        let [skipped, repeated] = [total.skipped, total.repeated].map(|count| counted(count, "record"));
        format!("skip {bound}{skipped} and read {bound}{repeated} again")
    }
}
