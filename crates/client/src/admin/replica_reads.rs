//! Reads one replica of a partition, whether or not it is the leader. Nothing here is covered by semver.

use klamm_protocol::messages::fetch::{FetchRequest, PartitionData};
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_protocol::offset_times::{EARLIEST, EARLIEST_LOCAL};

use super::scatter::Route;
use super::{Admin, Call};
use crate::error::Error;
use crate::partition::{TopicPartition, to_wire_str};

/// The replica ID with which a client may read from followers.
const DEBUGGING_CONSUMER_ID: i32 = -2;

impl Admin {
    /// Returns the first offset that `broker` has on its own disk.
    pub fn replica_start<'a>(
        &'a self,
        broker: i32,
        name: &'a TopicPartition,
        is_tiered: bool,
    ) -> Call<'a, i64> {
        let timestamp = if is_tiered { EARLIEST_LOCAL } else { EARLIEST };
        let partition =
            ListOffsetsPartition { partition_index: name.partition, current_leader_epoch: -1, timestamp };
        let request = ListOffsetsRequest {
            replica_id: DEBUGGING_CONSUMER_ID,
            topics: vec![ListOffsetsTopic { name: to_wire_str(&name.topic), partitions: vec![partition] }],
            ..Default::default()
        };

        Box::pin(async move {
            let mut response = self.call_one(Route::Broker(broker), request, Ok).await?;
            let listed = response.topics.pop().and_then(|mut topic| topic.partitions.pop());
            let listed = listed.ok_or_else(|| Error::missing_from_response(name))?;
            Error::check(listed.error_code, format_args!("{name} on broker {broker}"), None)
                .map(|()| listed.offset)
        })
    }

    /// Fetches from `broker`, and leaves the partition's error code to the caller. Returns `None` if a quota emptied the response.
    pub fn read_replica<'a>(
        &'a self,
        broker: i32,
        name: &'a TopicPartition,
        offset: i64,
        bytes_max: i32,
    ) -> Call<'a, Option<PartitionData>> {
        let mut request =
            FetchRequest { replica_id: DEBUGGING_CONSUMER_ID, max_bytes: bytes_max, ..Default::default() };
        request.add((&name.topic, Default::default()), name.partition, offset, bytes_max);

        Box::pin(self.call_one(Route::Broker(broker), request, move |mut response| {
            Error::check(response.error_code, name, None)?;
            Ok(response.take_partition())
        }))
    }
}
