//! `klamm cluster elect --unclean`.
//!
//! **Invariant:** the command elects the replica that its plan shows, or none, unless the controller finds an in-sync one on a
//! broker that is starting. It reports success only for a leader that it has seen in the metadata.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use klamm_admin::cluster::state::{ClusterState, PartitionState, id_list, partition_of};
use klamm_balance::{ReplicaLog, most_complete};
use klamm_client::admin::{AdminResults, LogDir};
use klamm_client::{Admin, Error, ErrorCode, TopicPartition};
use klamm_util::ordered::{CollectOrdered, singleton};
use klamm_util::sort::SharedSort;

use super::goal::{Goal, Limits};
use super::waiting::{POLL_INTERVAL, pause};
use crate::support::report::{counted, row};
use crate::support::session::{Consent, Selection, Session, partitions_of};

/// How long a new leader may take to appear in the metadata.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(30);

type Elections = BTreeMap<TopicPartition, Election>;
type Outcomes = BTreeMap<TopicPartition, Result<(), Error>>;

struct Election {
    logs: Vec<ReplicaLog>,
    winner: Result<i32, Failure>,
    /// The replicas of a partition that is recreated.
    new_replicas: Option<Vec<i32>>,
}

#[derive(Clone, Debug, thiserror::Error)]
enum Failure {
    #[error(
        "broker {0} does not describe its replica, which may be the most complete; try again, or stop that broker"
    )]
    Silent(i32),
    #[error(
        "all its replicas are offline; start broker {0}, with empty disks if they are lost, or give up its records with --recreate-lost"
    )]
    NoReplica(String),
    #[error("no other live broker can take it; add a broker, or free disk space")]
    NoTarget,
    #[error(
        "all its replicas are offline, and it holds the state of groups or transactions; to give that up, name it with --topic"
    )]
    Internal,
    #[error(
        "this controller cannot elect broker {0} during a reassignment; stop the brokers of the other replicas first"
    )]
    Moving(i32),
    #[error("the election was held, but broker {0} does not lead; check `klamm topic describe`")]
    Unconfirmed(i32),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Invalid(failure.to_string())
    }
}

pub(crate) async fn elect_unclean(
    topics: &[Selection],
    recreates_lost: bool,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let (cluster, elections) = plan(topics, recreates_lost, admin).await?;
    show(&cluster, &elections, session);
    if elections.is_empty() {
        session.note("no partition needs an election");
        return Ok(());
    }

    let emptied_count = elections.values().filter(|election| election.has_empty_winner()).count();
    let action = match emptied_count {
        0 => "elect out-of-sync replicas and lose records".to_owned(),
        count => format!("elect these replicas, and lose all records of {}", counted(count, "partition")),
    };
    if session.confirm(consent, &action)? {
        // A better replica may have returned while the prompt was waiting.
        let (cluster, current) = plan(topics, recreates_lost, admin).await?;
        let choice = |election: &Election| (election.winner.clone().ok(), election.new_replicas.is_some());
        for (name, election) in &elections {
            let is_same = current
                .get(name)
                .map_or(election.new_replicas.is_none(), |now| choice(now) == choice(election));
            ensure!(
                is_same,
                "the replicas of {name} have changed, so nothing was elected; run the command again"
            );
        }

        let mut outcomes = hold(admin, &cluster, &elections).await?;
        outcomes.retain(|_, outcome| {
            !outcome.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::ELECTION_NOT_NEEDED))
        });
        confirm_leaders(admin, &elections, &mut outcomes).await?;
        session.report.done("elected a leader for", AdminResults(outcomes));
    }
    Ok(())
}

async fn plan(
    topics: &[Selection],
    recreates_lost: bool,
    admin: &Admin,
) -> Result<(ClusterState, Elections)> {
    let selected = partitions_of(admin, topics).await?;
    let cluster = ClusterState::fetch(admin).await?;
    let dirs = admin.describe_log_dirs().await?.successes();

    let leaderless =
        cluster.partitions.iter().filter(|(name, state)| state.leader.is_none() && selected.contains(name));
    let mut elections: Elections =
        leaderless.map(|(name, _)| (name.clone(), Election::new(&cluster, &dirs, name))).collect_ordered();
    if recreates_lost {
        for (_, election) in
            elections.iter_mut().filter(|(name, _)| topics.is_empty() && name.topic.starts_with("__"))
        {
            if matches!(election.winner, Err(Failure::NoReplica(_))) {
                election.winner = Err(Failure::Internal);
            }
        }
        plan_recreation(&cluster, &mut elections);
    }
    Ok((cluster, elections))
}

