//! Hosts the coordinators. Each partition of an internal topic that this broker leads has a shard with one
//! state machine.
//!
//! The host handles partitions, commits, timers and loading. The state machines in [`klamm_coordinator`] know
//! what the records mean for groups, transactions and share state. The host does not decode requests, which
//! the handlers do, and it does not replicate.
//!
//! **Invariants:** there is one shard per partition. As in Kafka, a group belongs to the shard that its ID
//! hashes to.

mod commits;
mod effects;
#[cfg(test)]
mod full_disk;
mod loader;
mod shard;
mod stored;
#[cfg(test)]
mod stress;
mod timers;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use klamm_cluster::config::{ConfigLayers, ConfigValue, TopicConfig};
use klamm_cluster::image::{MetadataDelta, MetadataImage};
use klamm_coordinator::contract::{Coordinator, CoordinatorRequest, Stored};
use klamm_coordinator::group::GroupCoordinator;
use klamm_coordinator::share_state::ShareCoordinator;
use klamm_coordinator::transaction::TransactionCoordinator;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::records::{Attributes, Codec};
use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use effects::EffectQueue;
pub(crate) use shard::Shard;

use klamm_host::Host;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::{LocalReplica, TopicIndex};

/// The topic that stores groups and their offsets.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The topic that stores transactional IDs and their transactions.
pub(crate) const TRANSACTION_STATE_TOPIC: &str = "__transaction_state";
/// The topic that stores the progress of share groups in their partitions.
pub(crate) const SHARE_STATE_TOPIC: &str = "__share_group_state";

/// The setting that lists the partitions, as `TOPIC-INDEX`, whose coordinators skip unreadable records while
/// loading.
const SKIP_CORRUPT: &str = "klamm.coordinator.load.skip.corrupt";

/// The group coordinator of this broker.
pub(crate) type GroupCoordinators = Coordinators<GroupCoordinator>;
/// The transaction coordinator of this broker.
pub(crate) type TransactionCoordinators = Coordinators<TransactionCoordinator>;
/// The share coordinator of this broker.
pub(crate) type ShareCoordinators = Coordinators<ShareCoordinator>;

/// Returns `transaction.partition.verification.enable`. The log and the code that requests verification must
/// agree on it, so both use this function.
pub(crate) fn are_transactions_verified(layers: &ConfigLayers) -> bool {
    layers.value("transaction.partition.verification.enable") != Some(ConfigValue::Boolean(false))
}

/// The coordinators of this broker.
pub(crate) struct BrokerCoordinators {
    pub(crate) groups: GroupCoordinators,
    pub(crate) transactions: TransactionCoordinators,
    pub(crate) shares: ShareCoordinators,
}

impl BrokerCoordinators {
    /// Applies newly published metadata to all coordinators.
    pub(crate) fn apply_metadata(
        &self,
        topics: &TopicIndex,
        layers: &ConfigLayers,
        delta: &Arc<MetadataDelta>,
    ) {
        self.groups.apply_metadata(topics, layers, delta);
        self.transactions.apply_metadata(topics, layers, delta);
        self.shares.apply_metadata(topics, layers, delta);
    }

    /// Returns the partitions that cannot be loaded, each with the reason.
    pub(crate) fn load_failures(&self) -> Vec<(Arc<Partition>, Arc<String>)> {
        [self.groups.load_failures(), self.transactions.load_failures(), self.shares.load_failures()].concat()
    }

    /// Fails the responses that have waited `timeout_ms` for the other replicas.
    pub(crate) fn time_out(&self, now: MonoMs, timeout_ms: u64) {
        self.groups.time_out(now, timeout_ms);
        self.transactions.time_out(now, timeout_ms);
        self.shares.time_out(now, timeout_ms);
    }

    /// Stops all coordinators and releases every request that waits for a deferred response.
    pub(crate) fn stop(&self) {
        self.groups.stop();
        self.transactions.stop();
        self.shares.stop();
    }
}

/// The reason why a coordinator cannot respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CoordinatorUnavailable {
    /// Its partition is being loaded.
    #[error("the coordinator is loading")]
    Loading,
    /// This broker does not lead the partition, or the records could not be written.
    #[error("this broker is not the coordinator")]
    NotCoordinator,
    /// The records do not fit into one batch of the partition. The change was not applied.
    #[error("the records are too large for one batch of the coordinator's partition")]
    TooLarge,
    /// Too few replicas are in sync, or they did not replicate the records in time. The change may still take
    /// effect.
    #[error("the coordinator's records cannot be replicated")]
    NotReplicated,
}

impl CoordinatorUnavailable {
    pub(crate) fn error_code(self) -> ErrorCode {
        match self {
            Self::Loading => ErrorCode::CoordinatorLoadInProgress,
            Self::NotCoordinator => ErrorCode::NotCoordinator,
            Self::NotReplicated => ErrorCode::CoordinatorNotAvailable,
            // Kafka's coordinator returns this error when its log rejects a batch.
            Self::TooLarge => ErrorCode::UnknownServerError,
        }
    }
}

