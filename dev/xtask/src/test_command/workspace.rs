//! Selects the crates of a test run and builds the cargo commands for them.
//!
//! Cargo chooses the features of dependencies from the packages that a command selects. Every command here
//! also selects `klamm-workspace-hack`, which enables all features that the workspace uses and has nothing to
//! compile. A run of one crate therefore reuses the build of a full run, and vice versa.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use super::machine::Machine;
use crate::metadata::{Metadata, Package};

/// The environment variable that preserves the real `PATH` for Rust tests that run cargo.
pub const FULL_PATH: &str = "KLAMM_FULL_PATH";

const FEATURES_PACKAGE: &str = "klamm-workspace-hack";
/// These have no tests, and the benchmarks are slow to compile.
const UNTESTED_PACKAGES: [&str; 2] = ["klamm-bench", FEATURES_PACKAGE];

/// A member of the workspace.
#[derive(Clone, Debug)]
pub struct Crate {
    /// The name of its folder, which is how the test output names it.
    pub name: String,
    pub package: String,
    pub directory: PathBuf,
    pub has_library: bool,
}

/// The crates whose tests run.
pub struct Selection {
    pub crates: Vec<Crate>,
    pub target_directory: PathBuf,
    /// Whether the fallbacks of other systems replace the system calls that only Linux has.
    pub is_portable: bool,
    /// Whether rustc keeps its state for the next build. For the whole workspace, that state would take 4 GB and slow
    /// the first build down.
    is_incremental: bool,
    is_release: bool,
}

impl Selection {
    /// Selects the crates with these folder or package names, or all crates if `names` is empty.
    pub fn load(root: &Path, names: &[String], is_release: bool) -> Result<Self> {
        let Metadata { packages, target_directory, .. } =
            Metadata::from_cargo(&mut cargo(root, &[]), &["--no-deps"])?;
        let mut crates: Vec<Crate> = packages.iter().map(Crate::from_metadata).collect();
        crates.retain(|member| !UNTESTED_PACKAGES.contains(&member.package.as_str()));

        Ok(Self {
            crates: select(crates, names)?,
            target_directory,
            is_portable: false,
            is_incremental: !names.is_empty() && !is_release,
            is_release,
        })
    }

    /// A cargo command for these packages, with the features of the whole workspace.
    pub fn cargo(&self, root: &Path, arguments: &[&str], packages: &[&str]) -> Command {
        let mut command = cargo(root, arguments);
        command.arg("--locked").args(self.is_release.then_some("--release"));
        command.args(self.is_portable.then_some("--features=klamm-host/portable"));
        for package in packages.iter().chain(&[FEATURES_PACKAGE]) {
            command.args(["--package", package]);
        }

        let is_unset = |variable| std::env::var_os(variable).is_none();
        if let Some(jobs) = Machine::detect().build_jobs_max().filter(|_| is_unset("CARGO_BUILD_JOBS")) {
            command.env("CARGO_BUILD_JOBS", jobs.to_string());
        }

        // CARGO_INCREMENTAL takes precedence over this variable.
        command.env("CARGO_PROFILE_DEV_INCREMENTAL", "false");
        if self.is_incremental
            && ["CARGO_INCREMENTAL", "RUSTC_WRAPPER", "CARGO_BUILD_RUSTC_WRAPPER"].into_iter().all(is_unset)
        {
            command
                .env("RUSTC_WRAPPER", root.join("dev/xtask/incremental-rustc"))
                .env("KLAMM_WORKSPACE", root);
            command.env("KLAMM_INCREMENTAL", self.target_directory.join("debug/incremental"));
        }
        command
    }
}

impl Crate {
    fn from_metadata(package: &Package) -> Self {
        Self {
            name: package.folder_name(),
            package: package.name.clone(),
            directory: package.directory().to_owned(),
            has_library: package.has_target("lib"),
        }
    }
}

