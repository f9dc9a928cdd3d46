//! Commits as `__consumer_offsets` has them: also those that change nothing, and at the first look those of the past.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use klamm_client::admin::TopicDescription;
use klamm_client::wire::Runtime;
use klamm_client::{Admin, Consumer, Error, Event, Position, TopicPartition};
use klamm_protocol::messages::group_records::{OffsetCommitKey, OffsetCommitValue};
use klamm_protocol::wire::{decode_data, decode_versioned};

use super::CALL_MS_MAX;

pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// Two runs of an hourly job, to know its rhythm from the start.
const PAST_MS: i64 = 130 * 60_000;
/// Of the past, and of any round: who commits more often than that has no rhythm to learn, and is asked by OffsetFetch.
const RECORDS_MAX: i64 = 1_000_000;
/// What the key of a commit begins with.
const COMMIT_TYPE: [u8; 2] = [0, 1];

#[derive(Default)]
pub(super) struct Commits {
    /// They are older than the last round, and count for their pauses only.
    pub(super) is_past: bool,
    /// By group.
    pub(super) all: Vec<(String, TopicPartition, Commit)>,
}

/// The last commit of a pair.
pub(super) struct Commit {
    /// `None` ends the pair.
    pub(super) offset: Option<i64>,
    /// The longest time between two of its commits, and its end, by the broker's clock.
    pub(super) pause: (i64, i64),
}

#[derive(Default)]
struct Raw {
    value: Vec<u8>,
    time: i64,
    pause: (i64, i64),
}

pub(super) struct CommitLog {
    consumer: Consumer,
    runtime: Arc<dyn Runtime>,
    /// How far it has read; empty before the first look and after a failure.
    ends: BTreeMap<TopicPartition, i64>,
    wants_past: bool,
}

impl CommitLog {
    pub(super) fn new(consumer: Consumer, runtime: Arc<dyn Runtime>) -> Self {
        Self { consumer, runtime, ends: BTreeMap::new(), wants_past: true }
    }

    /// One that reads committed records.
    pub(super) fn admin(&self) -> Admin {
        self.consumer.admin()
    }

    pub(super) fn is_following(&self) -> bool {
        !self.ends.is_empty()
    }

    /// Up to the end as it is now. Between two calls nothing is fetched.
    pub(super) async fn read(&mut self, topic: &TopicDescription) -> Result<Commits, Error> {
        let (runtime, late) = (
            self.runtime.clone(),
            Error::TimedOut { property: "the time of a round", after_ms: CALL_MS_MAX, last: None },
        );
        let commits = runtime
            .until(runtime.mono().plus_ms(CALL_MS_MAX), self.read_to_end(topic))
            .await
            .unwrap_or(Err(late));
        if commits.is_err() {
            self.consumer.assign([])?;
        }
        commits
    }

    async fn read_to_end(&mut self, topic: &TopicDescription) -> Result<Commits, Error> {
        let mut from = std::mem::take(&mut self.ends);
        let ends = self.admin().offsets(topic.topic_partitions(), Position::End).await?.all()?;
        let is_past = from.len() != ends.len();
        if is_past {
            // At least one record, to find out whether it may be read.
            let share =
                if std::mem::take(&mut self.wants_past) { RECORDS_MAX / ends.len().max(1) as i64 } else { 1 };
            from = self
                .admin()
                .offsets(topic.topic_partitions(), Position::Time(self.runtime.wall().0 - PAST_MS))
                .await?
                .all()?;
            from.iter_mut().for_each(|(at, offset)| *offset = (*offset).max(ends[at] - share));
            self.consumer.assign(topic.topic_partitions())?;
            from.iter().try_for_each(|(at, offset)| self.consumer.seek(at, Position::Offset(*offset)))?;
        }
        if ends.iter().map(|(at, end)| end - from[at]).sum::<i64>() > RECORDS_MAX {
            return Err(Error::Invalid(format!("more than {RECORDS_MAX} commits came in one round")));
        }
        ends.iter().try_for_each(|(at, end)| self.consumer.end_at(at, *end))?;
        // Only the last of each key is decoded.
        let mut last = BTreeMap::<Vec<u8>, Raw>::new();
        while !from.is_empty() {
            match self.consumer.next().await? {
                Some(Event::Ended(at)) => _ = from.remove(&at),
                Some(Event::Records(records)) => {
                    for (key, record) in records
                        .iter()
                        .filter_map(|record| Some((record.key()?.strip_prefix(&COMMIT_TYPE)?, record)))
                    {
                        let time = record.timestamp().max(0);
                        let raw = last.entry(key.to_vec()).or_insert_with(|| Raw { time, ..Raw::default() });
                        (raw.pause, raw.time) = (raw.pause.max(((time - raw.time).min(PAST_MS), time)), time);
                        record.value().unwrap_or_default().clone_into(&mut raw.value);
                    }
                }
                _ => {}
            }
        }
        self.ends = ends;
        Ok(Commits {
            is_past,
            all: last.into_iter().filter_map(|(key, raw)| decoded(key.into(), raw)).collect(),
        })
    }
}

/// What a later Kafka writes and cannot be read is passed over: OffsetFetch tells it.
fn decoded(key: Bytes, raw: Raw) -> Option<(String, TopicPartition, Commit)> {
    let key: OffsetCommitKey = decode_data(key, 0).ok()?;
    let offset = if raw.value.is_empty() {
        -1
    } else {
        decode_versioned::<OffsetCommitValue>(raw.value.into()).ok()?.1.offset
    };
    Some((
        key.group.to_string(),
        TopicPartition::new(key.topic, key.partition),
        Commit { offset: Some(offset).filter(|it| *it >= 0), pause: raw.pause },
    ))
}
