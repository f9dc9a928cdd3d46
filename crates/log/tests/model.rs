//! Tests that the log matches a simple model after any sequence of operations, including clean shutdowns,
//! kills, torn writes and lost index files.

use crate::support::*;
use klamm_log::disk::{Disk, MemoryDisk};
use klamm_log::{AppendError, Log, OpenLogOptions, Removal, RetentionLimits};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BATCH_HEADER_BYTES, RecordIter, ValidatedBatch};
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Op {
    Append(Vec<BatchSpec>),
    Truncate(u8),
    AdvanceStart(u8, RemovalStage),
    Retain { bytes_max: Option<u64>, age_ms_max: Option<i64>, stage: RemovalStage },
    Flush,
    Roll,
    Restart,
    Kill { lost_bytes: u16, garbage: Vec<u8>, lost_index: bool },
}

/// How far the deletion of removed segment files progresses.
#[derive(Clone, Copy, Debug)]
enum RemovalStage {
    Untouched,
    Marked,
    Unlinked,
}

#[derive(Clone, Debug)]
struct BatchSpec {
    timestamps: Vec<i64>,
    producer: u8,
    /// 0 to 5 use the next sequence number. 6 is a duplicate, 7 a gap, 8 a new epoch and 9 an old epoch.
    kind: u8,
}

fn any_batch_spec() -> impl Strategy<Value = BatchSpec> {
    (proptest::collection::vec(0i64..200, 1..4), 0u8..4, 0u8..10)
        .prop_map(|(timestamps, producer, kind)| BatchSpec { timestamps, producer, kind })
}

fn any_removal_stage() -> impl Strategy<Value = RemovalStage> {
    prop_oneof![Just(RemovalStage::Untouched), Just(RemovalStage::Marked), Just(RemovalStage::Unlinked)]
}

fn op() -> impl Strategy<Value = Op> {
    let garbage = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..200),
        (0usize..300).prop_map(|zeros| vec![0; zeros]),
    ];
    prop_oneof![
        12 => proptest::collection::vec(any_batch_spec(), 1..5).prop_map(Op::Append),
        1 => any::<u8>().prop_map(Op::Truncate),
        1 => (any::<u8>(), any_removal_stage()).prop_map(|(share, fate)| Op::AdvanceStart(share, fate)),
        1 => (proptest::option::of(0u64..6000), proptest::option::of(800i64..1000), any_removal_stage())
            .prop_map(|(bytes_max, age_ms_max, fate)| Op::Retain { bytes_max, age_ms_max, stage: fate }),
        1 => Just(Op::Flush),
        1 => Just(Op::Roll),
        1 => Just(Op::Restart),
        2 => (any::<u16>(), garbage, any::<bool>())
            .prop_map(|(cut, garbage, lost_index)| Op::Kill { lost_bytes: cut, garbage, lost_index }),
    ]
}

/// Builds the batch for `spec`, given what its producer has already written.
fn batch_for(spec: &BatchSpec, model: &Model) -> ValidatedBatch {
    if spec.producer == 0 {
        return plain_batch(&spec.timestamps);
    }
    let id = i64::from(spec.producer);
    let producers = model.producers();
    let Some((epoch, batches)) = producers.get(&id) else {
        return idempotent_batch(id, 0, 0, &spec.timestamps);
    };
    let last = batches.last().unwrap();
    match spec.kind {
        6 => {
            let duplicate = batches[usize::from(spec.producer) % batches.len()];
            let len = (duplicate.1 - duplicate.0 + 1) as usize;
            idempotent_batch(id, *epoch, duplicate.0, &vec![1; len])
        }
        7 => idempotent_batch(id, *epoch, last.1 + 2, &spec.timestamps),
        8 => idempotent_batch(id, epoch + 1, 0, &spec.timestamps),
        9 => idempotent_batch(id, epoch - 1, last.1 + 1, &spec.timestamps),
        _ => idempotent_batch(id, *epoch, last.1 + 1, &spec.timestamps),
    }
}

