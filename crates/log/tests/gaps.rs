//! A follower's log: it takes what its leader has, gaps of compaction too; it ends where it is cut, and goes on there.

use klamm_log::disk::MemoryDisk;
use klamm_log::{AppendOrigin, Log, LogConfig};
use klamm_protocol::ids::Offset;

use crate::support::*;

#[test]
fn r22_a_log_that_is_cut_in_a_gap_goes_on_there() {
    let (of_one_batch, of_all) = (200, 1 << 20);
    for segment_bytes in [of_one_batch, of_all] {
        for cut in [5, 10, 15, 20, 25] {
            let config = LogConfig { is_compacted: true, segment_bytes, ..small_config() };
            let disk = MemoryDisk::new();
            let mut log = create(&disk, config.clone());
            for base in [0, 10, 20] {
                let mut batch = plain(&[1]);
                batch.header.base_offset = Offset(base);
                batch.header.leader_epoch = EPOCH;
                let plan = log.plan(&context(AppendOrigin::Replication), &[batch]);
                log.write(plan)[0].as_ref().unwrap();
            }
            log.truncate_to(Offset(cut), NOW).unwrap();
            let end = cut.min(21);
            assert_eq!(log.view().limits().end.offset, Offset(end), "{segment_bytes}, {cut}");
            assert_eq!(append(&mut log, &[plain(&[2])])[0].as_ref().unwrap().base_offset, Offset(end));
            let bases = |log: &Log| -> Vec<i64> {
                cleaning::read_all(log).0.iter().map(|header| header.base_offset.0).collect()
            };
            let left: Vec<i64> = [0, 10, 20].into_iter().filter(|base| *base < cut).chain([end]).collect();
            assert_eq!(bases(&log), left, "{segment_bytes}, {cut}");
            log.flush().unwrap();
            drop(log);
            assert_eq!(bases(&reopen_unclean(&disk, config, Offset(0)).0), left, "{segment_bytes}, {cut}");
        }
    }
}

#[test]
fn r18_r21_a_copy_takes_a_batch_of_any_size_and_begins_anew_without_a_past() {
    let mut log = create(&MemoryDisk::new(), LogConfig { segment_bytes: 200, ..small_config() });
    append(&mut log, &[plain(&[1])]);
    let mut large = plain(&[1, 2, 3]);
    (large.header.base_offset, large.header.leader_epoch) = (Offset(1), EPOCH);
    let plan = log.plan(&context(AppendOrigin::Replication), &[large]);
    log.write(plan)[0].as_ref().unwrap();
    assert_eq!(log.view().limits().end.segment_base, Offset(1));
    log.truncate_fully_and_start_at(Offset(50), NOW).unwrap();
    let limits = log.view().limits();
    assert_eq!(
        (limits.log_start, limits.high_watermark.offset, log.view().latest_epoch()),
        (Offset(50), Offset(50), None)
    );
}
