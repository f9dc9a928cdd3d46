//! Turns the options into ports, settings and credentials, and checks them before any node starts.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs real files")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use klamm_broker::config::{LoadedConfig, Sources, test_defaults};
use klamm_commands::client_files::{CA_FILE, JAVA_CLIENT_FILE, KCAT_FILE};
use klamm_declaration::DeclarationFile;
use klamm_security::jaas::SCRAM_MODULE;
use klamm_util::ordered::CollectOrdered;
use serde::Serialize;

use super::args::TestClusterArgs;
use super::embedded;
use crate::configuration;
use crate::reserved_port::ReservedPort;
use crate::secure::{ADMIN, MECHANISM, SecureSetup};
use crate::secure_cluster::ClusterArgs;
use crate::supervisor::{HTTP_LISTENER, LISTENERS, Node, PER_NODE_KEYS, REGISTRY_LISTENER};

/// The user as which the nodes connect to each other.
const NODE_USER: &str = "klamm-node";
const LOGIN_FILE: &str = "nodes.properties";
/// What a single node accepts of the settings that are otherwise chosen for it.
const SINGLE_NODE_KEYS: [&str; 2] = [LISTENERS, "advertised.listeners"];
const DIRECTORY_KEYS: [&str; 2] = ["log.dirs", "log.dir"];

pub type Settings = BTreeMap<String, String>;

pub struct Plan {
    /// Each node's settings, as `KEY=VALUE`.
    pub settings: Vec<Vec<String>>,
    /// Further arguments of `klamm serve`.
    pub arguments: Vec<String>,
    pub addresses: Addresses,
    _nodes: Vec<Node>,
    _other_ports: Vec<ReservedPort>,
}

/// The line that says that the cluster is ready.
#[derive(Serialize)]
pub struct Addresses {
    pub bootstrap: String,
    pub registry: String,
    console: String,
    directory: PathBuf,
    #[serde(flatten)]
    credentials: Option<Credentials>,
}

#[derive(Serialize)]
struct Credentials {
    ca: PathBuf,
    username: &'static str,
    password: String,
    java_config: PathBuf,
    librdkafka_config: PathBuf,
}

impl Plan {
    pub fn new(args: &TestClusterArgs, directory: &Path) -> Result<Self> {
        let mut chosen = parse(&args.set)?;
        let listener_name = match args {
            TestClusterArgs { secure: true, .. } => "SASL_SSL",
            TestClusterArgs { embedded_kafka: true, .. } => embedded::adapt(&mut chosen),
            _ => "PLAINTEXT",
        };
        check(args, &chosen)?;
        let nodes = reserve_nodes(args, directory, &mut chosen)?;
        let other_ports = chosen.get_mut(LISTENERS).map(reserve_free_ports).transpose()?.unwrap_or_default();

        let mut shared = parse(&defaults(nodes.len(), &chosen))?;
        shared.extend(chosen);
        let mut arguments = Vec::new();
        let secure =
            args.secure.then(|| secure(directory, nodes.len(), &mut shared, &mut arguments)).transpose()?;

        let first_id = if args.embedded_kafka { embedded::FIRST_NODE_ID } else { 1 };
        let settings = Vec::from_iter(nodes.iter().map(|node| {
            let mut own = node.settings(&nodes, listener_name, first_id);
            own.extend(shared.clone());
            render(&own)
        }));

        let others = nodes[1..].iter().map(|node| format!(",{}", node.port.address));
        let bootstrap = first_address(args, &settings[0], secure.as_ref())? + &String::from_iter(others);
        let url = |port: &Option<ReservedPort>| {
            port.as_ref().map(|port| format!("http://{}", port.address)).unwrap_or_default()
        };
        let addresses = Addresses {
            credentials: secure.map(|setup| credentials(setup, &bootstrap)).transpose()?,
            bootstrap,
            registry: url(&nodes[0].registry_port),
            console: url(&nodes[0].http_port),
            directory: directory.to_owned(),
        };
        Ok(Self { settings, arguments, addresses, _nodes: nodes, _other_ports: other_ports })
    }
}

/// Returns whether a node would take this variable as its own, although it is meant for the application.
pub fn is_foreign_variable(name: &str) -> bool {
    name.starts_with("KAFKA_")
        || ["CLUSTER_ID", "EXTRA_ARGS", "JMX_PORT", "KLAMM_IMAGE", "KLAMM_REPLACES", "NOTIFY_SOCKET"]
            .contains(&name)
}

