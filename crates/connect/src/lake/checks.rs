//! The invariants that fuzzing checks.

use super::file::ParquetFile;
use super::manifests::{Entry, Manifest};
use super::metadata::{Change, Metadata};
use super::plan::{Origin, Plan, evolve};
use super::rows::Rows;
use super::types::TableSchema;
use crate::data::{Datum, Field};

/// Any value can be written as a row, and the table that it has created can be read again.
pub fn check_datum(datum: &Datum) {
    let Some(schema) = &datum.schema else { return };
    let fields = [Field::new("a", schema.clone())];
    let mut table = TableSchema::default();
    evolve(&mut table, &fields, Origin::Producer);
    assert_eq!(TableSchema::parse(&table.to_json(0), table.last_id).ok().as_ref(), Some(&table));

    let mut rows = Rows::new(&table);
    let own = Plan::new(&table, &[], Origin::Sink, None);
    rows.add(&Plan::new(&table, &fields, Origin::Producer, Some(&own)), std::slice::from_ref(&datum.value));
    let mut file = ParquetFile::new(&table, &rows).expect("every table has a Parquet schema");
    file.add_row_group(&mut rows).expect("all columns have one row");
}

/// No file in a store can cause a panic.
pub fn check_documents(data: &[u8]) {
    for manifest in Manifest::read_list(data).unwrap_or_default() {
        let _ = manifest.read_entries(data).map(|entries| entries.first().map(Entry::newest_micros));
    }
    if let Some(table) = serde_json::from_slice(data).ok().and_then(|json| Metadata::parse(json, "t").ok()) {
        let change = Change { schema: table.schema().ok(), snapshot: None, positions: vec![(0, None)] };
        let _ = (table.positions(), table.applied(&change, 0), table.commit_request(&change, 0));
    }
}
