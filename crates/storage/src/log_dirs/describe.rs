//! The per-directory information that DescribeLogDirs reports.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use super::LogDirs;

/// The description of one log directory.
pub struct Described {
    /// The directory's path.
    pub path: PathBuf,
    /// The directory's file system, or `None` if the directory is offline.
    pub volume: Option<Volume>,
    /// True if the directory accepts no new partitions (KIP-1066).
    pub is_cordoned: bool,
}

/// The capacity of a directory's file system.
pub struct Volume {
    /// The total size.
    pub total_bytes: u64,
    /// The free space that is available to this process.
    pub usable_bytes: u64,
}

impl LogDirs {
    /// Describes every log directory in the order of `log.dirs`, except that directories that were unreadable
    /// at startup come last. This queries the file systems and may block.
    pub fn describe(&self) -> Vec<Described> {
        let read = self.dirs.iter().map(|dir| {
            let path = dir.state.path.clone();
            let of_disk = || {
                let usable_bytes = self.disk.available_bytes(&path).ok()?;
                Some(Volume { total_bytes: self.disk.total_bytes(&path).ok()?, usable_bytes })
            };
            let volume = if dir.state.is_offline() { None } else { of_disk() };
            Described { volume, path, is_cordoned: dir.is_cordoned.load(Ordering::Relaxed) }
        });
        let unread = self.unusable.iter();
        let unread = unread.map(|path| Described { path: path.clone(), volume: None, is_cordoned: false });
        read.chain(unread).collect()
    }
}
