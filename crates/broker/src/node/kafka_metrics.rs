//! Reports a running node's state as the MBeans that Kafka has for it.
//!
//! **Invariant:** a value that the node does not measure, or cannot read just now, is left out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use klamm_coordinator::group::requests;
use klamm_host::{Host, process};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::boot::RunningController;
use crate::broker::Broker;
use crate::kraft::observed::ObservedCluster;
use crate::observability::mbeans::{History, MBeanSink, MBeans, mbean};
use crate::observability::quorum::QuorumMetrics;
use crate::observability::replicas;

/// How long a scrape waits for the group coordinators. The other metrics matter most when those are stuck.
const GROUPS_WAIT_MS_MAX: u64 = 1_000;
const CLASSIC_STATES: [&str; 5] = ["CompletingRebalance", "Dead", "Empty", "PreparingRebalance", "Stable"];
const GROUP_STATES: [(&str, &[&str]); 4] = [
    ("classic", &CLASSIC_STATES),
    ("consumer", &["Assigning", "Dead", "Empty", "Reconciling", "Stable"]),
    ("share", &["Dead", "Empty", "Stable"]),
    ("streams", &["Assigning", "Dead", "Empty", "NotReady", "Reconciling", "Stable"]),
];

/// The values of Kafka's `BrokerState` that a serving broker can have.
#[derive(Clone, Copy)]
enum BrokerState {
    Running = 3,
    ShuttingDown = 7,
    Unknown = 127,
}

/// The number of groups by type and state.
type GroupCounts = BTreeMap<String, BTreeMap<String, usize>>;

/// The source of a node's MBeans.
pub struct KafkaMetrics {
    host: Host,
    node: Node,
    quorum: Arc<QuorumMetrics>,
    runtime: Handle,
    started_us: u64,
    busy_at_start: Duration,
    idle_ns: u64,
    history: History,
}

enum Node {
    Broker(Arc<Broker>),
    Controller(watch::Receiver<ObservedCluster>),
}

impl KafkaMetrics {
    pub(super) fn of_broker(broker: Arc<Broker>) -> Self {
        Self::new(broker.host.clone(), broker.quorum_metrics.clone(), Node::Broker(broker))
    }

    pub(super) fn of_controller(controller: &RunningController) -> Self {
        Self::new(controller.host.clone(), controller.metrics(), Node::Controller(controller.observed()))
    }

    fn new(host: Host, quorum: Arc<QuorumMetrics>, node: Node) -> Self {
        let runtime = Handle::current();
        let busy_at_start = busy_time(&runtime);
        Self {
            started_us: host.mono_us(),
            host,
            node,
            quorum,
            runtime,
            busy_at_start,
            idle_ns: 0,
            history: History::default(),
        }
    }

    /// Passes every attribute to `sink`. This blocks, so it must not run on a worker thread.
    pub fn collect(&mut self, sink: MBeanSink<'_>) {
        let uptime_us = self.host.mono_us() - self.started_us;
        let out = &mut MBeans::new(&mut self.history, uptime_us, sink);

        // A worker reports its busy time with a delay, which must not make the idle time fall.
        let busy_ns = busy_time(&self.runtime).saturating_sub(self.busy_at_start).as_nanos() as u64;
        self.idle_ns = self.idle_ns.max((uptime_us * 1_000).saturating_sub(busy_ns));
        let idle_share = out.time_meter(
            mbean!("kafka.server", "KafkaRequestHandlerPool", "RequestHandlerAvgIdlePercent"),
            self.idle_ns,
        );
        out.float(
            mbean!("kafka.network", "SocketServer", "NetworkProcessorAvgIdlePercent"),
            "Value",
            idle_share,
        );
        self.quorum.describe_member(out);

        match &self.node {
            Node::Broker(broker) => {
                if broker.config.controller_quorum.as_ref().is_none_or(|quorum| quorum.voter.is_some()) {
                    self.quorum.describe_controller(
                        out,
                        &broker.image.load_full(),
                        broker.controller.has_failed(),
                        self.host.wall(),
                    );
                }

                describe_broker(out, broker);
                if let Some(counts) = self.runtime.block_on(count_groups(broker)) {
                    describe_groups(out, &counts);
                }
            }
            Node::Controller(observed) => {
                let image = observed.borrow().image.clone();
                self.quorum.describe_controller(
                    out,
                    &image,
                    observed.has_changed().is_err(),
                    self.host.wall(),
                );
                describe_disk_traffic(out, "ControllerServer");
            }
        }
    }
}

