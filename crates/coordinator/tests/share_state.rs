//! Tests of the share coordinator. After every operation, its log is pruned and replayed, which must produce
//! the same state.

use std::ops::Range;

use bytes::Bytes;
use klamm_cluster::config::ConfigLayers;
use klamm_cluster::image::{MetadataDelta, MetadataImage};
use klamm_coordinator::contract::{Coordinator, CoordinatorRequest, Ctx, Outcome, RecordPosition, ReplyKey};
use klamm_coordinator::record::Codec;
use klamm_coordinator::share_state::*;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::{MonoMs, WallMs};
use proptest::prelude::*;

use crate::world::World;

const COLD_MS: u64 = 300_000;

// The delivery states, as they are stored.
pub const AVAILABLE: i8 = 0;
pub const ACKNOWLEDGED: i8 = 2;
pub const ARCHIVING: i8 = 3;
pub const ARCHIVED: i8 = 4;

/// A share coordinator and its log, in a cluster with one topic of two partitions.
pub struct Store {
    coordinator: ShareCoordinator,
    log: Vec<(Bytes, Option<Bytes>)>,
    image: MetadataImage,
    settings: ShareStateSettings,
    now_ms: u64,
}

fn key(partition: i32) -> ShareKey {
    ShareKey { group: "a:b".into(), topic: TopicId(Uuid(1)), partition: PartitionIndex(partition) }
}

pub fn batch(offsets: Range<i64>, delivery_state: i8, delivery_count: i16) -> StateBatch {
    StateBatch {
        offsets: Offset(offsets.start)..Offset(offsets.end),
        delivery_state,
        delivery_count,
        retry_at: None,
    }
}

pub fn progress(start: i64, delivery_complete_count: i32, batches: &[StateBatch]) -> DeliveryProgress {
    DeliveryProgress { start_offset: Offset(start), delivery_complete_count, batches: batches.to_vec() }
}

fn initialize(state_epoch: i32, start: i64) -> Operation {
    Operation::Initialize { state_epoch, start_offset: Offset(start) }
}

impl Store {
    /// Creates a store in which partition 0 is initialized at offset 0 with state epoch 1. Every fourth write
    /// is a snapshot.
    pub fn new() -> Self {
        let mut world = World::new();
        world.create_topic("t", 2);
        let settings = ShareStateSettings { updates_per_snapshot: 3, ..(&ConfigLayers::default()).into() };
        let mut store = Self {
            coordinator: Default::default(),
            log: Vec::new(),
            image: world.image,
            settings,
            now_ms: 0,
        };
        store.operate(0, initialize(1, 0)).unwrap();
        store
    }

    pub fn write(&mut self, progress: DeliveryProgress) {
        self.operate(0, Operation::Write(ShareState { state_epoch: 1, progress, ..Default::default() }))
            .unwrap();
    }

    pub fn read(&mut self) -> DeliveryProgress {
        self.operate(0, Operation::Read(LeaderEpoch(0))).unwrap().progress
    }

    fn operate(&mut self, partition: i32, operation: Operation) -> Result<ShareState, ErrorCode> {
        let result = self.request(operate(key(partition), operation));
        let from = (self.request(prune_offset()).0 as usize).min(self.log.len() - 1);
        let mut replayed = ShareCoordinator::default();
        (from..self.log.len()).for_each(|index| replayed.apply(at(index), &self.record(index)));
        assert_eq!(replayed, self.coordinator);
        result.map_err(|error| error.code)
    }

    fn request<A>(&mut self, request: CoordinatorRequest<ShareCoordinator, A>) -> A {
        let mut out =
            self.call(|coordinator, cx, out| coordinator.decide(cx, ReplyKey(1), request.command, out));
        (request.extract_response)(out.replies.remove(0).1)
    }

