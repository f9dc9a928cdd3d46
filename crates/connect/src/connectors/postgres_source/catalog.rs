//! Queries PostgreSQL's catalog for columns, types, transactions and the slot.

use std::collections::{BTreeMap, BTreeSet};

use klamm_util::ordered::TryCollectOrdered;
use klamm_util::sort::SharedSort;

use super::inventory::{FILTERS_VERSION_MIN, Inventory, TableInfo};
use super::options::Options;
use super::types::ColumnType;
use super::visibility::Visibility;
use crate::error::{TaskError, TaskResult};
use crate::postgres::pgoutput::{Relation, RelationColumn};
use crate::postgres::{Connection, Lsn, Parameter::Text, PgError, PgResult, Row, connect};
use crate::task::{Backlog, Environment};

/// Domains and arrays can nest, but not usefully more often than this.
const TYPE_DEPTH_MAX: usize = 16;
/// The objects of a new database have lower OIDs.
const FIRST_USER_OID: u32 = 16_384;
/// Stands for the name of a type that the catalog no longer has.
const DROPPED_TYPE: &str = "(dropped)";

/// The stream waits for these queries, so they give up quickly if a table is locked.
const SETTINGS: &str = "set search_path = pg_catalog; set statement_timeout = 0; set lock_timeout = '100ms'; \
    set idle_in_transaction_session_timeout = 0; set jit = off";
/// `pg_get_expr` would lock the table if it were given one, which only a generated column's expression needs.
const COLUMNS: &str = "
    select a.attname, a.atttypid, a.atttypmod, a.attnotnull,
        case a.attgenerated when '' then pg_get_expr(d.adbin, 0) end,
        (select array_position((i.indkey::int2[])[0:i.indnkeyatts - 1], a.attnum) from pg_index i
            where i.indrelid = c.oid and i.indisprimary),
        (select array_position((i.indkey::int2[])[0:i.indnkeyatts - 1], a.attnum) from pg_index i
            where i.indrelid = c.oid and i.indisreplident),
        c.relreplident,
        (select o.opcnamespace::regnamespace
            from pg_index i join pg_opclass o on o.oid = i.indclass[array_position(i.indkey::int2[], a.attnum)]
            where i.indrelid = c.oid and (i.indisprimary or i.indisreplident)
                and o.opcmethod = (select oid from pg_am where amname = 'btree') limit 1),
        a.attnum, (select oid::regtype from pg_type where oid = a.atttypid and typtype = 'c')
    from pg_class c
        join pg_attribute a on a.attrelid = c.oid
        left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
    where c.oid = $1 and a.attnum > 0 and not a.attisdropped
    order by a.attnum";
const TYPE: &str = "
    select typname, typtype, typbasetype, typtypmod, typelem, typoutput = 'array_out'::regproc,
        (select e.typdelim from pg_type e where e.oid = t.typelem),
        (select json_agg(enumlabel order by enumsortorder) from pg_enum where enumtypid = t.oid)
    from pg_type t where oid = $1";

pub struct Catalog {
    pub connection: Connection,
    pub server_version: u32,
    pub is_standby: bool,
    built_in_types: BTreeMap<u32, Row>,
}

/// What a query sees, and where the log ended just after that was decided.
pub struct Moment {
    pub visibility: Visibility,
    /// Whether `visibility` has every transaction that the query sees.
    pub is_exact: bool,
    /// No transaction from this one on had ended.
    pub next_xid: u32,
    /// The stream can come this far.
    pub flushed: Lsn,
    /// Every transaction that the query sees has committed before this.
    pub inserted: Lsn,
}

/// An open transaction that has written to a table or a partition.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Writer {
    pub relation: u32,
    transaction: String,
}

pub struct Slot {
    pub is_usable_here: bool,
    pub is_lost: bool,
    pub active_process: Option<String>,
    /// `None` while the slot is being created.
    pub confirmed: Option<Lsn>,
    pub is_failover: bool,
    /// Whether it is a standby's copy of the primary's slot.
    pub is_copy: bool,
    pub backlog: Backlog,
}

