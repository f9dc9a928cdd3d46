//! What a controller can be asked, each with the type of its answer: the [`ControllerCommand`] of that name.

use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, NodeId, PartitionIndex, TopicId};
use klamm_protocol::time::WallMs;

use super::command::{
    AlterConfigs, AlterPartitions, ApiError, BrokerIdentity, ControllerCommand, ControllerReply,
    CreatePartitions, CreateTopics, CreatedTopic, DeletedTopic, ElectLeaders, IsrAnswer, NamedPartition,
    NodeRegistration, ProducerIdBlock, ReassignPartitions, RegisterBroker, ReplicaPlace, TopicRef,
    UpdateFeatures,
};
use super::{AclFilter, QuotaChange, ScramChange, TokenChange};
use crate::config::ConfigChange;
use crate::image::{AclEntry, ConfigResource, QuotaEntity};
use crate::question::questions;
use crate::record::MetadataRecord;

/// What a controller is asked, with the type of its answer.
pub type Question<A> = crate::question::Question<ControllerCommand, ControllerReply, A>;

/// What became of several things of one request, each under its name.
pub type Each<N, T> = Vec<(N, Result<T, ApiError>)>;

questions! {
    /// Ends the transaction that a predecessor may have left open.
    abort_open_transaction() -> Result<(), ApiError> {
        ControllerCommand::AbortOpenTransaction;
        ControllerReply::Done(result) => result
    }
    /// Begins an empty log.
    bootstrap(records: Option<Vec<MetadataRecord>>) -> Result<(), ApiError> {
        ControllerCommand::Bootstrap(records);
        ControllerReply::Done(result) => result
    }
    /// Registers the controller of this process.
    register_controller(node: NodeRegistration) -> Result<(), ApiError> {
        ControllerCommand::RegisterController(node);
        ControllerReply::Done(result) => result
    }
    /// Registers a broker.
    register_broker(broker: RegisterBroker) -> Result<BrokerEpoch, ApiError> {
        ControllerCommand::RegisterBroker(broker);
        ControllerReply::RegisterBroker(result) => result
    }
    /// Lets a broker lead.
    unfence_broker(broker: BrokerIdentity) -> Result<(), ApiError> {
        ControllerCommand::UnfenceBroker(broker);
        ControllerReply::Done(result) => result
    }
    /// Says that a broker wants to stop.
    begin_controlled_shutdown(broker: BrokerIdentity) -> Result<(), ApiError> {
        ControllerCommand::BeginControlledShutdown(broker);
        ControllerReply::Done(result) => result
    }
    /// Says that a broker is gone.
    fence_broker(broker: BrokerIdentity) -> Result<(), ApiError> {
        ControllerCommand::FenceBroker(broker);
        ControllerReply::Done(result) => result
    }
    /// Fences a broker that has died or gone silent. `silent` are the brokers that have not been heard from either.
    fence_silent_broker(broker: BrokerIdentity, silent: Vec<NodeId>) -> Result<(), ApiError> {
        ControllerCommand::FenceSilentBroker(broker, silent);
        ControllerReply::Done(result) => result
    }
    /// Removes fenced replicas from the ISRs of the partitions whose leader is not `silent`.
    remove_fenced_replicas(silent: Vec<NodeId>) -> Result<(), ApiError> {
        ControllerCommand::RemoveFencedReplicas(silent);
        ControllerReply::Done(result) => result
    }
    /// Takes a broker out of the ISRs of partitions that it cannot write.
    withdraw_replicas(
        broker: BrokerIdentity,
        partitions: Vec<(TopicId, PartitionIndex)>,
        silent: Vec<NodeId>
    ) -> Result<(), ApiError> {
        ControllerCommand::WithdrawReplicas(broker, partitions, silent);
        ControllerReply::Done(result) => result
    }
    /// Forgets a broker.
    unregister_broker(node: NodeId) -> Result<(), ApiError> {
        ControllerCommand::UnregisterBroker(node);
        ControllerReply::Done(result) => result
    }
    /// Says that log directories of a broker have failed.
    offline_directories(broker: BrokerIdentity, failed: Vec<DirectoryId>) -> Result<(), ApiError> {
        ControllerCommand::OfflineDirectories(broker, failed);
        ControllerReply::Done(result) => result
    }
    /// Says where replicas of a broker lie.
    assign_replicas(broker: BrokerIdentity, places: Vec<ReplicaPlace>) -> Result<(), ApiError> {
        ControllerCommand::AssignReplicas(broker, places);
        ControllerReply::Done(result) => result
    }
    /// Says which log directories of a broker take no new replicas.
    cordon_directories(broker: BrokerIdentity, cordoned: Vec<DirectoryId>) -> Result<(), ApiError> {
        ControllerCommand::CordonDirectories(broker, cordoned);
        ControllerReply::Done(result) => result
    }
    /// AlterPartition.
    alter_partitions(command: AlterPartitions) -> Result<Vec<IsrAnswer>, ApiError> {
        ControllerCommand::AlterPartitions(command);
        ControllerReply::AlterPartitions(results) => results
    }
    /// AlterPartitionReassignments.
    reassign_partitions(command: ReassignPartitions) -> Each<NamedPartition, ()> {
        ControllerCommand::ReassignPartitions(command);
        ControllerReply::ForPartitions(results) => results
    }
    /// ElectLeaders.
    elect_leaders(command: ElectLeaders) -> Each<NamedPartition, ()> {
        ControllerCommand::ElectLeaders(command);
        ControllerReply::ForPartitions(results) => results
    }
    /// Has leaders return to their preferred brokers.
    balance_leaders() -> Result<(), ApiError> {
        ControllerCommand::BalanceLeaders;
        ControllerReply::Done(result) => result
    }
    /// Gives partitions without a leader any, where their topic allows it.
    elect_unclean_leaders() -> Result<(), ApiError> {
        ControllerCommand::ElectUncleanLeaders;
        ControllerReply::Done(result) => result
    }
    /// UpdateFeatures.
    update_features(command: UpdateFeatures) -> Result<(), ApiError> {
        ControllerCommand::UpdateFeatures(command);
        ControllerReply::Done(result) => result
    }
    /// CreateTopics.
    create_topics(command: CreateTopics) -> Each<String, CreatedTopic> {
        ControllerCommand::CreateTopics(command);
        ControllerReply::CreateTopics(results) => results
    }
    /// DeleteTopics.
    delete_topics(topics: Vec<TopicRef>) -> Vec<DeletedTopic> {
        ControllerCommand::DeleteTopics(topics);
        ControllerReply::DeleteTopics(deleted) => deleted
    }
    /// CreatePartitions.
    create_partitions(command: CreatePartitions) -> Each<String, ()> {
        ControllerCommand::CreatePartitions(command);
        ControllerReply::CreatePartitions(results) => results
    }
    /// IncrementalAlterConfigs.
    incremental_alter_configs(command: AlterConfigs<Vec<ConfigChange>>) -> Each<ConfigResource, ()> {
        ControllerCommand::IncrementalAlterConfigs(command);
        ControllerReply::AlterConfigs(results) => results
    }
    /// AlterConfigs.
    alter_configs(command: AlterConfigs<Vec<(String, Option<String>)>>) -> Each<ConfigResource, ()> {
        ControllerCommand::AlterConfigs(command);
        ControllerReply::AlterConfigs(results) => results
    }
    /// CreateAcls.
    create_acls(acls: Vec<AclEntry>) -> Vec<Result<(), ApiError>> {
        ControllerCommand::CreateAcls(acls);
        ControllerReply::CreateAcls(results) => results
    }
    /// DeleteAcls.
    delete_acls(filters: Vec<AclFilter>) -> Vec<Result<Vec<Arc<AclEntry>>, ApiError>> {
        ControllerCommand::DeleteAcls(filters);
        ControllerReply::DeleteAcls(results) => results
    }
    /// AlterUserScramCredentials.
    alter_scram(changes: Vec<ScramChange>) -> Each<String, ()> {
        ControllerCommand::AlterScram(changes);
        ControllerReply::AlterScram(results) => results
    }
    /// AlterClientQuotas.
    alter_quotas(changes: Vec<QuotaChange>, validate_only: bool) -> Each<QuotaEntity, ()> {
        ControllerCommand::AlterQuotas { changes, validate_only };
        ControllerReply::AlterQuotas(results) => results
    }
    /// Creates, renews or expires a delegation token; gives its end.
    change_token(id: String, change: TokenChange, now: WallMs) -> Result<WallMs, ErrorCode> {
        ControllerCommand::ChangeToken { id, change, now };
        ControllerReply::ChangeToken(result) => result
    }
    /// Removes the delegation tokens that have expired.
    sweep_tokens(now: WallMs) -> Result<(), ApiError> {
        ControllerCommand::SweepTokens(now);
        ControllerReply::Done(result) => result
    }
    /// AllocateProducerIds.
    allocate_producer_ids(broker: BrokerIdentity) -> Result<ProducerIdBlock, ApiError> {
        ControllerCommand::AllocateProducerIds(broker);
        ControllerReply::AllocateProducerIds(result) => result
    }
}
