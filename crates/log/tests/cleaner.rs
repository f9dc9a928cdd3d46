//! Tests that compaction retains the same records as a simple model of Kafka's rules: the latest record for
//! each key, tombstones and markers until their delete horizon, the last sequence of each active producer,
//! and no aborted records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::support::cleaning::*;
use crate::support::*;
use bytes::Bytes;
use klamm_log::cleaner::{CleanableRange, CompactionLags, Step};
use klamm_log::disk::{Disk, MemoryDisk, RealDisk};
use klamm_log::{AppendOrigin, Log, LogConfig, OpenLogOptions, trusted_batch};
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::{BatchBuilder, BatchHeader, Codec, ValidatedBatch};
use klamm_protocol::time::WallMs;
use proptest::prelude::*;

fn config() -> LogConfig {
    LogConfig { is_compacted: true, segment_bytes: 700, index_interval_bytes: 100, ..small_config() }
}

fn key(n: u8) -> Vec<u8> {
    vec![b'k', n]
}

/// An appended batch and the model's information about it.
#[derive(Clone, Debug)]
struct Appended {
    header: BatchHeader,
    records: Vec<DecodedRecord>,
    is_aborted: bool,
    marker_is_commit: Option<bool>,
}

/// The log under test and a model of everything that was appended to it.
struct Fixture {
    disk: MemoryDisk,
    log: Option<Log>,
    appended: Vec<Appended>,
    sequences: BTreeMap<i64, i32>,
    open_transactions: BTreeSet<i64>,
    checkpoint: Option<i64>,
    /// Delete horizons by base offset. One is set when a batch with a tombstone, or the marker of an empty
    /// transaction, is first cleaned.
    horizons: BTreeMap<i64, i64>,
    /// The offsets that the model's compaction has removed.
    removed: BTreeSet<i64>,
    removed_batches: BTreeSet<i64>,
    now_ms: i64,
}

const RETENTION_MS: i64 = 100;

#[derive(Clone, Debug)]
enum Op {
    Append { records: Vec<(u8, Option<u8>)>, producer: u8, is_transactional: bool, codec: u8 },
    End { producer: u8, is_commit: bool },
    Clean { map_keys: u8 },
    AdvanceTime(u8),
    Reopen,
}

fn op() -> impl Strategy<Value = Op> {
    let records = proptest::collection::vec((0u8..12, proptest::option::weighted(0.8, any::<u8>())), 1..6);
    prop_oneof![
        14 => (records, 0u8..4, any::<bool>(), 0u8..5).prop_map(|(records, producer, is_transactional, codec)| {
            Op::Append { records, producer, is_transactional, codec }
        }),
        4 => (1u8..4, any::<bool>()).prop_map(|(producer, is_commit)| Op::End { producer, is_commit }),
        3 => (1u8..16).prop_map(|map_keys| Op::Clean { map_keys }),
        1 => any::<u8>().prop_map(Op::AdvanceTime),
        1 => Just(Op::Reopen),
    ]
}

