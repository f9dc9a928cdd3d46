//! Manifests, which list a table's data files, and manifest lists, which list the manifests of a snapshot.

use serde_json::{Value as Json, json};

use super::container;
use super::metadata::Metadata;
use super::types::{LakeError, items};

/// A manifest with this many files is not merged again, so that a commit's cost does not grow with the table.
const FULL_FILE_COUNT: i64 = 1_000;
/// Small manifests are merged when there are this many.
const SMALL_MANIFESTS_MAX: usize = 100;
const EXISTING: i64 = 0;
const ADDED: i64 = 1;

const LIST_SCHEMA: &str = r#"{"type":"record","name":"manifest_file","fields":[
{"name":"manifest_path","type":"string","field-id":500},
{"name":"manifest_length","type":"long","field-id":501},
{"name":"partition_spec_id","type":"int","field-id":502},
{"name":"content","type":"int","field-id":517},
{"name":"sequence_number","type":"long","field-id":515},
{"name":"min_sequence_number","type":"long","field-id":516},
{"name":"added_snapshot_id","type":"long","field-id":503},
{"name":"added_files_count","type":"int","field-id":504},
{"name":"existing_files_count","type":"int","field-id":505},
{"name":"deleted_files_count","type":"int","field-id":506},
{"name":"added_rows_count","type":"long","field-id":512},
{"name":"existing_rows_count","type":"long","field-id":513},
{"name":"deleted_rows_count","type":"long","field-id":514},
{"name":"partitions","default":null,"field-id":507,"type":["null",{"type":"array","element-id":508,"items":
{"type":"record","name":"r508","fields":[
{"name":"contains_null","type":"boolean","field-id":509},
{"name":"contains_nan","type":["null","boolean"],"default":null,"field-id":518},
{"name":"lower_bound","type":["null","bytes"],"default":null,"field-id":510},
{"name":"upper_bound","type":["null","bytes"],"default":null,"field-id":511}]}}]},
{"name":"key_metadata","type":["null","bytes"],"default":null,"field-id":519}]}"#;

const ENTRY_SCHEMA: &str = r#"{"type":"record","name":"manifest_entry","fields":[
{"name":"status","type":"int","field-id":0},
{"name":"snapshot_id","type":["null","long"],"default":null,"field-id":1},
{"name":"sequence_number","type":["null","long"],"default":null,"field-id":3},
{"name":"file_sequence_number","type":["null","long"],"default":null,"field-id":4},
{"name":"data_file","field-id":2,"type":{"type":"record","name":"r2","fields":[
{"name":"content","type":"int","field-id":134},
{"name":"file_path","type":"string","field-id":100},
{"name":"file_format","type":"string","field-id":101},
{"name":"partition","type":{"type":"record","name":"r102","fields":[]},"field-id":102},
{"name":"record_count","type":"long","field-id":103},
{"name":"file_size_in_bytes","type":"long","field-id":104},
{"name":"value_counts","default":null,"field-id":109,"type":["null",{"type":"array","logicalType":"map","items":
{"type":"record","name":"k119_v120","fields":[{"name":"key","type":"int","field-id":119},{"name":"value","type":"long","field-id":120}]}}]},
{"name":"null_value_counts","default":null,"field-id":110,"type":["null",{"type":"array","logicalType":"map","items":
{"type":"record","name":"k121_v122","fields":[{"name":"key","type":"int","field-id":121},{"name":"value","type":"long","field-id":122}]}}]},
{"name":"lower_bounds","default":null,"field-id":125,"type":["null",{"type":"array","logicalType":"map","items":
{"type":"record","name":"k126_v127","fields":[{"name":"key","type":"int","field-id":126},{"name":"value","type":"bytes","field-id":127}]}}]},
{"name":"upper_bounds","default":null,"field-id":128,"type":["null",{"type":"array","logicalType":"map","items":
{"type":"record","name":"k129_v130","fields":[{"name":"key","type":"int","field-id":129},{"name":"value","type":"bytes","field-id":130}]}}]}]}}]}"#;

