//! Tells sinks where a repeated snapshot lies in its topic, so that they can remove the rows that it lacks.
//!
//! **Invariant:** a range is published only for a topic that gets all rows and all deletes of exactly one table.

use klamm_client::TopicPartition;
use klamm_protocol::offset_times::LATEST;
use klamm_util::ordered::CollectOrdered;

use super::inventory::TableInfo;
use super::ledger::Job;
use super::session::Session;
use crate::data::Header;
use crate::error::{TaskError, TaskResult};
use crate::store::{Change, Cluster, Configs, SNAPSHOT_HEADER, SnapshotRange, StatusKey};

/// A topic's ID, and the end offset of each of its partitions.
struct TopicEnd {
    id: String,
    offsets: Vec<i64>,
}

/// Returns whether anything has been written to a topic that only this table has.
pub async fn has_records(session: &Session<'_>, table: &TableInfo) -> TaskResult<bool> {
    let Some(topic) = topic_of(session, table) else { return Ok(false) };
    match end_of(&session.environment.cluster, &topic).await {
        // The worker may not use the topic, which matters only once the table has a row.
        Err(TaskError::Fatal(_)) => Ok(false),
        end => Ok(end?.is_some_and(|end| end.offsets.iter().any(|offset| *offset > 0))
            && !has_other_table(session, table, &topic)),
    }
}

/// Begins the range of a table's snapshot, if it needs one. Returns the header for its first record.
pub async fn open(session: &mut Session<'_>, table: &TableInfo) -> TaskResult<Option<Header>> {
    let Session { options, environment, .. } = *session;
    let name = table.full_name();

    let is_whole_repeat = session.ledger.job(&name).is_some_and(|job| job.is_repeat && job.filter.is_none());
    if is_whole_repeat {
        session.flush().await?;
    }
    session.ledger.edit_job(&name, |job| {
        job.range = None;
        job.has_skipped = false;
    });
    if !is_whole_repeat || options.skips("d") || options.effects.has_outbox_router {
        return Ok(None);
    }
    // A sink warns about a header that has no range.
    let header = |id: i64| {
        Some(Header { name: SNAPSHOT_HEADER.to_owned(), value: Some(id.to_string().into()), datum: None })
    };
    let Some(topic) = topic_of(session, table) else { return Ok(header(environment.runtime.wall().0)) };

    let Some(end) = end_of(&environment.cluster, &topic).await? else { return Ok(None) };
    let configs = environment.configs.read().await?;
    let id = environment.runtime.wall().0.max(configs.snapshot_range(&topic).map_or(0, |range| range.id + 1));
    if has_other_table(session, table, &topic) || has_other_source(session, &configs, &topic).await? {
        session.log_once(format!("the snapshot of {name} cannot remove stale rows from copies, because other tables also use {topic}"));
        return Ok(header(id));
    }

    let has_key = table.shape.has_key() || !options.custom_key(&name).is_empty();
    let range = SnapshotRange { id, topic_id: end.id, has_key, start: end.offsets, end: None };
    environment
        .configs
        .update::<TaskError>(&|_| Ok(vec![Change::SetSnapshotRange(&topic, Some(range.clone()))]))
        .await?;
    session.ledger.edit_job(&name, |job| job.range = Some(id));
    Ok(header(id))
}

/// Ends the range of a snapshot whose rows have all been read, and completes the snapshot.
pub async fn close(session: &mut Session<'_>, table: &TableInfo) -> TaskResult<()> {
    let environment = session.environment;
    let name = table.full_name();
    session.flush().await?;
    if session.ledger.job(&name).is_some_and(|job| job.has_skipped) {
        return cancel(session, &name).await;
    }

    if let Some(id) = session.ledger.job(&name).and_then(|job| job.range)
        && let Some(topic) = topic_of(session, table)
    {
        let end = end_of(&environment.cluster, &topic).await?;
        let closed = |configs: &Configs| {
            let end = end.as_ref()?;
            let range =
                configs.snapshot_range(&topic).filter(|range| range.id == id && range.topic_id == end.id)?;
            Some(Change::SetSnapshotRange(
                &topic,
                Some(SnapshotRange { end: Some(end.offsets.clone()), ..range }),
            ))
        };
        let before =
            environment.configs.update::<TaskError>(&|configs| Ok(Vec::from_iter(closed(configs)))).await?;

        // The topic has been replaced, or a former owner of this task has overwritten the range.
        if closed(&before).is_none() {
            session.ledger.queue(&name, Job::repeat());
            return Ok(());
        }
    }

    tracing::info!("connector {}: the snapshot of {name} is complete", environment.name);
    session.ledger.complete(&name);
    Ok(())
}

/// Cancels a table's snapshot, and withdraws its range.
pub async fn cancel(session: &mut Session<'_>, name: &str) -> TaskResult<()> {
    if let Some(topic) = session.tables.get(name).and_then(|table| topic_of(session, table))
        && session.ledger.job(name).is_some()
    {
        let withdraw = |configs: &Configs| {
            let open = configs.snapshot_range(&topic).filter(|range| range.end.is_none());
            Ok(Vec::from_iter(open.map(|_| Change::SetSnapshotRange(&topic, None))))
        };
        session.environment.configs.update::<TaskError>(&withdraw).await?;
    }
    session.ledger.cancel(name);
    Ok(())
}

fn topic_of(session: &Session<'_>, table: &TableInfo) -> Option<String> {
    let options = session.options;
    let has_all_changes = !["c", "u", "d"].iter().any(|operation| options.skips(operation));
    options.effects.copy_topic(&options.topic_of(&table.schema, &table.name)).filter(|_| has_all_changes)
}

fn has_other_table(session: &Session<'_>, table: &TableInfo, topic: &str) -> bool {
    let mut others =
        session.tables.values().filter(|other| other.name != table.name || other.schema != table.schema);
    others.any(|other| topic_of(session, other).as_deref() == Some(topic))
}

async fn has_other_source(session: &Session<'_>, configs: &Configs, topic: &str) -> TaskResult<bool> {
    let statuses = session.output.attempt.statuses.read().await?;
    let mut sources =
        configs.connectors.iter().filter(|(_, connector)| connector.config.contains_key("database.hostname"));
    Ok(sources.any(|(name, _)| {
        *name != session.environment.name
            && statuses.contains_key(&StatusKey::Topic(name.clone(), topic.to_owned()))
    }))
}

async fn end_of(cluster: &Cluster, topic: &str) -> TaskResult<Option<TopicEnd>> {
    let Some(description) = cluster.describe(topic).await? else { return Ok(None) };
    let partitions =
        (0..description.partitions.len() as i32).map(|index| (TopicPartition::new(topic, index), LATEST));
    let ends = cluster.admin.offsets_for_times(partitions.collect_ordered()).await?.all()?;

    let offsets: Option<Vec<i64>> = ends.into_values().map(|end| Some(end?.offset)).collect();
    let offsets = offsets.ok_or_else(|| TaskError::transient(format!("a leader of {topic} is changing")))?;
    Ok(Some(TopicEnd { id: description.id, offsets }))
}
