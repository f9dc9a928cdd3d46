//! A table's metadata document, and the changes that a commit makes to it. The document stays JSON, so that the fields of
//! other writers survive.
//!
//! The sink's state is in the table's properties, which outlive the expiry of snapshots. That is format 1:
//!
//! | Property | Value |
//! |---|---|
//! | `klamm.format` | `1` |
//! | `klamm.topic` | The topic's name |
//! | `klamm.offsets.PARTITION` | A [`StoredPosition`] as JSON |

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::types::{LakeError, TableSchema, items};

const FORMAT: &str = "klamm.format";
const TOPIC: &str = "klamm.topic";
const OFFSETS_PREFIX: &str = "klamm.offsets.";
const SNAPSHOTS_MAX: usize = 100;
const SNAPSHOT_AGE_MS_MAX: i64 = 24 * 3_600_000;
/// Readers count rows from a summary only if these say that no row is deleted.
const DELETION_TOTALS: [&str; 3] = ["total-delete-files", "total-position-deletes", "total-equality-deletes"];

#[derive(Clone)]
pub struct Metadata(Json);

/// Where the sink continues in a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredPosition {
    pub offset: i64,
    /// `None` if a user has set the offset.
    pub topic_id: Option<String>,
    /// The offset and the timestamp of the last record.
    pub landmark: Option<(i64, i64)>,
}

/// What one commit changes.
#[derive(Default)]
pub struct Change {
    pub schema: Option<TableSchema>,
    pub snapshot: Option<Snapshot>,
    /// `None` removes a partition's position.
    pub positions: Vec<(i32, Option<StoredPosition>)>,
}

pub struct Snapshot {
    pub id: i64,
    pub manifest_list: String,
    /// The new files and their rows. A snapshot without any deletes files.
    pub added_files: usize,
    pub added_rows: i64,
    pub total_files: i64,
    pub total_rows: i64,
}

impl Metadata {
    pub fn new(uuid: &str, location: &str, topic: &str, schema: &TableSchema, now_ms: i64) -> Self {
        Self(json!({
            "format-version": 2,
            "table-uuid": uuid,
            "location": location, "last-sequence-number": 0, "last-updated-ms": now_ms,
            "last-column-id": schema.last_id, "current-schema-id": 0, "schemas": [schema.to_json(0)],
            "default-spec-id": 0, "partition-specs": [{ "spec-id": 0, "fields": [] }], "last-partition-id": 999,
            "default-sort-order-id": 0, "sort-orders": [{ "order-id": 0, "fields": [] }],
            "properties": { FORMAT: "1", TOPIC: topic },
            "current-snapshot-id": -1, "refs": {}, "snapshots": [], "snapshot-log": [], "metadata-log": [],
        }))
    }

    /// Accepts only a table that this sink has created for `topic`.
    pub fn parse(json: Json, topic: &str) -> Result<Self, LakeError> {
        let table = Self(json);
        let properties = &table.0["properties"];
        let spec = table.items("partition-specs").iter().find(|spec| spec["spec-id"] == table.spec_id());
        let is_malformed =
            !table.0["refs"].is_object() && !table.0["refs"].is_null() || table.current_schema().is_null();

        let problem = match properties[TOPIC].as_str() {
            None => "was not created by this sink; choose another store.url or namespace".to_owned(),
            Some(other) if other != topic => {
                format!(
                    "has the topic {other:.249}, so it cannot take {topic} too; give one of them its own connector and store.url"
                )
            }
            _ if properties[FORMAT] != "1" => "was written by a later release; upgrade the worker".to_owned(),
            _ if table.0["format-version"] != 2 => {
                "does not have Iceberg's format 2, which is all that this sink writes".to_owned()
            }
            _ if spec.is_none_or(|spec| spec["fields"] != json!([])) => {
                "is partitioned, which this sink does not support".to_owned()
            }
            _ if is_malformed => "has malformed metadata".to_owned(),
            _ => return Ok(table),
        };
        Err(LakeError(problem))
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_string().into_bytes()
    }

    pub fn uuid(&self) -> &str {
        self.0["table-uuid"].as_str().unwrap_or_default()
    }

    pub fn location(&self) -> &str {
        self.0["location"].as_str().unwrap_or_default().trim_end_matches('/')
    }

    pub fn schema(&self) -> Result<TableSchema, LakeError> {
        TableSchema::parse(
            self.current_schema(),
            self.number("last-column-id").try_into().unwrap_or(i32::MAX),
        )
    }

    pub fn positions(&self) -> Result<BTreeMap<i32, StoredPosition>, LakeError> {
        let mut positions = BTreeMap::new();
        for (key, value) in self.0["properties"].as_object().into_iter().flatten() {
            let Some(partition) = key.strip_prefix(OFFSETS_PREFIX) else { continue };
            let position = value.as_str().and_then(StoredPosition::parse);
            let Some((partition, position)) = partition.parse().ok().zip(position) else {
                return Err(LakeError(format!("has the invalid property {key:.100}")));
            };
            positions.insert(partition, position);
        }
        Ok(positions)
    }

