//! Creates, opens and deletes this node's partitions, and sets their roles, according to the metadata.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use klamm_cluster::config::TopicConfig;
use klamm_cluster::controller::is_internal;
use klamm_cluster::image::{MetadataImage, PartitionImage, TopicImage};
use klamm_protocol::ids::{LeaderEpoch, PartitionIndex, TopicId, Uuid};
use klamm_replication::leader::{Assignment, UnjoinedReplicas};

use super::Applier;
use klamm_host::Pool;
use klamm_storage::log_dirs::{DeletedReplica, PartitionSpec};
use klamm_storage::partition::registry::{LocalReplica, Topic, TopicIndex};
use klamm_storage::partition::{FlushPolicy, Partition, ReplicationRole, Role, membership};

type OpenedReplicas = BTreeMap<(TopicId, PartitionIndex), LocalReplica>;

impl Applier {
    pub(super) async fn create_topics(
        &self,
        image: &MetadataImage,
        index: &mut TopicIndex,
        topics: &[&TopicImage],
    ) {
        let mut specs = Vec::new();
        for topic in topics {
            let config = self.topic_config(image, &topic.name);
            for (partition, state) in &topic.partitions {
                if state.replicas.contains(&self.node) {
                    specs.push(self.partition_spec(topic, *partition, state, &config));
                }
            }
        }

        let mut opened = self.open(specs).await;
        for topic in topics {
            let take_replica =
                |index: &PartitionIndex| opened.remove(&(topic.id, *index)).unwrap_or_default();
            let partitions = topic.partitions.keys().map(take_replica).collect();
            index.insert(Arc::new(Topic {
                name: topic.name.clone(),
                id: topic.id,
                is_internal: is_internal(&topic.name),
                config: ArcSwap::from_pointee(self.topic_config(image, &topic.name)),
                partitions: ArcSwap::from_pointee(partitions),
                headers_sampled_at_ms: 0.into(),
            }));
        }
    }

    /// Applies the new roles of the open partitions that stay on this node, as a single change, and removes those
    /// partitions from `changed`.
    pub(super) async fn update_roles(
        &self,
        image: &MetadataImage,
        index: &TopicIndex,
        changed: &mut BTreeMap<TopicId, Vec<PartitionIndex>>,
    ) {
        let mut updates = Vec::new();
        for (id, indexes) in changed {
            let Some(topic) = index.by_id(*id) else { continue };
            let replicas = topic.partitions.load();
            indexes.retain(|index| {
                if let Some(state) = image.partition(*id, *index)
                    && state.replicas.contains(&self.node)
                    && let Some(LocalReplica::Open(partition)) =
                        to_position(*index).and_then(|position| replicas.get(position))
                    && !partition.is_offline()
                {
                    updates.push((partition.clone(), state));
                    return false;
                }
                true
            });
        }
        if updates.is_empty() {
            return;
        }

        let change = self.published.replicated_partitions.begin_change();
        for (partition, state) in &updates {
            let role = self.role(state);
            let replication_role = role.replication_role();
            partition.update_role(&self.host, role).await;
            change.set(partition, replication_role);
        }
        drop(change);

        // The coordinators load their partitions next, so a leader with a lost end cannot wait for the replicas' task.
        let held = updates.iter().filter(|(partition, _)| partition.has_lost_end() && partition.is_leader());
        join_all(held.map(|(partition, _)| self.dirs.settle_end(&self.host, partition))).await;
    }

    /// Opens and deletes the partitions of an existing topic that [`Self::update_roles`] has left in `changed`.
    pub(super) async fn update_partitions(
        &self,
        topic: &Arc<Topic>,
        image: &TopicImage,
        changed: &[PartitionIndex],
    ) {
        let mut partitions = Vec::clone(&topic.partitions.load());
        partitions.resize(image.partitions.len().max(partitions.len()), LocalReplica::NotHosted);
        let config = TopicConfig::clone(&topic.config.load());

        let mut specs = Vec::new();
        let mut removed = Vec::new();
        for index in changed {
            let (Some(state), Some(position)) = (image.partitions.get(index), to_position(*index)) else {
                continue;
            };
            let is_assigned = state.replicas.contains(&self.node);
            match &partitions[position] {
                _ if is_assigned => specs.push(self.partition_spec(image, *index, state, &config)),
                LocalReplica::NotHosted => {}
                _ => removed.push((
                    topic.clone(),
                    *index,
                    std::mem::replace(&mut partitions[position], LocalReplica::NotHosted),
                )),
            }
        }

        if !removed.is_empty() {
            // Unpublish the partitions first, so that no request finds them while their files are deleted.
            topic.partitions.store(Arc::new(partitions.clone()));
            self.delete(removed).await;
        }

        for ((_, index), partition) in self.open(specs).await {
            if let Some(position) = to_position(index) {
                partitions[position] = partition;
            }
        }
        topic.partitions.store(Arc::new(partitions));
    }

