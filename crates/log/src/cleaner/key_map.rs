//! Maps each key in the dirty section of a log to its last offset, using 20 bytes per slot.
//!
//! Once the map is built, [`KeyMap::last_offsets`] turns it into a bitmap of those offsets. Most records can
//! then be filtered by their offset alone, without another key lookup.
//!
//! A slot holds a 128-bit hash of the key and a 32-bit offset relative to the start of the dirty section.
//! (Kafka uses a 16-byte MD5 hash and an 8-byte offset.) The table uses open addressing with linear probing
//! and Robin Hood ordering, so a lookup ends early even at a load factor of 0.9. Memory is only touched as
//! keys are inserted.
//!
//! **Invariant:** the map covers every record from `first` to [`KeyMap::latest`]. It is not used to filter
//! later records.

use std::ops::Range;

use klamm_protocol::ids::Offset;

use super::last_offsets::LastOffsets;
use siphasher::sip128::SipHasher24;

/// The size of one slot.
pub(super) const SLOT_BYTES: usize = 20;
/// The memory that is set aside per slot for [`LastOffsets`]. One byte covers eight offsets.
const OFFSETS_BYTES: usize = 1;
/// The minimum number of slots. A smaller map could not hold even one key within the load factor.
const SLOTS_MIN: usize = 16;

/// The number of slots that are prefetched together, which is more than the number of cache misses that a
/// core can have in flight. In a large map every lookup is a cache miss, and without prefetching, waiting for
/// these misses takes half of the cleaning time.
const PREFETCH_KEYS: usize = 32;

/// Four words of hash, followed by the relative offset plus one. A last word of 0 marks a free slot.
type Slot = [u32; SLOT_BYTES / 4];
/// The position of the offset in a [`Slot`]. The words before it are the hash.
const OFFSET_WORD: usize = 4;

pub(super) struct KeyMap {
    slots: Vec<Slot>,
    count: usize,
    count_max: usize,
    first: Offset,
    latest: Offset,
    /// Each cleaning has its own hash key. A collision would lose a record. With a billion keys, the probability of that
    /// is about 2^-69, and an attacker cannot cause one without knowing the hash key.
    hash: SipHasher24,
}

impl KeyMap {
    /// Creates a map for the offsets in `dirty` that uses at most `bytes_max` bytes and fills at most
    /// `load_factor` of its slots.
    pub(super) fn new(bytes_max: u64, load_factor: f64, dirty: &Range<Offset>, hash_key: u128) -> Self {
        let load_factor = if load_factor > 0.0 && load_factor < 1.0 { load_factor } else { 0.9 };
        // There cannot be more keys than offsets.
        let offsets = usize::try_from(dirty.end.0.saturating_sub(dirty.start.0)).unwrap_or(0);
        let slots_needed = (offsets as f64 / load_factor) as usize + SLOTS_MIN;
        let affordable = usize::try_from(bytes_max).unwrap_or(usize::MAX) / (SLOT_BYTES + OFFSETS_BYTES);
        let slots = slots_needed.min(affordable).max(SLOTS_MIN);
        Self {
            slots: vec![[0; SLOT_BYTES / 4]; slots],
            count: 0,
            count_max: ((slots as f64 * load_factor) as usize).clamp(1, slots - 1),
            first: dirty.start,
            latest: Offset(dirty.start.0 - 1),
            hash: SipHasher24::new_with_key(&hash_key.to_le_bytes()),
        }
    }

