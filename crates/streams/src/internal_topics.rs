//! Derives the internal topics of an application from its topology: their names, settings and partition counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_assignment::java_order::sort_as_hash_table;
use klamm_assignment::partitioning::{self, Problem};
use klamm_protocol::messages::streams_group_records::{
    CopartitionGroup, Subtopology, TopicConfig, TopicInfo,
};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use crate::config::Settings;
use crate::error::{Error, TopologyError};
use crate::graph::{self, Application, Role, TopicId, TopicKind};

/// Java's segment size for repartition topics. It is small, so that purged records free their disk space soon.
const REPARTITION_SEGMENT_BYTES: &str = "52428800";

/// Returns the partition counts that the internal topics get if every source topic has `source_count` partitions.
pub(crate) fn partition_counts(
    app: &Application,
    settings: &Settings,
    source_count: i32,
) -> Result<BTreeMap<Arc<str>, i32>, Error> {
    let subtopologies = describe(app, settings);
    let is_source = |name: &str| {
        subtopologies
            .iter()
            .flat_map(|subtopology| &subtopology.source_topics)
            .any(|source| **source == *name)
    };
    let computed = partitioning::compute(&subtopologies, &|name| is_source(name).then_some(source_count));
    let topics = computed.map_err(|problem| to_error(problem, settings))?.missing_topics;
    Ok(topics.into_iter().map(|(topic, count)| (topic.name.as_str().into(), count)).collect_ordered())
}

/// Returns a hash of the topics that each subtopology uses. Instances with equal hashes can exchange tasks.
pub(crate) fn topology_hash(app: &Application) -> u64 {
    hash_topics(app, true)
}

/// Like [`topology_hash`], but without the changelogs.
pub(crate) fn sources_hash(app: &Application) -> u64 {
    hash_topics(app, false)
}

fn hash_topics(app: &Application, with_changelogs: bool) -> u64 {
    let mut text = String::new();
    for (id, subtopology) in app.graph.partitioned_subtopologies() {
        let sources = subtopology.sources.iter().map(|(topic, _)| &app.topics[*topic]);
        let changelogs = logged_stores(app, subtopology).map(|store| &app.changelogs[store]);
        // A global store has a number too, and so moves the numbers of the tasks after it.
        text.extend(std::iter::repeat_n(';', id as usize - text.matches(';').count()));
        let mut names: Vec<&Arc<str>> = sources.chain(changelogs.filter(|_| with_changelogs)).collect();
        names.shared_sort();
        text.extend(names.into_iter().flat_map(|name| [&**name, ","]).chain([";"]));
    }
    xxhash_rust::xxh3::xxh3_64(text.as_bytes())
}

pub(crate) fn to_error(problem: Problem, settings: &Settings) -> Error {
    match problem {
        Problem::MissingSources(topics) => Error::MissingTopics(topics),
        Problem::NotCopartitioned(counts) => Error::NotCopartitioned(counts),
        Problem::RepartitionCountConflict { topic, specified, required } => {
            Error::NotCopartitioned(vec![(topic, specified), ("the topic that it is joined with".to_owned(), required)])
        }
        Problem::WrongPartitionCount { topic, expected, found } => Error::InternalTopicPartitions { topic, expected, found },
        Problem::Loop | Problem::RepartitionWithoutWriter => Error::Topology(TopologyError::InvalidOperator {
            node: settings.application_id.clone(),
            problem: "the partition count of a repartition topic depends on itself; set it with `repartition_to`".to_owned(),
        }),
    }
}

fn logged_stores(app: &Application, subtopology: &graph::Subtopology) -> impl Iterator<Item = usize> {
    subtopology.stores.iter().copied().filter(|store| app.graph.stores[*store].has_changelog)
}

