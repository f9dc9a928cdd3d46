//! The `klamm` binary. Commands have the form noun, then verb. Each command has its own module, and this file
//! only dispatches to them.

mod banner;
#[cfg(test)]
mod compatibility_tests;
mod configuration;
mod connect;
mod console;
mod debug;
mod dev_cluster;
mod dump;
mod exporter;
mod files;
mod free_port;
mod gateway;
mod host_name;
mod http_auth;
mod identity_provider;
mod logging;
mod manual;
mod memory;
mod metrics_access;
mod migrate;
mod notify;
mod probe;
mod process;
mod quorum;
mod registry;
mod reserved_port;
mod secure;
mod secure_cluster;
mod serve;
mod server_log;
mod server_scripts;
mod setup;
mod stop_signals;
mod storage_tool;
mod store;
mod supervised;
mod supervisor;
mod test_cluster;
mod usage;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

/// Apache Kafka rebuilt in Rust: one small binary that speaks Kafka 4.4's protocol.
#[derive(Parser)]
#[command(name = "klamm", version = env!("KLAMM_VERSION"), arg_required_else_help = true, after_help = AFTER_HELP)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a broker. By default it is a single node that listens on loopback and stores its data in
    /// ./klamm-data.
    Serve(serve::ServeArgs),
    /// Start a temporary cluster with a schema registry on free ports, for the tests of an application.
    #[command(after_help = test_cluster::AFTER_HELP)]
    TestCluster(test_cluster::TestClusterArgs),
    #[command(flatten)]
    Client(Box<klamm_commands::Command>),
    /// Manage the configuration of topics, brokers and groups, or validate a server.properties file.
    #[command(subcommand)]
    Config(configuration::ConfigCommand),
    /// Run the web console and the lag monitor for any Kafka cluster, without starting a broker.
    Console(console::ConsoleArgs),
    /// Run the schema registry for any Kafka cluster, without starting a broker.
    Registry(registry::RegistryArgs),
    /// Receive signed webhooks and browser events into topics, and serve topics as live feeds.
    Gateway(gateway::GatewayArgs),
    /// Run a Kafka Connect worker with built-in connectors for PostgreSQL, Iceberg and webhooks.
    #[command(disable_help_flag = true)]
    Connect(connect::ConnectArgs),
    /// Check whether the nodes of a Kafka cluster can be replaced with Klamm in place, or the other way round.
    Migrate(Box<klamm_commands::MigrateCommand>),
    /// Back up any running Kafka cluster to a directory or a bucket, and restore it to Klamm.
    Backup(Box<klamm_commands::BackupCommand>),
    /// Check the remote store of tiered topics, or restore topics from it.
    Remote(Box<klamm_commands::RemoteCommand>),
    /// Repair the controller quorum of a stopped cluster.
    #[command(subcommand)]
    Quorum(quorum::QuorumCommand),
    /// Collect diagnostics for a support request, or inspect a segment file.
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Check the health of the node in this container. Exits with 0 if it is ready.
    Probe(probe::ProbeArgs),
    /// Install kafka-topics.sh and Kafka's other tools in a directory, as symlinks to this binary.
    Links { directory: PathBuf },
    /// Print a shell completion script, for example: source <(klamm completion bash)
    Completion { shell: clap_complete::Shell },
    /// Write the man pages into a directory.
    Man { directory: PathBuf },
}

const AFTER_HELP: &str = "\
Get started:
  klamm serve
Then, in another terminal:
  echo hello | klamm produce greetings
  klamm consume greetings --from-beginning     follow the topic; add --exit to stop at the end
  klamm group list                             show consumer groups and their lag

The client commands work with any Kafka cluster: pass -b HOST:PORT or --command-config client.properties.
Exit codes: 0 success, 1 rejected or failed, 2 usage or configuration error,
3 cannot connect or authenticate, 4 partial success, 130 interrupted.";

/// Supports options before the subcommand, as in `klamm -v -b HOST topic list`. These options belong to the
/// subcommands, so they are moved after the first subcommand name.
fn move_leading_options(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut end = 1;
    loop {
        match arguments.get(end).and_then(|argument| argument.to_str()) {
            Some("-v" | "-vv" | "--verbose" | "-q" | "--quiet") => end += 1,
            Some("-b" | "--bootstrap-server" | "--context" | "--command-config") => end += 2,
            _ => break,
        }
    }
    if let Some(leading) = arguments.get_mut(1..=end) {
        leading.rotate_right(1);
    }
    arguments
}

fn main() -> ExitCode {
    memory::limit_arenas();
    klamm_kerberos::adopt_java_config();
    store::share_aws_keys();
    // This starts a thread, so it must follow the calls that need a single-threaded process.
    memory::start_trimming(memory::TRIM_INTERVAL);

    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = klamm_commands::kafka::run(&arguments, probe::broker_for_zookeeper) {
        return code;
    }

    let outcome = match klamm_commands::kafka::invoked_tool(&arguments) {
        Some(("kafka-server-start", arguments)) => server_scripts::start(arguments),
        Some(("kafka-server-stop", arguments)) => server_scripts::stop(arguments),
        Some(("kafka-storage", arguments)) => storage_tool::run(arguments),
        _ => run_command(),
    };
    outcome.unwrap_or_else(|error| {
        let line = format!("klamm: {}\n", klamm_commands::format_error(&error));
        server_log::append(line.as_bytes());
        eprint!("{line}");
        ExitCode::FAILURE
    })
}

fn run_command() -> anyhow::Result<ExitCode> {
    let arguments = move_leading_options(std::env::args_os().collect());
    let root =
        if usage::wants_overview(&arguments) { usage::with_headings(Cli::command()) } else { Cli::command() };
    let parsed = root.try_get_matches_from(&arguments).and_then(|matches| Cli::from_arg_matches(&matches));
    let cli = parsed.unwrap_or_else(|mut error| {
        usage::add_tip(&mut error, &Cli::command(), &arguments);
        test_cluster::report_usage_error(&arguments, &error);
        error.exit()
    });

    match cli.command {
        Command::Serve(args) => serve::run(args),
        Command::TestCluster(args) => test_cluster::run(&args),
        Command::Config(command) => configuration::run(command),
        Command::Console(args) => console::run(args),
        Command::Registry(args) => registry::run(args),
        Command::Gateway(args) => gateway::run(args),
        Command::Connect(args) => connect::run(&args),
        Command::Migrate(command) => Ok(command.run(&migrate::BrokerChecks)),
        Command::Backup(command) => Ok(command.run(configuration::open_backup_store)),
        Command::Remote(command) => Ok(command.run(configuration::open_store)),
        Command::Quorum(command) => quorum::run(command),
        Command::Debug(command) => debug::run(command),
        Command::Probe(args) => probe::run(&args),
        Command::Links { directory } => {
            klamm_commands::kafka::create_links(&directory).map(|()| ExitCode::SUCCESS)
        }
        Command::Client(command) => Ok(command.run()),
        Command::Completion { shell } => Ok(manual::completion(Cli::command(), shell)),
        Command::Man { directory } => manual::pages(Cli::command(), &directory),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_options_collide() {
        Cli::command().debug_assert();
    }
}
