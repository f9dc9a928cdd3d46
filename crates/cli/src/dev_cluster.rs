//! `klamm serve --dev-cluster 3`: a cluster for trying out, a process for each node, with data beside each other.
//!
//! A node that ends comes back after a while, so that people can kill one and watch. One Ctrl-C ends all.
#![allow(clippy::disallowed_methods, reason = "outside the simulated world: it starts processes")]

use std::fmt::Write as _;
use std::io::Write as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use klamm_broker::host::RealHost;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// Where clients and browsers look first.
const FIRST_PORT: u16 = 9092;
const FIRST_HTTP_PORT: u16 = 8080;
/// Long enough to see the others take over.
const RETURN_SECONDS: u64 = 10;

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// A node, and how it is started.
struct Node {
    number: usize,
    port: u16,
    http_port: u16,
    registry_port: u16,
    controller_port: u16,
    data: PathBuf,
}

/// Runs `count` nodes until a signal says otherwise; `set` are further properties of all.
pub fn run(
    count: usize,
    data: &Path,
    set: &[String],
    cluster_id: Option<String>,
) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let nodes = plan(count, data)?;
        let cluster_id = cluster_id
            .or_else(|| known_id(&nodes[0].data))
            .unwrap_or_else(|| klamm_broker::new_cluster_id(&RealHost::new()));
        serve(&nodes, set, &cluster_id).await
    })
}

fn plan(count: usize, data: &Path) -> anyhow::Result<Vec<Node>> {
    let mut taken = Vec::new();
    let mut free = |from: u16| {
        let is_free = |port: &u16| !taken.contains(port) && TcpListener::bind(("127.0.0.1", *port)).is_ok();
        let port = (from..u16::MAX).find(is_free).context("no port is free")?;
        taken.push(port);
        anyhow::Ok(port)
    };
    let ports: Vec<u16> = (0..count).map(|_| free(FIRST_PORT)).collect::<Result<_, _>>()?;
    let http_ports: Vec<u16> = (0..count).map(|_| free(FIRST_HTTP_PORT)).collect::<Result<_, _>>()?;
    let behind = ports.last().map_or(FIRST_PORT, |last| last + 1);
    let node = |(index, (port, http_port)): (usize, (u16, u16))| {
        let number = index + 1;
        let data = data.join(format!("node-{number}"));
        Ok(Node {
            number,
            port,
            http_port,
            registry_port: free(FIRST_HTTP_PORT)?,
            controller_port: free(behind)?,
            data,
        })
    };
    ports.into_iter().zip(http_ports).enumerate().map(node).collect()
}

/// The cluster that a directory belongs to.
fn known_id(data: &Path) -> Option<String> {
    let text = std::fs::read_to_string(data.join("meta.properties")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("cluster.id=")).map(|id| id.trim().to_owned())
}

async fn serve(nodes: &[Node], set: &[String], cluster_id: &str) -> anyhow::Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let started = Instant::now();
    let mut running = Vec::new();
    for node in nodes {
        running.push(start(node, nodes, set, cluster_id)?);
    }
    for (node, child) in nodes.iter().zip(&mut running) {
        wait_until_it_serves(child).await.with_context(|| format!("node {} does not start", node.number))?;
    }
    let pids = running.iter().map(|child| child.id().unwrap_or(0));
    let text = banner(nodes, set, pids, cluster_id, started.elapsed());
    // Nobody may be reading; the cluster serves all the same.
    let _ = std::io::stdout().write_all(text.as_bytes());
    let _ = std::io::stdout().flush();
    loop {
        let ended = tokio::select! { biased;
            _ = terminate.recv() => None,
            _ = interrupt.recv() => None,
            ended = first_end(&mut running) => Some(ended),
        };
        let Some((index, how)) = ended else { break };
        let number = nodes[index].number;
        println!(
            "node {number} has ended ({how}); the others go on, and it comes back in {RETURN_SECONDS} s"
        );
        tokio::select! { biased;
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            () = tokio::time::sleep(Duration::from_secs(RETURN_SECONDS)) => {}
        }
        running[index] = start(&nodes[index], nodes, set, cluster_id)?;
        wait_until_it_serves(&mut running[index]).await?;
        println!("node {number} is back, as process {}", running[index].id().unwrap_or(0));
    }
    // A terminal has told them already; a second word does no harm.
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

