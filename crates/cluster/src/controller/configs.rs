//! Handles IncrementalAlterConfigs and AlterConfigs.
//!
//! [`crate::config`] validates the values. This module checks that the resource exists and produces the
//! records for a change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::metadata_records::{ClearElrRecord, ConfigRecord, PartitionChangeRecord};
use klamm_protocol::mirror_link::{LINK_SETTING, MIRROR_SETTINGS};
use klamm_protocol::topics::{REMOTE_LOG_METADATA_RETENTION, REMOTE_LOG_METADATA_TOPIC};
use klamm_util::ordered::CollectOrdered;

use super::decision::{Decision, DecisionContext};
use super::names::check_topic_name;
use super::{AlterConfigs, ApiError, Controller, ControllerReply};
use crate::config::{
    AlterOp, ConfigChange, ConfigError, ConfigLayers, ConfigScope, apply_changes, parse_value,
    validate_broker_change, validate_broker_configs, validate_client_metrics_configs, validate_group_values,
    validate_tiering_change, validate_topic_configs_with_layers,
};
use crate::image::{ConfigResource, ConfigResourceType};
use crate::record::MetadataRecord;

/// Config values by name, in the form that [`crate::config`] expects.
pub(super) type Values = BTreeMap<String, String>;

/// The maximum length of a string in Kafka's formats.
const STRING_BYTES_MAX: usize = i16::MAX as usize;

pub(super) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";

impl Controller {
    pub(super) fn incremental_alter_configs(
        &self,
        cx: &mut DecisionContext<'_>,
        command: AlterConfigs<Vec<ConfigChange>>,
    ) -> Decision {
        self.alter_each(cx, command, |_, changes| changes)
    }

    pub(super) fn alter_configs(
        &self,
        cx: &mut DecisionContext<'_>,
        command: AlterConfigs<Vec<(String, Option<String>)>>,
    ) -> Decision {
        self.alter_each(cx, command, |stored, new_values| {
            let kept: BTreeSet<&str> =
                new_values.iter().map(|(name, _)| name.as_str()).chain(MIRROR_SETTINGS).collect_ordered();
            // A client that lists its own settings does not know about the default that the topic was created with.
            let dropped = stored.iter().filter(|(name, value)| {
                !kept.contains(name.as_str()) && !self.is_default_min_insync(name, value)
            });
            let mut changes: Vec<ConfigChange> = dropped
                .map(|(name, _)| ConfigChange { name: name.clone(), op: AlterOp::Delete, value: None })
                .collect();
            changes.extend(new_values.into_iter().map(|(name, value)| ConfigChange {
                name,
                op: AlterOp::Set,
                value,
            }));
            changes
        })
    }

    fn alter_each<C>(
        &self,
        cx: &mut DecisionContext<'_>,
        command: AlterConfigs<C>,
        to_changes: impl Fn(&Values, C) -> Vec<ConfigChange>,
    ) -> Decision {
        let mut seen = BTreeSet::new();
        let mut records = Vec::new();
        let mut results = Vec::with_capacity(command.resources.len());
        for (resource, requested) in command.resources {
            let result = if seen.insert(resource.clone()) {
                let stored = self.stored_configs(&resource);
                let changes = to_changes(&stored, requested);
                self.alter_one(cx, &resource, stored, &changes)
            } else {
                Err(ApiError::new(ErrorCode::InvalidRequest, "Each resource must appear at most once."))
            };
            results.push((resource, result.map(|new_records| records.extend(new_records))));
        }
        let reply = ControllerReply::AlterConfigs(results);
        if command.validate_only { Decision::read(reply) } else { self.write(records, reply) }
    }

