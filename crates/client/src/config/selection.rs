//! Lets a library take its own properties out of a set, and pass the others on to its clients.

use super::properties::{Entry, Properties};
use super::values::{Provider, resolved_value};
use crate::error::Error;

impl Properties {
    /// Returns the entries for which `rename` returns a key, under that key.
    #[cfg(any(feature = "streams", feature = "tls"))]
    pub(crate) fn select(&self, rename: &dyn Fn(&str) -> Option<&str>) -> Self {
        let select = |entry: &Entry| Some(Entry { key: rename(&entry.key)?.to_owned(), ..entry.clone() });
        Self { entries: self.entries.iter().filter_map(select).collect() }
    }

    /// Returns the last value of `key`, trimmed and with its references resolved.
    pub(crate) fn resolved(&self, key: &str, provider: Provider<'_>) -> Result<Option<String>, Error> {
        self.last_entry(key).map(|entry| resolved_value(entry, provider)).transpose()
    }

    /// Returns an error about `key` that says where it was set.
    #[cfg(feature = "streams")]
    pub(crate) fn error(&self, key: &str, problem: String) -> Error {
        let origin = self.last_entry(key).and_then(|entry| entry.origin.clone());
        Error::Config { origin, key: key.to_owned(), problem }
    }

    fn last_entry(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().rfind(|entry| entry.key == key)
    }
}
