//! Lists the database's tables, and finds out which of them the publication has.
//!
//! **Invariant:** no query here locks a table, because the stream waits for them. That rules out
//! `pg_publication_tables`, `pg_partition_tree` and `pg_get_expr` with a table.

use std::collections::BTreeMap;

use klamm_util::ordered::CollectOrdered;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::options::Options;
use super::shape::{ColumnShape, Leaf, Shape};
use crate::postgres::Parameter::{self, Text, Texts};
use crate::postgres::{Connection, PgError, PgResult, quote};

/// This release added row filters, column lists and whole schemas to publications.
pub const FILTERS_VERSION_MIN: u32 = 150_000;
pub const GENERATED_COLUMNS_VERSION_MIN: u32 = 180_000;

const PUBLICATION: &str = "
    select xmin::text::int8 as version, puballtables as has_all_tables, pubviaroot as is_via_root,
        pg_has_role(pubowner, 'usage') as is_owned,
        to_jsonb(p) ->> 'pubgencols' is not distinct from 's' as has_generated_columns,
        array_remove(array[case when not pubinsert then 'c' end, case when not pubupdate then 'u' end,
            case when not pubdelete then 'd' end, case when not pubtruncate then 't' end], null) as missing_operations
    from pg_publication p where pubname = $1";
/// Attaching a table alters all its columns, so a partition with an unaltered column was created as one.
const TABLES: &str = "
    select c.oid::int8, n.nspname as schema, c.relname as name, c.relkind = 'p' as is_partitioned,
        c.relkind = 'p' and exists (
            select from pg_inherits join pg_class leaf on leaf.oid = inhrelid
            where inhparent = c.oid and (leaf.relkind = 'f' or leaf.relpersistence = 'u')) as has_unlogged_partition,
        c.relfilenode::int8 as file, c.reltoastrelid::int8 as toast, c.relnatts as column_count, c.relreplident as identity,
        h.inhparent::int8 as parent, h.xmin::text::int8 as attached_by,
        c.relispartition and exists (
            select from pg_attribute a join pg_attribute s on s.attrelid = c.oid and s.attnum = -1
            where a.attrelid = c.oid and a.attnum > 0 and a.xmin = s.xmin and a.cmin = s.cmin) as is_born_partition,
        k.indimmediate is true as has_immediate_key, k.indimmediate is false as has_deferrable_key,
        (select relname from pg_class where oid = i.indexrelid) as identity_index,
        (i.indexrelid <> k.indexrelid) is true as has_other_identity,
        coalesce((i.indkey::int2[])[0:i.indnkeyatts - 1], (k.indkey::int2[])[0:k.indnkeyatts - 1], '{}') as key,
        a.stored_columns, a.virtual_columns, a.filled_columns,
        (has_schema_privilege(n.oid, 'usage') and has_any_column_privilege(c.oid, 'select')) is true as is_readable,
        pg_has_role(c.relowner, 'usage') as is_owned, row_security_active(c.oid) as has_hidden_rows,
        r.oid::int8 as own_membership, s.oid::int8 as schema_membership, COLUMN_LIST as column_list
    from pg_class c
        join pg_namespace n on n.oid = c.relnamespace
        left join pg_inherits h on h.inhrelid = c.oid and c.relispartition
        left join pg_index k on k.indrelid = c.oid and k.indisprimary
        left join pg_index i on i.indrelid = c.oid and i.indisreplident
        left join pg_publication p on p.pubname = $1
        left join pg_publication_rel r on r.prrelid = c.oid and r.prpubid = p.oid
        left join PUBLISHED_SCHEMAS s on s.pnnspid = n.oid and s.pnpubid = p.oid,
        lateral (
            select coalesce(array_agg(attnum) filter (where attgenerated = 's'), '{}') as stored_columns,
                coalesce(array_agg(attnum) filter (where attgenerated = 'v'), '{}') as virtual_columns,
                coalesce(array_agg(attname) filter (where atthasmissing), '{}') as filled_columns
            from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped) a
    where c.relkind in ('r', 'p') and c.relpersistence = 'p' and c.oid >= 16384
    order by n.nspname, c.relname";
