//! The per-item results of an admin call.

use std::collections::{BTreeMap, btree_map};

use klamm_util::ordered::{CollectOrdered, TryCollectOrdered};

use crate::error::Error;

/// The results of an admin call, with one entry for each requested item.
///
/// A broker may accept some items of a request and reject others, so a call that returns `Ok` can still
/// contain failures. Use [`AdminResults::all`] if every item must succeed, or [`AdminResults::one`] if you requested a single
/// item. To handle failures individually, iterate over the results or use them as a [`BTreeMap`].
///
/// # Examples
///
/// ```no_run
/// use klamm_client::{Admin, Error};
///
/// async fn delete_groups(admin: &Admin) -> Result<(), Error> {
///     for (group, result) in admin.delete_groups(["readers", "writers"]).await? {
///         if let Err(error) = result {
///             eprintln!("could not delete {group}: {error}");
///         }
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use = "individual items may have failed: inspect them, or call `all`"]
pub struct AdminResults<K, T>(pub BTreeMap<K, Result<T, Error>>);

impl<K: Ord, T> AdminResults<K, T> {
    /// Returns the values of all items.
    ///
    /// # Errors
    ///
    /// Returns the error of the first item that failed, in key order.
    pub fn all(self) -> Result<BTreeMap<K, T>, Error> {
        self.into_iter().map(|(key, result)| Ok((key, result?))).try_collect_ordered()
    }

    /// Returns the value of a call that requested a single item.
    ///
    /// # Errors
    ///
    /// Returns the item's error if it failed, and [`Error::Invalid`] if no item was requested.
    pub fn one(self) -> Result<T, Error> {
        let mut first = None;
        for (_, result) in self {
            first.get_or_insert(result?);
        }
        first.ok_or_else(|| Error::Invalid("no item was requested".to_owned()))
    }

    /// Returns the values of the items that succeeded, and discards the errors.
    #[must_use]
    pub fn successes(self) -> BTreeMap<K, T> {
        self.into_iter().filter_map(|(key, result)| Some((key, result.ok()?))).collect_ordered()
    }
}

impl<K, T> std::ops::Deref for AdminResults<K, T> {
    type Target = BTreeMap<K, Result<T, Error>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K, T> IntoIterator for AdminResults<K, T> {
    type Item = (K, Result<T, Error>);
    type IntoIter = btree_map::IntoIter<K, Result<T, Error>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}
