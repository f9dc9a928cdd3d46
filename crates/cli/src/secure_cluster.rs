//! What `--secure --host` adds for a cluster: the file that its nodes share, and each node's settings.
//!
//! The nodes log in to each other with PLAIN over TLS. Their password is in no metadata, so deleting a user cannot stop
//! replication, and a single node can grow into a cluster.
//!
//! **Invariant:** only the first controller creates the file, so that one cluster cannot get two authorities.
#![allow(
    clippy::disallowed_methods,
    reason = "this code is never simulated and needs real files and sockets"
)]

use std::net::{IpAddr, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use klamm_broker::config::{HostPort, is_free_form_cluster_id, parse_properties};
use klamm_broker::host::Host;
use klamm_security::rustls::{self, CertificateError, ClientConnection};
use klamm_security::stores::Store;
use klamm_security::tls::Ciphers;

pub const CLUSTER_FILE: &str = "cluster.properties";
pub const NODE_USER: &str = "klamm-node";
const CONTROLLER_PORT: u16 = 9093;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The options that make `--secure` apply to a cluster.
#[derive(Args, Default)]
pub struct ClusterArgs {
    /// Run as a node of a secure cluster, which clients and the other nodes reach under this name or address.
    #[arg(long, value_name = "NAME", requires = "secure")]
    host: Option<String>,
    /// Create a secure cluster with these three or more hosts as its controllers. Use it on the first of them.
    #[arg(long, value_name = "NAMES", requires = "host", value_delimiter = ',')]
    controllers: Vec<String>,
}

/// A node's place in a secure cluster.
#[derive(Clone)]
pub struct Membership {
    pub host: String,
    /// `None` until the file exists.
    pub cluster_id: Option<String>,
    /// The node ID and the host of each controller.
    controllers: Vec<(i32, String)>,
    password: String,
}

/// Another controller that is running.
pub struct Peer<'a> {
    pub host: &'a str,
    pub shares_authority: bool,
}

impl Membership {
    /// Returns `None` for a single node. `file` is the content of [`CLUSTER_FILE`] in `dir`.
    pub fn new(args: &ClusterArgs, dir: &Path, file: Option<&str>) -> Result<Option<Self>> {
        let path = dir.join(CLUSTER_FILE);
        let Some(host) = args.host.as_deref().map(checked_host).transpose()? else {
            ensure!(
                file.is_none(),
                "{} belongs to a cluster; start with --secure and --host NAME, or delete its {CLUSTER_FILE} if no \
                 other node has ever joined",
                dir.display()
            );
            return Ok(None);
        };
        let mut controllers = Vec::new();
        for (node_id, name) in (1..).zip(&args.controllers) {
            let name = checked_host(name)?;
            ensure!(controllers.iter().all(|(_, other)| *other != name), "--controllers has {name} twice");
            controllers.push((node_id, name));
        }

        if let Some(text) = file {
            let stored = Self::parse(text, host).with_context(|| {
                format!("{} is damaged, or from a later release; copy it from another node", path.display())
            })?;
            ensure!(
                controllers.is_empty() || controllers == stored.controllers,
                "{} has other controllers; leave out --controllers, or correct that file if the cluster has never started",
                path.display()
            );
            return Ok(Some(stored));
        }

        match controllers.first() {
            Some((_, first)) if *first == host => {}
            first => bail!(
                "{} does not exist; copy {} from {}, or create a cluster with --controllers {host},OTHER,OTHER",
                path.display(),
                dir.display(),
                first.map_or("the first node", |(_, name)| name)
            ),
        }
        ensure!(
            controllers.len() >= 3,
            "--controllers needs three hosts, so that the cluster survives the loss of one"
        );
        Ok(Some(Self {
            host,
            cluster_id: None,
            controllers,
            password: format!("{:032x}", Host::real().random()),
        }))
    }

