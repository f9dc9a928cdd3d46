//! A node's settings from file, environment and options; and `klamm config check`, which says what a start would.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Subcommand;
use klamm_broker::config::{self, Loaded, Sources};

use crate::host_name;

/// What `klamm config` does.
#[derive(Subcommand)]
pub enum ConfigCommand {
    #[command(flatten)]
    OfCluster(Box<klamm_commands::ConfigCommand>),
    /// Say what a start would say of the settings and their stores; no port is opened, no data read, nothing written.
    Check {
        /// Kafka's server.properties.
        file: PathBuf,
        /// Set one property, over the environment (KAFKA_*) and the file; may be repeated.
        #[arg(long = "set", value_name = "KEY=VALUE")]
        set: Vec<String>,
    },
}

/// Fails where a start would; warnings change nothing.
pub fn run(command: ConfigCommand) -> anyhow::Result<ExitCode> {
    let (file, set) = match command {
        ConfigCommand::OfCluster(command) => return Ok(command.run()),
        ConfigCommand::Check { file, set } => (file, set),
    };
    let Loaded { config, warnings } = load(&sources(Some(&file), &set)?)?;
    let warn = |warning| eprintln!("warning: {warning}");
    warnings.into_iter().for_each(warn);
    klamm_broker::check_security(&config)?.into_iter().for_each(warn);
    crate::console::Planned::of(&config)?;
    crate::visitors::Visitors::of(&config)?;
    println!("{}: nothing in it would stop a start", file.display());
    Ok(ExitCode::SUCCESS)
}

/// The text of the file that `option` names, however it was saved.
pub fn read(option: &str, path: &Path) -> anyhow::Result<String> {
    Ok(config::decode_text(
        &std::fs::read(path).with_context(|| format!("cannot read {option} {}", path.display()))?,
    ))
}

/// With this process's environment.
pub fn sources(file: Option<&Path>, set: &[String]) -> anyhow::Result<Sources> {
    let file =
        file.map(|path| anyhow::Ok((path.display().to_string(), read("--config", path)?))).transpose()?;
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    Ok(Sources { file, environment, set: set.to_vec(), read_file: Some(read_provided) })
}

/// Reads to the end, since a pipe has no length. The limit is for a device such as `/dev/zero`.
fn read_provided(path: &Path) -> std::io::Result<Vec<u8>> {
    const BYTES_MAX: u64 = 8 << 20;
    let mut bytes = Vec::new();
    match std::fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 {
        ..=BYTES_MAX => Ok(bytes),
        _ => Err(std::io::Error::other(format!("it is larger than {BYTES_MAX} bytes"))),
    }
}

/// Only who listens on every interface and does not say as whom needs this machine's name, which may take a while.
pub fn load(sources: &Sources) -> anyhow::Result<Loaded> {
    Ok(config::load(sources, None).or_else(|_| config::load(sources, host_name::canonical().as_deref()))?)
}
