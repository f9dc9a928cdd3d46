//! The share coordinator (KIP-932): what one partition of `__share_group_state` remembers of share partitions.
//!
//! The topic is not compacted. A share partition's state is its latest snapshot and the updates behind it, and the log
//! is cut below the oldest of those snapshots. What it deliberately does not know: members, locks, what a state means
//! ([`crate::share_partition`] does).
//!
//! **Invariants:** see [`crate::contract`]; between two initializations a start offset never falls; the order of writes
//! does not matter to the batches; a replay from [`needed_from`] gives what a replay of everything gives
//! (`tests/share_state.rs`).

mod record;
mod state;

use std::collections::BTreeMap;
use std::convert::Infallible;

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::controller::ApiError;
use klamm_cluster::image::MetadataDelta;
use klamm_cluster::question::questions;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerId};
use klamm_protocol::messages::share_state_records::{ShareSnapshotValue, ShareUpdateValue};

use crate::contract::{self, At, Coordinator, Ctx, Outcome, ReplyKey};
pub use record::ShareRecord;
use state::Merged;
pub use state::{NO_START, Progress, ShareKey, ShareState, StateBatch, UNKNOWN_COUNT};

type Question<A> = contract::Question<ShareCoordinator, A>;
type ShareCtx<'a> = Ctx<'a, ShareStateSettings>;
type ShareOutcome = Outcome<ShareCoordinator>;

/// What is done with a share partition's state: one for each of the five APIs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It begins anew.
    Initialize {
        /// Fences who has read an earlier one.
        state_epoch: i32,
        /// Where; or [`NO_START`].
        start_offset: Offset,
    },
    /// The partition's leader reads all of it, and fences earlier leaders.
    Read(LeaderEpoch),
    /// The leader adds to it.
    Write(ShareState),
    /// It ends.
    Delete,
    /// Anybody reads it, without its batches.
    Summarize,
}

/// What an [`Operation`] has read; the default where it reads nothing.
pub type Operated = Result<ShareState, ApiError>;

/// What a share coordinator is asked.
#[derive(Clone, Debug)]
pub enum ShareCommand {
    /// See [`operate`].
    Operate(ShareKey, Operation),
    /// See [`needed_from`].
    NeededFrom,
}

/// What it answers.
#[derive(Clone, Debug, PartialEq)]
pub enum ShareReply {
    /// To [`ShareCommand::Operate`].
    Operated(Operated),
    /// To [`ShareCommand::NeededFrom`].
    NeededFrom(Offset),
}

questions! {
    /// One partition of one of the five APIs.
    operate(key: ShareKey, operation: Operation) -> Operated {
        ShareCommand::Operate(key, operation);
        ShareReply::Operated(operated) => operated
    }
    /// The offset below which the coordinator's log says nothing that counts (T6).
    needed_from() -> Offset {
        ShareCommand::NeededFrom;
        ShareReply::NeededFrom(offset) => offset
    }
}

/// `share.coordinator.*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareStateSettings {
    /// `….snapshot.update.records.per.snapshot`.
    pub updates_per_snapshot: u64,
    /// `….cold.partition.snapshot.interval.ms`.
    pub cold_snapshot_interval_ms: u64,
    /// `….state.topic.prune.interval.ms`.
    pub prune_interval_ms: u64,
    /// `….write.timeout.ms`.
    pub write_timeout_ms: u64,
}

impl From<&ConfigLayers> for ShareStateSettings {
    fn from(layers: &ConfigLayers) -> Self {
        let number = |name| layers.integer(name).unwrap_or(0).unsigned_abs();
        Self {
            updates_per_snapshot: number("share.coordinator.snapshot.update.records.per.snapshot"),
            cold_snapshot_interval_ms: number("share.coordinator.cold.partition.snapshot.interval.ms"),
            prune_interval_ms: number("share.coordinator.state.topic.prune.interval.ms"),
            write_timeout_ms: number("share.coordinator.write.timeout.ms"),
        }
    }
}

/// The one timer: old snapshots are written again, so that the log can be cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ColdSnapshots;

/// The share partitions of one partition of `__share_group_state`.
#[derive(Debug, Default, PartialEq)]
pub struct ShareCoordinator {
    states: BTreeMap<ShareKey, Kept>,
    /// Behind the last record.
    end: Offset,
}

#[derive(Debug, Default, PartialEq)]
struct Kept {
    /// What a snapshot would say now, but for the batches.
    head: ShareSnapshotValue,
    batches: Merged,
    snapshot_at: Offset,
    update_count: u64,
}

impl Coordinator for ShareCoordinator {
    type Command = ShareCommand;
    type Reply = ShareReply;
    type Record = ShareRecord;
    type Timer = ColdSnapshots;
    type Effect = Infallible;
    type Settings = ShareStateSettings;

