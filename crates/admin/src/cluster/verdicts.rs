//! Decides whether a cluster is healthy, and whether a node can stop or leave the quorum. Pure.

use std::collections::{BTreeMap, BTreeSet};

use klamm_protocol::topics::{
    OFFSETS_TOPIC, PartitionNames, REMOTE_LOG_METADATA_TOPIC, SCHEMAS_TOPIC, SHARE_STATE_TOPIC,
    TRANSACTION_TOPIC,
};
use klamm_util::ordered::CollectOrdered;

use super::quorum::Voters;
use super::state::{ClusterState, NAMES_SHOWN_MAX, id_list};
use crate::topics::Role;
use crate::wording::{abbreviate, counted};

/// The topics that the cluster creates for itself, with the broker setting for their replication factor.
pub const INTERNAL_TOPICS: [(&str, Option<&str>); 5] = [
    (OFFSETS_TOPIC, Some("offsets.topic.replication.factor")),
    (TRANSACTION_TOPIC, Some("transaction.state.log.replication.factor")),
    (SHARE_STATE_TOPIC, Some("share.coordinator.state.topic.replication.factor")),
    (REMOTE_LOG_METADATA_TOPIC, Some("offsets.topic.replication.factor")),
    (SCHEMAS_TOPIC, None),
];
/// Kafka's default replication factor for internal topics.
pub const INTERNAL_FACTOR: usize = 3;

/// Returns the reasons why the cluster is unhealthy.
pub fn problems(cluster: &ClusterState, voters: &Voters) -> Vec<String> {
    let mut problems = lagging_voters(voters);
    for (id, broker) in &cluster.brokers {
        if !broker.is_alive {
            problems.push(broker_is_down(*id));
        } else if broker.sizes.is_none() {
            problems.push(format!("broker {id} does not describe its log directories"));
        }
        problems.extend(broker.offline_dirs.iter().map(|path| format!("{path} on broker {id} is offline")));
    }

    let mut leaderless = PartitionNames::default();
    let mut awaited = BTreeSet::new();
    let mut lagging: BTreeMap<i32, PartitionNames> = BTreeMap::new();
    for (name, partition) in &cluster.partitions {
        if partition.leader.is_none() {
            leaderless.add(&name.topic, name.partition);
            awaited.extend(partition.original().into_iter().filter(|id| !cluster.is_alive(*id)));
            continue;
        }
        for id in partition.original().into_iter().filter(|id| !partition.isr.contains(id)) {
            lagging.entry(id).or_default().add(&name.topic, name.partition);
        }
    }

    if leaderless.count() > 0 {
        let advice = if awaited.is_empty() {
            UNCLEAN_ADVICE.to_owned()
        } else {
            format!("; start broker {}", id_list(awaited))
        };
        problems.push(format!("{} no leader{advice}", leaderless.with_verb("has", "have")));
    }
    for (id, names) in lagging {
        let advice = if cluster.is_alive(id) { "" } else { "; start that broker, or decommission it" };
        problems.push(format!("{} out of sync on broker {id}{advice}", names.with_verb("is", "are")));
    }
    problems
}

/// All replicas are running, so only a lost or unopened log keeps them from being elected for long.
const UNCLEAN_ADVICE: &str = ", although all replicas' brokers run; if this lasts, `klamm cluster elect --unclean --dry-run` shows their logs";

pub(super) fn lagging_voters(voters: &Voters) -> Vec<String> {
    let lagging = voters.iter().filter(|(_, has_caught_up)| !**has_caught_up);
    lagging.map(|(id, _)| format!("voter {id} is down or lags behind")).collect()
}

pub(super) fn broker_is_down(id: i32) -> String {
    format!("broker {id} is down or fenced")
}

pub(super) fn fragile_quorum(voters: &Voters) -> Option<&'static str> {
    (voters.len() == 2)
        .then_some("the quorum has two voters and stops if either fails; add a third controller")
}

/// Returns the brokers whose disks are nearly full, each with its warning.
pub(super) fn filling_disks(cluster: &ClusterState) -> Vec<(i32, String)> {
    let percent_max = u128::from(klamm_balance::Options::default().disk_percent_max);
    let filling = cluster.brokers.iter().filter_map(|(id, broker)| {
        let disk = broker.disk?;
        let percent = u128::from(disk.used_bytes) * 100 / u128::from(disk.capacity_bytes.max(1));
        (percent >= percent_max).then(|| (*id, format!("the disk of broker {id} is {percent}% full")))
    });
    filling.collect()
}

