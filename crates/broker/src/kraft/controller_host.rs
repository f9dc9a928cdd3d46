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

use klamm_cluster::controller::{Controller, ControllerCommand, ControllerReply, DecisionContext};
use klamm_protocol::ids::Offset;
use tokio::sync::{mpsc, oneshot};

use super::error::Unanswered;
use super::log::{MetadataLog, NotTaken};
use klamm_host::Host;

/// The maximum number of commands that are decided before their records are handed to the writer.
const ROUND_COMMANDS_MAX: usize = 128;

/// A command, and the channel for its result.
pub(super) struct ControllerMessage {
    pub(super) command: ControllerCommand,
    pub(super) asker: Asker,
}

pub(super) type Asker = oneshot::Sender<Result<Answer, Unanswered>>;

/// The result of a command. It is valid once all records below `end_offset` are committed.
pub(super) struct Answer {
    pub(super) reply: ControllerReply,
    pub(super) upto: Offset,
}

/// The controller and the commands that wait for their records to commit.
pub(super) struct ControllerHost<H: Host> {
    host: H,
    log: MetadataLog,
    controller: Controller,
    /// Uncommitted commands, in the order in which they were decided.
    waiting: VecDeque<Waiting>,
}

struct Waiting {
    answer: Answer,
    asker: Asker,
    /// The controller's state before this command, which a rollback restores.
    before: Controller,
}

impl<H: Host> ControllerHost<H> {
    pub(super) fn new(host: H, log: MetadataLog, controller: Controller) -> Self {
        Self { host, log, controller, waiting: VecDeque::new() }
    }

    #[cfg(test)]
    pub(super) fn controller(&self) -> &Controller {
        &self.controller
    }

    /// Handles commands until all senders are dropped or the log is closed.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<ControllerMessage>) {
        let mut round = Vec::new();
        let mut is_closing = false;
        while !is_closing || !self.waiting.is_empty() {
            tokio::select! { biased;
                () = self.log.settled() => {}
                _ = commands.recv_many(&mut round, ROUND_COMMANDS_MAX), if !is_closing => {
                    // An empty batch means that all senders have been dropped.
                    is_closing = round.is_empty();
                    for ControllerMessage { command, asker } in round.drain(..) {
                        self.decide(command, asker);
                    }
                    self.log.write();
                }
            }
            if self.settle() == Err(NotTaken::Ended) {
                return;
            }
        }
    }

    /// Decides a command and queues its records for the next write.
    pub(super) fn decide(&mut self, command: ControllerCommand, asker: Asker) {
        let before = self.controller.clone();
        let mut reply = None;
        let host = &self.host;
        let controller = &mut self.controller;
        let proposed = self.log.propose(|next_offset| {
            let mut random = || host.random() as u64;
            let mut context = DecisionContext { next_offset, random: &mut random };
            let decision = controller.decide(&mut context, command);
            for (at, record) in (next_offset.0..).map(Offset).zip(&decision.records) {
                controller.apply(at, record);
            }
            reply = Some(decision.reply);
            (decision.records, controller.image().metadata_version())
        });
        match proposed {
            Ok(upto) => {
                let reply = reply.expect("a successful proposal has run the closure");
                self.waiting.push_back(Waiting { answer: Answer { reply, upto }, asker, before });
            }
            Err(why) => drop(asker.send(Err(why.into()))),
        }
    }

    /// Replies to the commands that are committed, and fails those that never will be. Returns whether the
    /// log accepts proposals.
    pub(super) fn settle(&mut self) -> Result<(), NotTaken> {
        let (committed, standing) = self.log.progress();
        while let Some(first) = self.waiting.pop_front_if(|first| first.answer.upto <= committed) {
            // The caller may have gone away. Its command has taken effect regardless.
            let _ = first.asker.send(Ok(first.answer));
        }
        let Err(why) = standing else { return Ok(()) };
        if let Some(refused) = self.waiting.front() {
            self.controller = refused.before.clone();
        }
        for refused in self.waiting.drain(..) {
            let _ = refused.asker.send(Err(why.into()));
        }
        if why == NotTaken::Full {
            self.log.resume();
        }
        standing
    }
}

impl From<NotTaken> for Unanswered {
    fn from(why: NotTaken) -> Self {
        match why {
            NotTaken::Full => Self::NoRoom,
            NotTaken::Ended => Self::NotController,
        }
    }
}
