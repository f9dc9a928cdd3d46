//! Handles CreateTopics and DeleteTopics.

use std::collections::{BTreeMap, BTreeSet};

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, TopicId, Uuid};
use klamm_protocol::messages::metadata_records::{ConfigRecord, RemoveTopicRecord, TopicRecord};
use klamm_protocol::topics::{METADATA_TOPIC, REMOTE_LOG_METADATA_TOPIC};
use klamm_util::ordered::CollectOrdered;

use super::command::duplicates;
use super::decision::{Decision, DecisionContext};
use super::names::{INTERNAL_TOPICS, check_topic_name, collision_key, may_collide};
use super::placement::{check_assignment, new_partition, place_replicas};
use super::{
    ApiError, Controller, ControllerReply, CreateTopics, CreatedTopic, DeletedTopic, NewTopic,
    RECORDS_PER_BATCH_MAX, TopicRef,
};
use crate::config::ConfigScope;
use crate::features::KLAMM_IGNORES_CASE;
use crate::image::{ConfigResource, ConfigResourceType, TopicImage};
use crate::record::MetadataRecord;
use crate::snapshot::partition_record;

impl Controller {
    pub(super) fn create_topics(&self, cx: &mut DecisionContext<'_>, command: CreateTopics) -> Decision {
        let mut names = NameValidator::new(self, &command.topics);
        let total: i64 = command.topics.iter().map(|topic| self.requested_partition_count(topic)).sum();

        let mut records = Vec::new();
        let mut results = Vec::with_capacity(command.topics.len());
        let mut seen = BTreeSet::new();
        for topic in &command.topics {
            if !seen.insert(topic.name.as_str()) {
                continue;
            }

            let result = names.check(topic).and_then(|()| {
                // Kafka rejects the whole request, so every topic reports the error.
                if total > RECORDS_PER_BATCH_MAX as i64 {
                    let message = "Excessively large number of partitions per request.";
                    return Err(ApiError::new(ErrorCode::PolicyViolation, message));
                }
                self.create_topic(cx, &mut names, topic)
            });
            match result {
                Ok((created, created_records)) => {
                    names.mark_taken(&topic.name);
                    records.extend(created_records);
                    results.push((topic.name.clone(), Ok(created)));
                }
                Err(error) => results.push((topic.name.clone(), Err(error))),
            }
        }

        let reply = ControllerReply::CreateTopics(results);
        if command.validate_only { Decision::read(reply) } else { self.write(records, reply) }
    }

    fn create_topic(
        &self,
        cx: &mut DecisionContext<'_>,
        names: &mut NameValidator<'_>,
        topic: &NewTopic,
    ) -> Result<(CreatedTopic, Vec<MetadataRecord>), ApiError> {
        let configs = self.new_topic_configs(topic)?;
        let replicas = self.replicas(cx, topic)?;
        let (created, mut records) = self.topic_records(cx, &topic.name, configs, &replicas)?;
        records.extend(self.provide_schedule_topic(cx, names, &topic.name, &created.configs, &replicas)?);
        Ok((created, records))
    }

    pub(super) fn topic_records(
        &self,
        cx: &mut DecisionContext<'_>,
        topic: &str,
        mut configs: BTreeMap<String, String>,
        replicas: &[Vec<NodeId>],
    ) -> Result<(CreatedTopic, Vec<MetadataRecord>), ApiError> {
        self.add_default_min_insync(&mut configs, replicas.first().map_or(0, Vec::len));
        let id = self.new_topic_id(cx);
        let created = CreatedTopic {
            id,
            partition_count: replicas.len() as i32,
            replication_factor: replicas.first().map_or(0, Vec::len) as i16,
            configs,
        };

        let mut records = vec![TopicRecord { name: topic.to_owned().into(), topic_id: id.0 }.into()];
        records.extend(created.configs.iter().map(|(name, value)| {
            MetadataRecord::from(ConfigRecord {
                resource_type: ConfigResourceType::Topic.code(),
                resource_name: topic.to_owned().into(),
                name: name.clone().into(),
                value: Some(value.clone().into()),
            })
        }));
        for (index, replicas) in replicas.iter().cloned().enumerate() {
            let partition = new_partition(self.image(), &self.stalled_brokers, index, replicas)?;
            records.push(partition_record(id.0, index as i32, &partition).into());
        }
        Ok((created, records))
    }

