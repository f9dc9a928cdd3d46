//! Builds one row for each topic, group and broker, from what the cluster shows the user and what the monitor
//! knows about the same objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_admin::cluster::health::Findings;
use klamm_admin::cluster::throttles::TOPICS_PER_REQUEST;
use klamm_admin::progress::total_lag;
use klamm_admin::topics::is_internal;
use klamm_client::admin::{ConfigEntry, ConfigKind, ConfigResource, GroupListing, LogDir, TopicDescription};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::reassignments::{self, ReassignmentRow};
use super::risk::{DAY_MS, Retention, Risk};
use super::visibility::{MissingData, Visibility};
use crate::lag::cluster::ClusterLag;
use crate::lag::pair::{Reason, Status};

const KEYS: [&str; 8] = [
    "cleanup.policy",
    "retention.ms",
    "retention.bytes",
    "segment.bytes",
    "min.insync.replicas",
    "unclean.leader.election.enable",
    "local.retention.ms",
    "local.retention.bytes",
];
/// The shortest observation from which a daily rate is extrapolated.
const OBSERVED_MS_MIN: i64 = 600_000;

pub(crate) type Risks = BTreeMap<Risk, usize>;

pub(crate) struct ClusterSnapshot {
    pub(crate) time: i64,
    pub(crate) cluster_id: String,
    /// Sorted by name, with internal topics last.
    pub(crate) topics: Vec<TopicRow>,
    /// Sorted by status, worst first.
    pub(crate) groups: Vec<GroupRow>,
    pub(crate) brokers: BTreeMap<i32, BrokerRow>,
    /// Sorted by partition. A failure to list them is kept apart from `missing`, because it hides no risk.
    pub(crate) reassignments: Result<Vec<ReassignmentRow>, Error>,
    /// The records per minute that were written to the user's topics, over time. Internal topics do not count.
    pub(crate) throughput: Vec<(i64, i64)>,
    /// What `klamm cluster health` finds about the partitions.
    pub(crate) findings: Findings,
    pub(crate) risks: Risks,
    pub(crate) missing: MissingData,
    /// Whether all data was fetched, nothing is hidden from the user, and the monitor could see everything.
    pub(crate) is_complete: bool,
}

/// How much of a topic or a partition is in remote storage, and how much is waiting to be copied.
#[derive(Clone, Copy, Default)]
pub(crate) struct RemoteUsage {
    pub(crate) size_bytes: i64,
    pub(crate) copy_lag_bytes: i64,
}

#[derive(Default)]
pub(crate) struct TopicRow {
    pub(crate) name: String,
    pub(crate) is_internal: bool,
    /// For each partition, the size of its largest replica.
    pub(crate) sizes_bytes: Vec<Option<i64>>,
    pub(crate) size_bytes: Option<i64>,
    pub(crate) replication_factor: usize,
    pub(crate) rate: Option<f64>,
    pub(crate) retention: Option<Retention>,
    /// This is `None` unless the topic is tiered.
    pub(crate) remote: Option<RemoteUsage>,
    /// The limits on the brokers' disks, which differ from `retention` for a tiered topic.
    pub(crate) local_retention: Option<Retention>,
    pub(crate) min_isr: i64,
    /// The status and the lag by group name.
    pub(crate) lags: BTreeMap<String, (Status, Option<i64>)>,
    pub(crate) risks: Risks,
}

pub(crate) struct GroupRow {
    pub(crate) listing: GroupListing,
    /// This and the next four fields are `None` if the monitor has not seen the group.
    pub(crate) status: Option<Status>,
    pub(crate) description: Option<String>,
    pub(crate) member_count: Option<usize>,
    pub(crate) lag: Option<i64>,
    pub(crate) age_ms: Option<i64>,
    pub(crate) risks: Risks,
}

#[derive(Default)]
pub(crate) struct BrokerRow {
    pub(crate) leader_count: usize,
    pub(crate) replica_count: usize,
    /// The records per second that are written to the partitions that the broker leads.
    pub(crate) rate: Option<f64>,
    /// Each log directory, with its replica list emptied, and the total size of its replicas.
    pub(crate) directories: Vec<(LogDir, i64)>,
    pub(crate) risks: Risks,
}

