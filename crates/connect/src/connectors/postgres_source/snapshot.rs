//! Reads tables in the order of their keys, so that an interrupted snapshot can continue after its last row.
//!
//! The first snapshot shows the database exactly at the start of the stream. Any other one is newer, so changes that it
//! already shows can follow it. The last record of each key is always correct.

use postgres_protocol::escape::escape_literal;

use super::catalog::{Definition, TableInfo};
use super::events::{Context, Table};
use super::position::SnapshotPoint;
use super::session::{BATCH_BYTES, BATCH_RECORDS, Session};
use crate::data::Record;
use crate::error::{TaskError, TaskResult};
use crate::postgres::pgoutput::Cell;
use crate::postgres::{Parameter, Row, quote};

struct Snapshot<'s, 'a> {
    session: &'s mut Session<'a>,
    infos: &'s [TableInfo],
    tables: Vec<Table>,
    context: Context,
    /// The last row that was read, with its table's index. It is held back until it is known whether another follows.
    held: Option<(usize, Row)>,
    /// The index of the table of the last record.
    previous_table: Option<usize>,
    records: Vec<Record>,
    size_bytes: usize,
}

/// Writes all rows of `infos`. `exported` names the snapshot of a slot that has just been created.
pub async fn take(
    session: &mut Session<'_>,
    infos: &mut [TableInfo],
    exported: Option<&str>,
) -> TaskResult<()> {
    let resumed = session.position.snapshot.take().unwrap_or_default();
    if infos.is_empty() {
        return Ok(());
    }
    // The offset can hold the progress of only one table, so that table is finished first.
    infos.sort_by_key(|info| info.tag() != resumed.table);
    let import = exported
        .map(|name| format!("set transaction snapshot {};", escape_literal(name)))
        .unwrap_or_default();
    // The locks keep out statements that rewrite a table, after which an older snapshot would see it as empty.
    let locks: String =
        infos.iter().map(|info| format!("select from {} limit 0;", from_clause(info))).collect();
    let sql = format!(
        "begin isolation level repeatable read read only; {import} {locks} select txid_snapshot_xmax(txid_current_snapshot())"
    );
    let xid = match session.catalog.connection.execute(&sql).await {
        // The table has been dropped or renamed since it was listed.
        Err(error) if error.code() == "42P01" => return Err(TaskError::transient(error)),
        rows => rows?.pop().unwrap_or_default().number::<u64>(0)?,
    };
    check_unchanged(session, infos).await?;
    let mut tables = Vec::new();
    for info in infos.iter() {
        tables.push(Table::new(session.catalog.define_table(info).await?, session.options));
    }
    let commit_micros = session.environment.runtime.wall().0 * 1_000;
    let context = Context {
        xid: xid as u32,
        lsn: session.position.commit.unwrap_or_default(),
        commit_micros,
        ..Context::default()
    };
    let mut snapshot = Snapshot {
        session,
        infos,
        tables,
        context,
        held: None,
        previous_table: None,
        records: Vec::new(),
        size_bytes: 0,
    };
    for (index, info) in infos.iter().enumerate() {
        snapshot.read(index, if info.tag() == resumed.table { &resumed.key } else { &[] }).await?;
    }
    snapshot.release(None).await?;
    session.catalog.connection.execute("commit").await?;
    Ok(())
}

/// Checks that no table was rewritten or replaced between the start of the snapshot and the granting of its locks. The
/// catalog's rows are those of the snapshot, but its functions see the present.
async fn check_unchanged(session: &mut Session<'_>, infos: &[TableInfo]) -> TaskResult<()> {
    let sql = "select name from unnest($1::text[], $2::text[]) as listed (name, id)
        where to_regclass(name)::oid is distinct from id::oid or exists (
            select from pg_class c
            where c.oid = any (array(select relid::oid from pg_partition_tree(id::oid)) || id::oid)
                and c.relfilenode <> 0 and c.relfilenode is distinct from pg_relation_filenode(c.oid))";
    let texts: Vec<[String; 2]> = infos.iter().map(|info| [info.sql_name(), info.oid.to_string()]).collect();
    let parameters =
        [0, 1].map(|index| Parameter::Texts(texts.iter().map(|it| Some(it[index].as_str())).collect()));
    match session.catalog.connection.query(sql, &parameters).await?.pop() {
        Some(row) => Err(TaskError::transient(format!(
            "{} was rewritten while its snapshot was starting",
            row.text(0)
        ))),
        None => Ok(()),
    }
}

