//! Divides the partitions of one leader among its fetchers. Each fetcher has a connection of its own, and serves one lane.
//!
//! - Partitions that are committed by a flush are apart from those that are not, because a fetcher waits for its flushes.
//! - Each of the two kinds is spread over `num.replica.fetchers` groups.
//! - The coordinators' topics have a group of their own, so that commits do not wait while a flood has filled the journal.
//! - Within a group, the partitions that are catching up are apart from those that are in sync. In a shared response,
//!   `acks=all` would wait for their bulk data to be sent and flushed.
//!
//! A lane has a fetcher only while it has partitions, or is offered some.
//!
//! **Invariant:** only the fetcher that has a partition gives it away, and only between two of its fetches. A partition
//! is therefore never in two requests at once.
//!
//! Producers may wait for a partition that is in sync, so it must not sit idle while its new fetcher waits for a
//! response. It is first offered, and handed over only once that fetcher has switched to short waits.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_cluster::controller::is_internal;
use klamm_storage::partition::{ErrorThrottle, Partition};
use klamm_storage::shared::{Key, Partitions};
use klamm_util::sync::Poison;
use tokio::sync::Notify;

/// The partitions that one fetcher copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) group: Group,
    pub(super) is_in_sync: bool,
}

/// A pair of lanes, between which a partition moves when it falls behind or catches up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    is_flushed: bool,
    /// This is `None` for the coordinators' topics.
    number: Option<u32>,
}

/// What a fetcher is to do next.
pub(super) struct Share {
    /// All partitions of the leader.
    pub(super) all: Partitions,
    /// The partitions for the fetcher's next request.
    pub(super) partitions: Partitions,
    /// Whether a partition is about to change lanes, so that the request must not wait long.
    pub(super) is_handing_over: bool,
}

/// The state that the fetchers of one leader share.
pub(super) struct Lanes {
    state: Mutex<State>,
    /// Wakes the fetchers that are not fetching, because a lane has gained a partition or an offer.
    pub(super) changed: Notify,
    /// All fetchers fail together when their leader does, which is worth one warning.
    pub(super) warnings: ErrorThrottle,
    /// Notified when a lane needs a fetcher.
    unserved: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// The leader's partitions when they were last divided.
    all: Partitions,
    owners: BTreeMap<Key, Lane>,
    lanes: BTreeMap<Lane, LaneState>,
    /// Whether a lane has gained a partition or an offer, and no fetcher has been woken yet.
    has_changed: bool,
}

#[derive(Default)]
struct LaneState {
    partitions: Partitions,
    /// The lanes to which this one wants to hand partitions.
    offers_to: BTreeSet<Lane>,
    /// Whether the fetcher's current request has a short wait, because of an offer.
    is_expecting: bool,
    has_fetcher: bool,
}

impl Group {
    /// Returns the group for a partition, if there are `count` of each kind. A topic's partitions take turns.
    pub(super) fn of(partition: &Partition, count: NonZeroU32) -> Self {
        // The partitions of one leader have regular indexes, such as every third one. Multiplying by the golden ratio
        // spreads any such series evenly.
        const GOLDEN_RATIO: u32 = 0x9e37_79b9;
        let position = (partition.topic_id.0.0 as u32)
            .wrapping_add(partition.index.0.cast_unsigned().wrapping_mul(GOLDEN_RATIO));
        let number = ((u64::from(position) * u64::from(count.get())) >> 32) as u32;
        let number = (!is_internal(&partition.topic)).then_some(number);
        Self { is_flushed: partition.commits_by_flushing(), number }
    }
}

impl Lane {
    fn of(partition: &Partition, count: NonZeroU32) -> Self {
        Self { group: Group::of(partition, count), is_in_sync: !partition.is_catching_up() }
    }
}

impl Lanes {
    pub(super) fn new(unserved: Arc<Notify>) -> Self {
        Self { state: Mutex::default(), changed: Notify::new(), warnings: ErrorThrottle::default(), unserved }
    }

    /// Returns the lanes for which the caller must start a fetcher.
    pub(super) fn take_unserved(
        &self,
        followed: impl FnOnce() -> Partitions,
        count: NonZeroU32,
    ) -> Vec<Lane> {
        let mut state = self.state();
        state.add_new_partitions(followed(), count);
        if std::mem::take(&mut state.has_changed) {
            self.changed.notify_waiters();
        }

        let unserved = state.lanes.iter_mut().filter(|(_, lane_state)| !lane_state.has_fetcher);
        let take = |(lane, lane_state): (&Lane, &mut LaneState)| {
            lane_state.has_fetcher = true;
            *lane
        };
        unserved.map(take).collect()
    }

    /// Returns the share of `lane`, or `None` if its fetcher must exit. The fetcher must have no request in flight.
    pub(super) fn share(
        &self,
        lane: Lane,
        followed: impl FnOnce() -> Partitions,
        count: NonZeroU32,
    ) -> Option<Share> {
        let mut state = self.state();
        // With an older list than another fetcher's, this one would drop a partition that it has just been given.
        state.add_new_partitions(followed(), count);
        let share = state.share(lane, count);

        if std::mem::take(&mut state.has_changed) {
            self.changed.notify_waiters();
            self.unserved.notify_one();
        }
        share
    }

    /// Returns whether another lane wants to hand a partition to this one.
    pub(super) fn has_offer(&self, lane: Lane) -> bool {
        self.state().has_offer(lane)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unpoisoned()
    }
}