/// The data from which the rows are built, and the rows built so far.
struct SnapshotBuilder {
    lag: Arc<ClusterLag>,
    sizes_bytes: BTreeMap<TopicPartition, i64>,
    remote: BTreeMap<TopicPartition, RemoteUsage>,
    stable_offsets: BTreeMap<TopicPartition, i64>,
    reassignments: Result<Vec<ReassignmentRow>, Error>,
    topics: BTreeMap<String, TopicRow>,
    brokers: BTreeMap<i32, BrokerRow>,
}

impl ClusterSnapshot {
    /// Fetches a snapshot. `needs_filtering` means that the user may have fewer permissions than the monitor.
    pub(crate) async fn fetch(
        admin: Admin,
        mut lag: Arc<ClusterLag>,
        needs_filtering: bool,
    ) -> Result<Self, Error> {
        let cluster = admin.describe_cluster().await?;
        let time = jiff::Timestamp::now().as_millisecond();
        let (visibility, directories, findings, reassignments) = tokio::join!(
            Visibility::fetch(&admin),
            admin.describe_log_dirs(),
            Findings::of_partitions(&admin),
            admin.list_reassignments()
        );
        let mut visibility = visibility?;

        let count = |lag: &ClusterLag| lag.topics.len() + lag.groups.len();
        let monitored_count = count(&lag);
        if needs_filtering {
            lag = Arc::new(visibility.filter_lag(&admin, Arc::unwrap_or_clone(lag)).await);
        }
        // If the monitor cannot read the offsets topic, it uses OffsetFetch instead, so no risk is missed.
        let is_fully_monitored = lag.round_ms.is_some()
            && lag.missing.keys().all(|source| *source == "commit log")
            && count(&lag) == monitored_count;

        let Visibility { topics, groups, mut missing } = visibility;
        let with_leader = topics.values().flat_map(|topic| topic.topic_partitions().zip(&topic.partitions));
        let with_leader: Vec<_> = with_leader
            .filter(|(_, partition)| partition.leader.is_some())
            .map(|(topic_partition, _)| topic_partition)
            .collect();
        let directories = missing.ok_or_record_each("log directories", directories);
        let throughput =
            lag.throughput(topics.values().filter(|topic| !is_internal(topic)).map(|topic| &*topic.name));
        let mut builder = SnapshotBuilder {
            reassignments: reassignments.map(|listed| reassignments::rows(listed, &topics, &directories)),
            lag,
            sizes_bytes: BTreeMap::new(),
            remote: BTreeMap::new(),
            stable_offsets: missing
                .ok_or_record_each("open transactions", admin.stable_offsets(with_leader).await),
            topics: BTreeMap::new(),
            brokers: cluster
                .brokers
                .into_iter()
                .map(|broker| (broker.id, BrokerRow::default()))
                .collect_ordered(),
        };
        builder.add_sizes(&directories);

        for chunk in Vec::from_iter(topics.values()).chunks(TOPICS_PER_REQUEST) {
            let resources: Vec<_> =
                chunk.iter().map(|topic| ConfigResource::new(ConfigKind::Topic, &topic.name)).collect();
            let configs = missing.ok_or_record_each(
                "topic configurations",
                admin.describe_config_keys(resources.clone(), &KEYS).await,
            );
            for (topic, resource) in chunk.iter().zip(&resources) {
                builder.add_topic(topic, configs.get(resource));
            }
        }

        for (id, broker_directories) in directories {
            for directory in broker_directories {
                builder.add_directory(id, directory);
            }
        }

        let mut groups: Vec<_> = groups.into_values().map(|listing| builder.group_row(listing)).collect();
        groups.shared_sort_by_key(|group| std::cmp::Reverse(group.status));
        let (internal, mut topics): (Vec<_>, Vec<_>) =
            builder.topics.into_values().partition(|topic| topic.is_internal);
        topics.extend(internal);

        Ok(Self {
            risks: total_risks(&topics, &groups, &builder.brokers),
            findings,
            time,
            cluster_id: cluster.cluster_id,
            topics,
            groups,
            brokers: builder.brokers,
            reassignments: builder.reassignments,
            throughput,
            is_complete: is_fully_monitored && missing.0.is_empty(),
            missing,
        })
    }

    pub(crate) fn object_count(&self) -> usize {
        self.groups.len() + self.topics.iter().map(|topic| topic.sizes_bytes.len()).sum::<usize>()
    }

    pub(crate) fn topic(&self, name: &str) -> Option<&TopicRow> {
        let find = |is_internal| {
            self.topics.binary_search_by_key(&(is_internal, name), |topic| (topic.is_internal, &topic.name))
        };
        self.topics.get(find(false).or_else(|_| find(true)).ok()?)
    }
}