/// Describes the subtopologies in the form that Kafka's protocol has for them.
///
/// A broker compares this with the description of a streams group's other members, which may be Java's. Every list
/// is therefore in the order that Java gives it.
pub(crate) fn describe(app: &Application, settings: &Settings) -> Vec<Subtopology> {
    let graph = &app.graph;
    let describe_one = |(id, subtopology): (u32, &Arc<graph::Subtopology>)| {
        let sorted = |mut topics: Vec<TopicId>| {
            topics.shared_sort_by_key(|topic| &app.topics[*topic]);
            topics
        };
        let sources = sorted(subtopology.sources.iter().map(|(topic, _)| *topic).collect());
        let (external, internal): (Vec<TopicId>, Vec<TopicId>) =
            sources.into_iter().partition(|topic| graph.topics[*topic].kind == TopicKind::External);
        let sinks = subtopology.nodes.iter().filter_map(|node| match graph.nodes[*node].role {
            Role::Sink(topic) => topic.filter(|topic| graph.topics[*topic].kind != TopicKind::External),
            Role::Source(_) | Role::Processor => None,
        });
        let mut stores: Vec<usize> = logged_stores(app, subtopology).collect();
        stores.shared_sort_by_key(|store| &app.changelogs[*store]);

        let name = |topic: TopicId| app.topics[topic].to_string().into();
        Subtopology {
            subtopology_id: id.to_string().into(),
            source_topics: external.iter().copied().map(name).collect(),
            repartition_sink_topics: sorted(sinks.collect()).into_iter().map(name).collect(),
            repartition_source_topics: internal
                .iter()
                .map(|topic| repartition_topic(app, settings, *topic))
                .collect(),
            state_changelog_topics: stores
                .into_iter()
                .map(|store| changelog_topic(app, settings, store))
                .collect(),
            copartition_groups: copartition_groups(app, &external, &internal),
            ..Default::default()
        }
    };

    let mut subtopologies: Vec<Subtopology> = graph.partitioned_subtopologies().map(describe_one).collect();
    subtopologies.shared_sort_by(|one, other| one.subtopology_id.cmp(&other.subtopology_id));
    subtopologies
}

/// Returns the copartition groups of a subtopology, as indexes into its external and its internal source topics.
fn copartition_groups(
    app: &Application,
    external: &[TopicId],
    internal: &[TopicId],
) -> Vec<CopartitionGroup> {
    let groups = app.graph.copartition_groups.iter().map(|group| {
        let mut topics: Vec<(&TopicId, &str)> =
            group.iter().map(|topic| (topic, &*app.topics[*topic])).collect();
        sort_as_hash_table(&mut topics, |(_, name)| name);
        let indexes = |sources: &[TopicId]| {
            let positions =
                topics.iter().filter_map(|(topic, _)| sources.iter().position(|source| source == *topic));
            positions.map(|index| index as i16).collect()
        };
        CopartitionGroup {
            source_topics: indexes(external),
            repartition_source_topics: indexes(internal),
            ..Default::default()
        }
    });
    groups
        .filter(|group| !(group.source_topics.is_empty() && group.repartition_source_topics.is_empty()))
        .collect()
}

fn repartition_topic(app: &Application, settings: &Settings, topic: TopicId) -> TopicInfo {
    let defaults =
        [("cleanup.policy", "delete"), ("retention.ms", "-1"), ("segment.bytes", REPARTITION_SEGMENT_BYTES)];
    let defaults =
        defaults.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect_ordered();
    let partitions = match app.graph.topics[topic].kind {
        TopicKind::Repartition(Some(count)) => count,
        TopicKind::Repartition(None) | TopicKind::External => 0,
    };
    TopicInfo { partitions, ..topic_info(&app.topics[topic], settings, [&defaults, &settings.topic_configs]) }
}

fn changelog_topic(app: &Application, settings: &Settings, store: usize) -> TopicInfo {
    let definition = &app.graph.stores[store];
    let mut defaults = definition.default_topic_configs(settings.additional_retention_ms);
    // As in Java, `topic.retention.ms` does not replace the retention that a window store needs.
    let retention = defaults.remove_entry("retention.ms").into_iter().collect_ordered();
    topic_info(
        &app.changelogs[store],
        settings,
        [&defaults, &settings.topic_configs, &retention, &definition.topic_configs],
    )
}

/// Describes an internal topic. Later layers of settings take precedence.
fn topic_info<const N: usize>(
    name: &str,
    settings: &Settings,
    layers: [&BTreeMap<String, String>; N],
) -> TopicInfo {
    let mut configs = BTreeMap::from([("message.timestamp.type".to_owned(), "CreateTime".to_owned())]);
    configs.extend(layers.into_iter().flat_map(Clone::clone));
    let configs =
        configs.into_iter().map(|(key, value)| TopicConfig { key: key.into(), value: value.into() });
    TopicInfo {
        name: name.to_owned().into(),
        replication_factor: settings.replication_factor.unwrap_or(-1),
        topic_configs: configs.collect(),
        ..Default::default()
    }
}
