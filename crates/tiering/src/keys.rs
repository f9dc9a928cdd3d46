//! The names of a segment's three objects: a prefix, then `TOPIC-TOPICID/PARTITION/BASEOFFSET-SEGMENTID` and a suffix.

use bytes::Bytes;
use klamm_protocol::ids::{TopicId, Uuid};
use klamm_protocol::wire::{Decoder, Source, WireStr};

use crate::segment::{PartitionId, RemoteSegment};

const SUFFIXES: [&str; 3] = [".log", ".indexes", ".rsm-manifest"];
/// The length of a UUID in base64.
const UUID_CHARS: usize = 22;
/// The tags with which the plugin's custom metadata replaces the two parts of a key.
const PREFIX_TAG: u32 = 1;
const STEM_TAG: u32 = 2;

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
        let stem = stem.as_deref().unwrap_or(&default_stem);
        let custom_prefix = tagged_text(&segment.custom_metadata, PREFIX_TAG);
        let prefix = custom_prefix.as_deref().unwrap_or(prefix);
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
fn tagged_text(bytes: &[u8], wanted_tag: u32) -> Option<WireStr> {
    let mut text = None;
    let read_field = |field: &mut Decoder, tag: u32| {
        if tag == wanted_tag {
            text = field.nullable_string(true)?;
        }
        Ok(tag == wanted_tag)
    };
    Decoder::new(Bytes::copy_from_slice(bytes), 0).tagged_fields(read_field).ok()?;
    text
}
