//! Tests of copying a log while it is being written.

use std::path::Path;
use std::sync::Arc;

use crate::support::*;
use klamm_log::LogCopy;
use klamm_log::disk::{DiskOperation, MemoryDisk};
use klamm_protocol::ids::{TopicId, Uuid};

#[test]
fn copied_data_is_flushed_during_the_copy() {
    let disk = MemoryDisk::new();
    let mut log = create(&disk, small_config());
    append(&mut log, &[plain_batch(&[1, 2, 3])]);
    let to = Path::new("/logs/t-0.future");
    let mut copy = LogCopy::begin(Arc::new(disk.clone()), &dir(), to, TopicId(Uuid(5000))).unwrap();
    let _ = disk.take_journal();
    assert_eq!(copy.step(&log.view(), u64::MAX).unwrap(), 0);
    let active = DiskOperation::Sync(to.join("00000000000000000000.log"));
    assert!(disk.take_journal().contains(&active));
    copy.step(&log.view(), u64::MAX).unwrap();
    assert!(!disk.take_journal().contains(&active), "there is no new data to flush");
}
