//! Compares the IDs of two schema registries. A record names its schema only by an ID, so it must not move to a cluster whose
//! registry has given that ID to another schema. This module is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use klamm_protocol::records::{RecordIter, Scratch};
use serde::Deserialize;
use serde_json::Value;

use crate::batches::{batches, body_of};

/// What a message about a conflict advises.
pub const CONFLICT_ADVICE: &str = "use a cluster whose registry is empty, or add --no-schema-check if these records have no \
    schemas or their consumers use another registry";

/// The schemas in a registry's topic. Deleted ones count too, because records may still have their IDs.
#[derive(Debug, Default)]
pub struct SchemaIds {
    /// By context and ID.
    schemas: BTreeMap<(String, i64), Schema>,
    pub(crate) topic_id: Option<String>,
    /// The offset after the last batch.
    pub(crate) end: i64,
}

#[derive(Debug, Default)]
struct Schema {
    digest: u64,
    subjects: BTreeSet<String>,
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

/// The IDs that mean different schemas in two registries.
#[derive(Debug, Default)]
pub struct Conflicts {
    /// One such ID of each subject that is named after a topic, by that topic.
    by_topic: BTreeMap<String, i64>,
    /// One of a subject that is not, so that any topic may use it.
    of_any_topic: Option<i64>,
}

impl SchemaIds {
    pub(crate) fn of_topic(topic_id: Option<String>) -> Self {
        Self { topic_id, ..Self::default() }
    }

    /// Returns whether there is no schema.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.schemas.is_empty()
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
        let (context, subject) =
            subject.strip_prefix(":.").and_then(|rest| rest.split_once(':')).unwrap_or(("", &subject));
        let mut hasher = DefaultHasher::new();
        serde_json::from_str(&schema)
            .map_or(schema.clone(), |json: Value| json.to_string())
            .hash(&mut hasher);
        Value::from(references.unwrap_or_default()).to_string().hash(&mut hasher);

        let entry = self.schemas.entry((context.to_owned(), id)).or_default();
        entry.digest = hasher.finish();
        entry.subjects.insert(subject.to_owned());
    }

    /// Returns those of this registry's IDs that `target` has given to other schemas.
    #[must_use]
    pub fn conflicts_with(&self, target: &Self) -> Conflicts {
        let mut conflicts = Conflicts::default();
        for (key @ (_, id), schema) in &self.schemas {
            let is_different = target.schemas.get(key).is_some_and(|other| other.digest != schema.digest);
            for subject in schema.subjects.iter().filter(|_| is_different) {
                match subject.strip_suffix("-value").or(subject.strip_suffix("-key")) {
                    Some(topic) => _ = conflicts.by_topic.insert(topic.to_owned(), *id),
                    None => conflicts.of_any_topic = Some(*id),
                }
            }
        }
        conflicts
    }
}

impl Conflicts {
    /// Describes the conflict that the records of a topic may have.
    #[must_use]
    pub fn describe(&self, topic: &str) -> Option<String> {
        let id = self.by_topic.get(topic).copied().or(self.of_any_topic)?;
        Some(format!(
            "its records may have the schema ID {id}, which the target's registry has given to another schema; {CONFLICT_ADVICE}"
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
    fn only_the_topics_that_may_use_a_reassigned_id_conflict() {
        let source = registry(&[
            ("a-value", 1, "[ 1 ]"),
            ("b-key", 2, "2"),
            (":.x:c-value", 2, "3"),
            ("com.Pay", 4, "4"),
        ]);
        let conflicts = |target| {
            let found = source.conflicts_with(&registry(target));
            ["a", "b", "c"].map(|topic| found.describe(topic).is_some())
        };
        assert_eq!(conflicts(&[("z", 1, "[1]"), ("z", 2, "other")]), [false, true, false]);
        assert_eq!(conflicts(&[("z", 4, "other")]), [true; 3]);
    }
}
