//! What is in flight between one share group and one partition (KIP-932), on the partition's leader.
//!
//! The window begins at the first offset that is not done with, and ends behind the last that was delivered.
//!
//! | an offset that is | becomes | by |
//! |---|---|---|
//! | available | acquired, with one more delivery | `acquire` |
//! | available | archived | the log has no record for members there |
//! | acquired | acknowledged | `acknowledge`: accept |
//! | acquired | available; at the delivery limit as if rejected | release, the end of its lock or of its session |
//! | acquired | archived; with dead letters archiving first | reject |
//!
//! Only the first happens at once. Every other change is noted, goes into the next write (`write`), and happens when that
//! has succeeded. What it deliberately does not do: read the log, write, look at a clock.
//!
//! **Invariants:** one write is under way at a time; an offset with a change noted is not delivered, acknowledged, expired
//! or passed by the start; a delivery count never falls (`tests/share_model.rs`).

mod acknowledge;
mod acquire;
mod locks;
mod settings;
mod write;

use std::ops::Range;

use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;

use crate::runs::{Runs, count_of};
use crate::share_state::Progress;
pub use acknowledge::{AcknowledgeError, Acknowledgement, Acknowledgements};
pub use acquire::{Acquired, Demand, LogBatch};
use locks::{LockId, Locks};
pub use settings::{OffsetReset, Rules, ShareConfig};
pub use write::Finished;

/// Why offsets are archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// A member has rejected them.
    Rejected,
    /// Their attempts are spent.
    DeliveryCountExceeded,
    /// Retention was faster than the group.
    LogStart,
    /// Their transaction was aborted.
    Aborted,
    /// They have no record: a marker, or what compaction took.
    Gap,
}

/// Records that are archiving: to be copied to the group's dead-letter topic (KIP-1191).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetters {
    /// Which.
    pub offsets: Range<Offset>,
    /// How often they were delivered.
    pub delivery_count: u8,
    /// Why they are not delivered again.
    pub reason: Reason,
}

/// How many offsets of the window are in which state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Waiting to be delivered again.
    pub available: i64,
    /// With a member.
    pub acquired: i64,
    /// On their way to the dead-letter topic.
    pub archiving: i64,
    /// Acknowledged or archived.
    pub complete: i64,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct SharePartition {
    /// May change between two calls; running locks keep their deadlines.
    pub rules: Rules,
    window: Runs<Delivery>,
    locks: Locks,
    /// Some change is noted and in no write yet.
    has_changes: bool,
    is_writing: bool,
    dead_letters: Vec<DeadLetters>,
}

/// Numbered as on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Available = 0,
    Acquired = 1,
    Acknowledged = 2,
    Archiving = 3,
    Archived = 4,
}

/// What is to happen to an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Accept,
    Release,
    Archive(Reason),
    /// Its dead letter is written, or given up.
    Copied,
}

/// How far an offset has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Delivery {
    state: State,
    /// No limit is above 25.
    count: u8,
    /// While it is acquired.
    lock: Option<LockId>,
    change: Option<Change>,
    /// What the write under way makes of that change.
    written_as: Option<State>,
}

// A window of which every second record is acknowledged has one for each offset.
const _: () = assert!(size_of::<Delivery>() == 8);

impl State {
    fn is_terminal(self) -> bool {
        matches!(self, Self::Acknowledged | Self::Archived)
    }
}

impl Delivery {
    /// In `state`, and not about to leave it.
    fn rests_in(self, state: State) -> bool {
        self.state == state && self.change.is_none()
    }
}

