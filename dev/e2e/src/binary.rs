//! Finds the `klamm` binary under test, building it when needed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Returns the path of the binary: `KLAMM_BIN` if it is set, and otherwise the binary of the current profile,
/// which cargo rebuilds if necessary. `klamm-connect` is in the same directory.
///
/// # Panics
/// Panics if the build fails.
pub fn klamm() -> &'static Path {
    static KLAMM: OnceLock<PathBuf> = OnceLock::new();
    KLAMM.get_or_init(|| match std::env::var_os("KLAMM_BIN") {
        Some(path) => PathBuf::from(path),
        None => build(),
    })
}

/// Returns the root directory of the workspace.
///
/// # Panics
/// Never panics, because this crate is two directories below the root.
pub fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the crate is two directories below the root")
}

fn build() -> PathBuf {
    // …/target/<profile>/build/<package>/<hash>/out/<test>-<hash>
    let test = std::env::current_exe().expect("get the path of the test binary");
    let profile_folder = test.ancestors().nth(5).expect("the test is in a build directory");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command
        .args(["build", "--quiet", "--locked", "--package", "klamm", "--package", "klamm-connect"])
        .current_dir(workspace_root());
    if profile_folder.file_name().is_some_and(|name| name == "release") {
        command.arg("--release");
    }
    if let Some(target) = profile_folder.parent() {
        command.arg("--target-dir").arg(target);
    }
    assert!(command.status().expect("run cargo build").success(), "failed to build the klamm binary");
    profile_folder.join("klamm")
}
