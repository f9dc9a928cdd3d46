//! The connection on which snapshots read tables, in the order of their keys.

use postgres_protocol::escape::escape_literal;

use super::catalog::{Catalog, Definition};
use super::events::Table;
use super::inventory::TableInfo;
use super::ledger::Job;
use super::options::Options;
use crate::error::{TaskError, TaskResult};
use crate::postgres::{Parameter::Text, PgResult, Row, quote};
use crate::task::Environment;

/// How often a snapshot checks whether another statement is waiting for its locks.
const GIVE_WAY_POLL_MS: u64 = 1_000;

pub struct Scanner {
    pub catalog: Catalog,
    process: String,
}

/// Ends a scan before the end of the table.
pub struct Limit<'a> {
    pub rows: usize,
    /// Each row gets one more column, which says whether its key is higher than this one.
    pub last_key: &'a [String],
}

impl Scanner {
    pub async fn connect(options: &Options, environment: &Environment) -> PgResult<Self> {
        let mut catalog = Catalog::connect(options, environment).await?;
        let process = catalog.connection.query_one("select pg_backend_pid()", &[]).await?.text(0).to_owned();
        Ok(Self { catalog, process })
    }

    /// `exported` names the snapshot of a slot that has just been created.
    pub async fn begin(&mut self, exported: Option<&str>) -> PgResult<()> {
        let import = exported
            .map(|name| format!("set transaction snapshot {}", escape_literal(name)))
            .unwrap_or_default();
        self.catalog
            .connection
            .execute(&format!("begin isolation level repeatable read read only; {import}"))
            .await
            .map(drop)
    }

    /// Locks a table against migrations until the transaction ends. Returns why that is not possible now.
    pub async fn lock(&mut self, table: &TableInfo) -> PgResult<Option<String>> {
        // A table that was rewritten after the start of the transaction would appear empty. The catalog's rows are
        // those of the transaction's start, but its functions see the present.
        let sql = format!(
            "savepoint locking; select from {} limit 0; release locking;
            select where to_regclass({})::oid <> {oid} or exists (
                select from unnest(array(select relid::oid from pg_partition_tree({oid}::oid)) || {oid}::oid) id
                    left join pg_class c on c.oid = id
                where c.relfilenode is distinct from coalesce(pg_relation_filenode(id), 0))",
            from_clause(table),
            escape_literal(&table.sql_name()),
            oid = table.oid,
        );
        let obstacle = match self.catalog.connection.execute(&sql).await {
            Ok(rows) => return Ok((!rows.is_empty()).then(|| "it has just been rewritten".to_owned())),
            Err(error) if error.is_lock_timeout() => "it is locked".to_owned(),
            Err(error) if error.code().starts_with("42") => error.to_string(),
            Err(error) => return Err(error),
        };
        self.catalog.connection.execute("rollback to locking; release locking").await?;
        Ok(Some(obstacle))
    }

    /// Returns the highest key of a table, which is empty if it has no rows.
    pub async fn last_key(&mut self, info: &TableInfo, definition: &Definition) -> PgResult<Vec<String>> {
        let key: Vec<String> = definition.key_names().map(quote).collect();
        let sql = format!(
            "select {} from {} order by {} desc limit 1",
            key.join(", "),
            from_clause(info),
            key.join(" desc, ")
        );
        let row = self.catalog.connection.query(&sql, &[]).await?.pop().unwrap_or_default();
        Ok(row.0.iter().flatten().map(ToString::to_string).collect())
    }

