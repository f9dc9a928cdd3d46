//! The table `klamm_snapshot_keys`, which has the keys that were written since a repeated snapshot began. Each of its
//! rows has the keys of one batch.

use std::collections::{BTreeMap, BTreeSet};

use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::catalog::{DDL_LOCK, Table};
use super::statements::Cells;
use super::target::Target;
use super::values::stores_micros;
use crate::postgres::{Connection, Parameter::Text, PgError, PgResult};

pub const CREATE: &str = "CREATE TABLE IF NOT EXISTS klamm_snapshot_keys \
    (group_id text, topic text, batch uuid DEFAULT gen_random_uuid(), shape text, keys json, PRIMARY KEY (group_id, topic, batch));";
const OWN_ROWS: &str = "klamm_snapshot_keys where group_id = $1 and topic = $2";
/// The text of a key with one of these types still finds its row after the column's type has changed.
const STABLE_TYPES: [&str; 6] = ["smallint", "integer", "bigint", "uuid", "text", "character varying"];

/// The keys of one topic.
#[derive(Clone, Copy)]
pub struct SnapshotKeys<'a> {
    pub group: &'a str,
    pub topic: &'a str,
}

/// What a batch was written to.
#[derive(Serialize, Deserialize)]
struct Shape {
    table: String,
    /// The name and the type of each column of the key.
    key: Vec<(String, String)>,
    /// The types of the fields whose columns follow them.
    fields: BTreeMap<String, BTreeSet<String>>,
}

/// Returns whether the table exists and the user may use it.
pub async fn is_usable(connection: &mut Connection) -> PgResult<bool> {
    let sql = "select bool_and(has_table_privilege(to_regclass('klamm_snapshot_keys'), name))
        from unnest(array['select', 'insert', 'delete']) name";
    Ok(connection.query_one(sql, &[]).await?.flag(0))
}

/// Creates the table if it is missing and the user may do so.
pub async fn create(connection: &mut Connection) -> PgResult<()> {
    let sql = "select to_regclass('klamm_snapshot_keys') is null and has_schema_privilege(current_schema(), 'create')";
    if connection.query_one(sql, &[]).await?.flag(0) {
        connection.execute(&format!("{DDL_LOCK} {CREATE}")).await?;
    }
    Ok(())
}

impl SnapshotKeys<'_> {
    /// Adds one row. There must be a key, and all keys must have the same columns.
    pub async fn add(self, connection: &mut Connection, target: &Target, keys: &[&Cells]) -> PgResult<()> {
        let table = &target.table;
        let key = keys[0].keys().map(|index| &table.columns[*index]);
        let key = key.map(|column| (column.name.clone(), column.type_name.clone())).collect();
        let mut fields = target.field_types.clone();
        fields.retain(|name, _| table.index_of(name).is_some_and(|index| target.following.contains(&index)));
        let shape = json!(Shape { table: table.full_name.clone(), key, fields }).to_string();
        let keys = json!(keys.iter().map(|key| key.values().collect()).collect::<Vec<Vec<_>>>()).to_string();

        let sql = "insert into klamm_snapshot_keys (group_id, topic, shape, keys) values ($1, $2, $3, $4)";
        connection
            .query(sql, &[Text(self.group), Text(self.topic), Text(&shape), Text(&keys)])
            .await
            .map(drop)
    }

    pub async fn clear(self, connection: &mut Connection) -> PgResult<()> {
        if is_usable(connection).await? {
            connection
                .query(&format!("delete from {OWN_ROWS}"), &[Text(self.group), Text(self.topic)])
                .await?;
        }
        Ok(())
    }

    /// Deletes the table's rows whose keys have not been added, and returns their number. Returns `None` without
    /// deleting if there are not `batches` rows of keys, or if they do not all fit the table's key.
    pub async fn sweep(
        self,
        connection: &mut Connection,
        table: &Table,
        batches: u64,
    ) -> PgResult<Option<u64>> {
        let own = [Text(self.group), Text(self.topic)];
        let mut shapes: Vec<Shape> = Vec::new();
        let mut found = 0;
        for row in
            connection.query(&format!("select shape, count(*) from {OWN_ROWS} group by 1"), &own).await?
        {
            shapes.push(serde_json::from_str(row.text(0)).map_err(|_| PgError::malformed("row of keys"))?);
            found += row.number::<u64>(1)?;
        }
        let conditions: Option<BTreeSet<String>> =
            shapes.iter().map(|shape| shape.condition(table)).collect();
        let Some(conditions) = conditions.filter(|conditions| conditions.len() <= 1 && found == batches)
        else {
            return Ok(None);
        };

        // The planner cannot know how many keys there are, and a nested loop would take quadratic time.
        connection.execute("set local enable_nestloop = off").await?;
        let sql = format!(
            "with noted as materialized (select json_array_elements(keys) as key from {OWN_ROWS}),
                deleted as (delete from {} as target where not exists (select from noted where {}) returning 1)
            select count(*) from deleted",
            table.full_name,
            conditions.first().map_or("true", String::as_str),
        );
        let deleted = connection.query_one(&sql, &own).await?.number(0)?;
        narrow_columns(connection, table, &shapes).await?;
        Ok(Some(deleted))
    }
}

impl Shape {
    /// Returns the SQL that compares a row with a noted key.
    fn condition(&self, table: &Table) -> Option<String> {
        let parts = self.key.iter().enumerate().map(|(index, (name, type_name))| {
            let column = table.column(name).filter(|_| self.table == table.full_name)?;
            (column.type_name == *type_name || STABLE_TYPES.contains(&&**type_name)).then(|| {
                format!("target.{} = (noted.key ->> {index})::{}", column.quoted_name, column.type_name)
            })
        });
        Some(parts.collect::<Option<Vec<_>>>()?.join(" and ")).filter(|condition| !condition.is_empty())
    }
}

/// Gives each column its field's type, if all remaining rows were written with that type.
async fn narrow_columns(connection: &mut Connection, table: &Table, shapes: &[Shape]) -> PgResult<()> {
    for column in &table.columns {
        let types: BTreeSet<&String> =
            shapes.iter().filter_map(|shape| shape.fields.get(&column.name)).flatten().collect_ordered();
        let Some(field) = types.first().filter(|field| types.len() == 1 && ***field != column.declared_type)
        else {
            continue;
        };
        // These casts could pad or cut a value, because the field's type does not describe an exact text.
        if field.starts_with("bit(") || field.starts_with("boolean") && column.type_name.contains("bit") {
            continue;
        }

        let name = &column.quoted_name;
        // The cast would round nanoseconds.
        let finer =
            format!("SELECT 1 FROM {} WHERE {name}::text ~ '[.][0-9]{{6}}0*[1-9]' LIMIT 1", table.full_name);
        if stores_micros(field) && !connection.execute(&finer).await?.is_empty() {
            continue;
        }

        let sql = format!(
            "ALTER TABLE {} ALTER COLUMN {name} TYPE {field} USING {name}::{field};",
            table.full_name
        );
        connection.execute("savepoint narrowing").await?;
        match connection.execute(&sql).await {
            Err(error @ PgError::Server { .. }) => {
                tracing::warn!("a column keeps its wider type, because this has failed: {sql} {error}");
                connection.execute("rollback to narrowing").await?;
            }
            outcome => _ = outcome?,
        }
    }
    Ok(())
}
