//! `kafka-topics`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use klamm_admin::risks;
use klamm_admin::topics::Roles;
use klamm_client::admin::{
    ConfigEntry, ConfigKind, ConfigResource, ConfigSource, NewPartitions, PartitionDescription, Reassignment,
    TopicDescription,
};
use klamm_client::{Admin, Error, ErrorCode, NewTopic, TopicPartition};
use regex::Regex;

use super::options::{Options, Syntax, parse};
use super::print::{display_or, joined, out};
use super::{Tool, java};
use crate::support::session::{anchored, key_value};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-topics",
    syntax: Syntax {
        unsupported: &[
            ("--delete-config", "use `klamm config unset topic` instead"),
            ("--partition-size-limit-per-response", "this tool does not limit the size of responses"),
        ],
        ..Syntax::new("klamm topic", GRAMMAR)
    },
    failure_text: Some(|exception| format!("Error while executing topic command : {}", exception.message)),
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --list: list the topics
    --describe: print the configuration and partitions of topics
    --create: create a topic
    --alter: add partitions
    --delete: delete topics and their records
    --topic NAME: the topic; a regular expression, except with --create
    --topic-id ID: describe the topic with this ID
    --partitions N: the total number of partitions
    --replication-factor N: the number of replicas of each partition
    --replica-assignment 1:2,2:3: the brokers of each partition
    --config KEY=VALUE...: a configuration value for the new topic
    --if-exists: succeed even if no topic matches
    --if-not-exists: succeed even if the topic already exists
    --exclude-internal: omit internal topics
    --topics-with-overrides: show only topics with configuration overrides, without their partitions
    --under-replicated-partitions: show only partitions with an out-of-sync replica
    --unavailable-partitions: show only partitions without a leader
    --under-min-isr-partitions: show only partitions whose ISR is smaller than min.insync.replicas
    --at-min-isr-partitions: show only partitions whose ISR size equals min.insync.replicas";

const FILTERS: [&str; 4] = [
    "under-replicated-partitions",
    "unavailable-partitions",
    "under-min-isr-partitions",
    "at-min-isr-partitions",
];

/// The string form of an unknown (all-zero) ID.
pub(super) const ZERO_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// Parses a topic pattern as Kafka does: commas separate alternatives, and spaces and quotes are dropped.
pub(super) fn pattern(text: &str) -> Result<Regex> {
    let plain = text.trim().replace(',', "|").replace(' ', "");
    anchored(plain.trim_matches(['"', '\''])).ok().with_context(|| format!("{plain} is an invalid regex."))
}

async fn run(options: &Options) -> Result<()> {
    let action = check(options)?;
    let admin = options.admin().await?;
    if action == "create" {
        return create(options, &admin).await;
    }

    let name = options.get("topic");
    let id = options.get("topic-id").filter(|id| *id != ZERO_ID);
    let pattern = pattern(name.unwrap_or(".*"))?;
    let mut topics = admin.list_topics().await?;
    topics.retain(|name, topic| {
        id.map_or_else(|| pattern.is_match(name), |id| topic.id == id)
            && !(topic.is_internal && options.has("exclude-internal"))
    });

    if let Some(requested) = id.or(name)
        && action != "list"
        && !options.has("if-exists")
    {
        ensure!(
            !topics.is_empty(),
            "Topic{} '{requested}' does not exist as expected",
            id.map_or("", |_| "Id")
        );
    }

    // Kafka's tool makes these changes without a word, and scripts rely on that. A warning cannot break them.
    for topic in topics.keys() {
        let concern = match action {
            "delete" => risks::of_deletion(&Roles::default(), topic),
            "alter" => Roles::default().of(topic).map(|role| format!("{topic}: {}", role.growth())),
            _ => None,
        };
        concern.inspect(|concern| crate::support::exit::print_stderr(format_args!("WARNING: {concern}")));
    }

    match action {
        "list" => out!("{}", joined(topics.keys(), "\n")),
        "delete" => {
            admin.delete_topics(topics.keys()).await?.all()?;
        }
        "alter" => {
            let count = options.required("partitions")?;
            let assignments = assignment(options)?;
            let new_partitions = topics.into_iter().map(|(topic, description)| NewPartitions {
                topic,
                count,
                replicas: assignments.iter().skip(description.partitions.len()).cloned().collect(),
            });
            admin.create_partitions(new_partitions).await?.all()?;
        }
        _ => describe(options, &admin, topics).await?,
    }
    Ok(())
}

/// Validates the combination of options and returns the action.
fn check(options: &Options) -> Result<&'static str> {
    let action = options.exactly_one(&["list", "describe", "create", "alter", "delete"])?;
    if action == "alter" && options.has("config") {
        return Err(options.unsupported_error(
            "--config with --alter",
            "use kafka-configs or `klamm config set topic` instead",
        ));
    }
    options.only_with("create", &["config", "replication-factor", "if-not-exists"])?;
    options.only_with("describe", &[&FILTERS[..], &["topics-with-overrides", "topic-id"]].concat())?;
    options.excludes("topics-with-overrides", &FILTERS)?;
    options.excludes("if-exists", &["list", "create"])?;
    options.excludes("exclude-internal", &["create", "alter", "delete"])?;
    match action {
        "create" => options.excludes("replica-assignment", &["partitions", "replication-factor"])?,
        "alter" => {
            options.required::<i32>("partitions")?;
        }
        _ => options.excludes(action, &["partitions", "replica-assignment"])?,
    }
    options.only_with("topic", &["create", "alter", "delete"])?;
    Ok(action)
}