/// A table's columns, in the order of its rows' values.
pub struct Definition {
    pub relation: Relation,
    pub columns: Vec<ColumnInfo>,
    /// The indexes of the key's columns.
    pub key: Vec<usize>,
    /// Whether the table still exists.
    pub is_current: bool,
}

pub struct ColumnInfo {
    pub column_type: ColumnType,
    pub is_required: bool,
    pub default: Option<String>,
    /// The quoted schema of the comparison operators of a key's column, unless they are built in.
    pub operator_schema: Option<String>,
    /// The name of a composite type, which the server cannot infer for a parameter.
    composite_type: Option<String>,
}

impl ColumnInfo {
    /// Returns SQL for a parameter with a value of this column.
    pub fn parameter(&self, number: usize) -> String {
        self.composite_type.as_ref().map_or_else(|| format!("${number}"), |name| format!("${number}::{name}"))
    }

    /// Returns SQL for one of the column's own operators. Without its schema, a `citext` would be compared as text.
    pub fn operator(&self, symbol: &str) -> String {
        self.operator_schema
            .as_ref()
            .map_or_else(|| symbol.to_owned(), |schema| format!("operator({schema}.{symbol})"))
    }
}

impl Definition {
    pub fn key_names(&self) -> impl Iterator<Item = &str> {
        self.key.iter().map(|index| self.relation.columns[*index].name.as_str())
    }

    pub fn indexes_of(&self, names: &[String]) -> Option<Vec<usize>> {
        names
            .iter()
            .map(|name| self.relation.columns.iter().position(|column| column.name == *name))
            .collect()
    }
}

impl Catalog {
    pub async fn connect(options: &Options, environment: &Environment) -> PgResult<Self> {
        let mut connection =
            connect(&environment.runtime, &options.endpoint, false, environment.memory_bytes / 4).await?;
        // With row security off, a query fails instead of silently omitting rows.
        let sql = format!(
            "{SETTINGS}; set row_security = off; select current_setting('server_version_num'), pg_is_in_recovery()"
        );
        let row = connection.execute(&sql).await?.pop().unwrap_or_default();
        Ok(Self {
            connection,
            server_version: row.number(0)?,
            is_standby: row.flag(1),
            built_in_types: BTreeMap::new(),
        })
    }

    pub async fn inventory(&mut self, options: &Options) -> PgResult<Inventory> {
        Inventory::read(&mut self.connection, self.server_version, options).await
    }

    pub async fn fingerprint(&mut self) -> PgResult<String> {
        Inventory::fingerprint(&mut self.connection, self.server_version).await
    }

    pub async fn has_publication(&mut self, name: &str) -> PgResult<bool> {
        Ok(!self
            .connection
            .query("select from pg_publication where pubname = $1", &[Text(name)])
            .await?
            .is_empty())
    }

    pub async fn slot(&mut self, name: &str) -> PgResult<Option<Slot>> {
        // Older releases lack some of the columns.
        let sql = "select plugin = 'pgoutput' and database = current_database(),
                wal_status = 'lost' or fields ->> 'conflicting' = 'true' or fields ->> 'invalidation_reason' is not null,
                active_pid, confirmed_flush_lsn, log_end - restart_lsn, log_end - confirmed_flush_lsn,
                fields ->> 'failover' = 'true', fields ->> 'synced' = 'true' and pg_is_in_recovery()
            from pg_replication_slots s, to_jsonb(s) fields,
                (select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end log_end) l
            where slot_name = $1";
        Ok(self.connection.query(sql, &[Text(name)]).await?.pop().map(|row| Slot {
            is_usable_here: row.flag(0),
            is_lost: row.flag(1),
            active_process: row.optional(2).map(str::to_owned),
            confirmed: row.lsn(3).ok(),
            backlog: Backlog {
                retained_bytes: row.number(4).unwrap_or(0),
                lag_bytes: row.number(5).unwrap_or(0),
            },
            is_failover: row.flag(6),
            is_copy: row.flag(7),
        }))
    }

