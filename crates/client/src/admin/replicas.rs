//! Replica placement and leadership: log directories, leader elections and reassignments.

use std::collections::BTreeMap;

use klamm_protocol::messages::{
    alter_partition_reassignments, alter_replica_log_dirs, describe_log_dirs, elect_leaders,
    list_partition_reassignments,
};
use klamm_util::ordered::CollectOrdered;

use super::scatter::{Route, partitions};
use super::{Admin, AdminResults, Call, non_negative};
use crate::error::Error;
use crate::partition::{Partitions, TopicPartition, by_topic, indexes_by_topic, to_wire_str};

/// One of a broker's `log.dirs`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogDir {
    /// The path of the directory.
    pub path: String,
    /// The error that explains why the directory is offline, or `None` if it is online.
    pub error: Option<Error>,
    /// The size of the file system that holds the directory, if the broker reports it.
    pub total_bytes: Option<i64>,
    /// The free space on that file system, if the broker reports it.
    pub usable_bytes: Option<i64>,
    /// The replicas that are stored in the directory.
    pub replicas: BTreeMap<TopicPartition, ReplicaSize>,
}

/// The size and lag of one replica in a log directory.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ReplicaSize {
    /// The total size of the replica's segments.
    pub size_bytes: i64,
    /// The number of offsets by which the replica lags.
    pub offset_lag: i64,
    /// Whether this is a future replica, that is, the destination of a move between directories.
    pub is_future: bool,
    /// The size of the partition's records in remote storage. Only Klamm reports it, and only for tiered topics.
    pub remote_bytes: Option<i64>,
    /// The size of the closed segments that are not in remote storage yet. It is reported together with `remote_bytes`.
    pub copy_lag_bytes: Option<i64>,
    /// The replica's log end offset. Only Klamm reports it.
    pub log_end_offset: Option<i64>,
    /// The leader epoch of the replica's last record, if it has one. Only Klamm reports it.
    pub last_leader_epoch: Option<i32>,
}

/// A partition reassignment that is in progress.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Reassignment {
    /// The brokers that hold a replica while the reassignment is in progress.
    pub replicas: Vec<i32>,
    /// The brokers that are being added.
    pub adding: Vec<i32>,
    /// The brokers that are being removed.
    pub removing: Vec<i32>,
}