/// Returns what else deserves attention in a cluster that may otherwise be healthy.
pub(super) fn warnings(cluster: &ClusterState, stale_throttles: &[String]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (id, broker) in &cluster.brokers {
        if broker.is_cordoned {
            warnings
                .push(format!("broker {id} is cordoned; `klamm cluster drain {id} --undo` reverses that"));
        } else {
            let in_use = broker.online_dirs.iter().filter(|dir| dir.is_cordoned && !dir.replicas.is_empty());
            warnings.extend(in_use.map(|dir| {
                format!(
                    "{} on broker {id} is cordoned but has replicas; `klamm cluster balance` moves them",
                    dir.path
                )
            }));
        }
    }

    let factor = INTERNAL_FACTOR.min(cluster.alive_brokers().count());
    for (topic, _) in INTERNAL_TOPICS {
        if cluster
            .partitions
            .iter()
            .any(|(name, partition)| *name.topic == *topic && partition.target().len() < factor)
        {
            warnings.push(format!("{topic} has fewer than {factor} replicas; run `klamm cluster balance`"));
        }
    }

    if cluster.partitions.keys().any(|name| *name.topic == *SCHEMAS_TOPIC && name.partition > 0) {
        warnings.push(format!("{SCHEMAS_TOPIC} has several partitions; {}", Role::Schemas.growth()));
    }

    warnings.extend(stale_throttles.iter().map(|topic| {
        format!("{topic} throttles partitions that are not moving; run `klamm cluster reassign --cancel --topic {topic}`")
    }));
    warnings
}

/// Returns warnings about what the loss of one node or rack would stop, although the cluster has others.
pub(super) fn single_points_of_failure(cluster: &ClusterState) -> Vec<String> {
    let rack_of = |id: &i32| cluster.brokers.get(id).and_then(|broker| broker.rack.as_deref());
    let all_racks: BTreeSet<_> = cluster.brokers.keys().filter_map(rack_of).collect_ordered();

    let mut crowded = Vec::new();
    let mut unreplicated = Vec::new();
    for (name, partition) in &cluster.partitions {
        let replicas = partition.target();
        let racks: BTreeSet<_> = replicas.iter().map(|id| rack_of(id).ok_or(id)).collect_ordered();
        if racks.len() < replicas.len().min(all_racks.len()) {
            crowded.push(name);
        }
        // The internal topics have a warning of their own.
        if replicas.len() == 1 && INTERNAL_TOPICS.iter().all(|(topic, _)| *name.topic != **topic) {
            unreplicated.push(&*name.topic);
        }
    }
    unreplicated.dedup();

    let mut warnings = Vec::new();
    if !crowded.is_empty() {
        warnings.push(format!(
            "the cluster has {} with several replicas in one rack and none in another ({}); run `klamm cluster balance`",
            counted(crowded.len(), "partition"),
            abbreviate(&crowded, NAMES_SHOWN_MAX)
        ));
    }
    if !unreplicated.is_empty() && cluster.brokers.len() > 1 {
        warnings.push(format!(
            "the cluster has {} with only one replica ({}); add more with `klamm topic alter --replication-factor`",
            counted(unreplicated.len(), "topic"),
            abbreviate(&unreplicated, NAMES_SHOWN_MAX)
        ));
    }
    warnings
}

/// Returns a warning if these brokers still have the rate of a `--throttle`, although nothing moves.
pub(super) fn leftover_rates(cluster: &ClusterState, brokers: &[String]) -> Option<String> {
    let is_at_rest = cluster.running_moves().is_empty() && cluster.future_replica_count() == 0;
    (is_at_rest && !brokers.is_empty()).then(|| {
        format!(
            "broker {} still has the rate of an earlier --throttle; `klamm cluster reassign --cancel` restores its own",
            brokers.join(", ")
        )
    })
}

