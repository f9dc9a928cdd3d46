//! The published state of a log, which all code except the appender uses: its limits, segments and leader
//! epochs.
//!
//! Reading takes no lock that the appender holds.
//!
//! **Invariants:**
//!
//! - New segments are published before any limit that points into them, and limits are lowered before
//!   segments are removed. A reader therefore loads the limits before the segments, and retries if the two
//!   are inconsistent.
//! - Callers never set `last_stable`. [`PartitionView::advance`] derives it from the high watermark and the
//!   open transactions.
//! - Every truncation increments the generation.

use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

use crate::disk::BlockingMode;
use crate::error::ReadError;
use crate::flush_state::FlushState;
use crate::footprint::Footprint;
use crate::leader_epochs::{EpochEnd, LeaderEpochs};
use crate::limits::{LimitsCell, LogLimits, LogPosition, Word};
use crate::producer::UnstableTransaction;
use crate::quarantine::QuarantinedRange;
use crate::segment::{Entry, FileRegion, Segment, WalkError};

/// The maximum number of attempts to load consistent limits and segments. Each retry means that something was
/// published in between.
const ATTEMPTS_MAX: usize = 16;

/// A log's segments, oldest first. The list is never empty, and its last segment is the active one.
pub struct Segments(Vec<Arc<Segment>>);

/// The published state of one partition's log.
pub struct PartitionView {
    pub(crate) flush: FlushState,
    limits: LimitsCell,
    segments: ArcSwap<Segments>,
    leader_epochs: ArcSwap<LeaderEpochs>,
    unstable: ArcSwap<Vec<UnstableTransaction>>,
    /// Whether `unstable` has any, which spares most appends and commits a look at it.
    has_unstable: AtomicBool,
    holes: ArcSwapOption<Vec<Range<Offset>>>,
    is_tiered: AtomicBool,
    copied_end: AtomicI64,
    pub(crate) footprint: Footprint,
}

impl Segments {
    pub(crate) fn new(segments: Vec<Arc<Segment>>) -> Self {
        assert!(!segments.is_empty(), "a log has an active segment");
        assert!(segments.is_sorted_by(|a, b| a.base_offset() < b.base_offset()));
        Self(segments)
    }

    /// Returns the index of the segment that contains `offset`, or 0 if `offset` is below all segments.
    #[must_use]
    pub fn floor(&self, offset: Offset) -> usize {
        self.0.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1)
    }

    /// Returns the active segment.
    #[must_use]
    pub fn active(&self) -> &Arc<Segment> {
        self.0.last().expect("a log has an active segment")
    }
}

impl Deref for Segments {
    type Target = [Arc<Segment>];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl PartitionView {
    pub(crate) fn new(
        flush: FlushState,
        limits: LogLimits,
        segments: Segments,
        epochs: LeaderEpochs,
    ) -> Self {
        Self {
            flush,
            limits: LimitsCell::new(limits),
            segments: ArcSwap::from_pointee(segments),
            leader_epochs: ArcSwap::from_pointee(epochs),
            unstable: ArcSwap::from_pointee(Vec::new()),
            has_unstable: AtomicBool::new(false),
            holes: ArcSwapOption::empty(),
            is_tiered: AtomicBool::new(false),
            copied_end: AtomicI64::new(0),
            footprint: Footprint::default(),
        }
    }

    /// Returns the current limits.
    #[must_use]
    pub fn limits(&self) -> LogLimits {
        self.limits.load()
    }

    /// Returns the log start offset. This and the next three are much cheaper than [`PartitionView::limits`], but the results of
    /// two calls need not be consistent with each other.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.offset(Word::LogStart)
    }

