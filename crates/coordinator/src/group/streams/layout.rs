//! The layout of a topology over the cluster's topics: the partition counts of its internal topics, its
//! number of tasks, and anything that prevents it from running.
//!
//! Any topology is accepted as input, and the running time grows with its size, not quadratically.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::controller::NewTopic;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::streams_group_records::{CopartitionGroup, Subtopology, TopicInfo};
use klamm_protocol::ordered::CollectOrdered;

use super::super::rejection::Rejection;
use super::status_code::StatusCode;
use super::tasks::TASKS_MAX;
use super::topology::{Topology, names, sources};

/// The maximum number of topics that a status names.
const NAMED_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Layout {
    /// The reason why no tasks can be assigned, if any.
    pub not_ready_reason: Option<(StatusCode, String)>,
    /// The number of tasks of each subtopology. It is empty if the layout is not ready.
    pub task_counts: BTreeMap<String, i32>,
    pub missing_topics: Vec<NewTopic>,
}

impl Layout {
    /// Computes the layout. A topology that can never run is rejected even while its source topics are
    /// missing, because the group would otherwise keep it permanently.
    pub fn compute(topology: &Topology, image: &MetadataImage) -> Result<Self, Rejection> {
        validate_structure(topology)?;
        let subtopologies = in_kafka_order(topology);
        let mut counts = PartitionCounts { image, decided: BTreeMap::new(), fixed: BTreeSet::new() };
        counts.decide_repartitions(&subtopologies)?;
        let external =
            subtopologies.iter().flat_map(|subtopology| &subtopology.source_topics).map(|name| &**name);
        let missing: BTreeSet<&str> =
            external.filter(|name| partition_count(image, name).is_none()).collect_ordered();
        if !missing.is_empty() {
            let detail = format!("Source topics {} are missing.", summary(missing.into_iter()));
            return Ok(Self::not_ready(StatusCode::MissingSourceTopics, detail));
        }
        let missing_topics = match counts.find_missing_topics(&subtopologies) {
            Ok(topics) => topics,
            Err(detail) => return Ok(Self::not_ready(StatusCode::IncorrectlyPartitionedTopics, detail)),
        };
        if subtopologies.iter().map(|subtopology| i64::from(counts.task_count(subtopology))).sum::<i64>()
            > TASKS_MAX as i64
        {
            return Err(invalid(format!("The topology has more than {TASKS_MAX} tasks.")));
        }
        if !missing_topics.is_empty() {
            let detail = format!(
                "Internal topics are missing: {}",
                summary(missing_topics.iter().map(|topic| &*topic.name))
            );
            return Ok(Self { missing_topics, ..Self::not_ready(StatusCode::MissingInternalTopics, detail) });
        }
        let task_counts = subtopologies
            .iter()
            .map(|subtopology| (subtopology.subtopology_id.to_string(), counts.task_count(subtopology)));
        Ok(Self { task_counts: task_counts.collect_ordered(), ..Self::default() })
    }

    pub fn is_ready(&self) -> bool {
        self.not_ready_reason.is_none()
    }

    fn not_ready(code: StatusCode, detail: String) -> Self {
        Self { not_ready_reason: Some((code, detail)), ..Self::default() }
    }
}

/// Returns the topic's partition count, or `None` if it does not exist.
pub(super) fn partition_count(image: &MetadataImage, topic: &str) -> Option<i32> {
    image.topic_by_name(topic).map(|topic| i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX))
}

pub(super) fn invalid(message: String) -> Rejection {
    Rejection::new(ErrorCode::StreamsInvalidTopology, message)
}

/// Partition counts while they are being computed.
struct PartitionCounts<'a> {
    image: &'a MetadataImage,
    /// The required partition count of each repartition topic.
    decided: BTreeMap<&'a str, i32>,
    /// The repartition topics whose partition count the application specifies.
    fixed: BTreeSet<&'a str>,
}

impl<'a> PartitionCounts<'a> {
    /// Returns the topic's current partition count, or the count that it will be created with.
    fn count(&self, topic: &str) -> i32 {
        partition_count(self.image, topic).or_else(|| self.decided.get(topic).copied()).unwrap_or(0)
    }

