//! Topics, and the offsets of their partitions.

use std::collections::BTreeMap;

use klamm_protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use klamm_protocol::messages::{
    create_partitions, create_topics, delete_records, delete_topics, describe_topic_partitions, list_offsets,
};
use klamm_protocol::offset_times::{EARLIEST, LATEST};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::scatter::{Route, item, metadata_request, partitions};
use super::{Admin, AdminResults, Call, DryRun, non_negative, owned_names};
use crate::error::Error;
use crate::partition::{Position, TopicPartition, by_topic, to_wire_str, topic_partitions};

/// The specification of a topic, for [`Admin::create_topics`].
///
/// Anything that you do not set takes the controller's default.
///
/// # Examples
///
/// ```
/// use klamm_client::NewTopic;
///
/// let topic = NewTopic::new("orders")
///     .partitions(6)
///     .replication_factor(3)
///     .config("retention.ms", 86_400_000);
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct NewTopic {
    name: String,
    partitions: Option<i32>,
    replication_factor: Option<i16>,
    replicas: Vec<Vec<i32>>,
    configs: BTreeMap<String, String>,
}

impl NewTopic {
    /// Creates the specification of a topic with this name and the controller's defaults.
    pub fn new(name: impl AsRef<str>) -> Self {
        Self { name: name.as_ref().to_owned(), ..Self::default() }
    }

    /// Sets the number of partitions. `None` selects the controller's default.
    pub fn partitions(self, count: impl Into<Option<i32>>) -> Self {
        Self { partitions: count.into(), ..self }
    }

    /// Sets the number of replicas of each partition. `None` selects the controller's default.
    pub fn replication_factor(self, count: impl Into<Option<i16>>) -> Self {
        Self { replication_factor: count.into(), ..self }
    }

    /// Assigns the replicas explicitly, as one list of broker IDs for each partition.
    ///
    /// The first broker of each list is the preferred leader. Use this method instead of
    /// [`partitions`](Self::partitions) and [`replication_factor`](Self::replication_factor).
    pub fn replicas(self, replicas: Vec<Vec<i32>>) -> Self {
        Self { replicas, ..self }
    }

    /// Sets one topic configuration key, such as `retention.ms`.
    pub fn config(mut self, key: &str, value: impl ToString) -> Self {
        self.configs.insert(key.to_owned(), value.to_string());
        self
    }
}

/// A request to add partitions to a topic, for [`Admin::create_partitions`].
#[derive(Clone, Debug)]
pub struct NewPartitions {
    /// The name of the topic.
    pub topic: String,
    /// The total number of partitions that the topic should have, including the existing ones.
    pub count: i32,
    /// The broker IDs for each new partition. If this is empty, the controller chooses them.
    pub replicas: Vec<Vec<i32>>,
}

/// A topic and the current state of its partitions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TopicDescription {
    /// The name of the topic.
    pub name: String,
    /// The topic ID, as Kafka's tools print it.
    pub id: String,
    /// Whether this is an internal topic of the brokers, such as `__consumer_offsets`.
    pub is_internal: bool,
    /// The partitions, sorted by index.
    pub partitions: Vec<PartitionDescription>,
}

impl TopicDescription {
    /// Returns a [`TopicPartition`] for each partition of the topic.
    pub fn topic_partitions(&self) -> impl Iterator<Item = TopicPartition> + use<> {
        topic_partitions(&self.name, 0..self.partitions.len() as i32)
    }
}

/// The current leader and replicas of a partition.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PartitionDescription {
    /// The index of the partition.
    pub partition: i32,
    /// The broker ID of the leader, or `None` if the partition has no leader.
    pub leader: Option<i32>,
    /// The brokers that hold a replica, starting with the preferred leader.
    pub replicas: Vec<i32>,
    /// The in-sync replicas.
    pub isr: Vec<i32>,
}

/// The result of an offset lookup, as returned by [`Admin::offsets_for_times`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedOffset {
    /// The offset.
    pub offset: i64,
    /// The timestamp of the record at this offset, if the lookup was by timestamp.
    pub timestamp_ms: Option<i64>,
    /// The leader epoch of the offset. For the end of a partition, this is the leader's current epoch.
    pub leader_epoch: Option<i32>,
}

/// The delays between checks that a new topic is visible. A broker learns of the topic from the metadata log,
/// shortly after the controller has responded.
const VISIBILITY_CHECK_DELAYS_MS: [u64; 8] = [2, 4, 10, 30, 100, 200, 500, 1_000];

