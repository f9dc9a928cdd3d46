//! `klamm serve --dev-cluster 3`: a local development cluster with one process per node. The nodes' data
//! directories share one parent directory.
//!
//! A node that exits is restarted after a delay, so that users can kill one and watch the failover. Ctrl-C
//! stops all nodes.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and starts real processes")]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::ValueEnum as _;
use klamm_broker::config::{BrokerConfig, HostPort, RawSetting, env_var_to_key};
use klamm_broker::host::Host;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use crate::logging::LogFormat;
use crate::process::shutdown_signal;

const HOST: &str = "127.0.0.1";
const LISTENERS: &str = "listeners";
const HTTP_LISTENER: &str = "klamm.http.listener";
const REGISTRY_LISTENER: &str = "klamm.registry.listener";
/// Settings that differ between nodes. The dev cluster sets them itself.
const PER_NODE_KEYS: [&str; 8] = [
    "advertised.listeners",
    "broker.id",
    "controller.listener.names",
    "controller.quorum.bootstrap.servers",
    "controller.quorum.voters",
    "metadata.log.dir",
    "node.id",
    "process.roles",
];
/// The conventional ports, which clients and browsers try first.
const FIRST_PORT: u16 = 9092;
const FIRST_HTTP_PORT: u16 = 8080;
const FIRST_REGISTRY_PORT: u16 = 8081;
/// The delay before a node is restarted. It is long enough to watch the other nodes take over.
const RESTART_DELAY_SECONDS: u64 = 10;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Options that apply to every node.
pub struct Options {
    /// Additional properties, as `KEY=VALUE`.
    pub set: Vec<String>,
    pub cluster_id: Option<String>,
    pub log: LogFormat,
    /// The file that each node applies.
    pub apply: Option<PathBuf>,
}

/// The ports and the data directory of one node.
struct Node {
    number: usize,
    port: u16,
    /// `None` if the HTTP port is disabled.
    http_port: Option<u16>,
    registry_port: Option<u16>,
    controller_port: u16,
    data: PathBuf,
}

/// How to choose the first node's port for one kind of listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FirstPort {
    Off,
    /// The first free port at or above this one.
    From(u16),
    /// The port that the user configured. 0 means any free port.
    Exactly(u16),
}

/// Rejects settings that the dev cluster cannot pass on to its nodes.
pub fn check(settings: &BTreeMap<String, RawSetting>) -> anyhow::Result<()> {
    for (key, RawSetting { value, origin }) in settings {
        let advice = "remove it, or start the nodes individually as described in docs/operate/cluster.md";
        let is_redundant = matches!(
            (key.as_str(), value.replace(' ', "").as_str()),
            ("process.roles", "broker,controller" | "controller,broker")
                | ("controller.listener.names", "CONTROLLER")
        );
        if PER_NODE_KEYS.contains(&key.as_str()) && !is_redundant {
            bail!("{origin}: {key}: --dev-cluster sets this for each node; {advice}");
        }
        if ["log.dirs", "log.dir"].contains(&key.as_str()) && value.contains(',') {
            bail!("{origin}: {key}: --dev-cluster supports only one directory; {advice}");
        }
        if [LISTENERS, HTTP_LISTENER, REGISTRY_LISTENER].contains(&key.as_str()) {
            first_port(key, value).with_context(|| format!("{origin}: {key}"))?;
        }
    }
    Ok(())
}

fn first_port(key: &str, value: &str) -> anyhow::Result<FirstPort> {
    let scheme = if key == LISTENERS { "PLAINTEXT://" } else { "" };
    if value.trim().is_empty() && key != LISTENERS {
        return Ok(FirstPort::Off);
    }
    match value.trim().strip_prefix(scheme).and_then(HostPort::parse) {
        Some(HostPort { host, port }) if [HOST, "localhost"].contains(&host.as_str()) => {
            Ok(FirstPort::Exactly(port))
        }
        _ => bail!(
            "--dev-cluster supports only {scheme}{HOST}:PORT here; for other listeners, start the \
             nodes individually as described in docs/operate/cluster.md"
        ),
    }
}