    fn alter_one(
        &self,
        cx: &mut DecisionContext<'_>,
        resource: &ConfigResource,
        mut values: Values,
        changes: &[ConfigChange],
    ) -> Result<Vec<MetadataRecord>, ApiError> {
        let scope = self.check_resource(resource)?;
        let written = apply_changes(scope, &values, changes).map_err(|error| to_api_error(scope, &error))?;
        self.check_min_insync_replicas(resource, changes)?;
        check_lengths(&written)?;
        check_remote_metadata(resource, &values, &written)?;
        for (name, value) in &written {
            match value {
                Some(value) => values.insert(name.clone(), value.clone()),
                None => values.remove(name),
            };
        }
        // Kafka 3.9 may have stored settings that are unknown or out of range today. They must not block other changes.
        let is_valid = |name: &str, value: &str| {
            scope.definition(name).is_some_and(|key| parse_value(key, value).is_ok())
        };
        values.retain(|name, value| written.contains_key(name) || is_valid(name, value));
        self.validate_configs(resource, scope, &values)?;
        validate_tiering_change(&self.stored_configs(resource), &values)
            .map_err(|error| to_api_error(scope, &error))?;

        let mut records = self.config_records(resource, &written);
        if *resource == ConfigResource::broker_default()
            && changes.iter().any(|change| change.name == MIN_INSYNC_REPLICAS)
        {
            records.push(super::replica_defaults::chosen_record());
        }
        if let Some(topic) =
            self.image().topic_by_name(&resource.name).filter(|_| scope == ConfigScope::Topic)
        {
            records.extend(self.follow_target_settings(cx, topic, &values, &written)?);
            records.extend(self.complete_schedule_topic(topic, &values));
        }
        Ok(records)
    }

    /// Validates the complete configuration that a resource would have after a change.
    pub(super) fn validate_configs(
        &self,
        resource: &ConfigResource,
        scope: ConfigScope,
        values: &Values,
    ) -> Result<(), ApiError> {
        self.check_delays_supported(resource, values)?;
        if scope == ConfigScope::Topic {
            self.check_schedule_settings(&resource.name, values)?;
            self.check_known_to_voters(resource, values)?;
            self.check_mirror_link(resource, values.get(LINK_SETTING))?;

            // Brokers read these topics only from their own disks.
            let is_tiered = values
                .get("remote.storage.enable")
                .is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
            if is_tiered
                && (super::is_internal(&resource.name) || &*resource.name == REMOTE_LOG_METADATA_TOPIC)
            {
                return Err(ApiError::new(
                    ErrorCode::InvalidConfig,
                    "An internal topic cannot use remote storage.",
                ));
            }
        }

        let layers = self.layers();
        let per_broker = !resource.name.is_empty();
        let result = match scope {
            ConfigScope::Topic => validate_topic_configs_with_layers(values, &layers),
            ConfigScope::Broker if *resource == ConfigResource::broker(self.settings.node) => {
                validate_broker_configs(values, true)
                    .and_then(|()| validate_broker_change(values, true, &layers))
            }
            // The broker that received the request has checked these against its own static config.
            ConfigScope::Broker => validate_broker_configs(values, per_broker),
            ConfigScope::Group => validate_group_values(values),
            ConfigScope::ClientMetrics => validate_client_metrics_configs(values),
        };
        result.map_err(|error| to_api_error(scope, &error))?;
        self.check_delays_used(resource, values)
    }

    /// Rejects a new value for one of Klamm's own topic settings while a voter runs Kafka. Kafka leaves such
    /// settings out of its snapshots, so the nodes would come to disagree about them.
    fn check_known_to_voters(&self, topic: &ConfigResource, values: &Values) -> Result<(), ApiError> {
        let image = self.image();
        let is_new =
            |name: &str, value: &str| image.config_value(topic, name).is_none_or(|stored| **stored != *value);
        let setting = values.iter().find(|(name, value)| name.starts_with("klamm.") && is_new(name, value));
        // Controllers do not register at old levels, and only Kafka creates clusters at those.
        let is_unknown = !image.metadata_version().has_controller_registration();
        let kafka_voter =
            self.other_voters.iter().find(|node| is_unknown || image.is_kafka_controller(**node));
        match setting.zip(kafka_voter) {
            None => Ok(()),
            Some(((name, _), node)) => Err(ApiError::new(
                ErrorCode::InvalidConfig,
                format!(
                    "{name} cannot be set for a topic while controller {node} runs Apache Kafka; set it for the brokers instead."
                ),
            )),
        }
    }

    fn is_controller(&self, node: NodeId) -> bool {
        node == self.settings.node
            || self.other_voters.contains(&node)
            || self.image().controllers().contains_key(&node)
    }

