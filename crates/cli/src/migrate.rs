//! `klamm migrate`: gives the client command access to the broker's own validation.

use std::collections::BTreeMap;
use std::path::Path;

use klamm_broker::config::{BrokerConfig, LoadedConfig, Property, decode_properties, parse_properties};
use klamm_broker::migration::{self, Findings};
use klamm_commands::{Level, NodeChecks, Target, format_error};
use rustix::fs::{Access, access};

use crate::configuration;

/// Runs the checks with the code that starts a node.
pub struct BrokerChecks;

impl NodeChecks for BrokerChecks {
    fn unsupported_feature(&self, name: &str, level: i16) -> Option<String> {
        migration::unsupported_feature(name, level)
    }

    fn topic_setting(&self, key: &str, value: &str) -> Vec<(Level, String)> {
        with_levels(migration::check_topic_setting(key, value))
    }

    fn settings(
        &self,
        settings: &BTreeMap<String, String>,
        host: &str,
        has_peers: bool,
    ) -> Vec<(Level, String)> {
        with_levels(migration::check_settings(settings, host, has_peers))
    }

    fn local_node(&self, file: &Path, target: Target) -> anyhow::Result<Vec<(Level, String)>> {
        let LoadedConfig { config, warnings, .. } =
            match configuration::load(&configuration::sources(Some(file), &[])?) {
                Ok(loaded) => loaded,
                Err(error) => {
                    return Ok(format_error(&error)
                        .lines()
                        .map(|line| (Level::Blocker, line.to_owned()))
                        .collect());
                }
            };
        let mut findings = match target {
            Target::Kafka => migration::check_start_of_kafka(&config),
            _ => migration::check_start_of_klamm(&config),
        };
        findings.blockers.extend(read_differently(&std::fs::read(file)?)?);
        if target == Target::Kafka {
            return Ok(with_levels(findings));
        }
        findings.warnings.extend(warnings);
        findings.blockers.extend(read_only_directories(&config));
        match configuration::check_files(&config) {
            Ok(warnings) => findings.warnings.extend(warnings),
            Err(error) => findings.blockers.push(format_error(&error)),
        }
        Ok(with_levels(findings))
    }
}

/// Kafka reads every properties file as Latin-1, but Klamm prefers UTF-8.
fn read_differently(file: &[u8]) -> anyhow::Result<Vec<String>> {
    let for_kafka = parse_properties(&String::from_iter(file.iter().copied().map(char::from)))?;
    let own = parse_properties(&decode_properties(file)?)?;
    let differing = own.into_iter().filter(|property| !for_kafka.contains(property));
    let describe = |Property { line, key, .. }| {
        format!(
            "line {line}: Kafka reads {key} as Latin-1, and so has another value than Klamm; save the file without a \
             byte order mark, and write Kafka's value with escapes such as \\u00c3\\u00a9 for é in UTF-8"
        )
    };
    Ok(differing.map(describe).collect())
}

fn read_only_directories(config: &BrokerConfig) -> impl Iterator<Item = String> {
    let read_only =
        migration::directories(config).filter(|dir| dir.exists() && access(*dir, Access::WRITE_OK).is_err());
    read_only.map(|dir| {
        format!("this user cannot write to {}; run Klamm as the same user as Kafka", dir.display())
    })
}

fn with_levels(Findings { blockers, warnings }: Findings) -> Vec<(Level, String)> {
    let blockers = blockers.into_iter().map(|text| (Level::Blocker, text));
    blockers.chain(warnings.into_iter().map(|text| (Level::Warning, text))).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_value_that_kafka_reads_differently_is_found() {
        let count = |file: &[u8]| super::read_differently(file).unwrap().len();
        assert_eq!(
            ["# Zürich\na=\\u00a7".as_bytes(), b"a=made\xa7up", "a=made§up\nb=1".as_bytes()].map(count),
            [0, 0, 1]
        );
    }
}
