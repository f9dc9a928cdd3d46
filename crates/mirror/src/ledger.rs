//! Follows the transactions in one partition's batches, to tell which records are not committed at some offset. This module is pure.

use std::collections::BTreeMap;

use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchSlice, RecordIter};
use serde::{Deserialize, Serialize};

/// The key of a marker that aborts a transaction.
const ABORT_KEY: &[u8] = &[0; 4];

/// The transactions up to the last batch that was seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// Whether there has been any.
    pub has_transactions: bool,
    /// The batches of the transactions that have not ended, by producer.
    pub open: BTreeMap<i64, Vec<Span>>,
    /// The batches that were seen before their transaction turned out to be aborted.
    pub aborted: Vec<Span>,
}

/// Consecutive batches of one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Span {
    /// The first offset.
    pub start: i64,
    /// The offset after the last one.
    pub end: i64,
}

/// A batch that belongs to a transaction.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are those of the batch")]
pub enum Event {
    Records { producer: i64, span: Span },
    Marker { producer: i64, is_abort: bool },
}

/// Offsets whose batches are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uncommitted(Vec<Span>);

impl Event {
    pub(crate) fn of(batch: &BatchSlice<'_>) -> Option<Self> {
        let header = &batch.header;
        let producer = header.attributes.is_transactional().then_some(header.producer_id.0)?;
        if !header.attributes.is_control() {
            return Some(Self::Records {
                producer,
                span: Span { start: header.base_offset.0, end: header.next_offset().0 },
            });
        }

        let record = RecordIter::new(header, &batch.bytes[BATCH_HEADER_BYTES..]).next().and_then(Result::ok);
        Some(Self::Marker { producer, is_abort: record.is_some_and(|record| record.key == Some(ABORT_KEY)) })
    }
}

impl Ledger {
    /// Takes in the next batch.
    pub fn apply(&mut self, event: Event) {
        self.has_transactions = true;
        match event {
            Event::Records { producer, span } => {
                let spans = self.open.entry(producer).or_default();
                match spans.last_mut() {
                    Some(last) if last.end == span.start => last.end = span.end,
                    _ => spans.push(span),
                }
            }
            Event::Marker { producer, is_abort } => {
                self.aborted.extend(self.open.remove(&producer).filter(|_| is_abort).unwrap_or_default());
            }
        }
    }

    /// Forgets the batches before `start`.
    pub fn trim(&mut self, start: i64) {
        for spans in self.open.values_mut().chain([&mut self.aborted]) {
            spans.retain(|span| span.end > start);
        }
        self.open.retain(|_, spans| !spans.is_empty());
    }

    /// Returns the batches that are open or aborted.
    #[must_use]
    pub fn uncommitted(&self) -> Uncommitted {
        let mut spans = Vec::from_iter(self.open.values().flatten().chain(&self.aborted).copied());
        spans.sort_unstable();
        Uncommitted(spans)
    }

    /// Returns the number of offsets that open transactions have.
    #[must_use]
    pub fn open_count(&self) -> i64 {
        count(self.open.values().flatten())
    }
}

fn count<'a>(spans: impl Iterator<Item = &'a Span>) -> i64 {
    spans.map(|span| span.end.saturating_sub(span.start)).fold(0, i64::saturating_add)
}

impl Uncommitted {
    pub(crate) fn count(&self) -> i64 {
        count(self.0.iter())
    }

    /// Returns whether a batch of a copy is among them. It can begin before its original, so its last offset decides.
    #[must_use]
    pub fn contains(&self, batch: &BatchSlice<'_>) -> bool {
        let last = batch.header.last_offset().0;
        self.first_from(last) == Some(last)
    }

    /// Returns the first of the offsets that is at least `offset`.
    #[must_use]
    pub fn first_from(&self, offset: i64) -> Option<i64> {
        Some(self.0.get(self.0.partition_point(|span| span.end <= offset))?.start.max(offset))
    }
}
