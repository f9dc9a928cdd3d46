//! The findings of `klamm cluster health` and of the console's overview.
//!
//! The check has a cheap part about the nodes and an expensive one about the partitions, so that the console can repeat them at
//! different rates.
//!
//! **Invariant:** a request that fails becomes a finding, so a cluster is never healthy for lack of information.

use std::fmt;

use futures_util::future::BoxFuture;
use klamm_client::{Admin, Class, Error, ErrorCode};

use super::nodes::Nodes;
use super::quorum::Voters;
use super::state::ClusterState;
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

        for (id, node) in &nodes.brokers {
            match &node.conditions {
                None => findings.add(Level::Problem, verdicts::broker_is_down(*id), None),
                Some(Err(error)) => {
                    findings.add_failure(
                        &format!("broker {id} does not respond"),
                        &format!("broker {id}"),
                        error,
                    );
                }
                Some(Ok(conditions)) => {
                    for condition in conditions {
                        let level = if condition.is_problem { Level::Problem } else { Level::Warning };
                        findings.add(level, format!("broker {id}: {}", condition.message), None);
                    }
                }
            }
        }
        findings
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
            findings.add_all(Level::Warning, verdicts::warnings(&cluster, &stale_throttles));
            findings.add_all(Level::Warning, verdicts::single_points_of_failure(&cluster));
            findings.add_all(Level::Warning, Vec::from_iter(leftover_rates));
            findings
        })
    }

    /// Joins the findings about the nodes with those about the partitions, and puts the most severe first.
    #[must_use]
    pub fn and(self, other: &Self) -> Self {
        // Both parts notice a broker that is down.
        let is_new = |finding: &&Finding| self.0.iter().all(|known| known.text != finding.text);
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
        self.0.push(Finding { level, text, cause: cause.cloned() });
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
