//! The controller's commands and replies. There is one pair of owned types for each API.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{
    BrokerEpoch, DirectoryId, LeaderEpoch, NodeId, PartitionIndex, ProducerId, TopicId, Uuid,
};
use klamm_protocol::time::WallMs;
use klamm_util::ordered::CollectOrdered;

use super::returning::UnfenceBrokers;
use crate::config::ConfigChange;
use crate::image::{
    AclEntry, ConfigResource, DelegationToken, Endpoint, FeatureRange, QuotaEntity, RecoveryState,
    ScramCredential,
};
use crate::record::MetadataRecord;

/// An error that is returned to a client.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiError {
    /// Kafka's error code.
    pub code: ErrorCode,
    /// Kafka's error message. If there is none, clients show their default message for the code.
    pub message: Option<String>,
}

impl ApiError {
    /// Creates an error with a code and a message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: Some(message.into()) }
    }
}

impl From<ErrorCode> for ApiError {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: None }
    }
}

impl fmt::Debug for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code.name())?;
        match &self.message {
            Some(message) => write!(f, ": {message}"),
            None => Ok(()),
        }
    }
}

/// A command for the controller.
#[derive(Clone, Debug, PartialEq)]
pub enum ControllerCommand {
    /// Aborts a metadata transaction that the previous active controller left open. A newly active controller
    /// must run this before any other command.
    AbortOpenTransaction,
    /// Initializes an empty log with the given records from `bootstrap.checkpoint`. With `None`, it uses the
    /// records that formatting a directory would write to that file.
    Bootstrap(Option<Vec<MetadataRecord>>),
    /// Registers the controller of this process (KIP-919).
    RegisterController(NodeRegistration),
    /// Registers a broker. The broker starts out fenced.
    RegisterBroker(RegisterBroker),
    /// Unfences a broker that has caught up, which allows it to lead partitions.
    UnfenceBroker(BrokerIdentity),
    /// Unfences the brokers that have caught up, unless they must wait for other replicas after a crash.
    UnfenceBrokers(UnfenceBrokers),
    /// Begins a broker's controlled shutdown. Its partitions get another leader or become leaderless.
    BeginControlledShutdown(BrokerIdentity),
    /// Fences a broker that is gone. Its partitions get another leader or become leaderless.
    FenceBroker(BrokerIdentity),
    /// Fences a broker that has crashed or stopped sending heartbeats. The list holds the other brokers that
    /// are also silent.
    FenceSilentBroker(BrokerIdentity, Vec<NodeId>),
    /// Removes fenced replicas that were kept in an ISR, unless the partition's leader is one of the listed
    /// silent brokers.
    RemoveFencedReplicas(Vec<NodeId>),
    /// Handles partitions that a broker cannot serve. The broker gives up leadership and leaves the ISR
    /// wherever another in-sync replica can lead. The last field lists the silent brokers, which are not
    /// considered able to lead.
    WithdrawReplicas(BrokerIdentity, WithdrawalCause, Vec<(TopicId, PartitionIndex)>, Vec<NodeId>),
    /// Assigns a history ID to the metadata log if it has none.
    AssignHistoryId,
    /// Raises the epochs of all partitions, unless the last of these skips of the quorum is recorded.
    SkipEpochs(Vec<crate::epoch_skips::EpochSkip>),
    /// Removes a broker permanently (UnregisterBroker).
    UnregisterBroker(NodeId),
    /// Removes the registration of a controller (UnregisterController).
    UnregisterController(NodeId),
    /// Writes a record that changes nothing, so that the log of an idle cluster advances.
    WriteNoOp,
    /// Reports failed log directories of a broker (KIP-858). Their partitions get another leader or become
    /// leaderless.
    OfflineDirectories(BrokerIdentity, Vec<DirectoryId>),
    /// Records the log directory that holds each of a broker's replicas (KIP-858).
    AssignReplicas(BrokerIdentity, Vec<DirectoryAssignment>),
    /// Sets the log directories of a broker that accept no new replicas (KIP-1066).
    CordonDirectories(BrokerIdentity, Vec<DirectoryId>),
    /// AlterPartition, with which a leader changes the ISR.
    AlterPartitions(AlterPartitions),
    /// AlterPartitionReassignments (KIP-455).
    ReassignPartitions(ReassignPartitions),
    /// ElectLeaders (KIP-460).
    ElectLeaders(ElectLeaders),
    /// Moves leadership back to the preferred replicas.
    BalanceLeaders,
    /// Holds an unclean election for each leaderless partition whose topic allows it. The new leader may lack
    /// records.
    ElectUncleanLeaders,
    /// UpdateFeatures (KIP-584).
    UpdateFeatures(UpdateFeatures),
    /// CreateTopics.
    CreateTopics(CreateTopics),
    /// DeleteTopics.
    DeleteTopics(Vec<TopicRef>),
    /// CreatePartitions.
    CreatePartitions(CreatePartitions),
    /// IncrementalAlterConfigs (KIP-339).
    IncrementalAlterConfigs(AlterConfigs<Vec<ConfigChange>>),
    /// AlterConfigs, which replaces all values of each resource with the given ones.
    AlterConfigs(AlterConfigs<Vec<(String, Option<String>)>>),
    /// CreateAcls.
    CreateAcls(Vec<AclEntry>),
    /// DeleteAcls.
    DeleteAcls(Vec<AclFilter>),
    /// AlterUserScramCredentials.
    AlterScram(Vec<ScramChange>),
    /// AlterClientQuotas.
    AlterQuotas {
        /// The changes for each entity.
        changes: Vec<QuotaChange>,
        /// Whether to validate the request without applying it.
        validate_only: bool,
    },
    /// CreateDelegationToken, RenewDelegationToken or ExpireDelegationToken.
    ChangeToken {
        /// The token ID.
        id: String,
        /// The change to apply.
        change: TokenChange,
        /// The current time.
        now: WallMs,
    },
    /// Removes the delegation tokens that have expired by the given time.
    RemoveExpiredTokens(WallMs),
    /// AllocateProducerIds (KIP-730).
    AllocateProducerIds(BrokerIdentity),
}

