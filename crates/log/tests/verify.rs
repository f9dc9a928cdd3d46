//! Tests of on-disk corruption below the recovery point. The corrupt bytes are never served or truncated, and
//! the data around them stays readable.

use std::collections::BTreeMap;

use crate::support::*;
use klamm_log::disk::{BlockingMode, Disk, DiskOperation, MemoryDisk};
use klamm_log::{
    AppendOrigin, Corruption, FileRegion, Log, LogConfig, PartitionView, ReadError, trusted_batch,
};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BatchBuilder, ValidatedBatch};

/// Writes segments of five batches with two records each.
fn populate(disk: &MemoryDisk) -> (Model, Vec<i64>) {
    let config = LogConfig { index_interval_bytes: 600, ..small_config() };
    let mut log = create(disk, config);
    let mut model = Model::default();
    for n in 0..33 {
        let batch = plain_batch(&[n, n]);
        append(&mut log, std::slice::from_ref(&batch))[0].as_ref().unwrap();
        model.append(&batch, &[n, n]).unwrap();
    }
    let bases: Vec<i64> = log.view().load().1.iter().map(|segment| segment.base_offset().0).collect();
    assert!(bases.len() >= 4, "{bases:?}");
    log.close().unwrap();
    (model, bases)
}

fn open(disk: &MemoryDisk, recovery_point: i64) -> Log {
    let open = klamm_log::OpenLogOptions {
        recovery_point: Offset(recovery_point),
        ..open_params(disk, small_config())
    };
    Log::open(open).unwrap().0
}

fn read_checked(
    view: &PartitionView,
    offset: i64,
    corruptions: &mut Vec<Corruption>,
) -> Result<Option<FileRegion>, ReadError> {
    view.read_checked(Offset(offset), view.limits().end, 1, true, corruptions)
}

/// Reads every offset, checks the data that is served, and returns the offsets that are quarantined.
fn quarantined_offsets(view: &PartitionView, model: &Model, corruptions: &mut Vec<Corruption>) -> Vec<i64> {
    let mut quarantined = Vec::new();
    for batch in &model.batches {
        for offset in batch.header.base_offset.0..=batch.header.last_offset().0 {
            match read_checked(view, offset, corruptions) {
                Ok(region) => {
                    let region = region.expect("the offset should be below the log end");
                    assert_eq!(region.read().unwrap(), batch.bytes, "offset {offset}");
                    assert!(region.is_checked());
                }
                Err(ReadError::Quarantined { range, .. }) => {
                    assert!((range.offset.0..range.end_offset.0).contains(&offset), "{range:?}");
                    quarantined.push(offset);
                }
                Err(other) => panic!("offset {offset}: {other}"),
            }
        }
    }
    quarantined
}

/// Returns the model index, byte range and offsets of each batch in the given segment.
fn batches_at(
    model: &Model,
    bases: &[i64],
    segment: usize,
) -> Vec<(usize, std::ops::Range<usize>, Vec<i64>)> {
    let end = bases.get(segment + 1).copied().unwrap_or(model.end);
    let mut position = 0;
    let mut list = Vec::new();
    for (index, batch) in model.batches.iter().enumerate() {
        if (bases[segment]..end).contains(&batch.header.base_offset.0) {
            let range = position..position + batch.bytes.len();
            position = range.end;
            let offsets = (batch.header.base_offset.0..=batch.header.last_offset().0).collect();
            list.push((index, range, offsets));
        }
    }
    list
}

#[test]
fn flipped_bit_quarantines_only_its_own_batch() {
    let disk = MemoryDisk::new();
    let (model, bases) = populate(&disk);
    let mut causes = BTreeMap::<String, usize>::new();
    for (segment, batch_index) in [(0, 0), (1, 2), (bases.len() - 2, 4)] {
        let batches = batches_at(&model, &bases, segment);
        assert_eq!(batches.len(), 5);
        let (_, range, offsets) = &batches[batch_index];

        // Flip every bit that the CRC does not cover, every bit of the CRC, and a sample of the later bits.
        let header = (0..21 * 8).map(|bit| (bit / 8, bit % 8));
        let rest = (21..range.len()).step_by(7).map(|byte| (byte, byte % 8));
        for (byte, bit) in header.chain(rest) {
            let disk = disk.fork();
            let path = segment_path(bases[segment], ".log");
            disk.tamper(&path, |bytes| bytes[range.start + byte] ^= 1 << bit).unwrap();
            let log = open(&disk, model.end);

            let mut corruptions = Vec::new();
            let case = format!("segment {segment}, batch {batch_index}, byte {byte}, bit {bit}");
            assert_eq!(quarantined_offsets(&log.view(), &model, &mut corruptions), *offsets, "{case}");
            let [Corruption { path: reported_path, range: bad }] = &corruptions[..] else {
                panic!("{case}: {corruptions:?}")
            };
            assert_eq!(*reported_path, path, "{case}");
            assert_eq!(
                (bad.position as usize, bad.end_position as usize),
                (range.start, range.end),
                "{case}"
            );
            assert_eq!(
                (bad.offset.0, bad.end_offset.0 - 1),
                (offsets[0], *offsets.last().unwrap()),
                "{case}"
            );
            *causes.entry(bad.cause.clone()).or_default() += 1;

            // The corruption is already known, so it is not reported again. The file is not truncated.
            assert!(read_checked(&log.view(), offsets[0], &mut corruptions).is_err());
            assert_eq!(corruptions.len(), 1);
            let len = disk.metadata(&path).unwrap().len_bytes as usize;
            assert_eq!(len, batches.last().unwrap().1.end, "{case}");
        }
    }

    for expected in ["a wrong CRC", "base offset", "leader epoch", "magic"] {
        assert!(causes.keys().any(|cause| cause.contains(expected)), "{causes:?}");
    }
}

