//! Follows the replication slot.
//!
//! **Invariant:** the slot is confirmed only up to an offset that Kafka has committed.

use std::collections::BTreeMap;

use futures_util::FutureExt as _;
use klamm_client::runtime::MonoMs;

use super::catalog::{Definition, TableInfo};
use super::events::{Context, Table};
use super::position::Partial;
use super::session::{BATCH_BYTES, BATCH_RECORDS, Session};
use crate::data::Record;
use crate::error::{TaskError, TaskResult};
use crate::postgres::pgoutput::{self, Cell, Change, Message, Relation};
use crate::postgres::{Connection, Lsn, Parameter, PgError, quote};

const STATUS_INTERVAL_MS: u64 = 1_000;
/// How often the position is committed while only other tables change, so that PostgreSQL can remove its WAL.
const IDLE_COMMIT_INTERVAL_MS: u64 = 10_000;
const TABLE_POLL_INTERVAL_MS: u64 = 10_000;
/// The server responds to every status update, unless it is busy decoding a large transaction.
const SILENCE_MS_MAX: u64 = 300_000;

struct Stream<'s, 'a> {
    session: &'s mut Session<'a>,
    connection: Connection,
    /// `None` for a table that is published but not captured.
    tables: BTreeMap<u32, Option<Table>>,
    /// The open transaction's last change. Its count is 0 before the first one.
    transaction: Option<Partial>,
    context: Context,
    records: Vec<Record>,
    size_bytes: usize,
    /// Whether a part of the open transaction has been sent.
    is_split: bool,
    sent_commit: Option<Lsn>,
    sent_at: MonoMs,
    status_at: MonoMs,
}

/// Sends changes until there are new tables that need a snapshot, and returns those.
pub async fn follow(session: &mut Session<'_>, mut connection: Connection) -> TaskResult<Vec<TableInfo>> {
    let options = session.options;
    let runtime = &session.environment.runtime;
    // Replication commands do not support the `E'…'` form of literals.
    let publication = quote(&options.publication).replace('\'', "''");
    let start = session.position.commit.unwrap_or_default();
    let command = format!(
        "START_REPLICATION SLOT {} LOGICAL {start} (proto_version '1', publication_names '{publication}')",
        quote(&options.slot)
    );
    connection.start_replication(&command).await?;
    // Another client may have advanced the slot during the snapshot. The server would then silently start later.
    session.check_slot_is_behind().await?;
    let now = runtime.mono();
    let context = Context { snapshot: "false", previous_commit: Some(start), ..Context::default() };
    let mut stream = Stream {
        session,
        connection,
        tables: BTreeMap::new(),
        transaction: None,
        context,
        records: Vec::new(),
        size_bytes: 0,
        is_split: false,
        sent_commit: None,
        sent_at: now,
        status_at: now,
    };
    stream.send().await?;
    stream.run().await
}

impl Stream<'_, '_> {
    async fn run(&mut self) -> TaskResult<Vec<TableInfo>> {
        let runtime = &self.session.environment.runtime;
        let mut heard_at = runtime.mono();
        let mut poll_at = heard_at.plus_ms(TABLE_POLL_INTERVAL_MS);
        loop {
            let received = match self.connection.receive_copy_data().now_or_never() {
                Some(received) => Some(received),
                None => runtime.timeout_at(self.status_at, self.connection.receive_copy_data()).await,
            };
            let is_silent = received.is_none();
            match received {
                Some(Ok(data)) => {
                    self.size_bytes += data.len();
                    self.handle(pgoutput::decode(data)?).await?;
                }
                Some(Err(error)) => self.tolerate(error)?,
                None => {}
            }
            let now = runtime.mono();
            if !is_silent {
                heard_at = now;
            } else if now.since_ms(heard_at) > SILENCE_MS_MAX {
                return Err(TaskError::transient("PostgreSQL has stopped responding"));
            }
            if now >= self.status_at {
                self.send_status(is_silent).await?;
            }
            let is_full = !self.records.is_empty()
                && (self.size_bytes >= BATCH_BYTES || self.records.len() >= BATCH_RECORDS);
            if self.transaction.is_some() {
                // The batch is larger here than at a commit, so that a stream of small transactions is cut at commits.
                if is_full && (self.size_bytes >= 2 * BATCH_BYTES || self.records.len() >= 2 * BATCH_RECORDS)
                {
                    self.send().await?;
                }
                continue;
            }
            let has_moved = self.session.position.commit != self.sent_commit;
            let is_complete = (self.is_split || !self.records.is_empty())
                && (!self.connection.has_message() || now >= poll_at);
            if is_full || is_complete || has_moved && now.since_ms(self.sent_at) >= IDLE_COMMIT_INTERVAL_MS {
                self.send().await?;
            }
            if now >= poll_at {
                self.session.measure_slot().await?;
                let new_tables = self.session.find_new_tables(true).await?;
                if !new_tables.is_empty() {
                    return Ok(new_tables);
                }
                poll_at = runtime.mono().plus_ms(TABLE_POLL_INTERVAL_MS);
            }
        }
    }