/// The reason why a replica cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithdrawalCause {
    /// Its disk is full. It can still read and delete, so it stays if the ISR would fall below its minimum.
    FullDisk,
    /// A disk of its broker hangs.
    StalledDisk,
    /// Its log is not open, so even a replica in the ELR is a better leader.
    Unopened,
    /// Its log is about to be discarded. It leaves the ELR too, and a new leader epoch voids its earlier fetches.
    Corrupt,
}

/// The reply to a [`ControllerCommand`]. Most variants correspond to the command of the same name.
#[derive(Clone, Debug, PartialEq)]
pub enum ControllerReply {
    /// The brokers of the command that are now unfenced.
    UnfenceBrokers(Vec<BrokerIdentity>),
    /// The reply to any command that only reports success or failure.
    Done(Result<(), ApiError>),
    /// The reply to a periodic election.
    ElectionRound {
        /// Whether the round has reached its limit, so that another one should follow at once.
        has_more: bool,
    },
    /// The broker's epoch.
    RegisterBroker(Result<BrokerEpoch, ApiError>),
    /// One result per topic, in request order. A duplicated name is listed once.
    CreateTopics(Vec<(String, Result<CreatedTopic, ApiError>)>),
    /// One result per topic, in request order.
    DeleteTopics(Vec<DeletedTopic>),
    /// One result per topic, in request order. A duplicated name is listed once.
    CreatePartitions(Vec<(String, Result<(), ApiError>)>),
    /// One result per resource, in request order, for both AlterConfigs and IncrementalAlterConfigs.
    AlterConfigs(Vec<(ConfigResource, Result<(), ApiError>)>),
    /// One result per ACL, in request order.
    CreateAcls(Vec<Result<(), ApiError>>),
    /// The ACLs that each filter matched, in request order.
    DeleteAcls(Vec<Result<Vec<Arc<AclEntry>>, ApiError>>),
    /// One result per user.
    AlterScram(Vec<(String, Result<(), ApiError>)>),
    /// One result per entity.
    AlterQuotas(Vec<(QuotaEntity, Result<(), ApiError>)>),
    /// The token's expiry time.
    ChangeToken(Result<WallMs, ErrorCode>),
    /// The allocated block of producer IDs.
    AllocateProducerIds(Result<ProducerIdBlock, ApiError>),
    /// One result per partition, in request order, for [`ControllerCommand::ReassignPartitions`] and
    /// [`ControllerCommand::ElectLeaders`].
    PartitionResults(Vec<(NamedPartition, Result<(), ApiError>)>),
    /// One result per partition, in request order.
    AlterPartitions(Result<Vec<IsrResult>, ApiError>),
}

