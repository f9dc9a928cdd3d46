//! Finds what keeps a table from being captured, or would harm the application, and says how to fix it. This module is
//! pure.

use std::collections::{BTreeMap, BTreeSet};

use klamm_util::ordered::CollectOrdered;

use super::inventory::{Currency, GENERATED_COLUMNS_VERSION_MIN, Inventory, TableInfo};
use super::options::Options;
use crate::postgres::quote;
use crate::settings::Pattern;

/// Returns why PostgreSQL rejects the application's updates and deletes while a table is published.
pub fn hazard(table: &TableInfo, inventory: &Inventory, options: &Options) -> Option<String> {
    if inventory.omits("u") && inventory.omits("d") {
        return None;
    }
    if table.is_partitioned {
        let mut leaves = inventory.tables.iter().filter(|leaf| table.shape.leaves.contains_key(&leaf.oid));
        return leaves.find_map(|leaf| hazard(leaf, inventory, options));
    }

    let name = table.sql_name();
    let is_full = table.identity == 'f';
    if !(is_full || table.identity_index.is_some() || table.identity == 'd' && table.has_immediate_key) {
        Some(format!(
            "{name} has no primary key that can identify its rows. Add one, or run: ALTER TABLE {name} REPLICA IDENTITY FULL;"
        ))
    } else if is_full && !table.virtual_columns.is_empty() {
        Some(format!(
            "{name} has a full replica identity and a virtual generated column, which cannot be published. Give it a \
             primary key, and run: ALTER TABLE {name} REPLICA IDENTITY DEFAULT;"
        ))
    } else if inventory.server_version >= GENERATED_COLUMNS_VERSION_MIN
        && (is_full && !table.stored_columns.is_empty() || table.has_generated_key())
    {
        Some(format!(
            "the replica identity of {name} has a generated column that is not published. Run: ALTER PUBLICATION {} SET \
             (publish_generated_columns = stored);",
            quote(&options.publication)
        ))
    } else {
        None
    }
}

/// Returns the table as it would be after `replica.identity.autoset.values`, and the statement for that, unless it
/// already has that identity.
pub fn with_wanted_identity(table: &TableInfo, options: &Options) -> Option<(TableInfo, String)> {
    let wanted = options.identities.iter().find(|wanted| wanted.tables.matches(&table.full_name()))?;
    if !table.is_selected || table.identity == wanted.kind && table.identity_index == wanted.index {
        return None;
    }

    let clause = match &wanted.index {
        Some(index) => format!("USING INDEX {}", quote(index)),
        None => if wanted.kind == 'f' { "FULL" } else { "DEFAULT" }.to_owned(),
    };
    let mut altered = table.clone();
    altered.identity = wanted.kind;
    altered.identity_index.clone_from(&wanted.index);
    Some((altered, format!("ALTER TABLE {} REPLICA IDENTITY {clause};", table.sql_name())))
}

/// Returns the tables that the user expects records of. Without an include list, a publication that someone else
/// maintains decides that.
pub fn expected<'a>(inventory: &'a Inventory, options: &Options) -> Vec<&'a TableInfo> {
    let is_left_to_publication = options.tables.included.is_empty()
        && match options.publication_mode {
            "filtered" => false,
            "all_tables" => inventory.publication.is_some(),
            _ => true,
        };
    let is_expected = |table: &&TableInfo| {
        table.is_published() || !is_left_to_publication || options.is_signal_table(&table.full_name())
    };
    inventory.selected().filter(is_expected).collect()
}

pub fn may_alter_publication(table: &TableInfo, inventory: &Inventory, options: &Options) -> bool {
    options.publication_mode == "filtered"
        && table.is_owned
        && inventory.publication.as_ref().is_none_or(|publication| publication.is_owned)
}

