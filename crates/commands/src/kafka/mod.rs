//! Replacements for Kafka's command-line tools, which run when the binary is invoked under a tool's name.
//! Each tool has its own module.
//!
//! Scripts depend on these tools, so the options, stdout and exit codes match Kafka 4.4.0. That includes
//! trailing spaces and failures that exit with 0. Java's log lines and stack traces are not imitated.
//!
//! **Invariant:** Each of Kafka's options is either honoured or rejected with an error that names the
//! equivalent `klamm` command.

mod connect;
mod exception;
mod java;
mod json;
mod options;
mod print;

mod acls;
mod broker_api_versions;
mod cluster;
mod configs;
mod console_consumer;
mod console_producer;
mod consumer_groups;
mod consumer_perf_test;
mod delete_records;
mod e2e_latency;
mod features;
mod get_offsets;
mod groups;
mod leader_election;
mod log_dirs;
mod metadata_quorum;
mod producer_perf_test;
mod reassign_partitions;
mod topics;
mod transactions;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use futures_util::future::LocalBoxFuture;

use self::exception::Exception;
use self::options::{Options, Syntax};
use self::print::out;
use crate::exit::{self, Interrupted, UsageError, print_stderr, usage_error};

/// The Kafka release whose tools are imitated.
const KAFKA_VERSION: &str = "4.4.0";

const TOOLS: &[Tool] = &[
    acls::TOOL,
    broker_api_versions::TOOL,
    cluster::TOOL,
    configs::TOOL,
    console_consumer::TOOL,
    console_producer::TOOL,
    consumer_groups::TOOL,
    consumer_perf_test::TOOL,
    delete_records::TOOL,
    e2e_latency::TOOL,
    features::TOOL,
    get_offsets::TOOL,
    groups::TOOL,
    leader_election::TOOL,
    log_dirs::TOOL,
    metadata_quorum::TOOL,
    producer_perf_test::TOOL,
    reassign_partitions::TOOL,
    topics::TOOL,
    transactions::TOOL,
];

/// Runs the tool that the program name (the first argument) refers to, with or without `.sh`. Returns `None`
/// if it is not the name of a Kafka tool.
#[must_use]
pub fn run(arguments: Vec<OsString>) -> Option<ExitCode> {
    let (program, arguments) = arguments.split_first()?;
    let name = Path::new(program).file_name()?.to_str()?;
    let tool = TOOLS.iter().find(|tool| tool.name == name.strip_suffix(".sh").unwrap_or(name))?;
    Some(tool.start(arguments).map_or_else(|error| tool.fail(error), |()| ExitCode::SUCCESS))
}

/// Creates a symlink to this executable in `directory` for each tool, with and without `.sh`. Existing links
/// to this executable are kept.
///
/// # Errors
/// Fails without creating any link if another file already has one of the names. Also fails if the directory
/// is not writable.
pub fn create_links(directory: &Path) -> Result<()> {
    let executable = std::env::current_exe()
        .and_then(std::fs::canonicalize)
        .context("cannot find the path of this executable")?;
    let paths =
        TOOLS.iter().flat_map(|tool| ["", ".sh"].map(|end| directory.join(format!("{}{end}", tool.name))));
    let missing: Vec<_> =
        paths.filter(|path| !path.canonicalize().is_ok_and(|it| it == executable)).collect();
    for path in &missing {
        ensure!(
            path.symlink_metadata().is_err(),
            "{} exists and is not a link to {}; remove it or choose another directory",
            path.display(),
            executable.display()
        );
    }
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    missing.iter().try_for_each(|path| {
        std::os::unix::fs::symlink(&executable, path)
            .with_context(|| format!("cannot create {}", path.display()))
    })
}

struct Tool {
    name: &'static str,
    syntax: Syntax,
    /// Formats the text that Kafka's tool prints on stdout when it fails.
    failure_text: Option<fn(&Exception) -> String>,
    run: fn(&Options) -> LocalBoxFuture<'_, Result<()>>,
}

impl Tool {
    fn start(&'static self, arguments: &[OsString]) -> Result<()> {
        let utf8_arguments: Option<Vec<_>> = arguments.iter().map(|it| it.to_str()).collect();
        let options =
            self.syntax.parse(&utf8_arguments.ok_or_else(|| usage_error("an argument is not UTF-8"))?)?;
        if options.has("help") && self.syntax.is_argparse {
            out!("{}", self.syntax.help(self.name));
        } else if options.has("help") || arguments.is_empty() {
            return Err(usage_error(self.syntax.help(self.name)));
        } else if options.has("version") {
            out!("{KAFKA_VERSION}");
        } else {
            for warning in &options.deprecations {
                out!("{warning}");
            }
            if !options.operands.is_empty() && !self.syntax.takes_operands {
                // Only the keys are shown, because a value may be a password.
                let keys = print::joined(options.operands.iter().filter_map(|it| it.split('=').next()), " ");
                print_stderr(format_args!("WARN ignoring arguments that belong to no option: {keys}"));
            }
            crate::session::log_to_stderr(0);
            exit::block_on((self.run)(&options))?;
        }
        Ok(())
    }

    fn fail(&self, error: anyhow::Error) -> ExitCode {
        if error.is::<Interrupted>() {
            return exit::finish(Err(error));
        }
        if error.is::<UsageError>() {
            print_stderr(error);
        } else {
            let exception = Exception::from_error(&error);
            if let Some(failure_text) = self.failure_text {
                out!("{}", failure_text(&exception));
            }
            print_stderr(exception);
        }
        exit::FAILED.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_program_names_do_not_run_a_tool() {
        for name in ["klamm", "/opt/kafka-topics/klamm", "kafka-topics.sh.sh", "kafka-storage.sh", ""] {
            assert!(run(vec![name.into(), "--version".into()]).is_none());
        }
    }

    #[test]
    fn creating_links_is_idempotent_and_overwrites_nothing() {
        let directory = std::env::temp_dir().join(format!("klamm-links-{}", std::process::id()));
        for _ in 0..2 {
            create_links(&directory).unwrap();
        }
        assert_eq!(directory.read_dir().unwrap().count(), 2 * TOOLS.len());
        let script = directory.join("kafka-topics.sh");
        std::fs::remove_file(&script).unwrap();
        std::fs::write(&script, "Kafka's own").unwrap();
        assert!(create_links(&directory).is_err());
        assert_eq!(std::fs::read(&script).unwrap(), b"Kafka's own");
        std::fs::remove_dir_all(directory).unwrap();
    }
}