    /// Prefetches the slots in which `keys` will be looked up, many at a time.
    pub(super) fn prefetch<'k>(&self, mut keys: impl Iterator<Item = &'k [u8]>) {
        let mut hashes = [0; PREFETCH_KEYS];
        loop {
            let mut count = 0;
            for (hash, key) in hashes.iter_mut().zip(&mut keys) {
                *hash = hash_of(&self.hash, key)[0];
                count += 1;
            }
            self.touch(hashes[..count].iter().copied());
            if count < PREFETCH_KEYS {
                return;
            }
        }
    }

    fn touch(&self, hashes: impl Iterator<Item = u64>) {
        let seen = hashes.fold(0, |seen, hash| {
            let slot = &self.slots[self.home(hash)];
            // A slot may span two cache lines, so read both ends.
            seen ^ slot[0] ^ slot[OFFSET_WORD]
        });
        // The loads exist only to fill the cache, so they must not be optimised away.
        std::hint::black_box(seen);
    }

    /// Inserts records in order and marks their offsets as covered. Returns `false` if the map is full. In
    /// that case the map's coverage ends just before the first record that was not inserted.
    pub(super) fn put_all<'k>(
        &mut self,
        mut records: impl Iterator<Item = (Option<&'k [u8]>, Offset)>,
    ) -> bool {
        let mut pending = [(None, Offset(0)); PREFETCH_KEYS];
        loop {
            let mut count = 0;
            for (pending_entry, (key, offset)) in pending.iter_mut().zip(&mut records) {
                *pending_entry = (key.map(|key| hash_of(&self.hash, key)), offset);
                count += 1;
            }
            let pending = &pending[..count];
            self.touch(pending.iter().filter_map(|(hash, _)| Some((*hash)?[0])));
            for (hash, offset) in pending {
                if let Some(hash) = hash
                    && !self.put_hashed(*hash, *offset)
                {
                    return false;
                }
                self.cover(*offset);
            }
            if count < PREFETCH_KEYS {
                return true;
            }
        }
    }

    /// Returns the set of covered offsets that are the last offset of their key.
    pub(super) fn last_offsets(&self) -> LastOffsets {
        let offsets_max = self.slots.len() * OFFSETS_BYTES * 8;
        let mut last = LastOffsets::new(self.first, Offset(self.latest.0 + 1), offsets_max);
        for slot in self.slots.iter().filter(|slot| slot[OFFSET_WORD] != 0) {
            last.insert(u64::from(slot[OFFSET_WORD]) - 1);
        }
        last
    }

    /// Inserts the record at `offset`. Returns `false`, and leaves the map unchanged, if the record does not
    /// fit.
    fn put_hashed(&mut self, hash: [u64; 2], offset: Offset) -> bool {
        let Some(relative) =
            u32::try_from(offset.0 - self.first.0).ok().and_then(|delta| delta.checked_add(1))
        else {
            return false;
        };

        let mut slot = to_slot(hash, relative);
        let mut at = self.home(hash[0]);
        let mut distance = 0;
        let mut is_carrying_new_key = true;
        loop {
            let occupant = self.slots[at];
            if is_carrying_new_key
                && occupant[OFFSET_WORD] != 0
                && occupant[..OFFSET_WORD] == slot[..OFFSET_WORD]
            {
                self.slots[at][OFFSET_WORD] = occupant[OFFSET_WORD].max(relative);
                return true;
            }

            if occupant[OFFSET_WORD] == 0 {
                if self.count == self.count_max {
                    return false;
                }
                self.slots[at] = slot;
                self.count += 1;
                return true;
            }

            let occupant_distance = self.distance(&occupant, at);
            if occupant_distance < distance {
                // The key is not in the map. Displace the entry that is closer to its home slot.
                if is_carrying_new_key && self.count == self.count_max {
                    return false;
                }
                is_carrying_new_key = false;
                self.slots[at] = slot;
                slot = occupant;
                distance = occupant_distance;
            }

            at = self.next_slot(at);
            distance += 1;
        }
    }

    /// Returns the last offset of `key`, if the key is in the map.
    pub(super) fn get(&self, key: &[u8]) -> Option<Offset> {
        let hash = hash_of(&self.hash, key);
        let target = to_slot(hash, 0);
        let mut at = self.home(hash[0]);
        let mut distance = 0;
        loop {
            let occupant = &self.slots[at];
            if occupant[OFFSET_WORD] == 0 || self.distance(occupant, at) < distance {
                return None;
            }
            if occupant[..OFFSET_WORD] == target[..OFFSET_WORD] {
                return Some(Offset(self.first.0 + i64::from(occupant[OFFSET_WORD]) - 1));
            }
            at = self.next_slot(at);
            distance += 1;
        }
    }

    /// Returns the last offset that the map covers. If it covers none, this is just below the dirty section.
    pub(super) fn latest(&self) -> Offset {
        self.latest
    }

    /// Records that all offsets up to and including `offset` have been mapped.
    pub(super) fn cover(&mut self, offset: Offset) {
        self.latest = self.latest.max(offset);
    }

    /// Returns the fraction of the slots that is in use.
    pub(super) fn utilization(&self) -> f64 {
        self.count as f64 / self.slots.len() as f64
    }

    /// Returns the number of keys in the map.
    pub(super) fn key_count(&self) -> u64 {
        self.count as u64
    }

    #[inline]
    fn home(&self, hash: u64) -> usize {
        ((u128::from(hash) * self.slots.len() as u128) >> 64) as usize
    }

    #[inline]
    fn distance(&self, slot: &Slot, at: usize) -> usize {
        let home = self.home(u64::from(slot[0]) << 32 | u64::from(slot[1]));
        if at >= home { at - home } else { at + self.slots.len() - home }
    }

    #[inline]
    fn next_slot(&self, at: usize) -> usize {
        if at + 1 == self.slots.len() { 0 } else { at + 1 }
    }
}

