//! The keys of one listener, its own before the plain ones, and the files that they name.

use std::collections::BTreeMap;
use std::path::Path;

use klamm_cluster::config::{ConfigLayers, broker_definitions, split_list};
use klamm_log::disk::Disk;
use klamm_protocol::ordered::CollectOrdered;
use klamm_security::sasl::Mechanism;

use crate::config::secrets::without_embedded;

/// A system's whole bundle of authorities has a twentieth.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// A setting by which a listener would not be safe, or would not work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct SecurityError {
    /// The key to change.
    pub key: String,
    /// What is wrong; never a secret.
    pub problem: String,
}

/// Everything that a listener's security is made of: while it is equal, nothing has changed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Keys {
    pub(super) name: String,
    layers: ConfigLayers,
    /// By path.
    files: BTreeMap<String, Result<Vec<u8>, String>>,
    pub(super) jaas_file: Option<String>,
    pub(super) java_properties: BTreeMap<String, String>,
}

impl Keys {
    /// Reads the files; may block.
    pub(super) fn read(
        name: &str,
        layers: &ConfigLayers,
        jaas_file: Option<&Path>,
        java_properties: BTreeMap<String, String>,
        disk: &dyn Disk,
    ) -> Self {
        let jaas_file = jaas_file.map(|path| path.display().to_string());
        let mut this = Self {
            name: name.to_owned(),
            layers: layers.clone(),
            files: BTreeMap::new(),
            jaas_file,
            java_properties,
        };
        let paths = [
            this.get("ssl.keystore.location"),
            this.get("ssl.truststore.location"),
            this.jaas_file.as_deref(),
        ];
        let read = |path: &str| {
            (
                path.to_owned(),
                disk.read_file(Path::new(path), FILE_BYTES_MAX).map_err(|error| error.to_string()),
            )
        };
        this.files = paths.into_iter().flatten().map(read).collect_ordered();
        this
    }

    /// The key as this listener's own.
    pub(super) fn prefixed(&self, key: &str) -> String {
        format!("listener.name.{}.{key}", self.name.to_lowercase())
    }

    /// The value that was given for this listener alone.
    pub(super) fn own(&self, key: &str) -> Option<&str> {
        self.layers.text(&self.prefixed(key)).map(str::trim)
    }

    /// The value that counts; `None` if that is empty.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        let default = || broker_definitions().get(key)?.default;
        self.own(key)
            .or_else(|| self.layers.text(key))
            .or_else(default)
            .map(str::trim)
            .filter(|text| !text.is_empty())
    }

    /// The key that counts for one mechanism: with its name in front, if the listener has that.
    pub(super) fn of_mechanism(&self, mechanism: Mechanism, key: &str) -> String {
        let own = format!("{}.{key}", mechanism.name().to_lowercase());
        if self.own(&own).is_some() { own } else { key.to_owned() }
    }

    pub(super) fn is(&self, key: &str, value: &str) -> bool {
        self.get(key).is_some_and(|text| text.eq_ignore_ascii_case(value))
    }

    pub(super) fn list(&self, key: &str) -> Vec<String> {
        split_list(self.get(key).unwrap_or_default())
    }

    /// The bytes of the file at `path`, which `key` names.
    pub(super) fn file(&self, key: &str, path: &str) -> Result<&[u8], SecurityError> {
        self.files[path].as_deref().map_err(|error| self.error(key, format!("cannot read {path}: {error}")))
    }

    /// Blames the key that counts.
    pub(super) fn error(&self, key: &str, problem: impl std::fmt::Display) -> SecurityError {
        let problem = without_embedded(&problem.to_string(), self.get(key).unwrap_or_default());
        match self.own(key) {
            Some(_) => SecurityError { key: self.prefixed(key), problem },
            None => {
                SecurityError { key: key.to_owned(), problem: format!("{problem} (listener {})", self.name) }
            }
        }
    }
}
