//! Starts the commands that are Python programs: `bench`, `kafka-tests` and `qualify`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Replaces this process with `program`. It returns only if that fails.
pub(crate) fn exec(program: &Path, arguments: &[OsString]) -> anyhow::Error {
    let error = Command::new("python3").arg("-B").arg(program).args(arguments).exec();
    anyhow::Error::new(error).context("cannot start python3; this command needs Python 3.15 or later")
}
