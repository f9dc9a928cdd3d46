//! Builds dead-letter records (KIP-1191): Kafka's six headers, plus the original key, value and headers if the group
//! is configured to copy them.
//!
//! If the original record is deleted, unreadable or too large for the topic, its dead letter contains only
//! the headers, which identify its position.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use klamm_coordinator::share_partition::{ArchiveReason, DeadLetters};
use klamm_log::ReadError;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BatchBuilder, BatchHeader, BatchRewriter, Record};
use klamm_protocol::schedule::is_timing_header;
use klamm_protocol::time::WallMs;
use klamm_storage::partition::registry::DECOMPRESSED_BYTES_MAX;

use crate::broker::share_partitions::partition::LiveSharePartition;

/// The result of [`PendingDeadLetters::into_batch`].
pub(super) struct DeadLetterBatch {
    pub(super) batch: Bytes,
    /// The dead letters that did not fit.
    pub(super) remaining: VecDeque<DeadLetters>,
    /// The offsets of the records that should have been copied, but whose dead letters contain only headers.
    pub(super) bare_offsets: Vec<Offset>,
}

/// Dead letters that are waiting to be written.
pub(super) struct PendingDeadLetters {
    pub(super) live: Arc<LiveSharePartition>,
    /// Never empty.
    pub(super) remaining: VecDeque<DeadLetters>,
    pub(super) copy_records: bool,
    /// The batch with the first record, if it is only in remote storage.
    pub(super) remote_batch: Option<Bytes>,
    pub(super) batch_bytes_max: usize,
    pub(super) now: WallMs,
}

impl PendingDeadLetters {
    /// Builds a batch that contains at least the first dead letter. Returns `None` if its record has just moved to remote
    /// storage, or awaits a repair. This blocks.
    pub(super) fn into_batch(mut self) -> Option<DeadLetterBatch> {
        let mut batch = BatchBuilder::new();
        let mut rewriter = BatchRewriter::new();
        let mut bare_offsets = Vec::new();

        'batch: while let Some(first) = self.next_offset() {
            let source = match self.source(first) {
                // The next batch of dead letters starts with this record.
                Err(ReadError::Tiered { .. } | ReadError::Hole(_)) => break,
                read => read.ok().flatten().and_then(|bytes| Some((BatchHeader::parse(&bytes).ok()?, bytes))),
            };
            let records = source
                .as_ref()
                .and_then(|(header, bytes)| rewriter.records(header, bytes, DECOMPRESSED_BYTES_MAX).ok());
            let mut records = records.into_iter().flatten().map_while(Result::ok).peekable();

            // Decompress the source batch once for each run of ascending offsets within it.
            let mut source_range =
                first..source.as_ref().map_or(first, |(header, _)| header.last_offset().max(first)).plus(1);
            while let Some(offset) = self.next_offset().filter(|offset| source_range.contains(offset)) {
                while records.next_if(|record| record.offset < offset).is_some() {}
                let record = records.next_if(|record| record.offset == offset);
                let Some(has_record) = self.push(&mut batch, record) else { break 'batch };
                if self.copy_records && !has_record {
                    bare_offsets.push(offset);
                }
                source_range.start = offset;
            }
        }

        (!batch.is_empty()).then(|| DeadLetterBatch {
            batch: batch.build(),
            remaining: self.remaining,
            bare_offsets,
        })
    }

    fn next_offset(&self) -> Option<Offset> {
        self.remaining.front().map(|letters| letters.offsets.start)
    }

    /// Reads the batch that contains `offset`.
    fn source(&mut self, offset: Offset) -> Result<Option<Bytes>, ReadError> {
        if self.remote_batch.is_some() || !self.copy_records {
            return Ok(self.remote_batch.take());
        }
        let view = &self.live.log.view;
        let region = view.read_checked(offset, view.limits().high_watermark, 0, true, &mut Vec::new())?;
        Ok(region.and_then(|region| region.read().ok()).map(Bytes::from))
    }

    /// Moves the next dead letter into `batch`, and returns whether it includes `record`. Returns `None` if
    /// the batch is full.
    fn push(&mut self, batch: &mut BatchBuilder, record: Option<Record<'_>>) -> Option<bool> {
        let DeadLetters { offsets, delivery_count, reason } = &mut self.remaining[0];
        // Consumers of dead letters distinguish the reasons by these exact texts.
        let message = match reason {
            ArchiveReason::Rejected => "Offset rejected by client.",
            _ => "Offset delivery count exceeded the threshold.",
        };
        let headers = [
            ("__dlq.errors.topic", &*self.live.log.topic),
            ("__dlq.errors.partition", &self.live.log.index.to_string()),
            ("__dlq.errors.offset", &offsets.start.to_string()),
            ("__dlq.errors.group", &self.live.key.group),
            ("__dlq.errors.delivery.count", &delivery_count.to_string()),
            ("__dlq.errors.message", message),
        ];
        let headers = headers.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())));

        let (key, value) = record.as_ref().map_or((None, None), |record| (record.key, record.value));
        // A producer must not forge a dead letter's origin, or delay it.
        let mut all_headers = Vec::new();
        for header in record.iter().flat_map(|record| record.headers) {
            if !header.0.starts_with(b"__dlq.errors.") && !is_timing_header(&header) {
                all_headers.push(header);
            }
        }
        all_headers.extend(headers);
        let fits = batch.size_bytes() + BatchBuilder::record_bytes_max(key, value, &all_headers)
            <= self.batch_bytes_max;
        if fits {
            batch.push(self.now.0, key, value, &all_headers);
        } else if batch.is_empty() {
            batch.push(self.now.0, None, None, &headers);
        } else {
            return None;
        }

        offsets.start = offsets.start.plus(1);
        self.remaining.pop_front_if(|letters| letters.offsets.is_empty());
        Some(fits && record.is_some())
    }
}