    fn call(
        &mut self,
        job: impl FnOnce(&mut ShareCoordinator, &Ctx<'_, ShareStateSettings>, &mut Outcome<ShareCoordinator>),
    ) -> Outcome<ShareCoordinator> {
        let wall = WallMs(0).plus_ms(self.now_ms);
        let mut out = Outcome::default();
        let cx = Ctx {
            mono: MonoMs(self.now_ms),
            wall,
            stored: Default::default(),
            unadjusted_wall: wall,
            leader_epoch: LeaderEpoch(0),
            image: &self.image,
            settings: &self.settings,
            batch_bytes_max: 1 << 20,
            random: &|| 0,
        };
        job(&mut self.coordinator, &cx, &mut out);
        for record in &out.records {
            self.coordinator.apply(at(self.log.len()), record);
            self.log.push(record.encode().unwrap());
        }
        out
    }

    fn record(&self, index: usize) -> ShareRecord {
        let (key, value) = self.log[index].clone();
        ShareRecord::decode(Some(key), value).unwrap().unwrap()
    }

    /// Runs the next round of cold snapshots and returns the number of records written.
    fn snapshot_cold(&mut self) -> usize {
        self.now_ms += COLD_MS;
        let out = self.call(|coordinator, cx, out| coordinator.expire(cx, ColdSnapshots, out));
        assert_eq!(out.timers.len(), 1);
        out.records.len()
    }
}

fn at(index: usize) -> RecordPosition {
    RecordPosition { offset: Offset(index as i64), transaction: None }
}

#[test]
fn a_key_is_parsed_from_the_right() {
    assert_eq!(key(7).to_string(), "a:b:AAAAAAAAAAAAAAAAAAAAAQ:7");
    assert_eq!(ShareKey::parse(&key(7).to_string()), Some(key(7)));
    for text in ["", "g", "g:x:7", ":AAAAAAAAAAAAAAAAAAAAAQ:7", "g:AAAAAAAAAAAAAAAAAAAAAQ:"] {
        assert_eq!(ShareKey::parse(text), None, "{text}");
    }
}

#[test]
fn updates_hold_changes_and_snapshots_hold_the_full_state() {
    let mut store = Store::new();
    (0..5).for_each(|n| store.write(progress(0, 0, &[batch(2 * n..2 * n + 1, AVAILABLE, 1)])));
    assert_eq!(
        [store.snapshot_cold(), store.snapshot_cold()],
        [1, 0],
        "a cold partition is snapshotted only once"
    );
    store.operate(0, initialize(1, 9)).unwrap();
    store.operate(0, Operation::Delete).unwrap();
    let summary = (0..store.log.len()).map(|index| match store.record(index) {
        ShareRecord::Snapshot(_, Some(snapshot)) => {
            format!("S{}:{}", snapshot.snapshot_epoch, snapshot.state_batches.len())
        }
        ShareRecord::Update(_, Some(update)) => {
            format!("u{}:{}", update.snapshot_epoch, update.state_batches.len())
        }
        ShareRecord::Snapshot(_, None) => "end".to_owned(),
        other => panic!("{other:?}"),
    });
    assert_eq!(summary.collect::<Vec<_>>().join(" "), "S0:0 u0:1 u0:1 u0:1 S1:4 u1:1 S2:5 S3:0 end");

    let snapshot = store.log[0].0.to_vec();
    let update = store.log[1].0.to_vec();
    assert!(ShareRecord::replaced_keys(&update).is_empty(), "an update cannot replace a corrupt record");
    assert_eq!(ShareRecord::replaced_keys(&snapshot), [snapshot, update]);
}

proptest! {
    #[test]
    fn the_higher_count_and_then_the_higher_state_wins_in_any_order(
        writes in prop::collection::vec((0..8i64, -2..20i64, -2..20i64, 0..5i8, 0..3i16), 1..10)
    ) {
        let mut store = Store::new();
        for &(start, from, to, state, count) in &writes {
            store.write(progress(start, 0, &[batch(from..to, state, count)]));
        }

        let best = |offset| {
            let covering = writes.iter().filter(|&&(_, from, to, ..)| (from..to).contains(&offset));
            covering.map(|&(.., state, count)| (count, state)).max()
        };
        let start = writes.iter().map(|&(start, ..)| start).max().unwrap();
        let offsets: Vec<_> = (start..20).collect();
        let batches = offsets.chunk_by(|one, next| best(*one) == best(*next)).filter_map(|run| {
            best(run[0]).map(|(count, state)| batch(run[0]..run[0] + run.len() as i64, state, count))
        });
        prop_assert_eq!(store.read(), progress(start, 0, &batches.collect::<Vec<_>>()));
    }
}

#[test]
fn older_epochs_are_fenced_and_unknown_keys_are_not_written() {
    let read = |epoch| Operation::Read(LeaderEpoch(epoch));
    let write = |state_epoch, epoch| {
        Operation::Write(ShareState { state_epoch, leader_epoch: LeaderEpoch(epoch), ..Default::default() })
    };

    let mut store = Store::new();
    for operation in [read(3), write(9, 9), write(1, 3)] {
        store.operate(0, operation).expect("writes do not change either epoch");
    }

    let written = store.log.len();
    for (partition, operation, error) in [
        (0, read(2), ErrorCode::FencedLeaderEpoch),
        (0, write(1, 2), ErrorCode::FencedLeaderEpoch),
        (0, write(0, 3), ErrorCode::FencedStateEpoch),
        (0, initialize(0, 0), ErrorCode::FencedStateEpoch),
        (0, read(-1), ErrorCode::InvalidRequest),
        (0, write(-1, 3), ErrorCode::InvalidRequest),
        (-1, Operation::Summarize, ErrorCode::InvalidRequest),
        (1, read(0), ErrorCode::InvalidRequest),
        (1, write(1, 0), ErrorCode::InvalidRequest),
        (2, initialize(1, 0), ErrorCode::UnknownTopicOrPartition),
    ] {
        assert_eq!(store.operate(partition, operation.clone()), Err(error), "{operation:?}");
    }

    assert_eq!(store.operate(1, Operation::Summarize).unwrap().progress, progress(-1, -1, &[]));
    assert!(store.operate(1, Operation::Delete).is_ok() && store.operate(0, read(3)).is_ok());
    assert_eq!(store.log.len(), written);
}

#[test]
fn idle_keys_and_deleted_topics_do_not_block_pruning() {
    for was_running in [true, false] {
        let mut store = Store::new();
        store.operate(1, initialize(1, 0)).unwrap();
        (0..8).for_each(|start| store.write(progress(start, 0, &[])));
        assert_eq!(store.request(prune_offset()), Offset(1));
        store.snapshot_cold();
        assert_eq!(store.request(prune_offset()), Offset(10));
        let delta = MetadataDelta::between(&std::mem::take(&mut store.image), &store.image);
        store.call(|coordinator, cx, out| {
            if was_running {
                coordinator.on_metadata_update(cx, &delta, out)
            } else {
                coordinator.loaded(cx, out)
            }
        });
        assert_eq!((store.request(prune_offset()), store.log.len()), (Offset(14), 14));
    }
}

#[test]
fn only_initialization_lowers_the_start_and_a_count_stays_with_its_start() {
    let mut store = Store::new();
    for ((start, count), expected) in [((5, 3), (5, 3)), ((5, 2), (5, 3)), ((4, 9), (5, 3)), ((6, 1), (6, 1))]
    {
        store.write(progress(start, count, &[]));
        assert_eq!(store.read(), progress(expected.0, expected.1, &[]));
    }
    assert_eq!(store.read().lag(Offset(10)), Some(3));
    for (start, lag) in [(2, Some(8)), (-1, None), (i64::MAX, Some(0))] {
        store.operate(0, initialize(1, start)).unwrap();
        assert_eq!(store.read().lag(Offset(10)), lag);
    }
}
