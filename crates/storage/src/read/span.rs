//! Reads the batches that contain a range of offsets and parses their headers. Share groups need this because
//! they hand out offsets rather than bytes.
//!
//! Limits, verification and cold reads work as for a fetch ([`super::plan`]). The index is first used to
//! locate the last offset, so that reading one record costs one batch however large the request's byte budget
//! is. This module deliberately does not decode records, and does not copy a region that is large enough to
//! send from its file.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use klamm_host::OutPart;
use klamm_log::FileRegion;
use klamm_log::disk::BlockingMode;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchHeader, LOG_OVERHEAD_BYTES, MAGIC_V2};

use super::buffers::ReadBuffers;
use super::plan::{
    self, COPY_BYTES_MAX, FetchKey, FetchParams, Isolation, ReadLimits, ReadResult, RemoteRecords,
};
use crate::partition::Partition;
use crate::partition::registry::TopicIndex;

/// After a batch smaller than this, headers are read ahead in bulk, because a system call costs more than the
/// copy.
const SMALL_BATCH_BYTES: u32 = 2 * 1024;
const READ_AHEAD_BYTES: u32 = 32 * 1024;
/// The number of bytes to read when the index cannot determine how many are needed.
const FALLBACK_READ_BYTES: u64 = 1024 * 1024;
/// The position of the magic byte, which is the same in every message format.
const MAGIC_AT: usize = 16;

/// A request for a range of offsets from a partition that this node leads.
#[derive(Clone)]
pub struct SpanRequest {
    /// The partition to read.
    pub partition: Arc<Partition>,
    /// The offsets to read. The range must not be empty.
    pub offsets: Range<Offset>,
    /// The limits, which must use topic IDs. The first batch is always returned in full.
    pub limits: ReadLimits,
}

/// Complete, consecutive batches from one segment.
pub struct Span {
    /// The batches. There is at least one.
    pub batches: Vec<SpanBatch>,
    /// This is `None` for records from remote storage, which are always in `bytes`.
    region: Option<FileRegion>,
    bytes: Option<Bytes>,
}

/// A [`Span`] in memory.
pub struct SpanContents {
    /// The batches. There is at least one.
    pub batches: Vec<SpanBatch>,
    /// Their bytes.
    pub bytes: Bytes,
    /// Their position in the local segment file.
    pub position: u32,
}

/// One batch of a [`Span`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanBatch {
    /// The batch's offsets, from its base offset to one past its last offset.
    pub offsets: Range<Offset>,
    /// The batch's byte range within the span.
    pub byte_range: Range<u32>,
    /// True if the batch is a transaction marker.
    pub is_control: bool,
    /// True if the batch's transaction was aborted. This is known only for `read_committed`.
    pub is_aborted: bool,
}

/// The result of reading a span. It is `None` if the log has no records at or after the first offset.
pub type SpanRead = Result<Option<Span>, ErrorCode>;

impl SpanRequest {
    /// Reads the span from memory. Returns `None` if [`SpanRequest::read_from_disk`] is needed.
    pub fn read(&self, index: &TopicIndex) -> Option<SpanRead> {
        let result = self.plan(index, self.needed_bytes(BlockingMode::NonBlocking)?);
        result.from_disk.is_empty().then(|| self.scan(result))
    }

    /// Reads the span, from disk if necessary. This blocks.
    pub fn read_from_disk(&self, index: &TopicIndex, buffers: &Arc<ReadBuffers>) -> SpanRead {
        let result =
            self.plan(index, self.needed_bytes(BlockingMode::Blocking).unwrap_or(FALLBACK_READ_BYTES));
        self.scan(plan::read_from_disk(buffers, result, self.limits.isolation))
    }

