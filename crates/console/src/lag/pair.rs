//! One group in one partition: its commits, its habits, and its status. Burrow's rules, without their false alarms.
//!
//! No rule has a threshold on lag. All go by how long records have waited, against how long they usually wait here.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ends::Ends;
use crate::words::{grouped, span};

pub(crate) const SLOTS: usize = 10;
/// A pause is remembered for so many times its length: long enough to see the next one out.
const PAUSE_KEPT_FACTOR: i64 = 6;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Grain {
    pub(crate) interval_ms: i64,
    /// Records may always wait so long: a rebalance with Kafka's timeouts, and the grain of the measurement.
    pub(crate) patience_ms: i64,
}

impl Grain {
    /// Whether what was seen then is still to be shown.
    pub(crate) fn is_recent(self, then: i64, now: i64) -> bool {
        now - then <= 3 * self.interval_ms.max(10_000)
    }
}

/// With Burrow's names and numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Status {
    #[default]
    Ok = 1,
    Warn = 2,
    /// Of a group with a partition in one of the three below.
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

/// The last commit of a round.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Slot {
    pub(crate) offset: i64,
    pub(crate) time: i64,
    pub(crate) lag: i64,
}

/// What a look at the first unread record has shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Probe {
    #[default]
    NotYet,
    Time(i64),
    /// Up to that offset there are only markers, aborted records and gaps.
    NothingBefore(i64),
    /// Nothing can be read before a transaction that is open.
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
    /// With the milliseconds.
    Silent(i64),
    Still(i64),
    /// With the offset that it had reached.
    Rewound(i64),
    FallingBehind,
    Blocked,
    Expired,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) reason: Reason,
    pub(crate) lag: i64,
    /// Of the first unread record.
    pub(crate) age_ms: Option<i64>,
    pub(crate) is_estimated: bool,
    /// Records that were deleted unread.
    pub(crate) expired: i64,
    pub(crate) time: i64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pair {
    /// The oldest first; never empty.
    pub(crate) slots: VecDeque<Slot>,
    pub(crate) verdict: Verdict,
    #[serde(skip)]
    pub(crate) owner: Option<Arc<Owner>>,
    /// The member that had the partition last, and the ids of all members at that time.
    #[serde(skip)]
    pub(crate) last_owner: Option<(Arc<Owner>, Arc<BTreeSet<String>>)>,
    /// The group has members, and they have given up the topic.
    #[serde(skip)]
    pub(crate) is_unsubscribed: bool,
    probe: Probe,
    /// Since when there has been something to read at this offset, as far as that is certain.
    waiting_since: Option<i64>,
    moved_at: i64,
    /// How many seconds records had waited before each of the last moves.
    waits: [u32; SLOTS],
    /// The longest wait in which nobody had the partition, and its end: the rhythm of a job that comes and goes.
    pause: (i64, i64),
    unowned_at: i64,
    /// Waits count from here at the earliest: before, the cluster or the monitor was away.
    watched_since: i64,
}

impl Reason {
    /// Of one that is not OK, without its numbers.
    pub(crate) fn gist(self) -> &'static str {
        match self {
            Self::Silent(_) => "no commit while records wait",
            Self::Still(_) => "the offset stands still while records wait",
            Self::Rewound(_) => "the offset went back",
            Self::FallingBehind => "it is behind, and the lag does not fall",
            Self::Blocked => "an open transaction holds it up",
            Self::Expired => "records were deleted unread",
            Self::Unknown | Self::CaughtUp | Self::BeyondEnd | Self::Reading | Self::MaybeMarker => "",
        }
    }

    pub(crate) fn status(self) -> Status {
        match self {
            Self::Unknown | Self::CaughtUp | Self::BeyondEnd | Self::Reading | Self::MaybeMarker => {
                Status::Ok
            }
            Self::FallingBehind | Self::Blocked | Self::Expired => Status::Warn,
            Self::Silent(_) => Status::Stop,
            Self::Still(_) => Status::Stall,
            Self::Rewound(_) => Status::Rewind,
        }
    }
}

impl Pair {
    pub(crate) fn last(&self) -> Slot {
        *self.slots.back().expect("a pair begins with a commit")
    }

