//! The sources of configuration values. In order of precedence, they are `--set`, the environment and the
//! properties file.
//!
//! This module treats keys as plain names. `load` checks whether a key exists and whether its value is valid.

use std::path::Path;
use std::{collections::BTreeMap, fmt, path::PathBuf};

use klamm_cluster::config::{broker_definition, broker_synonyms};
use klamm_protocol::ids::Uuid;
use klamm_security::jaas;
use klamm_util::sort::SharedSort;

use klamm_util::properties::{MalformedEscape, decode_properties, parse_properties};

/// The prefix of the environment variables from which Bitnami's image takes settings.
pub(super) const BITNAMI_PREFIX: &str = "KAFKA_CFG_";

/// The settings for which Bitnami's image also reads the plain `KAFKA_` variable, and prefers it.
const BITNAMI_ALIASED_KEYS: [&str; 7] = [
    "advertised.listeners",
    "inter.broker.listener.name",
    "listener.security.protocol.map",
    "listeners",
    "log.dirs",
    "node.id",
    "process.roles",
];

/// One of Klamm's container images, which name themselves in the variable `KLAMM_IMAGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Image {
    /// `klamm`, which contains only the binary and has its defaults in a file.
    Slim,
    /// `klamm-kafka`, which has the defaults and the entry points of Apache's, Confluent's and Bitnami's images.
    DropIn,
}

/// Where a value was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// On a line of the properties file.
    File {
        /// The file name, as the operator specified it.
        name: String,
        /// The line number, starting at 1.
        line: usize,
    },
    /// In an environment variable.
    Environment(String),
    /// With `--set`.
    CommandLine,
    /// It is a default of the container image or the start script.
    Default,
}

impl Origin {
    pub(super) fn is_variable(&self) -> bool {
        matches!(self, Self::Environment(_))
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { name, line } => write!(f, "{name}:{line}"),
            Self::Environment(variable) => f.write_str(variable),
            Self::CommandLine => f.write_str("--set"),
            Self::Default => f.write_str("the default"),
        }
    }
}

/// An unparsed value and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawSetting {
    /// The value as it was written.
    pub value: String,
    /// Where the value was set.
    pub origin: Origin,
}

/// The merged settings by key, before they are validated.
pub(super) type RawSettings = BTreeMap<String, RawSetting>;

/// Returns the value of a setting, unless it is unset or blank.
pub(super) fn raw_text<'a>(settings: &'a RawSettings, key: &str) -> Option<&'a str> {
    settings.get(key).map(|setting| setting.value.trim()).filter(|value| !value.is_empty())
}

/// The operator's configuration sources, not yet parsed.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The configuration file's name and content.
    pub file: Option<(String, String)>,
    /// The process environment. `KAFKA_` variables are settings, and providers may refer to any other
    /// variable.
    pub environment: Vec<(String, String)>,
    /// The arguments of `--set`, each `key=value`.
    pub set: Vec<String>,
    /// Reads the files that configuration providers refer to.
    pub read_file: Option<FileReader>,
    /// Whether the process was started under the name of one of Kafka's scripts.
    pub is_kafka_script: bool,
}

/// Reads a whole file.
pub type FileReader = fn(&Path) -> std::io::Result<Vec<u8>>;

/// The reason why a source cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The file is not a valid properties file.
    #[error("{name}: {error}")]
    File {
        /// The file's name.
        name: String,
        /// The syntax error.
        error: MalformedEscape,
    },
    /// An argument of `--set` has no `=`.
    #[error("--set {0}: expected key=value")]
    Argument(String),
}

/// Returns true if `text` has the format of a Kafka cluster ID.
pub fn is_cluster_id(text: &str) -> bool {
    Uuid::parse(text).is_ok()
}

/// Returns true if `text` can serve as a cluster ID, although it may not have the usual format. Kafka's tools accept any text.
pub fn is_free_form_cluster_id(text: &str) -> bool {
    (1..=128).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.+/=".contains(c))
}

/// A variable's value that cannot be a cluster ID.
#[derive(Debug, thiserror::Error)]
#[error(
    "CLUSTER_ID: {0:?} is not a valid cluster id and has no effect; a cluster id has 22 characters, like the \
     output of kafka-storage.sh random-uuid"
)]
pub(super) struct InvalidClusterId(String);

impl Sources {
    /// Returns the container image in which this process runs, if any.
    #[must_use]
    pub fn image(&self) -> Option<Image> {
        match self.variable("KLAMM_IMAGE")? {
            "klamm" => Some(Image::Slim),
            "klamm-kafka" => Some(Image::DropIn),
            _ => None,
        }
    }

