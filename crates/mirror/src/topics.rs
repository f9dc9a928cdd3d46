//! Creates the target's topics, and keeps their partition counts, settings and ACLs equal to the source's. It never
//! deletes a topic.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::{
    AclFilter, ConfigChange, ConfigEntry, ConfigKind, ConfigResource, NewPartitions, TopicDescription,
};
use klamm_client::{Admin, Error, ErrorCode, NewTopic, TopicPartition};
use klamm_protocol::ids::Uuid;

use crate::clusters::Clusters;

/// These decide which records are kept, so they are copied even if they are only the source's defaults.
const INHERITED_KEYS: [&str; 8] = [
    "cleanup.policy",
    "delete.retention.ms",
    "max.message.bytes",
    "message.timestamp.type",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
    "segment.bytes",
];
/// Settings with these prefixes describe a cluster's own brokers and storage, so they are not copied.
const LOCAL_PREFIXES: [&str; 7] = [
    "follower.replication.",
    "leader.replication.",
    "min.insync.replicas",
    "unclean.",
    "remote.",
    "local.retention.",
    "klamm.",
];

type Configs = BTreeMap<String, ConfigEntry>;

/// A partition that is to be mirrored.
#[derive(Clone, Debug)]
pub(crate) struct SourcePartition {
    pub source_id: Uuid,
    /// Zero if the target does not have the partition.
    pub target_id: Uuid,
    pub leader: Option<i32>,
    pub is_compacted: bool,
    /// Whether the target has the source's settings. Until then, its own retention could delete what is copied.
    pub is_configured: bool,
}

pub(crate) type Layout = BTreeMap<TopicPartition, SourcePartition>;
/// The ids on the source and on the target of each topic that is known to be a copy. Only these are changed.
pub(crate) type Copies = BTreeMap<String, (Uuid, Uuid)>;
type Topics = BTreeMap<String, TopicDescription>;

/// Returns the selected partitions, without changing anything.
pub(crate) async fn read_layout(clusters: &Clusters) -> Result<Layout, Error> {
    let topics = clusters.source_topics().await?;
    let configs = read_configs(clusters, &clusters.source, topics.keys()).await?;
    Ok(layout(&topics, &clusters.target.list_topics().await?, &configs, &BTreeSet::new()))
}

/// Creates the missing topics, and gives `copies` the source's partitions and settings. Returns the partitions that
/// both clusters have.
pub(crate) async fn update(clusters: &Clusters, copies: &Copies) -> Result<Layout, Error> {
    let topics = clusters.source_topics().await?;
    let mut existing = clusters.target.list_topics().await?;
    let is_copy = |name: &&String| {
        existing
            .get(*name)
            .is_some_and(|copy| copies.get(*name) == Some(&(id_of(&topics[*name]), id_of(copy))))
    };
    let mut configured: BTreeSet<String> = topics.keys().filter(is_copy).cloned().collect();
    if create_missing(clusters, &topics, &existing, &configured).await? {
        existing = clusters.target.list_topics().await?;
    }
    let configs = read_configs(clusters, &clusters.source, topics.keys()).await?;
    let current = read_configs(clusters, &clusters.target, configured.iter()).await?;
    configured.retain(|name| configs.contains_key(name) && current.contains_key(name));
    let changes = configured.iter().map(|name| {
        (
            ConfigResource::new(ConfigKind::Topic, name),
            changed_settings(clusters, name, &configs[name], &current[name]),
        )
    });
    let changes: BTreeMap<_, _> = changes.filter(|(_, changes)| !changes.is_empty()).collect();
    if !changes.is_empty() {
        for (resource, result) in clusters.target.alter_configs(changes).await?.0 {
            if let Err(error) = result {
                clusters.warn_once(format!("the target rejects the settings of {}: {error}", resource.name));
                configured.remove(&resource.name);
            }
        }
    }
    let mut layout = layout(&topics, &existing, &configs, &configured);
    layout.retain(|_, partition| partition.target_id != Uuid::ZERO);
    Ok(layout)
}

