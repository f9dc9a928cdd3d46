//! Finds the record that a dead letter stands for.
//!
//! The original is preferred, because a dead letter never has its headers, and by default not even its value.

use std::collections::BTreeMap;

use anyhow::Result;
use klamm_client::{Admin, ConsumedRecord, ErrorCode, OwnedRecord, TopicPartition};

/// By how much a producer's clock may be ahead of the broker that wrote the dead letter.
const CLOCK_SKEW_MS_MAX: i64 = 10_000;
pub(super) const FETCH_BYTES: i32 = 1 << 20;

pub(super) struct Letter {
    pub record: OwnedRecord,
    pub origin: TopicPartition,
    pub origin_offset: i64,
    /// The record at that position, unless it differs from the copy.
    pub original: Option<OwnedRecord>,
}

impl Letter {
    /// Returns `None` if `record` is not a dead letter of `group`.
    pub(super) fn parse(record: &ConsumedRecord<'_>, group: &str) -> Option<Self> {
        let text = |name: &str| std::str::from_utf8(record.header(&format!("__dlq.errors.{name}"))?).ok();
        let origin = TopicPartition::new(text("topic")?, text("partition")?.parse().ok()?);
        let origin_offset = text("offset")?.parse().ok().filter(|offset| (0..i64::MAX).contains(offset))?;
        (text("group")? == group).then(|| Self {
            record: record.detach(),
            origin,
            origin_offset,
            original: None,
        })
    }

    pub(super) fn has_copy(&self) -> bool {
        self.record.get().key().or(self.record.get().value()).is_some()
    }

    /// Returns whether the original may be another record, in a topic that was created again.
    pub(super) fn is_doubtful(&self) -> bool {
        let latest_ms = self.record.get().timestamp().saturating_add(CLOCK_SKEW_MS_MAX);
        !self.has_copy()
            && self.original.as_ref().is_some_and(|original| original.get().timestamp() > latest_ms)
    }

    fn matches(&self, candidate: &ConsumedRecord<'_>) -> bool {
        let letter = self.record.get();
        !self.has_copy() || (letter.key(), letter.value()) == (candidate.key(), candidate.value())
    }
}

/// Reads originals, and keeps those of the last fetch, because neighbours often fail together.
#[derive(Default)]
pub(super) struct Originals(BTreeMap<(TopicPartition, i64), OwnedRecord>);

impl Originals {
    /// Gives `letter` its original, unless that has been deleted.
    pub(super) async fn find(&mut self, admin: &Admin, letter: &mut Letter) -> Result<()> {
        let position = (letter.origin.clone(), letter.origin_offset);
        if !self.0.contains_key(&position) {
            self.0.clear();
            let wanted = [(letter.origin.clone(), (letter.origin_offset..i64::MAX, FETCH_BYTES / 16))];
            let fetched = match admin.fetch(wanted.into(), false).await?.one() {
                Err(error) if error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) => return Ok(()),
                fetched => fetched?,
            };
            for records in fetched {
                self.0.extend(
                    records?.iter().map(|record| ((letter.origin.clone(), record.offset()), record.detach())),
                );
            }
        }

        letter.original = self.0.remove(&position).filter(|found| letter.matches(&found.get()));
        Ok(())
    }
}
