//! `/metrics/lag`, with the metric names of kafka-lag-exporter, kafka_exporter and Burrow. The response is
//! streamed in chunks.
//!
//! A value that is unknown, or that has not been observed for three rounds, is omitted. It is never reported
//! as NaN, -1 or 0. Where a partition has no commit, the records that are known to wait stand in for the lag.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use klamm_admin::progress::total_lag;
use klamm_util::prometheus::{Label, write_family, write_sample};
use klamm_util::sort::SharedSort;
use tokio::sync::mpsc;

use self::Scope::{Cluster, Groups, Pairs, Partitions, TopicSums};
use super::{LagByCluster, percent_decode};
use crate::display;
use crate::lag::cluster::{ClusterLag, Group, Placement};
use crate::lag::end_offsets::EndOffsets;
use crate::lag::pair::{GroupPartition, Status};

/// If a cluster has more (group, partition) pairs than this, the series for individual pairs are omitted.
const PAIRS_MAX: usize = 50_000;
/// Only this many groups have series, because an application may create a group for each request.
const GROUPS_MAX: usize = 10_000;
const CHUNK_BYTES: usize = 64 << 10;

/// The name of the group label in kafka-lag-exporter, kafka_exporter and Burrow, respectively.
const LAG_EXPORTER: &str = "group";
const EXPORTER: &str = "consumergroup";
const BURROW: &str = "consumer_group";