    // It has nothing beside its records.
    const OUTLIVES_REFUSALS: bool = true;

    fn decide(&mut self, cx: &ShareCtx<'_>, key: ReplyKey, command: ShareCommand, out: &mut ShareOutcome) {
        let reply = match command {
            ShareCommand::Operate(of, operation) => {
                ShareReply::Operated(self.operate(cx, of, operation, out))
            }
            ShareCommand::NeededFrom => ShareReply::NeededFrom(
                self.states.values().map(|it| it.snapshot_at).min().unwrap_or(self.end),
            ),
        };
        out.reply(key, reply);
    }

    fn expire(&mut self, cx: &ShareCtx<'_>, _: ColdSnapshots, out: &mut ShareOutcome) {
        self.loaded(cx, out);
        // Where nothing happens, nothing is written.
        if self.states.values().all(Kept::is_cold_snapshot) {
            return;
        }
        for (key, kept) in self.states.iter().filter(|(key, _)| cx.image.topic(key.topic).is_some()) {
            let age_ms = cx.ms_since(kept.head.write_timestamp).map_or(u64::MAX, i64::unsigned_abs);
            if age_ms >= cx.settings.cold_snapshot_interval_ms {
                let snapshot =
                    ShareSnapshotValue { state_batches: kept.batches.batches(), ..kept.next_head(cx) };
                out.write(ShareRecord::Snapshot(key.clone(), Some(snapshot)));
            }
        }
    }

    fn follow_image(&mut self, cx: &ShareCtx<'_>, delta: &MetadataDelta, out: &mut ShareOutcome) {
        if !delta.topics_deleted.is_empty() {
            self.delete_lost_topics(cx, out);
        }
    }

    fn loaded(&mut self, cx: &ShareCtx<'_>, out: &mut ShareOutcome) {
        self.delete_lost_topics(cx, out);
        out.set_timer(ColdSnapshots, cx.mono.plus_ms(cx.settings.cold_snapshot_interval_ms));
    }

    fn apply(&mut self, at: At, record: &ShareRecord) {
        self.end = at.offset.plus(1);
        let fresh = || Kept { snapshot_at: at.offset, ..Kept::default() };
        match record {
            ShareRecord::Snapshot(key, None) => drop(self.states.remove(key)),
            ShareRecord::Snapshot(key, Some(snapshot)) => {
                let mut kept =
                    Kept { head: ShareSnapshotValue { state_batches: Vec::new(), ..*snapshot }, ..fresh() };
                kept.batches
                    .merge(Offset(snapshot.start_offset), snapshot.state_batches.iter().map(Into::into));
                self.states.insert(key.clone(), kept);
            }
            // Its snapshot may be cut off; then another one follows, or the tombstone.
            ShareRecord::Update(key, Some(update)) => {
                self.states.entry(key.clone()).or_insert_with(fresh).apply(update)
            }
            ShareRecord::Update(_, None) => {}
        }
    }

    fn end_transaction(&mut self, _: ProducerId, _: bool) {}
}

impl ShareCoordinator {
    fn operate(
        &self,
        cx: &ShareCtx<'_>,
        key: ShareKey,
        operation: Operation,
        out: &mut ShareOutcome,
    ) -> Operated {
        let kept = self.states.get(&key);
        check(cx, &key, &operation, kept)?;
        match (operation, kept) {
            (Operation::Initialize { state_epoch, start_offset }, _) => {
                let snapshot = ShareSnapshotValue {
                    state_epoch,
                    start_offset: start_offset.0,
                    delivery_complete_count: Progress::at(start_offset).delivery_complete_count,
                    create_timestamp: cx.wall.0,
                    write_timestamp: cx.wall.0,
                    ..kept.map(|kept| kept.next_head(cx)).unwrap_or_default()
                };
                out.write(ShareRecord::Snapshot(key, Some(snapshot)));
            }
            (Operation::Read(leader_epoch), Some(kept)) => {
                let mut state = ShareState { leader_epoch, ..kept.summary() };
                if leader_epoch.0 != kept.head.leader_epoch {
                    out.write(kept.record(cx, key, leader_epoch.0, state.progress.clone()));
                }
                state.progress.batches = kept.batches.batches();
                return Ok(state);
            }
            (Operation::Write(written), Some(kept)) => {
                out.write(kept.record(cx, key, kept.head.leader_epoch, written.progress));
            }
            (Operation::Delete, Some(_)) => out.write(ShareRecord::Snapshot(key, None)),
            (Operation::Summarize, Some(kept)) => return Ok(kept.summary()),
            (_, None) => {}
        }
        Ok(ShareState::default())
    }

