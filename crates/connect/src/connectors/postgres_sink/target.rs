//! A table that the sink writes to. It is created and widened on request.

use super::changes::{Change, Input};
use super::options::Options;
use super::statements::{Action, Cells, Column, RowChange};
use super::values::{column_text, column_type};
use crate::error::{TaskError, TaskResult};
use crate::postgres::{Connection, Parameter::Text, PgResult, quote};

const NAME_BYTES_MAX: usize = 63;
/// Concurrent `CREATE … IF NOT EXISTS` statements can fail, so all tasks take this lock first. It spells "klamm".
const DDL_LOCK: &str = "select pg_advisory_xact_lock(x'6b6c616d6d'::bigint);";
const COLUMNS: &str = "
    select a.attname, format_type(case t.typtype when 'd' then t.typbasetype else t.oid end, -1), a.attgenerated <> '',
        a.attidentity = 'a'
    from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = to_regclass($1) and a.attnum > 0 and not a.attisdropped
    order by a.attnum";

pub struct Target {
    pub sql_name: String,
    schema: Option<String>,
    /// Empty if the table does not exist. Columns are only ever appended, so their indexes are stable.
    pub columns: Vec<Column>,
}

/// Runs statements that create or alter objects, in one transaction.
pub async fn run_ddl(connection: &mut Connection, sql: &str) -> PgResult<()> {
    connection.execute(&format!("{DDL_LOCK} {sql}")).await.map(drop)
}

impl Target {
    pub fn new(topic: &str, options: &Options) -> Self {
        let (schema, name) = options.table_of(topic);
        let sql_name = schema.iter().chain([&name]).map(|part| quote(part)).collect::<Vec<_>>().join(".");
        Self { sql_name, schema, columns: Vec::new() }
    }

    /// Converts a change for this table. It must not be called in a transaction, because it may alter the table.
    pub async fn convert(
        &mut self,
        connection: &mut Connection,
        change: &Change<'_>,
        options: &Options,
    ) -> TaskResult<Option<RowChange>> {
        let (action, key, others) = match change {
            Change::Write { key, others, .. } if !options.is_upsert => {
                (Action::Insert, &key[..], &others[..])
            }
            Change::Write { key, others, is_partial } => {
                (if *is_partial { Action::Patch } else { Action::Upsert }, &key[..], &others[..])
            }
            Change::Delete { key } => (Action::Delete, &key[..], &[][..]),
            Change::Truncate => (Action::Truncate, &[][..], &[][..]),
        };
        if self.columns.is_empty() || !self.missing(key, others).is_empty() {
            self.load(connection).await?;
            // There is nothing to remove from a table that has not been created yet.
            if self.columns.is_empty()
                && options.creates_tables
                && matches!(action, Action::Delete | Action::Truncate)
            {
                return Ok(None);
            }
            Box::pin(self.complete(connection, key, others, options)).await?;
        }
        let change = RowChange { action, key: self.cells(key, true)?, others: self.cells(others, false)? };
        if change.key.len() < key.len()
            || change.key.values().any(Option::is_none) && action != Action::Insert
        {
            return Err(TaskError::BadRecord("a field of the key is null".to_owned()));
        }
        if change.key.is_empty() && change.others.is_empty() && action != Action::Truncate {
            return Err(TaskError::BadRecord("the record has no values to write".to_owned()));
        }
        Ok(Some(change))
    }

    fn cells(&self, inputs: &[Input<'_>], is_key: bool) -> TaskResult<Cells> {
        let mut cells = Cells::new();
        for input in inputs {
            // A null needs no column, and the database computes a generated one.
            let Some(index) =
                self.index_of(input.name).filter(|index| is_key || !self.columns[*index].is_generated)
            else {
                continue;
            };
            let text = column_text(input.schema, input.value, &self.columns[index].type_name);
            cells.insert(
                index,
                text.map_err(|error| TaskError::BadRecord(format!("{}: {error}", input.name)))?,
            );
        }
        Ok(cells)
    }

    fn index_of(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }

    /// Returns the names and types of the fields that need a new column.
    fn missing<'a>(&self, key: &[Input<'a>], others: &[Input<'a>]) -> Vec<(&'a str, String)> {
        let missing = key.iter().chain(others).filter(|input| self.index_of(input.name).is_none());
        missing.filter_map(|input| Some((input.name, column_type(input.schema, input.value)?))).collect()
    }

    async fn load(&mut self, connection: &mut Connection) -> PgResult<()> {
        for row in connection.query(COLUMNS, &[Text(&self.sql_name)]).await? {
            if self.index_of(row.text(0)).is_none() {
                let name = row.text(0).to_owned();
                self.columns.push(Column {
                    quoted_name: quote(&name),
                    name,
                    type_name: row.text(1).to_owned(),
                    is_generated: row.flag(2),
                    is_insert_only: row.flag(3),
                });
            }
        }
        Ok(())
    }

    /// Creates the table or its missing columns. All columns outside the key are nullable.
    async fn complete(
        &mut self,
        connection: &mut Connection,
        key: &[Input<'_>],
        others: &[Input<'_>],
        options: &Options,
    ) -> TaskResult<()> {
        let missing = self.missing(key, others);
        if missing.is_empty() {
            return Ok(());
        }
        if let Some((name, _)) = missing
            .iter()
            .find(|(name, _)| name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains('\0'))
        {
            return Err(TaskError::BadRecord(format!(
                "{name:.100?} cannot be the name of a column, which has 1 to {NAME_BYTES_MAX} bytes"
            )));
        }
        let table = &self.sql_name;
        let definitions = missing.iter().map(|(name, column_type)| format!("{} {column_type}", quote(name)));
        if !self.columns.is_empty() {
            let sql = format!(
                "ALTER TABLE {table} {};",
                definitions.map(|it| format!("ADD COLUMN IF NOT EXISTS {it}")).collect::<Vec<_>>().join(", ")
            );
            if !options.adds_columns {
                return Err(TaskError::BadRecord(format!(
                    "the table lacks columns. Set auto.evolve=true, or run: {sql}"
                )));
            }
            run_ddl(connection, &sql).await?;
            return Ok(self.load(connection).await?);
        }
        if key.iter().any(|input| input.value.is_null()) {
            return Err(TaskError::BadRecord("a field of the key is null".to_owned()));
        }
        let key_names: Vec<String> = key.iter().map(|input| quote(input.name)).collect();
        let primary_key = (!key.is_empty()).then(|| format!("PRIMARY KEY ({})", key_names.join(", ")));
        let mut sql = format!(
            "CREATE TABLE IF NOT EXISTS {table} ({});",
            definitions.chain(primary_key).collect::<Vec<_>>().join(", ")
        );
        if let Some(schema) = self.schema.as_deref().map(quote)
            && connection.query_one("select to_regnamespace($1) is null", &[Text(&schema)]).await?.flag(0)
        {
            sql = format!("CREATE SCHEMA IF NOT EXISTS {schema}; {sql}");
        }
        if !options.creates_tables {
            return Err(TaskError::Fatal(format!(
                "the table {table} does not exist. Set auto.create=true, or run: {sql}"
            )));
        }
        run_ddl(connection, &sql).await?;
        self.load(connection).await?;
        // Another task may have created the table first, from a record with other fields.
        match self.missing(key, others).is_empty() {
            true => Ok(()),
            false => Err(TaskError::transient(format!("{} was created with other columns", self.sql_name))),
        }
    }
}
