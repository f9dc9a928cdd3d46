//! A snapshot of a cluster's brokers and partitions, as plain values.
//!
//! It is assembled from several responses, and a broker's metadata can lag behind the controller's list of
//! reassignments. A caller therefore checks a partition again before it changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use klamm_balance::{Directory, Disk, Move, StoredReplica};
use klamm_client::admin::{AdminResults, ConfigEntry, ConfigKind, ConfigResource, LogDir};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;

/// The broker setting that keeps new replicas out of log directories.
pub const CORDONED: &str = "cordoned.log.dirs";
/// The setting for the number of replicas that `acks=all` needs.
pub const MIN_ISR: &str = "min.insync.replicas";
/// The number of topics or partitions that one message names.
pub const NAMES_SHOWN_MAX: usize = 10;

/// The brokers and partitions of a cluster.
#[derive(Clone, Default)]
#[allow(missing_docs, reason = "the other fields have Kafka's names")]
pub struct ClusterState {
    /// The registered brokers, and any other broker that hosts a replica.
    pub brokers: BTreeMap<i32, BrokerState>,
    pub partitions: BTreeMap<TopicPartition, PartitionState>,
}

/// A broker and its log directories.
#[derive(Clone, Default)]
#[allow(missing_docs, reason = "the other fields have Kafka's names")]
pub struct BrokerState {
    pub host: String,
    pub rack: Option<String>,
    pub is_alive: bool,
    pub is_unregistered: bool,
    pub is_cordoned: bool,
    pub disk: Option<Disk>,
    pub online_dirs: Vec<Directory>,
    /// The number of replicas that are being copied to another of the broker's log directories.
    pub future_replica_count: usize,
    pub offline_dirs: Vec<String>,
    /// The size of each replica, or `None` if the broker did not describe its log directories.
    pub sizes: Option<BTreeMap<TopicPartition, u64>>,
}

/// The replicas of a partition.
#[derive(Clone, Default)]
#[allow(missing_docs, reason = "the other fields have Kafka's names")]
pub struct PartitionState {
    /// During a reassignment, this has both the old and the new replicas.
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
    pub leader: Option<i32>,
    pub adding: Vec<i32>,
    pub removing: Vec<i32>,
}

impl PartitionState {
    /// Returns whether a reassignment is running.
    pub fn is_moving(&self) -> bool {
        !self.adding.is_empty() || !self.removing.is_empty()
    }

    /// Returns the replicas without those that a reassignment is adding.
    pub fn original(&self) -> Vec<i32> {
        self.replicas.iter().copied().filter(|id| !self.adding.contains(id)).collect()
    }

    /// Returns the replicas that remain once a running reassignment has finished.
    pub fn target(&self) -> Vec<i32> {
        self.replicas.iter().copied().filter(|id| !self.removing.contains(id)).collect()
    }
}

impl ClusterState {
    /// Fetches the state. This needs Describe on the cluster, and a quorum with a leader.
    pub async fn fetch(admin: &Admin) -> Result<Self, Error> {
        let mut state = Self { brokers: fetch_brokers(admin).await?, partitions: BTreeMap::new() };
        let lists_fenced = state.add_fenced_brokers(admin).await?;
        state.add_broker_details(admin).await;

        // A move that starts or ends while the topics are listed must not look like a higher replication factor.
        let mut reassignments = admin.list_reassignments().await?;
        let topics = admin.list_topics().await?;
        reassignments.extend(admin.list_reassignments().await?);

        for (name, description) in
            topics.into_values().flat_map(|topic| topic.topic_partitions().zip(topic.partitions))
        {
            let mut partition = PartitionState {
                replicas: description.replicas,
                isr: description.isr,
                leader: description.leader,
                ..Default::default()
            };
            if let Some(reassignment) = reassignments.remove(&name) {
                partition.replicas = reassignment.replicas;
                partition.adding = reassignment.adding;
                partition.removing = reassignment.removing;
            }

            for id in &partition.replicas {
                state
                    .brokers
                    .entry(*id)
                    .or_insert_with(|| BrokerState { is_unregistered: lists_fenced, ..Default::default() });
            }
            state.partitions.insert(name, partition);
        }
        Ok(state)
    }

    /// Returns `false` if the cluster is too old to list its fenced brokers.
    async fn add_fenced_brokers(&mut self, admin: &Admin) -> Result<bool, Error> {
        let registered = match admin.registered_brokers().await {
            Err(Error::Unsupported { .. }) => return Ok(false),
            registered => registered?,
        };
        for registration in registered {
            let broker = self.brokers.entry(registration.broker.id).or_default();
            broker.rack = registration.broker.rack;
            broker.is_alive &= !registration.is_fenced;
        }
        Ok(true)
    }

