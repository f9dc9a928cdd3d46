//! Verifies batches that are read from disk before they are served.
//!
//! Data that this process wrote, or has verified since it last found the data cold, is not verified again
//! (see `segment/checked.rs`). Verification works on whole units of 64 KiB. Every batch that touches a unit
//! has its CRC checked, as well as the two fields that the CRC does not cover:
//!
//! - Offsets must increase. A corrupted base offset overlaps a neighbouring batch, unless compaction left a
//!   gap there.
//! - Leader epochs must match the leader epoch cache.
//!
//! A batch that fails is quarantined, from the position where it should start up to the next valid batch, and
//! reading continues after that range.
//!
//! This module deliberately does not repair anything or decide when to verify.
//! [`PartitionView::check_in_memory`] handles bytes that are in memory and only returns a boolean, while
//! [`PartitionView::read_checked`] may block on the disk.
//!
//! **Invariant:** data from the disk is verified before it is sent, and data that fails is neither served nor
//! truncated (see `log/tests/verify.rs` and `log/tests/damaged_files.rs`).
//! `docs/adr/0012-cold-reads-past-the-page-cache.md` lists what is left to the clients' own checks.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use klamm_protocol::ids::Offset;

use super::direct_io::{self, BufferedBytes, BufferedFile, BufferedRegion, ReadBuffer};
use super::view::PartitionView;
use crate::disk::{BlockingMode, ReadAt};
use crate::error::ReadError;
use crate::leader_epochs::LeaderEpochs;
use crate::limits::LogPosition;
use crate::quarantine::QuarantinedRange;
use crate::remnant;
use crate::segment::{
    Entry, FileRegion, LOOKUP_BUFFER_BYTES, Segment, SegmentFile, UNIT_BYTES, Walk, WalkError,
    overlapping_units,
};

/// The buffer holds two units, so that verifying one unit usually takes one read.
const BUFFER_BYTES: usize = 128 << 10;
/// The maximum number of attempts for a read that restarts because a range in its way was quarantined.
const ATTEMPTS_MAX: usize = 16;

/// A corrupt range that has just been found and has not been reported yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The segment's file.
    pub path: PathBuf,
    /// The corrupt range and its cause.
    pub range: QuarantinedRange,
}

/// A region whose bytes have been read and verified.
#[derive(Debug)]
pub struct CheckedRead {
    /// The location of the region in its file.
    pub region: FileRegion,
    /// The location of the region in the reader's [`ReadBuffer`], if it was read with direct I/O.
    pub buffer_range: Option<Range<usize>>,
}

/// The bounds that a segment's batches are checked against.
struct Bounds<'a> {
    /// The position after the last complete batch.
    limit: u32,
    /// The offset that follows at `limit`.
    next_offset: Offset,
    /// The base offset of the active segment.
    end_segment: Offset,
    epochs: &'a LeaderEpochs,
}

/// A batch that failed verification.
struct CorruptBatch {
    position: u32,
    /// The end position according to the batch's header, if the header can be read.
    end: Option<u32>,
    /// The offset that was expected at this position.
    expected: Offset,
    cause: String,
}

enum VerifyError {
    Io(io::Error),
    Corrupt(CorruptBatch),
}

impl PartitionView {
    /// Returns whether every batch that a reader of `region` depends on is intact. This never blocks on the
    /// disk: it returns `false` if any data that it needs around the region is cold.
    pub fn check_in_memory(&self, region: &FileRegion) -> bool {
        let (start, end) = region.examined_range();
        // A sequential reader has already verified the first units.
        let mut units = overlapping_units(start, end);
        units.start = units.clone().find(|unit| !region.file.checked.has(*unit)).unwrap_or(units.end);
        let is_verified = self.with_segment(region.segment_base, |segment, bounds| {
            let is_intact = Arc::ptr_eq(segment.file(), &region.file)
                && verify(segment, &byte_range(&units), bounds, VerifyMode::InMemory).is_ok();
            if is_intact {
                region.file.checked.set(units.clone());
            }
            is_intact
        });
        is_verified == Some(true)
    }