const COLUMNS: &str = "
    select a.attrelid::int8 as table_oid, a.attnum as number, a.attname as name, a.atttypid::int8 as type_oid,
        a.atttypmod as modifier, a.xmin::text::int8 as version, false as is_key, false as has_filled_rows,
        case when a.atttypid < 16384 then '{}' else array(
            select hashtext(e.oid || ' ' || e.enumlabel)
            from pg_type t join pg_enum e on e.enumtypid in (t.oid, t.typelem, t.typbasetype)
            where t.oid = a.atttypid order by 1) end as labels
    from pg_attribute a
    where a.attrelid = any ($1::text[]::oid[]) and a.attnum > 0 and not a.attisdropped
    order by a.attrelid, a.attnum";
const FINGERPRINT: &str = "
    select sum(hashtext(xmin::text)) from (
        select xmin from pg_class where oid >= 16384 and relpersistence = 'p'
        union all select xmin from pg_attribute where attnum > 0 and attrelid = any (array(
            select oid from pg_class where oid >= 16384 and relpersistence = 'p' and relkind in ('r', 'p')))
        union all select xmin from pg_namespace
        union all select xmin from pg_index where indisreplident
        union all select xmin from pg_enum
        union all select xmin from pg_publication
        union all select xmin from pg_publication_rel
        union all select xmin from PUBLISHED_SCHEMAS s) versions";

pub struct Inventory {
    pub server_version: u32,
    pub publication: Option<Publication>,
    pub currency: Currency,
    /// All tables that can be replicated, in the order of their names.
    pub tables: Vec<TableInfo>,
}

#[derive(Deserialize)]
pub struct Currency {
    /// The decimal places of `money` in the database's own locale.
    pub digits: i16,
    /// The OIDs of `money`, and of its arrays and domains.
    pub types: Vec<u32>,
}

#[derive(Deserialize)]
pub struct Publication {
    version: u32,
    pub has_all_tables: bool,
    pub is_via_root: bool,
    pub is_owned: bool,
    has_generated_columns: bool,
    /// The operations that it does not publish, as Debezium's letters.
    pub missing_operations: Vec<String>,
}

#[derive(Clone, Deserialize)]
pub struct TableInfo {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    pub is_partitioned: bool,
    pub has_unlogged_partition: bool,
    pub parent: Option<u32>,
    /// The kind of replica identity, as the catalog's letter.
    pub identity: char,
    pub identity_index: Option<String>,
    pub has_immediate_key: bool,
    pub has_deferrable_key: bool,
    /// Whether the replica identity is an index other than the primary key.
    pub has_other_identity: bool,
    pub is_readable: bool,
    pub is_owned: bool,
    /// Whether row-level security hides rows from the user.
    pub has_hidden_rows: bool,
    /// The catalog's row that lists this table itself in the publication.
    pub own_membership: Option<u32>,
    pub schema_membership: Option<u32>,
    /// The numbers of the virtual generated columns.
    pub virtual_columns: Vec<i16>,
    /// The numbers of the stored generated columns that the publication omits.
    pub stored_columns: Vec<i16>,
    /// The numbers of the published columns, if the publication lists them.
    column_list: Option<Vec<i16>>,
    filled_columns: Vec<String>,
    key: Vec<i16>,
    file: u32,
    toast: u32,
    column_count: i16,
    attached_by: Option<u32>,
    is_born_partition: bool,
    /// Whether the settings select the table. A partitioned table and its partitions are never both selected.
    #[serde(skip)]
    pub is_selected: bool,
    /// It has columns only if the table is selected.
    #[serde(skip)]
    pub shape: Shape,
}

#[derive(Deserialize)]
struct ColumnRow {
    table_oid: u32,
    #[serde(flatten)]
    column: ColumnShape,
}

