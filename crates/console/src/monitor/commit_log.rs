//! Reads commits from `__consumer_offsets`.
//!
//! Unlike OffsetFetch, this also shows commits that do not change the offset. The first read also includes
//! past commits.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use klamm_client::admin::TopicDescription;
use klamm_client::runtime::Runtime;
use klamm_client::{Admin, Consumer, Error, Event, Position, TopicPartition};
use klamm_protocol::messages::group_records::{OffsetCommitKey, OffsetCommitValue};
pub(crate) use klamm_protocol::topics::OFFSETS_TOPIC;
use klamm_protocol::wire::{decode_data, decode_versioned};

use super::CALL_MS_MAX;

/// How far back the first read goes. It covers two runs of an hourly job, so that the job's schedule is known
/// from the start.
const BACKFILL_MS: i64 = 130 * 60_000;
/// The limit on records for the first read and for each round. Groups that commit more often than this have
/// no schedule to learn, and OffsetFetch is used instead.
const RECORDS_MAX: i64 = 1_000_000;
/// The prefix of the key of an offset commit record.
const COMMIT_KEY_PREFIX: [u8; 2] = [0, 1];

#[derive(Default)]
pub(super) struct Commits {
    /// Whether the commits are older than the last round, in which case only their pauses are used.
    pub(super) is_backfill: bool,
    /// The group name, the partition and the last commit of each pair.
    pub(super) commits: Vec<(String, TopicPartition, Commit)>,
}

/// The last commit of a pair.
pub(super) struct Commit {
    /// `None` if the offset was deleted, which removes the pair.
    pub(super) offset: Option<i64>,
    /// The longest time between two of the pair's commits, and when it ended, on the broker's clock.
    pub(super) pause: (i64, i64),
}

#[derive(Default)]
struct RawCommit {
    value: Vec<u8>,
    time: i64,
    pause: (i64, i64),
}

pub(super) struct CommitLog {
    consumer: Consumer,
    runtime: Arc<dyn Runtime>,
    /// The offsets up to which the log has been read. Empty before the first read and after a failure.
    ends: BTreeMap<TopicPartition, i64>,
    needs_backfill: bool,
}

impl CommitLog {
    pub(super) fn new(consumer: Consumer, runtime: Arc<dyn Runtime>) -> Self {
        Self { consumer, runtime, ends: BTreeMap::new(), needs_backfill: true }
    }

    /// Returns an admin client with `read_committed` isolation.
    pub(super) fn admin(&self) -> Admin {
        self.consumer.admin()
    }

    pub(super) fn is_following(&self) -> bool {
        !self.ends.is_empty()
    }

    /// Reads up to the current end of the log. Nothing is fetched between calls.
    pub(super) async fn read(&mut self, topic: &TopicDescription) -> Result<Commits, Error> {
        let runtime = self.runtime.clone();
        let timed_out = Error::TimedOut {
            property: "the time limit of a monitoring round",
            after_ms: CALL_MS_MAX,
            last: None,
        };
        let commits = runtime
            .timeout_at(runtime.mono().plus_ms(CALL_MS_MAX), self.read_to_end(topic))
            .await
            .unwrap_or(Err(timed_out));
        if commits.is_err() {
            self.consumer.assign([])?;
        }
        commits
    }

    async fn read_to_end(&mut self, topic: &TopicDescription) -> Result<Commits, Error> {
        let mut from = std::mem::take(&mut self.ends);
        let ends = self.admin().offsets(topic.topic_partitions(), Position::End).await?.all()?;

        let is_backfill = from.len() != ends.len();
        if is_backfill {
            // Read at least one record, to find out whether the monitor is authorized to read the topic.
            let per_partition = if std::mem::take(&mut self.needs_backfill) {
                RECORDS_MAX / ends.len().max(1) as i64
            } else {
                1
            };
            from = self
                .admin()
                .offsets(topic.topic_partitions(), Position::Time(self.runtime.wall().0 - BACKFILL_MS))
                .await?
                .all()?;
            for (partition, offset) in &mut from {
                *offset = (*offset).max(ends[partition] - per_partition);
            }

            self.consumer.assign(topic.topic_partitions())?;
            from.iter().try_for_each(|(partition, offset)| {
                self.consumer.seek(partition, Position::Offset(*offset))
            })?;
        }

        if ends.iter().map(|(partition, end)| end - from[partition]).sum::<i64>() > RECORDS_MAX {
            return Err(Error::Invalid(format!(
                "more than {RECORDS_MAX} commits arrived since the last poll"
            )));
        }
        ends.iter().try_for_each(|(partition, end)| self.consumer.end_at(partition, *end))?;

        // Decode only the last record of each key.
        let mut last = BTreeMap::<Vec<u8>, RawCommit>::new();
        while !from.is_empty() {
            match self.consumer.next().await? {
                Some(Event::Ended(partition)) => {
                    from.remove(&partition);
                }
                Some(Event::Records(records)) => {
                    for (key, record) in records
                        .iter()
                        .filter_map(|record| Some((record.key()?.strip_prefix(&COMMIT_KEY_PREFIX)?, record)))
                    {
                        let time = record.timestamp().max(0);
                        let raw = last
                            .entry(key.to_vec())
                            .or_insert_with(|| RawCommit { time, ..RawCommit::default() });
                        raw.pause = raw.pause.max(((time - raw.time).min(BACKFILL_MS), time));
                        raw.time = time;
                        record.value().unwrap_or_default().clone_into(&mut raw.value);
                    }
                }
                _ => {}
            }
        }

        self.ends = ends;
        Ok(Commits {
            is_backfill,
            commits: last.into_iter().filter_map(|(key, raw)| decode_commit(key.into(), raw)).collect(),
        })
    }
}

/// Decodes a commit. Returns `None` for a record in the unknown format of a newer Kafka; OffsetFetch still
/// reports that offset.
fn decode_commit(key: Bytes, raw: RawCommit) -> Option<(String, TopicPartition, Commit)> {
    let key: OffsetCommitKey = decode_data(key, 0).ok()?;
    let offset = if raw.value.is_empty() {
        -1
    } else {
        decode_versioned::<OffsetCommitValue>(raw.value.into()).ok()?.1.offset
    };
    Some((
        key.group.to_string(),
        TopicPartition::new(key.topic, key.partition),
        Commit { offset: Some(offset).filter(|offset| *offset >= 0), pause: raw.pause },
    ))
}
