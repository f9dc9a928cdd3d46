//! The share coordinator (KIP-932), which stores the state of share partitions in one partition of
//! `__share_group_state`.
//!
//! The topic is not compacted. The state of a share partition is its latest snapshot plus the updates after
//! it, and the log is pruned below the oldest of those snapshots. The coordinator deliberately knows nothing
//! about members, locks or the meaning of delivery states; see [`crate::share_partition`] for those.
//!
//! **Invariants** (checked by `tests/share_state.rs`), in addition to those of [`crate::contract`]:
//! - A start offset never decreases between two initializations.
//! - The merged state batches do not depend on the order of the writes.
//! - Replaying from [`prune_offset`] produces the same state as replaying the entire log.

mod record;
mod state;

use std::collections::BTreeMap;

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::controller::ApiError;
use klamm_cluster::image::MetadataDelta;
use klamm_cluster::typed_request::typed_requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerId};
use klamm_protocol::messages::share_state_records::{ShareSnapshotValue, ShareUpdateValue};

use crate::contract::{self, Coordinator, Ctx, Outcome, RecordPosition, ReplyKey};
pub use record::ShareRecord;
use state::MergedBatches;
pub use state::{DeliveryProgress, NO_START, ShareKey, ShareState, StateBatch, UNKNOWN_COUNT};

type TypedRequest<A> = contract::CoordinatorRequest<ShareCoordinator, A>;
type ShareCtx<'a> = Ctx<'a, ShareStateSettings>;
type ShareOutcome = Outcome<ShareCoordinator>;

/// An operation on a share partition's state. There is one for each of the five share state APIs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creates or resets the state.
    Initialize {
        /// The new state epoch, which fences leaders that have read an earlier one.
        state_epoch: i32,
        /// The new start offset, or [`NO_START`].
        start_offset: Offset,
    },
    /// The partition leader reads the full state and fences earlier leaders.
    Read(LeaderEpoch),
    /// The partition leader writes changes to the state.
    Write(ShareState),
    /// Deletes the state.
    Delete,
    /// Reads the state without its batches. The caller does not have to be the leader.
    Summarize,
}

/// The state that an [`Operation`] read, or the default state if the operation reads nothing.
pub type OperationResult = Result<ShareState, ApiError>;

/// A command for the share coordinator.
#[derive(Clone, Debug)]
pub enum ShareCommand {
    /// See [`operate`].
    Operate(ShareKey, Operation),
    /// See [`prune_offset`].
    PruneOffset,
}

/// A reply from the share coordinator.
#[derive(Clone, Debug, PartialEq)]
pub enum ShareReply {
    /// The reply to [`ShareCommand::Operate`].
    Operate(OperationResult),
    /// The reply to [`ShareCommand::PruneOffset`].
    PruneOffset(Offset),
}

typed_requests! {
    /// Runs an operation from one of the five share state APIs on one partition.
    operate(key: ShareKey, operation: Operation) -> OperationResult {
        ShareCommand::Operate(key, operation);
        ShareReply::Operate(operated) => operated
    }
    /// Returns the offset below which the coordinator's log is redundant and can be deleted.
    prune_offset() -> Offset {
        ShareCommand::PruneOffset;
        ShareReply::PruneOffset(offset) => offset
    }
}

/// The `share.coordinator.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareStateSettings {
    /// `share.coordinator.snapshot.update.records.per.snapshot`.
    pub updates_per_snapshot: u64,
    /// `share.coordinator.cold.partition.snapshot.interval.ms`.
    pub cold_snapshot_interval_ms: u64,
    /// `share.coordinator.state.topic.prune.interval.ms`.
    pub prune_interval_ms: u64,
    /// `share.coordinator.write.timeout.ms`.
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

/// The coordinator's only timer, which rewrites old snapshots so that the log can be pruned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ColdSnapshots;

/// The state of the share partitions stored in one partition of `__share_group_state`.
#[derive(Debug, Default, PartialEq)]
pub struct ShareCoordinator {
    states: BTreeMap<ShareKey, StoredState>,
    /// The offset after the last applied record.
    end: Offset,
}

#[derive(Debug, Default, PartialEq)]
struct StoredState {
    /// The current state as a snapshot, without the batches.
    head: ShareSnapshotValue,
    batches: MergedBatches,
    snapshot_offset: Offset,
    update_count: u64,
}

