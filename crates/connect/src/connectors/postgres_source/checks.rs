//! Finds what would keep the source from working, and says how to fix it.

use std::collections::BTreeMap;

use super::catalog::{Catalog, Publication, TableInfo};
use super::options::Options;
use crate::postgres::{PgError, PgResult, quote};
use crate::settings::Problem;

const VERSION_MIN: u32 = 140_000;
pub const FAILOVER_VERSION_MIN: u32 = 170_000;
/// A database can have thousands of tables with the same problem.
const TABLE_PROBLEMS_MAX: usize = 20;
const TABLES_KEY: &str = "table.include.list";

const SERVER: &str = "
    select current_setting('server_version_num'), current_setting('wal_level') = 'logical', rolsuper,
        rolreplication or exists (select from pg_roles r where r.rolname = 'rds_replication' and pg_has_role(r.oid, 'member')),
        (select count(*) from pg_replication_slots) < current_setting('max_replication_slots')::int,
        has_database_privilege(current_database(), 'create')
    from pg_roles where rolname = current_user";

/// Returns the tables that the settings select. A partitioned table and its partitions are never both selected.
pub fn selected_tables<'a>(
    all: &'a [TableInfo],
    publication: Option<&Publication>,
    options: &Options,
) -> Vec<&'a TableInfo> {
    let is_via_root = publication.map_or(options.publishes_via_root, |publication| publication.is_via_root);
    let is_publishable = |table: &TableInfo| {
        table.is_published || if is_via_root { !table.is_partition } else { !table.is_partitioned }
    };
    all.iter().filter(|table| is_publishable(table) && options.includes(&table.schema, &table.name)).collect()
}

pub fn connection_problem(error: &PgError) -> Problem {
    let key = match error.code() {
        "28P01" => "database.password",
        "28000" => "database.user",
        "3D000" => "database.dbname",
        _ => "database.hostname",
    };
    Problem::new(key, error)
}

pub async fn problems(catalog: &mut Catalog, options: &Options) -> PgResult<Vec<Problem>> {
    let server = catalog.connection.query_one(SERVER, &[]).await?;
    let version: u32 = server.number(0)?;
    if version < VERSION_MIN {
        return Ok(vec![Problem::new("database.hostname", "PostgreSQL 14 or later is required")]);
    }
    let [is_logical, is_superuser, may_replicate, has_free_slot, may_create] =
        [1, 2, 3, 4, 5].map(|index| server.flag(index));
    let slot = catalog.slot(&options.slot).await?;
    let publication = catalog.publication(&options.publication).await?;
    let user = quote(&options.endpoint.user);
    let publication_name = quote(&options.publication);
    let mut problems = Vec::new();
    let mut check = |is_met: bool, key: &str, message: String| {
        problems.extend((!is_met).then(|| Problem::new(key, message)))
    };
    check(
        is_logical,
        "database.hostname",
        "wal_level must be logical. Run this, and restart PostgreSQL: ALTER SYSTEM SET wal_level = logical;"
            .to_owned(),
    );
    check(
        is_superuser || may_replicate,
        "database.user",
        format!("the user may not replicate. Run: ALTER ROLE {user} REPLICATION;"),
    );
    check(
        !options.is_failover_slot || version >= FAILOVER_VERSION_MIN,
        "slot.failover",
        "needs PostgreSQL 17 or later".to_owned(),
    );
    check(
        slot.is_some() || has_free_slot,
        "slot.name",
        "all replication slots are in use. Drop one with SELECT pg_drop_replication_slot('NAME'); or raise max_replication_slots".to_owned(),
    );
    check(
        slot.as_ref().is_none_or(|slot| slot.is_usable_here),
        "slot.name",
        "this slot belongs to another database or plugin; choose another name".to_owned(),
    );
    match &publication {
        Some(publication) => check(
            publication.missing_operations.iter().all(|operation| options.skips(operation)),
            "publication.name",
            format!(
                "the publication omits some operations. List them in skipped.operations, or run: ALTER PUBLICATION \
                 {publication_name} SET (publish = 'insert, update, delete, truncate');"
            ),
        ),
        None => {
            let create = format!("CREATE PUBLICATION {publication_name} FOR TABLE …;");
            check(
                options.publication_mode != "disabled",
                "publication.name",
                format!("the publication does not exist. Run: {create}"),
            );
            let database = quote(&options.endpoint.database);
            check(
                may_create,
                "database.user",
                format!(
                    "the user may not create a publication. Run: GRANT CREATE ON DATABASE {database} TO {user};"
                ),
            );
            check(
                is_superuser || options.publication_mode != "all_tables",
                "publication.autocreate.mode",
                "all_tables needs a superuser; use filtered".to_owned(),
            );
            check(
                slot.is_none(),
                "publication.name",
                format!(
                    "the slot exists without this publication, and cannot be read with a new one. Name its publication, or run: SELECT pg_drop_replication_slot('{}');",
                    options.slot
                ),
            );
        }
    }
    let tables = catalog.tables(&options.publication).await?;
    problems
        .extend(table_problems(&tables, publication.as_ref(), options).into_iter().take(TABLE_PROBLEMS_MAX));
    Ok(problems)
}

