//! Keeps a schedule topic in step with its target, and guards the settings of scheduled records and of retry backoff.
//!
//! A read-only copy is left alone, because its mirror or restore creates and grows both topics.
//!
//! **Invariants:**
//! - A schedule topic keeps [`FIXED_SETTINGS`] until it is deleted, so no setting can delete a pending record.
//! - Deleting a target, or turning its scheduling off, keeps the schedule topic.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::mirror_link::{LINK_SETTING, LinkState, MirrorLink};
use klamm_protocol::schedule::{
    DELIVERY_LIMIT_SETTING, ENABLE_SETTING, FIXED_SETTINGS, IS_SCHEDULE_SETTING, RETRY_BACKOFF_SETTING,
    TOPIC_SUFFIX, schedule_topic_of, target_of,
};

use super::configs::{MIN_INSYNC_REPLICAS, Values};
use super::decision::DecisionContext;
use super::topics::NameValidator;
use super::{ApiError, Controller, NewTopic, PartitionIncrease};
use crate::features::KLAMM_DELAYED_DELIVERY;
use crate::image::{ConfigResource, TopicImage};
use crate::record::MetadataRecord;

/// The settings of a target that its schedule topic gets too, whenever they change.
const FOLLOWED_SETTINGS: [&str; 3] = ["klamm.durability", "max.message.bytes", MIN_INSYNC_REPLICAS];
/// The segment size of a new schedule topic. Delivered records leave the disk only with their whole segment.
const SEGMENT_BYTES: &str = "134217728";

impl Controller {
    /// Rejects turning either feature on while a node would ignore it.
    pub(super) fn check_delays_supported(
        &self,
        resource: &ConfigResource,
        values: &Values,
    ) -> Result<(), ApiError> {
        let image = self.image();
        let is_on = |value: &str| !value.trim().is_empty() && !value.trim().eq_ignore_ascii_case("false");
        let is_turned_on = |name: &&str| {
            values.get(*name).is_some_and(|value| is_on(value))
                && !image.config_value(resource, name).is_some_and(|value| is_on(value))
        };
        let Some(setting) =
            [ENABLE_SETTING, IS_SCHEDULE_SETTING, RETRY_BACKOFF_SETTING].into_iter().find(is_turned_on)
        else {
            return Ok(());
        };

        let brokers = image.brokers().iter().map(|(id, broker)| (id, Some(&broker.features)));
        let voters =
            self.other_voters.iter().map(|id| (id, image.controllers().get(id).map(|voter| &voter.features)));
        match brokers
            .chain(voters)
            .find(|(_, all)| !all.is_some_and(|all| all.contains_key(KLAMM_DELAYED_DELIVERY)))
        {
            Some((id, _)) => {
                invalid(format!("Node {id} does not support {setting}. Upgrade or unregister it first."))
            }
            None => Ok(()),
        }
    }

    /// Rejects a change after which a share group would give up on a record before it has used all its delays.
    pub(super) fn check_delays_used(&self, group: &ConfigResource, values: &Values) -> Result<(), ApiError> {
        let is_unchanged = [RETRY_BACKOFF_SETTING, DELIVERY_LIMIT_SETTING].iter().all(|key| {
            values.get(*key).map(String::as_str)
                == self.image().config_value(group, key).map(|value| &**value)
        });
        let Some(backoff) = values.get(RETRY_BACKOFF_SETTING).filter(|_| !is_unchanged) else {
            return Ok(());
        };

        let own_limit = values.get(DELIVERY_LIMIT_SETTING).and_then(|limit| limit.trim().parse().ok());
        let limit = own_limit.or_else(|| self.layers().integer("group.share.delivery.count.limit"));
        let count = backoff.trim().split_terminator(',').count() as i64;
        match limit.filter(|limit| count >= *limit) {
            Some(limit) => invalid(format!(
                "The group gives up after {limit} attempts, so it would use only {} of the {count} delays in \
                 {RETRY_BACKOFF_SETTING}. Shorten the list, or also set {DELIVERY_LIMIT_SETTING}={}.",
                limit - 1,
                count + 1
            )),
            None => Ok(()),
        }
    }