impl Coordinator for ShareCoordinator {
    type Command = ShareCommand;
    type Reply = ShareReply;
    type Record = ShareRecord;
    type Timer = ColdSnapshots;
    type Effect = !;
    type Settings = ShareStateSettings;

    // There is no soft state to repair.
    const SURVIVES_REJECTED_APPEND: bool = true;

    fn decide(&mut self, cx: &ShareCtx<'_>, key: ReplyKey, command: ShareCommand, out: &mut ShareOutcome) {
        let reply = match command {
            ShareCommand::Operate(share_key, operation) => {
                ShareReply::Operate(self.operate(cx, share_key, operation, out))
            }
            ShareCommand::PruneOffset => ShareReply::PruneOffset(
                self.states.values().map(|stored| stored.snapshot_offset).min().unwrap_or(self.end),
            ),
        };
        out.reply(key, reply);
    }

    fn expire(&mut self, cx: &ShareCtx<'_>, _: ColdSnapshots, out: &mut ShareOutcome) {
        self.loaded(cx, out);
        // An idle coordinator writes nothing.
        if self.states.values().all(StoredState::is_cold_snapshot) {
            return;
        }
        for (key, stored) in self.states.iter().filter(|(key, _)| cx.image.topic(key.topic).is_some()) {
            let age_ms = cx.ms_since(stored.head.write_timestamp).map_or(u64::MAX, i64::unsigned_abs);
            if age_ms >= cx.settings.cold_snapshot_interval_ms {
                let snapshot =
                    ShareSnapshotValue { state_batches: stored.batches.batches(), ..stored.next_head(cx) };
                out.write(ShareRecord::Snapshot(key.clone(), Some(snapshot)));
            }
        }
    }

    fn on_metadata_update(&mut self, cx: &ShareCtx<'_>, delta: &MetadataDelta, out: &mut ShareOutcome) {
        if !delta.topics_deleted.is_empty() {
            self.delete_missing_topics(cx, out);
        }
    }

    fn loaded(&mut self, cx: &ShareCtx<'_>, out: &mut ShareOutcome) {
        self.delete_missing_topics(cx, out);
        out.set_timer(ColdSnapshots, cx.mono.plus_ms(cx.settings.cold_snapshot_interval_ms));
    }

