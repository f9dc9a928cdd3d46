//! Handles partition reassignments (KIP-455) and leader elections, both those that clients request (KIP-460)
//! and those that the controller runs periodically.
//!
//! A reassignment first adds the new replicas and completes when they are in sync. [`super::election`] checks
//! for completion on every partition change.

use std::collections::BTreeSet;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::messages::metadata_records::PartitionChangeRecord;
use klamm_util::ordered::CollectOrdered;

use super::decision::Decision;
use super::election::{
    Assignment, UncleanElection, preferred_election, replica_set_change, unclean_election,
};
use super::placement::check_reassignment;
use super::{ApiError, Controller, ControllerReply, ElectLeaders, NamedPartition, ReassignPartitions};
use crate::image::{PartitionImage, TopicImage};
use crate::record::MetadataRecord;

/// The maximum number of partitions that one periodic election round changes, as in Kafka.
const ELECTIONS_PER_ROUND_MAX: usize = 1_000;

impl Controller {
    pub(super) fn reassign_partitions(&self, command: ReassignPartitions) -> Decision {
        let mut records = Vec::new();
        let mut results = Vec::with_capacity(command.partitions.len());
        for (named, replicas) in command.partitions {
            let (_, index) = named;
            let result = self.find_named(&named).and_then(|(topic, partition)| {
                let target = replicas.as_deref();
                self.reassign(topic, index, partition, target, command.allow_replication_factor_change)
            });
            results.push((named, result.map(|record| records.extend(record))));
        }
        self.write(records, ControllerReply::PartitionResults(results))
    }

