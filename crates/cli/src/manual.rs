//! `klamm completion` and `klamm man`. Both are generated from the clap definition of the command line.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;

/// Prints the completion script for `shell`.
pub fn completion(mut command: clap::Command, shell: clap_complete::Shell) -> ExitCode {
    // The generator panics on a closed pipe, so it writes to a buffer first.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "klamm", &mut script);
    match std::io::stdout().write_all(&script) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    }
}

/// Writes a man page for each command.
pub fn pages(command: clap::Command, directory: &Path) -> anyhow::Result<ExitCode> {
    let written =
        std::fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(command, directory));
    written.map(|()| ExitCode::SUCCESS).with_context(|| format!("cannot write to {}", directory.display()))
}
