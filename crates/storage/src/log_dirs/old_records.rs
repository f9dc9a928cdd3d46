//! Converts the six files in which the releases up to 0.4.0 stored what is now a replica's record.
//!
//! Each has one line of decimal numbers. One that cannot be parsed counts as the most cautious value of its own fact.
//!
//! **Invariant:** the files are removed only after the record is durable, so a conversion can be repeated.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use klamm_log::LogError;
use klamm_log::disk::Disk;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::WallMs;
use klamm_replication::follower::FirstCopy;
use klamm_replication::replica::{Cause, LostEnd, ReplicaRecord, StartOrigin, UNKNOWN};

use super::io_error;
use super::replacement::Key;
use crate::partition::record::key_name;

const SHORTENED_PREFIX: &str = ".klamm-shortened-";
const LOST_END_PREFIX: &str = ".klamm-lost-tail-";
/// The names of the files in a log directory continue with a [`key_name`].
pub(super) const LOG_DIR_PREFIXES: [&str; 2] = [SHORTENED_PREFIX, LOST_END_PREFIX];
const FILE_BYTES_MAX: u64 = 1 << 10;

#[derive(Clone, Copy)]
enum Kind {
    Shortened,
    LostEnd,
    Recreated,
    OwnStart,
    FirstCopy,
    TombstoneEnd,
}

/// The files in a partition's directory. If both starts are there, the own one is the later.
const PARTITION_FILES: [(&str, Kind); 4] = [
    ("klamm-recreated", Kind::Recreated),
    ("klamm-own-start", Kind::OwnStart),
    ("klamm-first-copy", Kind::FirstCopy),
    ("klamm-tombstone-end", Kind::TombstoneEnd),
];

/// The files that one replica has, each with its numbers.
pub(super) struct OldFiles(Vec<(PathBuf, Kind, Vec<i64>)>);

impl OldFiles {
    pub(super) fn find(
        disk: &dyn Disk,
        log_dir: &Path,
        partition_dir: Option<&Path>,
        key: Key,
    ) -> Result<Self, LogError> {
        let in_log_dir = [(SHORTENED_PREFIX, Kind::Shortened), (LOST_END_PREFIX, Kind::LostEnd)]
            .map(|(prefix, kind)| (log_dir.join(format!("{prefix}{}", key_name(key))), kind));
        let in_partition_dir = partition_dir
            .into_iter()
            .flat_map(|dir| PARTITION_FILES.map(|(name, kind)| (dir.join(name), kind)));

        let mut files = Vec::new();
        for (path, kind) in in_log_dir.into_iter().chain(in_partition_dir) {
            let bytes = match disk.read_file(&path, FILE_BYTES_MAX) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) if error.kind() == ErrorKind::FileTooLarge => Vec::new(),
                read => read.map_err(io_error("read", &path))?,
            };
            let text = String::from_utf8_lossy(&bytes);
            let numbers: Result<_, _> = text.split_whitespace().map(str::parse).collect();
            files.push((path, kind, numbers.unwrap_or_default()));
        }
        Ok(Self(files))
    }

    /// Adds the files' facts to `record`.
    pub(super) fn apply(&self, mut record: ReplicaRecord, now: WallMs) -> ReplicaRecord {
        let to_epoch = |number: i64| LeaderEpoch(i32::try_from(number).unwrap_or(-1));
        for (_, kind, numbers) in &self.0 {
            match (kind, &numbers[..]) {
                (Kind::LostEnd, &[epoch, committed_end, flushed_end, unused_start]) => {
                    record.lost_end = Some(LostEnd {
                        cause: Cause::Files,
                        epoch: to_epoch(epoch),
                        // A log that has all flushed records again has copied them from a leader.
                        kept_end: Offset(flushed_end.saturating_sub(1)),
                        committed_end: Offset(committed_end),
                        flushed_end: Offset(flushed_end),
                        unused_start: Offset(unused_start),
                        is_given_up: false,
                    });
                }
                (Kind::Shortened | Kind::LostEnd, _) => {
                    record.lost_end.get_or_insert(LostEnd::unbounded(Cause::Files, now));
                }
                (Kind::Recreated, &[start]) => record.start = StartOrigin::Recreated(Offset(start)),
                (Kind::OwnStart, &[start]) => record.start = StartOrigin::Own(Offset(start)),
                (Kind::Recreated | Kind::OwnStart, _) => record.start = StartOrigin::Own(UNKNOWN),
                (Kind::FirstCopy, &[epoch, end]) => {
                    record.first_copy = Some(FirstCopy { leader_epoch: to_epoch(epoch), end: Offset(end) });
                }
                (Kind::FirstCopy, _) => record.first_copy = Some(FirstCopy::UNKNOWN),
                (Kind::TombstoneEnd, &[end]) => record.tombstone_end = Offset(end),
                (Kind::TombstoneEnd, _) => record.tombstone_end = UNKNOWN,
            }
        }
        record
    }

    /// Durably removes the files.
    pub(super) fn remove(&self, disk: &dyn Disk) -> Result<(), LogError> {
        for (path, ..) in &self.0 {
            let sync = |()| path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir));
            disk.remove_file(path).and_then(sync).map_err(io_error("remove", path))?;
        }
        Ok(())
    }
}
