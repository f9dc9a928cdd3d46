//! The measurements of this node's member of the quorum, and of its controller.

use std::sync::{Mutex, MutexGuard};

use klamm_cluster::image::{MetadataImage, RecoveryState};
use klamm_cluster::record::MetadataRecord;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId};
use klamm_protocol::time::WallMs;
use klamm_util::sync::Poison;
use prometheus_client::metrics::counter::Counter;

use super::exposition::Exposition;
use super::histogram::Histogram;
use super::mbeans::{MBeans, mbean};

#[derive(Debug, Default)]
pub(crate) struct QuorumMetrics {
    progress: Mutex<Progress>,
    unclean_elections: Counter,
    election_time: Histogram,
    /// The time from a decision of the active controller until its records are committed.
    pub(crate) commit_time: Histogram,
    pub(crate) decision_time: Histogram,
    pub(crate) requests: Counter,
    pub(crate) responses: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) received_bytes: Counter,
}

/// Where a node stands in the quorum.
#[derive(Default)]
pub(crate) struct QuorumPosition {
    pub(crate) lag: i64,
    pub(crate) epoch: i32,
    pub(crate) leads: bool,
    pub(crate) has_leader: bool,
}

impl QuorumPosition {
    pub(crate) fn render(&self, out: &mut Exposition, image: &MetadataImage) {
        for (name, help, value) in [
            ("metadata_offset", "Offset of the last applied metadata record", image.next_offset().0 - 1),
            ("metadata_lag", "Committed metadata records that this node has not yet replicated", self.lag),
            (
                "quorum_epoch",
                "Latest epoch of the controller quorum; each election starts a new epoch",
                self.epoch.into(),
            ),
            ("quorum_leads", "1 while this node is the active controller of a cluster", self.leads.into()),
            ("quorum_has_leader", "1 while this node knows of an active controller", self.has_leader.into()),
        ] {
            out.family(name, "gauge", help);
            out.sample("", &[], value);
        }
    }
}

/// The member's state after an event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberState {
    /// Kafka's name for the role.
    pub(crate) role: &'static str,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) leader: Option<NodeId>,
    pub(crate) vote: Option<NodeId>,
    pub(crate) voter_count: usize,
    pub(crate) committed: Offset,
    pub(crate) end: Offset,
    /// When the last committed record was written.
    pub(crate) written_at: WallMs,
    pub(crate) is_active_controller: bool,
    pub(crate) is_caught_up: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    state: Option<MemberState>,
    appended_count: u64,
    fetched_count: u64,
    leaderless_since_us: Option<u64>,
}

impl QuorumMetrics {
    pub(crate) fn update(&self, state: MemberState, now_us: u64) {
        let mut progress = self.progress();
        let previous_end = progress.state.replace(state).map_or(state.end, |previous| previous.end);
        let added_count = u64::try_from(state.end.0 - previous_end.0).unwrap_or(0);
        if state.role == "leader" {
            progress.appended_count += added_count;
        } else {
            progress.fetched_count += added_count;
        }

        if state.leader.is_none() {
            progress.leaderless_since_us.get_or_insert(now_us);
        } else if let Some(since_us) = progress.leaderless_since_us.take() {
            self.election_time.record(now_us - since_us, 1);
        }
    }

    /// Counts `record` if it elects a replica that may lack records which another one has. `image` does not include it yet.
    pub(crate) fn observe(&self, image: &MetadataImage, record: &MetadataRecord) {
        let MetadataRecord::PartitionChange(change) = record else { return };
        let Some(partition) = image.partition(TopicId(change.topic_id), PartitionIndex(change.partition_id))
        else {
            return;
        };

        let leader = NodeId(change.leader);
        let was_behind =
            leader.0 >= 0 && !partition.isr.contains(&leader) && !partition.elr.contains(&leader);
        // A reassignment can add a replica to the ISR and elect it in one record.
        let is_recovering = change.leader_recovery_state == RecoveryState::Recovering.code()
            || partition.recovery_state == RecoveryState::Recovering;
        if was_behind && is_recovering && partition.replicas.len() > 1 {
            self.unclean_elections.inc();
            let topic = image.topics().get(&TopicId(change.topic_id)).map(|topic| &*topic.name);
            tracing::warn!(topic, partition = change.partition_id, %leader, "unclean leader election; records may be lost");
        }
    }

