//! How a command ends: signal handling, error formatting and exit codes.

use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures_util::future::LocalBoxFuture;
use klamm_admin::connect::ConnectError;
use klamm_client::Error;
use klamm_client::schema_registry::RegistryError;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) const FAILED: u8 = 1;
const USAGE_ERROR: u8 = 2;
const CONNECTION_FAILED: u8 = 3;
pub(crate) const PARTIAL_SUCCESS: u8 = 4;
const INTERRUPTED: u8 = 130;

/// The command line is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UsageError(pub(crate) String);

pub(crate) fn usage_error(text: impl ToString) -> anyhow::Error {
    UsageError(text.to_string()).into()
}

#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub(crate) struct Interrupted;

/// Prints a line for the user on stderr. Unlike `eprintln!`, this does not panic if stderr is closed.
pub(crate) fn print_stderr(text: impl std::fmt::Display) {
    let text = klamm_util::text::for_terminal(text.to_string().as_bytes());
    let _ = crate::support::progress::suspended(|| writeln!(std::io::stderr(), "{text}"));
}

pub(crate) fn finish(outcome: anyhow::Result<u8>) -> ExitCode {
    let error = match outcome {
        Ok(code) => return code.into(),
        Err(error) => error,
    };

    // A reader such as `head` closes the pipe when it has enough.
    if error.downcast_ref::<std::io::Error>().is_some_and(|cause| cause.kind() == ErrorKind::BrokenPipe) {
        return ExitCode::SUCCESS;
    }

    print_stderr(format_args!("klamm: {}", format_error(&error)));
    exit_code(&error).into()
}

fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref().map(Error::root_cause) {
        Some(Error::Config { .. }) => return USAGE_ERROR,
        Some(
            Error::Network { .. } | Error::NotLetIn { .. } | Error::Malformed { .. } | Error::TimedOut { .. },
        ) => return CONNECTION_FAILED,
        _ => {}
    }

    match error.downcast_ref() {
        Some(RegistryError::Config(_)) => return USAGE_ERROR,
        Some(RegistryError::Unreachable(_) | RegistryError::Refused { code: 401 | 40101, .. }) => {
            return CONNECTION_FAILED;
        }
        _ => {}
    }

    match error.downcast_ref() {
        Some(ConnectError::Unreachable(_) | ConnectError::Refused { status: 401, .. }) => CONNECTION_FAILED,
        _ if error.is::<UsageError>() => USAGE_ERROR,
        _ if error.is::<Interrupted>() => INTERRUPTED,
        _ => FAILED,
    }
}

/// Formats an error with its chain of causes, leaving out any cause that the message already contains.
#[must_use]
pub fn format_error(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

static COMMAND_HANDLES_SIGNAL: AtomicBool = AtomicBool::new(false);
static SIGNAL_RECEIVED: tokio::sync::SetOnce<()> = tokio::sync::SetOnce::const_new();

/// Returns a future that completes on Ctrl-C or SIGTERM. After this call, the command is responsible for
/// handling the first such signal. A second signal terminates the process.
pub(crate) fn interruption() -> impl Future<Output = ()> {
    COMMAND_HANDLES_SIGNAL.store(true, Relaxed);
    async { *SIGNAL_RECEIVED.wait().await }
}

/// Runs a command on this thread, which may block on a pipe. Heartbeats and signal handling run on a separate
/// worker thread.
pub(crate) fn block_on(command: LocalBoxFuture<'_, anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let outcome = runtime.block_on(async {
        for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
            let mut signals = signal(kind)?;
            tokio::spawn(async move {
                while signals.recv().await.is_some() {
                    if !COMMAND_HANDLES_SIGNAL.load(Relaxed) || SIGNAL_RECEIVED.set(()).is_err() {
                        std::process::exit(INTERRUPTED.into());
                    }
                }
            });
        }
        command.await
    });
    // A read from stdin may never return, so the runtime must not wait for it.
    runtime.shutdown_background();
    outcome
}