fn timestamps_of(batch: &ValidatedBatch) -> Vec<i64> {
    RecordIter::new(&batch.header, &batch.bytes[BATCH_HEADER_BYTES..]).map(|r| r.unwrap().timestamp).collect()
}

struct Fixture {
    disk: MemoryDisk,
    log: Option<Log>,
    model: Model,
    /// A run either has producers or advances the log start offset, never both. Advancing it deletes
    /// producers' batches, so state rebuilt from the rest would differ from the live state.
    has_producers: bool,
}

impl Fixture {
    fn log(&mut self) -> &mut Log {
        self.log.as_mut().unwrap()
    }

    fn reopen(&mut self, was_clean: bool, recovery_point: Offset) {
        let log_start = Offset(self.model.log_start);
        let open = OpenLogOptions {
            was_clean,
            recovery_point,
            log_start,
            ..open_params(&self.disk, small_config())
        };
        let (mut log, report) = Log::open(open).unwrap();
        log.assign_leader_epoch(EPOCH).unwrap();
        // No remnant may be saved as corrupt, except when lost data leaves the log start offset past the end.
        // Those segments are always set aside.
        let is_corrupt = |t: &klamm_log::Truncation| matches!(&t.remnant, klamm_log::Remnant::Corrupt { reason, .. } if !reason.starts_with("the log start"));
        assert!(!report.truncations.iter().any(is_corrupt), "{report:?}");
        assert!(!was_clean || report.truncations.is_empty(), "{report:?}");
        self.log = Some(log);
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(specs) => self.append(specs),
            Op::Truncate(fraction) => {
                let span = self.model.end - self.model.log_start;
                let to = self.model.log_start + span * i64::from(*fraction) / 255;
                let starts_inside =
                    self.model.batches.first().is_some_and(|b| b.header.base_offset.0 < self.model.log_start);
                if to <= self.model.log_start || starts_inside {
                    return;
                }

                self.log().truncate_to(Offset(to), NOW).unwrap();
                self.model.truncate(to);
                self.model.end = self.model.end.max(self.model.log_start);
                self.log().assign_leader_epoch(EPOCH).unwrap();
            }
            Op::AdvanceStart(fraction, stage) => {
                let span = self.model.end - self.model.log_start;
                let to = self.model.log_start + span * i64::from(*fraction) / 255;
                if self.has_producers {
                    return;
                }

                let removal = self.log().advance_log_start(Offset(to)).unwrap();
                self.model.log_start = to;
                self.apply_removal(removal, *stage);
            }
            Op::Retain { bytes_max, age_ms_max, stage } => {
                if !self.has_producers {
                    self.retain(RetentionLimits { bytes_max: *bytes_max, age_ms_max: *age_ms_max }, *stage);
                }
            }
            Op::Flush => self.log().flush().unwrap(),
            Op::Roll => {
                self.log().roll_if_due(klamm_protocol::time::WallMs(i64::MAX)).unwrap();
            }
            Op::Restart => {
                self.log.take().unwrap().close().unwrap();
                self.reopen(true, Offset(0));
            }
            Op::Kill { lost_bytes, garbage, lost_index } => self.kill(*lost_bytes, garbage, *lost_index),
        }
    }

    /// The model follows the log's choice of segments to delete. The unit tests check that choice.
    fn retain(&mut self, limits: RetentionLimits, stage: RemovalStage) {
        let decision = self.log().view().decide_retention(&limits, NOW).unwrap();
        let removal = self.log().truncate_head(&decision, NOW).unwrap();
        assert_eq!(removal.segment_count(), decision.segment_count());
        assert_eq!(self.log().view().limits().log_start, decision.log_start);
        self.model.log_start = decision.log_start.0;
        self.apply_removal(removal, stage);
        let view = self.log().view();
        assert!(limits.bytes_max.is_none_or(|max| self.log().size_bytes() < max + 1500));
        let age = |segment: &klamm_log::Segment| segment.max_timestamp().unwrap();
        let is_old = |at: i64| at >= 0 && limits.age_ms_max.is_some_and(|max| NOW.0 - at > max);
        assert!(!is_old(age(&view.load().1[0])), "the oldest remaining segment should not be expired");
        assert!(
            view.decide_retention(&limits, NOW).unwrap().segment_count() == 0,
            "a second retention pass should delete nothing"
        );
    }

    fn apply_removal(&mut self, removal: Removal, stage: RemovalStage) {
        let first = self.log().view().load().1[0].base_offset();
        self.model.batches.retain(|batch| batch.header.base_offset >= first);
        match stage {
            RemovalStage::Untouched => {}
            RemovalStage::Marked => removal.mark_deleted(true).unwrap(),
            RemovalStage::Unlinked => {
                removal.mark_deleted(false).unwrap();
                removal.unlink().unwrap();
            }
        }
    }

    fn append(&mut self, specs: &[BatchSpec]) {
        // All batches are built from the state before the group, so some become duplicates within it.
        let batches: Vec<_> = specs
            .iter()
            .map(|spec| {
                if self.has_producers { batch_for(spec, &self.model) } else { plain_batch(&spec.timestamps) }
            })
            .collect();
        let results = append(self.log(), &batches);
        for (batch, result) in batches.iter().zip(results) {
            let timestamps = timestamps_of(batch);
            let expected = self.model.append(batch, &timestamps);
            match (result, expected) {
                (Ok(append_info), Ok(expected)) => {
                    assert_eq!((append_info.base_offset.0, append_info.is_duplicate), expected);
                }
                (Err(AppendError::InvalidProducerEpoch(_)), Err("epoch")) => {}
                (Err(AppendError::OutOfOrderSequence(_)), Err("sequence")) => {}
                (result, expected) => panic!("got {result:?}, expected {expected:?}"),
            }
        }
    }

    fn kill(&mut self, lost_bytes: u16, garbage: &[u8], lost_index: bool) {
        let log = self.log.take().unwrap();
        let view = log.view();
        let limits = view.limits();
        let base = limits.end.segment_base;
        let durable = if limits.flushed.segment_base == base { limits.flushed.position } else { 0 };
        let size = limits.end.position;
        let kept = size - (u32::from(lost_bytes) % (size - durable + 1));

        let mut position = 0;
        self.model.batches.retain(|batch| {
            let is_in_active = batch.header.base_offset >= base;
            position += if is_in_active { batch.header.batch_bytes } else { 0 };
            !is_in_active || position <= kept
        });
        let last = self.model.batches.last().map(|batch| batch.header.next_offset().0);
        self.model.end = last.unwrap_or(base.0).max(base.0);
        if self.model.end < self.model.log_start {
            self.model.batches.clear();
            self.model.end = self.model.log_start;
        }

        drop(log);
        self.disk
            .tamper(&segment_path(base.0, ".log"), |bytes| {
                let lost = bytes.get(kept as usize).copied();
                bytes.truncate(kept as usize);
                // The garbage must not accidentally match the lost bytes.
                if lost.is_none() || lost != garbage.first().copied() {
                    bytes.extend_from_slice(garbage);
                }
            })
            .unwrap();
        if lost_index {
            let _ = self.disk.remove_file(&segment_path(base.0, ".index"));
        }

        self.reopen(false, limits.flushed.offset);
    }

    fn check(&mut self) {
        let log = self.log.as_ref().unwrap();
        let model = &self.model;
        check_reads(log, model, 1);
        check_reads(log, model, 400);
        for timestamp in [0, 1, 50, 120, 199, 200] {
            check_timestamps(log, model, timestamp);
        }
        let view = log.view();
        let found = view.max_timestamp(view.limits().end).unwrap().map(|f| (f.offset.0, f.timestamp));
        assert_eq!(found, model.record_with_max_timestamp());
        check_producers(log, model);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(250))]
    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn log_matches_the_model(has_producers: bool, ops in proptest::collection::vec(op(), 1..40)) {
        let disk = MemoryDisk::new();
        let log = create(&disk, small_config());
        let mut fixture = Fixture { disk, log: Some(log), model: Model::default(), has_producers };
        for op in &ops {
            fixture.apply(op);
            fixture.check();
        }
    }
}
