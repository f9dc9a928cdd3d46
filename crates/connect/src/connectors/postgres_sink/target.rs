//! Converts changes for one table, and finds out how the table must change to hold them. This module is pure.
//!
//! A column *follows* its field if it has a type that the field has had. Such a column is widened as soon as the field's
//! type changes. Any other column was chosen by a user, and is widened only for a value that does not fit. Nothing is
//! narrowed here, because a partition that lags can still have records with an older schema.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_util::ordered::CollectOrdered;
use postgres_protocol::escape::escape_literal;
use serde::{Deserialize, Serialize};

use super::catalog::{Column, Table};
use super::changes::{Change, Input};
use super::fit::{common_type, fits, has_nanoseconds};
use super::naming::{Dialect, TableName};
use super::options::Options;
use super::statements::{Action, Cells, RowChange};
use super::values::{column_text, column_type, is_postgis, stores_micros};
use crate::data::{JSON_NAME_PARAMETER, SchemaRef, Value};
use crate::postgres::quote;

/// A new column is text if it would have one of these types, and the database lacks the extension.
pub const EXTENSION_TYPES: [&str; 5] = ["vector", "halfvec", "sparsevec", "geometry", "geography"];
const NAME_BYTES_MAX: usize = 63;

/// A table during one batch.
pub struct Target {
    pub name: TableName,
    pub table: Table,
    /// The types of the batch's fields, by column.
    pub field_types: BTreeMap<String, BTreeSet<String>>,
    /// The indexes of the columns that follow their fields.
    pub following: BTreeSet<usize>,
    /// The schema of the latest row.
    schema: Option<SchemaRef>,
    /// The indexes of the columns whose fields that schema no longer has.
    dropped: Vec<usize>,
}

/// A type that a field has had.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FieldType {
    /// The name of the row's schema.
    row: String,
    column: String,
    type_name: String,
}

/// The reason why a table or a column cannot be created for a record.
#[derive(Debug, thiserror::Error)]
pub enum DefinitionError {
    #[error("{0:.100?} cannot be the name of a column, which has 1 to {NAME_BYTES_MAX} bytes")]
    ColumnName(String),
    #[error("a field of the key is null")]
    NullKey,
}

/// Why a change cannot be written to the table as it is.
pub enum Obstacle {
    Invalid(String),
    /// The table cannot take the topic at all, so `errors.tolerance=all` must not skip its records.
    Unsuitable(String),
    /// `is_automatic` says whether the sink may run the SQL, if it may alter tables at all.
    Alteration {
        reason: String,
        sql: String,
        is_automatic: bool,
    },
}

impl FieldType {
    pub fn all_of(change: &Change<'_>) -> BTreeSet<Self> {
        let inputs =
            change.inputs().filter(|input| input.schema.is_some() && input.column.len() <= NAME_BYTES_MAX);
        inputs
            .filter_map(|input| Some(Self::new(change, &input.column, &field_type(input)?)))
            .collect_ordered()
    }

    fn new(change: &Change<'_>, column: &str, type_name: &str) -> Self {
        // An index limits the size of a note.
        let row = format!("{:.300}", change.schema.map_or("", |schema| schema.logical_name()));
        Self { row, column: column.to_owned(), type_name: type_name.to_owned() }
    }
}

impl Target {
    pub fn new(name: TableName, table: Table) -> Self {
        Self {
            name,
            table,
            field_types: BTreeMap::new(),
            following: BTreeSet::new(),
            schema: None,
            dropped: Vec::new(),
        }
    }

    /// Directs a Protobuf field to the column with its JSON name, if the table has one. Earlier releases created such tables.
    pub fn use_json_names(&self, change: &mut Change<'_>) {
        for input in change.key.iter_mut().chain(&mut change.others) {
            let json_name = input.schema.and_then(|schema| schema.parameter(JSON_NAME_PARAMETER));
            if let Some(name) = json_name.filter(|name| self.table.index_of(name).is_some()) {
                input.column = name.into();
            }
        }
    }

    /// Returns whether `adopt_schema` must be called before the change is converted.
    pub fn is_new_schema(&self, change: &Change<'_>) -> bool {
        change
            .schema
            .is_some_and(|new| self.schema.as_ref().is_none_or(|old| !Arc::ptr_eq(old, new) && old != new))
    }

