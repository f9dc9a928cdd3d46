//! The topic that a mirrored or restored topic has replaced.
//!
//! The two have different IDs, but the same records up to some offset. Whatever has kept positions or IDs from the old
//! topic needs that offset, because later ones have been used twice.

use crate::ids::Uuid;
use crate::mirror_link::{LINK_SETTING, LinkState, MirrorLink, NOTES_SETTING};

/// The note of a copy that was promoted with all records of its source.
pub const COMPLETE_NOTE: &str = "complete";
/// The note of a restored topic has the form `restored:TOPIC_ID:END:END…`.
const RESTORED_PREFIX: &str = "restored:";
/// The note of a topic whose schemas are in another cluster's registry has the form `schemas:TOPIC_ID:HIGHEST_ID`.
const SCHEMAS_PREFIX: &str = "schemas:";
/// Such a note rounds the ID up to a multiple of this, so that it seldom changes.
const SCHEMA_ID_STEP: i32 = 1_000;
const SETTING_BYTES_MAX: usize = i16::MAX as usize;

/// The topic whose records another one has at the same offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Predecessor {
    /// Its ID.
    pub topic: Uuid,
    /// For each partition, where the common records end, or -1. It is empty if none is known.
    pub ends: Vec<i64>,
}

/// The topic that a restore has read, followed by those that this one had itself been restored from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage(pub Vec<Predecessor>);

/// The schema registry whose IDs some records may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SchemaOrigin {
    /// The ID of the registry's topic.
    pub registry: Uuid,
    /// No schema ID is higher.
    pub highest_id: i32,
}

/// What a topic's settings say about where its records came from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// The link of a mirror, or of the restore of a backup.
    pub link: Option<MirrorLink>,
    /// What a restore has noted, whether from a backup or from remote storage.
    pub restored_from: Lineage,
    /// Whether `klamm mirror finish` has promoted the topic.
    pub is_complete: bool,
    /// The registries that did not come along with it.
    pub schemas: Vec<SchemaOrigin>,
}

impl SchemaOrigin {
    /// Reads a topic's note.
    #[must_use]
    pub fn from_note(note: &str) -> Option<Self> {
        Self::parse(note.strip_prefix(SCHEMAS_PREFIX)?)
    }

    /// Returns the note for a topic.
    #[must_use]
    pub fn to_note(self) -> String {
        let highest_id = self.highest_id.saturating_add(SCHEMA_ID_STEP - 1) / SCHEMA_ID_STEP * SCHEMA_ID_STEP;
        format!("{SCHEMAS_PREFIX}{}:{}", self.registry, highest_id.max(self.highest_id))
    }

    /// Reads the [cluster's setting](crate::topics::HIGHEST_SCHEMA_SETTING), and also returns the name of the registry's topic.
    #[must_use]
    pub fn from_setting(value: &str) -> Option<(&str, Self)> {
        let (topic, rest) = value.split_once(':')?;
        Some((topic, Self::parse(rest)?))
    }

    /// Returns the value of that setting.
    #[must_use]
    pub fn to_setting(self, topic: &str) -> String {
        format!("{topic}:{}:{}", self.registry, self.highest_id)
    }

    fn parse(text: &str) -> Option<Self> {
        let (registry, highest_id) = text.split_once(':')?;
        Some(Self { registry: Uuid::parse(registry).ok()?, highest_id: highest_id.parse().ok()? })
    }
}

impl Predecessor {
    /// Returns where the common records of a partition end. A partition that was added later has none.
    #[must_use]
    pub fn end(&self, partition: i32) -> Option<i64> {
        let end = self.ends.get(usize::try_from(partition).ok()?).copied().unwrap_or(0);
        (!self.ends.is_empty() && end >= 0).then_some(end)
    }

    /// Returns the note for a restored topic. With thousands of partitions, the offsets do not fit in a setting.
    #[must_use]
    pub fn to_note(&self) -> String {
        let bare = format!("{RESTORED_PREFIX}{}", self.topic);
        let mut note = bare.clone();
        note.extend(self.ends.iter().map(|end| format!(":{end}")));
        if note.len() <= SETTING_BYTES_MAX { note } else { bare }
    }