/// Returns whether a test cluster chooses this setting itself, however many nodes it has.
pub fn is_reserved_key(key: &str) -> bool {
    (PER_NODE_KEYS.contains(&key) || DIRECTORY_KEYS.contains(&key)) && !SINGLE_NODE_KEYS.contains(&key)
}

/// These remove waiting, and fit the internal topics to the number of nodes, as any Kafka for tests has to.
fn defaults(node_count: usize, chosen: &Settings) -> Vec<String> {
    let mut settings = test_defaults(node_count);
    settings.push("group.streams.initial.rebalance.delay.ms=0".to_owned());
    for kind in ["consumer", "share", "streams"] {
        settings.push(format!("group.{kind}.assignment.interval.ms=0"));

        // A chosen interval or minimum must be checked against Kafka's default for the other.
        let keys = ["heartbeat", "min.heartbeat"].map(|name| format!("group.{kind}.{name}.interval.ms"));
        if !keys.iter().any(|key| chosen.contains_key(key)) {
            settings.extend(keys.map(|key| format!("{key}=100")));
        }
    }

    // Several nodes flush, because a replica that does not is distrusted after a crash, which delays its partition.
    let timings: &[&str] = match node_count {
        1 => &["klamm.durability=page_cache"],
        _ => &[
            "broker.heartbeat.interval.ms=100",
            "klamm.recovery.wait.ms=500",
            "controller.quorum.election.timeout.ms=150",
            "controller.quorum.election.backoff.max.ms=150",
        ],
    };
    settings.extend(timings.iter().map(ToString::to_string));
    settings
}

fn check(args: &TestClusterArgs, chosen: &Settings) -> Result<()> {
    let count = usize::from(args.nodes);
    ensure!(args.ports.len() <= count, "there are more ports than nodes; add --nodes {}", args.ports.len());
    for key in chosen.keys().map(String::as_str).filter(|key| count > 1 || *key != "node.id") {
        if SINGLE_NODE_KEYS.contains(&key) {
            ensure!(
                count == 1 && !args.secure,
                "{key} needs a single node without --secure; use --port instead"
            );
            ensure!(key != LISTENERS || args.ports.is_empty(), "use either listeners or --port");
        } else if is_reserved_key(key) {
            bail!("{key}: a test cluster sets this for each node; remove it");
        }
    }

    if let Some(advertised) = chosen.get("advertised.listeners") {
        let has_fixed_port = !args.ports.is_empty() || chosen.contains_key(LISTENERS);
        ensure!(
            has_fixed_port && !advertised.split(',').any(|entry| entry.trim().ends_with(":0")),
            "advertised.listeners needs fixed ports; set them there and with --port or listeners, or remove it"
        );
    }
    for (name, count) in &args.topics {
        let agrees = args.topics.iter().all(|other| other.0 != *name || other.1 == *count);
        ensure!(agrees, "--topic gives {name} two numbers of partitions");
    }

    if let Some(path) = &args.apply {
        let file = DeclarationFile::read(path)?;
        ensure!(path.is_file(), "--apply needs a regular file");
        let needed = file.declaration.brokers_needed();
        ensure!(needed <= args.nodes.into(), "{} needs --nodes {needed}", file.name);
        let declared = file.declaration.topic_names();
        if let Some((name, _)) = args.topics.iter().find(|(name, _)| declared.contains(name)) {
            bail!("{} already declares {name}; remove its --topic", file.name);
        }
    }
    Ok(())
}

/// Only the first node has a console and a registry.
fn reserve_nodes(args: &TestClusterArgs, directory: &Path, chosen: &mut Settings) -> Result<Vec<Node>> {
    let count = usize::from(args.nodes);
    let ports = (0..count).map(|index| ReservedPort::exactly(args.ports.get(index).copied().unwrap_or(0)));
    let ports = ports.collect::<Result<Vec<_>>>()?;

    let mut reserve = |key: &str| {
        let address = chosen.remove(key).unwrap_or_else(|| "127.0.0.1:0".to_owned());
        match address.trim().split_once(':').map(|(host, port)| (host, port.parse())) {
            Some(("127.0.0.1" | "localhost", Ok(port))) => ReservedPort::exactly(port).map(Some),
            _ if address.trim().is_empty() => Ok(None),
            _ => bail!("{key}: a test cluster supports only 127.0.0.1:PORT here"),
        }
    };
    let ports = [ports, Vec::from_iter(reserve(HTTP_LISTENER)?), Vec::from_iter(reserve(REGISTRY_LISTENER)?)];
    Node::all(directory, ports, &|| ReservedPort::exactly(0))
}

