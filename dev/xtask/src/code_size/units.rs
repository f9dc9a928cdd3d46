//! Finds the compiled files in cargo's messages, and the entry of the report that each belongs to.

use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The entry for other people's crates.
pub const DEPENDENCIES: &str = "(dependencies)";
/// The entry for the test executables and the workspace's crates outside `crates/`.
pub const TESTS: &str = "(tests)";

/// The output of one run of the compiler.
#[derive(Debug, PartialEq, Eq)]
pub struct Unit {
    pub entry: String,
    pub path: PathBuf,
}

impl Unit {
    /// Returns true unless the file was linked, and so also contains the code of libraries.
    pub fn is_library(&self) -> bool {
        self.path.extension().is_some_and(|extension| extension == "rlib")
    }
}

#[derive(Deserialize)]
struct Artifact {
    package_id: String,
    manifest_path: PathBuf,
    filenames: Vec<PathBuf>,
    executable: Option<PathBuf>,
    profile: Profile,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Returns the libraries, macro crates and executables. Build scripts are left out.
pub fn from_messages(root: &Path, messages: &str) -> Vec<Unit> {
    let artifacts = messages.lines().filter_map(|line| serde_json::from_str::<Artifact>(line).ok());
    let units = artifacts.filter_map(|artifact| {
        let entry = match artifact.manifest_path.parent()?.strip_prefix(root.join("crates")) {
            Ok(name) if !artifact.profile.test => name.to_str()?,
            _ if artifact.package_id.starts_with("path+") => TESTS,
            _ => DEPENDENCIES,
        };
        let has_code = |path: &PathBuf| {
            path.extension().is_some_and(|extension| extension == "rlib" || extension == "so")
        };
        let path = artifact.executable.or_else(|| artifact.filenames.into_iter().find(has_code))?;
        Some(Unit { entry: entry.to_owned(), path })
    });
    units.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_product_has_an_entry_for_each_crate() {
        let entry = |directory: &str, file: &str, is_test: bool| {
            let message = json!({
                "package_id": if directory.starts_with("/k/") { "path+file" } else { "registry+https" },
                "manifest_path": format!("{directory}/Cargo.toml"),
                "filenames": ["a.rmeta", file],
                "executable": (file == "program").then_some(file),
                "profile": {"test": is_test},
            });
            let unit = from_messages(Path::new("/k"), &format!("{{}}\n{message}")).pop()?;
            assert_eq!(unit.path, Path::new(file));
            Some(unit.entry)
        };
        assert_eq!(entry("/k/crates/log", "a.rlib", false).unwrap(), "log");
        assert_eq!(entry("/k/crates/cli", "program", false).unwrap(), "cli");
        assert_eq!(entry("/k/crates/log", "program", true).unwrap(), TESTS);
        assert_eq!(entry("/k/dev/e2e", "a.rlib", false).unwrap(), TESTS);
        assert_eq!(entry("/registry/serde_derive", "a.so", false).unwrap(), DEPENDENCIES);
        assert_eq!(entry("/registry/libc", "build-script-build", false), None);
    }
}
