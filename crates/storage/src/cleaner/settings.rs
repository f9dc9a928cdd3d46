//! The cleaner's settings, resolved from the current configuration layers.

use klamm_cluster::config::{ConfigLayers, ConfigValue};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct CleanerConfig {
    /// `log.cleaner.threads`: the number of logs cleaned concurrently.
    pub threads: usize,
    /// The memory for one cleaning's key map, which is its share of `log.cleaner.dedupe.buffer.size`.
    pub(crate) map_bytes: u64,
    /// `log.cleaner.io.buffer.load.factor`.
    pub(crate) load_factor: f64,
    /// The size of each of a cleaning's two buffers, which is its share of `log.cleaner.io.buffer.size`.
    pub buffer_bytes: usize,
    /// `log.cleaner.io.max.bytes.per.second`.
    pub bytes_per_second: f64,
    /// `log.cleaner.backoff.ms`.
    pub(crate) backoff_ms: u64,
}

impl CleanerConfig {
    pub(super) fn from_layers(layers: &ConfigLayers) -> Self {
        let integer = |name| layers.integer(name).and_then(|number| u64::try_from(number).ok()).unwrap_or(0);
        let double = |name: &str| match layers.value(name) {
            Some(ConfigValue::Double(number)) => number,
            _ => f64::MAX,
        };
        let threads = integer("log.cleaner.threads").max(1);
        Self {
            threads: usize::try_from(threads).unwrap_or(usize::MAX),
            map_bytes: integer("log.cleaner.dedupe.buffer.size") / threads,
            load_factor: double("log.cleaner.io.buffer.load.factor"),
            buffer_bytes: usize::try_from(integer("log.cleaner.io.buffer.size") / threads / 2)
                .unwrap_or(usize::MAX),
            bytes_per_second: double("log.cleaner.io.max.bytes.per.second"),
            // With a backoff of 0, the cleaner would never pause.
            backoff_ms: integer("log.cleaner.backoff.ms").max(1),
        }
    }

    /// Returns `log.cleaner.enable`. As in Kafka, it is read only at startup.
    pub(super) fn is_enabled(layers: &ConfigLayers) -> bool {
        layers.value("log.cleaner.enable") != Some(ConfigValue::Boolean(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn buffer_sizes_are_divided_among_threads() {
        let defaults = CleanerConfig::from_layers(&ConfigLayers::default());
        assert_eq!((defaults.threads, defaults.map_bytes, defaults.buffer_bytes), (1, 128 << 20, 256 << 10));
        assert_eq!((defaults.backoff_ms, defaults.load_factor), (15_000, 0.9));
        let mut layers = ConfigLayers::default();
        let set = [("log.cleaner.threads", "2"), ("log.cleaner.io.max.bytes.per.second", "1000.5")];
        layers.cluster = Arc::new(set.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        let settings = CleanerConfig::from_layers(&layers);
        assert_eq!((settings.threads, settings.map_bytes, settings.buffer_bytes), (2, 64 << 20, 128 << 10));
        assert_eq!(settings.bytes_per_second, 1000.5);
    }
}