    /// Returns the manifest list of the current snapshot.
    pub fn manifest_list(&self) -> Option<&str> {
        self.current_snapshot()["manifest-list"].as_str()
    }

    /// Returns the manifest lists of all snapshots.
    pub fn manifest_lists(&self) -> Vec<&str> {
        self.items("snapshots").iter().filter_map(|snapshot| snapshot["manifest-list"].as_str()).collect()
    }

    pub fn next_sequence_number(&self) -> i64 {
        self.number("last-sequence-number").saturating_add(1)
    }

    pub fn has_expired_snapshots(&self, now_ms: i64) -> bool {
        self.expired_count(now_ms) > 0
    }

    /// Returns the next version of a table without a catalog, from which old snapshots and their schemas are gone.
    pub fn applied(&self, change: &Change, now_ms: i64) -> Self {
        let now_ms = self.monotonic(now_ms);
        let mut next = self.clone();
        next.0["last-updated-ms"] = now_ms.into();
        for (key, value) in change.properties() {
            let properties = next.0["properties"].as_object_mut().expect("the topic is among the properties");
            _ = if value.is_null() { properties.remove(&key) } else { properties.insert(key, value) };
        }

        let mut schemas = self.items("schemas").to_vec();
        if let Some(schema) = &change.schema {
            schemas.push(schema.to_json(self.next_schema_id()));
            next.0["current-schema-id"] = self.next_schema_id().into();
            next.0["last-column-id"] = schema.last_id.into();
        }
        if let Some(snapshot) = &change.snapshot {
            next.0["snapshots"] =
                [self.items("snapshots"), &[self.snapshot_json(snapshot, now_ms)]].concat().into();
            next.0["current-snapshot-id"] = snapshot.id.into();
            next.0["refs"]["main"] = json!({ "snapshot-id": snapshot.id, "type": "branch" });
            next.0["last-sequence-number"] = self.next_sequence_number().into();
        }

        let snapshots = next.items("snapshots")[next.expired_count(now_ms)..].to_vec();
        let is_used = |id: &Json| {
            *id == next.schema_id() || snapshots.iter().any(|snapshot| snapshot["schema-id"] == *id)
        };
        schemas.retain(|schema| is_used(&schema["schema-id"]));
        let log = snapshots.iter().map(|snapshot| json!({ "snapshot-id": snapshot["snapshot-id"], "timestamp-ms": snapshot["timestamp-ms"] }));
        next.0["snapshot-log"] = log.collect();
        next.0["snapshots"] = snapshots.into();
        next.0["schemas"] = schemas.into();
        next
    }

    /// Returns the request that creates this table in a REST catalog.
    pub fn creation_request(&self, name: &str) -> Json {
        let mut properties = self.0["properties"].clone();
        properties["format-version"] = "2".into();
        json!({ "name": name, "location": self.location(), "schema": self.current_schema(), "properties": properties })
    }

    /// Returns the request that makes a change in a REST catalog, unless another writer has come first.
    pub fn commit_request(&self, change: &Change, now_ms: i64) -> Json {
        let mut requirements = vec![
            json!({ "type": "assert-table-uuid", "uuid": self.uuid() }),
            json!({ "type": "assert-ref-snapshot-id", "ref": "main", "snapshot-id": self.current_snapshot()["snapshot-id"] }),
        ];
        let mut updates = Vec::new();
        if let Some(schema) = &change.schema {
            requirements
                .push(json!({ "type": "assert-current-schema-id", "current-schema-id": self.schema_id() }));
            requirements.push(json!({ "type": "assert-last-assigned-field-id", "last-assigned-field-id": self.number("last-column-id") }));
            updates.push(json!({ "action": "add-schema", "schema": schema.to_json(self.next_schema_id()), "last-column-id": schema.last_id }));
            updates.push(json!({ "action": "set-current-schema", "schema-id": -1 }));
        }
        if let Some(snapshot) = &change.snapshot {
            updates.push(json!({ "action": "add-snapshot", "snapshot": self.snapshot_json(snapshot, self.monotonic(now_ms)) }));
            updates.push(json!({ "action": "set-snapshot-ref", "ref-name": "main", "type": "branch", "snapshot-id": snapshot.id }));
        }
        for (key, value) in change.properties() {
            updates.push(match value {
                Json::Null => json!({ "action": "remove-properties", "removals": [key] }),
                value => json!({ "action": "set-properties", "updates": { key: value } }),
            });
        }
        json!({ "requirements": requirements, "updates": updates })
    }

    pub(super) fn current_schema(&self) -> &Json {
        self.items("schemas")
            .iter()
            .find(|schema| schema["schema-id"] == self.schema_id())
            .unwrap_or(&Json::Null)
    }

