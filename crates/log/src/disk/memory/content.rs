//! The content of one file in two versions: the one that reads see and the one that is on the device.
//!
//! Between two flushes, the device may have written any of the changes, sector by sector and in any order.
//! The file length follows the changes in order, and a sector that was removed by truncation does not come
//! back with its old content.
//!
//! A failed flush loses the data that it should have written. Reads still return the data and a later flush
//! succeeds, but the data never reaches the device. Neither does data that is written to the same pages
//! again, because ext4 assumes that such a page is already allocated on the device until the page is evicted
//! or truncated.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use klamm_util::random::Rng;

/// The unit that a device writes atomically.
const SECTOR_BYTES: usize = 512;
/// The unit in which the page cache holds and evicts data.
pub(super) const PAGE_BYTES: usize = 4096;

#[derive(Clone, Default)]
pub(super) struct Content {
    bytes: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Change>,
    /// The end of the space that was allocated ahead, or 0.
    pub(super) allocated_end: u64,
    /// The pages that a failed flush lost but that are still in the page cache.
    lost_pages: BTreeSet<usize>,
    /// The number of write failures on the device. Each handle reports the latest failure once. A handle that
    /// is opened after the failure reports it only if no other handle has.
    failures: u64,
    is_failure_reported: bool,
}

#[derive(Clone)]
enum Change {
    Write {
        position: usize,
        bytes: Vec<u8>,
        /// Whether a failed flush dropped this write. The file gets the new length, but the bytes never reach
        /// the device.
        is_lost: bool,
    },
    SetLen(usize),
}

impl Content {
    /// Creates content that is already durable.
    pub(super) fn durable(bytes: Vec<u8>) -> Self {
        Self { durable: bytes.clone(), bytes, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the number of failures that a new handle treats as already reported.
    pub(super) fn reported_failures(&self) -> u64 {
        self.failures - u64::from(self.failures > 0 && !self.is_failure_reported)
    }

    /// Returns whether a failure has occurred since the handle last checked, and marks it as reported.
    /// `seen_failures` is the handle's counter.
    pub(super) fn report_failure(&mut self, seen_failures: &AtomicU64) -> bool {
        let is_new = seen_failures.swap(self.failures, Ordering::Relaxed) < self.failures;
        self.is_failure_reported |= is_new;
        is_new
    }

    pub(super) fn write(&mut self, mut position: usize, mut bytes: Vec<u8>) {
        // Record the write as one change. If the file has lost pages, record one change per page instead.
        while !self.lost_pages.is_empty() && !bytes.is_empty() {
            let rest = bytes.split_off(bytes.len().min(PAGE_BYTES - position % PAGE_BYTES));
            let is_lost = self.lost_pages.contains(&(position / PAGE_BYTES));
            let next = position + bytes.len();
            self.record_change(Change::Write { position, bytes, is_lost });
            position = next;
            bytes = rest;
        }
        if !bytes.is_empty() {
            self.record_change(Change::Write { position, bytes, is_lost: false });
        }
    }

    fn record_change(&mut self, change: Change) {
        // Reads also see changes that will never reach the device.
        let visible = match &change {
            Change::Write { position, bytes, .. } => {
                Change::Write { position: *position, bytes: bytes.clone(), is_lost: false }
            }
            Change::SetLen(len) => Change::SetLen(*len),
        };
        visible.apply(&mut self.bytes);
        self.pending.push(change);
    }

    pub(super) fn set_len(&mut self, len: usize) {
        self.allocated_end = 0;
        self.lost_pages.split_off(&len.div_ceil(PAGE_BYTES));
        self.record_change(Change::SetLen(len));
    }

    /// Evicts the clean pages that lie entirely within `range`. Reads of these pages then return the device's
    /// content.
    pub(super) fn evict_clean_pages(&mut self, range: Range<usize>) {
        let end_page = if range.end >= self.bytes.len() {
            self.bytes.len().div_ceil(PAGE_BYTES)
        } else {
            range.end / PAGE_BYTES
        };
        let pages = range.start.div_ceil(PAGE_BYTES)..end_page;
        let is_dirty = |page: usize| {
            self.pending.iter().any(|change| match change {
                Change::Write { position, bytes, is_lost: false } => {
                    *position < (page + 1) * PAGE_BYTES && position + bytes.len() > page * PAGE_BYTES
                }
                _ => false,
            })
        };
        for page in pages.filter(|page| !is_dirty(*page)).collect::<Vec<_>>() {
            let end = ((page + 1) * PAGE_BYTES).min(self.bytes.len());
            for at in page * PAGE_BYTES..end {
                self.bytes[at] = self.durable.get(at).copied().unwrap_or(0);
            }
            self.lost_pages.remove(&page);
        }
    }

    pub(super) fn sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            change.apply(&mut self.durable);
        }
    }

