//! An application's topology: its subtopologies and their source, sink and changelog topics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_assignment::partitioning::{names, sources};
use klamm_protocol::messages::streams_group_heartbeat as sent;
use klamm_protocol::messages::streams_group_records::{
    CopartitionGroup, StreamsGroupTopologyValue, Subtopology, TopicConfig, TopicInfo,
};
use klamm_util::ordered::CollectOrdered;

#[derive(Debug)]
pub(super) struct Topology {
    record: StreamsGroupTopologyValue,
    /// The index of each subtopology in `record`, by subtopology ID.
    indexes: BTreeMap<Arc<str>, usize>,
    /// The ID of the subtopology that reads each topic.
    readers: BTreeMap<Arc<str>, Arc<str>>,
    /// The topics that must exist.
    required: BTreeSet<Arc<str>>,
}

impl Topology {
    pub fn new(record: StreamsGroupTopologyValue) -> Self {
        let mut indexes = BTreeMap::new();
        let mut readers = BTreeMap::new();
        let mut required = BTreeSet::new();
        for (index, subtopology) in record.subtopologies.iter().enumerate() {
            let id = Arc::<str>::from(&*subtopology.subtopology_id);
            readers.extend(sources(subtopology).map(|topic| (Arc::from(topic), id.clone())));
            required.extend(
                sources(subtopology).chain(names(&subtopology.state_changelog_topics)).map(Arc::from),
            );
            indexes.insert(id, index);
        }
        Self { record, indexes, readers, required }
    }

    /// Converts the topology in a request. The result references the request's buffer.
    pub fn from_request(topology: &sent::Topology) -> Self {
        let subtopologies = topology.subtopologies.iter().map(|subtopology| Subtopology {
            subtopology_id: subtopology.subtopology_id.clone(),
            source_topics: subtopology.source_topics.clone(),
            source_topic_regex: subtopology.source_topic_regex.clone(),
            state_changelog_topics: subtopology.state_changelog_topics.iter().map(topic_info).collect(),
            repartition_sink_topics: subtopology.repartition_sink_topics.clone(),
            repartition_source_topics: subtopology.repartition_source_topics.iter().map(topic_info).collect(),
            copartition_groups: subtopology.copartition_groups.iter().map(copartition_group).collect(),
        });
        Self::new(StreamsGroupTopologyValue { epoch: topology.epoch, subtopologies: subtopologies.collect() })
    }

    pub fn record(&self) -> &StreamsGroupTopologyValue {
        &self.record
    }

    pub fn epoch(&self) -> i32 {
        self.record.epoch
    }

    /// Returns the subtopologies, sorted by ID.
    pub fn subtopologies(&self) -> impl ExactSizeIterator<Item = &Subtopology> + Clone {
        self.indexes.values().map(|index| &self.record.subtopologies[*index])
    }

    pub fn subtopology(&self, id: &str) -> Option<&Subtopology> {
        self.indexes.get(id).map(|index| &self.record.subtopologies[*index])
    }

    /// Returns the ID of the subtopology that reads `topic`.
    pub fn reading_subtopology(&self, topic: &str) -> Option<&Arc<str>> {
        self.readers.get(topic)
    }

    pub fn required_topics(&self) -> impl Iterator<Item = &Arc<str>> {
        self.required.iter()
    }
}

impl PartialEq for Topology {
    fn eq(&self, other: &Self) -> bool {
        self.epoch() == other.epoch()
            && self.subtopologies().map(comparable).eq(other.subtopologies().map(comparable))
    }
}

/// Returns a subtopology in a form that ignores the order of its copartition groups and of their topics. That order
/// can differ between the instances of one application (KAFKA-21302).
fn comparable(subtopology: &Subtopology) -> (Subtopology, BTreeSet<[BTreeSet<i16>; 3]>) {
    let mut rest = subtopology.clone();
    let groups = std::mem::take(&mut rest.copartition_groups).into_iter().map(|group| {
        [group.source_topics, group.source_topic_regex, group.repartition_source_topics]
            .map(|indexes| indexes.into_iter().collect_ordered())
    });
    (rest, groups.collect_ordered())
}

fn topic_info(topic: &sent::TopicInfo) -> TopicInfo {
    let configs = topic
        .topic_configs
        .iter()
        .map(|config| TopicConfig { key: config.key.clone(), value: config.value.clone() });
    TopicInfo {
        name: topic.name.clone(),
        partitions: topic.partitions,
        replication_factor: topic.replication_factor,
        topic_configs: configs.collect(),
    }
}

fn copartition_group(group: &sent::CopartitionGroup) -> CopartitionGroup {
    CopartitionGroup {
        source_topics: group.source_topics.clone(),
        source_topic_regex: group.source_topic_regex.clone(),
        repartition_source_topics: group.repartition_source_topics.clone(),
    }
}
