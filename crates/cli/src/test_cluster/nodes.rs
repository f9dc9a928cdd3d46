//! Starts a test cluster's nodes, and stops, kills and pauses them on request.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and starts real processes")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use klamm_broker::host::Host;
use klamm_util::ordered::CollectOrdered;
use rustix::process::Signal;
use tokio::time::timeout;

use super::args::TestClusterArgs;
use super::directory::Directory;
use super::plan::{Plan, is_foreign_variable};
use crate::supervised::Duties;
use crate::supervisor::{self, EarlyExit, Process};

/// How long a start or a stop may take on an overloaded machine.
const PATIENCE: Duration = Duration::from_secs(60);
const USAGE: &str = "write stop, kill, start, pause or resume, and a node's number";

pub struct Nodes<'a> {
    plan: &'a Plan,
    directory: &'a Directory,
    cluster_id: String,
    /// By the nodes' numbers.
    running: BTreeMap<usize, Process>,
    paused: BTreeSet<usize>,
}

impl<'a> Nodes<'a> {
    pub fn new(plan: &'a Plan, directory: &'a Directory) -> Self {
        let cluster_id = klamm_broker::new_cluster_id(&Host::real());
        Self { plan, directory, cluster_id, running: BTreeMap::new(), paused: BTreeSet::new() }
    }

    /// Starts the cluster. Only this first start creates topics, so a restart does not bring deleted ones back.
    pub async fn start_all(&mut self, args: &TestClusterArgs) -> Result<()> {
        let duties = Duties {
            broker_count: self.count(),
            topics: args.topics.iter().cloned().collect_ordered(),
            replication_factor: args.embedded_kafka.then_some(args.nodes.into()),
            ..Duties::default()
        };
        for number in 1..=self.count() {
            self.spawn(number, duties.clone(), args.apply.as_deref())?;
        }
        self.wait_until_ready().await
    }

    /// Carries out a request such as `kill 2`.
    pub async fn obey(&mut self, request: &str) -> Result<()> {
        let [verb, number] = Vec::from_iter(request.split_whitespace())[..] else { bail!(USAGE) };
        let count = self.count();
        let number = number.parse().ok().filter(|number| (1..=count).contains(number));
        let number = number.with_context(|| format!("the nodes have the numbers 1 to {count}"))?;
        self.running.retain(|_, process| process.exit_status().is_none());
        self.paused.retain(|number| self.running.contains_key(number));

        match verb {
            "stop" => self.end(number, Signal::TERM).await,
            "kill" => self.end(number, Signal::KILL).await,
            "start" => {
                ensure!(!self.running.contains_key(&number), "node {number} has not been stopped");
                self.spawn(number, Duties::default(), None)?;
                self.wait_until_ready().await
            }
            "pause" => {
                self.process(number)?.signal(Signal::STOP);
                self.paused.insert(number);
                Ok(())
            }
            "resume" => {
                self.process(number)?.signal(Signal::CONT);
                self.paused.remove(&number);
                self.wait_until_ready().await
            }
            _ => bail!(USAGE),
        }
    }

    pub async fn kill_all(&mut self) {
        self.running.values().for_each(|process| process.signal(Signal::KILL));
        for process in self.running.values_mut() {
            process.wait().await;
        }
    }

    fn spawn(&mut self, number: usize, duties: Duties, apply: Option<&Path>) -> Result<()> {
        let mut command = supervisor::serve_command(&self.cluster_id, &self.plan.settings[number - 1])?;
        command.args(&self.plan.arguments);
        if let Some(file) = apply {
            command.arg("--apply").arg(file);
        }

        // The file may take a password from one of the application's variables.
        let declaration =
            apply.and_then(|file| crate::configuration::read("--apply", file).ok()).unwrap_or_default();
        let is_declared = |name: &str| declaration.split(['"', '\'']).any(|text| text == name);
        for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            if is_foreign_variable(&name) && !is_declared(&name) {
                command.env_remove(name);
            }
        }

        // In its own group, a node survives Ctrl-C until the tests have cleaned up.
        command.process_group(0);
        command.stderr(
            File::options()
                .create(true)
                .append(true)
                .open(self.log(number))
                .context("cannot create a log")?,
        );
        let temporary_directory = (!self.directory.is_kept).then_some(self.directory.path.clone());
        self.running.insert(number, Process::spawn(command, &Duties { temporary_directory, ..duties })?);
        Ok(())
    }

    /// Returns at once without a majority, because no node can then become ready.
    async fn wait_until_ready(&mut self) -> Result<()> {
        let majority = self.count() / 2 + 1;
        let awake = self.running.iter_mut().filter(|(number, _)| !self.paused.contains(number));
        let (numbers, mut processes): (Vec<usize>, Vec<_>) =
            awake.map(|(number, process)| (*number, process)).unzip();
        if numbers.len() < majority {
            return Ok(());
        }

        match timeout(PATIENCE, supervisor::wait_until_ready(&mut processes)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(EarlyExit(index))) => Err(self.failure(numbers[index], "failed to start")),
            Err(_) => Err(self.failure(numbers[0], "or another one was not ready within a minute")),
        }
    }

    async fn end(&mut self, number: usize, signal: Signal) -> Result<()> {
        let process = self.process(number)?;
        process.signal(signal);
        process.signal(Signal::CONT);
        let ended = timeout(PATIENCE, process.wait()).await;
        self.paused.remove(&number);
        ended.map(drop).map_err(|_| self.failure(number, "did not stop within a minute"))
    }

    /// Adds the node's own error message, or else the end of its log.
    fn failure(&self, number: usize, what: &str) -> anyhow::Error {
        let log = format!("\n{}", fs::read_to_string(self.log(number)).unwrap_or_default().trim());
        let (_, message) = log.rsplit_once("\nklamm: ").or(log.rsplit_once('\n')).unwrap_or_default();
        anyhow!("node {number} {what}: {message}")
    }

    fn process(&mut self, number: usize) -> Result<&mut Process> {
        self.running.get_mut(&number).with_context(|| format!("node {number} is not running"))
    }

    fn log(&self, number: usize) -> PathBuf {
        self.directory.path.join(format!("node-{number}.log"))
    }

    fn count(&self) -> usize {
        self.plan.settings.len()
    }
}