    /// Checks the settings that a topic would have after a change.
    pub(super) fn check_schedule_settings(&self, name: &str, values: &Values) -> Result<(), ApiError> {
        let is_schedule = self.has_flag(name, IS_SCHEDULE_SETTING);
        if !is_schedule && !is_true(values, IS_SCHEDULE_SETTING) {
            if is_true(values, ENABLE_SETTING) && (name.starts_with("__") || name.ends_with(TOPIC_SUFFIX)) {
                return invalid(format!("{name} cannot have scheduled records, because of its name."));
            }
            return Ok(());
        }

        let has_records = !is_schedule && self.image().topic_by_name(name).is_some() && !is_copy(values);
        if has_records || target_of(name).is_none() {
            return invalid(format!(
                "The broker sets {IS_SCHEDULE_SETTING}. Set {ENABLE_SETTING}=true instead."
            ));
        }

        let differs =
            |(key, fixed): &(&str, &str)| values.get(*key).is_none_or(|value| value.trim() != *fixed);
        if let Some((key, fixed)) = FIXED_SETTINGS.into_iter().find(differs) {
            return invalid(format!("{name} holds scheduled records, so it must keep {key}={fixed}."));
        }
        match [ENABLE_SETTING, "remote.storage.enable"].into_iter().find(|key| is_true(values, key)) {
            Some(key) => invalid(format!("{name} holds scheduled records, so it cannot have {key}=true.")),
            None => Ok(()),
        }
    }

    /// Returns the records that give `target` its schedule topic, if its settings `values` ask for one. `replicas` are those
    /// of the target's partitions. Sharing them lets one broker lead both logs.
    pub(super) fn provide_schedule_topic(
        &self,
        cx: &mut DecisionContext<'_>,
        names: &mut NameValidator<'_>,
        target: &str,
        values: &Values,
        replicas: &[Vec<NodeId>],
    ) -> Result<Vec<MetadataRecord>, ApiError> {
        if !is_true(values, ENABLE_SETTING) || is_copy(values) {
            return Ok(Vec::new());
        }

        let name = schedule_topic_of(target);
        if let Some(schedule) = self.schedule_topic(target) {
            let count = schedule.partitions.len();
            if count > replicas.len() {
                return invalid(format!(
                    "{name} exists with {count} partitions. Give {target} as many, or delete {name} with its records."
                ));
            }
            return self.grow_schedule_topic(target, replicas.len(), &replicas[count..]);
        }
        if self.image().topic_by_name(&name).is_some() {
            return invalid(format!(
                "{ENABLE_SETTING} needs the name {name}, which an ordinary topic has. Delete it first."
            ));
        }

        let followed = FOLLOWED_SETTINGS.into_iter().filter_map(|key| Some((key, values.get(key)?.as_str())));
        let configs = FIXED_SETTINGS.into_iter().chain([("segment.bytes", SEGMENT_BYTES)]).chain(followed);
        let topic = NewTopic {
            name,
            partition_count: -1,
            replication_factor: -1,
            assignments: Vec::new(),
            configs: configs.map(|(key, value)| (key.to_owned(), Some(value.to_owned()))).collect(),
        };
        let created = names
            .check(&topic)
            .and_then(|()| self.topic_records(cx, &topic.name, self.new_topic_configs(&topic)?, replicas));
        let (_, records) = created.or_else(|error| {
            invalid(format!("Cannot create {}: {}", topic.name, error.message.unwrap_or_default()))
        })?;
        names.mark_taken(&topic.name);
        Ok(records)
    }

    /// Returns the records for the schedule topic after the settings `written` of `target` have changed.
    pub(super) fn follow_target_settings(
        &self,
        cx: &mut DecisionContext<'_>,
        target: &TopicImage,
        values: &Values,
        written: &BTreeMap<String, Option<String>>,
    ) -> Result<Vec<MetadataRecord>, ApiError> {
        let mut records = Vec::new();
        if let Some(schedule) = self.schedule_topic(&target.name) {
            let mut followed = written.clone();
            followed.retain(|key, _| FOLLOWED_SETTINGS.contains(&key.as_str()));
            records = self.config_records(&ConfigResource::topic(schedule.name.clone()), &followed);
        }
        if !is_true(values, ENABLE_SETTING) {
            return Ok(records);
        }

        let replicas = replicas_of(target);
        let mut names = NameValidator::new(self, &[]);
        match self.provide_schedule_topic(cx, &mut names, &target.name, values, &replicas) {
            Ok(provided) => records.extend(provided),
            // Another change, such as the promotion of a copy, must not fail for this reason.
            Err(_) if !written.contains_key(ENABLE_SETTING) => {}
            Err(error) => return Err(error),
        }
        Ok(records)
    }

