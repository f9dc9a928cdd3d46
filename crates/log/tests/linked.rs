//! Tests that a sync of the log directory's file system is not trusted for files on another one.

use klamm_log::LogConfig;
use klamm_log::disk::{Disk, MemoryDisk};
use klamm_protocol::ids::Offset;

use crate::support::*;

#[test]
fn a_partition_or_segment_on_another_file_system_is_flushed_by_itself() {
    for (mount, is_closing) in [(dir(), false), (dir(), true), (segment_path(0, ".log"), false)] {
        let disk = MemoryDisk::new();
        disk.set_dir_capacity_bytes(&mount, Some(1 << 30));
        let mut log = create(&disk, LogConfig::default());
        dir().ancestors().for_each(|dir| disk.sync_dir(dir).unwrap());
        append(&mut log, &[plain_batch(&[1, 2, 3])]);

        let job = if is_closing { log.close_unsynced() } else { log.begin_flush() }.unwrap();
        assert!(job.sync_one().is_none(), "this file cannot flush the cache of the log directory's disk");
        job.finish_after_syncfs(&Ok(())).unwrap();

        for seed in 0..8 {
            let (log, _) = reopen_unclean(&disk.after_power_cut(seed), LogConfig::default(), Offset(0));
            assert_eq!(log.view().limits().end.offset, Offset(3), "{mount:?}");
        }
    }
}