    pub(super) fn has_bitnami_variables(&self) -> bool {
        self.environment.iter().any(|(name, _)| name.starts_with(BITNAMI_PREFIX))
    }

    /// Returns the contents of a file, if it can be read.
    pub(super) fn read_text(&self, path: &Path) -> Option<String> {
        decode_properties(&self.read_file?(path).ok()?).ok()
    }

    /// Returns the ID of the node whose data is in `dir`. Data from ZooKeeper mode has none.
    pub(super) fn stored_node_id(&self, dir: &Path) -> Option<i32> {
        let properties = parse_properties(&self.read_text(&dir.join("meta.properties"))?).ok()?;
        properties.iter().find(|property| property.key == "node.id")?.value.trim().parse().ok()
    }

    /// Returns the JAAS file that a JVM would read.
    pub(super) fn jaas_file(&self) -> Option<PathBuf> {
        jaas::file_path(&self.java_properties()).map(PathBuf::from)
    }

    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.environment.iter().find(|(variable, _)| variable == name).map(|(_, value)| value.as_str())
    }

    /// Returns the `-Dname=value` options that Kafka's start script would pass to Java. They name the JAAS
    /// file and fill its placeholders. Strimzi's `OAUTH_*` variables stand for such options.
    pub(super) fn java_properties(&self) -> BTreeMap<String, String> {
        let mut properties = jaas::system_properties(&|name| self.variable(name).map(str::to_owned));
        for (name, value) in self
            .environment
            .iter()
            .filter(|(name, _)| name.starts_with("OAUTH_") || name.starts_with("oauth."))
        {
            properties.entry(name.to_lowercase().replace('_', ".")).or_insert_with(|| value.clone());
        }
        properties
    }

    /// Returns the cluster ID with which Kafka's or Bitnami's container images would format a directory. An
    /// invalid ID is only a warning, because other software uses `CLUSTER_ID` for its own purposes.
    pub(super) fn cluster_id(&self) -> Result<Option<String>, InvalidClusterId> {
        let bitnami_variables = ["KAFKA_CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID"]
            .into_iter()
            .filter(|_| self.has_bitnami_variables());
        let configured = ["CLUSTER_ID"]
            .into_iter()
            .chain(bitnami_variables)
            .find_map(|name| self.variable(name))
            .map(str::trim);
        match configured.filter(|id| !id.is_empty()) {
            Some(id) if !self.accepts_cluster_id(id) => Err(InvalidClusterId(id.to_owned())),
            id => Ok(id.map(str::to_owned)),
        }
    }

    pub(super) fn accepts_cluster_id(&self, id: &str) -> bool {
        is_cluster_id(id) || self.image() == Some(Image::DropIn) && is_free_form_cluster_id(id)
    }

    /// Merges the sources into one value per key. Also returns a warning for each key that is set more than
    /// once in the same source.
    ///
    /// A source with higher precedence also overrides the key's synonyms in other units. For example,
    /// `--set log.retention.hours=1` wins over `log.retention.ms` in the file.
    pub fn merge(&self) -> Result<(BTreeMap<String, RawSetting>, Vec<String>), SourceError> {
        let mut merged: BTreeMap<String, RawSetting> = BTreeMap::new();
        let mut warnings = Vec::new();

        let file = self.file_values()?;
        let mut environment = self.environment_values();
        if let Some(name) = self.file_that_replaces_variables(&file) {
            let ignored: Vec<_> = environment
                .extract_if(.., |(key, _)| broker_definition(key).is_some() && !key.starts_with("klamm."))
                .collect();
            warnings.extend(ignored.iter().map(|(_, setting)| {
                format!(
                    "{} has no effect, because {name} replaces the variables, as in Bitnami's image",
                    setting.origin
                )
            }));
        }

        for layer in [file, environment, self.argument_values()?] {
            let mut layer_values: BTreeMap<String, RawSetting> = BTreeMap::new();
            for (key, setting) in layer {
                let key = with_lowercase_listener(key);
                let origin = setting.origin.clone();
                if let Some(overridden) = layer_values.insert(key.clone(), setting) {
                    warnings.push(format!(
                        "{origin}: {key} is set more than once; the value from {} is ignored",
                        overridden.origin
                    ));
                }
            }

            for key in layer_values.keys() {
                for synonym in synonyms(key) {
                    merged.remove(synonym);
                }
            }
            merged.append(&mut layer_values);
        }
        Ok((merged, warnings))
    }

    /// Returns the file's name if it is a whole configuration that was mounted for Bitnami's image. Variables that had no effect
    /// there must not change its listeners here.
    fn file_that_replaces_variables(&self, values: &[(String, RawSetting)]) -> Option<&str> {
        let (name, _) = self.file.as_ref()?;
        let is_whole = values.iter().any(|(key, _)| key == "listeners");
        (self.image() == Some(Image::DropIn) && name.contains("/bitnami/") && is_whole).then_some(name)
    }

    fn file_values(&self) -> Result<Vec<(String, RawSetting)>, SourceError> {
        let Some((name, content)) = &self.file else { return Ok(Vec::new()) };
        let entries =
            parse_properties(content).map_err(|error| SourceError::File { name: name.clone(), error })?;
        let setting = |line, value| RawSetting { value, origin: Origin::File { name: name.clone(), line } };
        Ok(entries.into_iter().map(|entry| (entry.key, setting(entry.line, entry.value))).collect())
    }

    fn environment_values(&self) -> Vec<(String, RawSetting)> {
        let is_drop_in = self.image() == Some(Image::DropIn);
        let mut settings = Vec::new();
        for (variable, value) in &self.environment {
            if let Some(key) = env_var_to_key(variable) {
                let value = if is_drop_in { as_if_in_a_file(value) } else { value.clone() };
                settings.push((key, RawSetting { value, origin: Origin::Environment(variable.clone()) }));
            }
        }
        // If two variables set the same key, the one that sorts last wins. That is usually Bitnami's, unless it is empty.
        settings.shared_sort_by_key(|(key, setting)| {
            let is_bitnami = setting.origin.to_string().starts_with(BITNAMI_PREFIX);
            let prefers_plain = is_drop_in && BITNAMI_ALIASED_KEYS.contains(&key.as_str());
            (key.clone(), !setting.value.is_empty(), is_bitnami != prefers_plain)
        });
        settings
    }

    fn argument_values(&self) -> Result<Vec<(String, RawSetting)>, SourceError> {
        let split = |argument: &String| match argument.split_once('=') {
            Some((key, value)) if !key.trim().is_empty() => {
                let setting = RawSetting { value: value.to_owned(), origin: Origin::CommandLine };
                Ok((key.trim().to_owned(), setting))
            }
            _ => {
                // The rest of the argument may be a password, so it is left out of the error.
                let key_end =
                    argument.find(|c: char| !c.is_alphanumeric() && c != '.').unwrap_or(argument.len());
                Err(SourceError::Argument(argument[..key_end].to_owned()))
            }
        };
        self.set.iter().map(split).collect()
    }
}