fn assignment(options: &Options) -> Result<Vec<Vec<i32>>> {
    let brokers = |ids: &String| ids.split(':').map(|id| parse("replica-assignment", id.trim())).collect();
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

    let count = options.parsed::<i32>("partitions")?;
    let factor = options.parsed::<i16>("replication-factor")?;
    ensure!(
        factor.is_none_or(|factor| factor > 0),
        "The replication factor must be between 1 and 32767 inclusive"
    );
    ensure!(count.is_none_or(|count| count > 0), "The partitions must be greater than 0");

    match admin.create_topics([topic.partitions(count).replication_factor(factor)]).await?.one() {
        Err(error)
            if error.code() == Some(ErrorCode::TOPIC_ALREADY_EXISTS) && options.has("if-not-exists") =>
        {
            Ok(())
        }
        result => {
            result?;
            out!("Created topic {name}.");
            Ok(())
        }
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
    let configs = configs?.all()?;
    let moves = default_if_unavailable(moves)?;
    let eligible = default_if_unavailable(eligible)?;
    let is_filtered = FILTERS.iter().any(|filter| options.has(filter));

    // In Java, the topics pass through two hash maps. The first determines the order within each bucket of
    // the second.
    let topics = java::sized_hash_order(topics.len() * 4 / 3 + 1, topics, |(name, _)| java::hash(name));
    for (name, topic) in java::sized_hash_order(topics.len(), topics, |(name, _)| java::hash(name)) {
        let config = &configs[&resource(&name)];
        if !is_filtered {
            print_topic(options, &topic, config, moves.get(&TopicPartition::new(&name, 0)));
        }

        let min_isr = config
            .get("min.insync.replicas")
            .and_then(|entry| entry.value.as_ref()?.parse().ok())
            .unwrap_or(1);
        for (topic_partition, partition) in topic.topic_partitions().zip(&topic.partitions) {
            let isr_count = partition.isr.len();
            let is_offline = partition.leader.is_none();
            let is_under_replicated = isr_count < replication_factor(partition, moves.get(&topic_partition));
            let matches =
                [is_under_replicated, is_offline, is_offline || isr_count < min_isr, isr_count == min_isr];
            let is_selected =
                FILTERS.iter().zip(matches).any(|(filter, matches)| matches && options.has(filter));
            if is_selected || !(is_filtered || options.has("topics-with-overrides")) {
                print_partition(
                    &name,
                    partition,
                    moves.get(&topic_partition),
                    eligible.get(&topic_partition),
                );
            }
        }
    }
    Ok(())
}

/// Returns an empty result if the broker is too old for the request or the caller is not authorized on the
/// cluster. The description is then printed without this information.
fn default_if_unavailable<T: Default>(response: Result<T, Error>) -> Result<T, Error> {
    match response {
        Err(
            Error::Unsupported { .. } | Error::Refused { code: ErrorCode::CLUSTER_AUTHORIZATION_FAILED, .. },
        ) => Ok(T::default()),
        other => other,
    }
}

fn replication_factor(partition: &PartitionDescription, moving: Option<&Reassignment>) -> usize {
    partition
        .replicas
        .iter()
        .filter(|id| moving.is_none_or(|reassignment| !reassignment.adding.contains(id)))
        .count()
}

fn print_topic(
    options: &Options,
    topic: &TopicDescription,
    config: &BTreeMap<String, ConfigEntry>,
    moving: Option<&Reassignment>,
) {
    let overrides = java::hash_order(config, |(key, _)| java::hash(key))
        .into_iter()
        .filter(|(_, entry)| entry.source != ConfigSource::Default);
    let overrides = joined(
        overrides.map(|(key, entry)| format!("{key}={}", display_or(entry.value.as_ref(), "null"))),
        ",",
    );
    let id = if topic.id == ZERO_ID { String::new() } else { format!("\tTopicId: {}", topic.id) };
    let count = topic.partitions.len();
    let factor = topic.partitions.first().map_or(0, |partition| replication_factor(partition, moving));
    if !(overrides.is_empty() && options.has("topics-with-overrides")) {
        out!(
            "Topic: {}{id}\tPartitionCount: {count}\tReplicationFactor: {factor}\tConfigs: {overrides}",
            topic.name
        );
    }
}

fn print_partition(
    topic: &str,
    partition: &PartitionDescription,
    moving: Option<&Reassignment>,
    eligible: Option<&[Vec<i32>; 2]>,
) {
    let ids = |ids: &[i32]| joined(ids, ",");
    let moving = moving.map(|reassignment| {
        format!(
            "\tAdding Replicas: {}\tRemoving Replicas: {}",
            ids(&reassignment.adding),
            ids(&reassignment.removing)
        )
    });
    let elr = display_or(eligible.map(|[current, _]| ids(current)), "N/A");
    let last_elr = display_or(eligible.map(|[_, last_known]| ids(last_known)), "N/A");
    out!(
        "\tTopic: {topic}\tPartition: {}\tLeader: {}\tReplicas: {}\tIsr: {}{}\tElr: {elr}\tLastKnownElr: {last_elr}",
        partition.partition,
        display_or(partition.leader, "none"),
        ids(&partition.replicas),
        ids(&partition.isr),
        display_or(moving, "")
    );
}
