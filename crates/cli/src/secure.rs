//! `klamm serve --secure`: generates a certificate authority, a server certificate, an admin user and client
//! configuration files.
//!
//! **Invariants:** The password is stored only in `client.properties` and `kcat.conf`. Each file is replaced
//! atomically, and before the metadata record that depends on it is written, so an interrupted startup can be
//! resumed.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs real files and timers")]

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use klamm_broker::config::{BrokerConfig, HostPort, Listener, SecurityProtocol, Sources, parse_properties};
use klamm_broker::host::Host;
use klamm_security::jaas::SCRAM_MODULE;
use klamm_security::stores::Store;
use klamm_security::tls::Identity;
use klamm_security::{authority, scram};
use klamm_util::ordered::CollectOrdered;

use crate::banner;

use crate::host_name;

pub const ADMIN: &str = "admin";
pub const MECHANISM: &str = "SCRAM-SHA-512";
pub const CA_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca-key.pem";
const SERVER_FILE: &str = "server.pem";
pub const JAVA_CLIENT_FILE: &str = "client.properties";
pub const KCAT_FILE: &str = "kcat.conf";
/// A marker file that exists from when a password is generated until the cluster metadata contains it.
const PASSWORD_PENDING_FILE: &str = "password-is-new";
/// A file in the data directory with the path of the generated files.
const MARKER_FILE: &str = ".klamm-secure";
/// How long before its expiry a certificate is renewed.
const RENEWAL_MS: i64 = 30 * 86_400_000;

/// The directory of generated security files.
#[derive(Clone)]
pub struct SecureSetup {
    pub dir: PathBuf,
    /// The host names and addresses that the certificate must be valid for.
    names: BTreeSet<String>,
    pub password: String,
}

/// Sets the umask so that only the owner can access new files. The umask is left alone if the existing data
/// is accessible to its group, because a backup job may rely on that.
fn keep_new_data_private(config: &BrokerConfig) {
    let existing = fs::metadata(config.metadata_log_dir.join("meta.properties"));
    if !existing.is_ok_and(|file| file.permissions().mode() & 0o077 != 0) {
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    }
}

impl SecureSetup {
    /// Returns the directory with which `--secure` has protected this data, unless the settings protect it themselves.
    pub fn remembered(config: &BrokerConfig) -> anyhow::Result<Option<PathBuf>> {
        let marker = config.metadata_log_dir.join(MARKER_FILE);
        let dir = match fs::read_to_string(&marker) {
            Ok(text) if !config.has_authorizer => PathBuf::from(text.trim_end_matches('\n')),
            Err(error) if marker.exists() => return Err(error).context(marker.display().to_string()),
            _ => return Ok(None),
        };

        let has_own_listeners = config.layers.static_config.contains_key("listeners");
        let is_protected =
            |listener: &Listener| config.protocols[&listener.name] == SecurityProtocol::SaslSsl;
        ensure!(
            dir.join(CA_FILE).exists() && (!has_own_listeners || config.listeners.iter().all(is_protected)),
            "this data was protected by --secure={}; start with that option and SASL_SSL listeners, or delete {} to \
             serve it without a login",
            dir.display(),
            marker.display()
        );
        Ok(Some(dir))
    }

    /// The marker comes before any data, so that no crash can leave data without it.
    fn remember(&self, data_dir: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
        Self { dir: data_dir.to_owned(), ..self.clone() }
            .write(MARKER_FILE, &format!("{}\n", self.dir.display()))
    }

    /// Adds the secure defaults for all keys that `sources` does not set. Writes no files.
    pub fn configure(dir: &Path, sources: &mut Sources) -> anyhow::Result<Self> {
        let dir = std::path::absolute(dir)?;
        let (configured, _) = sources.merge()?;
        let defaults = [
            ("listeners", "SASL_SSL://127.0.0.1:9092"),
            ("sasl.enabled.mechanisms", MECHANISM),
            ("ssl.keystore.location", &dir.join(SERVER_FILE).display().to_string()),
            ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
            ("super.users", &format!("User:{ADMIN}")),
        ];
        let missing = defaults.iter().filter(|(key, _)| !configured.contains_key(*key));
        sources.set.extend(missing.map(|(key, value)| format!("{key}={value}")));
        Ok(Self { dir, names: BTreeSet::new(), password: String::new() })
    }

    /// Creates any missing files, and configures the broker to create the admin user at startup.
    pub fn prepare(&mut self, config: &mut BrokerConfig) -> anyhow::Result<()> {
        ensure!(
            config.controller_quorum.is_none(),
            "--secure supports only a single node, because the nodes of a cluster must share a \
             certificate authority; set ssl.keystore.location, ssl.truststore.location, sasl.* and \
             super.users on each node as described in docs/operate/security.md"
        );
        ensure!(
            config.has_authorizer,
            "--secure requires an authorizer; do not set authorizer.class.name to an empty value"
        );
        if let Some(insecure) = config
            .listeners
            .iter()
            .find(|listener| config.protocols[&listener.name] != SecurityProtocol::SaslSsl)
        {
            bail!(
                "--secure requires TLS and SASL authentication, but listener {} does not use both; \
                 set listeners=SASL_SSL://{}",
                insecure.name,
                insecure.bind
            );
        }

        keep_new_data_private(config);
        let advertised_hosts =
            config.listeners.iter().filter_map(|listener| Some(listener.advertised.as_ref()?.host.clone()));
        self.create_secrets(advertised_hosts.chain(host_name::canonical()).collect())?;
        self.remember(&config.metadata_log_dir)?;

        let admin = scram::Hash::Sha512.user_change(ADMIN, &self.password, Host::real().random());
        config.bootstrap_users.admin = Some((admin, self.read(PASSWORD_PENDING_FILE)?.is_some()));
        Ok(())
    }

