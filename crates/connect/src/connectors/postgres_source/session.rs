//! The state of one attempt: the position, the catalog connection, and the tables that are captured.
//!
//! **Invariant:** the source never continues from a position that may have skipped changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

use super::catalog::{Catalog, Publication, TableInfo, table_tag};
use super::checks::{publishing_obstacle, reading_obstacle, record_flaws, selected_tables};
use super::options::Options;
use super::position::Position;
use crate::data::Record;
use crate::error::{TaskError, TaskResult};
use crate::postgres::pgoutput::Relation;
use crate::postgres::{Connection, Lsn, Parameter::Text, PgError, connect, quote};
use crate::task::{Batch, Environment, SourceOutput};

/// A batch is sent when its rows have this many bytes, or when it has this many records.
pub const BATCH_BYTES: usize = 128 << 10;
pub const BATCH_RECORDS: usize = 256;
/// How long a look for new tables waits for a table's writers, before it leaves the table to the next look.
const WRITERS_WAIT_MS: u64 = 200;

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
    /// The tags under which the stream has shown each table since the last look.
    streamed_tags: BTreeMap<u32, BTreeSet<String>>,
    /// The tables whose snapshot has been put off, with the transactions that it waits for.
    postponed: BTreeMap<u32, BTreeSet<String>>,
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
            streamed_tags: BTreeMap::new(),
            postponed: BTreeMap::new(),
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
        let streamed_tags = std::mem::take(&mut self.streamed_tags);
        let selected = selected_tables(&all, Some(&publication), options);
        record_flaws(&selected, options).into_iter().for_each(|flaw| self.warn_once(flaw));
        for table in selected {
            let tag = table.tag();
            let is_just_created = self.seen_tables.as_ref().is_some_and(|seen| !seen.contains(&table.oid));
            let has_kept_name =
                streamed_tags.get(&table.oid).is_none_or(|tags| tags.iter().all(|it| *it == tag));
            let is_streamed_from_start =
                publication.has_all_tables && is_just_created && has_kept_name && !table.is_rewritten;
            let is_known = table.is_published
                && (is_streamed_from_start || known.as_ref().is_none_or(|known| known.contains(&tag)));
            if !table.is_published && !self.publish(table, &publication).await? {
                continue;
            }
            // The rows of a table that has just been created are changes, which even snapshot.mode=no_data must not lose.
            let wants_snapshot =
                options.takes_snapshots || is_just_created || self.postponed.contains_key(&table.oid);
            if is_known || !wants_snapshot {
                complete.insert(tag);
            } else if let Some(obstacle) = reading_obstacle(table, options) {
                self.warn_once(format!("a snapshot must wait: {obstacle}"));
            } else if !has_slot || self.have_writers_ended(table).await? {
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

    /// Returns whether the transactions that were writing to a table when it was published have ended. Their earlier
    /// changes are not in the stream, so the snapshot must see them. Creating a slot also waits for them.
    async fn have_writers_ended(&mut self, table: &TableInfo) -> TaskResult<bool> {
        if self.position.snapshot.as_ref().is_some_and(|resumed| resumed.table == table.tag()) {
            return Ok(true);
        }
        let writers = match self.postponed.remove(&table.oid) {
            Some(writers) => writers,
            None => self.writers_of(table).await?,
        };
        if writers.is_empty() {
            return Ok(true);
        }
        self.environment.cluster.sleep(WRITERS_WAIT_MS).await;
        let have_ended = writers.is_disjoint(&self.writers_of(table).await?);
        if !have_ended {
            self.warn_once(format!(
                "the snapshot of {} waits for open transactions that have written to it",
                table.sql_name()
            ));
            self.postponed.insert(table.oid, writers);
        }
        Ok(have_ended)
    }

    /// Notes the name under which the stream shows a table. Under any other name, it then needs a new snapshot.
    pub fn note_name(&mut self, relation: &Relation) {
        let tag = table_tag(relation.oid, &relation.schema, &relation.name);
        let prefix = format!("{}-", relation.oid);
        self.position
            .tables
            .iter_mut()
            .for_each(|tags| tags.retain(|it| !it.starts_with(&prefix) || *it == tag));
        self.streamed_tags.entry(relation.oid).or_default().insert(tag);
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