    pub(crate) fn status(&self) -> Status {
        self.verdict.reason.status()
    }

    pub(crate) fn commit(&mut self, now: i64, offset: i64, end: Option<i64>) {
        if self.slots.back().is_none_or(|last| last.offset != offset) {
            let wait_ms = self.waiting_since.take().map_or(0, |since| now - since);
            self.waits.rotate_left(1);
            self.waits[SLOTS - 1] = (wait_ms / 1_000) as u32;
            if self.unowned_at >= self.moved_at {
                self.note_pause(wait_ms, now);
            }
            (self.moved_at, self.probe) = (now, Probe::NotYet);
        }
        if self.slots.len() == SLOTS {
            self.slots.pop_front();
        }
        self.slots.reserve_exact(1);
        self.slots.push_back(Slot { offset, time: now, lag: end.map_or(0, |end| (end - offset).max(0)) });
    }

    pub(crate) fn note_pause(&mut self, length_ms: i64, ended_at: i64) {
        // Halfway through its time a pause gives way to one that is somewhat shorter.
        let is_aged = ended_at - self.pause.1 > PAUSE_KEPT_FACTOR / 2 * self.pause.0;
        if length_ms >= self.pause_ms(ended_at) / if is_aged { 4 } else { 1 } {
            self.pause = (length_ms, ended_at);
        }
    }

    fn pause_ms(&self, now: i64) -> i64 {
        if now - self.pause.1 <= PAUSE_KEPT_FACTOR * self.pause.0 { self.pause.0 } else { 0 }
    }

    pub(crate) fn first_unread(&self, ends: &Ends) -> i64 {
        let passed = if let Probe::NothingBefore(offset) = self.probe { offset } else { 0 };
        self.last().offset.max(passed).max(ends.start.unwrap_or(0))
    }

    /// How urgently its first unread record is to be looked at. For who stands still the status hangs on it.
    pub(crate) fn need_of_probe(&self, now: i64, ends: &Ends, grain: Grain) -> Option<(bool, i64)> {
        let offset = self.first_unread(ends);
        let (bracket, is_new) =
            (ends.bracket(offset)?, matches!(self.probe, Probe::NotYet | Probe::NothingBefore(_)));
        let is_needed = match self.probe {
            Probe::Time(_) => {
                offset > self.last().offset + self.verdict.expired && ends.start == Some(offset)
            }
            _ => self.moved_at < now || !is_sharp(bracket.after, bracket.by, now, grain),
        };
        is_needed.then_some((is_new && self.moved_at < now, ends.end()? - offset))
    }

    pub(crate) fn handle_probe(&mut self, probe: Probe, ends: &Ends) {
        // A producer's clock can be wrong; the times of the looks around the record are not.
        self.probe = match (probe, ends.bracket(self.first_unread(ends))) {
            (Probe::Time(time), Some(bracket)) => {
                Probe::Time(time.min(bracket.by).max(bracket.after.unwrap_or(0)))
            }
            _ => probe,
        };
    }

    /// `sees_all_commits`: also those that change nothing.
    pub(crate) fn judge(&mut self, now: i64, ends: &Ends, grain: Grain, sees_all_commits: bool) {
        let (offset, Some(end)) = (self.last().offset, ends.end()) else { return };
        // What comes behind an offset that may be a marker waits from then on.
        let is_excused =
            !grain.is_recent(self.verdict.time, now) || self.verdict.reason == Reason::MaybeMarker;
        if is_excused && self.status() < Status::Err {
            self.watched_since = now;
        }
        self.unowned_at = if self.owner.is_none() { now } else { self.unowned_at };
        let passed = if let Probe::NothingBefore(passed) = self.probe { passed } else { offset };
        let expired = ends.start.map_or(0, |start| start.min(end) - passed).max(0);
        let bracket = ends.bracket(self.first_unread(ends));
        let (since, is_estimated) = match (bracket, self.probe) {
            (None, _) => (Some(now), false),
            (_, Probe::Time(time)) => (Some(time), false),
            (Some(it), _) => (it.guess, !is_sharp(it.after, it.by, now, grain)),
        };
        let certain = bracket.map(|it| since.filter(|_| !is_estimated).unwrap_or(it.by).max(self.moved_at));
        self.waiting_since = certain.map(|certain| self.waiting_since.unwrap_or(certain).min(certain));
        let lag = if bracket.is_some() { end - offset } else { 0 };
        self.verdict = Verdict {
            lag,
            age_ms: since.map(|since| (now - since).max(0)),
            is_estimated,
            expired,
            time: now,
            ..self.verdict
        };
        self.verdict.reason = match self.reason(now, grain, sees_all_commits) {
            Reason::Silent(_) if self.is_unsubscribed => Reason::Reading,
            reason if reason.status() == Status::Ok && expired > 0 => Reason::Expired,
            _ if offset > end => Reason::BeyondEnd,
            reason => reason,
        };
        if let Some(last) = self.slots.back_mut().filter(|_| lag == 0) {
            last.lag = 0;
        }
    }

