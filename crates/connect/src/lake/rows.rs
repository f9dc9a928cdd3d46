//! Collects rows column by column, with Parquet's definition and repetition levels.
//!
//! A definition level counts how many of a value's ancestors are present, where a list or a map counts twice: once for not
//! being null, and once for having an entry. A repetition level says in which of the enclosing lists a new entry begins.
//!
//! **Invariant:** each row adds at least one level to every column. A value that does not fit becomes null and is reported.

use std::collections::BTreeSet;

use super::cells::{Cell, Inexact, cell};
use super::plan::{Action, Members, Node, Plan};
use super::types::{Column, TableSchema};
use crate::data::Value;

/// The most levels that the lists and maps of one row may add. Each entry adds one to every column below it.
const ROW_LEVELS_MAX: usize = 4 << 20;

pub struct Rows {
    pub(super) leaves: Vec<Leaf>,
    misfit: Option<Misfit>,
    levels_left: usize,
}

/// The values of one Parquet column.
#[derive(Default)]
pub(super) struct Leaf {
    /// The values, or where each one ends in `bytes`.
    pub(super) numbers: Vec<i64>,
    pub(super) bytes: Vec<u8>,
    pub(super) definitions: Vec<i16>,
    /// Empty unless the column is within a list or a map.
    pub(super) repetitions: Vec<i16>,
    is_repeated: bool,
}

/// The reason why the columns do not have all of a record. It names a field, but never shows a value.
#[derive(Debug, PartialEq, Eq)]
pub struct Misfit {
    pub reason: String,
    /// Whether only the digits after a microsecond are missing.
    pub is_slight: bool,
}

#[derive(Clone, Copy, Default)]
struct Levels {
    definition: i16,
    repetition: i16,
    /// The number of enclosing lists and maps.
    depth: i16,
}

impl Rows {
    pub fn new(table: &TableSchema) -> Self {
        fn add(column: &Column, is_repeated: bool, leaves: &mut Vec<Leaf>) {
            if !column.kind.is_nested() {
                leaves.push(Leaf { is_repeated, ..Leaf::default() });
            }
            let is_repeated = is_repeated || !column.kind.child_names().is_empty();
            column.children.iter().for_each(|child| add(child, is_repeated, leaves));
        }

        let mut leaves = Vec::new();
        table.columns.iter().for_each(|column| add(column, false, &mut leaves));
        Self { leaves, misfit: None, levels_left: 0 }
    }

    /// Adds one plan's part of a row. The plan must be for this table's schema.
    pub fn add(&mut self, plan: &Plan, values: &[Value]) -> Option<Misfit> {
        self.levels_left = ROW_LEVELS_MAX;
        self.members(&plan.0, values, Levels::default());
        self.misfit.take()
    }

    pub fn size_bytes(&self) -> usize {
        let size = |leaf: &Leaf| {
            8 * leaf.numbers.capacity()
                + leaf.bytes.capacity()
                + 2 * (leaf.definitions.capacity() + leaf.repetitions.capacity())
        };
        self.leaves.iter().map(size).sum()
    }

    fn members(&mut self, members: &Members, values: &[Value], levels: Levels) {
        let value = |index: usize| values.get(index).unwrap_or(&Value::Null);
        for (index, node) in &members.fitting {
            self.value(node, value(*index), levels);
        }
        for leaf in &members.absent {
            self.leaves[*leaf].push_levels(levels);
        }
        if let Some((_, reason)) = members.unfit.iter().find(|(index, _)| !value(*index).is_null()) {
            self.report(false, format_args!("{reason}"));
        }
    }