impl Fixture {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        let log = Some(create(&disk, config()));
        Self {
            disk,
            log,
            appended: Vec::new(),
            sequences: BTreeMap::new(),
            open_transactions: BTreeSet::new(),
            checkpoint: None,
            horizons: BTreeMap::new(),
            removed: BTreeSet::new(),
            removed_batches: BTreeSet::new(),
            now_ms: 10_000,
        }
    }

    fn log(&mut self) -> &mut Log {
        self.log.as_mut().unwrap()
    }

    fn append_batch(&mut self, batch: ValidatedBatch, origin: AppendOrigin, marker_is_commit: Option<bool>) {
        let log = self.log.as_mut().unwrap();
        let plan = log.plan(&context(origin), std::slice::from_ref(&batch));
        let append_info = log.write(plan).remove(0).unwrap();
        log.view().raise_high_watermark_to_end();
        let header =
            BatchHeader { base_offset: append_info.base_offset, leader_epoch: EPOCH, ..batch.header };
        let records = records_of(&header, &batch.bytes);
        self.appended.push(Appended { header, records, is_aborted: false, marker_is_commit });
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append { records, producer, is_transactional, codec } => {
                let id = i64::from(*producer);
                let mut builder = BatchBuilder::new().codec(Codec::from_id(*codec).unwrap());
                if id > 0 {
                    let sequence = self.sequences.entry(id).or_default();
                    builder = builder.producer(ProducerId(id), ProducerEpoch(0), *sequence);
                    *sequence += records.len() as i32;
                    // A producer with an open transaction can write only transactional batches.
                    if *is_transactional || self.open_transactions.contains(&id) {
                        builder = builder.transactional();
                        self.open_transactions.insert(id);
                    }
                }

                for (n, value) in records {
                    let value = value.map(|v| vec![v; 40]);
                    builder.push(1000 + i64::from(*n), Some(&key(*n)), value.as_deref(), &[]);
                }
                self.append_batch(trusted_batch(builder.build()).unwrap(), AppendOrigin::Client, None);
            }
            Op::End { producer, is_commit } => {
                let id = i64::from(*producer);
                if !self.open_transactions.remove(&id) {
                    return;
                }

                let id = ProducerId(id);
                let epoch = ProducerEpoch(0);
                let marker = BatchBuilder::end_transaction_marker(*is_commit, 0, id, epoch, 1000).build();
                if !is_commit {
                    let is_from_producer = |appended: &&mut Appended| appended.header.producer_id == id;
                    let newest_first = self.appended.iter_mut().rev().filter(is_from_producer);
                    let in_transaction = newest_first.take_while(|appended| {
                        appended.marker_is_commit.is_none() && appended.header.attributes.is_transactional()
                    });
                    in_transaction.for_each(|appended| appended.is_aborted = true);
                }

                self.append_batch(
                    trusted_batch(marker).unwrap(),
                    AppendOrigin::Coordinator,
                    Some(*is_commit),
                );
            }
            Op::Clean { map_keys } => self.clean(*map_keys),
            Op::AdvanceTime(ms) => self.now_ms += i64::from(*ms),
            Op::Reopen => {
                self.log.take().unwrap().close().unwrap();
                let mut log = Log::open(open_params(&self.disk, config())).unwrap().0;
                log.assign_leader_epoch(EPOCH).unwrap();
                self.log = Some(log);
            }
        }
    }

    fn clean(&mut self, map_keys: u8) {
        let now_ms = self.now_ms;
        let checkpoint = self.checkpoint;
        let cleanable = cleanable_range(self.log(), checkpoint, now_ms);
        if cleanable.cleanable_bytes == 0 {
            return;
        }
        let settings = klamm_log::cleaner::CleanSettings {
            map_bytes: u64::from(map_keys) * 20,
            ..settings(now_ms, RETENTION_MS)
        };
        let (end, _) = clean(self.log(), checkpoint, settings).unwrap();
        assert!(end > cleanable.first_dirty.0 && end <= cleanable.first_uncleanable.0, "{end} {cleanable:?}");
        self.clean_model(cleanable.first_dirty.0, end, cleanable.first_uncleanable.0);
        self.checkpoint = Some(end);
    }

    /// Applies Kafka's compaction rules to the model. `end` is the offset up to which the key map was built.
    fn clean_model(&mut self, first_dirty: i64, end: i64, first_uncleanable: i64) {
        let segments = self.log.as_ref().unwrap().view().load().1;
        // Entire segments are filtered, up to and including the one in which the key map ended.
        let next_base = segments.iter().map(|segment| segment.base_offset().0).find(|base| *base >= end);
        let filtered_below = next_base.unwrap_or(first_uncleanable).min(first_uncleanable);

        let mut last: BTreeMap<Vec<u8>, i64> = BTreeMap::new();
        for appended in self
            .appended
            .iter()
            .filter(|appended| !appended.is_aborted && appended.marker_is_commit.is_none())
        {
            for record in &appended.records {
                let is_present = !self.removed.contains(&record.offset);
                if is_present && record.offset >= first_dirty && record.offset < end {
                    last.insert(record.key.clone().unwrap(), record.offset);
                }
            }
        }

        let log = self.log.as_ref().unwrap();
        let producer_last_batch = |id: i64| {
            let entry = log.producers().get(ProducerId(id))?;
            Some((entry.batches().last().map(|batch| batch.last_offset.0), entry.producer_epoch))
        };
        let watermark = log.view().limits().high_watermark.offset;

        let mut has_batches: BTreeSet<i64> = BTreeSet::new();
        for appended in &self.appended {
            let header = &appended.header;
            let base = header.base_offset.0;
            if base >= filtered_below || self.removed_batches.contains(&base) {
                continue;
            }

            let horizon = self.horizons.get(&base).copied();
            let must_retain = header.next_offset() == watermark
                || header.has_producer_id()
                    && producer_last_batch(header.producer_id.0).is_some_and(
                        |(offset, epoch)| match offset {
                            Some(offset) => header.last_offset().0 == offset,
                            None => appended.marker_is_commit.is_some() && header.producer_epoch == epoch,
                        },
                    );

            let kept: Vec<&DecodedRecord> = if appended.marker_is_commit.is_some() {
                let is_empty = !has_batches.remove(&header.producer_id.0);
                let is_retained = !is_empty || horizon.is_none_or(|horizon| horizon > self.now_ms);
                if is_empty && horizon.is_none() && !self.removed.contains(&base) {
                    self.horizons.insert(base, self.now_ms + RETENTION_MS);
                }
                appended
                    .records
                    .iter()
                    .filter(|record| is_retained && !self.removed.contains(&record.offset))
                    .collect()
            } else {
                if header.attributes.is_transactional() {
                    has_batches.insert(header.producer_id.0);
                }
                let is_retained = |record: &&DecodedRecord| {
                    !self.removed.contains(&record.offset)
                        && !appended.is_aborted
                        && (record.offset >= end
                            || last
                                .get(record.key.as_ref().unwrap())
                                .is_none_or(|last| record.offset >= *last)
                                && (record.value.is_some() || horizon.is_none_or(|h| self.now_ms < h)))
                };
                appended.records.iter().filter(is_retained).collect()
            };

            let is_tombstone = |record: &&DecodedRecord| record.value.is_none();
            if appended.marker_is_commit.is_none() && horizon.is_none() && kept.iter().any(is_tombstone) {
                self.horizons.insert(base, self.now_ms + RETENTION_MS);
            }

            let kept: BTreeSet<i64> = kept.iter().map(|record| record.offset).collect();
            self.removed
                .extend(appended.records.iter().map(|record| record.offset).filter(|o| !kept.contains(o)));
            if kept.is_empty() && !must_retain {
                self.removed_batches.insert(base);
            }
        }
    }

    fn check(&self) {
        let log = self.log.as_ref().unwrap();
        let (headers, records) = read_all(log);
        let expected: Vec<&DecodedRecord> = self
            .appended
            .iter()
            .flat_map(|appended| &appended.records)
            .filter(|record| !self.removed.contains(&record.offset))
            .collect();
        assert_eq!(records.iter().collect::<Vec<_>>(), expected);

        let remaining: Vec<&Appended> = self
            .appended
            .iter()
            .filter(|appended| !self.removed_batches.contains(&appended.header.base_offset.0))
            .collect();
        assert_eq!(headers.len(), remaining.len(), "batch count");
        for (header, appended) in headers.iter().zip(remaining) {
            let before = &appended.header;
            assert_eq!(header.base_offset, before.base_offset);
            assert_eq!(header.last_offset(), before.last_offset());
            assert_eq!(header.producer_id, before.producer_id);
            assert_eq!(header.last_sequence(), before.last_sequence());
            assert_eq!(header.leader_epoch, before.leader_epoch);

            let horizon = header.attributes.has_delete_horizon().then_some(header.base_timestamp);
            if header.record_count > 0 {
                let expected_horizon = self.horizons.get(&header.base_offset.0).copied();
                assert_eq!(horizon, expected_horizon, "horizon of {}", header.base_offset);
                assert_eq!(header.attributes.compression(), before.attributes.compression());
            }
            let is_unmodified = appended.records.iter().all(|record| !self.removed.contains(&record.offset));
            if is_unmodified && horizon.is_none() {
                assert_eq!(header.crc, before.crc, "an unmodified batch should keep its bytes");
            }
        }

        let names = self.disk.list_dir(&dir()).unwrap();
        let is_leftover = |name: &str| [".cleaned", ".swap", ".deleted"].iter().any(|s| name.ends_with(s));
        assert!(!names.iter().any(|entry| is_leftover(&entry.name)), "{names:?}");
    }

    /// Checks that a read at any offset returns the first batch that contains or follows it.
    fn check_lookups(&self) {
        let log = self.log.as_ref().unwrap();
        let view = log.view();
        let limits = view.limits();
        let (headers, _) = read_all(log);
        for offset in limits.log_start.0..limits.end.offset.0 {
            let found =
                view.read(Offset(offset), limits.end, 1, true).unwrap().map(|region| region.base_offset);
            let expected = headers.iter().find(|h| h.last_offset().0 >= offset).map(|h| h.base_offset);
            assert_eq!(found, expected, "offset {offset}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn compaction_matches_the_model(ops in proptest::collection::vec(op(), 1..70)) {
        let mut fixture = Fixture::new();
        for op in &ops {
            fixture.apply(op);
            fixture.check();
        }
        let producers = fixture.log().producers().clone();
        fixture.check_lookups();
        fixture.apply(&Op::Reopen);
        fixture.check();
        fixture.check_lookups();
        let ids = |state: &klamm_log::ProducerState| {
            state.iter().map(|(id, e)| (id, e.producer_epoch, e.last_sequence())).collect::<Vec<_>>()
        };
        prop_assert_eq!(ids(fixture.log().producers()), ids(&producers));
    }
}

fn append_keyed(log: &mut Log, key: &[u8], value: Option<&[u8]>) {
    let mut builder = BatchBuilder::new();
    builder.push(1000, Some(key), value, &[]);
    append(log, &[trusted_batch(builder.build()).unwrap()]).remove(0).unwrap();
}

fn populated_log(disk: &MemoryDisk) -> Log {
    let mut log = create(disk, config());
    for n in 0..60 {
        append_keyed(&mut log, &key(n % 7), Some(&[n; 60]));
    }
    log
}

#[test]
fn segments_are_merged_and_existing_readers_are_unaffected() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    let view = log.view();
    // This key is never overwritten, so the first segment retains it.
    append_keyed(&mut log, b"once", Some(b"v"));
    for n in 0..60 {
        append_keyed(&mut log, &key(n % 7), Some(&[n; 60]));
    }

    let before = view.load().1.len();
    let limits = view.limits();
    let region = view.read(Offset(0), limits.end, 1 << 20, true).unwrap().unwrap();
    let bytes = region.read().unwrap();
    // A read limit obtained before the cleaning may point into a segment that no longer exists.
    let old = view.position_of(Offset(4)).unwrap();
    assert_eq!(old.segment_base.0, 0);

    let (end, stats) = clean(&mut log, None, settings(5000, 100)).unwrap();
    assert_eq!(end, view.load().1.active().base_offset().0);
    assert_eq!(stats.key_count, 8);
    assert!(stats.written_bytes < stats.read_bytes && stats.kept_records == 8, "{stats:?}");
    assert_eq!(region.read().unwrap(), bytes, "an open file should remain readable");
    assert!(view.read(Offset(0), old, 1 << 20, true).unwrap().unwrap().read().is_ok());
    assert_eq!(committed_view(&log).len(), 8);

    // Nothing is dirty. The next cleaning merges the segments that the first one shrank.
    let ratio = cleanable_range(&log, Some(end), 5000).dirty_ratio();
    assert!(ratio < f64::EPSILON, "{ratio}");
    let (_, stats) = clean(&mut log, Some(end), settings(5000, 100)).unwrap();
    assert_eq!(stats.written_bytes, stats.read_bytes);
    assert!(
        view.load().1.len() < before / 2,
        "started with {before} segments, but {} remain",
        view.load().1.len()
    );
    assert_eq!(committed_view(&log).len(), 8);
}