    pub(super) fn new_topic_configs(&self, topic: &NewTopic) -> Result<BTreeMap<String, String>, ApiError> {
        let nulls: Vec<&str> = topic
            .configs
            .iter()
            .filter(|(_, value)| value.is_none())
            .map(|(name, _)| name.as_str())
            .collect();
        if !nulls.is_empty() {
            let message = format!("Null value not supported for topic configs: {}", nulls.join(","));
            return Err(ApiError::new(ErrorCode::InvalidConfig, message));
        }
        let configs: BTreeMap<String, String> = topic
            .configs
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), value.clone()?)))
            .collect_ordered();
        let resource = ConfigResource::topic(topic.name.as_str());
        self.validate_configs(&resource, ConfigScope::Topic, &configs)?;
        Ok(configs)
    }

    fn replicas(&self, cx: &mut DecisionContext<'_>, topic: &NewTopic) -> Result<Vec<Vec<NodeId>>, ApiError> {
        if !topic.assignments.is_empty() {
            return self.manual_replicas(topic);
        }
        let replication_factor = match topic.replication_factor {
            -1 => self.default_replication_factor(),
            requested => requested,
        };
        if replication_factor < 1 {
            let message = "Replication factor must be larger than 0, or -1 to use the default value.";
            return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, message));
        }
        let partition_count = match topic.partition_count {
            -1 => self.settings.partition_count_default,
            requested => requested,
        };
        if partition_count < 1 {
            let message = "Number of partitions was set to an invalid non-positive value.";
            return Err(ApiError::new(ErrorCode::InvalidPartitions, message));
        }
        let start = (cx.random)();
        place_replicas(
            self.image(),
            &self.stalled_brokers,
            partition_count as usize,
            replication_factor as usize,
            start,
        )
    }

    fn manual_replicas(&self, topic: &NewTopic) -> Result<Vec<Vec<NodeId>>, ApiError> {
        for (field, is_set) in [
            ("replication factor", topic.replication_factor != -1),
            ("numPartitions", topic.partition_count != -1),
        ] {
            if is_set {
                let message =
                    format!("A manual partition assignment was specified, but {field} was not set to -1.");
                return Err(ApiError::new(ErrorCode::InvalidRequest, message));
            }
        }

        let reject = |message: String| Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, message));
        let mut by_partition = BTreeMap::new();
        let mut replication_factor = None;
        for (partition, replicas) in &topic.assignments {
            check_assignment(self.image(), replicas)?;
            let expected = *replication_factor.get_or_insert(replicas.len());
            if expected != replicas.len() {
                return reject(format!(
                    "The manual partition assignment includes a partition with {} replica(s), but this is not \
                     consistent with previous partitions, which have {expected} replica(s).",
                    replicas.len()
                ));
            }
            if by_partition.insert(*partition, replicas.clone()).is_some() {
                return reject(format!(
                    "Found multiple manual partition assignments for partition {partition}"
                ));
            }
        }

        if !by_partition.keys().copied().eq(0..by_partition.len() as i32) {
            return reject("partitions should be a consecutive 0-based integer sequence".to_owned());
        }
        Ok(by_partition.into_values().collect())
    }

    fn new_topic_id(&self, cx: &mut DecisionContext<'_>) -> TopicId {
        loop {
            let id = Uuid::from_random(cx.random_u128());
            // A leading dash would look like an option to the command line tools.
            let is_usable = !id.is_reserved() && !id.to_string().starts_with('-');
            if is_usable && self.image().topic(TopicId(id)).is_none() {
                return TopicId(id);
            }
        }
    }

    fn requested_partition_count(&self, topic: &NewTopic) -> i64 {
        match (topic.assignments.len(), topic.partition_count) {
            (0, -1) => i64::from(self.settings.partition_count_default),
            (0, count) => i64::from(count.max(0)),
            (assigned, _) => assigned as i64,
        }
    }

    /// A topic that the request names more than once is not deleted, and gets a single error result.
    pub(super) fn delete_topics(&self, topics: Vec<TopicRef>) -> Decision {
        let mut requested = BTreeSet::new();
        let repeated: BTreeSet<&TopicRef> = topics.iter().filter(|topic| !requested.insert(*topic)).collect();

        let mut records: Vec<MetadataRecord> = Vec::new();
        let mut results = Vec::with_capacity(requested.len());
        let mut seen = BTreeSet::new();
        for topic in topics.iter().filter(|topic| seen.insert(*topic)) {
            let is_requested = |topic_ref: TopicRef| requested.contains(&topic_ref);
            let lookup = match topic {
                TopicRef::Name(name) => {
                    self.image().topic_by_name(name).ok_or(ErrorCode::UnknownTopicOrPartition)
                }
                TopicRef::Id(id) => self.image().topic(*id).ok_or(ErrorCode::UnknownTopicId),
            };

            let stays = |topic: &TopicImage| {
                !is_requested(TopicRef::Id(topic.id)) && !is_requested(TopicRef::Name(topic.name.to_string()))
            };
            let rejection = match (topic, &lookup) {
                (TopicRef::Name(_), _) if repeated.contains(topic) => Some("Duplicate topic name."),
                (TopicRef::Id(_), _) if repeated.contains(topic) => Some("Duplicate topic id."),
                (TopicRef::Name(_), Ok(existing)) if is_requested(TopicRef::Id(existing.id)) => {
                    Some("The provided topic name maps to an ID that was already supplied.")
                }
                (_, Ok(existing))
                    if *existing.name == *REMOTE_LOG_METADATA_TOPIC
                        && self.image().first_tiered_topic().is_some() =>
                {
                    Some(
                        "Tiered topics cannot be read without this topic. Delete them first, and wait until \
                          `klamm remote check` shows no segments.",
                    )
                }
                (_, Ok(existing)) if self.active_target_of(&existing.name).is_some_and(stays) => Some(
                    "This topic holds the scheduled records of another. To discard them, first set \
                     klamm.schedule.enable=false on that topic.",
                ),
                // The entry for the topic's name reports the error.
                (TopicRef::Id(_), Ok(existing))
                    if is_requested(TopicRef::Name(existing.name.to_string())) =>
                {
                    continue;
                }
                _ => None,
            };

            let result = match (rejection, lookup) {
                (Some(message), _) => Err(ApiError::new(ErrorCode::InvalidRequest, message)),
                (None, Err(error)) => Err(ApiError::from(error)),
                (None, Ok(existing)) => {
                    // Otherwise, a new topic of the same name would get the pending records.
                    let schedule = self.schedule_topic(&existing.name).filter(|schedule| stays(schedule));
                    for removed in [existing].into_iter().chain(schedule) {
                        records.push(RemoveTopicRecord { topic_id: removed.id.0 }.into());
                    }
                    Ok((existing.id, existing.name.to_string()))
                }
            };
            results.push(DeletedTopic { topic: topic.clone(), result });
        }

        self.write(records, ControllerReply::DeleteTopics(results))
    }
}