/// Returns the replicas that a reassignment is adding to a partition.
pub(crate) fn adding_replicas<'a>(
    reassignments: &'a Result<Vec<ReassignmentRow>, Error>,
    partition: &TopicPartition,
) -> &'a [i32] {
    let rows = reassignments.as_deref().unwrap_or_default();
    rows.binary_search_by(|row| row.partition.cmp(partition)).map_or(&[], |index| &rows[index].adding)
}

impl SnapshotBuilder {
    /// Returns the average bytes per record, and the bytes per day at today's rate.
    fn byte_rates(&self, topic_partition: &TopicPartition) -> Option<(f64, f64)> {
        let ends = self.lag.end_offsets(topic_partition)?;
        // The size is more recent than the monitor's last round, so use the most recent offset.
        let count = ends.end().max(self.stable_offsets.get(topic_partition).copied())? - ends.start?;
        let closed_bytes = self
            .remote
            .get(topic_partition)
            .map_or(0, |remote| remote.size_bytes.saturating_add(remote.copy_lag_bytes));
        let bytes_per_record =
            closed_bytes.max(*self.sizes_bytes.get(topic_partition)?) as f64 / count.max(1) as f64;
        Some((
            bytes_per_record,
            bytes_per_record * ends.rate(OBSERVED_MS_MIN..DAY_MS).unwrap_or(0.0) * 86_400.0,
        ))
    }

    fn add_topic(&mut self, topic: &TopicDescription, configs: Option<&BTreeMap<String, ConfigEntry>>) {
        let [policy, ms, bytes, segment_bytes, min_isr, unclean, local_ms, local_bytes] = KEYS
            .map(|key| configs.and_then(|entries| entries.get(key)?.value.as_deref()).unwrap_or_default());
        let limit = |text: &str| text.parse().ok().filter(|limit| *limit >= 0 && policy.contains("delete"));

        let mut row = TopicRow {
            name: topic.name.clone(),
            is_internal: is_internal(topic),
            replication_factor: topic
                .partitions
                .iter()
                .map(|partition| partition.replicas.len())
                .min()
                .unwrap_or(0),
            retention: configs.map(|_| Retention {
                is_compacted: policy.contains("compact"),
                ms: limit(ms),
                bytes: limit(bytes),
                segment_bytes: segment_bytes.parse().unwrap_or(0),
            }),
            min_isr: min_isr.parse().unwrap_or(1),
            ..TopicRow::default()
        };

        for (topic_partition, partition) in topic.topic_partitions().zip(&topic.partitions) {
            row.sizes_bytes.push(self.sizes_bytes.get(&topic_partition).copied());
            if let Some(usage) = self.remote.get(&topic_partition) {
                let total = row.remote.get_or_insert_default();
                total.size_bytes = total.size_bytes.saturating_add(usage.size_bytes);
                total.copy_lag_bytes = total.copy_lag_bytes.saturating_add(usage.copy_lag_bytes);
            }

            let open = self
                .lag
                .end_offsets(&topic_partition)
                .and_then(|ends| ends.append_time(*self.stable_offsets.get(&topic_partition)?));
            let hung = open
                .filter(|transaction| self.lag.time - transaction.by > DAY_MS / 24)
                .map(|_| Risk::HungTransaction);
            let adding = adding_replicas(&self.reassignments, &topic_partition);
            for risk in Risk::for_partition(partition, adding, row.min_isr).into_iter().chain(hung) {
                *row.risks.entry(risk).or_default() += 1;
            }

            for id in &partition.replicas {
                let broker = self.brokers.entry(*id).or_default();
                broker.replica_count += 1;
                broker.leader_count += usize::from(partition.leader == Some(*id));
            }
            if let Some(rate) = self.lag.end_offsets(&topic_partition).and_then(|ends| ends.rate(1..60_000)) {
                *row.rate.get_or_insert(0.0) += rate;
                if let Some(leader) = partition.leader {
                    *self.brokers.entry(leader).or_default().rate.get_or_insert(0.0) += rate;
                }
            }
        }

        let local_limit = |text: &str| limit(text).filter(|_| row.remote.is_some());
        row.local_retention = row.retention.map(|total| Retention {
            ms: local_limit(local_ms).or(total.ms),
            bytes: local_limit(local_bytes).or(total.bytes),
            ..total
        });
        row.size_bytes = row.sizes_bytes.iter().flatten().copied().reduce(i64::saturating_add);

        if row.replication_factor == 1 && self.brokers.len() > 1 {
            row.risks.insert(Risk::SingleCopy, 1);
        }
        if row.replication_factor > 1 && unclean == "true" {
            row.risks.insert(Risk::UncleanElection, 1);
        }
        self.topics.insert(topic.name.clone(), row);
    }

