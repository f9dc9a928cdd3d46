//! The checks behind `klamm migrate check` that need the node's own code. They run the same validation as a start, so
//! that the two cannot disagree. Nothing here writes a file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use klamm_cluster::config::{parse_value, topic_definitions};
use klamm_cluster::features::check_level;
use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_cluster::metadata_log::control::Voter;
use klamm_config::remote::{AIVEN_PLUGIN, PLUGIN_CLASS, SYSTEM_ENABLE, kafka_problem};
use klamm_host::Host;
use klamm_log::JOURNAL;
use klamm_log::directory::{LOCK, meta_properties};
use klamm_log::disk::Disk;
use klamm_protocol::ids::DirectoryId;

use super::boot::unsupported_reason;
use crate::kraft::NOT_JOINED;
use crate::kraft::inspect::InspectedLog;
use crate::security::unsupported_security;
use klamm_config::{
    self as config, BrokerConfig, ConfigProblem, ConfigProblems, LoadedConfig, Origin, Sources,
};

/// The settings that Kafka requires and Klamm has defaults for.
const REQUIRED_BY_KAFKA: [&str; 3] = ["process.roles", "node.id", "controller.listener.names"];

/// The result of a check. Each entry is one line.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// What would keep the node from starting, or would lose data.
    pub blockers: Vec<String>,
    /// What would work differently.
    pub warnings: Vec<String>,
}

/// Returns why Klamm cannot run in a cluster that has finalized the feature `name` at `level`, if it cannot.
#[must_use]
pub fn unsupported_feature(name: &str, level: i16) -> Option<String> {
    check_level(name, level).err().map(|error| format!("{error}; use a newer version of Klamm"))
}

/// Checks a setting that Kafka has stored for a topic. Kafka 3.9 accepts keys and values that later releases do not.
#[must_use]
pub fn check_topic_setting(key: &str, value: &str) -> Findings {
    let mut findings = Findings::default();
    match topic_definitions().get(key) {
        None => findings.warnings.push(format!("the topic setting {key} has no effect in Klamm")),
        Some(definition) if parse_value(definition, value).is_err() => {
            let allowed =
                definition.allowed().map(|allowed| format!(" (allowed: {allowed})")).unwrap_or_default();
            let problem = format!("Klamm would ignore {key}={value}{allowed}");
            findings.blockers.push(format!("{problem}; change it with `klamm config set`"));
        }
        Some(_) => {}
    }
    findings
}

/// Checks the settings that a Kafka node on `host_name` has reported. `has_peers` is true unless it is the only node.
#[must_use]
pub fn check_settings(settings: &BTreeMap<String, String>, host_name: &str, has_peers: bool) -> Findings {
    let mut settings = settings.clone();
    let mut findings = check_storage_plugin(&mut settings);
    loop {
        let set = settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
        match config::load(&Sources { set, ..Sources::default() }, Some(host_name)) {
            Ok(LoadedConfig { config, warnings, .. }) => {
                let origin = format!("{}: ", Origin::CommandLine);
                findings
                    .warnings
                    .extend(warnings.iter().map(|warning| warning.trim_start_matches(&origin).to_owned()));
                findings.blockers.extend(unsupported_security(&config).iter().map(ToString::to_string));
                findings.blockers.extend(obsolete_settings(&config));
                if has_peers && config.controller_quorum.is_none() {
                    let text = "the node lists only one controller, so Klamm would run as a single node; add \
                                klamm.standalone=false to server.properties and restart Kafka";
                    findings.blockers.push(text.to_owned());
                }
                return findings;
            }
            Err(ConfigProblems::Source(error)) => {
                findings.blockers.push(error.to_string());
                return findings;
            }
            Err(ConfigProblems::Values(problems)) => {
                findings
                    .blockers
                    .extend(problems.iter().map(|invalid| format!("{}: {}", invalid.key, invalid.problem)));
                // The loader stops at the first stage that fails. Later stages can run without a class, but leaving out
                // any other setting might cause errors of its own.
                let is_class_removed = |invalid: &ConfigProblem| {
                    invalid.key.contains(".class") && settings.remove(&invalid.key).is_some()
                };
                if !problems.iter().all(is_class_removed) {
                    return findings;
                }
            }
        }
    }
}