#[inline]
fn hash_of(hasher: &SipHasher24, key: &[u8]) -> [u64; 2] {
    hasher.hash(key).as_u64().into()
}

#[inline]
fn to_slot(hash: [u64; 2], relative: u32) -> Slot {
    [(hash[0] >> 32) as u32, hash[0] as u32, (hash[1] >> 32) as u32, hash[1] as u32, relative]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn map(bytes: u64, end: i64) -> KeyMap {
        KeyMap::new(bytes, 0.9, &(Offset(100)..Offset(end)), 7)
    }

    impl KeyMap {
        pub(in crate::cleaner) fn put(&mut self, key: &[u8], offset: Offset) -> bool {
            self.put_all(std::iter::once((Some(key), offset)))
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]
        #[test]
        fn behaves_like_a_btree_map(keys in proptest::collection::vec(0u16..400, 0..900)) {
            // The first size is too small for all possible keys, and the second holds all of them.
            for bytes in [100 * 21, 1000 * 21] {
                let mut map = map(bytes, 2000);
                let mut model = BTreeMap::new();
                for (n, key) in keys.iter().enumerate() {
                    let offset = Offset(100 + n as i64);
                    let is_put = map.put(&key.to_be_bytes(), offset);
                    let fits = model.contains_key(key) || model.len() < map.count_max;
                    prop_assert_eq!(is_put, fits);
                    if is_put {
                        model.insert(*key, offset);
                    }
                }

                for key in 0u16..400 {
                    prop_assert_eq!(map.get(&key.to_be_bytes()), model.get(&key).copied());
                }
                prop_assert_eq!(map.key_count() as usize, model.len());

                let last: BTreeSet<Offset> = model.values().copied().collect();
                let offsets = map.last_offsets();
                let end = map.latest().0.min(99 + 8 * map.slots.len() as i64);
                for offset in (100..=end).map(Offset) {
                    prop_assert_eq!(offsets.is_last(offset), Some(last.contains(&offset)));
                }
                prop_assert_eq!(offsets.is_last(Offset(end + 1)), None);
            }
        }
    }

    #[test]
    fn put_all_covers_only_the_records_that_fit() {
        let mut map = KeyMap::new(0, 0.9, &(Offset(100)..Offset(2000)), 7);
        let keys: Vec<[u8; 1]> = (0..40).map(|n| [n]).collect();
        let records = |key_of: fn(usize) -> Option<usize>| {
            let keys = &keys;
            (0..40).map(move |n| (key_of(n).map(|at| &keys[at][..]), Offset(100 + n as i64)))
        };
        assert!(!map.put_all(records(|n| (n != 3).then_some(n))));
        assert_eq!((map.key_count(), map.latest()), (14, Offset(114)), "one record has no key");
        assert_eq!(map.last_offsets().is_last(Offset(103)), Some(false));
        assert!(map.put_all(records(|n| Some(n % 3)).skip(15)));
        assert_eq!(map.latest(), Offset(139));
        assert!(map.put(&keys[0], Offset(101)));
        assert_eq!(map.get(&keys[0]), Some(Offset(139)), "an earlier offset does not replace a later one");
    }

    #[test]
    fn size_is_bounded_by_the_memory_limit_and_the_offset_range() {
        assert_eq!(map(21_000, i64::from(u32::MAX)).slots.len(), 1000);
        assert!(map(1 << 30, 100 + 90).slots.len() <= 100 + SLOTS_MIN);
        assert_eq!(map(0, 1000).slots.len(), SLOTS_MIN);
        assert_eq!(std::mem::size_of::<Slot>(), SLOT_BYTES);
    }

    #[test]
    fn rejects_offsets_that_overflow_a_slot() {
        let mut map = map(20_000, i64::MAX);
        assert!(map.put(b"a", Offset(100)));
        assert!(map.put(b"a", Offset(100 + i64::from(u32::MAX) - 1)));
        assert!(!map.put(b"a", Offset(100 + i64::from(u32::MAX))));
        assert_eq!(map.get(b"a"), Some(Offset(100 + i64::from(u32::MAX) - 1)));
    }
}