#[test]
fn non_blocking_check_fails_and_leaves_quarantining_to_a_blocking_read() {
    let disk = MemoryDisk::new();
    let (model, bases) = populate(&disk);
    disk.tamper(&segment_path(bases[1], ".log"), |bytes| bytes[100] ^= 4).unwrap();
    let log = open(&disk, model.end);
    let view = log.view();
    let end = view.limits().end;
    let good = view.read(Offset(0), end, 1 << 20, true).unwrap().unwrap();
    assert!(!good.is_checked(), "the data was written by another process");
    assert!(view.check_in_memory(&good) && good.is_checked());
    let bad = view.read(Offset(bases[1]), end, 1 << 20, true).unwrap().unwrap();
    assert!(!view.check_in_memory(&bad) && !bad.is_checked());
    assert!(bad.file.quarantined().is_empty());
    let mut corruptions = Vec::new();
    assert!(read_checked(&view, bases[1], &mut corruptions).is_err());
    assert_eq!(bad.file.quarantined(), [corruptions[0].range.clone()]);
}

#[test]
fn multiple_faults_in_a_segment_lose_only_the_affected_batches() {
    let disk = MemoryDisk::new();
    let (model, bases) = populate(&disk);
    let batches = batches_at(&model, &bases, 1);
    disk.tamper(&segment_path(bases[1], ".log"), |bytes| {
        bytes[batches[0].1.start + 70] ^= 1;
        // Overwrite from inside the third batch into the fourth, destroying lengths and offsets.
        bytes[batches[2].1.start + 5..batches[3].1.start + 30].fill(0xA5);
        let last = batches.last().unwrap().1.clone();
        bytes[last].fill(0);
    })
    .unwrap();
    let log = open(&disk, model.end);
    let mut corruptions = Vec::new();
    let lost: Vec<i64> = [0, 2, 3, batches.len() - 1].iter().flat_map(|n| batches[*n].2.clone()).collect();
    assert_eq!(quarantined_offsets(&log.view(), &model, &mut corruptions), lost);
    // The garbage and the zeros after it form one range, because no valid batch is between them.
    assert_eq!(corruptions.len(), 2, "{corruptions:?}");
    assert!(quarantined_offsets(&log.view(), &model, &mut corruptions) == lost && corruptions.len() == 2);
}

#[test]
fn compaction_gap_is_not_corruption() {
    let disk = MemoryDisk::new();
    let config = LogConfig { segment_bytes: 1 << 20, is_compacted: true, ..small_config() };
    let mut log = create(&disk, config.clone());
    for base in [0, 5, 6, 50, 51] {
        let mut batch = plain_batch(&[1]);
        batch.header.base_offset = Offset(base);
        batch.header.leader_epoch = EPOCH;
        let plan = log.plan(&context(AppendOrigin::Replication), &[batch]);
        log.write(plan)[0].as_ref().unwrap();
    }
    log.view().raise_high_watermark_to_end();
    log.close().unwrap();
    let (log, _) = Log::open(open_params(&disk, config)).unwrap();
    let mut corruptions = Vec::new();
    for (requested, expected) in [(0, 0), (1, 5), (7, 50), (51, 51)] {
        let region = read_checked(&log.view(), requested, &mut corruptions).unwrap().unwrap();
        assert_eq!(region.base_offset.0, expected);
    }
    assert_eq!(corruptions, []);
}

/// Builds a batch with one 10 KB record.
fn large_batch(timestamp: i64) -> ValidatedBatch {
    let mut builder = BatchBuilder::new();
    builder.push(timestamp, None, Some(&[7; 10_000]), &[]);
    trusted_batch(builder.build()).unwrap()
}