    /// Returns the log end offset.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.offset(Word::End)
    }

    /// Returns the offset up to which records survive a power failure.
    #[must_use]
    pub fn durable_offset(&self) -> Offset {
        self.offset(Word::Durable)
    }

    /// Returns the high watermark.
    #[must_use]
    pub fn high_watermark_offset(&self) -> Offset {
        self.offset(Word::HighWatermark)
    }

    fn offset(&self, word: Word) -> Offset {
        Offset(self.limits.word(word).cast_signed())
    }

    /// Returns whether the process has so many files open that reads no longer keep theirs open.
    #[must_use]
    pub fn has_many_open_files(&self) -> bool {
        self.flush.disk.has_many_open_files()
    }

    /// Returns whether the log keeps records in remote storage.
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        self.is_tiered.load(Ordering::Acquire)
    }

    /// Returns the first offset on the local disk. Unless the log is tiered or has lost its head, this is the log start offset.
    #[must_use]
    pub fn local_start(&self) -> Offset {
        self.segments.load()[0].base_offset().max(self.limits().log_start)
    }

    /// Returns the offsets whose files this log has lost, in order.
    #[must_use]
    pub fn holes(&self) -> Vec<Range<Offset>> {
        let Some(holes) = &*self.holes.load() else { return Vec::new() };
        let start = if self.is_tiered() { self.local_start() } else { self.limits().log_start };
        holes.iter().map(|hole| hole.start.max(start)..hole.end).filter(|hole| !hole.is_empty()).collect()
    }

    /// Fails if there is a hole among the offsets that a reader would skip.
    pub(crate) fn check_skipped(&self, skipped: Range<Offset>) -> Result<(), ReadError> {
        if skipped.is_empty() {
            return Ok(());
        }
        let hole = self.holes().into_iter().find(|hole| hole.start < skipped.end && skipped.start < hole.end);
        hole.map_or(Ok(()), |hole| Err(ReadError::Hole(hole)))
    }

    /// Returns the first local offset that is not known to have a copy in remote storage.
    #[must_use]
    pub fn copied_end(&self) -> Offset {
        Offset(self.copied_end.load(Ordering::Acquire)).max(self.local_start())
    }

    /// Returns the size of the closed segments that are not known to have a copy in remote storage.
    #[must_use]
    pub fn uncopied_bytes(&self) -> u64 {
        let segments = self.segments();
        let closed = &segments[segments.floor(self.copied_end())..segments.len() - 1];
        closed.iter().map(|segment| u64::from(segment.size_bytes())).sum()
    }

    /// Returns limits and segments that are consistent with each other.
    #[must_use]
    pub fn load(&self) -> (LogLimits, Arc<Segments>) {
        let (limits, segments) = self.load_consistent();
        (limits, Guard::into_inner(segments))
    }

    /// Updates the limits, which is the only way to move one. `compute` receives the current limits and
    /// returns the new ones, or `None` to leave them unchanged.
    ///
    /// The `last_stable` that it returns is recomputed, and `durable` is raised to at least `flushed`.
    /// Returns the published limits, or `None` if nothing changed.
    pub fn advance(&self, compute: impl FnOnce(&LogLimits) -> Option<LogLimits>) -> Option<LogLimits> {
        self.limits.update(|current| {
            let mut next = compute(current)?;
            if next.durable.offset <= next.flushed.offset {
                next.durable = next.flushed;
            }
            next.last_stable = self.last_stable(&next);
            assert!(next.log_start <= next.high_watermark.offset, "{next:?}");
            assert!(next.high_watermark.offset <= next.end.offset, "{next:?}");
            assert!(next.durable.offset <= next.end.offset, "{next:?}");
            (next != *current).then_some(next)
        })
    }

    /// Raises the high watermark to `to`, but not past the log end offset. This never lowers it.
    pub fn raise_high_watermark(&self, to: LogPosition) -> Option<LogLimits> {
        self.advance(|current| {
            let to = if to.offset > current.end.offset { current.end } else { to };
            (to.offset > current.high_watermark.offset)
                .then_some(LogLimits { high_watermark: to, ..*current })
        })
    }

    /// Raises the high watermark to the log end offset. This is for a single replica that treats data in the
    /// page cache as committed.
    pub fn raise_high_watermark_to_end(&self) -> Option<LogLimits> {
        self.advance(|current| Some(LogLimits { high_watermark: current.end, ..*current }))
    }

    /// Raises the high watermark to the durable position. This is for a single replica that only treats
    /// durable data as committed.
    pub fn raise_high_watermark_to_durable(&self) -> Option<LogLimits> {
        self.advance(|current| {
            (current.durable.offset > current.high_watermark.offset)
                .then_some(LogLimits { high_watermark: current.durable, ..*current })
        })
    }

    /// Returns the generation, which every truncation increments. A deferred job with an older generation is
    /// invalid.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.limits.word(Word::Generation)
    }

    /// Returns a region that starts at the batch containing `from`, lies within one segment and ends below
    /// `up_to`.
    ///
    /// The region has at most `max_bytes`, except that it includes the whole first batch if `at_least_one` is
    /// set. Its last batch may be partial. An empty region means that the first batch is larger than
    /// `max_bytes`. Returns `None` if there are no records between `from` and `up_to`.
    pub fn read(
        &self,
        from: Offset,
        up_to: LogPosition,
        max_bytes: u32,
        at_least_one: bool,
    ) -> Result<Option<FileRegion>, ReadError> {
        self.read_with_mode(BlockingMode::Blocking, from, up_to, max_bytes, at_least_one)
    }

    /// Like [`PartitionView::read`], but with an explicit blocking mode.
    ///
    /// # Errors
    /// Fails like [`PartitionView::read`]. A non-blocking read also fails with [`ReadError::Io`] of kind
    /// `WouldBlock` (see [`ReadError::would_block`]) if the index or the batch is not in memory.
    pub fn read_with_mode(
        &self,
        blocking_mode: BlockingMode,
        from: Offset,
        up_to: LogPosition,
        max_bytes: u32,
        at_least_one: bool,
    ) -> Result<Option<FileRegion>, ReadError> {
        let located = self.find(from, up_to, blocking_mode)?;
        self.check_skipped(from..located.as_ref().map_or(up_to.offset, |located| located.entry.base_offset))?;
        let Some(LocatedBatch { segment, entry, limit, searched_from }) = located else { return Ok(None) };

        let file = Arc::clone(segment.file());
        let handle = file.get().map_err(|source| segment.read_error(source))?;

        // The region ends before the next quarantined range.
        let limit = file.quarantine.next_start_after(entry.position).map_or(limit, |start| start.min(limit));
        let len = (limit - entry.position).min(max_bytes);
        let len_bytes = match entry.size_bytes {
            size if size <= len => len,
            size if at_least_one => size,
            _ => 0,
        };

        Ok(Some(FileRegion {
            file,
            handle,
            searched_from,
            position: u64::from(entry.position),
            len_bytes,
            segment_base: segment.base_offset(),
            base_offset: entry.base_offset,
        }))
    }

    /// Returns the start of the batch that contains `offset`. For the log end offset, this is the end of the
    /// log.
    pub fn position_of(&self, offset: Offset) -> Result<LogPosition, ReadError> {
        let end = self.limits().end;
        Ok(match self.find(offset, end, BlockingMode::Blocking)? {
            Some(LocatedBatch { segment, entry, .. }) => LogPosition {
                offset: entry.base_offset,
                segment_base: segment.base_offset(),
                position: entry.position,
            },
            None => end,
        })
    }

    /// Returns the leader epochs of this log.
    #[must_use]
    pub fn leader_epochs(&self) -> Arc<LeaderEpochs> {
        self.leader_epochs.load_full()
    }

    /// Returns the leader epoch in which `offset` was written.
    #[must_use]
    pub fn epoch_for_offset(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.leader_epochs.load().epoch_for_offset(offset)
    }

    /// Returns the latest leader epoch of this log.
    #[must_use]
    pub fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.leader_epochs.load().latest().map(|entry| entry.leader_epoch)
    }

    /// Returns the largest epoch that is not greater than `requested`, and its end offset (KIP-320).
    #[must_use]
    pub fn end_offset_for_epoch(&self, requested: LeaderEpoch) -> EpochEnd {
        let end = self.limits().end.offset;
        self.leader_epochs.load().end_offset_for(requested, end)
    }

    /// Returns the total size of all segments.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.segments.load().iter().map(|segment| u64::from(segment.size_bytes())).sum()
    }

    /// Runs `action` on consistent limits and segments. If it fails and the segments have changed in the
    /// meantime, it is retried, because their files may have been renamed.
    pub(crate) fn with_consistent_state<T>(
        &self,
        mut action: impl FnMut(&LogLimits, &Segments) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let mut attempts = 0;
        loop {
            let (limits, segments) = self.load_consistent();
            attempts += 1;
            match action(&limits, &segments) {
                Err(_) if attempts < ATTEMPTS_MAX && !Arc::ptr_eq(&segments, &self.segments.load()) => {}
                result => return result,
            }
        }
    }

    /// Returns whether this producer had an open transaction in this epoch when the state was last published.
    #[must_use]
    pub fn has_open_transaction(&self, id: ProducerId, epoch: ProducerEpoch) -> bool {
        self.unstable.load().iter().any(|transaction| {
            transaction.last_offset.is_none()
                && transaction.producer_id == id
                && transaction.producer_epoch == epoch
        })
    }

    /// Returns the transactions that have no marker below the high watermark, ordered by first offset.
    #[must_use]
    pub fn unstable_transactions(&self) -> Arc<Vec<UnstableTransaction>> {
        self.unstable.load_full()
    }

    pub(crate) fn publish_segments(&self, segments: Segments) {
        self.segments.store(Arc::new(segments));
    }

    pub(crate) fn publish_holes(&self, holes: Vec<Range<Offset>>) {
        self.holes.store((!holes.is_empty()).then(|| Arc::new(holes)));
    }

    pub(crate) fn publish_tiered(&self, is_tiered: bool) {
        self.is_tiered.store(is_tiered, Ordering::Release);
    }

    pub(crate) fn publish_copied_end(&self, end: Offset) {
        self.copied_end.store(end.0, Ordering::Release);
    }

    pub(crate) fn publish_epochs(&self, epochs: LeaderEpochs) {
        self.leader_epochs.store(Arc::new(epochs));
    }

    /// Publishes the unstable transactions. They affect the last stable offset at the next
    /// [`PartitionView::advance`].
    pub(crate) fn publish_unstable(&self, transactions: Vec<UnstableTransaction>) {
        let has_any = !transactions.is_empty();
        self.unstable.store(Arc::new(transactions));
        self.has_unstable.store(has_any, Ordering::Release);
    }

    pub(crate) fn segments(&self) -> Arc<Segments> {
        self.segments.load_full()
    }

    pub(crate) fn load_consistent(&self) -> (LogLimits, Guard<Arc<Segments>>) {
        let mut attempts = 0;
        loop {
            let limits = self.limits.load();
            let segments = self.segments.load();
            let base = limits.end.segment_base;
            attempts += 1;
            if segments[segments.floor(base)].base_offset() == base || attempts == ATTEMPTS_MAX {
                return (limits, segments);
            }
        }
    }

    fn last_stable(&self, limits: &LogLimits) -> LogPosition {
        let watermark = limits.high_watermark;
        if !self.has_unstable.load(Ordering::Acquire) {
            return watermark;
        }

        // The transactions are ordered by first offset. The first one that is open, or whose marker is not
        // yet below the high watermark, holds back the last stable offset.
        let unstable = self.unstable.load();
        let first_unstable = unstable
            .iter()
            .find(|transaction| transaction.last_offset.is_none_or(|marker| marker >= watermark.offset));
        match first_unstable {
            Some(transaction) if transaction.first.offset < watermark.offset => {
                // Deleted records do not hold back the last stable offset.
                LogPosition { offset: transaction.first.offset.max(limits.log_start), ..transaction.first }
            }
            _ => watermark,
        }
    }

    fn find(
        &self,
        from: Offset,
        up_to: LogPosition,
        blocking_mode: BlockingMode,
    ) -> Result<Option<LocatedBatch>, ReadError> {
        let mut attempts = 0;
        loop {
            let (limits, segments) = self.load_consistent();
            if from < limits.log_start || from > limits.end.offset {
                return Err(ReadError::OffsetOutOfRange {
                    offset: from,
                    log_start: limits.log_start,
                    end: limits.end.offset,
                });
            }

            // A limit from before a truncation may be past the current log end.
            let up_to = if up_to.offset > limits.end.offset { limits.end } else { up_to };
            if from >= up_to.offset {
                return Ok(None);
            }

            // The log start offset is read again, because retention or the end of tiering may just have moved it.
            if from < segments[0].base_offset() {
                if self.is_tiered() {
                    return Err(ReadError::Tiered { offset: from });
                }
                if from < self.limits().log_start {
                    continue;
                }
            }

            // The writer may replace the segment during the search, which is then repeated with the new list.
            let located = find_in(&segments, from, up_to, blocking_mode);
            match located.and_then(|located| check_within_log(located, limits.end.offset)) {
                Ok(Some(located)) if !self.is_current(&located.segment) && attempts < ATTEMPTS_MAX => {
                    attempts += 1
                }
                Ok(located) => return Ok(located),
                Err((segment, LocateError::Quarantined(range))) => {
                    return Err(ReadError::Quarantined { path: segment.file().path().to_owned(), range });
                }
                Err((segment, LocateError::Walk(error))) => {
                    attempts += 1;
                    if self.is_current(&segment) && limits.generation == self.generation() {
                        return Err(error.into_read_error(segment.file().path()));
                    }
                    if attempts == ATTEMPTS_MAX {
                        return Err(ReadError::Truncated { offset: from });
                    }
                }
            }
        }
    }

    /// Returns whether the segment is still in the view. Once it is not, its file name may refer to a
    /// different file, so a file that was opened by that name in the meantime cannot be trusted.
    pub(crate) fn is_current(&self, segment: &Segment) -> bool {
        let segments = self.segments.load();
        let current = segments.get(segments.floor(segment.base_offset()));
        current.is_some_and(|current| Arc::ptr_eq(current.file(), segment.file()))
    }
}

