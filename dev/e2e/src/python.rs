//! Python clients, each installed once into its own virtual environment.

use crate::process::run;
use crate::{binary, cache, skip};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The kafka-python release that the tests use.
const KAFKA_PYTHON: &str = "kafka-python==3.0.13";
const FETCH_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the path of a Python interpreter with kafka-python installed. If Python is missing, reports the
/// test `name` as skipped and returns `None`.
///
/// # Panics
/// Panics if the package cannot be installed, or if Python is missing and `CI=true` is set.
pub fn require(name: &str) -> Option<PathBuf> {
    require_with(name, &[KAFKA_PYTHON])
}

/// Like [`require`], but installs `packages` instead of kafka-python.
///
/// # Panics
/// Panics under the same conditions as [`require`].
pub fn require_with(name: &str, packages: &[&str]) -> Option<PathBuf> {
    let python = skip::require(name, "python3")?;
    let home = cache::folder().join(packages.join("-").replace("==", "-").replace(['[', ']', ','], "-"));
    cache::fill_once(&home, || {
        run(Command::new(python).args(["-m", "venv", "--clear"]).arg(&home), b"", FETCH_TIMEOUT).success();
        let mut pip = Command::new(home.join("bin/pip"));
        run(pip.args(["install", "--quiet"]).args(packages), b"", FETCH_TIMEOUT).success();
        Some(())
    })?;
    Some(home.join("bin/python"))
}

/// Returns the command that runs a script under `tests/`. It can import `klamm_nodes` and the modules that scenarios
/// share.
pub fn script_command(python: &Path, script: &str) -> Command {
    let mut command = Command::new(python);
    command.arg("-B").arg(binary::workspace_root().join("dev/e2e/tests").join(script));
    command.env("PYTHONPATH", module_path(&[])).env("KLAMM_CACHE", cache::folder());
    command
}

/// Returns a `PYTHONPATH` with the shared modules, and with further folders of `dev`.
#[must_use]
pub fn module_path(further: &[&str]) -> OsString {
    let dev = binary::workspace_root().join("dev");
    let folders = ["python", "e2e/tests/connect", "e2e/tests/moving"].iter().chain(further);
    std::env::join_paths(folders.map(|folder| dev.join(folder))).expect("the paths contain no colon")
}