    /// Creates what is missing of the authority, the password and a certificate for loopback and `hosts`.
    pub fn create_secrets(&mut self, hosts: Vec<String>) -> anyhow::Result<()> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.with_context(|| format!("cannot create {}", self.dir.display()))?;

        let host = Host::real();
        if self.read(CA_FILE)?.is_none() {
            let (key, certificate) = authority::create(host.wall())?;
            self.write(SERVER_FILE, "")?;
            self.write(CA_KEY_FILE, &key)?;
            self.write(CA_FILE, &certificate)?;
        }

        self.names =
            ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into_iter().chain(hosts).collect_ordered();
        self.renew()?;

        let stored_password = parse_properties(&self.read(KCAT_FILE)?.unwrap_or_default())?
            .into_iter()
            .find(|property| property.key == "sasl.password");
        if let Some(stored_password) = stored_password {
            self.password = stored_password.value;
        } else {
            self.password = format!("{:032x}", host.random());
            self.write(PASSWORD_PENDING_FILE, "")?;
            self.write(KCAT_FILE, &format!("sasl.password={}\n", self.password))?;
        }
        Ok(())
    }

    /// Writes the files with which clients connect to `address`.
    pub fn write_client_files(&self, address: &str) -> anyhow::Result<()> {
        let ca_path = self.dir.join(CA_FILE).display().to_string();
        let password = &self.password;
        let inline_ca = self.read(CA_FILE)?.unwrap_or_default().trim().replace('\n', " \\\n  ");

        let common =
            format!("bootstrap.servers={address}\nsecurity.protocol=SASL_SSL\nsasl.mechanism={MECHANISM}\n");
        self.write(
            KCAT_FILE,
            &format!("{common}sasl.username={ADMIN}\nsasl.password={password}\nssl.ca.location={ca_path}\n"),
        )?;
        let jaas_config =
            format!("sasl.jaas.config={SCRAM_MODULE} required username=\"{ADMIN}\" password=\"{password}\";");
        self.write(
            JAVA_CLIENT_FILE,
            &format!(
                "{common}{jaas_config}\nssl.truststore.type=PEM\nssl.truststore.certificates={inline_ca}\n"
            ),
        )
    }

    /// Completes the setup once the broker is serving at `address`. Writes the client files, starts a task
    /// that renews the certificate, and returns the lines for the banner.
    pub fn finish(self, address: &HostPort) -> anyhow::Result<Vec<(&'static str, String)>> {
        self.write_client_files(&address.to_string())?;
        let _ = fs::remove_file(self.dir.join(PASSWORD_PENDING_FILE));
        let java_path = self.dir.join(JAVA_CLIENT_FILE).display().to_string();
        let kcat_path = self.dir.join(KCAT_FILE).display().to_string();

        tokio::spawn(async move {
            let day = Duration::from_hours(24);
            let mut daily = tokio::time::interval_at(tokio::time::Instant::now() + day, day);
            loop {
                daily.tick().await;
                if let Err(error) = tokio::task::block_in_place(|| self.renew()) {
                    tracing::error!("cannot renew the certificate: {error:#}");
                }
            }
        });

        let klamm = banner::program();
        let connect_options = format!(" --command-config {}", banner::quoted(&java_path));
        let port = address.port;
        let mut hints = banner::example_commands(&connect_options);
        let remote_access = format!(
            "add --set listeners=SASL_SSL://0.0.0.0:{port} --set advertised.listeners=SASL_SSL://NAME:{port}"
        );
        hints.extend([
            ("add a user", format!("{klamm} user set app{connect_options}")),
            ("", format!("{klamm} acl add --allow app --as producer --topic greetings{connect_options}")),
            ("with kcat", format!("kcat -F {} -L", banner::quoted(&kcat_path))),
            ("remote use", remote_access),
        ]);
        Ok(hints)
    }

    /// Issues a new certificate unless the current one covers exactly the required names and is valid for at
    /// least `RENEWAL_MS`.
    fn renew(&self) -> anyhow::Result<()> {
        let now = Host::real().wall();
        let mut renewal_horizon = now;
        renewal_horizon.0 += RENEWAL_MS;
        let store = Store::read(self.read(SERVER_FILE)?.unwrap_or_default().as_bytes(), None, Some(""))
            .unwrap_or_default();
        if Identity::from_store(&store, renewal_horizon)
            .is_ok_and(|identity| identity.certificate.names == self.names)
        {
            return Ok(());
        }
        let key = self.read(CA_KEY_FILE)?.with_context(|| {
            format!("{CA_KEY_FILE} is missing; delete {CA_FILE} to generate a new certificate authority")
        })?;
        self.write(SERVER_FILE, &authority::issue(&key, "Klamm", self.names.iter().cloned().collect(), now)?)
    }

    fn read(&self, name: &str) -> anyhow::Result<Option<String>> {
        let path = self.dir.join(name);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    pub fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.dir.join(name);
        let temporary = self.dir.join(format!("{name}.tmp"));
        let write = || {
            let _ = fs::remove_file(&temporary);
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            File::open(&self.dir)?.sync_all()
        };
        // An unchanged file is not rewritten, so that this step needs no space when the disk is full.
        if self.read(name)?.as_deref() == Some(text) {
            Ok(())
        } else {
            write().with_context(|| format!("cannot write {}", path.display()))
        }
    }
}
