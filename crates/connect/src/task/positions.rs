//! Decides where a sink continues in a partition.
//!
//! **Invariant:** a sink passes over no record that it has not read, unless the user has set `auto.offset.reset`. The
//! consumer never resets a position by itself, so a sink learns of every jump.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use jiff::{Span, SpanRelativeTo};
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{Admin, CommittedOffset, ErrorCode, Partitions, Position, TopicPartition};
use klamm_protocol::mirror_link::MIRROR_SETTINGS;
use klamm_protocol::predecessor::{Predecessor, Provenance};
use klamm_util::ordered::CollectOrdered;
use serde_json::{Value, json};

use super::connector::{SinkPosition, SinkPositions};
use super::progress::Attempt;
use crate::error::{TaskError, TaskResult};

/// The metadata of a sink's commits. It tells them from those of Java's sinks and of earlier releases, which can be
/// missing from the target, and which stop before a transaction's marker.
pub const COMMIT_METADATA: &str = "klamm-connect";

pub struct Locator {
    group: String,
    /// The user's `auto.offset.reset`.
    reset: Option<String>,
    /// A group forgets the offsets of a deleted topic, so they cannot show that it has been replaced.
    topic_ids: BTreeMap<Arc<str>, String>,
}

/// What is known about one partition.
struct Evidence<'a> {
    has_target_offsets: bool,
    stored: Option<&'a SinkPosition>,
    committed: Option<&'a CommittedOffset>,
    /// Where the records end that the topic shares with the one that the sink has read, if it shares any.
    common_end: Option<i64>,
    log: RangeInclusive<i64>,
}

/// How a partition relates to the one that the sink has read.
#[derive(Clone, Copy)]
enum Relation {
    SharesUpTo(i64),
    /// It has a third topic's records up to this offset, as after a second restore of one backup.
    OtherCopy(i64),
    /// It is the same one, but has gone back to this offset or a later one, as after a restore of the disks.
    Rewound(i64),
    Unknown,
}

/// The reason why the user must confirm an offset.
struct Doubt {
    reason: &'static str,
    offset: i64,
}

#[derive(Debug, PartialEq, Eq)]
enum Start {
    At(i64),
    New,
    Recreated,
    OutOfRange(i64),
}

impl Locator {
    pub fn new(group: &str, reset: Option<&str>) -> Self {
        Self { group: group.to_owned(), reset: reset.map(str::to_lowercase), topic_ids: BTreeMap::new() }
    }