    /// Returns the error, unless it is about a large row of a table that is not captured.
    fn tolerate(&self, error: PgError) -> TaskResult<()> {
        let PgError::TooLarge { start, .. } = &error else { return Err(error.into()) };
        match pgoutput::changed_relation(start).and_then(|oid| self.tables.get(&oid)) {
            Some(Some(Table { definition: Definition { relation, .. }, .. })) => {
                Err(error.in_table(&format!("{}.{}", relation.schema, relation.name)))
            }
            Some(None) => Ok(()),
            None => Err(error.into()),
        }
    }

    async fn handle(&mut self, message: Message) -> TaskResult<()> {
        let position = &mut self.session.position;
        match message {
            Message::Keepalive { position: sent, wants_reply } => {
                if self.transaction.is_none() {
                    position.commit = position.commit.max(Some(sent));
                }
                if wants_reply {
                    // A server that is shutting down waits until its last position is confirmed.
                    self.sent_at = MonoMs(0);
                    self.send_status(false).await?;
                }
            }
            Message::Begin { xid, commit_micros } => {
                self.transaction = Some(Partial { xid, lsn: Lsn(0), count: 0 });
                self.context = Context { xid, commit_micros, origin: None, ..self.context.clone() };
            }
            Message::Origin { name, lsn } => self.context.origin = Some((name.into(), lsn)),
            Message::Commit { end } => {
                self.transaction = None;
                self.context.previous_commit = Some(end);
                position.commit = Some(end);
                position.commit_micros = self.context.commit_micros;
                position.partial.take_if(|partial| partial.xid == self.context.xid);
            }
            Message::Relation(relation) => Box::pin(self.define(relation)).await?,
            Message::Change(lsn, change) => {
                let last = self
                    .transaction
                    .as_mut()
                    .ok_or_else(|| PgError::malformed("stream, with a change outside a transaction"))?;
                last.count = if last.lsn == lsn { last.count + 1 } else { 1 };
                last.lsn = lsn;
                if !position.partial.is_some_and(|written| written.covers(*last)) {
                    position.partial = Some(*last);
                    self.context.lsn = lsn;
                    self.context.now_ms = self.session.environment.runtime.wall().0;
                    self.apply(change).await?;
                }
            }
            Message::Other => {}
        }
        Ok(())
    }

    async fn define(&mut self, relation: Relation) -> TaskResult<()> {
        self.session.note_name(&relation);
        let oid = relation.oid;
        let previous = self.tables.insert(oid, None).flatten();
        if !self.session.options.includes(&relation.schema, &relation.name) {
            return Ok(());
        }
        let mut definition = self.session.catalog.define_relation(relation).await?;
        // With a full identity, only the catalog knows the key, and it no longer has the table.
        if let Some(previous) = previous.filter(|_| !definition.is_current && definition.key.is_empty()) {
            let names = previous
                .definition
                .key
                .iter()
                .map(|index| &previous.definition.relation.columns[*index].name);
            let key =
                names.map(|name| definition.relation.columns.iter().position(|column| column.name == *name));
            definition.key = key.collect::<Option<_>>().unwrap_or_default();
        }
        self.tables.insert(oid, Some(Table::new(definition, self.session.options)));
        Ok(())
    }

    async fn apply(&mut self, change: Change) -> TaskResult<()> {
        let Self { session, tables, context, records, .. } = self;
        let (oid, operation) = match &change {
            Change::Insert { relation, .. } => (relation, "c"),
            Change::Update { relation, .. } => (relation, "u"),
            Change::Delete { relation, .. } => (relation, "d"),
            Change::Truncate { relations } => {
                for table in relations.iter().filter_map(|oid| tables.get(oid)?.as_ref()) {
                    let Relation { schema, name, .. } = &table.definition.relation;
                    match session.options.skips("t") {
                        true => session.warn_once(format!("{schema}.{name} was truncated; set skipped.operations=none to publish truncations")),
                        false => table.truncate(context, records),
                    }
                }
                return Ok(());
            }
        };
        let table = tables
            .get_mut(oid)
            .ok_or_else(|| PgError::malformed("stream, with a change to an unknown table"))?;
        let Some(table) = table.as_mut().filter(|_| !session.options.skips(operation)) else { return Ok(()) };
        match change {
            Change::Insert { mut new, .. } => {
                // A publication's row filter turns an update into an insert if only the new row matches.
                fill_unchanged(session, table, context.xid, Some(&[]), &mut new).await?;
                table.insert("c", &new, context, records)
            }
            Change::Update { old, mut new, .. } => {
                fill_unchanged(session, table, context.xid, old.as_deref(), &mut new).await?;
                table.update(old.as_deref(), &new, context, records)
            }
            Change::Delete { old, .. } => table.delete(&old, context, records),
            Change::Truncate { .. } => unreachable!("it was handled above"),
        }
    }

