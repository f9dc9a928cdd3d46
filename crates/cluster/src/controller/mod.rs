//! The controller, which turns requests about the cluster into metadata records.
//!
//! The controller is a state machine that does no I/O and has no clock or random source.
//! [`Controller::decide`] reads the image and returns the records that a command produces.
//! [`Controller::apply`] applies records, whether this process wrote them or is replaying them.
//!
//! Authorization and timeouts are deliberately left to the caller. Broker liveness is soft state that is
//! tracked separately, in [`liveness`].
//!
//! Invariants:
//! - A decision is one atomic batch. If it has more than [`RECORDS_PER_BATCH_MAX`] records, it is a metadata
//!   transaction.
//! - Records use only versions that the finalized `metadata.version` allows.
//! - An invalid topic or resource fails without affecting the others in the request.

mod acls;
mod command;
mod configs;
mod decision;
mod directories;
mod election;
mod feature_levels;
mod isr;
pub mod liveness;
mod mirror_links;
mod names;
mod nodes;
mod partitions;
mod placement;
mod quotas;
mod reassignment;
mod registration;
mod replica_defaults;
pub mod requests;
mod returning;
mod schedules;
mod scram;
mod tokens;
mod topics;

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_protocol::ids::{NodeId, Offset};
use klamm_protocol::messages::metadata_records::{BeginTransactionRecord, EndTransactionRecord, NoOpRecord};

use crate::epoch_skips::era_records;
use crate::history::HistoryId;
use crate::image::MetadataImage;
use crate::record::MetadataRecord;
use crate::replay::Replay;

pub use command::{
    AclFilter, AlterConfigs, AlterPartitions, ApiError, BrokerIdentity, ControllerCommand, ControllerReply,
    CreatePartitions, CreateTopics, CreatedTopic, DeletedTopic, DirectoryAssignment, ElectLeaders,
    FeatureUpdate, IsrRequest, IsrResult, IsrState, NamedPartition, NewTopic, NodeRegistration,
    PartitionIncrease, ProducerIdBlock, QuotaChange, ReassignPartitions, RegisterBroker, ScramChange,
    TokenChange, TopicRef, UpdateFeatures, WithdrawalCause,
};
pub use decision::{Decision, DecisionContext};
pub use names::{collision_key, is_internal};
pub use nodes::bootstrap_records_with_users;
pub use placement::check_assignment;
pub use replica_defaults::{REPLICAS_DEFAULT_MAX, is_min_insync_chosen, registration_entries};
pub use returning::{LogEnd, LogEnds, RecoveryWait, ReturningBroker, UnfenceBrokers, VoterWait};
pub use scram::SCRAM_ITERATIONS;

/// Kafka's limit on the records in one metadata log batch and on the partitions in one request.
pub const RECORDS_PER_BATCH_MAX: usize = 10_000;

/// The number of producer IDs in one AllocateProducerIds block (KIP-730).
pub const PRODUCER_IDS_PER_BLOCK: i32 = 1_000;

/// The static configuration that the controller needs.
#[derive(Clone)]
pub struct ControllerSettings {
    /// The ID of this node.
    pub node: NodeId,
    /// `num.partitions`.
    pub partition_count_default: i32,
    /// The values set at startup. The dynamic layers come from the image.
    pub static_config: Arc<BTreeMap<String, String>>,
}

/// The controller's state, which is an image that follows the metadata log. Cloning is cheap, and restoring a
/// clone undoes the records applied since it was taken.
#[derive(Clone)]
pub struct Controller {
    settings: ControllerSettings,
    replay: Replay,
    /// The other voters of the quorum at the time when this controller became active.
    other_voters: Vec<NodeId>,
    /// The brokers whose last heartbeat has reported a hanging disk. The metadata does not record that.
    stalled_brokers: Vec<NodeId>,
    /// The brokers that wait to be unfenced, which the metadata does not record either.
    returning: Option<Arc<UnfenceBrokers>>,
}

