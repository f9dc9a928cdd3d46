//! Retention: decides which segments to delete because of the log start offset, size or age.
//!
//! The decision is a pure function from segment metadata to a [`HeadTruncation`], which
//! [`crate::Log::truncate_head`] applies. As in Kafka, the oldest segments are deleted first, and the first
//! segment that is retained protects all later ones. The size limit is applied before the age limit. The
//! active segment is included: if every record exceeds a limit, it is rolled and deleted, so that an idle
//! topic becomes empty.
//!
//! This module ignores `cleanup.policy`. The caller passes no limits if the policy does not include `delete`.
//!
//! **Invariants:** only segments that are entirely below the high watermark are deleted. An empty active
//! segment is retained. A segment never expires by age while its timestamp is unknown or in the future.

use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;

/// Limits on how much data a log retains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetentionLimits {
    /// `retention.bytes`, or `None` for no size limit.
    pub bytes_max: Option<u64>,
    /// `retention.ms`, or `None` for no age limit.
    pub age_ms_max: Option<i64>,
}

/// The segments to delete from the head of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeadTruncation {
    /// The log start offset after the deletion.
    pub log_start: Offset,
    /// The number of segments that are already below the log start offset.
    pub below_start: usize,
    /// The number of segments deleted because of `retention.bytes`.
    pub by_size: usize,
    /// The number of segments deleted because of `retention.ms`.
    pub by_age: usize,
    /// Whether all segments are deleted, in which case the active segment must be rolled first.
    pub rolls_active: bool,
    /// The timestamp of the first retained segment, if it is in the future and an age limit applies.
    pub future_timestamp: Option<i64>,
    /// The generation of the view that this decision is based on.
    pub(crate) generation: u64,
}

/// The segment metadata that retention needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentMetadata {
    pub base_offset: Offset,
    pub size_bytes: u32,
}

/// The offsets that limit which segments can be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OffsetBounds {
    pub log_start: Offset,
    pub high_watermark: Offset,
    pub end: Offset,
}

impl HeadTruncation {
    /// Returns the total number of segments to delete.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.below_start + self.by_size + self.by_age
    }
}