    /// Adds the disks and cordons of the brokers that respond.
    async fn add_broker_details(&mut self, admin: &Admin) {
        let resource = |id| ConfigResource::new(ConfigKind::Broker, id);
        let resources = self.alive_brokers().map(resource).collect();
        let (dirs, configs) =
            tokio::join!(admin.describe_log_dirs(), admin.describe_config_keys(resources, &[CORDONED]));
        let dirs = dirs.map(|results| results.successes()).unwrap_or_default();
        let configs = configs.map(|results| results.successes()).unwrap_or_default();
        for (id, broker) in &mut self.brokers {
            let cordons =
                configs.get(&resource(*id)).and_then(|entries| entries.get(CORDONED)?.value.as_deref());
            let is_listed = |path: &str| {
                cordons
                    .is_some_and(|list| list.split(',').any(|item| Path::new(item.trim()) == Path::new(path)))
            };
            broker.is_cordoned = is_listed("*");
            let Some(dirs) = dirs.get(id) else { continue };
            broker.is_cordoned |= !dirs.is_empty() && dirs.iter().all(|dir| is_listed(&dir.path));

            let online = dirs.iter().filter(|dir| dir.error.is_none());
            broker.online_dirs =
                online.map(|dir| directory(dir, is_listed("*") || is_listed(&dir.path))).collect();
            broker.future_replica_count =
                dirs.iter().flat_map(|dir| dir.replicas.values()).filter(|replica| replica.is_future).count();
            // A cordoned directory is often a full one, and it receives no replicas.
            let usable = broker.online_dirs.iter().filter(|dir| broker.is_cordoned || !dir.is_cordoned);
            broker.disk = Disk::of_directories(&Vec::from_iter(usable.filter_map(|dir| dir.disk)));
            broker.offline_dirs =
                dirs.iter().filter(|dir| dir.error.is_some()).map(|dir| dir.path.clone()).collect();
            let replicas =
                dirs.iter().flat_map(|dir| &dir.replicas).filter(|(_, replica)| !replica.is_future);
            let sizes = replicas
                .map(|(name, replica)| (name.clone(), u64::try_from(replica.size_bytes).unwrap_or(0)));
            broker.sizes = Some(sizes.collect_ordered());
        }
    }

    /// Returns the IDs of the brokers that are not fenced.
    pub fn alive_brokers(&self) -> impl Iterator<Item = i32> {
        self.brokers.iter().filter(|(_, broker)| broker.is_alive).map(|(id, _)| *id)
    }

    /// Returns whether the broker is registered and not fenced.
    pub fn is_alive(&self, id: i32) -> bool {
        self.brokers.get(&id).is_some_and(|broker| broker.is_alive)
    }

    /// Returns whether the broker has described its log directories.
    pub fn is_described(&self, id: i32) -> bool {
        self.brokers.get(&id).is_some_and(|broker| broker.sizes.is_some())
    }

    /// Returns the number of replicas that are moving between log directories.
    pub fn future_replica_count(&self) -> usize {
        self.brokers.values().map(|broker| broker.future_replica_count).sum()
    }

    /// Fails unless `id` is a broker or one of `controllers`.
    pub fn require_node(&self, id: i32, controllers: &[i32]) -> Result<(), Error> {
        let known: BTreeSet<_> = self.brokers.keys().chain(controllers).collect_ordered();
        if !known.contains(&id) {
            let known = id_list(known.into_iter().copied());
            return Err(Error::Invalid(format!("node {id} does not exist; choose one of {known}")));
        }
        Ok(())
    }

    /// Returns the topics that the log directories list, but the metadata does not.
    pub(super) fn unlisted_topics(&self) -> BTreeSet<&str> {
        let names = self.brokers.values().flat_map(|broker| broker.sizes.iter().flat_map(BTreeMap::keys));
        names.filter(|name| !self.partitions.contains_key(name)).map(|name| &*name.topic).collect_ordered()
    }

    /// Returns why the partitions of `node` are not all known, if that is so. Metadata omits the topics that the user may
    /// not describe, but the log directories list them. If the node is down, any such topic may be on it.
    pub fn hidden_partition(&self, node: i32) -> Option<String> {
        let is_described = self.brokers.get(&node)?.sizes.is_some();
        let searched = self.brokers.iter().filter(|(id, _)| **id == node || !is_described);
        let mut names = searched.flat_map(|(_, broker)| broker.sizes.iter().flat_map(BTreeMap::keys));
        let name = names.find(|name| !self.partitions.contains_key(name))?;
        Some(format!(
            "{name} is on disk but not in the metadata; this command needs Describe on every topic, or must be run again \
             if that topic was just deleted"
        ))
    }

    /// Returns the size of a replica, if its broker has reported it.
    pub fn replica_size(&self, name: &TopicPartition, broker: i32) -> Option<u64> {
        self.brokers.get(&broker)?.sizes.as_ref()?.get(name).copied()
    }

    /// Returns the size of the partition on its leader, or 0 if that is unknown.
    pub fn size(&self, name: &TopicPartition) -> u64 {
        self.partitions
            .get(name)
            .and_then(|partition| self.replica_size(name, partition.leader?))
            .unwrap_or(0)
    }

