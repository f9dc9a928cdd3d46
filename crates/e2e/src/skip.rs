//! Tests that need an outside program, and what happens where it is missing.
//!
//! Such a test belongs to the interop tier, and is marked `#[ignore = "interop: …"]`. libtest cannot skip at run time, so a
//! test that lacks a program prints a line that `cargo xtask test` counts, and returns. With `CI=true` it fails instead.

use std::path::PathBuf;

/// The path of `program`, or `None` after noting that the test `name` is skipped for want of it.
///
/// # Panics
/// With `CI=true` when it is missing.
pub fn need(name: &str, program: &str) -> Option<PathBuf> {
    let found = find(program);
    if found.is_none() {
        note(name, &format!("{program} is not installed"));
    }
    found
}

/// Notes that the test `name` is skipped.
///
/// # Panics
/// With `CI=true`, where nothing may be missing.
pub fn note(name: &str, reason: &str) {
    let is_ci = std::env::var("CI").is_ok_and(|value| value == "true");
    assert!(!is_ci, "{name}: {reason}, and with CI=true no test may be skipped");
    // The line must begin at the margin, and libtest may have left its own unfinished.
    eprintln!("\nskipped: {reason}");
}

fn find(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
}
