//! Decides how each partition of a journal round becomes durable. This module does no I/O.
//!
//! The journal saves flushes, but its bytes are written twice, so large appends bypass it. The others wait if it is full. That
//! limits producers to the rate of the checkpoints, which is higher than that of flushing each file in each round.
//!
//! **Invariant:** a coordinator never waits for a checkpoint, and a quiet producer only after its share of the journal is full.

/// A partition with more new bytes is large. A default Java producer has at most 80 KiB in flight for a partition.
const LARGE_BYTES: u32 = 96 << 10;
/// Large partitions bypass the journal if they have this much together. Less does not pay for another flush.
pub(super) const BYPASS_BYTES_MIN: u32 = 256 << 10;
/// The most that one round copies, which bounds its buffer. With its padding, that fits into 8 MiB.
const ROUND_BYTES_MAX: u32 = (8 << 20) - 8_192;
/// The size of an entry's header in the journal.
const ENTRY_BYTES: u32 = 24;
/// The last part of a half is reserved, and is one in this many. Quiet producers may use the first half of that.
const RESERVED_SHARE: u32 = 16;
/// Producers are quiet if each of their partitions, and all of those together, have at most this many new bytes.
const QUIET_BYTES_MAX: u32 = 8 << 10;
const QUIET_ROUND_BYTES_MAX: u64 = 64 << 10;

/// What happens to a partition of a journal round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Journal,
    /// Its own files are flushed.
    Bypass,
    /// It is part of the next journal round, because this one is full.
    NextRound,
    /// It is part of the first journal round after the next checkpoint has begun.
    AfterCheckpoint,
}

/// The state of the journal when a round begins.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) half_bytes: u32,
    pub(super) free_bytes: u32,
    /// False while checkpoints fail, for example for lack of file descriptors.
    pub(super) will_grow: bool,
}

/// Chooses the routes of one round's partitions, one after the other.
pub(super) struct Router {
    room: Room,
    used_bytes: u32,
    do_large_bypass: bool,
    are_small_quiet: bool,
}

impl Router {
    /// `sizes` are the new bytes of all partitions that a copy would make durable.
    pub(super) fn new(room: Room, sizes: impl Iterator<Item = u32>) -> Self {
        let mut large_bytes = 0;
        let mut small_bytes = 0;
        for bytes in sizes {
            large_bytes += u64::from(if bytes > LARGE_BYTES { bytes } else { 0 });
            small_bytes += u64::from(if bytes <= QUIET_BYTES_MAX { bytes } else { 0 });
        }
        Self {
            room,
            used_bytes: 0,
            do_large_bypass: large_bytes >= BYPASS_BYTES_MIN.into(),
            are_small_quiet: small_bytes <= QUIET_ROUND_BYTES_MAX,
        }
    }

    /// Returns the route of the next partition, which has `bytes` to copy.
    pub(super) fn route(&mut self, bytes: u32, is_coordinator: impl Fn() -> bool) -> Route {
        let Room { half_bytes, free_bytes, will_grow } = self.room;
        let reserved_bytes = half_bytes / RESERVED_SHARE;
        let entry_bytes = bytes.saturating_add(ENTRY_BYTES);
        let could_ever_fit = entry_bytes <= (half_bytes - reserved_bytes).min(ROUND_BYTES_MAX);
        if !could_ever_fit || bytes > LARGE_BYTES && self.do_large_bypass {
            return Route::Bypass;
        }

        let end = self.used_bytes + entry_bytes;
        if end > ROUND_BYTES_MAX {
            return Route::NextRound;
        }
        let is_quiet = bytes <= QUIET_BYTES_MAX && self.are_small_quiet;
        let kept_bytes = if is_quiet { reserved_bytes / 2 } else { reserved_bytes };
        if end + kept_bytes <= free_bytes || end <= free_bytes && is_coordinator() {
            self.used_bytes = end;
            Route::Journal
        } else if will_grow && !is_coordinator() {
            Route::AfterCheckpoint
        } else {
            Route::Bypass
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Route::{AfterCheckpoint, Bypass, Journal};
    use super::*;

    const HALF_BYTES: u32 = 32 << 20;

    fn routes(free_bytes: u32, will_grow: bool, partitions: &[(u32, bool)]) -> Vec<Route> {
        let room = Room { half_bytes: HALF_BYTES, free_bytes, will_grow };
        let mut router = Router::new(room, partitions.iter().map(|(bytes, _)| *bytes));
        partitions.iter().map(|(bytes, is_coordinator)| router.route(*bytes, || *is_coordinator)).collect()
    }

    #[test]
    fn large_partitions_bypass_the_journal_only_together() {
        let of_producers = |sizes: &[u32]| {
            routes(HALF_BYTES, true, &Vec::from_iter(sizes.iter().map(|kib| (kib << 10, false))))
        };
        assert_eq!(of_producers(&[80; 4]), [Journal; 4]);
        assert_eq!(of_producers(&[200, 80]), [Journal; 2]);
        assert_eq!(of_producers(&[130, 80, 130]), [Bypass, Journal, Bypass]);
    }

    #[test]
    fn a_flood_waits_and_leaves_the_last_space_to_quiet_producers_and_coordinators() {
        let round = [(50_000, false), (100, false), (100, true)];
        assert_eq!(routes(2 << 20, true, &round), [AfterCheckpoint, Journal, Journal]);
        assert_eq!(routes(1 << 20, true, &round), [AfterCheckpoint, AfterCheckpoint, Journal]);
        assert_eq!(routes(0, true, &round), [AfterCheckpoint, AfterCheckpoint, Bypass]);
        assert_eq!(routes(0, false, &round), [Bypass; 3]);
        assert_eq!(routes(2 << 20, true, &[(1_000, false); 100]), [AfterCheckpoint; 100]);
    }

    proptest! {
        #[test]
        fn a_round_fits_and_an_empty_journal_makes_progress(
            free_bytes in prop_oneof![0..=HALF_BYTES, Just(HALF_BYTES)],
            partitions in prop::collection::vec((prop_oneof![0..100_000_u32, any::<u32>()], any::<bool>()), 1..400),
        ) {
            let routes = routes(free_bytes, true, &partitions);
            let mut copied_bytes = 0;
            for (route, (bytes, is_coordinator)) in routes.iter().zip(partitions) {
                copied_bytes += if *route == Journal { bytes + ENTRY_BYTES } else { 0 };
                prop_assert!(*route != AfterCheckpoint || !is_coordinator && free_bytes < HALF_BYTES);
            }
            prop_assert!(copied_bytes <= free_bytes.min(ROUND_BYTES_MAX));
            prop_assert!(routes[0] != Route::NextRound);
        }
    }
}
