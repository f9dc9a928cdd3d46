//! Single fetch and produce requests to one partition, for callers that track their own position and build
//! their own batches.

use bytes::Bytes;
use klamm_protocol::messages::fetch::FetchRequest;
use klamm_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use klamm_protocol::records::Scratch;

use super::scatter::Route;
use super::{Admin, Call};
use crate::core::consumer::ConsumerSettings;
use crate::core::consumer::chunk::{Chunk, FetchId, OffsetAndEpoch};
use crate::error::Error;
use crate::partition::{TopicPartition, to_wire_str};
use crate::records::{Records, RunList};

/// The size limit of one fetch. The broker still returns a larger batch in full.
const FETCH_BYTES: i32 = 1 << 20;

/// The values of a fetch request's `isolation_level`.
#[derive(Clone, Copy)]
enum IsolationLevel {
    ReadUncommitted = 0,
    ReadCommitted = 1,
}

impl Admin {
    /// Reads some complete batches, starting at `offset`, and returns their records and the offset that
    /// follows them.
    ///
    /// The call does not wait for new records to arrive. This method is not covered by semver.
    pub async fn read_batches(
        &self,
        topic_partition: &TopicPartition,
        offset: i64,
    ) -> Result<(Records, i64), Error> {
        self.read_batches_boxed(topic_partition, offset, IsolationLevel::ReadUncommitted).await
    }

    /// Like [`read_batches`](Self::read_batches), but skips aborted records and stops at the first open transaction.
    pub async fn read_committed_batches(
        &self,
        topic_partition: &TopicPartition,
        offset: i64,
    ) -> Result<(Records, i64), Error> {
        self.read_batches_boxed(topic_partition, offset, IsolationLevel::ReadCommitted).await
    }

    fn read_batches_boxed<'a>(
        &'a self,
        topic_partition: &'a TopicPartition,
        offset: i64,
        isolation_level: IsolationLevel,
    ) -> Call<'a, (Records, i64)> {
        Box::pin(async move {
            let settings = ConsumerSettings::from_values(&self.cluster.values)?;
            let mut request = FetchRequest {
                max_bytes: FETCH_BYTES,
                isolation_level: isolation_level as i8,
                ..Default::default()
            };
            request.add(
                (&topic_partition.topic, Default::default()),
                topic_partition.partition,
                offset,
                FETCH_BYTES,
            );

            let fetching = self.call_one(Route::Leader(topic_partition.clone()), request, |mut response| {
                Error::check(response.error_code, topic_partition, None)?;
                let data = response.take_partition().unwrap_or_default();
                Error::check(data.error_code, topic_partition, None).map(|()| data)
            });
            let data = fetching.await?;

            let bytes =
                data.records.as_ref().and_then(|records| records.as_inline()).cloned().unwrap_or_default();
            let mut chunk = Chunk::new(
                topic_partition.clone(),
                FetchId::UNBUFFERED,
                bytes,
                data.aborted_transactions.unwrap_or_default(),
            );

            let mut next = OffsetAndEpoch { offset, epoch: -1 };
            let mut records = RunList::default();
            let mut scratch = Scratch::new();
            while !chunk.is_done() {
                if let Some(run) = chunk.read(&mut next, i64::MAX, usize::MAX, &settings, &mut scratch)? {
                    records.push(run);
                }
            }
            Ok((records.finish().unwrap_or_default(), next.offset))
        })
    }

    /// Produces one encoded batch unchanged, with `acks=all`.
    ///
    /// A retry may send the batch more than once, so it should carry a producer ID. This method is not
    /// covered by semver.
    pub async fn append_batch(&self, topic_partition: &TopicPartition, batch: Bytes) -> Result<(), Error> {
        self.append_batch_boxed(topic_partition, batch).await
    }

    fn append_batch_boxed<'a>(&'a self, topic_partition: &'a TopicPartition, batch: Bytes) -> Call<'a, ()> {
        Box::pin(async move {
            let records = Some(klamm_protocol::wire::Records::Inline(batch));
            let partition_data = vec![PartitionProduceData {
                index: topic_partition.partition,
                records,
                ..Default::default()
            }];
            let request = ProduceRequest {
                transactional_id: None,
                acks: -1,
                timeout_ms: self.timeout_ms(),
                topic_data: vec![TopicProduceData {
                    name: to_wire_str(&topic_partition.topic),
                    partition_data,
                    ..Default::default()
                }],
                ..Default::default()
            };

            self.call_one(Route::Leader(topic_partition.clone()), request, |response| {
                let partition =
                    response.responses.first().and_then(|topic| topic.partition_responses.first());
                let partition = partition.ok_or_else(|| Error::missing_from_response(topic_partition))?;
                Error::check(partition.error_code, topic_partition, partition.error_message.as_deref())
            })
            .await
        })
    }
}