    fn parse(text: &str, host: String) -> Option<Self> {
        let properties = parse_properties(text).ok()?;
        let get = |key: &str| Some(properties.iter().rfind(|property| property.key == key)?.value.trim());
        let mut controllers = Vec::new();
        for entry in get("controllers").filter(|_| get("version") == Some("1"))?.split(',') {
            let (node_id, name) = entry.trim().split_once('@')?;
            controllers.push((node_id.parse().ok()?, checked_host(name).ok()?));
        }
        let cluster_id = get("cluster.id").filter(|id| is_free_form_cluster_id(id))?.to_owned();
        Some(Self {
            host,
            cluster_id: Some(cluster_id),
            controllers,
            password: get("node.password").filter(|password| !password.is_empty())?.to_owned(),
        })
    }

    pub fn to_file(&self, cluster_id: &str) -> String {
        let controllers = self.join(&|node_id, host| format!("{node_id}@{host}"));
        format!(
            "version=1\ncluster.id={cluster_id}\ncontrollers={controllers}\nnode.password={}\n",
            self.password
        )
    }

    /// Returns `None` for a node that is only a broker.
    pub fn controller_id(&self) -> Option<i32> {
        self.controllers.iter().find(|(_, host)| *host == self.host).map(|(node_id, _)| *node_id)
    }

    pub fn owner_of(&self, node_id: i32) -> Option<&str> {
        self.controllers.iter().find(|(id, _)| *id == node_id).map(|(_, host)| host.as_str())
    }

    pub fn other_controllers(&self) -> impl Iterator<Item = &str> {
        self.controllers.iter().map(|(_, host)| host.as_str()).filter(|host| *host != self.host)
    }

    /// Returns the list of the controllers' addresses with this port.
    pub fn addresses(&self, scheme: &str, port: u16) -> String {
        self.join(&|_, host| format!("{scheme}{}", HostPort { host: host.to_owned(), port }))
    }

    /// Returns the node's default settings. `certificate` and `authority` are paths.
    pub fn settings(
        &self,
        own_listeners: Option<&str>,
        certificate: &str,
        authority: &str,
    ) -> Vec<(&'static str, String)> {
        let at = |host: &str, port| HostPort { host: host.to_owned(), port };
        // A name can stand for an address that this machine does not have, as it does behind NAT.
        let bound = match self.host.parse::<IpAddr>() {
            Ok(address) if address.is_loopback() => &self.host,
            Ok(IpAddr::V6(_)) => "::",
            _ => "0.0.0.0",
        };
        let mut listeners = format!("SASL_SSL://{}", at(bound, 9092));
        if self.controller_id().is_some() {
            listeners += &format!(",CONTROLLER://{}", at(bound, CONTROLLER_PORT));
        }
        let advertised = own_listeners.unwrap_or(&listeners).split(',').filter_map(|listener| {
            let (name, address) = listener.trim().split_once("://")?;
            Some(format!("{name}://{}", at(&self.host, HostPort::parse(address)?.port)))
        });
        let advertised = Vec::from_iter(advertised).join(",");
        let login = format!(
            "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"{NODE_USER}\" password=\"{0}\" \
             user_{NODE_USER}=\"{0}\";",
            self.password
        );
        let roles = if self.controller_id().is_some() { "broker,controller" } else { "broker" };

        let mut settings = vec![
            ("process.roles", roles.to_owned()),
            ("controller.quorum.bootstrap.servers", self.addresses("", CONTROLLER_PORT)),
            ("listeners", listeners),
            ("advertised.listeners", advertised),
            ("controller.listener.names", "CONTROLLER".to_owned()),
            ("listener.security.protocol.map", "SASL_SSL:SASL_SSL,CONTROLLER:SASL_SSL".to_owned()),
            ("security.inter.broker.protocol", "SASL_SSL".to_owned()),
            ("ssl.truststore.location", authority.to_owned()),
            ("sasl.mechanism.inter.broker.protocol", "PLAIN".to_owned()),
            ("sasl.mechanism.controller.protocol", "PLAIN".to_owned()),
            ("listener.name.sasl_ssl.plain.sasl.jaas.config", login.clone()),
            ("listener.name.controller.plain.sasl.jaas.config", login),
            ("klamm.http.listener", at(bound, 8080).to_string()),
            ("klamm.registry.listener", at(bound, 8081).to_string()),
            ("klamm.http.ssl.keystore.location", certificate.to_owned()),
        ];
        settings.extend(self.controller_id().map(|node_id| ("node.id", node_id.to_string())));
        settings
    }

