//! The commits, commit pattern and status of one group in one partition. The rules are Burrow's, adjusted to
//! avoid its false alarms.
//!
//! No rule has a threshold on lag. Each rule compares how long records have been waiting with how long they
//! usually wait for this group and partition.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use klamm_admin::groups::describe_beyond_end;
use klamm_admin::progress::Progress;
use serde::{Deserialize, Serialize};

use super::end_offsets::EndOffsets;
use crate::display::{format_duration, format_number};

/// The number of recent commits to keep.
pub(crate) const WINDOW_LEN: usize = 10;
/// A pause is remembered for this many times its length, which is long enough to cover the next pause.
const PAUSE_RETENTION_FACTOR: i64 = 6;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timing {
    pub(crate) interval_ms: i64,
    /// Records may always wait this long without an alarm. It covers a rebalance with Kafka's timeouts and
    /// the resolution of the measurement.
    pub(crate) grace_ms: i64,
}

impl Timing {
    /// Returns whether something that was observed at `then` is still recent enough to report.
    pub(crate) fn is_recent(self, then: i64, now: i64) -> bool {
        now - then <= 3 * self.interval_ms.max(10_000)
    }
}

/// The status of a group or a pair, with Burrow's names and numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Status {
    #[default]
    Ok = 1,
    Warn = 2,
    /// The status of a group that has a partition in `Stop`, `Stall` or `Rewind`.
    Err = 3,
    Stop = 4,
    Stall = 5,
    Rewind = 6,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) member_id: String,
    pub(crate) client_id: String,
    pub(crate) host: String,
}

/// The last commit of one round.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct CommitSample {
    pub(crate) offset: i64,
    pub(crate) time: i64,
    pub(crate) lag: i64,
}

/// The result of fetching the first unread record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Probe {
    #[default]
    NotYet,
    Time(i64),
    /// Up to this offset, the log has only transaction markers, aborted records and gaps.
    NothingBefore(i64),
    /// An open transaction prevents reading any further.
    OpenTransaction,
    Refused,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reason {
    #[default]
    Unknown,
    CaughtUp,
    BeyondEnd,
    Reading,
    MaybeMarker,
    /// There has been no commit for this many milliseconds.
    Silent(i64),
    /// The committed offset has not advanced for this many milliseconds.
    Still(i64),
    /// The committed offset moved back from this offset.
    Rewound(i64),
    FallingBehind,
    Blocked,
    Expired,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Evaluation {
    pub(crate) reason: Reason,
    /// Only a lower bound if [`GroupPartition::lag`] is unknown.
    pub(crate) lag: i64,
    /// The age of the first unread record.
    pub(crate) age_ms: Option<i64>,
    pub(crate) is_estimated: bool,
    /// The number of records that were deleted before the group read them.
    pub(crate) expired: i64,
    pub(crate) time: i64,
}

/// The lag state of one group in one partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupPartition {
    /// The recent commits, oldest first. Never empty. For a queue, they are the end offset minus the records that are due.
    pub(crate) slots: VecDeque<CommitSample>,
    /// The result of the last evaluation.
    pub(crate) verdict: Evaluation,
    #[serde(skip)]
    pub(crate) owner: Option<Arc<Owner>>,
    /// The member that last owned the partition, and the IDs of all members at that time.
    #[serde(skip)]
    pub(crate) last_owner: Option<(Arc<Owner>, Arc<BTreeSet<String>>)>,
    /// Whether the group has members but none of them subscribes to the topic any more.
    #[serde(skip)]
    pub(crate) is_unsubscribed: bool,
    /// The progress of a queue.
    #[serde(skip)]
    pub(crate) queue: Option<Box<Progress>>,
    /// Whether the partition is assigned, but has no commit. The end offset at which that was first seen stands in for one.
    #[serde(skip)]
    pub(crate) is_uncommitted: bool,
    /// Whether the last evaluation is too old to be reported.
    #[serde(skip)]
    pub(crate) is_stale: bool,
    #[serde(skip)]
    has_unknown_backlog: bool,
    /// The part of the lag that waits for a retry.
    #[serde(skip)]
    retry_count: i64,
    probe: Probe,
    /// The earliest time at which a record is known to have been waiting at this offset.
    waiting_since: Option<i64>,
    moved_at: i64,
    /// For each of the last offset changes, how many seconds records had waited before it.
    waits: [u32; WINDOW_LEN],
    /// The length and the end time of the longest wait during which the partition had no owner. This captures
    /// the schedule of a periodic job.
    pause: (i64, i64),
    unowned_at: i64,
    /// Waiting is never counted from before this time, because the cluster or the monitor was unavailable
    /// until then.
    watched_since: i64,
}