    /// Like [`PartitionView::read`], but reads and verifies every byte of the region, even if it has been
    /// verified before. Newly found corruption is added to `corruptions`. A corrupt range ends the region, or
    /// causes an error if it contains `from`.
    ///
    /// # Errors
    /// Fails like [`PartitionView::read`], and with [`ReadError::Quarantined`] if `from` cannot be served.
    pub fn read_checked(
        &self,
        from: Offset,
        up_to: LogPosition,
        max_bytes: u32,
        at_least_one: bool,
        corruptions: &mut Vec<Corruption>,
    ) -> Result<Option<FileRegion>, ReadError> {
        let read = self.read_and_verify(from, up_to, max_bytes, at_least_one, None, corruptions)?;
        Ok(read.map(|read| read.region))
    }

    /// Like [`PartitionView::read_checked`], but reads a cold region into `buffer` with direct I/O if
    /// possible. In that case the region is limited to the size of the buffer. A partial batch at the end of
    /// the region is not verified, because readers discard partial batches.
    ///
    /// # Errors
    /// See [`PartitionView::read_checked`].
    pub fn read_into(
        &self,
        from: Offset,
        up_to: LogPosition,
        max_bytes: u32,
        at_least_one: bool,
        buffer: &mut ReadBuffer,
        corruptions: &mut Vec<Corruption>,
    ) -> Result<Option<CheckedRead>, ReadError> {
        self.read_and_verify(from, up_to, max_bytes, at_least_one, Some(buffer), corruptions)
    }

    fn read_and_verify(
        &self,
        from: Offset,
        up_to: LogPosition,
        max_bytes: u32,
        at_least_one: bool,
        mut buffer: Option<&mut ReadBuffer>,
        corruptions: &mut Vec<Corruption>,
    ) -> Result<Option<CheckedRead>, ReadError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut read = self.read(from, up_to, max_bytes, at_least_one);
            let mut direct_read = None;
            let (file, segment_base, range) = match &mut read {
                Ok(Some(region)) => {
                    if let Some(buffer) = buffer.as_deref_mut() {
                        direct_read = self.try_direct_read(region, buffer);
                    }
                    let (start, end) = region.examined_range();
                    (Arc::clone(&region.file), region.segment_base, start..end)
                }
                // No batch starts where one should, so there is corruption at or before this position.
                Err(ReadError::Corrupt { path, position, .. }) => {
                    let at = u32::try_from(*position).unwrap_or(u32::MAX - 1);
                    let (_, segments) = self.load_consistent();
                    match segments.iter().find(|segment| segment.file().path() == path) {
                        Some(segment) => (Arc::clone(segment.file()), segment.base_offset(), at..at + 1),
                        None => return read.map(|_| None),
                    }
                }
                _ => return read.map(|_| None),
            };

            let corruptions_before = corruptions.len();
            let buffered = direct_read
                .as_ref()
                .zip(buffer.as_deref())
                .map(|(direct_read, buffer)| direct_read.buffered_bytes(buffer));
            let was_current =
                self.verify_and_quarantine(&file, segment_base, &range, buffered, corruptions)?;
            if was_current && corruptions.len() == corruptions_before {
                let buffer_range = direct_read.map(|direct_read| direct_read.region);
                return read.map(|region| region.map(|region| CheckedRead { region, buffer_range }));
            }

