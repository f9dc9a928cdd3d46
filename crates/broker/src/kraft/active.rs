//! The active controller, which runs while this node leads the quorum.
//!
//! The controller makes decisions against the state at the log end offset. [`super::member`] writes the
//! resulting records and reports which of them are committed. The controller stops when the leader epoch
//! ends, and waiting callers then get an error that directs them to another controller.

use std::sync::{Arc, Mutex};

use klamm_cluster::controller::liveness::AwaitedElection;
use klamm_cluster::controller::requests::TypedRequest;
use klamm_cluster::controller::{Controller, ControllerCommand, UnfenceBrokers};
use klamm_cluster::epoch_skips::EpochSkip;
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_util::sync::Poison;
use tokio::sync::{mpsc, oneshot};

use super::controller_host::{CommandOutcome, ControllerHost, ControllerMessage, Reported};
use super::error::ControllerCallError;
use super::log::MetadataLog;
use crate::observability::quorum::QuorumMetrics;
use klamm_host::Host;

/// The maximum number of queued commands. Further callers wait until the queue has space.
const QUEUE_COMMANDS_MAX: usize = 1_024;

/// A handle to the controller of one leader epoch.
#[derive(Clone)]
pub(crate) struct ActiveController {
    pub(crate) epoch: LeaderEpoch,
    /// The election that began this epoch, if the voters have waited for it.
    pub(crate) awaited_election: Option<Arc<AwaitedElection>>,
    pub(super) log: MetadataLog,
    commands: mpsc::Sender<ControllerMessage>,
    reported: Arc<Mutex<Reported>>,
}

impl ActiveController {
    /// Starts `controller`, which must have replayed all records below the log end offset `end`.
    ///
    /// A cluster that has never had a leader is initialized with the `bootstrap` records or, if there are
    /// none, with the records that formatting would have written.
    pub(super) fn start(
        host: &Host,
        controller: Controller,
        epoch: LeaderEpoch,
        end: Offset,
        bootstrap: Option<Vec<MetadataRecord>>,
        skips: Vec<EpochSkip>,
        metrics: Arc<QuorumMetrics>,
    ) -> Self {
        let log = MetadataLog::new(end);
        let (commands, receiver) = mpsc::channel(QUEUE_COMMANDS_MAX);
        // These are queued before any command from a caller.
        let startup_commands = [
            ControllerCommand::AbortOpenTransaction,
            ControllerCommand::Bootstrap(bootstrap),
            ControllerCommand::SkipEpochs(skips),
            ControllerCommand::AssignHistoryId,
        ];
        for command in startup_commands {
            let (reply_to, _) = oneshot::channel();
            let _ = commands.try_send(ControllerMessage { command, reply_to });
        }

        let controller_host = ControllerHost::new(host.clone(), log.clone(), controller, metrics);
        let reported = controller_host.reported.clone();
        host.spawn("controller", controller_host.run(receiver));
        Self { epoch, awaited_election: None, log, commands, reported }
    }

    /// Calls [`Controller::set_stalled_brokers`] before the next decision.
    pub(crate) fn set_stalled_brokers(&self, brokers: Vec<NodeId>) {
        self.reported.lock().unpoisoned().stalled_brokers = brokers;
    }

    /// Calls [`Controller::set_returning`] before the next decision.
    pub(crate) fn set_returning(&self, returning: UnfenceBrokers) {
        self.reported.lock().unpoisoned().returning =
            (!returning.brokers.is_empty()).then(|| Arc::new(returning));
    }

    /// Returns the end of the committed records, which include those of every call that has returned.
    pub(crate) fn committed_offset(&self) -> Offset {
        self.log.progress().0
    }

    /// Returns whether this node has stopped leading the quorum.
    pub(crate) fn has_ended(&self) -> bool {
        self.log.is_closed() || self.commands.is_closed()
    }

    /// Sends a request to the controller, and returns the response once its records are committed.
    pub(crate) async fn call<A>(&self, request: TypedRequest<A>) -> Result<A, ControllerCallError> {
        let outcome = self.decide(request.command).await?;
        Ok((request.extract_response)(outcome.reply))
    }

    /// Submits `command`, and returns its result once its records are committed.
    pub(super) async fn decide(
        &self,
        command: ControllerCommand,
    ) -> Result<CommandOutcome, ControllerCallError> {
        let (reply_to, receiver) = oneshot::channel();
        self.commands
            .send(ControllerMessage { command, reply_to })
            .await
            .map_err(|_| ControllerCallError::NotController)?;
        receiver.await.map_err(|_| ControllerCallError::NotController)?
    }
}