impl Reason {
    /// Returns a description without numbers, or an empty string if the status is OK. The text is a metric
    /// label value.
    pub(crate) fn summary(self) -> &'static str {
        match self {
            Self::Silent(_) => "no commit while records wait",
            Self::Still(_) => "the offset stands still while records wait",
            Self::Rewound(_) => "the offset went back",
            Self::FallingBehind => "it is behind, and the lag does not fall",
            Self::Blocked => "an open transaction holds it up",
            Self::Expired => "records were deleted unread",
            Self::BeyondEnd => "the offset is beyond the end",
            Self::Unknown | Self::CaughtUp | Self::Reading | Self::MaybeMarker => "",
        }
    }

    pub(crate) fn status(self) -> Status {
        match self {
            Self::Unknown | Self::CaughtUp | Self::Reading | Self::MaybeMarker => Status::Ok,
            Self::BeyondEnd | Self::FallingBehind | Self::Blocked | Self::Expired => Status::Warn,
            Self::Silent(_) => Status::Stop,
            Self::Still(_) => Status::Stall,
            Self::Rewound(_) => Status::Rewind,
        }
    }
}

impl GroupPartition {
    pub(crate) fn last(&self) -> CommitSample {
        *self.slots.back().expect("a pair has at least one commit")
    }

    pub(crate) fn status(&self) -> Status {
        self.verdict.reason.status()
    }

    /// Returns the progress that the group has reported.
    pub(crate) fn progress(&self) -> Option<Progress> {
        let committed = || self.offset().map(Progress::committed);
        self.queue.as_deref().cloned().or_else(committed)
    }

    pub(crate) fn offset(&self) -> Option<i64> {
        (!self.is_uncommitted).then(|| self.last().offset)
    }

    pub(crate) fn lag(&self) -> Option<i64> {
        let is_unknown = self.is_stale || self.has_unknown_backlog || self.verdict.reason == Reason::Unknown;
        (!is_unknown).then_some(self.verdict.lag)
    }

    pub(crate) fn age_ms(&self) -> Option<i64> {
        self.lag().filter(|lag| *lag >= 0).and(self.verdict.age_ms)
    }

    /// Returns the lag, or else the records that are known to wait in a partition without a commit. A partition may never get a
    /// commit, which must not silence an alert on a threshold.
    pub(crate) fn alerting_lag(&self) -> Option<i64> {
        self.lag().or(Some(self.verdict.lag).filter(|lag| !self.is_stale && *lag > 0))
    }

    pub(crate) fn alerting_age_ms(&self) -> Option<i64> {
        self.alerting_lag().filter(|lag| *lag >= 0).and(self.verdict.age_ms)
    }

    /// Prepares for a real commit, which may be lower than the end offset that has stood in for it.
    pub(crate) fn forget_assumption(&mut self) {
        if self.is_uncommitted {
            *self = Self { owner: self.owner.take(), last_owner: self.last_owner.take(), ..Self::default() };
        }
    }

