//! Loads a node's configuration from a file, the environment and command-line options. Also implements
//! `klamm config check`, which reports the errors and warnings that startup would report.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use clap::Subcommand;
use klamm_broker::config::{self, BrokerConfig, LoadedConfig, Sources};
use klamm_commands::expand_size;
use klamm_objects::{ObjectStore, StoreConfig};

use crate::host_name;

/// The subcommands of `klamm config`.
#[derive(Subcommand)]
pub enum ConfigCommand {
    #[command(flatten)]
    Cluster(Box<klamm_commands::ConfigCommand>),
    /// Validate a configuration and the key stores that it names, without opening ports, reading data or
    /// writing files.
    Check {
        /// The server.properties file to validate.
        file: PathBuf,
        /// Set a property, overriding the environment (KAFKA_*) and the file. May be repeated.
        #[arg(long = "set", value_name = "KEY=VALUE")]
        set: Vec<String>,
    },
    /// Print the KAFKA_* variables as a properties file, including passwords. The container image's start script uses this.
    #[command(hide = true)]
    Variables,
}

/// Runs `klamm config`. The `check` subcommand fails whenever startup would fail. Warnings do not affect the
/// exit code.
pub fn run(command: ConfigCommand) -> anyhow::Result<ExitCode> {
    let (file, set) = match command {
        ConfigCommand::Cluster(command) => return Ok(command.run()),
        ConfigCommand::Variables => return print_variables(),
        ConfigCommand::Check { file, set } => (file, set),
    };
    let LoadedConfig { config, warnings, .. } = load(&sources(Some(&file), &set)?)?;
    let warn = |warning| eprintln!("warning: {warning}");
    warnings.into_iter().for_each(warn);
    check_files(&config)?.into_iter().for_each(warn);
    println!("{}: the configuration is valid", file.display());
    Ok(ExitCode::SUCCESS)
}

fn print_variables() -> anyhow::Result<ExitCode> {
    let escaped = |text: &str| text.replace('\\', r"\\").replace('\n', r"\n").replace('\r', r"\r");
    for (key, value) in config::variable_settings(&sources(None, &[])?) {
        writeln!(std::io::stdout(), "{}={}", escaped(&key), escaped(&value))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens the key stores and the other files that `config` names, as startup would. Returns the warnings.
pub fn check_files(config: &BrokerConfig) -> anyhow::Result<Vec<String>> {
    let mut warnings = klamm_broker::check_security(config)?;
    warnings.extend(crate::exporter::check(config)?);
    crate::console::PreparedConsole::from_config(config)?;
    crate::http_auth::HttpAuth::from_config(config)?;
    if let Some(remote) = config.remote.as_ref().filter(|_| config.is_broker) {
        crate::store::open(&remote.store)?;
    }
    Ok(warnings)
}

/// Opens the remote store that a broker with this configuration would use.
pub fn open_store(
    file: Option<&Path>,
    set: &[String],
) -> anyhow::Result<(StoreConfig, Arc<dyn ObjectStore>)> {
    let remote = load(&sources(file, set)?)?.config.remote.context("klamm.remote.storage.url is not set")?;
    let store = crate::store::open(&remote.store)?;
    Ok((remote.store, store))
}

/// Opens the store of backups. It has the settings of a remote store, but a broker's variables do not apply to it.
pub fn open_backup_store(
    file: Option<&Path>,
    set: &[String],
) -> anyhow::Result<(StoreConfig, Arc<dyn ObjectStore>)> {
    let mut sources = sources(None, set)?;
    sources.file = file.map(|path| read_properties("--store-config", path)).transpose()?;
    sources.environment.retain(|(name, _)| !name.starts_with("KAFKA_") && !name.starts_with("KLAMM_IMAGE"));

    // With a mistyped setting, the records could go to another server, or stay unencrypted.
    let LoadedConfig { config, warnings, mistakes } = load(&sources)?;
    if let Some(mistake) = mistakes.iter().find(|mistake| mistake.key.starts_with("klamm.remote.storage.")) {
        anyhow::bail!("{}", mistake.warning);
    }
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));

    let config = config.remote.context("klamm.remote.storage.url is not set")?.store;
    let store = crate::store::open(&config)?;
    Ok((config, store))
}

/// Reads the text file given with `option`.
pub fn read(option: &str, path: &Path) -> anyhow::Result<String> {
    let text = std::fs::read(path).and_then(|bytes| Ok(config::decode_text(&bytes)?));
    text.with_context(|| format!("cannot read {option} {}", path.display()))
}

/// Returns the name and the text of the properties file given with `option`.
fn read_properties(option: &str, path: &Path) -> anyhow::Result<(String, String)> {
    let text = std::fs::read(path).and_then(|bytes| Ok(config::decode_properties(&bytes)?));
    Ok((
        path.display().to_string(),
        text.with_context(|| format!("cannot read {option} {}", path.display()))?,
    ))
}

/// Collects the configuration sources: `file`, this process's environment and the `--set` overrides.
pub fn sources(file: Option<&Path>, set: &[String]) -> anyhow::Result<Sources> {
    let file = file.map(|path| read_properties("--config", path)).transpose()?;
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    Ok(Sources {
        file,
        environment,
        set: set.iter().map(|setting| with_plain_size(setting)).collect(),
        read_file: Some(crate::files::read_limited),
        is_kafka_script: false,
    })
}

/// Collects the sources as one of Kafka's scripts would read them, which know no sizes with units.
pub fn script_sources(file: Option<&Path>, set: &[String]) -> anyhow::Result<Sources> {
    Ok(Sources { is_kafka_script: true, set: set.to_vec(), ..sources(file, &[])? })
}

/// Converts a size in `KEY=VALUE` to a number of bytes. The loader reports a malformed setting.
fn with_plain_size(setting: &str) -> String {
    match setting.split_once('=') {
        Some((key, value)) => format!("{key}={}", expand_size(key, value)),
        None => setting.to_owned(),
    }
}

/// Loads the configuration. Looking up the host name can be slow, and it is only needed by a node that
/// listens on all interfaces without an advertised host, so it is tried only if loading without it fails.
pub fn load(sources: &Sources) -> anyhow::Result<LoadedConfig> {
    let mut loaded =
        config::load(sources, None).or_else(|_| config::load(sources, host_name::canonical().as_deref()))?;
    crate::identity_provider::connect(&mut loaded.config);
    Ok(loaded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_converted_except_for_kafkas_scripts() {
        let set = ["log.segment.bytes=1.5MiB", "broker.rack=1b", "malformed"].map(str::to_owned);
        assert_eq!(
            sources(None, &set).unwrap().set,
            ["log.segment.bytes=1572864", "broker.rack=1b", "malformed"]
        );
        assert_eq!(script_sources(None, &set).unwrap().set, set);
    }
}