    /// `stored` is `None` if the target stores no offsets.
    pub async fn locate(
        &mut self,
        attempt: &Attempt<'_>,
        partitions: &Partitions,
        stored: Option<SinkPositions>,
        keys_rows_by_offset: bool,
    ) -> TaskResult<SinkPositions> {
        let admin = &attempt.cluster.admin;
        let topics: BTreeSet<Arc<str>> =
            partitions.iter().map(|partition| partition.topic.clone()).collect_ordered();
        let topics = admin.describe_topics(topics).await?.all()?;
        let committed = admin.group_offsets([&self.group]).await?.one()?;
        let starts = admin.offsets(partitions.clone(), Position::Beginning).await?.all()?;
        let ends = admin.offsets(partitions.clone(), Position::End).await?.all()?;

        let mut positions = SinkPositions::new();
        let mut doubts = Vec::new();
        for partition in partitions {
            let topic_id = &topics[&*partition.topic].id;
            let own = stored.as_ref().and_then(|stored| stored.get(partition));
            let known_id = match stored {
                Some(_) => own.and_then(|own| own.topic_id.as_ref()),
                None => self.topic_ids.get(&partition.topic),
            };
            let is_behind = own.is_some_and(|own| own.offset > ends[partition]);
            let relation = match known_id.filter(|known| *known != topic_id) {
                Some(known) => relate(admin, partition, known, is_behind).await?,
                // Reading from the start, as a reset does, would write every record a second time.
                None if self.reset.is_none() && known_id.is_some() && is_behind => {
                    let restored = committed.get(partition).map_or(0, |committed| committed.offset);
                    Relation::Rewound(restored.min(ends[partition]))
                }
                None => check_landmark(admin, partition, own, committed.get(partition)).await?,
            };
            if let Some(doubt) = own.and_then(|own| relation.doubt(own.offset, keys_rows_by_offset)) {
                doubts.push((partition, doubt));
                continue;
            }

            let common_end = if let Relation::SharesUpTo(end) = relation { Some(end) } else { None };
            if let Some((own, end)) = own.zip(common_end).filter(|(own, end)| own.offset > *end) {
                tracing::warn!(
                    "task {}-{}: {partition} has lost the offsets {end} to {}, which the target has received; continuing with \
                     the new records",
                    attempt.name,
                    attempt.task,
                    own.offset - 1
                );
            }

            let first = starts[partition];
            let evidence = Evidence {
                has_target_offsets: stored.is_some(),
                stored: own,
                committed: committed.get(partition),
                common_end,
                log: first..=ends[partition],
            };

            let offset = match evidence.start() {
                Start::At(offset) => offset,
                Start::New if self.reset.is_none() => first,
                start => {
                    let problem = format!("{partition} {}", start.problem(first));
                    let reset = self.reset_position(attempt).ok_or_else(|| gap_error(&start, &problem))?;
                    if start != Start::New {
                        tracing::warn!(
                            "task {}-{}: {problem}; applying auto.offset.reset",
                            attempt.name,
                            attempt.task
                        );
                    }
                    let reset = if start == Start::Recreated { Position::Beginning } else { reset };
                    admin.offsets([partition.clone()], reset).await?.one()?
                }
            };
            let is_unchanged = |own: &&SinkPosition| own.offset == offset && own.topic_id.is_some();
            let landmark = own.filter(is_unchanged).and_then(|own| own.landmark);
            let is_fresh = own.is_none()
                && evidence.committed.is_none_or(|committed| committed.metadata == COMMIT_METADATA);
            positions.insert(
                partition.clone(),
                SinkPosition { offset, topic_id: Some(topic_id.clone()), landmark, is_fresh },
            );
        }

        if !doubts.is_empty() {
            return Err(doubt_error(&doubts));
        }
        self.topic_ids.extend(topics.into_iter().map(|(name, topic)| (name.into(), topic.id)));
        Ok(positions)
    }

    fn reset_position(&self, attempt: &Attempt<'_>) -> Option<Position> {
        match self.reset.as_deref()? {
            "earliest" | "smallest" | "beginning" => Some(Position::Beginning),
            "latest" | "largest" | "end" => Some(Position::End),
            other => {
                let age: Span = other.strip_prefix("by_duration:")?.parse().ok()?;
                let age_ms = age.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.as_millis() as i64;
                Some(Position::Time((attempt.cluster.runtime.wall().0 - age_ms).max(0)))
            }
        }
    }
}

impl Relation {
    fn doubt(self, reached: i64, keys_rows_by_offset: bool) -> Option<Doubt> {
        let (reason, end) = match self {
            Self::SharesUpTo(end) | Self::OtherCopy(end) if reached > end && keys_rows_by_offset => (
                "has lost records that the target has received, and new ones would collide with their rows. Move away the \
                 rows from the following offsets on",
                end,
            ),
            Self::OtherCopy(end) => (
                "is not a direct copy of the topic that the sink has read. Check that the target has the records before the \
                 following offsets, or else lower them",
                end,
            ),
            Self::Rewound(offset) => (
                "has lost or replaced records that the target has received. The following offsets skip no record, but may \
                 repeat some; raise them to the restored ends if you know those",
                offset,
            ),
            Self::SharesUpTo(_) | Self::Unknown => return None,
        };
        Some(Doubt { reason, offset: reached.min(end) })
    }
}

