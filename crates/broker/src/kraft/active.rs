//! The controller of a quorum, as long as this node leads it.
//!
//! It decides at the end of the log; [`super::member`] writes its decisions and says what is
//! committed. With the epoch it ends, and whoever waits hears that another controller has to be asked.

use klamm_cluster::controller::questions::Question;
use klamm_cluster::controller::{Controller, ControllerCommand};
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use tokio::sync::{mpsc, oneshot};

use super::controller_host::{Answer, ControllerHost, ControllerMessage};
use super::error::Unanswered;
use super::log::MetadataLog;
use klamm_host::Host;

/// Commands that wait at most; more callers wait for room.
const QUEUE_COMMANDS_MAX: usize = 1_024;

/// The controller of one epoch.
#[derive(Clone)]
pub(crate) struct ActiveController {
    pub(crate) epoch: LeaderEpoch,
    pub(super) log: MetadataLog,
    commands: mpsc::Sender<ControllerMessage>,
}

impl ActiveController {
    /// Starts `controller`, which knows everything below `end`, where the log ends. A cluster that nobody has led begins with
    /// `bootstrap`, or with what formatting would have left.
    pub(super) fn start<H: Host>(
        host: &H,
        controller: Controller,
        epoch: LeaderEpoch,
        end: Offset,
        bootstrap: Option<Vec<MetadataRecord>>,
    ) -> Self {
        let log = MetadataLog::new(end);
        let (commands, asked) = mpsc::channel(QUEUE_COMMANDS_MAX);
        // Before anything that others ask.
        let first = [
            ControllerCommand::AbortOpenTransaction,
            ControllerCommand::Bootstrap(bootstrap),
            ControllerCommand::IdentifyHistory,
        ];
        for command in first {
            let (asker, _) = oneshot::channel();
            let _ = commands.try_send(ControllerMessage { command, asker });
        }
        host.spawn("controller", ControllerHost::new(host.clone(), log.clone(), controller).run(asked));
        Self { epoch, log, commands }
    }

    /// This node leads no more.
    pub(crate) fn has_ended(&self) -> bool {
        self.log.has_ended() || self.commands.is_closed()
    }

    /// The answer to `question`, once what it wrote is committed.
    pub(crate) async fn ask<A>(&self, question: Question<A>) -> Result<A, Unanswered> {
        let answer = self.decide(question.command).await?;
        Ok((question.answer)(answer.reply))
    }

    /// Submits `command`, and returns its result once its records are committed.
    pub(super) async fn decide(&self, command: ControllerCommand) -> Result<Answer, Unanswered> {
        let (asker, answer) = oneshot::channel();
        self.commands
            .send(ControllerMessage { command, asker })
            .await
            .map_err(|_| Unanswered::NotController)?;
        answer.await.map_err(|_| Unanswered::NotController)?
    }
}
