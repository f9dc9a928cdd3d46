//! Finds leaders and coordinators for the clients of a simulation run, and sends requests to them.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;

use klamm_host::sim::SimHost;
use klamm_protocol::messages::fetch::PartitionData;
use klamm_protocol::records::{ScannedEntry, check_crc, scan_batches};
use klamm_protocol::wire::{Records, Request};

use super::ledger::Ledger;
use crate::peers::connection::Peer;
use crate::security::OutboundIdentity;
use crate::simulation::cluster::{Cluster, NODES, Phase, ProcessStatus, host_name};
use crate::simulation::fetch_request;
use crate::simulation::share::{find_coordinator_request, message};

/// How long a client waits for a node that is down, paused or restarting.
const OUTAGE_TIMEOUT_MS: u64 = 2_000;
/// A node that is running without interruption must respond within this time. The wait time in every client
/// request is less than half of it.
const HANG_MS: u64 = 16_000;

pub(super) const GROUP_COORDINATOR: i8 = 0;
pub(super) const TRANSACTION_COORDINATOR: i8 = 1;

/// The state of a partition according to one node's metadata.
#[derive(Clone, Debug)]
pub(super) struct PartitionState {
    pub(super) topic: String,
    pub(super) index: i32,
    pub(super) leader: i32,
    pub(super) leader_epoch: i32,
    pub(super) replicas: Vec<i32>,
    pub(super) isr: Vec<i32>,
}

impl PartitionState {
    pub(super) fn followers(&self) -> Vec<i32> {
        self.replicas.iter().copied().filter(|node| *node != self.leader).collect()
    }
}

struct IdleConnection {
    node: i32,
    /// The value of the node's [`ProcessStatus::changes`] when the connection was last used.
    changes: u64,
    peer: Peer,
}

pub(super) struct Clients {
    pub(super) host: SimHost,
    pub(super) ledger: RefCell<Ledger>,
    statuses: [Rc<ProcessStatus>; 3],
    idle: RefCell<Vec<IdleConnection>>,
}

impl Clients {
    pub(super) fn new(cluster: &mut Cluster) -> Self {
        let statuses = NODES.map(|node| cluster.machine(node).status.clone());
        Self { host: cluster.client.clone(), ledger: RefCell::default(), statuses, idle: RefCell::default() }
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.host.random() as u64 % bound
    }

