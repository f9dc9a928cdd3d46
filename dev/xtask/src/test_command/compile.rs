//! Builds the test executables, and the binaries if the end-to-end tests need it.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use tempfile::TempPath;

use super::workspace::{Crate, Selection};

/// The crate whose tests start the `klamm` binary.
const END_TO_END: &str = "e2e";

/// A test executable: a crate's unit tests, or one of its integration tests.
pub struct Executable {
    pub path: PathBuf,
    pub owner: Crate,
}

/// The executables that cargo built.
pub struct Build {
    pub executables: Vec<Executable>,
    pub klamm: Option<PathBuf>,
    /// The file with cargo's messages, in which a test can look up the compiled libraries. It is temporary, so that
    /// another run in the same checkout does not replace it.
    pub messages_path: TempPath,
}

/// Cargo's message about an executable that it has built. Its other messages do not have this shape.
#[derive(Deserialize)]
struct Artifact {
    executable: PathBuf,
    manifest_path: PathBuf,
    profile: Profile,
    target: Target,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

/// Builds the tests of the selected crates. Cargo prints its progress and its errors.
pub fn build(root: &Path, selection: &Selection) -> Result<Build> {
    let mut packages: Vec<&str> = selection.crates.iter().map(|item| item.package.as_str()).collect();
    let mut arguments = vec!["build", "--tests", "--message-format=json-render-diagnostics"];
    let needs_klamm = selection.crates.iter().any(|item| item.name == END_TO_END);
    if needs_klamm {
        packages.extend(["klamm", "klamm-connect"]);
        arguments.extend(["--bin", "klamm", "--bin", "klamm-connect"]);
    }

    let output = selection
        .cargo(root, &arguments, &packages)
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo build")?;
    ensure!(output.status.success(), "the tests do not compile");
    let build = Build::from_messages(&String::from_utf8_lossy(&output.stdout), &selection.crates)?;
    ensure!(build.klamm.is_some() || !needs_klamm, "cargo did not report the klamm binary");
    Ok(build)
}

impl Build {
    /// Parses and stores cargo's JSON messages, one per line.
    fn from_messages(messages: &str, crates: &[Crate]) -> Result<Self> {
        let file = tempfile::NamedTempFile::new().context("cannot create a file for cargo's messages")?;
        let messages_path = file.into_temp_path();
        std::fs::write(&messages_path, messages)
            .with_context(|| format!("cannot write {}", messages_path.display()))?;

        let mut build = Self { executables: Vec::new(), klamm: None, messages_path };
        for artifact in messages.lines().filter_map(|line| serde_json::from_str::<Artifact>(line).ok()) {
            let path = artifact.executable;
            let directory = artifact.manifest_path.parent();
            if artifact.profile.test {
                let owner = crates.iter().find(|item| Some(item.directory.as_path()) == directory);
                build.executables.extend(owner.map(|owner| Executable { path, owner: owner.clone() }));
            } else if artifact.target.name == "klamm" {
                build.klamm = Some(path);
            }
        }

        // Cargo reports them in the order in which they finish.
        build.executables.sort_by(|a, b| (&a.owner.name, &a.path).cmp(&(&b.owner.name, &b.path)));
        Ok(build)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_is_distinguished_from_its_unit_test_executable() {
        let messages = r#"{"reason":"build-script-executed"}
{"manifest_path":"/cli/Cargo.toml","target":{"name":"klamm"},"profile":{"test":true},"executable":"/t/deps/klamm-1"}
{"manifest_path":"/cli/Cargo.toml","target":{"name":"klamm"},"profile":{"test":false},"executable":"/t/klamm"}
{"manifest_path":"/log/Cargo.toml","target":{"name":"tests"},"profile":{"test":true},"executable":"/t/deps/tests-1"}"#;
        let cli = Crate {
            name: "cli".into(),
            package: "klamm".into(),
            directory: "/cli".into(),
            has_library: false,
        };
        let build = Build::from_messages(messages, &[cli]).unwrap();
        assert_eq!(build.klamm, Some(PathBuf::from("/t/klamm")));
        let paths: Vec<&Path> = build.executables.iter().map(|item| item.path.as_path()).collect();
        assert_eq!(paths, [Path::new("/t/deps/klamm-1")]);
    }

    #[test]
    fn a_build_keeps_its_messages_while_another_one_runs() {
        let first = Build::from_messages("first", &[]).unwrap();
        let _second = Build::from_messages("second", &[]).unwrap();
        assert_eq!(std::fs::read_to_string(&first.messages_path).unwrap(), "first");
    }
}
