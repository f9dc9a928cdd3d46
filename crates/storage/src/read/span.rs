//! The batches that hold some offsets, each known by its header: for share groups, which hand out offsets and not bytes.
//!
//! Limits, checks and cold reads are those of a fetch ([`super::plan`]). The index says beforehand where the last offset
//! lies, so that one record costs one batch, however much room the request has. What it deliberately does not do: decode
//! records, or copy a region that is worth sending from its file.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use klamm_host::OutPart;
use klamm_log::FileRegion;
use klamm_log::disk::Patience;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchHeader, LOG_OVERHEAD_BYTES, MAGIC_V2};

use super::buffers::ReadBuffers;
use super::plan::{self, COPY_BYTES_MAX, FetchKey, FetchWanted, Isolation, ReadLimits, ReadResult};
use crate::partition::Partition;
use crate::partition::registry::TopicIndex;

/// Behind a batch below this size headers are read many at once: a system call costs more than copying it.
const SMALL_BATCH_BYTES: u32 = 2 * 1024;
const READ_AHEAD_BYTES: u32 = 32 * 1024;
/// What is read where the index cannot say how much is needed.
const BLIND_BYTES: u64 = 1024 * 1024;
/// Where every format has its number.
const MAGIC_AT: usize = 16;

/// What is wanted of a partition that is led here.
#[derive(Clone)]
pub struct SpanWanted {
    /// Of which.
    pub partition: Arc<Partition>,
    /// Not empty.
    pub offsets: Range<Offset>,
    /// With topic ids. The first batch comes whole in any case.
    pub limits: ReadLimits,
}

/// Whole batches that follow each other in one segment.
pub struct Span {
    /// At least one.
    pub batches: Vec<SpanBatch>,
    region: FileRegion,
    bytes: Option<Bytes>,
}

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanBatch {
    /// From its base offset to behind its last one.
    pub offsets: Range<Offset>,
    /// Its bytes within the span.
    pub place: Range<u32>,
    /// It is a transaction's marker.
    pub is_control: bool,
    /// Its transaction was aborted; known only to who reads committed records.
    pub is_aborted: bool,
}

/// `None` where the log has nothing from there on.
pub type SpanRead = Result<Option<Span>, ErrorCode>;

impl SpanWanted {
    /// Reads what lies in memory; `None` if it takes [`SpanWanted::read_from_disk`].
    pub fn read(&self, index: &TopicIndex) -> Option<SpanRead> {
        let result = self.plan(index, self.needed_bytes(Patience::OnlyMemory)?);
        result.from_disk.is_empty().then(|| self.scan(result))
    }

    /// Blocks.
    pub fn read_from_disk(&self, index: &TopicIndex, buffers: &Arc<ReadBuffers>) -> SpanRead {
        let result = self.plan(index, self.needed_bytes(Patience::Waits).unwrap_or(BLIND_BYTES));
        self.scan(plan::read_from_disk(buffers, result, self.limits.isolation))
    }

    /// `None` if the index cannot tell.
    fn needed_bytes(&self, patience: Patience) -> Option<u64> {
        let view = &self.partition.view;
        let up_to = self.limits.isolation.limit(&view.limits());
        if self.offsets.end >= up_to.offset {
            return Some(u64::MAX);
        }
        let batch_at = |offset| view.read_as(patience, offset, up_to, 0, true).ok();
        Some(match (batch_at(self.offsets.start)?, batch_at(self.offsets.end.plus(-1))?) {
            (Some(first), Some(last)) if first.segment_base == last.segment_base => {
                (last.position + u64::from(last.len_bytes)).saturating_sub(first.position)
            }
            _ => u64::MAX,
        })
    }

    fn plan(&self, index: &TopicIndex, needed_bytes: u64) -> ReadResult {
        let of = &self.partition;
        let key = FetchKey { topic_id: of.topic_id, topic: of.topic.clone(), partition: of.index };
        let want = FetchWanted {
            fetch_offset: self.offsets.start.0,
            bytes_max: i32::try_from(needed_bytes).unwrap_or(i32::MAX),
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            log_start_offset: -1,
        };
        plan::read_all(index, &[(key, want)], self.limits)
    }

    fn scan(&self, mut result: ReadResult) -> SpanRead {
        let read = result.partitions.pop().expect("one was asked for");
        ErrorCode::check(read.error.code())?;
        let Some(region) = read.region else { return Ok(None) };
        let mut span = Span { batches: Vec::new(), region, bytes: read.bytes };
        span.find_batches(&self.offsets, read.aborted.unwrap_or_default()).map_err(|error| {
            tracing::error!(topic = %self.partition.topic, partition = %self.partition.index, %error, "cannot read");
            ErrorCode::KafkaStorageError
        })?;
        if span.batches.is_empty() { Err(ErrorCode::CorruptMessage) } else { Ok(Some(span)) }
    }
}

