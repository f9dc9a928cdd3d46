//! Adds the commit to the version of an optimised build. A debug build has none, so that a commit does not rebuild it.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is_optimised = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let suffix = is_optimised.then(commit).flatten().map_or(String::new(), |commit| format!(" ({commit})"));
    println!("cargo::rustc-env=KLAMM_VERSION={}{suffix}", env!("CARGO_PKG_VERSION"));
}

fn commit() -> Option<String> {
    // The sources may have been unpacked inside another project's repository.
    git(&["rev-parse", "--show-prefix"]).filter(|prefix| prefix == "crates/cli/")?;

    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = git(&["rev-parse", "--git-path", name]).filter(|path| std::path::Path::new(path).exists());
        path.inspect(|path| println!("cargo::rerun-if-changed={path}"));
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
