//! The binary of all packages: the `dist` profile, linked with everything it needs, glibc included.
//!
//! glibc rather than musl: it comes with every C compiler here, and its allocator is the one that Klamm is tuned for.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Builds it and gives its path. `machine` is the architecture as Rust calls it.
pub fn build(root: &Path, machine: &str) -> Result<PathBuf> {
    let target = format!("{machine}-unknown-linux-gnu");
    let names = root.join("target/package-names.o");
    std::fs::create_dir_all(root.join("target")).context("make target")?;
    let mut cc = Command::new("cc");
    cc.args(["-c", "-O2", "-fPIE"]).arg(root.join("packaging/names.c")).arg("-o").arg(&names);
    ensure!(cc.status().context("run cc")?.success(), "packaging/names.c does not compile");

    let mut flags =
        vec!["-Ctarget-feature=+crt-static".to_owned(), format!("-Clink-arg={}", names.display())];
    if let Some(cargo_home) = cargo_home() {
        // Messages of panics name source files: not those of whoever built it.
        flags.push(format!("--remap-path-prefix={}=cargo", cargo_home.display()));
    }
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Only with a target named do the flags spare build scripts and procedural macros, which cannot be static.
    cargo.args(["build", "--profile", "dist", "--locked", "--package", "klamm", "--target", &target]);
    cargo.arg("--target-dir").arg(root.join("target")).current_dir(root);
    cargo.env_remove("RUSTFLAGS").env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    // Or a copy that this machine happens to have is linked.
    cargo.env("AWS_LC_SYS_USE_SYSTEM", "0");
    ensure!(cargo.status().context("run cargo build")?.success(), "the static binary does not build");
    Ok(root.join("target").join(target).join("dist/klamm"))
}

fn cargo_home() -> Option<PathBuf> {
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".cargo"));
    std::env::var_os("CARGO_HOME").map(PathBuf::from).or_else(home)
}