/// Returns why a table cannot be added to the publication.
pub fn publishing_obstacle(table: &TableInfo, inventory: &Inventory, options: &Options) -> Option<String> {
    let exists = inventory.publication.is_some();
    let may_add = may_alter_publication(table, inventory, options)
        || !exists && options.publication_mode == "all_tables";
    let [verb, preposition] = if exists { ["ALTER", "ADD"] } else { ["CREATE", "FOR"] };
    let name = table.sql_name();
    let publication = quote(&options.publication);
    hazard(table, inventory, options).or((!may_add).then(|| {
        format!("{name} is not published. As its owner, run: {verb} PUBLICATION {publication} {preposition} TABLE {name};")
    }))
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

/// Returns the reasons why the records of some tables would have wrong keys, values or topics.
pub fn record_flaws(tables: &[&TableInfo], inventory: &Inventory, options: &Options) -> Vec<String> {
    let Currency { digits, types } = &inventory.currency;
    let misreads_money = *digits != 2 && !options.types.reads_money_as_cents;
    let mut flaws = Vec::new();
    let mut names_by_topic = BTreeMap::new();
    for table in tables {
        let name = table.sql_name();
        if table.has_generated_key() {
            flaws.push(format!(
                "the key of {name} has a generated column, which is not published; exclude the table"
            ));
        }
        if table.has_other_identity && !options.is_native && options.custom_key(&table.full_name()).is_empty()
        {
            flaws.push(format!(
                "the records of {name} would have its replica identity as their key, where Debezium's have its primary key. To \
                 accept that, use the class postgres-source. Otherwise run: ALTER TABLE {name} REPLICA IDENTITY FULL;"
            ));
        }
        if misreads_money
            && let Some(column) = table.shape.columns.iter().find(|column| types.contains(&column.type_oid))
        {
            flaws.push(format!(
                "the column {} of {name} has money with {digits} decimal places, but would be read with 2. Change its type \
                 to numeric, or add it to column.exclude.list. To count 100 of the currency's smallest units as 1, set \
                 money.fraction.digits=2",
                column.name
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

/// Returns why an outbox that does not exist yet would lose the events that are deleted before it is published.
pub fn late_outbox(inventory: &Inventory, options: &Options) -> Option<String> {
    let has_all_tables = inventory.publication.as_ref().is_some_and(|publication| publication.has_all_tables);
    if !options.effects.has_outbox_router || options.publication_mode != "filtered" || has_all_tables {
        return None;
    }

    let is_missing =
        |pattern: &Pattern| inventory.tables.iter().all(|table| !pattern.matches(&table.full_name()));
    (options.tables.included.iter().any(is_missing) || inventory.selected().next().is_none()).then(|| {
        "a table does not exist yet, and an outbox loses the events that are deleted before the source has published it. \
         Create the table first. Otherwise set publication.autocreate.mode=no_tables, and let the migration that creates \
         each table add it to the publication"
            .to_owned()
    })
}

/// Returns the warnings about published tables that the application cannot update.
pub fn harm(inventory: &Inventory, options: &Options) -> Vec<String> {
    let hazards = inventory
        .tables
        .iter()
        .filter(|table| table.is_published())
        .filter_map(|table| hazard(table, inventory, options));
    hazards
        .map(|hazard| {
            format!("the publication {} makes updates and deletes fail: {hazard}", options.publication)
        })
        .collect()
}

/// Returns the warnings about what the settings select, but the source cannot capture yet, or not completely.
pub fn shortfalls(inventory: &Inventory, options: &Options) -> Vec<String> {
    let mut warnings = Vec::new();
    for pattern in &options.tables.included {
        let matching = || inventory.tables.iter().filter(|table| pattern.matches(&table.full_name()));
        if matching().next().is_none() {
            warnings.push(format!("no table matches {} in table.include.list yet", pattern.text()));
        } else if !matching().any(|table| options.includes(&table.schema, &table.name)) {
            warnings.push(format!("the list of schemas excludes {} in table.include.list", pattern.text()));
        }
    }
    if warnings.is_empty() && expected(inventory, options).is_empty() {
        warnings.push("no table is captured yet".to_owned());
    }

    let captured: BTreeSet<u32> =
        inventory.selected().flat_map(|table| table.shape.storage()).collect_ordered();
    let is_missed = |table: &&TableInfo| {
        !options.tables.included.is_empty()
            && options.includes(&table.schema, &table.name)
            && !table.shape.storage().iter().any(|oid| captured.contains(oid))
    };
    warnings.extend(inventory.tables.iter().filter(is_missed).map(|table| format!(
        "{} is not captured, because its changes are published under the names of its {}. Include those, or change \
         publish.via.partition.root and that option of the publication",
        table.full_name(),
        if table.is_partitioned { "partitions" } else { "parents" }
    )));

    for name in &options.signal_tables {
        if !inventory.tables.iter().any(|table| table.full_name().eq_ignore_ascii_case(name)) {
            warnings.push(format!("the signal table does not exist. Run: CREATE TABLE {name} (id text PRIMARY KEY, type text NOT NULL, data text);"));
        }
    }
    warnings.extend(
        inventory
            .selected()
            .filter_map(|table| custom_key_flaw(table, options).or_else(|| partition_flaw(table, inventory))),
    );
    warnings
}

fn custom_key_flaw(table: &TableInfo, options: &Options) -> Option<String> {
    let name = table.full_name();
    options.custom_key(&name).into_iter().find_map(|pattern| {
        match table.shape.columns.iter().find(|column| pattern.matches(&column.name)) {
            None => Some(format!("no captured column of {name} matches {} in message.key.columns", pattern.text())),
            Some(column) if !column.is_key && table.identity != 'f' && !options.skips("d") => Some(format!(
                "deletes from {name} lack the column {} of message.key.columns. Run: ALTER TABLE {} REPLICA IDENTITY FULL;",
                column.name,
                table.sql_name()
            )),
            Some(_) => None,
        }
    })
}

fn partition_flaw(table: &TableInfo, inventory: &Inventory) -> Option<String> {
    let name = table.full_name();
    let mut parts = inventory
        .tables
        .iter()
        .filter(|part| part.oid == table.oid || table.shape.leaves.contains_key(&part.oid));
    if table.has_unlogged_partition {
        Some(format!(
            "{name} has an unlogged or foreign partition, whose changes PostgreSQL does not publish"
        ))
    } else if table.is_partitioned && !table.shape.has_key() && parts.any(|part| part.identity != 'f') {
        Some(format!(
            "{name} has no key, so its updates and deletes cannot be applied. Add a primary key, or give it and each \
             partition REPLICA IDENTITY FULL"
        ))
    } else {
        None
    }
}