    /// Reopens a partition that was closed for a move between log directories, in its current location.
    pub(super) async fn reopen(&self, topic: &Topic, image: &TopicImage, index: PartitionIndex) {
        let Some(state) = image.partitions.get(&index).filter(|state| state.replicas.contains(&self.node))
        else {
            // The partition was reassigned to other brokers during the move.
            self.dirs.forget_unopened(topic.id, index);
            return;
        };
        if topic.replica(index).is_ok_and(|partition| !partition.is_closed()) {
            // A metadata change has already reopened the partition.
            return;
        }
        let config = TopicConfig::clone(&topic.config.load());
        let mut opened = self.open(vec![self.partition_spec(image, index, state, &config)]).await;
        let mut partitions = Vec::clone(&topic.partitions.load());
        if let Some(replica) = to_position(index).and_then(|position| partitions.get_mut(position)) {
            let reopened = opened.remove(&(topic.id, index)).unwrap_or_default();
            if let (Some(closed), Some(reopened)) = (replica.open(), reopened.open()) {
                reopened.continue_from(closed, self.host.mono());
            }
            *replica = reopened;
        }
        topic.partitions.store(Arc::new(partitions));
    }

    fn role(&self, state: &PartitionImage) -> Role {
        let PartitionImage { leader_epoch, partition_epoch, .. } = *state;
        let replicas = state.replicas.clone();
        let isr = state.isr.clone();
        let lag_ms_max = self.published.layers.load().integer("replica.lag.time.max.ms").unwrap_or(0);
        let has_joined = |node| {
            state.isr.contains(node) || state.elr.contains(node) || state.last_known_elr.contains(node)
        };
        let unjoined = UnjoinedReplicas { partition_epoch, count: state.adding_replicas.len() };
        Role {
            unjoined: (!state.adding_replicas.iter().any(has_joined)).then_some(unjoined),
            membership: membership(self.node, state),
            node: self.node,
            leader: state.leader,
            assignment: Assignment { leader_epoch, partition_epoch, replicas, isr },
            lag_ms_max: u64::try_from(lag_ms_max).unwrap_or(0),
            since: self.host.mono(),
        }
    }

    fn partition_spec(
        &self,
        topic: &TopicImage,
        index: PartitionIndex,
        state: &PartitionImage,
        config: &TopicConfig,
    ) -> PartitionSpec {
        let is_new = state.leader_epoch == LeaderEpoch(0) && state.partition_epoch == 0;
        let is_starting = self.published.image.load().is_empty();
        PartitionSpec {
            topic: topic.name.clone(),
            topic_id: topic.id,
            index,
            role: self.role(state),
            directory: state.directory_of(self.node),
            is_new,
            is_starting,
            may_have_archive: !is_new || is_starting || config.remote_restore_from.is_some(),
            config: self.log_config(config),
            flush_policy: FlushPolicy::from(config),
        }
    }

    async fn open(&self, specs: Vec<PartitionSpec>) -> OpenedReplicas {
        if specs.is_empty() {
            return BTreeMap::new();
        }

        let roles: BTreeMap<_, _> =
            specs.iter().map(|spec| ((spec.topic_id, spec.index), spec.role.replication_role())).collect();
        let dirs = self.dirs.clone();
        let host = self.host.clone();
        let opened = self.host.offload(Pool::Flush, move || dirs.open_all(&host, specs)).await;

        let mut local = BTreeMap::new();
        let change = self.published.replicated_partitions.begin_change();
        for (key, partition) in opened {
            if let Some(partition) = &partition {
                change.set(partition, roles[&key]);
            }
            let has_steps =
                |open: &Arc<Partition>| open.has_lost_end() || open.record().aborts_before.is_some();
            if partition.as_ref().is_none_or(|open| open.may_be_damaged() || has_steps(open)) {
                self.has_opened_faulty.set();
            }
            local.insert(key, partition.map_or(LocalReplica::Unopened, LocalReplica::Open));
        }
        local
    }

    /// Deletes the replicas of topics that are no longer published.
    pub(super) async fn delete_topics(&self, topics: &[Arc<Topic>]) {
        let mut removed = Vec::new();
        for topic in topics {
            let replicas = topic.partitions.load();
            let indexes = (0..).map(PartitionIndex);
            removed.extend(
                indexes.zip(replicas.iter()).map(|(index, replica)| (topic.clone(), index, replica.clone())),
            );
        }
        self.delete(removed).await;
    }

    /// Closes replicas that are no longer published, and marks their files for deletion. Role changes wait for this, so it
    /// takes one flush however many replicas there are.
    async fn delete(&self, removed: Vec<(Arc<Topic>, PartitionIndex, LocalReplica)>) {
        if removed.is_empty() {
            return;
        }

        let change = self.published.replicated_partitions.begin_change();
        for partition in removed.iter().filter_map(|(.., replica)| replica.open()) {
            change.set(partition, ReplicationRole::None);
        }
        drop(change);

        let mut closed = Vec::with_capacity(removed.len());
        for (topic, index, replica) in removed {
            let mut log = None;
            // A partition that could not be opened still has files to delete.
            if let Some(partition) = replica.open() {
                log = partition.close(&self.host).await;
                partition.waiters.changed();
            }
            closed.push(DeletedReplica { topic, index, log, unique_id: Uuid(self.host.random()) });
        }

        let dirs = self.dirs.clone();
        self.schedule_removal(self.host.offload(Pool::Flush, move || dirs.mark_deleted(closed)).await);
    }
}

fn to_position(index: PartitionIndex) -> Option<usize> {
    usize::try_from(index.0).ok()
}
