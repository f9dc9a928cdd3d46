//! Compares the catalog with the ledger, to find new tables and those that a migration has made stale.
//!
//! The catalog shows only the present. What came and went between two reviews is found through the stream, which
//! describes each table before its changes.

use std::collections::{BTreeMap, BTreeSet};

use klamm_util::ordered::CollectOrdered;

use super::inventory::{Inventory, TableInfo};
use super::ledger::{Entry, Job};
use super::obstacles::{expected, harm, hazard, record_flaws, shortfalls};
use super::session::{Baseline, Session};
use super::shape::LOST_PARTITION;
use super::{checks, publishing, ranges};
use crate::error::{TaskError, TaskResult};
use crate::postgres::pgoutput::{Relation, RelationColumn};

/// The limits for the time between two full reviews while the fingerprint is unchanged.
const REST_MS_MIN: u64 = 10_000;
const REST_MS_MAX: u64 = 60_000;
/// Within those limits, the time is this multiple of how long it took to read the catalog.
const REST_FACTOR: u64 = 50;

/// Brings the publication, the ledger and the task's warnings up to date.
pub async fn review(session: &mut Session<'_>) -> TaskResult<()> {
    let options = session.options;
    let started = session.now();
    let fingerprint = Some(session.catalog.fingerprint().await?);
    if fingerprint == session.review.fingerprint && started < session.review.expires_at {
        return Ok(());
    }

    let mut inventory = session.catalog.inventory(options).await?;
    let rest_ms = (REST_FACTOR * session.now().since_ms(started)).clamp(REST_MS_MIN, REST_MS_MAX);
    let published: BTreeSet<u32> =
        inventory.selected().filter(|table| table.is_published()).map(|table| table.oid).collect_ordered();
    let failures = publishing::maintain(session, &mut inventory).await?;

    // The stream cannot leave a table's changes for later, so it must not pass them.
    let mut tables = expected(&inventory, options);
    let streamed: Vec<&TableInfo> = tables.iter().copied().filter(|table| table.is_published()).collect();
    if let Some(flaw) = record_flaws(&streamed, &inventory, options).into_iter().next() {
        return Err(TaskError::Fatal(flaw));
    }

    let warnings = [
        harm(&inventory, options),
        failures,
        shortfalls(&inventory, options),
        Vec::from_iter(checks::omitted_operations(&inventory, options)),
        Vec::from_iter(checks::failover_warning(&mut session.catalog, options).await?),
    ];
    session.output.attempt.warn("publication", &warnings.concat());

    tables.retain(|table| options.includes(&table.schema, &table.name));
    for table in &tables {
        let name = table.full_name();
        match session.ledger.get(&name).cloned() {
            Some(entry) => compare(session, table, &inventory, &entry).await?,
            None => add(session, table, &inventory, published.contains(&table.oid)).await?,
        }
        if hazard(table, &inventory, options).is_none() {
            session.ledger.edit(&name, |entry| entry.was_safe = true);
        }
    }

    let tables: BTreeMap<_, _> =
        tables.into_iter().map(|table| (table.full_name(), table.clone())).collect_ordered();
    for name in session.ledger.names().iter().filter(|name| !tables.contains_key(*name)) {
        tracing::warn!(
            "connector {}: {name} is no longer captured; its topic keeps its rows",
            session.environment.name
        );
        session.ledger.cancel(name);
        session.ledger.set(name, None);
    }

    let oids: BTreeSet<u32> = inventory.tables.iter().map(|table| table.oid).collect_ordered();
    session.ledger.summary.newest_oid =
        session.ledger.summary.newest_oid.max(oids.last().copied().unwrap_or(0));
    session.tables = tables;
    session.review.seen_tables = Some(oids);
    session.review.baseline = Baseline::Ledger;
    session.review.fingerprint = fingerprint;
    session.review.expires_at = session.now().plus_ms(rest_ms);
    Ok(())
}

/// Checks that changes with the description `relation` add up with the other records of their table.
pub async fn check_relation(session: &mut Session<'_>, relation: &Relation, xid: u32) -> TaskResult<()> {
    let options = session.options;
    let name = relation.full_name();
    let is_included = options.includes(&relation.schema, &relation.name);
    let columns: Vec<&RelationColumn> =
        relation.columns.iter().filter(|column| options.includes_column(&name, &column.name)).collect();
    let mismatch = |entry: &Entry| match entry.shape.oid == relation.oid {
        true => entry.shape.mismatch(&columns),
        false => Some("another table has replaced it".to_owned()),
    };
    let other_name = |session: &Session<'_>| {
        session.ledger.name_of(relation.oid).filter(|other| *other != name).map(str::to_owned)
    };

    if is_included && session.ledger.get(&name).is_none_or(|entry| mismatch(entry).is_some())
        || other_name(session).is_some()
    {
        session.catalog.wait_until_visible(xid, session.environment).await?;
        review(session).await?;
    }

    if let Some(reason) = session.ledger.get(&name).and_then(mismatch) {
        session.mark_stale(&name, &reason);
        session.ledger.edit(&name, |entry| {
            columns.iter().for_each(|column| {
                entry.shape.remember(&column.name, (column.type_oid, column.type_modifier))
            });
        });
    }
    if let Some(other) = other_name(session) {
        treat_as_new(session, &other, &format!("it was changed while its name was {name}"));
    }

    // If the table is captured later, it must not count as streamed from its start.
    session.review.seen_tables.get_or_insert_default().insert(relation.oid);
    session.ledger.summary.newest_oid = session.ledger.summary.newest_oid.max(relation.oid);
    Ok(())
}

