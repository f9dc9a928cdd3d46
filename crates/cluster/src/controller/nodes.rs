//! The lifecycle of nodes: bootstrapping a new log, fencing, and shutdown.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, Offset, ProducerId};
use klamm_protocol::messages::metadata_records::{
    BrokerRegistrationChangeRecord, ControllerEndpoint, ControllerFeature, FeatureLevelRecord,
    ProducerIdsRecord, RegisterControllerRecord, UnregisterBrokerRecord, UnregisterControllerRecord,
};

use super::configs::MIN_INSYNC_REPLICAS;
use super::decision::Decision;
use super::election::{NodeEvent, partition_changes, partition_changes_by};
use super::{
    ApiError, BrokerIdentity, Controller, ControllerReply, NodeRegistration, PRODUCER_IDS_PER_BLOCK,
    ProducerIdBlock, ScramChange, in_transaction,
};
use crate::features::{BOOTSTRAP_FEATURE_LEVELS, METADATA_VERSION};
use crate::image::{BrokerRegistration, ConfigResource};
use crate::record::MetadataRecord;
use crate::snapshot::image_from_records;

/// Returns the initial records of a new cluster: the records written by formatting (or their defaults),
/// followed by the credentials of `users`.
#[must_use]
pub fn bootstrap_records_with_users(
    formatted: Option<Vec<MetadataRecord>>,
    users: &[ScramChange],
) -> Vec<MetadataRecord> {
    let level = |(name, level): &(&'static str, i16)| {
        FeatureLevelRecord { name: (*name).into(), feature_level: *level }.into()
    };
    let mut records = formatted.unwrap_or_else(|| BOOTSTRAP_FEATURE_LEVELS.iter().map(level).collect());
    records.extend(users.iter().map(ScramChange::record));
    records
}

impl Controller {
    /// Writes the records that Kafka 4.3.1 writes when a directory is formatted and then started for the
    /// first time.
    pub(super) fn bootstrap(&self, formatted: Option<Vec<MetadataRecord>>) -> Decision {
        if self.image().features().contains_key(METADATA_VERSION) {
            return Decision::read(ControllerReply::Done(Ok(())));
        }
        let mut records = bootstrap_records_with_users(formatted, &[]);
        let image = image_from_records(Offset(0), &records);
        let cluster_resource = ConfigResource::broker_default();
        // With eligible leader replicas, `min.insync.replicas` is a cluster-wide setting (KIP-966), so it
        // must be in the log.
        if image.has_eligible_leader_replicas()
            && image.config_value(&cluster_resource, MIN_INSYNC_REPLICAS).is_none()
            // A log that was written to without the bootstrap records may already have a value.
            && self.image().config_value(&cluster_resource, MIN_INSYNC_REPLICAS).is_none()
        {
            records.push(self.cluster_min_isr_record());
        }
        if image.metadata_version().has_transactions() {
            records = in_transaction("Bootstrap records", records);
        }
        Decision::write(records, ControllerReply::Done(Ok(())))
    }

    pub(super) fn register_controller(&self, node: &NodeRegistration) -> Decision {
        let mut records = Vec::new();
        if self.image().metadata_version().has_controller_registration() {
            records.push(register_controller_record(node).into());
        }
        Decision::write(records, ControllerReply::Done(Ok(())))
    }

    pub(super) fn unregister_controller(&self, node: NodeId) -> Decision {
        let reject = |code: ErrorCode, message: String| {
            Decision::read(ControllerReply::Done(Err(ApiError::new(code, message))))
        };
        if !self.image().metadata_version().has_controller_unregistration() {
            let message = "Unregistering a controller requires metadata.version 4.4-IV2 (level 33)";
            return reject(ErrorCode::UnsupportedVersion, message.to_owned());
        }
        if !self.image().controllers().contains_key(&node) {
            let message = format!("Controller ID {node} is not currently registered.");
            return reject(ErrorCode::ControllerIdNotRegistered, message);
        }
        let record = UnregisterControllerRecord { controller_id: node.0 };
        Decision::write(vec![record.into()], ControllerReply::Done(Ok(())))
    }

    pub(super) fn unfence_broker(&self, broker: BrokerIdentity) -> Decision {
        let registration = match self.current_registration(broker) {
            Ok(registration) => registration,
            Err(error) => return Decision::read(ControllerReply::Done(Err(error))),
        };
        let mut records = Vec::new();
        if registration.is_fenced {
            let change = BrokerRegistrationChangeRecord { fenced: -1, ..registration_change(broker) };
            records.push(change.into());
            records.extend(partition_changes(self, broker.node, NodeEvent::Activated));
        }
        self.write(records, ControllerReply::Done(Ok(())))
    }

