//! The description of one backup, and its format. This module is pure.
//!
//! A manifest has three lines of JSON: the format version with the checksums of the other lines, a summary, and the
//! contents. A listing reads only the first two.
//!
//! **Invariant:** a decoded manifest cannot name a key outside the store, because keys are derived from valid topic names.

use std::collections::BTreeMap;
use std::ops::Range;

use aws_lc_rs::digest::{SHA256, digest};
use klamm_client::TopicPartition;
use klamm_mirror::parts::Ledger;
use klamm_protocol::ids::Uuid;
use klamm_protocol::topics::check_topic_name;
use serde::{Deserialize, Serialize};

use crate::keys::{BackupId, Hex, Tag, data_key};

/// Format 1 has no ledgers. An earlier release would restore the uncommitted batches of format 2.
const FORMAT: u32 = 2;
/// The most that a manifest's first two lines take.
pub(crate) const HEAD_BYTES_MAX: u64 = 8 << 10;

/// Everything that a restore needs to know, apart from the records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// The second line.
    #[serde(skip)]
    pub summary: Summary,
    /// The topics, by name.
    pub topics: BTreeMap<String, TopicBackup>,
    pub(crate) groups: BTreeMap<String, GroupBackup>,
    /// The schema registry's topic, which was copied last.
    pub schemas_topic: String,
    /// Whether the run was told to share no object with earlier backups.
    pub(crate) is_full: bool,
    /// The cluster as `klamm export` prints it.
    pub declaration: String,
    /// What the source did not show for `declaration`.
    pub omissions: Vec<String>,
    /// The IDs of the topics that are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub other_topics: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) features: BTreeMap<String, i16>,
    /// By topic, oldest first.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) setbacks: BTreeMap<String, Vec<Setback>>,
    /// Whether the partitions and the groups agree on which transactions are committed.
    #[serde(default)]
    pub transactions: Wholeness,
    /// What [`choose`](crate::choose) has learned from the backup before this one.
    #[serde(skip)]
    pub(crate) earlier: Earlier,
}

/// Whether a backup has each transaction in all its partitions and groups, or in none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wholeness {
    /// Format 1 does not say.
    #[default]
    Unknown,
    /// It has.
    Whole,
    /// It may not have, for this reason.
    Doubtful(String),
}

/// What a restore with a time limit lacks, compared with the last backup before that time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Earlier {
    /// Whether there is no such backup, so that the groups' positions are from after that time.
    pub is_missing: bool,
    /// The offsets that have been deleted since that backup.
    pub deleted: Vec<(BackupId, TopicPartition, Range<i64>)>,
}

/// What a listing shows of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The backup's name.
    pub id: BackupId,
    /// The source's cluster ID.
    pub cluster_id: String,
    /// The backup has what was committed before this time.
    pub began_at_ms: i64,
    /// The number of topics.
    pub topic_count: usize,
    /// The number of groups with offsets.
    pub group_count: usize,
    /// The size of all objects, including those that other backups share.
    pub size_bytes: u64,
    /// What the run has read from the source.
    pub read_bytes: u64,
    /// The number of ranges that the source deleted before any run could copy them.
    pub gap_count: usize,
}

/// One topic of a backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TopicBackup {
    /// All zeros if the source has no topic IDs.
    pub(crate) id: String,
    pub(crate) replication_factor: i16,
    /// The topic's own settings.
    pub(crate) settings: BTreeMap<String, String>,
    /// The source's defaults for the other settings that decide what the topic accepts and keeps.
    pub(crate) defaults: BTreeMap<String, String>,
    /// The partitions, by index.
    pub partitions: Vec<PartitionBackup>,
    /// By partition, the offsets that were written after the previous backup and deleted before this one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) missed: BTreeMap<i32, Range<i64>>,
}

/// One partition of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionBackup {
    /// The log start offset. The first object may begin before it.
    pub start: i64,
    /// The offset after the last batch.
    pub end: i64,
    /// Each begins where the previous one ends.
    pub(crate) objects: Vec<Object>,
    /// The offsets that the source deleted during the run, before they were copied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gaps: Vec<Range<i64>>,
    /// The last batch that was read, by which a later run recognizes the log.
    pub(crate) anchor: Option<Anchor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) compaction: Option<Compaction>,
    /// The batches that are not committed at `end`. A restore leaves them out, but a later backup may share them.
    #[serde(default, skip_serializing_if = "has_no_transactions")]
    pub(crate) ledger: Ledger,
    /// The end of the objects from a backup in format 1, of whose transactions the ledger knows nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unknown_end: Option<i64>,
}

/// Contiguous record batches without producers, in the format of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Object {
    pub start: i64,
    pub end: i64,
    pub size_bytes: u32,
    pub tag: Tag,
    pub sha256: Hex<32>,
}

/// Identifies a batch of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Anchor {
    pub last_offset: i64,
    pub leader_epoch: i32,
    pub crc: u32,
}