    fn reassign(
        &self,
        topic: &TopicImage,
        index: PartitionIndex,
        partition: &PartitionImage,
        target: Option<&[NodeId]>,
        allow_replication_factor_change: bool,
    ) -> Result<Option<MetadataRecord>, ApiError> {
        let change = |assignment| {
            let record = replica_set_change(self, topic, index, partition, assignment);
            Ok(record.map(MetadataRecord::from))
        };
        let is_original = |node: &&NodeId| !partition.adding_replicas.contains(node);
        let original: Vec<NodeId> = partition.replicas.iter().filter(is_original).copied().collect();

        // A request without a target cancels the reassignment.
        let Some(target) = target else {
            if partition.adding_replicas.is_empty() && partition.removing_replicas.is_empty() {
                return Err(ErrorCode::NoReassignmentInProgress.into());
            }
            if !partition.isr.iter().any(|node| original.contains(node)) {
                let message = format!(
                    "Unable to revert partition assignment for {}:{index} because it would require an unclean leader \
                     election.",
                    topic.name
                );
                return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, message));
            }
            return change(Assignment { replicas: original, adding: Vec::new(), removing: Vec::new() });
        };

        check_reassignment(self.image(), target, &partition.replicas)?;
        if !allow_replication_factor_change && target.len() != original.len() {
            let message =
                format!("The replication factor is changed from {} to {}", original.len(), target.len());
            return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, message));
        }

        let without = |left: &[NodeId], right: &[NodeId]| -> Vec<NodeId> {
            left.iter().filter(|node| !right.contains(node)).copied().collect()
        };
        // A new replica that an earlier target named is dropped at once if it has never been in sync. As a replica to be
        // removed, it would count as an original one, and a cancellation would keep it.
        let has_data = |node: &NodeId| {
            original.contains(node) || partition.isr.contains(node) || partition.elr.contains(node)
        };
        let mut removing = without(&partition.replicas, target);
        removing.retain(has_data);
        let replicas = target.iter().chain(&removing).copied().collect();
        change(Assignment { replicas, adding: without(target, &original), removing })
    }

    pub(super) fn elect_leaders(&self, command: ElectLeaders) -> Decision {
        let is_for_all = command.partitions.is_none();
        let partitions = command.partitions.unwrap_or_else(|| {
            let named_partitions = |topic: &TopicImage| {
                let name = topic.name.to_string();
                topic.partitions.keys().map(move |index| (name.clone(), *index)).collect::<Vec<_>>()
            };
            self.image().topics().values().flat_map(|topic| named_partitions(topic)).collect()
        });

        let requested: BTreeSet<&NamedPartition> = partitions.iter().collect_ordered();
        let mut records =
            if command.is_unclean { self.end_wait(&|named| requested.contains(named)) } else { Vec::new() };
        let after = self.after(&records);

        let mut results = Vec::new();
        for named in partitions {
            let (_, index) = named;
            let has_leader =
                |controller: &Self| controller.find_named(&named).is_ok_and(|(_, state)| state.has_leader());
            if has_leader(&after) && !has_leader(self) {
                results.push((named, Ok(())));
                continue;
            }

            let found = after.find_named(&named).map_err(|_| self.unknown_in_election(&named));
            let elected = found.and_then(|(topic, partition)| {
                let elected = if command.is_unclean {
                    let choice = command.choices.get(&named).copied();
                    unclean_election(&after, topic, index, partition, UncleanElection::Requested { choice })
                } else {
                    preferred_election(self, topic, index, partition)
                };
                elected.map_err(|error| ApiError::new(error, election_error_message(error)))
            });

            let is_not_needed = matches!(&elected, Err(error) if error.code == ErrorCode::ElectionNotNeeded);
            // A request for all partitions omits the results of those that need no election.
            if !(is_for_all && is_not_needed) {
                results.push((named, elected.map(|record| records.push(record.into()))));
            }
        }
        self.write(records, ControllerReply::PartitionResults(results))
    }

    /// Moves leadership back to the preferred replicas.
    pub(super) fn balance_leaders(&self) -> Decision {
        self.run_election_round(|topic, index, partition| preferred_election(self, topic, index, partition))
    }

    /// Elects leaders for leaderless partitions whose topic allows unclean election, which may have been
    /// enabled after the leader was lost.
    pub(super) fn elect_unclean_leaders(&self) -> Decision {
        self.run_election_round(|topic, index, partition| {
            unclean_election(self, topic, index, partition, UncleanElection::Periodic)
        })
    }

    fn run_election_round(
        &self,
        elect: impl Fn(&TopicImage, PartitionIndex, &PartitionImage) -> Result<PartitionChangeRecord, ErrorCode>,
    ) -> Decision {
        let elected = self.image().topics().values().flat_map(|topic| {
            topic.partitions.iter().filter_map(|(index, partition)| elect(topic, *index, partition).ok())
        });
        let records: Vec<_> = elected.take(ELECTIONS_PER_ROUND_MAX).map(MetadataRecord::from).collect();
        let has_more = records.len() == ELECTIONS_PER_ROUND_MAX;
        self.write(records, ControllerReply::ElectionRound { has_more })
    }

    /// Kafka words this error differently for an election.
    fn unknown_in_election(&self, (name, index): &NamedPartition) -> ApiError {
        let message = match self.image().topic_by_name(name) {
            None => format!("No such topic as {name}"),
            Some(_) => format!("No such partition as {name}-{index}"),
        };
        ApiError::new(ErrorCode::UnknownTopicOrPartition, message)
    }

    /// Looks up a partition. The error describes the topic or partition that does not exist.
    fn find_named(&self, (name, index): &NamedPartition) -> Result<(&TopicImage, &PartitionImage), ApiError> {
        let unknown = |message| Err(ApiError::new(ErrorCode::UnknownTopicOrPartition, message));
        let Some(topic) = self.image().topic_by_name(name) else {
            return unknown(format!("Unable to find a topic named {name}."));
        };
        let Some(partition) = topic.partitions.get(index) else {
            return unknown(format!("Unable to find partition {name}:{index}."));
        };
        Ok((topic, partition))
    }
}

fn election_error_message(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::ElectionNotNeeded => "Leader election not needed for topic partition.",
        ErrorCode::PreferredLeaderNotAvailable => "The preferred leader was not available.",
        _ => "Eligible topic partition leaders are not available.",
    }
}
