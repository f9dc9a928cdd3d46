//! What a follower does with what its leader answers to a fetch.
//!
//! It never cuts to the watermark, only where its log and the leader's part by epochs (KIP-101, KIP-279, KIP-320).

use bytes::Bytes;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};

use crate::copying::{common_end, whole_batches};

/// What was asked for: an answer counts for nothing else (R15).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asked {
    /// The epoch of the leader.
    pub leader_epoch: LeaderEpoch,
    /// The end of the own log.
    pub offset: Offset,
}

/// What the own log is.
#[derive(Clone, Copy, Debug)]
pub struct OwnLog<'a> {
    /// Where each epoch begins, rising.
    pub epochs: &'a [(LeaderEpoch, Offset)],
    /// The log start offset.
    pub start: Offset,
    /// Behind the last record.
    pub end: Offset,
}

/// What the leader says of a partition.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Its error, if any.
    pub error: ErrorCode,
    /// An epoch and where it ends there, if the logs part.
    pub diverging: Option<(LeaderEpoch, Offset)>,
    /// The leader's log start offset.
    pub log_start: Offset,
    /// Records, the last of them maybe cut.
    pub records: Bytes,
}

/// What follows from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// These batches follow the log's end; none if there is nothing new.
    Append(Bytes),
    /// The leader's log starts inside its first batch: reset the log to this offset, where that batch begins, and append
    /// the batches.
    ResetAndAppend(Offset, Bytes),
    /// The log ends here, and the same is asked again (R16).
    Truncate(Offset),
    /// What was asked for is not there: where the leader's log begins and ends decides ([`out_of_range`]).
    AskForRange,
    /// The leader is another one, or in another epoch, and the metadata will tell which.
    Wait,
    /// Something went wrong there; it may pass.
    Retry(ErrorCode),
}

/// What to do with an answer.
///
/// # Errors
/// What no leader would send.
pub fn follow(asked: Asked, own: OwnLog<'_>, answer: &Answer) -> Result<Step, String> {
    match answer.error {
        ErrorCode::None => {}
        ErrorCode::OffsetOutOfRange => return Ok(Step::AskForRange),
        ErrorCode::FencedLeaderEpoch
        | ErrorCode::UnknownLeaderEpoch
        | ErrorCode::NotLeaderOrFollower
        | ErrorCode::UnknownTopicId
        | ErrorCode::UnknownTopicOrPartition
        | ErrorCode::InconsistentTopicId => return Ok(Step::Wait),
        error => return Ok(Step::Retry(error)),
    }
    if let Some(theirs) = answer.diverging {
        let to = common_end(own.epochs, own.end, theirs);
        // An epoch that begins at the end has no records, and is given up by a cut there (R20).
        let has_idle_epoch = own.epochs.last().is_some_and(|(_, start)| *start >= own.end);
        return match to < own.end || has_idle_epoch {
            true => Ok(Step::Truncate(to)),
            false => Err("it says that the logs part, and they do not".to_owned()),
        };
    }
    // A batch may begin before the log's end only if the log holds nothing that the leader still has.
    let may_reset = own.start == own.end || answer.log_start >= own.end;
    let mut next = asked.offset;
    let mut reset_to = None;
    let batches = whole_batches(&answer.records, asked.leader_epoch, |header| {
        let is_first = next == asked.offset;
        if is_first && may_reset && (header.base_offset..header.next_offset()).contains(&next) {
            reset_to = Some(header.base_offset).filter(|base| *base < next);
        } else if header.base_offset < next {
            // Compaction leaves gaps, but batches never overlap.
            return Err(format!("a batch begins at offset {}", header.base_offset));
        }
        next = header.next_offset();
        Ok(())
    })?;
    Ok(match reset_to {
        Some(offset) => Step::ResetAndAppend(offset, batches),
        None => Step::Append(batches),
    })
}

/// What to do when the leader does not have what was asked for (R23).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutOfRange {
    /// Its log ends before the own one: cut to there.
    Truncate(Offset),
    /// Its log begins behind the own one: drop all, and begin there.
    BeginAnew(Offset),
    /// It has grown meanwhile: go on.
    GoOn,
}

/// Compares the own log's end with where the leader's log begins and ends.
#[must_use]
pub fn out_of_range(own_end: Offset, leader_start: Offset, leader_end: Offset) -> OutOfRange {
    if leader_end < own_end {
        OutOfRange::Truncate(leader_end)
    } else if leader_start > own_end {
        OutOfRange::BeginAnew(leader_start)
    } else {
        OutOfRange::GoOn
    }
}
