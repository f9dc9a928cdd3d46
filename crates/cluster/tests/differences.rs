//! Tests that the delta between two images contains exactly what the records changed, and that computing it
//! costs no more than the change.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use klamm_cluster::controller::{ControllerCommand, CreateTopics};
use klamm_cluster::image::{
    BrokerRegistration, ConfigResource, ConfigResourceType, ConfigValues, MetadataDelta, MetadataImage,
    PartitionImage, TopicImage,
};
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::ids::{NodeId, PartitionIndex, TopicId};
use proptest::prelude::*;

use crate::image_snapshots::{any_record, applied};
use crate::world::{World, new_topic};

/// A copy of the parts of an image that a delta covers, in maps without structural sharing.
#[derive(Debug, PartialEq)]
struct FlatImage {
    topics: BTreeMap<TopicId, Arc<str>>,
    partitions: BTreeMap<(TopicId, PartitionIndex), Arc<PartitionImage>>,
    configs: BTreeMap<ConfigResource, ConfigValues>,
    brokers: BTreeMap<NodeId, Arc<BrokerRegistration>>,
}

impl FlatImage {
    fn of(image: &MetadataImage) -> Self {
        let partitions_of = |topic: &Arc<TopicImage>| {
            let id = topic.id;
            topic.partitions.clone().into_iter().map(move |(index, state)| ((id, index), state))
        };
        Self {
            topics: image.topics().values().map(|topic| (topic.id, topic.name.clone())).collect(),
            partitions: image.topics().values().flat_map(partitions_of).collect(),
            configs: image.configs().clone().into_iter().collect(),
            brokers: image.brokers().clone().into_iter().collect(),
        }
    }

    /// Copies from `new` only the entities that `delta` lists.
    fn apply_delta(&mut self, new: &MetadataImage, delta: &MetadataDelta) {
        for id in delta.topics_deleted.keys() {
            self.topics.remove(id);
            self.partitions.retain(|(topic, _), _| topic != id);
        }
        for id in &delta.topics_created {
            self.topics.insert(*id, new.topic(*id).expect("the topic was created").name.clone());
        }
        for (id, index) in &delta.partitions_changed {
            let state = new.partition(*id, *index).expect("the partition was created or changed");
            self.partitions.insert((*id, *index), state.clone());
        }
        for resource in &delta.configs_changed {
            self.configs.remove(resource);
            self.configs.extend(new.config(resource).map(|values| (resource.clone(), values.clone())));
        }
        for id in &delta.brokers_changed {
            self.brokers.remove(id);
            self.brokers.extend(new.broker(*id).map(|broker| (*id, broker.clone())));
        }
    }
}

/// The entities that a sequence of records refers to, computed naively.
#[derive(Default)]
struct Referenced {
    topics: BTreeSet<TopicId>,
    partitions: BTreeSet<(TopicId, PartitionIndex)>,
    configs: BTreeSet<ConfigResource>,
    brokers: BTreeSet<NodeId>,
}

impl Referenced {
    /// Adds the entities that `record` refers to. `image` is the state before the record.
    fn add(&mut self, image: &MetadataImage, record: &MetadataRecord) {
        let topic = match record {
            MetadataRecord::Topic(record) => Some(record.topic_id),
            MetadataRecord::RemoveTopic(record) => Some(record.topic_id),
            _ => None,
        };
        self.topics.extend(topic.map(TopicId));

        let partition = match record {
            MetadataRecord::Partition(record) => Some((record.topic_id, record.partition_id)),
            MetadataRecord::PartitionChange(record) => Some((record.topic_id, record.partition_id)),
            _ => None,
        };
        self.partitions.extend(partition.map(|(id, index)| (TopicId(id), PartitionIndex(index))));
        if let MetadataRecord::ClearElr(_) = record {
            self.partitions.extend(FlatImage::of(image).partitions.into_keys());
        }

        let resource = match record {
            MetadataRecord::Config(record) => {
                let resource_type = ConfigResourceType::from_code(record.resource_type);
                Some(ConfigResource::new(resource_type, record.resource_name.to_string()))
            }
            MetadataRecord::RemoveTopic(record) => {
                image.topic(TopicId(record.topic_id)).map(|topic| ConfigResource::topic(topic.name.clone()))
            }
            _ => None,
        };
        self.configs.extend(resource);

        let broker = match record {
            MetadataRecord::RegisterBroker(record) => Some(record.broker_id),
            MetadataRecord::UnregisterBroker(record) => Some(record.broker_id),
            MetadataRecord::BrokerRegistrationChange(record) => Some(record.broker_id),
            MetadataRecord::FenceBroker(record) => Some(record.id),
            MetadataRecord::UnfenceBroker(record) => Some(record.id),
            _ => None,
        };
        self.brokers.extend(broker.map(NodeId));
    }
}

