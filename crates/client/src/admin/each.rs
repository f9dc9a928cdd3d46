//! Results by item.

use std::collections::{BTreeMap, btree_map};

use klamm_protocol::ordered::{CollectOrdered, TryCollectOrdered};

use crate::error::Error;

/// A result for each item that was asked about, as a map; half of a batch may be refused.
#[derive(Clone, Debug)]
#[must_use = "single items may have failed: look at them, or call `all`"]
pub struct Each<K, T>(pub BTreeMap<K, Result<T, Error>>);

impl<K: Ord, T> Each<K, T> {
    /// The values, if none has failed.
    ///
    /// # Errors
    /// That of the first item that has.
    pub fn all(self) -> Result<BTreeMap<K, T>, Error> {
        self.into_iter().map(|(key, result)| Ok((key, result?))).try_collect_ordered()
    }

    /// The value of a call for one item.
    ///
    /// # Errors
    /// Its own.
    pub fn one(self) -> Result<T, Error> {
        self.all()?.into_values().next().ok_or_else(|| Error::Invalid("nothing was asked for".to_owned()))
    }

    /// The values of those that have not failed.
    #[must_use]
    pub fn successes(self) -> BTreeMap<K, T> {
        self.into_iter().filter_map(|(key, result)| Some((key, result.ok()?))).collect_ordered()
    }
}

impl<K, T> std::ops::Deref for Each<K, T> {
    type Target = BTreeMap<K, Result<T, Error>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K, T> IntoIterator for Each<K, T> {
    type Item = (K, Result<T, Error>);
    type IntoIter = btree_map::IntoIter<K, Result<T, Error>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}
