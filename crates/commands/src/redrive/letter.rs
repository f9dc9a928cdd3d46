//! Finds the record that a dead letter stands for.
//!
//! The original is preferred, because a dead letter has no copy by default, and Kafka 4.4.0's copy has no headers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, bail};
use klamm_client::{Admin, ConsumedRecord, ErrorCode, OwnedRecord, Position, TopicPartition};
use klamm_protocol::schedule::{is_delivery_header, is_timing_header};
use klamm_util::ordered::CollectOrdered;

/// By how much a producer's clock may be ahead of the broker that wrote the dead letter.
const CLOCK_SKEW_MS_MAX: i64 = 10_000;
/// A quota, remote storage or an open transaction can make a read return nothing.
const READS_MAX: u32 = 10;
const READ_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct Letter {
    pub record: OwnedRecord,
    pub origin: TopicPartition,
    pub origin_offset: i64,
    /// The record at that position, unless it differs from the copy.
    pub original: Option<OwnedRecord>,
    pub fate: Fate,
}

/// What the log says about an original. Share groups read aborted records by default, but a new copy would be committed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// It was committed, or the log no longer has its offset.
    Valid,
    Aborted,
    /// Its offset has no record. Compaction leaves such gaps, and so do mirrors and backups for aborted records.
    Absent,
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
            fate: Fate::Valid,
        })
    }

    pub(super) fn has_copy(&self) -> bool {
        self.record.get().key().or(self.record.get().value()).is_some()
    }

    /// Returns the headers that the record's producer has written, as far as they are known.
    pub(super) fn headers(&self) -> Vec<(&[u8], Option<&[u8]>)> {
        let mut headers = Vec::from_iter(self.original.as_ref().unwrap_or(&self.record).get().headers());
        headers.retain(|header| {
            let is_letters_own = self.original.is_none() && header.0.starts_with(b"__dlq.errors.");
            !is_letters_own && !is_timing_header(header) && !is_delivery_header(header)
        });
        headers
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
pub(super) struct Originals {
    all: Window,
    committed: Window,
}

/// The result of one fetch.
#[derive(Default)]
struct Window {
    covered: Option<(TopicPartition, Range<i64>)>,
    records: BTreeMap<i64, OwnedRecord>,
}

impl Originals {
    /// Gives `letter` its original, unless that has been deleted.
    pub(super) async fn find(&mut self, admin: &Admin, letter: &mut Letter) -> Result<()> {
        let offset = letter.origin_offset;
        if !self.all.move_to(admin, &letter.origin, offset, false).await? {
            return Ok(());
        }
        let Some(found) = self.all.records.get(&offset) else {
            letter.fate = Fate::Absent;
            return Ok(());
        };

        if letter.matches(&found.get()) && self.committed.move_to(admin, &letter.origin, offset, true).await?
        {
            letter.fate =
                if self.committed.records.contains_key(&offset) { Fate::Valid } else { Fate::Aborted };
            letter.original = Some(found.clone());
        }
        Ok(())
    }
}

impl Window {
    /// Returns whether `offset` is within the log.
    async fn move_to(
        &mut self,
        admin: &Admin,
        name: &TopicPartition,
        offset: i64,
        reads_committed: bool,
    ) -> Result<bool> {
        if self.covered.as_ref().is_some_and(|(known, offsets)| known == name && offsets.contains(&offset)) {
            return Ok(true);
        }

        for _ in 0..READS_MAX {
            let read = if reads_committed {
                admin.read_committed_batches(name, offset).await
            } else {
                admin.read_batches(name, offset).await
            };
            let (records, end) = match read {
                Err(error) if error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) => return Ok(false),
                read => read?,
            };
            if offset < end {
                self.records =
                    records.iter().map(|record| (record.offset(), record.detach())).collect_ordered();
                self.covered = Some((name.clone(), offset..end));
                return Ok(true);
            }

            if offset >= admin.offsets([name.clone()], Position::End).await?.one()? {
                return Ok(false);
            }
            tokio::time::sleep(READ_PAUSE).await;
        }

        let cause =
            if reads_committed { "a transaction is still open" } else { "its leader returns no records" };
        bail!("cannot read offset {offset} of {name}, because {cause}; run the command again later")
    }
}