/// Returns the reasons why `node` cannot stop now. With `allows_downtime`, a partition or quorum that is too
/// small to ever do without the node only needs all its other members.
pub fn reasons_not_to_stop(
    cluster: &ClusterState,
    voters: &Voters,
    min_isrs: &BTreeMap<String, usize>,
    node: i32,
    allows_downtime: bool,
) -> Vec<String> {
    let mut reasons = Vec::new();
    let mut check = |name: &str, kind: &str, others: Vec<(i32, bool)>, needed: usize| {
        let lagging: Vec<_> = others.iter().filter(|(_, is_ready)| !is_ready).map(|(id, _)| *id).collect();
        let ready = others.len() - lagging.len();
        let shortfall = format!("{name} needs {} and would have {ready}", counted(needed, kind));
        if others.len() < needed && !allows_downtime {
            reasons.push(format!("{shortfall}; add more, or accept that with --allow-downtime"));
        } else if ready < needed.min(others.len()) {
            reasons.push(format!("{shortfall} (waiting for node {})", id_list(lagging)));
        }
    };

    if voters.contains_key(&node) {
        check("the quorum", "caught-up voter", other_voters(voters, node), voters.len() / 2 + 1);
    }

    // A broker that hangs stays in the ISR until its session expires.
    let is_responding =
        |id: &i32| cluster.brokers.get(id).is_some_and(|broker| broker.is_alive && broker.sizes.is_some());
    let mut unreadable = Vec::from_iter(cluster.hidden_partition(node));
    for (name, partition) in
        cluster.partitions.iter().filter(|(_, partition)| partition.replicas.contains(&node))
    {
        let others = partition.replicas.iter().filter(|id| **id != node);
        let others = others.map(|id| (*id, partition.isr.contains(id) && is_responding(id)));
        match min_isrs.get(&*name.topic) {
            // A broker never requires more in-sync replicas than the partition has.
            Some(min_isr) => check(
                &name.to_string(),
                "in-sync replica",
                others.collect(),
                partition.replicas.len().min(*min_isr).max(1),
            ),
            None => unreadable.push(format!("cannot read the min.insync.replicas of {}", name.topic)),
        }
    }

    unreadable.dedup();
    [reasons, unreadable].concat()
}

/// Returns why removing this voter would leave the quorum without a live majority.
pub fn reason_to_keep_voter(voters: &Voters, node: i32) -> Option<String> {
    let others = other_voters(voters, node);
    let lagging: Vec<_> =
        others.iter().filter(|(_, has_caught_up)| !has_caught_up).map(|(id, _)| *id).collect();
    if others.is_empty() {
        return Some(format!(
            "node {node} is the only voter; add another with `klamm cluster controller add` first"
        ));
    }
    (others.len() - lagging.len() <= others.len() / 2).then(|| {
        format!(
            "the quorum would have no live majority without node {node}; start node {} first",
            id_list(lagging)
        )
    })
}

fn other_voters(voters: &Voters, node: i32) -> Vec<(i32, bool)> {
    voters.iter().filter(|(id, _)| **id != node).map(|(id, has_caught_up)| (*id, *has_caught_up)).collect()
}

#[cfg(test)]
mod tests {
    use klamm_client::TopicPartition;

    use super::super::state::{BrokerState, PartitionState};
    use super::*;

    fn cluster(topic: &str, replicas: &[i32], isr: &[i32], adding: &[i32]) -> ClusterState {
        let broker = BrokerState { is_alive: true, sizes: Some(BTreeMap::new()), ..Default::default() };
        let leader = isr.first().copied();
        let partition = PartitionState {
            replicas: replicas.into(),
            isr: isr.into(),
            leader,
            adding: adding.into(),
            removing: vec![],
        };
        ClusterState {
            brokers: (1..=3).map(|id| (id, broker.clone())).collect(),
            partitions: [(TopicPartition::new(topic, 0), partition)].into(),
        }
    }

    fn voters(states: &[bool]) -> Voters {
        (1..).zip(states.iter().copied()).collect()
    }

    #[test]
    fn shared_racks_two_voters_and_single_replicas_are_only_warnings() {
        let found = |replicas: &[i32], voter_count| {
            let mut cluster = cluster("t", replicas, replicas, &[]);
            for (broker, rack) in cluster.brokers.values_mut().zip(["a", "a", "b"]) {
                broker.rack = Some(rack.to_owned());
            }
            let voters = voters(&vec![true; voter_count]);
            assert_eq!(problems(&cluster, &voters), [""; 0]);
            single_points_of_failure(&cluster).join("|") + fragile_quorum(&voters).unwrap_or_default()
        };
        assert_eq!(found(&[1, 3], 3), "");
        assert_eq!(found(&[1, 2, 3], 3), "", "there is no third rack");
        assert!(
            found(&[1, 2], 3).starts_with("the cluster has 1 partition with several replicas in one rack")
        );
        assert!(found(&[1, 3], 2).starts_with("the quorum has two voters"));
        assert!(found(&[1], 3).starts_with("the cluster has 1 topic with only one replica (t)"));
    }

    #[test]
    fn a_single_node_gets_no_warning_about_its_size() {
        let mut cluster = cluster("t", &[1], &[1], &[]);
        cluster.brokers.retain(|id, _| *id == 1);
        assert_eq!(single_points_of_failure(&cluster), [""; 0]);
    }

    #[test]
    fn a_replaced_rate_is_reported_once_nothing_moves() {
        let is_reported =
            |adding| leftover_rates(&cluster("t", &[1, 2], &[1], adding), &["1".into()]).is_some();
        assert!(is_reported(&[]));
        assert!(!is_reported(&[2]));
    }