    /// Sends the records with the current position. Status updates continue while Kafka is slow.
    async fn send(&mut self) -> TaskResult<()> {
        let Session { environment, output, .. } = *self.session;
        self.is_split = self.transaction.is_some();
        let batch = self.session.batch(std::mem::take(&mut self.records), !self.is_split);
        let permit = loop {
            match environment.runtime.timeout_at(self.status_at, output.batches.reserve()).await {
                Some(permit) => break permit.map_err(|_| TaskError::transient("the task is stopping"))?,
                None => self.send_status(false).await?,
            }
        };
        permit.send(batch);
        self.size_bytes = 0;
        self.sent_commit = self.session.position.commit;
        self.sent_at = environment.runtime.mono();
        Ok(())
    }

    async fn send_status(&mut self, wants_reply: bool) -> TaskResult<()> {
        let runtime = &self.session.environment.runtime;
        self.status_at = runtime.mono().plus_ms(STATUS_INTERVAL_MS);
        Ok(self
            .connection
            .send_copy_data(&pgoutput::status_update(self.session.committed(), runtime.wall().0, wants_reply))
            .await?)
    }
}

/// Replaces unchanged large values with those of the old row. If they are needed but not there, it reads their current
/// values from the table. A newer value does no harm, because the change that wrote it is still to come.
async fn fill_unchanged(
    session: &mut Session<'_>,
    table: &Table,
    xid: u32,
    old: Option<&[Cell]>,
    new: &mut [Cell],
) -> TaskResult<()> {
    if !new.contains(&Cell::Unchanged) {
        return Ok(());
    }
    for (new, old) in new.iter_mut().zip(old.unwrap_or_default()) {
        if *new == Cell::Unchanged && matches!(old, Cell::Text(_)) {
            *new = old.clone();
        }
    }
    let needed = table.columns_to_fetch(old, new);
    let relation = &table.definition.relation;
    let name_of = |index: &usize| quote(&relation.columns[*index].name);
    let key = table.definition.key.iter().map(|index| match new.get(*index) {
        Some(Cell::Text(text)) => Some(Parameter::Text(text)),
        _ => None,
    });
    let Some(key) = key.collect::<Option<Vec<_>>>().filter(|key| !key.is_empty() && !needed.is_empty())
    else {
        return Ok(());
    };
    let conditions: Vec<String> = table
        .definition
        .key
        .iter()
        .zip(1..)
        .map(|(index, number)| {
            format!("{} {} ${number}", name_of(index), table.definition.columns[*index].operator("="))
        })
        .collect();
    let selected: Vec<String> = needed.iter().map(name_of).collect();
    let sql = format!(
        "select {} from {}.{} where {}",
        selected.join(", "),
        quote(&relation.schema),
        quote(&relation.name),
        conditions.join(" and ")
    );
    let mut rows = session.catalog.connection.query(&sql, &key).await;
    if rows.as_ref().is_ok_and(Vec::is_empty) {
        wait_until_visible(session, xid).await?;
        rows = session.catalog.connection.query(&sql, &key).await;
    }
    match rows {
        Ok(rows) => {
            for (index, value) in needed.into_iter().zip(rows.into_iter().next().unwrap_or_default().0) {
                new[index] = value.map_or(Cell::Null, Cell::Text);
            }
        }
        // The table or the column no longer exists, or it may not be read.
        Err(error) if error.code().starts_with("42") => {
            session.warn_once(format!(
                "cannot read unchanged large values of {}.{}: {error}",
                relation.schema, relation.name
            ));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Waits until queries see a transaction. The stream has it earlier, for as long as it waits for a synchronous standby.
async fn wait_until_visible(session: &mut Session<'_>, xid: u32) -> TaskResult<()> {
    const POLL_MS: u64 = 20;
    const POLLS_MAX: u32 = 250;
    let sql = "select from pg_locks where locktype = 'transactionid' and transactionid = $1::xid and mode = 'ExclusiveLock'";
    for _ in 0..POLLS_MAX {
        if session.catalog.connection.query(sql, &[Parameter::Text(&xid.to_string())]).await?.is_empty() {
            return Ok(());
        }
        session.environment.cluster.sleep(POLL_MS).await;
    }
    Err(TaskError::transient(format!("transaction {xid} is still waiting for a synchronous standby")))
}
