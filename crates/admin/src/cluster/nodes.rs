//! Which nodes respond, and what they report about themselves. The cost of this does not grow with the partitions.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use klamm_client::admin::Broker;
use klamm_client::{Admin, Error, ErrorCode};
use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::describe_log_dirs::{DescribeLogDirsResponse, DescribeLogDirsResult};
use klamm_util::ordered::CollectOrdered;

use super::quorum::QuorumState;

/// The kind of condition for a directory that rejects writes for lack of space.
pub(super) const FULL_DISK: &str = "full_disk";
/// A broker that does not report full directories has one if less than this is free, and less than a ten-thousandth. A rejected
/// batch leaves the space that it did not fit into.
const FREE_BYTES_MIN: i64 = 1 << 20;

/// The brokers and the controller quorum.
pub struct Nodes {
    /// The registered brokers. Before Kafka 4.0, those that are fenced are missing.
    pub brokers: BTreeMap<i32, Node>,
    /// The quorum, as its leader sees it.
    pub quorum: Result<QuorumState, Error>,
    /// What each dedicated controller that has caught up reports, or `None` if it or all brokers are too old for that.
    pub controllers: BTreeMap<i32, Option<Result<Vec<Condition>, Error>>>,
}

/// Something that is wrong with a node.
pub struct Condition {
    /// A stable name, such as `stalled_disk`.
    pub kind: String,
    /// Whether it makes the cluster unhealthy.
    pub is_problem: bool,
    /// What is wrong, and what to do.
    pub message: String,
}

/// A registered broker.
pub struct Node {
    /// Its address and rack.
    pub broker: Broker,
    /// What the broker reports, or `None` if it is fenced.
    pub conditions: Option<Result<Vec<Condition>, Error>>,
}

impl Nodes {
    /// Asks every broker and the quorum at the same time, and then the dedicated controllers.
    ///
    /// # Errors
    /// Fails if no broker lists the others.
    pub async fn fetch(admin: &Admin) -> Result<Self, Error> {
        // After a timeout, the client turns to another broker.
        let listed = match list_brokers(admin).await {
            Err(Error::TimedOut { .. }) => list_brokers(admin).await,
            listed => listed,
        }?;

        let alive = listed.iter().find(|(_, is_fenced)| !is_fenced).map(|(broker, _)| broker.id);
        let (reports, quorum) =
            tokio::join!(admin.broker_reports(), QuorumState::fetch_with_settings_of(admin, alive));

        let mut brokers = BTreeMap::new();
        for (broker, is_fenced) in listed {
            let conditions = match &reports {
                _ if is_fenced => None,
                Ok(reports) => reports
                    .0
                    .get(&broker.id)
                    .map(|report| report.as_ref().map(conditions).map_err(Clone::clone)),
                Err(error) => Some(Err(error.clone())),
            };
            brokers.insert(broker.id, Node { broker, conditions });
        }

        // Only Klamm lists its clients, and only releases after 0.4.0 say whose conditions they report.
        let reports = reports.map(|reports| reports.successes()).unwrap_or_default();
        let has_klamm = reports.values().any(|report| report.clients.is_some());
        let relay = reports.iter().find(|(id, report)| report.conditions_of == **id).map(|(id, _)| *id);

        let voters = quorum.as_ref().map(QuorumState::voters).unwrap_or_default().into_iter();
        let dedicated = voters.filter(|(id, _)| has_klamm && !brokers.contains_key(id));
        let fetches = dedicated.map(|(id, has_caught_up)| async move {
            // A voter that lags is a finding already, but it may be able to name the cause.
            let report = controller_conditions(admin, relay, id).await;
            (has_caught_up || matches!(report, Some(Ok(_)))).then_some((id, report))
        });
        let controllers = join_all(fetches).await.into_iter().flatten().collect_ordered();
        Ok(Self { brokers, quorum, controllers })
    }
}

async fn controller_conditions(
    admin: &Admin,
    relay: Option<i32>,
    id: i32,
) -> Option<Result<Vec<Condition>, Error>> {
    match admin.controller_report(relay?, id).await {
        Err(error) if error.code() == Some(ErrorCode(Code::UnsupportedVersion.code())) => None,
        // The broker has just been rolled back, or the address belongs to another node.
        Ok(report) if report.conditions_of != id => None,
        report => Some(report.map(|report| conditions(&report))),
    }
}

fn conditions(report: &DescribeLogDirsResponse) -> Vec<Condition> {
    let reported = report.conditions.iter().map(|condition| Condition {
        kind: condition.kind.to_string(),
        is_problem: condition.is_problem,
        message: condition.message.to_string(),
    });

    // Kafka and 0.4.0 report only the free space.
    let is_full = |dir: &&DescribeLogDirsResult| {
        report.conditions_of < 0
            && (0..FREE_BYTES_MIN.min(dir.total_bytes / 10_000)).contains(&dir.usable_bytes)
    };
    let full = report.results.iter().filter(is_full).map(|dir| Condition {
        kind: FULL_DISK.to_owned(),
        is_problem: true,
        message: format!(
            "{} has no space left; add space or raise its cap, or delete topics or records",
            &*dir.log_dir
        ),
    });
    reported.chain(full).collect()
}

/// Returns each broker, and whether it is fenced.
async fn list_brokers(admin: &Admin) -> Result<Vec<(Broker, bool)>, Error> {
    Ok(match admin.registered_brokers().await {
        Err(Error::Unsupported { .. }) => {
            admin.describe_cluster().await?.brokers.into_iter().map(|broker| (broker, false)).collect()
        }
        registered => registered?.into_iter().map(|entry| (entry.broker, entry.is_fenced)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_decides_only_for_a_broker_that_does_not_report_full_directories() {
        let count = |conditions_of, total_bytes, usable_bytes| {
            let results = vec![DescribeLogDirsResult { total_bytes, usable_bytes, ..Default::default() }];
            conditions(&DescribeLogDirsResponse { results, conditions_of, ..Default::default() }).len()
        };
        assert_eq!(count(-1, 100 << 20, 0), 1);
        assert_eq!(count(-1, 1 << 40, 500 << 10), 1);
        assert_eq!(count(-1, 100 << 20, 500 << 10), 0, "a capped directory is often this full");
        assert_eq!(count(-1, -1, -1), 0);
        assert_eq!(count(1, 100 << 20, 0), 0);
    }
}