    fn add_sizes(&mut self, directories: &BTreeMap<i32, Vec<LogDir>>) {
        for (topic_partition, replica) in
            directories.values().flatten().flat_map(|directory| &directory.replicas)
        {
            let size = self.sizes_bytes.entry(topic_partition.clone()).or_default();
            *size = replica.size_bytes.max(*size);

            if let Some((size_bytes, copy_lag_bytes)) = replica.remote_bytes.zip(replica.copy_lag_bytes) {
                // The replica that knows of the most copies is the most up to date.
                let usage = self.remote.entry(topic_partition.clone()).or_default();
                if size_bytes >= usage.size_bytes {
                    *usage = RemoteUsage { size_bytes, copy_lag_bytes };
                }
            }
        }
    }

    fn add_directory(&mut self, id: i32, mut directory: LogDir) {
        let replicas = std::mem::take(&mut directory.replicas);
        let growth_bytes: f64 = replicas
            .iter()
            .filter_map(|(topic_partition, replica)| {
                let retention = self.topics.get(&*topic_partition.topic)?.local_retention?;
                let (_, bytes_per_day) = self.byte_rates(topic_partition)?;
                Some(retention.growth_bytes(replica.size_bytes, bytes_per_day))
            })
            .sum();

        // A full disk no longer grows, so also report one that has at most 1% free.
        let will_be_full = directory
            .usable_bytes
            .zip(directory.total_bytes)
            .is_some_and(|(free, total)| (free - total / 100) as f64 <= growth_bytes);
        let row = self.brokers.entry(id).or_default();
        if directory.error.is_some() {
            row.risks.insert(Risk::OfflineDirectory, 1);
        } else if will_be_full {
            row.risks.insert(Risk::DiskFull, 1);
        }
        row.directories.push((directory, replicas.values().map(|replica| replica.size_bytes).sum()));
    }

    fn group_row(&mut self, listing: GroupListing) -> GroupRow {
        let lag = self.lag.clone();
        let mut risks = Risks::new();
        let group = lag.group(&listing.group_id);

        for ((topic, partition), pair) in group.iter().flat_map(|group| &group.pairs) {
            let (bytes_per_record, bytes_per_day) = self
                .byte_rates(&TopicPartition { topic: topic.clone(), partition: *partition })
                .unwrap_or_default();
            let Some(row) = self.topics.get_mut(&**topic) else { continue };
            let evaluation = pair.verdict;
            let (worst_status, total) =
                row.lags.entry(listing.group_id.clone()).or_insert((Status::Ok, Some(0)));
            *worst_status = pair.status().max(*worst_status);
            *total = total_lag(&[*total, pair.lag()]);

            let deletes_unread_soon = |retention: Retention| {
                retention.deletes_unread_soon(
                    evaluation.age_ms.unwrap_or(0),
                    bytes_per_record * evaluation.lag as f64,
                    bytes_per_day,
                    pair.status() == Status::Ok,
                )
            };
            if evaluation.lag > 0 && row.retention.is_some_and(deletes_unread_soon) {
                risks.insert(Risk::Expiring, 1);
            }
            if evaluation.expired > 0 {
                risks.insert(Risk::DeletedUnread, 1);
            }
            if evaluation.reason == Reason::BeyondEnd {
                risks.insert(Risk::BeyondEnd, 1);
            }
        }

        GroupRow {
            listing,
            status: group.map(|group| group.status()),
            description: group.map(|group| group.describe()),
            member_count: group.map(|group| group.member_count),
            lag: group.and_then(|group| group.lag()),
            age_ms: group.and_then(|group| group.age_ms()),
            risks,
        }
    }
}

fn total_risks(topics: &[TopicRow], groups: &[GroupRow], brokers: &BTreeMap<i32, BrokerRow>) -> Risks {
    let mut risks = Risks::new();
    let row_risks = topics
        .iter()
        .map(|topic| &topic.risks)
        .chain(groups.iter().map(|group| &group.risks))
        .chain(brokers.values().map(|broker| &broker.risks));
    for (risk, count) in row_risks.flatten() {
        *risks.entry(*risk).or_default() += count;
    }
    risks
}