/// Identifies the broker process that sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerIdentity {
    /// The broker's node ID.
    pub node: NodeId,
    /// The epoch of the broker's registration.
    pub epoch: BrokerEpoch,
}

/// The registration data that is common to brokers and controllers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRegistration {
    /// The node ID.
    pub node: NodeId,
    /// A random ID that each process generates at startup.
    pub incarnation_id: Uuid,
    /// The node's listeners.
    pub endpoints: Vec<Endpoint>,
    /// The feature levels that the node supports.
    pub features: BTreeMap<String, FeatureRange>,
}

/// A broker's registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterBroker {
    /// The data that is common to brokers and controllers.
    pub node: NodeRegistration,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// The broker's online log directories.
    pub directories: Vec<DirectoryId>,
    /// The online log directories that accept no new replicas (KIP-1066).
    pub cordoned: Vec<DirectoryId>,
    /// The epoch in the broker's clean shutdown file. `None` means that the last shutdown was unclean
    /// (KIP-966).
    pub previous_epoch: Option<BrokerEpoch>,
    /// Whether the caller knows that the previously registered process is dead, for example because the
    /// caller holds the lock on its directories. If so, the registration does not have to wait until that
    /// process is fenced.
    pub replaces_dead: bool,
    /// Unfenced brokers that have sent no recent heartbeat and may have crashed together with this one.
    pub silent_brokers: Vec<NodeId>,
}

/// An AlterPartition request from one broker.
#[derive(Clone, Debug, PartialEq)]
pub struct AlterPartitions {
    /// The broker that leads the partitions.
    pub broker: BrokerIdentity,
    /// The requested ISR changes.
    pub partitions: Vec<IsrRequest>,
}

/// A leader's request to change the ISR of one partition.
#[derive(Clone, Debug, PartialEq)]
pub struct IsrRequest {
    /// The topic.
    pub topic: TopicId,
    /// The partition.
    pub partition: PartitionIndex,
    /// The leader's current leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The latest partition epoch that the leader knows.
    pub partition_epoch: i32,
    /// The proposed ISR members, each with its broker epoch if that is known.
    pub isr: Vec<(NodeId, Option<BrokerEpoch>)>,
    /// Whether the leader has recovered from an unclean election.
    pub recovery_state: RecoveryState,
    /// Requests this higher leader epoch instead of `isr`. With [`RecoveryState::Recovering`], the leader also becomes the
    /// only replica that can be elected.
    pub next_leader_epoch: Option<LeaderEpoch>,
}

/// The state of a partition after an ISR change.
#[derive(Clone, Debug, PartialEq)]
pub struct IsrState {
    /// The leader.
    pub leader: NodeId,
    /// The leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch.
    pub partition_epoch: i32,
    /// Whether the leader has recovered.
    pub recovery_state: RecoveryState,
    /// The in-sync replicas.
    pub isr: Vec<NodeId>,
}

/// The result of an [`IsrRequest`], together with the partition that it applies to.
pub type IsrResult = ((TopicId, PartitionIndex), Result<IsrState, ApiError>);

/// The log directory that holds one of a broker's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryAssignment {
    /// The topic.
    pub topic: TopicId,
    /// The partition.
    pub partition: PartitionIndex,
    /// The log directory.
    pub directory: DirectoryId,
}

/// A partition identified by topic name and index.
pub type NamedPartition = (String, PartitionIndex);

/// An AlterPartitionReassignments request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReassignPartitions {
    /// The partitions with their target replicas. `None` cancels a reassignment in progress.
    pub partitions: Vec<(NamedPartition, Option<Vec<NodeId>>)>,
    /// Whether the reassignment may change the replication factor.
    pub allow_replication_factor_change: bool,
}

/// An ElectLeaders request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElectLeaders {
    /// Whether to elect any live replica for leaderless partitions. Otherwise the preferred (first) replica
    /// is elected.
    pub is_unclean: bool,
    /// The partitions to hold elections for, or `None` for all partitions.
    pub partitions: Option<Vec<NamedPartition>>,
    /// The only out-of-sync replica that may win a partition's unclean election. A partition without an entry elects
    /// its first live replica.
    pub choices: BTreeMap<NamedPartition, NodeId>,
}

