//! Writes the files with which one user's clients connect.
//!
//! There are two, because kcat refuses a file with Java's keys for a trust store, and Java ignores librdkafka's.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs real files")]

use std::fs::{self, DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use klamm_security::jaas::SCRAM_MODULE;

/// The certificates of the authorities that a client trusts.
pub const CA_FILE: &str = "ca.pem";
/// The file for `klamm` and for Java, which needs no other.
pub const JAVA_CLIENT_FILE: &str = "client.properties";
/// The file for kcat and librdkafka, which refers to [`CA_FILE`].
pub const KCAT_FILE: &str = "kcat.conf";

/// A SCRAM user's way into a cluster. The name and the password must need no escapes.
pub struct ClientFiles<'a> {
    /// The bootstrap servers.
    pub address: &'a str,
    /// `SASL_SSL` or `SASL_PLAINTEXT`.
    pub protocol: &'a str,
    /// The SCRAM mechanism.
    pub mechanism: &'a str,
    /// The user's name.
    pub user: &'a str,
    /// The user's password.
    pub password: &'a str,
    /// The authorities as PEM, unless the system's are trusted.
    pub authorities: Option<&'a str>,
    /// The URLs of the schema registry.
    pub registry: Option<&'a str>,
}

impl ClientFiles<'_> {
    /// Writes the files into `dir`.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<()> {
        let Self { address, protocol, mechanism, user, password, .. } = self;
        let common = format!(
            "bootstrap.servers={address}\nsecurity.protocol={protocol}\nsasl.mechanism={mechanism}\n"
        );
        let mut kcat = format!("{common}sasl.username={user}\nsasl.password={password}\n");
        let mut java = format!(
            "{common}sasl.jaas.config={SCRAM_MODULE} required username=\"{user}\" password=\"{password}\";\n\
             basic.auth.credentials.source=SASL_INHERIT\n"
        );

        if let Some(urls) = self.registry {
            java += &format!("schema.registry.url={urls}\n");
        }
        if let Some(pem) = self.authorities {
            write_private(dir, CA_FILE, pem)?;
            kcat += &format!("ssl.ca.location={}\n", std::path::absolute(dir.join(CA_FILE))?.display());
            let blocks = pem.find("-----BEGIN").map_or(pem, |start| &pem[start..]);
            let inline = Vec::from_iter(blocks.lines()).join(" \\\n  ");
            java += &format!("ssl.truststore.type=PEM\nssl.truststore.certificates={inline}\n");
        }
        write_private(dir, KCAT_FILE, &kcat)?;
        write_private(dir, JAVA_CLIENT_FILE, &java)
    }
}

/// Replaces a file atomically with one that only its owner can read, and creates `dir` in the same way if it is missing.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_private(dir: &Path, name: &str, text: &str) -> Result<()> {
    let path = dir.join(name);
    // An unchanged file is not rewritten, so that a node can start on a full disk.
    if fs::read(&path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }

    let temporary = dir.join(format!("{name}.{}.tmp", std::process::id()));
    let write = || {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let _ = fs::remove_file(&temporary);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(dir)?.sync_all()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