    /// Returns a running controller, preferably one with the authority in `pem`. This blocks.
    pub fn find_peer(&self, pem: &str) -> Result<Option<Peer<'_>>> {
        let config =
            Ciphers::new(&[], &[])?.client(None, &Store::read(pem.as_bytes(), None, None)?, false)?;
        let handshake = |host: &str| {
            let address = (host, CONTROLLER_PORT).to_socket_addrs().ok()?.next()?;
            let mut socket = TcpStream::connect_timeout(&address, PROBE_TIMEOUT).ok()?;
            socket.set_read_timeout(Some(PROBE_TIMEOUT)).ok()?;
            let mut connection =
                ClientConnection::new(config.clone(), host.to_owned().try_into().ok()?).ok()?;
            Some(connection.complete_io(&mut socket).map_err(|error| error.downcast::<rustls::Error>()))
        };

        let mut stranger = None;
        for host in self.other_controllers() {
            match handshake(host) {
                Some(Ok(_)) => return Ok(Some(Peer { host, shares_authority: true })),
                Some(Err(Ok(rustls::Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )))) => stranger = stranger.or(Some(Peer { host, shares_authority: false })),
                _ => {}
            }
        }
        Ok(stranger)
    }

    fn join(&self, entry: &dyn Fn(i32, &str) -> String) -> String {
        Vec::from_iter(self.controllers.iter().map(|(node_id, host)| entry(*node_id, host))).join(",")
    }
}

fn checked_host(text: &str) -> Result<String> {
    let host = text.trim().to_lowercase();
    let is_name = rustls::pki_types::ServerName::try_from(host.as_str()).is_ok();
    ensure!(
        is_name && !HostPort { host: host.clone(), port: 0 }.is_wildcard(),
        "{text:?} must be one machine's host name or address, without a port"
    );
    Ok(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str =
        "version=1\ncluster.id=kLaMmPeErKaFkA0000000A\ncontrollers=1@a,2@b,7@::1\nnode.password=p\n";

    fn membership(host: &str, controllers: &[&str], file: Option<&str>) -> Result<Membership, String> {
        let controllers = controllers.iter().map(ToString::to_string).collect();
        let args = ClusterArgs { host: Some(host.to_owned()).filter(|host| !host.is_empty()), controllers };
        Membership::new(&args, Path::new("d"), file).map(Option::unwrap).map_err(|error| error.to_string())
    }

    #[test]
    fn format_1_gives_each_host_its_role() {
        let node = membership("B", &[], Some(FORMAT_1)).unwrap();
        assert_eq!((node.controller_id(), node.addresses("", 1)), (Some(2), "a:1,b:1,[::1]:1".to_owned()));
        assert_eq!(node.to_file(node.cluster_id.as_ref().unwrap()), FORMAT_1);
        let settings = node.settings(Some("SASL_SSL://0.0.0.0:19092"), "", "");
        assert!(settings.contains(&("advertised.listeners", "SASL_SSL://b:19092".to_owned())));
        assert_eq!(membership("c", &[], Some(FORMAT_1)).unwrap().controller_id(), None);
    }

    #[test]
    fn only_the_first_controller_creates_a_cluster() {
        assert!(membership("a", &["a", "b", "c"], None).is_ok());
        for (host, controllers, file, expected) in [
            ("b", &["a", "b", "c"][..], None, "copy d from a"),
            ("b", &[], None, "copy d from the first node"),
            ("a", &["a", "b"], None, "needs three hosts"),
            ("a", &["a", "b", "B"], None, "has b twice"),
            ("a:9092", &[], None, "without a port"),
            ("a", &["a", "b", "c"], Some(FORMAT_1), "other controllers"),
            ("", &[], Some(FORMAT_1), "belongs to a cluster"),
            ("a", &[], Some(&FORMAT_1.replace("n=1", "n=2")[..]), "later release"),
        ] {
            let error = membership(host, controllers, file).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }
}
