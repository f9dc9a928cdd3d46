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
    visit_all: impl Fn(&mut EntityVisitor<'_>) -> Result<String, Fault>,
) -> Result<String, Fault> {
    // For each name in `changes`, the usual names of the entities that answer to it.
    let mut matches: BTreeMap<Entity, Vec<Entity>> = BTreeMap::new();
    visit_all(&mut |names, _| {
        for name in names.iter().filter(|name| changes.contains_key(name)) {
            matches.entry(name.clone()).or_default().push(names[0].clone());
        }
    })?;
    let mut by_entity: BTreeMap<&Entity, Vec<&TagChange>> = BTreeMap::new();
    for (name, change) in changes {
        let (path, kind) = (&name.path, if name.kind == EntityKind::Record { "record" } else { "field" });
        let entity = match matches.get(name).map_or(&[][..], Vec::as_slice) {
            all if all.contains(name) => name,
            [first, others @ ..] if others.iter().all(|other| other == first) => first,
            _ if !change.is_required => continue,
            [] => return fail!("the schema has no {kind} `{path:.200}` to tag"),
            [first, .., last] | [first @ last] => {
                let (first, last) = (&first.path, &last.path);
                return fail!("`{path:.200}` could be `{first:.200}` or `{last:.200}`; use the full name");
            }
        };
        by_entity.entry(entity).or_default().push(change);
    }
    visit_all(&mut |names, tags| {
        let Some(own) = by_entity.get(&names[0]) else { return };
        tags.extend(own.iter().flat_map(|change| change.added.iter().cloned()));
        let mut seen = BTreeSet::new();
        tags.retain(|tag| seen.insert(tag.clone()) && !own.iter().any(|change| change.removed.contains(tag)));
    })
}