#[test]
fn swap_is_skipped_if_the_log_changed_during_cleaning() {
    let disk = MemoryDisk::new();
    let mut log = populated_log(&disk);
    let cleanable = cleanable_range(&log, None, 5000);
    let mut cleaning = log.begin_cleaning(cleanable, settings(5000, 100)).unwrap();
    let group = loop {
        match cleaning.step().unwrap() {
            klamm_log::cleaner::Step::Swap(group) => break group,
            klamm_log::cleaner::Step::Working { .. } => {}
            _ => panic!("expected a group of segments to swap"),
        }
    };
    drop(log.advance_log_start(Offset(30)).unwrap());
    assert!(log.replace_segments(&group).unwrap().is_none());
    cleaning.abandon().unwrap();
    let names = disk.list_dir(&dir()).unwrap();
    assert!(!names.iter().any(|entry| entry.name.contains("cleaned")), "{names:?}");
    assert_eq!(read_all(&log).1.len(), 30);
}

#[test]
fn deleting_segments_during_cleaning_invalidates_it_without_an_error() {
    let disk = MemoryDisk::new();
    let mut log = populated_log(&disk);
    log.flush().unwrap();
    let cleanable = cleanable_range(&log, None, 5000);
    let mut cleaning = log.begin_cleaning(cleanable, settings(5000, 100)).unwrap();
    cleaning.step().unwrap();
    // Close the idle files, so that they must be reopened by name.
    (0..3).for_each(|_| log.close_idle_files());
    let removal = log.advance_log_start(Offset(30)).unwrap();
    removal.mark_deleted(true).unwrap();
    removal.unlink().unwrap();
    let last = loop {
        match cleaning.step().unwrap() {
            klamm_log::cleaner::Step::Working { .. } | klamm_log::cleaner::Step::Swap(_) => {}
            last => break last,
        }
    };
    assert!(matches!(last, klamm_log::cleaner::Step::Invalidated));
    cleaning.abandon().unwrap();
}

