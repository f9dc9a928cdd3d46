//! `klamm migrate check`: reports whether the nodes of a cluster can be replaced in place, and what to do next. It changes
//! nothing.

mod checks;
mod findings;
mod nodes;
mod target;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, anyhow, bail};
use clap::{Args, Subcommand};
use klamm_admin::cluster::quorum::QuorumState;
use klamm_admin::cluster::state::ClusterState;
use klamm_admin::cluster::verdicts;
use klamm_client::Properties;

use self::findings::Findings;
pub use self::findings::Level;
use self::nodes::Node;
pub use self::target::{NodeChecks, Target};
use crate::support::report::{counted, row};
use crate::support::session::{Options, Session};

const EXAMPLES: &str = "\
Examples:
  klamm migrate check -b kafka-1:9092                          check the cluster and print the next step
  klamm migrate check --config /etc/kafka/server.properties    check the node on this machine
  klamm migrate check -b kafka-1:9092 --to kafka               check the way back

The exit code is 1 if there is a blocker.";

/// The arguments of `klamm migrate`.
#[derive(Args)]
pub struct MigrateCommand {
    #[command(subcommand)]
    command: Verb,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Verb {
    /// List what prevents replacing the nodes of a cluster in place, and print the next step. Changes nothing.
    #[command(after_help = EXAMPLES)]
    Check(Check),
}

#[derive(Args)]
struct Check {
    /// The product that the nodes are to run.
    #[arg(long, default_value = "klamm")]
    to: Target,
    /// Check the node on this machine instead of the cluster: its server.properties, key stores and directories.
    #[arg(long, value_name = "FILE", conflicts_with = "bootstrap_server")]
    config: Option<PathBuf>,
    /// A client.properties file for dedicated controllers, if their listener needs other settings than the brokers'.
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    controller_config: Option<PathBuf>,
}

impl MigrateCommand {
    /// Runs the command, prints any error, and returns the exit code.
    pub fn run(self, checks: &dyn NodeChecks) -> ExitCode {
        let Verb::Check(check) = self.command;
        Session::run(self.options, check, async |check, session| run(check, checks, session).await)
    }
}

async fn run(check: Check, checks: &dyn NodeChecks, session: &mut Session) -> Result<()> {
    let mut findings = Findings::default();
    let next_step = match &check.config {
        Some(file) => {
            for (level, text) in checks.local_node(file, check.to)? {
                findings.add(level, None, text);
            }
            step_on_node(file, check.to)
        }
        None => check_cluster(&check, checks, session, &mut findings).await?,
    };
    session.report.table("findings", "level nodes finding", findings.rows());
    let blocker_count = findings.blocker_count();
    let next_step =
        if blocker_count == 0 { &next_step } else { "Fix the blockers, and run this check again." };
    session.report.table("next", "next_step", [row![next_step]]);
    if blocker_count > 0 {
        bail!(
            "the check found {}; resolve each blocker, and run the check again",
            counted(blocker_count, "blocker")
        );
    }
    Ok(())
}

/// Reports the nodes, adds the findings, and returns the step that follows if none of them is a blocker.
async fn check_cluster(
    check: &Check,
    checks: &dyn NodeChecks,
    session: &mut Session,
    findings: &mut Findings,
) -> Result<String> {
    let for_controllers = match &check.controller_config {
        Some(file) => Properties::from_file(file)?,
        None => session.properties.clone(),
    };

    let admin = session.admin().await?;
    if !checks::releases(&admin, findings).await? {
        return Ok(String::new());
    }

    let cluster = ClusterState::fetch(&admin).await.map_err(name_missing_permission)?;
    let quorum = QuorumState::fetch(&admin, &cluster).await?;
    for problem in verdicts::problems(&cluster, &quorum.voters()) {
        findings.add(Level::Blocker, None, problem);
    }

    checks::features(&admin, check.to, checks, findings).await?;
    checks::topics(&admin, &cluster, check.to, checks, findings).await?;
    if check.to == Target::Kafka {
        checks::groups(&admin, findings).await;
    }

    let nodes = nodes::fetch(&admin, &cluster, &quorum.quorum, &for_controllers).await;
    checks::observers(&quorum.quorum, &nodes, findings);
    for node in &nodes {
        checks::node(node, nodes.len() > 1, check.to, checks, findings);
    }

    let rows = nodes.iter().map(|node| {
        let product = node.is_klamm().map_or("unknown", |is_klamm| if is_klamm { "Klamm" } else { "Kafka" });
        row![node.id, node.host, roles(node), product]
    });
    session.report.table("nodes", "node host roles runs", rows);
    Ok(step_in_cluster(&nodes, check.to))
}

fn name_missing_permission(error: klamm_client::Error) -> anyhow::Error {
    match error.code().map(|code| code.to_string()) {
        Some(code) if code == "CLUSTER_AUTHORIZATION_FAILED" => {
            anyhow!("{code}: this check needs Describe and DescribeConfigs on the cluster and on all topics")
        }
        _ => error.into(),
    }
}

fn roles(node: &Node) -> Vec<&'static str> {
    let controller = if node.is_leader { "active controller" } else { "controller" };
    [node.is_broker.then_some("broker"), node.is_voter.then_some(controller)].into_iter().flatten().collect()
}

fn step_in_cluster(nodes: &[Node], target: Target) -> String {
    let is_pending = |node: &&Node| node.is_klamm() == Some(target == Target::Kafka);
    let unknown = || nodes.iter().find(|node| node.is_klamm().is_none());
    let Some(next) = nodes.iter().find(is_pending).or_else(unknown) else {
        return format!("None: all nodes run {target:?}.");
    };
    let id = next.id;
    let can_stop = format!("`klamm cluster can-stop {id} --wait`");
    let step = match target {
        Target::Klamm => format!("Run {can_stop}, and `klamm migrate check --config FILE` on node {id}."),
        Target::Kafka => format!(
            "Run {can_stop}, stop Klamm on node {id}, and run `klamm migrate check --to kafka --config FILE` there."
        ),
    };
    match next.is_klamm() {
        Some(_) => step,
        None => {
            format!("{step} If node {id} already runs {target:?}, do that for the next unknown node instead.")
        }
    }
}

fn step_on_node(file: &Path, target: Target) -> String {
    match target {
        Target::Klamm => format!("Stop Kafka, and run `klamm serve --config {}`.", file.display()),
        Target::Kafka => format!("Start Kafka with {}.", file.display()),
    }
}
