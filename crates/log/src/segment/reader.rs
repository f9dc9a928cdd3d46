//! Reads batches from a segment file, and marks as unchecked what the kernel may load from the disk because of that.
//!
//! A read that misses the page cache starts readahead, which can go on to the end of the file without another miss. Any later
//! part that is not cached must therefore be verified before it is served. The parts that are still cached need not be, but
//! they can be told apart only before readahead starts.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use super::checked::{UNIT_BYTES, overlapping_units};
use super::file::SegmentFile;
use crate::disk::{BlockingMode, DiskFile, ReadAt, Residency};

/// Verifying this much of the end of a file again costs less than asking the kernel before every read there.
const SHORT_REST_BYTES: u32 = 256 << 10;
/// The most ranges that one miss asks the kernel about. Whatever is left then counts as evicted.
const QUERIES_MAX: usize = 256;

pub(crate) struct SegmentReader<'a> {
    pub(super) file: &'a SegmentFile,
    pub(super) handle: Arc<dyn DiskFile>,
    pub(super) size_bytes: u32,
    pub(super) blocking_mode: BlockingMode,
}

impl ReadAt for SegmentReader<'_> {
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        let start = u32::try_from(position).unwrap_or(u32::MAX);
        let end = u32::try_from(position + buf.len() as u64).unwrap_or(u32::MAX);
        let has_long_rest = self.size_bytes.saturating_sub(end) > SHORT_REST_BYTES;
        // This is false if the kernel reports no cached pages at all, as on overlayfs.
        let has_cached_end = || self.residency(self.size_bytes - 1..self.size_bytes) == Residency::Hot;

        let is_in_gap = has_long_rest && self.residency(start..end) == Residency::Cold && has_cached_end();
        if !is_in_gap {
            match self.handle.read_at_nonblocking(buf, position) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return read,
            }
        }

        // Pages that are on their way from the disk count as cached. The miss that started their readahead has marked them.
        let is_known =
            is_in_gap || has_long_rest && !self.file.checked.covers(start, end) && has_cached_end();
        let rest = overlapping_units(start, self.size_bytes);
        if !is_known {
            self.file.checked.clear(rest);
        } else if self.blocking_mode == BlockingMode::Blocking {
            self.clear_evicted(rest);
        }

        match self.blocking_mode {
            BlockingMode::Blocking => self.handle.read_at(buf, position),
            BlockingMode::NonBlocking => Err(ErrorKind::WouldBlock.into()),
        }
    }
}

impl SegmentReader<'_> {
    /// Marks those of `units` as unchecked that are not entirely in the page cache.
    fn clear_evicted(&self, units: Range<u32>) {
        let checked = &self.file.checked;
        let mut queries_left = QUERIES_MAX;
        let mut ranges = vec![units];
        while let Some(mut units) = ranges.pop() {
            let Some(first_checked) = units.clone().find(|unit| checked.has(*unit)) else { continue };
            units.start = first_checked;

            let bytes = units.start * UNIT_BYTES..units.end.saturating_mul(UNIT_BYTES).min(self.size_bytes);
            queries_left = queries_left.saturating_sub(1);
            if queries_left > 0 && self.residency(bytes) == Residency::Hot {
                continue;
            }
            if queries_left == 0 || units.len() == 1 {
                checked.clear(units);
            } else {
                let middle = units.start.midpoint(units.end);
                ranges.extend([middle..units.end, units.start..middle]);
            }
        }
    }

    fn residency(&self, bytes: Range<u32>) -> Residency {
        self.handle.residency(bytes.start.into(), bytes.len() as u64)
    }
}
