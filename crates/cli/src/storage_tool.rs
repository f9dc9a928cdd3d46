//! `kafka-storage.sh`, which runs when the binary is invoked under that name.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and uses the real host")]

use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, Parser};
use klamm_broker::Formatting;
use klamm_broker::config::{
    BrokerConfig, ControllerQuorum, HostPort, LoadedConfig, Sources, is_free_form_cluster_id,
    parse_properties,
};
use klamm_broker::host::Host;
use klamm_cluster::config::split_list;
use klamm_cluster::features::{
    BOOTSTRAP_FEATURE_LEVELS, ELIGIBLE_LEADER_REPLICAS_VERSION, KRAFT_VERSION, METADATA_VERSION,
    MetadataVersion, check_level,
};
use klamm_security::scram;
use klamm_util::sort::SharedSort;

use crate::configuration;

/// Prepare a node's directories. This is optional, because a node formats new directories when it starts.
#[derive(Parser)]
#[command(name = "kafka-storage")]
pub enum Tool {
    /// Print a new cluster ID.
    RandomUuid,
    /// Format the log directories of a node.
    Format(FormatArgs),
    /// Show the cluster that a node's directories belong to. Exits with 1 unless all of them are formatted.
    Info {
        /// The node's server.properties file.
        #[arg(long, short, value_name = "FILE")]
        config: PathBuf,
    },
}

#[derive(Args)]
pub struct FormatArgs {
    /// The node's server.properties file.
    #[arg(long, short, value_name = "FILE")]
    config: PathBuf,
    /// The cluster ID.
    #[arg(long, short = 't', value_name = "ID", allow_hyphen_values = true, value_parser = parse_cluster_id)]
    cluster_id: String,
    /// Add a SCRAM user to the new cluster: 'SCRAM-SHA-512=[name=NAME,password=PASSWORD]'. May be repeated.
    #[arg(long, short = 'S', value_name = "USER")]
    add_scram: Vec<String>,
    /// Succeed without changing anything if a directory is formatted already.
    #[arg(long, short = 'g')]
    ignore_formatted: bool,
    /// Check that this node is a controller. In Klamm, the first listed controller creates the quorum.
    #[arg(long, short)]
    standalone: bool,
    /// Check that the listed controllers will create the quorum, as they always do in Klamm.
    #[arg(long, short = 'N', conflicts_with = "standalone")]
    no_initial_controllers: bool,
    /// Check that these are the listed controllers, which create the quorum. They choose their own directory IDs.
    #[arg(long, short = 'I', value_name = "ID@HOST:PORT:DIRECTORY,...", conflicts_with_all = ["standalone", "no_initial_controllers"])]
    initial_controllers: Option<String>,
    /// Start the cluster with the feature levels of this Kafka release, from 3.9 on.
    #[arg(long, short, value_name = "RELEASE")]
    release_version: Option<String>,
    /// Start the cluster with this level of a feature. May be repeated.
    #[arg(long = "feature", short, value_name = "NAME=LEVEL")]
    features: Vec<String>,
}

/// Runs the tool.
pub fn run(arguments: &[OsString]) -> Result<ExitCode> {
    let tool = Tool::parse_from([OsString::from("kafka-storage")].iter().chain(arguments));
    // The real host needs a runtime.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _guard = runtime.enter();
    match tool {
        Tool::RandomUuid => println!("{}", klamm_broker::new_cluster_id(&Host::real())),
        Tool::Format(args) => format(&args)?,
        Tool::Info { config } => return info(&config),
    }
    Ok(ExitCode::SUCCESS)
}

fn parse_cluster_id(text: &str) -> Result<String> {
    ensure!(
        is_free_form_cluster_id(text),
        "use letters, digits and hyphens, or the output of kafka-storage.sh random-uuid"
    );
    Ok(text.to_owned())
}

fn format(args: &FormatArgs) -> Result<()> {
    let mut config = configuration::load(&configuration::script_sources(Some(&args.config), &[])?)?.config;
    let quorum = config.controller_quorum.as_ref();
    ensure!(
        !args.standalone || quorum.is_none_or(|quorum| quorum.voter.is_some()),
        "--standalone needs a controller, but this node is only a broker; remove the option"
    );
    ensure!(
        !args.no_initial_controllers || quorum.is_some(),
        "with --no-initial-controllers this node would join a quorum, but it lists no other controller; list all \
         controllers in controller.quorum.bootstrap.servers"
    );

    if args.standalone && quorum.is_some_and(|quorum| quorum.servers.len() > 1) {
        eprintln!(
            "warning: in spite of --standalone, a new cluster serves only once all listed controllers run"
        );
    }
    if let Some(list) = &args.initial_controllers {
        check_initial_controllers(list, &config)?;
    }
    let features = feature_levels(args, &config)?;

    for user in &args.add_scram {
        let user = scram::parse_user(user, Host::real().random())
            .map_err(|reason| anyhow!("--add-scram: {reason}"))?;
        config.bootstrap_users.for_new_cluster.push(user);
    }

    crate::process::hide_new_files();
    match klamm_broker::format_directories(&config, &args.cluster_id, &features)? {
        Formatting::Done => println!("Formatted the directories for cluster {}.", args.cluster_id),
        Formatting::AlreadyFormatted(path) if args.ignore_formatted => {
            println!("Log directory {} is already formatted.", path.display());
        }
        // Start scripts look for the words "already formatted".
        Formatting::AlreadyFormatted(path) => {
            bail!(
                "log directory {} is already formatted; use --ignore-formatted to accept that",
                path.display()
            )
        }
    }
    Ok(())
}