impl Controller {
    /// Creates a controller that continues from `replay`, which has already loaded a snapshot and the log.
    #[must_use]
    pub fn new(settings: ControllerSettings, replay: Replay) -> Self {
        Self { settings, replay, other_voters: Vec::new(), stalled_brokers: Vec::new(), returning: None }
    }

    /// Sets the voters of the quorum, any of which may become the next active controller.
    #[must_use]
    pub fn with_voters(mut self, voters: Vec<NodeId>) -> Self {
        self.other_voters = voters.into_iter().filter(|node| *node != self.settings.node).collect();
        self
    }

    /// Sets the brokers that new partitions should avoid, because a disk of theirs hangs.
    pub fn set_stalled_brokers(&mut self, brokers: Vec<NodeId>) {
        self.stalled_brokers = brokers;
    }

    /// Sets the brokers whose wait a requested unclean election ends.
    pub fn set_returning(&mut self, returning: Option<Arc<UnfenceBrokers>>) {
        self.returning = returning;
    }

    /// Returns the image on which decisions are based. It includes all appended records, committed or not.
    #[must_use]
    pub fn image(&self) -> &MetadataImage {
        self.replay.image()
    }

    /// Returns the image without any open transaction. Brokers may see this image once it is committed.
    #[must_use]
    pub fn stable_image(&self) -> &MetadataImage {
        self.replay.stable_image()
    }

    /// Advances the offset past records that are not metadata records.
    pub fn advance_to(&mut self, next_offset: Offset) {
        self.replay.advance_to(next_offset);
    }