    #[test]
    fn a_node_cannot_stop_while_a_peer_hangs_or_one_of_its_topics_is_hidden() {
        let reasons = |cluster: &ClusterState| {
            reasons_not_to_stop(cluster, &Voters::new(), &[("t".to_owned(), 2)].into(), 1, false)
        };
        let healthy = cluster("t", &[1, 2, 3], &[1, 2, 3], &[]);
        assert_eq!(reasons(&healthy), [""; 0]);
        let mut hanging = healthy.clone();
        hanging.brokers.get_mut(&3).unwrap().sizes = None;
        assert!(reasons(&hanging)[0].ends_with("(waiting for node 3)"));
        let mut hidden = healthy;
        hidden.brokers.get_mut(&1).unwrap().sizes = Some([(TopicPartition::new("secret", 0), 1)].into());
        assert!(reasons(&hidden)[0].starts_with("secret-0 is on disk but not in the metadata"));
    }

    #[test]
    fn only_replicas_that_are_not_being_added_count_as_out_of_sync() {
        let found = |isr, adding| problems(&cluster("t", &[1, 2], isr, adding), &voters(&[true]));
        assert_eq!(found(&[1], &[2]), [""; 0]);
        assert_eq!(found(&[1], &[]), ["t-0 is out of sync on broker 2"]);
        assert_eq!(found(&[], &[]), [format!("t-0 has no leader{UNCLEAN_ADVICE}")]);
    }

    #[test]
    fn the_partitions_that_a_broker_affects_are_one_problem_for_each_effect() {
        let mut state = cluster("lone", &[3], &[], &[]);
        state.brokers.get_mut(&3).unwrap().is_alive = false;
        let lagging = cluster("t", &[1, 2, 3], &[1, 2], &[]).partitions.pop_first().unwrap().1;
        for number in 0..240 {
            state
                .partitions
                .insert(TopicPartition::new(format!("t{:x}", number % 12), number), lagging.clone());
        }
        assert_eq!(
            problems(&state, &Voters::new()),
            [
                "broker 3 is down or fenced",
                "lone-0 has no leader; start broker 3",
                "240 partitions of t0, t1, t2, t3, t4, t5, t6, t7, t8, t9 and 2 more topics are out of sync on broker 3; \
                 start that broker, or decommission it"
            ]
        );
    }

    #[test]
    fn dead_nodes_and_directories_are_problems_and_thin_internal_topics_are_warnings() {
        let mut cluster = cluster("_schemas", &[1], &[1], &[]);
        assert!(warnings(&cluster, &[])[0].starts_with("_schemas has fewer than 3 replicas"));
        cluster.brokers.get_mut(&1).unwrap().offline_dirs = vec!["/a".into()];
        cluster.brokers.get_mut(&3).unwrap().is_alive = false;
        assert_eq!(
            problems(&cluster, &voters(&[true, false])),
            ["voter 2 is down or lags behind", "/a on broker 1 is offline", "broker 3 is down or fenced"]
        );
    }

    #[test]
    fn a_node_can_stop_only_if_partitions_and_quorum_do_without_it() {
        let min_isrs = [("t".to_owned(), 2)].into();
        let reasons = |topic, replicas, isr, states, allows_downtime| {
            reasons_not_to_stop(
                &cluster(topic, replicas, isr, &[]),
                &voters(states),
                &min_isrs,
                1,
                allows_downtime,
            )
            .join("|")
        };
        let all = &[1, 2, 3];
        assert_eq!(reasons("t", all, all, &[true; 3], false), "");
        assert_eq!(
            reasons("t", all, &[1, 2], &[true; 3], true),
            "t-0 needs 2 in-sync replicas and would have 1 (waiting for node 3)"
        );
        assert!(reasons("t", all, all, &[true, false, true], false).starts_with("the quorum needs 2"));
        assert!(reasons("t", &[1], &[1], &[true; 3], false).ends_with("--allow-downtime"));
        assert_eq!(reasons("t", &[1], &[1], &[true], true), "");
        assert_eq!(reasons("u", all, all, &[true; 3], true), "cannot read the min.insync.replicas of u");
    }

    #[test]
    fn a_voter_is_removed_only_if_a_live_majority_remains() {
        assert!(reason_to_keep_voter(&voters(&[true]), 1).is_some());
        assert!(reason_to_keep_voter(&voters(&[true, true, false]), 1).is_some());
        assert!(reason_to_keep_voter(&voters(&[true, true, false]), 3).is_none());
    }
}