    /// `levels` are those of the value's parent.
    fn value(&mut self, node: &Node, value: &Value, levels: Levels) {
        let present = Levels { definition: levels.definition + 1, ..levels };
        match (&node.action, value) {
            (_, Value::Null) => self.nulls(node, levels),
            (Action::Cell(column, unit), _) => match cell(*column, *unit, value) {
                Ok(cell) => self.leaves[node.leaves.start].push(&cell, present),
                Err(Inexact::Truncated(micros)) => {
                    self.leaves[node.leaves.start].push(&Cell::Number(micros), present);
                    self.report(true, format_args!("{} has nanoseconds, which its column lacks", node.path));
                }
                Err(Inexact::Unfit) => {
                    self.nulls(node, levels);
                    self.report(
                        false,
                        format_args!("{} does not fit its column of the type {column}", node.path),
                    );
                }
            },
            (Action::Struct(members), Value::Struct(values)) => self.members(members, values, present),
            (Action::Repeated(_), _) if !self.has_room(node, value) => {
                self.nulls(node, levels);
                self.report(false, format_args!("{} has too many entries", node.path));
            }
            (Action::Repeated(nodes), Value::Array(items)) if nodes.len() == 1 => {
                for (index, item) in items.iter().enumerate() {
                    self.value(&nodes[0], item, present.of_entry(index));
                }
                if items.is_empty() {
                    self.nulls(node, present);
                }
            }
            (Action::Repeated(nodes), Value::Map(entries)) if nodes.len() == 2 => {
                if self.entries(&nodes[0], &nodes[1], entries, present) == 0 {
                    self.nulls(node, present);
                }
            }
            _ => {
                self.nulls(node, levels);
                self.report(false, format_args!("{} does not match its schema", node.path));
            }
        }
    }

    /// Returns the number of entries that were kept. Readers refuse a whole file for a key that is null or repeated.
    fn entries(&mut self, keys: &Node, values: &Node, entries: &[(Value, Value)], levels: Levels) -> usize {
        let Action::Cell(column, unit) = keys.action else { unreachable!("a table's keys are not nested") };
        let mut seen = BTreeSet::new();
        for (key, value) in entries {
            match cell(column, unit, key) {
                Ok(key) if seen.insert(key.hash()) => {
                    let levels = levels.of_entry(seen.len() - 1);
                    self.leaves[keys.leaves.start].push(&key, levels);
                    self.value(values, value, levels);
                }
                _ => self.report(
                    false,
                    format_args!("{} is null, repeated, or does not fit its column", keys.path),
                ),
            }
        }
        seen.len()
    }

    fn has_room(&mut self, node: &Node, value: &Value) -> bool {
        let count = match value {
            Value::Array(items) => items.len(),
            Value::Map(entries) => entries.len(),
            _ => 0,
        };
        self.levels_left
            .checked_sub(count * node.leaves.len())
            .inspect(|left| self.levels_left = *left)
            .is_some()
    }

    fn nulls(&mut self, node: &Node, levels: Levels) {
        self.leaves[node.leaves.clone()].iter_mut().for_each(|leaf| leaf.push_levels(levels));
    }

    fn report(&mut self, is_slight: bool, reason: std::fmt::Arguments<'_>) {
        if self.misfit.as_ref().is_none_or(|earlier| earlier.is_slight && !is_slight) {
            self.misfit = Some(Misfit { reason: reason.to_string(), is_slight });
        }
    }
}

impl Levels {
    fn of_entry(self, index: usize) -> Self {
        let depth = self.depth + 1;
        Self {
            definition: self.definition + 1,
            repetition: if index == 0 { self.repetition } else { depth },
            depth,
        }
    }
}

impl Leaf {
    /// Empties the column, and frees its memory.
    pub(super) fn take(&mut self) -> Self {
        std::mem::replace(self, Self { is_repeated: self.is_repeated, ..Self::default() })
    }

    fn push(&mut self, cell: &Cell<'_>, levels: Levels) {
        match cell {
            Cell::Number(number) => self.numbers.push(*number),
            Cell::Bytes(bytes) => {
                self.bytes.extend_from_slice(bytes);
                self.numbers.push(self.bytes.len() as i64);
            }
        }
        self.push_levels(levels);
    }

