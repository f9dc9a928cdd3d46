//! The coordinator host: every partition of an internal topic that this broker leads, with its machine.
//!
//! It knows partitions, commits, timers and loads; the machines ([`klamm_coordinator`]) know what the
//! records mean: groups, transactions, share state. What it deliberately does not do: decode requests (the handlers
//! do), replicate.
//!
//! **Invariants:** one shard a partition; a group's shard is the one that its id hashes to, as in
//! Kafka.

mod commits;
mod effects;
#[cfg(test)]
mod full_disk;
mod loader;
mod shard;
#[cfg(test)]
mod stress;
mod timers;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use klamm_cluster::config::{ConfigLayers, ConfigValue, TopicConfig};
use klamm_cluster::image::{MetadataDelta, MetadataImage};
use klamm_coordinator::contract::{Coordinator, Question};
use klamm_coordinator::group::GroupCoordinator;
use klamm_coordinator::share_state::ShareCoordinator;
use klamm_coordinator::transaction::TransactionCoordinator;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::records::{Attributes, Codec};
use klamm_protocol::time::{MonoMs, WallMs};
use tokio::sync::watch;

use effects::Effects;
pub(crate) use shard::Shard;

use klamm_host::Host;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::{LocalReplica, TopicIndex};

/// The topic of groups and their offsets.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The topic of transactional ids and their transactions.
pub(crate) const TRANSACTION_STATE_TOPIC: &str = "__transaction_state";
/// The topic of how far share groups are with their partitions.
pub(crate) const SHARE_STATE_TOPIC: &str = "__share_group_state";

/// The key that names partitions, each as `TOPIC-INDEX`, whose coordinators load without what cannot be read.
const SKIP_CORRUPT: &str = "klamm.coordinator.load.skip.corrupt";

/// The group coordinator of this broker.
pub(crate) type GroupCoordinators<H> = Coordinators<H, GroupCoordinator>;
/// The transaction coordinator of this broker.
pub(crate) type TransactionCoordinators<H> = Coordinators<H, TransactionCoordinator>;
/// The share coordinator of this broker.
pub(crate) type ShareCoordinators<H> = Coordinators<H, ShareCoordinator>;

/// `transaction.partition.verification.enable`, as the log and who asks for it must read alike.
pub(crate) fn are_transactions_verified(layers: &ConfigLayers) -> bool {
    layers.value("transaction.partition.verification.enable") != Some(ConfigValue::Boolean(false))
}

/// The coordinators of this broker.
pub(crate) struct BrokerCoordinators<H: Host> {
    pub(crate) groups: GroupCoordinators<H>,
    pub(crate) transactions: TransactionCoordinators<H>,
    pub(crate) shares: ShareCoordinators<H>,
}

impl<H: Host> BrokerCoordinators<H> {
    /// All follow to what was just published.
    pub(crate) fn follow(&self, topics: &TopicIndex, layers: &ConfigLayers, delta: &Arc<MetadataDelta>) {
        self.groups.follow(topics, layers, delta);
        self.transactions.follow(topics, layers, delta);
        self.shares.follow(topics, layers, delta);
    }

    /// Fails the responses that have waited `timeout_ms` for the other replicas.
    pub(crate) fn time_out(&self, now: MonoMs, timeout_ms: u64) {
        self.groups.time_out(now, timeout_ms);
        self.transactions.time_out(now, timeout_ms);
        self.shares.time_out(now, timeout_ms);
    }

    /// Lets everybody go who waits for a later answer.
    pub(crate) fn stop(&self) {
        self.groups.stop();
        self.transactions.stop();
        self.shares.stop();
    }
}

/// Why there is no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unavailable {
    /// Its partition is being loaded.
    #[error("the coordinator is loading")]
    Loading,
    /// Its partition is not here, or what was decided could not be written.
    #[error("the coordinator is not here")]
    Lost,
    /// What was decided is more than its partition takes in one batch; it has not happened.
    #[error("what follows is too large for the coordinator's partition")]
    TooLarge,
    /// Too few replicas are in sync, or they did not replicate the records in time. The change may still take effect.
    #[error("the coordinator's records cannot be replicated")]
    NotReplicated,
}

impl Unavailable {
    pub(crate) fn error_code(self) -> ErrorCode {
        match self {
            Self::Loading => ErrorCode::CoordinatorLoadInProgress,
            Self::Lost => ErrorCode::NotCoordinator,
            Self::NotReplicated => ErrorCode::CoordinatorNotAvailable,
            // What Kafka's coordinator answers for a batch that its log does not take.
            Self::TooLarge => ErrorCode::UnknownServerError,
        }
    }
}