/// An UpdateFeatures request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateFeatures {
    /// The requested feature updates.
    pub updates: Vec<FeatureUpdate>,
    /// The controllers that must support the new levels. The registrations cannot supply this list, because a
    /// removed controller stays registered.
    pub voters: Vec<NodeId>,
    /// Whether to validate the request without applying it.
    pub validate_only: bool,
}

/// The requested level of one feature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureUpdate {
    /// The feature name.
    pub name: String,
    /// The new level. Level 0 disables the feature.
    pub level: i16,
    /// Whether the level may fall. Otherwise it may rise.
    pub is_downgrade: bool,
}

/// A CreateTopics request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateTopics {
    /// The topics to create.
    pub topics: Vec<NewTopic>,
    /// Whether to validate the request without applying it.
    pub validate_only: bool,
}

/// A topic to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    /// The topic name.
    pub name: String,
    /// The number of partitions, or -1 for the default.
    pub partition_count: i32,
    /// The replication factor, or -1 for the default.
    pub replication_factor: i16,
    /// The replicas of each partition, as an alternative to the partition count and the replication factor.
    pub assignments: Vec<(i32, Vec<NodeId>)>,
    /// The topic's config overrides.
    pub configs: Vec<(String, Option<String>)>,
}

/// A topic that was created, or that would be created by a validate-only request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedTopic {
    /// The topic ID.
    pub id: TopicId,
    /// The number of partitions.
    pub partition_count: i32,
    /// The replication factor.
    pub replication_factor: i16,
    /// The topic's config overrides.
    pub configs: BTreeMap<String, String>,
}

/// A topic identified by name or by ID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicRef {
    /// By name.
    Name(String),
    /// By ID (KIP-516).
    Id(TopicId),
}

/// The result of deleting one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedTopic {
    /// The topic as the request identified it.
    pub topic: TopicRef,
    /// The topic's ID and name, or the reason that it was not deleted.
    pub result: Result<(TopicId, String), ApiError>,
}

/// A CreatePartitions request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatePartitions {
    /// The topics to add partitions to.
    pub topics: Vec<PartitionIncrease>,
    /// Whether to validate the request without applying it.
    pub validate_only: bool,
}

/// A request to add partitions to one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionIncrease {
    /// The topic name.
    pub name: String,
    /// The total number of partitions after the change.
    pub total_count: i32,
    /// The replicas of each new partition.
    pub assignments: Option<Vec<Vec<NodeId>>>,
}

/// An AlterConfigs or IncrementalAlterConfigs request.
#[derive(Clone, Debug, PartialEq)]
pub struct AlterConfigs<C> {
    /// The resources, each with its changes.
    pub resources: Vec<(ConfigResource, C)>,
    /// Whether to validate the request without applying it.
    pub validate_only: bool,
}

/// A block of producer IDs allocated to one broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerIdBlock {
    /// The first ID in the block.
    pub first: ProducerId,
    /// The number of IDs in the block.
    pub count: i32,
}

/// Returns the names that appear more than once.
pub(super) fn duplicates<'a>(names: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    names.filter(|name| !seen.insert(*name)).collect_ordered()
}

/// A filter that selects ACLs. `None` and [`ANY`] match any value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are the same as in `AclEntry`")]
pub struct AclFilter {
    pub resource_type: i8,
    pub resource_name: Option<String>,
    pub pattern_type: i8,
    pub principal: Option<String>,
    pub host: Option<String>,
    pub operation: i8,
    pub permission_type: i8,
}

/// The quota changes for one entity.
#[derive(Clone, Debug, PartialEq)]
pub struct QuotaChange {
    /// The entity that the quotas apply to.
    pub entity: QuotaEntity,
    /// The new values by key. `None` removes a quota.
    pub values: Vec<(String, Option<f64>)>,
}

/// A change that sets or deletes a user's credential for one mechanism.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScramChange {
    /// The user name.
    pub user: String,
    /// 1 for SCRAM-SHA-256, 2 for SCRAM-SHA-512.
    pub mechanism: i8,
    /// The new credential, or `None` to delete it.
    pub credential: Option<ScramCredential>,
}

/// A change to a delegation token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    /// Creates the token.
    Create(DelegationToken),
    /// The given principal sets the token to expire after the given number of milliseconds.
    Renew(String, i64),
    /// Like `Renew`. A negative period removes the token immediately.
    Expire(String, i64),
}