    /// The first rule that fits.
    fn reason(&self, now: i64, grain: Grain, sees_all_commits: bool) -> Reason {
        let (Some(since), last) = (self.waiting_since, self.last()) else { return Reason::CaughtUp };
        let pause_ms = if now - self.unowned_at < grain.patience_ms { self.pause_ms(now) } else { 0 };
        let usual_ms = pause_ms.max(1_000 * i64::from(self.waits.into_iter().max().unwrap_or(0)));
        // What was named stays so until it moves, also when its member is thrown out meanwhile.
        let is_named =
            matches!(self.verdict.reason, Reason::Silent(_) | Reason::Still(_)) && self.moved_at < now;
        let bound_ms = if is_named { grain.patience_ms } else { grain.patience_ms.max(2 * usual_ms) };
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
            (Some(_), _) if is_late(last.time) && (sees_all_commits || self.owner.is_none()) => {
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

    /// The reason, with its numbers.
    pub(crate) fn words(&self) -> String {
        let (Verdict { reason, lag, age_ms, is_estimated, expired, .. }, offset) =
            (self.verdict, self.last().offset);
        let age = age_ms.map_or(String::new(), |ms| {
            format!(", the oldest for {}{}", if is_estimated { "about " } else { "" }, span(ms))
        });
        let waiting =
            format!("{} {}{age}", grouped(lag), if lag == 1 { "record waits" } else { "records wait" });
        let holder = self.owner.as_ref().map_or("no member has the partition".to_owned(), |it| {
            format!("{} at {} has the partition", it.client_id, it.host.trim_start_matches('/'))
        });
        let words = match reason {
            Reason::Unknown => "the partition's end is not known".to_owned(),
            Reason::BeyondEnd => format!("the committed offset {offset} lies beyond the end"),
            Reason::CaughtUp | Reason::Expired if lag == 0 => "nothing is left to read".to_owned(),
            Reason::Reading if self.is_unsubscribed => {
                format!("no member subscribes to the topic; {waiting}")
            }
            Reason::CaughtUp | Reason::Reading | Reason::Expired => waiting,
            Reason::MaybeMarker => {
                "one offset is left, which the monitor may not read: a record, or a transaction's marker"
                    .to_owned()
            }
            Reason::Silent(ms) => format!("no commit for {} while {waiting}; {holder}", span(ms)),
            Reason::Still(ms) => {
                format!("the offset has stood at {offset} for {} while {waiting}; {holder}", span(ms))
            }
            Reason::Rewound(from) => format!("the offset went back from {from} to {offset}; {waiting}"),
            Reason::FallingBehind => format!(
                "the lag has not fallen for {}; {waiting}",
                span(self.last().time - self.slots[0].time)
            ),
            Reason::Blocked => {
                format!("an open transaction holds readers of committed records up; {waiting}")
            }
        };
        if expired > 0 { format!("{} deleted unread; {words}", grouped(expired)) } else { words }
    }
}

/// Whether a guess between two looks is right to within a round, or a twentieth.
fn is_sharp(after: Option<i64>, by: i64, now: i64, grain: Grain) -> bool {
    after.is_some_and(|after| by - after <= (grain.interval_ms * 5 / 4).max((now - by) / 20))
}
