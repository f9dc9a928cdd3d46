//! The findings of `klamm cluster health` and of the console's overview.
//!
//! The check has a cheap part about the nodes and an expensive one about the partitions, so that the console can repeat them at
//! different rates.
//!
//! **Invariants:** a request that fails becomes a finding, so a cluster is never healthy for lack of information. The number of
//! findings does not grow with the partitions.

use std::fmt;

use futures_util::future::BoxFuture;
use klamm_client::{Admin, Class, Error, ErrorCode};

use super::nodes::{Condition, FULL_DISK, Nodes};
use super::quorum::Voters;
use super::state::{ClusterState, id_list};
use super::{throttles, verdicts};
use crate::wording::counted;

/// The text of the finding for a quorum that does not respond.
pub const NO_QUORUM: &str = "the quorum has no leader, or cannot be reached";

/// How much a finding matters, most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The cluster is not healthy.
    Problem,
    /// Something could not be checked.
    Unknown,
    /// This deserves attention, although the cluster may be healthy.
    Warning,
}

/// One result of the check. It is displayed with its cause.
#[derive(Clone, Debug)]
pub struct Finding {
    /// How much it matters.
    pub level: Level,
    /// A sentence without a capital and a full stop.
    pub text: String,
    /// The failure of a request, if that is the reason.
    pub cause: Option<Error>,
    /// The nodes whose disks it calls full or nearly full.
    full_disks: Vec<i32>,
}

/// The results of a check, or of a part of it.
#[derive(Clone, Debug, Default)]
pub struct Findings(Vec<Finding>);

/// Returns whether a request has failed in a way that may pass.
#[must_use]
pub fn is_transient(error: &Error) -> bool {
    matches!(error.root_cause(), Error::TimedOut { .. } | Error::Network { .. })
        || error.class() == Class::Retriable
}