/// What a metric family has one series for, and how to get the value. For names that end in `_seconds`, the
/// functions return milliseconds.
#[derive(Clone, Copy)]
enum Scope {
    Pairs(&'static str, fn(&GroupPartition) -> Option<i64>),
    TopicSums(&'static str, fn(&GroupPartition) -> Option<i64>),
    Groups(&'static str, fn(&Group) -> Option<i64>),
    Partitions(fn(Placement, &EndOffsets) -> Option<i64>),
    Cluster(fn(&ClusterLag, &mut Writer)),
}

const FAMILIES: &[(&str, Scope)] = &[
    ("kafka_consumergroup_group_offset", Pairs(LAG_EXPORTER, GroupPartition::offset)),
    ("kafka_consumergroup_group_lag", Pairs(LAG_EXPORTER, GroupPartition::alerting_lag)),
    ("kafka_consumergroup_group_lag_seconds", Pairs(LAG_EXPORTER, GroupPartition::alerting_age_ms)),
    (
        "kafka_consumergroup_group_max_lag",
        Groups(LAG_EXPORTER, |group| {
            group.alerting_lag().and(group.pairs.values().map(|pair| pair.verdict.lag).max())
        }),
    ),
    ("kafka_consumergroup_group_max_lag_seconds", Groups(LAG_EXPORTER, Group::alerting_age_ms)),
    ("kafka_consumergroup_group_sum_lag", Groups(LAG_EXPORTER, Group::alerting_lag)),
    ("kafka_consumergroup_group_topic_sum_lag", TopicSums(LAG_EXPORTER, GroupPartition::alerting_lag)),
    ("kafka_partition_latest_offset", Partitions(|_, ends| ends.end())),
    ("kafka_partition_earliest_offset", Partitions(|_, ends| ends.start)),
    ("kafka_consumergroup_poll_time_ms", Cluster(|lag, out| out.sample(&[], lag.round_ms))),
    ("kafka_consumergroup_current_offset", Pairs(EXPORTER, GroupPartition::offset)),
    ("kafka_consumergroup_current_offset_sum", TopicSums(EXPORTER, GroupPartition::offset)),
    ("kafka_consumergroup_lag", Pairs(EXPORTER, GroupPartition::alerting_lag)),
    // Grafana's fork of kafka_exporter has these two.
    ("kafka_consumergroup_uncommitted_offsets", Pairs(EXPORTER, GroupPartition::alerting_lag)),
    ("kafka_consumer_lag_millis", Pairs(EXPORTER, GroupPartition::alerting_age_ms)),
    ("kafka_consumergroup_lag_sum", TopicSums(EXPORTER, GroupPartition::alerting_lag)),
    ("kafka_consumergroup_members", Groups(EXPORTER, |group| Some(group.member_count as i64))),
    ("kafka_brokers", Cluster(|lag, out| out.sample(&[], Some(lag.brokers.len() as i64)))),
    (
        "kafka_broker_info",
        Cluster(|lag, out| {
            for (id, address) in &lag.brokers {
                out.sample(&[("id", id), ("address", address)], Some(1));
            }
        }),
    ),
    (
        "kafka_topic_partitions",
        Cluster(|lag, out| {
            for (name, topic) in &lag.topics {
                out.sample(&[("topic", name)], Some(topic.partitions.len() as i64));
            }
        }),
    ),
    ("kafka_topic_partition_current_offset", Partitions(|_, ends| ends.end())),
    ("kafka_topic_partition_oldest_offset", Partitions(|_, ends| ends.start)),
    ("kafka_topic_partition_leader", Partitions(|partition, _| partition.leader.map(i64::from))),
    ("kafka_topic_partition_replicas", Partitions(|partition, _| Some(partition.replica_count.into()))),
    (
        "kafka_topic_partition_in_sync_replica",
        Partitions(|partition, _| Some(partition.in_sync_count.into())),
    ),
    (
        "kafka_topic_partition_leader_is_preferred",
        Partitions(|partition, _| Some(partition.is_preferred.into())),
    ),
    (
        "kafka_topic_partition_under_replicated_partition",
        Partitions(|partition, _| Some((partition.in_sync_count < partition.replica_count).into())),
    ),
    ("burrow_kafka_consumer_status", Groups(BURROW, |group| Some(group.status() as i64))),
    ("burrow_kafka_consumer_lag_total", Groups(BURROW, |group| Some(group.alerting_lag()?.max(0)))),
    ("burrow_kafka_topic_partition_status", Pairs(BURROW, |pair| Some(pair.status() as i64))),
    ("burrow_kafka_consumer_partition_lag", Pairs(BURROW, |pair| Some(pair.alerting_lag()?.max(0)))),
    ("burrow_kafka_consumer_current_offset", Pairs(BURROW, GroupPartition::offset)),
    ("burrow_kafka_topic_partition_offset", Partitions(|_, ends| ends.end())),
    ("klamm_lag_trouble", Cluster(write_unhealthy_groups)),
    (
        "klamm_lag_missing_since_seconds",
        Cluster(|lag, out| {
            for (what, (since, _)) in &lag.missing {
                out.sample(&[("what", what)], Some(*since));
            }
        }),
    ),
    ("klamm_lag_series_omitted", Cluster(|lag, out| out.sample(&[], Some(omitted_series_count(lag) as i64)))),
];

pub(super) fn respond(clusters: LagByCluster, failed_notifications: u64, query: &str) -> Response {
    let names = query
        .split('&')
        .filter_map(|parameter| parameter.strip_prefix("names="))
        .map(percent_decode)
        .collect::<Vec<_>>()
        .join(",");

    let counter_name = "klamm_lag_notices_failed_total";
    let (chunks, mut receiver) = mpsc::channel(1);
    let mut text = String::new();
    write_family(&mut text, counter_name, "counter", "");
    write_sample(&mut text, counter_name, &[], &failed_notifications);
    tokio::spawn(Writer { text, name: "", cluster: String::new(), chunks }.write_all(clusters, names));
    let body = Body::from_stream(futures_util::stream::poll_fn(move |context| {
        receiver.poll_recv(context).map(|chunk| chunk.map(std::io::Result::Ok))
    }));
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], body).into_response()
}

/// Returns the groups that have series, and the others. Groups with members come first, and then those that committed last.
fn split_groups(lag: &ClusterLag) -> [Vec<(&String, &Group)>; 2] {
    let mut groups = Vec::from_iter(lag.active_groups());
    if groups.len() > GROUPS_MAX {
        let last_commit = |group: &Group| group.pairs.values().map(|pair| pair.last().time).max();
        groups.shared_sort_by_key(|(_, group)| (group.member_count == 0, Reverse(last_commit(group))));
    }
    let omitted = groups.split_off(groups.len().min(GROUPS_MAX));
    [groups, omitted]
}

fn pair_count(groups: &[(&String, &Group)]) -> usize {
    groups.iter().map(|(_, group)| group.pairs.len()).sum()
}

fn omitted_series_count(lag: &ClusterLag) -> usize {
    let [shown, omitted] = split_groups(lag);
    let omitted_pairs =
        pair_count(&omitted) + Some(pair_count(&shown)).filter(|count| *count > PAIRS_MAX).unwrap_or(0);
    let omitted_in = |(_, scope): &(&str, Scope)| match scope {
        Pairs(..) => omitted_pairs,
        Groups(..) | TopicSums(..) => omitted.len(),
        Partitions(_) | Cluster(_) => 0,
    };
    FAMILIES.iter().map(omitted_in).sum()
}

/// Writes a series for each unhealthy group. The reason label leaves out the numbers, which would create a
/// new series in every round.
fn write_unhealthy_groups(lag: &ClusterLag, out: &mut Writer) {
    for (name, group) in lag.active_groups().filter(|(_, group)| group.status() > Status::Ok).take(GROUPS_MAX)
    {
        out.sample(
            &[("group", &display::label(name)), ("reason", &group.summary())],
            Some(group.status() as i64),
        );
    }
}

struct Writer {
    text: String,
    name: &'static str,
    cluster: String,
    chunks: mpsc::Sender<String>,
}

impl Writer {
    /// Writes the selected families. Returns `None` if the client has stopped reading.
    async fn write_all(mut self, clusters: LagByCluster, names: String) -> Option<()> {
        for (name, scope) in
            FAMILIES.iter().filter(|(name, _)| names.split(',').any(|prefix| name.starts_with(prefix)))
        {
            write_family(&mut self.text, name, "gauge", "");
            for (cluster, lag) in &clusters {
                self.name = name;
                self.cluster.clone_from(cluster);
                if name.starts_with("klamm") || lag.round_ms.is_some() && !lag.missing.contains_key("cluster")
                {
                    self.write_family(*scope, lag).await?;
                }
            }
        }
        self.chunks.send(self.text).await.ok()
    }

