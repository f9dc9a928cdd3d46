//! `klamm serve --dev-cluster 3`: a local development cluster with one process per node. The nodes' data
//! directories share one parent directory.
//!
//! A node that exits is restarted after a delay, so that users can kill one and watch the failover. Ctrl-C
//! stops all nodes.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and starts real processes")]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use clap::ValueEnum as _;
use klamm_broker::config::{BrokerConfig, HostPort, RawSetting, parse_properties};
use klamm_broker::host::Host;
use rustix::process::Signal;

use crate::logging::LogFormat;
use crate::reserved_port::ReservedPort;
use crate::stop_signals::StopSignals;
use crate::supervised::Duties;
use crate::supervisor::{
    self, EarlyExit, HTTP_LISTENER, LISTENERS, Node, PER_NODE_KEYS, Process, REGISTRY_LISTENER,
};

const HOST: &str = "127.0.0.1";
/// The conventional ports, which clients and browsers try first.
const FIRST_PORT: u16 = 9092;
const FIRST_HTTP_PORT: u16 = 8080;
const FIRST_REGISTRY_PORT: u16 = 8081;
/// The port of `klamm connect`, which must stay free.
const CONNECT_PORT: u16 = 8083;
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
        if PER_NODE_KEYS.contains(&key.as_str()) {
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

    let data = &config.log_dirs[0];
    if stored_cluster_id(data).is_some() {
        let advice = match has_nodes(data) {
            true => "move the node-* directories to a new one, and name that with --set log.dirs",
            false => "give the cluster its own directory with --set log.dirs=klamm-cluster",
        };
        bail!("{} holds the data of a single node; {advice}", data.display());
    }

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
        let nodes = plan(count, data, first_ports)?;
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
    // The configured ports are reserved first, so that the search for free ones cannot take them.
    let mut ports: [Vec<ReservedPort>; 3] = Default::default();
    for (ports, first) in ports.iter_mut().zip(first_ports) {
        if let FirstPort::Exactly(port) = first {
            ports.push(ReservedPort::exactly(port)?);
        }
    }

    // The first node gets all of its ports before the second gets any, so that it has the conventional ones.
    for wanted_count in [1, count] {
        for (ports, first) in ports.iter_mut().zip(first_ports) {
            let (FirstPort::From(first) | FirstPort::Exactly(first)) = first else { continue };
            while ports.len() < wanted_count {
                let port = ReservedPort::at_least(ports.last().map_or(first, |last| last.address.port()))?;
                let is_connects = port.address.port() == CONNECT_PORT;
                ports.push(if is_connects { ReservedPort::at_least(CONNECT_PORT + 1)? } else { port });
            }
        }
    }

    let last_client_port = ports[0][count - 1].address.port();
    Node::all(data, ports, &|| ReservedPort::at_least(last_client_port))
}

/// Fails if a single node would take the directories of a dev cluster's nodes for stray partitions.
pub fn check_not_in(log_dirs: &[PathBuf]) -> anyhow::Result<()> {
    match log_dirs.iter().find(|data| has_nodes(data)) {
        Some(data) => bail!(
            "{} holds the nodes of a development cluster; start that with --dev-cluster, move its node-* directories \
             elsewhere, or choose another directory with --set log.dirs=DIR",
            data.display()
        ),
        None => Ok(()),
    }
}

fn has_nodes(data: &Path) -> bool {
    stored_cluster_id(&data.join("node-1")).is_some()
}

/// Returns the cluster ID stored in a data directory, if there is one.
fn stored_cluster_id(data: &Path) -> Option<String> {
    let properties = parse_properties(&std::fs::read_to_string(data.join("meta.properties")).ok()?).ok()?;
    properties.into_iter().find(|property| property.key == "cluster.id").map(|property| property.value)
}

async fn serve(nodes: &[Node], options: &Options, cluster_id: &str) -> anyhow::Result<ExitCode> {
    // Without this process, the nodes would exit before they have shut down cleanly.
    let mut signals = StopSignals::install().context("cannot listen for signals")?;

    let started = Instant::now();
    let mut running = Vec::new();
    for node in nodes {
        running.push(start(node, nodes, options, cluster_id)?);
    }
    let mut starting = Vec::from_iter(&mut running);
    tokio::select! { biased;
        ready = supervisor::wait_until_ready(&mut starting) => {
            ready.map_err(|EarlyExit(index)| anyhow!("node {} failed to start; see its output above", index + 1))?
        }
        _ = signals.next() => return Ok(stop(&mut running).await),
    }

    let pids = running.iter().map(Process::id);
    let text = banner(nodes, pids, cluster_id, started.elapsed());
    // Standard output may be closed. The cluster keeps running regardless.
    let _ = std::io::stdout().write_all(text.as_bytes());
    let _ = std::io::stdout().flush();

    loop {
        let exited = tokio::select! { biased;
            _ = signals.next() => None,
            exited = wait_for_any_exit(&mut running) => Some(exited),
        };
        let Some((index, exit_status)) = exited else { break };

        let number = nodes[index].number;
        println!(
            "node {number} exited ({exit_status}); the other nodes keep running, and it will restart in \
             {RESTART_DELAY_SECONDS} s"
        );
        tokio::select! { biased;
            _ = signals.next() => break,
            () = tokio::time::sleep(Duration::from_secs(RESTART_DELAY_SECONDS)) => {}
        }

        running[index] = start(&nodes[index], nodes, options, cluster_id)?;
        let mut restarted = [&mut running[index]];
        tokio::select! { biased;
            _ = signals.next() => break,
            ready = supervisor::wait_until_ready(&mut restarted) => {
                ready.map_err(|_| anyhow!("node {number} failed to start; see its output above"))?;
            }
            // Without a majority, the node becomes ready only after the others have restarted too.
            () = tokio::time::sleep(Duration::from_secs(RESTART_DELAY_SECONDS)) => {}
        }
        println!("node {number} restarted as process {}", running[index].id());
    }

    Ok(stop(&mut running).await)
}