    /// Simulates a flush in which the device rejects the data. A truncation still takes effect, because the
    /// file system records it in its own journal.
    pub(super) fn fail_sync(&mut self) {
        self.failures += 1;
        self.is_failure_reported = false;

        let mut still_pending: Vec<Change> = Vec::with_capacity(self.pending.len());
        for change in std::mem::take(&mut self.pending) {
            match change {
                Change::Write { position, bytes, .. } => {
                    let pages = position / PAGE_BYTES..(position + bytes.len()).div_ceil(PAGE_BYTES);
                    self.lost_pages.extend(pages);
                    still_pending.push(Change::Write { position, bytes, is_lost: true });
                }
                Change::SetLen(len) => {
                    self.durable.truncate(len);
                    for earlier in &mut still_pending {
                        if let Change::Write { position, bytes, .. } = earlier {
                            bytes.truncate(len.saturating_sub(*position));
                        }
                    }
                    still_pending
                        .retain(|change| !matches!(change, Change::Write { bytes, .. } if bytes.is_empty()));
                    still_pending.push(Change::SetLen(len));
                }
            }
        }
        self.pending = still_pending;
    }

    /// Returns a possible content of the device after a power cut. Only flushed bytes are certain to survive.
    pub(super) fn after_power_cut(&self, rng: &mut Rng) -> Vec<u8> {
        let count = self.pending.len();
        if count == 0 {
            return self.durable.clone();
        }

        let mode = rng.below(4);
        let pick_version = |rng: &mut Rng, low: usize, high: usize| match mode {
            0 => low,
            1 => high,
            _ => low + rng.below((high - low + 1) as u64) as usize,
        };

        // Version k of the length or of a sector is the result of the first k changes.
        let len_version = pick_version(rng, 0, count);
        let mut len = self.durable.len();
        let mut longest = len;
        for (index, change) in self.pending.iter().enumerate() {
            longest = longest.max(change.len_after(longest));
            if index < len_version {
                len = change.len_after(len);
            }
        }

        let mut bytes = self.durable.clone();
        bytes.resize(longest, 0);
        let chosen: Vec<usize> = (0..longest.div_ceil(SECTOR_BYTES))
            .map(|sector| {
                let start = sector * SECTOR_BYTES;
                let truncates_sector =
                    |change: &Change| matches!(change, Change::SetLen(len) if *len <= start);
                let low =
                    self.pending[..len_version].iter().rposition(truncates_sector).map_or(0, |at| at + 1);
                let high = self.pending[len_version..].iter().position(truncates_sector);
                pick_version(rng, low, high.map_or(count, |at| len_version + at))
            })
            .collect();

        for (index, change) in self.pending.iter().enumerate() {
            change.apply_where(&mut bytes, |sector| index < chosen[sector]);
        }
        bytes.truncate(len);
        bytes
    }
}

impl Change {
    fn len_after(&self, len: usize) -> usize {
        match self {
            Self::Write { position, bytes, .. } => len.max(position + bytes.len()),
            Self::SetLen(len) => *len,
        }
    }

    fn apply(&self, target: &mut Vec<u8>) {
        target.resize(self.len_after(target.len()), 0);
        if let Self::Write { position, bytes, is_lost: false } = self {
            target[*position..position + bytes.len()].copy_from_slice(bytes);
        }
    }