/// What is known about the copy of a compacted partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Compaction {
    /// When its first batch was read. No tombstone that it needs can have begun to expire before that.
    pub began_at_ms: i64,
    /// When a run last found that records had been compacted before it could copy them.
    pub missed_at_ms: Option<i64>,
    /// The size that the copy had when it was first complete.
    pub first_size_bytes: Option<u64>,
}

/// A loss of records between two backups that may have been an accident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setback {
    /// The last backup that has the records.
    pub last_good: BackupId,
    pub cause: SetbackCause,
    pub offset_count: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SetbackCause {
    Deleted,
    Emptied,
    ShorterRetention,
    Truncated,
}

/// The positions of a consumer group or a share group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupBackup {
    pub is_share: bool,
    /// By topic and partition.
    pub offsets: BTreeMap<String, BTreeMap<i32, Commit>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commit {
    pub offset: i64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub metadata: String,
}

/// The part of the first line that every format has.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    summary_sha256: Hex<32>,
    contents_sha256: Hex<32>,
}

/// The reason why a manifest cannot be used. The message follows the manifest's name.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum ManifestError {
    #[error("has format {0}, but this release reads only those up to {FORMAT}; use a newer release of Klamm")]
    UnknownFormat(u32),
    #[error("has been changed: it does not match its checksum")]
    Checksum,
    #[error("is damaged: {0}")]
    Json(#[from] serde_json::Error),
    #[error("is damaged: its entry for the topic {0:?} is invalid")]
    Topic(String),
    #[error("has been renamed: it describes the backup {0}")]
    Renamed(BackupId),
}

impl Manifest {
    /// Parses and validates a manifest.
    ///
    /// # Errors
    /// Fails if it has another format or is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        let (header, summary, contents) = decode_head(bytes)?;
        Ok(Self { summary, ..Self::decode_contents(verified(contents, header.contents_sha256)?)? })
    }

    /// Parses and validates the third line of a manifest.
    ///
    /// # Errors
    /// Fails if it is damaged.
    pub fn decode_contents(line: &[u8]) -> Result<Self, ManifestError> {
        let manifest: Self = serde_json::from_slice(line)?;
        match manifest
            .topics
            .iter()
            .find(|(name, topic)| check_topic_name(name).is_err() || !topic.is_valid())
        {
            Some((name, _)) => Err(ManifestError::Topic(name.clone())),
            None => Ok(manifest),
        }
    }

    /// Returns the manifest's three lines.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let summary = line_of(&self.summary);
        let mut contents = line_of(self);
        let header =
            Header { format: FORMAT, summary_sha256: sha256(&summary), contents_sha256: sha256(&contents) };
        contents.splice(..0, [line_of(&header), summary].concat());
        contents
    }

    /// Returns the groups that have offsets.
    #[must_use]
    pub fn group_ids(&self) -> Vec<String> {
        self.groups.keys().cloned().collect()
    }

    /// Describes each range of offsets that the backup lacks.
    #[must_use]
    pub fn gaps(&self) -> Vec<String> {
        self.topics.iter().flat_map(|(name, topic)| topic.gaps(name)).collect()
    }

    /// Describes each range of offsets that neither this backup nor the previous one has.
    #[must_use]
    pub fn missed(&self) -> Vec<String> {
        let ranges = self
            .topics
            .iter()
            .flat_map(|(name, topic)| topic.missed.iter().map(move |missed| (name, missed)));
        Vec::from_iter(ranges.map(|(name, (index, Range { start, end }))| {
            format!("no backup has the offsets {start} to {} of {name}-{index}, which were deleted between two runs", end - 1)
        }))
    }

    /// Returns each group's position in each partition.
    #[must_use]
    pub fn positions(&self) -> Vec<(&str, TopicPartition, i64)> {
        let mut positions = Vec::new();
        for (id, group) in &self.groups {
            for (topic, commits) in &group.offsets {
                positions.extend(
                    commits
                        .iter()
                        .map(|(index, commit)| (&**id, TopicPartition::new(topic, *index), commit.offset)),
                );
            }
        }
        positions
    }

    /// Returns the ID that a topic had, even if the backup has left it out.
    #[must_use]
    pub fn topic_id(&self, name: &str) -> Option<Uuid> {
        let id = self.topics.get(name).map(|topic| &topic.id).or(self.other_topics.get(name))?;
        Uuid::parse(id).ok().filter(|id| *id != Uuid::ZERO)
    }

    pub(crate) fn has_transactions(&self) -> bool {
        self.topics.values().any(TopicBackup::has_transactions)
    }

    /// Fills in the numbers of the summary.
    pub(crate) fn summarize(&mut self, read_bytes: u64) {
        self.summary.topic_count = self.topics.len();
        self.summary.group_count = self.groups.len();
        self.summary.size_bytes = self.topics.values().map(TopicBackup::size_bytes).sum();
        self.summary.read_bytes = read_bytes;
        self.summary.gap_count = self.gaps().len() + self.missed().len();
    }

    pub(crate) fn partition_mut(&mut self, name: &TopicPartition) -> &mut PartitionBackup {
        &mut self.topics.get_mut(&*name.topic).expect("the manifest has the topic").partitions
            [name.partition as usize]
    }

    /// Returns all partitions with their names.
    pub fn partitions(&self) -> impl Iterator<Item = (TopicPartition, &PartitionBackup)> {
        self.topics.iter().flat_map(|(name, topic)| topic.partitions_as(name))
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = (TopicPartition, &Object)> {
        self.partitions()
            .flat_map(|(name, partition)| partition.objects.iter().map(move |object| (name.clone(), object)))
    }
}