#[test]
fn corruption_fails_the_cleaning_without_poisoning_the_log() {
    let disk = MemoryDisk::new();
    let mut log = populated_log(&disk);
    log.flush().unwrap();
    let size = log.view().load().1[0].size_bytes();
    disk.tamper(&segment_path(0, ".log"), |bytes| bytes[size as usize - 5] ^= 1).unwrap();
    let error = clean(&mut log, None, settings(5000, 100)).unwrap_err().to_string();
    assert!(error.contains("00000000000000000000.log is corrupt at byte"), "{error}");
    assert!(error.contains("a wrong CRC"), "{error}");
    assert!(!log.is_poisoned());
}

#[test]
fn a_flipped_base_offset_fails_the_cleaning() {
    for byte in 0..8 {
        let disk = MemoryDisk::new();
        let mut log = populated_log(&disk);
        log.flush().unwrap();
        disk.tamper(&segment_path(0, ".log"), |bytes| bytes[byte] ^= 1).unwrap();
        let error = clean(&mut log, None, settings(5000, 100)).unwrap_err().to_string();
        assert!(error.contains("00000000000000000000.log is corrupt at byte"), "{error}");
    }
}

#[test]
fn entries_in_older_formats_are_retained_unchanged() {
    let disk = MemoryDisk::new();
    let mut log = populated_log(&disk);
    log.flush().unwrap();
    drop(log);

    // Replace the first batch with a magic 1 entry: offset 0, key "k\0", value "old".
    let mut entry = vec![0; 8];
    let body_bytes = 4 + 1 + 1 + 8 + 4 + 2 + 4 + 3;
    entry.extend(i32::to_be_bytes(body_bytes));
    entry.extend([0; 4]);
    entry.extend([1, 0]);
    entry.extend(5i64.to_be_bytes());
    entry.extend(2i32.to_be_bytes());
    entry.extend(key(0));
    entry.extend(3i32.to_be_bytes());
    entry.extend(b"old");
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &entry[16..]) as u32;
    entry[12..16].copy_from_slice(&crc.to_be_bytes());

    disk.tamper(&segment_path(0, ".log"), |bytes| {
        let first = BatchHeader::parse(bytes).unwrap().batch_bytes as usize;
        bytes.splice(..first, entry.iter().copied());
    })
    .unwrap();
    for suffix in [".index", ".timeindex"] {
        disk.remove_file(&segment_path(0, suffix)).unwrap();
    }

    let (mut log, _) = Log::open(open_params(&disk, config())).unwrap();
    clean(&mut log, None, settings(5000, 100)).unwrap();
    let bytes = disk.read_file(&segment_path(0, ".log"), 1 << 20).unwrap();
    assert_eq!(bytes, entry, "all other records in the segment are superseded");
}

