//! Decides what a follower does with its leader's response to a fetch.
//!
//! A follower never truncates to the high watermark. It truncates only where leader epochs show that its log
//! diverges from the leader's (KIP-101, KIP-279, KIP-320).

use std::ops::Range;

use bytes::Bytes;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::records::{ScannedEntry, scan_batches};

use crate::copying::{InvalidBatch, common_end, complete_batches};

/// The position that a fetch requested. The response is valid only for this position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchPosition {
    /// The leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The follower's log end offset.
    pub offset: Offset,
}

/// The state of the follower's log.
#[derive(Clone, Copy, Debug)]
pub struct FollowerLog<'a> {
    /// The start offset of each epoch, in ascending order.
    pub epochs: &'a [(LeaderEpoch, Offset)],
    /// The log start offset.
    pub start: Offset,
    /// The log end offset.
    pub end: Offset,
}

/// The leader's response for one partition.
#[derive(Clone, Debug)]
pub struct LeaderResponse {
    /// The partition's error code.
    pub error: ErrorCode,
    /// If the logs diverge, an epoch and its end offset in the leader's log.
    pub diverging: Option<(LeaderEpoch, Offset)>,
    /// The leader's log start offset.
    pub log_start: Offset,
    /// The leader's high watermark.
    pub high_watermark: Offset,
    /// The records. The last batch may be incomplete.
    pub records: Bytes,
}

/// What the follower must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Append these batches, which are empty if there is nothing new.
    Append(Bytes),
    /// The leader's log starts inside its first batch. Reset the log to this offset, where that batch starts,
    /// and append the batches.
    ResetAndAppend(Offset, Bytes),
    /// Empty the log, restart it at this lower offset, and fetch again.
    Reset(Offset),
    /// Truncate the log to this offset and fetch again.
    Truncate(Offset),
    /// The fetch offset is out of range. Request the leader's log start and end offsets, and pass them to
    /// [`out_of_range`].
    ListOffsets,
    /// The leader has the fetch offset only in remote storage. Restart the log after a remote segment (KIP-405).
    SkipTiered,
    /// The leader or its epoch has changed. Wait for the metadata to catch up.
    Wait,
    /// The leader returned an error that may be transient.
    Retry(ErrorCode),
}

/// A response that no correct leader would send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResponse {
    /// Truncating as the leader demands would remove nothing.
    #[error("the leader reports a diverging epoch, but the logs do not diverge")]
    NoDivergence,
    /// A batch cannot be appended.
    #[error(transparent)]
    Batch(#[from] InvalidBatch),
}

/// Decides what to do with the leader's response.
///
/// # Errors
/// Fails if no correct leader would send this response.
pub fn next_step(
    position: FetchPosition,
    log: FollowerLog<'_>,
    response: &LeaderResponse,
) -> Result<Step, InvalidResponse> {
    match response.error {
        ErrorCode::None => {}
        ErrorCode::OffsetOutOfRange => return Ok(Step::ListOffsets),
        ErrorCode::OffsetMovedToTieredStorage => return Ok(Step::SkipTiered),
        ErrorCode::FencedLeaderEpoch
        | ErrorCode::UnknownLeaderEpoch
        | ErrorCode::NotLeaderOrFollower
        | ErrorCode::UnknownTopicId
        | ErrorCode::UnknownTopicOrPartition
        | ErrorCode::InconsistentTopicId => return Ok(Step::Wait),
        error => return Ok(Step::Retry(error)),
    }

    if let Some(diverging) = response.diverging {
        let to = common_end(log.epochs, log.end, diverging);
        // An epoch that starts at the log end offset has no records. Truncating to that offset removes the
        // epoch.
        let has_empty_epoch = log.epochs.last().is_some_and(|(_, start)| *start >= log.end);
        return match to < log.end || has_empty_epoch {
            true => Ok(Step::Truncate(to)),
            false => Err(InvalidResponse::NoDivergence),
        };
    }

    // The leader cannot check an empty log without epochs for divergence. After an unclean election, it may have new records
    // below this log's start offset, which this replica would delete once it became the leader. A replica below the high
    // watermark cannot be elected cleanly, so it is safe to lower its end offset.
    let is_unverified = log.start == log.end && log.epochs.is_empty();
    if is_unverified
        && (Offset(0)..log.start).contains(&response.log_start)
        && log.end < response.high_watermark
    {
        return Ok(Step::Reset(response.log_start));
    }

    // A batch may start before the log end offset only if the log holds nothing that the leader still has.
    let may_reset = log.start == log.end || response.log_start >= log.end;
    let mut next = position.offset;
    let mut reset_to = None;
    let batches = complete_batches(&response.records, position.leader_epoch, |header| {
        let is_first = next == position.offset;
        if is_first && may_reset && (header.base_offset..header.next_offset()).contains(&next) {
            reset_to = Some(header.base_offset).filter(|base| *base < next);
        } else if header.base_offset < next {
            // Compaction leaves gaps, but batches never overlap.
            return Err(InvalidBatch::Overlap(header.base_offset));
        }
        next = header.next_offset();
        Ok(())
    })?;

    Ok(match reset_to {
        Some(offset) => Step::ResetAndAppend(offset, batches),
        None => Step::Append(batches),
    })
}

