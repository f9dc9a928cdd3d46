//! `kafka-topics`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use klamm_client::admin::{
    ConfigEntry, ConfigKind, ConfigResource, ConfigSource, NewPartitions, PartitionDescription, Reassignment,
    TopicDescription,
};
use klamm_client::{Admin, Error, ErrorCode, NewTopic, TopicPartition};
use regex::Regex;

use super::options::{Options, Syntax, parse};
use super::print::{joined, or, out};
use super::{Tool, java};
use crate::session::{anchored, key_value};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-topics",
    syntax: Syntax {
        refused: &[
            ("--delete-config", "`klamm config unset topic` does that"),
            ("--partition-size-limit-per-response", "answers are not limited"),
        ],
        ..Syntax::new("klamm topic", GRAMMAR)
    },
    failure_text: Some(|it| format!("Error while executing topic command : {}", it.message)),
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --list: print the names of topics
    --describe: print their settings and partitions
    --create: make a topic
    --alter: add partitions
    --delete: delete topics with their records
    --topic NAME: a regular expression, except with --create
    --topic-id ID: describe the topic that has this id
    --partitions N: how many in all
    --replication-factor N: how many copies of each
    --replica-assignment 1:2,2:3: the brokers of each partition
    --config KEY=VALUE...: a setting of the new topic
    --if-exists: no match is no error
    --if-not-exists: a name that is taken is no error
    --exclude-internal: without the brokers' own topics
    --topics-with-overrides: only topics with settings, without their partitions
    --under-replicated-partitions: only those with a replica out of sync
    --unavailable-partitions: only those without a leader
    --under-min-isr-partitions: only those below min.insync.replicas
    --at-min-isr-partitions: only those just at it";

const FILTERS: [&str; 4] = [
    "under-replicated-partitions",
    "unavailable-partitions",
    "under-min-isr-partitions",
    "at-min-isr-partitions",
];

/// How an id that is not known prints.
pub(super) const ZERO_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// A list of topics as Kafka reads it: commas are alternatives, and blanks and quotes are dropped.
pub(super) fn pattern(text: &str) -> Result<Regex> {
    let plain = text.trim().replace(',', "|").replace(' ', "");
    anchored(plain.trim_matches(['"', '\''])).ok().with_context(|| format!("{plain} is an invalid regex."))
}

async fn run(options: &Options) -> Result<()> {
    let (action, admin) = (check(options)?, options.admin().await?);
    if action == "create" {
        return create(options, &admin).await;
    }
    let (name, id) = (options.get("topic"), options.get("topic-id").filter(|id| *id != ZERO_ID));
    let (pattern, mut topics) = (pattern(name.unwrap_or(".*"))?, admin.list_topics().await?);
    topics.retain(|name, it| {
        id.map_or_else(|| pattern.is_match(name), |id| it.id == id)
            && !(it.is_internal && options.has("exclude-internal"))
    });
    if let Some(wanted) = id.or(name).filter(|_| action != "list" && !options.has("if-exists")) {
        ensure!(!topics.is_empty(), "Topic{} '{wanted}' does not exist as expected", id.map_or("", |_| "Id"));
    }
    match action {
        "list" => out!("{}", joined(topics.keys(), "\n")),
        "delete" => _ = admin.delete_topics(topics.keys()).await?.all()?,
        "alter" => {
            let (count, all) = (options.required("partitions")?, assignment(options)?);
            let grown = topics.into_iter().map(|(topic, it)| NewPartitions {
                topic,
                count,
                replicas: all.iter().skip(it.partitions.len()).cloned().collect(),
            });
            admin.create_partitions(grown).await?.all()?;
        }
        _ => describe(options, &admin, topics).await?,
    }
    Ok(())
}

/// Gives the action.
fn check(options: &Options) -> Result<&'static str> {
    let action = options.exactly_one(&["list", "describe", "create", "alter", "delete"])?;
    if action == "alter" && options.has("config") {
        return Err(
            options.refuse("--config with --alter", "kafka-configs and `klamm config set topic` do that")
        );
    }
    options.only_with("create", &["config", "replication-factor", "if-not-exists"])?;
    options.only_with("describe", &[&FILTERS[..], &["topics-with-overrides", "topic-id"]].concat())?;
    options.excludes("topics-with-overrides", &FILTERS)?;
    options.excludes("if-exists", &["list", "create"])?;
    options.excludes("exclude-internal", &["create", "alter", "delete"])?;
    match action {
        "create" => options.excludes("replica-assignment", &["partitions", "replication-factor"])?,
        "alter" => _ = options.required::<i32>("partitions")?,
        _ => options.excludes(action, &["partitions", "replica-assignment"])?,
    }
    options.only_with("topic", &["create", "alter", "delete"])?;
    Ok(action)
}

fn assignment(options: &Options) -> Result<Vec<Vec<i32>>> {
    let brokers = |all: &String| all.split(':').map(|id| parse("replica-assignment", id.trim())).collect();
    options.list("replica-assignment")?.iter().map(brokers).collect()
}

