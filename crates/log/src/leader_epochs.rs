//! The start offset of each leader epoch, and Kafka's `leader-epoch-checkpoint` file that stores them.
//!
//! This is used to serve `OffsetForLeaderEpoch` requests (KIP-101, KIP-320).
//!
//! Replacing the checkpoint takes two flushes, and a failover starts an epoch in thousands of logs. A new epoch is therefore
//! added in place, and flushed with the segment. That changes only the count and the end of the file, so a power cut leaves
//! the earlier entries intact.
//!
//! **Invariant:** both the epochs and the start offsets are strictly increasing.

use std::io::ErrorKind;
use std::path::Path;

use klamm_protocol::ids::{LeaderEpoch, Offset};

use crate::directory::checkpoint::{format_lines, parse_lines, read_lines, write_lines};
use crate::disk::{Disk, OpenMode, write_all_at};
use crate::error::LogError;
use crate::files::LEADER_EPOCH_CHECKPOINT;
use crate::limits::OFFSET_MAX;

/// A larger checkpoint is not extended in place. This is enough for 30,000 epochs.
const EXTENDED_BYTES_MAX: u64 = 1 << 20;

/// The start of one leader epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// The leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The first offset written in this epoch.
    pub start_offset: Offset,
}

/// The result of an epoch lookup: the epoch that was found and the offset after its last record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The largest known epoch that is not greater than the requested one, or -1 if none is known.
    pub leader_epoch: LeaderEpoch,
    /// The end offset of that epoch, or -1 if it is unknown.
    pub end_offset: Offset,
}

/// The leader epochs of one log, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderEpochs(Vec<EpochStart>);

impl LeaderEpochs {
    /// Returns the latest epoch.
    #[must_use]
    pub fn latest(&self) -> Option<EpochStart> {
        self.0.last().copied()
    }

    /// Returns all epochs, oldest first.
    #[must_use]
    pub fn entries(&self) -> &[EpochStart] {
        &self.0
    }

    /// Returns the epoch in which `offset` was written.
    #[must_use]
    pub fn epoch_for_offset(&self, offset: Offset) -> Option<LeaderEpoch> {
        let after = self.0.partition_point(|entry| entry.start_offset <= offset);
        after.checked_sub(1).map(|index| self.0[index].leader_epoch)
    }

    /// Returns the largest epoch that is not greater than `requested`, and its end offset. Both are -1 if
    /// `requested` is greater than every known epoch (KIP-320).
    #[must_use]
    pub fn end_offset_for(&self, requested: LeaderEpoch, log_end: Offset) -> EpochEnd {
        let unknown = EpochEnd { leader_epoch: LeaderEpoch(-1), end_offset: Offset(-1) };
        let Some(latest) = self.latest() else { return unknown };
        if requested.0 < 0 || requested > latest.leader_epoch {
            return unknown;
        }
        if requested == latest.leader_epoch {
            return EpochEnd { leader_epoch: requested, end_offset: log_end };
        }
        let above = self.0.partition_point(|entry| entry.leader_epoch <= requested);
        let end_offset = self.0[above].start_offset;
        // If `requested` is older than every known epoch, return it unchanged, ending where the first known
        // epoch starts.
        let leader_epoch = above.checked_sub(1).map_or(requested, |index| self.0[index].leader_epoch);
        EpochEnd { leader_epoch, end_offset }
    }

    /// Records that `epoch` starts at `start_offset`, and removes conflicting entries. Returns whether
    /// anything changed.
    pub fn assign(&mut self, epoch: LeaderEpoch, start_offset: Offset) -> bool {
        if epoch.0 < 0
            || self
                .latest()
                .is_some_and(|last| last.leader_epoch == epoch && last.start_offset <= start_offset)
        {
            return false;
        }
        self.0.retain(|entry| entry.leader_epoch < epoch && entry.start_offset < start_offset);
        self.0.push(EpochStart { leader_epoch: epoch, start_offset });
        true
    }