    pub(super) fn begin_controlled_shutdown(&self, broker: BrokerIdentity) -> Decision {
        let registration = match self.current_registration(broker) {
            Ok(registration) => registration,
            Err(error) => return Decision::read(ControllerReply::Done(Err(error))),
        };
        let mut records = Vec::new();
        if !registration.in_controlled_shutdown && !registration.is_fenced {
            let change =
                BrokerRegistrationChangeRecord { in_controlled_shutdown: 1, ..registration_change(broker) };
            records.push(change.into());
            records.extend(partition_changes(self, broker.node, NodeEvent::Deactivated));
        }
        self.write(records, ControllerReply::Done(Ok(())))
    }

    pub(super) fn fence_broker(&self, broker: BrokerIdentity, silent: &[NodeId]) -> Decision {
        let registration = match self.current_registration(broker) {
            Ok(registration) => registration,
            Err(error) => return Decision::read(ControllerReply::Done(Err(error))),
        };
        let mut records = Vec::new();
        if !registration.is_fenced {
            records.extend(partition_changes_by(self, broker.node, silent, |topic, _| {
                let is_intact = self.has_flushed(registration, &topic.name);
                Some(if is_intact { NodeEvent::Interrupted } else { NodeEvent::Deactivated })
            }));
            records.push(BrokerRegistrationChangeRecord { fenced: 1, ..registration_change(broker) }.into());
        }
        self.write(records, ControllerReply::Done(Ok(())))
    }

    /// Unregisters a broker, which loses all leadership. Its replicas stay assigned to it until they are
    /// reassigned.
    pub(super) fn unregister_broker(&self, node: NodeId) -> Decision {
        let Some(registration) = self.image().broker(node) else {
            let message = format!("Broker ID {node} is not currently registered");
            let error = ApiError::new(ErrorCode::BrokerIdNotRegistered, message);
            return Decision::read(ControllerReply::Done(Err(error)));
        };
        // The next broker to register with this ID may not have any of the data.
        let mut records = partition_changes(self, node, NodeEvent::StoppedUncleanly);
        let unregister = UnregisterBrokerRecord { broker_id: node.0, broker_epoch: registration.epoch.0 };
        records.push(unregister.into());
        self.write(records, ControllerReply::Done(Ok(())))
    }

    pub(super) fn allocate_producer_ids(&self, broker: BrokerIdentity) -> Decision {
        if let Err(error) = self.current_registration(broker) {
            return Decision::read(ControllerReply::AllocateProducerIds(Err(error)));
        }
        let first = self.image().next_producer_id();
        let Some(next) = first.0.checked_add(i64::from(PRODUCER_IDS_PER_BLOCK)) else {
            let error = ApiError::new(ErrorCode::UnknownServerError, "All producer ids have been allocated");
            return Decision::read(ControllerReply::AllocateProducerIds(Err(error)));
        };
        let record = ProducerIdsRecord {
            broker_id: broker.node.0,
            broker_epoch: broker.epoch.0,
            next_producer_id: next,
        };
        let block = ProducerIdBlock { first: ProducerId(first.0), count: PRODUCER_IDS_PER_BLOCK };
        self.write(vec![record.into()], ControllerReply::AllocateProducerIds(Ok(block)))
    }

    /// Returns the registration of `broker`, or an error if there is none or a newer registration has
    /// replaced it.
    pub(super) fn current_registration(
        &self,
        broker: BrokerIdentity,
    ) -> Result<&BrokerRegistration, ApiError> {
        let NodeId(id) = broker.node;
        match self.image().broker(broker.node) {
            None => {
                let message = format!("Broker {id} is not registered");
                Err(ApiError::new(ErrorCode::BrokerIdNotRegistered, message))
            }
            Some(registration) if registration.epoch != broker.epoch => {
                let message = format!("Broker {id} has epoch {}, not {}", registration.epoch, broker.epoch);
                Err(ApiError::new(ErrorCode::StaleBrokerEpoch, message))
            }
            Some(registration) => Ok(registration),
        }
    }
}

pub(super) fn registration_change(broker: BrokerIdentity) -> BrokerRegistrationChangeRecord {
    BrokerRegistrationChangeRecord {
        broker_id: broker.node.0,
        broker_epoch: broker.epoch.0,
        ..Default::default()
    }
}

fn register_controller_record(node: &NodeRegistration) -> RegisterControllerRecord {
    RegisterControllerRecord {
        controller_id: node.node.0,
        incarnation_id: node.incarnation_id,
        zk_migration_ready: false,
        end_points: node
            .endpoints
            .iter()
            .map(|endpoint| ControllerEndpoint {
                name: endpoint.name.to_string().into(),
                host: endpoint.host.to_string().into(),
                port: endpoint.port,
                security_protocol: endpoint.security_protocol,
            })
            .collect(),
        features: node
            .features
            .iter()
            .map(|(name, range)| ControllerFeature {
                name: name.clone().into(),
                min_supported_version: range.level_min,
                max_supported_version: range.level_max,
            })
            .collect(),
    }
}
