//! The shared libraries of the images with Kerberos: MIT's, and those that it and the binaries need.

use super::debian;
use super::tree::Tree;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

const KERBEROS_PACKAGE: &str = "libgssapi-krb5-2";

pub fn is_installed() -> bool {
    debian::is_installed(KERBEROS_PACKAGE)
}

/// Adds Debian's libraries at their usual paths. `arch` is Rust's name.
pub fn add_to(tree: &mut Tree, arch: &str, binaries: &[&Path]) -> Result<()> {
    let kerberos = format!("/usr/lib/{arch}-linux-gnu/libgssapi_krb5.so.2");
    let mut libraries = BTreeSet::from([kerberos.clone()]);
    for file in binaries.iter().copied().chain([Path::new(&kerberos)]) {
        // This machine may prefer another compiler's libraries, in a folder that the image's loader does not search.
        let mut ldd = Command::new("ldd");
        ldd.env("LD_LIBRARY_PATH", format!("/lib/{arch}-linux-gnu"));
        let output = ldd.arg(file).output().context("cannot run ldd")?;
        ensure!(output.status.success(), "{} is not dynamically linked", file.display());
        let words = String::from_utf8_lossy(&output.stdout);
        libraries.extend(words.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned));
    }

    for library in &libraries {
        tree.file(library.trim_start_matches('/'), 0o755, debian::read(library)?);
        let package = debian::package_of(Path::new(library));
        debian::add_notices(tree, &package.with_context(|| format!("no Debian package has {library}"))?)?;
    }
    Ok(())
}
