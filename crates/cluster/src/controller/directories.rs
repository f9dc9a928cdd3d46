//! Handles brokers' reports about their log directories: which have failed, which holds each replica, and
//! which are cordoned.
//!
//! This module implements the parts of KIP-858 and KIP-1066 that a broker needs to report on its own
//! directories. A failed directory comes back online only with a new broker registration.

use klamm_protocol::ids::DirectoryId;
use klamm_protocol::messages::metadata_records::BrokerRegistrationChangeRecord;

use super::decision::Decision;
use super::election::{NodeEvent, directory_change, partition_changes_by};
use super::nodes::registration_change;
use super::{ApiError, BrokerIdentity, Controller, ControllerReply, DirectoryAssignment};
use crate::image::BrokerRegistration;
use crate::record::MetadataRecord;

impl Controller {
    pub(super) fn offline_directories(&self, broker: BrokerIdentity, failed: &[DirectoryId]) -> Decision {
        self.decide_directory_change(broker, |registration| {
            let online: Vec<DirectoryId> =
                registration.directories.iter().copied().filter(|id| !failed.contains(id)).collect();
            let mut records = Vec::new();
            if online.len() < registration.directories.len() {
                let log_dirs = online.iter().map(|id| id.0).collect();
                let change = BrokerRegistrationChangeRecord { log_dirs, ..registration_change(broker) };
                records.push(change.into());
            }
            records.extend(partition_changes_by(self, broker.node, &[], |_, partition| {
                failed.contains(&partition.directory_of(broker.node)).then_some(NodeEvent::Deactivated)
            }));
            records
        })
    }

    pub(super) fn assign_replicas(
        &self,
        broker: BrokerIdentity,
        assignments: &[DirectoryAssignment],
    ) -> Decision {
        self.decide_directory_change(broker, |_| {
            let mut records: Vec<MetadataRecord> = Vec::new();
            for assignment in assignments {
                // The topic may have been deleted since the broker sent the assignment.
                let Some(topic) = self.image().topic(assignment.topic) else { continue };
                let change =
                    directory_change(self, broker.node, topic, assignment.partition, assignment.directory);
                records.extend(change.map(MetadataRecord::from));
            }
            records
        })
    }

    pub(super) fn cordon_directories(&self, broker: BrokerIdentity, cordoned: &[DirectoryId]) -> Decision {
        self.decide_directory_change(broker, |registration| {
            let is_supported = self.image().metadata_version().has_cordoned_directories();
            if !is_supported || registration.cordoned_directories.as_deref().unwrap_or_default() == cordoned {
                return Vec::new();
            }
            let change = BrokerRegistrationChangeRecord {
                cordoned_log_dirs: Some(cordoned.iter().map(|id| id.0).collect()),
                ..registration_change(broker)
            };
            vec![change.into()]
        })
    }

    /// Checks the broker's epoch and writes the records that `records` builds. Writes nothing if the metadata
    /// version predates KIP-858 and cannot store directories.
    fn decide_directory_change(
        &self,
        broker: BrokerIdentity,
        records: impl FnOnce(&BrokerRegistration) -> Vec<MetadataRecord>,
    ) -> Decision {
        let done = |result: Result<(), ApiError>| ControllerReply::Done(result);
        match self.current_registration(broker) {
            Err(error) => Decision::read(done(Err(error))),
            Ok(_) if !self.image().metadata_version().has_directories() => Decision::read(done(Ok(()))),
            Ok(registration) => self.write(records(registration), done(Ok(()))),
        }
    }
}
