//! `cargo xtask platforms`: checks the other platforms from an x86-64 Linux machine.
//!
//! The code for macOS and Windows is type-checked and its C libraries are compiled, but nothing is linked or run. The
//! pull request workflow does that on the real systems. `.ci/install platforms` installs the tools.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

const MACOS: &str = "aarch64-apple-darwin";
const ARM64: &str = "aarch64-unknown-linux-gnu";
const WINDOWS: &str = "x86_64-pc-windows-gnu";

/// The end-to-end tests that use the emulated binary. Many others measure the process, which is QEMU here.
const EMULATED_TESTS: [&str; 5] =
    ["admin::", "compaction::", "corruption::", "produce_and_consume::", "durability::"];

/// One of the checks.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Check {
    /// Type-check the workspace and its tests for macOS
    Macos,
    /// Type-check klamm-client and klamm-streams for Windows
    Windows,
    /// Type-check the workspace and its tests for Linux on ARM64
    Arm64,
    /// Build the binary for ARM64, and run end-to-end tests against it under QEMU
    Qemu,
    /// Run the Rust tests with the fallbacks that macOS uses
    Portable,
}

/// Runs `checks`, or all of them if it is empty.
pub fn run(root: &Path, checks: &[Check]) -> Result<ExitCode> {
    let checks = if checks.is_empty() { Check::value_variants() } else { checks };
    let home_tools = || Some(std::env::home_dir()?.join(".cache/klamm-ci"));
    let tools = std::env::var_os("KLAMM_CI_TOOLS").map(PathBuf::from).or_else(home_tools);
    let machine = Machine { root, tools: tools.context("set KLAMM_CI_TOOLS to the folder of the tools")? };

    let mut summary = String::new();
    let mut exit_code = ExitCode::SUCCESS;
    for check in checks {
        let name = format!("{check:?}").to_lowercase();
        println!("\n== {name}");
        let started = Instant::now();
        let outcome = match machine.run(*check) {
            Ok(()) => "ok".to_owned(),
            Err(error) => {
                exit_code = ExitCode::FAILURE;
                format!("FAILED: {error:#}")
            }
        };
        summary += &format!("{:6} s  {name}: {outcome}\n", started.elapsed().as_secs());
    }

    print!("\n== summary\n{summary}");
    Ok(exit_code)
}

struct Machine<'a> {
    root: &'a Path,
    tools: PathBuf,
}

impl Machine<'_> {
    fn run(&self, check: Check) -> Result<()> {
        const EVERYTHING: [&str; 2] = ["--workspace", "--all-targets"];
        const LIBRARIES: [&str; 3] = ["--package=klamm-client", "--package=klamm-streams", "--all-features"];
        match check {
            Check::Macos => succeed(self.cross("check", MACOS)?.args(EVERYTHING)),
            Check::Windows => succeed(self.cross("check", WINDOWS)?.args(LIBRARIES)),
            Check::Arm64 => succeed(self.cross("check", ARM64)?.args(EVERYTHING)),
            Check::Qemu => self.test_under_qemu(),
            Check::Portable => succeed(self.tests()?.args(["--slow", "--portable"])),
        }
    }

    fn test_under_qemu(&self) -> Result<()> {
        succeed(self.cross("build", ARM64)?.arg("--package=klamm"))?;

        let script = self.target_directory().join(ARM64).join("debug/klamm-qemu");
        let text = "#!/bin/sh\nexec /usr/bin/qemu-aarch64 -L /usr/aarch64-linux-gnu -cpu neoverse-n1 \"${0%-qemu}\" \"$@\"\n";
        std::fs::write(&script, text).with_context(|| format!("cannot write {}", script.display()))?;
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;

        succeed(self.tests()?.env("KLAMM_BIN", script).arg("--package=e2e").args(EMULATED_TESTS))
    }

    /// Returns a cargo command for `target`.
    fn cross(&self, subcommand: &str, target: &str) -> Result<Command> {
        let zig = self.tools.join("zig/bin");
        ensure!(zig.exists(), "{} is missing; run `.ci/install platforms`", zig.display());

        let mut command = Command::new(if target == ARM64 { cargo()? } else { zig.join("cargo-zigbuild") });
        command.current_dir(self.root).env_remove("LD_LIBRARY_PATH");
        let path = std::env::var_os("PATH").unwrap_or_default();
        command.env("PATH", std::env::join_paths([zig].into_iter().chain(std::env::split_paths(&path)))?);
        command.env("CARGO_TARGET_DIR", self.target_directory()).env("CARGO_INCREMENTAL", "0");
        command.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", "aarch64-linux-gnu-gcc");
        command.env("RUSTFLAGS", "--deny=warnings");

        command.args([subcommand, "--locked", "--keep-going", "--target", target]);
        // librdkafka's configure script cannot cross-compile, and a type check does not need the library.
        command.arg("--config").arg(format!("target.{target}.rdkafka.rustc-link-lib=[]"));
        Ok(command)
    }

    fn tests(&self) -> Result<Command> {
        let mut command = Command::new(cargo()?);
        command.current_dir(self.root).args(["xtask", "test"]);
        Ok(command)
    }

    fn target_directory(&self) -> PathBuf {
        self.root.join("target/platforms")
    }
}

fn cargo() -> Result<PathBuf> {
    std::env::var_os("CARGO").map(PathBuf::from).context("run this as `cargo xtask platforms`")
}

fn succeed(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let status = command.status().with_context(|| format!("cannot run {program}"))?;
    ensure!(status.success(), "{program} ended with {status}");
    Ok(())
}
