//! `cargo xtask`: development commands that cargo does not provide.
//!
//! None of this is part of the product. Each command has its own module, and this file only parses the
//! arguments.

mod code_size;
mod generate;
mod metadata;
mod package;
mod platforms;
mod python;
mod test_command;
mod tidy;

use anyhow::Result;
use clap::{Parser, Subcommand};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Parser)]
#[command(about = "Development tasks for the Klamm workspace")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure Klamm beside Apache Kafka, or run another benchmark
    #[command(disable_help_flag = true)]
    Bench {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Report the size of each crate's compiled code
    CodeSize(code_size::Options),
    /// Generate the message code from crates/protocol/schema
    Gen {
        /// Only report the files that are out of date
        #[arg(long)]
        check: bool,
    },
    /// Run Apache Kafka's own integration tests against Klamm
    #[command(disable_help_flag = true)]
    KafkaTests {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Build the release packages: a .tar.gz, a .deb, the container images, a wheel, a jar and an npm package
    Package {
        /// Package this binary, and the klamm-connect beside it, instead of building static ones
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
        /// Build a .tar.gz and the images with dynamically linked binaries instead, which can use Kerberos
        #[arg(long)]
        kerberos: bool,
        /// Build only the container images
        #[arg(long)]
        images: bool,
        /// Write to FOLDER instead of target/package
        #[arg(long, value_name = "FOLDER")]
        to: Option<PathBuf>,
    },
    /// Check from Linux that Klamm builds for macOS, ARM64 and Windows, and run what can be run
    Platforms {
        /// The checks to run [default: all]
        #[arg(value_name = "CHECK")]
        checks: Vec<platforms::Check>,
    },
    /// Run every feature together under faults, then power cuts, the simulations and the fuzz targets
    #[command(disable_help_flag = true)]
    Qualify {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Run one test for `test`, and end its processes afterwards
    #[command(hide = true)]
    Supervise(test_command::supervisor::Options),
    /// Check the style rules that the compiler and clippy cannot check
    Tidy,
    /// Run the tests and print one summary
    Test(test_command::Options),
}

fn main() -> Result<ExitCode> {
    let root = workspace_root();
    match Arguments::parse().command {
        Command::Bench { arguments } => Err(python::exec(&root.join("dev/bench/runner"), &arguments)),
        Command::KafkaTests { arguments } => Err(python::exec(&root.join("dev/kafka-tests"), &arguments)),
        Command::Qualify { arguments } => Err(python::exec(&root.join("dev/qualify"), &arguments)),
        Command::CodeSize(options) => code_size::run(&root, &options).map(|()| ExitCode::SUCCESS),
        Command::Gen { check } => generate::run(&root, check).map(|()| ExitCode::SUCCESS),
        Command::Package { binary, kerberos, images, to } => {
            let linking = if kerberos { package::Linking::Dynamic } else { package::Linking::Static };
            let selection = if images { package::Selection::Images } else { package::Selection::All };
            package::run(&root, linking, selection, binary.as_deref(), to.as_deref())
                .map(|()| ExitCode::SUCCESS)
        }
        Command::Platforms { checks } => platforms::run(&root, &checks),
        Command::Supervise(options) => test_command::supervisor::run(&options),
        Command::Tidy => tidy::run(&root),
        Command::Test(options) => Ok(test_command::run(&root, options)),
    }
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .map(Path::to_path_buf)
        .expect("xtask is two directories below the workspace root")
}
