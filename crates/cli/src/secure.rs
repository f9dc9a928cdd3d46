//! `klamm serve --secure`: generates a certificate authority, a server certificate, an admin user and client
//! configuration files. Each node of a cluster has a copy of the directory, and issues its own certificate.
//!
//! **Invariants:** The password is stored only in `client.properties` and `kcat.conf`. Each file is replaced
//! atomically, and before the metadata record that depends on it is written, so an interrupted startup can be
//! resumed.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs real files and timers")]

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use klamm_broker::config::{BrokerConfig, HostPort, Listener, SecurityProtocol, Sources, parse_properties};
use klamm_broker::host::Host;
use klamm_commands::client_files::{CA_FILE, ClientFiles, JAVA_CLIENT_FILE, KCAT_FILE, write_private};
use klamm_protocol::ids::Uuid;
use klamm_security::certificate::Certificate;
use klamm_security::stores::Store;
use klamm_security::tls::Identity;
use klamm_security::{authority, scram};
use klamm_util::ordered::CollectOrdered;

use crate::secure_cluster::{CLUSTER_FILE, ClusterArgs, Membership, NODE_USER, Peer};
use crate::{banner, host_name};

pub const ADMIN: &str = "admin";
pub const MECHANISM: &str = "SCRAM-SHA-512";
const SERVER_FILE: &str = "server.pem";
const COMMON_NAME: &str = "Klamm";
const CA_KEY_FILE: &str = "ca-key.pem";
/// A flag file that exists from when a password is generated until the cluster metadata contains it.
const PASSWORD_PENDING_FILE: &str = "password-is-new";
/// A file in the data directory with the path of the generated files.
const FLAG_FILE: &str = ".klamm-secure";
/// How long before its expiry a certificate is renewed.
const RENEWAL_MS: i64 = 30 * 86_400_000;