    pub(crate) fn commit(&mut self, now: i64, offset: i64, end: Option<i64>) {
        if self.slots.back().is_none_or(|last| last.offset != offset) {
            let wait_ms = self.waiting_since.take().map_or(0, |since| now - since);
            self.waits.rotate_left(1);
            self.waits[WINDOW_LEN - 1] = (wait_ms / 1_000) as u32;
            if self.unowned_at >= self.moved_at {
                self.record_pause(wait_ms, now);
            }
            self.moved_at = now;
            self.probe = Probe::NotYet;
        }
        if self.slots.len() == WINDOW_LEN {
            self.slots.pop_front();
        }
        self.slots.reserve_exact(1);
        self.slots.push_back(CommitSample {
            offset,
            time: now,
            lag: end.map_or(0, |end| (end - offset).max(0)),
        });
    }

    /// Prepares for a commit of `offset`. If that moves back, records have become available again, and only now begin to wait.
    pub(crate) fn allow_retries(&mut self, now: i64, offset: i64) {
        if self.slots.back().is_some_and(|last| last.offset > offset) {
            self.slots.clear();
            self.watched_since = now;
        }
    }

    pub(crate) fn record_pause(&mut self, length_ms: i64, ended_at: i64) {
        // Halfway through its retention time, a pause can be replaced by a somewhat shorter one.
        let is_aged = ended_at - self.pause.1 > PAUSE_RETENTION_FACTOR / 2 * self.pause.0;
        if length_ms >= self.pause_ms(ended_at) / if is_aged { 4 } else { 1 } {
            self.pause = (length_ms, ended_at);
        }
    }

    fn pause_ms(&self, now: i64) -> i64 {
        if now - self.pause.1 <= PAUSE_RETENTION_FACTOR * self.pause.0 { self.pause.0 } else { 0 }
    }

    pub(crate) fn first_unread(&self, ends: &EndOffsets) -> i64 {
        let passed = if let Probe::NothingBefore(offset) = self.probe { offset } else { 0 };
        let oldest =
            self.queue.as_ref().zip(ends.bounds()).map_or(i64::MAX, |(queue, log)| queue.oldest_due(&log));
        self.last().offset.min(oldest).max(passed).max(ends.start.unwrap_or(0))
    }

    /// Returns the priority of fetching the first unread record, or `None` if no probe is needed. A pair
    /// whose offset has not advanced comes first, because its status depends on the result.
    pub(crate) fn probe_priority(&self, now: i64, ends: &EndOffsets, timing: Timing) -> Option<(bool, i64)> {
        let offset = self.first_unread(ends);
        let append_time = ends.append_time(offset)?;
        let is_new = matches!(self.probe, Probe::NotYet | Probe::NothingBefore(_));
        let is_needed = match self.probe {
            Probe::Time(_) => {
                offset > self.last().offset + self.verdict.expired && ends.start == Some(offset)
            }
            _ => self.moved_at < now || !is_precise(append_time.after, append_time.by, now, timing),
        };
        is_needed.then_some((is_new && self.moved_at < now, ends.end()? - offset))
    }

    pub(crate) fn handle_probe(&mut self, probe: Probe, ends: &EndOffsets) {
        // A producer's clock can be wrong, so clamp the timestamp to the observations before and after the
        // record.
        self.probe = match (probe, ends.append_time(self.first_unread(ends))) {
            (Probe::Time(time), Some(append_time)) => {
                Probe::Time(time.min(append_time.by).max(append_time.after.unwrap_or(0)))
            }
            _ => probe,
        };
    }