impl TableInfo {
    /// Returns the name that settings and messages use.
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.schema, self.name)
    }

    pub fn sql_name(&self) -> String {
        format!("{}.{}", quote(&self.schema), quote(&self.name))
    }

    /// Identifies the table in an offset of the first format.
    pub fn tag(&self) -> String {
        format!("{}-{:04x}", self.oid, xxhash_rust::xxh3::xxh3_64(self.sql_name().as_bytes()) as u16)
    }

    pub fn is_published(&self) -> bool {
        self.shape.is_published()
    }

    pub fn publishes_column(&self, number: i16) -> bool {
        match &self.column_list {
            Some(listed) => listed.contains(&number),
            None => !self.stored_columns.contains(&number) && !self.virtual_columns.contains(&number),
        }
    }

    pub fn has_generated_key(&self) -> bool {
        self.key.iter().any(|number| self.stored_columns.contains(number))
    }
}

impl Inventory {
    pub async fn read(connection: &mut Connection, server_version: u32, options: &Options) -> PgResult<Self> {
        let name = [Text(&options.publication)];
        connection
            .execute("begin isolation level repeatable read read only; set local lc_monetary to default")
            .await?;
        let currency = objects(connection, crate::postgres::CURRENCY, &[])
            .await?
            .pop()
            .ok_or_else(|| PgError::malformed("result"))?;
        let publication = objects(connection, PUBLICATION, &name).await?.pop();
        let tables = objects(connection, &for_version(TABLES, server_version), &name).await?;
        let mut inventory = Self { server_version, publication, currency, tables };
        let indexes: BTreeMap<u32, usize> =
            inventory.tables.iter().map(|table| table.oid).zip(0..).collect_ordered();
        (0..inventory.tables.len()).for_each(|index| inventory.resolve(index, &indexes, options));

        let oids: Vec<String> = inventory.selected().map(|table| table.oid.to_string()).collect();
        let columns =
            objects(connection, COLUMNS, &[Texts(oids.iter().map(|oid| Some(&**oid)).collect())]).await?;
        connection.execute("commit").await?;

        for ColumnRow { table_oid, mut column } in columns {
            let table = &mut inventory.tables
                [*indexes.get(&table_oid).ok_or_else(|| PgError::malformed("result"))?];
            column.is_key = table.key.contains(&column.number);
            column.has_filled_rows = table.filled_columns.contains(&column.name);
            if table.publishes_column(column.number)
                && (column.is_key || options.includes_column(&table.full_name(), &column.name))
            {
                table.shape.columns.push(column);
            }
        }
        for TableInfo { shape, key, .. } in &mut inventory.tables {
            let names = key.iter().map(|number| {
                Some(shape.columns.iter().find(|column| column.number == *number)?.name.clone())
            });
            shape.key = names.collect::<Option<_>>().unwrap_or_default();
        }
        Ok(inventory)
    }

    /// Returns a text that changes whenever a table or a publication does. It is much cheaper than the inventory.
    pub async fn fingerprint(connection: &mut Connection, server_version: u32) -> PgResult<String> {
        Ok(connection.query_one(&for_version(FINGERPRINT, server_version), &[]).await?.text(0).to_owned())
    }

    /// Returns whether the publication leaves out an operation, given as Debezium's letter.
    pub fn omits(&self, operation: &str) -> bool {
        self.publication
            .iter()
            .flat_map(|publication| &publication.missing_operations)
            .any(|omitted| omitted == operation)
    }

    pub fn selected(&self) -> impl Iterator<Item = &TableInfo> {
        self.tables.iter().filter(|table| table.is_selected)
    }