/// The state that all shards of one kind of coordinator share.
struct ShardShared<C: Coordinator> {
    host: Host,
    image: Arc<ArcSwap<MetadataImage>>,
    settings: ArcSwap<C::Settings>,
    effects: Arc<EffectQueue<C::Effect>>,
    stored: Arc<stored::StoredTotal>,
    codec: Codec,
    load_buffer_bytes: u32,
    /// The largest batch that the topic accepts.
    batch_bytes_max: AtomicUsize,
    /// The partitions that skip unreadable records while loading. See [`SKIP_CORRUPT`].
    skip_corrupt_partitions: ArcSwap<Vec<String>>,
}

/// The internal topic in which one kind of state machine stores its records.
pub(crate) struct InternalTopic {
    topic: &'static str,
    codec: Codec,
    load_buffer_bytes: u32,
}

impl InternalTopic {
    pub(crate) fn for_groups(layers: &ConfigLayers) -> Self {
        let codec = codec(layers, "offsets.topic.compression.codec");
        Self {
            topic: OFFSETS_TOPIC,
            codec,
            load_buffer_bytes: buffer_bytes(layers, "offsets.load.buffer.size"),
        }
    }

    pub(crate) fn for_transactions(layers: &ConfigLayers) -> Self {
        let load_buffer_bytes = buffer_bytes(layers, "transaction.state.log.load.buffer.size");
        Self { topic: TRANSACTION_STATE_TOPIC, codec: Codec::None, load_buffer_bytes }
    }

    pub(crate) fn for_shares(layers: &ConfigLayers) -> Self {
        Self {
            topic: SHARE_STATE_TOPIC,
            codec: codec(layers, "share.coordinator.state.topic.compression.codec"),
            load_buffer_bytes: buffer_bytes(layers, "share.coordinator.load.buffer.size"),
        }
    }
}

/// Reads a codec setting. Codecs are numbered as in a batch's attributes.
fn codec(layers: &ConfigLayers, name: &str) -> Codec {
    let codec = i16::try_from(layers.integer(name).unwrap_or(0)).map(Attributes);
    codec.ok().and_then(|attributes| attributes.compression().ok()).unwrap_or_default()
}

fn buffer_bytes(layers: &ConfigLayers, name: &str) -> u32 {
    u32::try_from(layers.integer(name).unwrap_or(0)).unwrap_or(u32::MAX)
}

/// The shards by partition index, with `None` for a partition that this broker does not lead.
type Shards<C> = Vec<Option<Arc<Shard<C>>>>;

/// All shards of one internal topic.
pub(crate) struct Coordinators<C: Coordinator> {
    topic: &'static str,
    shared: Arc<ShardShared<C>>,
    /// Indexed by partition. Only the task that applies metadata writes it.
    shards: ArcSwap<Shards<C>>,
    /// The partitions from which `shards` was built.
    partitions: ArcSwapOption<Vec<LocalReplica>>,
    stop: watch::Sender<bool>,
}

