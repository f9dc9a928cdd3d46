//! Moving partitions: plans in Kafka's JSON, a plan that evens brokers out, and the throttles of a move.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, bail, ensure};
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{Admin, Partitions, TopicPartition};
use klamm_protocol::ordered::CollectOrdered;
use serde_json::Value;

use crate::exit::wrong_use;

/// The brokers of each partition, the preferred leader first.
pub(crate) type Plan = BTreeMap<TopicPartition, Vec<i32>>;

/// What goes into which directory of which broker.
pub(crate) type Dirs = BTreeMap<(i32, String), Partitions>;

/// Of one partition in a plan.
const FIELDS: [&str; 4] = ["topic", "partition", "replicas", "log_dirs"];
const SIDES: [&str; 2] = ["leader", "follower"];

/// `{"partitions": [{"topic": "t", "partition": 0, "replicas": [1, 2]}]}`, with the directories that are not `any`.
pub(crate) fn parse(text: &str) -> Result<(Plan, Dirs)> {
    let json: Value =
        serde_json::from_str(text).map_err(|error| wrong_use(format!("the plan is no JSON: {error}")))?;
    let malformed =
        || wrong_use(r#"a plan is {"partitions": [{"topic": "t", "partition": 0, "replicas": [1, 2]}]}"#);
    let (mut plan, mut dirs) = (Plan::new(), Dirs::new());
    for (number, it) in (1..).zip(json["partitions"].as_array().ok_or_else(malformed)?) {
        if let Some(name) =
            it.as_object().into_iter().flat_map(|it| it.keys()).find(|name| !FIELDS.contains(&name.as_str()))
        {
            tracing::warn!("the plan has the unknown field \"{name}\"; the fields are {}", FIELDS.join(", "));
        }
        let fields = FIELDS.into_iter().map(|name| it[name].clone()).collect();
        let (topic, partition, replicas, paths): (String, i32, Vec<i32>, Option<Vec<String>>) =
            serde_json::from_value(fields).map_err(|error| {
                wrong_use(format!(
                    "entry {number} of the plan, {:.200}: {error}; {}",
                    it.to_string(),
                    malformed()
                ))
            })?;
        let at = TopicPartition::new(topic, partition);
        for goal in replicas.iter().copied().zip(paths.unwrap_or_default()).filter(|(_, path)| path != "any")
        {
            dirs.entry(goal).or_default().insert(at.clone());
        }
        ensure!(plan.insert(at.clone(), replicas).is_none(), "the plan has {at} twice");
    }
    Ok((plan, dirs))
}

/// Finds what the cluster would refuse in a plan, for a dry run. A broker is known if it is alive or holds a replica.
pub(crate) async fn check(admin: &Admin, plan: &Plan, dirs: &Dirs) -> Result<()> {
    let (cluster, topics) = tokio::try_join!(admin.describe_cluster(), admin.list_topics())?;
    let holders =
        topics.values().flat_map(|topic| &topic.partitions).flat_map(|it| it.replicas.iter().copied());
    let known: BTreeSet<i32> = cluster.brokers.iter().map(|it| it.id).chain(holders).collect_ordered();
    for (at, replicas) in plan {
        let count = topics.get(&*at.topic).map_or(0, |topic| topic.partitions.len() as i32);
        ensure!((0..count).contains(&at.partition), "{at}: UNKNOWN_TOPIC_OR_PARTITION");
        if let Some(id) = replicas.iter().find(|id| !known.contains(id)) {
            bail!("{at}: there is no broker {id}");
        }
        let distinct: BTreeSet<&i32> = replicas.iter().collect_ordered();
        ensure!(
            !replicas.is_empty() && distinct.len() == replicas.len(),
            "{at}: the replicas must be different brokers, at least one"
        );
    }
    if !dirs.is_empty() {
        let existing = admin.describe_log_dirs().await?.successes();
        for (id, path) in dirs.keys() {
            let is_missing = existing
                .get(id)
                .is_some_and(|all| !all.iter().any(|dir| Path::new(&dir.path) == Path::new(path)));
            ensure!(!is_missing, "broker {id} has no log directory {path}");
        }
    }
    Ok(())
}

/// Where these partitions are; those that do not exist are left out.
pub(crate) async fn current(admin: &Admin, partitions: &Partitions) -> Result<Plan> {
    let topics =
        admin.describe_topics(partitions.iter().map(|at| &at.topic)).await?.successes().into_values();
    let all = topics.flat_map(|topic| topic.topic_partitions().zip(topic.partitions));
    Ok(all.filter(|(at, _)| partitions.contains(at)).map(|(at, it)| (at, it.replicas)).collect_ordered())
}

/// Onto `racks`' brokers, evenly, with few moves; no move puts more copies of a partition into one rack than must be.
pub(crate) fn spread(mut plan: Plan, racks: &BTreeMap<i32, Option<String>>) -> Result<Plan> {
    let mut loads: BTreeMap<_, _> =
        racks.keys().map(|id| (*id, plan.values().filter(|all| all.contains(id)).count())).collect_ordered();
    let slot_count = plan.values().map(Vec::len).max().unwrap_or(0);
    ensure!(slot_count <= racks.len(), "{slot_count} replicas need as many brokers");
    // First what must go, then what evens out, until nothing does.
    for round in 0.. {
        let mut has_moved = round == 0;
        for (turn, replicas) in plan.values_mut().enumerate() {
            for slot in (0..replicas.len()).map(|slot| (slot + turn) % replicas.len()).collect::<Vec<_>>() {
                let own = replicas[slot];
                let mates = |id: &i32| {
                    replicas
                        .iter()
                        .filter(|it| **it != own && racks[id].is_some() && racks.get(it) == racks.get(id))
                        .count()
                };
                let best = loads
                    .iter()
                    .filter(|(id, _)| !replicas.contains(id))
                    .map(|(id, load)| ((mates(id), load + 1), *id))
                    .min();
                if let Some((_, id)) = best.filter(|(cost, _)| {
                    loads.get(&own).is_none_or(|load| round > 0 && *cost < (mates(&own), *load))
                }) {
                    loads.entry(own).and_modify(|load| *load -= 1);
                    loads.entry(id).and_modify(|load| *load += 1);
                    (replicas[slot], has_moved) = (id, true);
                }
            }
        }
        if !has_moved {
            break;
        }
    }
    Ok(plan)
}

/// Limits what `plan` copies between brokers, until [`unthrottle`].
pub(crate) async fn throttle(
    admin: &Admin,
    current: &Plan,
    plan: &Plan,
    bytes_per_second: u64,
) -> Result<()> {
    let (mut lists, mut brokers) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    for (at, sources) in current {
        let goals: Vec<_> =
            plan.get(at).into_iter().flatten().filter(|id| !sources.contains(id)).copied().collect();
        for (side, id) in SIDES
            .into_iter()
            .zip([sources, &goals])
            .flat_map(|(side, ids)| ids.iter().map(move |id| (side, *id)))
        {
            lists.entry((&at.topic, side)).or_default().push(format!("{}:{id}", at.partition));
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

/// Takes the throttles off these topics and off all brokers.
pub(crate) async fn unthrottle(admin: &Admin, partitions: &Partitions) -> Result<()> {
    let keys =
        |end| SIDES.map(|side| (format!("{side}.replication.throttled.{end}"), ConfigChange::Delete)).into();
    let brokers =
        admin.list_config_resources(ConfigKind::Broker).await?.into_iter().map(|it| (it, keys("rate")));
    let topics =
        partitions.iter().map(|at| (ConfigResource::new(ConfigKind::Topic, &at.topic), keys("replicas")));
    Ok(admin.alter_configs(brokers.chain(topics).collect_ordered()).await?.all().map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_even_moves_little_and_keeps_racks_apart() {
        let before: Plan = (0..6).map(|index| (TopicPartition::new("t", index), vec![1, 2])).collect();
        let loads = |racks: &[(i32, Option<&str>)]| {
            let plan = spread(
                before.clone(),
                &racks.iter().map(|(id, rack)| (*id, rack.map(str::to_owned))).collect(),
            )
            .unwrap();
            [1, 2, 3].map(|id| plan.values().filter(|all| all.contains(&id)).count())
        };
        assert_eq!(loads(&[(1, None), (2, None), (3, None)]), [4, 4, 4]);
        assert_eq!(loads(&[(2, None), (3, None)]), [0, 6, 6]);
        assert_eq!(loads(&[(1, Some("a")), (2, Some("b")), (3, Some("b"))]), [6, 3, 3]);
    }
}
