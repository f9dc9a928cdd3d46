//! Partition reassignment: parses plans in Kafka's JSON format, generates balanced plans, and manages
//! replication throttles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, bail, ensure};
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{Admin, Partitions, TopicPartition};
use klamm_protocol::ordered::CollectOrdered;
use serde_json::Value;

use crate::exit::usage_error;

/// The replicas of each partition, with the preferred leader first.
pub(crate) type Plan = BTreeMap<TopicPartition, Vec<i32>>;

/// The partitions to move, keyed by broker and target log directory.
pub(crate) type Dirs = BTreeMap<(i32, String), Partitions>;

/// The fields of one partition's entry in a plan.
const FIELDS: [&str; 4] = ["topic", "partition", "replicas", "log_dirs"];
const SIDES: [&str; 2] = ["leader", "follower"];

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
            .flat_map(|it| it.keys())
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
    let holders =
        topics.values().flat_map(|topic| &topic.partitions).flat_map(|it| it.replicas.iter().copied());
    let known_brokers: BTreeSet<i32> =
        cluster.brokers.iter().map(|it| it.id).chain(holders).collect_ordered();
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
        .map(|(topic_partition, it)| (topic_partition, it.replicas))
        .collect_ordered())
}

/// Spreads the replicas evenly over the brokers in `racks`, with few moves. No move puts more replicas of a
/// partition in one rack than necessary.
pub(crate) fn spread(mut plan: Plan, racks: &BTreeMap<i32, Option<String>>) -> Result<Plan> {
    let mut loads: BTreeMap<_, _> = racks
        .keys()
        .map(|id| (*id, plan.values().filter(|replicas| replicas.contains(id)).count()))
        .collect_ordered();
    let slot_count = plan.values().map(Vec::len).max().unwrap_or(0);
    ensure!(
        slot_count <= racks.len(),
        "a replication factor of {slot_count} requires at least as many brokers"
    );
    // Pass 0 moves replicas off the brokers that are not in `racks`. Later passes make moves that improve the
    // balance, until there are none left.
    for pass in 0.. {
        let mut has_moved = pass == 0;
        for (index, replicas) in plan.values_mut().enumerate() {
            for slot in (0..replicas.len()).map(|slot| (slot + index) % replicas.len()).collect::<Vec<_>>() {
                let current_broker = replicas[slot];
                let same_rack_count = |id: &i32| {
                    replicas
                        .iter()
                        .filter(|other| {
                            **other != current_broker
                                && racks[id].is_some()
                                && racks.get(other) == racks.get(id)
                        })
                        .count()
                };
                let best = loads
                    .iter()
                    .filter(|(id, _)| !replicas.contains(id))
                    .map(|(id, load)| ((same_rack_count(id), load + 1), *id))
                    .min();
                if let Some((_, id)) = best.filter(|(cost, _)| {
                    loads
                        .get(&current_broker)
                        .is_none_or(|load| pass > 0 && *cost < (same_rack_count(&current_broker), *load))
                }) {
                    loads.entry(current_broker).and_modify(|load| *load -= 1);
                    loads.entry(id).and_modify(|load| *load += 1);
                    replicas[slot] = id;
                    has_moved = true;
                }
            }
        }
        if !has_moved {
            break;
        }
    }
    Ok(plan)
}

/// Throttles the replication traffic that `plan` causes, until [`unthrottle`] is called.
pub(crate) async fn throttle(
    admin: &Admin,
    current: &Plan,
    plan: &Plan,
    bytes_per_second: u64,
) -> Result<()> {
    let mut lists = BTreeMap::<_, Vec<_>>::new();
    let mut brokers = BTreeSet::new();
    for (topic_partition, sources) in current {
        let targets: Vec<_> = plan
            .get(topic_partition)
            .into_iter()
            .flatten()
            .filter(|id| !sources.contains(id))
            .copied()
            .collect();
        for (side, id) in SIDES
            .into_iter()
            .zip([sources, &targets])
            .flat_map(|(side, ids)| ids.iter().map(move |id| (side, *id)))
        {
            lists
                .entry((&topic_partition.topic, side))
                .or_default()
                .push(format!("{}:{id}", topic_partition.partition));
            brokers.insert(id);
        }
    }
    let rates = SIDES.map(|side| {
        (format!("{side}.replication.throttled.rate"), ConfigChange::Set(bytes_per_second.to_string()))
    });
    let alive = admin.describe_cluster().await?.brokers.into_iter().filter(|it| brokers.contains(&it.id));
    let mut changes: BTreeMap<_, BTreeMap<_, _>> = alive
        .map(|it| (ConfigResource::new(ConfigKind::Broker, it.id), rates.clone().into()))
        .collect_ordered();
    for ((topic, side), list) in lists {
        changes
            .entry(ConfigResource::new(ConfigKind::Topic, topic))
            .or_default()
            .insert(format!("{side}.replication.throttled.replicas"), ConfigChange::Append(list.join(",")));
    }
    Ok(admin.alter_configs(changes).await?.all().map(drop)?)
}

/// Removes the throttles from the topics of `partitions` and from all brokers.
pub(crate) async fn unthrottle(admin: &Admin, partitions: &Partitions) -> Result<()> {
    let keys = |suffix| {
        SIDES.map(|side| (format!("{side}.replication.throttled.{suffix}"), ConfigChange::Delete)).into()
    };
    let brokers =
        admin.list_config_resources(ConfigKind::Broker).await?.into_iter().map(|it| (it, keys("rate")));
    let topics = partitions.iter().map(|topic_partition| {
        (ConfigResource::new(ConfigKind::Topic, &topic_partition.topic), keys("replicas"))
    });
    Ok(admin.alter_configs(brokers.chain(topics).collect_ordered()).await?.all().map(drop)?)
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
