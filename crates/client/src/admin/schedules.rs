//! The scheduled records that a Klamm cluster has not delivered yet.

use klamm_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsTopic,
};
use klamm_protocol::offset_times::EARLIEST;

use super::scatter::{Route, partitions};
use super::{Admin, AdminResults, Call, non_negative};
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic};

/// The pending records in one partition of a schedule topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledRecords {
    /// Their number. It leaves out the records from the start of an open transaction on.
    pub count: i64,
    /// When the first one is due, in milliseconds since the Unix epoch.
    pub next_due_ms: Option<i64>,
}

impl Admin {
    /// Returns the pending records in partitions of schedule topics.
    ///
    /// The result is `None` for an ordinary topic, for a read-only copy, and while a new leader is reading its log.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let pending = admin.scheduled_records([TopicPartition::new("jobs.scheduled", 0)]).await?.one()?;
    /// # Ok(()) }
    /// ```
    pub async fn scheduled_records(
        &self,
        partitions: impl IntoIterator<Item = TopicPartition>,
    ) -> Result<AdminResults<TopicPartition, Option<ScheduledRecords>>, Error> {
        self.scheduled_records_boxed(partitions.into_iter().collect()).await
    }

    fn scheduled_records_boxed(
        &self,
        names: Vec<TopicPartition>,
    ) -> Call<'_, AdminResults<TopicPartition, Option<ScheduledRecords>>> {
        let build = |requested: &[TopicPartition]| {
            let queries = requested.iter().map(|name| {
                (
                    name,
                    ListOffsetsPartition {
                        partition_index: name.partition,
                        timestamp: EARLIEST,
                        ..Default::default()
                    },
                )
            });
            let topics = by_topic(queries, |name, partitions| ListOffsetsTopic { name, partitions });
            ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }
        };
        let pending = |result: &ListOffsetsPartitionResponse| {
            let count = non_negative(result.scheduled_count)?;
            Some(ScheduledRecords { count, next_due_ms: non_negative(result.next_due_ms) })
        };

        Box::pin(self.call_each(
            names,
            |name| Route::Leader(name.clone()),
            build,
            move |_, response| {
                partitions!(
                    response.topics,
                    name,
                    partitions,
                    |result| result.partition_index,
                    None,
                    pending(result)
                )
            },
        ))
    }
}