/// Returns the average time for which the worker threads have been busy. They do the work of both of Kafka's thread pools.
fn busy_time(runtime: &Handle) -> Duration {
    let metrics = runtime.metrics();
    let total: Duration =
        (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker)).sum();
    total / metrics.num_workers() as u32
}

fn describe_broker(out: &mut MBeans<'_>, broker: &Broker) {
    let state = if broker.is_stopping() {
        BrokerState::ShuttingDown
    } else if broker.dirs.node.is_stalled() || broker.controller.has_failed() {
        BrokerState::Unknown
    } else {
        BrokerState::Running
    };
    out.gauge(mbean!("kafka.server", "KafkaServer", "BrokerState"), state as i64);
    out.text(mbean!("kafka.server", "KafkaServer", "ClusterId"), "Value", &broker.cluster_id);
    describe_disk_traffic(out, "KafkaServer");

    let offline_count = broker.dirs.volumes().iter().filter(|(_, volume)| volume.is_none()).count();
    out.gauge(mbean!("kafka.log", "LogManager", "OfflineLogDirectoryCount"), offline_count);
    out.gauge(
        mbean!("kafka.server", "FetchSessionCache", "NumIncrementalFetchSessions"),
        broker.fetch_sessions.count(),
    );

    for (kind, name, count) in [
        (
            "FetchSessionCache",
            "IncrementalFetchSessionEvictionsPerSec",
            broker.fetch_sessions.evicted_count(),
        ),
        ("ReplicaManager", "IsrShrinksPerSec", broker.metrics.isr_shrinks.get()),
        ("ReplicaManager", "IsrExpandsPerSec", broker.metrics.isr_expansions.get()),
        ("BrokerTopicMetrics", "ReplicationBytesInPerSec", broker.metrics.replication_bytes_in.get()),
        ("BrokerTopicMetrics", "ReplicationBytesOutPerSec", broker.metrics.replication_bytes_out.get()),
    ] {
        out.meter(mbean!("kafka.server", kind, name), count);
    }
    if let Some(requests) = &broker.request_metrics {
        requests.describe(out);
    }

    let image = broker.image.load_full();
    let topics = broker.topics.load_full();
    broker.topic_totals().describe(out, &topics);
    replicas::describe(out, broker.config.node_id, &image, &topics);
}

fn describe_disk_traffic(out: &mut MBeans<'_>, server: &str) {
    let Some([read_bytes, written_bytes]) = process::disk_bytes() else { return };
    out.gauge(mbean!("kafka.server", server, "linux-disk-read-bytes"), read_bytes);
    out.gauge(mbean!("kafka.server", server, "linux-disk-write-bytes"), written_bytes);
}

async fn count_groups(broker: &Broker) -> Option<GroupCounts> {
    let deadline = broker.host.mono().plus_ms(GROUPS_WAIT_MS_MAX);
    let mut counts = GroupCounts::new();
    for shard in broker.coordinators.groups.all() {
        let groups = tokio::select! { biased;
            groups = shard.call(requests::list_groups(Vec::new(), Vec::new())) => groups.ok()?,
            () = broker.host.sleep_until(deadline) => return None,
        };
        for group in groups {
            let by_state = counts.entry(group.group_type.to_lowercase()).or_default();
            *by_state.entry(group.group_state.to_string()).or_default() += 1;
        }
    }
    Some(counts)
}

fn describe_groups(out: &mut MBeans<'_>, counts: &GroupCounts) {
    const TYPE: &str = "group-coordinator-metrics";
    let of_type =
        |protocol: &str| counts.get(protocol).map_or(0, |by_state| by_state.values().sum::<usize>());
    let in_state = |protocol: &str, state: &str| {
        counts.get(protocol).and_then(|by_state| by_state.get(state).copied()).unwrap_or(0)
    };

    for (protocol, states) in GROUP_STATES {
        out.integer(mbean!("kafka.server", TYPE; protocol = protocol), "group-count", of_type(protocol));
        for state in states {
            out.integer(
                mbean!("kafka.server", TYPE; state = state),
                &format!("{protocol}-group-count"),
                in_state(protocol, state),
            );
        }
    }

    out.gauge(mbean!("kafka.coordinator.group", "GroupMetadataManager", "NumGroups"), of_type("classic"));
    for state in CLASSIC_STATES {
        let name = &format!("NumGroups{state}");
        out.gauge(
            mbean!("kafka.coordinator.group", "GroupMetadataManager", name),
            in_state("classic", state),
        );
    }
}