    async fn write_family(&mut self, scope: Scope, lag: &ClusterLag) -> Option<()> {
        let unseen = EndOffsets::default();
        match scope {
            Cluster(write) => write(lag, self),
            Partitions(value) => {
                for (name, topic) in &lag.topics {
                    for (index, (placement, ends)) in topic.partitions.iter().enumerate() {
                        let ends = if lag.timing.is_recent(ends.seen_at, lag.time) { ends } else { &unseen };
                        self.sample(&[("topic", name), ("partition", &index)], value(*placement, ends));
                        self.send_if_full().await?;
                    }
                }
            }
            _ => {
                let [mut groups, _] = split_groups(lag);
                let is_omitted = matches!(scope, Pairs(..)) && pair_count(&groups) > PAIRS_MAX;
                groups.retain(|(_, group)| !is_omitted && lag.timing.is_recent(group.seen_at, lag.time));
                for (name, group) in groups {
                    self.write_group(scope, &display::label(name), group);
                    self.send_if_full().await?;
                }
            }
        }
        Some(())
    }

    fn write_group(&mut self, scope: Scope, name: &str, group: &Group) {
        match scope {
            Groups(label, value) if self.name.contains("max_lag") => {
                self.sample(&[(label, &name), ("is_simple_consumer", &group.is_simple)], value(group))
            }
            Groups(label, value) => self.sample(&[(label, &name)], value(group)),
            TopicSums(label, value) => {
                let mut parts = BTreeMap::<_, Vec<_>>::new();
                for ((topic, _), pair) in &group.pairs {
                    parts.entry(topic).or_default().push(&**pair);
                }
                for (topic, pairs) in
                    parts.iter().filter(|(_, pairs)| pairs.iter().all(|pair| !pair.is_stale))
                {
                    let parts = Vec::from_iter(pairs.iter().map(|pair| value(pair)));
                    let least =
                        parts.iter().flatten().fold(0_i64, |sum, part| sum.saturating_add(*part.max(&0)));
                    self.sample(
                        &[(label, &name), ("topic", topic)],
                        total_lag(&parts).or((least > 0).then_some(least)),
                    );
                }
            }
            Pairs(label, value) => {
                for ((topic, index), pair) in group.pairs.iter().filter(|(_, pair)| !pair.is_stale) {
                    let [host, member, client] = pair
                        .owner
                        .as_ref()
                        .map_or(["unknown"; 3], |owner| [&owner.host, &owner.member_id, &owner.client_id]);
                    let labels: [Label<'_>; 6] = [
                        (label, &name),
                        ("topic", topic),
                        ("partition", index),
                        ("member_host", &host),
                        ("consumer_id", &member),
                        ("client_id", &client),
                    ];

                    // Only this exporter's names have the labels of the partition's owner.
                    self.sample(&labels[..if label == LAG_EXPORTER { 6 } else { 3 }], value(pair));
                }
            }
            Partitions(_) | Cluster(_) => {}
        }
    }

    fn sample(&mut self, labels: &[Label<'_>], value: Option<i64>) {
        let Some(value) = value else { return };
        let cluster: [Label<'_>; 2] = [("cluster_name", &self.cluster), ("cluster", &self.cluster)];
        let labels = [&cluster[..1 + usize::from(self.name.starts_with("burrow"))], labels].concat();

        if self.name.ends_with("_seconds") {
            let seconds = format!("{}.{:03}", value / 1_000, value % 1_000);
            write_sample(&mut self.text, self.name, &labels, &seconds);
        } else {
            write_sample(&mut self.text, self.name, &labels, &value);
        }
    }

    async fn send_if_full(&mut self) -> Option<()> {
        if self.text.len() >= CHUNK_BYTES {
            self.chunks
                .send(std::mem::replace(&mut self.text, String::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4)))
                .await
                .ok()?;
        }
        Some(())
    }
}
