//! Compares the partitions on the two clusters, without changing anything.

use std::collections::BTreeMap;

use klamm_client::wire::all;
use klamm_client::{Error, TopicPartition};
use klamm_protocol::mirror_link::LinkState;
use klamm_util::sort::SharedSort;

use crate::clusters::{CONCURRENT_ITEMS_MAX, Clusters, Sides, bounds, now_ms};
use crate::findings::{Finding, Kind};
use crate::heartbeat::{self, Heartbeat};
use crate::layout::{Layout, Pair, Partition, Relation};
use crate::verify::{Extent, extents, find_divergence, lacks_first_records};

/// A mirror whose last heartbeat is older than this is taken to have ended.
const HEARTBEAT_AGE_MS_MAX: i64 = 20_000;

/// How far a partition has been copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionStatus {
    /// The source's first offset that is to be copied.
    pub source_start: i64,
    /// The source's high watermark.
    pub source_end: i64,
    /// The target's log start offset.
    pub target_start: i64,
    /// The target's end, or where it was promoted.
    pub target_end: i64,
    /// Whether the target has been found to be a copy that is not promoted.
    pub is_verified: bool,
    /// Whether the topic has been promoted.
    pub is_promoted: bool,
    /// The age of the first record that has not been copied, if [`Survey::check_mirror`] has found one.
    pub lag_ms: i64,
}

/// The state of all selected topics.
pub struct Survey {
    /// The source's partitions.
    pub partitions: BTreeMap<TopicPartition, PartitionStatus>,
    /// What is wrong with them.
    pub findings: Vec<Finding>,
    pub(crate) layout: Layout,
}

impl PartitionStatus {
    /// Returns the number of offsets that remain to be copied.
    #[must_use]
    pub fn lag(&self) -> i64 {
        (self.source_end - self.target_end.max(self.source_start)).max(0)
    }
}

impl Survey {
    /// Compares all selected partitions.
    ///
    /// # Errors
    /// Fails if a cluster cannot be reached.
    pub async fn take(clusters: &Clusters) -> Result<Self, Error> {
        let layout = Layout::read(clusters).await?;
        let mut survey = Self { partitions: BTreeMap::new(), findings: layout.findings(), layout };
        let is_comparable = |relation| {
            matches!(
                relation,
                Relation::Unlinked
                    | Relation::Linked(LinkState::Mirroring | LinkState::Stopped | LinkState::Promoted)
            )
        };
        let partitions: Vec<Partition> = survey
            .layout
            .pairs
            .iter()
            .filter(|pair| is_comparable(pair.relation))
            .flat_map(Pair::partitions)
            .collect();

        let extents = extents(&clusters.admins, &partitions).await;
        let examined = partitions.iter().zip(extents).map(async |(partition, extent)| {
            let mut status = PartitionStatus::default();
            let finding = async { examine(clusters, partition, extent?, &mut status).await }.await;
            (
                partition,
                status,
                finding.unwrap_or_else(|error| Some(Kind::Waiting.about(&partition.source, error))),
            )
        });
        for (partition, status, finding) in all(CONCURRENT_ITEMS_MAX, examined).await {
            survey.partitions.insert(partition.source.clone(), status);
            survey.findings.extend(finding);
        }

        survey.add_uncopied(clusters).await;
        Ok(survey)
    }

    /// Adds the partitions of which the target has nothing.
    async fn add_uncopied(&mut self, clusters: &Clusters) {
        let layout = &self.layout;
        self.findings.extend(
            layout
                .only_on_source
                .iter()
                .map(|topic| Kind::Waiting.about(&topic.name, "the target does not have it")),
        );

        let topics = layout.pairs.iter().map(|pair| &pair.source).chain(&layout.only_on_source);
        let names = topics.flat_map(|topic| {
            topic.partitions.iter().map(|partition| TopicPartition::new(&topic.name, partition.partition))
        });
        for (name, source) in bounds(
            &clusters.admins.source,
            names.filter(|name| !self.partitions.contains_key(name)).collect(),
        )
        .await
        {
            let source = source.unwrap_or_default();
            self.partitions.insert(
                name,
                PartitionStatus {
                    source_start: source.start,
                    source_end: source.end,
                    ..PartitionStatus::default()
                },
            );
        }
    }