/// Checks the class of the storage plugin, and removes its settings. Kafka does not report their values, so only the check
/// on the node can validate them.
fn check_storage_plugin(settings: &mut BTreeMap<String, String>) -> Findings {
    let mut findings = Findings::default();
    let is_enabled =
        settings.remove(SYSTEM_ENABLE).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
    match settings.get(PLUGIN_CLASS).filter(|_| is_enabled) {
        Some(class) if class.trim() == AIVEN_PLUGIN => {
            findings.warnings.push(
                "remote storage is enabled; run `klamm remote check --config FILE` on the node".to_owned(),
            );
        }
        Some(class) => findings.blockers.push(format!(
            "Klamm does not know the object layout of the storage plugin {class}; use `klamm mirror`, or set \
             {SYSTEM_ENABLE}=false if no topic is tiered"
        )),
        None => {}
    }
    settings.retain(|key, _| {
        !["rsm.config.", "rlmm.config.", "klamm.remote."].iter().any(|prefix| key.starts_with(prefix))
    });
    findings
}

/// Finds the settings of Kafka 3.9 that must not be ignored.
fn obsolete_settings(config: &BrokerConfig) -> impl Iterator<Item = String> {
    let text = |key: &str| config.layers.static_config.get(key).map(|value| value.trim());
    let is_migrating =
        text("zookeeper.metadata.migration.enable").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let has_old_key =
        text("delegation.token.master.key").is_some() && text("delegation.token.secret.key").is_none();
    let blockers = [
        is_migrating.then_some(
            "zookeeper.metadata.migration.enable is set; finish the migration from ZooKeeper first",
        ),
        has_old_key
            .then_some("delegation.token.master.key has no effect; rename it to delegation.token.secret.key"),
    ];
    blockers.into_iter().flatten().map(str::to_owned)
}

/// Checks that Klamm can start with `config` on the directories that Kafka has used. This may block.
#[must_use]
pub fn check_start_of_klamm(config: &BrokerConfig) -> Findings {
    let disk = Host::real().disk();
    let mut blockers = foreign_directories(&*disk, config);
    if blockers.is_empty() {
        blockers.extend(unsupported_metadata(&*disk, config));
    }
    blockers.extend(obsolete_settings(config));
    Findings { blockers, warnings: Vec::new() }
}

/// Returns a blocker for each directory that does not hold this node's data.
fn foreign_directories(disk: &dyn Disk, config: &BrokerConfig) -> Vec<String> {
    let problem = |dir: &PathBuf| match meta_properties::read(disk, dir) {
        Ok(Some(properties)) if properties.node_id == config.node_id => None,
        Ok(Some(properties)) => Some(format!(
            "{} belongs to node {}, but node.id is {}; pass this node's own server.properties",
            dir.display(),
            properties.node_id,
            config.node_id
        )),
        Ok(None) => Some(format!(
            "{} has no meta.properties, so it does not hold the node's data; run this check on the node, in its \
             working directory",
            dir.display()
        )),
        Err(error) => Some(error.to_string()),
    };
    directories(config).filter_map(problem).collect()
}

fn unsupported_metadata(disk: &dyn Disk, config: &BrokerConfig) -> Option<String> {
    let dir = config.metadata_log_dir.join(METADATA_DIRECTORY);
    let log = if config.controller_quorum.is_some() {
        InspectedLog::read_unchecked(disk, dir)
    } else {
        let properties = meta_properties::read(disk, &config.metadata_log_dir).ok().flatten();
        let directory =
            properties.and_then(|properties| properties.directory_id).unwrap_or(DirectoryId::UNASSIGNED);
        let voter = Voter { node: config.node_id, directory, endpoints: Vec::new() };
        InspectedLog::read(disk, dir, &voter, config.capabilities(), false)
    };
    match log {
        Ok(log) => unsupported_reason(log.image(), config).map(|reason| format!("the cluster {reason}")),
        Err(error) => Some(error.to_string()),
    }
}

