//! Builds a Fetch that has no session, as tools and a broker's own reads send it.

use crate::ids::Uuid;
use crate::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};

impl FetchRequest {
    /// Adds a partition. Depending on its version, the request names the topic by `name` or by `id`.
    pub fn add(
        &mut self,
        (name, id): (&str, Uuid),
        partition: i32,
        offset: i64,
        bytes_max: i32,
    ) -> &mut FetchPartition {
        if self.topics.last().is_none_or(|last| *last.topic != *name || last.topic_id != id) {
            self.topics.push(FetchTopic {
                topic: name.to_owned().into(),
                topic_id: id,
                partitions: Vec::new(),
            });
        }
        let partitions = &mut self.topics.last_mut().expect("a topic was just added").partitions;
        partitions.push(FetchPartition {
            partition,
            fetch_offset: offset,
            partition_max_bytes: bytes_max,
            ..Default::default()
        });
        partitions.last_mut().expect("a partition was just added")
    }
}

impl FetchResponse {
    /// Takes the data for a request with one partition. A throttling broker responds without it.
    pub fn take_partition(&mut self) -> Option<PartitionData> {
        self.responses.pop()?.partitions.pop()
    }
}