    /// Removes the epochs that start at or after `end`. Returns whether anything changed.
    pub(crate) fn truncate_from_end(&mut self, end: Offset) -> bool {
        let before = self.0.len();
        self.0.retain(|entry| entry.start_offset < end);
        self.0.len() != before
    }

    /// Removes the epochs that end at or before `start`, and moves the start of the epoch that contains
    /// `start` to that offset. Returns whether anything changed.
    pub(crate) fn truncate_from_start(&mut self, start: Offset) -> bool {
        let covering = self.0.partition_point(|entry| entry.start_offset <= start);
        let Some(kept) = covering.checked_sub(1) else { return false };
        if kept == 0 && self.0[0].start_offset == start {
            return false;
        }
        self.0.drain(..kept);
        self.0[0].start_offset = start;
        true
    }

    /// Reads the checkpoint in `dir`.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is malformed.
    pub fn load(disk: &dyn Disk, dir: &Path) -> Result<Self, LogError> {
        let path = dir.join(LEADER_EPOCH_CHECKPOINT);
        Self::from_lines(read_lines(disk, &path)?.unwrap_or_default(), &path)
    }

    /// Returns the intact entries of a checkpoint that a power cut has torn, or `None` if it is whole or has other damage.
    pub(crate) fn load_torn(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let path = dir.join(LEADER_EPOCH_CHECKPOINT);
        let text = String::from_utf8(disk.read_file(&path, 2 * EXTENDED_BYTES_MAX).ok()?).ok()?;
        if text.ends_with('\n') && Self::decode(text.clone().into_bytes(), &path).is_ok() {
            return None;
        }

        let written = text.split('\0').next()?;
        let lines = written.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let entries = lines.map(str::to_owned).enumerate().skip(2).collect();
        Self::from_lines(entries, &path).ok().filter(|_| written.is_empty() || written.starts_with('0'))
    }

    pub(crate) fn decode(bytes: Vec<u8>, path: &Path) -> Result<Self, LogError> {
        Self::from_lines(parse_lines(bytes, path)?, path)
    }

    fn from_lines(lines: Vec<(usize, String)>, path: &Path) -> Result<Self, LogError> {
        let mut epochs = Self::default();
        for (number, line) in lines {
            let parsed = line.split_once(' ').and_then(|(epoch, offset)| {
                let start_offset = Offset(offset.parse().ok()?);
                (0..=OFFSET_MAX.0).contains(&start_offset.0).then_some(())?;
                Some(EpochStart { leader_epoch: LeaderEpoch(epoch.parse().ok()?), start_offset })
            });
            let entry = parsed.ok_or_else(|| LogError::Malformed {
                path: path.to_owned(),
                line: number,
                reason: format!("expected an epoch and an offset, but found {line:?}"),
            })?;
            epochs.assign(entry.leader_epoch, entry.start_offset);
        }
        Ok(epochs)
    }

    pub(crate) fn store(&self, disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        write_lines(disk, &dir.join(LEADER_EPOCH_CHECKPOINT), self.lines())
    }

    /// Adds the epochs that the checkpoint lacks to it, without a flush. Returns `false` if the file must be replaced instead.
    pub(crate) fn extend_checkpoint(&self, disk: &dyn Disk, dir: &Path) -> Result<bool, LogError> {
        let path = dir.join(LEADER_EPOCH_CHECKPOINT);
        let extended = match disk.read_file(&path, EXTENDED_BYTES_MAX) {
            Ok(old) => self.extended(&old, &path),
            Err(error) => (error.kind() == ErrorKind::NotFound).then(|| self.encode()),
        };
        let Some(text) = extended else { return Ok(false) };
        let written =
            disk.open(&path, OpenMode::Create).and_then(|file| write_all_at(&*file, text.as_bytes(), 0));
        written.map(|()| true).map_err(LogError::io("write", &path))
    }