            // The next attempt reads through the page cache.
            if direct_read.is_some() {
                buffer = None;
            }
            if attempts == ATTEMPTS_MAX {
                return Err(ReadError::Truncated { offset: from });
            }
        }
    }

    fn try_direct_read(&self, region: &mut FileRegion, buffer: &mut ReadBuffer) -> Option<BufferedRegion> {
        self.with_segment(region.segment_base, |segment, bounds| {
            let is_active = segment.base_offset() == bounds.end_segment;
            if is_active { None } else { direct_io::read_region(segment, region, buffer) }
        })?
    }

    /// Reads and verifies a whole segment, and returns the ranges that must not be copied. This is for
    /// compaction, log moves and other code that reads data without a client request.
    ///
    /// # Errors
    /// Returns [`ReadError::Io`] if the segment cannot be read.
    pub fn check_segment(
        &self,
        segment: &Segment,
        corruptions: &mut Vec<Corruption>,
    ) -> Result<Vec<QuarantinedRange>, ReadError> {
        let _ = self.verify_and_quarantine(
            segment.file(),
            segment.base_offset(),
            &(0..segment.size_bytes()),
            None,
            corruptions,
        )?;
        Ok(segment.file().quarantined())
    }

    /// Verifies a range and quarantines the corrupt batches in it. Returns `false` if the segment with this
    /// file has been removed in the meantime, or if the `buffered` bytes fail verification.
    pub(crate) fn verify_and_quarantine(
        &self,
        file: &Arc<SegmentFile>,
        segment_base: Offset,
        range: &Range<u32>,
        buffered: Option<BufferedBytes<'_>>,
        corruptions: &mut Vec<Corruption>,
    ) -> Result<bool, ReadError> {
        let units = overlapping_units(range.start, range.end);
        let (range, mode) = match buffered {
            Some(buffered) => (range.clone(), VerifyMode::Buffered(buffered)),
            None => (byte_range(&units), VerifyMode::All),
        };

        let inspected = self.with_segment(segment_base, |segment, bounds| {
            if !Arc::ptr_eq(segment.file(), file) {
                return Ok(false);
            }

            loop {
                let read_error = |source| segment.read_error(source);
                match verify(segment, &range, bounds, mode) {
                    Ok(()) => break,
                    Err(VerifyError::Io(source)) => return Err(read_error(source)),
                    // The bytes may have been corrupted in transit, so a read through the page cache makes
                    // the final decision.
                    Err(VerifyError::Corrupt(_)) if buffered.is_some() => return Ok(false),
                    Err(VerifyError::Corrupt(batch)) => {
                        let range = find_corrupt_range(segment, batch, bounds).map_err(read_error)?;
                        if !self.is_current(segment) {
                            return Ok(false);
                        }

                        let path = segment.file().path().to_owned();
                        if !segment.file().quarantine.add(range.clone()) {
                            return Err(ReadError::Quarantined { path, range });
                        }
                        corruptions.push(Corruption { path, range });
                    }
                }
            }

            // Verifying the buffered bytes says nothing about the bytes that the page cache will hold.
            if buffered.is_none() {
                segment.file().checked.set(units.clone());
            }
            Ok(true)
        });
        inspected.unwrap_or(Ok(false))
    }

    fn with_segment<T>(&self, base: Offset, action: impl FnOnce(&Segment, &Bounds<'_>) -> T) -> Option<T> {
        let (limits, segments) = self.load_consistent();
        let index = segments.floor(base);
        let segment = segments.get(index).filter(|segment| segment.base_offset() == base)?;
        let next_offset = match segments.get(index + 1) {
            Some(next) if base != limits.end.segment_base => next.base_offset(),
            _ => limits.end.offset,
        };
        let epochs = self.leader_epochs();
        let limit = segment.limit_for(limits.end);
        let end_segment = limits.end.segment_base;
        Some(action(segment, &Bounds { limit, next_offset, end_segment, epochs: &epochs }))
    }
}

/// Which batches are verified and where their bytes come from.
#[derive(Clone, Copy)]
enum VerifyMode<'a> {
    /// Verify every batch, reading from the disk if necessary.
    All,
    /// Verify every batch, but fail if its bytes are not in memory.
    InMemory,
    /// Verify every batch that ends within the range, using bytes that have already been read.
    Buffered(BufferedBytes<'a>),
}

impl<'a> VerifyMode<'a> {
    fn blocking_mode(self) -> BlockingMode {
        match self {
            Self::All | Self::Buffered(_) => BlockingMode::Blocking,
            Self::InMemory => BlockingMode::NonBlocking,
        }
    }

