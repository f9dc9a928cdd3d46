//! Walks through the batches of a remote segment, and verifies them.
//!
//! A batch's checksum does not cover its base offset, and a wrong one would make a consumer skip records. Each batch is
//! therefore also compared with its neighbours. For that purpose, a walk starts at a batch before the requested offset.

use std::ops::Range;

use bytes::Bytes;
use klamm_log::tiered::{StoredBatch, position_before};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::BATCH_HEADER_BYTES;
use klamm_tiering::{IndexKind, Manifest};

use super::error::RemoteError;
use super::objects::SegmentObjects;

/// A larger size in a batch header is taken for corruption. Requests are limited to 100 MiB by default.
const BATCH_BYTES_MAX: usize = 256 << 20;

/// A position in a remote segment.
pub(super) struct Batches<'a> {
    objects: &'a SegmentObjects<'a>,
    manifest: &'a Manifest,
    /// The block that was used last, and its byte range.
    block: Bytes,
    block_range: Range<u32>,
    /// The batch at the position, or `None` at the end of the segment.
    current: Option<StoredBatch>,
}

impl<'a> Batches<'a> {
    /// Moves to the first batch that has an offset at or above `from`.
    pub(super) async fn seek(objects: &'a SegmentObjects<'a>, from: Offset) -> Result<Self, RemoteError> {
        let manifest = objects.manifest().await?;
        let base = objects.segment.offsets.start;
        let position = if from > base {
            position_before(&objects.index(IndexKind::Offset).await?, base, from)
        } else {
            0
        };
        let mut batches = Self { objects, manifest, block: Bytes::new(), block_range: 0..0, current: None };
        // The index is only a hint. If it is wrong, the search starts at the beginning.
        batches.current = match batches.header(position, base).await {
            Ok(Some(batch)) if batch.offsets().end <= from => Some(batch),
            Ok(_) | Err(RemoteError::Corrupt { .. }) => batches.header(0, base).await?,
            Err(error) => return Err(error),
        };
        while batches.current.is_some_and(|batch| batch.offsets().end <= from) {
            batches.skip().await?;
        }
        Ok(batches)
    }

    /// Returns the header of the batch at the position. It has not been verified.
    pub(super) fn peek(&self) -> Option<StoredBatch> {
        self.current
    }

    /// Returns the verified bytes of the batch that [`Self::peek`] has returned, and moves to the next one.
    pub(super) async fn take(&mut self, batch: StoredBatch) -> Result<Bytes, RemoteError> {
        let bytes = self.verified_bytes(batch).await?;
        self.current = self.header(batch.bytes().end, batch.offsets().end).await?;
        Ok(bytes)
    }

    /// Starts to load what follows the position.
    pub(super) fn read_ahead(&self) {
        if let Some(batch) = self.current {
            self.objects.read_ahead(self.manifest, batch.bytes().start);
        }
    }

    pub(super) fn corrupt(&self, position: u32, reason: impl std::fmt::Display) -> RemoteError {
        self.objects.corrupt(
            &self.objects.keys.log,
            format_args!("the batch at byte {position} is invalid ({reason})"),
        )
    }

    async fn skip(&mut self) -> Result<(), RemoteError> {
        let Some(batch) = self.current else { return Ok(()) };
        self.current = self.header(batch.bytes().end, batch.offsets().end).await?;
        // Compaction and mirrors leave gaps, but so does a header with a corrupt record count or length.
        let next_offset = self.current.map_or(self.objects.segment.offsets.end, |next| next.offsets().start);
        if next_offset > batch.offsets().end {
            self.verified_bytes(batch).await?;
        }
        Ok(())
    }

    async fn verified_bytes(&mut self, batch: StoredBatch) -> Result<Bytes, RemoteError> {
        let bytes = self.read(batch.bytes()).await?;
        if batch.is_intact(&bytes) {
            Ok(bytes)
        } else {
            Err(self.corrupt(batch.bytes().start, "a wrong CRC"))
        }
    }

    /// Parses the batch at `position`, whose offsets must start at or after `offset_min`.
    async fn header(
        &mut self,
        position: u32,
        offset_min: Offset,
    ) -> Result<Option<StoredBatch>, RemoteError> {
        let segment = &self.objects.segment;
        if position >= segment.size_bytes {
            return Ok(None);
        }
        let head = self.read(position..segment.size_bytes.min(position + BATCH_HEADER_BYTES as u32)).await?;
        let batch = StoredBatch::parse(&head, position, segment.size_bytes)
            .map_err(|reason| self.corrupt(position, reason))?;
        if batch.offsets().start < offset_min || batch.offsets().end > segment.offsets.end {
            return Err(self.corrupt(position, "its offsets are out of order"));
        }
        if batch.bytes().len() > BATCH_BYTES_MAX {
            return Err(self.corrupt(position, "it is too large"));
        }
        Ok(Some(batch))
    }

    /// Returns a byte range within the segment. It is copied only if it spans several blocks.
    async fn read(&mut self, mut range: Range<u32>) -> Result<Bytes, RemoteError> {
        let mut pieces = Vec::new();
        while !range.is_empty() {
            if !self.block_range.contains(&range.start) {
                let block = self.manifest.block_at(range.start).expect("the range is within the segment");
                self.block = self.objects.block(&block).await?;
                self.block_range = block.original;
            }
            let end = range.end.min(self.block_range.end);
            let within_block = |position: u32| (position - self.block_range.start) as usize;
            let piece = self.block.slice(within_block(range.start)..within_block(end));
            if pieces.is_empty() && end == range.end {
                return Ok(piece);
            }
            pieces.push(piece);
            range.start = end;
        }
        Ok(pieces.concat().into())
    }
}