impl<C: Coordinator + Default> Coordinators<C>
where
    C::Settings: for<'a> From<&'a ConfigLayers>,
{
    pub(crate) fn new(
        host: Host,
        internal_topic: &InternalTopic,
        image: Arc<ArcSwap<MetadataImage>>,
        layers: &ConfigLayers,
    ) -> Self {
        let settings = ArcSwap::from_pointee(C::Settings::from(layers));
        let InternalTopic { topic, codec, load_buffer_bytes } = *internal_topic;
        let effects = Arc::new(EffectQueue::new());
        let batch_bytes_max = AtomicUsize::new(batch_bytes_max(&TopicConfig::default()));
        let shared = Arc::new(ShardShared {
            stored: Arc::default(),
            host,
            image,
            settings,
            effects,
            codec,
            load_buffer_bytes,
            batch_bytes_max,
            skip_corrupt_partitions: ArcSwap::from_pointee(skip_corrupt_partitions(layers)),
        });

        Self {
            topic,
            shared,
            shards: ArcSwap::default(),
            partitions: ArcSwapOption::default(),
            stop: watch::channel(false).0,
        }
    }

    /// Applies newly published metadata. Starts shards for new partitions, closes the shards of removed ones,
    /// and passes the delta to all shards.
    fn apply_metadata(&self, topics: &TopicIndex, layers: &ConfigLayers, delta: &Arc<MetadataDelta>) {
        if !delta.configs_changed.is_empty() {
            self.shared.settings.store(Arc::new(C::Settings::from(layers)));
            self.shared.skip_corrupt_partitions.store(Arc::new(skip_corrupt_partitions(layers)));
        }

        let topic = topics.by_name(self.topic);
        if let Some(topic) = topic {
            let bytes_max = batch_bytes_max(&topic.config.load());
            self.shared.batch_bytes_max.store(bytes_max, Ordering::Relaxed);
        }

        let partitions = topic.map(|topic| topic.partitions.load_full());
        let previous = self.partitions.swap(partitions.clone());
        if previous.as_ref().map(Arc::as_ptr) != partitions.as_ref().map(Arc::as_ptr) {
            self.update_shards(partitions.as_deref().map_or(&[], Vec::as_slice));
        }

        if !delta.is_empty() {
            for shard in self.all() {
                shard.apply_metadata(delta.clone());
            }
        }
    }

    fn update_shards(&self, partitions: &[LocalReplica]) {
        let before = self.shards.load_full();
        let existing_shard = |index: usize, partition: &Arc<Partition>| {
            let shard = before.get(index)?.as_ref()?;
            Arc::ptr_eq(partition, &shard.partition).then(|| shard.clone())
        };
        let shards: Shards<C> = partitions
            .iter()
            .enumerate()
            .map(|(index, partition)| {
                let partition = partition.open().filter(|partition| partition.is_leader())?;
                Some(existing_shard(index, partition).unwrap_or_else(|| {
                    Shard::start(self.shared.clone(), partition.clone(), self.stop.subscribe())
                }))
            })
            .collect();

        for (index, shard) in before.iter().enumerate() {
            let current = shards.get(index).and_then(Option::as_ref);
            if let Some(old) = shard
                && !current.is_some_and(|current| Arc::ptr_eq(current, old))
            {
                old.close();
            }
        }
        self.shards.store(Arc::new(shards));
    }

    /// Sends `request` to the coordinator of `key`. Returns its response, or the error code that explains why
    /// there is none.
    pub(crate) async fn call<A>(&self, key: &str, request: CoordinatorRequest<C, A>) -> Result<A, ErrorCode> {
        let shard = self.shard_for_key(key).ok_or(ErrorCode::NotCoordinator)?;
        shard.call(request).await.map_err(CoordinatorUnavailable::error_code)
    }

    /// Returns the shard that `key` belongs to, if this broker leads its partition.
    pub(crate) fn shard_for_key(&self, key: &str) -> Option<Arc<Shard<C>>> {
        self.shard_for_partition(self.partition_for_key(key)?)
    }

    /// Returns the shard of `partition`, if this broker leads it.
    pub(crate) fn shard_for_partition(&self, partition: PartitionIndex) -> Option<Arc<Shard<C>>> {
        self.shards.load().get(usize::try_from(partition.0).ok()?)?.clone()
    }

    /// Returns all shards.
    pub(crate) fn all(&self) -> Vec<Arc<Shard<C>>> {
        self.shards.load().iter().flatten().cloned().collect()
    }

    /// Returns the partition that `key` belongs to, or `None` if the topic does not exist yet.
    pub(crate) fn partition_for_key(&self, key: &str) -> Option<PartitionIndex> {
        let image = self.shared.image.load();
        let count = i32::try_from(image.topic_by_name(self.topic)?.partitions.len()).ok()?;
        (count > 0).then(|| PartitionIndex(non_negative_java_hash(key) % count))
    }

    /// Returns the leader of the partition that `key` belongs to, according to the metadata.
    pub(crate) fn leader_for_key(&self, key: &str) -> Option<NodeId> {
        let partition = self.partition_for_key(key)?;
        let image = self.shared.image.load();
        Some(image.topic_by_name(self.topic)?.partitions.get(&partition)?.leader)
    }

    /// Returns the queue of effects that the state machines have requested.
    pub(crate) fn effects(&self) -> &EffectQueue<C::Effect> {
        &self.shared.effects
    }

    /// Returns the size of the state in all shards.
    pub(crate) fn stored(&self) -> Stored {
        self.shared.stored.get()
    }

    /// Returns the current settings.
    pub(crate) fn settings(&self) -> Arc<C::Settings> {
        self.shared.settings.load_full()
    }

    fn load_failures(&self) -> Vec<(Arc<Partition>, Arc<String>)> {
        let failure =
            |shard: &Arc<Shard<C>>| Some((shard.partition.clone(), shard.load_failure.load_full()?));
        self.shards.load().iter().flatten().filter_map(failure).collect()
    }

    fn time_out(&self, now: MonoMs, timeout_ms: u64) {
        for shard in self.shards.load().iter().flatten() {
            shard.time_out(now, timeout_ms);
        }
    }

    fn stop(&self) {
        let _ = self.stop.send(true);
        for shard in self.all() {
            shard.close();
        }
    }
}

fn skip_corrupt_partitions(layers: &ConfigLayers) -> Vec<String> {
    match layers.value(SKIP_CORRUPT) {
        Some(ConfigValue::List(partitions)) => partitions,
        _ => Vec::new(),
    }
}

fn batch_bytes_max(config: &TopicConfig) -> usize {
    usize::try_from(config.max_message_bytes.min(config.segment_bytes)).unwrap_or(0)
}

/// Java's `String.hashCode`, made non-negative in the same way as by Kafka's `Utils.abs`.
fn non_negative_java_hash(text: &str) -> i32 {
    let hash =
        text.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    if hash == i32::MIN { 0 } else { hash.abs() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_ids_hash_as_in_java() {
        assert_eq!(non_negative_java_hash(""), 0);
        assert_eq!(non_negative_java_hash("group"), 98_629_247);
        assert_eq!(non_negative_java_hash("my-consumer-group"), non_negative_java_hash("my-consumer-group"));
        // This string hashes to `i32::MIN`.
        assert_eq!(non_negative_java_hash("polygenelubricants"), 0);
    }
}