impl State {
    fn add_new_partitions(&mut self, all: Partitions, count: NonZeroU32) {
        if all.ptr_eq(&self.all) {
            return;
        }

        for (key, partition) in &all {
            if !self.owners.contains_key(key) {
                // Every partition starts in the in-sync lane, whose fetcher interrupts its wait for a new partition.
                self.give(Lane { group: Group::of(partition, count), is_in_sync: true }, *key, partition);
            }
        }
        self.all = all;
    }

    fn give(&mut self, to: Lane, key: Key, partition: &Arc<Partition>) {
        self.owners.insert(key, to);
        self.lanes.entry(to).or_default().partitions.insert(key, partition.clone());
        self.has_changed = true;
    }

    fn has_offer(&self, lane: Lane) -> bool {
        self.lanes.values().any(|other| other.offers_to.contains(&lane))
    }

    fn share(&mut self, lane: Lane, count: NonZeroU32) -> Option<Share> {
        let mut own = self.lanes.remove(&lane).expect("a lane with a fetcher has a state");
        let offered_before = std::mem::take(&mut own.offers_to);
        let all = self.all.clone();

        for (key, known) in &own.partitions.clone() {
            let Some(partition) = all.get(key) else {
                own.partitions.remove(key);
                self.owners.remove(key);
                continue;
            };

            let wanted = Lane::of(partition, count);
            let is_awaited = || self.lanes.get(&wanted).is_some_and(|other| other.is_expecting);
            if wanted != lane && (!wanted.is_in_sync || is_awaited()) {
                own.partitions.remove(key);
                self.give(wanted, *key, partition);
                continue;
            }

            if wanted != lane {
                own.offers_to.insert(wanted);
            }
            // A partition that has moved to another log directory is a new object.
            if !Arc::ptr_eq(known, partition) {
                own.partitions.insert(*key, partition.clone());
            }
        }

        for receiver in own.offers_to.difference(&offered_before) {
            self.lanes.entry(*receiver).or_default();
            self.has_changed = true;
        }
        own.is_expecting = self.has_offer(lane);
        if own.partitions.is_empty() && !own.is_expecting {
            return None;
        }

        let is_handing_over = own.is_expecting || !own.offers_to.is_empty();
        let share = Share { all, partitions: own.partitions.clone(), is_handing_over };
        self.lanes.insert(lane, own);
        Some(share)
    }
}

#[cfg(test)]
mod tests {
    use klamm_cluster::config::Durability;
    use klamm_log::disk::MemoryDisk;
    use klamm_storage::testing::{directory_on, partition_in};
    use proptest::prelude::*;

    use super::*;

    fn partitions(indexes: impl Iterator<Item = i32>, durability: impl Fn(i32) -> Durability) -> Partitions {
        let disk = MemoryDisk::new();
        let dir = directory_on(&disk);
        let created = indexes.map(|index| partition_in(&dir, &disk, index, durability(index)));
        created.map(|partition| ((partition.topic_id, partition.index), partition)).collect()
    }

    fn count(number: u32) -> NonZeroU32 {
        NonZeroU32::new(number).expect("the count is positive")
    }

    #[test]
    fn the_partitions_of_one_leader_are_spread_evenly() {
        for (broker_count, fetcher_count) in [(1, 2), (2, 2), (3, 3), (4, 4), (6, 4)] {
            let mut sizes = BTreeMap::<Group, u32>::new();
            for partition in
                partitions((0..).step_by(broker_count).take(60), |_| Durability::Flushed).values()
            {
                *sizes.entry(Group::of(partition, count(fetcher_count))).or_default() += 1;
            }
            assert!(sizes.values().all(|size| size.abs_diff(60 / fetcher_count) <= 3), "{sizes:?}");
        }
    }

    proptest! {
        /// Each step sets the number of fetchers, removes some partitions, and lets one fetcher take its share.
        #[test]
        fn a_partition_is_never_in_two_requests_and_ends_up_in_its_own_lane(
            steps in prop::collection::vec((1..4_u32, 0..8_usize, any::<prop::sample::Index>()), 1..40),
        ) {
            let durability = |index| if index % 3 == 0 { Durability::PageCache } else { Durability::Flushed };
            let every = partitions(0..8, durability);
            let lanes = Lanes::new(Arc::default());
            let mut requests = BTreeMap::<Lane, Partitions>::new();

            let mut step = |fetchers: u32, all: &Partitions, choose: &dyn Fn(usize) -> usize| {
                let started = lanes.take_unserved(|| all.clone(), count(fetchers));
                for lane in started {
                    assert!(requests.insert(lane, Partitions::new()).is_none(), "a lane has one fetcher");
                }

                let lane = *requests.keys().nth(choose(requests.len())).expect("a partition is always followed");
                requests.remove(&lane);
                if let Some(share) = lanes.share(lane, || all.clone(), count(fetchers)) {
                    let mut in_flight = requests.values().flat_map(Partitions::keys);
                    assert!(!in_flight.any(|key| share.partitions.contains_key(key)));
                    requests.insert(lane, share.partitions);
                }
                requests.clone()
            };
            for (fetchers, removed, choice) in steps {
                step(fetchers, &every.skip(removed), &|len| choice.index(len));
            }

            let settled = (0..100).map(|turn| step(2, &every, &|len| turn % len)).last().expect("there were turns");
            for (key, partition) in &every {
                prop_assert!(settled[&Lane::of(partition, count(2))].contains_key(key));
            }
        }
    }
}