    /// Compares the table with a row's schema. `history` has the types of the topic's fields, including the row's.
    pub fn adopt_schema(
        &mut self,
        change: &Change<'_>,
        history: &BTreeSet<FieldType>,
        options: &Options,
    ) -> Result<(), Obstacle> {
        let row = FieldType::new(change, "", "").row;
        let fields = change.schema.map_or(&[][..], |schema| schema.fields());
        let names: BTreeSet<_> = fields
            .iter()
            .map(|field| options.naming.column(&field.name, Some(&field.schema)))
            .collect_ordered();
        self.schema = change.schema.cloned();
        self.dropped.clear();

        for (index, column) in
            self.table.columns.iter().enumerate().filter(|(_, column)| !column.is_generated)
        {
            let past = history.range(FieldType::new(change, &column.name, "")..);
            let past = past.take_while(|past| past.row == row && past.column == column.name);
            let past: Vec<&str> = past.map(|past| &*past.type_name).collect();
            let input = change.inputs().find(|input| input.column == column.name);

            if let Some(field) = input.filter(|input| input.schema.is_some()).and_then(field_type) {
                if options.alters_tables && self.table.is_ordinary && follows(column, &past) {
                    let wider = common_type(&column.type_name, &field);
                    if field != column.declared_type && wider != column.declared_type {
                        return Err(self.retype(column, &wider, true));
                    }
                    self.following.insert(index);
                }
                self.field_types.entry(column.name.clone()).or_default().insert(field);
            } else if change.is_from_table()
                && !past.is_empty()
                && input.is_none()
                && !names.contains(&*column.name)
                // The record may be older than the column, and its row then has the default in the original too.
                && !column.has_default
            {
                if column.is_required {
                    return Err(Obstacle::Alteration {
                        reason: format!("the original no longer has the column {}", column.quoted_name),
                        sql: format!(
                            "ALTER TABLE {} ALTER COLUMN {} DROP NOT NULL;",
                            self.name.sql, column.quoted_name
                        ),
                        is_automatic: true,
                    });
                }
                self.dropped.push(index);
            }
        }
        Ok(())
    }

    pub fn convert(&self, change: &Change<'_>) -> Result<RowChange, Obstacle> {
        let action = change.action;
        let key = self.cells(change, true)?;
        let mut others = self.cells(change, false)?;
        if key.len() < change.key.len() || key.values().any(Option::is_none) && action != Action::Insert {
            return Err(Obstacle::Invalid("a field of the key is null".to_owned()));
        }
        if key.is_empty() && others.is_empty() && action != Action::Truncate {
            return Err(Obstacle::Invalid("the record has no values to write".to_owned()));
        }

        if change.schema.is_some() && !key.is_empty() {
            others.extend(self.dropped.iter().map(|index| (*index, None)));
        }
        Ok(RowChange { action, key, others })
    }

    /// Returns whether a unique index has exactly the columns of the change's key, as far as that can be known.
    pub fn has_key_of(&self, change: &Change<'_>) -> bool {
        let is_same = |columns: &BTreeSet<String>| {
            columns.len() == change.key.len()
                && change.key.iter().all(|input| columns.contains(&*input.column))
        };
        change.key.is_empty() || !self.table.is_ordinary || self.table.unique_keys.iter().any(is_same)
    }

    /// Returns the statement that renames a column of the primary key, if the change's key looks like the result.
    pub fn key_renaming(&self, change: &Change<'_>) -> Option<String> {
        let old = self.table.primary_key.as_ref().and(self.table.unique_keys.first())?;
        let gone: Vec<_> =
            old.iter().filter(|name| change.inputs().all(|input| input.column != **name)).collect();
        let added: Vec<_> = change.key.iter().filter(|input| !old.contains(&*input.column)).collect();
        let ([gone], [added]) = (&gone[..], &added[..]) else { return None };
        (old.len() == change.key.len() && self.lacks(added)).then(|| {
            format!(
                "ALTER TABLE {} RENAME COLUMN {} TO {};",
                self.name.sql,
                quote(gone),
                quote(&added.column)
            )
        })
    }