/// Checks that Kafka can start in place of the stopped Klamm node that has `config`. This may block.
#[must_use]
pub fn check_start_of_kafka(config: &BrokerConfig) -> Findings {
    let disk = Host::real().disk();
    let mut findings = Findings { blockers: foreign_directories(&*disk, config), warnings: Vec::new() };
    let lock = config.metadata_log_dir.join(LOCK);
    if disk.exists(&lock).unwrap_or(false)
        && let Err(error) = disk.lock_file(&lock)
    {
        findings
            .blockers
            .push(format!("cannot lock {}: {error}; stop Klamm with SIGTERM first", lock.display()));
        return findings;
    }

    let mut leftovers = Vec::from_iter(directories(config).map(|dir| {
        let advice =
            "may hold records that Kafka would not read; start Klamm once more, and stop it with SIGTERM";
        (dir.join(JOURNAL), advice)
    }));
    leftovers.push((
        config.metadata_log_dir.join(METADATA_DIRECTORY).join(NOT_JOINED),
        "shows that this controller has not caught up since it lost its disk; run Klamm until it has",
    ));
    for (path, advice) in leftovers {
        match disk.exists(&path) {
            Ok(false) => {}
            Ok(true) => findings.blockers.push(format!("{} {advice}", path.display())),
            Err(error) => findings.blockers.push(format!("cannot read {}: {error}", path.display())),
        }
    }

    let settings = &config.layers.static_config;
    let missing = REQUIRED_BY_KAFKA.iter().filter(|key| !settings.contains_key(**key));
    findings.blockers.extend(missing.map(|key| format!("{key} is not set, but Kafka requires it")));
    let remote = config.remote.as_ref().filter(|_| config.is_broker);
    let problem = remote.and_then(|remote| kafka_problem(&config.layers, remote));
    findings.blockers.extend(problem.map(|fix| format!("Kafka could not read remote storage; {fix}")));
    let own_keys = settings.keys().filter(|key| key.starts_with("klamm."));
    findings.warnings.extend(own_keys.map(|key| format!("{key} has no effect in Kafka")));
    findings
}

/// Returns the directories that the node uses. A dedicated controller has no log directories.
pub fn directories(config: &BrokerConfig) -> impl Iterator<Item = &PathBuf> {
    let others = config.log_dirs.iter().filter(|dir| config.is_broker && **dir != config.metadata_log_dir);
    [&config.metadata_log_dir].into_iter().chain(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(extra: &str) -> Findings {
        let base = "process.roles=broker node.id=1 controller.quorum.voters=9@c:9093 controller.listener.names=C \
                    listeners=A://:9092 inter.broker.listener.name=A listener.security.protocol.map=A:PLAINTEXT,C:PLAINTEXT";
        let mut settings = BTreeMap::new();
        for setting in base.split_whitespace().chain(extra.split_whitespace()) {
            let (key, value) = setting.split_once('=').unwrap();
            settings.insert(key.to_owned(), value.to_owned());
        }
        check_settings(&settings, "broker-1", true)
    }

    fn blocked_keys(extra: &str) -> Vec<String> {
        check(extra).blockers.iter().map(|line| line.split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn an_ordinary_broker_has_no_findings() {
        assert_eq!(check(""), Findings::default());
    }

    #[test]
    fn blockers_of_all_stages_are_reported_together() {
        let extra = "create.topic.policy.class.name=a.Policy authorizer.class.name=a.Authorizer metric.reporters=a.Reporter \
                     principal.builder.class=a.Builder listener.security.protocol.map=A:SASL_SSL,C:PLAINTEXT \
                     ssl.keystore.location=/absent sasl.enabled.mechanisms=DIGEST-MD5 \
                     sasl.mechanism.inter.broker.protocol=DIGEST-MD5";
        let expected = [
            "create.topic.policy.class.name",
            "authorizer.class.name",
            "principal.builder.class",
            "sasl.enabled.mechanisms",
            "sasl.mechanism.inter.broker.protocol",
        ];
        assert_eq!(blocked_keys(extra), expected);
        assert_eq!(
            check(extra).warnings.last().unwrap(),
            "these settings have no effect in Klamm: metric.reporters"
        );
    }

    #[test]
    fn the_only_controller_of_several_nodes_must_not_run_standalone() {
        let combined =
            "process.roles=broker,controller controller.quorum.voters=1@c:9093 listeners=A://:9092,C://:9093";
        assert!(check(combined).blockers[0].contains("klamm.standalone=false"));
        assert_eq!(blocked_keys(&format!("{combined} klamm.standalone=false")), [""; 0]);
    }

    #[test]
    fn topic_settings_of_kafka_3_are_reported() {
        assert_eq!(check_topic_setting("segment.bytes", "2000000"), Findings::default());
        assert_eq!(check_topic_setting("segment.bytes", "10000").blockers.len(), 1);
        assert_eq!(check_topic_setting("message.format.version", "2.8").warnings.len(), 1);
    }

    #[test]
    fn an_invalid_value_causes_no_follow_up_errors() {
        assert_eq!(blocked_keys("listeners=nonsense"), ["listeners"]);
    }
}
