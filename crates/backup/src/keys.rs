//! The names of backups, and the keys of their objects. This module is pure.
//!
//! | Key | Contents |
//! |---|---|
//! | `backups/ID.jsonl` | The manifest of a finished backup. |
//! | `runs/ID.NUMBER.jsonl` | What an unfinished run has copied so far, in the format of a manifest. |
//! | `data/TOPIC/PARTITION/OFFSET.TAG.log` | Record batches. The random tag keeps runs from overwriting each other. |
//! | `leases/COMMAND-TAG-NUMBER` | The sign that a command is at work. |
//!
//! No key is written twice, because some buckets forbid that.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use klamm_client::TopicPartition;
use serde::{Deserialize, Serialize};

pub(crate) const BACKUPS: &str = "backups/";
pub(crate) const RUNS: &str = "runs/";
pub(crate) const DATA: &str = "data/";
pub(crate) const LEASES: &str = "leases/";
/// A store in a directory leaves such a file when a write is interrupted.
pub(crate) const UNFINISHED_SUFFIX: &str = ".tmp";

/// The name of a backup, such as `20261231T184200Z-1a2b3c4d`. A later backup has a greater one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BackupId {
    time: Timestamp,
    tag: Hex<4>,
}

/// One save of a run's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Checkpoint {
    pub run: BackupId,
    /// Release 0.2.0 does not number them.
    pub number: Option<u32>,
}

/// Bytes that are written in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Hex<const N: usize>(pub [u8; N]);

/// Identifies an object.
pub(crate) type Tag = Hex<8>;

#[derive(Debug, thiserror::Error)]
#[error("expected the ID of a backup as `klamm backup list` shows it, such as 20260131T120000Z-1a2b3c4d")]
pub struct InvalidId;

#[derive(Debug, thiserror::Error)]
#[error("expected {0} hexadecimal digits")]
pub(crate) struct InvalidHex(usize);

impl BackupId {
    /// Returns an ID that is greater than `newest`, even if the clock has gone back.
    pub(crate) fn after(newest: Option<Self>, now_ms: i64, random: u128) -> Self {
        let second = newest.map_or(0, |newest| newest.time.as_second() + 1).max(now_ms / 1_000);
        Self { time: Timestamp::from_second(second).unwrap_or(Timestamp::MAX), tag: Hex::random(random) }
    }

    pub(crate) fn key(self) -> String {
        format!("{BACKUPS}{self}.jsonl")
    }

    pub(crate) fn from_key(key: &str) -> Option<Self> {
        key.strip_prefix(BACKUPS)?.strip_suffix(".jsonl")?.parse().ok()
    }
}

impl Checkpoint {
    pub(crate) fn key(self) -> String {
        format!(
            "{RUNS}{}{}.jsonl",
            self.run,
            self.number.map_or(String::new(), |number| format!(".{number}"))
        )
    }

    pub(crate) fn from_key(key: &str) -> Option<Self> {
        let mut fields = key.strip_prefix(RUNS)?.split('.');
        let checkpoint = Self { run: fields.next()?.parse().ok()?, number: fields.next()?.parse().ok() };
        (checkpoint.key() == key).then_some(checkpoint)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", format!("{:.0}", self.time).replace(['-', ':'], ""), self.tag)
    }
}

impl FromStr for BackupId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let parse = || {
            let (time, tag) = text.split_once("Z-")?;
            let time = time.parse::<DateTime>().ok()?.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp();
            Some(Self { time, tag: Hex::parse(tag)? })
        };
        parse().filter(|id| id.to_string() == text).ok_or(InvalidId)
    }
}

impl TryFrom<String> for BackupId {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, InvalidId> {
        text.parse()
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> Self {
        id.to_string()
    }
}

impl<const N: usize> Hex<N> {
    pub(crate) fn random(bits: u128) -> Self {
        Self(std::array::from_fn(|index| bits.to_le_bytes()[index]))
    }

    fn parse(text: &str) -> Option<Self> {
        let mut digits = text.chars().map(|digit| digit.to_digit(16).filter(|_| !digit.is_uppercase()));
        let mut bytes = [0; N];
        for byte in &mut bytes {
            *byte = (digits.next()?? * 16 + digits.next()??) as u8;
        }
        digits.next().is_none().then_some(Self(bytes))
    }
}

impl<const N: usize> Default for Hex<N> {
    fn default() -> Self {
        Self([0; N])
    }
}

impl<const N: usize> fmt::Display for Hex<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl<const N: usize> TryFrom<String> for Hex<N> {
    type Error = InvalidHex;

    fn try_from(text: String) -> Result<Self, InvalidHex> {
        Self::parse(&text).ok_or(InvalidHex(2 * N))
    }
}

impl<const N: usize> From<Hex<N>> for String {
    fn from(hex: Hex<N>) -> Self {
        hex.to_string()
    }
}

/// Kafka's tools take a segment's first offset from the part of its name before the first dot.
pub(crate) fn data_key(partition: &TopicPartition, start: i64, tag: Tag) -> String {
    format!("{DATA}{}/{}/{start:020}.{tag}.log", partition.topic, partition.partition)
}

/// Returns an object's tag, or `None` if no backup can have written this key.
pub(crate) fn tag_of(key: &str) -> Option<Tag> {
    let [topic, partition, name] = Vec::from_iter(key.strip_prefix(DATA)?.split('/'))[..] else {
        return None;
    };
    let (start, tag) = name.strip_suffix(".log")?.split_once('.')?;
    let tag = Tag::parse(tag)?;
    (data_key(&TopicPartition::new(topic, partition.parse().ok()?), start.parse().ok()?, tag) == key)
        .then_some(tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_rise_when_the_clock_goes_back() {
        let first = BackupId::after(None, 1_769_860_800_999, 0xff);
        assert_eq!(first.to_string(), "20260131T120000Z-ff000000");
        assert_eq!(BackupId::from_key(&first.key()), Some(first));
        assert_eq!(BackupId::after(Some(first), 5, 0).to_string(), "20260131T120001Z-00000000");
    }

    #[test]
    fn other_files_are_not_taken_for_objects() {
        let key = data_key(&TopicPartition::new("t", 3), 7, Hex([1; 8]));
        assert_eq!(tag_of(&key), Some(Hex([1; 8])));
        for other in
            ["data/t-0/00000000000000000007.log", "data/t/3/7.0101010101010101.log", &format!("data/{key}")]
        {
            assert_eq!(tag_of(other), None, "{other}");
        }
    }

    #[test]
    fn checkpoints_are_found_with_and_without_a_number() {
        let number =
            |suffix| Some(Checkpoint::from_key(&format!("runs/20260131T120000Z-ff000000.{suffix}"))?.number);
        assert_eq!(
            ["jsonl", "7.jsonl", "old.jsonl", "7.jsonl.tmp"].map(number),
            [Some(None), Some(Some(7)), None, None]
        );
    }
}
