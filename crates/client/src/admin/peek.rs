//! The time of one record in each of many partitions, by the smallest fetch that shows it.

use std::collections::BTreeMap;

use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use klamm_protocol::records::{BatchHeader, Scratch};

use super::scatter::{Route, partitions};
use super::{Admin, Each};
use crate::core::consumer::Settings;
use crate::core::consumer::chunk::{Chunk, Mark};
use crate::error::Error;
use crate::partition::{TopicPartition, by_topic};
use crate::records::Records;

/// A batch of the usual size. Of a larger one a broker sends the beginning or nothing, unless it is the answer's first.
const PARTITION_BYTES: i32 = 20 << 10;

pub(super) enum Peeked {
    Time(Option<i64>),
    GoOnAt(i64),
}

impl Admin {
    /// At least one partition of each broker gets further.
    pub(super) async fn peek(
        &self,
        from: BTreeMap<TopicPartition, i64>,
    ) -> Result<Each<TopicPartition, Peeked>, Error> {
        let settings = Settings::of(&self.cluster.values)?;
        let build = |all: &[TopicPartition]| {
            let partitions = all.iter().map(|at| {
                (
                    at,
                    FetchPartition {
                        partition: at.partition,
                        fetch_offset: from[at],
                        partition_max_bytes: PARTITION_BYTES,
                        ..Default::default()
                    },
                )
            });
            FetchRequest {
                max_bytes: 16 << 20,
                isolation_level: settings.reads_committed.into(),
                topics: by_topic(partitions, |topic, partitions| FetchTopic {
                    topic,
                    partitions,
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        self.each(
            from.keys().cloned().collect(),
            |at| Route::Leader(at.clone()),
            build,
            |asked, answer| {
                Error::check(answer.error_code, "a fetch", None)?;
                let all: Result<Vec<_>, Error> =
                    partitions!(answer.responses, topic, partitions, |it| it.partition_index, None, it);
                let own = all?.into_iter().filter(|(at, _)| from.contains_key(at));
                Ok(own
                    .map(|(at, data)| {
                        (
                            at.clone(),
                            data.and_then(|data| peeked(&at, from[&at], at == asked[0], data, &settings)),
                        )
                    })
                    .collect())
            },
        )
        .await
    }
}

fn peeked(
    at: &TopicPartition,
    offset: i64,
    is_first: bool,
    data: &PartitionData,
    settings: &Settings,
) -> Result<Peeked, Error> {
    let bytes = data.records.as_ref().and_then(|records| records.as_inline()).cloned().unwrap_or_default();
    let is_whole = BatchHeader::parse(&bytes).is_ok_and(|first| first.batch_bytes as usize <= bytes.len());
    let (mut chunk, mut next, mut records) = (
        Chunk::new(at.clone(), (0, 0), bytes, data.aborted_transactions.clone().unwrap_or_default()),
        Mark { offset, epoch: -1 },
        Records::default(),
    );
    while is_whole && records.is_empty() && !chunk.is_done() {
        chunk
            .read(&mut next, i64::MAX, 1, settings, &mut Scratch::new())?
            .into_iter()
            .for_each(|run| records.push(run));
    }
    let time = records.iter().next().map(|record| record.timestamp());
    let end = if settings.reads_committed { data.last_stable_offset } else { data.high_watermark };
    let has_more = time.is_none() && next.offset < end && (next.offset > offset || !is_first);
    Ok(if has_more { Peeked::GoOnAt(next.offset) } else { Peeked::Time(time) })
}
