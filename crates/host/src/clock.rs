//! Protects a node from its own system clock.
//!
//! A monotonic clock that counts sleep carries a reference time forward. On a single node, that is the time at which the process
//! started, or that of a later jump which has lasted. A long gap since the previous process counts as such a jump.
//! In a cluster it is the median of all clocks, which one wrong clock cannot move, and it replaces the system's time while
//! the two disagree. Data never expires by a later time than the reference.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};

use klamm_protocol::time::{BootMs, Clocks, MonoMs, WallMs};

/// Clocks that differ by less than this agree. It is well above the time that a heartbeat may take.
const TOLERANCE_MS: u64 = 10_000;

/// Decides when a node without other nodes accepts that its clock has jumped forward. A virtual machine that was paused and a
/// clock that was set after booting look the same as a mistake, except that nobody undoes them.
#[derive(Debug, Default)]
pub struct JumpProbation {
    /// The size of the current jump, and when it was first seen.
    first_seen: Option<(u64, MonoMs)>,
}

impl JumpProbation {
    /// The largest jump that a running node accepts, and the largest gap that a starting one trusts. If it was a
    /// mistake, records expire this much too early.
    const JUMP_MS_MAX: i64 = 24 * 3_600_000;
    /// How long the operator has to undo a jump. Sleep does not count.
    pub const LENGTH_MS: u64 = 3_600_000;

    /// Returns whether a clock that is ahead by `skew_ms` is accepted if it stays so.
    #[must_use]
    pub fn covers(clock: &ReferenceClock, skew_ms: i64) -> bool {
        (1..=Self::JUMP_MS_MAX).contains(&skew_ms) || clock.is_from_last_run()
    }

    /// Puts the time at startup on probation if it is long after the end of the `last_run`. The node may really have been
    /// off, so such a gap is accepted in the end, whatever its size.
    pub fn begin_after(last_run: WallMs, clock: &ReferenceClock, system: WallMs, boot: BootMs) {
        if system.0.saturating_sub(last_run.0) > Self::JUMP_MS_MAX {
            clock.restart_at(last_run, boot);
            clock.is_from_last_run.store(true, Relaxed);
        }
    }

    /// Makes the system's time the reference if its jump has lasted long enough, and then returns the size of the jump. Call
    /// this periodically.
    pub fn check(
        &mut self,
        clock: &ReferenceClock,
        system: WallMs,
        boot: BootMs,
        now: MonoMs,
    ) -> Option<u64> {
        let earlier = self.first_seen.take();
        let skew_ms = clock.skew_ms(system, boot);
        if clock.is_from_last_run() && skew_ms <= Self::JUMP_MS_MAX {
            // The clock has been corrected to a time that a start would have trusted.
            clock.restart_at(system, boot);
            return None;
        }

        let jump_ms = Self::covers(clock, skew_ms).then_some(skew_ms.unsigned_abs())?;
        let same = earlier.filter(|(earlier_ms, _)| earlier_ms.abs_diff(jump_ms) < TOLERANCE_MS);
        let (first_ms, seen_at) = same.unwrap_or((jump_ms, now));
        if now.since_ms(seen_at) < Self::LENGTH_MS {
            self.first_seen = Some((first_ms, seen_at));
            return None;
        }

        clock.restart_at(system, boot);
        Some(jump_ms)
    }
}

/// The reference time of a node. Its fields are offsets from the monotonic clock.
#[derive(Debug)]
pub struct ReferenceClock {
    estimate_ms: AtomicI64,
    /// The earliest time that may be right. It is below the estimate if two nodes disagree, and no third one decides.
    earliest_ms: AtomicI64,
    is_from_cluster: AtomicBool,
    is_from_last_run: AtomicBool,
    is_unknown: AtomicBool,
}

impl ReferenceClock {
    pub(crate) fn new(system: WallMs, now: BootMs) -> Self {
        let offset_ms = offset_ms(system, now);
        Self {
            estimate_ms: offset_ms.into(),
            earliest_ms: offset_ms.into(),
            is_from_cluster: false.into(),
            is_from_last_run: false.into(),
            is_unknown: false.into(),
        }
    }

    /// Adopts the range in which the cluster's time lies. `None` means that there is no other clock to compare with.
    /// With [`WallMs::ANY`], no records expire until the time is known.
    pub fn adopt(&self, cluster_time: Option<RangeInclusive<WallMs>>, now: BootMs) {
        let estimate = read(&self.estimate_ms, now);
        // A disagreement is not settled by the other node going away.
        let last_earliest =
            if self.is_unknown.load(Relaxed) { estimate } else { read(&self.earliest_ms, now) };
        let (earliest, latest) =
            cluster_time.clone().map_or((last_earliest, estimate), RangeInclusive::into_inner);
        self.estimate_ms.store(offset_ms(estimate.max(earliest).min(latest), now), Relaxed);
        self.earliest_ms.store(offset_ms(earliest, now), Relaxed);
        self.is_from_cluster.store(cluster_time.is_some(), Relaxed);
        self.is_unknown.store(cluster_time == Some(WallMs::ANY), Relaxed);
    }

    /// Returns whether the reference comes from other nodes.
    pub fn is_from_cluster(&self) -> bool {
        self.is_from_cluster.load(Relaxed)
    }

