//! Reads tables in the order of their keys, so that an interrupted snapshot can continue after its last row.
//!
//! The first snapshot shows the database exactly at the start of the stream. Any other one is newer, so changes that it
//! already shows can follow it. The last record of each key is always correct.

use postgres_protocol::escape::escape_literal;

use super::catalog::TableInfo;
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
    let import = match exported {
        Some(name) => format!("set transaction snapshot {};", escape_literal(name)),
        None => {
            for info in infos.iter() {
                session.wait_for_writers(info).await?;
            }
            String::new()
        }
    };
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

impl Snapshot<'_, '_> {
    async fn read(&mut self, index: usize, after: &[(String, String)]) -> TaskResult<()> {
        let info = &self.infos[index];
        let definition = &self.tables[index].definition;
        let columns = &definition.relation.columns;
        let key_names: Vec<&str> = definition.key.iter().map(|index| columns[*index].name.as_str()).collect();
        // If the key has changed since the snapshot was interrupted, the table is read from its start.
        let after = if after.iter().map(|(name, _)| name).eq(&key_names) { after } else { &[] };
        let key = key_names.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ");
        let selected = columns.iter().map(|column| quote(&column.name)).collect::<Vec<_>>().join(", ");
        let mut sql = format!(
            "select {selected} from {} where ({})",
            from_clause(info),
            info.row_filter.as_deref().unwrap_or("true")
        );
        if !after.is_empty() {
            let placeholders: Vec<String> = (1..=after.len()).map(|number| format!("${number}")).collect();
            sql += &format!(" and ({key}) > ({})", placeholders.join(", "));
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
        while let Some((row, size_bytes)) = self.session.catalog.connection.next_row().await? {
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