    /// Returns whether the controller has finished this move, but the metadata still lists both its old and its new
    /// replicas.
    pub fn lags_behind(&self, finished: &Move) -> bool {
        let Some(partition) = self.partitions.get(&partition_of(finished)) else { return false };
        !partition.is_moving()
            && partition.replicas.len() > finished.from.len().max(finished.to.len())
            && finished.from.iter().chain(&finished.to).all(|id| partition.replicas.contains(id))
    }

    /// Returns the running reassignments.
    pub fn running_moves(&self) -> Vec<Move> {
        let moving = self.partitions.iter().filter(|(_, partition)| partition.is_moving());
        let moves = moving.map(|(name, partition)| Move {
            topic: name.topic.to_string(),
            index: name.partition,
            from: partition.original(),
            to: partition.target(),
            leader: partition.leader,
            size_bytes: self.size(name),
        });
        moves.collect()
    }
}

async fn fetch_brokers(admin: &Admin) -> Result<BTreeMap<i32, BrokerState>, Error> {
    let alive = admin.describe_cluster().await?.brokers.into_iter();
    Ok(alive
        .map(|broker| {
            (
                broker.id,
                BrokerState { host: broker.host, rack: broker.rack, is_alive: true, ..Default::default() },
            )
        })
        .collect_ordered())
}

fn directory(dir: &LogDir, is_cordoned: bool) -> Directory {
    let bytes = |count: i64| u64::try_from(count).unwrap_or(0);
    let disk = dir.total_bytes.zip(dir.usable_bytes).map(|(total, usable)| Disk {
        capacity_bytes: bytes(total),
        used_bytes: bytes(total).saturating_sub(bytes(usable)),
    });
    let current = dir.replicas.iter().filter(|(_, replica)| !replica.is_future);
    let replicas = current.map(|(name, replica)| StoredReplica {
        topic: name.topic.to_string(),
        index: name.partition,
        size_bytes: bytes(replica.size_bytes),
    });
    Directory { path: dir.path.clone(), is_cordoned, disk, replicas: replicas.collect() }
}

/// Returns these settings of each live broker. A broker omits the settings that it does not know.
pub async fn settings_by_broker(
    admin: &Admin,
    keys: &[&str],
) -> Result<AdminResults<ConfigResource, BTreeMap<String, ConfigEntry>>, Error> {
    let brokers = admin.list_config_resources(ConfigKind::Broker).await?;
    admin.describe_config_keys(brokers, keys).await
}

/// Returns these settings of one broker.
pub async fn broker_settings(
    admin: &Admin,
    id: i32,
    keys: &[&str],
) -> Result<BTreeMap<String, ConfigEntry>, Error> {
    admin.describe_config_keys(vec![ConfigResource::new(ConfigKind::Broker, id)], keys).await?.one()
}

/// Returns the `min.insync.replicas` of the topics for which it can be read.
pub async fn min_isrs(admin: &Admin, topics: BTreeSet<&str>) -> Result<BTreeMap<String, usize>, Error> {
    let resources = topics.into_iter().map(|topic| ConfigResource::new(ConfigKind::Topic, topic)).collect();
    let configs = admin.describe_config_keys(resources, &[MIN_ISR]).await?.successes().into_iter();
    Ok(configs
        .filter_map(|(resource, entries)| Some((resource.name, number(entries.get(MIN_ISR)?)?)))
        .collect_ordered())
}

/// Parses the value of a setting.
pub fn number<T: std::str::FromStr>(entry: &ConfigEntry) -> Option<T> {
    entry.value.as_ref()?.parse().ok()
}

/// Returns the partition that moves.
pub fn partition_of(reassignment: &Move) -> TopicPartition {
    TopicPartition::new(&reassignment.topic, reassignment.index)
}

/// Joins node IDs with commas.
pub fn id_list(ids: impl IntoIterator<Item = i32>) -> String {
    Vec::from_iter(ids.into_iter().map(|id| id.to_string())).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_lags_while_it_lists_the_replicas_of_a_finished_move() {
        let finished = Move {
            topic: "t".into(),
            index: 0,
            from: vec![1, 4],
            to: vec![1, 3],
            leader: None,
            size_bytes: 0,
        };
        let lags = |replicas: &[i32], adding: &[i32]| {
            let partition =
                PartitionState { replicas: replicas.to_vec(), adding: adding.to_vec(), ..Default::default() };
            let mut cluster = ClusterState::default();
            cluster.partitions.insert(partition_of(&finished), partition);
            cluster.lags_behind(&finished)
        };
        assert!(lags(&[1, 3, 4], &[]));
        assert!(!lags(&[1, 3, 4], &[3]), "the move is running");
        assert!(!lags(&[1, 3], &[]), "the move has finished");
        assert!(!lags(&[1, 4], &[]), "the move was cancelled");
    }
}