    /// Returns whether the reference continues the time of the previous process.
    pub fn is_from_last_run(&self) -> bool {
        self.is_from_last_run.load(Relaxed)
    }

    /// Returns how far the system's clock is ahead of the reference, or 0 if the two agree.
    pub fn skew_ms(&self, system: WallMs, now: BootMs) -> i64 {
        let earliest = (!self.is_unknown.load(Relaxed)).then_some(&self.earliest_ms);
        let mut references = [&self.estimate_ms].into_iter().chain(earliest).map(|offset| read(offset, now));
        references.find(|reference| !agree(system, *reference)).map_or(0, |reference| system.0 - reference.0)
    }

    /// Makes `system` the reference.
    pub fn restart_at(&self, system: WallMs, now: BootMs) {
        self.is_from_last_run.store(false, Relaxed);
        self.estimate_ms.store(offset_ms(system, now), Relaxed);
        self.earliest_ms.store(offset_ms(system, now), Relaxed);
    }

    pub(crate) fn correct(&self, system: WallMs, now: impl FnOnce() -> BootMs) -> WallMs {
        let estimate = self.is_from_cluster().then(|| read(&self.estimate_ms, now()));
        estimate.filter(|estimate| !agree(system, *estimate)).unwrap_or(system)
    }

    pub(crate) fn clocks(&self, system: WallMs, now: BootMs) -> Clocks {
        let wall = self.correct(system, || now);
        let earliest = read(&self.earliest_ms, now);
        Clocks { wall, unadjusted_wall: if agree(wall, earliest) { wall } else { earliest } }
    }
}

fn agree(one: WallMs, other: WallMs) -> bool {
    one.0.abs_diff(other.0) < TOLERANCE_MS
}

fn offset_ms(time: WallMs, now: BootMs) -> i64 {
    time.0.saturating_sub_unsigned(now.0)
}

fn read(offset_ms: &AtomicI64, now: BootMs) -> WallMs {
    WallMs(offset_ms.load(Relaxed)).plus_ms(now.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: BootMs = BootMs(5);
    const BEHIND: WallMs = WallMs(1_000_000);
    const RIGHT: WallMs = WallMs(2_000_000);
    const AHEAD: WallMs = WallMs(3_000_000);

    #[test]
    fn a_single_node_follows_a_jump_but_expires_nothing_by_it() {
        let clock = ReferenceClock::new(RIGHT, NOW);
        assert_eq!(clock.clocks(AHEAD, NOW), Clocks { wall: AHEAD, unadjusted_wall: RIGHT });
        assert_eq!(clock.skew_ms(AHEAD, NOW), 1_000_000);
    }

    #[test]
    fn only_a_small_forward_jump_that_lasts_is_accepted() {
        // Returns the minute in which a clock that is ahead by `ahead(minute)` minutes is accepted.
        let accepted_at = |ahead: fn(u64) -> i64| {
            let clock = ReferenceClock::new(RIGHT, BootMs(0));
            let mut probation = JumpProbation::default();
            (0..3_000).find(|minute| {
                // The machine sleeps for half of the time.
                let now = BootMs(2 * minute * 60_000);
                let system = WallMs(RIGHT.plus_ms(now.0).0 + ahead(*minute) * 60_000);
                let is_accepted = probation.check(&clock, system, now, MonoMs(now.0 / 2)).is_some();
                assert_eq!(
                    clock.clocks(system, now).unadjusted_wall,
                    if is_accepted { system } else { RIGHT.plus_ms(now.0) }
                );
                is_accepted
            })
        };
        assert_eq!(accepted_at(|_| 24 * 60), Some(60));
        assert_eq!(accepted_at(|_| 24 * 60 + 1), None);
        assert_eq!(accepted_at(|minute| if minute < 40 { 480 } else { 500 }), Some(100));
        assert_eq!(accepted_at(|minute| if minute == 40 { 0 } else { 480 }), Some(101));
        assert_eq!(accepted_at(|_| -5), None);
    }

    #[test]
    fn the_cluster_corrects_a_clock_that_was_wrong_from_the_start() {
        for system in [BEHIND, AHEAD] {
            let clock = ReferenceClock::new(system, NOW);
            clock.adopt(Some(WallMs::ANY), NOW);
            assert_eq!(clock.clocks(system, NOW).earlier(), WallMs(0));
            assert_eq!(clock.skew_ms(system, NOW), 0);

            clock.adopt(Some(RIGHT..=RIGHT), NOW);
            assert_eq!(clock.clocks(system, NOW), RIGHT.into());
        }
    }

    #[test]
    fn of_two_clocks_the_earlier_one_decides_only_about_expiry() {
        let clock = ReferenceClock::new(RIGHT, NOW);
        clock.adopt(Some(BEHIND..=RIGHT), NOW);
        assert_eq!(clock.clocks(RIGHT, NOW), Clocks { wall: RIGHT, unadjusted_wall: BEHIND });
    }

    #[test]
    fn the_earlier_of_two_clocks_still_counts_when_its_node_stops() {
        let wrong = WallMs(1_000_000_000);
        let clock = ReferenceClock::new(wrong, BootMs(0));
        clock.adopt(Some(WallMs(5)..=wrong), BootMs(0));
        clock.adopt(None, BootMs(1));
        assert_eq!(clock.clocks(wrong, BootMs(2)).earlier(), WallMs(7));
    }
}