    fn push_levels(&mut self, levels: Levels) {
        self.definitions.push(levels.definition);
        if self.is_repeated {
            self.repetitions.push(levels.repetition);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::plan::{Origin, evolve};
    use super::*;
    use crate::data::{Field, Kind, Schema};

    fn fields(kinds: &[(&str, Kind)]) -> Vec<Field> {
        kinds.iter().map(|(name, kind)| Field::new(*name, Schema::new(kind.clone()))).collect()
    }

    /// Returns the rows of one record, after the table has grown for it.
    fn add(table: &mut TableSchema, fields: &[Field], values: &[Value]) -> (Rows, Option<String>) {
        evolve(table, fields, Origin::Producer);
        let own = Plan::new(table, &[], Origin::Sink, None);
        let mut rows = Rows::new(table);
        let misfit = rows.add(&Plan::new(table, fields, Origin::Producer, Some(&own)), values);
        assert!(rows.leaves.iter().all(|leaf| !leaf.definitions.is_empty()));
        (rows, misfit.map(|misfit| misfit.reason))
    }

    #[test]
    fn levels_tell_null_from_empty_in_nested_lists() {
        let list = |items: Kind| Kind::Array(Arc::new(Schema::new(items)));
        let inner = |items: &[Value]| Value::Array(items.to_vec());
        let value =
            inner(&[inner(&[Value::Int(1), Value::Null]), inner(&[]), Value::Null, inner(&[Value::Int(2)])]);
        let (rows, misfit) =
            add(&mut TableSchema::default(), &fields(&[("a", list(list(Kind::Int32)))]), &[value]);

        assert_eq!((misfit, &rows.leaves[0].numbers[..]), (None, &[1, 2][..]));
        assert_eq!(rows.leaves[0].definitions, [5, 4, 3, 2, 5]);
        assert_eq!(rows.leaves[0].repetitions, [0, 2, 1, 1, 1]);
    }

    #[test]
    fn columns_are_added_and_widened_and_a_conflict_costs_only_its_field() {
        let mut table = TableSchema::default();
        add(&mut table, &fields(&[("n", Kind::Int32), ("s", Kind::String)]), &[]);
        let later = fields(&[("N", Kind::Int64), ("s", Kind::Boolean), ("_offset", Kind::Int8)]);
        let (rows, misfit) =
            add(&mut table, &later, &[Value::Int(1 << 40), Value::Boolean(true), Value::Int(7)]);

        let columns =
            table.columns.iter().map(|column| format!("{} {} {}", column.id, column.name, column.kind));
        assert_eq!(Vec::from_iter(columns), ["1 n long", "2 s string", "3 _offset_ int"]);
        assert_eq!(misfit.unwrap(), "s has the type boolean, but its column has string");
        assert_eq!(
            Vec::from_iter(rows.leaves.iter().map(|leaf| leaf.numbers.clone())),
            [vec![1 << 40], vec![], vec![7]]
        );
        assert_eq!(TableSchema::parse(&table.to_json(0), 3).unwrap(), table);
    }

    #[test]
    fn no_name_makes_a_path_ambiguous() {
        let mut table = TableSchema::default();
        add(&mut table, &fields(&[("a.b", Kind::Int8), ("_file", Kind::Int8)]), &[]);
        assert_eq!([1, 2].map(|id| table.name_of(id).unwrap()), ["a_b", "_file_"]);
    }

    #[test]
    fn a_long_list_of_wide_structs_is_reported() {
        let wide =
            Vec::from_iter((0..900).map(|index| Field::new(format!("f{index}"), Schema::new(Kind::Int8))));
        let list = fields(&[("a", Kind::Array(Arc::new(Schema::new(Kind::Struct(wide)))))]);
        let (rows, misfit) =
            add(&mut TableSchema::default(), &list, &[Value::Array(vec![Value::Null; 5_000])]);
        assert_eq!(
            (misfit.unwrap().as_str(), rows.leaves[0].definitions.len()),
            ("a has too many entries", 1)
        );
    }

    #[test]
    fn fields_beyond_the_limits_are_reported() {
        let wide =
            Vec::from_iter((0..1_001).map(|index| Field::new(format!("f{index}"), Schema::new(Kind::Int8))));
        let deep = (0..32).fold(Kind::Int8, |inner, _| Kind::Array(Arc::new(Schema::new(inner))));
        for (fields, column_count) in [(wide, 1_000), (fields(&[("deep", deep)]), 0)] {
            let mut table = TableSchema::default();
            let (_, misfit) = add(&mut table, &fields, &vec![Value::Int(1); fields.len()]);
            assert!(misfit.unwrap().contains("has no column"));
            assert_eq!((table.columns.len(), table.last_id), (column_count, column_count as i32));
        }
    }
}