    /// Completes a table from the publication, and adds it to the partitioned tables that it belongs to.
    fn resolve(&mut self, index: usize, indexes: &BTreeMap<u32, usize>, options: &Options) {
        let publication = self.publication.as_ref();
        let parent_of = |index: &usize| indexes.get(&self.tables[*index].parent?).copied();
        let lineage: Vec<usize> = std::iter::successors(Some(index), parent_of).take(indexes.len()).collect();
        let is_via_root =
            publication.map_or(options.publishes_via_root, |publication| publication.is_via_root);
        let is_covered_by_parent = !self.memberships(&lineage[1..]).is_empty();
        let memberships = self.memberships(&lineage);
        let has_generated_columns = publication
            .map_or(self.server_version >= GENERATED_COLUMNS_VERSION_MIN, |publication| {
                publication.has_generated_columns
            });

        let table = &mut self.tables[index];
        let has_own_records = if is_via_root { !is_covered_by_parent } else { !table.is_partitioned };
        table.shape.oid = table.oid;
        table.shape.file = table.file;
        table.shape.toast = table.toast;
        table.shape.column_count = table.column_count;
        table.shape.publication_version = publication.map_or(0, |publication| publication.version);
        table.shape.memberships = if has_own_records { memberships } else { Vec::new() };
        table.stored_columns.retain(|number| {
            !table.column_list.as_ref().map_or(has_generated_columns, |listed| listed.contains(number))
        });
        let is_publishable =
            table.is_published() || has_own_records && !(is_via_root && table.parent.is_some());
        table.is_selected = is_publishable
            && (options.includes(&table.schema, &table.name) || options.is_signal_table(&table.full_name()));
        if table.is_partitioned {
            let has_unlogged = table.has_unlogged_partition;
            lineage.iter().for_each(|index| self.tables[*index].has_unlogged_partition |= has_unlogged);
            return;
        }

        let oid = table.oid;
        let filled_columns = table.filled_columns.clone();
        let mut leaf = Leaf { file: table.file, attached_by: Vec::new(), is_born_here: true };
        for (child, parent) in lineage.iter().zip(&lineage[1..]) {
            leaf.attached_by.extend(self.tables[*child].attached_by);
            leaf.is_born_here &= self.tables[*child].is_born_partition;
            self.tables[*parent].shape.leaves.insert(oid, leaf.clone());
            self.tables[*parent].filled_columns.extend_from_slice(&filled_columns);
        }
    }

    /// Returns what puts the first table of `lineage` into the publication. The others are its ancestors.
    fn memberships(&self, lineage: &[usize]) -> Vec<String> {
        if !lineage.is_empty()
            && self.publication.as_ref().is_some_and(|publication| publication.has_all_tables)
        {
            return vec!["all".to_owned()];
        }

        let mut memberships = Vec::new();
        let mut path = String::new();
        for table in lineage.iter().map(|index| &self.tables[*index]) {
            memberships.extend(
                table.own_membership.iter().chain(&table.schema_membership).map(|row| format!("{path}{row}")),
            );
            path += &format!("{}/", table.attached_by.unwrap_or(0));
        }
        memberships
    }
}

fn for_version(sql: &str, server_version: u32) -> String {
    let [schemas, column_list] = match server_version {
        FILTERS_VERSION_MIN.. => ["pg_publication_namespace", "r.prattrs::int2[]"],
        _ => ["(select xmin, oid, oid as pnnspid, oid as pnpubid from pg_publication where false)", "null"],
    };
    sql.replace("PUBLISHED_SCHEMAS", schemas).replace("COLUMN_LIST", column_list)
}

/// Runs a query whose columns have the names of the fields of `T`.
async fn objects<T: DeserializeOwned>(
    connection: &mut Connection,
    sql: &str,
    parameters: &[Parameter<'_>],
) -> PgResult<Vec<T>> {
    let rows = connection.query(&format!("select to_json(result) from ({sql}) result"), parameters).await?;
    let parsed: Result<_, _> = rows.iter().map(|row| serde_json::from_str(row.text(0))).collect();
    parsed.map_err(|error| PgError::malformed(&format!("row of the catalog: {error}")))
}