/// A Parquet file, and the range of its column `_timestamp`.
#[derive(Clone, Debug, Default)]
pub struct DataFile {
    pub path: String,
    pub size_bytes: usize,
    pub row_count: i64,
    pub timestamp_id: i32,
    /// The lowest and the highest time, in microseconds.
    pub timestamps: Option<(i64, i64)>,
    pub null_timestamp_count: i64,
}

/// A data file in a manifest.
#[derive(Clone)]
pub struct Entry(Json);

/// A manifest in a manifest list. Other writers' fields are kept.
#[derive(Clone)]
pub struct Manifest(Json);

impl Entry {
    /// The entry inherits its sequence numbers from its manifest, which therefore survives a conflict.
    pub fn added(file: &DataFile, snapshot_id: i64) -> Self {
        let of_timestamp = |value: Json| json!([{ "key": file.timestamp_id, "value": value }]);
        let bound = |micros: i64| {
            of_timestamp(micros.to_le_bytes().map(char::from).iter().collect::<String>().into())
        };
        let data_file = json!({
            "content": 0, "file_path": file.path, "file_format": "PARQUET", "partition": {},
            "record_count": file.row_count, "file_size_in_bytes": file.size_bytes,
            "value_counts": of_timestamp(file.row_count.into()),
            "null_value_counts": of_timestamp(file.null_timestamp_count.into()),
            "lower_bounds": file.timestamps.map_or(Json::Null, |(lowest, _)| bound(lowest)),
            "upper_bounds": file.timestamps.map_or(Json::Null, |(_, highest)| bound(highest)),
        });
        Self(json!({ "status": ADDED, "snapshot_id": snapshot_id, "data_file": data_file }))
    }

    pub fn path(&self) -> &str {
        self.0["data_file"]["file_path"].as_str().unwrap_or_default()
    }

    pub fn row_count(&self) -> i64 {
        number(&self.0["data_file"]["record_count"])
    }

    /// Returns the time of the newest row, if every row has one.
    pub fn newest_micros(&self) -> Option<i64> {
        let file = &self.0["data_file"];
        let bytes = Vec::from_iter(file["upper_bounds"][0]["value"].as_str()?.chars().map(|byte| byte as u8));
        bytes.try_into().ok().map(i64::from_le_bytes).filter(|_| file["null_value_counts"][0]["value"] == 0)
    }
}

impl Manifest {
    /// Returns a manifest's content, and its description for a list. [`Self::write_list`] completes that.
    pub fn write(
        table: &Metadata,
        entries: &[Entry],
        path: &str,
        snapshot_id: i64,
    ) -> Result<(Vec<u8>, Self), LakeError> {
        let schema = table.current_schema().to_string();
        let schema_id = table.schema_id().to_string();
        let spec_id = table.spec_id().to_string();
        let metadata = [
            ("schema", &*schema),
            ("schema-id", &schema_id),
            ("partition-spec", "[]"),
            ("partition-spec-id", &spec_id),
            ("format-version", "2"),
            ("content", "data"),
        ];
        let bytes = container::write(ENTRY_SCHEMA, &metadata, &mut entries.iter().map(|entry| &entry.0))?;

        let mut manifest = json!({
            "manifest_path": path, "manifest_length": bytes.len(), "partition_spec_id": table.spec_id(), "content": 0,
            "min_sequence_number": entries.iter().filter_map(|entry| entry.0["sequence_number"].as_i64()).min(),
            "added_snapshot_id": snapshot_id, "deleted_files_count": 0, "deleted_rows_count": 0, "partitions": [],
        });
        for (name, status) in [("added", ADDED), ("existing", EXISTING)] {
            let matching = || entries.iter().filter(|entry| entry.0["status"] == status);
            manifest[format!("{name}_files_count")] = matching().count().into();
            manifest[format!("{name}_rows_count")] =
                matching().map(Entry::row_count).fold(0, i64::saturating_add).into();
        }
        Ok((bytes, Self(manifest)))
    }