/// Creates the topics that the target lacks, and the partitions that `copies` lack. Returns whether there were any.
async fn create_missing(
    clusters: &Clusters,
    topics: &Topics,
    existing: &Topics,
    copies: &BTreeSet<String>,
) -> Result<bool, Error> {
    let broker_count = clusters.target.describe_cluster().await?.brokers.len();
    let mut new_topics = Vec::new();
    let mut new_partitions = Vec::new();
    for (name, topic) in topics {
        let count = topic.partitions.len() as i32;
        let replica_count =
            topic.partitions.first().map_or(1, |it| it.replicas.len()).max(3).min(broker_count);
        match existing.get(name) {
            None => new_topics
                .push(NewTopic::new(name).partitions(count).replication_factor(replica_count as i16)),
            Some(copy) if copies.contains(name) && copy.partitions.len() < topic.partitions.len() => {
                new_partitions.push(NewPartitions { topic: name.clone(), count, replicas: Vec::new() });
            }
            Some(_) => {}
        }
    }
    let has_missing = !new_topics.is_empty() || !new_partitions.is_empty();
    let mut errors = Vec::new();
    if !new_topics.is_empty() {
        errors
            .extend(clusters.target.create_topics(new_topics).await?.0.into_values().filter_map(Result::err));
    }
    if !new_partitions.is_empty() {
        errors.extend(
            clusters.target.create_partitions(new_partitions).await?.0.into_values().filter_map(Result::err),
        );
    }
    for error in errors.iter().filter(|error| error.code() != Some(ErrorCode::TOPIC_ALREADY_EXISTS)) {
        clusters.warn_once(format!("cannot create a topic or its partitions on the target: {error}"));
    }
    Ok(has_missing)
}

/// Adds the source's ACLs to the target.
pub(crate) async fn copy_acls(clusters: &Clusters) -> Result<(), Error> {
    let existing = clusters.target.describe_acls(&AclFilter::default()).await?;
    let mut missing = clusters.source.describe_acls(&AclFilter::default()).await?;
    missing.retain(|acl| existing.binary_search(acl).is_err());
    if !missing.is_empty() {
        clusters.target.create_acls(missing).await?.all()?;
    }
    Ok(())
}

fn changed_settings(
    clusters: &Clusters,
    topic: &str,
    source: &Configs,
    target: &Configs,
) -> BTreeMap<String, ConfigChange> {
    let own = ConfigResource::new(ConfigKind::Topic, topic).own_source();
    let mut changes = BTreeMap::new();
    for (key, entry) in
        source.iter().filter(|(key, _)| !LOCAL_PREFIXES.iter().any(|prefix| key.starts_with(prefix)))
    {
        let Some(value) = &entry.value else { continue };
        match target.get(key) {
            None if entry.source == own => {
                clusters.warn_once(format!("{topic}: the target has no setting {key}"))
            }
            Some(copy)
                if copy.value != entry.value
                    && (entry.source == own || INHERITED_KEYS.contains(&key.as_str())) =>
            {
                changes.insert(key.clone(), ConfigChange::Set(value.clone()));
            }
            Some(copy) if copy.value != entry.value && copy.source == own => {
                changes.insert(key.clone(), ConfigChange::Delete);
            }
            _ => {}
        }
    }
    changes
}

async fn read_configs(
    clusters: &Clusters,
    admin: &Admin,
    topics: impl Iterator<Item = &String>,
) -> Result<BTreeMap<String, Configs>, Error> {
    let resources: Vec<_> = topics.map(|name| ConfigResource::new(ConfigKind::Topic, name)).collect();
    let mut configs = BTreeMap::new();
    for (resource, result) in admin.describe_configs(resources).await?.0 {
        match result {
            Ok(entries) => _ = configs.insert(resource.name, entries),
            // The topic has just been created or deleted.
            Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {}
            Err(error) => clusters.warn_once(format!(
                "{} is not copied, because its settings cannot be read: {error}",
                resource.name
            )),
        }
    }
    Ok(configs)
}

fn layout(
    topics: &Topics,
    existing: &Topics,
    configs: &BTreeMap<String, Configs>,
    configured: &BTreeSet<String>,
) -> Layout {
    let mut layout = Layout::new();
    for (name, configs) in configs {
        let policy = configs.get("cleanup.policy").and_then(|entry| entry.value.as_deref());
        for partition in &topics[name].partitions {
            let copy = existing.get(name).filter(|copy| copy.partitions.len() as i32 > partition.partition);
            let source = SourcePartition {
                source_id: id_of(&topics[name]),
                target_id: copy.map_or(Uuid::ZERO, id_of),
                leader: partition.leader,
                is_compacted: policy.is_some_and(|policy| policy.contains("compact")),
                is_configured: configured.contains(name),
            };
            layout.insert(TopicPartition::new(name, partition.partition), source);
        }
    }
    layout
}

/// Topics have no ids before Kafka 2.8.
fn id_of(topic: &TopicDescription) -> Uuid {
    Uuid::parse(&topic.id).unwrap_or(Uuid::ZERO)
}