/// A node that lists fewer controllers would create a quorum of its own.
fn check_initial_controllers(list: &str, config: &BrokerConfig) -> Result<()> {
    let addresses = HostPort::parse_initial_controllers(list)
        .context("--initial-controllers must be a list of ID@HOST:PORT:DIRECTORY")?;
    let addresses = Vec::from_iter(addresses.iter().map(HostPort::to_string));

    let listed_count = match &config.controller_quorum {
        None => 1,
        Some(ControllerQuorum { voter: None, .. }) => return Ok(()),
        Some(ControllerQuorum { voter: Some(voter), servers, .. }) => voter.voters.len().max(servers.len()),
    };
    ensure!(
        listed_count == addresses.len(),
        "--initial-controllers names {} controllers, but the configuration lists {listed_count}; set \
         controller.quorum.bootstrap.servers={} on every node",
        addresses.len(),
        addresses.join(",")
    );
    Ok(())
}

fn feature_levels(args: &FormatArgs, config: &BrokerConfig) -> Result<Vec<(String, i16)>> {
    let mut levels = match &args.release_version {
        Some(release) => klamm_commands::kafka::release_levels(release)?,
        None => BOOTSTRAP_FEATURE_LEVELS.iter().map(|(name, level)| ((*name).to_owned(), *level)).collect(),
    };
    levels.retain(|(name, _)| name != KRAFT_VERSION);
    let metadata_version = MetadataVersion(levels[0].1);
    ensure!(metadata_version >= MetadataVersion::KAFKA_3_9, "--release-version must be 3.9 or later");

    for feature in &args.features {
        let parsed =
            feature.split_once('=').and_then(|(name, level)| Some((name.trim(), level.trim().parse().ok()?)));
        let (name, level) = parsed.with_context(|| format!("--feature {feature}: expected NAME=LEVEL"))?;
        ensure!(check_level(name, level).is_ok(), "--feature {feature}: Klamm has no such feature level");

        match name {
            METADATA_VERSION => bail!("use --release-version to choose {METADATA_VERSION}"),
            KRAFT_VERSION => {
                let is_static = config
                    .layers
                    .text("controller.quorum.voters")
                    .is_some_and(|voters| !voters.trim().is_empty());
                ensure!(
                    is_static == (level == 0),
                    "{KRAFT_VERSION} is 0 with controller.quorum.voters, and 1 without"
                );
            }
            ELIGIBLE_LEADER_REPLICAS_VERSION
                if level > 0 && !metadata_version.has_eligible_leader_replicas() =>
            {
                bail!("--feature {feature} needs --release-version 4.0 or later")
            }
            _ => {
                let known = levels.iter_mut().find(|(known, _)| known == name);
                known.with_context(|| format!("--feature {feature}: Klamm has no such feature"))?.1 = level;
            }
        }
    }
    Ok(levels)
}

fn info(file: &Path) -> Result<ExitCode> {
    let mut found = Vec::new();
    let mut problems = Vec::new();
    let mut first: Option<Vec<String>> = None;
    for dir in directories(file)? {
        let name = dir.display();
        found.extend(dir.is_dir().then(|| name.to_string()));
        match std::fs::read_to_string(dir.join("meta.properties")) {
            Ok(text) => {
                let mut pairs = Vec::from_iter(
                    parse_properties(&text)?.iter().map(|line| format!("{}={}", line.key, line.value)),
                );
                pairs.shared_sort();

                let expected = first.get_or_insert_with(|| pairs.clone());
                for key in ["cluster.id", "node.id"] {
                    if pairs.iter().any(|pair| pair.starts_with(key) && !expected.contains(pair)) {
                        problems.push(format!("{name} has another {key} than the first directory."));
                    }
                }
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                problems.push(format!("{name} cannot be read: {error}"))
            }
            Err(_) if dir.is_dir() => problems.push(format!("{name} is not formatted.")),
            Err(_) => problems.push(format!("{name} does not exist")),
        }
    }

    let section = |[singular, plural]: [&str; 2], lines: &[String]| match lines.len() {
        0 => String::new(),
        count => {
            format!("Found {}:\n  {}\n\n", if count == 1 { singular } else { plural }, lines.join("\n  "))
        }
    };
    let text = section(["log directory", "log directories"], &found)
        + &first.map_or(String::new(), |pairs| format!("Found metadata: {{{}}}\n\n", pairs.join(", ")))
        + &section(["problem", "problems"], &problems);
    std::io::stdout().write_all(text.as_bytes())?;
    Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the node's directories, even if Klamm would refuse another of its settings. Some scripts delete the metadata if
/// `info` fails.
fn directories(file: &Path) -> Result<Vec<PathBuf>> {
    let sources = configuration::script_sources(Some(file), &[])?;
    let mut dirs = match configuration::load(&sources) {
        Ok(LoadedConfig { config, .. }) if !config.is_broker => vec![config.metadata_log_dir],
        Ok(LoadedConfig { config, .. }) => [config.log_dirs, vec![config.metadata_log_dir]].concat(),
        Err(error) => {
            let environment =
                if sources.image().is_some() { sources.environment.clone() } else { Vec::new() };
            let (settings, _) = Sources { environment, ..sources }.merge()?;
            let log_dirs = settings.get("log.dirs").or(settings.get("log.dir")).ok_or(error)?;
            let lists = [log_dirs].into_iter().chain(settings.get("metadata.log.dir"));
            lists.flat_map(|setting| split_list(&setting.value)).map(PathBuf::from).collect()
        }
    };
    dirs.shared_sort();
    dirs.dedup();
    Ok(dirs)
}
