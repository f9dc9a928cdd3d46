//! What the catalog says about a table's contents. This module is pure.
//!
//! PostgreSQL logs no changes for the rows that a migration alters, so the source finds such migrations by comparing
//! two shapes. Where the catalog cannot tell whether rows have changed, they count as changed.

use std::collections::BTreeMap;

use klamm_util::sort::SharedSort;
use serde::{Deserialize, Serialize};

use crate::postgres::pgoutput::RelationColumn;

pub const LOST_PARTITION: &str = "a partition was detached or dropped";
const TEXT_OID: u32 = 25;
const VARCHAR_OID: u32 = 1043;
/// PostgreSQL's limit for the columns of a table, which includes dropped ones.
const FORMER_COLUMNS_MAX: usize = 1_600;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    pub oid: u32,
    /// Changes whenever the table is rewritten or truncated.
    pub file: u32,
    /// The OID of the table for its large values, or 0. Neither `TRUNCATE` nor `VACUUM FULL` changes it.
    pub toast: u32,
    /// The transaction that last altered the publication's settings.
    pub publication_version: u32,
    /// Identifies each of the catalog's rows that put the table into the publication.
    pub memberships: Vec<String>,
    /// The highest number that a column has ever had.
    pub column_count: i16,
    /// The columns that appear in records.
    pub columns: Vec<ColumnShape>,
    /// The names of the key's columns, in its order.
    pub key: Vec<String>,
    /// The partitions that hold the rows of a partitioned table, by their OIDs.
    pub leaves: BTreeMap<u32, Leaf>,
    /// The columns that records have had, and that a copy may therefore still have.
    pub former_columns: Vec<FormerColumn>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnShape {
    pub number: i16,
    pub name: String,
    pub type_oid: u32,
    pub modifier: i32,
    /// The transaction that last altered the column.
    pub version: u32,
    pub is_key: bool,
    /// Whether the column gave the existing rows a value when it was added, without rewriting them.
    pub has_filled_rows: bool,
    /// A hash for each label of an enum.
    pub labels: Vec<i32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaf {
    pub file: u32,
    /// The transactions that attached the partition and its ancestors.
    pub attached_by: Vec<u32>,
    /// Whether it has been a partition of this table since it was created.
    pub is_born_here: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerColumn {
    name: String,
    /// The type and its modifier, for as long as the stream may still have changes with them.
    column_type: Option<(u32, i32)>,
}

/// A reason why a table's records may no longer add up to its rows.
#[derive(Debug, PartialEq, Eq)]
pub struct Finding {
    pub reason: String,
    /// If there are any, the finding does not matter when all these relations are empty.
    pub affected: Vec<u32>,
    /// Whether the table is new to the publication, so that `snapshot.mode` applies to it.
    pub is_new_table: bool,
}

impl Shape {
    pub fn is_published(&self) -> bool {
        !self.memberships.is_empty()
    }

    pub fn has_key(&self) -> bool {
        !self.key.is_empty()
    }

    /// Returns the relations that hold the rows.
    pub fn storage(&self) -> Vec<u32> {
        [self.oid].into_iter().chain(self.leaves.keys().copied()).collect()
    }

    /// Returns whether every row has come from a logged change to this table.
    pub fn is_pristine(&self) -> bool {
        [self.oid, 0].contains(&self.file)
            && self.leaves.iter().all(|(oid, leaf)| leaf.is_born_here && leaf.file == *oid)
    }

    /// Returns what has happened to the rows since the table had the shape `old`.
    pub fn findings_since(&self, old: &Self) -> Vec<Finding> {
        let new_table = |reason| vec![Finding { is_new_table: true, ..Finding::certain(reason) }];
        if self.oid != old.oid {
            return new_table("another table has replaced it");
        }
        if self.is_published() && !self.memberships.iter().any(|row| old.memberships.contains(row)) {
            return new_table("it was out of the publication for a while");
        }
        if self.publication_version != old.publication_version {
            return vec![Finding::certain("the publication's settings were altered")];
        }

        let of_columns = self.columns.iter().find_map(|column| self.change_of(column, old));
        let key = |shape: &Self| {
            Vec::from_iter(shape.columns.iter().filter(|column| column.is_key).map(|column| column.number))
        };
        let of_key = || (key(self) != key(old)).then(|| "its key was changed".to_owned());
        let finding = of_columns
            .or_else(of_key)
            .map(|reason| Finding { affected: self.storage(), ..Finding::certain(reason) });
        finding.into_iter().chain(self.partition_findings(old)).collect()
    }

    /// Returns what a new file may hide. A table that the publication lists by itself cannot be made unlogged.
    pub fn unlogged_rewrite(&self, old: &Self, hides_truncations: bool, is_listed: bool) -> Option<Finding> {
        let may_have_been_unlogged = !is_listed && (self.toast == 0 || self.toast != old.toast);
        let is_rewritten = self.oid == old.oid && self.file != old.file;
        (is_rewritten && (hides_truncations || may_have_been_unlogged)).then(|| Finding {
            affected: if self.columns == old.columns { Vec::new() } else { self.storage() },
            ..Finding::certain("it was rewritten, possibly with other rows")
        })
    }

    /// Remembers the columns of the previous shape that this one lacks.
    pub fn inherit(&mut self, old: &Self) {
        self.former_columns.clone_from(&old.former_columns);
        for column in &old.columns {
            self.remember(&column.name, (column.type_oid, column.modifier));
        }
    }

    /// Notes that the stream has passed every change that was made with a former column.
    pub fn retire_former_columns(&mut self) {
        self.former_columns.iter_mut().for_each(|column| column.column_type = None);
        self.former_columns.shared_sort_by(|a, b| a.name.cmp(&b.name));
        self.former_columns.dedup();
    }

    /// Returns why changes with the columns `streamed` do not fit any known shape. That happens if a table is altered,
    /// written to and altered again between two looks at the catalog.
    pub fn mismatch(&self, streamed: &[&RelationColumn]) -> Option<String> {
        if let Some(column) =
            streamed.iter().find(|column| !self.knows(&column.name, (column.type_oid, column.type_modifier)))
        {
            return Some(format!("the column {} was renamed, retyped or dropped", column.name));
        }
        let mut lacking =
            self.columns.iter().filter(|column| streamed.iter().all(|other| other.name != column.name));
        lacking.find(|column| column.has_filled_rows).map(added_with_values)
    }

    pub fn remember(&mut self, name: &str, column_type: (u32, i32)) {
        if !self.knows(name, column_type) {
            self.former_columns
                .insert(0, FormerColumn { name: name.to_owned(), column_type: Some(column_type) });
            self.former_columns.truncate(FORMER_COLUMNS_MAX);
        }
    }

    fn knows(&self, name: &str, column_type: (u32, i32)) -> bool {
        self.columns
            .iter()
            .any(|column| column.name == name && (column.type_oid, column.modifier) == column_type)
            || self
                .former_columns
                .iter()
                .any(|column| column.name == name && column.column_type == Some(column_type))
    }

    fn change_of(&self, column: &ColumnShape, old: &Self) -> Option<String> {
        let name = &column.name;
        let Some(before) = old.columns.iter().find(|before| before.number == column.number) else {
            return self.addition_of(column, old);
        };
        if before.name != *name {
            return Some(format!("the column {} was renamed to {name}", before.name));
        }

        let is_text = |column: &ColumnShape| [TEXT_OID, VARCHAR_OID].contains(&column.type_oid);
        if before.type_oid != column.type_oid && !(is_text(before) && is_text(column)) {
            Some(format!("the type of the column {name} was changed"))
        } else if self.file != old.file && before.version != column.version {
            Some(format!("the column {name} was rewritten"))
        } else if !before.labels.iter().all(|label| column.labels.contains(label)) {
            Some(format!("a value of the column {name} was renamed"))
        } else {
            None
        }
    }

    fn addition_of(&self, column: &ColumnShape, old: &Self) -> Option<String> {
        let name = &column.name;
        let mut earlier_names = old
            .columns
            .iter()
            .map(|column| &column.name)
            .chain(old.former_columns.iter().map(|column| &column.name));
        // A column that came and went between the two shapes may have had the same name.
        let follows_unseen = column.number - 1 > old.column_count
            && self.columns.iter().all(|other| other.number != column.number - 1);

        if column.number <= old.column_count {
            Some(format!("its earlier records lack the column {name}"))
        } else if column.has_filled_rows || self.file != old.file {
            Some(added_with_values(column))
        } else if follows_unseen || earlier_names.any(|earlier| earlier == name) {
            Some(format!("the column {name} may have replaced one of the same name"))
        } else {
            None
        }
    }

    fn partition_findings(&self, old: &Self) -> Vec<Finding> {
        let has_left = |(oid, leaf): (&u32, &Leaf)| {
            self.leaves.get(oid).is_none_or(|now| now.attached_by != leaf.attached_by)
        };
        if old.leaves.iter().any(has_left) {
            return vec![Finding::certain(LOST_PARTITION)];
        }

        let findings = self.leaves.iter().filter_map(|(oid, leaf)| match old.leaves.get(oid) {
            before if before.map_or(*oid, |before| before.file) != leaf.file => {
                Some(Finding::certain("a partition was truncated or rewritten"))
            }
            None if !leaf.is_born_here => {
                Some(Finding { affected: vec![*oid], ..Finding::certain("a partition was attached") })
            }
            _ => None,
        });
        findings.collect()
    }
}

impl Finding {
    fn certain(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), affected: Vec::new(), is_new_table: false }
    }
}