/// Runs `count` nodes until the process receives SIGTERM or SIGINT. The settings must have passed [`check`].
pub fn run(count: usize, config: &BrokerConfig, options: Options) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        options.apply.as_ref().is_none_or(|path| path.is_file()),
        "with --dev-cluster, --apply needs a regular file"
    );

    let configured_port = |key: &str, default: u16| match config.layers.static_config.get(key) {
        Some(value) => first_port(key, value),
        None => Ok(FirstPort::From(default)),
    };
    let first_ports = [
        configured_port(LISTENERS, FIRST_PORT)?,
        configured_port(HTTP_LISTENER, FIRST_HTTP_PORT)?,
        configured_port(REGISTRY_LISTENER, FIRST_REGISTRY_PORT)?,
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let nodes = plan(count, &config.log_dirs[0], first_ports)?;
        let cluster_id = options
            .cluster_id
            .clone()
            .or_else(|| stored_cluster_id(&nodes[0].data))
            .unwrap_or_else(|| klamm_broker::new_cluster_id(&Host::real()));
        serve(&nodes, &options, &cluster_id).await
    })
}

/// Assigns ports and a data directory to each node. `first_ports` holds the client, HTTP and registry ports,
/// in that order.
fn plan(count: usize, data: &Path, first_ports: [FirstPort; 3]) -> anyhow::Result<Vec<Node>> {
    // Each port stays bound until all are chosen, so that none is chosen twice.
    let mut bound = Vec::new();
    let mut reserve = |first: FirstPort| {
        let listener = match first {
            FirstPort::Off => return Ok(None),
            FirstPort::Exactly(port) => {
                TcpListener::bind((HOST, port)).with_context(|| format!("cannot listen on {HOST}:{port}"))?
            }
            FirstPort::From(port) => (port..u16::MAX)
                .filter(|port| !klamm_broker::host::would_shadow_listener(*port))
                .find_map(|port| TcpListener::bind((HOST, port)).ok())
                .context("no free port is available")?,
        };
        let port = listener.local_addr()?.port();
        bound.push(listener);
        anyhow::Ok(Some(port))
    };

    // The configured ports are reserved first, so that the search for free ones cannot take them.
    let mut ports: [Vec<Option<u16>>; 3] = Default::default();
    for (ports, first) in ports.iter_mut().zip(first_ports) {
        if let FirstPort::Exactly(_) = first {
            ports.push(reserve(first)?);
        }
    }

    // The first node gets all of its ports before the second gets any, so that it has the conventional ones.
    for wanted_count in [1, count] {
        for (ports, first) in ports.iter_mut().zip(first_ports) {
            while ports.len() < wanted_count {
                ports.push(reserve(ports.last().copied().flatten().map_or(first, FirstPort::From))?);
            }
        }
    }

    let [client_ports, http_ports, registry_ports] = ports;
    let client_ports: Vec<u16> = client_ports.into_iter().flatten().collect();
    let node = |index: usize| {
        Ok(Node {
            number: index + 1,
            port: client_ports[index],
            http_port: http_ports[index],
            registry_port: registry_ports[index],
            controller_port: reserve(FirstPort::From(client_ports[count - 1]))?
                .expect("`FirstPort::From` always yields a port"),
            data: data.join(format!("node-{}", index + 1)),
        })
    };
    (0..count).map(node).collect()
}

/// Returns the cluster ID stored in a data directory, if there is one.
fn stored_cluster_id(data: &Path) -> Option<String> {
    let text = std::fs::read_to_string(data.join("meta.properties")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("cluster.id=")).map(|id| id.trim().to_owned())
}