/// Checks that the partition which a change was made to still belongs to the table `name`.
pub async fn check_partition(
    session: &mut Session<'_>,
    name: &str,
    partition: u32,
    xid: u32,
) -> TaskResult<()> {
    let is_unknown = |session: &Session<'_>| {
        session.ledger.get(name).is_some_and(|entry| !entry.shape.leaves.contains_key(&partition))
    };
    if is_unknown(session) {
        session.catalog.wait_until_visible(xid, session.environment).await?;
        review(session).await?;
    }
    if is_unknown(session) {
        session.mark_stale(name, LOST_PARTITION);
    }
    Ok(())
}

async fn compare(
    session: &mut Session<'_>,
    table: &TableInfo,
    inventory: &Inventory,
    old: &Entry,
) -> TaskResult<()> {
    let name = table.full_name();
    let mut shape = table.shape.clone();
    shape.inherit(&old.shape);

    let hides_truncations = inventory.omits("t");
    let is_comparable = session.review.baseline != Baseline::Rebuilt;
    for finding in shape
        .findings_since(&old.shape)
        .into_iter()
        .chain(shape.unlogged_rewrite(&old.shape, hides_truncations, table.own_membership.is_some()))
        .filter(|_| is_comparable)
    {
        if finding.is_new_table {
            treat_as_new(session, &name, &finding.reason);
        } else if finding.affected.is_empty() || !session.catalog.are_empty(&finding.affected).await? {
            session.mark_stale(&name, &finding.reason);
        }
    }
    session.ledger.edit(&name, |entry| entry.shape = shape);
    Ok(())
}

fn treat_as_new(session: &mut Session<'_>, name: &str, reason: &str) {
    match session.options.takes_snapshot_of(name) {
        true => session.ledger.mark_stale(name, reason, true),
        false => session.mark_stale(name, reason),
    }
}

/// Adds a table to the ledger, with a snapshot if it needs one.
async fn add(
    session: &mut Session<'_>,
    table: &TableInfo,
    inventory: &Inventory,
    was_published: bool,
) -> TaskResult<()> {
    let name = table.full_name();
    let baseline = session.review.baseline;
    let mut entry = Entry { shape: table.shape.clone(), ..Entry::default() };
    if baseline == Baseline::Offset
        && was_published
        && session.position.tables.as_ref().is_none_or(|tags| tags.contains(&table.tag()))
    {
        session.ledger.set(&name, Some(entry));
        return Ok(());
    }

    let is_just_created = baseline == Baseline::Ledger
        && match &session.review.seen_tables {
            Some(seen) => !seen.contains(&table.oid),
            None => table.oid > session.ledger.summary.newest_oid,
        };
    let has_all_tables = inventory.publication.as_ref().is_some_and(|publication| publication.has_all_tables);
    let is_streamed_from_start =
        is_just_created && has_all_tables && !session.review.is_slot_new && table.shape.is_pristine();
    let has_records = ranges::has_records(session, table).await?;

    // The rows of a table that has just been created are changes, which even snapshot.mode=no_data must not lose.
    if !is_streamed_from_start && (is_just_created || session.options.takes_snapshot_of(&name)) {
        let point = session.position.snapshot.as_ref().filter(|_| baseline == Baseline::Offset);
        // After a reset, the backlog of the old slot would overwrite the rows of an initial snapshot.
        let starts_afresh =
            baseline == Baseline::Empty && !(has_records && session.position.commit.is_some());
        entry.snapshot = Some(Job {
            is_initial: table.is_published() && (starts_afresh || point.is_some() && was_published),
            is_repeat: has_records,
            is_first: true,
            after: point
                .filter(|point| point.table == table.tag())
                .map(|point| point.key.clone())
                .unwrap_or_default(),
            ..Job::default()
        });
    }

    let has_missed_changes =
        is_just_created && !was_published && !session.catalog.are_empty(&table.shape.storage()).await?;
    if has_missed_changes {
        let message = format!(
            "{name} was written to before it was published, so rows that were deleted by then have no records"
        );
        // No snapshot brings back the events of an outbox, so the warning must outlast it.
        if session.options.effects.has_outbox_router {
            session.ledger.summary.losses.insert(name.clone(), message.clone());
        }
        session.log_once(message);
    }

    let is_replacement = baseline == Baseline::Ledger && has_records && entry.snapshot.is_none();
    session.ledger.set(&name, Some(entry));
    if is_replacement {
        treat_as_new(session, &name, "its topic has records from before it was captured");
    }
    Ok(())
}
