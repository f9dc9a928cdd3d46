//! Skips tests whose external programs are missing, or that need Linux.
//!
//! Tests that need programs are interop tests, marked `#[ignore = "interop: …"]`. libtest cannot skip a
//! test at run time, so a test that lacks a program prints a line that `cargo xtask test` counts, and
//! returns. With `CI=true`, the test fails instead.

use std::path::PathBuf;

/// Returns the path of `program`. If it is not installed, reports the test `name` as skipped and returns
/// `None`.
///
/// # Panics
/// Panics if the program is missing and `CI=true` is set.
pub fn require(name: &str, program: &str) -> Option<PathBuf> {
    let found = find(program);
    if found.is_none() {
        report(name, &format!("{program} is not installed"));
    }
    found
}

/// Returns whether this is Linux, and reports the test as skipped if it is not. `purpose` completes the words
/// "needs Linux".
#[must_use]
pub fn require_linux(purpose: &str) -> bool {
    if !cfg!(target_os = "linux") {
        eprintln!("\nskipped: needs Linux {purpose}");
    }
    cfg!(target_os = "linux")
}

/// Reports that the test `name` is skipped.
///
/// # Panics
/// Panics if `CI=true` is set, because CI must run every test.
pub fn report(name: &str, reason: &str) {
    let is_ci = std::env::var("CI").is_ok_and(|value| value == "true");
    assert!(!is_ci, "{name}: {reason} (tests cannot be skipped with CI=true)");
    // The message must start a line, and libtest may have left its own line unfinished.
    eprintln!("\nskipped: {reason}");
}

fn find(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
}
