//! The read-only topic pages: the list of topics and the details of one topic.

use klamm_admin::topics::is_internal;
use klamm_util::ordered::singleton;
use klamm_util::sort::SharedSort;

use super::components::{Bounds, SortColumn, joined, show_missing, show_throughput};
use super::waiting::show_scheduled;
use crate::display::{format_bytes, format_duration, pluralize};
use crate::page::form::Form;
use crate::page::model::{Cell, Page, cells, labels};
use crate::snapshot::risk::{Retention, Risk};
use crate::snapshot::rows::{TopicRow, adding_replicas};
use crate::snapshot::visibility::MissingData;
use crate::web::context::{PageResult, RequestContext};

const SORT_COLUMNS: [SortColumn<TopicRow>; 4] = [
    ("partitions", |topic| Some(topic.sizes_bytes.len() as i64)),
    ("size", |topic| topic.size_bytes),
    ("write_rate", |topic| Some((topic.rate? * 1e3) as i64)),
    ("lag", max_lag),
];

/// Returns the lag of the group that is furthest behind. That may be one whose lag is unknown.
fn max_lag(row: &TopicRow) -> Option<i64> {
    row.lags.values().try_fold(None, |most, (_, lag)| Some(most.max(Some((*lag)?))))?
}

fn retention_cell(retention: Retention) -> Cell {
    let parts = [
        retention.is_compacted.then(|| "compacted".to_owned()),
        retention.ms.map(format_duration),
        retention.bytes.map(format_bytes),
    ];
    match parts.into_iter().flatten().reduce(|a, b| format!("{a}, {b}")) {
        Some(text) => Cell::Text(text),
        None => Cell::from("unlimited"),
    }
}

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    page.title = "Topics".to_owned();
    page.is_live = true;
    context.add_change_actions(page, vec![("Create a topic", context.link(&["new-topic"]))]);
    page.form(Form::query(context.self_link(), "Search").text("q", "Name"));

    let snapshot = context.snapshot().await?;
    page.as_of = Some(snapshot.time);
    let matches = context.search_filter();
    let query = context.input.raw_or_empty("q");
    show_missing(page, &snapshot.missing);
    let topics: Vec<_> = snapshot
        .topics
        .iter()
        .filter(|topic| matches(&topic.name) || topic.risks.keys().any(|risk| risk.label() == query))
        .collect();
    let count = topics.len();

    let columns =
        labels!["Topic", "Partitions", "Replicas", "Size", "Write rate", "Lag", "Retention", "Risks",];
    page.table(context.sorted(
        "topics",
        &columns,
        ("topic", "ascending"),
        &SORT_COLUMNS,
        topics,
        |topic| {
            cells![
                context.item_link("topics", &topic.name),
                topic.sizes_bytes.len(),
                topic.replication_factor,
                topic.size_bytes.map(Cell::Bytes),
                topic.rate.map(Cell::Rate),
                max_lag(topic).map(Cell::Count),
                topic.retention.map(retention_cell),
                &topic.risks,
            ]
        },
    )?);
    page.text(pluralize(count, "topic"));
    Ok(())
}

pub(super) async fn detail(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult {
    context.set_topic_header(page, name);
    page.is_live = true;

    let topic = context.topic(name).await?;
    let mut missing = MissingData::default();
    let empty_row = TopicRow::default();
    let (bounds, snapshot) =
        tokio::join!(context.bounds(topic.topic_partitions().collect(), &mut missing), context.snapshot());
    let snapshot = missing.ok_or_record("sizes and groups", snapshot);
    page.as_of = snapshot.as_ref().map(|snapshot| snapshot.time);
    let row = snapshot.as_ref().and_then(|snapshot| snapshot.topic(name)).unwrap_or(&empty_row);
    if let Some(snapshot) = &snapshot
        && (row.size_bytes.is_none() || row.retention.is_none())
    {
        missing.0.extend(snapshot.missing.0.clone());
    }

    show_missing(page, &missing);
    if !row.risks.is_empty() {
        page.text(&row.risks);
    }
    show_facts(page, &topic.id, row, &bounds);
    show_throughput(page, context.cluster.lag.get().throughput([name].into_iter()));
    show_groups(context, page, row)?;
    show_scheduled(context, page, singleton(name.to_owned())).await?;

    page.heading("Partitions");
    let partitions = Vec::from_iter(topic.topic_partitions().zip(&topic.partitions));
    page.table(context.paginate(
        "partitions",
        &labels![
            "Partition",
            "Start offset",
            "End offset",
            "Size",
            "Leader",
            "Replicas",
            "In-sync replicas",
            "Risks",
        ],
        &partitions,
        |(topic_partition, partition)| {
            let adding =
                snapshot.as_ref().map(|snapshot| adding_replicas(&snapshot.reassignments, topic_partition));
            cells![
                context
                    .link(&["topics", name, "messages"])
                    .with("p", topic_partition.partition)
                    .named(topic_partition.partition),
                bounds.get(topic_partition).map(|range| range.start),
                bounds.get(topic_partition).map(|range| range.end),
                row.sizes_bytes.get(topic_partition.partition as usize).map(|size| size.map(Cell::Bytes)),
                partition.leader,
                joined(&partition.replicas, ", "),
                joined(&partition.isr, ", "),
                Vec::from_iter(
                    Risk::for_partition(partition, adding.unwrap_or_default(), row.min_isr).map(Cell::from)
                ),
            ]
        },
    )?);

    if !is_internal(&topic) {
        let actions = [
            ("Add partitions", "partitions"),
            ("Delete records", "delete-records"),
            ("Delete the topic", "delete"),
        ];
        context.add_change_actions(
            page,
            actions.map(|(text, path)| (text, context.link(&["topics", name, path]))).into(),
        );
    }
    Ok(())
}

fn show_facts(page: &mut Page, topic_id: &str, row: &TopicRow, bounds: &Bounds) {
    page.facts(
        labels!["Records (upper bound)", "Size", "Write rate", "Retention", "Topic ID",],
        cells![
            Cell::Count(bounds.values().map(|range| range.end - range.start).sum()),
            row.size_bytes.map(Cell::Bytes),
            row.rate.map(Cell::Rate),
            row.retention.map(retention_cell),
            Cell::Code(topic_id.to_owned()),
        ],
    );

    if let Some(remote) = row.remote {
        page.facts(
            labels!["Remote size", "Copy lag", "Local retention",],
            cells![
                Cell::Bytes(remote.size_bytes),
                Cell::Bytes(remote.copy_lag_bytes),
                row.local_retention.map(retention_cell)
            ],
        );
    }
}

fn show_groups(context: &RequestContext<'_>, page: &mut Page, row: &TopicRow) -> PageResult {
    if row.lags.is_empty() {
        return Ok(());
    }

    page.heading("Groups");
    let mut groups = Vec::from_iter(&row.lags);
    groups.shared_sort_by_key(|(_, lag)| std::cmp::Reverse(**lag));
    page.table(context.paginate(
        "groups",
        &labels!["Group", "Status", "Lag"],
        &groups,
        |(group, (status, lag))| cells![context.item_link("groups", group), *status, lag.map(Cell::Count)],
    )?);
    Ok(())
}