    /// Evaluates the lag and the status. `sees_all_commits` means that the monitor also sees commits that do
    /// not change the offset.
    pub(crate) fn evaluate(&mut self, now: i64, ends: &EndOffsets, timing: Timing, sees_all_commits: bool) {
        let offset = self.last().offset;
        let Some(log) = ends.bounds() else { return };

        // Restart the clock after a gap in monitoring. Do the same while the only unread offset may be a
        // transaction marker, because a record after it has only just started to wait.
        let restarts_clock =
            !timing.is_recent(self.verdict.time, now) || self.verdict.reason == Reason::MaybeMarker;
        if restarts_clock && self.status() < Status::Err {
            self.watched_since = now;
        }
        if self.owner.is_none() {
            self.unowned_at = now;
        }

        let append_time = ends.append_time(self.first_unread(ends));
        let (since, is_estimated) = match (append_time, self.probe) {
            (None, _) => (Some(now), false),
            (_, Probe::Time(time)) => (Some(time), false),
            (Some(range), _) => (range.estimate, !is_precise(range.after, range.by, now, timing)),
        };
        let certain_since =
            append_time.map(|range| since.filter(|_| !is_estimated).unwrap_or(range.by).max(self.moved_at));
        self.waiting_since =
            certain_since.map(|certain_since| self.waiting_since.unwrap_or(certain_since).min(certain_since));

        let (lag, expired) = self.count(&log, append_time.is_some());
        self.verdict = Evaluation {
            lag,
            age_ms: since.map(|since| (now - since).max(0)),
            is_estimated,
            expired,
            time: now,
            ..self.verdict
        };
        self.verdict.reason = match self.reason(now, timing, sees_all_commits) {
            Reason::Silent(_) if self.is_unsubscribed => Reason::Reading,
            reason if reason.status() == Status::Ok && expired > 0 => Reason::Expired,
            // A commit can be newer than the end offset of the same round.
            _ if offset > log.end && ends.seen_at > self.moved_at => {
                self.verdict.lag = Progress::committed(offset).lag(&log);
                Reason::BeyondEnd
            }
            reason => reason,
        };

        if lag == self.retry_count
            && let Some(last) = self.slots.back_mut()
        {
            last.lag = 0;
        }
    }

    /// Returns the lag, and the number of records that were deleted unread.
    fn count(&mut self, log: &Range<i64>, has_due_records: bool) -> (i64, i64) {
        let passed = if let Probe::NothingBefore(passed) = self.probe { passed } else { 0 };
        let committed = Progress::committed(self.last().offset.max(passed));
        let progress = self.queue.as_deref().unwrap_or(&committed);

        self.retry_count = progress.waiting(log);
        self.has_unknown_backlog = self.is_uncommitted && klamm_admin::progress::lag(None, log).is_none();
        (if has_due_records { progress.lag(log) } else { self.retry_count }, progress.deleted(log))
    }

    /// Returns the reason from the first rule that matches.
    fn reason(&self, now: i64, timing: Timing, sees_all_commits: bool) -> Reason {
        let last = self.last();
        let Some(since) = self.waiting_since else { return Reason::CaughtUp };

        let pause_ms = if now - self.unowned_at < timing.grace_ms { self.pause_ms(now) } else { 0 };
        let usual_ms = pause_ms.max(1_000 * i64::from(self.waits.into_iter().max().unwrap_or(0)));
        // A pair that was reported as stuck stays so until its offset advances, even if its owner is removed
        // from the group.
        let is_reported_stuck =
            matches!(self.verdict.reason, Reason::Silent(_) | Reason::Still(_)) && self.moved_at < now;
        let bound_ms = if is_reported_stuck { timing.grace_ms } else { timing.grace_ms.max(2 * usual_ms) };
        let is_late = |since: i64| now - since.max(self.watched_since) >= bound_ms;

        let highest =
            self.slots.iter().map(|slot| slot.offset).max().filter(|highest| *highest > last.offset);
        let is_growing = self.slots.len() >= 3
            && self.slots[0].lag > 0
            && self.slots.iter().is_sorted_by_key(|slot| slot.lag);

        match (is_late(since).then_some(self.probe), highest) {
            (Some(Probe::OpenTransaction), _) => Reason::Blocked,
            _ if self.probe == Probe::Refused && self.verdict.lag == 1 => Reason::MaybeMarker,
            (Some(Probe::NotYet | Probe::NothingBefore(_)), _) => Reason::Reading,
            (Some(_), _)
                if is_late(last.time)
                    && (sees_all_commits || self.is_uncommitted || self.owner.is_none()) =>
            {
                Reason::Silent(now - since.max(last.time))
            }
            (_, Some(highest)) => Reason::Rewound(highest),
            (Some(_), _) => Reason::Still(now - since),
            _ if is_growing && self.verdict.age_ms.is_some_and(|age_ms| is_late(now - age_ms)) => {
                Reason::FallingBehind
            }
            _ => Reason::Reading,
        }
    }