    fn task_count(&self, subtopology: &Subtopology) -> i32 {
        sources(subtopology).map(|topic| self.count(topic)).max().unwrap_or(0)
    }

    /// Determines the partition counts of the repartition topics.
    ///
    /// A repartition topic gets the largest known partition count among the sources of the first subtopology
    /// that writes to it. The subtopologies are processed in rounds, and one is only revisited when one of
    /// its sources has become known.
    fn decide_repartitions(&mut self, subtopologies: &[&'a Subtopology]) -> Result<(), Rejection> {
        let mut readers = BTreeMap::<&str, Vec<usize>>::new();
        for (index, subtopology) in subtopologies.iter().enumerate() {
            for topic in &subtopology.repartition_source_topics {
                readers.entry(&topic.name).or_default().push(index);
                if topic.partitions != 0 {
                    self.decided.insert(&topic.name, topic.partitions);
                    self.fixed.insert(&topic.name);
                }
            }
        }
        let mut due: BTreeSet<(usize, usize)> =
            (0..subtopologies.len()).map(|index| (0, index)).collect_ordered();
        let mut is_done = vec![false; subtopologies.len()];
        while let Some((round, index)) = due.pop_first() {
            let subtopology = subtopologies[index];
            let known = names(&subtopology.repartition_source_topics)
                .filter_map(|name| self.decided.get(name).copied());
            let Some(widest) =
                known.chain(subtopology.source_topics.iter().map(|name| self.count(name))).max()
            else {
                continue;
            };
            is_done[index] = true;
            for sink in &subtopology.repartition_sink_topics {
                self.decided.entry(sink).or_insert(widest);
                let waiting =
                    readers.remove(&**sink).into_iter().flatten().filter(|reader| !is_done[*reader]);
                due.extend(waiting.map(|reader| (round + usize::from(reader < index), reader)));
            }
        }
        let is_undecided = |topic: &str| !self.decided.contains_key(topic);
        let reason = if subtopologies
            .iter()
            .flat_map(|subtopology| &subtopology.repartition_sink_topics)
            .any(|sink| is_undecided(sink))
        {
            ". There may be loops in the topology that cannot be resolved."
        } else if readers.into_keys().any(is_undecided) {
            ", because a repartition source topic is never used as a sink topic."
        } else {
            return Ok(());
        };
        Err(invalid(format!("Failed to compute number of partitions for all repartition topics{reason}")))
    }

    /// Returns the missing internal topics, or an error that says which topics are incorrectly partitioned.
    fn find_missing_topics(&mut self, subtopologies: &[&'a Subtopology]) -> Result<Vec<NewTopic>, String> {
        for subtopology in subtopologies {
            for group in &subtopology.copartition_groups {
                self.copartition(&copartitioned_topics(subtopology, group).unwrap_or_default())?;
            }
        }
        let mut missing = BTreeMap::new();
        for subtopology in subtopologies {
            let task_count = self.task_count(subtopology);
            let repartitions = subtopology.repartition_source_topics.iter().map(|topic| {
                (topic, if topic.partitions == 0 { self.decided[&*topic.name] } else { topic.partitions })
            });
            for (topic, expected) in
                repartitions.chain(subtopology.state_changelog_topics.iter().map(|topic| (topic, task_count)))
            {
                let name = &*topic.name;
                match partition_count(self.image, name) {
                    None => missing.extend([(name, new_topic(topic, expected))]),
                    Some(found) if found == expected => {}
                    Some(found) => {
                        return Err(format!(
                            "Existing topic {name} has different number of partitions: expected {expected}, found {found}"
                        ));
                    }
                }
            }
        }
        Ok(missing.into_values().collect())
    }

    /// Gives copartitioned topics the same partition count. The count comes from the external topics, or else
    /// from the fixed ones, or else from the largest.
    fn copartition(&mut self, topics: &BTreeSet<&'a str>) -> Result<(), String> {
        let counted = topics.iter().map(|topic| (*topic, self.count(topic)));
        let (internal, external): (Vec<_>, Vec<_>) =
            counted.partition(|(topic, _)| self.decided.contains_key(topic));
        let fixed: Vec<_> =
            internal.iter().copied().filter(|(topic, _)| self.fixed.contains(topic)).collect();
        let deciding = if external.is_empty() { &fixed } else { &external };
        let shown = if external.is_empty() { &internal } else { &external };
        let widest = internal.iter().max_by_key(|(_, count)| *count);
        let Some(&(_, agreed)) = deciding.first().or(widest) else { return Ok(()) };
        if deciding.iter().any(|(_, count)| *count != agreed) {
            // The status must fit in a protocol string, which is large enough for a hundred names.
            let shown: Vec<_> =
                shown.iter().take(100).map(|(topic, count)| format!("{topic}={count}")).collect();
            return Err(format!(
                "Following topics do not have the same number of partitions: [{{{}}}]",
                shown.join(", ")
            ));
        }
        if let Some((topic, count)) = fixed.iter().find(|(_, count)| *count != agreed) {
            return Err(format!(
                "Number of partitions [{count}] of repartition topic [{topic}] doesn't match number of partitions \
                 [{agreed}] of the source topic."
            ));
        }
        self.decided.extend(internal.iter().map(|(topic, _)| (*topic, agreed)));
        Ok(())
    }
}

fn validate_structure(topology: &Topology) -> Result<(), Rejection> {
    if topology.subtopologies().len() < topology.record().subtopologies.len() {
        return Err(invalid("Two subtopologies have the same id.".to_owned()));
    }
    for subtopology in topology.subtopologies() {
        let problem = if sources(subtopology).next().is_none() {
            "No source topics found for"
        } else if subtopology.repartition_source_topics.iter().any(|topic| topic.partitions < 0) {
            "A negative number of partitions is given in"
        } else if subtopology
            .copartition_groups
            .iter()
            .any(|group| copartitioned_topics(subtopology, group).is_none())
        {
            "A copartition group names a topic that is not in"
        } else {
            continue;
        };
        return Err(invalid(format!("{problem} subtopology {}", subtopology.subtopology_id)));
    }
    Ok(())
}

/// Returns the subtopologies in Kafka's order, which is the iteration order of a Java hash table keyed by id.
///
/// The order matters when a topic has several writers or a writer has several sources. With any other order,
/// topics that Kafka created could count as incorrectly partitioned.
fn in_kafka_order(topology: &Topology) -> Vec<&Subtopology> {
    let mut subtopologies: Vec<_> = topology.record().subtopologies.iter().collect();
    let bucket_count = (subtopologies.len() * 4).div_ceil(3).next_power_of_two().max(16);
    subtopologies.sort_by_cached_key(|subtopology| {
        let units = subtopology.subtopology_id.encode_utf16();
        let hash = units.fold(0_u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()));
        (hash ^ (hash >> 16)) as usize % bucket_count
    });
    subtopologies
}

/// Returns the topics of a copartition group, or `None` if one of its indexes is out of range.
fn copartitioned_topics<'a>(
    subtopology: &'a Subtopology,
    group: &CopartitionGroup,
) -> Option<BTreeSet<&'a str>> {
    let to_usize = |index: &i16| usize::try_from(*index).ok();
    let external =
        group.source_topics.iter().map(|index| Some(&**subtopology.source_topics.get(to_usize(index)?)?));
    let internal = group.repartition_source_topics.iter();
    external
        .chain(
            internal.map(|index| Some(&*subtopology.repartition_source_topics.get(to_usize(index)?)?.name)),
        )
        .collect()
}

fn new_topic(topic: &TopicInfo, partition_count: i32) -> NewTopic {
    NewTopic {
        name: topic.name.to_string(),
        partition_count,
        replication_factor: if topic.replication_factor == 0 { -1 } else { topic.replication_factor },
        assignments: Vec::new(),
        configs: topic
            .topic_configs
            .iter()
            .map(|config| (config.key.to_string(), Some(config.value.to_string())))
            .collect(),
    }
}

fn summary<'a>(topics: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = topics.len().saturating_sub(NAMED_MAX);
    let named = topics.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if more == 0 { named } else { format!("{named} and {more} additional topics") }
}