proptest! {
    #[test]
    fn the_delta_matches_the_applied_records(
        before in prop::collection::vec(any_record(), 0..60),
        after in prop::collection::vec(any_record(), 0..20),
    ) {
        let old = applied(&before);
        let mut new = old.clone();
        let mut referenced = Referenced::default();
        for record in &after {
            referenced.add(&new, record);
            new.apply(new.next_offset(), record);
        }
        let delta = MetadataDelta::between(&old, &new);
        let mut updated = FlatImage::of(&old);
        updated.apply_delta(&new, &delta);
        prop_assert_eq!(updated, FlatImage::of(&new), "applying the delta to the old image produces the new one");
        let mut topics = delta.topics_created.iter().chain(delta.topics_deleted.keys());
        prop_assert!(topics.all(|id| referenced.topics.contains(id)));
        let is_referenced = |key: &(TopicId, PartitionIndex)| referenced.topics.contains(&key.0) || referenced.partitions.contains(key);
        prop_assert!(delta.partitions_changed.iter().all(is_referenced));
        prop_assert!(delta.configs_changed.is_subset(&referenced.configs));
        prop_assert!(delta.brokers_changed.is_subset(&referenced.brokers));
        prop_assert!(MetadataDelta::between(&new, &new.clone()).is_empty());
    }
}

#[test]
#[ignore = "slow"]
fn delta_of_20_000_partitions_lists_only_the_changed_topic() {
    let mut world = World::running();
    for batch in 0..10 {
        let topics = (0..200).map(|index| new_topic(&format!("t-{batch}-{index}"), 10)).collect();
        world.execute(ControllerCommand::CreateTopics(CreateTopics { topics, validate_only: false }));
    }
    let before = world.image().clone();
    assert_eq!(before.partition_count(), 20_000);
    world.create_topic("new", 1);
    let delta = MetadataDelta::between(&before, world.image());
    let id = world.image().topic_by_name("new").unwrap().id;
    let expected = MetadataDelta {
        topics_created: [id].into(),
        partitions_changed: [(id, PartitionIndex(0))].into(),
        ..Default::default()
    };
    assert_eq!(delta, expected);
}

thread_local! {
    static COMPARED: Cell<usize> = const { Cell::new(0) };
}

/// A key that counts its comparisons.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Counted(u32);

impl Ord for Counted {
    fn cmp(&self, other: &Self) -> Ordering {
        COMPARED.set(COMPARED.get() + 1);
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for Counted {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

type Change = fn(&mut OrdMap<Counted, u32>, u32);

/// Checks the guarantee of the map type that images use.
#[test]
fn comparison_cost_is_proportional_to_the_change() {
    let all: OrdMap<Counted, u32> = (0..20_000).map(|key| (Counted(2 * key), 0u32)).collect();
    let changes: [Change; 3] = [
        |map, key| map.extend([(Counted(key), 1u32)]),
        |map, key| map.extend([(Counted(key + 1), 1u32)]),
        |map, key| *map = map.without(&Counted(key)),
    ];
    for change in changes {
        for key in (0..40_000).step_by(1_000) {
            let mut changed = all.clone();
            change(&mut changed, key);
            COMPARED.set(0);
            assert_eq!(all.diff(&changed).count(), 1);
            assert!(COMPARED.get() <= 200, "{key}: {}", COMPARED.get());
        }
    }
}
