//! Decides whether a table may be the copy of a topic, and whether it has only that topic's rows.
//!
//! **Invariant:** the sink writes to, deletes from or alters an existing table only after it has claimed that table for
//! the topic. A claim is a note, so it is in the same database as the table, and is restored with it.
//!
//! Addresses are never compared, because many of them can lead to one database.

use klamm_util::ordered::singleton;
use postgres_protocol::escape::escape_literal;

use super::catalog::{DDL_LOCK, Table};
use super::naming::Naming;
use super::notes::{CLAIMS, FRESH, TABLES};
use super::options::{Options, group_of};
use crate::data::{Datum, Record, Value};
use crate::postgres::Parameter::{Text, Texts};
use crate::postgres::{Connection, PgResult, Row};
use crate::settings::Settings;
use crate::task::Environment;
use crate::transform::Effects;

/// Lists the tables that share rows with the table `$1`, by inheritance, partitioning or identity.
const RELATIVES: &str = "
    with recursive descendants (id) as (
        select $1::text::regclass::oid union select inhrelid from pg_inherits join descendants on inhparent = id
    ), relatives as (
        select pg_class.oid, relnamespace, nspname, relname, pg_class.oid = $1::text::regclass as is_same
        from pg_class join pg_namespace on pg_namespace.oid = relnamespace
        where pg_class.oid in (table descendants union select relid::oid from pg_partition_ancestors($1::text::regclass))
    )";
/// Finds those of the names `$2` that are relatives. `to_regclass` would fail on a schema that the user may not use.
const NAMED_RELATIVES: &str = "
    select number - 1, is_same from unnest($2::text[]) with ordinality as tables (name, number)
        join relatives on parse_ident(name)::name[] in (array[nspname, relname], array[relname])
    order by number";
/// Lists the relatives whose changes a replication slot can deliver. The view `pg_publication_tables` would wait for
/// the locks of unrelated tables. The last column is true for the table itself if it has never had a row.
const FOLLOWED_RELATIVES: &str = "
    select nspname, relname, current_database(), pg_current_wal_insert_lsn() - '0/0',
        pg_snapshot_xmax(pg_current_snapshot()),
        is_same and not exists (
            select from descendants
            where pg_relation_size(id) > 0 or pg_relation_filenode(id) <> id or pg_stat_get_tuples_inserted(id) > 0)
    from relatives
    where exists (
        select from pg_replication_slots where database = current_database() and (
            plugin <> 'pgoutput'
            or exists (select from pg_publication where puballtables)
            or exists (select from pg_publication_rel where prrelid in (select oid from relatives))
            or exists (
                select from pg_depend where classid = to_regclass('pg_catalog.pg_publication_namespace')
                    and refclassid = 'pg_namespace'::regclass and refobjid in (select relnamespace from relatives))))";

/// A topic, and the existing table that its records go to.
pub struct Ownership<'a> {
    pub connection: &'a mut Connection,
    pub options: &'a Options,
    pub environment: &'a Environment,
    pub topic: &'a str,
    pub table: &'a Table,
}

/// The reason why a topic's records may not be written to a table.
#[derive(Debug, thiserror::Error)]
pub enum Conflict {
    #[error(
        "the records of {topic} come from {table} in this database, so the sink would overwrite their original. Name \
         another database in connection.url, or another table in table.name.format. Only if the source reads another \
         server, run: INSERT INTO klamm_offsets VALUES ({}, {}, -1);",
        escape_literal(&CLAIMS.id(group, topic)),
        escape_literal(table)
    )]
    Original { topic: String, table: String, group: String },
    #[error(
        "the records of {topic} would replace or mix with other rows in {table}, because {writer}. Otherwise give each \
         topic its own table with a RegexRouter or with separate sinks. To merge them, name the table in \
         table.name.format, or route them to it"
    )]
    OtherTopic { topic: String, table: String, writer: Writer },
    #[error(
        "{table} has rows that this sink has not written, and the records of {topic} could replace or delete them. Name \
         another database in connection.url, or another table in table.name.format. If the sink may change those rows, \
         set klamm.adopt.tables=true"
    )]
    ForeignRows { topic: String, table: String },
}

