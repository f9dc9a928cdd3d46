//! A cache that keeps what was used lately, within a weight.
//!
//! Two generations: when the young one is full, the old one goes; what is used moves to the young one.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Shared between threads; values are cloned out.
#[derive(Debug)]
pub struct Recent<K, V> {
    weight_max: usize,
    generations: Mutex<Generations<K, V>>,
}

#[derive(Debug)]
struct Generations<K, V> {
    young: BTreeMap<K, (V, usize)>,
    old: BTreeMap<K, (V, usize)>,
    young_weight: usize,
}

impl<K: Ord, V: Clone> Recent<K, V> {
    /// Holds at most `weight_max`, in the unit that `insert` is given.
    pub fn new(weight_max: usize) -> Self {
        let generations = Generations { young: BTreeMap::new(), old: BTreeMap::new(), young_weight: 0 };
        Self { weight_max, generations: Mutex::new(generations) }
    }

    /// The value, which counts as used.
    pub fn get(&self, key: &K) -> Option<V> {
        let mut all = self.lock();
        if let Some((value, _)) = all.young.get(key) {
            return Some(value.clone());
        }
        let (key, (value, weight)) = all.old.remove_entry(key)?;
        self.keep(&mut all, key, value.clone(), weight);
        Some(value)
    }

    /// Keeps a value, in place of any that the key had.
    pub fn insert(&self, key: K, value: V, weight: usize) {
        self.keep(&mut self.lock(), key, value, weight);
    }

    fn keep(&self, all: &mut Generations<K, V>, key: K, value: V, weight: usize) {
        if all.young_weight + weight > self.weight_max / 2 {
            (all.old, all.young_weight) = (std::mem::take(&mut all.young), 0);
        }
        all.young_weight += weight;
        all.young.insert(key, (value, weight));
    }

    fn lock(&self) -> MutexGuard<'_, Generations<K, V>> {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_used_stays_and_the_rest_goes() {
        let recent = Recent::new(10);
        for key in 0..100 {
            recent.insert(key, key, 1);
            assert_eq!(recent.get(&0), Some(0));
        }
        assert_eq!((recent.get(&89), recent.get(&99)), (None, Some(99)));
    }
}