    /// Describes the reason, with its numbers.
    pub(crate) fn describe(&self) -> String {
        let Evaluation { reason, lag, age_ms, is_estimated, expired, .. } = self.verdict;
        let offset = self.last().offset;
        let age = age_ms.map_or(String::new(), |ms| {
            format!(", the oldest for {}{}", if is_estimated { "about " } else { "" }, format_duration(ms))
        });
        let records = format!(
            "{}{} {}",
            if self.has_unknown_backlog { "at least " } else { "" },
            format_number(lag),
            if lag == 1 { "record is waiting" } else { "records are waiting" }
        );
        let waiting = match self.retry_count {
            0 => records + &age,
            count if count == lag => records + " for a retry",
            count => format!("{records}{age}, {} of them for a retry", format_number(count)),
        };
        let assignment =
            self.owner.as_ref().map_or("the partition is not assigned to any member".to_owned(), |owner| {
                format!(
                    "the partition is assigned to {} at {}",
                    owner.client_id,
                    owner.host.trim_start_matches('/')
                )
            });

        let description = match reason {
            Reason::Unknown => "the partition's end offset is unknown".to_owned(),
            _ if self.is_stale && self.status() == Status::Ok => {
                "the partition cannot be observed, so the lag is unknown".to_owned()
            }
            Reason::BeyondEnd => describe_beyond_end(offset, offset + lag),
            Reason::CaughtUp if self.has_unknown_backlog => {
                "no offset has been committed yet, so the lag is unknown".to_owned()
            }
            Reason::CaughtUp | Reason::Expired if lag == 0 => "no records left to read".to_owned(),
            Reason::Reading if self.is_unsubscribed => {
                format!("no member subscribes to the topic; {waiting}")
            }
            Reason::CaughtUp | Reason::Reading | Reason::Expired => waiting,
            Reason::MaybeMarker => {
                "one offset remains, but the monitor is not authorized to read it; it may be a record \
                 or a transaction marker"
                    .to_owned()
            }
            Reason::Silent(ms) => {
                format!("no commit for {} while {waiting}; {assignment}", format_duration(ms))
            }
            Reason::Still(ms) => {
                format!(
                    "the offset has been stuck at {} for {} while {waiting}; {assignment}",
                    self.queue.as_ref().map_or(offset, |queue| queue.offset),
                    format_duration(ms)
                )
            }
            Reason::Rewound(from) => format!("the offset moved back from {from} to {offset}; {waiting}"),
            Reason::FallingBehind => format!(
                "the lag has not decreased for {}; {waiting}",
                format_duration(self.last().time - self.slots[0].time)
            ),
            Reason::Blocked => {
                format!("an open transaction is blocking read_committed consumers; {waiting}")
            }
        };

        if expired > 0 {
            format!("{} deleted before being read; {description}", format_number(expired))
        } else {
            description
        }
    }
}

/// Returns whether an estimate between two observations is accurate to within one round, or to within 5% of
/// the record's age.
fn is_precise(after: Option<i64>, by: i64, now: i64, timing: Timing) -> bool {
    after.is_some_and(|after| by - after <= (timing.interval_ms * 5 / 4).max((now - by) / 20))
}