    /// Returns the records that give the schedule topic of `target` `count` partitions. `added` are the replicas of the
    /// target's last partitions.
    pub(super) fn grow_schedule_topic(
        &self,
        target: &str,
        count: usize,
        added: &[Vec<NodeId>],
    ) -> Result<Vec<MetadataRecord>, ApiError> {
        let Some(schedule) = self.schedule_topic(target).filter(|topic| !self.is_copy(&topic.name)) else {
            return Ok(Vec::new());
        };
        let missing = count.saturating_sub(schedule.partitions.len());
        self.partition_records(schedule, added.iter().cycle().take(missing).cloned().collect())
    }

    /// Returns the partitions that a schedule topic has missed while it was a copy, if `values` promote it.
    pub(super) fn complete_schedule_topic(&self, topic: &TopicImage, values: &Values) -> Vec<MetadataRecord> {
        let Some(target) = self.active_target_of(&topic.name).filter(|_| !is_copy(values)) else {
            return Vec::new();
        };
        let missing = replicas_of(target).into_iter().skip(topic.partitions.len()).collect();
        self.partition_records(topic, missing).unwrap_or_default()
    }

    /// Rejects partitions for a schedule topic that would have no counterpart in its target.
    pub(super) fn check_schedule_growth(&self, request: &PartitionIncrease) -> Result<(), ApiError> {
        let name = &request.name;
        match target_of(name).filter(|_| self.has_flag(name, IS_SCHEDULE_SETTING) && !self.is_copy(name)) {
            Some(target) => Err(ApiError::new(
                ErrorCode::InvalidPartitions,
                format!(
                    "{name} holds scheduled records. Add the partitions to {target}, which adds them here too."
                ),
            )),
            None => Ok(()),
        }
    }

    /// Returns the target of `name` if that is a schedule topic in use.
    pub(super) fn active_target_of(&self, name: &str) -> Option<&TopicImage> {
        let target = self.image().topic_by_name(target_of(name)?)?;
        let is_active = self.has_flag(&target.name, ENABLE_SETTING) && !self.is_copy(&target.name);
        (is_active && self.has_flag(name, IS_SCHEDULE_SETTING)).then_some(target)
    }

    pub(super) fn schedule_topic(&self, target: &str) -> Option<&Arc<TopicImage>> {
        let name = schedule_topic_of(target);
        self.image().topic_by_name(&name).filter(|_| self.has_flag(&name, IS_SCHEDULE_SETTING))
    }

    fn has_flag(&self, topic: &str, key: &str) -> bool {
        is_true(&self.stored_configs(&ConfigResource::topic(topic)), key)
    }

    fn is_copy(&self, topic: &str) -> bool {
        is_copy(&self.stored_configs(&ConfigResource::topic(topic)))
    }
}

fn replicas_of(target: &TopicImage) -> Vec<Vec<NodeId>> {
    Vec::from_iter(target.partitions.values().map(|partition| {
        let staying = partition.replicas.iter().filter(|node| !partition.removing_replicas.contains(node));
        Vec::from_iter(staying.copied())
    }))
}

fn is_true(values: &Values, key: &str) -> bool {
    values.get(key).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

/// Returns whether a topic with these settings is a read-only copy.
fn is_copy(values: &Values) -> bool {
    let link = values.get(LINK_SETTING).and_then(|text| MirrorLink::parse(text));
    link.is_some_and(|link| link.state != LinkState::Promoted)
}

fn invalid<T>(message: String) -> Result<T, ApiError> {
    Err(ApiError::new(ErrorCode::InvalidConfig, message))
}