/// What the shards of one kind share.
struct World<H: Host, C: Coordinator> {
    host: H,
    /// Both clocks when it began.
    started: (MonoMs, WallMs),
    image: Arc<ArcSwap<MetadataImage>>,
    settings: ArcSwap<C::Settings>,
    effects: Arc<Effects<C::Effect>>,
    codec: Codec,
    load_buffer_bytes: u32,
    /// What the topic takes in one batch.
    batch_bytes_max: AtomicUsize,
    /// Partitions that load without what cannot be read: [`SKIP_CORRUPT`].
    skips_corrupt: ArcSwap<Vec<String>>,
}

/// The internal topic that a kind of machine keeps its records in.
pub(crate) struct InternalTopic {
    topic: &'static str,
    codec: Codec,
    load_buffer_bytes: u32,
}

impl InternalTopic {
    pub(crate) fn of_groups(layers: &ConfigLayers) -> Self {
        let codec = codec(layers, "offsets.topic.compression.codec");
        Self { topic: OFFSETS_TOPIC, codec, load_buffer_bytes: buffer(layers, "offsets.load.buffer.size") }
    }

    pub(crate) fn of_transactions(layers: &ConfigLayers) -> Self {
        let load_buffer_bytes = buffer(layers, "transaction.state.log.load.buffer.size");
        Self { topic: TRANSACTION_STATE_TOPIC, codec: Codec::None, load_buffer_bytes }
    }

    pub(crate) fn of_shares(layers: &ConfigLayers) -> Self {
        Self {
            topic: SHARE_STATE_TOPIC,
            codec: codec(layers, "share.coordinator.state.topic.compression.codec"),
            load_buffer_bytes: buffer(layers, "share.coordinator.load.buffer.size"),
        }
    }
}

/// Numbered as in a batch's attributes.
fn codec(layers: &ConfigLayers, name: &str) -> Codec {
    let codec = i16::try_from(layers.integer(name).unwrap_or(0)).map(Attributes);
    codec.ok().and_then(|numbered| numbered.compression().ok()).unwrap_or_default()
}

fn buffer(layers: &ConfigLayers, name: &str) -> u32 {
    u32::try_from(layers.integer(name).unwrap_or(0)).unwrap_or(u32::MAX)
}

/// `None` for a partition that is not led here.
type Shards<H, C> = Vec<Option<Arc<Shard<H, C>>>>;

/// All shards of one internal topic.
pub(crate) struct Coordinators<H: Host, C: Coordinator> {
    topic: &'static str,
    world: Arc<World<H, C>>,
    /// By partition; written by who follows the metadata.
    shards: ArcSwap<Shards<H, C>>,
    /// What `shards` are for.
    partitions: ArcSwapOption<Vec<LocalReplica>>,
    stop: watch::Sender<bool>,
}