    /// Else their snapshots would hold the log for ever.
    fn delete_lost_topics(&self, cx: &ShareCtx<'_>, out: &mut ShareOutcome) {
        out.is_divisible = true;
        for key in self.states.keys().filter(|key| cx.image.topic(key.topic).is_none()) {
            out.write(ShareRecord::Snapshot(key.clone(), None));
        }
    }
}

/// T5, in Kafka's order.
fn check(
    cx: &ShareCtx<'_>,
    key: &ShareKey,
    operation: &Operation,
    kept: Option<&Kept>,
) -> Result<(), ApiError> {
    let (leader_epoch, state_epoch) = match operation {
        Operation::Initialize { state_epoch, .. } => (None, Some(*state_epoch)),
        Operation::Read(leader_epoch) => (Some(leader_epoch.0), None),
        Operation::Write(written) => (Some(written.leader_epoch.0), Some(written.state_epoch)),
        Operation::Delete | Operation::Summarize => (None, None),
    };
    let is_below = |epoch: Option<i32>, least| epoch.is_some_and(|epoch| epoch < least);
    let (code, message) = match kept {
        _ if key.partition.0 < 0 || is_below(leader_epoch, 0) || is_below(state_epoch, 0) => {
            (ErrorCode::InvalidRequest, "The partition or an epoch is negative.")
        }
        None if leader_epoch.is_some() => {
            (ErrorCode::InvalidRequest, "The share partition is not initialized.")
        }
        Some(kept) if is_below(leader_epoch, kept.head.leader_epoch) => {
            (ErrorCode::FencedLeaderEpoch, "A later leader has read the share partition.")
        }
        Some(kept) if is_below(state_epoch, kept.head.state_epoch) => {
            (ErrorCode::FencedStateEpoch, "The share partition was initialized with a later epoch.")
        }
        _ if cx.image.partition(key.topic, key.partition).is_none() => {
            (ErrorCode::UnknownTopicOrPartition, "The topic or the partition is not known.")
        }
        _ => return Ok(()),
    };
    Err(ApiError::new(code, message))
}

impl Kept {
    fn summary(&self) -> ShareState {
        let ShareSnapshotValue { state_epoch, leader_epoch, start_offset, delivery_complete_count, .. } =
            self.head;
        let progress = Progress { delivery_complete_count, ..Progress::at(Offset(start_offset)) };
        ShareState { state_epoch, leader_epoch: LeaderEpoch(leader_epoch), progress }
    }

    /// Its last record only repeats earlier ones, which Kafka tells by the two timestamps, too.
    fn is_cold_snapshot(&self) -> bool {
        self.update_count == 0 && self.head.create_timestamp != self.head.write_timestamp
    }

    fn next_head(&self, cx: &ShareCtx<'_>) -> ShareSnapshotValue {
        let snapshot_epoch = self.head.snapshot_epoch.wrapping_add(1);
        ShareSnapshotValue { snapshot_epoch, write_timestamp: cx.wall.0, ..self.head.clone() }
    }

    /// The start and the count that hold once these have come: a count belongs to its start (T7).
    fn furthest(&self, start_offset: i64, delivery_complete_count: i32) -> (i64, i32) {
        (self.head.start_offset, self.head.delivery_complete_count)
            .max((start_offset, delivery_complete_count))
    }

    /// An update, or a snapshot in its place (T3).
    fn record(&self, cx: &ShareCtx<'_>, key: ShareKey, leader_epoch: i32, written: Progress) -> ShareRecord {
        let (start_offset, delivery_complete_count) =
            self.furthest(written.start_offset.0, written.delivery_complete_count);
        let is_update = self.update_count < cx.settings.updates_per_snapshot;
        let mut merged = if is_update { Merged::default() } else { self.batches.clone() };
        merged.merge(Offset(start_offset), written.batches);
        if is_update {
            let update = ShareUpdateValue {
                snapshot_epoch: self.head.snapshot_epoch,
                leader_epoch,
                start_offset,
                delivery_complete_count,
                state_batches: merged.batches(),
                ..Default::default()
            };
            return ShareRecord::Update(key, Some(update));
        }
        let snapshot = ShareSnapshotValue {
            leader_epoch,
            start_offset,
            delivery_complete_count,
            create_timestamp: cx.wall.0,
            state_batches: merged.batches(),
            ..self.next_head(cx)
        };
        ShareRecord::Snapshot(key, Some(snapshot))
    }

    fn apply(&mut self, update: &ShareUpdateValue) {
        (self.head.start_offset, self.head.delivery_complete_count) =
            self.furthest(update.start_offset, update.delivery_complete_count);
        self.head.leader_epoch = self.head.leader_epoch.max(update.leader_epoch);
        self.batches.merge(Offset(self.head.start_offset), update.state_batches.iter().map(Into::into));
        self.update_count += 1;
    }
}
