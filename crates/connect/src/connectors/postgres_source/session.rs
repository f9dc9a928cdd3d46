//! The state of one attempt: the position, the catalog connection, and the tables that are captured.
//!
//! **Invariant:** the source never continues from a position that may have skipped changes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use super::catalog::{Catalog, Publication, TableInfo};
use super::checks::{publishing_obstacle, selected_tables};
use super::options::Options;
use super::position::Position;
use crate::data::Record;
use crate::error::{TaskError, TaskResult};
use crate::postgres::{Connection, Lsn, Parameter::Text, PgError, connect, quote};
use crate::task::{Batch, Environment, SourceOutput};

/// A batch is sent when its rows have this many bytes, or when it has this many records.
pub const BATCH_BYTES: usize = 128 << 10;
pub const BATCH_RECORDS: usize = 256;
const LOCK_POLL_MS: u64 = 200;

/// The transactions that have written to a table or to one of its partitions, and are still open.
const WRITERS: &str = "
    select virtualtransaction from pg_locks
    where locktype = 'relation' and mode = 'RowExclusiveLock' and granted
        and database = (select oid from pg_database where datname = current_database())
        and (relation = $1::oid or relation in (select relid from pg_partition_tree($1::oid)))";

pub struct Session<'a> {
    pub options: &'a Options,
    pub environment: &'a Environment,
    pub output: &'a SourceOutput,
    pub catalog: Catalog,
    pub position: Position,
    /// The OIDs of all tables at the last look, captured or not.
    seen_tables: Option<BTreeSet<u32>>,
    /// The warnings that have already been logged.
    warnings: BTreeSet<String>,
}

impl<'a> Session<'a> {
    pub async fn open(
        options: &'a Options,
        environment: &'a Environment,
        output: &'a SourceOutput,
        position: Position,
    ) -> TaskResult<Self> {
        let catalog = Catalog::connect(options, environment).await?;
        Ok(Self {
            options,
            environment,
            output,
            catalog,
            position,
            seen_tables: None,
            warnings: BTreeSet::new(),
        })
    }

    pub async fn connect_for_replication(&self) -> TaskResult<Connection> {
        let mut connection = connect(
            &self.environment.runtime,
            &self.options.endpoint,
            true,
            self.environment.memory_bytes / 4,
        )
        .await?;
        // The timeout releases the slot of a worker that has stopped responding.
        connection.execute("set wal_sender_timeout = '20s'; set statement_timeout = 0; set idle_in_transaction_session_timeout = 0").await?;
        Ok(connection)
    }

    /// Checks that the server and its slot can continue from the position. Returns whether the slot must be created.
    pub async fn check_position(
        &mut self,
        replication: &mut Connection,
        has_offset: bool,
    ) -> TaskResult<bool> {
        let identity = replication
            .execute("IDENTIFY_SYSTEM")
            .await?
            .pop()
            .ok_or_else(|| PgError::malformed("result"))?;
        let system = identity.text(0).to_owned();
        if self.position.system.replace(system.clone()).is_some_and(|stored| stored != system) {
            return Err(self.gap("this is not the database cluster that the offset belongs to"));
        }
        if self.position.commit > Some(identity.lsn(2)?) {
            return Err(self.gap(
                "the offset is ahead of the server's log, so the database has been restored or replaced",
            ));
        }
        let name = &self.options.slot;
        let Some(slot) = self.catalog.slot(name).await? else {
            return if has_offset {
                Err(self.gap(&format!("the replication slot {name} is missing")))
            } else {
                Ok(true)
            };
        };
        if slot.is_lost {
            return Err(
                self.gap(&format!("PostgreSQL has removed WAL that the replication slot {name} needs"))
            );
        }
        if !slot.is_usable_here {
            return Err(TaskError::Fatal(format!(
                "the replication slot {name} belongs to another database or plugin; set slot.name"
            )));
        }
        let (None, Some(confirmed)) = (&slot.active_process, slot.confirmed) else {
            let process = slot.active_process.unwrap_or_default();
            return Err(TaskError::transient(format!(
                "the replication slot {name} is in use by process {process}; each connector needs its own slot.name"
            )));
        };
        self.position.commit.get_or_insert(confirmed);
        self.check_slot_is_behind().await?;
        Ok(false)
    }

    pub async fn check_slot_is_behind(&mut self) -> TaskResult<()> {
        let name = &self.options.slot;
        let commit = self.position.commit.unwrap_or_default();
        match self.catalog.slot(name).await?.and_then(|slot| slot.confirmed) {
            Some(confirmed) if confirmed > commit => Err(self.gap(&format!(
                "another client has advanced the replication slot {name} to {confirmed}, past the offset {commit}"
            ))),
            _ => Ok(()),
        }
    }

    /// Creates the slot, and returns the name of a snapshot that shows the database exactly at the slot's start. The
    /// snapshot can be imported until the connection is used again.
    pub async fn create_slot(&mut self, replication: &mut Connection) -> TaskResult<String> {
        let options = if self.options.is_failover_slot {
            "(SNAPSHOT 'export', FAILOVER true)"
        } else {
            "EXPORT_SNAPSHOT"
        };
        let command =
            format!("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput {options}", quote(&self.options.slot));
        tracing::info!(
            "connector {}: creating the replication slot {}, which waits for open transactions",
            self.environment.name,
            self.options.slot
        );
        let row = match replication.execute(&command).await {
            // A worker that has lost this task may have created it just now.
            Err(error) if error.code() == "42710" => return Err(TaskError::transient(error)),
            rows => rows?.pop().ok_or_else(|| PgError::malformed("result"))?,
        };
        self.position.commit = Some(row.lsn(1)?);
        Ok(row.text(2).to_owned())
    }

