//! Starts a fetcher for each lane that needs one. A fetcher ends by itself when its lane is empty.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use klamm_cluster::controller::BrokerIdentity;
use klamm_protocol::ids::NodeId;
use tokio::sync::{Notify, watch};

use super::Fetcher;
use super::lanes::Lanes;
use crate::broker::Broker;

/// A mistyped setting must not give each partition a connection, and its followers all of a leader's fetch sessions.
const FETCHERS_MAX: u32 = 64;

/// Spawns the fetchers for each leader, until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, identity: BrokerIdentity, mut stop: watch::Receiver<bool>) {
    let unserved = Arc::<Notify>::default();
    let mut by_leader = BTreeMap::<NodeId, Arc<Lanes>>::new();
    let mut known_counts = None;
    loop {
        let changed = broker.replicated_partitions.changed();
        let configured = configured_count(&broker);
        let count = fetcher_count(&broker);
        if known_counts.replace((configured, count)) != Some((configured, count)) && configured > count.get()
        {
            tracing::warn!(
                "num.replica.fetchers is {configured}, which is above {FETCHERS_MAX} or too much for the limit on open files; using {count}"
            );
        }

        for leader in broker.replicated_partitions.leaders() {
            by_leader.entry(leader).or_insert_with(|| Arc::new(Lanes::new(unserved.clone())));
        }

        for (leader, lanes) in &by_leader {
            let followed = || broker.replicated_partitions.followed_from(*leader);
            for lane in lanes.take_unserved(followed, count) {
                let fetcher = Fetcher::new(broker.clone(), identity, *leader, lane, lanes.clone());
                let name = if lane.is_in_sync { "replica fetcher" } else { "catch-up fetcher" };
                broker.host.spawn(name, fetcher.run(stop.clone()));
            }
        }

        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = changed => {}
            () = unserved.notified() => {}
        }
    }
}

/// Returns `num.replica.fetchers`, within its limit.
pub(super) fn fetcher_count(broker: &Broker) -> NonZeroU32 {
    let peer_count = broker.image.load().brokers().len().saturating_sub(1);
    within_limits(configured_count(broker), broker.host.descriptors_max(), peer_count)
}

/// A node that has used up its descriptors could not even be told to use fewer. The in-sync fetchers of one durability, to
/// and from all peers, get an eighth of them, which leaves room for the three other kinds.
fn within_limits(configured: u32, descriptors_max: usize, peer_count: usize) -> NonZeroU32 {
    let affordable = descriptors_max / 8 / (2 * peer_count.max(1));
    NonZeroU32::new(configured.min(affordable.min(FETCHERS_MAX as usize) as u32)).unwrap_or(NonZeroU32::MIN)
}

fn configured_count(broker: &Broker) -> u32 {
    let configured = broker.config_layers.load().integer("num.replica.fetchers");
    configured.and_then(|count| u32::try_from(count).ok()).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fetchers_leave_descriptors_for_files_and_clients() {
        let counts = [(64, 256, 2), (16, 1_024, 2), (4, 1_024, 100), (1_000, usize::MAX, 0)];
        assert_eq!(
            counts
                .map(|(configured, descriptors, peers)| within_limits(configured, descriptors, peers).get()),
            [8, 16, 1, 64]
        );
    }
}
