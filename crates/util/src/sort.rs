//! A stable sort whose machine code all callers share.
//!
//! The standard library compiles its sort again for every element type and comparison, which takes about 0.2 seconds each
//! time. [`SharedSort`] sorts the elements' positions through a `dyn` comparison instead. That allocates and is slower, so code
//! that runs for every record or request uses the standard sort.

use std::cmp::Ordering;

/// Replaces the sorting methods of a slice.
pub trait SharedSort<T> {
    /// Like [`slice::sort`].
    fn shared_sort(&mut self)
    where
        T: Ord;
    /// Like [`slice::sort_by`].
    fn shared_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);
    /// Like [`slice::sort_by_cached_key`]: it computes each key only once.
    fn shared_sort_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> SharedSort<T> for [T] {
    fn shared_sort(&mut self)
    where
        T: Ord,
    {
        self.shared_sort_by(T::cmp);
    }

    fn shared_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let positions = sorted_positions(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        rearrange(positions, &mut |one, other| self.swap(one, other));
    }

    fn shared_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        if self.len() < 2 {
            return;
        }

        let mut keys = Vec::with_capacity(self.len());
        for item in &*self {
            keys.push(key(item));
        }
        let positions = sorted_positions(self.len(), &mut |one, other| keys[one].cmp(&keys[other]));
        rearrange(positions, &mut |one, other| self.swap(one, other));
    }
}

fn sorted_positions(count: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut positions: Vec<usize> = (0..count).collect();
    positions.sort_by(|one, other| compare(*one, *other));
    positions
}

/// Moves the element at `sources[place]` to `place`, for every place, by following each cycle of the permutation once.
fn rearrange(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut place = start;
        loop {
            let source = std::mem::replace(&mut sources[place], place);
            if source == start {
                break;
            }
            swap(place, source);
            place = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn result_matches_the_standard_stable_sort(items: Vec<u8>) {
            let sorted = |sort: fn(&mut [u8])| {
                let mut items = items.clone();
                sort(&mut items);
                items
            };
            prop_assert_eq!(sorted(<[u8]>::sort), sorted(<[u8]>::shared_sort));

            let expected = sorted(|items| items.sort_by_key(|item| item % 8));
            prop_assert_eq!(&expected, &sorted(|items| items.shared_sort_by_key(|item| item % 8)));
            prop_assert_eq!(&expected, &sorted(|items| items.shared_sort_by(|a, b| (a % 8).cmp(&(b % 8)))));
        }
    }
}
