//! The file that says why a `-stray` directory exists, and therefore when it may go. A directory without one is never deleted.
//!
//! The file has one line: a CRC-32C of the rest in hexadecimal, the version 1, a word for the kind, and that kind's fields.
//!
//! **Invariant:** a record that cannot be understood counts as [`StrayRecord::InDoubt`], so only an operator deletes its directory.

use std::io::ErrorKind;
use std::path::Path;

use klamm_log::LogError;
use klamm_log::disk::Disk;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::crc32c;
use klamm_protocol::time::WallMs;

use super::io_error;
use super::replacement::Key;
use crate::partition::record::{key_name, parse_key_name};

pub(super) const FILE_NAME: &str = "klamm-stray-record";
/// Matches the lines of the records that are not reported as losses, as an extended regular expression.
pub(super) const NOT_LOST_PATTERN: &str = " 1 (replaced|unconfirmed) ";
const FILE_BYTES_MAX: u64 = 1 << 10;

/// Up to 0.4.0, this file reported a loss. It is empty, or has the line `in doubt`.
const OLD_LOST_FILE: &str = "klamm-committed-records";
/// Up to 0.4.0, this file had the topic ID in hexadecimal, the partition and the high watermark of a replaced log.
const OLD_REPLACED_FILE: &str = "klamm-replaced-log";

/// What a stray directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StrayRecord {
    /// Committed records that the cluster has lost.
    Lost,
    /// Records that the cluster lacks, and that may have been committed.
    InDoubt,
    /// Records that were [almost certainly never committed](super::unconfirmed).
    Unconfirmed { expires_at: WallMs },
    /// A log that is being [replaced](super::replacement), with its high watermark.
    Replaced { key: Key, committed_end: Offset },
}

impl StrayRecord {
    /// Reads the record in `dir`, and converts the files of earlier releases. This blocks.
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let text = |name| match disk.read_file(&dir.join(name), FILE_BYTES_MAX) {
            Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => None,
            read => Some(read.map(String::from_utf8_lossy_owned).ok()),
        };
        let old_lost = text(OLD_LOST_FILE).map(|text| text.filter(String::is_empty).map(|_| Self::Lost));
        let old = old_lost
            .or_else(|| Some(text(OLD_REPLACED_FILE)?.and_then(|text| Self::parse_old_replaced(&text))));
        let Some(old) = old else {
            return Some(text(FILE_NAME)?.and_then(|line| Self::parse(&line)).unwrap_or(Self::InDoubt));
        };

        // If this fails, the next read converts the files again. The one that takes precedence goes last.
        let record = old.unwrap_or(Self::InDoubt);
        if record.write(disk, dir).is_ok() {
            for name in [OLD_REPLACED_FILE, OLD_LOST_FILE] {
                let _ = disk.remove_file(&dir.join(name)).and_then(|()| disk.sync_dir(dir));
            }
        }
        Some(record)
    }

    /// Durably replaces the record in `dir`. This blocks.
    pub(super) fn write(self, disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        let fields = match self {
            Self::Lost => "1 lost".to_owned(),
            Self::InDoubt => "1 in-doubt".to_owned(),
            Self::Unconfirmed { expires_at } => format!("1 unconfirmed {}", expires_at.0),
            Self::Replaced { key, committed_end } => format!("1 replaced {} {committed_end}", key_name(key)),
        };
        let line = format!("{:08x} {fields}\n", crc32c(fields.as_bytes()));
        let path = dir.join(FILE_NAME);
        disk.write_file_atomically(&path, line.as_bytes()).map_err(io_error("write", &path))
    }

    fn parse(line: &str) -> Option<Self> {
        let (crc, fields) = line.trim_end().split_once(' ')?;
        if u32::from_str_radix(crc, 16) != Ok(crc32c(fields.as_bytes())) {
            return None;
        }
        match Vec::from_iter(fields.split(' '))[..] {
            ["1", "lost"] => Some(Self::Lost),
            ["1", "unconfirmed", time] => Some(Self::Unconfirmed { expires_at: WallMs(time.parse().ok()?) }),
            ["1", "replaced", key, end] => {
                Some(Self::Replaced { key: parse_key_name(key)?, committed_end: Offset(end.parse().ok()?) })
            }
            _ => None,
        }
    }

    fn parse_old_replaced(text: &str) -> Option<Self> {
        let [topic, index, end] = Vec::from_iter(text.split_whitespace())[..] else { return None };
        let key = parse_key_name(&format!("{topic}-{index}"))?;
        Some(Self::Replaced { key, committed_end: Offset(end.parse().ok()?) })
    }
}

#[cfg(test)]
mod tests {
    use klamm_log::disk::MemoryDisk;
    use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};

    use super::*;

    const REPLACED: StrayRecord =
        StrayRecord::Replaced { key: (TopicId(Uuid(0xab)), PartitionIndex(2)), committed_end: Offset(17) };

    #[test]
    fn any_flipped_bit_leaves_a_record_as_it_was_or_in_doubt() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/");
        assert_eq!(StrayRecord::read(&disk, dir), None);
        let unconfirmed = StrayRecord::Unconfirmed { expires_at: WallMs(5) };
        for record in [StrayRecord::Lost, StrayRecord::InDoubt, unconfirmed, REPLACED] {
            record.write(&disk, dir).unwrap();
            assert_eq!(StrayRecord::read(&disk, dir), Some(record));

            let path = dir.join(FILE_NAME);
            for bit in 0..8 * disk.read_file(&path, FILE_BYTES_MAX).unwrap().len() {
                let damaged = disk.fork();
                damaged.tamper(&path, |bytes| bytes[bit / 8] ^= 1 << (bit % 8)).unwrap();
                let read = StrayRecord::read(&damaged, dir).unwrap();
                assert!([record, StrayRecord::InDoubt].contains(&read), "{record:?} has become {read:?}");
            }
        }
    }

    #[test]
    fn the_files_of_release_0_4_0_are_converted() {
        let replaced = ("klamm-replaced-log", "ab 2 17\n");
        let cases: [(&[(&str, &str)], StrayRecord); 5] = [
            (&[("klamm-committed-records", "")], StrayRecord::Lost),
            (&[("klamm-committed-records", "in doubt\n")], StrayRecord::InDoubt),
            (&[replaced], REPLACED),
            (&[replaced, ("klamm-committed-records", "")], StrayRecord::Lost),
            (&[("klamm-replaced-log", "ab 2")], StrayRecord::InDoubt),
        ];
        for (files, expected) in cases {
            let disk = MemoryDisk::new();
            let dir = Path::new("/");
            for (name, text) in files {
                disk.write_file_atomically(&dir.join(name), text.as_bytes()).unwrap();
            }

            assert_eq!([(); 2].map(|()| StrayRecord::read(&disk, dir)), [Some(expected); 2]);
            let names = Vec::from_iter(disk.list_dir(dir).unwrap().into_iter().map(|entry| entry.name));
            assert_eq!(names, [FILE_NAME]);
        }
    }
}
