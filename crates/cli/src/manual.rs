//! `klamm completion` and `klamm man`, both made from the command line's own definition.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;

/// Prints the script.
pub fn completion(mut command: clap::Command, shell: clap_complete::Shell) -> ExitCode {
    // The generator panics at a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "klamm", &mut script);
    match std::io::stdout().write_all(&script) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    }
}

/// Writes a page for each command.
pub fn pages(command: clap::Command, directory: &Path) -> anyhow::Result<ExitCode> {
    let written =
        std::fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(command, directory));
    written.map(|()| ExitCode::SUCCESS).with_context(|| format!("cannot write into {}", directory.display()))
}