/// Performs a non-blocking read, which requires the data to be in memory.
fn read_cached(view: &PartitionView, offset: i64, bytes_max: u32) -> FileRegion {
    let up_to = view.limits().end;
    view.read_with_mode(BlockingMode::NonBlocking, Offset(offset), up_to, bytes_max, true).unwrap().unwrap()
}

#[test]
fn data_loaded_by_readahead_is_verified_before_it_is_served() {
    let lookups: [fn(&PartitionView); 3] = [
        |view| assert!(view.read(Offset(20), view.limits().end, 1, true).is_ok()),
        // A non-blocking read that fails also starts device I/O.
        |view| {
            assert!(
                view.read_with_mode(BlockingMode::NonBlocking, Offset(20), view.limits().end, 1, true)
                    .is_err()
            )
        },
        |view| assert!(view.offset_for_timestamp(20, view.limits().end).is_ok()),
    ];

    for (number, lookup) in lookups.into_iter().enumerate() {
        let disk = MemoryDisk::new();
        let mut log = create(&disk, LogConfig { segment_bytes: 64 << 20, ..LogConfig::default() });
        for n in 0..40 {
            append(&mut log, &[large_batch(n)])[0].as_ref().unwrap();
        }

        let view = log.view();
        let first = read_cached(&view, 0, 1);
        let last = read_cached(&view, 39, 1);
        assert!(first.is_checked() && last.is_checked(), "data appended by this process should be checked");

        disk.evict(&segment_path(0, ".log"));
        disk.tamper(&segment_path(0, ".log"), |bytes| bytes[last.position as usize + 90] ^= 1).unwrap();
        lookup(&view);

        // Simulate kernel readahead.
        last.read().unwrap();
        assert!(first.is_checked() && !last.is_checked(), "lookup {number}");
        assert!(!view.check_in_memory(&last));
    }
}

#[test]
fn a_miss_unchecks_the_evicted_parts_of_a_segment_but_not_the_cached_ones() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, LogConfig { segment_bytes: 64 << 20, ..LogConfig::default() });
    for n in 0..200 {
        append(&mut log, &[large_batch(n)])[0].as_ref().unwrap();
    }
    let view = log.view();
    let [first, cached, evicted] = [0, 60, 120].map(|offset| read_cached(&view, offset, 1));

    // Evict everything, and read back all but two batches.
    let path = segment_path(0, ".log");
    disk.evict(&path);
    let file = disk.open(&path, klamm_log::disk::OpenMode::Read).unwrap();
    let end_of = |region: &FileRegion| region.position + u64::from(region.len_bytes);
    for kept in [end_of(&first)..evicted.position, end_of(&evicted)..log.size_bytes()] {
        file.read_at(&mut vec![0; (kept.end - kept.start) as usize], kept.start).unwrap();
    }

    assert!(view.read_with_mode(BlockingMode::NonBlocking, Offset(0), view.limits().end, 1, true).is_err());
    assert!(view.read(Offset(0), view.limits().end, 1, true).is_ok());
    assert_eq!([first, cached, evicted].map(|region| region.is_checked()), [false, true, false]);
}

#[test]
fn checked_data_is_not_verified_again_until_found_cold() {
    let disk = MemoryDisk::new();
    let config = LogConfig { segment_bytes: 64 << 20, ..LogConfig::default() };
    let mut log = create(&disk, config.clone());
    for n in 0..40 {
        append(&mut log, &[large_batch(n)])[0].as_ref().unwrap();
    }

    let view = log.view();
    let all = read_cached(&view, 0, u32::MAX);
    assert!(all.is_checked(), "data appended by this process should be checked");

    // Mark the middle as cold. Only that part needs to be verified again.
    let middle = read_cached(&view, 10, 20_000);
    middle.mark_unchecked();
    assert!(!middle.is_checked() && !all.is_checked());
    assert!(read_cached(&view, 0, 20_000).is_checked());
    assert!(view.check_in_memory(&all) && all.is_checked() && middle.is_checked());

    // New appends still count as checked.
    append(&mut log, &[large_batch(40)])[0].as_ref().unwrap();
    assert!(read_cached(&view, 40, u32::MAX).is_checked());

    // After a restart nothing is checked, and a flipped bit in one batch does not affect reads of the others.
    log.close().unwrap();
    disk.tamper(&segment_path(0, ".log"), |bytes| bytes[300_000] ^= 1).unwrap();
    let (log, _) = Log::open(open_params(&disk, config)).unwrap();
    let view = log.view();
    let mut corruptions = Vec::new();
    for offset in (0..41).filter(|offset| *offset != 29) {
        assert!(read_checked(&view, offset, &mut corruptions).is_ok(), "offset {offset}");
    }
    assert!(read_checked(&view, 29, &mut corruptions).is_err());
    assert_eq!(corruptions.len(), 1);
}

