//! Remembers where each output record came from until a broker has accepted or refused it.
//!
//! **Invariant:** Records are added in the order in which their causes were noted.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use klamm_client::Delivery;
use klamm_client::streams::refusal_of;

use crate::graph::{NodeId, Provenance};
use crate::handler::RefusedRecord;
use crate::record::{Record, RecordOrigin, SourceRecord, TaskId};

#[derive(Default)]
pub(super) struct Ledger {
    deliveries: VecDeque<(Delivery, Option<Cause>)>,
    inputs: VecDeque<Input>,
    /// The keys and values of `inputs`. They are copies, because a reference would keep a whole block of input alive.
    bytes: VecDeque<u8>,
    header_bytes: usize,
    /// How many inputs and bytes have been removed. Both are numbered from the ledger's creation.
    released_count: u64,
    released_bytes: u64,
}

/// The node that sent a record, and the number and the offset of the input that led to it.
#[derive(Clone, Copy)]
pub(super) struct Cause {
    pub(super) task: TaskId,
    pub(super) node: NodeId,
    input: Option<u64>,
    offset: i64,
}

/// A record that was not written. A changelog record and a dead letter have no cause.
pub(super) struct Refusal {
    pub(super) output: RefusedRecord,
    pub(super) error: klamm_client::Error,
    pub(super) cause: Option<Cause>,
}

/// The place of a key or value in the ledger's bytes, or `None` for null.
type Span = Option<Range<u64>>;

/// One input record, or a run of records of one partition whose content is not kept.
struct Input {
    origin: RecordOrigin,
    content: Option<Record<Span, Span>>,
}

impl Ledger {
    pub(super) fn size_bytes(&self) -> usize {
        self.deliveries.len() * size_of::<(Delivery, Option<Cause>)>()
            + self.inputs.len() * size_of::<Input>()
            + self.bytes.len()
            + self.header_bytes
    }

    pub(super) fn has_deliveries(&self) -> bool {
        !self.deliveries.is_empty()
    }

    /// Notes the cause of the next record. Consecutive records of one input share its copy.
    pub(super) fn note(&mut self, provenance: Provenance<'_>) -> Cause {
        let Provenance { task, node, origin, source } = provenance;
        let Some(origin) = origin else { return Cause { task, node, input: None, offset: -1 } };

        let covers_input = |last: &Input| {
            (last.origin.offset == origin.offset || source.is_none() && last.content.is_none())
                && last.origin.partition == origin.partition
        };
        if !self.inputs.back().is_some_and(covers_input) {
            self.header_bytes += source.map_or(0, |source| source.headers.size_bytes());
            let content = source.map(|source| Record {
                key: source.key.as_deref().map(|key| self.copy(key)),
                value: source.value.as_deref().map(|value| self.copy(value)),
                timestamp: source.timestamp,
                headers: source.headers.clone(),
            });
            self.inputs.push_back(Input { origin: origin.clone(), content });
        }
        Cause {
            task,
            node,
            input: Some(self.released_count + self.inputs.len() as u64 - 1),
            offset: origin.offset,
        }
    }

    pub(super) fn push(&mut self, delivery: Delivery, cause: Option<Cause>) {
        self.deliveries.push_back((delivery, cause));
    }

    /// Forgets the oldest records as far as they are settled, but stops at one that was refused, and returns it. Its
    /// input is available until the next call.
    pub(super) fn next_refusal(&mut self) -> Option<Refusal> {
        loop {
            let (delivery, cause) = self.deliveries.pop_front_if(|(delivery, _)| delivery.is_settled())?;
            self.release_before(cause.and_then(|cause| cause.input).unwrap_or(0));
            let Some((partition, refusal)) = refusal_of(&delivery) else { continue };

            let record = Record {
                key: refusal.key.clone(),
                value: refusal.value.clone(),
                timestamp: refusal.timestamp_ms,
                headers: refusal.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect(),
            };
            let output = RefusedRecord { topic: partition.topic.to_string(), record };
            return Some(Refusal { output, error: refusal.cause.clone(), cause });
        }
    }

    pub(super) fn input(&self, cause: Cause) -> (Option<RecordOrigin>, Option<SourceRecord>) {
        let Some(number) = cause.input else { return (None, None) };
        let input = &self.inputs[(number - self.released_count) as usize];
        let index = |position: u64| (position - self.released_bytes) as usize;
        let read = |span: &Range<u64>| {
            Bytes::from_iter(self.bytes.range(index(span.start)..index(span.end)).copied())
        };
        let source = input.content.as_ref().map(|content| Record {
            key: content.key.as_ref().map(read),
            value: content.value.as_ref().map(read),
            timestamp: content.timestamp,
            headers: content.headers.clone(),
        });
        (Some(RecordOrigin { offset: cause.offset, ..input.origin.clone() }), source)
    }

    /// Forgets all inputs if no record is waiting for a broker. The caller must not hold a cause.
    pub(super) fn release_unused(&mut self) {
        if self.deliveries.is_empty() {
            self.release_before(u64::MAX);
        }
    }

    fn release_before(&mut self, number: u64) {
        while self.released_count < number
            && let Some(input) = self.inputs.pop_front()
        {
            self.released_count += 1;
            let Some(content) = input.content else { continue };
            self.header_bytes -= content.headers.size_bytes();
            if let Some(last) = content.value.or(content.key) {
                self.bytes.drain(..(last.end - self.released_bytes) as usize);
                self.released_bytes = last.end;
            }
        }
    }

    fn copy(&mut self, bytes: &[u8]) -> Range<u64> {
        let start = self.released_bytes + self.bytes.len() as u64;
        self.bytes.extend(bytes);
        start..start + bytes.len() as u64
    }
}