#[test]
fn missing_transaction_index_does_not_let_aborted_records_supersede_committed_ones() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, config());
    append_keyed(&mut log, b"a", Some(b"committed"));

    let id = ProducerId(3);
    let epoch = ProducerEpoch(0);
    let mut data = BatchBuilder::new().producer(id, epoch, 0).transactional();
    data.push(1, Some(b"a"), Some(b"aborted"), &[]);
    append(&mut log, &[trusted_batch(data.build()).unwrap()]).remove(0).unwrap();
    let marker: Bytes = BatchBuilder::end_transaction_marker(false, 0, id, epoch, 1).build();
    let plan = log.plan(&context(AppendOrigin::Coordinator), &[trusted_batch(marker).unwrap()]);
    log.write(plan).remove(0).unwrap();
    for n in 0..20u8 {
        append_keyed(&mut log, &key(n % 3), Some(&[n; 60]));
    }

    let before = committed_view(&log);
    assert_eq!(before[&b"a"[..]], b"committed");
    log.close().unwrap();

    disk.remove_file(&segment_path(0, ".txnindex")).unwrap();
    let (mut log, _) = Log::open(open_params(&disk, config())).unwrap();
    log.expire_producers(WallMs(i64::MAX));
    for now_ms in [5000, 6000, 7000] {
        clean(&mut log, None, settings(now_ms, 100)).unwrap();
        assert_eq!(committed_view(&log), before);
    }
}