/// The reason why the sink may not remove rows that no record names. The message follows the word "because".
#[derive(Debug, thiserror::Error)]
pub enum Sharing {
    #[error("{0}")]
    OtherWriter(Writer),
    #[error("it is a view or a foreign table, whose other writers are unknown")]
    NotOrdinary,
    #[error("klamm.remove.stale.rows is not set. It can be true if nothing else adds rows to the table")]
    NotEnabled,
}

/// Another topic or sink whose records have been written to a table, or to one that shares rows with it.
#[derive(Debug, thiserror::Error)]
#[error(
    "the group {group} also writes the topic {topic} to it. If that has ended, run: DELETE FROM {offsets} WHERE \
     group_id = {} AND topic = {}",
    escape_literal(group),
    escape_literal(topic)
)]
pub struct Writer {
    /// The table with its offsets.
    offsets: String,
    group: String,
    topic: String,
    is_same_table: bool,
    /// Whether its table is only inferred from its settings, because it has not noted one.
    is_guess: bool,
    /// Whether its settings choose the table, instead of the topic's name.
    is_directed: bool,
}

/// How well a record shows that it comes from a table. A table on another server can have the same names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    None,
    /// Its topic or its schema is named after the table.
    Name,
    /// Its change event names the table and the database, and has a position that the server has passed.
    Event,
}