    /// Adds the selected tables to the publication, and returns those that need a snapshot.
    pub async fn find_new_tables(&mut self, has_slot: bool) -> TaskResult<Vec<TableInfo>> {
        let options = self.options;
        let publication = match self.catalog.publication(&options.publication).await? {
            Some(publication) => publication,
            None if has_slot => {
                return Err(self.gap(&format!("the publication {} is missing", options.publication)));
            }
            None => self.create_publication().await?,
        };
        let all = self.catalog.tables(&options.publication).await?;
        let known = self.position.tables.take();
        let mut complete = BTreeSet::new();
        let mut new_tables = Vec::new();
        for table in selected_tables(&all, Some(&publication), options) {
            // A publication of all tables has every change of a table that was created while this session was running.
            let is_streamed_from_start = publication.has_all_tables
                && self.seen_tables.as_ref().is_some_and(|seen| !seen.contains(&table.oid));
            let is_known = table.is_published
                && (is_streamed_from_start
                    || known.as_ref().is_none_or(|known| known.contains(&table.tag())));
            if !table.is_published && !self.publish(table, &publication).await? {
                continue;
            }
            if is_known || !options.takes_snapshots {
                complete.insert(table.tag());
            } else {
                new_tables.push(table.clone());
            }
        }
        self.position.tables = Some(complete);
        self.seen_tables = Some(all.iter().map(|table| table.oid).collect());
        Ok(new_tables)
    }

    /// Returns the open transactions that have written to a table.
    async fn writers_of(&mut self, table: &TableInfo) -> TaskResult<BTreeSet<String>> {
        let rows = self.catalog.connection.query(WRITERS, &[Text(&table.oid.to_string())]).await?;
        Ok(rows.iter().map(|row| row.text(0).to_owned()).collect())
    }

    /// Waits for the open transactions that have written to a table. Changes that they made before the table was
    /// published are not in the stream, so the snapshot must see them.
    pub async fn wait_for_writers(&mut self, table: &TableInfo) -> TaskResult<()> {
        let writers = self.writers_of(table).await?;
        while !writers.is_disjoint(&self.writers_of(table).await?) {
            self.warn_once(format!(
                "waiting for open transactions that have written to {}",
                table.sql_name()
            ));
            self.environment.cluster.sleep(LOCK_POLL_MS).await;
        }
        Ok(())
    }

    pub async fn measure_slot(&mut self) -> TaskResult<()> {
        let retained = self.catalog.slot(&self.options.slot).await?.map_or(0, |slot| slot.retained_bytes);
        self.output.progress.retained_wal_bytes.store(retained, Relaxed);
        Ok(())
    }

    /// Returns the records with the current position as their offset.
    pub fn batch(&self, records: Vec<Record>, is_boundary: bool) -> Batch {
        Batch { records, offset: self.position.to_json(), is_boundary }
    }

    /// Returns the position up to which the slot may be confirmed, or zero if nothing has been committed.
    pub fn committed(&self) -> Lsn {
        Lsn(self
            .output
            .committed
            .borrow()
            .as_ref()
            .and_then(|offset| offset["lsn_commit"].as_u64())
            .unwrap_or(0))
    }

    pub fn warn_once(&mut self, message: String) {
        if !self.warnings.contains(&message) {
            tracing::warn!("connector {}: {message}", self.environment.name);
            self.warnings.insert(message);
        }
    }

    async fn create_publication(&mut self) -> TaskResult<Publication> {
        let Options { publication, publication_mode, publishes_via_root, .. } = self.options;
        let missing = || TaskError::Fatal(format!("the publication {publication} does not exist"));
        let tables = match *publication_mode {
            "disabled" => return Err(missing()),
            "all_tables" => "FOR ALL TABLES",
            _ => "",
        };
        let sql = format!(
            "CREATE PUBLICATION {} {tables} WITH (publish_via_partition_root = {publishes_via_root})",
            quote(publication)
        );
        self.catalog.connection.execute(&sql).await?;
        self.catalog.publication(publication).await?.ok_or_else(missing)
    }

    /// Returns whether the table is now published. A table that cannot be published does not stop the others.
    async fn publish(&mut self, table: &TableInfo, publication: &Publication) -> TaskResult<bool> {
        if let Some(obstacle) = publishing_obstacle(table, Some(publication), self.options) {
            if self.options.publication_mode == "filtered" || !self.options.tables.included.is_empty() {
                self.warn_once(format!("a table is not captured: {obstacle}"));
            }
            return Ok(false);
        }
        // A long wait for the table's lock would hold up the stream. The table is tried again at the next look.
        let sql = format!(
            "set local lock_timeout = '3s'; ALTER PUBLICATION {} ADD TABLE ONLY {}",
            quote(&self.options.publication),
            table.sql_name()
        );
        match self.catalog.connection.execute(&sql).await {
            Ok(_) => Ok(true),
            Err(error @ PgError::Server { .. }) => {
                self.warn_once(format!("{} is not captured yet: {error}", table.sql_name()));
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn gap(&self, cause: &str) -> TaskError {
        let Self { environment: Environment { name, .. }, options, .. } = self;
        TaskError::Fatal(format!(
            "{cause}, so changes may be missing. There are two ways to continue. To take a new snapshot, drop the slot \
             if it exists (SELECT pg_drop_replication_slot('{}');) and run `klamm connector reset {name}`. To accept the \
             gap instead, do the same after setting snapshot.mode=no_data",
            options.slot
        ))
    }
}