    fn apply(&mut self, position: RecordPosition, record: &ShareRecord) {
        self.end = position.offset.plus(1);
        let fresh = || StoredState { snapshot_offset: position.offset, ..StoredState::default() };
        match record {
            ShareRecord::Snapshot(key, None) => {
                self.states.remove(key);
            }
            ShareRecord::Snapshot(key, Some(snapshot)) => {
                let mut stored = StoredState {
                    head: ShareSnapshotValue { state_batches: Vec::new(), ..*snapshot },
                    ..fresh()
                };
                stored
                    .batches
                    .merge(Offset(snapshot.start_offset), snapshot.state_batches.iter().map(Into::into));
                self.states.insert(key.clone(), stored);
            }
            // The snapshot for this update may have been pruned. In that case, a newer snapshot or a
            // tombstone follows.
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
    ) -> OperationResult {
        let stored = self.states.get(&key);
        validate_operation(cx, &key, &operation, stored)?;

        match (operation, stored) {
            (Operation::Initialize { state_epoch, start_offset }, _) => {
                let snapshot = ShareSnapshotValue {
                    state_epoch,
                    start_offset: start_offset.0,
                    delivery_complete_count: DeliveryProgress::starting_at(start_offset)
                        .delivery_complete_count,
                    create_timestamp: cx.wall.0,
                    write_timestamp: cx.wall.0,
                    ..stored.map(|stored| stored.next_head(cx)).unwrap_or_default()
                };
                out.write(ShareRecord::Snapshot(key, Some(snapshot)));
            }
            (Operation::Read(leader_epoch), Some(stored)) => {
                let mut state = ShareState { leader_epoch, ..stored.summary() };
                if leader_epoch.0 != stored.head.leader_epoch {
                    out.write(stored.record(cx, key, leader_epoch.0, state.progress.clone()));
                }
                state.progress.batches = stored.batches.batches();
                return Ok(state);
            }
            (Operation::Write(written), Some(stored)) => {
                out.write(stored.record(cx, key, stored.head.leader_epoch, written.progress));
            }
            (Operation::Delete, Some(_)) => out.write(ShareRecord::Snapshot(key, None)),
            (Operation::Summarize, Some(stored)) => {
                return Ok(ShareState {
                    waiting_count: stored.batches.waiting_count(cx.wall),
                    finished_offsets: stored.batches.finished_offsets(stored.head.delivery_complete_count),
                    ..stored.summary()
                });
            }
            (_, None) => {}
        }
        Ok(ShareState::default())
    }

    /// Deletes the state of topics that no longer exist. Their snapshots would otherwise block pruning
    /// forever.
    fn delete_missing_topics(&self, cx: &ShareCtx<'_>, out: &mut ShareOutcome) {
        out.is_divisible = true;
        for key in self.states.keys().filter(|key| cx.image.topic(key.topic).is_none()) {
            out.write(ShareRecord::Snapshot(key.clone(), None));
        }
    }
}

/// Validates the partition and the epochs of an operation, in the same order as Kafka.
fn validate_operation(
    cx: &ShareCtx<'_>,
    key: &ShareKey,
    operation: &Operation,
    stored: Option<&StoredState>,
) -> Result<(), ApiError> {
    let (leader_epoch, state_epoch) = match operation {
        Operation::Initialize { state_epoch, .. } => (None, Some(*state_epoch)),
        Operation::Read(leader_epoch) => (Some(leader_epoch.0), None),
        Operation::Write(written) => (Some(written.leader_epoch.0), Some(written.state_epoch)),
        Operation::Delete | Operation::Summarize => (None, None),
    };

    let is_below = |epoch: Option<i32>, min| epoch.is_some_and(|epoch| epoch < min);
    let (code, message) = match stored {
        _ if key.partition.0 < 0 || is_below(leader_epoch, 0) || is_below(state_epoch, 0) => {
            (ErrorCode::InvalidRequest, "The partition index and the epochs must not be negative.")
        }
        None if leader_epoch.is_some() => {
            (ErrorCode::InvalidRequest, "The share partition is not initialized.")
        }
        Some(stored) if is_below(leader_epoch, stored.head.leader_epoch) => {
            (ErrorCode::FencedLeaderEpoch, "A leader with a newer epoch has read the share partition.")
        }
        Some(stored) if is_below(state_epoch, stored.head.state_epoch) => {
            (ErrorCode::FencedStateEpoch, "The share partition was initialized with a newer state epoch.")
        }
        _ if cx.image.partition(key.topic, key.partition).is_none() => {
            (ErrorCode::UnknownTopicOrPartition, "The topic or partition does not exist.")
        }
        _ => return Ok(()),
    };
    Err(ApiError::new(code, message))
}

impl StoredState {
    fn summary(&self) -> ShareState {
        let ShareSnapshotValue { state_epoch, leader_epoch, start_offset, delivery_complete_count, .. } =
            self.head;
        let progress = DeliveryProgress {
            delivery_complete_count,
            ..DeliveryProgress::starting_at(Offset(start_offset))
        };
        ShareState { state_epoch, leader_epoch: LeaderEpoch(leader_epoch), progress, ..ShareState::default() }
    }

    /// Returns whether the last record is a snapshot that only repeats earlier records. Kafka also detects
    /// this by comparing the two timestamps.
    fn is_cold_snapshot(&self) -> bool {
        self.update_count == 0 && self.head.create_timestamp != self.head.write_timestamp
    }

    fn next_head(&self, cx: &ShareCtx<'_>) -> ShareSnapshotValue {
        let snapshot_epoch = self.head.snapshot_epoch.wrapping_add(1);
        ShareSnapshotValue { snapshot_epoch, write_timestamp: cx.wall.0, ..self.head.clone() }
    }

    /// Returns the start offset and delivery complete count after merging in the given ones.
    ///
    /// A count is only valid for the start offset that it came with. The higher start offset wins, and with
    /// equal start offsets the higher count wins.
    fn furthest(&self, start_offset: i64, delivery_complete_count: i32) -> (i64, i32) {
        (self.head.start_offset, self.head.delivery_complete_count)
            .max((start_offset, delivery_complete_count))
    }

    /// Builds an update record, or a snapshot instead if enough updates have accumulated.
    fn record(
        &self,
        cx: &ShareCtx<'_>,
        key: ShareKey,
        leader_epoch: i32,
        written: DeliveryProgress,
    ) -> ShareRecord {
        let (start_offset, delivery_complete_count) =
            self.furthest(written.start_offset.0, written.delivery_complete_count);
        let is_update = self.update_count < cx.settings.updates_per_snapshot;
        let mut merged = if is_update { MergedBatches::default() } else { self.batches.clone() };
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