impl Election {
    fn has_empty_winner(&self) -> bool {
        self.winner
            .as_ref()
            .is_ok_and(|winner| self.logs.iter().all(|log| log.broker != *winner || log.size_bytes == 0))
    }

    fn new(cluster: &ClusterState, dirs: &BTreeMap<i32, Vec<LogDir>>, name: &TopicPartition) -> Self {
        let replicas = &cluster.partitions[name].replicas;
        let live = || replicas.iter().copied().filter(|id| cluster.is_alive(*id));
        let log_on = |broker: i32| {
            let mut copies = dirs.get(&broker)?.iter().filter_map(|dir| dir.replicas.get(name));
            copies.find(|copy| !copy.is_future).map(|copy| ReplicaLog {
                broker,
                last_epoch: copy.last_leader_epoch,
                end_offset: copy.log_end_offset,
                size_bytes: copy.size_bytes,
            })
        };

        let logs: Vec<_> = live().filter_map(log_on).collect();
        let winner = match live().find(|id| !dirs.contains_key(id)) {
            Some(id) => Err(Failure::Silent(id)),
            None => most_complete(&logs).ok_or_else(|| Failure::NoReplica(id_list(replicas.clone()))),
        };
        Self { logs, winner, new_replicas: None }
    }
}

/// Chooses live brokers for the partitions that have no replica online, as a drain of their brokers would.
fn plan_recreation(cluster: &ClusterState, elections: &mut Elections) {
    let mut lost = ClusterState { brokers: cluster.brokers.clone(), partitions: BTreeMap::new() };
    for (name, election) in elections.iter_mut() {
        if matches!(election.winner, Err(Failure::NoReplica(_))) {
            election.winner = Err(Failure::NoTarget);
            // The planner moves only partitions that have a leader.
            let replicas = cluster.partitions[name].target();
            let state = PartitionState { leader: replicas.first().copied(), replicas, ..Default::default() };
            lost.partitions.insert(name.clone(), state);
        }
    }

    let down = cluster.brokers.keys().copied().filter(|id| !cluster.is_alive(*id));
    let limits = Limits { disk_percent_max: Some(100), allows_shared_racks: true };
    for planned in Goal::Empty(down.collect()).plan(&lost, limits).moves {
        if let Some(election) = elections.get_mut(&partition_of(&planned)) {
            election.winner = planned.adding().next().ok_or(Failure::NoTarget);
            election.new_replicas = Some(planned.to);
        }
    }
}

fn show(cluster: &ClusterState, elections: &Elections, session: &mut Session) {
    let mut plan = Vec::new();
    let mut candidates = Vec::new();
    for (name, election) in elections {
        let state = &cluster.partitions[name];
        let winner = election.winner.as_ref().ok();
        plan.push(row![
            *name.topic,
            name.partition,
            state.leader,
            state.replicas,
            state.isr,
            winner,
            election.new_replicas
        ]);

        for id in &state.replicas {
            let log = election.logs.iter().find(|log| log.broker == *id);
            let status = match log {
                Some(_) if winner == Some(id) => "chosen",
                Some(_) => "online",
                None => "offline",
            };
            let last_epoch = log.and_then(|log| log.last_epoch);
            let end_offset = log.and_then(|log| log.end_offset);
            let size_bytes = log.map(|log| log.size_bytes);
            candidates.push(row![
                *name.topic,
                name.partition,
                id,
                status,
                last_epoch,
                end_offset,
                size_bytes
            ]);
        }
    }

    session.report.table("plan", "topic partition leader replicas isr new_leader new_replicas", plan);
    session.report.table(
        "candidates",
        "topic partition broker status last_epoch end_offset size_bytes",
        candidates,
    );

    let contested = elections.values().filter(|election| election.logs.len() > 1);
    if contested.flat_map(|election| &election.logs).any(|log| log.end_offset.is_none()) {
        tracing::warn!(
            "some brokers report no end offsets, so the largest replica wins; retention or compaction may have made a more \
             complete one smaller"
        );
    }
}