impl Ownership<'_> {
    /// Claims the table for the topic, in the caller's transaction. `record` is the first one to be written.
    pub async fn claim(&mut self, record: Option<&Record>) -> PgResult<Result<(), Conflict>> {
        let Self { options, topic, table, .. } = *self;
        let name = &table.full_name;
        let claims = CLAIMS.read(self.connection, &options.group, &[topic]).await?;
        let tables = TABLES.read(self.connection, &options.group, &[topic]).await?;
        let is_claimed = claims.iter().any(|(_, claimed)| claimed == name);
        // Earlier releases have noted their tables without claiming them.
        let has_written = tables.iter().any(|(_, written)| written == name);
        if is_claimed && has_written {
            return Ok(Ok(()));
        }

        let tolerated = match has_written {
            true if table.is_own => Evidence::Event,
            true => Evidence::Name,
            false => Evidence::None,
        };
        if !is_claimed && self.evidence_of_original(record).await? > tolerated {
            let group = options.group.clone();
            return Ok(Err(Conflict::Original { topic: topic.to_owned(), table: name.clone(), group }));
        }

        let can_have_more_tables =
            options.naming.depends_on_value() || options.effects.copy_topic(topic).is_none();
        let are_rows_accepted = is_claimed
            || has_written
            || options.adopts_tables
            || (tables.is_empty() || can_have_more_tables) && self.has_predecessor().await?
            || !self.has_rows().await?;

        // A writer's note precedes its rows, so the writers are read after the rows. The lock orders two claims.
        self.connection.execute(DDL_LOCK).await?;
        let mut writers = self.other_writers().await?;
        writers.retain(|writer| !writer.is_guess);
        let is_directed = is_directed(&options.naming, &options.effects, topic)
            || record.is_some_and(|record| *record.topic != *topic);
        let collides = |writer: &Writer| {
            writer.is_same_table && writer.topic != topic && !is_directed && !writer.is_directed
        };
        if let Some(index) = writers.iter().position(collides) {
            let writer = writers.swap_remove(index);
            return Ok(Err(Conflict::OtherTopic { topic: topic.to_owned(), table: name.clone(), writer }));
        }

        let is_partner =
            |writer: &Writer| writer.group == options.group || is_directed && writer.topic != topic;
        // A copy can be restored without `klamm_offsets`, but it keeps its comment.
        let is_restored = table.is_own && writers.is_empty();
        if !(are_rows_accepted || is_restored || writers.iter().any(is_partner)) {
            return Ok(Err(Conflict::ForeignRows { topic: topic.to_owned(), table: name.clone() }));
        }

        for notes in [TABLES, CLAIMS] {
            notes.add(self.connection, &options.group, topic, &singleton(name.clone())).await?;
        }
        Ok(Ok(()))
    }

    /// Returns why a claimed table can have rows of others. `is_requested` stands for `klamm.remove.stale.rows=true`.
    pub async fn sharing(&mut self, is_requested: bool) -> PgResult<Option<Sharing>> {
        Ok(match self.other_writers().await?.into_iter().next() {
            Some(writer) => Some(Sharing::OtherWriter(writer)),
            None if !self.table.is_ordinary => Some(Sharing::NotOrdinary),
            None if !is_requested && !self.options.removes_stale_rows(self.table) => {
                Some(Sharing::NotEnabled)
            }
            None => None,
        })
    }

    /// If the user may not read the table, its size decides.
    async fn has_rows(&mut self) -> PgResult<bool> {
        let name = &self.table.full_name;
        let sql =
            "select has_any_column_privilege($1::text, 'select'), pg_relation_size($1::text::regclass) > 0";
        let facts = self.connection.query_one(sql, &[Text(name)]).await?;
        if !facts.flag(0) {
            return Ok(facts.flag(1));
        }
        Ok(!self.connection.execute(&format!("select from {name} limit 1")).await?.is_empty())
    }

    /// Returns whether the sink continues where a Java sink or an earlier release has stopped.
    async fn has_predecessor(&mut self) -> PgResult<bool> {
        let sql = "select from klamm_offsets where group_id = $1 and topic = $2 and next_offset > 0
            and partition not in (select partition from klamm_offsets where group_id = $3)";
        let group = &self.options.group;
        let fresh = FRESH.id(group, self.topic);
        Ok(!self.connection.query(sql, &[Text(group), Text(self.topic), Text(&fresh)]).await?.is_empty())
    }

    async fn evidence_of_original(&mut self, record: Option<&Record>) -> PgResult<Evidence> {
        let sql = format!("{RELATIVES} {FOLLOWED_RELATIVES}");
        let mut evidence = Evidence::None;
        for relative in self.connection.query(&sql, &[Text(&self.table.full_name)]).await? {
            // A table that has never had a row is not where a record comes from.
            if !relative.flag(5) {
                evidence = evidence.max(weigh(self.topic, record, &relative)?);
            }
        }
        Ok(evidence)
    }

    async fn other_writers(&mut self) -> PgResult<Vec<Writer>> {
        // A sink with another search path has its own offsets.
        let sql = "select oid::regclass from pg_class where relname = 'klamm_offsets' and relkind = 'r'
            and has_schema_privilege(relnamespace, 'usage') and has_table_privilege(oid, 'select')";
        let mut readers = Vec::new();
        for offsets in self.connection.execute(sql).await? {
            let offsets = offsets.text(0);
            let sql = format!(
                "select distinct $2::text, reader.group_id, reader.topic, note.topic from {offsets} reader
                left join {offsets} note on note.group_id = format($1, reader.topic, reader.group_id)
                where reader.next_offset > 0 or note.topic is not null"
            );
            readers
                .extend(self.connection.query(&sql, &[Text(&TABLES.id("%s", "%s")), Text(offsets)]).await?);
        }
        readers.retain(|row| {
            [row.text(0), row.text(1), row.text(2)] != ["klamm_offsets", &self.options.group, self.topic]
        });

        // Earlier releases do not note their tables.
        let guess = |row: &Row| self.with_settings_of(row.text(1), row.text(2), configured_table);
        let tables: Vec<Option<String>> =
            readers.iter().map(|row| row.optional(3).map(str::to_owned).or_else(|| guess(row))).collect();
        let names = tables.iter().map(|name| name.as_deref().filter(|name| !name.ends_with("\"\"")));
        let parameters = [Text(&self.table.full_name), Texts(names.collect())];

        let mut writers = Vec::new();
        for found in self.connection.query(&format!("{RELATIVES} {NAMED_RELATIVES}"), &parameters).await? {
            let Some(reader) = readers.get(found.number::<usize>(0)?) else { continue };
            writers.push(Writer {
                offsets: reader.text(0).to_owned(),
                group: reader.text(1).to_owned(),
                topic: reader.text(2).to_owned(),
                is_same_table: found.flag(1),
                is_guess: reader.optional(3).is_none(),
                is_directed: self.with_settings_of(reader.text(1), reader.text(2), is_directed),
            });
        }
        Ok(writers)
    }

    /// Applies a function to the settings of a group's sink, or to this sink's if the workers have no such connector.
    fn with_settings_of<T>(&self, group: &str, topic: &str, function: fn(&Naming, &Effects, &str) -> T) -> T {
        let configs = self.environment.configs.subscribe().borrow().clone();
        let mut connectors =
            configs.connectors.iter().map(|(name, stored)| (name, Settings::new(&stored.config)));
        match connectors
            .find(|(name, settings)| group != self.options.group && group_of(settings, name) == group)
        {
            Some((_, settings)) => {
                function(&Naming::from_settings(&settings), &Effects::from_settings(&settings), topic)
            }
            None => function(&self.options.naming, &self.options.effects, topic),
        }
    }
}