/// The batch that contains an offset.
struct LocatedBatch {
    segment: Arc<Segment>,
    entry: Entry,
    /// The position up to which the segment may be read.
    limit: u32,
    searched_from: u32,
}

/// The reason why a batch could not be located.
enum LocateError {
    Walk(WalkError),
    Quarantined(QuarantinedRange),
}

/// Rejects a batch whose offsets are past the log end offset. This check is needed because the CRC does not
/// cover the base offset.
fn check_within_log(
    located: Option<LocatedBatch>,
    end: Offset,
) -> Result<Option<LocatedBatch>, (Arc<Segment>, LocateError)> {
    let Some(located) = located else { return Ok(None) };
    if located.entry.next_offset() <= end {
        return Ok(Some(located));
    }
    let position = u64::from(located.entry.position);
    let reason = format!(
        "the batch ends at offset {}, which is past the log end offset {end}",
        located.entry.next_offset()
    );
    Err((located.segment, LocateError::Walk(WalkError::Invalid { position, reason })))
}

fn find_in(
    segments: &Segments,
    from: Offset,
    up_to: LogPosition,
    blocking_mode: BlockingMode,
) -> Result<Option<LocatedBatch>, (Arc<Segment>, LocateError)> {
    // Compaction may have removed the end of a segment, in which case the batch is in a later one.
    for segment in &segments[segments.floor(from)..] {
        let limit = segment.limit_for(up_to);
        if limit == 0 && segment.base_offset() >= up_to.segment_base {
            break;
        }
        let with_segment = |error| (Arc::clone(segment), error);
        if let Some(range) = segment.file().quarantine.at_offset(from) {
            return Err(with_segment(LocateError::Quarantined(range)));
        }
        match segment.search(from, limit, blocking_mode) {
            Ok(Some((entry, searched_from))) => {
                return Ok(Some(LocatedBatch { segment: Arc::clone(segment), entry, limit, searched_from }));
            }
            Ok(None) => {}
            Err(error) => return Err(with_segment(LocateError::Walk(error))),
        }
    }
    Ok(None)
}
