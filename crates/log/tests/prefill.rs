//! Tests of recovery from segments that Klamm 0.2.0 has prefilled with zeros.

use crate::support::*;
use klamm_log::disk::MemoryDisk;
use klamm_log::{Log, LogConfig, Remnant};
use klamm_protocol::ids::Offset;

fn log_config(segment_bytes: u32) -> LogConfig {
    LogConfig { segment_bytes, ..small_config() }
}

/// Appends one batch and flushes it.
fn append_flushed(log: &mut Log, model: &mut Model, n: i64) {
    let batch = plain_batch(&[n]);
    append(log, std::slice::from_ref(&batch))[0].as_ref().unwrap();
    log.flush().unwrap();
    model.append(&batch, &[n]).unwrap();
}

fn populated_log(disk: &MemoryDisk, config: LogConfig, batches: i64) -> (Log, Model) {
    let mut log = create(disk, config);
    let mut model = Model::default();
    (0..batches).for_each(|n| append_flushed(&mut log, &mut model, n));
    (log, model)
}

/// The header of a batch that is larger than the file, which Kafka's tools treat as the end of the records.
const END_MARK: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff];

#[test]
fn prefill_left_by_a_kill_is_not_reported_as_corruption() {
    let disk = MemoryDisk::new();
    let (log, mut model) = populated_log(&disk, log_config(1 << 20), 20);
    disk.tamper(&segment_path(0, ".log"), |bytes| bytes.extend(END_MARK.iter().chain(&[0; 900]))).unwrap();
    drop(log);
    let (mut log, report) = reopen_unclean(&disk, log_config(1 << 20), Offset(20));
    assert_eq!(
        report.truncations.iter().map(|truncation| &truncation.remnant).collect::<Vec<_>>(),
        [&Remnant::Zeros]
    );
    assert!(report.corruptions.is_empty(), "{report:?}");
    (20..40).for_each(|n| append_flushed(&mut log, &mut model, n));
    check_reads(&log, &model, 1);
}

/// The next segment can become durable before the previous one's trim does.
#[test]
fn prefill_in_a_rolled_segment_does_not_end_the_log_but_lost_batches_do() {
    for is_compacted in [false, true] {
        let config = LogConfig { is_compacted, ..log_config(1500) };
        let disk = MemoryDisk::new();
        let (log, model) = populated_log(&disk, config.clone(), 30);
        let bases: Vec<i64> = log.view().load().1.iter().map(|s| s.base_offset().0).collect();
        assert!(bases.len() >= 3);
        drop(log);
        disk.tamper(&segment_path(bases[1], ".log"), |bytes| bytes.resize(1500, 0)).unwrap();
        let with_loss = disk.fork();
        let (log, report) = reopen_unclean(&disk, config.clone(), Offset(0));
        assert!(
            report.truncations.iter().all(|truncation| truncation.remnant == Remnant::Zeros),
            "{report:?}"
        );
        check_reads(&log, &model, 1);

        with_loss.tamper(&segment_path(bases[1], ".log"), |bytes| bytes[400..].fill(0)).unwrap();
        let (log, report) = reopen_unclean(&with_loss, config, Offset(0));
        let end = log.view().limits().end.offset.0;
        assert!((bases[1]..bases[2]).contains(&end), "the log should end at the hole, but ends at {end}");
        let is_set_aside =
            |truncation: &&klamm_log::Truncation| matches!(truncation.remnant, Remnant::Corrupt { .. });
        // The rest of the segment with the hole and all later segments are set aside.
        assert_eq!(report.truncations.iter().filter(is_set_aside).count(), bases.len() - 1);
    }
}