fn cargo(root: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(root);
    // Inside a test, cargo needs the real PATH to find rustc or a wrapper around it.
    #[cfg(test)]
    command.envs(std::env::var_os(FULL_PATH).map(|path| ("PATH", path)));
    command
}

fn select(mut crates: Vec<Crate>, names: &[String]) -> Result<Vec<Crate>> {
    let has_name = |member: &Crate, name: &String| member.name == *name || member.package == *name;
    for name in names {
        let known: Vec<&str> = crates.iter().map(|member| member.name.as_str()).collect();
        let exists = crates.iter().any(|member| has_name(member, name));
        ensure!(exists, "no crate with tests is called {name}; choose from {}", known.join(", "));
    }
    crates.retain(|member| names.is_empty() || names.iter().any(|name| has_name(member, name)));
    Ok(crates)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn root() -> &'static Path {
        Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
    }

    #[test]
    fn a_crate_is_named_by_its_folder_or_its_package() {
        let packages = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let selection = Selection::load(root(), &names, false)?;
            anyhow::Ok(selection.crates.into_iter().map(|member| member.package).collect::<Vec<_>>())
        };
        assert_eq!(packages(&["cli"]).unwrap(), ["klamm"]);
        assert_eq!(packages(&["klamm-log", "log"]).unwrap(), ["klamm-log"]);
        assert!(packages(&[]).unwrap().len() > 20);
        assert!(packages(&["brokr"]).unwrap_err().to_string().contains("broker"));
    }

    /// Returns a line for each package that cargo would build for `selection`, with its features in brackets.
    fn resolved(selection: &[&str]) -> BTreeSet<String> {
        let arguments = ["tree", "--locked", "--prefix=none", "--format={p} [{f}]"];
        let output = cargo(root(), &arguments).args(selection).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let lines = String::from_utf8(output.stdout).unwrap();
        lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    }

    #[test]
    fn the_two_binaries_share_the_builds_of_their_dependencies() {
        let klamm = resolved(&["--edges=no-dev", "--package=klamm"]);
        let connect = resolved(&["--edges=no-dev", "--package=klamm-connect"]);
        for line in connect.difference(&klamm) {
            let (package, _) = line.split_once('[').unwrap();
            let other = klamm.iter().find(|other| other.starts_with(package));
            assert_eq!(other, None, "klamm-connect has {line}; enable the same features in both binaries");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn the_libraries_leave_out_c_code_only_on_request() {
        const MINIMAL: &str = "--cfg klamm_streams_minimal";
        const ALL: [&str; 3] = ["aws-lc-sys", "lz4-sys", "zstd-sys"];
        for (package, flags, features, expected) in [
            ("klamm-client", "", "schema-registry", &[][..]),
            ("klamm-streams", "", "", &ALL[..]),
            ("klamm-streams", MINIMAL, "schema-registry", &[][..]),
            ("klamm-streams", MINIMAL, "tls,lz4,zstd", &ALL[..]),
        ] {
            let mut command = cargo(root(), &["tree", "--locked", "--edges=no-dev", "--no-default-features"]);
            command.args(["--package", package, "--features", features]).env("RUSTFLAGS", flags);
            let output = command.output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

            let tree = String::from_utf8(output.stdout).unwrap();
            let built = Vec::from_iter(ALL.into_iter().filter(|name| tree.contains(name)));
            assert_eq!(built, expected, "{package} {flags} {features}");
        }
    }

    #[test]
    fn features_crate_enables_every_feature_that_the_workspace_uses() {
        let workspace = resolved(&["--workspace"]);
        let features = resolved(&["--package", FEATURES_PACKAGE]);
        // A package without features is the same in every selection.
        let missing: Vec<&String> = workspace
            .difference(&features)
            .filter(|line| !line.is_empty() && !line.ends_with("[]"))
            .collect();
        assert!(missing.is_empty(), "add these to dev/workspace-hack/Cargo.toml: {missing:#?}");
    }
}