/// Validates new topic names against each other and against existing topics.
pub(super) struct NameValidator<'a> {
    controller: &'a Controller,
    duplicate_names: BTreeSet<&'a str>,
    /// The names of existing topics by collision key, built on first use.
    colliding: Option<BTreeMap<String, String>>,
    /// The topics that this request has created so far.
    created: Vec<String>,
}

impl<'a> NameValidator<'a> {
    pub(super) fn new(controller: &'a Controller, topics: &'a [NewTopic]) -> Self {
        let duplicate_names = duplicates(topics.iter().map(|topic| topic.name.as_str()));
        Self { controller, duplicate_names, colliding: None, created: Vec::new() }
    }

    pub(super) fn check(&mut self, topic: &NewTopic) -> Result<(), ApiError> {
        let name = topic.name.as_str();
        if self.duplicate_names.contains(name) {
            return Err(ApiError::new(ErrorCode::InvalidRequest, "Duplicate topic name."));
        }
        if name == METADATA_TOPIC {
            let message = format!("Creation of internal topic {METADATA_TOPIC} is prohibited.");
            return Err(ApiError::new(ErrorCode::InvalidRequest, message));
        }
        check_topic_name(name)?;
        if self.controller.image().topic_by_name(name).is_some() {
            let message = format!("Topic '{name}' already exists.");
            return Err(ApiError::new(ErrorCode::TopicAlreadyExists, message));
        }
        if may_collide(name)
            && let Some(other) = self.colliding().get(&collision_key(name))
        {
            let message = format!("Topic '{name}' collides with existing topic: {other}");
            return Err(ApiError::new(ErrorCode::InvalidTopicException, message));
        }
        self.check_case(name)
    }

    /// Fails if a broker would store the topic in the directories of another one. The internal topics count even
    /// before they exist.
    fn check_case(&self, name: &str) -> Result<(), ApiError> {
        let image = self.controller.image();
        let mut brokers = image.brokers().values();
        let Some(broker) = brokers.find(|broker| broker.features.contains_key(KLAMM_IGNORES_CASE)) else {
            return Ok(());
        };

        let existing = image.topic_ids().keys().map(|other| &**other);
        let reserved = INTERNAL_TOPICS.into_iter().chain([METADATA_TOPIC, REMOTE_LOG_METADATA_TOPIC]);
        let mut taken = existing.chain(self.created.iter().map(String::as_str)).chain(reserved);
        let Some(other) = taken.find(|other| other.eq_ignore_ascii_case(name) && *other != name) else {
            return Ok(());
        };
        let message = format!(
            "Topic '{name}' collides with topic '{other}', because the file system of broker {} ignores case. \
             Choose another name.",
            broker.id
        );
        Err(ApiError::new(ErrorCode::InvalidTopicException, message))
    }

    pub(super) fn mark_taken(&mut self, name: &str) {
        self.created.push(name.to_owned());
        if may_collide(name) {
            self.colliding().insert(collision_key(name), name.to_owned());
        }
    }

    fn colliding(&mut self) -> &mut BTreeMap<String, String> {
        let image = self.controller.image();
        self.colliding.get_or_insert_with(|| {
            let names = image.topic_ids().keys().filter(|name| may_collide(name));
            names.map(|name| (collision_key(name), name.to_string())).collect()
        })
    }
}