/// Returns why a table cannot be added to the publication.
pub fn publishing_obstacle(
    table: &TableInfo,
    publication: Option<&Publication>,
    options: &Options,
) -> Option<String> {
    let name = table.sql_name();
    let may_add =
        options.publication_mode == "filtered" && table.is_owned && publication.is_none_or(|it| it.is_owned);
    if !table.has_identity {
        // Publishing such a table would make the application's own updates and deletes fail.
        let target =
            if table.is_partitioned { "each partition of the table".to_owned() } else { name.clone() };
        Some(format!(
            "{name} has no primary key. Add one, exclude the table, or run: ALTER TABLE {target} REPLICA IDENTITY FULL;"
        ))
    } else if may_add || publication.is_none() && options.publication_mode == "all_tables" {
        None
    } else {
        let verb = if publication.is_some() { ["ALTER", "ADD"] } else { ["CREATE", "FOR"] };
        Some(format!(
            "{name} is not published. As its owner, run: {} PUBLICATION {} {} TABLE {name};",
            verb[0],
            quote(&options.publication),
            verb[1]
        ))
    }
}

/// Returns why a snapshot of a table cannot be taken.
pub fn reading_obstacle(table: &TableInfo, options: &Options) -> Option<String> {
    let [schema, user] = [&table.schema, &options.endpoint.user].map(|name| quote(name));
    let name = table.sql_name();
    if !table.is_readable {
        return Some(format!(
            "the user may not read {name}. Run: GRANT USAGE ON SCHEMA {schema} TO {user}; GRANT SELECT ON {name} TO {user};"
        ));
    }
    table.has_hidden_rows.then(|| {
        format!("row-level security hides rows of {name} from the user. Run: ALTER ROLE {user} BYPASSRLS;")
    })
}

/// Returns the reasons why the records of some tables would have wrong keys or topics.
pub fn record_flaws(tables: &[&TableInfo], options: &Options) -> Vec<String> {
    let mut flaws = Vec::new();
    let mut names_by_topic = BTreeMap::new();
    for table in tables {
        let name = table.sql_name();
        if table.has_generated_key {
            flaws.push(format!("the key of {name} has a generated column, which PostgreSQL does not replicate; exclude the table"));
        }
        if table.has_other_identity && !options.is_native {
            flaws.push(format!(
                "the records of {name} would have its replica identity as their key, where Debezium's have its primary key. To \
                 accept that, use the class postgres-source. Otherwise run: ALTER TABLE {name} REPLICA IDENTITY FULL;"
            ));
        }
        let topic = options.topic_of(&table.schema, &table.name);
        if let Some(other) = names_by_topic.insert(topic.clone(), name.clone()) {
            flaws.push(format!(
                "{other} and {name} would share the topic {topic}; capture them with different connectors"
            ));
        }
    }
    flaws
}

fn table_problems(all: &[TableInfo], publication: Option<&Publication>, options: &Options) -> Vec<Problem> {
    let mut selected = selected_tables(all, publication, options);
    // Without an include list, a publication that someone else maintains decides which tables are captured.
    if publication.is_some() && options.publication_mode != "filtered" && options.tables.included.is_empty() {
        selected.retain(|table| table.is_published);
    }
    let mut messages = Vec::new();
    if selected.is_empty() {
        let is_partitioned = all.iter().any(|table| {
            (table.is_partitioned || table.is_partition) && options.includes(&table.schema, &table.name)
        });
        messages.push(match is_partitioned {
            true => "only partitioned tables or their partitions match; check publish.via.partition.root"
                .to_owned(),
            false => {
                "no table matches; each item is a regular expression for SCHEMA.TABLE, such as public.orders"
                    .to_owned()
            }
        });
    }
    for table in &selected {
        messages.extend(publishing_obstacle(table, publication, options).filter(|_| !table.is_published));
        messages.extend(reading_obstacle(table, options).filter(|_| options.takes_snapshots));
    }
    messages.extend(record_flaws(&selected, options));
    if publication.is_none() && options.publication_mode == "all_tables" {
        let others =
            all.iter().filter(|table| !table.has_identity && selected.iter().all(|it| it.oid != table.oid));
        messages.extend(others.map(|table| format!("{} has no primary key, so publishing all tables would break its updates; use publication.autocreate.mode=filtered", table.sql_name())));
    }
    messages.into_iter().map(|message| Problem::new(TABLES_KEY, message)).collect()
}
