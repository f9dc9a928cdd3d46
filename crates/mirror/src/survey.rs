//! Compares partitions on the two clusters.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use klamm_client::{Error, TopicPartition};

use crate::clusters::{Bounds, Clusters, bounds};
use crate::topics::{Layout, read_layout};
use crate::verify::find_problem;

const CONCURRENT_PARTITIONS_MAX: usize = 8;

/// How far a partition has been copied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionStatus {
    /// The source's log start offset.
    pub source_start: i64,
    /// The source's last stable offset.
    pub source_end: i64,
    /// The target's log start offset.
    pub target_start: i64,
    /// The target's end.
    pub target_end: i64,
    /// Why the partition cannot be copied, or cannot be examined.
    pub problem: Option<String>,
    /// Whether the problem is that the two sides differ.
    pub has_diverged: bool,
}

impl PartitionStatus {
    /// Returns the number of offsets that remain to be copied.
    #[must_use]
    pub fn lag(&self) -> i64 {
        (self.source_end - self.target_end.max(self.source_start)).max(0)
    }
}

/// Compares all selected partitions, without changing anything.
///
/// # Errors
/// Fails if a cluster cannot be reached.
pub async fn survey(clusters: &Clusters) -> Result<BTreeMap<TopicPartition, PartitionStatus>, Error> {
    let mut statuses = compare(clusters, &read_layout(clusters).await?).await?;
    for partition in clusters.source_topics().await?.values().flat_map(|topic| topic.topic_partitions()) {
        statuses.entry(partition).or_insert_with(|| failed("its settings cannot be read on the source"));
    }
    Ok(statuses)
}

pub(crate) async fn compare(
    clusters: &Clusters,
    layout: &Layout,
) -> Result<BTreeMap<TopicPartition, PartitionStatus>, Error> {
    let partitions: Vec<TopicPartition> = layout.keys().cloned().collect();
    // The target is read first, so that a running mirror cannot make it seem ahead.
    let targets = bounds(&clusters.target, &partitions).await?;
    let sources = bounds(&clusters.source, &partitions).await?;
    let statuses = stream::iter(layout).map(async |(partition, info)| {
        let status = match (sources.get(partition), targets.get(partition)) {
            (None, _) => failed("it is not available on the source"),
            (Some(source), None) => {
                status(*source, Bounds::default(), Some("it is not available on the target".to_owned()))
            }
            (Some(source), Some(target)) => {
                match find_problem(clusters, (partition, info), (*source, *target)).await {
                    Ok(problem) => PartitionStatus {
                        has_diverged: problem.is_some(),
                        ..status(*source, *target, problem)
                    },
                    Err(error) => status(*source, *target, Some(error.to_string())),
                }
            }
        };
        (partition.clone(), status)
    });
    Ok(statuses.buffer_unordered(CONCURRENT_PARTITIONS_MAX).collect().await)
}

fn status(source: Bounds, target: Bounds, problem: Option<String>) -> PartitionStatus {
    PartitionStatus {
        source_start: source.start,
        source_end: source.end,
        target_start: target.start,
        target_end: target.end,
        problem,
        has_diverged: false,
    }
}

fn failed(problem: &str) -> PartitionStatus {
    PartitionStatus { problem: Some(problem.to_owned()), ..PartitionStatus::default() }
}