impl Admin {
    /// Creates topics, and returns the ID of each.
    ///
    /// Before it returns, the call waits up to about two seconds for the new topics to appear in a broker's
    /// metadata.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let topic = NewTopic::new("prices").partitions(6).config("cleanup.policy", "compact");
    /// admin.create_topics([topic]).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn create_topics(
        &self,
        topics: impl IntoIterator<Item = NewTopic>,
    ) -> Result<AdminResults<String, String>, Error> {
        self.create_topics_boxed(topics.into_iter().collect()).await
    }

    fn create_topics_boxed(&self, topics: Vec<NewTopic>) -> Call<'_, AdminResults<String, String>> {
        Box::pin(async move {
            let created = self.send_create_topics(topics, false).await?;
            let names: Vec<_> = created.clone().successes().into_keys().collect();
            for ms in VISIBILITY_CHECK_DELAYS_MS {
                let described = self.describe_topics(&names).await.and_then(AdminResults::all);
                let is_not_visible_yet =
                    described.is_err_and(|error| error.code().is_some() && error.is_retriable());
                if !is_not_visible_yet {
                    break;
                }
                self.cluster.runtime.sleep_until(self.cluster.runtime.mono().plus_ms(ms)).await;
            }
            Ok(created)
        })
    }

    fn send_create_topics(
        &self,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Call<'_, AdminResults<String, String>> {
        Box::pin(async move {
            use create_topics::*;
            let topic = |new_topic: NewTopic| CreatableTopic {
                name: new_topic.name.into(),
                num_partitions: new_topic.partitions.unwrap_or(-1),
                replication_factor: new_topic.replication_factor.unwrap_or(-1),
                assignments: new_topic
                    .replicas
                    .into_iter()
                    .zip(0..)
                    .map(|(broker_ids, partition_index)| CreatableReplicaAssignment {
                        partition_index,
                        broker_ids,
                    })
                    .collect(),
                configs: new_topic
                    .configs
                    .into_iter()
                    .map(|(name, value)| CreatableTopicConfig {
                        name: name.into(),
                        value: Some(value.into()),
                    })
                    .collect(),
            };

            let by_name: BTreeMap<_, _> =
                topics.into_iter().map(|wanted| (wanted.name.clone(), topic(wanted))).collect_ordered();
            let build = |names: &[String]| CreateTopicsRequest {
                topics: names.iter().map(|name| by_name[name].clone()).collect(),
                timeout_ms: self.timeout_ms(),
                validate_only,
            };

            self.call_each(
                by_name.keys().cloned().collect(),
                |_| Route::Any,
                build,
                |_, response| {
                    Ok(response
                        .topics
                        .iter()
                        .map(|result| {
                            item(
                                result.name.to_string(),
                                result.error_code,
                                result.error_message.as_deref(),
                                result.topic_id.to_string(),
                            )
                        })
                        .collect())
                },
            )
            .await
        })
    }

    /// Deletes topics and all of their records.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// admin.delete_topics(["orders", "refunds"]).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_topics(
        &self,
        names: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<AdminResults<String, ()>, Error> {
        self.delete_topics_boxed(owned_names(names)).await
    }

    fn delete_topics_boxed(&self, names: Vec<String>) -> Call<'_, AdminResults<String, ()>> {
        Box::pin(async move {
            let build = |names: &[String]| delete_topics::DeleteTopicsRequest {
                topic_names: names.iter().map(to_wire_str).collect(),
                timeout_ms: self.timeout_ms(),
                ..Default::default()
            };

            self.call_each(
                names,
                |_| Route::Any,
                build,
                |_, response| {
                    Ok(response
                        .responses
                        .into_iter()
                        .map(|result| {
                            item(
                                result.name.unwrap_or_default().to_string(),
                                result.error_code,
                                result.error_message.as_deref(),
                                (),
                            )
                        })
                        .collect())
                },
            )
            .await
        })
    }

    /// Adds partitions to existing topics.
    ///
    /// This changes the mapping from keys to partitions, so new records may go to a different partition than
    /// earlier records with the same key.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::{admin::*, *};
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let growth = NewPartitions { topic: "orders".to_owned(), count: 12, replicas: Vec::new() };
    /// admin.create_partitions([growth]).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn create_partitions(
        &self,
        topics: impl IntoIterator<Item = NewPartitions>,
    ) -> Result<AdminResults<String, ()>, Error> {
        self.create_partitions_boxed(topics.into_iter().collect(), false).await
    }

    fn create_partitions_boxed(
        &self,
        topics: Vec<NewPartitions>,
        validate_only: bool,
    ) -> Call<'_, AdminResults<String, ()>> {
        Box::pin(async move {
            use create_partitions::*;
            let topic = |new_partitions: NewPartitions| CreatePartitionsTopic {
                name: new_partitions.topic.into(),
                count: new_partitions.count,
                assignments: (!new_partitions.replicas.is_empty()).then(|| {
                    new_partitions
                        .replicas
                        .into_iter()
                        .map(|broker_ids| CreatePartitionsAssignment { broker_ids })
                        .collect()
                }),
            };

            let by_name: BTreeMap<_, _> =
                topics.into_iter().map(|wanted| (wanted.topic.clone(), topic(wanted))).collect_ordered();
            let build = |names: &[String]| CreatePartitionsRequest {
                topics: names.iter().map(|name| by_name[name].clone()).collect(),
                timeout_ms: self.timeout_ms(),
                validate_only,
            };

            self.call_each(
                by_name.keys().cloned().collect(),
                |_| Route::Any,
                build,
                |_, response| {
                    Ok(response
                        .results
                        .iter()
                        .map(|result| {
                            item(
                                result.name.to_string(),
                                result.error_code,
                                result.error_message.as_deref(),
                                (),
                            )
                        })
                        .collect())
                },
            )
            .await
        })
    }

    /// Returns all topics that the caller is authorized to see, including internal topics.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// for (name, topic) in admin.list_topics().await? {
    ///     println!("{name} has {} partitions", topic.partitions.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_topics(&self) -> Result<BTreeMap<String, TopicDescription>, Error> {
        self.list_topics_boxed().await
    }

    fn list_topics_boxed(&self) -> Call<'_, BTreeMap<String, TopicDescription>> {
        Box::pin(async move {
            self.call_one(Route::Any, MetadataRequest { topics: None, ..Default::default() }, |response| {
                Ok(AdminResults(topic_descriptions(response).collect_ordered()).successes())
            })
            .await
        })
    }

    /// Returns the partitions, leaders and replicas of each topic. This call never creates a topic
    /// automatically.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let topic = admin.describe_topics(["orders"]).await?.one()?;
    /// let is_available = topic.partitions.iter().all(|partition| partition.leader.is_some());
    /// # Ok(()) }
    /// ```
    pub async fn describe_topics(
        &self,
        names: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<AdminResults<String, TopicDescription>, Error> {
        self.describe_topics_boxed(owned_names(names)).await
    }

    fn describe_topics_boxed(&self, names: Vec<String>) -> Call<'_, AdminResults<String, TopicDescription>> {
        Box::pin(async move {
            self.call_each(
                names,
                |_| Route::Any,
                |names| metadata_request(names),
                |_, response| Ok(topic_descriptions(response).collect()),
            )
            .await
        })
    }

    /// Returns the eligible leader replicas (ELR, KIP-966) of every partition of these topics.
    ///
    /// Each value holds two lists of broker IDs: the eligible leader replicas, and then the last known ELR.
    pub async fn eligible_leaders(
        &self,
        names: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<BTreeMap<TopicPartition, [Vec<i32>; 2]>, Error> {
        self.eligible_leaders_boxed(owned_names(names)).await
    }

    fn eligible_leaders_boxed(
        &self,
        names: Vec<String>,
    ) -> Call<'_, BTreeMap<TopicPartition, [Vec<i32>; 2]>> {
        Box::pin(async move {
            use describe_topic_partitions::*;
            let topics = names.into_iter().map(|name| TopicRequest { name: to_wire_str(name) }).collect();
            let mut request = DescribeTopicPartitionsRequest { topics, ..Default::default() };

            let mut leaders = BTreeMap::new();
            loop {
                let response = self.call_one(Route::Any, request.clone(), Ok).await?;
                let count_before = leaders.len();
                for topic in response.topics {
                    let topic_partition =
                        |index| TopicPartition::new(topic.name.as_deref().unwrap_or_default(), index);
                    leaders.extend(topic.partitions.into_iter().map(|partition| {
                        (
                            topic_partition(partition.partition_index),
                            [partition.eligible_leader_replicas, partition.last_known_elr]
                                .map(Option::unwrap_or_default),
                        )
                    }));
                }

                let Some(next) = response.next_cursor.filter(|_| leaders.len() > count_before) else {
                    return Ok(leaders);
                };
                request.cursor = Some(RequestCursor {
                    topic_name: next.topic_name,
                    partition_index: next.partition_index,
                });
            }
        })
    }

    /// Resolves a [`Position`] to an offset in each of the given partitions.
    ///
    /// A [`Position::Time`] that is later than every record resolves to the end of the partition.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let topic = admin.describe_topics(["orders"]).await?.one()?;
    /// let ends = admin.offsets(topic.topic_partitions(), Position::End).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn offsets(
        &self,
        partitions: impl IntoIterator<Item = TopicPartition>,
        position: Position,
    ) -> Result<AdminResults<TopicPartition, i64>, Error> {
        self.offsets_boxed(partitions.into_iter().collect(), position).await
    }

    fn offsets_boxed(
        &self,
        partitions: Vec<TopicPartition>,
        position: Position,
    ) -> Call<'_, AdminResults<TopicPartition, i64>> {
        Box::pin(async move {
            let time = match position {
                Position::Offset(offset) => {
                    return Ok(AdminResults(
                        partitions
                            .into_iter()
                            .map(|topic_partition| (topic_partition, Ok(offset)))
                            .collect_ordered(),
                    ));
                }
                Position::Beginning => EARLIEST,
                Position::End => LATEST,
                Position::Time(ms) => ms.max(0),
            };

            let mut results = self
                .offsets_for_times(
                    partitions.into_iter().map(|topic_partition| (topic_partition, time)).collect_ordered(),
                )
                .await?
                .0;

            // A partition without a record at or after the time gets its end offset.
            let without_match = results
                .iter()
                .filter(|(_, result)| **result == Ok(None))
                .map(|(topic_partition, _)| (topic_partition.clone(), LATEST))
                .collect_ordered();
            results.extend(self.offsets_for_times(without_match).await?);
            Ok(offsets_only(AdminResults(results)))
        })
    }

    /// Returns, for each partition, the first record whose timestamp is at or after the given time.
    ///
    /// The result is `None` if there is no such record. Times are in milliseconds since the Unix epoch. The
    /// protocol's special values are also accepted:
    ///
    /// - `-1` finds the end of the partition.
    /// - `-2` finds the beginning of the partition.
    /// - `-3` finds the record with the highest timestamp.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(midnight_ms: i64, admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let times = [(TopicPartition::new("orders", 0), midnight_ms)];
    /// if let Some(first) = admin.offsets_for_times(times.into()).await?.one()? {
    ///     println!("today's orders start at offset {}", first.offset);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn offsets_for_times(
        &self,
        times: BTreeMap<TopicPartition, i64>,
    ) -> Result<AdminResults<TopicPartition, Option<ListedOffset>>, Error> {
        self.list_offsets(times, self.reads_committed()).await
    }

    /// Returns the last stable offset of each partition.
    ///
    /// This is the offset at which the partition's first open transaction begins, or the end of the partition
    /// if no transaction is open.
    pub async fn stable_offsets(
        &self,
        partitions: Vec<TopicPartition>,
    ) -> Result<AdminResults<TopicPartition, i64>, Error> {
        self.stable_offsets_boxed(partitions).await
    }

    fn stable_offsets_boxed(
        &self,
        partitions: Vec<TopicPartition>,
    ) -> Call<'_, AdminResults<TopicPartition, i64>> {
        Box::pin(async move {
            Ok(offsets_only(
                self.list_offsets(
                    partitions.into_iter().map(|topic_partition| (topic_partition, -1)).collect_ordered(),
                    true,
                )
                .await?,
            ))
        })
    }

    fn list_offsets(
        &self,
        times: BTreeMap<TopicPartition, i64>,
        reads_committed: bool,
    ) -> Call<'_, AdminResults<TopicPartition, Option<ListedOffset>>> {
        Box::pin(async move {
            use list_offsets::*;
            let build = |requested: &[TopicPartition]| {
                let partitions = requested.iter().map(|topic_partition| {
                    (
                        topic_partition,
                        ListOffsetsPartition {
                            partition_index: topic_partition.partition,
                            timestamp: times[topic_partition],
                            ..Default::default()
                        },
                    )
                });
                ListOffsetsRequest {
                    replica_id: -1,
                    isolation_level: reads_committed.into(),
                    topics: by_topic(partitions, |name, partitions| ListOffsetsTopic { name, partitions }),
                    timeout_ms: self.timeout_ms(),
                }
            };

            self.call_each(
                times.keys().cloned().collect(),
                |topic_partition| Route::Leader(topic_partition.clone()),
                build,
                |_, response| {
                    let listed_offset = |offset, time, epoch| {
                        Some(ListedOffset {
                            offset: non_negative(offset)?,
                            timestamp_ms: non_negative(time),
                            leader_epoch: non_negative(epoch),
                        })
                    };
                    partitions!(
                        response.topics,
                        name,
                        partitions,
                        |result| result.partition_index,
                        None,
                        listed_offset(result.offset, result.timestamp, result.leader_epoch)
                    )
                },
            )
            .await
        })
    }

    /// Deletes the records before the given offset in each partition, and returns the new log start offsets.
    ///
    /// An offset of `-1` deletes all records of the partition.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let before = [(TopicPartition::new("orders", 0), 1_000)];
    /// let start_offset = admin.delete_records(before.into()).await?.one()?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_records(
        &self,
        before: BTreeMap<TopicPartition, i64>,
    ) -> Result<AdminResults<TopicPartition, i64>, Error> {
        self.delete_records_boxed(before).await
    }

    fn delete_records_boxed(
        &self,
        before: BTreeMap<TopicPartition, i64>,
    ) -> Call<'_, AdminResults<TopicPartition, i64>> {
        Box::pin(async move {
            use delete_records::*;
            let build = |requested: &[TopicPartition]| {
                let partitions = requested.iter().map(|topic_partition| {
                    (
                        topic_partition,
                        DeleteRecordsPartition {
                            partition_index: topic_partition.partition,
                            offset: before[topic_partition],
                            ..Default::default()
                        },
                    )
                });
                DeleteRecordsRequest {
                    topics: by_topic(partitions, |name, partitions| DeleteRecordsTopic { name, partitions }),
                    timeout_ms: self.timeout_ms(),
                }
            };

            self.call_each(
                before.keys().cloned().collect(),
                |topic_partition| Route::Leader(topic_partition.clone()),
                build,
                |_, response| {
                    partitions!(
                        response.topics,
                        name,
                        partitions,
                        |result| result.partition_index,
                        None,
                        result.low_watermark
                    )
                },
            )
            .await
        })
    }
}

