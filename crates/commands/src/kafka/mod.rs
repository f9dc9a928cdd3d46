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
mod legacy;
mod missing;
mod offsets_formatter;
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
mod streams_application_reset;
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
use crate::support::exit::{self, Interrupted, UsageError, print_stderr, usage_error};

pub use self::features::release_levels;

/// The Kafka release whose tools are imitated.
pub const KAFKA_VERSION: &str = "4.4.0";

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
    streams_application_reset::TOOL,
    topics::TOOL,
    transactions::TOOL,
];

/// The scripts that work on a node's files and processes. The binary implements them, because this crate has no broker.
const NODE_SCRIPTS: [&str; 3] = ["kafka-server-start", "kafka-server-stop", "kafka-storage"];

/// Returns the address of a node on this machine that is configured with the given `zookeeper.connect`.
pub type LocalBroker = fn(&str) -> Option<String>;

/// Splits a process's arguments into the name of the tool that they ask for, without `.sh`, and that tool's arguments.
#[must_use]
pub fn invoked_tool(arguments: &[OsString]) -> Option<(&str, &[OsString])> {
    let (program, rest) = arguments.split_first()?;
    let name = Path::new(program).file_name()?.to_str()?;
    let name = name.strip_suffix(".sh").unwrap_or(name);

    let class = rest.first().filter(|_| name == "kafka-run-class").and_then(|class| class.to_str());
    Some(class.and_then(missing::tool_of_class).map_or((name, rest), |tool| (tool, &rest[1..])))
}

/// Runs the tool that a process's arguments ask for. Returns `None` if that is not one of Kafka's client tools.
#[must_use]
pub fn run(arguments: &[OsString], local_broker: LocalBroker) -> Option<ExitCode> {
    let (name, tool_arguments) = invoked_tool(arguments)?;
    let Some(tool) = TOOLS.iter().find(|tool| tool.name == name) else {
        return missing::run(name, Path::new(&arguments[0]).file_name()?, &arguments[1..]);
    };
    Some(
        tool.start(tool_arguments, local_broker)
            .map_or_else(|error| tool.fail(error), |()| ExitCode::SUCCESS),
    )
}

/// Creates a symlink to this executable in `directory` for each tool, with and without `.sh`. Existing links
/// to this executable are kept.
///
/// # Errors
/// Fails without creating any link if another file already has the name of a client tool that Klamm
/// imitates. Also fails if the directory is not writable.
pub fn create_links(directory: &Path) -> Result<()> {
    let executable = std::env::current_exe()
        .and_then(std::fs::canonicalize)
        .context("cannot find the path of this executable")?;
    let unlinked = |name: &str| {
        let paths = ["", ".sh"].map(|end| directory.join(format!("{name}{end}")));
        paths.into_iter().filter(|path| !path.canonicalize().is_ok_and(|target| target == executable))
    };

    let mut missing: Vec<_> = TOOLS.iter().flat_map(|tool| unlinked(tool.name)).collect();
    for path in &missing {
        ensure!(
            path.symlink_metadata().is_err(),
            "{} exists and is not a link to {}; remove it or choose another directory",
            path.display(),
            executable.display()
        );
    }

    // A user may have replaced only the client tools of a Kafka installation.
    for name in NODE_SCRIPTS.into_iter().chain(missing::ALTERNATIVES.map(|(name, _)| name)) {
        match unlinked(name).find(|path| path.symlink_metadata().is_ok()) {
            Some(path) => {
                print_stderr(format_args!("keeping {}, which is not a link to Klamm", path.display()))
            }
            None => missing.extend(unlinked(name)),
        }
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
    fn start(&'static self, arguments: &[OsString], local_broker: LocalBroker) -> Result<()> {
        let utf8_arguments: Option<Vec<_>> = arguments.iter().map(|argument| argument.to_str()).collect();
        let words = utf8_arguments.ok_or_else(|| usage_error("an argument is not UTF-8"))?;
        let translated = legacy::translate(self.name, &words, local_broker)?;
        for warning in &translated.warnings {
            print_stderr(format_args!("WARN {warning}"));
        }
        let options = self.syntax.parse(&Vec::from_iter(translated.words.iter().map(String::as_str)))?;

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
                let keys = print::joined(
                    options.operands.iter().filter_map(|operand| operand.split('=').next()),
                    " ",
                );
                print_stderr(format_args!("WARN ignoring arguments that belong to no option: {keys}"));
            }
            crate::support::session::log_to_stderr(0);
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
            assert!(run(&[name.into(), "--version".into()], |_| None).is_none());
        }
    }

    #[test]
    fn creating_links_is_idempotent_and_overwrites_nothing() {
        let directory = std::env::temp_dir().join(format!("klamm-links-{}", std::process::id()));
        for _ in 0..2 {
            create_links(&directory).unwrap();
        }
        assert_eq!(
            directory.read_dir().unwrap().count(),
            2 * (TOOLS.len() + NODE_SCRIPTS.len() + missing::ALTERNATIVES.len())
        );

        let kept = directory.join("kafka-server-start.sh");
        std::fs::remove_file(&kept).unwrap();
        std::fs::write(&kept, "Kafka's own").unwrap();
        create_links(&directory).unwrap();
        assert!(!kept.is_symlink());

        let script = directory.join("kafka-topics.sh");
        std::fs::remove_file(&script).unwrap();
        std::fs::write(&script, "Kafka's own").unwrap();
        assert!(create_links(&directory).is_err());
        assert_eq!(std::fs::read(&script).unwrap(), b"Kafka's own");
        std::fs::remove_dir_all(directory).unwrap();
    }
}