async fn create(options: &Options, admin: &Admin) -> Result<()> {
    let name: String = options.required("topic")?;
    let mut topic = NewTopic::new(&name).replicas(assignment(options)?);
    for pair in options.all("config") {
        let (key, value) = key_value(pair).ok().context(
            "requirement failed: Invalid topic config: all configs to be added must be in the format \"key=val\".",
        )?;
        topic = topic.config(&key, value.trim());
    }
    if name.contains(['.', '_']) {
        out!(
            "WARNING: Due to limitations in metric names, topics with a period ('.') or underscore ('_') could \
             collide. To avoid issues it is best to use either, but not both."
        );
    }
    let (count, factor) =
        (options.parsed::<i32>("partitions")?, options.parsed::<i16>("replication-factor")?);
    ensure!(factor.is_none_or(|it| it > 0), "The replication factor must be between 1 and 32767 inclusive");
    ensure!(count.is_none_or(|it| it > 0), "The partitions must be greater than 0");
    match admin.create_topics([topic.partitions(count).replication_factor(factor)]).await?.one() {
        Err(error)
            if error.code() == Some(ErrorCode::TOPIC_ALREADY_EXISTS) && options.has("if-not-exists") =>
        {
            Ok(())
        }
        created => Ok(created.map(|_| out!("Created topic {name}."))?),
    }
}

async fn describe(
    options: &Options,
    admin: &Admin,
    topics: BTreeMap<String, TopicDescription>,
) -> Result<()> {
    let resource = |name: &String| ConfigResource::new(ConfigKind::Topic, name);
    let (configs, moves, eligible) = tokio::join!(
        admin.describe_configs(topics.keys().map(resource)),
        admin.list_reassignments(),
        admin.eligible_leaders(topics.keys())
    );
    let (configs, moves, eligible) = (configs?.all()?, if_served(moves)?, if_served(eligible)?);
    let is_filtered = FILTERS.iter().any(|filter| options.has(filter));
    // In Java they pass through two maps, of which the first decides the order within a bucket of the second.
    let topics = java::sized_hash_order(topics.len() * 4 / 3 + 1, topics, |it| java::hash(&it.0));
    for (name, topic) in java::sized_hash_order(topics.len(), topics, |it| java::hash(&it.0)) {
        let config = &configs[&resource(&name)];
        if !is_filtered {
            print_topic(options, &topic, config, moves.get(&TopicPartition::new(&name, 0)));
        }
        let min_isr =
            config.get("min.insync.replicas").and_then(|it| it.value.as_ref()?.parse().ok()).unwrap_or(1);
        for (at, it) in topic.topic_partitions().zip(&topic.partitions) {
            let (isr_count, is_offline) = (it.isr.len(), it.leader.is_none());
            let is_short = isr_count < replication_factor(it, moves.get(&at));
            let holds = [is_short, is_offline, is_offline || isr_count < min_isr, isr_count == min_isr];
            let is_picked = FILTERS.iter().zip(holds).any(|(filter, holds)| holds && options.has(filter));
            if is_picked || !(is_filtered || options.has("topics-with-overrides")) {
                print_partition(&name, it, moves.get(&at), eligible.get(&at));
            }
        }
    }
    Ok(())
}

/// An old broker, or a caller without rights to the cluster, gets the description without this.
fn if_served<T: Default>(answer: Result<T, Error>) -> Result<T, Error> {
    match answer {
        Err(
            Error::Unsupported { .. } | Error::Refused { code: ErrorCode::CLUSTER_AUTHORIZATION_FAILED, .. },
        ) => Ok(T::default()),
        other => other,
    }
}

fn replication_factor(partition: &PartitionDescription, moving: Option<&Reassignment>) -> usize {
    partition.replicas.iter().filter(|id| moving.is_none_or(|it| !it.adding.contains(id))).count()
}

fn print_topic(
    options: &Options,
    topic: &TopicDescription,
    config: &BTreeMap<String, ConfigEntry>,
    moving: Option<&Reassignment>,
) {
    let set = java::hash_order(config, |it| java::hash(it.0))
        .into_iter()
        .filter(|it| it.1.source != ConfigSource::Default);
    let set = joined(set.map(|(key, it)| format!("{key}={}", or(it.value.as_ref(), "null"))), ",");
    let id = if topic.id == ZERO_ID { String::new() } else { format!("\tTopicId: {}", topic.id) };
    let (count, factor) =
        (topic.partitions.len(), topic.partitions.first().map_or(0, |it| replication_factor(it, moving)));
    if !(set.is_empty() && options.has("topics-with-overrides")) {
        out!(
            "Topic: {}{id}\tPartitionCount: {count}\tReplicationFactor: {factor}\tConfigs: {set}",
            topic.name
        );
    }
}

fn print_partition(
    topic: &str,
    it: &PartitionDescription,
    moving: Option<&Reassignment>,
    eligible: Option<&[Vec<i32>; 2]>,
) {
    let ids = |ids: &[i32]| joined(ids, ",");
    let moving = moving.map(|it| {
        format!("\tAdding Replicas: {}\tRemoving Replicas: {}", ids(&it.adding), ids(&it.removing))
    });
    let [elr, last_elr] = [0, 1].map(|index| or(eligible.map(|it| ids(&it[index])), "N/A"));
    out!(
        "\tTopic: {topic}\tPartition: {}\tLeader: {}\tReplicas: {}\tIsr: {}{}\tElr: {elr}\tLastKnownElr: {last_elr}",
        it.partition,
        or(it.leader, "none"),
        ids(&it.replicas),
        ids(&it.isr),
        or(moving, "")
    );
}
