//! Handles broker registration: validates the request and cleans up after the broker's previous process.
//!
//! **Invariant:** a new process keeps its predecessor's membership in an ISR or an ELR only if no committed
//! record can be missing from its log.

use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId};
use klamm_util::ordered::CollectOrdered;

use super::decision::{Decision, DecisionContext};
use super::election::{NodeEvent, partition_changes_by};
use super::{ApiError, Controller, ControllerReply, RegisterBroker};
use crate::features::{KLAMM_FLUSHED, METADATA_VERSION};
use crate::image::{BrokerRegistration, ConfigResource};
use crate::record::MetadataRecord;
use crate::snapshot::register_broker_record;

impl Controller {
    pub(super) fn register_broker(&self, cx: &DecisionContext<'_>, command: &RegisterBroker) -> Decision {
        if let Err(error) = self.check_registration(command) {
            return Decision::read(ControllerReply::RegisterBroker(Err(error)));
        }

        let node = &command.node;
        let previous = self.image().broker(node.node);
        // A process retries its registration if the response was lost. It then keeps its epoch and state.
        let same_incarnation = previous.filter(|previous| previous.incarnation_id == node.incarnation_id);
        let mut records = match previous {
            Some(previous) if same_incarnation.is_none() => self.retire_previous_process(previous, command),
            _ => Vec::new(),
        };

        let version = self.image().metadata_version();
        let broker = BrokerRegistration {
            id: node.node,
            epoch: same_incarnation.map_or(BrokerEpoch(cx.next_offset.0), |previous| previous.epoch),
            incarnation_id: node.incarnation_id,
            endpoints: node.endpoints.clone(),
            features: node
                .features
                .iter()
                .map(|(name, range)| (Arc::from(name.as_str()), *range))
                .collect_ordered(),
            rack: command.rack.as_deref().map(Arc::from),
            is_fenced: same_incarnation.is_none_or(|previous| previous.is_fenced),
            in_controlled_shutdown: same_incarnation.is_some_and(|previous| previous.in_controlled_shutdown),
            is_migrating_zk_broker: false,
            // Older metadata versions have no field for directories.
            directories: if version.has_directories() { command.directories.clone() } else { Vec::new() },
            cordoned_directories: Some(command.cordoned.clone())
                .filter(|cordoned| version.has_cordoned_directories() && !cordoned.is_empty()),
        };

        records.push(register_broker_record(&broker).into());
        records.extend(self.after(&records).raise_min_insync(self));
        self.write(records, ControllerReply::RegisterBroker(Ok(broker.epoch)))
    }

    /// Validates a registration. The checks run in the same order as in Kafka.
    fn check_registration(&self, command: &RegisterBroker) -> Result<(), ApiError> {
        let image = self.image();
        let node = &command.node;
        let id = command.node.node;
        let is_taken = image
            .broker(id)
            .is_some_and(|previous| !previous.is_fenced && previous.incarnation_id != node.incarnation_id);
        if is_taken && !command.replaces_dead {
            let message = format!(
                "Another broker is registered with id {id} and has not been fenced; it may have been \
                 restarted before its session expired"
            );
            return Err(ApiError::new(ErrorCode::DuplicateBrokerRegistration, message));
        }

        if image.metadata_version().has_directories() {
            self.check_directories(command)?;
        }

        if !node.features.contains_key(METADATA_VERSION) {
            let message =
                format!("Broker {id} does not list the levels of metadata.version that it supports");
            return Err(ApiError::new(ErrorCode::InvalidRegistration, message));
        }
        let lacks =
            |name: &str, level: i16| !node.features.get(name).is_some_and(|range| range.contains(level));
        match image.features().iter().find(|(name, level)| lacks(name, **level)) {
            None => Ok(()),
            Some((name, level)) => {
                let message = format!(
                    "Broker {id} does not support {name} at level {level}, which is the cluster's \
                         finalized level"
                );
                Err(ApiError::new(ErrorCode::UnsupportedVersion, message))
            }
        }
    }

    fn check_directories(&self, command: &RegisterBroker) -> Result<(), ApiError> {
        let id = command.node.node;
        let invalid = |message| Err(ApiError::new(ErrorCode::InvalidRegistration, message));
        if command.directories.is_empty() {
            return invalid(format!("Broker {id} lists no log directory"));
        }

        let mut seen = std::collections::BTreeSet::new();
        for directory in &command.directories {
            if directory.0.is_reserved() || !seen.insert(directory) {
                return invalid(format!(
                    "Broker {id} lists the directory id {directory}, which is reserved or duplicated"
                ));
            }
            let mut others = self.image().brokers().values().filter(|other| other.id != id);
            if let Some(other) = others.find(|other| other.directories.contains(directory)) {
                return invalid(format!(
                    "Broker {id} lists the directory {directory}, which belongs to broker {}",
                    other.id
                ));
            }
        }
        Ok(())
    }

    /// Returns the partition changes that result from the end of the broker's previous process.
    fn retire_previous_process(
        &self,
        previous: &BrokerRegistration,
        next: &RegisterBroker,
    ) -> Vec<MetadataRecord> {
        if self.image().brokers().len() == 1 && self.image().is_active(previous.id) {
            // No other broker could lead. Skipping these changes halves the records written by a restart
            // after a crash.
            return Vec::new();
        }

        let is_kept = |directory: &DirectoryId| next.directories.contains(directory);
        let has_lost_any = !previous.directories.iter().all(is_kept);
        let has_lost_all = has_lost_any && !previous.directories.iter().any(is_kept);

        partition_changes_by(self, previous.id, &next.silent_brokers, |topic, partition| {
            let directory = partition.directory_of(previous.id);
            let is_unknown = [DirectoryId::UNASSIGNED, DirectoryId::MIGRATING].contains(&directory);
            // A known directory that is missing may only be offline, or its logs may have been moved
            // manually. Its replicas cannot lead until the broker reports them as lost or as being in another
            // directory.
            let is_log_lost = has_lost_all || has_lost_any && is_unknown && partition.replicas.len() > 1;
            let was_clean = next.previous_epoch == Some(previous.epoch);
            // A broker may crash before it has reported the directory of a new replica.
            let has_kept_all = !has_lost_any && !previous.directories.is_empty();
            let is_flushed = (is_kept(&directory) || is_unknown && has_kept_all)
                && self.has_flushed(previous, &topic.name);

            Some(if is_log_lost {
                NodeEvent::LogLost
            } else if was_clean || is_flushed {
                NodeEvent::Interrupted
            } else {
                NodeEvent::StoppedUncleanly
            })
        })
    }

    /// Returns whether the broker flushed the records of `topic` before acknowledging them, in which case a
    /// power failure cannot have lost any.
    pub(super) fn has_flushed(&self, broker: &BrokerRegistration, topic: &str) -> bool {
        let resources = || {
            [
                ConfigResource::topic(topic),
                ConfigResource::broker(broker.id),
                ConfigResource::broker_default(),
            ]
        };
        broker.features.contains_key(KLAMM_FLUSHED)
            && resources()
                .iter()
                .find_map(|resource| self.image().config_value(resource, "klamm.durability"))
                .is_none_or(|durability| durability.trim() == "flushed")
    }
}
