//! The verdict of `klamm cluster health`, for the home page, the overview and the broker pages.
//!
//! The nodes are checked every second however large the cluster is, and do not wait for the rest of the data.

use std::sync::Arc;
use std::time::Duration;

use klamm_admin::cluster::health::{Findings, Level};
use klamm_admin::cluster::nodes::Nodes;
use klamm_client::{Admin, Error};

use super::components::risk_tone;
use crate::display::pluralize;
use crate::lag::pair::Status;
use crate::page::model::{Cell, Tone};
use crate::site::Cluster;
use crate::snapshot::rows::{ClusterSnapshot, GroupRow};
use crate::web::context::cached_snapshot;

/// A node that takes longer is reported. Two such waits and the pause between refreshes stay below ten seconds.
pub(in crate::web) const NODE_TIME_MS_MAX: u64 = 2_500;
/// How long a problem with the nodes waits for the first snapshot.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(NODE_TIME_MS_MAX);

pub(in crate::web) struct Health {
    pub(super) nodes: Arc<Result<Nodes, Error>>,
    /// `None` if it could not be fetched, or is still waiting for a node.
    pub(super) snapshot: Option<Arc<ClusterSnapshot>>,
    pub(super) findings: Findings,
}

impl From<Level> for Cell {
    fn from(level: Level) -> Self {
        let tone = if level == Level::Problem { Tone::Bad } else { Tone::Warn };
        Self::Badge(tone, level.name().to_owned())
    }
}

pub(super) fn unhealthy_groups(snapshot: &ClusterSnapshot) -> &[GroupRow] {
    &snapshot.groups[..snapshot.groups.partition_point(|group| group.status > Some(Status::Ok))]
}

impl Health {
    pub(in crate::web) async fn fetch(cluster: &Cluster, key: &str, admin: &Admin) -> Self {
        let impatient = admin.with_time_limit(NODE_TIME_MS_MAX);
        let snapshot = || Box::pin(cached_snapshot(cluster, key, admin));
        let (nodes, early) = tokio::join!(
            cluster.nodes.get(key, Box::pin(async move { Ok(Nodes::fetch(&impatient).await) })),
            tokio::time::timeout(SNAPSHOT_WAIT, snapshot())
        );
        let nodes = nodes.unwrap_or_else(|error| Arc::new(Err(error)));
        let findings = Findings::of_nodes(&nodes);

        let snapshot = match early {
            Ok(loaded) => Some(loaded),
            Err(_) if findings.first(Level::Problem).is_some() => None,
            Err(_) => Some(snapshot().await),
        };
        let mut rest = Findings::default();
        match &snapshot {
            Some(Ok(snapshot)) => rest = snapshot.findings.clone(),
            Some(Err(error)) => rest.add_gap("the partitions", error),
            None => rest.add(Level::Unknown, "the partitions are still being checked".to_owned(), None),
        }
        Self { nodes, snapshot: snapshot.and_then(Result::ok), findings: findings.and(&rest) }
    }

    /// Returns the verdict, followed by the worst risk and the number of groups with problems.
    pub(in crate::web) fn summary(&self) -> (Tone, String) {
        let (mut tone, mut text) = self.verdict();
        let Some(snapshot) = &self.snapshot else { return (tone, text) };

        // Without a problem to name, a partition of the user's own is the most that is known.
        let has_problem = self.findings.first(Level::Problem).is_some();
        let is_checked = has_problem || self.findings.first(Level::Unknown).is_none();
        if let Some((risk, count)) =
            snapshot.risks.iter().find(|(risk, _)| !is_checked || !risk.is_in_health_check())
        {
            tone = tone.max(risk_tone(*risk));
            text += &format!(" Data is at risk: {}.", risk.describe(*count));
        } else if is_checked && !has_problem && !snapshot.is_complete {
            tone = tone.max(Tone::Plain);
            text += " Some other risks could not be checked.";
        } else if tone == Tone::Good {
            text += " No data is at risk.";
        }

        if let count @ 1.. = unhealthy_groups(snapshot).len() {
            tone = tone.max(Tone::Warn);
            text += &format!(" {} with problems.", pluralize(count, "group"));
        }
        (tone, text)
    }

    fn verdict(&self) -> (Tone, String) {
        let is_alone = self.nodes.as_ref().as_ref().is_ok_and(|nodes| nodes.brokers.len() == 1);
        match self.findings.all() {
            [first, ..] if first.level == Level::Problem => {
                // A broker's own message goes on with advice.
                let text = first.text.split("; ").next().unwrap_or_default();
                (Tone::Bad, format!("The cluster is not healthy: {text}."))
            }
            [first, ..] if first.level == Level::Unknown => {
                (Tone::Warn, "It is not known whether the cluster is healthy.".to_owned())
            }
            warnings => {
                let (tone, count) = match warnings.len() {
                    0 if is_alone => (Tone::Plain, String::new()),
                    0 => (Tone::Good, String::new()),
                    count => (Tone::Warn, format!(", with {}", pluralize(count, "warning"))),
                };
                match is_alone {
                    true => (tone, format!("The broker is healthy{count}, but its data is not replicated.")),
                    false => (tone, format!("The cluster is healthy{count}.")),
                }
            }
        }
    }
}
