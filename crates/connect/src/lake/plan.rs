//! Matches the fields of a record's schema with the columns of a table, and adds or widens columns for them.
//!
//! Names match regardless of case, because most engines would not tell two such columns apart.

use std::collections::BTreeMap;
use std::ops::Range;

use super::cells::{Unit, type_of};
use super::types::{Column, TableSchema, Type};
use crate::data::{Field, Kind, Schema, SchemaRef};

/// Nested fields and the parts of lists and maps count too.
const COLUMNS_MAX: usize = 1_000;
const LEVELS_MAX: usize = 32;
/// Parquet has no struct without fields.
const PLACEHOLDER: &str = "_empty";
/// The names of the columns that every row has, of the one for text, and of those that Iceberg's engines add.
const RESERVED: &str = "_partition _offset _timestamp _key _headers _raw _error _value \
                        _file _pos _deleted _spec_id _row_id _last_updated_sequence_number";

/// Who has named the fields. A producer's field with a reserved name gets an underscore at its end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Sink,
    Producer,
}

/// Where the fields of one schema go.
pub struct Plan(pub(super) Members);

pub(super) struct Members {
    /// The index of a field, and its column.
    pub(super) fitting: Vec<(usize, Node)>,
    /// The index of a field, and the reason why no column can take it.
    pub(super) unfit: Vec<(usize, String)>,
    /// The Parquet columns that get no field.
    pub(super) absent: Vec<usize>,
}

pub(super) struct Node {
    pub(super) path: String,
    pub(super) leaves: Range<usize>,
    pub(super) action: Action,
}

pub(super) enum Action {
    Cell(Type, Unit),
    Struct(Members),
    /// The element, or the key and the value.
    Repeated(Vec<Node>),
}

/// Makes room for `fields`, as far as the types and the limits allow.
pub fn evolve(table: &mut TableSchema, fields: &[Field], origin: Origin) {
    fn count(columns: &[Column]) -> usize {
        columns.iter().map(|column| 1 + count(&column.children)).sum()
    }
    let columns_left =
        if origin == Origin::Sink { usize::MAX } else { COLUMNS_MAX.saturating_sub(count(&table.columns)) };
    let mut growth = Growth { last_id: table.last_id, columns_left };
    growth.extend_struct(&mut table.columns, fields, origin, 1);
    table.last_id = growth.last_id;
}

#[derive(Clone, Copy)]
struct Growth {
    last_id: i32,
    columns_left: usize,
}

impl Growth {
    fn extend_struct(&mut self, columns: &mut Vec<Column>, fields: &[Field], origin: Origin, level: usize) {
        let mut indexes = indexes_by_name(columns);
        for field in fields.iter().filter(|field| !field.name.is_empty()) {
            let name = column_name(field, origin);
            if let Some(&index) = indexes.get(&name.to_lowercase()) {
                self.extend(&mut columns[index], &field.schema, level);
                continue;
            }

            let mut attempt = *self;
            if let Some(column) = attempt.create(&name, &field.schema, level) {
                *self = attempt;
                indexes.insert(name.to_lowercase(), columns.len());
                columns.push(column);
            }
        }
    }

    fn extend(&mut self, column: &mut Column, schema: &Schema, level: usize) {
        match type_of(schema).0 {
            wanted if wanted.is_wider_than(column.kind) => column.kind = wanted,
            wanted if wanted != column.kind => {}
            Type::Struct => {
                self.extend_struct(&mut column.children, schema.fields(), Origin::Sink, level + 1)
            }
            _ => {
                // Iceberg does not let the key of a map change.
                if let Some((child, schema)) = column.children.last_mut().zip(parts(schema).last()) {
                    self.extend(child, schema, level + 1);
                }
            }
        }
    }

    fn create(&mut self, name: &str, schema: &Schema, level: usize) -> Option<Column> {
        self.columns_left = self.columns_left.checked_sub(1).filter(|_| level <= LEVELS_MAX)?;
        self.last_id = self.last_id.checked_add(1)?;
        let kind = type_of(schema).0;
        let mut column =
            Column { id: self.last_id, name: name.to_owned(), kind, doc: None, children: Vec::new() };

        if kind == Type::Struct {
            self.extend_struct(&mut column.children, schema.fields(), Origin::Sink, level + 1);
            if column.children.is_empty() {
                column.children.push(self.create(PLACEHOLDER, &Schema::new(Kind::Boolean), level + 1)?);
            }
        }
        for (name, schema) in kind.child_names().iter().zip(parts(schema)) {
            column.children.push(self.create(name, schema, level + 1)?);
        }
        (kind != Type::Map || !column.children[0].kind.is_nested()).then_some(column)
    }
}