/// Replaces each port 0, which would change with every restart.
fn reserve_free_ports(listeners: &mut String) -> Result<Vec<ReservedPort>> {
    let mut ports = Vec::new();
    let mut entries = Vec::from_iter(listeners.split(',').map(|entry| entry.trim().to_owned()));
    for entry in &mut entries {
        if let Some(start) = entry.strip_suffix(":0") {
            let port = ReservedPort::exactly(0)?;
            *entry = format!("{start}:{}", port.address.port());
            ports.push(port);
        }
    }
    *listeners = entries.join(",");
    Ok(ports)
}

/// Adds what `--secure` needs. The password stays in files, because anybody can read a command line.
fn secure(
    directory: &Path,
    node_count: usize,
    settings: &mut Settings,
    arguments: &mut Vec<String>,
) -> Result<SecureSetup> {
    let mut sources = Sources { set: render(settings), ..Sources::default() };
    let mut setup = SecureSetup::configure(&directory.join("secure"), &ClusterArgs::default(), &mut sources)?;
    setup.create_secrets(Vec::new())?;

    *settings = parse(&sources.set)?;
    settings.remove(LISTENERS);
    settings
        .entry("ssl.truststore.location".to_owned())
        .or_insert(setup.dir.join(CA_FILE).display().to_string());
    *settings.entry("super.users".to_owned()).or_default() += &format!(";User:{ADMIN};User:{NODE_USER}");

    let users =
        [ADMIN, NODE_USER].map(|name| format!("{MECHANISM}=[name={name},password={}]\n", setup.password));
    setup.write("users", &users.concat())?;
    setup.write(LOGIN_FILE, &node_login(&setup, node_count))?;
    arguments.push(format!("--add-scram=@{}/users", setup.dir.display()));
    arguments.push(format!("--config={}/{LOGIN_FILE}", setup.dir.display()));
    Ok(setup)
}

fn node_login(setup: &SecureSetup, node_count: usize) -> String {
    let login = format!("{SCRAM_MODULE} required username=\"{NODE_USER}\" password=\"{}\";", setup.password);
    let mut text = format!(
        "listener.security.protocol.map=SASL_SSL:SASL_SSL,CONTROLLER:SASL_SSL\n\
         security.inter.broker.protocol=SASL_SSL\n\
         sasl.mechanism.inter.broker.protocol={MECHANISM}\n\
         listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={login}\n"
    );
    if node_count > 1 {
        text += &format!(
            "sasl.mechanism.controller.protocol={MECHANISM}\n\
             listener.name.controller.scram-sha-512.sasl.jaas.config={login}\n"
        );
    }
    text
}

fn credentials(setup: SecureSetup, bootstrap: &str) -> Result<Credentials> {
    setup.write_client_files(bootstrap, None)?;
    Ok(Credentials {
        ca: setup.dir.join(CA_FILE),
        username: ADMIN,
        java_config: setup.dir.join(JAVA_CLIENT_FILE),
        librdkafka_config: setup.dir.join(KCAT_FILE),
        password: setup.password,
    })
}

/// Loads the first node's settings as it will, and returns the address that it advertises.
fn first_address(
    args: &TestClusterArgs,
    settings: &[String],
    secure: Option<&SecureSetup>,
) -> Result<String> {
    let file = secure.map(|setup| setup.dir.join(LOGIN_FILE));
    let mut sources = configuration::sources(file.as_deref(), settings)?;
    sources.environment.retain(|(name, _)| !is_foreign_variable(name));

    let LoadedConfig { config, warnings, mistakes } = configuration::load(&sources)?;
    // Nobody reads the log of a test that passes.
    if let Some(mistake) = mistakes.first().filter(|_| !args.embedded_kafka) {
        bail!("{}", mistake.warning);
    }
    warnings.iter().for_each(|warning| eprintln!("klamm: warning: {warning}"));

    let address = config.listeners.iter().find_map(|listener| listener.advertised.as_ref());
    Ok(address.context("no listener is advertised")?.to_string())
}

fn parse(settings: &[String]) -> Result<Settings> {
    let (merged, _) = Sources { set: settings.to_vec(), ..Sources::default() }.merge()?;
    Ok(merged.into_iter().map(|(key, setting)| (key, setting.value)).collect_ordered())
}

fn render(settings: &Settings) -> Vec<String> {
    settings.iter().map(|(key, value)| format!("{key}={value}")).collect()
}
