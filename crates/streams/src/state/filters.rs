//! Bloom filters of the keys in each segment of a store.
//!
//! A join scans the windows of one key for every record, and most of those scans find nothing. The engine's own filters
//! help only with whole keys, so an empty scan would search every memtable and every level of the tree.
//!
//! The filters are kept only in memory. They say nothing about the segments that were on disk when the store was opened,
//! or about a segment that has too many keys.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The size of a segment's first filter. When a filter is full, another one of twice the size is added.
const WORDS_MIN: usize = 64;
/// The size of a segment's last filter. All its filters together then take 256 KiB, and hold 130,000 keys.
const WORDS_MAX: usize = 16 << 10;
/// With four bits for each of this many keys in a word, about one lookup in 200 finds a key that is not there.
const KEYS_PER_WORD: usize = 4;

pub(super) struct KeyFilters {
    /// The first segment of which every key has been added.
    first_segment: i64,
    segments: BTreeMap<i64, Segment>,
}

struct Segment {
    /// Only the last filter receives keys. There is none once the segment has too many keys.
    filters: Vec<Vec<u64>>,
    /// The number of keys in the last filter.
    key_count: usize,
}

impl KeyFilters {
    /// Creates the filters of a store that has no rows from `first_segment` on.
    pub(super) fn new(first_segment: i64) -> Self {
        Self { first_segment, segments: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, segment: i64, key: &[u8]) {
        if segment < self.first_segment {
            return;
        }
        let empty = || Segment { filters: vec![vec![0; WORDS_MIN]], key_count: 0 };
        let segment = self.segments.entry(segment).or_insert_with(empty);
        let probe = Probe::of(key);
        if segment.may_contain(probe) {
            return;
        }
        let last = segment.filters.last_mut().expect("a segment without filters may contain any key");
        let word_count = last.len();
        last[probe.word % word_count] |= probe.bits;
        segment.key_count += 1;
        if segment.key_count == word_count * KEYS_PER_WORD {
            segment.key_count = 0;
            if word_count == WORDS_MAX {
                segment.filters.clear();
            } else {
                segment.filters.push(vec![0; 2 * word_count]);
            }
        }
    }

    /// Returns the first of `segments` to which `key` may have been added.
    pub(super) fn first_with(&self, segments: RangeInclusive<i64>, key: &[u8]) -> Option<i64> {
        if segments.is_empty() || !self.covers(*segments.start()) {
            return segments.min();
        }
        let probe = Probe::of(key);
        self.segments
            .range(segments)
            .find(|(_, segment)| segment.may_contain(probe))
            .map(|(number, _)| *number)
    }

    /// Returns whether every key of `segment` has been added.
    pub(super) fn covers(&self, segment: i64) -> bool {
        segment >= self.first_segment
    }

    /// Frees the filters of the segments before `segment`.
    pub(super) fn forget_before(&mut self, segment: i64) {
        self.first_segment = self.first_segment.max(segment);
        self.segments = self.segments.split_off(&segment);
    }
}

impl Segment {
    fn may_contain(&self, probe: Probe) -> bool {
        let has_bits = |filter: &Vec<u64>| filter[probe.word % filter.len()] & probe.bits == probe.bits;
        self.filters.is_empty() || self.filters.iter().any(has_bits)
    }
}

/// The bits of a key. They are all in one word, so that a lookup reads one cache line of each filter.
#[derive(Clone, Copy)]
struct Probe {
    word: usize,
    bits: u64,
}

impl Probe {
    fn of(key: &[u8]) -> Self {
        let hash = xxhash_rust::xxh3::xxh3_64(key);
        let bits = [0, 6, 12, 18].into_iter().fold(0, |bits, shift| bits | 1 << (hash >> shift & 63));
        Self { word: (hash >> 32) as usize, bits }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_added_key_is_found_and_few_others_are() {
        let mut filters = KeyFilters::new(1);
        let found_count = |filters: &KeyFilters, segment, keys: std::ops::Range<u32>| {
            keys.filter(|key| filters.first_with(segment..=segment, &key.to_be_bytes()).is_some()).count()
        };
        (0..50_000_u32).for_each(|key| filters.add(1, &key.to_be_bytes()));
        assert_eq!(found_count(&filters, 1, 0..50_000), 50_000);
        assert!(found_count(&filters, 1, 50_000..60_000) < 600);
        assert_eq!([0, 2].map(|segment| found_count(&filters, segment, 0..10)), [10, 0]);

        (50_000..200_000_u32).for_each(|key| filters.add(1, &key.to_be_bytes()));
        assert_eq!(found_count(&filters, 1, 0..210_000), 210_000, "a full segment may contain any key");
    }
}
