//! Applies records to an image.

use std::sync::Arc;

use klamm_protocol::ids::{NodeId, Offset, PartitionIndex, ProducerId, TopicId};
use klamm_protocol::messages::metadata_records::{
    BrokerRegistrationChangeRecord, ClearElrRecord, ClientQuotaRecord, ConfigRecord, PartitionChangeRecord,
    PartitionRecord, TopicRecord,
};
use klamm_util::sort::SharedSort;

use super::{
    AclEntry, BrokerRegistration, ConfigResource, ConfigResourceType, ControllerRegistration,
    DelegationToken, MetadataImage, PartitionImage, QuotaEntity, ScramCredential, TopicImage,
};
use crate::record::MetadataRecord;

impl MetadataImage {
    /// Applies the record at `offset`. This accepts any record and never fails.
    ///
    /// The markers of a metadata transaction have no effect here. [`crate::replay::Replay`] is responsible
    /// for rolling back an aborted transaction.
    pub fn apply(&mut self, offset: Offset, record: &MetadataRecord) {
        self.advance_to(offset.plus(1));
        match record {
            MetadataRecord::RegisterBroker(record) => {
                let broker = BrokerRegistration::from_record(offset, record);
                self.brokers.insert(broker.id, Arc::new(broker));
            }
            MetadataRecord::UnregisterBroker(record) => {
                self.brokers.remove(&NodeId(record.broker_id));
            }
            MetadataRecord::BrokerRegistrationChange(record) => self.change_broker(record),
            MetadataRecord::FenceBroker(record) => self.change_broker(&BrokerRegistrationChangeRecord {
                broker_id: record.id,
                broker_epoch: record.epoch,
                fenced: 1,
                ..Default::default()
            }),
            MetadataRecord::UnfenceBroker(record) => self.change_broker(&BrokerRegistrationChangeRecord {
                broker_id: record.id,
                broker_epoch: record.epoch,
                fenced: -1,
                ..Default::default()
            }),
            MetadataRecord::RegisterController(record) => {
                let controller = ControllerRegistration::from_record(record);
                self.controllers.insert(controller.id, Arc::new(controller));
            }
            MetadataRecord::UnregisterController(record) => {
                self.controllers.remove(&NodeId(record.controller_id));
            }
            MetadataRecord::Topic(record) => self.create_topic(record),
            MetadataRecord::RemoveTopic(record) => self.remove_topic(TopicId(record.topic_id)),
            MetadataRecord::Partition(record) => self.create_partition(record),
            MetadataRecord::PartitionChange(record) => self.change_partition(record),
            MetadataRecord::ClearElr(record) => self.clear_elr(record),
            MetadataRecord::Config(record) => self.set_config(record),
            MetadataRecord::FeatureLevel(record) => {
                if record.feature_level == 0 {
                    self.features.remove(&*record.name);
                } else {
                    self.features.insert(Arc::from(&*record.name), record.feature_level);
                }
            }
            MetadataRecord::ProducerIds(record) => {
                // A next ID of 0 is equivalent to having no record.
                let next = Some(ProducerId(record.next_producer_id)).filter(|next| next.0 > 0);
                self.next_producer_id = next.unwrap_or_default();
            }
            MetadataRecord::ClientQuota(record) => self.set_quota(record),
            MetadataRecord::AccessControlEntry(record) => {
                let acl = Arc::new(AclEntry::from_record(record));
                if let Some(replaced) = self.acls.insert(record.id, acl.clone()) {
                    self.acl_index.remove(record.id, &replaced);
                }
                self.acl_index.insert(record.id, &acl);
            }
            MetadataRecord::RemoveAccessControlEntry(record) => {
                if let Some(removed) = self.acls.remove(&record.id) {
                    self.acl_index.remove(record.id, &removed);
                }
            }
            MetadataRecord::UserScramCredential(record) => {
                let key = (record.mechanism, Arc::from(&*record.name));
                self.scram_incarnations.entry(key.clone()).or_default();
                self.scram.insert(key, Arc::new(ScramCredential::from_record(record)));
            }
            MetadataRecord::RemoveUserScramCredential(record) => {
                let key = (record.mechanism, Arc::from(&*record.name));
                self.scram.remove(&key);
                self.scram_incarnations.remove(&key);
            }
            MetadataRecord::DelegationToken(record) => {
                let token = DelegationToken::from_record(record);
                self.tokens.insert(Arc::from(&*record.token_id), Arc::new(token));
            }
            MetadataRecord::RemoveDelegationToken(record) => {
                self.tokens.remove(&*record.token_id);
            }
            MetadataRecord::NoOp(_)
            | MetadataRecord::ZkMigrationState(_)
            | MetadataRecord::BeginTransaction(_)
            | MetadataRecord::EndTransaction(_)
            | MetadataRecord::AbortTransaction(_) => {}
        }
    }

