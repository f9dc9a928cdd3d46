//! The security settings of one listener, and the files that they refer to. A listener-prefixed key takes
//! precedence over the plain key.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use axum::http::Uri;
use klamm_cluster::config::{ConfigLayers, broker_definitions, split_list};
use klamm_config::secrets::redact_embedded;
use klamm_log::disk::Disk;
use klamm_security::sasl::Mechanism;
use klamm_util::ordered::CollectOrdered;

/// A system's entire CA bundle is about a twentieth of this size.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// A setting that would make a listener insecure or unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct SecurityError {
    /// The key to change.
    pub key: String,
    /// A description of the problem. It never contains a secret.
    pub problem: String,
}

/// All inputs to a listener's security. If two values are equal, nothing needs to be reloaded.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct SecurityConfigs {
    pub(super) name: String,
    layers: ConfigLayers,
    /// The contents of each file, by path.
    files: BTreeMap<String, Result<Vec<u8>, String>>,
    pub(super) jaas_file: Option<String>,
    pub(super) java_properties: BTreeMap<String, String>,
}

impl SecurityConfigs {
    /// Collects the settings and reads the files. This may block.
    pub(super) fn read(
        name: &str,
        layers: &ConfigLayers,
        jaas_file: Option<&Path>,
        java_properties: BTreeMap<String, String>,
        disk: &dyn Disk,
    ) -> Self {
        let jaas_file = jaas_file.map(|path| path.display().to_string());
        let mut this = Self { jaas_file, java_properties, ..Self::without_files(name, layers) };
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

    /// Collects the settings alone. The result must not be used to open a store.
    pub(super) fn without_files(name: &str, layers: &ConfigLayers) -> Self {
        Self {
            name: name.to_owned(),
            layers: layers.clone(),
            files: BTreeMap::new(),
            jaas_file: None,
            java_properties: BTreeMap::new(),
        }
    }

    /// Returns `key` with this listener's prefix.
    pub(super) fn prefixed(&self, key: &str) -> String {
        format!("listener.name.{}.{key}", self.name.to_lowercase())
    }

    /// Returns the value that is set specifically for this listener.
    pub(super) fn listener_override(&self, key: &str) -> Option<&str> {
        self.layers.text(&self.prefixed(key)).map(str::trim)
    }

    /// Returns the effective value, or `None` if it is empty.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        let default = || broker_definitions().get(key)?.default;
        self.listener_override(key)
            .or_else(|| self.layers.text(key))
            .or_else(default)
            .map(str::trim)
            .filter(|text| !text.is_empty())
    }

    /// Returns the effective key for a mechanism: prefixed with the mechanism's name if the listener sets
    /// that key, and otherwise `key` itself.
    pub(super) fn mechanism_key(&self, mechanism: Mechanism, key: &str) -> String {
        let prefixed_key = format!("{}.{key}", mechanism.name().to_lowercase());
        if self.listener_override(&prefixed_key).is_some() { prefixed_key } else { key.to_owned() }
    }

    pub(super) fn is(&self, key: &str, value: &str) -> bool {
        self.get(key).is_some_and(|text| text.eq_ignore_ascii_case(value))
    }

    pub(super) fn list(&self, key: &str) -> Vec<String> {
        split_list(self.get(key).unwrap_or_default())
    }

    /// Returns the contents of the file at `path`, which is the value of `key`.
    pub(super) fn file(&self, key: &str, path: &str) -> Result<&[u8], SecurityError> {
        self.files[path].as_deref().map_err(|error| self.error(key, format!("cannot read {path}: {error}")))
    }

    /// Creates an error about the JAAS options of `mechanism`.
    pub(super) fn jaas_error(&self, mechanism: Mechanism, problem: impl ToString) -> SecurityError {
        let key = self.prefixed(&format!("{}.sasl.jaas.config", mechanism.name().to_lowercase()));
        SecurityError { key, problem: problem.to_string() }
    }

    /// Creates an error that names the form of `key` that is in effect.
    pub(super) fn error(&self, key: &str, problem: impl std::fmt::Display) -> SecurityError {
        let problem = redact_embedded(&problem.to_string(), self.get(key).unwrap_or_default());
        match self.listener_override(key) {
            Some(_) => SecurityError { key: self.prefixed(key), problem },
            None => {
                SecurityError { key: key.to_owned(), problem: format!("{problem} (listener {})", self.name) }
            }
        }
    }
}

/// Checks that an identity provider's URL is valid and protected. `threat` is what an attacker could do otherwise.
pub(super) fn check_provider_url(
    configs: &SecurityConfigs,
    key: &str,
    url: &str,
    threat: &str,
) -> Result<(), SecurityError> {
    let parsed = url.parse::<Uri>().unwrap_or_default();
    let host = parsed.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let allow = "klamm.sasl.jwks.allow.cleartext";

    match parsed.scheme_str() {
        Some("https") => Ok(()),
        Some("http") if is_loopback || configs.is(allow, "true") => Ok(()),
        Some("http") => Err(configs.error(
            key,
            format!("over http, an attacker on the network could {threat}; use https, or set {allow}=true"),
        )),
        _ => Err(configs.error(key, "is not a URL; write it as https://… or file:/…")),
    }
}