impl Plan {
    /// The columns that `others` fills are left to it.
    pub fn new(table: &TableSchema, fields: &[Field], origin: Origin, others: Option<&Self>) -> Self {
        let mut members = Members::new(&table.columns, fields, origin, "", 0);
        match others {
            Some(others) => {
                let is_theirs =
                    |leaf: &usize| others.0.fitting.iter().any(|(_, node)| node.leaves.contains(leaf));
                members.absent.retain(|leaf| !is_theirs(leaf));
                while let Some(index) =
                    members.fitting.iter().position(|(_, node)| is_theirs(&node.leaves.start))
                {
                    let (position, node) = members.fitting.remove(index);
                    members.unfit.push((position, format!("{} is a column of the sink", node.path)));
                }
            }
            None => members.absent.clear(),
        }
        Self(members)
    }

    /// Returns why the first field without a column has none.
    pub fn problem(&self) -> Option<&str> {
        self.0.unfit.first().map(|(_, reason)| reason.as_str())
    }
}

impl Members {
    fn new(columns: &[Column], fields: &[Field], origin: Origin, prefix: &str, first_leaf: usize) -> Self {
        let indexes = indexes_by_name(columns);
        let mut starts = vec![first_leaf];
        columns.iter().for_each(|column| starts.push(starts[starts.len() - 1] + column.leaf_count()));

        let mut members = Self { fitting: Vec::new(), unfit: Vec::new(), absent: Vec::new() };
        let mut is_taken = vec![false; columns.len()];
        for (position, field) in fields.iter().enumerate() {
            let name = column_name(field, origin);
            let path = format!("{prefix}{name:.100}");
            let node = match indexes.get(&name.to_lowercase()) {
                None => Err(format!(
                    "{path} has no column, which needs a name, keys that are not nested, and room within {COLUMNS_MAX} \
                     columns and {LEVELS_MAX} levels"
                )),
                Some(&index) if is_taken[index] => {
                    Err(format!("{path} has the same column as another field"))
                }
                Some(&index) => Node::new(&columns[index], &field.schema, path, starts[index])
                    .inspect(|_| is_taken[index] = true),
            };
            match node {
                Ok(node) => members.fitting.push((position, node)),
                Err(reason) => members.unfit.push((position, reason)),
            }
        }

        for index in (0..columns.len()).filter(|index| !is_taken[*index]) {
            members.absent.extend(starts[index]..starts[index + 1]);
        }
        members
    }
}

impl Node {
    fn new(column: &Column, schema: &Schema, path: String, first_leaf: usize) -> Result<Self, String> {
        let (wanted, unit) = type_of(schema);
        let are_decimals = matches!((wanted, column.kind), (Type::Decimal { .. }, Type::Decimal { .. }));
        if wanted != column.kind && !column.kind.is_wider_than(wanted) && !are_decimals {
            return Err(format!("{path} has the type {wanted}, but its column has {}", column.kind));
        }

        let action = match column.kind {
            Type::Struct => Action::Struct(Members::new(
                &column.children,
                schema.fields(),
                Origin::Sink,
                &format!("{path}."),
                first_leaf,
            )),
            Type::List | Type::Map => {
                let mut nodes: Vec<Self> = Vec::new();
                for (child, schema) in column.children.iter().zip(parts(schema)) {
                    let first_leaf = nodes.last().map_or(first_leaf, |key| key.leaves.end);
                    nodes.push(Self::new(child, schema, format!("{path}.{}", child.name), first_leaf)?);
                }
                Action::Repeated(nodes)
            }
            simple => Action::Cell(simple, unit),
        };
        Ok(Self { path, leaves: first_leaf..first_leaf + column.leaf_count(), action })
    }
}

fn parts(schema: &Schema) -> Vec<&SchemaRef> {
    match &schema.kind {
        Kind::Array(items) => vec![items],
        Kind::Map(keys, values) => vec![keys, values],
        _ => Vec::new(),
    }
}

/// With a dot, a column could have the same path as a nested one, and most engines would refuse the table.
fn column_name(field: &Field, origin: Origin) -> String {
    let is_reserved =
        origin == Origin::Producer && RESERVED.split(' ').any(|name| name.eq_ignore_ascii_case(&field.name));
    format!("{}{}", field.name.replace('.', "_"), if is_reserved { "_" } else { "" })
}

fn indexes_by_name(columns: &[Column]) -> BTreeMap<String, usize> {
    let mut indexes = BTreeMap::new();
    for (index, column) in columns.iter().enumerate() {
        indexes.insert(column.name.to_lowercase(), index);
    }
    indexes
}
