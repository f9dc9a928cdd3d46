//! The names of the files in a partition's directory, which are the same as in Kafka, and operations on all
//! files of a segment.
//!
//! The files of a segment share a stem: the segment's base offset, padded to 20 digits.

use std::path::{Path, PathBuf};

use klamm_protocol::ids::Offset;

use crate::disk::{Disk, OpenMode};
use crate::error::LogError;
use crate::limits::OFFSET_MAX;

/// The suffix of the log file, which holds the batches.
pub(crate) const LOG: &str = ".log";
/// The suffix of the offset index, which maps offsets to file positions.
pub(crate) const INDEX: &str = ".index";
/// The suffix of the time index, which maps timestamps to offsets.
pub(crate) const TIME_INDEX: &str = ".timeindex";
/// The suffix of the transaction index, which lists aborted transactions.
pub(crate) const TXN_INDEX: &str = ".txnindex";
/// The suffixes of a segment's indexes.
const INDEXES: [&str; INDEX_FILES] = [INDEX, TIME_INDEX, TXN_INDEX];
/// The maximum number of index files of a segment.
pub(crate) const INDEX_FILES: usize = 3;
/// The suffix of a snapshot of the producer state at an offset.
pub(crate) const SNAPSHOT: &str = ".snapshot";
/// The suffix of a file that is about to be deleted.
pub(crate) const DELETED: &str = ".deleted";
/// The suffix of a cleaned segment that is still being written.
pub(crate) const CLEANED: &str = ".cleaned";
/// The suffix of a finished segment that is about to replace others.
pub(crate) const SWAP: &str = ".swap";
/// The suffix of a segment that is being copied from another replica. A startup deletes every file that ends in `.tmp`.
pub(crate) const COPIED: &str = ".copy.tmp";
/// Marks a corrupt remnant that was saved. It is followed by the remnant's start position in its segment.
const SAVED_REMNANT: &str = ".corrupt-";
/// The file that records the start offset of each leader epoch.
pub(crate) const LEADER_EPOCH_CHECKPOINT: &str = "leader-epoch-checkpoint";
/// The list of the closed segments. Kafka and earlier releases do not keep it up to date, and its suffix makes them delete it.
pub(crate) const SEGMENT_LIST: &str = "klamm-segments.deleted";

/// Returns the path of the segment file that ends in `suffix`.
pub(crate) fn segment_file(dir: &Path, base: Offset, suffix: &str) -> PathBuf {
    dir.join(format!("{:020}{suffix}", base.0))
}

/// Parses the base offset from a file name that ends in `suffix`. Returns `None` for other names.
pub(crate) fn parse_base_offset(name: &str, suffix: &str) -> Option<Offset> {
    let digits = name.strip_suffix(suffix)?;
    if digits.len() < 20 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok().map(Offset).filter(|base| *base <= OFFSET_MAX)
}

/// Returns an unused path for saving a corrupt remnant of a segment, so that remnants saved earlier are not
/// overwritten.
pub(crate) fn saved_remnant_path(
    disk: &dyn Disk,
    dir: &Path,
    base: Offset,
    position: u64,
) -> Result<PathBuf, LogError> {
    let mut path = segment_file(dir, base, &format!("{LOG}{SAVED_REMNANT}{position}"));
    let mut attempt = 1;
    while disk.exists(&path).map_err(LogError::io("stat", &path))? {
        path = segment_file(dir, base, &format!("{LOG}{SAVED_REMNANT}{position}.{attempt}"));
        attempt += 1;
    }
    Ok(path)
}

/// Returns whether `name` is the name of a saved corrupt remnant.
pub(crate) fn is_saved_remnant(name: &str) -> bool {
    name.contains(SAVED_REMNANT)
}

/// Flushes those index files of a segment that exist.
pub(crate) fn sync_indexes(disk: &dyn Disk, dir: &Path, base: Offset) -> Result<(), LogError> {
    // Not every segment has a transaction index, and segments may be deleted.
    INDEXES.iter().try_for_each(|suffix| sync_if_exists(disk, &segment_file(dir, base, suffix)))
}

/// Flushes a file if it exists.
pub(crate) fn sync_if_exists(disk: &dyn Disk, path: &Path) -> Result<(), LogError> {
    match disk.open(path, OpenMode::Write) {
        Ok(file) => file.sync_data().map_err(LogError::io("flush", path)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(LogError::io("open", path)(error)),
    }
}

/// Deletes all files of a segment. The log file is deleted first, so that a crash cannot leave it without its
/// transaction index. An index without a log file is deleted at the next startup.
pub(crate) fn remove_segment(disk: &dyn Disk, dir: &Path, base: Offset) -> Result<(), LogError> {
    for suffix in [LOG, INDEX, TIME_INDEX, TXN_INDEX, SNAPSHOT] {
        remove_if_exists(disk, &segment_file(dir, base, suffix))?;
    }
    Ok(())
}

/// Deletes a file if it exists.
pub(crate) fn remove_if_exists(disk: &dyn Disk, path: &Path) -> Result<(), LogError> {
    match disk.remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(LogError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_file_names_round_trip_and_other_names_are_rejected() {
        let path = segment_file(Path::new("/d"), Offset(42), LOG);
        assert_eq!(path, Path::new("/d/00000000000000000042.log"));
        assert_eq!(parse_base_offset("00000000000000000042.log", LOG), Some(Offset(42)));
        for name in ["42.log", "00000000000000000042.index", "0000000000000000004x.log", ".log"] {
            assert_eq!(parse_base_offset(name, LOG), None, "{name}");
        }
    }
}