    pub(crate) fn render(&self, out: &mut Exposition) {
        out.family(
            "unclean_elections",
            "counter",
            "Elections in the cluster of a leader that was not in sync",
        );
        out.sample("_total", &[], self.unclean_elections.get());
    }

    pub(crate) fn describe_member(&self, out: &mut MBeans<'_>) {
        let Progress { state: Some(state), appended_count, fetched_count, .. } = *self.progress() else {
            return;
        };
        let raft = mbean!("kafka.server", "raft-metrics");
        out.text(raft, "current-state", state.role);
        out.integer(raft, "current-epoch", state.epoch.0);
        out.integer(raft, "current-leader", state.leader.map_or(-1, |node| node.0));
        out.integer(raft, "current-vote", state.vote.map_or(-1, |node| node.0));
        out.integer(raft, "high-watermark", state.committed.0);
        out.integer(raft, "log-end-offset", state.end.0);
        if state.voter_count > 0 {
            out.integer(raft, "number-of-voters", state.voter_count);
        }
        out.rate(raft, "append-records", appended_count);
        out.rate(raft, "fetch-records", fetched_count);
        out.average_and_maximum(raft, "commit-latency", &self.commit_time.buckets());
        out.average_and_maximum(raft, "election-latency", &self.election_time.buckets());

        let channel = mbean!("kafka.server", "raft-channel-metrics");
        out.rate_and_total(channel, "request", self.requests.get());
        out.rate_and_total(channel, "response", self.responses.get());
        out.rate_and_total(channel, "outgoing-byte", self.sent_bytes.get());
        out.rate_and_total(channel, "incoming-byte", self.received_bytes.get());
    }

    pub(crate) fn describe_controller(
        &self,
        out: &mut MBeans<'_>,
        image: &MetadataImage,
        has_failed: bool,
        now: WallMs,
    ) {
        let Some(state) = self.progress().state else { return };
        let partitions = || image.topics().values().flat_map(|topic| topic.partitions.values());
        let fenced_count = image.brokers().values().filter(|broker| broker.is_fenced).count();
        let imbalance_count =
            partitions().filter(|partition| partition.replicas.first() != Some(&partition.leader)).count();
        // An idle quorum writes nothing, so the age of its last record is no delay.
        let lag_ms =
            if state.is_caught_up { 0 } else { usize::try_from(now.0 - state.written_at.0).unwrap_or(0) };

        for (name, value) in [
            ("ActiveControllerCount", usize::from(state.is_active_controller && !has_failed)),
            ("ActiveBrokerCount", image.brokers().len() - fenced_count),
            ("FencedBrokerCount", fenced_count),
            ("GlobalTopicCount", image.topics().len()),
            ("GlobalPartitionCount", image.partition_count()),
            ("OfflinePartitionsCount", partitions().filter(|partition| !partition.has_leader()).count()),
            ("PreferredReplicaImbalanceCount", imbalance_count),
            ("LastAppliedRecordLagMs", lag_ms),
            // The first error stops the metadata log.
            ("MetadataErrorCount", has_failed.into()),
        ] {
            out.gauge(mbean!("kafka.controller", "KafkaController", name), value);
        }

        out.meter(
            mbean!("kafka.controller", "ControllerStats", "UncleanLeaderElectionsPerSec"),
            self.unclean_elections.get(),
        );
        out.histogram(
            mbean!("kafka.controller", "ControllerEventManager", "EventQueueProcessingTimeMs"),
            &self.decision_time.buckets(),
        );
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unpoisoned()
    }
}