    /// Returns the number of bytes that cover the offsets, or `None` if the index lookup fails.
    fn needed_bytes(&self, blocking_mode: BlockingMode) -> Option<u64> {
        let view = &self.partition.view;
        let up_to = self.limits.isolation.limit(&view.limits());
        if self.offsets.end >= up_to.offset || view.is_tiered() && self.offsets.start < view.local_start() {
            return Some(u64::MAX);
        }
        let batch_at = |offset| view.read_with_mode(blocking_mode, offset, up_to, 0, true).ok();
        Some(match (batch_at(self.offsets.start)?, batch_at(self.offsets.end.plus(-1))?) {
            (Some(first), Some(last)) if first.segment_base == last.segment_base => {
                (last.position + u64::from(last.len_bytes)).saturating_sub(first.position)
            }
            _ => u64::MAX,
        })
    }

    fn plan(&self, index: &TopicIndex, needed_bytes: u64) -> ReadResult {
        let partition = &self.partition;
        let key = FetchKey {
            topic_id: partition.topic_id,
            topic: partition.topic.clone(),
            partition: partition.index,
        };
        let params = FetchParams {
            fetch_offset: self.offsets.start.0,
            bytes_max: i32::try_from(needed_bytes).unwrap_or(i32::MAX),
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            log_start_offset: -1,
            omits_records: false,
        };
        plan::read_all(index, &[(key, params)], self.limits)
    }

    fn scan(&self, mut result: ReadResult) -> SpanRead {
        let read = result.partitions.pop().expect("one partition was requested");
        ErrorCode::check(read.error.code())?;
        let Some(region) = read.region else { return Ok(None) };
        let len_bytes = region.len_bytes;
        self.with_batches(
            Span { batches: Vec::new(), region: Some(region), bytes: read.bytes },
            len_bytes,
            read.aborted,
        )
    }

    /// Returns the span in records from remote storage, after a read has failed with `OFFSET_MOVED_TO_TIERED_STORAGE`.
    pub fn scan_remote(&self, RemoteRecords { bytes, aborted, .. }: RemoteRecords) -> SpanRead {
        let len_bytes = bytes.len() as u32;
        self.with_batches(Span { batches: Vec::new(), region: None, bytes: Some(bytes) }, len_bytes, aborted)
    }

    fn with_batches(&self, mut span: Span, len_bytes: u32, aborted: Option<Vec<(i64, i64)>>) -> SpanRead {
        span.find_batches(&self.offsets, len_bytes, aborted.unwrap_or_default()).map_err(|error| {
            tracing::error!(topic = %self.partition.topic, partition = %self.partition.index, %error, "cannot read the partition");
            ErrorCode::KafkaStorageError
        })?;
        if span.batches.is_empty() { Err(ErrorCode::CorruptMessage) } else { Ok(Some(span)) }
    }
}

/// Returns the number of readable bytes starting at `from`, or `u64::MAX` if they are so old that there is no
/// point in waiting for more.
pub fn bytes_from(partition: &Partition, from: Offset, isolation: Isolation) -> u64 {
    let up_to = isolation.limit(&partition.view.limits());
    match partition.view.read_with_mode(BlockingMode::NonBlocking, from, up_to, u32::MAX, true) {
        Ok(None) => 0,
        Ok(Some(region)) if region.segment_base == up_to.segment_base => region.len_bytes.into(),
        Ok(Some(_)) | Err(_) => u64::MAX,
    }
}

impl Span {
    /// Reads the batches into memory. This blocks.
    pub fn into_contents(self) -> io::Result<SpanContents> {
        let len_bytes = self.batches.last().map_or(0, |batch| batch.byte_range.end);
        let bytes = match &self.bytes {
            Some(bytes) => bytes.slice(..len_bytes as usize),
            None => self.subregion(&(0..len_bytes)).read()?.into(),
        };
        let position = self.region.map_or(0, |region| region.position as u32);
        Ok(SpanContents { batches: self.batches, bytes, position })
    }

