//! The offsets of share groups.
//!
//! A share group does not commit offsets. Instead, each partition has a start offset, below which all records
//! are complete.

use std::collections::BTreeMap;
use std::ops::Range;

use klamm_protocol::messages::{
    alter_share_group_offsets, delete_share_group_offsets, describe_share_group_offsets,
};
use klamm_util::ordered::{CollectOrdered, TryCollectOrdered};

use super::scatter::{Route, item, partitions};
use super::{Admin, AdminResults, Call, non_negative, owned_names};
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic, to_wire_str};

/// The progress of a share group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShareOffset {
    /// The first offset that is not yet complete, or `None` if the group has not started to read the
    /// partition.
    pub start_offset: Option<i64>,
    /// The number of offsets from `start_offset` on that are not yet complete, if the broker knows it.
    pub lag: Option<i64>,
    /// How many of those are waiting for the end of their retry backoff. Apache Kafka reports none.
    pub waiting: i64,
}

type ShareStates = AdminResults<String, BTreeMap<TopicPartition, (ShareOffset, Option<Vec<Range<i64>>>)>>;

fn without_ranges(states: ShareStates) -> AdminResults<String, BTreeMap<TopicPartition, ShareOffset>> {
    let groups = states.into_iter().map(|(group, partitions)| {
        let offsets = partitions.map(|partitions| {
            partitions.into_iter().map(|(partition, (offset, _))| (partition, offset)).collect_ordered()
        });
        (group, offsets)
    });
    AdminResults(groups.collect_ordered())
}

impl Admin {
    /// Returns the start offset and lag of every partition of each share group.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let offsets = admin.share_group_offsets(["mailers"]).await?.one()?;
    /// let backlog: i64 = offsets.values().filter_map(|offset| offset.lag).sum();
    /// # Ok(()) }
    /// ```
    pub async fn share_group_offsets(
        &self,
        ids: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<AdminResults<String, BTreeMap<TopicPartition, ShareOffset>>, Error> {
        self.share_group_states_boxed(owned_names(ids)).await.map(without_ranges)
    }

    /// Like [`Self::share_group_offsets`], with the ranges of finished records if the broker lists them. This is not covered
    /// by semver.
    #[cfg(feature = "wire")]
    pub fn share_group_states(&self, ids: Vec<String>) -> Call<'_, ShareStates> {
        self.share_group_states_boxed(ids)
    }

    fn share_group_states_boxed(&self, ids: Vec<String>) -> Call<'_, ShareStates> {
        Box::pin(async move {
            use describe_share_group_offsets::*;
            let build = |ids: &[String]| DescribeShareGroupOffsetsRequest {
                groups: ids
                    .iter()
                    .map(|id| DescribeShareGroupOffsetsRequestGroup {
                        group_id: to_wire_str(id),
                        topics: None,
                    })
                    .collect(),
            };

            let offsets = |group: &DescribeShareGroupOffsetsResponseGroup| {
                Error::check(group.error_code, &group.group_id, group.error_message.as_deref())?;
                let partitions = group
                    .topics
                    .iter()
                    .flat_map(|topic| topic.partitions.iter().map(move |partition| (topic, partition)));
                partitions
                    .map(|(topic, partition)| {
                        let topic_partition =
                            TopicPartition::new(&topic.topic_name, partition.partition_index);
                        Error::check(
                            partition.error_code,
                            &topic_partition,
                            partition.error_message.as_deref(),
                        )?;
                        let offset = ShareOffset {
                            start_offset: non_negative(partition.start_offset),
                            lag: non_negative(partition.lag),
                            waiting: partition.waiting_count,
                        };
                        let ranges = |limits: &Vec<i64>| {
                            limits.as_chunks().0.iter().map(|[start, end]| *start..*end).collect()
                        };
                        Ok((topic_partition, (offset, partition.finished_offsets.as_ref().map(ranges))))
                    })
                    .try_collect_ordered()
            };

            let read = |_: &[String], response: DescribeShareGroupOffsetsResponse| {
                Ok(response.groups.iter().map(|group| (group.group_id.to_string(), offsets(group))).collect())
            };
            self.call_each(ids, |id| Route::group(id), build, read).await
        })
    }

    /// Resets a share group to the given start offsets.
    ///
    /// The group must have no members. If it does not exist, it is created.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let starts = [(TopicPartition::new("mail", 0), 1_000)];
    /// admin.alter_share_group_offsets("mailers", starts.into()).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn alter_share_group_offsets(
        &self,
        group_id: &str,
        offsets: BTreeMap<TopicPartition, i64>,
    ) -> Result<AdminResults<TopicPartition, ()>, Error> {
        self.alter_share_group_offsets_boxed(group_id, offsets).await
    }

    fn alter_share_group_offsets_boxed<'a>(
        &'a self,
        group_id: &'a str,
        offsets: BTreeMap<TopicPartition, i64>,
    ) -> Call<'a, AdminResults<TopicPartition, ()>> {
        Box::pin(async move {
            use alter_share_group_offsets::*;
            let build = |requested: &[TopicPartition]| {
                let partitions = requested.iter().map(|topic_partition| {
                    (
                        topic_partition,
                        AlterShareGroupOffsetsRequestPartition {
                            partition_index: topic_partition.partition,
                            start_offset: offsets[topic_partition],
                        },
                    )
                });
                let topics = by_topic(partitions, |topic_name, partitions| {
                    AlterShareGroupOffsetsRequestTopic { topic_name, partitions }
                });
                AlterShareGroupOffsetsRequest {
                    group_id: to_wire_str(group_id),
                    topics,
                    is_from_mirror: self.is_mirror,
                }
            };

            let read = |_: &[TopicPartition], response: AlterShareGroupOffsetsResponse| {
                Error::check(response.error_code, group_id, response.error_message.as_deref())?;
                partitions!(
                    response.responses,
                    topic_name,
                    partitions,
                    |result| result.partition_index,
                    result.error_message.as_deref(),
                    ()
                )
            };
            self.call_each(offsets.keys().cloned().collect(), |_| Route::group(group_id), build, read).await
        })
    }

    /// Deletes a share group's offsets for the given topics. The group must have no members.
    pub async fn delete_share_group_offsets(
        &self,
        group_id: &str,
        topics: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<AdminResults<String, ()>, Error> {
        self.delete_share_group_offsets_boxed(group_id, owned_names(topics)).await
    }

    fn delete_share_group_offsets_boxed<'a>(
        &'a self,
        group_id: &'a str,
        topics: Vec<String>,
    ) -> Call<'a, AdminResults<String, ()>> {
        Box::pin(async move {
            use delete_share_group_offsets::*;
            let build = |requested: &[String]| DeleteShareGroupOffsetsRequest {
                group_id: to_wire_str(group_id),
                topics: requested
                    .iter()
                    .map(|name| DeleteShareGroupOffsetsRequestTopic { topic_name: to_wire_str(name) })
                    .collect(),
            };

            let read = |_: &[String], response: DeleteShareGroupOffsetsResponse| {
                Error::check(response.error_code, group_id, response.error_message.as_deref())?;
                let topics = response.responses.iter();
                Ok(topics
                    .map(|result| {
                        item(
                            result.topic_name.to_string(),
                            result.error_code,
                            result.error_message.as_deref(),
                            (),
                        )
                    })
                    .collect())
            };
            self.call_each(topics, |_| Route::group(group_id), build, read).await
        })
    }
}