impl Evidence<'_> {
    fn start(&self) -> Start {
        let Some(common_end) = self.common_end else { return Start::Recreated };
        let is_own_commit = self.committed.map(|committed| committed.metadata == COMMIT_METADATA);
        let (offset, can_precede_marker) = match (self.stored, self.committed) {
            (Some(stored), _) => {
                (stored.offset.min(common_end), stored.topic_id.is_none() || is_own_commit == Some(false))
            }
            // The target once had an offset, so it has been restored or replaced.
            (None, Some(_)) if self.has_target_offsets && is_own_commit == Some(true) => (0, false),
            (None, Some(committed)) => (committed.offset, is_own_commit == Some(false)),
            (None, None) => return Start::New,
        };

        if self.log.contains(&offset) {
            Start::At(offset)
        } else if can_precede_marker && offset > 0 && offset == self.log.start() - 1 {
            Start::At(offset + 1)
        } else {
            Start::OutOfRange(offset)
        }
    }
}

impl Start {
    fn problem(&self, first: i64) -> String {
        match *self {
            Self::At(_) | Self::New => "has no offset to start from".to_owned(),
            Self::Recreated => "has been deleted and created again".to_owned(),
            Self::OutOfRange(offset) if offset < first => {
                format!(
                    "no longer has the offsets {offset} to {}, which the target has not received",
                    first - 1
                )
            }
            Self::OutOfRange(offset) => {
                format!("ends before the offset {offset}, which the sink had reached")
            }
        }
    }
}

/// Notices a partition that has reused offsets under the same ID. Its group has then gone back too.
async fn check_landmark(
    admin: &Admin,
    partition: &TopicPartition,
    stored: Option<&SinkPosition>,
    committed: Option<&CommittedOffset>,
) -> TaskResult<Relation> {
    const UNCHANGED: Relation = Relation::SharesUpTo(i64::MAX);
    let committed = committed.map_or(0, |committed| committed.offset);
    // An offset without an ID is the user's choice.
    let landmark = stored.filter(|stored| stored.topic_id.is_some()).and_then(|stored| stored.landmark);
    let Some((offset, timestamp_ms)) = landmark.filter(|(offset, _)| *offset >= committed) else {
        return Ok(UNCHANGED);
    };

    let (records, _) = match admin.read_batches(partition, offset).await {
        Err(error) if error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) => return Ok(UNCHANGED),
        read => read.map_err(|error| TaskError::in_operation("Read", error))?,
    };
    let differs =
        records.iter().any(|record| record.offset() == offset && record.timestamp() != timestamp_ms);
    Ok(if differs { Relation::Rewound(committed) } else { UNCHANGED })
}

/// Finds out whether a partition was mirrored or restored from the topic `known_id`.
async fn relate(
    admin: &Admin,
    partition: &TopicPartition,
    known_id: &str,
    is_behind: bool,
) -> TaskResult<Relation> {
    let resource = ConfigResource::new(ConfigKind::Topic, &partition.topic);
    let entries = match admin.describe_config_keys(vec![resource], &MIRROR_SETTINGS).await?.one() {
        Err(error) if error.code() == Some(ErrorCode::TOPIC_AUTHORIZATION_FAILED) => {
            return Ok(Relation::Unknown);
        }
        entries => entries?,
    };

    let provenance = Provenance::of(&|key| entries.get(key)?.value.as_deref());
    match provenance.link.as_ref().filter(|_| provenance.is_read_only()) {
        Some(link) if link.is_restore() || is_behind => {
            Err(TaskError::transient(format!("{} is still being restored or mirrored", partition.topic)))
        }
        Some(link) if link.source_topic.to_string() == known_id => Ok(Relation::SharesUpTo(i64::MAX)),
        _ => {
            let all = provenance.predecessors();
            let end = |old: Option<&Predecessor>| old?.end(partition.partition);
            let shared =
                end(all.iter().find(|old| old.topic.to_string() == known_id)).map(Relation::SharesUpTo);
            Ok(shared.or(end(all.first()).map(Relation::OtherCopy)).unwrap_or(Relation::Unknown))
        }
    }
}