    pub(super) fn schema_id(&self) -> i64 {
        self.number("current-schema-id")
    }

    pub(super) fn spec_id(&self) -> i64 {
        self.number("default-spec-id")
    }

    fn current_snapshot(&self) -> &Json {
        let is_current = |snapshot: &&Json| snapshot["snapshot-id"] == self.0["current-snapshot-id"];
        self.items("snapshots").iter().find(is_current).unwrap_or(&Json::Null)
    }

    fn snapshot_json(&self, snapshot: &Snapshot, now_ms: i64) -> Json {
        let parent = self.current_snapshot();
        let mut summary = json!({
            "operation": if snapshot.added_files > 0 { "append" } else { "delete" },
            "added-data-files": snapshot.added_files.to_string(), "added-records": snapshot.added_rows.to_string(),
            "total-data-files": snapshot.total_files.to_string(), "total-records": snapshot.total_rows.to_string(),
        });
        for key in DELETION_TOTALS {
            if let Some(total) = parent["summary"][key].as_str().or(parent.is_null().then_some("0")) {
                summary[key] = total.into();
            }
        }

        let mut json = json!({
            "snapshot-id": snapshot.id, "sequence-number": self.next_sequence_number(), "timestamp-ms": now_ms,
            "manifest-list": snapshot.manifest_list, "schema-id": self.schema_id(), "summary": summary,
        });
        if !parent.is_null() {
            json["parent-snapshot-id"] = parent["snapshot-id"].clone();
        }
        json
    }

    /// A snapshot's age counts from its successor, because a reader can have opened it until then.
    fn expired_count(&self, now_ms: i64) -> usize {
        let snapshots = self.items("snapshots");
        let is_old =
            |successor: &&Json| successor["timestamp-ms"].as_i64() < Some(now_ms - SNAPSHOT_AGE_MS_MAX);
        snapshots.iter().skip(1).take_while(is_old).count().max(snapshots.len().saturating_sub(SNAPSHOTS_MAX))
    }

    /// Readers refuse a history whose times go back, as those of two workers could.
    fn monotonic(&self, now_ms: i64) -> i64 {
        now_ms.max(self.number("last-updated-ms").saturating_add(1))
    }

    fn next_schema_id(&self) -> i64 {
        self.items("schemas")
            .iter()
            .filter_map(|schema| schema["schema-id"].as_i64())
            .max()
            .unwrap_or(0)
            .saturating_add(1)
    }

    fn items(&self, key: &str) -> &[Json] {
        items(&self.0[key])
    }

    fn number(&self, key: &str) -> i64 {
        self.0[key].as_i64().unwrap_or(0)
    }
}

impl StoredPosition {
    fn parse(text: &str) -> Option<Self> {
        let json: Json = text.parse().ok()?;
        Some(Self {
            offset: json["offset"].as_i64()?,
            topic_id: json["topic-id"].as_str().map(str::to_owned),
            landmark: json["landmark"][0].as_i64().zip(json["landmark"][1].as_i64()),
        })
    }

    fn to_json(&self) -> Json {
        json!({ "landmark": self.landmark, "offset": self.offset, "topic-id": self.topic_id })
    }
}

impl Change {
    fn properties(&self) -> Vec<(String, Json)> {
        let text = |position: &StoredPosition| position.to_json().to_string().into();
        let property = |(partition, position): &(i32, Option<_>)| {
            (format!("{OFFSETS_PREFIX}{partition}"), position.as_ref().map_or(Json::Null, text))
        };
        self.positions.iter().map(property).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_properties(properties: Json) -> Result<Metadata, LakeError> {
        let mut json = Metadata::new("1", "s3://b/t", "t", &TableSchema::default(), 0).0;
        json["properties"] = properties;
        Metadata::parse(json, "t")
    }

    #[test]
    fn the_properties_of_format_1_are_read() {
        let offsets = r#"{"landmark":[16,1799000000000],"offset":17,"topic-id":"kLaMmPeErKaFkA0000000A"}"#;
        let table =
            with_properties(json!({ "klamm.format": "1", "klamm.topic": "t", "klamm.offsets.3": offsets }))
                .unwrap();
        let topic_id = Some("kLaMmPeErKaFkA0000000A".to_owned());
        let expected = StoredPosition { offset: 17, topic_id, landmark: Some((16, 1_799_000_000_000)) };
        assert_eq!(table.positions().unwrap(), [(3, expected)].into());
    }

    #[test]
    fn other_tables_are_refused() {
        for (properties, expected) in [
            (json!({}), "was not created by this sink"),
            (json!({ "klamm.format": "1", "klamm.topic": "u" }), "has the topic u"),
            (json!({ "klamm.format": "2", "klamm.topic": "t" }), "was written by a later release"),
        ] {
            assert!(with_properties(properties).err().unwrap().0.starts_with(expected));
        }
    }
}