    /// Applies the change to the chosen sectors only. `target` has the greatest length that the file ever
    /// had.
    fn apply_where(&self, target: &mut [u8], is_chosen: impl Fn(usize) -> bool) {
        let (start, end) = match self {
            Self::Write { is_lost: true, .. } => return,
            Self::Write { position, bytes, .. } => (*position, position + bytes.len()),
            Self::SetLen(len) => (*len, target.len()),
        };
        let mut at = start;
        while at < end {
            let sector = at / SECTOR_BYTES;
            let next = end.min((sector + 1) * SECTOR_BYTES);
            if is_chosen(sector) {
                match self {
                    Self::Write { position, bytes, .. } => {
                        target[at..next].copy_from_slice(&bytes[at - position..next - position]);
                    }
                    Self::SetLen(_) => target[at..next].fill(0),
                }
            }
            at = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn power_cut_outcomes(content: &Content) -> Vec<Vec<u8>> {
        let mut seen: Vec<Vec<u8>> =
            (0..400).map(|seed| content.after_power_cut(&mut Rng::new(seed))).collect();
        seen.sort();
        seen.dedup();
        seen
    }

    #[test]
    fn only_flushed_data_is_certain_and_writes_tear_at_sectors() {
        let mut content = Content::default();
        content.write(0, vec![1; 600]);
        content.sync();
        assert_eq!(power_cut_outcomes(&content), [vec![1; 600]]);
        content.write(600, vec![2; 600]);
        let seen = power_cut_outcomes(&content);
        assert!(seen.contains(&vec![1; 600]));
        assert!(seen.contains(&content.bytes().to_vec()));
        assert!(seen.iter().any(|bytes| bytes.len() == 1200 && bytes[600] == 2 && bytes[1199] == 0));
        assert!(seen.iter().any(|bytes| bytes.len() == 1200 && bytes[600] == 0 && bytes[1199] == 2));
        assert!(seen.iter().all(|bytes| bytes[..600] == [1; 600]));
    }

    #[test]
    fn truncated_data_does_not_reappear_in_the_new_content() {
        let mut content = Content::durable(vec![1; 2048]);
        content.set_len(0);
        content.write(0, vec![2; 1024]);
        for bytes in power_cut_outcomes(&content) {
            let is_old = bytes == [1; 2048];
            assert!(is_old || bytes.iter().all(|byte| *byte != 1), "{bytes:?}");
        }
        content.sync();
        assert_eq!(power_cut_outcomes(&content), [vec![2; 1024]]);
    }

    #[test]
    fn flush_after_a_failed_flush_succeeds_without_the_lost_bytes() {
        let page = PAGE_BYTES;
        let old = [1; 4];
        let lost = vec![2; PAGE_BYTES];
        let new = [3; 4];

        let mut content = Content::durable(old.to_vec());
        content.write(4, lost.clone());
        content.fail_sync();
        content.write(2 * page, new.to_vec());
        content.sync();
        let seen = [&old[..], &lost, &vec![0; page - 4], &new].concat();
        let kept = [&old[..], &vec![0; 2 * page - 4], &new].concat();
        assert_eq!((content.bytes(), power_cut_outcomes(&content)), (&seen[..], vec![kept.clone()]));

        content.write(4, lost.clone());
        content.sync();
        assert_eq!(
            (content.bytes(), power_cut_outcomes(&content)),
            (&seen[..], vec![kept.clone()]),
            "rewriting lost pages does not make them durable"
        );

        content.evict_clean_pages(0..page + 5);
        assert_eq!(content.bytes()[..page], kept[..page]);
        content.evict_clean_pages(page..3 * page);
        assert_eq!(content.bytes(), kept);

        content.write(4, lost);
        content.sync();
        assert_eq!(power_cut_outcomes(&content), [seen]);
    }

    #[test]
    fn dirty_pages_are_not_evicted() {
        let mut content = Content::durable(vec![1; 3 * PAGE_BYTES]);
        content.write(PAGE_BYTES, vec![2]);
        content.evict_clean_pages(0..3 * PAGE_BYTES);
        assert_eq!(content.bytes()[PAGE_BYTES], 2);
    }
}