    /// Returns the statements that replace the primary key. With `deletes`, they remove the rows that would prevent it.
    pub fn key_replacement(&self, change: &Change<'_>, deletes: bool) -> String {
        let table = &self.name.sql;
        let key = key_list(change);
        let mut sql = String::new();
        for input in change.key.iter().filter(|input| self.lacks(input)) {
            let type_name = field_type(input).unwrap_or_default();
            sql += &format!("ALTER TABLE {table} ADD COLUMN {} {type_name}; ", quote(&input.column));
        }
        if deletes {
            sql += &format!(
                "DELETE FROM {table} WHERE num_nulls({key}) > 0; \
                 DELETE FROM {table} WHERE ({key}) IN (SELECT {key} FROM {table} GROUP BY {key} HAVING count(*) > 1); "
            );
        }
        if let Some(constraint) = &self.table.primary_key {
            sql += &format!("ALTER TABLE {table} DROP CONSTRAINT {}; ", quote(constraint));
            let old = self.table.unique_keys.iter().take(1).flatten();
            sql.extend(
                old.map(|name| format!("ALTER TABLE {table} ALTER COLUMN {} DROP NOT NULL; ", quote(name))),
            );
        }
        sql + &format!("ALTER TABLE {table} ADD PRIMARY KEY ({key});")
    }

    /// Returns whether a field needs a new column. A null without a schema needs none.
    pub fn lacks(&self, input: &Input<'_>) -> bool {
        self.table.index_of(&input.column).is_none() && field_type(input).is_some()
    }

    /// Returns the statement that creates the table or its missing columns. All columns outside the key are nullable.
    pub fn completion(
        &self,
        change: &Change<'_>,
        missing_types: &[&str],
        options: &Options,
    ) -> Result<String, DefinitionError> {
        let mut definitions = Vec::new();
        for input in change.inputs().filter(|input| self.lacks(input)) {
            let name = &input.column;
            if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains('\0') {
                return Err(DefinitionError::ColumnName(name.to_string()));
            }
            let mut type_name = field_type(input).unwrap_or_default();
            if let Some(missing) = missing_types.iter().find(|missing| type_name.starts_with(**missing)) {
                type_name = type_name.replace(missing, "text");
            }

            // A schema has a zero in place of a default such as `now()`, so only Debezium's class trusts it.
            let schema = input.schema.filter(|_| options.naming.dialect == Dialect::Debezium);
            let default =
                schema.and_then(|own| column_text(schema, own.default.as_ref()?, &type_name).ok()?);
            let default =
                default.map(|text| format!(" DEFAULT {}", escape_literal(&text))).unwrap_or_default();
            definitions.push(format!("{} {type_name}{default}", quote(name)));
        }

        let table = &self.name.sql;
        if self.table.exists() {
            return Ok(format!(
                "ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {};",
                definitions.join(", ADD COLUMN IF NOT EXISTS ")
            ));
        }
        if change.key.iter().any(|input| input.value.is_null()) {
            return Err(DefinitionError::NullKey);
        }
        definitions.extend((!change.key.is_empty()).then(|| format!("PRIMARY KEY ({})", key_list(change))));
        Ok(format!("CREATE TABLE IF NOT EXISTS {table} ({});", definitions.join(", ")))
    }

    fn cells(&self, change: &Change<'_>, is_key: bool) -> Result<Cells, Obstacle> {
        let mut cells = Cells::new();
        for input in if is_key { &change.key } else { &change.others } {
            // A null needs no column, and the database computes a generated one.
            let index = self.table.index_of(&input.column);
            let Some(index) = index.filter(|index| is_key || !self.table.columns[*index].is_generated) else {
                continue;
            };
            if is_key {
                refuse_lost_nanoseconds(input, &self.table.columns[index])?;
            }
            if cells.insert(index, self.cell(change, input, index)?).is_some() && input.schema.is_some() {
                return Err(Obstacle::Invalid(format!("two fields would share the column {}", input.column)));
            }
        }
        Ok(cells)
    }

