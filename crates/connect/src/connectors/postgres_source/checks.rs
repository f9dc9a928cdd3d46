//! Finds what would keep the source from working, and says how to fix it.

use super::catalog::Catalog;
use super::inventory::Inventory;
use super::obstacles::{
    expected, harm, hazard, late_outbox, publishing_obstacle, reading_obstacle, record_flaws, shortfalls,
    with_wanted_identity,
};
use super::options::Options;
use crate::postgres::{PgError, PgResult, quote};
use crate::settings::Problem;
use crate::task::Findings;

const VERSION_MIN: u32 = 140_000;
const FAILOVER_VERSION_MIN: u32 = 170_000;
/// A database can have thousands of tables with the same problem.
const TABLE_PROBLEMS_MAX: usize = 20;
const TABLES_KEY: &str = "table.include.list";

const SERVER: &str = "
    select current_setting('wal_level') = 'logical', rolsuper,
        rolreplication or exists (select from pg_roles r where r.rolname = 'rds_replication' and pg_has_role(r.oid, 'member')),
        (select count(*) from pg_replication_slots) < current_setting('max_replication_slots')::int,
        has_database_privilege(current_database(), 'create')
    from pg_roles where rolname = current_user";

pub fn connection_problem(error: &PgError) -> Problem {
    let key = match error.code() {
        "28P01" => "database.password",
        "28000" => "database.user",
        "3D000" => "database.dbname",
        _ => "database.hostname",
    };
    Problem::new(key, error)
}

pub async fn examine(catalog: &mut Catalog, options: &Options) -> PgResult<Findings> {
    if catalog.server_version < VERSION_MIN {
        return Ok(vec![Problem::new("database.hostname", "PostgreSQL 14 or later is required")].into());
    }
    let mut inventory = catalog.inventory(options).await?;
    for table in inventory.tables.iter_mut().filter(|table| table.is_owned) {
        if let Some((altered, _)) = with_wanted_identity(table, options) {
            *table = altered;
        }
    }

    let mut problems = server_problems(catalog, &inventory, options).await?;
    problems.extend(
        table_problems(&inventory, options)
            .iter()
            .take(TABLE_PROBLEMS_MAX)
            .map(|message| Problem::new(TABLES_KEY, message)),
    );
    let mut warnings = Vec::from_iter(failover_warning(catalog, options).await?);
    warnings.extend(
        [harm(&inventory, options), shortfalls(&inventory, options)]
            .concat()
            .into_iter()
            .take(TABLE_PROBLEMS_MAX),
    );
    Ok(Findings { problems, warnings })
}

pub fn omitted_operations(inventory: &Inventory, options: &Options) -> Option<String> {
    let is_intended =
        inventory.publication.as_ref()?.missing_operations.iter().all(|operation| options.skips(operation));
    (!is_intended).then(|| format!(
            "the publication omits some operations. List them in skipped.operations, or run: ALTER PUBLICATION {} \
             SET (publish = 'insert, update, delete, truncate');", quote(&options.publication)))
}

/// Returns what is wrong with the setting that keeps a failover slot from getting ahead of the standbys.
pub async fn failover_warning(catalog: &mut Catalog, options: &Options) -> PgResult<Option<String>> {
    if !options.is_failover_slot || catalog.server_version < FAILOVER_VERSION_MIN {
        return Ok(None);
    }
    let sql = r#"select name, exists (select from pg_replication_slots where slot_name = name and active and slot_type = 'physical')
        from string_to_table(current_setting('synchronized_standby_slots'), ',') item, lower(btrim(item, ' "')) name"#;
    let slots = catalog.connection.query(sql, &[]).await?;

    if slots.is_empty() {
        let warning = "a failover can undo changes that were already delivered. To prevent that, list the standbys' \
            physical slots in PostgreSQL's synchronized_standby_slots";
        return Ok(Some(warning.to_owned()));
    }
    let inactive = slots.iter().find(|slot| !slot.flag(1));
    Ok(inactive.map(|slot| {
        format!(
            "all changes wait for the slot {} in synchronized_standby_slots, which no standby uses",
            slot.text(0)
        )
    }))
}

async fn server_problems(
    catalog: &mut Catalog,
    inventory: &Inventory,
    options: &Options,
) -> PgResult<Vec<Problem>> {
    let server = catalog.connection.query_one(SERVER, &[]).await?;
    let [is_logical, is_superuser, may_replicate, has_free_slot, may_create] =
        [0, 1, 2, 3, 4].map(|index| server.flag(index));
    let slot = catalog.slot(&options.slot).await?;
    let user = quote(&options.endpoint.user);
    let publication_name = quote(&options.publication);

    let mut problems = Vec::new();
    let mut check = |is_met: bool, key: &str, message: String| {
        if !is_met {
            problems.push(Problem::new(key, message));
        }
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
        !options.is_failover_slot || catalog.server_version >= FAILOVER_VERSION_MIN,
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

    match &inventory.publication {
        Some(_) => omitted_operations(inventory, options)
            .into_iter()
            .for_each(|message| check(false, "publication.name", message)),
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
    Ok(problems)
}

fn table_problems(inventory: &Inventory, options: &Options) -> Vec<String> {
    let tables = expected(inventory, options);
    let mut messages = Vec::new();
    let lacks_schema = |name: &str| options.tables.included.iter().any(|pattern| pattern.matches(name));
    if tables.is_empty()
        && let Some(table) = inventory
            .tables
            .iter()
            .find(|table| lacks_schema(&table.name) && !options.tables.accepts(&table.full_name()))
    {
        messages.push(format!(
            "no table matches; each item is a regular expression for SCHEMA.TABLE, such as {}",
            table.full_name()
        ));
    }

    for table in &tables {
        let must_be_published = !table.is_published() && options.publication_mode != "no_tables";
        messages.extend(publishing_obstacle(table, inventory, options).filter(|_| must_be_published));
        messages.extend(
            reading_obstacle(table, options).filter(|_| options.takes_snapshot_of(&table.full_name())),
        );
    }
    messages.extend(record_flaws(&tables, inventory, options));
    messages.extend(late_outbox(inventory, options));

    if inventory.publication.is_none() && options.publication_mode == "all_tables" {
        let others = inventory.tables.iter().filter(|table| !table.is_selected && !table.is_partitioned);
        messages.extend(others.filter_map(|table| hazard(table, inventory, options)).map(|hazard| format!("publishing all tables would make updates fail, so use publication.autocreate.mode=filtered. Otherwise: {hazard}")));
    }
    messages
}
