//! A log that is copied while it is written.

use std::path::Path;
use std::sync::Arc;

use crate::support::*;
use klamm_log::LogCopy;
use klamm_log::disk::{DiskOperation, MemoryDisk};
use klamm_protocol::ids::{TopicId, Uuid};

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