/// Decides which of `segments` to delete. They are ordered oldest first, and the last one is the active
/// segment.
///
/// `largest_timestamp` is called in segment order, and only for segments whose age affects the result. It
/// returns `None` if the timestamp is unknown.
pub(crate) fn decide<E>(
    limits: &RetentionLimits,
    bounds: &OffsetBounds,
    segments: &[SegmentMetadata],
    now: WallMs,
    mut largest_timestamp: impl FnMut(usize) -> Result<Option<i64>, E>,
) -> Result<HeadTruncation, E> {
    let next_base = |index: usize| segments.get(index + 1).map(|next| next.base_offset);
    let is_deletable = |index: usize| match segments.get(index) {
        None => false,
        Some(segment) => match next_base(index) {
            Some(next) => next <= bounds.high_watermark,
            None => segment.size_bytes > 0 && bounds.end <= bounds.high_watermark,
        },
    };
    let mut decision = HeadTruncation::default();
    let mut count = 0;
    while is_deletable(count) && next_base(count).is_some_and(|next| next <= bounds.log_start) {
        count += 1;
    }
    decision.below_start = count;

    let size_bytes: u64 = segments[count..].iter().map(|segment| u64::from(segment.size_bytes)).sum();
    let mut excess_bytes = limits.bytes_max.and_then(|max| size_bytes.checked_sub(max));
    while is_deletable(count) {
        excess_bytes = excess_bytes.and_then(|excess| excess.checked_sub(segments[count].size_bytes.into()));
        if excess_bytes.is_none() {
            break;
        }
        count += 1;
    }
    decision.by_size = count - decision.below_start;

    while let Some(age_ms_max) = limits.age_ms_max
        && is_deletable(count)
        && let Some(timestamp) = largest_timestamp(count)?
    {
        decision.future_timestamp = (timestamp > now.0).then_some(timestamp);
        if now.0.saturating_sub(timestamp) <= age_ms_max {
            break;
        }
        count += 1;
    }
    decision.by_age = count - decision.below_start - decision.by_size;

    decision.rolls_active = count > 0 && count == segments.len();
    let first_kept = segments.get(count).map_or(bounds.end, |segment| segment.base_offset);
    decision.log_start = if count > 0 { first_kept.max(bounds.log_start) } else { bounds.log_start };
    Ok(decision)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Copy, Debug)]
    struct TestSegment {
        offsets: u8,
        size_bytes: u32,
        timestamp: Option<i64>,
    }

    fn any_segment() -> impl Strategy<Value = TestSegment> {
        let timestamp = proptest::option::weighted(0.9, -100i64..1100);
        (1u8..5, prop_oneof![1 => Just(0u32), 6 => 1u32..50], timestamp)
            .prop_map(|(offsets, size_bytes, timestamp)| TestSegment { offsets, size_bytes, timestamp })
    }

    /// A reference model that runs Kafka's retention passes in sequence and actually removes segments from a
    /// list.
    struct Model {
        segments: Vec<(i64, TestSegment)>,
        log_start: i64,
        high_watermark: i64,
        end: i64,
        removed: usize,
        rolled: bool,
    }

    impl Model {
        fn pass(&mut self, should_delete: impl Fn(&Self, &(i64, TestSegment), Option<i64>) -> bool) -> usize {
            let mut count = 0;
            while let Some(first) = self.segments.first() {
                let next = self.segments.get(1).map(|(base, _)| *base);
                let is_empty_active = next.is_none() && first.1.size_bytes == 0;
                let is_below = next.unwrap_or(self.end) <= self.high_watermark;
                if !is_below || is_empty_active || !should_delete(self, first, next) {
                    break;
                }
                if next.is_none() {
                    let empty = TestSegment { offsets: 0, size_bytes: 0, timestamp: None };
                    self.segments.push((self.end, empty));
                    self.rolled = true;
                }
                self.segments.remove(0);
                self.log_start = self.log_start.max(self.segments[0].0);
                self.removed += 1;
                count += 1;
            }
            count
        }
    }

    proptest! {
        #[test]
        fn deletes_the_same_segments_as_kafkas_retention_passes(
            generated in proptest::collection::vec(any_segment(), 1..8),
            start in 0i64..20,
            watermark_lag in 0i64..6,
            bytes_max in proptest::option::of(0u64..200),
            age_ms_max in proptest::option::of(0i64..1000),
        ) {
            let now = 1000;
            let mut end = 10;
            let segments: Vec<(i64, TestSegment)> = generated.iter().enumerate().map(|(index, segment)| {
                let base = end;
                let is_empty_active = index + 1 == generated.len() && segment.size_bytes == 0;
                end += if is_empty_active { 0 } else { i64::from(segment.offsets) };
                (base, *segment)
            }).collect();
            let high_watermark = (end - watermark_lag).max(10);
            let log_start = (10 + start).min(high_watermark);
            let metadata: Vec<SegmentMetadata> = segments.iter()
                .map(|(base, s)| SegmentMetadata { base_offset: Offset(*base), size_bytes: s.size_bytes })
                .collect();
            let bounds = OffsetBounds {
                log_start: Offset(log_start),
                high_watermark: Offset(high_watermark),
                end: Offset(end),
            };
            let limits = RetentionLimits { bytes_max, age_ms_max };
            let lookup = |index: usize| Ok::<_, ()>(segments[index].1.timestamp);
            let decision = decide(&limits, &bounds, &metadata, WallMs(now), lookup).unwrap();

            let mut naive =
                Model { segments: segments.clone(), log_start, high_watermark, end, removed: 0, rolled: false };
            let below_start = naive.pass(|log, _, next| next.is_some_and(|next| next <= log.log_start));
            let by_size = naive.pass(|log, (_, first), _| {
                let size: u64 = log.segments.iter().map(|(_, s)| u64::from(s.size_bytes)).sum();
                bytes_max.is_some_and(|max| size >= max + u64::from(first.size_bytes))
            });
            let by_age = naive.pass(|_, (_, first), _| {
                age_ms_max.is_some_and(|max| first.timestamp.is_some_and(|at| now - at > max))
            });
            prop_assert_eq!(
                (decision.below_start, decision.by_size, decision.by_age),
                (below_start, by_size, by_age)
            );
            prop_assert_eq!(decision.segment_count(), naive.removed);
            prop_assert_eq!(decision.log_start.0, naive.log_start);
            prop_assert_eq!(decision.rolls_active, naive.rolled);
            prop_assert!(decision.log_start <= bounds.high_watermark);
        }
    }

    fn run_retention(limits: RetentionLimits, segments: &[(i64, u32, i64)], end: i64) -> HeadTruncation {
        let metadata: Vec<_> = segments
            .iter()
            .map(|(base, size_bytes, _)| SegmentMetadata {
                base_offset: Offset(*base),
                size_bytes: *size_bytes,
            })
            .collect();
        let bounds = OffsetBounds { log_start: Offset(0), high_watermark: Offset(end), end: Offset(end) };
        let lookup = |index: usize| Ok::<_, ()>(Some(segments[index].2));
        decide(&limits, &bounds, &metadata, WallMs(1000), lookup).unwrap()
    }

    fn by_age(age_ms_max: i64) -> RetentionLimits {
        RetentionLimits { age_ms_max: Some(age_ms_max), ..RetentionLimits::default() }
    }

    #[test]
    fn segment_at_the_age_limit_is_retained_and_future_timestamps_are_reported() {
        assert_eq!(run_retention(by_age(100), &[(0, 9, 900), (5, 9, 1000)], 9).segment_count(), 0);
        let one = run_retention(by_age(99), &[(0, 9, 900), (5, 9, 1001)], 9);
        assert_eq!((one.by_age, one.log_start, one.future_timestamp), (1, Offset(5), Some(1001)));
        assert!(run_retention(by_age(0), &[(0, 9, i64::MAX)], 9).future_timestamp.is_some());
        assert_eq!(run_retention(by_age(0), &[(0, 9, i64::MIN)], 9).segment_count(), 1);
    }

    #[test]
    fn size_retention_never_shrinks_the_log_below_the_limit() {
        let by_size = |max| RetentionLimits { bytes_max: Some(max), ..RetentionLimits::default() };
        let segments = [(0, 10, 0), (5, 10, 0), (9, 5, 0)];
        assert_eq!(run_retention(by_size(16), &segments, 12).by_size, 0);
        assert_eq!(run_retention(by_size(15), &segments, 12).by_size, 1);
        let all = run_retention(by_size(0), &segments, 12);
        assert_eq!((all.by_size, all.rolls_active, all.log_start), (3, true, Offset(12)));
    }
}