/// Maps an environment variable to a key, as Kafka's container images do: `_` becomes `.`, `__` becomes `_`
/// and `___` becomes `-`. Bitnami's variables start with `KAFKA_CFG_`, and keep the `_` in `SASL_SSL` and
/// `SASL_PLAINTEXT`.
pub fn env_var_to_key(variable: &str) -> Option<String> {
    /// Variables that are used by Kafka's start scripts, its images or container platforms, and are not
    /// settings.
    const NOT_KEYS: [&str; 19] = [
        "CLASSPATH",
        "CLUSTER_ID",
        "DEBUG",
        "GC_LOG_OPTS",
        "HEAP_OPTS",
        "HOME",
        "JMX_HOSTNAME",
        "JMX_OPTS",
        "JMX_PORT",
        "JVM_PERFORMANCE_OPTS",
        "KRAFT_CLUSTER_ID",
        "LOG4J_CMD_OPTS",
        "LOG4J_LOGGERS",
        "LOG4J_OPTS",
        "LOG4J_ROOT_LOGLEVEL",
        "MODE",
        "OPTS",
        "TOOLS_LOG4J_LOGLEVEL",
        "VERSION",
    ];

    let bitnami_name = variable.strip_prefix(BITNAMI_PREFIX);
    let name = bitnami_name.or(variable.strip_prefix("KAFKA_"))?;
    if name.is_empty() || NOT_KEYS.contains(&name) {
        return None;
    }

    let dashes = name.replace("___", "-").replace("__", "\u{0}").replace('_', ".");
    let key = dashes.replace('\u{0}', "_").to_lowercase();
    Some(match bitnami_name {
        Some(_) => key
            .replace("name.sasl.ssl.", "name.sasl_ssl.")
            .replace("name.sasl.plaintext.", "name.sasl_plaintext."),
        None => key,
    })
}

