//! The task that drives the controller.
//!
//! The task decides each command against the state that the earlier commands left, and replies once the
//! resulting records are committed. A decision never waits for the flush of an earlier one: commands that
//! arrive during a flush share the next flush.
//!
//! **Invariants:**
//!
//! - A reply is sent only after every record that it depends on is committed.
//! - If the log rejects a decision, that decision and all later ones are rolled back.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use klamm_cluster::controller::{
    Controller, ControllerCommand, ControllerReply, DecisionContext, UnfenceBrokers,
};
use klamm_protocol::ids::{NodeId, Offset};
use klamm_util::sync::Poison;
use tokio::sync::{mpsc, oneshot};

use super::error::ControllerCallError;
use super::log::{MetadataLog, ProposalError};
use crate::observability::quorum::QuorumMetrics;
use klamm_host::Host;

/// The maximum number of commands that are decided before their records are handed to the writer.
const BATCH_COMMANDS_MAX: usize = 128;

/// A command, and the channel for its result.
pub(super) struct ControllerMessage {
    pub(super) command: ControllerCommand,
    pub(super) reply_to: ReplySender,
}

pub(super) type ReplySender = oneshot::Sender<Result<CommandOutcome, ControllerCallError>>;

/// The result of a command. It is valid once all records below `end_offset` are committed.
pub(super) struct CommandOutcome {
    pub(super) reply: ControllerReply,
    pub(super) end_offset: Offset,
}

/// The controller and the commands that wait for their records to commit.
pub(super) struct ControllerHost {
    host: Host,
    log: MetadataLog,
    controller: Controller,
    /// Uncommitted commands, in the order in which they were decided.
    pending: VecDeque<PendingCommand>,
    metrics: Arc<QuorumMetrics>,
    pub(super) reported: Arc<Mutex<Reported>>,
}

/// What the brokers' heartbeats have reported.
#[derive(Clone, Default)]
pub(super) struct Reported {
    pub(super) stalled_brokers: Vec<NodeId>,
    pub(super) returning: Option<Arc<UnfenceBrokers>>,
}

struct PendingCommand {
    outcome: CommandOutcome,
    reply_to: ReplySender,
    /// The controller's state before this command, which a rollback restores.
    before: Controller,
    /// When the command was decided, if it has records.
    decided_us: Option<u64>,
}

impl ControllerHost {
    pub(super) fn new(
        host: Host,
        log: MetadataLog,
        controller: Controller,
        metrics: Arc<QuorumMetrics>,
    ) -> Self {
        Self { host, log, controller, pending: VecDeque::new(), metrics, reported: Arc::default() }
    }

    #[cfg(test)]
    pub(super) fn controller(&self) -> &Controller {
        &self.controller
    }

    /// Handles commands until all senders are dropped or the log is closed.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<ControllerMessage>) {
        let mut batch = Vec::new();
        let mut is_closing = false;
        while !is_closing || !self.pending.is_empty() {
            tokio::select! { biased;
                () = self.log.wait_for_progress() => {}
                _ = commands.recv_many(&mut batch, BATCH_COMMANDS_MAX), if !is_closing => {
                    // An empty batch means that all senders have been dropped.
                    is_closing = batch.is_empty();
                    for ControllerMessage { command, reply_to } in batch.drain(..) {
                        self.decide(command, reply_to);
                    }
                    self.log.request_write();
                }
            }
            if self.complete_pending() == Err(ProposalError::Closed) {
                return;
            }
        }
    }

    /// Decides a command and queues its records for the next write.
    pub(super) fn decide(&mut self, command: ControllerCommand, reply_to: ReplySender) {
        let started_us = self.host.mono_us();
        let Reported { stalled_brokers, returning } = self.reported.lock().unpoisoned().clone();
        self.controller.set_stalled_brokers(stalled_brokers);
        self.controller.set_returning(returning);
        let before = self.controller.clone();
        let mut reply = None;
        let host = &self.host;
        let controller = &mut self.controller;
        let proposed = self.log.propose(|next_offset| {
            let mut random = || host.random() as u64;
            let mut context = DecisionContext { next_offset, random: &mut random };
            let decision = controller.decide(&mut context, command);
            for (offset, record) in (next_offset.0..).map(Offset).zip(&decision.records) {
                controller.apply(offset, record);
            }
            reply = Some(decision.reply);
            (decision.records, controller.image().metadata_version())
        });

        let now_us = self.host.mono_us();
        self.metrics.decision_time.record(now_us - started_us, 1);
        let has_records = self.controller.image().next_offset() != before.image().next_offset();
        match proposed {
            Ok(end_offset) => {
                let reply = reply.expect("a successful proposal has run the closure");
                self.pending.push_back(PendingCommand {
                    outcome: CommandOutcome { reply, end_offset },
                    reply_to,
                    before,
                    decided_us: has_records.then_some(now_us),
                });
            }
            Err(reason) => {
                let _ = reply_to.send(Err(reason.into()));
            }
        }
    }

    /// Replies to the commands that are committed, and fails those that never will be. Returns an error if
    /// the log has stopped accepting proposals.
    pub(super) fn complete_pending(&mut self) -> Result<(), ProposalError> {
        let (committed, status) = self.log.progress();
        while let Some(first) = self.pending.pop_front_if(|first| first.outcome.end_offset <= committed) {
            if let Some(decided_us) = first.decided_us {
                self.metrics.commit_time.record(self.host.mono_us() - decided_us, 1);
            }
            // The caller may have gone away. Its command has taken effect regardless.
            let _ = first.reply_to.send(Ok(first.outcome));
        }
        let Err(reason) = status else { return Ok(()) };
        if let Some(rejected) = self.pending.front() {
            self.controller = rejected.before.clone();
        }
        for rejected in self.pending.drain(..) {
            let _ = rejected.reply_to.send(Err(reason.into()));
        }
        if reason == ProposalError::DiskFull {
            self.log.resume();
        }
        status
    }
}

impl From<ProposalError> for ControllerCallError {
    fn from(reason: ProposalError) -> Self {
        match reason {
            ProposalError::DiskFull => Self::DiskFull,
            ProposalError::Closed => Self::NotController,
        }
    }
}
