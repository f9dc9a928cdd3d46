//! The direction of a migration, and the checks that only a node's own code can perform.

use std::collections::BTreeMap;
use std::path::Path;

use clap::ValueEnum;

use super::findings::Level;

/// The product that the nodes are to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// Replace Kafka with Klamm.
    Klamm,
    /// Go back from Klamm to Kafka.
    Kafka,
}

/// The binary implements this, because the client commands do not depend on the broker.
pub trait NodeChecks {
    /// Returns why Klamm does not support a feature level, if it does not.
    fn unsupported_feature(&self, name: &str, level: i16) -> Option<String>;

    /// Checks a setting that Kafka has stored for a topic.
    fn topic_setting(&self, key: &str, value: &str) -> Vec<(Level, String)>;

    /// Checks the settings that a Kafka node on `host` has reported. `has_peers` is true unless it is the only node.
    fn settings(
        &self,
        settings: &BTreeMap<String, String>,
        host: &str,
        has_peers: bool,
    ) -> Vec<(Level, String)>;

    /// Checks the configuration file of a node on this machine, and the files and directories that it names.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    fn local_node(&self, file: &Path, target: Target) -> anyhow::Result<Vec<(Level, String)>>;
}
