//! Decides how much space to prefill with zeros ahead of the log end.
//!
//! If the flushed bytes lie within the existing file, a flush writes only those bytes. If the file has grown,
//! it must write the inode too (`docs/adr/0002-group-commit.md` has the measurements). Prefilling writes
//! every byte twice, so it only pays off for small flushes of individual files that a caller waits for. The
//! caller counts such flushes.
//!
//! This module does no I/O. The log writes the zeros and truncates the unused ones when it closes the
//! segment.
//!
//! Kafka's tools treat a batch length of zero as corruption, and a length that exceeds the file as the end of
//! the file. The prefilled space therefore starts with [`END_MARK`], which each append moves forward.
//!
//! **Invariants:** zeros are only written past the end of the file or over other zeros. They are removed when
//! the segment rolls and at a clean shutdown, so a closed segment ends with its last batch (see
//! `log/tests/prefill.rs`).

/// The largest prefill window. One flush per window writes the zeros and takes about 0.1 ms longer. With 1
/// KiB appends, that is one flush in 240, which does not affect the p99 latency. A 64 KiB window did affect
/// it, and a 1 MiB window gained nothing and made that one flush slow.
const WINDOW_BYTES_MAX: u32 = 256 << 10;
/// Above this average flush size, writing the bytes twice costs more than writing the inode.
const FLUSH_BYTES_MAX: u64 = 32 << 10;
/// The number of flushes needed to predict the workload.
const FLUSHES_MIN: u64 = 2;

/// The start of a batch header with base offset 0 and a length of 2 GiB.
pub(crate) const END_MARK: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff];

/// The prefilled space after the last batch of an active segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefill {
    /// The end of the last window. The file may be shorter if writing the zeros failed, and that is not
    /// retried until the log reaches this position.
    end: u32,
    /// The position up to which the zeros have actually been written.
    written_end: u32,
    /// The segment size and the flush count at the time when the last window was chosen.
    decided_at: u32,
    flushes: u64,
}

impl Prefill {
    /// Creates the state for a file that ends with its last batch. `flushes` is the current flush count.
    pub(crate) fn new(size: u32, flushes: u64) -> Self {
        Self { end: size, written_end: size, decided_at: size, flushes }
    }

    /// Returns the number of zeros to write after batches that end at `size`. `flushes` is the current flush
    /// count.
    ///
    /// The window is twice the number of bytes appended since the last window, so a log that grows slowly
    /// gets a small one. It never extends past the maximum segment size.
    pub(crate) fn window(&mut self, size: u32, flushes: u64, segment_bytes: u32) -> u32 {
        let new_flushes = flushes.saturating_sub(self.flushes);
        if size < self.end || new_flushes < FLUSHES_MIN {
            return 0;
        }
        let bytes = size.saturating_sub(self.decided_at);
        self.decided_at = size;
        self.flushes = flushes;
        self.end = size;
        if u64::from(bytes) / new_flushes > FLUSH_BYTES_MAX {
            return 0;
        }
        let capacity_left = segment_bytes.saturating_sub(size);
        let window = bytes.saturating_mul(2).min(WINDOW_BYTES_MAX).min(capacity_left);
        self.end = size + window;
        window
    }

    /// Records that the last window has been written to the file.
    pub(crate) fn mark_written(&mut self) {
        self.written_end = self.end;
    }

    /// Returns whether [`END_MARK`] fits into the prefilled space after batches that end at `size`. The mark
    /// must not need additional disk space, because the disk may be full.
    pub(crate) fn fits_end_mark(&self, size: u32) -> bool {
        self.written_end.saturating_sub(size) as usize >= END_MARK.len()
    }

    /// Returns whether the file may extend past its batches, which end at `size`.
    pub(crate) fn extends_past(&self, size: u32) -> bool {
        self.end > size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u32 = 1 << 10;

    /// Simulates `count` appends of `bytes` that are each flushed separately, and returns the non-empty
    /// windows.
    fn windows(bytes: u32, count: u32, segment_bytes: u32) -> Vec<u32> {
        let mut prefill = Prefill::new(0, 0);
        let window = |index: u32| prefill.window((index + 1) * bytes, u64::from(index), segment_bytes);
        (0..count).map(window).filter(|window| *window > 0).collect()
    }

    #[test]
    fn the_window_grows_with_the_log_up_to_its_limit() {
        let sizes = windows(KIB, 2_000, u32::MAX);
        assert_eq!(sizes[..3], [6 * KIB, 12 * KIB, 24 * KIB]);
        assert!(sizes[6..].iter().all(|window| *window == WINDOW_BYTES_MAX), "{sizes:?}");
        assert!(sizes.len() > 10, "{sizes:?}");
    }

    #[test]
    fn large_flushes_and_unflushed_appends_are_not_prefilled() {
        assert!(windows(40 * KIB, 100, u32::MAX).is_empty());
        let mut prefill = Prefill::new(0, 7);
        assert!((1..100).all(|index| prefill.window(index * KIB, 7, u32::MAX) == 0), "there were no flushes");
        assert!(!prefill.extends_past(99 * KIB));
    }

    #[test]
    fn no_prefill_past_the_segment_size_or_while_prefilled_space_remains() {
        let mut prefill = Prefill::new(0, 0);
        assert_eq!(prefill.window(2 * KIB, 2, 5 * KIB), 3 * KIB);
        assert_eq!(prefill.window(4 * KIB, 9, 5 * KIB), 0, "prefilled space remains");
        assert!(prefill.extends_past(4 * KIB));
        assert_eq!(prefill.window(5 * KIB, 10, 5 * KIB), 0, "the segment is full");
        assert!(!prefill.extends_past(5 * KIB));
        assert_eq!(prefill.window(6 * KIB, 20, 5 * KIB), 0, "one batch may be larger than a segment");
    }
}
