//! Reads from many partitions with a single fetch, without a consumer and its prefetching.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::messages::fetch::{FetchRequest, PartitionData};
use klamm_protocol::records::{BatchHeader, Scratch};

use super::scatter::{Route, partitions};
use super::{Admin, AdminResults, Call};
use crate::core::consumer::ConsumerSettings;
use crate::core::consumer::chunk::{Chunk, FetchId, OffsetAndEpoch};
use crate::error::Error;
use crate::partition::TopicPartition;
use crate::records::{Records, RunList};

/// The maximum number of records in one item of the iterator.
const RECORDS_MAX: usize = 500;

/// The data that [`Admin::fetch`] returned for one partition.
///
/// This is an iterator over [`Records`]. It validates and decompresses the batches as it advances.
pub struct Fetched {
    chunk: Option<Chunk>,
    settings: Arc<ConsumerSettings>,
    range: Range<i64>,
    next: OffsetAndEpoch,
    /// The high watermark, or the last stable offset when reading committed records only.
    readable_end: i64,
    /// Whether this is the first partition of its request. If that partition has any data, the broker returns
    /// a complete batch for it, however large.
    is_first: bool,
}

impl Admin {
    /// Fetches the beginning of an offset range from each partition.
    ///
    /// `wanted` maps each partition to a range of offsets and an approximate size limit in bytes. If
    /// `reads_committed` is true, the fetch uses the `read_committed` isolation level.
    ///
    /// One call may not cover a whole range, but at least one partition on each broker makes progress. To
    /// read the rest, call this method again, starting at [`Fetched::next_offset`].
    pub async fn fetch(
        &self,
        wanted: BTreeMap<TopicPartition, (Range<i64>, i32)>,
        reads_committed: bool,
    ) -> Result<AdminResults<TopicPartition, Fetched>, Error> {
        self.fetch_boxed(wanted, reads_committed).await
    }

    fn fetch_boxed(
        &self,
        wanted: BTreeMap<TopicPartition, (Range<i64>, i32)>,
        reads_committed: bool,
    ) -> Call<'_, AdminResults<TopicPartition, Fetched>> {
        Box::pin(async move {
            let settings = Arc::new(ConsumerSettings::from_values(&self.cluster.values)?);
            let build = |requested: &[TopicPartition]| {
                let mut request = FetchRequest {
                    max_bytes: 16 << 20,
                    isolation_level: reads_committed.into(),
                    ..Default::default()
                };
                for name in requested {
                    let (range, bytes_max) = &wanted[name];
                    request.add((&name.topic, Default::default()), name.partition, range.start, *bytes_max);
                }
                request
            };

            let fetched = |topic_partition: &TopicPartition, is_first, data: &PartitionData| {
                let bytes = data
                    .records
                    .as_ref()
                    .and_then(|records| records.as_inline())
                    .cloned()
                    .unwrap_or_default();
                let has_complete_batch =
                    BatchHeader::parse(&bytes).is_ok_and(|first| first.batch_bytes as usize <= bytes.len());
                let (range, _) = &wanted[topic_partition];
                Fetched {
                    chunk: (has_complete_batch || is_first).then(|| {
                        Chunk::new(
                            topic_partition.clone(),
                            FetchId::UNBUFFERED,
                            bytes,
                            data.aborted_transactions.clone().unwrap_or_default(),
                        )
                    }),
                    settings: settings.clone(),
                    range: range.clone(),
                    next: OffsetAndEpoch { offset: range.start, epoch: -1 },
                    readable_end: if reads_committed { data.last_stable_offset } else { data.high_watermark },
                    is_first,
                }
            };

            self.call_each(
                wanted.keys().cloned().collect(),
                |topic_partition| Route::Leader(topic_partition.clone()),
                build,
                |requested, response| {
                    Error::check(response.error_code, "a fetch", None)?;
                    let results: Result<Vec<_>, Error> = partitions!(
                        response.responses,
                        topic,
                        partitions,
                        |data| data.partition_index,
                        None,
                        data
                    );

                    let requested_partitions = results?
                        .into_iter()
                        .filter(|(topic_partition, _)| wanted.contains_key(topic_partition));
                    Ok(requested_partitions
                        .map(|(topic_partition, data)| {
                            (
                                topic_partition.clone(),
                                data.map(|data| {
                                    fetched(&topic_partition, topic_partition == requested[0], data)
                                }),
                            )
                        })
                        .collect())
                },
            )
            .await
        })
    }
}

impl std::fmt::Debug for Fetched {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fetched")
            .field("wanted", &self.range)
            .field("next_offset", &self.next.offset)
            .finish_non_exhaustive()
    }
}

impl Fetched {
    /// Returns the offset that follows the records iterated so far, or the end of the requested range if
    /// nothing in it is left to read.
    #[must_use]
    pub fn next_offset(&self) -> i64 {
        let is_empty = self.is_first
            && self.next.offset == self.range.start
            && self.chunk.as_ref().is_none_or(Chunk::is_done);
        if is_empty || self.next.offset >= self.readable_end { self.range.end } else { self.next.offset }
    }
}

/// Never yields an empty `Records`.
///
/// If a batch cannot be read, the iterator yields the error and ends. [`Fetched::next_offset`] then returns
/// the offset after that batch.
impl Iterator for Fetched {
    type Item = Result<Records, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut records = RunList::default();
        while records.runs().is_empty() {
            let chunk =
                self.chunk.as_mut().filter(|chunk| !chunk.is_done() && self.next.offset < self.range.end)?;
            match chunk.read(&mut self.next, self.range.end, RECORDS_MAX, &self.settings, &mut Scratch::new())
            {
                Ok(Some(run)) => records.push(run),
                Ok(None) => {}
                Err(error) => {
                    if let Error::Corrupt { next_offset, .. } = error {
                        self.next.offset = next_offset.min(self.range.end);
                    }
                    self.chunk = None;
                    return Some(Err(error));
                }
            }
        }
        records.finish().map(Ok)
    }
}