fn added_with_values(column: &ColumnShape) -> String {
    format!("the column {} was added with a default", column.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(number: i16, name: &str) -> ColumnShape {
        ColumnShape {
            number,
            name: name.into(),
            type_oid: VARCHAR_OID,
            labels: vec![1],
            ..Default::default()
        }
    }

    fn leaf(file: u32, is_born_here: bool) -> Leaf {
        Leaf { file, attached_by: vec![1], is_born_here }
    }

    fn table() -> Shape {
        Shape {
            memberships: vec!["all".into()],
            column_count: 2,
            columns: vec![column(1, "id"), column(2, "a")],
            leaves: [(7, leaf(7, true))].into(),
            ..Shape::default()
        }
    }

    fn reason(migrate: fn(&mut Shape)) -> String {
        let mut shape = table();
        migrate(&mut shape);
        shape.findings_since(&table()).into_iter().map(|finding| finding.reason).collect()
    }

    #[test]
    fn migrations_that_leave_the_rows_alone_are_not_reported() {
        assert_eq!(reason(|shape| shape.columns.push(column(3, "b"))), "");
        assert_eq!(reason(|shape| shape.columns.truncate(1)), "");
        assert_eq!(reason(|shape| shape.columns[1].type_oid = TEXT_OID), "");
        assert_eq!(reason(|shape| shape.columns[1].version += 1), "");
        assert_eq!(reason(|shape| shape.columns[1].labels.push(2)), "");
        assert_eq!(reason(|shape| shape.file += 1), "");
        assert_eq!(reason(|shape| _ = shape.leaves.insert(8, leaf(8, true))), "");
    }

    #[test]
    fn migrations_that_change_rows_are_reported() {
        assert!(
            reason(|shape| shape.columns.push(ColumnShape { has_filled_rows: true, ..column(3, "b") }))
                .contains("default")
        );
        assert!(reason(|shape| shape.columns[1] = column(2, "b")).contains("a was renamed to b"));
        assert!(reason(|shape| shape.columns[1] = column(3, "a")).contains("same name"));
        assert!(reason(|shape| shape.columns.push(column(4, "b"))).contains("same name"));
        assert!(reason(|shape| shape.columns[1].type_oid = 23).contains("type"));
        assert!(reason(|shape| (shape.file, shape.columns[1].version) = (1, 1)).contains("rewritten"));
        assert!(reason(|shape| shape.columns[1].labels = vec![2]).contains("a value"));
        assert!(reason(|shape| shape.columns[1].is_key = true).contains("key"));
        assert!(reason(|shape| shape.memberships = vec!["other".into()]).contains("publication"));
        assert!(reason(|shape| shape.leaves.clear()).contains("detached"));
        assert!(reason(|shape| _ = shape.leaves.insert(7, leaf(9, true))).contains("truncated"));
        assert!(reason(|shape| _ = shape.leaves.insert(8, leaf(8, false))).contains("attached"));
    }

    #[test]
    fn a_dropped_column_may_be_streamed_until_the_next_snapshot() {
        let streamed =
            RelationColumn { name: "a".into(), is_identity: false, type_oid: VARCHAR_OID, type_modifier: 0 };
        let mut shape = Shape { columns: vec![column(1, "id")], ..table() };
        shape.inherit(&table());
        assert_eq!(shape.mismatch(&[&streamed]), None);

        shape.retire_former_columns();
        assert!(shape.mismatch(&[&streamed]).is_some());
        let added_again = Shape { columns: vec![column(1, "id"), column(3, "a")], ..table() };
        assert_eq!(added_again.findings_since(&shape).len(), 1);
    }
}
