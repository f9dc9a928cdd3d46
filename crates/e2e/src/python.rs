//! Clients in Python, each fetched once into an environment of its own.

use crate::process::run;
use crate::{cache, skip};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// The release of kafka-python that is used.
const KAFKA_PYTHON: &str = "kafka-python==3.0.12";
const FETCH_TIMEOUT: Duration = Duration::from_secs(300);

/// A Python with kafka-python, or `None` after noting that the test `name` is skipped for want of Python.
///
/// # Panics
/// When the package cannot be fetched, and with `CI=true` when Python is missing.
pub fn need(name: &str) -> Option<PathBuf> {
    need_with(name, &[KAFKA_PYTHON])
}

/// The same with other packages.
///
/// # Panics
/// As [`need`].
pub fn need_with(name: &str, packages: &[&str]) -> Option<PathBuf> {
    let python = skip::need(name, "python3")?;
    let home = cache::folder().join(packages.join("-").replace("==", "-").replace(['[', ']', ','], "-"));
    cache::fill_once(&home, || {
        run(Command::new(python).args(["-m", "venv", "--clear"]).arg(&home), b"", FETCH_TIMEOUT).success();
        let mut pip = Command::new(home.join("bin/pip"));
        run(pip.args(["install", "--quiet"]).args(packages), b"", FETCH_TIMEOUT).success();
        Some(())
    })?;
    Some(home.join("bin/python"))
}
