//! Builds the Debian package, an `ar` archive that contains a format version, the control files and the data
//! (see `deb(5)`).
//!
//! Debian's own tools are not needed. Because the binary is static, the same package installs on every Debian
//! and Ubuntu release.

use super::Release;
use super::date;
use super::tree::{Tree, gzip};
use anyhow::Result;
use std::io::Write as _;

const CONFIGURATION: &str = "etc/klamm/server.properties";
const MIRROR_OPTIONS: &str = "etc/klamm/mirror.env";
const DOCUMENTS: &str = "usr/share/doc/klamm/";

/// Builds the `.deb` file.
pub fn write(release: &Release) -> Result<Vec<u8>> {
    let mut data = Tree::default();
    release.add_binaries(&mut data, "usr/bin/");
    data.file(CONFIGURATION, 0o644, release.server_properties("/var/lib/klamm")?);
    data.file(MIRROR_OPTIONS, 0o644, release.read_text("packaging/deb/mirror.env")?);
    for unit in ["klamm.service", "klamm-mirror.service", "klamm-gateway.service", "klamm-connect.service"] {
        let text = release.read_text(&format!("packaging/deb/{unit}"))?;
        data.file(&format!("usr/lib/systemd/system/{unit}"), 0o644, text);
    }
    release.add_documents(&mut data, DOCUMENTS)?;
    data.file(&format!("{DOCUMENTS}copyright"), 0o644, release.read_text("packaging/deb/copyright")?);
    let changelog = release
        .read_text("packaging/deb/changelog")?
        .replace("@VERSION@", release.version)
        .replace("@DATE@", &date::rfc2822(release.epoch)?);
    data.file(&format!("{DOCUMENTS}changelog.gz"), 0o644, gzip(changelog.as_bytes())?);
    data.file(
        "usr/share/lintian/overrides/klamm",
        0o644,
        release.read_text("packaging/deb/lintian-overrides")?,
    );

    let mut control = Tree::default();
    let control_file = release
        .read_text("packaging/deb/control")?
        .replace("@VERSION@", release.version)
        .replace("@ARCHITECTURE@", release.arch.debian)
        .replace("@INSTALLED_KIB@", &data.size().div_ceil(1024).to_string());
    control.file("control", 0o644, control_file);
    control.file("conffiles", 0o644, format!("/{CONFIGURATION}\n/{MIRROR_OPTIONS}\n"));
    for script in ["postinst", "prerm", "postrm"] {
        control.file(script, 0o755, release.read_text(&format!("packaging/deb/{script}"))?);
    }

    let mut archive = b"!<arch>\n".to_vec();
    add_member(&mut archive, "debian-binary", b"2.0\n", release.epoch)?;
    add_member(&mut archive, "control.tar.gz", &gzip(&control.tar("./", release.epoch)?)?, release.epoch)?;
    add_member(&mut archive, "data.tar.gz", &gzip(&data.tar("./", release.epoch)?)?, release.epoch)?;
    Ok(archive)
}

/// Appends a member to an `ar` archive: a 60-byte header, then the contents, padded to an even length.
fn add_member(archive: &mut Vec<u8>, name: &str, bytes: &[u8], epoch: u64) -> Result<()> {
    writeln!(archive, "{name:<16}{epoch:<12}{:<6}{:<6}{:<8}{:<10}`", 0, 0, "100644", bytes.len())?;
    archive.extend_from_slice(bytes);
    if bytes.len() % 2 == 1 {
        archive.push(b'\n');
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_start_at_even_offsets() {
        let mut archive = Vec::new();
        add_member(&mut archive, "odd", b"123", 7).unwrap();
        add_member(&mut archive, "even", b"12", 7).unwrap();
        assert_eq!(archive.len(), 60 + 4 + 60 + 2);
        assert!(archive.starts_with(b"odd             7           0     0     100644  3         `\n123\n"));
    }
}
