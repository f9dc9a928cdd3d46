//! A look into many partitions by one fetch, without a consumer and its reading ahead.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use klamm_protocol::records::{BatchHeader, Scratch};

use super::scatter::{Route, partitions};
use super::{Admin, Call, Each};
use crate::core::consumer::Settings;
use crate::core::consumer::chunk::{Chunk, Mark};
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic};
use crate::records::{Records, RunList};

/// Of one turn of the iterator.
const RECORDS_MAX: usize = 500;

/// What [`Admin::fetch`] has brought of one partition. Its batches are checked and unpacked while it is iterated.
pub struct Fetched {
    chunk: Option<Chunk>,
    settings: Arc<Settings>,
    wanted: Range<i64>,
    next: Mark,
    /// High watermark, or last stable offset.
    readable_end: i64,
    /// The first of an answer gets a whole batch however large, if there is any.
    is_first: bool,
}

impl Admin {
    /// Of each partition the beginning of a range of offsets, in about so many bytes. At least one partition of each broker
    /// gets further; for the rest, ask again from [`Fetched::next_offset`].
    pub async fn fetch(
        &self,
        wanted: BTreeMap<TopicPartition, (Range<i64>, i32)>,
        reads_committed: bool,
    ) -> Result<Each<TopicPartition, Fetched>, Error> {
        self.fetch_boxed(wanted, reads_committed).await
    }

    fn fetch_boxed(
        &self,
        wanted: BTreeMap<TopicPartition, (Range<i64>, i32)>,
        reads_committed: bool,
    ) -> Call<'_, Each<TopicPartition, Fetched>> {
        Box::pin(async move {
            let settings = Arc::new(Settings::of(&self.cluster.values)?);
            let build = |all: &[TopicPartition]| {
                let partitions = all.iter().map(|at| {
                    (
                        at,
                        FetchPartition {
                            partition: at.partition,
                            fetch_offset: wanted[at].0.start,
                            partition_max_bytes: wanted[at].1,
                            ..Default::default()
                        },
                    )
                });
                FetchRequest {
                    max_bytes: 16 << 20,
                    isolation_level: reads_committed.into(),
                    topics: by_topic(partitions, |topic, partitions| FetchTopic {
                        topic,
                        partitions,
                        ..Default::default()
                    }),
                    ..Default::default()
                }
            };
            let fetched = |at: &TopicPartition, is_first, data: &PartitionData| {
                let bytes = data
                    .records
                    .as_ref()
                    .and_then(|records| records.as_inline())
                    .cloned()
                    .unwrap_or_default();
                let is_whole =
                    BatchHeader::parse(&bytes).is_ok_and(|first| first.batch_bytes as usize <= bytes.len());
                Fetched {
                    chunk: (is_whole || is_first).then(|| {
                        Chunk::new(
                            at.clone(),
                            (0, 0),
                            bytes,
                            data.aborted_transactions.clone().unwrap_or_default(),
                        )
                    }),
                    settings: settings.clone(),
                    wanted: wanted[at].0.clone(),
                    next: Mark { offset: wanted[at].0.start, epoch: -1 },
                    readable_end: if reads_committed { data.last_stable_offset } else { data.high_watermark },
                    is_first,
                }
            };
            self.each(
                wanted.keys().cloned().collect(),
                |at| Route::Leader(at.clone()),
                build,
                |asked, answer| {
                    Error::check(answer.error_code, "a fetch", None)?;
                    let all: Result<Vec<_>, Error> =
                        partitions!(answer.responses, topic, partitions, |it| it.partition_index, None, it);
                    let own = all?.into_iter().filter(|(at, _)| wanted.contains_key(at));
                    Ok(own
                        .map(|(at, data)| (at.clone(), data.map(|data| fetched(&at, at == asked[0], data))))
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
            .field("wanted", &self.wanted)
            .field("next_offset", &self.next.offset)
            .finish_non_exhaustive()
    }
}

impl Fetched {
    /// Behind what was iterated; the end of the range if nothing in it is left to read.
    #[must_use]
    pub fn next_offset(&self) -> i64 {
        let is_empty = self.is_first
            && self.next.offset == self.wanted.start
            && self.chunk.as_ref().is_none_or(Chunk::is_done);
        if is_empty || self.next.offset >= self.readable_end { self.wanted.end } else { self.next.offset }
    }
}

/// Never an empty `Records`. A batch that cannot be read ends it, with the next offset behind that batch.
impl Iterator for Fetched {
    type Item = Result<Records, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut records = RunList::default();
        while records.runs().is_empty() {
            let chunk =
                self.chunk.as_mut().filter(|chunk| !chunk.is_done() && self.next.offset < self.wanted.end)?;
            match chunk.read(
                &mut self.next,
                self.wanted.end,
                RECORDS_MAX,
                &self.settings,
                &mut Scratch::new(),
            ) {
                Ok(run) => run.into_iter().for_each(|run| records.push(run)),
                Err(error) => {
                    if let Error::Corrupt { next_offset, .. } = error {
                        self.next.offset = next_offset.min(self.wanted.end);
                    }
                    self.chunk = None;
                    return Some(Err(error));
                }
            }
        }
        records.finish().map(Ok)
    }
}