    fn from_note(note: &str) -> Option<Self> {
        let mut fields = note.strip_prefix(RESTORED_PREFIX)?.split(':');
        Some(Self {
            topic: Uuid::parse(fields.next()?).ok()?,
            ends: fields.map(|end| end.parse().ok()).collect::<Option<_>>()?,
        })
    }
}

impl Lineage {
    /// Reads a topic's list of notes.
    #[must_use]
    pub fn parse(notes: &str) -> Self {
        Self(notes.split(',').filter_map(Predecessor::from_note).collect())
    }

    /// Returns the entry of the topic with this ID.
    #[must_use]
    pub fn find(&self, topic: Uuid) -> Option<&Predecessor> {
        self.0.iter().find(|old| old.topic == topic)
    }

    /// Turns the lineage of `parent` into that of a topic that is restored from it.
    #[must_use]
    pub fn through(mut self, parent: Predecessor) -> Self {
        for old in &mut self.0 {
            for (index, end) in (0..).zip(&mut old.ends) {
                *end = parent.end(index).map_or(-1, |limit| limit.min(*end));
            }
        }
        self.0.insert(0, parent);
        self
    }

    /// Returns the list of notes, without the oldest ones that do not fit in a setting.
    #[must_use]
    pub fn to_notes(&self) -> String {
        self.to_notes_with(None)
    }

    /// Like [`Lineage::to_notes`], for a topic that has come without its `schemas`.
    #[must_use]
    pub fn to_notes_with(&self, schemas: Option<SchemaOrigin>) -> String {
        let mut notes = Vec::from_iter(self.0.iter().map(Predecessor::to_note));
        notes.extend(schemas.map(SchemaOrigin::to_note));
        let mut notes = notes.join(",");
        while notes.len() > SETTING_BYTES_MAX {
            notes.truncate(notes.rfind(',').unwrap_or(0));
        }
        notes
    }
}

impl Provenance {
    /// Reads the [hidden settings](crate::mirror_link::MIRROR_SETTINGS) of a topic.
    #[must_use]
    pub fn of<'a>(setting: &dyn Fn(&str) -> Option<&'a str>) -> Self {
        let notes = setting(NOTES_SETTING).unwrap_or_default();
        Self {
            link: setting(LINK_SETTING).and_then(MirrorLink::parse),
            restored_from: Lineage::parse(notes),
            is_complete: notes.split(',').any(|note| note == COMPLETE_NOTE),
            schemas: notes.split(',').filter_map(SchemaOrigin::from_note).collect(),
        }
    }

    /// Returns whether a mirror or a restore is still writing the topic.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.state != LinkState::Promoted)
    }

    /// Returns the topics that this one has replaced, once it is writable. The latest comes first.
    #[must_use]
    pub fn predecessors(&self) -> Vec<Predecessor> {
        match self.link.as_ref().filter(|link| link.source_topic != Uuid::ZERO) {
            _ if self.is_read_only() => Vec::new(),
            Some(link) => vec![Predecessor { topic: link.source_topic, ends: link.offsets.clone() }],
            None => self.restored_from.0.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_never_has_a_lower_schema_id_than_the_registry() {
        let (topic, origin) = SchemaOrigin::from_setting("_schemas:AAAAAAAAAAAAAAAAAAAAAQ:1001").unwrap();
        assert_eq!((topic, &*origin.to_note()), ("_schemas", "schemas:AAAAAAAAAAAAAAAAAAAAAQ:2000"));
        let last = SchemaOrigin { highest_id: i32::MAX, ..origin };
        assert_eq!(SchemaOrigin::from_note(&last.to_note()), Some(last));
    }

    #[test]
    fn a_second_restore_shares_with_the_original_only_what_both_have_kept() {
        let first = Lineage::parse("begun,restored:AAAAAAAAAAAAAAAAAAAAAQ:5:5");
        let second = first.through(Predecessor { topic: Uuid::ZERO, ends: vec![3, 9] });
        assert_eq!(
            second.to_notes(),
            "restored:AAAAAAAAAAAAAAAAAAAAAA:3:9,restored:AAAAAAAAAAAAAAAAAAAAAQ:3:5"
        );
    }
}