/// Resolves the escapes and continuation lines in a variable. The other images paste its value into a properties file.
fn as_if_in_a_file(value: &str) -> String {
    let lines = value.trim_end_matches(['\r', '\n']).lines();
    let text: String = lines
        .map(|line| if line.ends_with('\\') { format!("{line}\n") } else { format!("{line}\\n") })
        .collect();
    let entry = parse_properties(&format!("key={}", text.strip_suffix("\\n").unwrap_or(&text)))
        .ok()
        .and_then(|mut all| all.pop());
    entry.filter(|entry| entry.key == "key").map_or_else(|| value.to_owned(), |entry| entry.value)
}

/// Returns the variable that sets `key`, with the same prefix as the variable `like`.
pub(super) fn key_to_env_var(key: &str, like: &str) -> String {
    let prefix = if like.starts_with(BITNAMI_PREFIX) { BITNAMI_PREFIX } else { "KAFKA_" };
    format!("{prefix}{}", key.replace('_', "__").replace('-', "___").replace('.', "_").to_uppercase())
}

/// Converts a per-listener key to lower case. Kafka ignores such a key if the listener name is in upper case,
/// even a key that requires client certificates.
fn with_lowercase_listener(key: String) -> String {
    if key.starts_with("listener.name.") { key.to_lowercase() } else { key }
}

pub(super) fn synonyms(key: &str) -> Vec<&str> {
    const DIRECTORIES: [&str; 2] = ["log.dir", "log.dirs"];
    if DIRECTORIES.contains(&key) { DIRECTORIES.to_vec() } else { broker_synonyms(key) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_become_keys() {
        for (variable, key) in [
            ("KAFKA_LISTENERS", Some("listeners")),
            ("KAFKA_LOG_DIRS", Some("log.dirs")),
            ("KAFKA_NODE_ID", Some("node.id")),
            ("KAFKA_A__B_C___D", Some("a_b.c-d")),
            ("KAFKA_CFG_AUTHORIZER_CLASS_NAME", Some("authorizer.class.name")),
            (
                "KAFKA_CFG_LISTENER_NAME_SASL_SSL_SSL_CLIENT_AUTH",
                Some("listener.name.sasl_ssl.ssl.client.auth"),
            ),
            ("KAFKA_HEAP_OPTS", None),
            ("KAFKA_", None),
            ("PATH", None),
            ("KAFKA_KLAMM_HTTP_LISTENER", Some("klamm.http.listener")),
        ] {
            assert_eq!(env_var_to_key(variable).as_deref(), key, "{variable}");
        }
    }

    fn sources() -> Sources {
        Sources {
            file: Some((
                "server.properties".to_owned(),
                "log.retention.ms=5\nnum.partitions=3\nnode.id=1\nnode.id=2\nlog.dirs=/a".to_owned(),
            )),
            environment: vec![
                ("KAFKA_NUM_PARTITIONS".to_owned(), "4".to_owned()),
                ("HOME".to_owned(), "/root".to_owned()),
            ],
            set: vec![
                "log.retention.hours=7".to_owned(),
                "broker.rack=a=b".to_owned(),
                "log.dir=/b".to_owned(),
            ],
            ..Sources::default()
        }
    }

    #[test]
    fn a_higher_precedence_source_also_overrides_synonyms() {
        let (merged, warnings) = sources().merge().expect("the sources are valid");
        let lines: Vec<_> = merged
            .iter()
            .map(|(key, setting)| format!("{} {key}={}", setting.origin, setting.value))
            .collect();
        assert_eq!(
            lines,
            [
                "--set broker.rack=a=b",
                "--set log.dir=/b",
                "--set log.retention.hours=7",
                "server.properties:4 node.id=2",
                "KAFKA_NUM_PARTITIONS num.partitions=4",
            ]
        );
        assert_eq!(
            warnings,
            ["server.properties:4: node.id is set more than once; the value from server.properties:3 is \
             ignored"]
        );
    }

    #[test]
    fn per_listener_keys_are_case_insensitive() {
        let sources = Sources {
            set: vec!["listener.name.SSL.ssl.client.auth=required".to_owned()],
            ..Sources::default()
        };
        assert!(sources.merge().unwrap().0.contains_key("listener.name.ssl.ssl.client.auth"));
    }

    #[test]
    fn errors_name_the_source_that_cannot_be_parsed() {
        let mut sources = sources();
        sources.set.push("novalue:secret".to_owned());
        assert_eq!(
            sources.merge().expect_err("the argument is invalid").to_string(),
            "--set novalue: expected key=value"
        );
        sources.file = Some(("a.properties".to_owned(), "\nx=\\uzzzz".to_owned()));
        assert_eq!(
            sources.merge().expect_err("the file is invalid").to_string(),
            "a.properties: line 2: \\u must be followed by four hexadecimal digits"
        );
    }
}