impl Findings {
    /// Runs the whole check.
    pub fn fetch(admin: &Admin) -> BoxFuture<'_, Self> {
        Box::pin(async move {
            let (nodes, partitions) = tokio::join!(Nodes::fetch(admin), Self::of_partitions(admin));
            Self::of_nodes(&nodes).and(&partitions)
        })
    }

    /// Judges the brokers and the quorum.
    #[must_use]
    pub fn of_nodes(nodes: &Result<Nodes, Error>) -> Self {
        let mut findings = Self::default();
        let nodes = match nodes {
            Ok(nodes) => nodes,
            Err(error) => {
                findings.add_failure("the brokers cannot be reached", "the brokers", error);
                return findings;
            }
        };

        match nodes.quorum.as_ref().map(|quorum| quorum.voters()) {
            Ok(voters) => {
                findings.add_all(Level::Problem, verdicts::lagging_voters(&voters));
                findings.add_all(
                    Level::Warning,
                    Vec::from_iter(verdicts::fragile_quorum(&voters).map(String::from)),
                );
            }
            Err(error) => findings.add_failure(NO_QUORUM, "the quorum", error),
        }

        let down = nodes.brokers.iter().filter(|(_, node)| node.conditions.is_none());
        findings.add_all(Level::Problem, down.map(|(id, _)| verdicts::broker_is_down(*id)).collect());
        let brokers = nodes.brokers.iter().filter_map(|(id, node)| Some((*id, node.conditions.as_ref()?)));
        findings.add_reports("broker", brokers.collect());
        let controllers = nodes.controllers.iter().filter_map(|(id, report)| Some((*id, report.as_ref()?)));
        findings.add_reports("controller", controllers.collect());

        // This is no reason to fail, because a rolling upgrade waits for the check after each node.
        let unchecked = Vec::from_iter(
            nodes.controllers.iter().filter(|(_, report)| report.is_none()).map(|(id, _)| *id),
        );
        if !unchecked.is_empty() {
            let text = format!(
                "{} could not be checked for lost metadata and full disks; that needs a release after 0.4.0 there and on one broker",
                name_nodes("controller", &unchecked)
            );
            findings.add(Level::Warning, text, None);
        }
        findings
    }

    /// Adds what the nodes of one role report. A message that several of them have is one finding.
    fn add_reports(&mut self, role: &str, reports: Vec<(i32, &Result<Vec<Condition>, Error>)>) {
        let mut shared: Vec<(&Condition, Vec<i32>)> = Vec::new();
        for (id, report) in reports {
            if let Err(error) = report {
                self.add_failure(&format!("{role} {id} does not respond"), &format!("{role} {id}"), error);
            }
            for condition in report.iter().flatten() {
                match shared.iter_mut().find(|(known, _)| known.message == condition.message) {
                    Some((_, ids)) => ids.push(id),
                    None => shared.push((condition, vec![id])),
                }
            }
        }

        for (condition, ids) in shared {
            self.0.push(Finding {
                level: if condition.is_problem { Level::Problem } else { Level::Warning },
                text: format!("{}: {}", name_nodes(role, &ids), condition.message),
                cause: None,
                full_disks: if condition.kind == FULL_DISK { ids } else { Vec::new() },
            });
        }
    }

    /// Checks the log directories, the partitions and the throttles.
    pub fn of_partitions(admin: &Admin) -> BoxFuture<'_, Self> {
        Box::pin(async move {
            let mut findings = Self::default();
            let (cluster, lists, unrestored) = tokio::join!(
                ClusterState::fetch(admin),
                throttles::fetch_lists(admin),
                throttles::unrestored_brokers(admin)
            );
            let cluster = match cluster {
                Ok(cluster) => cluster,
                Err(error) => {
                    findings.add_gap("the partitions", &error);
                    return findings;
                }
            };

            findings.add_all(Level::Problem, verdicts::problems(&cluster, &Voters::new()));
            findings.add_hidden_topics(admin, &cluster).await;
            if let Some(error) = lists.as_ref().err().or(unrestored.as_ref().err()) {
                findings.add_gap("the throttles", error);
            }

            let stale_throttles =
                throttles::stale_topics(&lists.unwrap_or_default(), &cluster.running_moves());
            let leftover_rates = verdicts::leftover_rates(&cluster, &unrestored.unwrap_or_default());
            for (id, text) in verdicts::filling_disks(&cluster) {
                findings.0.push(Finding { level: Level::Warning, text, cause: None, full_disks: vec![id] });
            }
            findings.add_all(Level::Warning, verdicts::warnings(&cluster, &stale_throttles));
            findings.add_all(Level::Warning, verdicts::single_points_of_failure(&cluster));
            findings.add_all(Level::Warning, Vec::from_iter(leftover_rates));
            findings
        })
    }

    /// Joins the findings about the nodes with those about the partitions, and puts the most severe first.
    #[must_use]
    pub fn and(self, other: &Self) -> Self {
        // Both parts notice a broker that is down, and a disk that is full.
        let is_new = |finding: &&Finding| {
            let has_same_disk =
                |known: &Finding| finding.full_disks.iter().any(|id| known.full_disks.contains(id));
            self.0.iter().all(|known| known.text != finding.text && !has_same_disk(known))
        };
        let mut joined = Vec::new();
        for level in [Level::Problem, Level::Unknown, Level::Warning] {
            let all = self.0.iter().chain(other.0.iter().filter(is_new));
            joined.extend(all.filter(|finding| finding.level == level).cloned());
        }
        Self(joined)
    }

    /// Returns the findings.
    #[must_use]
    pub fn all(&self) -> &[Finding] {
        &self.0
    }

    /// Returns the first finding of this level.
    #[must_use]
    pub fn first(&self, level: Level) -> Option<&Finding> {
        self.0.iter().find(|finding| finding.level == level)
    }

    /// Adds a finding.
    pub fn add(&mut self, level: Level, text: String, cause: Option<&Error>) {
        self.0.push(Finding { level, text, cause: cause.cloned(), full_disks: Vec::new() });
    }

    /// Adds several findings of one level.
    pub fn add_all(&mut self, level: Level, texts: Vec<String>) {
        texts.into_iter().for_each(|text| self.add(level, text, None));
    }

    /// Adds that `subject` could not be checked.
    pub fn add_gap(&mut self, subject: &str, error: &Error) {
        self.add(Level::Unknown, format!("{subject} could not be checked"), Some(error));
    }

    /// Silence is a problem, whereas a refusal leaves the state of `subject` open.
    fn add_failure(&mut self, problem: &str, subject: &str, error: &Error) {
        if is_transient(error) {
            self.add(Level::Problem, problem.to_owned(), Some(error));
        } else {
            self.add_gap(subject, error);
        }
    }

    /// A topic that only the log directories list has just been deleted, or the user may not describe it.
    async fn add_hidden_topics(&mut self, admin: &Admin, cluster: &ClusterState) {
        let names = Vec::from_iter(cluster.unlisted_topics().into_iter().map(str::to_owned));
        match admin.describe_topics(names).await {
            Ok(topics) => {
                let is_hidden = |error: &&Error| error.code() == Some(ErrorCode::TOPIC_AUTHORIZATION_FAILED);
                let count =
                    topics.0.values().filter_map(|topic| topic.as_ref().err()).filter(is_hidden).count();
                if count > 0 {
                    let topics = counted(count, "topic");
                    let text = format!("{topics} could not be checked; allow Describe on every topic");
                    self.add(Level::Unknown, text, None);
                }
            }
            Err(error) => self.add_gap("some topics", &error),
        }
    }
}

fn name_nodes(role: &str, ids: &[i32]) -> String {
    format!("{role}{} {}", if ids.len() == 1 { "" } else { "s" }, id_list(ids.iter().copied()))
}

impl Level {
    /// Returns the name in tables and in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["problem", "unknown", "warning"][self as usize]
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)?;
        self.cause.as_ref().map_or(Ok(()), |cause| write!(formatter, ": {cause}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_of_several_brokers_is_one_finding_and_replaces_the_warning_about_their_disks() {
        let full = || {
            Ok(vec![Condition {
                kind: FULL_DISK.to_owned(),
                is_problem: true,
                message: "/a is full".to_owned(),
            }])
        };
        let mut nodes = Findings::default();
        nodes.add_reports("broker", vec![(1, &full()), (2, &full()), (3, &Ok(Vec::new()))]);

        let filling = |id: i32| Finding {
            level: Level::Warning,
            text: format!("disk {id}"),
            cause: None,
            full_disks: vec![id],
        };
        let joined = nodes.and(&Findings(vec![filling(2), filling(3)]));
        let texts = Vec::from_iter(joined.all().iter().map(|finding| &finding.text));
        assert_eq!(texts, ["brokers 1, 2: /a is full", "disk 3"]);
    }
}