/// The directory of generated security files.
#[derive(Clone)]
pub struct SecureSetup {
    pub dir: PathBuf,
    /// The host names and addresses that the certificate must be valid for.
    names: BTreeSet<String>,
    /// Empty on a node of a cluster from which the administrator's files have been removed.
    pub password: String,
    /// `None` for a single node.
    pub cluster: Option<Membership>,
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
        let flag = config.metadata_log_dir.join(FLAG_FILE);
        let dir = match fs::read_to_string(&flag) {
            Ok(text) if !config.has_authorizer => PathBuf::from(text.trim_end_matches('\n')),
            Err(error) if flag.exists() => return Err(error).context(flag.display().to_string()),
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
            flag.display()
        );
        Ok(Some(dir))
    }

    /// The flag comes before any data, so that no crash can leave data without it.
    fn remember(&self, data_dir: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
        write_private(data_dir, FLAG_FILE, &format!("{}\n", self.dir.display()))
    }

    /// Adds the secure defaults for all keys that `sources` does not set. Writes no files.
    pub fn configure(dir: &Path, args: &ClusterArgs, sources: &mut Sources) -> anyhow::Result<Self> {
        let mut setup = Self {
            dir: std::path::absolute(dir)?,
            names: BTreeSet::new(),
            password: String::new(),
            cluster: None,
        };
        setup.cluster = Membership::new(args, &setup.dir, setup.read(CLUSTER_FILE)?.as_deref())?;
        let (configured, _) = sources.merge()?;
        let certificate = setup.path(&setup.certificate_file());

        let mut defaults = vec![
            ("ssl.keystore.location", certificate.clone()),
            ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer".to_owned()),
        ];
        let Some(cluster) = &setup.cluster else {
            defaults.push(("listeners", "SASL_SSL://127.0.0.1:9092".to_owned()));
            defaults.push(("sasl.enabled.mechanisms", MECHANISM.to_owned()));
            defaults.push(("super.users", format!("User:{ADMIN}")));
            return Ok(setup.with_defaults(defaults, &|key| configured.contains_key(key), sources));
        };

        for key in ["ssl.keystore.location", "ssl.truststore.location"] {
            ensure!(
                !configured.contains_key(key),
                "remove {key}; to use your own certificates, save them as {certificate} and {}",
                setup.path(CA_FILE)
            );
        }
        ensure!(
            cluster.controller_id().is_some() || configured.contains_key("node.id"),
            "{} is not among the controllers {}; correct --host, or add a broker with an unused ID, such as --set node.id=4",
            cluster.host,
            cluster.addresses("", 9093)
        );
        // The nodes need these entries, whichever others the operator wants.
        for (key, needed, separator) in [
            ("sasl.enabled.mechanisms", format!("{MECHANISM},PLAIN"), ','),
            ("super.users", format!("User:{ADMIN};User:{NODE_USER}"), ';'),
        ] {
            let mut list = needed.clone();
            for entry in
                configured.get(key).map_or("", |setting| &setting.value).split(separator).map(str::trim)
            {
                if !entry.is_empty() && !needed.split(separator).any(|known| known == entry) {
                    list += &format!("{separator}{entry}");
                }
            }
            sources.set.retain(|setting| setting.split('=').next().map(str::trim) != Some(key));
            sources.set.push(format!("{key}={list}"));
        }
        defaults.append(&mut cluster.settings(
            configured.get("listeners").map(|setting| &*setting.value),
            &certificate,
            &setup.path(CA_FILE),
        ));
        Ok(setup.with_defaults(defaults, &|key| configured.contains_key(key), sources))
    }

    fn with_defaults(
        self,
        defaults: Vec<(&str, String)>,
        is_set: &dyn Fn(&str) -> bool,
        sources: &mut Sources,
    ) -> Self {
        for (key, value) in defaults.into_iter().filter(|(key, _)| !is_set(key)) {
            sources.set.push(format!("{key}={value}"));
        }
        self
    }

    /// Creates any missing files, and configures the broker to create the admin user at startup.
    pub fn prepare(&mut self, config: &mut BrokerConfig) -> anyhow::Result<()> {
        ensure!(
            config.controller_quorum.is_none() || self.cluster.is_some(),
            "in a cluster, --secure needs --host NAME, and --controllers on the first node, in place of controller.quorum.*"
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
        let own_host =
            self.cluster.as_ref().map(|cluster| cluster.host.clone()).or_else(host_name::canonical);
        let hosts = advertised_hosts.chain(own_host).collect();
        match self.cluster.clone() {
            Some(cluster) => self.join(&cluster, hosts, config)?,
            None => self.create_secrets(hosts)?,
        }
        self.remember(&config.metadata_log_dir)?;

        let admin = scram::Hash::Sha512.user_change(ADMIN, &self.password, Host::real().random());
        match self.cluster {
            None => config.bootstrap_users.admin = Some((admin, self.read(PASSWORD_PENDING_FILE)?.is_some())),
            Some(_) if self.password.is_empty() => {}
            Some(_) => config.bootstrap_users.for_new_cluster.push(admin),
        }
        Ok(())
    }

    /// Checks that the directory, the data and the running controllers belong to one cluster, or creates that cluster.
    fn join(
        &mut self,
        cluster: &Membership,
        hosts: Vec<String>,
        config: &mut BrokerConfig,
    ) -> anyhow::Result<()> {
        let dir = self.dir.display().to_string();
        let data_dir = config.metadata_log_dir.display();
        let data_id = property_in(read(&config.metadata_log_dir.join("meta.properties"))?, "cluster.id")?;
        let cluster_id =
            cluster.cluster_id.as_ref().or(data_id.as_ref()).or(config.cluster_id.as_ref()).cloned();
        let cluster_id = cluster_id.unwrap_or_else(|| Uuid::from_random(Host::real().random()).to_string());
        for (other, source) in
            [(&data_id, format!("the data in {data_dir}")), (&config.cluster_id, "this start".to_owned())]
        {
            if let Some(other) = other.as_ref().filter(|other| **other != cluster_id) {
                bail!(
                    "{dir} belongs to the cluster {cluster_id}, but {source} to {other}; copy that cluster's directory from \
                     one of its nodes, or start with an empty data directory"
                );
            }
        }
        if let Some(owner) = cluster.owner_of(config.node_id.0).filter(|owner| *owner != cluster.host) {
            bail!("node.id={} belongs to {owner}; choose an unused ID", config.node_id);
        }

        match cluster.cluster_id {
            Some(_) => {
                self.check_copy(cluster, data_id.is_none()).and_then(|()| self.issue_certificate(hosts))?
            }
            None => {
                ensure!(
                    data_id.is_none() || self.read(SERVER_FILE)?.is_some(),
                    "{dir} has not protected the data in {data_dir} as a single node; copy the directory from another node of \
                     its cluster, or first run the single node with --secure alone"
                );
                self.create_cluster(cluster, &cluster_id, hosts)?;
            }
        }
        config.cluster_id = Some(cluster_id);
        Ok(())
    }

    /// A node with data has been checked before, and must start without waiting for the others.
    fn check_copy(&mut self, cluster: &Membership, is_first_start: bool) -> anyhow::Result<()> {
        let dir = self.dir.display();
        let pem = self
            .read(CA_FILE)?
            .with_context(|| format!("{dir} lacks {CA_FILE}; copy the whole directory"))?;
        self.password = property_in(self.read(KCAT_FILE)?, "sasl.password")?.unwrap_or_default();
        if !is_first_start {
            return Ok(());
        }

        ensure!(
            !self.password.is_empty() || cluster.controller_id().is_none(),
            "{dir} lacks {KCAT_FILE}, from which a new cluster takes its administrator; copy the whole directory"
        );
        if let Some(Peer { host, shares_authority: false }) = cluster.find_peer(&pem)? {
            bail!(
                "{dir} is not the directory that {host} has; all nodes need a copy of the one that the first created"
            );
        }
        Ok(())
    }

    fn create_cluster(
        &mut self,
        cluster: &Membership,
        cluster_id: &str,
        hosts: Vec<String>,
    ) -> anyhow::Result<()> {
        let (_, any_authority) = authority::create(Host::real().wall())?;
        if let Some(Peer { host, .. }) = cluster.find_peer(&any_authority)? {
            bail!("{host} already runs a cluster; to join it, copy its directory to {}", self.dir.display());
        }
        let certificate = self.certificate_file();
        ensure!(
            self.read(CA_FILE)?.is_some() || self.read(&certificate)?.is_none_or(|pem| pem.is_empty()),
            "{} has a certificate; save its authority as {CA_FILE} beside it",
            self.path(&certificate)
        );

        self.create_secrets(hosts)?;
        self.write_client_files(&cluster.addresses("", 9092), Some(&cluster.addresses("https://", 8081)))?;
        let _ = fs::remove_file(self.dir.join(PASSWORD_PENDING_FILE));
        self.write(CLUSTER_FILE, &cluster.to_file(cluster_id))?;
        // Without this file, nobody can take the data for a single node's again.
        let _ = fs::remove_file(self.dir.join(SERVER_FILE));
        let _ = std::io::stdout().write_all(self.next_steps(cluster).as_bytes());
        Ok(())
    }

    /// The copy fails if the other host has a directory, so that it never replaces a cluster's keys.
    fn next_steps(&self, cluster: &Membership) -> String {
        let name = self.dir.file_name().unwrap_or_default().to_string_lossy();
        let option =
            if name == "klamm-secure" { String::new() } else { format!("={}", banner::quoted(&name)) };
        let [dir, name] = [&*self.path(""), &name].map(banner::quoted);
        let mut text =
            format!("{dir} has the keys of the new cluster, which starts once all its controllers run:\n");
        for host in cluster.other_controllers() {
            let target = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
            text += &format!("  here:   ssh {host} mkdir -m 700 {name} && scp -p {dir}/* {target}:{name}\n");
            text += &format!("  there:  klamm serve --secure{option} --host {host}\n");
        }
        text
    }

    /// Creates what is missing of the authority, the password and a certificate for loopback and `hosts`.
    pub fn create_secrets(&mut self, hosts: Vec<String>) -> anyhow::Result<()> {
        let host = Host::real();
        if self.read(CA_FILE)?.is_none() {
            let (key, certificate) = authority::create(host.wall())?;
            self.write(&self.certificate_file(), "")?;
            self.write(CA_KEY_FILE, &key)?;
            self.write(CA_FILE, &certificate)?;
        }
        self.issue_certificate(hosts)?;

        if let Some(stored_password) = property_in(self.read(KCAT_FILE)?, "sasl.password")? {
            self.password = stored_password;
        } else {
            self.password = format!("{:032x}", host.random());
            self.write(PASSWORD_PENDING_FILE, "")?;
            self.write(KCAT_FILE, &format!("sasl.password={}\n", self.password))?;
        }
        Ok(())
    }

    fn issue_certificate(&mut self, hosts: Vec<String>) -> anyhow::Result<()> {
        self.names =
            ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into_iter().chain(hosts).collect_ordered();
        self.renew()
    }

    /// Writes the files with which the administrator connects to `address`.
    pub fn write_client_files(&self, address: &str, registry: Option<&str>) -> anyhow::Result<()> {
        let authorities = self.read(CA_FILE)?;
        let files = ClientFiles {
            address,
            protocol: "SASL_SSL",
            mechanism: MECHANISM,
            user: ADMIN,
            password: &self.password,
            authorities: authorities.as_deref(),
            registry,
        };
        files.write(&self.dir)
    }

    /// Starts a task that renews the certificate. The listeners notice the new file.
    pub fn keep_renewing(self) {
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
    }

    /// Completes the setup once the broker is serving at `address`. Writes the client files, and returns the lines for the
    /// banner.
    pub fn finish(
        &self,
        address: &HostPort,
        registry: Option<&klamm_http::Port>,
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        let port = address.port;
        match &self.cluster {
            Some(_) if self.password.is_empty() => return Ok(Vec::new()),
            // A further broker's ports say nothing about those of the controllers.
            Some(cluster) if cluster.controller_id().is_none() => {
                self.write_client_files(
                    &cluster.addresses("", 9092),
                    Some(&cluster.addresses("https://", 8081)),
                )?;
            }
            Some(cluster) => {
                let registry =
                    registry.map(|registry| cluster.addresses("https://", registry.address.port()));
                self.write_client_files(&cluster.addresses("", port), registry.as_deref())?;
            }
            None => {
                // On another machine, a loopback address would lead to another cluster's registry.
                let is_local = ["localhost", "127.0.0.1"].contains(&address.host.as_str());
                let registry = registry.filter(|registry| is_local && registry.address.ip().is_loopback());
                self.write_client_files(
                    &address.to_string(),
                    registry.map(klamm_http::Port::url).as_deref(),
                )?;
            }
        }
        let _ = fs::remove_file(self.dir.join(PASSWORD_PENDING_FILE));

        let klamm = banner::program();
        let connect_options = format!(" --command-config {}", banner::quoted(&self.path(JAVA_CLIENT_FILE)));
        let mut hints = banner::example_commands(&connect_options);
        hints.push(("add an app", format!("{klamm} user add app --produce greetings{connect_options}")));
        hints.push(("with kcat", format!("kcat -F {} -L", banner::quoted(&self.path(KCAT_FILE)))));
        if self.cluster.is_none() {
            let options = format!(
                "--set listeners=SASL_SSL://0.0.0.0:{port} --set advertised.listeners=SASL_SSL://NAME:{port}"
            );
            hints.push(("remote use", format!("add {options}")));
        }
        Ok(hints)
    }

    /// Issues a new certificate unless the current one covers exactly the required names and is valid for at
    /// least `RENEWAL_MS`. A cluster leaves the operator's own certificates alone.
    fn renew(&self) -> anyhow::Result<()> {
        let now = Host::real().wall();
        let mut renewal_horizon = now;
        renewal_horizon.0 += RENEWAL_MS;
        let file = self.certificate_file();
        let current = self.read(&file)?;
        let store = Store::read(current.as_deref().unwrap_or_default().as_bytes(), None, Some(""))
            .unwrap_or_default();
        if Identity::from_store(&store, renewal_horizon)
            .is_ok_and(|identity| identity.certificate.names == self.names)
        {
            return Ok(());
        }

        let is_foreign = |der: &klamm_security::rustls::pki_types::CertificateDer<'_>| {
            Certificate::parse(der)
                .is_some_and(|certificate| certificate.common_name.as_deref() != Some(COMMON_NAME))
        };
        match (self.read(CA_KEY_FILE)?, &self.cluster) {
            (_, Some(_)) if store.certificates.iter().any(is_foreign) => Ok(()),
            (Some(key), _) => self.write(
                &file,
                &authority::issue(&key, COMMON_NAME, self.names.iter().cloned().collect(), now)?,
            ),
            (None, Some(_)) if current.is_some() => Ok(()),
            (None, Some(_)) => bail!(
                "{} does not exist; save this node's key and certificate there, or copy {CA_KEY_FILE} from the first node",
                self.path(&file)
            ),
            (None, None) => {
                bail!("{CA_KEY_FILE} is missing; delete {CA_FILE} to generate a new certificate authority")
            }
        }
    }

    fn certificate_file(&self) -> String {
        self.cluster.as_ref().map_or(SERVER_FILE.to_owned(), |cluster| format!("server-{}.pem", cluster.host))
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string().trim_end_matches('/').to_owned()
    }

    fn read(&self, name: &str) -> anyhow::Result<Option<String>> {
        read(&self.dir.join(name))
    }

    pub fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        write_private(&self.dir, name, text)
    }
}

fn read(path: &Path) -> anyhow::Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

fn property_in(file: Option<String>, key: &str) -> anyhow::Result<Option<String>> {
    let properties = parse_properties(&file.unwrap_or_default())?;
    Ok(properties.into_iter().find(|property| property.key == key).map(|property| property.value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_only_in_its_last_30_days() {
        let dir = tempfile::tempdir().unwrap();
        let names = vec!["localhost".to_owned()];
        let setup = SecureSetup {
            dir: dir.path().to_owned(),
            names: names.iter().cloned().collect(),
            password: String::new(),
            cluster: None,
        };
        let now = Host::real().wall();
        let (key, _) = authority::create(now).unwrap();
        setup.write(CA_KEY_FILE, &key).unwrap();

        for (days_left, is_renewed) in [(31, false), (29, true), (-1, true)] {
            let mut issued = now;
            issued.0 -= (365 - days_left) * 86_400_000;
            let old = authority::issue(&key, COMMON_NAME, names.clone(), issued).unwrap();
            setup.write(SERVER_FILE, &old).unwrap();

            setup.renew().unwrap();
            assert_eq!(setup.read(SERVER_FILE).unwrap() != Some(old), is_renewed, "{days_left} days left");
        }
    }
}