    fn overlay(self, file: &'a dyn ReadAt) -> BufferedFile<'a> {
        match self {
            Self::Buffered(buffered) => buffered.overlay(file),
            Self::All | Self::InMemory => BufferedBytes::default().overlay(file),
        }
    }
}

/// Returns the byte range that `units` covers.
fn byte_range(units: &Range<u32>) -> Range<u32> {
    units.start.saturating_mul(UNIT_BYTES)..units.end.saturating_mul(UNIT_BYTES)
}

/// Verifies the batches that touch `range`. For buffered bytes, only the batches that end within it are
/// verified.
fn verify(
    segment: &Segment,
    range: &Range<u32>,
    bounds: &Bounds<'_>,
    mode: VerifyMode<'_>,
) -> Result<(), VerifyError> {
    let begin = range.start;
    let end = range.end.min(bounds.limit);
    let ranges = segment.file().quarantine.ranges().unwrap_or_default();
    let before = ranges.iter().rev().find(|range| range.position <= begin);
    let (mut at, mut expected) =
        find_scan_start(segment, begin, before, bounds, mode).map_err(VerifyError::Io)?;

    while at < end {
        let next = ranges.iter().find(|range| range.position >= at);
        let (limit, next_offset) =
            next.map_or((bounds.limit, bounds.next_offset), |range| (range.position, range.offset));
        let span = Span { at, expected, limit, next_offset, end };
        verify_span(segment, &span, bounds.epochs, mode, |entry| {
            let touched = entry.position.max(begin)..entry.end().min(end);
            match mode {
                VerifyMode::All | VerifyMode::InMemory => !touched.is_empty(),
                VerifyMode::Buffered(_) => !touched.is_empty() && entry.end() <= end,
            }
        })?;

        let Some(next) = next else { break };
        at = next.end_position;
        expected = next.end_offset;
    }
    Ok(())
}

/// Returns the position of a batch that starts at or before `begin`, and the lowest base offset that this
/// batch may have.
fn find_scan_start(
    segment: &Segment,
    begin: u32,
    before: Option<&QuarantinedRange>,
    bounds: &Bounds<'_>,
    mode: VerifyMode<'_>,
) -> io::Result<(u32, Offset)> {
    let fallback = before.map_or((0, segment.base_offset()), |range| (range.end_position, range.end_offset));
    let blocking_mode = mode.blocking_mode();
    let Some(hint) = segment.offset_index.floor_by_position(begin, blocking_mode)? else {
        return Ok(fallback);
    };
    if hint.position <= fallback.0 || hint.position >= bounds.limit {
        return Ok(fallback);
    }
    let mut buffer = [0; 64];
    let file = segment.reader(blocking_mode)?;
    let file = mode.overlay(&file);
    let mut walk = Walk::new(&file, u64::from(hint.position), u64::from(bounds.limit), &mut buffer);
    let last_offset = segment.base_offset().0 + i64::from(hint.relative_offset);
    Ok(match walk.next() {
        // The index and the header agree, which two independent bit flips would not cause by chance.
        Ok(Some(entry)) if entry.last_offset.0 == last_offset => (entry.position, entry.base_offset),
        Err(WalkError::Io { source, .. }) => return Err(source),
        _ => fallback,
    })
}

/// A run of batches with no quarantined range between them.
struct Span {
    at: u32,
    expected: Offset,
    limit: u32,
    /// The offset that follows at `limit`.
    next_offset: Offset,
    /// Batches that start at or after this position are not verified. Only the offset of the first one is
    /// used.
    end: u32,
}

fn verify_span(
    segment: &Segment,
    span: &Span,
    epochs: &LeaderEpochs,
    mode: VerifyMode<'_>,
    must_check: impl Fn(&Entry) -> bool,
) -> Result<(), VerifyError> {
    let file = segment.reader(mode.blocking_mode()).map_err(VerifyError::Io)?;
    let file = mode.overlay(&file);
    let len = (span.limit - span.at).min(span.end.saturating_sub(span.at).saturating_add(64)) as usize;
    let is_buffered = file.buffered_from(u64::from(span.at)).is_some();
    let mut buffer = vec![0; if is_buffered { LOOKUP_BUFFER_BYTES } else { len.clamp(64, BUFFER_BYTES) }];
    let mut walk = Walk::new(&file, u64::from(span.at), u64::from(span.limit), &mut buffer);

    let mut expected = span.expected;
    // The previous batch if there was an offset gap before it, and the offset that was expected instead.
    let mut after_gap: Option<(Entry, Offset)> = None;
    let out_of_order = |entry: &Entry, expected: Offset| {
        corrupt_batch(
            entry,
            expected,
            format!("the batch has base offset {}, but offset {expected} was expected", entry.base_offset),
        )
    };

    while after_gap.is_some() || walk.position() < u64::from(span.end) {
        let entry = match walk.next() {
            Ok(Some(entry)) => entry,
            Ok(None) => {
                return match after_gap {
                    Some((previous, expected)) if previous.next_offset() > span.next_offset => {
                        Err(out_of_order(&previous, expected))
                    }
                    _ => Ok(()),
                };
            }
            Err(WalkError::Io { source, .. }) => return Err(VerifyError::Io(source)),
            Err(WalkError::Torn { position } | WalkError::Invalid { position, .. })
                if position >= u64::from(span.end) =>
            {
                return Ok(());
            }
            Err(error) => return Err(unreadable(error, expected)),
        };

        // The previous batch's base offset is too high if the next batch is intact and does not start after
        // it.
        if let Some((previous, before)) = after_gap.take()
            && (before..previous.next_offset()).contains(&entry.base_offset)
            && walk.is_intact(&entry).map_err(VerifyError::Io)?
        {
            return Err(out_of_order(&previous, before));
        }
        if entry.position >= span.end {
            return Ok(());
        }

        if entry.base_offset < expected || entry.last_offset < entry.base_offset {
            return Err(out_of_order(&entry, expected));
        }

        if must_check(&entry) {
            if !walk.is_intact(&entry).map_err(VerifyError::Io)? {
                return Err(corrupt_batch(&entry, expected, "a wrong CRC".to_owned()));
            }
            check_epoch(&entry, epochs, expected)?;
        }

        if entry.base_offset > expected {
            after_gap = Some((entry, expected));
        }
        expected = entry.next_offset();
    }
    Ok(())
}

/// Compares a batch's leader epoch, which the CRC does not cover, with the epoch cache.
fn check_epoch(entry: &Entry, epochs: &LeaderEpochs, expected: Offset) -> Result<(), VerifyError> {
    // For a batch that contains the log start offset, the epoch cache only covers the end of the batch.
    let expected_epoch =
        epochs.epoch_for_offset(entry.base_offset).or_else(|| epochs.epoch_for_offset(entry.last_offset));

    if let (Some(header), Some(expected_epoch)) = (&entry.header, expected_epoch)
        && header.leader_epoch.0 != -1
        && header.leader_epoch != expected_epoch
    {
        let cause = format!(
            "the batch has leader epoch {}, but its offset belongs to epoch {expected_epoch}",
            header.leader_epoch
        );
        return Err(corrupt_batch(entry, expected, cause));
    }
    Ok(())
}

fn corrupt_batch(entry: &Entry, expected: Offset, cause: String) -> VerifyError {
    VerifyError::Corrupt(CorruptBatch { position: entry.position, end: Some(entry.end()), expected, cause })
}

fn unreadable(error: WalkError, expected: Offset) -> VerifyError {
    let (position, cause) = match error {
        WalkError::Io { source, .. } => return VerifyError::Io(source),
        WalkError::Torn { position } => (position, "an incomplete batch".to_owned()),
        WalkError::Invalid { position, reason } => (position, reason),
    };
    // A walk stays below its limit, which fits in a `u32`.
    let position = u32::try_from(position).unwrap_or(u32::MAX);
    VerifyError::Corrupt(CorruptBatch { position, end: None, expected, cause })
}

/// Returns the range to quarantine for a corrupt batch, which extends to the next valid batch.
fn find_corrupt_range(
    segment: &Segment,
    batch: CorruptBatch,
    bounds: &Bounds<'_>,
) -> io::Result<QuarantinedRange> {
    let CorruptBatch { position, end, expected, cause } = batch;
    let file = segment.reader(BlockingMode::Blocking)?;

    // Stop at the next quarantined range, so that known corrupt bytes are never treated as valid.
    let ranges = segment.file().quarantine.ranges().unwrap_or_default();
    let (limit, next_offset) = ranges
        .iter()
        .find(|range| range.position >= position)
        .map_or((bounds.limit, bounds.next_offset), |range| (range.position, range.offset));

    // Try the position that the corrupt batch's length points to, and search only if no valid batch starts
    // there.
    let follows = |entry: &Entry| entry.next_offset() <= next_offset;
    let next = match end {
        Some(end) if end == limit => None,
        Some(end) if end < limit => {
            remnant::valid_at(&file, u64::from(end), u64::from(limit), expected)?.filter(follows)
        }
        _ => None,
    };
    let next = match next {
        None if end != Some(limit) => {
            remnant::next_valid(&file, u64::from(position), u64::from(limit), expected)?.filter(follows)
        }
        next => next,
    };

    Ok(QuarantinedRange {
        position,
        end_position: next.map_or(limit, |entry| entry.position),
        offset: expected,
        end_offset: next.map_or(next_offset, |entry| entry.base_offset).max(expected),
        cause,
    })
}
