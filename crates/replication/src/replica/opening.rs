//! Decides from all evidence at once whether a log that is being opened has lost its end.

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::WallMs;

use super::record::{Cause, LostEnd, ReplicaRecord, StartOrigin, UNKNOWN};
use super::{Candidacy, Leader, Membership, Standing};

/// More records than a partition can take between two checkpoints.
const UNCHECKPOINTED_RECORDS_MAX: i64 = 1_000_000_000;

/// What a node finds when it opens a replica.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    /// The state of the partition's directory.
    pub files: Files,
    /// The state of the commit journal.
    pub journal: JournalState,
    /// The offset up to which a checkpoint or the journal shows this topic's log to have been durable.
    pub flushed_end: Offset,
    /// Its checkpointed high watermark.
    pub committed_end: Offset,
    /// Whether the log was closed cleanly, so that it ended at `flushed_end`.
    pub was_clean: bool,
    /// The replica's place in the partition.
    pub membership: Membership,
    /// The partition's leader epoch.
    pub epoch: LeaderEpoch,
    /// Whether the topic is compacted.
    pub is_compacted: bool,
    /// Whether remote storage may have records of the partition.
    pub may_have_archive: bool,
    /// The current time.
    pub now: WallMs,
}

/// The state of a partition's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// The log has been opened and recovered.
    Log {
        /// Its log start offset.
        start: Offset,
        /// Its log end offset.
        end: Offset,
    },
    /// The log could not be opened.
    Unopened,
    /// There is no log, and no checkpoint is gone that could have known one.
    Missing,
    /// There is no log, and the disk that had it or its checkpoints are gone too.
    MissingWithoutTrace,
}

/// The state of the commit journal that may have had the log's last records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalState {
    /// It has no defect that a crash does not explain, or there is none.
    Intact,
    /// It is damaged, but it has later batches of this log, which end at this offset.
    DamagedBefore(Offset),
    /// It is damaged, and the damaged part may have had this log's last batches.
    Damaged,
}

/// Returns the record that must be durable before the log is used or its checkpoints are lowered, and the replica's standing.
#[must_use]
pub fn on_open(stored: ReplicaRecord, found: &Found) -> (ReplicaRecord, Standing) {
    let mut record = match found.files {
        Files::Log { start, end } => describe_log(stored, found, start, end),
        Files::Unopened => stored,
        // The other facts were about files that are gone.
        Files::Missing | Files::MissingWithoutTrace => ReplicaRecord {
            lost_end: stored.lost_end.map(|lost| LostEnd { kept_end: Offset(0), ..lost }),
            aborts_before: stored.aborts_before,
            start: if found.may_have_archive {
                StartOrigin::Recreated(Offset(0))
            } else {
                StartOrigin::Shared
            },
            ..ReplicaRecord::default()
        },
    };

    let later = find_loss(found);
    // An earlier process copied from a leader only after it had been excluded, so a candidate has rejoined since, unless it was
    // elected uncleanly.
    let has_rejoined = |lost: LostEnd| {
        let has_copied = matches!(found.files, Files::Log { end, .. } if end > lost.kept_end);
        let is_admitted = found.membership.is_candidate() && !found.membership.is_recovering;
        has_copied && is_admitted && !lost.is_given_up && later.is_none()
    };
    let standing =
        if record.lost_end.is_some_and(has_rejoined) { Standing::Rejoined } else { Standing::Unproven };

    record.lost_end = match (record.lost_end, later) {
        (Some(earlier), Some(later)) => Some(earlier.and(later)),
        (earlier, later) => earlier.or(later),
    };
    (record, standing.observe(found.membership))
}

/// Replaces what was unknown with what the log shows, and drops what has lapsed.
fn describe_log(stored: ReplicaRecord, found: &Found, start: Offset, end: Offset) -> ReplicaRecord {
    let lost_end = stored.lost_end.map(|lost| match lost.kept_end {
        UNKNOWN => {
            let unused_start = lost.unused_start.max(end.plus(UNCHECKPOINTED_RECORDS_MAX));
            LostEnd { epoch: found.epoch, kept_end: end, unused_start, ..lost }
        }
        kept_end => LostEnd { kept_end: kept_end.min(end), ..lost },
    });
    let origin = match stored.start {
        StartOrigin::Own(UNKNOWN) if start == end && found.may_have_archive => StartOrigin::Recreated(start),
        StartOrigin::Own(UNKNOWN) if start > Offset(0) => StartOrigin::Own(start),
        StartOrigin::Own(UNKNOWN) => StartOrigin::Shared,
        StartOrigin::Own(offset) | StartOrigin::Recreated(offset) if offset < start => StartOrigin::Shared,
        origin => origin,
    };
    let tombstone_end = match stored.tombstone_end {
        UNKNOWN if found.is_compacted => end,
        UNKNOWN => Offset(0),
        known => known,
    };

    let first_copy = stored.first_copy.filter(|_| found.is_compacted);
    ReplicaRecord { lost_end, start: origin, first_copy, tombstone_end, ..stored }
}

fn find_loss(found: &Found) -> Option<LostEnd> {
    let Found { files, journal, membership, .. } = *found;
    let kept_end = match files {
        Files::Log { end, .. } => end,
        Files::Unopened => UNKNOWN,
        Files::Missing | Files::MissingWithoutTrace => Offset(0),
    };
    let flushed_end = match journal {
        JournalState::DamagedBefore(end) => end.max(found.flushed_end),
        JournalState::Intact | JournalState::Damaged => found.flushed_end,
    };
    let lost = |cause, unused_start| LostEnd {
        cause,
        epoch: found.epoch,
        kept_end,
        committed_end: found.committed_end,
        flushed_end,
        unused_start,
        is_given_up: false,
    };
    let after = |end: Offset| end.plus(UNCHECKPOINTED_RECORDS_MAX);

    if kept_end < found.flushed_end {
        return Some(lost(Cause::Files, if found.was_clean { flushed_end } else { after(flushed_end) }));
    }

    // A new replica of a partition without a leader is usually there to be elected in place of those that are gone for good.
    let is_substitute = membership.leader != Leader::Other
        && membership.candidacy == Candidacy::Outside
        && !membership.is_sole;
    let may_have_been_journaled = match journal {
        JournalState::Intact => false,
        JournalState::DamagedBefore(end) => kept_end < end || kept_end == UNKNOWN,
        JournalState::Damaged => true,
    };
    match files {
        Files::MissingWithoutTrace => {}
        Files::Missing if is_substitute => {}
        Files::Missing => return None,
        Files::Unopened => return may_have_been_journaled.then(|| lost(Cause::Journal, after(flushed_end))),
        Files::Log { end, .. } => {
            return may_have_been_journaled.then(|| lost(Cause::Journal, after(end.max(flushed_end))));
        }
    }
    Some(lost(Cause::Files, LostEnd::unbounded(Cause::Files, found.now).unused_start))
}
