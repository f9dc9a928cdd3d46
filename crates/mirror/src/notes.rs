//! What the mirror remembers about a copy, in the topic's setting `klamm.mirror.notes`. This module is pure.
//!
//! Notes are only ever added to that list or removed from it, so two mirrors do not overwrite each other's.

use std::fmt;

use klamm_protocol::mirror_link::{SETTLED_PREFIX, TRANSACTIONS_NOTE};
use klamm_protocol::predecessor::{COMPLETE_NOTE, SchemaOrigin};

/// The settings that make the target delete records by itself.
pub const RETENTION_KEYS: [&str; 3] = ["cleanup.policy", "retention.bytes", "retention.ms"];

/// One fact about a copy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Note {
    /// Every partition has reached the source's first record, so any later jump is a gap.
    Begun,
    /// The operator has chosen to leave out the records before `end`.
    Skipped { partition: i32, end: i64 },
    /// The source deleted the offsets from `start` to before `end`, and they were never copied.
    Gap { partition: i32, start: i64, end: i64 },
    /// There have been too many gaps to list.
    MoreGaps,
    /// The source may have removed tombstones after `offset` before they were copied.
    Unchecked { partition: i32, offset: i64 },
    /// Like `Unchecked`, for all partitions.
    UncheckedTopic,
    /// `count` keys of a compacted partition have another latest value than on the source.
    WrongKeys { partition: i32, count: i64 },
    /// The two logs have been seen to differ.
    Diverged { partition: i32 },
    /// This setting does not follow the source.
    Own(String),
    /// The copy had reached the end of an idle source when it was promoted.
    Complete,
    /// The records may have the schema IDs of a registry that has not been copied.
    Schemas(SchemaOrigin),
    /// The copy has records of transactions.
    Transactions,
    /// A failover removes nothing before these offsets, so the brokers may compact the partitions up to there.
    Settled(Vec<i64>),
    /// A failover has begun to roll the topic back to the point with this time.
    RolledBack(i64),
    /// That has removed records from `offset` on, and kept later ones.
    Emptied { partition: i32, offset: i64 },
}

impl Note {
    /// Parses an item of the list.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(key) = text.strip_prefix("own:") {
            return Some(Self::Own(key.to_owned()));
        }

        if let Some(origin) = SchemaOrigin::from_note(text) {
            return Some(Self::Schemas(origin));
        }
        if let Some(offsets) = text.strip_prefix(SETTLED_PREFIX) {
            return offsets
                .split(':')
                .map(|offset| offset.parse().ok())
                .collect::<Option<_>>()
                .map(Self::Settled);
        }
        if let Some(time) = text.strip_prefix("rolled-back:") {
            return time.parse().ok().map(Self::RolledBack);
        }

        let mut fields = text.split(':');
        let name = fields.next()?;
        let partition = fields.next().map(str::parse).transpose().ok()?;
        let numbers: Vec<i64> =
            fields.map(|field| field.parse().ok().filter(|number| *number >= 0)).collect::<Option<_>>()?;
        Some(match (name, partition, &numbers[..]) {
            (COMPLETE_NOTE, None, []) => Self::Complete,
            (TRANSACTIONS_NOTE, None, []) => Self::Transactions,
            ("emptied", Some(partition), &[offset]) => Self::Emptied { partition, offset },
            ("begun", None, []) => Self::Begun,
            ("skipped", Some(partition), &[end]) => Self::Skipped { partition, end },
            ("gap", Some(partition), &[start, end]) => Self::Gap { partition, start, end },
            ("gap", None, []) => Self::MoreGaps,
            ("unchecked", Some(partition), &[offset]) => Self::Unchecked { partition, offset },
            ("unchecked", None, []) => Self::UncheckedTopic,
            ("keys", Some(partition), &[count]) => Self::WrongKeys { partition, count },
            ("diverged", Some(partition), []) => Self::Diverged { partition },
            _ => return None,
        })
    }

    pub(crate) fn is_own_retention(&self) -> bool {
        matches!(self, Self::Own(key) if RETENTION_KEYS.contains(&key.as_str()))
    }

    pub(crate) fn is_gap(&self) -> bool {
        matches!(self, Self::Gap { .. } | Self::MoreGaps)
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begun => write!(f, "begun"),
            Self::Skipped { partition, end } => write!(f, "skipped:{partition}:{end}"),
            Self::Gap { partition, start, end } => write!(f, "gap:{partition}:{start}:{end}"),
            Self::MoreGaps => write!(f, "gap"),
            Self::Unchecked { partition, offset } => write!(f, "unchecked:{partition}:{offset}"),
            Self::UncheckedTopic => write!(f, "unchecked"),
            Self::WrongKeys { partition, count } => write!(f, "keys:{partition}:{count}"),
            Self::Diverged { partition } => write!(f, "diverged:{partition}"),
            Self::Complete => write!(f, "{COMPLETE_NOTE}"),
            Self::Schemas(origin) => write!(f, "{}", origin.to_note()),
            Self::Transactions => write!(f, "{TRANSACTIONS_NOTE}"),
            Self::Settled(offsets) => {
                write!(f, "{SETTLED_PREFIX}{}", Vec::from_iter(offsets.iter().map(i64::to_string)).join(":"))
            }
            Self::RolledBack(time_ms) => write!(f, "rolled-back:{time_ms}"),
            Self::Emptied { partition, offset } => write!(f, "emptied:{partition}:{offset}"),
            Self::Own(key) => write!(f, "own:{key}"),
        }
    }
}

/// Returns the value of a list that has these notes.
pub(crate) fn join(notes: &[Note]) -> String {
    notes.iter().map(Note::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_notes_are_read_and_written_unchanged() {
        let text = "begun,skipped:0:5,gap:1:10:20,gap,unchecked:2:7,unchecked,keys:3:4,diverged:4,own:retention.ms,\
             transactions,settled:0:7,rolled-back:1799000000000,emptied:1:9";
        let notes: Vec<Note> = text.split(',').filter_map(Note::parse).collect();
        assert_eq!(join(&notes), text);
        assert_eq!(notes[2], Note::Gap { partition: 1, start: 10, end: 20 });
    }
}