    /// Checks that the resource exists and returns its config scope.
    fn check_resource(&self, resource: &ConfigResource) -> Result<ConfigScope, ApiError> {
        let invalid = |message: String| Err(ApiError::new(ErrorCode::InvalidRequest, message));
        let name = &*resource.name;
        match resource.resource_type {
            ConfigResourceType::Topic if name.is_empty() => {
                invalid("Default topic resources are not allowed.".to_owned())
            }
            ConfigResourceType::Topic => {
                check_topic_name(name)?;
                if self.image().topic_by_name(name).is_none() {
                    let message = format!("The topic '{name}' does not exist.");
                    return Err(ApiError::new(ErrorCode::UnknownTopicOrPartition, message));
                }
                Ok(ConfigScope::Topic)
            }
            ConfigResourceType::Broker if name.is_empty() => Ok(ConfigScope::Broker),
            ConfigResourceType::Broker => match name.parse().map(NodeId) {
                Err(_) => invalid(format!("Node id must be an integer, but it is: {name}")),
                Ok(node) if self.image().broker(node).is_none() && !self.is_controller(node) => {
                    Err(ApiError::new(
                        ErrorCode::BrokerIdNotRegistered,
                        format!("No broker with id {node} found."),
                    ))
                }
                Ok(_) => Ok(ConfigScope::Broker),
            },
            ConfigResourceType::ClientMetrics if name.is_empty() => {
                invalid("Subscription name can't be empty".to_owned())
            }
            ConfigResourceType::Group if name.is_empty() => {
                invalid("Default group resources are not allowed.".to_owned())
            }
            ConfigResourceType::ClientMetrics => Ok(ConfigScope::ClientMetrics),
            ConfigResourceType::Group => Ok(ConfigScope::Group),
            ConfigResourceType::Other(code) => invalid(format!("Unknown resource type {code}")),
        }
    }

    /// With eligible leader replicas (KIP-966), `min.insync.replicas` can only be set for a topic or for the
    /// whole cluster. Brokers with different values could not agree on which replicas are eligible.
    fn check_min_insync_replicas(
        &self,
        resource: &ConfigResource,
        changes: &[ConfigChange],
    ) -> Result<(), ApiError> {
        if resource.resource_type != ConfigResourceType::Broker
            || !self.image().has_eligible_leader_replicas()
        {
            return Ok(());
        }
        let Some(change) = changes.iter().find(|change| change.name == MIN_INSYNC_REPLICAS) else {
            return Ok(());
        };
        let reject = |message: &str| Err(ApiError::new(ErrorCode::InvalidConfig, message));
        if !resource.name.is_empty() {
            reject("Broker-level min.insync.replicas cannot be altered while ELR is enabled.")
        } else if change.op == AlterOp::Delete {
            reject("Cluster-level min.insync.replicas cannot be removed while ELR is enabled.")
        } else {
            Ok(())
        }
    }

    pub(super) fn config_records(
        &self,
        resource: &ConfigResource,
        written: &BTreeMap<String, Option<String>>,
    ) -> Vec<MetadataRecord> {
        let record =
            |(name, value): (&String, &Option<String>)| config_record(resource, name, value.as_deref());
        let mut records: Vec<MetadataRecord> = written.iter().map(record).collect();
        // Changing the minimum invalidates the ELR. An empty topic name clears the ELR of every topic.
        let is_minimum_changed =
            written.contains_key(MIN_INSYNC_REPLICAS) && self.image().has_eligible_leader_replicas();
        let topic_name = match resource.resource_type {
            ConfigResourceType::Topic => Some(resource.name.to_string()),
            ConfigResourceType::Broker if resource.name.is_empty() => Some(String::new()),
            _ => None,
        };
        if is_minimum_changed && let Some(topic_name) = topic_name {
            records.push(ClearElrRecord { topic_name: topic_name.clone().into() }.into());
            self.keep_candidates(&topic_name, &mut records);
        }
        records
    }

