//! Tags on the records and fields of a schema, such as `PII`. Clients apply rules, such as encryption, by them.
//!
//! Each language finds its own entities and calls a visitor with them. Paths are spelled as in Confluent's API.

use crate::error::{Fault, fail};
use crate::json::{Json, Object};
use crate::limits::check_name_size;
use std::collections::{BTreeMap, BTreeSet};

/// Where Avro and JSON Schema keep the tags of an entity.
const TAGS_ATTRIBUTE: &str = "confluent:tags";

/// What can have tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntityKind {
    /// An Avro record, a JSON object or a Protobuf message.
    Record,
    /// One of its fields or properties.
    Field,
}

/// A record or a field of a schema.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entity {
    /// Which of the two it is.
    pub kind: EntityKind,
    /// Such as `shop.Order.id` in Avro, `object.id` in JSON Schema, or `Order.id` in Protobuf.
    pub path: String,
}

/// How the tags of one entity change. Removals are applied last.
#[derive(Clone, Debug, Default)]
pub struct TagChange {
    /// The tags to add.
    pub added: Vec<String>,
    /// The tags to remove.
    pub removed: BTreeSet<String>,
    /// Whether it is an error if the schema has no such entity.
    pub is_required: bool,
}

/// Receives all names of one entity, the usual one first, and may change its tags.
pub(crate) type EntityVisitor<'a> = dyn FnMut(&[Entity], &mut Vec<String>) + 'a;

impl Entity {
    pub(crate) fn new(kind: EntityKind, path: String) -> Result<Self, Fault> {
        check_name_size(&path)?;
        Ok(Self { kind, path })
    }
}

/// Calls `visitor` for an entity whose tags are an attribute of `object`.
pub(crate) fn visit_attribute(object: &mut Object, names: &[Entity], visitor: &mut EntityVisitor<'_>) {
    let written = object.get(TAGS_ATTRIBUTE).and_then(Json::as_array).unwrap_or_default();
    let before: Vec<String> = written.iter().filter_map(Json::as_str).map(str::to_owned).collect();
    let mut tags = before.clone();
    visitor(names, &mut tags);
    if tags != before {
        let value = (!tags.is_empty()).then(|| Json::Array(tags.into_iter().map(Json::String).collect()));
        object.set(TAGS_ATTRIBUTE, value);
    }
}

/// Applies `changes` to the entities that `visit_all` finds, and returns the text that it prints.
pub(crate) fn apply(
    changes: &BTreeMap<Entity, TagChange>,
    visit_all: impl FnOnce(&mut EntityVisitor<'_>) -> Result<String, Fault>,
) -> Result<String, Fault> {
    let mut left: BTreeMap<&Entity, &TagChange> = BTreeMap::new();
    left.extend(changes);
    let text = visit_all(&mut |names, tags| {
        let own: Vec<&TagChange> = names.iter().filter_map(|name| left.remove(name)).collect();
        if own.is_empty() {
            return;
        }
        tags.extend(own.iter().flat_map(|change| change.added.iter().cloned()));
        let mut seen = BTreeSet::new();
        tags.retain(|tag| seen.insert(tag.clone()) && !own.iter().any(|change| change.removed.contains(tag)));
    })?;
    match left.into_iter().find(|(_, change)| change.is_required) {
        Some((Entity { kind: EntityKind::Record, path }, _)) => {
            fail!("the schema has no record `{path:.200}` to tag")
        }
        Some((Entity { kind: EntityKind::Field, path }, _)) => {
            fail!("the schema has no field `{path:.200}` to tag")
        }
        None => Ok(text),
    }
}
