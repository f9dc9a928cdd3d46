//! Detects dead brokers. A process that has exited is fenced immediately, while one that is merely slow keeps
//! its session.
//!
//! If a broker has no connection to this controller, because the connection closed or this controller has
//! just become the leader, the controller probes the broker's listener. A refused connection to an address
//! that accepted one earlier means that the process has exited. An address that this controller has never
//! reached proves nothing.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;

use klamm_cluster::controller::{BrokerIdentity, requests};
use klamm_cluster::image::{BrokerRegistration, MetadataImage};
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId};

use super::ControllerNode;
use klamm_host::Host;

/// The interval between checks when no connection closes.
const CHECK_INTERVAL_MS: u64 = 250;
/// The time that a listener has to accept a probe.
const PROBE_TIMEOUT_MS: u64 = 500;

/// The result of connecting to a broker's listener.
#[derive(PartialEq, Eq)]
pub(super) enum ProbeResult {
    Accepted,
    Refused,
    Inconclusive,
}

/// The maximum number of initial probes of a broker process. They are limited because a firewall may block
/// its listener.
const ATTEMPTS_MAX: usize = 3;

/// The number of failed probes for each broker process, or `None` once a probe has succeeded.
type ProbeHistory = BTreeMap<(NodeId, BrokerEpoch), Option<usize>>;

/// The state that determines whether a fenced replica may stay in an ISR. The partitions are scanned only
/// when it changes.
#[derive(PartialEq, Eq)]
struct MembershipSnapshot {
    controller_epoch: LeaderEpoch,
    /// Each broker's epoch, and whether the broker is active.
    brokers: Vec<(BrokerEpoch, bool)>,
    silent: Vec<NodeId>,
}

impl MembershipSnapshot {
    fn capture(node: &ControllerNode, controller_epoch: LeaderEpoch) -> Self {
        let image = node.observed.borrow().image.clone();
        let brokers = image.brokers().values().map(|broker| (broker.epoch, image.is_active(broker.id)));
        Self { controller_epoch, brokers: brokers.collect(), silent: node.silent_brokers() }
    }
}

/// Fences dead brokers while this node is the active controller. Standby controllers only record which
/// listeners they can reach.
pub(super) async fn run(node: Arc<ControllerNode>) {
    let mut probes = ProbeHistory::new();
    let mut last_checked: Option<MembershipSnapshot> = None;
    loop {
        let next = node.host.mono().plus_ms(CHECK_INTERVAL_MS);
        tokio::select! { biased;
            () = node.member_commands.closed() => return,
            () = node.connection_closed.notified() => {}
            () = node.host.sleep_until(next) => {}
        }

        let image = node.observed.borrow().image.clone();
        probe_new_brokers(&node, &image, &mut probes).await;

        let Some(active) = node.active() else { continue };
        let now = node.host.mono();
        let (overdue, unconnected) = node.with_liveness(&active, |liveness| {
            active.set_returning(liveness.unfencing(now, &image, node.config.recovery_wait(), None));
            let unconnected = liveness.unconnected(&image).cloned().collect::<Vec<_>>();
            (liveness.next_expired(now, &image), unconnected)
        });

        let mut dead: Vec<(BrokerIdentity, &str)> = Vec::new();
        dead.extend(overdue.map(|broker| (broker, "its session timed out without a heartbeat")));
        for broker in
            unconnected.iter().filter(|broker| probes.get(&(broker.id, broker.epoch)) == Some(&None))
        {
            if probe(&node.host, broker).await == ProbeResult::Refused {
                let identity = BrokerIdentity { node: broker.id, epoch: broker.epoch };
                dead.push((identity, "its listener refuses connections, so its process has exited"));
            }
        }

        for (broker, reason) in dead {
            tracing::warn!(broker = %broker.node, "fencing broker: {reason}");
            // Errors are ignored, because the next leader performs the same check.
            let _ = active.call(requests::fence_silent_broker(broker, node.silent_brokers())).await;
        }

        let membership = MembershipSnapshot::capture(&node, active.epoch);
        let has_fenced = membership.brokers.iter().any(|(_, is_active)| !is_active);
        if has_fenced && last_checked.as_ref() != Some(&membership) {
            let _ = active.call(requests::remove_fenced_replicas(membership.silent.clone())).await;
        }
        last_checked = Some(membership);
    }
}

/// Probes the listeners of broker processes that have not been reached yet, up to [`ATTEMPTS_MAX`] times
/// each.
async fn probe_new_brokers(node: &ControllerNode, image: &MetadataImage, probes: &mut ProbeHistory) {
    let key = |broker: &BrokerRegistration| (broker.id, broker.epoch);
    let unfenced: Vec<_> = image.brokers().values().filter(|broker| !broker.is_fenced).collect();
    probes.retain(|process, _| unfenced.iter().any(|broker| key(broker) == *process));
    for broker in unfenced {
        let attempts = probes.entry(key(broker)).or_insert(Some(0));
        if let Some(count) = attempts.filter(|count| *count < ATTEMPTS_MAX) {
            let has_accepted = probe(&node.host, broker).await == ProbeResult::Accepted;
            *attempts = (!has_accepted).then_some(count + 1);
        }
    }
}

/// Tries to connect to a broker's first listener.
pub(super) async fn probe(host: &Host, broker: &BrokerRegistration) -> ProbeResult {
    let Some(endpoint) = broker.endpoints.first() else { return ProbeResult::Inconclusive };
    tokio::select! { biased;
        connected = host.connect(&endpoint.host, endpoint.port) => match connected {
            Ok(_) => ProbeResult::Accepted,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => ProbeResult::Refused,
            Err(_) => ProbeResult::Inconclusive,
        },
        () = host.sleep_until(host.mono().plus_ms(PROBE_TIMEOUT_MS)) => ProbeResult::Inconclusive,
    }
}