    /// Returns the checkpoint `old` with the later epochs added, unless that would move or change one of its entries.
    fn extended(&self, old: &[u8], path: &Path) -> Option<String> {
        let stored =
            Self::decode(old.to_vec(), path).ok().filter(|stored| stored.encode().as_bytes() == old)?;
        let latest = stored.latest().map(|entry| entry.leader_epoch);
        let mut all = stored.clone();
        for entry in self.0.iter().filter(|entry| Some(entry.leader_epoch) > latest) {
            all.assign(entry.leader_epoch, entry.start_offset);
        }

        let digits = |epochs: &Self| epochs.0.len().max(1).ilog10();
        let is_extension = all.0.starts_with(&stored.0) && all.latest() == self.latest();
        (is_extension && digits(&all) == digits(&stored)).then(|| all.encode())
    }

    pub(crate) fn encode(&self) -> String {
        format_lines(self.lines())
    }

    fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|entry| format!("{} {}", entry.leader_epoch, entry.start_offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    fn epochs(entries: &[(i32, i64)]) -> LeaderEpochs {
        let mut epochs = LeaderEpochs::default();
        for (epoch, start) in entries {
            assert!(epochs.assign(LeaderEpoch(*epoch), Offset(*start)));
        }
        epochs
    }

    fn end(epochs: &LeaderEpochs, requested: i32) -> (i32, i64) {
        let end = epochs.end_offset_for(LeaderEpoch(requested), Offset(100));
        (end.leader_epoch.0, end.end_offset.0)
    }

    #[test]
    fn epoch_end_offsets_follow_kip_320() {
        let known = epochs(&[(2, 10), (4, 20), (7, 50)]);
        assert_eq!(end(&known, 7), (7, 100));
        assert_eq!(end(&known, 8), (-1, -1));
        assert_eq!(end(&known, -1), (-1, -1));
        assert_eq!(end(&known, 5), (4, 50));
        assert_eq!(end(&known, 4), (4, 50));
        assert_eq!(end(&known, 3), (2, 20));
        assert_eq!(end(&known, 1), (1, 10));
        assert_eq!(end(&LeaderEpochs::default(), 0), (-1, -1));
        assert_eq!(known.epoch_for_offset(Offset(49)), Some(LeaderEpoch(4)));
        assert_eq!(known.epoch_for_offset(Offset(9)), None);
    }

    #[test]
    fn assigning_an_epoch_removes_conflicting_entries() {
        let mut known = epochs(&[(2, 10), (4, 20), (7, 50)]);
        assert!(!known.assign(LeaderEpoch(7), Offset(60)));
        assert!(known.assign(LeaderEpoch(8), Offset(20)));
        assert_eq!(known, epochs(&[(2, 10), (8, 20)]));
        assert!(known.assign(LeaderEpoch(1), Offset(30)));
        assert_eq!(known, epochs(&[(1, 30)]));
    }

    #[test]
    fn truncation_keeps_the_covering_epoch() {
        let mut known = epochs(&[(2, 10), (4, 20), (7, 50)]);
        assert!(known.truncate_from_start(Offset(30)));
        assert_eq!(known, epochs(&[(4, 30), (7, 50)]));
        assert!(!known.truncate_from_start(Offset(30)));
        assert!(!known.truncate_from_start(Offset(5)));
        assert!(known.truncate_from_end(Offset(50)));
        assert_eq!(known, epochs(&[(4, 30)]));
    }

    #[test]
    fn checkpoint_file_uses_kafkas_format() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/t-0");
        disk.create_dir_all(dir).unwrap();
        let known = epochs(&[(0, 0), (3, 12)]);
        known.store(&disk, dir).unwrap();
        let text = disk.read_file(&dir.join(LEADER_EPOCH_CHECKPOINT), 100).unwrap();
        assert_eq!(text, b"0\n2\n0 0\n3 12\n");
        assert_eq!(LeaderEpochs::load(&disk, dir).unwrap(), known);
    }
}