async fn stop(running: &mut [Process]) -> ExitCode {
    // On Ctrl-C, the terminal has already signalled the nodes. A second signal is harmless.
    for process in &*running {
        process.signal(Signal::TERM);
    }

    let mut is_clean = true;
    for process in running {
        is_clean &= process.wait().await;
    }
    if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn start(node: &Node, nodes: &[Node], options: &Options, cluster_id: &str) -> anyhow::Result<Process> {
    let own = node.settings(nodes, "PLAINTEXT", 1);
    let key_of = |property: &str| property.split('=').next().unwrap_or_default().trim().to_owned();
    let mut settings =
        Vec::from_iter(options.set.iter().filter(|property| !own.contains_key(&key_of(property))).cloned());
    settings.extend(own.iter().map(|(key, value)| format!("{key}={value}")));

    let mut command = supervisor::serve_command(cluster_id, &settings)?;
    let log = options.log.to_possible_value().expect("no log format is hidden from clap");
    command.args(["--log", log.get_name()]);
    if let Some(file) = &options.apply {
        command.arg("--apply").arg(file);
    }
    Process::spawn(command, &Duties::default())
}

async fn wait_for_any_exit(running: &mut [Process]) -> (usize, ExitStatus) {
    loop {
        for (index, process) in running.iter_mut().enumerate() {
            if let Some(status) = process.exit_status() {
                return (index, status);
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
        let http = http_port.as_ref().map(|port| format!("   http://{}", port.address)).unwrap_or_default();
        let _ =
            writeln!(text, "  node {number}   {}{http}   process {pid}   {}", port.address, data.display());
    }

    let urls: Vec<_> = nodes
        .iter()
        .filter_map(|node| Some(format!("http://{}", node.registry_port.as_ref()?.address)))
        .collect();
    if !urls.is_empty() {
        let _ = writeln!(text, "  registry {}", urls.join(","));
    }

    let addresses: Vec<_> = nodes.iter().map(|node| node.port.address.to_string()).collect();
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
            [
                Some(&node.port),
                node.http_port.as_ref(),
                node.registry_port.as_ref(),
                Some(&node.controller_port),
            ]
        });
        let ports = Vec::from_iter(ports.flatten().map(|port| port.address));
        assert_eq!(std::collections::BTreeSet::from_iter(&ports).len(), 12);
        assert!(ports[2] < ports[5], "the first node's registry precedes the second node's console");
        assert_eq!(nodes[2].data, Path::new("data/node-3"));
    }

    #[test]
    fn configured_port_is_used_or_reported_as_unavailable() {
        let taken = std::net::TcpListener::bind((HOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let first_ports = [FirstPort::Exactly(port), FirstPort::Off, FirstPort::Off];
        let error = plan(3, Path::new("data"), first_ports).err().unwrap();
        assert_eq!(error.to_string(), format!("cannot listen on {HOST}:{port}"));
        let nodes =
            plan(3, Path::new("data"), [FirstPort::Exactly(0), FirstPort::Off, FirstPort::Off]).unwrap();
        assert!(nodes[0].port.address < nodes[1].port.address && nodes[2].http_port.is_none());
    }

    #[test]
    fn settings_that_would_be_ignored_are_rejected() {
        let check_property = |property: &str| {
            let sources =
                klamm_broker::config::Sources { set: vec![property.to_owned()], ..Default::default() };
            check(&sources.merge().unwrap().0)
        };

        for property in ["listeners=PLAINTEXT://localhost:1", "klamm.http.listener=", "num.partitions=3"] {
            assert!(check_property(property).is_ok(), "{property}");
        }

        for property in [
            "listeners=SASL_SSL://127.0.0.1:1",
            "listeners=PLAINTEXT://0.0.0.0:1",
            "listeners=PLAINTEXT://127.0.0.1:1,SSL://127.0.0.1:2",
            "klamm.registry.listener=:1",
            "node.id=7",
            "process.roles=broker,controller",
            "log.dirs=a,b",
        ] {
            assert!(check_property(property).is_err(), "{property}");
        }
    }
}
