//! Partition reassignment: parses plans in Kafka's JSON format, generates balanced plans, and manages
//! replication throttles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, bail, ensure};
use klamm_balance::{Broker, BrokerState, Move, Options, Partition};
use klamm_client::{Admin, Partitions, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use serde_json::Value;

use crate::operations::rates::ReplacedRates;
use crate::operations::throttle;
use crate::support::exit::usage_error;

/// The replicas of each partition, with the preferred leader first.
pub(crate) type Plan = BTreeMap<TopicPartition, Vec<i32>>;

/// The partitions to move, keyed by broker and target log directory.
pub(crate) type Dirs = BTreeMap<(i32, String), Partitions>;

/// The fields of one partition's entry in a plan.
const FIELDS: [&str; 4] = ["topic", "partition", "replicas", "log_dirs"];

/// Parses a plan such as `{"partitions": [{"topic": "t", "partition": 0, "replicas": [1, 2]}]}`. Also returns
/// the target log directories, except those given as `any`.
pub(crate) fn parse(text: &str) -> Result<(Plan, Dirs)> {
    let json: Value = serde_json::from_str(text)
        .map_err(|error| usage_error(format!("the plan is not valid JSON: {error}")))?;
    let malformed = || {
        usage_error(
            r#"a plan must have the form {"partitions": [{"topic": "t", "partition": 0, "replicas": [1, 2]}]}"#,
        )
    };

    let mut plan = Plan::new();
    let mut dirs = Dirs::new();
    for (number, entry) in (1..).zip(json["partitions"].as_array().ok_or_else(malformed)?) {
        if let Some(name) = entry
            .as_object()
            .into_iter()
            .flat_map(|object| object.keys())
            .find(|name| !FIELDS.contains(&name.as_str()))
        {
            tracing::warn!(
                "the plan contains the unknown field \"{name}\"; the valid fields are {}",
                FIELDS.join(", ")
            );
        }

        let fields = FIELDS.into_iter().map(|name| entry[name].clone()).collect();
        let (topic, partition, replicas, paths): (String, i32, Vec<i32>, Option<Vec<String>>) =
            serde_json::from_value(fields).map_err(|error| {
                usage_error(format!(
                    "entry {number} of the plan, {:.200}: {error}; {}",
                    entry.to_string(),
                    malformed()
                ))
            })?;

        let topic_partition = TopicPartition::new(topic, partition);
        if paths.as_ref().is_some_and(|paths| paths.len() != replicas.len()) {
            return Err(usage_error(format!(
                "the plan must give {topic_partition} as many log_dirs as replicas"
            )));
        }
        for target in
            replicas.iter().copied().zip(paths.unwrap_or_default()).filter(|(_, path)| path != "any")
        {
            dirs.entry(target).or_default().insert(topic_partition.clone());
        }
        ensure!(
            plan.insert(topic_partition.clone(), replicas).is_none(),
            "the plan lists {topic_partition} twice"
        );
    }
    Ok((plan, dirs))
}

/// Checks a plan for errors that the cluster would report, for use in a dry run. A broker counts as known if
/// it is alive or hosts a replica.
pub(crate) async fn check(admin: &Admin, plan: &Plan, dirs: &Dirs) -> Result<()> {
    let (cluster, topics) = tokio::try_join!(admin.describe_cluster(), admin.list_topics())?;
    let holders = topics
        .values()
        .flat_map(|topic| &topic.partitions)
        .flat_map(|partition| partition.replicas.iter().copied());
    let known_brokers: BTreeSet<i32> =
        cluster.brokers.iter().map(|broker| broker.id).chain(holders).collect_ordered();

    for (topic_partition, replicas) in plan {
        let count = topics.get(&*topic_partition.topic).map_or(0, |topic| topic.partitions.len() as i32);
        ensure!(
            (0..count).contains(&topic_partition.partition),
            "{topic_partition}: UNKNOWN_TOPIC_OR_PARTITION"
        );
        if let Some(id) = replicas.iter().find(|id| !known_brokers.contains(id)) {
            bail!("{topic_partition}: broker {id} does not exist");
        }
        let distinct: BTreeSet<&i32> = replicas.iter().collect_ordered();
        ensure!(
            !replicas.is_empty() && distinct.len() == replicas.len(),
            "{topic_partition}: the replica list must not be empty or contain a broker twice"
        );
    }

    if !dirs.is_empty() {
        let existing = admin.describe_log_dirs().await?.successes();
        for (id, path) in dirs.keys() {
            let is_missing = existing
                .get(id)
                .is_some_and(|log_dirs| !log_dirs.iter().any(|dir| Path::new(&dir.path) == Path::new(path)));
            ensure!(!is_missing, "broker {id} has no log directory {path}");
        }
    }
    Ok(())
}

/// Returns the current replicas of these partitions. Partitions that do not exist are omitted.
pub(crate) async fn current(admin: &Admin, partitions: &Partitions) -> Result<Plan> {
    let topics = admin
        .describe_topics(partitions.iter().map(|topic_partition| &topic_partition.topic))
        .await?
        .successes()
        .into_values();
    let described = topics.flat_map(|topic| topic.topic_partitions().zip(topic.partitions));
    Ok(described
        .filter(|(topic_partition, _)| partitions.contains(topic_partition))
        .map(|(topic_partition, partition)| (topic_partition, partition.replicas))
        .collect_ordered())
}

/// Spreads the replicas evenly over the brokers in `racks`, with few moves. No move puts more replicas of a
/// partition in one rack than necessary.
pub(crate) fn spread(mut plan: Plan, racks: &BTreeMap<i32, Option<String>>) -> Result<Plan> {
    let factor = plan.values().map(Vec::len).max().unwrap_or(0);
    ensure!(factor <= racks.len(), "a replication factor of {factor} requires at least as many brokers");

    let brokers = racks.iter().map(|(id, rack)| Broker {
        id: *id,
        rack: rack.clone(),
        state: BrokerState::Available,
        disk: None,
    });
    let partitions = plan.iter().map(|(name, replicas)| Partition {
        topic: name.topic.to_string(),
        index: name.partition,
        replicas: replicas.clone(),
        isr: replicas.clone(),
        leader: replicas.first().copied(),
        ..Partition::default()
    });

    let planned =
        klamm_balance::plan(&Vec::from_iter(brokers), &Vec::from_iter(partitions), &Options::default());
    plan.extend(
        planned.moves.into_iter().map(|change| (TopicPartition::new(change.topic, change.index), change.to)),
    );
    Ok(plan)
}

/// Tells the brokers where to create the replicas that they do not have yet, so that no other directory fills first.
///
/// A broker remembers the directory, and reports that it lacks the replica. The same request after the reassignment
/// shows any real error.
pub(crate) async fn announce_dirs(admin: &Admin, current: &Plan, dirs: &Dirs) {
    for ((broker, path), partitions) in dirs {
        let is_new = |name: &&TopicPartition| current.get(*name).is_some_and(|ids| !ids.contains(broker));
        let new: Partitions = partitions.iter().filter(is_new).cloned().collect_ordered();
        if !new.is_empty() {
            let _ = admin.move_to_log_dir(*broker, path, new).await;
        }
    }
}

/// Throttles the replication traffic that `plan` causes, until [`unthrottle`] is called.
pub(crate) async fn throttle(
    admin: &Admin,
    current: &Plan,
    plan: &Plan,
    bytes_per_second: u64,
) -> Result<ReplacedRates> {
    let moves = current.iter().filter_map(|(name, from)| {
        let to = plan.get(name)?.clone();
        Some(Move {
            topic: name.topic.to_string(),
            index: name.partition,
            from: from.clone(),
            to,
            ..Move::default()
        })
    });

    let mut replaced = ReplacedRates::default();
    throttle::set_rates(admin, &mut replaced, bytes_per_second).await?;
    throttle::update_lists(admin, &Vec::from_iter(moves), &|_, _| true).await?;
    Ok(replaced)
}

/// When to delete the brokers' rates if their standing values are unknown, as after another tool's throttle.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum DeleteRates {
    Always,
    IfListsChange,
}