/// Returns the condition for the rows whose keys follow the key in the parameters.
fn follows_key(definition: &Definition) -> String {
    let key = definition.key.iter().zip(1..).map(|(index, number)| {
        (quote(&definition.relation.columns[*index].name), &definition.columns[*index], format!("${number}"))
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

impl Snapshot<'_, '_> {
    async fn read(&mut self, index: usize, after: &[(String, String)]) -> TaskResult<()> {
        let info = &self.infos[index];
        let definition = &self.tables[index].definition;
        let columns = &definition.relation.columns;
        let key_names: Vec<&str> = definition.key.iter().map(|index| columns[*index].name.as_str()).collect();
        // If the key has changed since the snapshot was interrupted, the table is read from its start.
        let after = if after.iter().map(|(name, _)| name).eq(&key_names) { after } else { &[] };
        let key = key_names.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ");
        // The user may lack the right to read an excluded column.
        let select = |column: usize| {
            if self.tables[index].uses(column) { quote(&columns[column].name) } else { "null".to_owned() }
        };
        let selected = (0..columns.len()).map(select).collect::<Vec<_>>().join(", ");
        let mut sql = format!(
            "select {selected} from {} where ({})",
            from_clause(info),
            info.row_filter.as_deref().unwrap_or("true")
        );
        if !after.is_empty() {
            sql += &format!(" and {}", follows_key(definition));
        }
        if !key.is_empty() {
            sql += &format!(" order by {key}");
        }
        let verb = if after.is_empty() { "taking" } else { "resuming" };
        tracing::info!(
            "connector {}: {verb} a snapshot of {}",
            self.session.environment.name,
            info.sql_name()
        );
        self.session.measure_slot().await?;
        let parameters: Vec<_> = after.iter().map(|(_, value)| Parameter::Text(value)).collect();
        self.session.catalog.connection.start_query(&sql, &parameters).await?;
        let name = info.sql_name();
        while let Some((row, size_bytes)) =
            self.session.catalog.connection.next_row().await.map_err(|error| error.in_table(&name))?
        {
            self.release(Some(index)).await?;
            self.held = Some((index, row));
            self.size_bytes += size_bytes;
        }
        Ok(())
    }

    /// Turns the held row into a record. `next` is the table of the following row, if there is one.
    async fn release(&mut self, next: Option<usize>) -> TaskResult<()> {
        let Some((index, row)) = self.held.take() else {
            return if next.is_none() { self.send_completed(next).await } else { Ok(()) };
        };
        self.context.snapshot = match self.previous_table.replace(index) {
            _ if next.is_none() => "last",
            None => "first",
            _ if next != Some(index) => "last_in_data_collection",
            Some(previous) if previous != index => "first_in_data_collection",
            Some(_) => "true",
        };
        self.context.now_ms = self.session.environment.runtime.wall().0;
        let cells: Vec<Cell> =
            row.0.iter().cloned().map(|value| value.map_or(Cell::Null, Cell::Text)).collect();
        self.tables[index].insert("r", &cells, &self.context, &mut self.records)?;
        if next != Some(index) {
            return self.send_completed(next).await;
        }
        if self.size_bytes < BATCH_BYTES && self.records.len() < BATCH_RECORDS {
            return Ok(());
        }
        let definition = &self.tables[index].definition;
        let key: Vec<_> = definition
            .key
            .iter()
            .map(|it| (definition.relation.columns[*it].name.clone(), row.text(*it).to_owned()))
            .collect();
        // A table without a key cannot be resumed, so it stays in one transaction as long as possible.
        let is_boundary = !key.is_empty();
        self.send(index, Some(SnapshotPoint { table: self.infos[index].tag(), key }), is_boundary).await
    }

    async fn send_completed(&mut self, next: Option<usize>) -> TaskResult<()> {
        self.send(next.unwrap_or(self.infos.len()), next.map(|_| SnapshotPoint::default()), true).await
    }

    /// Sends the records, with an offset in which the first `completed` tables are complete.
    async fn send(
        &mut self,
        completed: usize,
        point: Option<SnapshotPoint>,
        is_boundary: bool,
    ) -> TaskResult<()> {
        let position = &mut self.session.position;
        let tables = position.tables.get_or_insert_default();
        let newly_completed: Vec<_> = self.infos[..completed]
            .iter()
            .rev()
            .map(TableInfo::tag)
            .take_while(|tag| !tables.contains(tag))
            .collect();
        tables.extend(newly_completed);
        position.snapshot = point;
        self.size_bytes = 0;
        let batch = self.session.batch(std::mem::take(&mut self.records), is_boundary);
        self.session
            .output
            .batches
            .send(batch)
            .await
            .map_err(|_| TaskError::transient("the task is stopping"))
    }
}

/// A table that others inherit from is read without them, because their changes are published under their own names.
fn from_clause(info: &TableInfo) -> String {
    format!("{}{}", if info.is_partitioned { "" } else { "only " }, info.sql_name())
}
