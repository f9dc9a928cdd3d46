//! The interface between a coordinator and its host: decide, append, apply, commit, reply.
//!
//! Each state machine owns one partition of an internal topic. Its host passes it commands, expired timers
//! and new metadata images, and the state machine fills in an [`Outcome`] with:
//! - records, which the host appends as one batch and immediately passes to [`Coordinator::apply`];
//! - replies and effects, which are released once everything appended so far is committed;
//! - timer changes.
//!
//! There are two kinds of state:
//! - *Durable* state is derived from the records. Only [`Coordinator::apply`] and
//!   [`Coordinator::end_transaction`] change it, both on a live partition and during replay. The exception is
//!   [`Coordinator::handle_replay_gap`], which runs when a replay has gaps.
//! - *Soft* state covers pending replies, deadlines and a rebalance in progress. Decisions change it, and a
//!   reload discards it.
//!
//! **Invariants:**
//! - `apply` is total: it accepts every record that decodes, in any order in which a log may contain them.
//! - Replaying the partition from its start produces the same durable state as the live state machine had.
//!   All transcripts and simulations in `coordinator/tests` crash and reload to check this.
//! - There is no undo. After a failed append or a loss of leadership, the host drops the state machine and
//!   loads a new one. If the log rejects an append up front, however, nothing was applied and the durable
//!   state is unchanged, so a state machine that can repair its soft state keeps running
//!   ([`Coordinator::on_append_rejected`], `coordinator/tests/rejected_appends.rs`). The group coordinator does this;
//!   the transaction coordinator is dropped.
//! - Every [`ReplyKey`] gets at most one reply. When a state machine is dropped, the host responds to its
//!   pending requests.
//! - An effect can be lost when its state machine is dropped. [`Coordinator::loaded`] then requests it again.

use std::sync::Arc;

use klamm_cluster::image::{MetadataDelta, MetadataImage};
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};
use klamm_protocol::time::{Clocks, MonoMs, WallMs};

use crate::record::Codec;

/// A state machine over the records of one partition.
pub trait Coordinator: Sized + Send + 'static {
    /// The commands that the state machine handles.
    type Command: Send;
    /// The replies to those commands.
    type Reply: Send;
    /// The records that the state machine writes and replays.
    type Record: Codec + Send;
    /// Identifies a timer.
    type Timer: Ord + Clone + Send;
    /// Work that the host performs outside this partition, or `!` if there is none.
    type Effect: Send;
    /// The configuration, which may change between any two calls.
    type Settings: Send + Sync;

    /// Whether the state machine keeps running when the log rejects its records (see
    /// [`Coordinator::on_append_rejected`]). If this is `false`, the host drops it.
    const SURVIVES_REJECTED_APPEND: bool = false;

    /// Handles a command. `key` identifies the waiting caller, whose reply goes into this outcome or a later
    /// one.
    fn decide(
        &mut self,
        cx: &Ctx<'_, Self::Settings>,
        key: ReplyKey,
        command: Self::Command,
        out: &mut Outcome<Self>,
    );

    /// Handles an expired timer, which is no longer scheduled.
    fn expire(&mut self, cx: &Ctx<'_, Self::Settings>, timer: Self::Timer, out: &mut Outcome<Self>);

    /// Handles a metadata change. `cx` holds the new image, and `delta` describes what changed.
    fn on_metadata_update(
        &mut self,
        cx: &Ctx<'_, Self::Settings>,
        delta: &MetadataDelta,
        out: &mut Outcome<Self>,
    );

    /// Called after a replay that had to skip the data at `offset`. Discards any state that is unsafe to act
    /// on without that data.
    ///
    /// `tombstones` holds tombstones for the skipped records, if their keys are known. Returns the IDs of the
    /// operations that were in progress at that offset and have been discarded.
    fn handle_replay_gap(&mut self, _offset: Offset, _tombstones: Option<&[Self::Record]>) -> Vec<Arc<str>> {
        Vec::new()
    }

    /// Called during a replay where the partition has given offsets up, and at its end after an unclean election. Records may be
    /// gone that could have changed anything.
    fn handle_lost_records(&mut self) {}

    /// Called once the partition has been replayed to its end. Sets the timers that a live partition would
    /// have.
    fn loaded(&mut self, cx: &Ctx<'_, Self::Settings>, out: &mut Outcome<Self>);

    /// Called when the log has accepted none of `records`, which may be the tail of a divisible outcome. The
    /// replies that accompanied them are sent as errors.
    ///
    /// Repairs the soft state that depends on these records, and must not write any. It is only called on a
    /// state machine that survives a rejected append.
    fn on_append_rejected(
        &mut self,
        _cx: &Ctx<'_, Self::Settings>,
        _records: &[Self::Record],
        _out: &mut Outcome<Self>,
    ) {
    }

    /// Returns the size of the state that clients can add to.
    fn stored(&self) -> Stored {
        Stored::default()
    }

    /// Applies one log record to the durable state.
    fn apply(&mut self, position: RecordPosition, record: &Self::Record);

    /// Applies a transaction marker: the transaction's records either take effect or are discarded.
    fn end_transaction(&mut self, producer: ProducerId, is_committed: bool);
}

/// The size of the state that clients have stored. Limits on it apply only to new IDs, so that a replay always succeeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The number of groups or transactional IDs.
    pub ids: usize,
    /// The number of committed offsets.
    pub offsets: usize,
}