async fn hold(admin: &Admin, cluster: &ClusterState, elections: &Elections) -> Result<Outcomes> {
    let recreated = elections.iter().filter(|(_, election)| election.new_replicas.is_some());
    let targets = recreated.map(|(name, election)| (name.clone(), election.new_replicas.clone()));
    let mut outcomes = admin.reassign(targets.collect_ordered()).await?.0;
    outcomes.retain(|_, outcome| outcome.is_err());

    let mut winners = BTreeMap::new();
    for (name, election) in elections {
        match &election.winner {
            Ok(_) if outcomes.contains_key(name) => {}
            Ok(winner) => winners.extend([(name.clone(), *winner)]),
            Err(failure) => outcomes.extend([(name.clone(), Err(failure.clone().into()))]),
        }
    }

    let mut results = admin.elect_chosen_leaders(&winners).await?.0;
    for (name, winner) in winners {
        let outcome = match results.remove(&name) {
            Some(outcome) => outcome,
            None => {
                elect_by_order(admin, cluster, &name, winner, elections[&name].new_replicas.clone()).await
            }
        };
        outcomes.insert(name, outcome);
    }
    Ok(outcomes)
}

/// Apache Kafka elects the first live replica, so the winner comes first during the election.
async fn elect_by_order(
    admin: &Admin,
    cluster: &ClusterState,
    name: &TopicPartition,
    winner: i32,
    new_replicas: Option<Vec<i32>>,
) -> Result<(), Error> {
    let elect = async || admin.elect_leaders(singleton(name.clone()), true).await?.one();
    let assign = async |replicas| admin.reassign(singleton((name.clone(), Some(replicas)))).await?.one();

    if let Some(replicas) = new_replicas {
        // Kafka completes the reassignment only with the next change after the election.
        elect().await?;
        return assign(replicas).await;
    }

    let state = &cluster.partitions[name];
    let first_live = state.replicas.iter().find(|id| cluster.is_alive(**id));
    if first_live == Some(&winner) {
        return elect().await;
    }
    if state.is_moving() {
        return Err(Failure::Moving(winner).into());
    }

    let mut reordered = state.replicas.clone();
    reordered.shared_sort_by_key(|id| *id != winner);
    assign(reordered).await?;
    let elected = elect().await;
    if let Err(error) = assign(state.replicas.clone()).await {
        tracing::warn!("broker {winner} stays the preferred leader of {name}: {error}");
    }
    elected
}

/// Waits until the winners lead, and turns the outcomes of those that do not into failures.
async fn confirm_leaders(admin: &Admin, elections: &Elections, outcomes: &mut Outcomes) -> Result<()> {
    let held = outcomes.iter().filter(|(_, outcome)| outcome.is_ok());
    let mut awaited: BTreeMap<_, _> = held
        .filter_map(|(name, _)| Some((name.clone(), elections.get(name)?.winner.clone().ok()?)))
        .collect_ordered();

    let started = Instant::now();
    while !awaited.is_empty() && started.elapsed() < LEADER_WAIT_MAX {
        pause(POLL_INTERVAL, "the elections have been held").await?;
        let topics = admin.list_topics().await?.into_values();
        for (name, partition) in topics.flat_map(|topic| topic.topic_partitions().zip(topic.partitions)) {
            let Some((&winner, leader)) = awaited.get(&name).zip(partition.leader) else { continue };
            let was_offline = elections[&name].logs.iter().all(|log| log.broker != leader);
            if leader != winner && was_offline {
                tracing::warn!(
                    "broker {leader} was starting, and leads {name} instead, because it was in sync"
                );
            }
            if leader == winner || was_offline {
                awaited.remove(&name);
            }
        }
    }

    outcomes
        .extend(awaited.into_iter().map(|(name, winner)| (name, Err(Failure::Unconfirmed(winner).into()))));
    Ok(())
}
