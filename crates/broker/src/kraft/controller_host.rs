//! Drives the controller: decides what it is asked, each on what the decisions before left, and answers once that is
//! committed.
//!
//! No decision waits for the flush of another one: what comes meanwhile shares the next.
//!
//! **Invariants:** an answer leaves after everything that it rests on is committed; what the log refuses is undone, with
//! all that was decided on top of it.

use std::collections::VecDeque;

use klamm_cluster::controller::{Controller, ControllerCommand, ControllerReply, DecisionContext};
use klamm_protocol::ids::Offset;
use tokio::sync::{mpsc, oneshot};

use super::error::Unanswered;
use super::log::{MetadataLog, NotTaken};
use klamm_host::Host;

/// Commands that are decided before what they write is on its way.
const ROUND_COMMANDS_MAX: usize = 128;

/// A command, and the channel for its result.
pub(super) struct ControllerMessage {
    pub(super) command: ControllerCommand,
    pub(super) asker: Asker,
}

pub(super) type Asker = oneshot::Sender<Result<Answer, Unanswered>>;

/// An answer that counts once everything below `upto` is committed.
pub(super) struct Answer {
    pub(super) reply: ControllerReply,
    pub(super) upto: Offset,
}

/// The controller, and who waits for it.
pub(super) struct ControllerHost<H: Host> {
    host: H,
    log: MetadataLog,
    controller: Controller,
    /// In the order decided.
    waiting: VecDeque<Waiting>,
}

struct Waiting {
    answer: Answer,
    asker: Asker,
    /// What it was decided on.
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

    /// Handles commands until all senders are dropped, or the log has ended.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<ControllerMessage>) {
        let mut round = Vec::new();
        let mut is_closing = false;
        while !is_closing || !self.waiting.is_empty() {
            tokio::select! { biased;
                () = self.log.settled() => {}
                _ = commands.recv_many(&mut round, ROUND_COMMANDS_MAX), if !is_closing => {
                    // Nothing comes any more if nobody is left to ask.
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

    /// Decides, and leaves what is to be written at the log's end.
    pub(super) fn decide(&mut self, command: ControllerCommand, asker: Asker) {
        let before = self.controller.clone();
        let mut reply = None;
        let (host, controller) = (&self.host, &mut self.controller);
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
                let reply = reply.expect("decided just now");
                self.waiting.push_back(Waiting { answer: Answer { reply, upto }, asker, before });
            }
            Err(why) => drop(asker.send(Err(why.into()))),
        }
    }

    /// Answers what is committed, and what will never be. Tells whether the log takes decisions.
    pub(super) fn settle(&mut self) -> Result<(), NotTaken> {
        let (committed, standing) = self.log.progress();
        while let Some(first) = self.waiting.pop_front_if(|first| first.answer.upto <= committed) {
            // Who asked may have hung up; what it asked for is done all the same.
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