    /// Returns the batches that overlap `offsets`, ready to be sent, and their size in bytes.
    pub fn slice_to(self, offsets: &Range<Offset>) -> (OutPart, u32) {
        let mut kept = self
            .batches
            .iter()
            .filter(|batch| batch.offsets.start < offsets.end && offsets.start < batch.offsets.end);
        let first = kept.next().map_or(0..0, |batch| batch.byte_range.clone());
        let byte_range = first.start..kept.next_back().map_or(first.end, |batch| batch.byte_range.end);
        let part = match &self.bytes {
            Some(bytes) => OutPart::Bytes(bytes.slice(byte_range.start as usize..byte_range.end as usize)),
            None => OutPart::File(self.subregion(&byte_range)),
        };
        (part, byte_range.end - byte_range.start)
    }

    fn subregion(&self, byte_range: &Range<u32>) -> FileRegion {
        let mut part = self.region.clone().expect("a span that is not in memory has a region");
        part.position += u64::from(byte_range.start);
        part.len_bytes = byte_range.end - byte_range.start;
        part
    }

    /// Parses the batch headers. `aborted` lists aborted transactions as (producer ID, first offset).
    fn find_batches(
        &mut self,
        offsets: &Range<Offset>,
        len_bytes: u32,
        mut aborted: Vec<(i64, i64)>,
    ) -> io::Result<()> {
        if self.bytes.is_none() && len_bytes <= COPY_BYTES_MAX {
            self.bytes = Some(self.subregion(&(0..len_bytes)).read()?.into());
        }

        let mut buffer_start = 0;
        let mut buffer = self.bytes.clone().unwrap_or_default();
        let mut at = 0;
        let mut next = offsets.start;
        let mut is_small = false;
        while at < len_bytes && next < offsets.end {
            let header_end = len_bytes.min(at + BATCH_HEADER_BYTES as u32);
            if (header_end - buffer_start) as usize > buffer.len() {
                let end = if is_small { len_bytes.min(at + READ_AHEAD_BYTES) } else { header_end };
                buffer = self.subregion(&(at..end)).read()?.into();
                buffer_start = at;
            }

            let batch = parse_batch(&buffer[(at - buffer_start) as usize..], at, next, &mut aborted);
            // The last batch may be incomplete.
            let Some(batch) = batch.filter(|batch| batch.byte_range.end <= len_bytes) else { break };

            is_small = batch.byte_range.end - at < SMALL_BATCH_BYTES;
            at = batch.byte_range.end;
            next = batch.offsets.end;
            self.batches.push(batch);
        }
        Ok(())
    }
}

/// Parses the batch at the start of `head`. It is `at` bytes into its span, and `next` is the offset after
/// the previous batch.
fn parse_batch(head: &[u8], at: u32, next: Offset, aborted: &mut Vec<(i64, i64)>) -> Option<SpanBatch> {
    let (offset, rest) = head.split_first_chunk()?;
    let byte_range =
        at..(at + LOG_OVERHEAD_BYTES as u32).checked_add(u32::from_be_bytes(*rest.first_chunk()?))?;
    if head.get(MAGIC_AT)?.cast_signed() < MAGIC_V2 {
        // A message from before Kafka 0.11 stores only its last offset.
        let offsets = next..Offset(i64::from_be_bytes(*offset).checked_add(1)?);
        return Some(SpanBatch { offsets, byte_range, is_control: false, is_aborted: false });
    }
    let header = BatchHeader::parse(head).ok()?;
    let matches_batch = |(producer, first): &(i64, i64)| {
        *producer == header.producer_id.0 && *first <= header.last_offset().0
    };
    let is_control = header.attributes.is_control();
    if is_control {
        aborted.retain(|transaction| !matches_batch(transaction));
    }
    let is_aborted = header.attributes.is_transactional() && aborted.iter().any(matches_batch);
    Some(SpanBatch { offsets: header.base_offset..header.next_offset(), byte_range, is_control, is_aborted })
}