    pub(super) fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub(super) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }

    pub(super) async fn pause(&self, ms_max: u64) {
        self.host.sleep_until(self.host.mono().plus_ms(1 + self.below(ms_max))).await;
    }

    fn status(&self, node: i32) -> &ProcessStatus {
        &self.statuses[node as usize - 1]
    }

    fn take_connection(&self, node: i32) -> Option<Peer> {
        let mut idle = self.idle.borrow_mut();
        idle.retain(|connection| connection.changes == self.status(connection.node).changes.get());
        let position = idle.iter().position(|connection| connection.node == node)?;
        Some(idle.swap_remove(position).peer)
    }

    /// Sends `request` to `node` and returns the response, or `None` if the node is out of service. Panics if
    /// a node that is in service does not respond.
    pub(super) async fn send_request<R: Request>(
        &self,
        node: i32,
        request: &R,
        version: i16,
    ) -> Option<R::Response> {
        let status = self.status(node);
        let start = self.host.mono();
        let changes = status.changes.get();
        let mut exchange = pin!(async {
            let peer = match self.take_connection(node) {
                Some(peer) => peer,
                None => {
                    Peer::connect(
                        &self.host,
                        &host_name(node),
                        9092,
                        &OutboundIdentity::plain("client".to_owned()),
                    )
                    .await?
                }
            };
            peer.send_in_version(request, version).await
        });

        loop {
            tokio::select! { biased;
                result = &mut exchange => {
                    let (peer, response) = result.ok()?;
                    self.idle.borrow_mut().push(IdleConnection { node, changes, peer });
                    return Some(response);
                }
                () = self.host.sleep_until(self.host.mono().plus_ms(OUTAGE_TIMEOUT_MS)) => {}
            }

            if !status.is_serving() || status.changes.get() != changes {
                return None;
            }
            let waited_ms = self.host.mono().since_ms(start);
            assert!(waited_ms < HANG_MS, "node {node} has not responded to {:?} since {start:?}", R::API_KEY);
        }
    }

    /// Returns all partitions according to the metadata of `node`.
    pub(super) async fn partitions(&self, node: i32) -> Option<Vec<PartitionState>> {
        let metadata =
            self.send_request(node, &message!(metadata::MetadataRequest { topics = None }), 12).await?;
        let is_listed = metadata.brokers.iter().any(|broker| broker.node_id == node);
        let is_starting = self.status(node).phase.get() == Phase::Starting;
        assert!(
            is_listed || !is_starting,
            "node {node} responds to clients before it has joined the cluster"
        );
        let states = metadata.topics.into_iter().flat_map(|topic| {
            let name = topic.name.unwrap().to_string();
            topic.partitions.into_iter().map(move |partition| PartitionState {
                topic: name.clone(),
                index: partition.partition_index,
                leader: partition.leader_id,
                leader_epoch: partition.leader_epoch,
                replicas: partition.replica_nodes,
                isr: partition.isr_nodes,
            })
        });
        Some(states.collect())
    }

    /// Looks up a partition on a random node, and returns it if it has a leader. The node's metadata may be
    /// stale.
    pub(super) async fn locate(&self, topic: &str, index: i32) -> Option<PartitionState> {
        let partitions = self.partitions(self.pick(&NODES)).await?;
        partitions.into_iter().find(|state| state.topic == topic && state.index == index && state.leader >= 0)
    }

    pub(super) async fn coordinator(&self, kind: i8, key: &str) -> Option<i32> {
        let coordinator = self
            .send_request(self.pick(&NODES), &find_coordinator_request(kind, key), 4)
            .await?
            .coordinators
            .remove(0);
        (coordinator.error_code == 0).then_some(coordinator.node_id)
    }

    /// Fetches with `read_committed` from the leader of exactly the partition's leader epoch. Returns `None`
    /// on any error.
    pub(super) async fn fetch(&self, partition: &PartitionState, offset: i64) -> Option<PartitionData> {
        let mut request = fetch_request(&partition.topic, partition.index, offset, 0);
        request.isolation_level = 1;
        let fetch_partition = &mut request.topics[0].partitions[0];
        fetch_partition.current_leader_epoch = partition.leader_epoch;
        fetch_partition.partition_max_bytes = 4_000;
        let fetched =
            self.send_request(partition.leader, &request, 12).await?.responses.pop()?.partitions.pop()?;
        let bytes = fetched.records.as_ref().and_then(Records::as_inline).cloned().unwrap_or_default();
        let is_corrupt = scan_batches(&bytes)
            .any(|entry| matches!(entry, Ok(ScannedEntry::Batch(batch)) if !check_crc(batch.bytes)));
        assert!(!is_corrupt, "a corrupt batch was served from offset {offset} of {partition:?}");
        (fetched.error_code == 0).then_some(fetched)
    }

    /// Returns the log start offset and the high watermark.
    pub(super) async fn offsets(&self, partition: &PartitionState) -> Option<(i64, i64)> {
        let list = async |timestamp| {
            let request = message!(list_offsets::ListOffsetsRequest {
                replica_id = -1,
                topics [name = partition.topic.clone().into(), partitions [
                    partition_index = partition.index, timestamp = timestamp,
                    current_leader_epoch = partition.leader_epoch
                ]]
            });
            let listed =
                self.send_request(partition.leader, &request, 7).await?.topics.pop()?.partitions.pop()?;
            (listed.error_code == 0).then_some(listed.offset)
        };
        Some((list(-2).await?, list(-1).await?))
    }

    /// Returns the offset that `group` has committed for partition 0 of `topic`, or -1 if there is none.
    pub(super) async fn committed_offset(&self, group: &str, topic: &'static str) -> Option<i64> {
        let request = message!(offset_fetch::OffsetFetchRequest {
            group_id = group.to_owned().into(), require_stable = true, topics = Some(vec![
                message!(offset_fetch::OffsetFetchRequestTopic { name = topic.into(), partition_indexes = vec![0] })
            ])
        });
        let mut response =
            self.send_request(self.coordinator(GROUP_COORDINATOR, group).await?, &request, 7).await?;
        let fetched = response.topics.pop()?.partitions.pop()?;
        (response.error_code == 0 && fetched.error_code == 0).then_some(fetched.committed_offset)
    }
}
