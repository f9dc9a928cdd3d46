//! Kafka's checkpoint file format: a version line, a count line and then one entry per line.
//!
//! The entries of `recovery-point-offset-checkpoint`, `log-start-offset-checkpoint`,
//! `cleaner-offset-checkpoint` and `replication-offset-checkpoint` have the form `topic partition offset`. A
//! checkpoint file is always replaced as a whole.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::records::crc32c;

use crate::disk::Disk;
use crate::error::LogError;
use crate::limits::OFFSET_MAX;

/// The size limit for a checkpoint file. It allows more than a million partitions with topic names of the
/// maximum length.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// The start of the entry that holds a checksum of the others. No topic can have this name. When they write the file, Kafka
/// drops the entry, and earlier releases drop the leading zero of its "partition". A stale checksum is thus never compared.
const CHECKSUM_PREFIX: &str = "klamm:checksum 00 ";
const CHECKSUM_NAME: &str = "klamm:checksum";
/// An entry that names a topic's ID is `klamm:id:TOPIC:ID 00 0`, with the ID in hexadecimal. It lapses like the checksum.
const TOPIC_ID_PREFIX: &str = "klamm:id:";
const TOPIC_ID_SUFFIX: &str = " 00 0";

/// The content of an offset checkpoint: one offset for each partition in a log directory.
pub type OffsetCheckpoint = BTreeMap<(String, PartitionIndex), Offset>;

/// The ID that each topic name in a checkpoint stands for.
pub type TopicIds = BTreeMap<String, TopicId>;

/// An offset checkpoint with the entries that Klamm adds.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AnnotatedCheckpoint {
    /// Kafka's entries.
    pub offsets: OffsetCheckpoint,
    /// Empty if Kafka or a release up to 0.4.0 wrote the file.
    pub topic_ids: TopicIds,
    /// Whether the file has a checksum that does not match.
    pub is_damaged: bool,
}

/// Reads an offset checkpoint. The result is empty if the file does not exist.
pub fn read_offsets(disk: &dyn Disk, path: &Path) -> Result<OffsetCheckpoint, LogError> {
    read_annotated(disk, path).map(|checkpoint| checkpoint.offsets)
}

/// Like [`read_offsets`], with the entries that Klamm adds.
pub fn read_annotated(disk: &dyn Disk, path: &Path) -> Result<AnnotatedCheckpoint, LogError> {
    let mut offsets = OffsetCheckpoint::new();
    let mut topic_ids = TopicIds::new();
    let mut stored_checksum = None;
    for (number, line) in read_lines(disk, path)?.unwrap_or_default() {
        if line.starts_with(CHECKSUM_NAME) {
            stored_checksum = line.strip_prefix(CHECKSUM_PREFIX).map(|digits| digits.trim().parse());
            continue;
        }
        if let Some(entry) = line.strip_prefix(TOPIC_ID_PREFIX) {
            topic_ids.extend(parse_topic_id(entry));
            continue;
        }

        let mut fields = line.split_ascii_whitespace();
        let parsed = (|| {
            let topic = fields.next()?.to_owned();
            let partition = PartitionIndex(fields.next()?.parse().ok()?);
            let offset = Offset(fields.next()?.parse().ok()?);
            (0..=OFFSET_MAX.0).contains(&offset.0).then_some(())?;
            fields.next().is_none().then_some(((topic, partition), offset))
        })();
        let (key, offset) = parsed.ok_or_else(|| LogError::Malformed {
            path: path.to_owned(),
            line: number,
            reason: format!("expected a topic, a partition and an offset, but found {line:?}"),
        })?;
        offsets.insert(key, offset);
    }

    let is_damaged = stored_checksum.is_some_and(|stored| stored != Ok(checksum(&offsets)));
    Ok(AnnotatedCheckpoint { offsets, topic_ids, is_damaged })
}

fn parse_topic_id(entry: &str) -> Option<(String, TopicId)> {
    let (topic, id) = entry.trim_end().strip_suffix(TOPIC_ID_SUFFIX)?.split_once(':')?;
    Some((topic.to_owned(), TopicId(Uuid(u128::from_str_radix(id, 16).ok()?))))
}

