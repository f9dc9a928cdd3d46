//! The sections about records that wait on purpose: for a retry, or until they are due.

use std::collections::BTreeSet;

use klamm_admin::groups::GroupProgress;
use klamm_client::TopicPartition;
use klamm_protocol::schedule::{schedule_topic_of, target_of};

use super::components::Bounds;
use crate::page::model::{Cell, Page, cells, labels};
use crate::web::context::{PageResult, RequestContext};

pub(super) fn show_queue(
    context: &RequestContext<'_>,
    page: &mut Page,
    queue: &GroupProgress,
    bounds: &Bounds,
) -> PageResult {
    page.heading("Queue");
    let columns = labels!["Partition", "Start offset", "Lag", "Waiting for a retry"];
    page.table(context.paginate("queue", &columns, &Vec::from_iter(queue), |(partition, progress)| {
        let known = progress.as_ref().zip(bounds.get(partition));
        cells![
            context.link(&["topics", &partition.topic]).named(partition.to_string()),
            progress.as_ref().map(|progress| progress.offset),
            known.map(|(progress, log)| Cell::Count(progress.lag(log))),
            known.map(|(progress, log)| Cell::Count(progress.waiting(log))),
        ]
    })?);
    Ok(())
}

/// Shows the pending records of those `topics` that have or are a schedule topic, as far as the user may see them.
pub(super) async fn show_scheduled(
    context: &RequestContext<'_>,
    page: &mut Page,
    topics: BTreeSet<String>,
) -> PageResult {
    let known = context.cluster.lag.get();
    let names = topics.iter().map(|topic| schedule_topic_of(target_of(topic).unwrap_or(topic)));
    let names = Vec::from_iter(names.filter(|name| known.topics.contains_key(name.as_str())));
    if names.is_empty() {
        return Ok(());
    }

    let mut partitions = Vec::new();
    for (name, topic) in context.admin.describe_topics(names).await?.successes() {
        let led = topic.partitions.iter().filter(|partition| partition.leader.is_some());
        partitions.extend(led.map(|partition| TopicPartition::new(&name, partition.partition)));
    }
    let rows = Vec::from_iter(context.admin.scheduled_records(partitions).await?.successes());
    if rows.iter().all(|(_, pending)| pending.is_none()) {
        return Ok(());
    }

    page.heading("Scheduled records");
    let columns = labels!["Partition", "Pending", "Next due"];
    page.table(context.paginate("scheduled", &columns, &rows, |(partition, pending)| {
        cells![
            context.link(&["topics", &partition.topic]).named(partition.to_string()),
            pending.map(|pending| Cell::Count(pending.count)),
            pending.and_then(|pending| pending.next_due_ms).map(Cell::Time),
        ]
    })?);
    Ok(())
}