#[test]
fn records_without_a_timestamp_use_the_file_modification_time() {
    let dir = tempfile::tempdir().unwrap();
    let on_disk = OpenLogOptions {
        disk: Arc::new(RealDisk),
        dir: dir.path().join("t-0"),
        ..open_params(&MemoryDisk::new(), config())
    };
    let mut log = Log::create(on_disk).unwrap();
    log.assign_leader_epoch(EPOCH).unwrap();
    append(&mut log, &[plain_batch(&[-1])]).remove(0).unwrap();
    assert!(log.roll_if_due(WallMs(i64::MAX)).unwrap());
    let path = dir.path().join("t-0/00000000000000000000.log");
    let written_ms = RealDisk.metadata(&path).unwrap().modified_ms;
    let cleanable_bytes = |later_ms| {
        let lags = CompactionLags { min_ms: 1_000, max_ms: i64::MAX, now: WallMs(written_ms + later_ms) };
        CleanableRange::compute(&log.view(), None, Offset(i64::MAX), &lags).unwrap().cleanable_bytes
    };
    assert_eq!(cleanable_bytes(999), 0);
    assert!(cleanable_bytes(1_000) > 0);

    let lags = CompactionLags { min_ms: 0, max_ms: i64::MAX, now: WallMs(written_ms) };
    let unsettled = CleanableRange::compute(&log.view(), None, Offset(0), &lags).unwrap();
    assert_eq!(unsettled.cleanable_bytes, 0);
}

#[test]
fn a_transaction_that_a_truncation_has_opened_again_is_not_cleaned() {
    let mut log = create(&MemoryDisk::new(), config());
    for sequence in 0..2 {
        transactions::append_verified(&mut log, 1, 0, sequence).unwrap();
        log.roll_now(NOW).unwrap();
        transactions::commit(&mut log, 1, 0, 1).unwrap();
        log.roll_now(NOW).unwrap();
    }
    let range = cleanable_range(&log, None, 0);
    log.truncate_to(Offset(3), NOW).unwrap();

    let mut cleaning = log.begin_cleaning(range, settings(0, 0)).unwrap();
    loop {
        match cleaning.step().unwrap() {
            Step::Swap(group) => drop(log.replace_segments(&group).unwrap()),
            Step::Working { .. } => {}
            Step::Done(end) => break assert_eq!(end, Offset(2)),
            Step::Invalidated => panic!("the segments have not changed"),
        }
    }
}
