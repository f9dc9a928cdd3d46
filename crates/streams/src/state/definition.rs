//! The description of a store, which is the same in all of its tasks.

use std::collections::BTreeMap;

use klamm_protocol::ordered::CollectOrdered;

/// The index of a store in its topology.
pub(crate) type StoreId = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreKind {
    KeyValue,
    /// Rows are identified by a key and a window start, and expire by that start.
    Window {
        retention_ms: i64,
        /// Rows are grouped into segments of this much time, and sorted by key within each segment.
        segment_ms: i64,
        /// Whether a put adds a row even if its key and start exist.
        retains_duplicates: bool,
    },
    /// The buffer of a suppression.
    Buffer,
}

impl StoreKind {
    /// Returns the name of the kind in messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::KeyValue => "key-value",
            Self::Window { .. } => "window",
            Self::Buffer => "buffer",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct StoreDefinition {
    pub(crate) name: String,
    pub(crate) kind: StoreKind,
    /// Whether an operator of the DSL maintains the store, rather than a processor.
    pub(crate) is_table: bool,
    pub(crate) is_in_memory: bool,
    /// Whether the record cache holds back the store's updates.
    pub(crate) is_cached: bool,
    pub(crate) has_changelog: bool,
    /// The settings of the changelog topic that the application has overridden.
    pub(crate) topic_configs: BTreeMap<String, String>,
}

impl StoreDefinition {
    /// Returns a fingerprint of the store. Local state with a different fingerprint cannot be reused.
    pub(crate) fn fingerprint(&self) -> String {
        let layout = match self.kind {
            StoreKind::Window { retention_ms, segment_ms, .. } => format!(" {retention_ms} {segment_ms}"),
            StoreKind::KeyValue | StoreKind::Buffer => String::new(),
        };
        format!("{} {} {}{layout}", self.name, self.kind.name(), self.has_changelog)
    }

    /// Returns the settings that Java gives the changelog topic by default.
    pub(crate) fn default_topic_configs(&self, additional_retention_ms: i64) -> BTreeMap<String, String> {
        let configs = match self.kind {
            StoreKind::KeyValue | StoreKind::Buffer => vec![("cleanup.policy", "compact".to_owned())],
            StoreKind::Window { retention_ms, retains_duplicates, .. } => vec![
                ("cleanup.policy", if retains_duplicates { "delete" } else { "compact,delete" }.to_owned()),
                ("retention.ms", retention_ms.saturating_add(additional_retention_ms).to_string()),
            ],
        };
        configs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect_ordered()
    }
}