fn doubt_error(doubts: &[(&TopicPartition, Doubt)]) -> TaskError {
    let offsets = Value::from_iter(doubts.iter().map(|(name, doubt)| {
        json!({
            "partition": { "kafka_topic": &*name.topic, "kafka_partition": name.partition },
            "offset": { "kafka_offset": doubt.offset },
        })
    }));
    let (name, Doubt { reason, .. }) = &doubts[0];
    TaskError::Fatal(format!(
        "{name} {reason}. Then stop the sink, send this to PATCH /connectors/NAME/offsets, and resume it: {}",
        json!({ "offsets": offsets })
    ))
}

fn gap_error(start: &Start, problem: &str) -> TaskError {
    let purpose = match start {
        Start::Recreated => {
            "If it is a copy of the old topic, allow the worker DescribeConfigs on it, or stop the sink and confirm its offsets \
             with PATCH /connectors/NAME/offsets. If the target has none of its records"
        }
        _ => "To continue with the records that remain",
    };
    TaskError::Fatal(format!(
        "{problem}. {purpose}, set consumer.override.auto.offset.reset=earliest until \
         the sink runs again. If the topic comes from postgres-source, then send its table again with: klamm connector \
         snapshot SOURCE TABLE"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_foreign_offset_is_adopted_or_moved_past_a_marker() {
        let current = SinkPosition { offset: 5, topic_id: Some("id".to_owned()), ..SinkPosition::default() };
        let earlier = SinkPosition { offset: 5, ..SinkPosition::default() };
        let foreign = CommittedOffset::from(7);
        let own = CommittedOffset { metadata: COMMIT_METADATA.to_owned(), ..foreign.clone() };
        for (stored, committed, log, expected) in [
            (None, None, 3..=9, Start::New),
            (None, Some(&foreign), 0..=9, Start::At(7)),
            (None, Some(&own), 0..=9, Start::At(0)),
            (None, Some(&own), 1..=9, Start::OutOfRange(0)),
            (Some(&current), Some(&own), 0..=9, Start::At(5)),
            (Some(&current), Some(&own), 6..=9, Start::OutOfRange(5)),
            (Some(&current), None, 0..=4, Start::OutOfRange(5)),
            (Some(&earlier), None, 6..=9, Start::At(6)),
            (Some(&earlier), None, 7..=9, Start::OutOfRange(5)),
        ] {
            let evidence =
                Evidence { has_target_offsets: true, stored, committed, common_end: Some(i64::MAX), log };
            assert_eq!(evidence.start(), expected);
        }
    }

    #[test]
    fn a_suggested_offset_never_passes_the_copied_records() {
        for (relation, keys_rows_by_offset, expected) in [
            (Relation::SharesUpTo(3), false, None),
            (Relation::SharesUpTo(3), true, Some(3)),
            (Relation::OtherCopy(3), false, Some(3)),
            (Relation::OtherCopy(9), false, Some(5)),
        ] {
            assert_eq!(relation.doubt(5, keys_rows_by_offset).map(|doubt| doubt.offset), expected);
        }
    }

    #[test]
    fn a_copy_is_continued_within_the_common_records() {
        let stored = Some(&SinkPosition {
            offset: 5,
            topic_id: Some("original".to_owned()),
            ..SinkPosition::default()
        });
        for (common_end, expected) in
            [(Some(7), Start::At(5)), (Some(3), Start::At(3)), (None, Start::Recreated)]
        {
            let evidence =
                Evidence { has_target_offsets: true, stored, committed: None, common_end, log: 0..=9 };
            assert_eq!(evidence.start(), expected);
        }
    }
}
