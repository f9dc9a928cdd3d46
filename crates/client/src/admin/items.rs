//! The items of one admin call, and the values that have arrived for them so far.
//!
//! The request loop identifies an item by its index, so that the loop is not generic. This type maps between those
//! indexes and the caller's keys.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::AdminResults;
use crate::error::Error;

/// The per-item results in one response. An outer error applies to all items of the request.
pub(super) type ItemResults<K, T> = Result<Vec<(K, Result<T, Error>)>, Error>;

pub(super) struct Items<K, T> {
    /// Sorted, without duplicates.
    pub(super) keys: Vec<K>,
    /// One slot for each key.
    values: Mutex<Vec<Option<T>>>,
}

impl<K: Ord + Clone, T> Items<K, T> {
    pub(super) fn new(keys: Vec<K>) -> Self {
        let keys = Vec::from_iter(keys.into_iter().collect_ordered::<BTreeSet<K>>());
        let values = Mutex::new(keys.iter().map(|_| None).collect());
        Self { keys, values }
    }

    pub(super) fn keys_at(&self, indexes: &[usize]) -> Vec<K> {
        indexes.iter().map(|index| self.keys[*index].clone()).collect()
    }

    /// Stores the values of one response, and returns the error, if any, of each requested item.
    ///
    /// Results for keys that the request did not name are ignored. If a key appears twice, the last result counts.
    pub(super) fn record(&self, indexes: &[usize], response: ItemResults<K, T>) -> Vec<Option<Error>> {
        let results = match response {
            Ok(results) => results,
            Err(error) => return vec![Some(error); indexes.len()],
        };
        assert!(indexes.is_sorted(), "the binary search below needs sorted indexes");
        let mut errors = vec![None; indexes.len()];
        let mut values = self.values.lock().ignore_poison();
        for (key, result) in results {
            if let Some(position) = find(indexes, &|index| self.keys[index].cmp(&key)) {
                (values[indexes[position]], errors[position]) = match result {
                    Ok(value) => (Some(value), None),
                    Err(error) => (None, Some(error)),
                };
            }
        }
        fail_missing(indexes, &mut errors, &|index| values[index].is_none());
        errors
    }

    /// Combines the stored values with the final errors, which are keyed by index.
    pub(super) fn finish(&self, mut failures: BTreeMap<usize, Error>) -> AdminResults<K, T> {
        let values = std::mem::take(&mut *self.values.lock().ignore_poison());
        let mut results = BTreeMap::new();
        for (index, value) in values.into_iter().enumerate() {
            let result = match failures.remove(&index) {
                Some(error) => Err(error),
                None => Ok(value.expect("an item without an error has a value")),
            };
            results.insert(self.keys[index].clone(), result);
        }
        AdminResults(results)
    }
}

fn find(indexes: &[usize], compare: &dyn Fn(usize) -> Ordering) -> Option<usize> {
    indexes.binary_search_by(|index| compare(*index)).ok()
}

fn fail_missing(indexes: &[usize], errors: &mut [Option<Error>], is_missing: &dyn Fn(usize) -> bool) {
    for (_, error) in indexes.iter().zip(errors).filter(|(index, _)| is_missing(**index)) {
        error.get_or_insert_with(|| Error::missing_from_response("an item"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requested_items_take_a_value_and_missing_ones_fail() {
        let items = Items::new(vec!["c", "a", "b", "a"]);
        assert_eq!(items.keys, ["a", "b", "c"]);
        let errors = items.record(&[0, 2], Ok(vec![("c", Ok(1)), ("b", Ok(2)), ("x", Ok(3)), ("c", Ok(4))]));
        assert_eq!(errors, [Some(Error::missing_from_response("an item")), None]);
        assert_eq!(items.record(&[0, 1], Err(Error::Closed)), [Some(Error::Closed), Some(Error::Closed)]);
        assert_eq!(items.record(&[1], Ok(vec![("b", Ok(5))])), [None]);
        let results = items.finish([(0, Error::Closed)].into());
        assert_eq!(Vec::from_iter(results), [("a", Err(Error::Closed)), ("b", Ok(5)), ("c", Ok(4))]);
    }
}