    /// Adds the lag in time, whether a mirror is running, and the problems that it reports.
    pub async fn check_mirror(&mut self, clusters: &Clusters) {
        let behind = self.partitions.iter().filter(|(_, status)| status.lag() > 0);
        let firsts = behind.map(|(name, status)| (name.clone(), status.source_end - status.lag())).collect();
        let times = clusters.admins.source.record_times(firsts).await;
        for ((name, _), timestamp) in times.into_iter().flat_map(|results| results.successes()) {
            self.partitions.entry(name).or_default().lag_ms = timestamp
                .filter(|timestamp| *timestamp > 0)
                .map_or(0, |timestamp| (now_ms() - timestamp).max(0));
        }

        let heartbeats = match heartbeat::read(&clusters.admins.target).await {
            Ok(heartbeats) => heartbeats,
            Err(error) => {
                return self.findings.push(
                    Kind::Warning.about("the mirror", format!("cannot tell whether it is running: {error}")),
                );
            }
        };

        let now = now_ms();
        for partition in self.verified() {
            let topic = &partition.source.topic;
            let heartbeat = heartbeats
                .get(&partition.target)
                .filter(|heartbeat| now.saturating_sub(heartbeat.at_ms) < HEARTBEAT_AGE_MS_MAX);
            self.findings.extend(match (partition.pair.relation, heartbeat) {
                (Relation::Unlinked, _) => Some(
                    Kind::Warning
                        .about(topic, "it is not read-only, because no mirror of this release has run"),
                ),
                (Relation::Linked(LinkState::Stopped), _) => Some(Kind::Waiting.about(
                    topic,
                    "its promotion was interrupted; repeat it, or undo it with \
                     `klamm mirror repair --promoted`",
                )),
                (_, None) => Some(Kind::Waiting.about(topic, "no mirror is running for it")),
                (_, Some(heartbeat)) => {
                    heartbeat.problem.as_ref().map(|problem| Kind::Waiting.about(&partition.source, problem))
                }
            });
            self.findings.extend(heartbeat.and_then(Heartbeat::other_finding));
        }

        self.findings.shared_sort();
        self.findings.dedup();
    }

    /// Returns the partitions that have an open transaction on the source, at which the copy has to stop.
    ///
    /// # Errors
    /// Fails if the source cannot be reached.
    pub async fn open_transactions(&self, clusters: &Clusters) -> Result<Vec<TopicPartition>, Error> {
        let behind =
            self.partitions.iter().filter(|(_, status)| status.lag() > 0).map(|(name, _)| name.clone());
        let stable_ends = clusters.admins.source.stable_offsets(behind.collect()).await?.successes();
        Ok(stable_ends
            .into_iter()
            .filter(|(name, end)| *end < self.partitions[name].source_end)
            .map(|(name, _)| name)
            .collect())
    }

    /// Returns the partitions that are neither complete nor promoted.
    #[must_use]
    pub fn behind(&self) -> Vec<TopicPartition> {
        let is_complete = |status: &PartitionStatus| {
            status.is_promoted || status.is_verified && status.target_end == status.source_end
        };
        self.partitions
            .iter()
            .filter(|(_, status)| !is_complete(status))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(crate) fn verified(&self) -> Vec<Partition> {
        self.layout
            .pairs
            .iter()
            .flat_map(Pair::partitions)
            .filter(|partition| self.partitions[&partition.source].is_verified)
            .collect()
    }
}

async fn examine(
    clusters: &Clusters,
    partition: &Partition,
    extent: Extent,
    status: &mut PartitionStatus,
) -> Result<Option<Finding>, Error> {
    let Sides { source, target } = extent;
    let name = &partition.source;
    *status = PartitionStatus {
        source_start: source.start,
        source_end: source.end,
        target_start: target.start,
        target_end: target.end,
        ..*status
    };

    if partition.pair.relation == Relation::Linked(LinkState::Promoted) {
        status.is_promoted = true;
        status.target_end =
            partition.pair.target.link_offset(partition.index).unwrap_or(target.end).min(source.end);
        if partition.pair.target.link_offset(partition.index).is_none() {
            return Ok(Some(Kind::Gaps.about(
                name,
                "it was promoted at an unknown offset; `klamm mirror repair --promoted --dry-run` finds it",
            )));
        }
        let message = format!(
            "it was promoted without the source's offsets {} to {}",
            status.target_end,
            source.end - 1
        );
        return Ok((status.target_end < source.end).then(|| Kind::Gaps.about(name, message)));
    }

    if let Some(divergence) = find_divergence(&clusters.admins, partition, extent).await? {
        return Ok(Some(divergence.finding(partition)));
    }
    let lacks_records = lacks_first_records(&clusters.admins, partition, extent).await?;
    status.is_verified = true;
    let message = format!(
        "the target lacks offsets {} to {}, which the source still has; raise its retention with --topic-config or free its disks, \
         and copy the partition again with `klamm mirror repair`",
        source.start,
        target.start - 1
    );
    Ok(lacks_records.then(|| Kind::Gaps.about(name, message)))
}
