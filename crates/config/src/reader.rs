//! Typed access to settings that have already been validated.
//!
//! Nothing is validated here. If a key's definition gives it no value of the requested type, that is a bug in
//! Klamm.

use klamm_cluster::config::{ConfigLayers, ConfigValue};

/// Reads the typed values of validated settings.
pub(super) struct ConfigReader<'a> {
    pub(super) layers: &'a ConfigLayers,
}

impl ConfigReader<'_> {
    pub(super) fn long(&self, key: &str) -> i64 {
        self.layers.integer(key).unwrap_or_else(|| unreachable!("{key} is a number with a default"))
    }

    /// Returns `fallback` if the value is negative.
    pub(super) fn unsigned_or(&self, key: &str, fallback: u64) -> u64 {
        u64::try_from(self.long(key)).unwrap_or(fallback)
    }

    pub(super) fn int(&self, key: &str) -> i32 {
        i32::try_from(self.long(key)).expect("INT values are range-checked when they are parsed")
    }

    pub(super) fn short(&self, key: &str) -> i16 {
        i16::try_from(self.long(key)).expect("SHORT values are range-checked when they are parsed")
    }

    pub(super) fn flag(&self, key: &str) -> bool {
        matches!(self.layers.value(key), Some(ConfigValue::Boolean(true)))
    }

    /// Returns `None` if the value is null or empty.
    pub(super) fn text(&self, key: &str) -> Option<String> {
        match self.layers.value(key) {
            Some(ConfigValue::String(text)) if !text.is_empty() => Some(text),
            _ => None,
        }
    }

    pub(super) fn list(&self, key: &str) -> Option<Vec<String>> {
        match self.layers.value(key) {
            Some(ConfigValue::List(items)) => Some(items),
            _ => None,
        }
    }

    pub(super) fn is_set(&self, key: &str) -> bool {
        self.layers.static_config.contains_key(key)
    }
}