#[test]
fn region_ends_where_the_corrupt_range_begins() {
    let disk = MemoryDisk::new();
    let (model, bases) = populate(&disk);
    let batches = batches_at(&model, &bases, 0);
    disk.tamper(&segment_path(0, ".log"), |bytes| bytes[batches[3].1.start + 65] ^= 1).unwrap();
    let log = open(&disk, model.end);
    let view = log.view();
    let mut corruptions = Vec::new();
    let before =
        view.read_checked(Offset(0), view.limits().end, u32::MAX, true, &mut corruptions).unwrap().unwrap();
    assert_eq!(u64::from(before.len_bytes), batches[3].1.start as u64);
    let after =
        view.read_checked(Offset(batches[4].2[0]), view.limits().end, u32::MAX, true, &mut corruptions);
    let after = after.unwrap().unwrap();
    assert_eq!(after.position, batches[4].1.start as u64);
    assert_eq!(after.position + u64::from(after.len_bytes), batches.last().unwrap().1.end as u64);
    assert_eq!(corruptions.len(), 1);
}

#[test]
fn timestamp_lookup_fails_in_corrupt_data() {
    let disk = MemoryDisk::new();
    let (model, bases) = populate(&disk);
    let batches = batches_at(&model, &bases, 1);
    let (index, range, _) = &batches[1];
    let timestamp = model.batches[*index].timestamps[0];
    disk.tamper(&segment_path(bases[1], ".log"), |bytes| bytes[range.end - 1] ^= 1).unwrap();
    let log = open(&disk, model.end);
    let view = log.view();
    assert!(matches!(
        view.offset_for_timestamp(timestamp, view.limits().end),
        Err(ReadError::Corrupt { .. })
    ));
    assert!(view.offset_for_timestamp(timestamp - 1, view.limits().end).is_ok());
}

#[test]
fn check_segment_verifies_an_entire_segment() {
    let disk = MemoryDisk::new();
    let (model, bases) = populate(&disk);
    let batches = batches_at(&model, &bases, 2);
    disk.tamper(&segment_path(bases[2], ".log"), |bytes| bytes[batches[1].1.start + 90] ^= 1).unwrap();
    let log = open(&disk, model.end);
    let view = log.view();
    let (_, segments) = view.load();
    let mut corruptions = Vec::new();
    assert_eq!(view.check_segment(&segments[1], &mut corruptions).unwrap(), []);
    let bad = view.check_segment(&segments[2], &mut corruptions).unwrap();
    assert_eq!(bad.len(), 1);
    assert_eq!(bad[0].position as usize, batches[1].1.start);
    assert_eq!(view.check_segment(&segments[2], &mut corruptions).unwrap(), bad);
    assert_eq!(corruptions.len(), 1, "the corruption should be reported once");
}

#[test]
fn non_blocking_reads_of_cold_data_fail_without_disk_io() {
    let disk = MemoryDisk::new();
    let (model, bases) = populate(&disk);
    let log = open(&disk, model.end);
    let view = log.view();
    let end = view.limits().end;
    let try_read = |offset: i64| view.read_with_mode(BlockingMode::NonBlocking, Offset(offset), end, 1, true);

    let offset = bases[1] + 3;
    assert!(try_read(offset).is_err_and(|error| error.would_block()), "the file has not been opened yet");
    let region = read_checked(&view, offset, &mut Vec::new()).unwrap().unwrap();

    let aborted =
        |blocking_mode| view.aborted_transactions_with_mode(blocking_mode, Offset(offset), &region, end);
    assert!(
        aborted(BlockingMode::NonBlocking).is_err_and(|error| error.would_block()),
        "the transaction indexes have not been loaded yet"
    );
    assert!(aborted(BlockingMode::Blocking).unwrap().is_empty());

    disk.forbid_waits(true);
    assert!(aborted(BlockingMode::NonBlocking).unwrap().is_empty());
    for suffix in [".log", ".index"] {
        assert_eq!(try_read(offset).unwrap().unwrap().position, region.position);
        region.mark_unchecked();
        assert!(view.check_in_memory(&region) && region.is_checked());

        disk.evict(&segment_path(bases[1], suffix));
        let _ = disk.take_journal();
        assert!(try_read(offset).is_err_and(|error| error.would_block()), "{suffix}");
        let is_log_read = |operation: &DiskOperation| matches!(operation, DiskOperation::Read { path, .. } if *path == segment_path(bases[1], ".log"));
        assert!(!disk.take_journal().iter().any(is_log_read), "reading the log file would start device I/O");
        region.mark_unchecked();
        assert!(!view.check_in_memory(&region) && !region.is_checked(), "{suffix}");

        disk.forbid_waits(false);
        read_checked(&view, offset, &mut Vec::new()).unwrap().unwrap();
        disk.forbid_waits(true);
    }
}
