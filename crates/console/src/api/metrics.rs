//! `/metrics/lag`, with the metric names of kafka-lag-exporter, kafka_exporter and Burrow. The response is
//! streamed in chunks.
//!
//! A value that is unknown, or that has not been observed for three rounds, is omitted. It is never reported
//! as NaN, -1 or 0.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use tokio::sync::mpsc;

use self::Of::{Cluster, Groups, Pairs, Partitions, TopicSums};
use super::{Lags, unescaped};
use crate::lag::cluster::{ClusterLag, Group, Placement};
use crate::lag::ends::Ends;
use crate::lag::pair::{Pair, Status};
use crate::words;

/// If a cluster has more (group, partition) pairs than this, the series for individual pairs are omitted.
const PAIRS_MAX: usize = 50_000;
const PIECE_BYTES: usize = 64 << 10;

/// The name of the group label in kafka-lag-exporter, kafka_exporter and Burrow, respectively.
const LAG_EXPORTER: &str = "group";
const EXPORTER: &str = "consumergroup";
const BURROW: &str = "consumer_group";

/// What a metric family has one series for, and how to get the value. For names that end in `_seconds`, the
/// functions return milliseconds.
#[derive(Clone, Copy)]
enum Of {
    Pairs(&'static str, fn(&Pair) -> Option<i64>),
    TopicSums(&'static str, fn(&Pair) -> i64),
    Groups(&'static str, fn(&Group) -> Option<i64>),
    Partitions(fn(Placement, &Ends) -> Option<i64>),
    Cluster(fn(&ClusterLag, &mut Writer)),
}

const FAMILIES: &[(&str, Of)] = &[
    ("kafka_consumergroup_group_offset", Pairs(LAG_EXPORTER, |it| Some(it.last().offset))),
    ("kafka_consumergroup_group_lag", Pairs(LAG_EXPORTER, |it| Some(it.verdict.lag))),
    ("kafka_consumergroup_group_lag_seconds", Pairs(LAG_EXPORTER, |it| it.verdict.age_ms)),
    (
        "kafka_consumergroup_group_max_lag",
        Groups(LAG_EXPORTER, |it| it.pairs.values().map(|it| it.verdict.lag).max()),
    ),
    ("kafka_consumergroup_group_max_lag_seconds", Groups(LAG_EXPORTER, Group::age_ms)),
    ("kafka_consumergroup_group_sum_lag", Groups(LAG_EXPORTER, |it| it.worst().map(|_| it.lag()))),
    ("kafka_consumergroup_group_topic_sum_lag", TopicSums(LAG_EXPORTER, |it| it.verdict.lag)),
    ("kafka_partition_latest_offset", Partitions(|_, ends| ends.end())),
    ("kafka_partition_earliest_offset", Partitions(|_, ends| ends.start)),
    ("kafka_consumergroup_poll_time_ms", Cluster(|lag, out| out.sample(&[], lag.round_ms))),
    ("kafka_consumergroup_current_offset", Pairs(EXPORTER, |it| Some(it.last().offset))),
    ("kafka_consumergroup_current_offset_sum", TopicSums(EXPORTER, |it| it.last().offset)),
    ("kafka_consumergroup_lag", Pairs(EXPORTER, |it| Some(it.verdict.lag))),
    ("kafka_consumergroup_lag_sum", TopicSums(EXPORTER, |it| it.verdict.lag)),
    ("kafka_consumergroup_members", Groups(EXPORTER, |it| Some(it.member_count as i64))),
    ("kafka_brokers", Cluster(|lag, out| out.sample(&[], Some(lag.brokers.len() as i64)))),
    (
        "kafka_broker_info",
        Cluster(|lag, out| {
            lag.brokers.iter().for_each(|(id, it)| out.sample(&[("id", id), ("address", it)], Some(1)))
        }),
    ),
    (
        "kafka_topic_partitions",
        Cluster(|lag, out| {
            lag.topics
                .iter()
                .for_each(|(name, it)| out.sample(&[("topic", name)], Some(it.partitions.len() as i64)))
        }),
    ),
    ("kafka_topic_partition_current_offset", Partitions(|_, ends| ends.end())),
    ("kafka_topic_partition_oldest_offset", Partitions(|_, ends| ends.start)),
    ("kafka_topic_partition_leader", Partitions(|it, _| it.leader.map(i64::from))),
    ("kafka_topic_partition_replicas", Partitions(|it, _| Some(it.replica_count.into()))),
    ("kafka_topic_partition_in_sync_replica", Partitions(|it, _| Some(it.in_sync_count.into()))),
    ("kafka_topic_partition_leader_is_preferred", Partitions(|it, _| Some(it.is_preferred.into()))),
    (
        "kafka_topic_partition_under_replicated_partition",
        Partitions(|it, _| Some((it.in_sync_count < it.replica_count).into())),
    ),
    ("burrow_kafka_consumer_status", Groups(BURROW, |it| Some(it.status() as i64))),
    ("burrow_kafka_consumer_lag_total", Groups(BURROW, |it| it.worst().map(|_| it.lag()))),
    ("burrow_kafka_topic_partition_status", Pairs(BURROW, |it| Some(it.status() as i64))),
    ("burrow_kafka_consumer_partition_lag", Pairs(BURROW, |it| Some(it.verdict.lag))),
    ("burrow_kafka_consumer_current_offset", Pairs(BURROW, |it| Some(it.last().offset))),
    ("burrow_kafka_topic_partition_offset", Partitions(|_, ends| ends.end())),
    ("klamm_lag_trouble", Cluster(trouble)),
    (
        "klamm_lag_missing_since_seconds",
        Cluster(|lag, out| {
            lag.missing.iter().for_each(|(what, it)| out.sample(&[("what", what)], Some(it.0)))
        }),
    ),
    ("klamm_lag_series_omitted", Cluster(|lag, out| out.sample(&[], Some(omitted(lag) as i64)))),
];

pub(super) fn answer(clusters: Lags, failed_notices: u64, query: &str) -> Response {
    let names = query
        .split('&')
        .filter_map(|it| it.strip_prefix("names="))
        .map(unescaped)
        .collect::<Vec<_>>()
        .join(",");

    let failed = "klamm_lag_notices_failed_total";
    let (pieces, mut written) = mpsc::channel(1);
    let text = format!("# TYPE {failed} counter\n{failed} {failed_notices}\n");
    tokio::spawn(Writer { text, name: "", head: String::new(), pieces }.write_all(clusters, names));
    let body = Body::from_stream(futures_util::stream::poll_fn(move |context| {
        written.poll_recv(context).map(|it| it.map(std::io::Result::Ok))
    }));
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], body).into_response()
}

fn omitted(lag: &ClusterLag) -> usize {
    let pairs: usize = lag.groups.values().map(|group| group.pairs.len()).sum();
    if pairs > PAIRS_MAX { pairs * FAMILIES.iter().filter(|it| matches!(it.1, Pairs(..))).count() } else { 0 }
}

/// Writes a series for each unhealthy group. The reason label leaves out the numbers, which would create a
/// new series in every round.
fn trouble(lag: &ClusterLag, out: &mut Writer) {
    for (name, group) in lag.shown_groups().filter(|(_, group)| group.status() > Status::Ok) {
        out.sample(&[("group", &words::label(name)), ("reason", &group.gist())], Some(group.status() as i64));
    }
}

struct Writer {
    text: String,
    name: &'static str,
    /// The start of each line for the current family and cluster.
    head: String,
    pieces: mpsc::Sender<String>,
}

impl Writer {
    /// Writes the selected families. Returns `None` if the client has stopped reading.
    async fn write_all(mut self, clusters: Lags, names: String) -> Option<()> {
        for (name, of) in
            FAMILIES.iter().filter(|(name, _)| names.split(',').any(|prefix| name.starts_with(prefix)))
        {
            writeln!(self.text, "# TYPE {name} gauge").ok()?;
            for (cluster, lag) in &clusters {
                let of_burrow = if name.starts_with("burrow") {
                    format!(",cluster=\"{cluster}\"")
                } else {
                    String::new()
                };
                self.name = name;
                self.head = format!("{name}{{cluster_name=\"{cluster}\"{of_burrow}");
                if name.starts_with("klamm") || lag.round_ms.is_some() && !lag.missing.contains_key("cluster")
                {
                    self.write_family(*of, lag).await?;
                }
            }
        }
        self.pieces.send(self.text).await.ok()
    }

