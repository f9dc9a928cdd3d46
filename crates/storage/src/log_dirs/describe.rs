//! The per-directory information that DescribeLogDirs reports.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use super::LogDirs;

/// The description of one log directory.
pub struct LogDirDescription {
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
    pub fn describe(&self) -> Vec<LogDirDescription> {
        let readable = self.dirs.iter().map(|dir| {
            let path = dir.state.path.clone();
            let query_volume = || {
                let usable_bytes = self.disk.available_bytes(&path).ok()?;
                Some(Volume { total_bytes: self.disk.total_bytes(&path).ok()?, usable_bytes })
            };
            let volume = if dir.state.is_offline() { None } else { query_volume() };
            LogDirDescription { volume, path, is_cordoned: dir.is_cordoned.load(Ordering::Relaxed) }
        });
        let unreadable = self.unusable.iter();
        let unreadable =
            unreadable.map(|path| LogDirDescription { path: path.clone(), volume: None, is_cordoned: false });
        readable.chain(unreadable).collect()
    }
}