/// Replaces an offset checkpoint.
pub fn write_offsets(disk: &dyn Disk, path: &Path, offsets: &OffsetCheckpoint) -> Result<(), LogError> {
    write_lines(disk, path, offset_lines(offsets))
}

/// Like [`write_offsets`], with the IDs of the topics.
pub fn write_identified_offsets(
    disk: &dyn Disk,
    path: &Path,
    offsets: &OffsetCheckpoint,
    topic_ids: &TopicIds,
) -> Result<(), LogError> {
    let ids =
        topic_ids.iter().map(|(topic, id)| format!("{TOPIC_ID_PREFIX}{topic}:{:x}{TOPIC_ID_SUFFIX}", id.0.0));
    write_lines(disk, path, ids.chain(offset_lines(offsets)))
}

/// Like [`write_offsets`], with a checksum. It is deliberately wrong unless `is_intact` is set.
pub fn write_checked_offsets(
    disk: &dyn Disk,
    path: &Path,
    offsets: &OffsetCheckpoint,
    is_intact: bool,
) -> Result<(), LogError> {
    let first = (!offsets.is_empty())
        .then(|| format!("{CHECKSUM_PREFIX}{}", checksum(offsets) ^ u32::from(!is_intact)));
    write_lines(disk, path, first.into_iter().chain(offset_lines(offsets)))
}

fn checksum(offsets: &OffsetCheckpoint) -> u32 {
    crc32c(format_lines(offset_lines(offsets)).as_bytes())
}

fn offset_lines(offsets: &OffsetCheckpoint) -> impl Iterator<Item = String> {
    offsets.iter().map(|((topic, partition), offset)| format!("{topic} {partition} {offset}"))
}