/// Returns the name of a topic's table. It is a guess if the transforms can route records by their content.
pub async fn table_of(
    connection: &mut Connection,
    options: &Options,
    topic: &str,
) -> PgResult<Option<String>> {
    if !options.naming.depends_on_value() {
        return Ok(configured_table(&options.naming, &options.effects, topic));
    }
    let mut written = TABLES.read(connection, &options.group, &[topic]).await?;
    Ok(written.pop().filter(|_| written.is_empty()).map(|(_, table)| table))
}

fn configured_table(naming: &Naming, effects: &Effects, topic: &str) -> Option<String> {
    Some(naming.table(effects.copy_topic(topic).as_deref().unwrap_or(topic), &Datum::default())?.sql)
}

fn is_directed(naming: &Naming, effects: &Effects, topic: &str) -> bool {
    !naming.depends_on_topic() || effects.copy_topic(topic).is_some_and(|routed| routed != topic)
}

/// Compares a record with a row of [`FOLLOWED_RELATIVES`].
fn weigh(topic: &str, record: Option<&Record>, relative: &Row) -> PgResult<Evidence> {
    let [schema, table, database] = [0, 1, 2].map(|index| relative.text(index));
    let source = record.and_then(|record| record.origin.as_ref()?.source.as_ref());
    if let Some(source) = source.filter(|source| source.member("table").is_some()) {
        let member = |name| source.member(name).map(|(_, value)| value);
        let is_named = |name, expected| member(name).and_then(Value::as_str) == Some(expected);
        let has_passed = |name, now| !matches!(member(name), Some(Value::Int(then)) if *then > now);
        let is_match = is_named("db", database)
            && is_named("schema", schema)
            && is_named("table", table)
            && has_passed("lsn", relative.number(3)?)
            && has_passed("txId", relative.number(4)?);
        return Ok(if is_match { Evidence::Event } else { Evidence::None });
    }

    // Topics and Avro replace different characters, and `topic.delimiter` can replace the periods.
    let plain = |name: &str| name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    let suffix = plain(&format!(".{schema}.{table}"));
    let schemas = record.into_iter().flat_map(|record| [&record.key.schema, &record.value.schema]).flatten();
    let namespaces = schemas.filter_map(|schema| Some(schema.logical_name().rsplit_once('.')?.0));
    let is_match = namespaces.chain([topic]).any(|name| plain(name).ends_with(&suffix));
    Ok(if is_match { Evidence::Name } else { Evidence::None })
}