fn start(node: &Node, nodes: &[Node], set: &[String], cluster_id: &str) -> anyhow::Result<Child> {
    let voter = |node: &Node| format!("{}@127.0.0.1:{}", node.number, node.controller_port);
    let voters = nodes.iter().map(voter).collect::<Vec<_>>().join(",");
    let own = [
        format!("node.id={}", node.number),
        format!("controller.quorum.voters={voters}"),
        format!(
            "listeners=PLAINTEXT://127.0.0.1:{},CONTROLLER://127.0.0.1:{}",
            node.port, node.controller_port
        ),
        "controller.listener.names=CONTROLLER".to_owned(),
        format!("log.dirs={}", node.data.display()),
        format!("klamm.http.listener=127.0.0.1:{}", node.http_port),
    ];
    let mut command = Command::new(std::env::current_exe().context("cannot find this program")?);
    command.args(["serve", "--cluster-id", cluster_id]);
    // Topics that clients create by using them outlive a node, too.
    let defaults = ["default.replication.factor=3", "min.insync.replicas=2"].map(str::to_owned);
    let registry = format!("klamm.registry.listener=127.0.0.1:{}", node.registry_port);
    for property in defaults.iter().chain([&registry]).chain(set).chain(&own) {
        command.args(["--set", property]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    command.spawn().context("cannot start a node")
}

/// Reads on afterwards: a node whose output nobody takes would wait.
async fn wait_until_it_serves(child: &mut Child) -> anyhow::Result<()> {
    let mut lines = BufReader::new(child.stdout.take().context("its output is piped")?).lines();
    let first = lines.next_line().await?;
    anyhow::ensure!(first.is_some(), "it has ended; see above");
    tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
    Ok(())
}

async fn first_end(running: &mut [Child]) -> (usize, String) {
    loop {
        for (index, child) in running.iter_mut().enumerate() {
            match child.try_wait() {
                Ok(None) => {}
                Ok(Some(status)) => return (index, status.to_string()),
                Err(error) => return (index, error.to_string()),
            }
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

fn banner(
    nodes: &[Node],
    set: &[String],
    pids: impl Iterator<Item = u32>,
    cluster_id: &str,
    took: Duration,
) -> String {
    let mut text = format!(
        "klamm {}: a cluster of {} nodes for trying out, {cluster_id}, after {} ms\n",
        env!("CARGO_PKG_VERSION"),
        nodes.len(),
        took.as_millis()
    );
    // Writing to a String cannot fail.
    for (node, pid) in nodes.iter().zip(pids) {
        let Node { number, port, http_port, data, .. } = node;
        let _ = writeln!(
            text,
            "  node {number}   127.0.0.1:{port}   http://127.0.0.1:{http_port}   process {pid}   {}",
            data.display()
        );
    }
    if !set.iter().any(|property| property.starts_with("klamm.registry.listener")) {
        let urls: Vec<_> =
            nodes.iter().map(|node| format!("http://127.0.0.1:{}", node.registry_port)).collect();
        let _ = writeln!(text, "  registry {}", urls.join(","));
    }
    let all: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.port)).collect();
    let _ = writeln!(text, "  try      {} cluster describe -b {}", crate::banner::program(), all.join(","));
    let _ = writeln!(text, "           kill -9 one of the processes: the others go on, and it comes back");
    let _ = writeln!(text, "  Ctrl-C ends all of them; the data stays");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_nodes_share_a_port_or_a_directory() {
        let nodes = plan(3, Path::new("data")).unwrap();
        let ports = nodes
            .iter()
            .flat_map(|node| [node.port, node.http_port, node.registry_port, node.controller_port]);
        assert_eq!(ports.collect::<std::collections::BTreeSet<_>>().len(), 12);
        assert_eq!(nodes[2].data, Path::new("data/node-3"));
    }
}