impl SharePartition {
    /// Goes on from what was written, which has a start offset. What lies between the batches was in flight when the last
    /// leader went, and is available (D1).
    #[must_use]
    pub fn load(rules: Rules, progress: &Progress) -> Self {
        let mut window = Runs::new(progress.start_offset);
        for batch in &progress.batches {
            let lasting = [State::Acknowledged, State::Archiving, State::Archived];
            let state =
                lasting.into_iter().find(|state| *state as i8 == batch.delivery_state).unwrap_or_default();
            let count = u8::try_from(batch.delivery_count.max(0)).unwrap_or(u8::MAX);
            window.extend_to(batch.offsets.end, Delivery::default());
            window.change(batch.offsets.clone(), |_, _| Delivery { state, count, ..Delivery::default() });
        }
        // Also where dead letters are off by now, or the start would never pass them. The reason was not written (D18).
        let archiving = window.iter().filter(|(_, delivery)| delivery.state == State::Archiving);
        let dead_letters = archiving
            .map(|(offsets, Delivery { count, .. })| {
                let is_spent = count >= rules.delivery_count_limit;
                let reason = if is_spent { Reason::DeliveryCountExceeded } else { Reason::Rejected };
                DeadLetters { offsets, delivery_count: count, reason }
            })
            .collect();
        let mut loaded = Self {
            rules,
            window,
            locks: Locks::default(),
            has_changes: false,
            is_writing: false,
            dead_letters,
        };
        loaded.window.raise_start(loaded.start_once_written());
        loaded
    }

    /// The offsets in flight.
    #[must_use]
    pub fn window(&self) -> Range<Offset> {
        self.window.covered()
    }

    /// Counts the window.
    #[must_use]
    pub fn census(&self) -> Census {
        let mut census = Census::default();
        for (offsets, delivery) in self.window.iter() {
            *match delivery.state {
                State::Available => &mut census.available,
                State::Acquired => &mut census.acquired,
                State::Archiving => &mut census.archiving,
                State::Acknowledged | State::Archived => &mut census.complete,
            } += count_of(&offsets);
        }
        census
    }

    /// True if nothing is under way: a load would give the same.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.window.iter().all(|(_, it)| it.state.is_terminal() || it.rests_in(State::Available))
    }

    /// When [`SharePartition::expire`] is due (D9).
    #[must_use]
    pub fn next_deadline(&self) -> Option<MonoMs> {
        self.locks.next_deadline()
    }

    /// Ends the locks that have run out; tells how many records that releases.
    pub fn expire(&mut self, now: MonoMs) -> i64 {
        if self.locks.end(|_, deadline| deadline <= now) { self.release_unlocked() } else { 0 }
    }

    /// The session of `member` has closed. Its deliveries count, or who crashes on a record would meet it for ever (D10).
    pub fn release_all(&mut self, member: &str) {
        if self.locks.end(|holder, _| holder == member) {
            self.release_unlocked();
        }
    }

    /// What is available below `log_start` is gone; what members have stays theirs (D12).
    pub fn follow_log_start(&mut self, log_start: Offset) {
        self.pass_over(self.window.start()..log_start, Reason::LogStart);
    }

    /// True if [`SharePartition::take_dead_letters`] has some.
    #[must_use]
    pub fn has_dead_letters(&self) -> bool {
        !self.dead_letters.is_empty()
    }

    /// What is written down as archiving, each once.
    pub fn take_dead_letters(&mut self) -> Vec<DeadLetters> {
        std::mem::take(&mut self.dead_letters)
    }

    /// These dead letters are done with, whatever came of the copy (D17).
    pub fn copied(&mut self, offsets: Range<Offset>) {
        self.note(offsets, State::Archiving, Change::Copied);
    }

    /// Archives what is available of `offsets`, which begin in the window or at its end.
    fn pass_over(&mut self, offsets: Range<Offset>, reason: Reason) {
        if !offsets.is_empty() {
            self.window.extend_to(offsets.end, Delivery::default());
            self.note(offsets, State::Available, Change::Archive(reason));
        }
    }

    /// Notes `change` for those of `offsets` that rest in `state`.
    fn note(&mut self, offsets: Range<Offset>, state: State, change: Change) {
        self.window.change(offsets, |_, mut delivery| {
            if delivery.rests_in(state) {
                delivery.change = Some(change);
                self.has_changes = true;
            }
            delivery
        });
    }

    fn release_unlocked(&mut self) -> i64 {
        let mut count = 0;
        self.window.change(self.window.covered(), |offsets, mut delivery| {
            if delivery.rests_in(State::Acquired) && self.locks.holder(delivery.lock).is_none() {
                delivery.change = Some(Change::Release);
                count += count_of(&offsets);
            }
            delivery
        });
        self.has_changes |= count > 0;
        count
    }
}