    fn cell(&self, change: &Change<'_>, input: &Input<'_>, index: usize) -> Result<Option<String>, Obstacle> {
        let column = &self.table.columns[index];
        let field = field_type(input).unwrap_or_default();
        // A column that has been widened has the text of the field's own type, so that it can be narrowed again. A
        // count of time has the same text for both types, apart from the nanoseconds that the column must keep.
        let is_count_of_time = stores_micros(&field) && matches!(*input.value, Value::Int(_));
        let is_widened = self.following.contains(&index)
            && !is_count_of_time
            && ["text", "varbit"].contains(&column.type_name.trim_end_matches("[]"));
        let takes_exact_text =
            || !matches!(&*column.type_name, "json" | "jsonb") && !is_postgis(&column.type_name);
        let text = match input.exact_text.filter(|_| takes_exact_text()) {
            Some(text) => Some(text.to_owned()),
            None => {
                column_text(input.schema, &input.value, if is_widened { &field } else { &column.type_name })
                    .map_err(|error| Obstacle::Invalid(format!("{}: {error}", input.column)))?
            }
        };
        if text.is_some() && self.table.has_other_money(column) {
            return Err(self.refuse_money(column));
        }
        if text.as_ref().is_none_or(|text| fits(text, &field, &column.type_name, column.modifier)) {
            return Ok(text);
        }

        let wider = match column.type_name.strip_prefix("jsonb") {
            Some(brackets) => format!("json{brackets}"),
            None => common_type(&column.type_name, &field),
        };
        // One malformed string from an application is a bad record, and no reason to give up a column's type.
        let is_trusted =
            change.is_from_table() || change.action == Action::Delete || !wider.starts_with("text");
        Err(self.retype(column, &wider, input.schema.is_some() && is_trusted))
    }

    fn refuse_money(&self, column: &Column) -> Obstacle {
        let name = &column.quoted_name;
        let numeric = if column.type_name.ends_with("[]") { "numeric[]" } else { "numeric" };
        Obstacle::Alteration {
            reason: format!(
                "the column {name} holds money, which needs an lc_monetary with two decimal places. It can be \
                 numeric instead, once no constraint or view uses it as money"
            ),
            sql: format!(
                "ALTER TABLE {} ALTER COLUMN {name} TYPE {numeric} USING {name}::{numeric};",
                self.name.sql
            ),
            is_automatic: false,
        }
    }

    fn retype(&self, column: &Column, wider: &str, is_automatic: bool) -> Obstacle {
        let Column { quoted_name: name, declared_type, .. } = column;
        // A direct cast of a floating-point number would round it.
        let step = if column.type_name.trim_end_matches("[]") == "money" { "" } else { "::text" };
        Obstacle::Alteration {
            reason: format!(
                "the column {name} has the type {declared_type}, which cannot hold the value exactly"
            ),
            sql: format!(
                "ALTER TABLE {} ALTER COLUMN {name} TYPE {wider} USING {name}{step}::{wider};",
                self.name.sql
            ),
            is_automatic,
        }
    }
}

pub fn key_list(change: &Change<'_>) -> String {
    change.key.iter().map(|input| quote(&input.column)).collect::<Vec<_>>().join(", ")
}

/// Refuses a key that would lose its nanoseconds, because records with different keys would then replace each other.
fn refuse_lost_nanoseconds(input: &Input<'_>, column: &Column) -> Result<(), Obstacle> {
    // This target keeps all digits, in a single value and in an array.
    let whole_text = || column_text(input.schema, &input.value, "text[]").ok().flatten();
    if !stores_micros(&column.type_name) || !whole_text().is_some_and(|text| has_nanoseconds(&text)) {
        return Ok(());
    }

    Err(Obstacle::Unsuitable(format!(
        "the key's column {} has the type {}, which cannot hold nanoseconds, so different keys would share a row. \
         Rename the table, create a new one with text as that column's type, and fill it with klamm connector reset. \
         Keep the renamed table if retention has deleted records of the topic",
        column.quoted_name, column.declared_type
    )))
}

fn field_type(input: &Input<'_>) -> Option<String> {
    column_type(input.schema, &input.value)
}

/// Returns whether a column has one of its field's past types, or the type to which two of them are widened.
fn follows(column: &Column, past: &[&str]) -> bool {
    past.contains(&&*column.declared_type)
        || past.iter().any(|left| {
            past.iter().any(|right| left != right && common_type(left, right) == column.declared_type)
        })
}