    async fn write_family(&mut self, of: Of, lag: &ClusterLag) -> Option<()> {
        let unseen = Ends::default();
        match of {
            Cluster(write) => write(lag, self),
            Pairs(..) if omitted(lag) > 0 => {}
            Partitions(value) => {
                for (name, topic) in &lag.topics {
                    for (index, (placement, ends)) in topic.partitions.iter().enumerate() {
                        let ends = if lag.grain.is_recent(ends.seen_at, lag.time) { ends } else { &unseen };
                        self.sample(&[("topic", name), ("partition", &index)], value(*placement, ends));
                        self.send_if_full().await?;
                    }
                }
            }
            _ => {
                for (name, group) in Vec::from_iter(
                    lag.shown_groups().filter(|(_, group)| lag.grain.is_recent(group.seen_at, lag.time)),
                ) {
                    self.write_group(of, lag, &words::label(name), group);
                    self.send_if_full().await?;
                }
            }
        }
        Some(())
    }

    fn write_group(&mut self, of: Of, lag: &ClusterLag, name: &str, group: &Group) {
        let pairs = group.pairs.iter().filter(|(_, pair)| lag.grain.is_recent(pair.verdict.time, lag.time));
        match of {
            Groups(label, value) if self.name.contains("max_lag") => {
                self.sample(&[(label, &name), ("is_simple_consumer", &group.is_simple)], value(group))
            }
            Groups(label, value) => self.sample(&[(label, &name)], value(group)),
            TopicSums(label, value) => {
                let mut sums = BTreeMap::<_, i64>::new();
                pairs.for_each(|(at, pair)| {
                    _ = sums
                        .entry(&at.0)
                        .and_modify(|sum| *sum = sum.saturating_add(value(pair)))
                        .or_insert(value(pair))
                });
                sums.into_iter()
                    .for_each(|(topic, sum)| self.sample(&[(label, &name), ("topic", topic)], Some(sum)));
            }
            Pairs(label, value) => {
                for ((topic, index), pair) in pairs {
                    let [host, member, client] = pair
                        .owner
                        .as_ref()
                        .map_or(["unknown"; 3], |it| [&it.host, &it.member_id, &it.client_id]);
                    let labels: [(_, &dyn Display); 6] = [
                        (label, &name),
                        ("topic", topic),
                        ("partition", index),
                        ("member_host", &host),
                        ("consumer_id", &member),
                        ("client_id", &client),
                    ];
                    self.sample(&labels[..if label == LAG_EXPORTER { 6 } else { 3 }], value(pair));
                }
            }
            Partitions(_) | Cluster(_) => {}
        }
    }

    fn sample(&mut self, labels: &[(&str, &dyn Display)], value: Option<i64>) {
        let Some(value) = value else { return };
        let text = &mut self.text;
        text.push_str(&self.head);
        for (name, label) in labels {
            text.extend([",", name, "=\""]);
            let start = text.len();
            let _ = write!(text, "{label}");
            if text[start..].bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\n')) {
                let label = text.split_off(start);
                text.push_str(&label.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"));
            }
            text.push('"');
        }
        let _ = if self.name.ends_with("_seconds") {
            writeln!(text, "}} {}.{:03}", value / 1_000, value % 1_000)
        } else {
            writeln!(text, "}} {value}")
        };
    }

    async fn send_if_full(&mut self) -> Option<()> {
        if self.text.len() >= PIECE_BYTES {
            self.pieces
                .send(std::mem::replace(&mut self.text, String::with_capacity(PIECE_BYTES + PIECE_BYTES / 4)))
                .await
                .ok()?;
        }
        Some(())
    }
}
