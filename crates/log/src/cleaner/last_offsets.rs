//! A bitmap of the mapped offsets that marks those that are the last offset of their key.
//!
//! The bitmap fits in a core's private cache, whereas the key map causes a cache miss for every record. It
//! can also show that a whole batch is obsolete before any record is read. If a log has very many records per
//! key, the bitmap covers only the first part of the mapped range, and later offsets are looked up in the key
//! map.

use std::ops::{Range, RangeInclusive};

use klamm_protocol::ids::Offset;

const WORD_BITS: u64 = u64::BITS as u64;

pub(super) struct LastOffsets {
    offsets: Range<Offset>,
    words: Vec<u64>,
}

impl LastOffsets {
    /// Creates an empty bitmap for the offsets in `first..end`, limited to the first `offsets_max` of them.
    pub(super) fn new(first: Offset, end: Offset, offsets_max: usize) -> Self {
        let count = usize::try_from(end.0 - first.0).unwrap_or(0).min(offsets_max);
        let words = vec![0; count.div_ceil(WORD_BITS as usize)];
        Self { offsets: first..Offset(first.0 + count as i64), words }
    }

    /// Marks an offset, given relative to the first offset, as the last of its key. Offsets past the end of
    /// the bitmap are ignored.
    pub(super) fn insert(&mut self, relative: u64) {
        if let Some(word) = self.words.get_mut((relative / WORD_BITS) as usize) {
            *word |= 1 << (relative % WORD_BITS);
        }
    }

    /// Returns whether the bitmap covers all of `offsets`.
    pub(super) fn covers(&self, offsets: &RangeInclusive<Offset>) -> bool {
        self.offsets.contains(offsets.start()) && self.offsets.contains(offsets.end())
    }

    /// Returns whether the record at `offset` is the last of its key, or `None` if the bitmap does not cover
    /// it.
    #[inline]
    pub(super) fn is_last(&self, offset: Offset) -> Option<bool> {
        let relative = self.offsets.contains(&offset).then(|| (offset.0 - self.offsets.start.0) as u64)?;
        Some(self.words[(relative / WORD_BITS) as usize] >> (relative % WORD_BITS) & 1 == 1)
    }

    /// Returns whether the bitmap covers all of `offsets` and none of them is the last of its key.
    pub(super) fn are_all_superseded(&self, offsets: &RangeInclusive<Offset>) -> bool {
        if !self.covers(offsets) {
            return false;
        }
        let relative = |offset: &Offset| (offset.0 - self.offsets.start.0) as u64;
        let first = relative(offsets.start());
        let last = relative(offsets.end());
        let from = (first / WORD_BITS) as usize;
        let to = (last / WORD_BITS) as usize;
        (from..=to).all(|at| {
            let mut word = self.words[at];
            if at == from {
                word &= u64::MAX << (first % WORD_BITS);
            }
            if at == to {
                word &= u64::MAX >> (WORD_BITS - 1 - last % WORD_BITS);
            }
            word == 0
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
            #![proptest_config(ProptestConfig::with_cases(60))]
            #[test]
            fn behaves_like_a_bounded_set(
                inserted in proptest::collection::btree_set(0i64..300, 0..20),
                end in 100i64..400,
                offsets_max in 0usize..400,
                ranges in proptest::collection::vec((90i64..410, 0i64..150), 1..20),
            ) {
                let mut last = LastOffsets::new(Offset(100), Offset(end), offsets_max);
                let covered_end = end.min(100 + offsets_max as i64);
    for relative in &inserted { last.insert(*relative as u64); }
                let model: BTreeSet<i64> = inserted.iter().map(|relative| 100 + relative).collect();
                for offset in 90..410 {
                    let expected = (100..covered_end).contains(&offset).then(|| model.contains(&offset));
                    prop_assert_eq!(last.is_last(Offset(offset)), expected, "{}", offset);
                }
                for (first, count) in ranges {
                    let offsets = Offset(first)..=Offset(first + count);
                    let has_all = first >= 100 && first + count < covered_end;
                    prop_assert_eq!(last.covers(&offsets), has_all);
                    let expected = has_all && model.range(first..=first + count).next().is_none();
                    prop_assert_eq!(last.are_all_superseded(&offsets), expected);
                }
            }
        }
}