/// How many bytes a reader finds from `from` on; `u64::MAX` if they are so old that waiting for more makes no sense.
pub fn bytes_from(partition: &Partition, from: Offset, isolation: Isolation) -> u64 {
    let up_to = isolation.limit(&partition.view.limits());
    match partition.view.read_as(Patience::OnlyMemory, from, up_to, u32::MAX, true) {
        Ok(None) => 0,
        Ok(Some(region)) if region.segment_base == up_to.segment_base => region.len_bytes.into(),
        Ok(Some(_)) | Err(_) => u64::MAX,
    }
}

impl Span {
    /// The batches that overlap `offsets`, ready to be sent, and their size in bytes.
    pub fn cut_to(self, offsets: &Range<Offset>) -> (OutPart, u32) {
        let mut kept =
            self.batches.iter().filter(|it| it.offsets.start < offsets.end && offsets.start < it.offsets.end);
        let first = kept.next().map_or(0..0, |batch| batch.place.clone());
        let place = first.start..kept.next_back().map_or(first.end, |batch| batch.place.end);
        let part = match &self.bytes {
            Some(bytes) => OutPart::Bytes(bytes.slice(place.start as usize..place.end as usize)),
            None => OutPart::File(self.part(&place)),
        };
        (part, place.end - place.start)
    }

    fn part(&self, place: &Range<u32>) -> FileRegion {
        let mut part = self.region.clone();
        part.position += u64::from(place.start);
        part.len_bytes = place.end - place.start;
        part
    }

    /// `aborted` has producers with the first offsets of their aborted transactions.
    fn find_batches(&mut self, wanted: &Range<Offset>, mut aborted: Vec<(i64, i64)>) -> io::Result<()> {
        let len_bytes = self.region.len_bytes;
        if self.bytes.is_none() && len_bytes <= COPY_BYTES_MAX {
            self.bytes = Some(self.region.read()?.into());
        }
        let (mut held_at, mut held) = (0, self.bytes.clone().unwrap_or_default());
        let (mut at, mut next, mut is_small) = (0, wanted.start, false);
        while at < len_bytes && next < wanted.end {
            let header_end = len_bytes.min(at + BATCH_HEADER_BYTES as u32);
            if (header_end - held_at) as usize > held.len() {
                let end = if is_small { len_bytes.min(at + READ_AHEAD_BYTES) } else { header_end };
                (held_at, held) = (at, self.part(&(at..end)).read()?.into());
            }
            let batch = batch_of(&held[(at - held_at) as usize..], at, next, &mut aborted);
            // The last one may be cut.
            let Some(batch) = batch.filter(|batch| batch.place.end <= len_bytes) else { break };
            (is_small, at, next) =
                (batch.place.end - at < SMALL_BATCH_BYTES, batch.place.end, batch.offsets.end);
            self.batches.push(batch);
        }
        Ok(())
    }
}

/// The batch that `head` begins with, which lies `at` bytes into its span and behind the offsets below `next`.
fn batch_of(head: &[u8], at: u32, next: Offset, aborted: &mut Vec<(i64, i64)>) -> Option<SpanBatch> {
    let (offset, rest) = head.split_first_chunk()?;
    let place = at..(at + LOG_OVERHEAD_BYTES as u32).checked_add(u32::from_be_bytes(*rest.first_chunk()?))?;
    if head.get(MAGIC_AT)?.cast_signed() < MAGIC_V2 {
        // An entry from before Kafka 0.11 tells its last offset alone.
        let offsets = next..Offset(i64::from_be_bytes(*offset).checked_add(1)?);
        return Some(SpanBatch { offsets, place, is_control: false, is_aborted: false });
    }
    let header = BatchHeader::parse(head).ok()?;
    let is_its = |(producer, first): &(i64, i64)| {
        *producer == header.producer_id.0 && *first <= header.last_offset().0
    };
    let is_control = header.attributes.is_control();
    if is_control {
        aborted.retain(|transaction| !is_its(transaction));
    }
    let is_aborted = header.attributes.is_transactional() && aborted.iter().any(is_its);
    Some(SpanBatch { offsets: header.base_offset..header.next_offset(), place, is_control, is_aborted })
}