impl<H: Host, C: Coordinator + Default> Coordinators<H, C>
where
    C::Settings: for<'a> From<&'a ConfigLayers>,
{
    pub(crate) fn new(
        host: H,
        internal_topic: &InternalTopic,
        image: Arc<ArcSwap<MetadataImage>>,
        layers: &ConfigLayers,
    ) -> Self {
        let settings = ArcSwap::from_pointee(C::Settings::from(layers));
        let InternalTopic { topic, codec, load_buffer_bytes } = *internal_topic;
        let effects = Arc::new(Effects::new());
        let batch_bytes_max = AtomicUsize::new(batch_bytes_max(&TopicConfig::default()));
        let started = (host.mono(), host.wall());
        let world = Arc::new(World {
            host,
            started,
            image,
            settings,
            effects,
            codec,
            load_buffer_bytes,
            batch_bytes_max,
            skips_corrupt: ArcSwap::from_pointee(skips_corrupt(layers)),
        });
        Self {
            topic,
            world,
            shards: ArcSwap::default(),
            partitions: ArcSwapOption::default(),
            stop: watch::channel(false).0,
        }
    }

    /// Follows to what was just published: shards for new partitions, none for those that went,
    /// and what changed for all.
    fn follow(&self, topics: &TopicIndex, layers: &ConfigLayers, delta: &Arc<MetadataDelta>) {
        if !delta.configs_changed.is_empty() {
            self.world.settings.store(Arc::new(C::Settings::from(layers)));
            self.world.skips_corrupt.store(Arc::new(skips_corrupt(layers)));
        }
        let topic = topics.by_name(self.topic);
        if let Some(topic) = topic {
            let bytes_max = batch_bytes_max(&topic.config.load());
            self.world.batch_bytes_max.store(bytes_max, Ordering::Relaxed);
        }
        let partitions = topic.map(|topic| topic.partitions.load_full());
        let followed = self.partitions.swap(partitions.clone());
        if followed.as_ref().map(Arc::as_ptr) != partitions.as_ref().map(Arc::as_ptr) {
            self.follow_partitions(partitions.as_deref().map_or(&[], Vec::as_slice));
        }
        if !delta.is_empty() {
            self.all().iter().for_each(|shard| shard.follow_image(delta.clone()));
        }
    }

    fn follow_partitions(&self, partitions: &[LocalReplica]) {
        let before = self.shards.load_full();
        let stays = |index: usize, partition: &Arc<Partition>| {
            let shard = before.get(index)?.as_ref()?;
            Arc::ptr_eq(partition, &shard.partition).then(|| shard.clone())
        };
        let shards: Shards<H, C> = partitions
            .iter()
            .enumerate()
            .map(|(index, partition)| {
                let partition = partition.open().filter(|partition| partition.is_led())?;
                Some(stays(index, partition).unwrap_or_else(|| {
                    Shard::start(self.world.clone(), partition.clone(), self.stop.subscribe())
                }))
            })
            .collect();
        for (index, shard) in before.iter().enumerate() {
            let now = shards.get(index).and_then(Option::as_ref);
            if let Some(gone) = shard
                && !now.is_some_and(|now| Arc::ptr_eq(now, gone))
            {
                gone.close();
            }
        }
        self.shards.store(Arc::new(shards));
    }

    /// The answer of the coordinator of `key`, or the error that says why there is none.
    pub(crate) async fn ask<A>(&self, key: &str, question: Question<C, A>) -> Result<A, ErrorCode> {
        let shard = self.of_key(key).ok_or(ErrorCode::NotCoordinator)?;
        shard.answer(question).await.map_err(Unavailable::error_code)
    }

    /// The shard that `key` belongs to, if its partition is led here.
    pub(crate) fn of_key(&self, key: &str) -> Option<Arc<Shard<H, C>>> {
        self.of_partition(self.partition_of(key)?)
    }

    /// The shard of a partition that is led here.
    pub(crate) fn of_partition(&self, partition: PartitionIndex) -> Option<Arc<Shard<H, C>>> {
        self.shards.load().get(usize::try_from(partition.0).ok()?)?.clone()
    }

    /// All shards.
    pub(crate) fn all(&self) -> Vec<Arc<Shard<H, C>>> {
        self.shards.load().iter().flatten().cloned().collect()
    }

    /// The partition that `key` belongs to; `None` while there is no topic.
    pub(crate) fn partition_of(&self, key: &str) -> Option<PartitionIndex> {
        let image = self.world.image.load();
        let count = i32::try_from(image.topic_by_name(self.topic)?.partitions.len()).ok()?;
        (count > 0).then(|| PartitionIndex(java_hash_not_negative(key) % count))
    }

    /// Who leads the partition that `key` belongs to, as the metadata says.
    pub(crate) fn leader_of(&self, key: &str) -> Option<NodeId> {
        let partition = self.partition_of(key)?;
        let image = self.world.image.load();
        Some(image.topic_by_name(self.topic)?.partitions.get(&partition)?.leader)
    }

    /// What the machines want done.
    pub(crate) fn effects(&self) -> &Effects<C::Effect> {
        &self.world.effects
    }

    /// The configuration now.
    pub(crate) fn settings(&self) -> Arc<C::Settings> {
        self.world.settings.load_full()
    }

    fn time_out(&self, now: MonoMs, timeout_ms: u64) {
        self.shards.load().iter().flatten().for_each(|shard| shard.time_out(now, timeout_ms));
    }

    fn stop(&self) {
        let _ = self.stop.send(true);
        self.all().iter().for_each(|shard| shard.close());
    }
}

fn skips_corrupt(layers: &ConfigLayers) -> Vec<String> {
    match layers.value(SKIP_CORRUPT) {
        Some(ConfigValue::List(partitions)) => partitions,
        _ => Vec::new(),
    }
}

fn batch_bytes_max(config: &TopicConfig) -> usize {
    usize::try_from(config.max_message_bytes.min(config.segment_bytes)).unwrap_or(0)
}

/// Java's `String.hashCode`, as `Utils.abs` makes it a number from 0 on.
fn java_hash_not_negative(text: &str) -> i32 {
    let hash =
        text.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    if hash == i32::MIN { 0 } else { hash.abs() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_hash_as_in_java() {
        assert_eq!(java_hash_not_negative(""), 0);
        assert_eq!(java_hash_not_negative("group"), 98_629_247);
        assert_eq!(java_hash_not_negative("my-consumer-group"), java_hash_not_negative("my-consumer-group"));
        // Its hash is the smallest number there is.
        assert_eq!(java_hash_not_negative("polygenelubricants"), 0);
    }
}
