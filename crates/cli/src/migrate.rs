//! `klamm migrate`: gives the client command access to the broker's own validation.

use std::collections::BTreeMap;
use std::path::Path;

use klamm_broker::config::{BrokerConfig, LoadedConfig};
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
        let LoadedConfig { config, warnings } =
            match configuration::load(&configuration::sources(Some(file), &[])?) {
                Ok(loaded) => loaded,
                Err(error) => {
                    return Ok(format_error(&error)
                        .lines()
                        .map(|line| (Level::Blocker, line.to_owned()))
                        .collect());
                }
            };
        if target == Target::Kafka {
            return Ok(with_levels(migration::check_start_of_kafka(&config)));
        }
        let mut findings = migration::check_start_of_klamm(&config);
        findings.warnings.extend(warnings);
        findings.blockers.extend(read_only_directories(&config));
        match configuration::check_files(&config) {
            Ok(warnings) => findings.warnings.extend(warnings),
            Err(error) => findings.blockers.push(format_error(&error)),
        }
        Ok(with_levels(findings))
    }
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
