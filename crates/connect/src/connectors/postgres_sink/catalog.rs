//! Reads the definition of a table in the copy.

use std::collections::BTreeSet;

use crate::postgres::{CURRENCY, Connection, Parameter::Text, PgError, PgResult, quote};

/// Starts a transaction that soon gives up on a locked table, so that the others can be written. It outlasts the default
/// `deadlock_timeout`, after which autovacuum yields its lock.
pub const BEGIN: &str = "begin; set local lock_timeout = '1500ms';";
/// Work on a whole table cannot be split, so the user's limit would cancel every attempt.
pub const NO_TIMEOUT: &str = "set local statement_timeout = 0;";
/// Concurrent `CREATE … IF NOT EXISTS` statements can fail, so all tasks take this lock first. It spells "klamm".
pub const DDL_LOCK: &str = "select pg_advisory_xact_lock(x'6b6c616d6d'::bigint);";

/// The comment on a table that a sink has created. Unlike a note, it vanishes if someone replaces the table.
pub const OWN_COMMENT: &str = "Created by klamm-connect.";
const DEFINITION: &str = "
    select a.attname, format_type(case t.typtype when 'd' then t.typbasetype else t.oid end, -1),
        format_type(a.atttypid, a.atttypmod), greatest(a.atttypmod, t.typtypmod), a.attgenerated <> '',
        a.attidentity = 'a', a.attnotnull,
        (select format('%s.%I', relnamespace::regnamespace, relname) from pg_class where oid = to_regclass($1)),
        (select relkind in ('r', 'p') from pg_class where oid = to_regclass($1)),
        (select conname from pg_constraint where conrelid = to_regclass($1) and contype = 'p'),
        to_json(array(
            select to_json(array(
                select attname from pg_attribute where attrelid = indrelid and attnum = any(indkey[0:indnkeyatts - 1])
            ))
            from pg_index where indrelid = to_regclass($1) and indisunique order by indisprimary desc, indexrelid
        )),
        a.atthasdef or a.attidentity <> '' or t.typdefault is not null, (select obj_description(to_regclass($1), 'pg_class')),
        a.atttypid, t.typtype = 'd' or t.typcategory = 'A' or t.oid = 'money'::regtype
    from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = to_regclass($1) and a.attnum > 0 and not a.attisdropped
    order by a.attnum";

#[derive(Default, PartialEq, Eq)]
pub struct Table {
    /// The name with its schema, quoted where necessary.
    pub full_name: String,
    /// Empty if the table does not exist.
    pub columns: Vec<Column>,
    /// False for a view or a foreign table.
    pub is_ordinary: bool,
    /// Whether a sink has created it.
    pub is_own: bool,
    /// The name of the constraint.
    pub primary_key: Option<String>,
    /// The columns of each unique index, starting with the primary key.
    pub unique_keys: Vec<BTreeSet<String>>,
    other_money_types: Vec<String>,
}

#[derive(PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub quoted_name: String,
    /// The type without its length. A cast to a length would truncate a value, where an assignment reports an error.
    pub type_name: String,
    /// The type with its length, or the domain.
    pub declared_type: String,
    /// PostgreSQL's encoding of the length or the precision, or -1.
    pub modifier: i32,
    pub is_generated: bool,
    /// A column that is `GENERATED ALWAYS AS IDENTITY` can be inserted, but not updated.
    pub is_insert_only: bool,
    pub is_required: bool,
    pub has_default: bool,
    /// The OID of the type, if that could hold `money`.
    possible_money_type: Option<String>,
}

impl Table {
    pub async fn load(connection: &mut Connection, name: &str) -> PgResult<Self> {
        let mut table = Self::read(connection, name, Vec::new()).await?;
        if table.columns.iter().any(|column| column.possible_money_type.is_some()) {
            table.other_money_types = other_money_types(connection).await?;
        }
        Ok(table)
    }

    /// Returns whether `name` now has another definition than this one.
    pub async fn has_changed(&self, connection: &mut Connection, name: &str) -> PgResult<bool> {
        Ok(Self::read(connection, name, self.other_money_types.clone()).await? != *self)
    }

    async fn read(connection: &mut Connection, name: &str, other_money_types: Vec<String>) -> PgResult<Self> {
        let rows = connection.query(DEFINITION, &[Text(name)]).await?;
        let Some(first) = rows.first() else { return Ok(Self::default()) };

        let columns = rows.iter().map(|row| {
            Ok(Column {
                name: row.text(0).to_owned(),
                quoted_name: quote(row.text(0)),
                type_name: short_name(row.text(1)),
                declared_type: short_name(row.text(2)),
                modifier: row.number(3)?,
                is_generated: row.flag(4),
                is_insert_only: row.flag(5),
                is_required: row.flag(6),
                has_default: row.flag(11),
                possible_money_type: row.flag(14).then(|| row.text(13).to_owned()),
            })
        });
        Ok(Self {
            full_name: first.text(7).to_owned(),
            columns: columns.collect::<PgResult<_>>()?,
            is_ordinary: first.flag(8),
            is_own: first.optional(12).is_some_and(|comment| comment.contains(OWN_COMMENT)),
            primary_key: first.optional(9).map(str::to_owned),
            unique_keys: serde_json::from_str(first.text(10)).map_err(|_| PgError::malformed("index"))?,
            other_money_types,
        })
    }

    /// Returns whether the column holds `money` that other sessions would not read with the two decimal places that the
    /// sink writes.
    pub fn has_other_money(&self, column: &Column) -> bool {
        column.possible_money_type.as_ref().is_some_and(|oid| self.other_money_types.contains(oid))
    }

    pub fn exists(&self) -> bool {
        !self.columns.is_empty()
    }

    pub fn index_of(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }

    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }
}

/// Returns the OIDs of all types that hold `money`, unless the database's locale gives it two decimal places.
async fn other_money_types(connection: &mut Connection) -> PgResult<Vec<String>> {
    let types = format!("select unnest(types) from ({CURRENCY}) as currency where digits <> 2");
    let rows =
        connection.execute(&format!("set lc_monetary to default; {types}; set lc_monetary = 'C'")).await?;
    Ok(rows.iter().map(|row| row.text(0).to_owned()).collect())
}

/// Returns the spelling of a type that the sink uses for new columns.
fn short_name(name: &str) -> String {
    name.replace(" without time zone", "")
        .replace("timestamp with time zone", "timestamptz")
        .replace("time with time zone", "timetz")
        .replace("bit varying", "varbit")
}