/// Removes the throttles of those `partitions` that are not moving. The brokers' rates are restored only if no
/// other move needs them.
pub(crate) async fn unthrottle(
    admin: &Admin,
    partitions: &Partitions,
    mut replaced: ReplacedRates,
    delete_rates: DeleteRates,
) -> Result<()> {
    let moving = admin.list_reassignments().await?;
    let keeps = |topic: &str, index| {
        let name = TopicPartition::new(topic, index);
        moving.contains_key(&name) || !partitions.contains(&name)
    };
    let is_moving = |topic: &str| moving.keys().any(|name| *name.topic == *topic);
    let update = throttle::update_lists(admin, &[], &keeps).await?;

    let deletes_unknown = delete_rates == DeleteRates::Always || update.has_changed;
    update.restore_rates(admin, &mut replaced, &is_moving, deletes_unknown).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_plan_is_balanced_minimal_and_rack_aware() {
        let before: Plan = (0..6).map(|index| (TopicPartition::new("t", index), vec![1, 2])).collect();
        let loads = |racks: &[(i32, Option<&str>)]| {
            let plan = spread(
                before.clone(),
                &racks.iter().map(|(id, rack)| (*id, rack.map(str::to_owned))).collect(),
            )
            .unwrap();
            [1, 2, 3].map(|id| plan.values().filter(|replicas| replicas.contains(&id)).count())
        };
        assert_eq!(loads(&[(1, None), (2, None), (3, None)]), [4, 4, 4]);
        assert_eq!(loads(&[(2, None), (3, None)]), [0, 6, 6]);
        assert_eq!(loads(&[(1, Some("a")), (2, Some("b")), (3, Some("b"))]), [6, 3, 3]);
    }
}