async fn serve(nodes: &[Node], options: &Options, cluster_id: &str) -> anyhow::Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;

    let started = Instant::now();
    let mut running = Vec::new();
    for node in nodes {
        running.push(start(node, nodes, options, cluster_id)?);
    }
    for (node, child) in nodes.iter().zip(&mut running) {
        tokio::select! { biased;
            ready = wait_until_ready(child) => ready.with_context(|| format!("node {} failed to start", node.number))?,
            () = shutdown_signal(&mut terminate, &mut interrupt) => bail!("stopped before the nodes were ready"),
        }
    }

    let pids = running.iter().map(|child| child.id().unwrap_or(0));
    let text = banner(nodes, pids, cluster_id, started.elapsed());
    // Standard output may be closed. The cluster keeps running regardless.
    let _ = std::io::stdout().write_all(text.as_bytes());
    let _ = std::io::stdout().flush();

    loop {
        let exited = tokio::select! { biased;
            _ = terminate.recv() => None,
            _ = interrupt.recv() => None,
            exited = wait_for_any_exit(&mut running) => Some(exited),
        };
        let Some((index, exit_status)) = exited else { break };

        let number = nodes[index].number;
        println!(
            "node {number} exited ({exit_status}); the other nodes keep running, and it will restart in \
             {RESTART_DELAY_SECONDS} s"
        );
        tokio::select! { biased;
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            () = tokio::time::sleep(Duration::from_secs(RESTART_DELAY_SECONDS)) => {}
        }

        running[index] = start(&nodes[index], nodes, options, cluster_id)?;
        wait_until_ready(&mut running[index]).await?;
        println!("node {number} restarted as process {}", running[index].id().unwrap_or(0));
    }

    // On Ctrl-C, the terminal has already signalled the nodes. A second signal is harmless.
    for child in &running {
        let pid = child.id().and_then(|id| rustix::process::Pid::from_raw(i32::try_from(id).ok()?));
        if let Some(pid) = pid {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
    }

    let mut is_clean = true;
    for child in &mut running {
        is_clean &= child.wait().await.is_ok_and(|status| status.success());
    }
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn start(node: &Node, nodes: &[Node], options: &Options, cluster_id: &str) -> anyhow::Result<Child> {
    let address = |port: Option<u16>| port.map(|port| format!("{HOST}:{port}")).unwrap_or_default();
    let voter = |node: &Node| format!("{}@127.0.0.1:{}", node.number, node.controller_port);
    let voters = nodes.iter().map(voter).collect::<Vec<_>>().join(",");
    let node_properties = [
        format!("node.id={}", node.number),
        format!("controller.quorum.voters={voters}"),
        format!(
            "listeners=PLAINTEXT://127.0.0.1:{},CONTROLLER://127.0.0.1:{}",
            node.port, node.controller_port
        ),
        "controller.listener.names=CONTROLLER".to_owned(),
        format!("log.dirs={}", node.data.display()),
        format!("{HTTP_LISTENER}={}", address(node.http_port)),
        format!("{REGISTRY_LISTENER}={}", address(node.registry_port)),
    ];

    let mut command =
        Command::new(std::env::current_exe().context("cannot find the path of this executable")?);
    let log = options.log.to_possible_value().expect("no log format is hidden from clap");
    command.args(["serve", "--cluster-id", cluster_id, "--log", log.get_name()]);
    if let Some(file) = &options.apply {
        command.arg("--apply").arg(file);
    }

    // With these defaults, auto-created topics also survive the loss of a node.
    let defaults = ["default.replication.factor=3", "min.insync.replicas=2"].map(str::to_owned);
    let key_of = |property: &str| property.split('=').next().unwrap_or_default().trim().to_owned();
    let in_environment: Vec<_> =
        std::env::vars_os().filter_map(|(name, _)| env_var_to_key(name.to_str()?)).collect();
    let has_same_key =
        |others: &[String], property: &str| others.iter().any(|other| key_of(other) == key_of(property));
    let defaults = defaults
        .iter()
        .filter(|property| !has_same_key(&options.set, property) && !has_same_key(&in_environment, property));
    for property in defaults
        .chain(options.set.iter().filter(|property| !has_same_key(&node_properties, property)))
        .chain(&node_properties)
    {
        command.args(["--set", property]);
    }

    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    command.spawn().context("cannot start a node")
}

/// Waits for the first line of the node's banner. The rest of its output is drained in the background,
/// because the node would block on a full pipe.
async fn wait_until_ready(child: &mut Child) -> anyhow::Result<()> {
    let mut lines =
        BufReader::new(child.stdout.take().context("the node's standard output is not piped")?).lines();
    let first = lines.next_line().await?;
    anyhow::ensure!(first.is_some(), "the process exited; see its output above");
    tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
    Ok(())
}

async fn wait_for_any_exit(running: &mut [Child]) -> (usize, String) {
    loop {
        for (index, child) in running.iter_mut().enumerate() {
            match child.try_wait() {
                Ok(None) => {}
                Ok(Some(status)) => return (index, status.to_string()),
                Err(error) => return (index, error.to_string()),
            }
        }
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}

fn banner(nodes: &[Node], pids: impl Iterator<Item = u32>, cluster_id: &str, elapsed: Duration) -> String {
    let mut text = format!(
        "klamm {}: development cluster of {} nodes, ID {cluster_id}, started in {} ms\n",
        env!("CARGO_PKG_VERSION"),
        nodes.len(),
        elapsed.as_millis()
    );

    // Writing to a String cannot fail.
    for (node, pid) in nodes.iter().zip(pids) {
        let Node { number, port, http_port, data, .. } = node;
        let http = http_port.map(|port| format!("   http://{HOST}:{port}")).unwrap_or_default();
        let _ = writeln!(text, "  node {number}   {HOST}:{port}{http}   process {pid}   {}", data.display());
    }

    let urls: Vec<_> =
        nodes.iter().filter_map(|node| Some(format!("http://{HOST}:{}", node.registry_port?))).collect();
    if !urls.is_empty() {
        let _ = writeln!(text, "  registry {}", urls.join(","));
    }

    let addresses: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port)).collect();
    let _ =
        writeln!(text, "  try      {} cluster describe -b {}", crate::banner::program(), addresses.join(","));
    let _ =
        writeln!(text, "           kill -9 one of the processes: the others keep running, and it restarts");
    let _ = writeln!(text, "  Ctrl-C stops all nodes and keeps their data");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_nodes_share_a_port_or_a_directory() {
        let nodes = plan(3, Path::new("data"), [FirstPort::From(FIRST_PORT); 3]).unwrap();
        let ports = nodes.iter().flat_map(|node| {
            [Some(node.port), node.http_port, node.registry_port, Some(node.controller_port)]
        });
        assert_eq!(ports.flatten().collect::<std::collections::BTreeSet<_>>().len(), 12);
        assert!(nodes[0].registry_port < nodes[1].http_port, "the first node gets its ports first");
        assert_eq!(nodes[2].data, Path::new("data/node-3"));
    }

    #[test]
    fn configured_port_is_used_or_reported_as_unavailable() {
        let taken = TcpListener::bind((HOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let first_ports = [FirstPort::Exactly(port), FirstPort::Off, FirstPort::Off];
        let error = plan(3, Path::new("data"), first_ports).err().unwrap();
        assert_eq!(error.to_string(), format!("cannot listen on {HOST}:{port}"));
        let nodes =
            plan(3, Path::new("data"), [FirstPort::Exactly(0), FirstPort::Off, FirstPort::Off]).unwrap();
        assert!(nodes[0].port < nodes[1].port && nodes[2].http_port.is_none());
    }

    #[test]
    fn settings_that_would_be_ignored_are_rejected() {
        let check_property = |property: &str| {
            let sources =
                klamm_broker::config::Sources { set: vec![property.to_owned()], ..Default::default() };
            check(&sources.merge().unwrap().0)
        };

        for property in [
            "listeners=PLAINTEXT://localhost:1",
            "klamm.http.listener=",
            "num.partitions=3",
            "process.roles=broker,controller",
            "controller.listener.names=CONTROLLER",
        ] {
            assert!(check_property(property).is_ok(), "{property}");
        }

        for property in [
            "listeners=SASL_SSL://127.0.0.1:1",
            "listeners=PLAINTEXT://0.0.0.0:1",
            "listeners=PLAINTEXT://127.0.0.1:1,SSL://127.0.0.1:2",
            "klamm.registry.listener=:1",
            "node.id=7",
            "process.roles=broker",
            "log.dirs=a,b",
        ] {
            assert!(check_property(property).is_err(), "{property}");
        }
    }
}
