//! The `klamm` binary: noun, then verb. One file a command; this one only dispatches.

mod banner;
mod configuration;
mod console;
mod debug;
mod dev_cluster;
mod host_name;
mod http_connections;
mod http_port;
mod logging;
mod manual;
mod memory;
mod notify;
mod quorum;
mod registry;
mod secure;
mod serve;
mod visitors;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

/// Apache Kafka rebuilt in Rust: one small binary that speaks Kafka 4.4's protocol.
#[derive(Parser)]
#[command(name = "klamm", version, arg_required_else_help = true, after_help = AFTER_HELP)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a broker. Without any option: one node, loopback only, data in ./klamm-data.
    Serve(serve::ServeArgs),
    #[command(flatten)]
    Client(Box<klamm_commands::Command>),
    /// Read and change the settings of topics, brokers and groups; check a server.properties.
    #[command(subcommand)]
    Config(configuration::ConfigCommand),
    /// The web console and the lag monitor for any Kafka, without a broker of ours.
    Console(console::ConsoleArgs),
    /// Serve the schema registry for any Kafka, without a broker of ours.
    Registry(registry::RegistryArgs),
    /// Repair the controller quorum of a stopped cluster.
    #[command(subcommand)]
    Quorum(quorum::QuorumCommand),
    /// Collect what somebody needs who is asked for help.
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Make links in a directory by which this binary is kafka-topics.sh and Kafka's other tools.
    Links { directory: PathBuf },
    /// Print the script that completes these commands: source <(klamm completion bash)
    Completion { shell: clap_complete::Shell },
    /// Write the man pages into a directory.
    Man { directory: PathBuf },
}

const AFTER_HELP: &str = "\
Start with:
  klamm serve
then, in another terminal:
  echo hello | klamm produce greetings
  klamm consume greetings --from-beginning     follows the topic; --exit ends at its end
  klamm group list                             who lags

These work with any Kafka: -b HOST:PORT, or --command-config client.properties.
Exit codes: 0 done, 1 refused or failed, 2 wrong use, 3 nobody reached or not let in, 4 done in part.";

/// People also write `klamm -v -b HOST topic list`. These options belong to the subcommands, so they are
/// moved after the first subcommand name.
fn with_leading_options_moved(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut end = 1;
    loop {
        end += match arguments.get(end).and_then(|it| it.to_str()) {
            Some("-v" | "-vv" | "--verbose" | "-q" | "--quiet") => 1,
            Some("-b" | "--bootstrap-server" | "--context" | "--command-config") => 2,
            _ => break,
        };
    }
    if let Some(leading) = arguments.get_mut(1..=end) {
        leading.rotate_right(1);
    }
    arguments
}

fn main() -> ExitCode {
    memory::limit_arenas();
    if let Some(code) = klamm_commands::kafka::run(std::env::args_os().collect()) {
        return code;
    }
    let outcome = match Cli::parse_from(with_leading_options_moved(std::env::args_os().collect())).command {
        Command::Serve(args) => serve::run(args),
        Command::Config(command) => configuration::run(command),
        Command::Console(args) => console::run(args),
        Command::Registry(args) => registry::run(args),
        Command::Quorum(command) => quorum::run(command),
        Command::Debug(command) => debug::run(command),
        Command::Links { directory } => klamm_commands::kafka::links(&directory).map(|()| ExitCode::SUCCESS),
        Command::Client(command) => Ok(command.run()),
        Command::Completion { shell } => Ok(manual::completion(Cli::command(), shell)),
        Command::Man { directory } => manual::pages(Cli::command(), &directory),
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            eprintln!("klamm: {}", klamm_commands::told(&error));
            ExitCode::FAILURE
        }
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
