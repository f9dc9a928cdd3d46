//! Runs the nodes of a cluster on loopback as child processes, for `klamm serve --dev-cluster` and `klamm test-cluster`.
//!
//! **Invariant:** a node keeps its ports across restarts, and does not outlive this process.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and starts real processes")]

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::task::Poll;

use anyhow::{Context as _, Result};
use klamm_util::ordered::CollectOrdered;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, ChildStdin, Command};

use crate::reserved_port::ReservedPort;
use crate::supervised::{self, Duties};

pub const LISTENERS: &str = "listeners";
pub const HTTP_LISTENER: &str = "klamm.http.listener";
pub const REGISTRY_LISTENER: &str = "klamm.registry.listener";
/// The settings that tell the nodes apart, or join them into a cluster.
pub const PER_NODE_KEYS: [&str; 8] = [
    "advertised.listeners",
    "broker.id",
    "controller.listener.names",
    "controller.quorum.bootstrap.servers",
    "controller.quorum.voters",
    "metadata.log.dir",
    "node.id",
    "process.roles",
];

/// The ports and the data directory of one node.
pub struct Node {
    pub number: usize,
    pub port: ReservedPort,
    /// `None` if the HTTP port is disabled.
    pub http_port: Option<ReservedPort>,
    pub registry_port: Option<ReservedPort>,
    pub controller_port: ReservedPort,
    pub data: PathBuf,
}

/// One run of a node. Dropping it kills the node.
pub struct Process {
    child: Child,
    /// The node exits when this is closed.
    _lifeline: ChildStdin,
}

/// The position of a process that has exited before all were ready.
pub struct EarlyExit(pub usize);

impl Node {
    /// Returns one node below `data` for each client port. The nodes take the HTTP and registry ports while those last.
    pub fn all(
        data: &Path,
        [ports, http_ports, registry_ports]: [Vec<ReservedPort>; 3],
        reserve_controller_port: &dyn Fn() -> anyhow::Result<ReservedPort>,
    ) -> anyhow::Result<Vec<Self>> {
        let [mut http_ports, mut registry_ports] = [http_ports, registry_ports].map(Vec::into_iter);
        let node = |(number, port)| {
            Ok(Self {
                number,
                port,
                http_port: http_ports.next(),
                registry_port: registry_ports.next(),
                controller_port: reserve_controller_port()?,
                data: data.join(format!("node-{number}")),
            })
        };
        (1..).zip(ports).map(node).collect()
    }

    /// Returns the settings that make this node one of `all`. The node with the number 1 gets the ID `first_id`.
    pub fn settings(&self, all: &[Self], listener_name: &str, first_id: usize) -> BTreeMap<String, String> {
        let id = |node: &Self| node.number - 1 + first_id;
        let address = |port: &Option<ReservedPort>| {
            port.as_ref().map(|port| port.address.to_string()).unwrap_or_default()
        };
        let mut listeners = format!("{listener_name}://{}", self.port.address);
        let mut settings = vec![
            ("node.id", id(self).to_string()),
            ("log.dirs", self.data.display().to_string()),
            (HTTP_LISTENER, address(&self.http_port)),
            (REGISTRY_LISTENER, address(&self.registry_port)),
        ];

        if all.len() > 1 {
            let voters = all.iter().map(|node| format!("{}@{}", id(node), node.controller_port.address));
            settings.push(("controller.quorum.voters", Vec::from_iter(voters).join(",")));
            settings.push(("controller.listener.names", "CONTROLLER".to_owned()));
            listeners += &format!(",CONTROLLER://{}", self.controller_port.address);
        }
        settings.push((LISTENERS, listeners));
        settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect_ordered()
    }
}

/// Returns the command of a node. Each of `settings` has the form `KEY=VALUE`.
pub fn serve_command(cluster_id: &str, settings: &[String]) -> Result<Command> {
    let mut command =
        Command::new(std::env::current_exe().context("cannot find the path of this executable")?);
    command.args(["serve", &format!("--cluster-id={cluster_id}")]);
    command.args(settings.iter().map(|setting| format!("--set={setting}")));
    Ok(command)
}

impl Process {
    pub fn spawn(mut command: Command, duties: &Duties) -> Result<Self> {
        command.env(supervised::VARIABLE, serde_json::to_string(duties)?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot start a node")?;
        Ok(Self { _lifeline: child.stdin.take().expect("standard input is piped"), child })
    }

    /// Returns 0 once the exit has been noticed.
    pub fn id(&self) -> u32 {
        self.child.id().unwrap_or(0)
    }

    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.id().cast_signed()) {
            // This fails only if the node has just exited.
            let _ = kill_process(pid, signal);
        }
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits for the exit, and returns whether it was a clean one.
    pub async fn wait(&mut self) -> bool {
        self.child.wait().await.is_ok_and(|status| status.success())
    }

    /// Waits until the banner begins, and returns false if the node exits instead. This can be cancelled and repeated.
    async fn becomes_ready(&mut self) -> bool {
        let Some(output) = &mut self.child.stdout else { return true };
        let has_banner = output.read_u8().await.is_ok();
        if has_banner {
            self.child.stdout = None;
        }
        has_banner
    }
}

/// Waits until all nodes serve. They are watched together, because the others may wait forever for one that has failed.
pub async fn wait_until_ready(processes: &mut [&mut Process]) -> Result<(), EarlyExit> {
    poll_fn(|cx| {
        let mut outcome = Poll::Ready(Ok(()));
        for (index, process) in processes.iter_mut().enumerate() {
            match pin!(process.becomes_ready()).poll(cx) {
                Poll::Ready(true) => {}
                Poll::Ready(false) => return Poll::Ready(Err(EarlyExit(index))),
                Poll::Pending => outcome = Poll::Pending,
            }
        }
        outcome
    })
    .await
}