impl DryRun<'_> {
    /// Validates a call to [`Admin::create_topics`] without creating the topics.
    pub async fn create_topics(
        self,
        topics: impl IntoIterator<Item = NewTopic>,
    ) -> Result<AdminResults<String, String>, Error> {
        self.0.send_create_topics(topics.into_iter().collect(), true).await
    }

    /// Validates a call to [`Admin::create_partitions`] without adding the partitions.
    pub async fn create_partitions(
        self,
        topics: impl IntoIterator<Item = NewPartitions>,
    ) -> Result<AdminResults<String, ()>, Error> {
        self.0.create_partitions_boxed(topics.into_iter().collect(), true).await
    }
}

fn topic_descriptions(
    response: MetadataResponse,
) -> impl Iterator<Item = (String, Result<TopicDescription, Error>)> {
    response.topics.into_iter().map(|mut topic| {
        topic.partitions.shared_sort_by_key(|partition| partition.partition_index);
        let partitions = topic.partitions.into_iter().map(|partition| PartitionDescription {
            partition: partition.partition_index,
            leader: non_negative(partition.leader_id),
            replicas: partition.replica_nodes,
            isr: partition.isr_nodes,
        });
        let name = topic.name.unwrap_or_default().to_string();
        item(
            name.clone(),
            topic.error_code,
            None,
            TopicDescription {
                name,
                id: topic.topic_id.to_string(),
                is_internal: topic.is_internal,
                partitions: partitions.collect(),
            },
        )
    })
}

fn offsets_only(
    results: AdminResults<TopicPartition, Option<ListedOffset>>,
) -> AdminResults<TopicPartition, i64> {
    AdminResults(
        results
            .into_iter()
            .map(|(topic_partition, result)| {
                (
                    topic_partition.clone(),
                    result.and_then(|listed| {
                        Ok(listed.ok_or_else(|| Error::missing_from_response(topic_partition))?.offset)
                    }),
                )
            })
            .collect_ordered(),
    )
}
