//! The client through which the broker calls the controller, whether it is local or remote.
//!
//! **Invariant:** a call returns only after its records are committed and applied to this broker's
//! partitions. A client that is told that a topic was created therefore finds the topic on this broker.

use std::sync::Arc;

use klamm_cluster::controller::requests::TypedRequest;
use klamm_cluster::controller::{ControllerCommand, ControllerReply};
use klamm_protocol::ids::{DirectoryId, LeaderEpoch};
use klamm_protocol::time::MonoMs;

use super::active::ActiveController;
use super::controller_host::CommandOutcome;
use super::error::ControllerCallError;
use super::follower::FollowerHandle;
use super::remote::RemoteController;
use klamm_host::Host;

/// A client for the controller.
#[derive(Clone)]
pub(crate) enum ControllerClient {
    /// The controller of a standalone node, which is called directly instead of through a listener.
    Local(LocalController),
    /// The controller of the cluster that this broker has joined. The broker uses it to report its own state
    /// and to auto-create topics. Admin requests from clients are forwarded instead.
    Remote(Arc<RemoteController>),
    /// The active controller in this process. It serves the requests that arrive on the controller listener.
    Active(ActiveController),
}

impl ControllerClient {
    /// Sends a request to the controller and returns its response.
    pub(crate) async fn call<A>(&self, request: TypedRequest<A>) -> Result<A, ControllerCallError> {
        let reply = match self {
            Self::Active(controller) => return controller.call(request).await,
            Self::Local(controller) => controller.call(request.command).await?,
            Self::Remote(controller) => controller.execute(request.command).await?,
        };
        Ok((request.extract_response)(reply))
    }

    /// Like [`Self::call`], but stops waiting at `deadline`. The request may still take effect.
    pub(crate) async fn call_with_deadline<A>(
        &self,
        host: &Host,
        deadline: MonoMs,
        request: TypedRequest<A>,
    ) -> Result<A, ControllerCallError> {
        tokio::select! { biased;
            result = self.call(request) => result,
            () = host.sleep_until(deadline) => Err(ControllerCallError::TimedOut),
        }
    }

    /// Returns whether the controller is unusable until the node restarts.
    pub(crate) fn has_failed(&self) -> bool {
        match self {
            Self::Local(controller) => controller.has_failed(),
            Self::Remote(controller) => controller.observed().has_changed().is_err(),
            Self::Active(controller) => controller.has_ended(),
        }
    }

    /// Returns the remote controller, if this client calls it over the network.
    pub(crate) fn remote(&self) -> Option<&Arc<RemoteController>> {
        match self {
            Self::Local(_) | Self::Active(_) => None,
            Self::Remote(controller) => Some(controller),
        }
    }

    /// Returns whether `kraft.version` is 1.
    pub(crate) fn has_dynamic_quorum(&self) -> bool {
        self.leadership().is_some_and(|quorum| quorum.voter_directory != DirectoryId::UNASSIGNED)
            || self.remote().is_some_and(|remote| remote.observed().borrow().voters.is_dynamic)
    }

    /// Returns the quorum state of a standalone node, or `None` in a cluster.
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

/// The state of a standalone node in its quorum of one, which it leads for as long as it runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuorumLeadership {
    pub(crate) epoch: LeaderEpoch,
    /// The voter's directory ID, which is unassigned in a static quorum.
    pub(crate) voter_directory: DirectoryId,
}

/// The controller of a standalone node, together with the follower that applies its records to the broker.
#[derive(Clone)]
pub(crate) struct LocalController {
    pub(crate) active: ActiveController,
    pub(crate) follower: FollowerHandle,
    pub(crate) voter_directory: DirectoryId,
}

impl LocalController {
    async fn call(&self, command: ControllerCommand) -> Result<ControllerReply, ControllerCallError> {
        let CommandOutcome { reply, end_offset } = self.active.decide(command).await?;
        self.follower.wait_for_offset(end_offset).await.map_err(|_| ControllerCallError::Stopped)?;
        Ok(reply)
    }

    fn has_failed(&self) -> bool {
        self.active.has_ended() || self.follower.has_ended()
    }
}

#[cfg(test)]
mod tests {
    use klamm_cluster::controller::{CreateTopics, NewTopic, requests};

    use super::*;
    use crate::simulation::start;
    use klamm_host::sim;

    #[test]
    fn a_call_that_times_out_still_takes_effect() {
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
            let request = requests::create_topics(CreateTopics { topics: vec![topic], validate_only: false });
            let result = broker.controller.call_with_deadline(&host, host.mono(), request).await;
            assert_eq!(result, Err(ControllerCallError::TimedOut));
            host.sleep_until(host.mono().plus_ms(1_000)).await;
            assert!(broker.topics.load().by_name("t").is_some());
        });
    }
}