    pub async fn moment(&mut self) -> PgResult<Moment> {
        let sql = "select pg_current_snapshot(), pg_is_in_recovery(),
            case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_flush_lsn() end,
            case when pg_is_in_recovery() then pg_last_wal_replay_lsn() + 1 else pg_current_wal_insert_lsn() end";
        let row = self.connection.query_one(sql, &[]).await?;
        self.is_standby = row.flag(1);

        let listed = Visibility::parse(row.text(0)).ok_or_else(|| PgError::malformed("snapshot"))?;
        let visibility = if self.is_standby { listed.clone().on_standby() } else { listed.clone() };
        Ok(Moment {
            is_exact: visibility == listed,
            next_xid: listed.next,
            visibility,
            flushed: row.lsn(2)?,
            inserted: row.lsn(3)?,
        })
    }

    pub async fn writers(&mut self) -> PgResult<BTreeSet<Writer>> {
        let sql = "select relation, virtualtransaction from pg_locks
            where locktype = 'relation' and mode = 'RowExclusiveLock' and granted
                and database = (select oid from pg_database where datname = current_database())";
        let rows = self.connection.query(sql, &[]).await?;
        rows.iter()
            .map(|row| Ok(Writer { relation: row.number(0)?, transaction: row.text(1).to_owned() }))
            .try_collect_ordered()
    }

    /// Waits until queries see a transaction. The stream has it earlier, for as long as it waits for a synchronous standby.
    pub async fn wait_until_visible(&mut self, xid: u32, environment: &Environment) -> TaskResult<()> {
        const POLL_MS: u64 = 20;
        const POLLS_MAX: u32 = 250;
        let sql = "select from pg_locks where locktype = 'transactionid' and transactionid = $1::xid and mode = 'ExclusiveLock'";
        for _ in 0..POLLS_MAX {
            if self.connection.query(sql, &[Text(&xid.to_string())]).await?.is_empty() {
                return Ok(());
            }
            environment.cluster.sleep(POLL_MS).await;
        }
        Err(TaskError::transient(format!("transaction {xid} is still waiting for a synchronous standby")))
    }

    /// Returns whether the relations are known to have no rows, not even deleted ones.
    pub async fn are_empty(&mut self, oids: &[u32]) -> PgResult<bool> {
        let sql = format!(
            "select from unnest(array{oids:?}::oid[]) id where pg_relation_size(id) is distinct from 0 limit 1"
        );
        match self.connection.execute(&sql).await {
            Err(error) if error.is_lock_timeout() => Ok(false),
            rows => Ok(rows?.is_empty()),
        }
    }

    /// Returns the publication's condition on a table's rows, as SQL. This locks the table.
    pub async fn row_filter(&mut self, table: &TableInfo) -> PgResult<Option<String>> {
        let can_have_one = self.server_version >= FILTERS_VERSION_MIN && table.schema_membership.is_none();
        let Some(membership) = table.own_membership.filter(|_| can_have_one) else { return Ok(None) };
        let sql =
            format!("select pg_get_expr(prqual, prrelid) from pg_publication_rel where oid = {membership}");
        Ok(self.connection.execute(&sql).await?.pop().and_then(|row| row.optional(0).map(str::to_owned)))
    }

    /// Returns a table's current definition, for a snapshot.
    pub async fn define_table(&mut self, table: &TableInfo) -> PgResult<Definition> {
        let rows = self.connection.query(COLUMNS, &[Text(&table.oid.to_string())]).await?;
        let mut columns = Vec::new();
        for row in rows.iter().filter(|row| row.number(9).is_ok_and(|number| table.publishes_column(number)))
        {
            let is_identity = row.optional(if row.text(7) == "i" { 6 } else { 5 }).is_some();
            columns.push(RelationColumn {
                name: row.text(0).to_owned(),
                is_identity,
                type_oid: row.number(1)?,
                type_modifier: row.number(2)?,
            });
        }
        let relation = Relation {
            oid: table.oid,
            schema: table.schema.clone(),
            name: table.name.clone(),
            has_full_identity: false,
            columns,
        };
        self.define(relation, &rows).await
    }

    /// Completes a definition from the stream. The catalog may be newer, so it only supplies what the stream lacks.
    pub async fn define_relation(&mut self, relation: Relation) -> PgResult<Definition> {
        let rows = self.connection.query(COLUMNS, &[Text(&relation.oid.to_string())]).await?;
        self.define(relation, &rows).await
    }

