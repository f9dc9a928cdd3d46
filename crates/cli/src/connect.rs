//! `klamm connect`, which replaces this process with the `klamm-connect` binary.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Result, bail};
use clap::Args;

const PROGRAM: &str = "klamm-connect";

/// Options of `klamm connect`.
#[derive(Args)]
pub struct ConnectArgs {
    /// Files and options for the worker. `klamm connect --help` lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Returns only if the worker cannot be executed. It is looked for beside this binary, and then on the `PATH`.
pub fn run(args: &ConnectArgs) -> Result<ExitCode> {
    let beside = std::env::current_exe()
        .and_then(std::fs::canonicalize)
        .map(|own| own.with_file_name(PROGRAM))
        .ok()
        .filter(|path| path.exists());
    let program = beside.unwrap_or_else(|| PROGRAM.into());
    crate::process::raise_open_files_limit();
    let error = Command::new(&program).args(&args.arguments).exec();
    if error.kind() == ErrorKind::NotFound {
        bail!(
            "{PROGRAM} is not installed beside klamm or on the PATH. The archives, the Debian package and the images include it. In a checkout of the \
             source, build it with: cargo build --release -p {PROGRAM}"
        );
    }
    bail!("cannot run {}: {error}", program.display())
}