    /// Restores the cleared ELR of each partition that has no leader, because it could otherwise never elect one. Such a
    /// partition commits nothing, so its candidates are complete under any minimum.
    fn keep_candidates(&self, topic_name: &str, records: &mut Vec<MetadataRecord>) {
        let ids = |nodes: &[NodeId]| Some(nodes.iter().map(|node| node.0).collect());
        let topics = match topic_name {
            "" => Vec::from_iter(self.image().topics().values()),
            name => Vec::from_iter(self.image().topic_by_name(name)),
        };
        for topic in topics {
            for (index, partition) in &topic.partitions {
                if partition.has_leader() || partition.elr.is_empty() && partition.last_known_elr.is_empty() {
                    continue;
                }
                let record = PartitionChangeRecord {
                    topic_id: topic.id.0,
                    partition_id: index.0,
                    eligible_leader_replicas: ids(&partition.elr),
                    last_known_elr: ids(&partition.last_known_elr),
                    ..PartitionChangeRecord::default()
                };
                records.push(record.into());
            }
        }
    }

    /// Returns the record that sets the cluster-wide `min.insync.replicas` to the value in this controller's
    /// static config.
    pub(super) fn cluster_min_isr_record(&self) -> MetadataRecord {
        let min_isr = self.settings.static_config.get(MIN_INSYNC_REPLICAS).map_or("1", |value| value.trim());
        config_record(&ConfigResource::broker_default(), MIN_INSYNC_REPLICAS, Some(min_isr))
    }

    pub(super) fn stored_configs(&self, resource: &ConfigResource) -> Values {
        let values = self.image().config(resource).into_iter().flatten();
        values.map(|(name, value)| (name.to_string(), value.to_string())).collect_ordered()
    }

    pub(super) fn layers(&self) -> ConfigLayers {
        ConfigLayers {
            static_config: self.settings.static_config.clone(),
            cluster: Arc::new(self.stored_configs(&ConfigResource::broker_default())),
            broker: Arc::new(self.stored_configs(&ConfigResource::broker(self.settings.node))),
        }
    }
}

/// Builds a record that sets a config value, or deletes it if `value` is `None`.
pub(super) fn config_record(resource: &ConfigResource, name: &str, value: Option<&str>) -> MetadataRecord {
    MetadataRecord::from(ConfigRecord {
        resource_type: resource.resource_type.code(),
        resource_name: resource.name.to_string().into(),
        name: name.to_owned().into(),
        value: value.map(|value| value.to_owned().into()),
    })
}

/// Rejects a change that would delete the list of remote segments.
fn check_remote_metadata(
    resource: &ConfigResource,
    stored: &Values,
    written: &BTreeMap<String, Option<String>>,
) -> Result<(), ApiError> {
    if resource.resource_type != ConfigResourceType::Topic || &*resource.name != REMOTE_LOG_METADATA_TOPIC {
        return Ok(());
    }

    for (name, required) in REMOTE_LOG_METADATA_RETENTION {
        if let Some(Some(value)) = written.get(name)
            && value.trim() != required
            && stored.get(name) != Some(value)
        {
            let message = format!(
                "{REMOTE_LOG_METADATA_TOPIC} needs {name}={required}, because tiered topics cannot be read without its \
                 records. The brokers delete the records that are no longer needed."
            );
            return Err(ApiError::new(ErrorCode::InvalidConfig, message));
        }
    }
    Ok(())
}

/// Checks that each value fits in a record. Repeated appends can build a value that is too long even though
/// each of them fits in a request.
fn check_lengths(written: &BTreeMap<String, Option<String>>) -> Result<(), ApiError> {
    let length = |value: &Option<String>| value.as_ref().map_or(0, String::len);
    match written.iter().find(|(_, value)| length(value) > STRING_BYTES_MAX) {
        None => Ok(()),
        Some((name, value)) => {
            let message = format!(
                "The value of {name} is {} bytes long, which exceeds the limit of {STRING_BYTES_MAX}",
                length(value)
            );
            Err(ApiError::new(ErrorCode::InvalidConfig, message))
        }
    }
}

fn to_api_error(scope: ConfigScope, error: &ConfigError) -> ApiError {
    ApiError::new(error.error_code(scope), error.to_string())
}
