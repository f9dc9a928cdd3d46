//! Compares the IDs of two schema registries. A record names its schema only by an ID, so it must not move to a cluster whose
//! registry has given that ID to another schema. Any topic can hold any schema's records, as dead letters show, so one
//! conflict concerns all topics. This module is pure.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use klamm_protocol::ids::Uuid;
use klamm_protocol::predecessor::SchemaOrigin;
use klamm_protocol::records::{RecordIter, Scratch};
use serde::Deserialize;
use serde_json::Value;

use crate::batches::{batches, body_of};

/// What a message about a conflict advises.
pub const CONFLICT_ADVICE: &str = "use a cluster whose registry is empty, or add --no-schema-check if these records have no \
    schemas or their consumers use another registry";

/// Why a registry's topic is not copied to a cluster that [has other IDs](crate::clusters::has_other_schema_ids).
pub const OTHER_IDS: &str = "the target has records with the IDs of another registry, or of one that it has lost, and would \
    decode them with these schemas; leave the topic out with --exclude-topics, or add --no-schema-check if it no longer has any";

/// The schemas in a registry's topic. Deleted ones count too, because records may still have their IDs.
#[derive(Debug, Default)]
pub struct SchemaIds {
    /// The digest of each schema, by context and ID.
    schemas: BTreeMap<(String, i64), u64>,
    pub(crate) topic_id: Option<String>,
    /// The offset after the last batch.
    pub(crate) end: i64,
}

/// The value of a record that registers a schema.
#[derive(Deserialize)]
struct Registration {
    subject: String,
    id: i64,
    schema: String,
    #[serde(default)]
    references: Option<Vec<Value>>,
}

impl SchemaIds {
    pub(crate) fn of_topic(topic_id: Option<String>) -> Self {
        Self { topic_id, ..Self::default() }
    }

    /// Returns whether the topic has no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end == 0
    }

    /// Returns what a topic that comes without these schemas must note, given the ID of their topic.
    #[must_use]
    pub fn origin(&self, registry: Uuid) -> Option<SchemaOrigin> {
        let highest_id = self.schemas.keys().map(|(_, id)| *id).max()?;
        Some(SchemaOrigin { registry, highest_id: highest_id.try_into().unwrap_or(i32::MAX) })
    }

    /// Takes in the next batches of the topic.
    pub fn add(&mut self, bytes: &[u8]) {
        let mut scratch = Scratch::new();
        for batch in batches(bytes) {
            let body = body_of(&batch, &mut scratch).unwrap_or_default();
            let values =
                RecordIter::new(&batch.header, &body).map_while(Result::ok).filter_map(|record| record.value);
            values
                .filter_map(|value| serde_json::from_slice(value).ok())
                .for_each(|value| self.register(value));
            self.end = batch.header.next_offset().0;
        }
    }

    fn register(&mut self, Registration { subject, id, schema, references }: Registration) {
        let context = subject.strip_prefix(":.").and_then(|rest| rest.split(':').next()).unwrap_or_default();
        let mut hasher = DefaultHasher::new();
        serde_json::from_str(&schema)
            .map_or(schema.clone(), |json: Value| json.to_string())
            .hash(&mut hasher);
        Value::from(references.unwrap_or_default()).to_string().hash(&mut hasher);
        self.schemas.insert((context.to_owned(), id), hasher.finish());
    }

    /// Describes one of this registry's IDs that `target` has given to another schema.
    #[must_use]
    pub fn conflict_with(&self, target: &Self) -> Option<String> {
        let ((_, id), _) = self
            .schemas
            .iter()
            .find(|(key, digest)| target.schemas.get(key).is_some_and(|other| other != *digest))?;
        Some(format!(
            "records may have the schema ID {id}, which the target's registry has given to another schema; {CONFLICT_ADVICE}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use klamm_protocol::records::BatchBuilder;

    use super::*;

    fn registry(schemas: &[(&str, i64, &str)]) -> SchemaIds {
        let mut batch = BatchBuilder::new();
        for (subject, id, schema) in schemas {
            let value = serde_json::json!({"subject": subject, "id": id, "schema": schema}).to_string();
            batch.push(0, None, Some(value.as_bytes()), &[]);
        }
        let mut ids = SchemaIds::default();
        ids.add(&batch.build());
        ids
    }

    #[test]
    fn an_id_conflicts_only_if_it_has_another_schema_in_the_same_context() {
        let source = registry(&[("a-value", 1, "[ 1 ]"), (":.x:b-value", 2, "2")]);
        let conflicts =
            |subject, id, schema| source.conflict_with(&registry(&[(subject, id, schema)])).is_some();
        assert!(conflicts("z", 1, "other") && conflicts(":.x:z", 2, "other"));
        assert!(!conflicts("z", 1, "[1]") && !conflicts("z", 2, "other"));
    }
}
