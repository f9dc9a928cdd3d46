//! A log that is copied while it is written.

use std::path::Path;
use std::sync::Arc;

use crate::support::*;
use klamm_log::LogCopy;
use klamm_log::disk::{Disk, DiskOperation, MemoryDisk};
use klamm_protocol::ids::{LeaderEpoch, TopicId, Uuid};

#[test]
fn what_was_copied_while_the_log_was_written_is_not_left_for_the_end_to_flush() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, small_config());
    append(&mut log, &[plain(&[1, 2, 3])]);
    let to = Path::new("/logs/t-0.future");
    let mut copy = LogCopy::begin(Arc::new(disk.clone()), &dir(), to, TopicId(Uuid(5000))).unwrap();
    let _ = disk.take_journal();
    assert_eq!(copy.step(&log.view(), u64::MAX).unwrap(), 0);
    let active = DiskOperation::Sync(to.join("00000000000000000000.log"));
    assert!(disk.take_journal().contains(&active));
    copy.step(&log.view(), u64::MAX).unwrap();
    assert!(!disk.take_journal().contains(&active), "nothing is new");
}

#[test]
fn r24_an_epoch_without_records_moves_along() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, small_config());
    append(&mut log, &[plain(&[1])]);
    log.assign_leader_epoch(LeaderEpoch(7)).unwrap();
    let to = Path::new("/logs/t-0.future");
    let copy = LogCopy::begin(Arc::new(disk.clone()), &dir(), to, TopicId(Uuid(5000))).unwrap();
    let view = log.view().clone();
    log.close().unwrap();
    copy.finish(&view).unwrap();
    let epochs = disk.read_file(&to.join("leader-epoch-checkpoint"), 1_000).unwrap();
    assert!(epochs.ends_with(b"\n7 1\n"), "{epochs:?}");
}