/// Returns the entries with their line numbers, or `None` if the file does not exist. An empty file is valid,
/// because Kafka creates these files empty and fills them later.
pub(crate) fn read_lines(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<(usize, String)>>, LogError> {
    let bytes = match disk.read_file(path, FILE_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(LogError::io("read", path)(error)),
    };
    parse_lines(bytes, path).map(Some)
}

/// Like [`read_lines`], for the contents of the file `path`.
pub(crate) fn parse_lines(bytes: Vec<u8>, path: &Path) -> Result<Vec<(usize, String)>, LogError> {
    let malformed = |line, reason| LogError::Malformed { path: path.to_owned(), line, reason };
    let text =
        String::from_utf8(bytes).map_err(|_| malformed(1, "the file is not valid UTF-8".to_owned()))?;
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let mut lines = text.lines().enumerate().map(|(index, line)| (index + 1, line.to_owned()));
    match lines.next() {
        Some((_, version)) if version.trim() == "0" => {}
        _ => return Err(malformed(1, "expected version 0".to_owned())),
    }
    let count = lines.next().and_then(|(_, line)| line.trim().parse::<usize>().ok());
    let entries: Vec<(usize, String)> = lines.filter(|(_, line)| !line.trim().is_empty()).collect();
    match count {
        Some(count) if count == entries.len() => Ok(entries),
        _ => Err(malformed(2, format!("expected the number of entries, which is {}", entries.len()))),
    }
}

pub(crate) fn write_lines(
    disk: &dyn Disk,
    path: &Path,
    lines: impl Iterator<Item = String>,
) -> Result<(), LogError> {
    disk.write_file_atomically(path, format_lines(lines).as_bytes()).map_err(LogError::io("replace", path))
}

pub(crate) fn format_lines(lines: impl Iterator<Item = String>) -> String {
    let lines: Vec<String> = lines.collect();
    let mut text = format!("0\n{}\n", lines.len());
    for line in &lines {
        text.push_str(line);
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{MemoryDisk, OpenMode, write_all_at};

    #[test]
    fn only_a_current_checksum_that_does_not_match_counts_as_damage() {
        let disk = crate::disk::MemoryDisk::new();
        let path = Path::new("/starts");
        let at = |offset| OffsetCheckpoint::from([(("t".to_owned(), PartitionIndex(0)), Offset(offset))]);
        write_checked_offsets(&disk, path, &at(5), true).unwrap();
        let written = String::from_utf8(disk.read_file(path, 100).unwrap()).unwrap();
        let edited = written.replace("t 0 5", "t 0 7");

        let by_kafka = "0\n1\nt 0 7\n".to_owned();
        let by_earlier_release = edited.replace(" 00 ", " 0 ");
        for (text, offset, is_intact) in
            [(written, 5, true), (edited, 7, false), (by_kafka, 7, true), (by_earlier_release, 7, true)]
        {
            disk.write_file_atomically(path, text.as_bytes()).unwrap();
            let read = read_annotated(&disk, path).unwrap();
            assert_eq!((read.offsets, !read.is_damaged), (at(offset), is_intact), "{text}");
        }
    }

    #[test]
    fn topic_ids_lapse_when_an_earlier_release_writes_the_file() {
        let disk = MemoryDisk::new();
        let path = Path::new("/points");
        let offsets = OffsetCheckpoint::from([(("t".to_owned(), PartitionIndex(0)), Offset(5))]);
        let topic_ids = TopicIds::from([("t".to_owned(), TopicId(Uuid(0xab)))]);
        write_identified_offsets(&disk, path, &offsets, &topic_ids).unwrap();
        assert_eq!(disk.read_file(path, 100).unwrap(), b"0\n2\nklamm:id:t:ab 00 0\nt 0 5\n");
        assert_eq!(read_annotated(&disk, path).unwrap().topic_ids, topic_ids);

        disk.write_file_atomically(path, b"0\n2\nklamm:id:t:ab 0 0\nt 0 5\n").unwrap();
        assert_eq!(
            read_annotated(&disk, path).unwrap(),
            AnnotatedCheckpoint { offsets, ..Default::default() }
        );
    }

    #[test]
    fn offsets_round_trip_in_kafkas_format() {
        let disk = MemoryDisk::new();
        disk.create_dir_all(Path::new("/d")).unwrap();
        let path = Path::new("/d/recovery-point-offset-checkpoint");
        assert!(read_offsets(&disk, path).unwrap().is_empty());
        let offsets = OffsetCheckpoint::from([
            (("a".to_owned(), PartitionIndex(1)), Offset(7)),
            (("b.c".to_owned(), PartitionIndex(0)), Offset(0)),
        ]);
        write_offsets(&disk, path, &offsets).unwrap();
        assert_eq!(disk.read_file(path, 100).unwrap(), b"0\n2\na 1 7\nb.c 0 0\n");
        assert_eq!(read_offsets(&disk, path).unwrap(), offsets);
    }

    #[test]
    fn empty_file_is_an_empty_checkpoint() {
        let disk = MemoryDisk::new();
        disk.open(Path::new("/c"), OpenMode::Create).unwrap();
        assert_eq!(read_offsets(&disk, Path::new("/c")).unwrap(), OffsetCheckpoint::new());
    }

    #[test]
    fn malformed_file_error_reports_the_line() {
        let disk = MemoryDisk::new();
        let path = Path::new("/c");
        for (text, expected_line) in [
            ("\n", 1),
            ("1\n0\n", 1),
            ("0\n2\na 0 1\n", 2),
            ("0\n1\na 0\n", 3),
            ("0\n1\na 0 1 2\n", 3),
            ("0\n1\na 0 -1\n", 3),
            ("0\n1\na 0 9223372036854775807\n", 3),
        ] {
            let file = disk.open(path, OpenMode::Create).unwrap();
            file.set_len(0).unwrap();
            write_all_at(&*file, text.as_bytes(), 0).unwrap();
            match read_offsets(&disk, path).unwrap_err() {
                LogError::Malformed { line, .. } => assert_eq!(line, expected_line, "{text:?}"),
                other => panic!("{other}"),
            }
        }
    }
}
