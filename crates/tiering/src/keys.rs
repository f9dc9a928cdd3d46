//! The names of a segment's three objects: a prefix, then `TOPIC-TOPICID/PARTITION/BASEOFFSET-SEGMENTID` and a suffix.

use klamm_protocol::ids::{TopicId, Uuid};

use crate::segment::{PartitionId, RemoteSegment};

const SUFFIXES: [&str; 3] = [".log", ".indexes", ".rsm-manifest"];
/// The length of a UUID in base64.
const UUID_CHARS: usize = 22;
/// The tags with which the plugin's custom metadata replaces the two parts of a key.
const PREFIX_TAG: usize = 1;
const STEM_TAG: usize = 2;

/// The keys of one segment's objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectKeys {
    /// The record batches.
    pub log: String,
    /// The indexes, the producer snapshot and the leader epochs.
    pub indexes: String,
    /// The manifest, which is written last.
    pub manifest: String,
}

impl ObjectKeys {
    /// Returns the keys of `segment` in a store with this prefix.
    #[must_use]
    pub fn new(prefix: &str, partition: &PartitionId, segment: &RemoteSegment) -> Self {
        let PartitionId { topic, topic_id, index } = partition;
        let default_stem =
            format!("{topic}-{topic_id}/{index}/{:020}-{}", segment.offsets.start.0, segment.id);
        // A key must end with its own segment's id, so that deleting one segment cannot delete another.
        let stem = tagged_text(&segment.custom_metadata, STEM_TAG)
            .filter(|it| it.ends_with(&segment.id.to_string()));
        let stem = stem.unwrap_or(&default_stem);
        let prefix = tagged_text(&segment.custom_metadata, PREFIX_TAG).unwrap_or(prefix);
        let [log, indexes, manifest] = SUFFIXES.map(|suffix| format!("{prefix}{stem}{suffix}"));
        Self { log, indexes, manifest }
    }

    /// Returns all keys in the order of their deletion.
    #[must_use]
    pub fn all(&self) -> [&str; 3] {
        [&self.manifest, &self.indexes, &self.log]
    }
}

/// Returns the topic id and the segment id in a key, or `None` if the object is not part of a segment.
#[must_use]
pub fn parse_key(key: &str) -> Option<(TopicId, Uuid)> {
    // A directory store has temporary files while it writes.
    let key = key.strip_suffix(".tmp").unwrap_or(key);
    let mut components = SUFFIXES.iter().find_map(|suffix| key.strip_suffix(suffix))?.rsplit('/');
    let trailing_id = |text: &str| Uuid::parse(text.get(text.len().checked_sub(UUID_CHARS)?..)?).ok();
    let segment = trailing_id(components.next()?)?;
    Some((TopicId(trailing_id(components.nth(1)?)?), segment))
}

/// Finds a compact string in a section of tagged fields.
fn tagged_text(mut bytes: &[u8], wanted_tag: usize) -> Option<&str> {
    for _ in 0..varint(&mut bytes)? {
        let tag = varint(&mut bytes)?;
        let size = varint(&mut bytes)?;
        let mut field = bytes.split_off(..size)?;
        if tag == wanted_tag {
            let length = varint(&mut field)?.checked_sub(1)?;
            return str::from_utf8(field.get(..length)?).ok();
        }
    }
    None
}

fn varint(bytes: &mut &[u8]) -> Option<usize> {
    let last = bytes.iter().take(4).position(|byte| byte & 0x80 == 0)?;
    Some(bytes.split_off(..=last)?.iter().rfold(0, |value, byte| value << 7 | usize::from(byte & 0x7f)))
}