    /// Starts to read the rows that `job` has not written yet. The table must be locked.
    pub async fn start(
        &mut self,
        info: &TableInfo,
        table: &Table,
        job: &Job,
        limit: Option<Limit<'_>>,
    ) -> PgResult<()> {
        let definition = &table.definition;
        let mut parameters = Vec::new();
        // The user may lack the right to read an excluded column.
        let columns = definition.relation.columns.iter().enumerate();
        let mut selected: Vec<String> = columns
            .map(|(index, column)| if table.uses(index) { quote(&column.name) } else { "null".to_owned() })
            .collect();
        let mut conditions = vec![self.catalog.row_filter(info).await?.unwrap_or_else(|| "true".to_owned())];
        conditions.extend(job.filter.clone());

        // If the key has changed since the snapshot was interrupted, the table is read from its start.
        if !job.after.is_empty() && job.after.iter().map(|(name, _)| name).eq(definition.key_names()) {
            conditions.push(follows_key(definition, 1));
            parameters.extend(job.after.iter().map(|(_, value)| Text(value)));
        }
        if let Some(Limit { last_key: key @ [_, ..], .. }) = limit {
            selected.push(follows_key(definition, parameters.len() + 1));
            parameters.extend(key.iter().map(|value| Text(value)));
        }

        let mut sql = format!(
            "select {} from {} where ({}\n)",
            selected.join(", "),
            from_clause(info),
            conditions.join("\n) and (")
        );
        if !definition.key.is_empty() {
            sql += &format!(" order by {}", definition.key_names().map(quote).collect::<Vec<_>>().join(", "));
        }
        sql.extend(limit.map(|limit| format!(" limit {}", limit.rows)));
        if job.filter.is_some() {
            // A user's condition may name the user's own tables and functions.
            self.catalog.connection.execute("set local search_path to default").await?;
        }
        self.catalog.connection.start_query(&sql, &parameters).await
    }

    /// Returns a future that ends this connection, and then fails, once a statement is waiting for its locks. The
    /// application's writes would queue up behind that statement for as long as the snapshot takes.
    pub fn give_way<'a>(
        &self,
        options: &'a Options,
        environment: &'a Environment,
    ) -> impl Future<Output = TaskResult<!>> + use<'a> {
        const SQL: &str = "select pg_terminate_backend($1) where exists (
            select from pg_locks where not granted and locktype = 'relation' and $1 = any (pg_blocking_pids(pid)))";
        let process = self.process.clone();
        async move {
            environment.cluster.sleep(GIVE_WAY_POLL_MS).await;
            let mut catalog = Catalog::connect(options, environment).await?;
            while catalog.connection.query(SQL, &[Text(&process)]).await?.is_empty() {
                environment.cluster.sleep(GIVE_WAY_POLL_MS).await;
            }
            Err(TaskError::transient(
                "the snapshot has given way to a statement that needs a lock on one of its tables",
            ))
        }
    }
}

/// Returns the names and values of a row's key, after which a snapshot can continue.
pub fn key_of(row: &Row, definition: &Definition) -> Vec<(String, String)> {
    definition
        .key_names()
        .zip(&definition.key)
        .map(|(name, index)| (name.to_owned(), row.text(*index).to_owned()))
        .collect()
}

/// Returns the condition for the rows whose keys follow the key in the parameters from `first_parameter` on.
fn follows_key(definition: &Definition, first_parameter: usize) -> String {
    let key = definition.key.iter().zip(first_parameter..).map(|(index, number)| {
        (
            quote(&definition.relation.columns[*index].name),
            &definition.columns[*index],
            definition.columns[*index].parameter(number),
        )
    });
    let key: Vec<_> = key.collect();
    if key.iter().all(|(_, column, _)| column.operator_schema.is_none()) {
        let (names, values): (Vec<&str>, Vec<&str>) =
            key.iter().map(|(name, _, value)| (name.as_str(), value.as_str())).unzip();
        return format!("({}) > ({})", names.join(", "), values.join(", "));
    }

    // A row comparison has only one operator for all its columns.
    key.iter().rev().fold("false".to_owned(), |rest, (name, column, value)| {
        format!(
            "({name} {} {value} and ({name} {} {value} or {rest}))",
            column.operator(">="),
            column.operator(">")
        )
    })
}

/// A table that others inherit from is read without them, because their changes are published under their own names.
fn from_clause(info: &TableInfo) -> String {
    format!("{}{}", if info.is_partitioned { "" } else { "only " }, info.sql_name())
}