    async fn define(&mut self, relation: Relation, rows: &[Row]) -> PgResult<Definition> {
        let mut columns = Vec::new();
        for column in &relation.columns {
            let row = rows.iter().find(|row| row.text(0) == column.name);
            let mut column_type = self.column_type(column.type_oid, column.type_modifier, 0).await?;
            // Migration tools change an enum by replacing it, so a dropped type is taken to be like its successor.
            if matches!(&column_type, ColumnType::Simple(name, _) if name == DROPPED_TYPE) {
                let text = ColumnType::Simple("text".to_owned(), -1);
                column_type = match self.column_type(row.map_or(Ok(0), |row| row.number(1))?, -1, 0).await? {
                    successor @ ColumnType::Enum(_) => successor,
                    ColumnType::Array(items, delimiter) if matches!(*items, ColumnType::Enum(_)) => {
                        ColumnType::Array(items, delimiter)
                    }
                    _ => text,
                };
            }

            columns.push(ColumnInfo {
                column_type,
                is_required: row.is_some_and(|row| row.flag(3))
                    || column.is_identity && !relation.has_full_identity,
                default: row.and_then(|row| row.optional(4)).map(str::to_owned),
                composite_type: row.and_then(|row| row.optional(10)).map(str::to_owned),
                operator_schema: row
                    .and_then(|row| row.optional(8))
                    .filter(|schema| *schema != "pg_catalog")
                    .map(str::to_owned),
            });
        }
        Ok(Definition { key: key_of(&relation, rows), relation, columns, is_current: !rows.is_empty() })
    }

    async fn column_type(&mut self, oid: u32, modifier: i32, depth: usize) -> PgResult<ColumnType> {
        let row = match self.built_in_types.get(&oid) {
            Some(row) => row.clone(),
            // A type that has been dropped since has no row.
            None => self.connection.query(TYPE, &[Text(&oid.to_string())]).await?.pop().unwrap_or_default(),
        };
        if oid < FIRST_USER_OID {
            self.built_in_types.insert(oid, row.clone());
        }
        Ok(match row.text(1) {
            _ if depth == TYPE_DEPTH_MAX => ColumnType::Simple(String::new(), -1),
            "" => ColumnType::Simple(DROPPED_TYPE.to_owned(), -1),
            "d" => Box::pin(self.column_type(row.number(2)?, row.number(3)?, depth + 1)).await?,
            "e" => ColumnType::Enum(serde_json::from_str(row.text(7)).unwrap_or_default()),
            "b" if row.flag(5) => {
                let items = Box::pin(self.column_type(row.number(4)?, modifier, depth + 1)).await?;
                ColumnType::Array(Box::new(items), row.text(6).chars().next().unwrap_or(','))
            }
            "b" | "r" | "m" => ColumnType::Simple(row.text(0).to_owned(), modifier),
            _ => ColumnType::Simple(String::new(), -1),
        })
    }
}

/// Returns the columns of the replica identity, because a delete carries no others. With a full identity, or with none,
/// it returns the primary key.
fn key_of(relation: &Relation, rows: &[Row]) -> Vec<usize> {
    let [primary_key, identity_index] = [5, 6].map(|position_field| {
        let mut rows: Vec<&Row> = rows.iter().filter(|row| row.optional(position_field).is_some()).collect();
        rows.shared_sort_by_key(|row| row.number::<i32>(position_field).ok());
        let indexes =
            rows.iter().map(|row| relation.columns.iter().position(|column| column.name == row.text(0)));
        indexes.collect::<Option<Vec<usize>>>().unwrap_or_default()
    });
    let identity: Vec<usize> =
        (0..relation.columns.len()).filter(|index| relation.columns[*index].is_identity).collect();
    if relation.has_full_identity || identity.is_empty() {
        return primary_key;
    }
    // Only the catalog knows the order of the key's columns.
    let is_identity =
        |key: &Vec<usize>| key.len() == identity.len() && key.iter().all(|index| identity.contains(index));
    [primary_key, identity_index].into_iter().find(is_identity).unwrap_or(identity)
}