/// The position of a record in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPosition {
    /// The record's offset.
    pub offset: Offset,
    /// The producer whose open transaction contains the record, if any.
    pub transaction: Option<ProducerId>,
}

/// The inputs that a decision may use in addition to the state machine's own state.
pub struct Ctx<'a, S> {
    /// Monotonic time, for deadlines.
    pub mono: MonoMs,
    /// Wall-clock time, for timestamps that are written to the log. Use [`Ctx::ms_since`] to get the age of
    /// such a timestamp.
    pub wall: WallMs,
    /// The time that the wall clock would show if it had not been adjusted since the host started.
    pub unadjusted_wall: WallMs,
    /// The sum over this broker's state machines of the same kind.
    pub stored: Stored,
    /// The current leader epoch of the state machine's partition.
    pub leader_epoch: LeaderEpoch,
    /// The cluster's metadata.
    pub image: &'a MetadataImage,
    /// The configuration.
    pub settings: &'a S,
    /// The largest batch that the internal topic accepts. A larger batch is rejected if the state machine
    /// survives rejected appends.
    pub batch_bytes_max: usize,
    /// Returns 128 random bits per call, from the host's seeded generator.
    pub random: &'a dyn Fn() -> u128,
}

impl<S> Ctx<'_, S> {
    /// Returns the milliseconds elapsed since `then`, as computed by [`Clocks::ms_since`].
    #[must_use]
    pub fn ms_since(&self, then: i64) -> Option<i64> {
        Clocks { wall: self.wall, unadjusted_wall: self.unadjusted_wall }.ms_since(then)
    }
}

/// The result of handling a command, a timer or a metadata update.
pub struct Outcome<C: Coordinator> {
    /// The records to append, in order. They form one batch unless `is_divisible` is set.
    pub records: Vec<C::Record>,
    /// Whether each record is valid on its own, so that the host may split them into several batches.
    pub is_divisible: bool,
    /// The producer whose transaction the records belong to, if any.
    pub transaction: Option<(ProducerId, ProducerEpoch)>,
    /// Replies to this command and to earlier ones. They are sent once everything appended so far, including
    /// the records of this outcome, is committed.
    pub replies: Vec<(ReplyKey, C::Reply)>,
    /// Effects, which the host starts when it sends these replies, and before it sends any later ones.
    pub effects: Vec<C::Effect>,
    /// Timers to set or cancel.
    pub timers: Vec<TimerOp<C::Timer>>,
}

impl<C: Coordinator> Default for Outcome<C> {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            is_divisible: false,
            transaction: None,
            replies: Vec::new(),
            effects: Vec::new(),
            timers: Vec::new(),
        }
    }
}

impl<C: Coordinator> Outcome<C> {
    /// Adds the reply for `key`.
    pub fn reply(&mut self, key: ReplyKey, reply: C::Reply) {
        self.replies.push((key, reply));
    }

    /// Adds a record.
    pub fn write(&mut self, record: C::Record) {
        self.records.push(record);
    }

    /// Schedules the timer to fire at `at`, replacing any previous deadline.
    pub fn set_timer(&mut self, timer: C::Timer, at: MonoMs) {
        self.timers.push(TimerOp::Set(timer, at));
    }

    /// Cancels the timer.
    pub fn cancel_timer(&mut self, timer: C::Timer) {
        self.timers.push(TimerOp::Cancel(timer));
    }
}

/// Identifies a request that is waiting for its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyKey(pub u64);

/// A change to a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerOp<T> {
    /// Schedules the timer, replacing any previous deadline.
    Set(T, MonoMs),
    /// Cancels the timer.
    Cancel(T),
}

/// A command for a coordinator, paired with the type of its response.
pub type CoordinatorRequest<C, A> =
    klamm_cluster::typed_request::TypedRequest<<C as Coordinator>::Command, <C as Coordinator>::Reply, A>;
