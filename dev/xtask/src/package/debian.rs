//! The notices for files that the images take unchanged from the Debian packages on the build machine.
//!
//! Most of these are under the GPL or the LGPL, so an image also gets their copyright files and the versions of their
//! source packages.

use super::tree::Tree;
use anyhow::{Context, Result};
use std::path::Path;
use std::process::Command;

/// The licences that the copyright files refer to.
const LICENCES: [&str; 3] = ["GPL-2", "GPL-3", "LGPL-2.1"];

pub fn is_installed(package: &str) -> bool {
    query(&["--show", "--showformat", "${db:Status-Status}", package])
        .is_some_and(|status| status == "installed")
}

/// Returns the name of the package that has installed a library.
pub fn package_of(library: &Path) -> Option<String> {
    // Depending on the release, the database lists it under /lib or under /usr/lib.
    let path = library.canonicalize().ok()?;
    let pattern = format!("*/{}", path.strip_prefix("/usr").unwrap_or(&path).display()).replace("//", "/");
    Some(query(&["--search", &pattern])?.split(':').next()?.to_owned())
}

pub fn add_notices(tree: &mut Tree, package: &str) -> Result<()> {
    let format = "Source package: ${source:Package} ${source:Version}\nLinked with: ${Built-Using}\n";
    let versions = query(&["--show", "--showformat", format, package])
        .with_context(|| format!("dpkg-query does not know {package}"))?;
    let sources = format!(
        "This image has unchanged files from the package {package}. `apt-get source` downloads its source code, which\n\
         snapshot.debian.org keeps for Debian and launchpad.net for Ubuntu.\n\n{versions}"
    );
    tree.file(&format!("usr/share/doc/{package}/SOURCE"), 0o644, sources);

    let licences = LICENCES.iter().map(|licence| format!("usr/share/common-licenses/{licence}"));
    for path in licences.chain([format!("usr/share/doc/{package}/copyright")]) {
        tree.file(&path, 0o644, read(&format!("/{path}"))?);
    }
    Ok(())
}

pub fn read(path: &str) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {path}"))
}

fn query(arguments: &[&str]) -> Option<String> {
    let output = Command::new("dpkg-query").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
