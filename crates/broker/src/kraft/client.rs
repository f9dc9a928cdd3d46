//! How everybody asks the controller, wherever it is.
//!
//! **Invariant:** an answer comes once what it says is committed and this broker's partitions follow it: who was told of a
//! new topic finds it here.

use std::sync::Arc;

use klamm_cluster::controller::questions::Question;
use klamm_cluster::controller::{ControllerCommand, ControllerReply};
use klamm_protocol::ids::{DirectoryId, LeaderEpoch};
use klamm_protocol::time::MonoMs;

use super::active::ActiveController;
use super::controller_host::Answer;
use super::error::Unanswered;
use super::follower::FollowerHandle;
use super::remote::RemoteController;
use klamm_host::Host;

/// Asks the controller.
#[derive(Clone)]
pub(crate) enum ControllerClient<H: Host> {
    /// The controller of a single node, which is called directly instead of over a listener.
    Local(LocalController),
    /// That of the cluster that this broker has joined: it is told what a broker says of itself, and asked for topics that
    /// clients use. What clients ask of a controller is forwarded instead.
    Remote(Arc<RemoteController<H>>),
    /// The one that leads a quorum, in this process: for those who ask it over its own listener.
    Active(ActiveController),
}

impl<H: Host> ControllerClient<H> {
    /// The answer to `question`.
    pub(crate) async fn ask<A>(&self, question: Question<A>) -> Result<A, Unanswered> {
        let reply = match self {
            Self::Active(controller) => return controller.ask(question).await,
            Self::Local(controller) => controller.ask(question.command).await?,
            Self::Remote(controller) => controller.decide(question.command).await?,
        };
        Ok((question.answer)(reply))
    }

    /// The answer to `question`, if it comes before `deadline`.
    pub(crate) async fn ask_by<A>(
        &self,
        host: &H,
        deadline: MonoMs,
        question: Question<A>,
    ) -> Result<A, Unanswered> {
        tokio::select! { biased;
            answer = self.ask(question) => answer,
            () = host.sleep_until(deadline) => Err(Unanswered::TimedOut),
        }
    }

    /// True if nothing can be decided until a restart.
    pub(crate) fn has_failed(&self) -> bool {
        match self {
            Self::Local(controller) => controller.has_failed(),
            Self::Remote(controller) => controller.observed().has_changed().is_err(),
            Self::Active(controller) => controller.has_ended(),
        }
    }

    /// The controller, if it is another node.
    pub(crate) fn remote(&self) -> Option<&Arc<RemoteController<H>>> {
        match self {
            Self::Local(_) | Self::Active(_) => None,
            Self::Remote(controller) => Some(controller),
        }
    }

    /// The part in the quorum that this node leads, if it does.
    pub(crate) fn leadership(&self) -> Option<QuorumLeadership> {
        match self {
            Self::Local(controller) => Some(QuorumLeadership {
                epoch: controller.active.epoch,
                voter_directory: controller.voter_directory,
            }),
            Self::Remote(_) | Self::Active(_) => None,
        }
    }
}

/// A single node's position in its quorum of one, which it leads for as long as it runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuorumLeadership {
    pub(crate) epoch: LeaderEpoch,
    /// Unassigned in a static quorum.
    pub(crate) voter_directory: DirectoryId,
}

/// The controller of a single node, together with the follower that applies its decisions to the broker.
#[derive(Clone)]
pub(crate) struct LocalController {
    pub(crate) active: ActiveController,
    pub(crate) follower: FollowerHandle,
    pub(crate) voter_directory: DirectoryId,
}

impl LocalController {
    async fn ask(&self, command: ControllerCommand) -> Result<ControllerReply, Unanswered> {
        let Answer { reply, upto } = self.active.decide(command).await?;
        self.follower.reached(upto).await.map_err(|_| Unanswered::Stopped)?;
        Ok(reply)
    }

    fn has_failed(&self) -> bool {
        self.active.has_ended() || self.follower.has_ended()
    }
}

#[cfg(test)]
mod tests {
    use klamm_cluster::controller::{CreateTopics, NewTopic, questions};

    use super::*;
    use crate::simulation::start;
    use klamm_host::sim;

    #[test]
    fn who_does_not_wait_is_told_so_and_it_happens_all_the_same() {
        sim::run(1, |host| async move {
            let running = start(&host).await;
            let broker = running.broker();
            let topic = NewTopic {
                name: "t".to_owned(),
                partition_count: 1,
                replication_factor: 1,
                assignments: Vec::new(),
                configs: Vec::new(),
            };
            let question =
                questions::create_topics(CreateTopics { topics: vec![topic], validate_only: false });
            let answer = broker.controller.ask_by(&host, host.mono(), question).await;
            assert_eq!(answer, Err(Unanswered::TimedOut));
            host.sleep_until(host.mono().plus_ms(1_000)).await;
            assert!(broker.topics.load().by_name("t").is_some());
        });
    }
}
