//! Handles partition reassignments (KIP-455) and leader elections, both those that clients request (KIP-460)
//! and those that the controller runs periodically.
//!
//! A reassignment first adds the new replicas and completes when they are in sync. [`super::election`] checks
//! for completion on every partition change.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::messages::metadata_records::PartitionChangeRecord;

use super::decision::Decision;
use super::election::{Assignment, assignment_change_to, preferred_election, unclean_election};
use super::placement::check_assignment;
use super::{ApiError, Controller, ControllerReply, ElectLeaders, NamedPartition, ReassignPartitions};
use crate::image::{PartitionImage, TopicImage};
use crate::record::MetadataRecord;

/// The maximum number of partitions that one periodic election round changes, as in Kafka.
const BALANCED_MAX: usize = 1_000;

impl Controller {
    pub(super) fn reassign_partitions(&self, command: ReassignPartitions) -> Decision {
        let mut records = Vec::new();
        let mut results = Vec::with_capacity(command.partitions.len());
        for (named, replicas) in command.partitions {
            let result = self
                .find_named(&named)
                .map_err(|what| {
                    let message = format!("Unable to find {what}.");
                    ApiError::new(ErrorCode::UnknownTopicOrPartition, message)
                })
                .and_then(|(topic, partition)| {
                    let wanted = replicas.as_deref();
                    self.reassign(topic, named.1, partition, wanted, command.may_change_factor)
                });
            results.push((named, result.map(|record| records.extend(record))));
        }
        self.write(records, ControllerReply::ForPartitions(results))
    }

    fn reassign(
        &self,
        topic: &TopicImage,
        index: PartitionIndex,
        partition: &PartitionImage,
        wanted: Option<&[NodeId]>,
        may_change_factor: bool,
    ) -> Result<Option<MetadataRecord>, ApiError> {
        let change = |assignment| {
            let record = assignment_change_to(self, topic, index, partition, assignment);
            Ok(record.map(MetadataRecord::from))
        };
        let stays = |node: &&NodeId| !partition.adding_replicas.contains(node);
        let before: Vec<NodeId> = partition.replicas.iter().filter(stays).copied().collect();
        let Some(wanted) = wanted else {
            if partition.adding_replicas.is_empty() && partition.removing_replicas.is_empty() {
                return Err(ErrorCode::NoReassignmentInProgress.into());
            }
            if !partition.isr.iter().any(|node| before.contains(node)) {
                let message = format!(
                    "Unable to revert partition assignment for {}:{index} because it would require an unclean leader \
                     election.",
                    topic.name
                );
                return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, message));
            }
            return change(Assignment { replicas: before, adding: Vec::new(), removing: Vec::new() });
        };
        check_assignment(self.image(), wanted)?;
        if !may_change_factor && wanted.len() != before.len() {
            let message = format!(
                "The replication factor is changed from {} to {}, which the request does not allow",
                before.len(),
                wanted.len()
            );
            return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, message));
        }
        let without = |these: &[NodeId], those: &[NodeId]| -> Vec<NodeId> {
            these.iter().filter(|node| !those.contains(node)).copied().collect()
        };
        let removing = without(&partition.replicas, wanted);
        let replicas = wanted.iter().chain(&removing).copied().collect();
        change(Assignment { replicas, adding: without(wanted, &before), removing })
    }

    pub(super) fn elect_leaders(&self, command: ElectLeaders) -> Decision {
        let all = command.partitions.is_none();
        let partitions = command.partitions.unwrap_or_else(|| {
            let of = |topic: &TopicImage| {
                let name = topic.name.to_string();
                topic.partitions.keys().map(move |index| (name.clone(), *index)).collect::<Vec<_>>()
            };
            self.image().topics().values().flat_map(|topic| of(topic)).collect()
        });
        let mut records = Vec::new();
        let mut results = Vec::new();
        for named in partitions {
            let elected = match self.find_named(&named) {
                Err(what) => {
                    let message = format!("No such {what}");
                    Err(ApiError::new(ErrorCode::UnknownTopicOrPartition, message))
                }
                Ok((topic, partition)) => {
                    let elected = match command.is_unclean {
                        false => preferred_election(self, topic, named.1, partition),
                        true => unclean_election(self, topic, named.1, partition, true),
                    };
                    elected.map_err(|error| ApiError::new(error, about(error)))
                }
            };
            let is_idle = matches!(&elected, Err(error) if error.code == ErrorCode::ElectionNotNeeded);
            // A request for all partitions omits the results of those that need no election.
            if !(all && is_idle) {
                results.push((named, elected.map(|record| records.push(record.into()))));
            }
        }
        self.write(records, ControllerReply::ForPartitions(results))
    }

    /// Moves leadership back to the preferred replicas.
    pub(super) fn balance_leaders(&self) -> Decision {
        self.elect_some(|topic, index, partition| preferred_election(self, topic, index, partition))
    }

    /// Elects leaders for leaderless partitions whose topic allows unclean election, which may have been
    /// enabled after the leader was lost.
    pub(super) fn elect_unclean_leaders(&self) -> Decision {
        self.elect_some(|topic, index, partition| unclean_election(self, topic, index, partition, false))
    }

    fn elect_some(
        &self,
        elect: impl Fn(&TopicImage, PartitionIndex, &PartitionImage) -> Result<PartitionChangeRecord, ErrorCode>,
    ) -> Decision {
        let elected = self.image().topics().values().flat_map(|topic| {
            topic.partitions.iter().filter_map(|(index, partition)| elect(topic, *index, partition).ok())
        });
        self.write(
            elected.take(BALANCED_MAX).map(MetadataRecord::from).collect(),
            ControllerReply::Done(Ok(())),
        )
    }

    /// Looks up a partition. The error describes the topic or partition that does not exist.
    fn find_named(&self, named: &NamedPartition) -> Result<(&TopicImage, &PartitionImage), String> {
        let (name, index) = named;
        let topic = self.image().topic_by_name(name).ok_or_else(|| format!("a topic named {name}"))?;
        let partition = topic.partitions.get(index).ok_or_else(|| format!("partition {name}:{index}"))?;
        Ok((topic, partition))
    }
}

fn about(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::ElectionNotNeeded => "Leader election not needed for topic partition.",
        ErrorCode::PreferredLeaderNotAvailable => "The preferred leader was not available.",
        _ => "Eligible topic partition leaders are not available.",
    }
}