impl Wholeness {
    /// Describes the doubt, if there is one.
    #[must_use]
    pub fn doubt(&self) -> Option<String> {
        let Self::Doubtful(cause) = self else { return None };
        Some(format!("the backup may have only a part of some transactions, because {cause}"))
    }
}

impl Summary {
    /// Parses the beginning of a manifest.
    pub(crate) fn decode(head: &[u8]) -> Result<Self, ManifestError> {
        decode_head(head).map(|(_, summary, _)| summary)
    }
}

impl TopicBackup {
    /// Returns whether a setting of the topic is `true`.
    pub(crate) fn has_flag(&self, key: &str) -> bool {
        self.setting(key) == Some("true")
    }

    /// Returns whether the topic used remote storage.
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        self.has_flag("remote.storage.enable")
    }

    /// Returns whether the topic is known to have had transactions.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        self.partitions.iter().any(|partition| partition.ledger.has_transactions)
    }

    /// Returns the size of the topic's objects.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.partitions.iter().map(PartitionBackup::size_bytes).sum()
    }

    pub(crate) fn uuid(&self) -> Uuid {
        Uuid::parse(&self.id).expect("topic IDs have been validated")
    }

    pub(crate) fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key).or(self.defaults.get(key)).map(String::as_str)
    }

    pub(crate) fn is_compacted(&self) -> bool {
        self.setting("cleanup.policy").is_some_and(|policy| policy.to_lowercase().contains("compact"))
    }

    pub(crate) fn partitions_as<'a>(
        &'a self,
        name: &'a str,
    ) -> impl Iterator<Item = (TopicPartition, &'a PartitionBackup)> {
        (0..).map(move |index| TopicPartition::new(name, index)).zip(&self.partitions)
    }

    pub(crate) fn gaps(&self, name: &str) -> Vec<String> {
        let describe = |(name, partition): (TopicPartition, &PartitionBackup)| {
            Vec::from_iter(partition.gaps.iter().map(|gap| {
                format!(
                    "{name} lacks the offsets {} to {}, which the source deleted during the backup",
                    gap.start,
                    gap.end - 1
                )
            }))
        };
        self.partitions_as(name).flat_map(describe).collect()
    }

    fn is_valid(&self) -> bool {
        Uuid::parse(&self.id).is_ok()
            && !self.partitions.is_empty()
            && self.partitions.iter().all(PartitionBackup::is_valid)
            && self.missed.values().all(|offsets| !offsets.is_empty())
    }
}

impl PartitionBackup {
    /// Returns the size of the partition's objects.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.objects.iter().map(|object| u64::from(object.size_bytes)).sum()
    }

    pub(crate) fn is_valid(&self) -> bool {
        let first = self.objects.first().map_or(self.start, |object| object.start);
        let end = self
            .objects
            .iter()
            .try_fold(first, |end, object| (object.start == end && object.end > end).then_some(object.end));
        (0..=self.start).contains(&first)
            && self.start <= self.end
            && end == Some(self.end)
            && self.gaps.iter().all(|gap| !gap.is_empty())
    }
}

impl Object {
    pub(crate) fn key(&self, partition: &TopicPartition) -> String {
        data_key(partition, self.start, self.tag)
    }
}

/// Returns whether Kafka Streams deletes a topic's records within seconds.
pub(crate) fn is_short_lived(topic: &str) -> bool {
    topic.ends_with("-repartition")
}

fn has_no_transactions(ledger: &Ledger) -> bool {
    !ledger.has_transactions
}

pub(crate) fn sha256(bytes: &[u8]) -> Hex<32> {
    Hex(digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

/// Returns the first two lines, and the rest.
fn decode_head(bytes: &[u8]) -> Result<(Header, Summary, &[u8]), ManifestError> {
    let (first, rest) = split_line(bytes);
    let Version { format } = serde_json::from_slice(first)?;
    if !(1..=FORMAT).contains(&format) {
        return Err(ManifestError::UnknownFormat(format));
    }

    let header: Header = serde_json::from_slice(first)?;
    let (second, contents) = split_line(rest);
    let summary = serde_json::from_slice(verified(second, header.summary_sha256)?)?;
    Ok((header, summary, contents))
}

fn split_line(bytes: &[u8]) -> (&[u8], &[u8]) {
    bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |position| position + 1))
}

fn verified(line: &[u8], checksum: Hex<32>) -> Result<&[u8], ManifestError> {
    if sha256(line) == checksum { Ok(line) } else { Err(ManifestError::Checksum) }
}

fn line_of(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("a manifest has only keys that JSON allows");
    line.push(b'\n');
    line
}
