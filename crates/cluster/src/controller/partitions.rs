//! Handles CreatePartitions.
//!
//! Partitions cannot be added to an internal topic, because a group or transactional ID is mapped to a
//! partition by its hash modulo the partition count.

use std::collections::BTreeSet;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;

use super::command::duplicates;
use super::decision::Decision;
use super::names::is_internal;
use super::placement::{check_assignment, new_partition, place_replicas};
use super::{
    ApiError, Controller, ControllerReply, CreatePartitions, PartitionIncrease, RECORDS_PER_BATCH_MAX,
};
use crate::image::TopicImage;
use crate::record::MetadataRecord;
use crate::snapshot::partition_record;

impl Controller {
    pub(super) fn create_partitions(&self, command: CreatePartitions) -> Decision {
        let duplicate_names = duplicates(command.topics.iter().map(|topic| topic.name.as_str()));
        let mut seen = BTreeSet::new();
        let mut records = Vec::new();
        let mut results = Vec::with_capacity(command.topics.len());
        for topic in &command.topics {
            if !seen.insert(topic.name.as_str()) {
                continue;
            }
            let result = if duplicate_names.contains(topic.name.as_str()) {
                Err(ApiError::new(ErrorCode::InvalidRequest, "Duplicate topic name."))
            } else {
                self.grow_topic(topic, RECORDS_PER_BATCH_MAX.saturating_sub(records.len()))
            };
            results.push((topic.name.clone(), result.map(|new_records| records.extend(new_records))));
        }
        let reply = ControllerReply::CreatePartitions(results);
        if command.validate_only { Decision::read(reply) } else { self.write(records, reply) }
    }

    fn grow_topic(
        &self,
        request: &PartitionIncrease,
        count_max: usize,
    ) -> Result<Vec<MetadataRecord>, ApiError> {
        let topic = self
            .image()
            .topic_by_name(&request.name)
            .ok_or_else(|| ApiError::from(ErrorCode::UnknownTopicOrPartition))?;

        let count = topic.partitions.len();
        let requested_count = usize::try_from(request.total_count).unwrap_or(0);
        if requested_count == count {
            let message = format!("Topic already has {count} partition(s).");
            return Err(ApiError::new(ErrorCode::InvalidPartitions, message));
        }
        if requested_count < count {
            let message = format!(
                "The topic {} currently has {count} partition(s); {} would not be an increase.",
                request.name, request.total_count
            );
            return Err(ApiError::new(ErrorCode::InvalidPartitions, message));
        }
        if is_internal(&request.name) || request.name == REMOTE_LOG_METADATA_TOPIC {
            let message = format!(
                "The internal topic {} must keep its {count} partition(s), because with a different \
                 partition count the coordinators could not find their state.",
                request.name
            );
            return Err(ApiError::new(ErrorCode::InvalidPartitions, message));
        }

        self.check_schedule_growth(request)?;

        let additional = requested_count - count;
        if let Some(assignments) = &request.assignments
            && assignments.len() != additional
        {
            let message = format!(
                "Attempted to add {additional} additional partition(s), but only {} assignment(s) were specified.",
                assignments.len()
            );
            return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, message));
        }
        if additional > count_max {
            let message = "Excessively large number of partitions per request.";
            return Err(ApiError::new(ErrorCode::PolicyViolation, message));
        }

        let replicas = self.additional_replicas(topic, request, additional)?;
        let mut records = self.partition_records(topic, replicas.clone())?;
        records.extend(self.grow_schedule_topic(&topic.name, requested_count, &replicas)?);
        Ok(records)
    }

    /// Returns the records that add partitions with these replicas to `topic`.
    pub(super) fn partition_records(
        &self,
        topic: &TopicImage,
        replicas: Vec<Vec<NodeId>>,
    ) -> Result<Vec<MetadataRecord>, ApiError> {
        let mut records = Vec::with_capacity(replicas.len());
        for (index, replicas) in (topic.partitions.len()..).zip(replicas) {
            let partition = new_partition(self.image(), &self.stalled_brokers, index, replicas)?;
            records.push(partition_record(topic.id.0, index as i32, &partition).into());
        }
        Ok(records)
    }

    fn additional_replicas(
        &self,
        topic: &TopicImage,
        request: &PartitionIncrease,
        additional: usize,
    ) -> Result<Vec<Vec<NodeId>>, ApiError> {
        let first = topic.partitions.get(&PartitionIndex(0));
        let replication_factor = first.map_or(1, |partition| partition.replicas.len());
        let Some(assignments) = &request.assignments else {
            // Continue the round-robin placement where the topic's last partition left off.
            return place_replicas(
                self.image(),
                &self.stalled_brokers,
                additional,
                replication_factor,
                topic.partitions.len() as u64,
            );
        };

        for replicas in assignments {
            check_assignment(self.image(), replicas)?;
            if replicas.len() != replication_factor {
                let message = format!(
                    "The manual partition assignment includes a partition with {} replica(s), but this is not \
                     consistent with previous partitions, which have {replication_factor} replica(s).",
                    replicas.len()
                );
                return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, message));
            }
        }
        Ok(assignments.clone())
    }
}