impl Admin {
    /// Returns the log directories of each broker, keyed by broker ID.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// for directory in admin.describe_log_dirs().await?.all()?.values().flatten() {
    ///     println!("{} holds {} replicas", directory.path, directory.replicas.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn describe_log_dirs(&self) -> Result<AdminResults<i32, Vec<LogDir>>, Error> {
        self.describe_log_dirs_boxed().await
    }

    fn describe_log_dirs_boxed(&self) -> Call<'_, AdminResults<i32, Vec<LogDir>>> {
        Box::pin(async move {
            use describe_log_dirs::*;
            let size = |partition: &DescribeLogDirsPartition| ReplicaSize {
                size_bytes: partition.partition_size,
                offset_lag: partition.offset_lag,
                is_future: partition.is_future_key,
                remote_bytes: non_negative(partition.remote_bytes),
                copy_lag_bytes: non_negative(partition.copy_lag_bytes),
                log_end_offset: non_negative(partition.log_end_offset),
                last_leader_epoch: Some(partition.last_leader_epoch).filter(|epoch| *epoch >= 0),
            };

            let dir = |result: &DescribeLogDirsResult| LogDir {
                path: result.log_dir.to_string(),
                error: Error::check(result.error_code, &result.log_dir, None).err(),
                total_bytes: non_negative(result.total_bytes),
                usable_bytes: non_negative(result.usable_bytes),
                replicas: result
                    .topics
                    .iter()
                    .flat_map(|topic| {
                        topic.partitions.iter().map(|replica| {
                            (TopicPartition::new(&topic.name, replica.partition_index), size(replica))
                        })
                    })
                    .collect_ordered(),
            };

            self.call_all_brokers(
                DescribeLogDirsRequest { topics: None, include_log_ends: true, ..Default::default() },
                |id, response| {
                    Error::check(response.error_code, format_args!("broker {id}"), None)?;
                    Ok(response.results.iter().map(dir).collect())
                },
            )
            .await
        })
    }

    /// Moves a broker's replicas of the given partitions to its log directory `path`.
    pub async fn move_to_log_dir(
        &self,
        broker_id: i32,
        path: &str,
        partitions: Partitions,
    ) -> Result<AdminResults<TopicPartition, ()>, Error> {
        self.move_to_log_dir_boxed(broker_id, path, partitions).await
    }

    fn move_to_log_dir_boxed<'a>(
        &'a self,
        broker_id: i32,
        path: &'a str,
        partitions: Partitions,
    ) -> Call<'a, AdminResults<TopicPartition, ()>> {
        Box::pin(async move {
            use alter_replica_log_dirs::*;
            let build = |requested: &[TopicPartition]| {
                let topics = indexes_by_topic(requested, |name, partitions| AlterReplicaLogDirTopic {
                    name,
                    partitions,
                });
                AlterReplicaLogDirsRequest {
                    dirs: vec![AlterReplicaLogDir { path: to_wire_str(path), topics }],
                }
            };

            self.call_each(
                partitions.into_iter().collect(),
                |_| Route::Broker(broker_id),
                build,
                |_, response| {
                    partitions!(
                        response.results,
                        topic_name,
                        partitions,
                        |result| result.partition_index,
                        None,
                        ()
                    )
                },
            )
            .await
        })
    }

    /// Triggers a leader election for each partition.
    ///
    /// If `is_unclean` is false, the preferred replica becomes the leader. If it is true, a partition without
    /// a live in-sync replica elects another live replica, which can lose records. Klamm chooses the one with the
    /// most complete log, and Apache Kafka the first.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let is_unclean = false;
    /// let results = admin.elect_leaders([TopicPartition::new("orders", 0)].into(), is_unclean).await?;
    /// # Ok(()) }
    /// ```
    pub async fn elect_leaders(
        &self,
        partitions: Partitions,
        is_unclean: bool,
    ) -> Result<AdminResults<TopicPartition, ()>, Error> {
        self.elect_leaders_boxed(partitions, is_unclean).await
    }

    fn elect_leaders_boxed(
        &self,
        partitions: Partitions,
        is_unclean: bool,
    ) -> Call<'_, AdminResults<TopicPartition, ()>> {
        Box::pin(async move {
            use elect_leaders::*;
            let build = |requested: &[TopicPartition]| {
                let topic_partitions = Some(indexes_by_topic(requested, |topic, partitions| {
                    TopicPartitions { topic, partitions }
                }));
                ElectLeadersRequest {
                    election_type: is_unclean.into(),
                    topic_partitions,
                    timeout_ms: self.timeout_ms(),
                    ..Default::default()
                }
            };

            self.call_each(
                partitions.into_iter().collect(),
                |_| Route::Any,
                build,
                |_, response| {
                    Error::check(response.error_code, "the election", None)?;
                    partitions!(
                        response.replica_election_results,
                        topic,
                        partition_result,
                        |result| result.partition_id,
                        result.error_message.as_deref(),
                        ()
                    )
                },
            )
            .await
        })
    }

    /// Starts reassigning each partition to the given brokers.
    ///
    /// A value of `None` cancels the partition's current reassignment. Use [`Admin::list_reassignments`] to
    /// follow the progress.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let replicas = [(TopicPartition::new("orders", 0), Some(vec![2, 3, 4]))];
    /// admin.reassign(replicas.into()).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn reassign(
        &self,
        replicas: BTreeMap<TopicPartition, Option<Vec<i32>>>,
    ) -> Result<AdminResults<TopicPartition, ()>, Error> {
        self.reassign_boxed(replicas, true).await
    }

    /// Like [`Admin::reassign`], but the controller refuses to change a partition's number of replicas.
    ///
    /// Such a partition gets the code `INVALID_REPLICATION_FACTOR`. Kafka before 4.1 cannot make that check, so the
    /// call fails with [`Error::Unsupported`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let replicas = [(TopicPartition::new("orders", 0), Some(vec![2, 3, 4]))];
    /// admin.reassign_keeping_factor(replicas.into()).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn reassign_keeping_factor(
        &self,
        replicas: BTreeMap<TopicPartition, Option<Vec<i32>>>,
    ) -> Result<AdminResults<TopicPartition, ()>, Error> {
        self.reassign_boxed(replicas, false).await
    }

    fn reassign_boxed(
        &self,
        replicas: BTreeMap<TopicPartition, Option<Vec<i32>>>,
        allow_replication_factor_change: bool,
    ) -> Call<'_, AdminResults<TopicPartition, ()>> {
        Box::pin(async move {
            use alter_partition_reassignments::*;
            let build = |requested: &[TopicPartition]| {
                let partitions = requested.iter().map(|topic_partition| {
                    (
                        topic_partition,
                        ReassignablePartition {
                            partition_index: topic_partition.partition,
                            replicas: replicas[topic_partition].clone(),
                        },
                    )
                });
                AlterPartitionReassignmentsRequest {
                    timeout_ms: self.timeout_ms(),
                    topics: by_topic(partitions, |name, partitions| ReassignableTopic { name, partitions }),
                    allow_replication_factor_change,
                }
            };

            self.call_each(
                replicas.keys().cloned().collect(),
                |_| Route::Any,
                build,
                |_, response| {
                    Error::check(response.error_code, "the reassignment", response.error_message.as_deref())?;
                    partitions!(
                        response.responses,
                        name,
                        partitions,
                        |result| result.partition_index,
                        result.error_message.as_deref(),
                        ()
                    )
                },
            )
            .await
        })
    }

    /// Returns the reassignments that are in progress.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// for (partition, reassignment) in admin.list_reassignments().await? {
    ///     println!("{partition} is being copied to {:?}", reassignment.adding);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_reassignments(&self) -> Result<BTreeMap<TopicPartition, Reassignment>, Error> {
        self.list_reassignments_boxed().await
    }

    fn list_reassignments_boxed(&self) -> Call<'_, BTreeMap<TopicPartition, Reassignment>> {
        Box::pin(async move {
            self.call_one(
                Route::Forwarded,
                list_partition_reassignments::ListPartitionReassignmentsRequest::default(),
                |response| {
                    let reassignments = response.topics.into_iter().flat_map(|topic| {
                        topic.partitions.into_iter().map(move |partition| {
                            (
                                TopicPartition::new(&topic.name, partition.partition_index),
                                Reassignment {
                                    replicas: partition.replicas,
                                    adding: partition.adding_replicas,
                                    removing: partition.removing_replicas,
                                },
                            )
                        })
                    });
                    Error::check(response.error_code, "reassignments", response.error_message.as_deref())?;
                    Ok(reassignments.collect_ordered())
                },
            )
            .await
        })
    }
}