    fn change_broker(&mut self, record: &BrokerRegistrationChangeRecord) {
        let id = NodeId(record.broker_id);
        let Some(broker) = self.brokers.get_mut(&id) else { return };
        // Ignore a change that was meant for an earlier registration.
        if broker.epoch.0 == record.broker_epoch {
            *broker = Arc::new(broker.with_change(record));
        }
    }

    fn create_topic(&mut self, record: &TopicRecord) {
        let id = TopicId(record.topic_id);
        // Reusing a name or an ID would make the two maps inconsistent.
        if self.topics.contains_key(&id) || self.topic_ids.contains_key(&*record.name) {
            return;
        }
        let name: Arc<str> = Arc::from(&*record.name);
        self.topic_ids.insert(name.clone(), id);
        self.topics.insert(id, Arc::new(TopicImage { id, name, partitions: imbl::OrdMap::new() }));
    }

    fn remove_topic(&mut self, id: TopicId) {
        let Some(topic) = self.topics.remove(&id) else { return };
        self.topic_ids.remove(&topic.name);
        self.partition_count -= topic.partitions.len();
        let resource = ConfigResource::topic(topic.name.clone());
        self.configs.remove(&resource);
    }

    fn create_partition(&mut self, record: &PartitionRecord) {
        let id = TopicId(record.topic_id);
        let Some(topic) = self.topics.get_mut(&id) else { return };
        let index = PartitionIndex(record.partition_id);
        let partition = Arc::new(PartitionImage::from_record(record));
        if Arc::make_mut(topic).partitions.insert(index, partition).is_none() {
            self.partition_count += 1;
        }
    }

    fn change_partition(&mut self, record: &PartitionChangeRecord) {
        let id = TopicId(record.topic_id);
        let index = PartitionIndex(record.partition_id);
        let Some(topic) = self.topics.get_mut(&id) else { return };
        let Some(changed) = topic.partitions.get(&index).map(|partition| partition.with_change(record))
        else {
            return;
        };
        Arc::make_mut(topic).partitions.insert(index, Arc::new(changed));
    }

    fn clear_elr(&mut self, record: &ClearElrRecord) {
        let topics: Vec<TopicId> = if record.topic_name.is_empty() {
            self.topics.keys().copied().collect()
        } else {
            self.topic_ids.get(&*record.topic_name).copied().into_iter().collect()
        };

        for id in topics {
            let Some(topic) = self.topics.get_mut(&id) else { continue };
            let has_elr = |partition: &PartitionImage| {
                !partition.elr.is_empty() || !partition.last_known_elr.is_empty()
            };
            let with_elr: Vec<PartitionIndex> = topic
                .partitions
                .iter()
                .filter(|(_, partition)| has_elr(partition))
                .map(|(index, _)| *index)
                .collect();

            for index in with_elr {
                if let Some(partition) = Arc::make_mut(topic).partitions.get_mut(&index) {
                    let partition = Arc::make_mut(partition);
                    partition.partition_epoch = partition.partition_epoch.saturating_add(1);
                    partition.elr.clear();
                    partition.last_known_elr.clear();
                }
            }
        }
    }

    fn set_config(&mut self, record: &ConfigRecord) {
        let resource = ConfigResource::new(
            ConfigResourceType::from_code(record.resource_type),
            Arc::<str>::from(&*record.resource_name),
        );
        let mut values = self.configs.get(&resource).cloned().unwrap_or_default();
        match record.value.as_deref() {
            Some(value) => {
                values.insert(Arc::from(&*record.name), Arc::from(value));
            }
            None => {
                values.remove(&*record.name);
            }
        }
        if values.is_empty() {
            self.configs.remove(&resource);
        } else {
            self.configs.insert(resource, values);
        }
    }

    fn set_quota(&mut self, record: &ClientQuotaRecord) {
        let mut entity: QuotaEntity = record
            .entity
            .iter()
            .map(|part| (Arc::from(&*part.entity_type), part.entity_name.as_deref().map(Arc::from)))
            .collect();
        entity.shared_sort();
        let mut values = self.quotas.get(&entity).cloned().unwrap_or_default();
        if record.remove {
            values.remove(&*record.key);
        } else {
            values.insert(Arc::from(&*record.key), record.value);
        }
        if values.is_empty() {
            self.quotas.remove(&entity);
        } else {
            self.quotas.insert(entity, values);
        }
    }
}