    /// Reads this manifest's files, as entries that a later manifest can keep.
    pub fn read_entries(&self, bytes: &[u8]) -> Result<Vec<Entry>, LakeError> {
        let mut entries = Vec::new();
        for mut entry in container::read(bytes)?.records {
            if [EXISTING, ADDED].iter().any(|status| entry["status"] == *status) {
                entry["status"] = EXISTING.into();
                for key in ["sequence_number", "file_sequence_number"] {
                    entry[key] = entry[key].as_i64().unwrap_or(number(&self.0["sequence_number"])).into();
                }
                entries.push(Entry(entry));
            }
        }
        Ok(entries)
    }

    pub fn write_list(
        manifests: &mut [Self],
        snapshot_id: i64,
        sequence_number: i64,
    ) -> Result<Vec<u8>, LakeError> {
        for key in ["sequence_number", "min_sequence_number"] {
            for Self(manifest) in manifests.iter_mut().filter(|manifest| manifest.0[key].is_null()) {
                manifest[key] = sequence_number.into();
            }
        }
        let numbers = [snapshot_id, sequence_number].map(|number| number.to_string());
        let metadata =
            [("snapshot-id", &*numbers[0]), ("sequence-number", &numbers[1]), ("format-version", "2")];
        container::write(LIST_SCHEMA, &metadata, &mut manifests.iter().map(|manifest| &manifest.0))
    }

    /// Writers differ in the names of some fields, so they are matched by their IDs.
    pub fn read_list(bytes: &[u8]) -> Result<Vec<Self>, LakeError> {
        let list = container::read(bytes)?;
        let own_schema: Json = LIST_SCHEMA.parse().expect("the schema is JSON");

        let mut manifests = vec![Self(json!({})); list.records.len()];
        for own in items(&own_schema["fields"]) {
            let theirs =
                items(&list.schema["fields"]).iter().find(|theirs| own["field-id"] == theirs["field-id"]);
            if let Some((own_name, their_name)) =
                own["name"].as_str().zip(theirs.and_then(|field| field["name"].as_str()))
            {
                for (manifest, record) in manifests.iter_mut().zip(&list.records) {
                    manifest.0[own_name] = record[their_name].clone();
                }
            }
        }
        Ok(manifests)
    }

    /// Removes the manifests that should become one, and returns them. Usually there are none.
    pub fn take_mergeable(manifests: &mut Vec<Self>) -> Vec<Self> {
        let is_small = |manifest: &Self| manifest.file_count() < FULL_FILE_COUNT;
        if manifests.iter().filter(|manifest| is_small(manifest)).count() < SMALL_MANIFESTS_MAX {
            return Vec::new();
        }

        let mut file_count = 0;
        let has_room = |manifest: &mut Self| {
            let is_taken = is_small(manifest) && file_count < FULL_FILE_COUNT;
            file_count += if is_taken { manifest.file_count() } else { 0 };
            is_taken
        };
        manifests.extract_if(.., has_room).collect()
    }

    pub fn path(&self) -> &str {
        self.0["manifest_path"].as_str().unwrap_or_default()
    }

    /// Returns the number of data files. A manifest of deletions has none.
    pub fn file_count(&self) -> i64 {
        self.count("files")
    }

    pub fn row_count(&self) -> i64 {
        self.count("rows")
    }

    fn count(&self, what: &str) -> i64 {
        let [added, existing] =
            ["added", "existing"].map(|status| number(&self.0[format!("{status}_{what}_count")]));
        if self.0["content"] == 0 { added.saturating_add(existing) } else { 0 }
    }
}

fn number(json: &Json) -> i64 {
    json.as_i64().unwrap_or(0)
}