    /// Returns whether the metadata is empty. Records of an open transaction are ignored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stable_image().is_empty()
    }

    /// Returns the image and the open transaction, for other readers of the same log.
    #[must_use]
    pub fn replay(&self) -> &Replay {
        &self.replay
    }

    /// Builds a decision that writes `records`, in a transaction if they do not fit in one batch.
    fn write(&self, records: Vec<MetadataRecord>, reply: ControllerReply) -> Decision {
        let is_too_long = records.len() > RECORDS_PER_BATCH_MAX;
        if !is_too_long || !self.image().metadata_version().has_transactions() {
            return Decision::write(records, reply);
        }
        Decision::write(in_transaction("a long change", records), reply)
    }

    /// Returns the controller as it will be once `records` have been applied.
    fn after(&self, records: &[MetadataRecord]) -> Self {
        let mut after = self.clone();
        for record in records {
            after.apply(after.image().next_offset(), record);
        }
        after
    }

    /// Returns the records and the reply that `command` produces. This does not modify the controller,
    /// because every state change is expressed as a record.
    #[must_use]
    pub fn decide(&self, cx: &mut DecisionContext<'_>, command: ControllerCommand) -> Decision {
        match command {
            ControllerCommand::AbortOpenTransaction => {
                let records = self.replay.abort_open_transaction().into_iter().collect();
                Decision::write(records, ControllerReply::Done(Ok(())))
            }
            ControllerCommand::Bootstrap(records) => self.bootstrap(records),
            ControllerCommand::RegisterController(node) => self.register_controller(&node),
            ControllerCommand::RegisterBroker(broker) => self.register_broker(cx, &broker),
            ControllerCommand::UnfenceBroker(broker) => self.unfence_broker(broker),
            ControllerCommand::UnfenceBrokers(command) => self.unfence_brokers(&command),
            ControllerCommand::BeginControlledShutdown(broker) => self.begin_controlled_shutdown(broker),
            ControllerCommand::FenceBroker(broker) => self.fence_broker(broker, &[]),
            ControllerCommand::FenceSilentBroker(broker, silent) => self.fence_broker(broker, &silent),
            ControllerCommand::RemoveFencedReplicas(silent) => self.remove_fenced_replicas(&silent),
            ControllerCommand::WithdrawReplicas(broker, cause, partitions, silent) => {
                self.withdraw_replicas(broker, cause, &partitions, &silent)
            }
            ControllerCommand::AssignHistoryId => {
                let is_missing = HistoryId::from_image(self.image()).is_none();
                let record = is_missing.then(|| HistoryId::from_random((cx.random)()).record());
                Decision::write(record.into_iter().collect(), ControllerReply::Done(Ok(())))
            }
            ControllerCommand::SkipEpochs(skips) => {
                self.write(era_records(self.image(), &skips), ControllerReply::Done(Ok(())))
            }
            ControllerCommand::UnregisterBroker(node) => self.unregister_broker(node),
            ControllerCommand::UnregisterController(node) => self.unregister_controller(node),
            ControllerCommand::WriteNoOp => {
                Decision::write(vec![NoOpRecord::default().into()], ControllerReply::Done(Ok(())))
            }
            ControllerCommand::OfflineDirectories(broker, failed) => {
                self.offline_directories(broker, &failed)
            }
            ControllerCommand::AssignReplicas(broker, assignments) => {
                self.assign_replicas(broker, &assignments)
            }
            ControllerCommand::AlterPartitions(command) => self.alter_partitions(command),
            ControllerCommand::CordonDirectories(broker, cordoned) => {
                self.cordon_directories(broker, &cordoned)
            }
            ControllerCommand::ReassignPartitions(command) => self.reassign_partitions(command),
            ControllerCommand::ElectLeaders(command) => self.elect_leaders(command),
            ControllerCommand::BalanceLeaders => self.balance_leaders(),
            ControllerCommand::CreateAcls(acls) => self.create_acls(cx, &acls),
            ControllerCommand::DeleteAcls(filters) => self.delete_acls(&filters),
            ControllerCommand::AlterScram(changes) => self.alter_scram(&changes),
            ControllerCommand::AlterQuotas { changes, validate_only } => {
                self.alter_quotas(changes, validate_only)
            }
            ControllerCommand::ChangeToken { id, change, now } => self.change_token(&id, change, now),
            ControllerCommand::RemoveExpiredTokens(now) => self.remove_expired_tokens(now),
            ControllerCommand::ElectUncleanLeaders => self.elect_unclean_leaders(),
            ControllerCommand::UpdateFeatures(command) => self.update_features(command),
            ControllerCommand::CreateTopics(command) => self.create_topics(cx, command),
            ControllerCommand::DeleteTopics(topics) => self.delete_topics(topics),
            ControllerCommand::CreatePartitions(command) => self.create_partitions(command),
            ControllerCommand::IncrementalAlterConfigs(command) => {
                self.incremental_alter_configs(cx, command)
            }
            ControllerCommand::AlterConfigs(command) => self.alter_configs(cx, command),
            ControllerCommand::AllocateProducerIds(broker) => self.allocate_producer_ids(broker),
        }
    }

    /// Checks the state after all records of a decision have been applied to the image `before`. It visits every
    /// partition, so only tests call it.
    ///
    /// # Panics
    /// Panics if the image contradicts itself, or cannot follow `before`.
    pub fn assert_invariants(&self, before: &MetadataImage) {
        let image = self.image();
        image.assert_follows(before);

        // A lone broker that registers after a crash is fenced, but remains the leader of its partitions.
        if image.brokers().len() == 1 {
            image.assert_topics();
        } else {
            image.assert_invariants();
        }
    }

    /// Applies a record before it is committed. Any record that can be decoded is accepted. There is no undo,
    /// so after a failed append the caller must restore an earlier clone of the controller.
    pub fn apply(&mut self, offset: Offset, record: &MetadataRecord) {
        self.replay.apply(offset, record);
    }
}

/// Wraps `records` in the begin and end markers of a metadata transaction.
fn in_transaction(name: &'static str, records: Vec<MetadataRecord>) -> Vec<MetadataRecord> {
    let mut enclosed = Vec::with_capacity(records.len() + 2);
    enclosed.push(BeginTransactionRecord { name: Some(name.into()) }.into());
    enclosed.extend(records);
    enclosed.push(EndTransactionRecord::default().into());
    enclosed
}
