//! The voters of the controller quorum, and whether each has caught up with the leader.

use std::collections::BTreeMap;

use klamm_client::admin::{Quorum, QuorumReplica};
use klamm_client::{Admin, Error};
use klamm_protocol::ids::Uuid;
use klamm_util::ordered::CollectOrdered;

use super::state::{ClusterState, broker_settings, number};

const FETCH_TIMEOUT: &str = "controller.quorum.fetch.timeout.ms";
/// Kafka's default, for a user who may not read broker settings.
const FETCH_TIMEOUT_DEFAULT_MS: i64 = 2_000;

/// Whether each voter has caught up.
pub type Voters = BTreeMap<i32, bool>;

/// The controller quorum.
pub struct QuorumState {
    /// What its leader reports.
    pub quorum: Quorum,
    fetch_timeout_ms: i64,
}

impl QuorumState {
    /// Fetches the state from the quorum's leader.
    pub async fn fetch(admin: &Admin, cluster: &ClusterState) -> Result<Self, Error> {
        Self::fetch_with_settings_of(admin, cluster.alive_brokers().next()).await
    }

    pub(super) async fn fetch_with_settings_of(admin: &Admin, broker: Option<i32>) -> Result<Self, Error> {
        let setting = async {
            number(broker_settings(admin, broker?, &[FETCH_TIMEOUT]).await.ok()?.get(FETCH_TIMEOUT)?)
        };
        let (quorum, fetch_timeout_ms) = tokio::join!(admin.describe_quorum(), setting);
        Ok(Self { quorum: quorum?, fetch_timeout_ms: fetch_timeout_ms.unwrap_or(FETCH_TIMEOUT_DEFAULT_MS) })
    }

    /// Returns whether each voter has caught up.
    pub fn voters(&self) -> Voters {
        let has_caught_up = |voter: &QuorumReplica| {
            voter.id == self.quorum.leader_id || self.is_recent(voter.last_caught_up_ms)
        };
        self.quorum.voters.iter().map(|voter| (voter.id, has_caught_up(voter))).collect_ordered()
    }

    /// Returns the voter with this ID.
    pub fn voter(&self, id: i32) -> Option<&QuorumReplica> {
        self.quorum.voters.iter().find(|voter| voter.id == id)
    }

    /// Returns the observer with this ID if it is running. An earlier disk of the node may still be listed.
    pub fn running_observer(&self, id: i32) -> Option<&QuorumReplica> {
        let running = self
            .quorum
            .observers
            .iter()
            .filter(|observer| observer.id == id && self.is_recent(observer.last_fetch_ms));
        running.max_by_key(|observer| observer.last_fetch_ms)
    }

    /// Returns the IDs of the voters and the observers.
    pub fn node_ids(&self) -> Vec<i32> {
        self.quorum.voters.iter().chain(&self.quorum.observers).map(|replica| replica.id).collect()
    }

    /// Returns whether the voters are fixed by `controller.quorum.voters`. Such voters report no directory ID.
    pub fn is_static(&self) -> bool {
        self.quorum.voters.iter().all(|voter| voter.directory_id == Uuid(0).to_string())
    }

    /// Compares with the newest time that the leader reports, because this machine's clock may differ.
    fn is_recent(&self, time_ms: Option<i64>) -> bool {
        let now_ms = self
            .quorum
            .voters
            .iter()
            .flat_map(|voter| [voter.last_fetch_ms, voter.last_caught_up_ms])
            .max()
            .flatten();
        time_ms.zip(now_ms).is_some_and(|(time_ms, now_ms)| now_ms - time_ms <= self.fetch_timeout_ms)
    }
}