/// Returns whether compaction has removed any record between `from` and the end of `batches`.
#[must_use]
pub fn has_gap(from: Offset, batches: &Bytes) -> bool {
    let mut next = from;
    scan_batches(batches).flatten().any(|scanned| {
        let ScannedEntry::Batch(batch) = scanned else { return false };
        let start = std::mem::replace(&mut next, batch.header.next_offset());
        i64::from(batch.header.record_count) < next.0 - start.0
    })
}

/// The first copy of a compacted log. Two replicas may have removed different tombstones and markers before it began, so
/// everything that existed then must come from one leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstCopy {
    /// The epoch of that leader.
    pub leader_epoch: LeaderEpoch,
    /// Its high watermark when the copy began.
    pub end: Offset,
}

impl FirstCopy {
    /// A copy whose leader is not known, so that it starts again unless it has finished.
    pub const UNKNOWN: Self = Self { leader_epoch: LeaderEpoch(-1), end: Offset(i64::MAX) };
}

/// What the follower of a compacted log must do before it appends a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstCopyStep {
    /// Store this state, if it has changed.
    Keep(Option<FirstCopy>),
    /// Empty the log and fetch again. That is safe, because a replica below the high watermark cannot be elected cleanly.
    Restart,
}

/// Decides whether the first copy begins, goes on, has finished or must start again.
#[must_use]
pub fn first_copy_step(
    copy: Option<FirstCopy>,
    position: FetchPosition,
    is_empty: bool,
    high_watermark: Offset,
) -> FirstCopyStep {
    let FetchPosition { leader_epoch, offset } = position;
    match copy {
        _ if offset >= high_watermark => FirstCopyStep::Keep(None),
        _ if is_empty => FirstCopyStep::Keep(Some(FirstCopy { leader_epoch, end: high_watermark })),
        Some(copy) if offset >= copy.end => FirstCopyStep::Keep(None),
        Some(copy) if copy.leader_epoch != leader_epoch => FirstCopyStep::Restart,
        unchanged => FirstCopyStep::Keep(unchanged),
    }
}

/// What to do when the fetch offset is outside the leader's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutOfRange {
    /// The leader's log ends before the follower's. Truncate to the leader's log end offset.
    Truncate(Offset),
    /// The two logs have no offset in common. Delete all records and restart at the leader's log start offset.
    Reset(Offset),
    /// The leader's log has grown since the fetch. Keep fetching from the same offset.
    Continue,
}

/// Compares the offsets of the follower's log with those of the leader's.
#[must_use]
pub fn out_of_range(follower: Range<Offset>, leader: Range<Offset>) -> OutOfRange {
    if leader.start > follower.end || leader.end < follower.start {
        OutOfRange::Reset(leader.start)
    } else if leader.end < follower.end {
        OutOfRange::Truncate(leader.end)
    } else {
        OutOfRange::Continue
    }
}

/// Whether a follower outside the ISR is so far behind that its leader does not wait for it.
///
/// A leader holds the high watermark back once a follower has everything that the leader had at the follower's previous
/// fetch. From then on the follower must not throttle itself, although it may still be below the high watermark.
#[derive(Clone, Copy, Debug, Default)]
pub struct CatchUp {
    /// The high watermark in the last response.
    watermark: Option<Offset>,
    is_awaited: bool,
}

impl CatchUp {
    /// Records the follower's log end offset after a response, and the high watermark in that response.
    pub fn record(&mut self, end: Offset, watermark: Offset) {
        let previous = self.watermark.replace(watermark).unwrap_or(watermark);
        let is_held_back = self.is_awaited && watermark == previous;
        self.is_awaited = is_held_back || end >= previous;
    }

    /// Returns true if the follower may be throttled.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        !self.is_awaited
    }
}
