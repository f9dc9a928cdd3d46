//! The read-only topic pages: the list of topics and the details of one topic.

use super::pieces::{Order, joined, say_missing};
use crate::page::form::Form;
use crate::page::model::{Cell, Page, cells};
use crate::survey::risk::{Retention, Risk};
use crate::survey::rows::TopicRow;
use crate::survey::sight::Missing;
use crate::web::visit::{Shown, Visit};
use crate::words::{counted, size, span};

const ORDERS: [Order<TopicRow>; 4] = [
    ("Partitions", |it| Some(it.sizes_bytes.len() as i64)),
    ("Size", |it| it.size_bytes),
    ("Written", |it| Some((it.rate? * 1e3) as i64)),
    ("Lag", lag),
];

/// Returns the lag of the group that is furthest behind.
fn lag(row: &TopicRow) -> Option<i64> {
    row.lags.values().map(|it| it.1).max()
}

fn retention(it: Retention) -> String {
    let parts = [it.is_compacted.then(|| "compacted".to_owned()), it.ms.map(span), it.bytes.map(size)];
    parts.into_iter().flatten().reduce(|a, b| format!("{a}, {b}")).unwrap_or_else(|| "for ever".to_owned())
}

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page) -> Shown {
    page.title = "Topics".to_owned();
    page.is_live = true;
    visit.offer(page, vec![("Create a topic", visit.link(&["new-topic"]))]);
    page.form(Form::ask(visit.here(), "Search").line("q", "Name"));
    let survey = visit.survey().await?;
    let finds = visit.finder();
    let wanted = visit.input.exact("q");
    say_missing(page, &survey.missing);
    let all: Vec<_> = survey
        .topics
        .iter()
        .filter(|it| finds(&it.name) || it.risks.keys().any(|risk| risk.name() == wanted))
        .collect();
    let count = all.len();
    let columns = ["Topic", "Partitions", "Copies", "Size", "Written", "Lag", "Retention", "Risks"];
    page.table(visit.sorted("topics", &columns, ("Topic", "ascending"), &ORDERS, all, |it| {
        cells![
            visit.item("topics", &it.name),
            it.sizes_bytes.len(),
            it.copy_count,
            it.size_bytes.map(Cell::Bytes),
            it.rate.map(Cell::Rate),
            lag(it).map(Cell::Count),
            it.retention.map(retention),
            &it.risks,
        ]
    })?);
    page.text(cells![counted(count, "topic") + ", as of", Cell::Time(survey.time)]);
    Ok(())
}

pub(super) async fn one(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.topic_head(page, name);
    page.is_live = true;
    let topic = visit.topic(name).await?;
    let mut missing = Missing::default();
    let unseen = TopicRow::default();
    let (bounds, survey) =
        tokio::join!(visit.bounds(topic.topic_partitions().collect(), &mut missing), visit.survey());
    let survey = missing.note("sizes and groups", survey);
    let row = survey.as_ref().and_then(|it| it.topic(name)).unwrap_or(&unseen);
    missing.0.extend(
        survey
            .iter()
            .filter(|_| row.size_bytes.is_none() || row.retention.is_none())
            .flat_map(|it| it.missing.0.clone()),
    );
    say_missing(page, &missing);
    if !row.risks.is_empty() {
        page.text(&row.risks);
    }
    page.facts(
        ["Records at most", "Size", "Written", "Retention", "Id"],
        cells![
            Cell::Count(bounds.values().map(|it| it.end - it.start).sum()),
            row.size_bytes.map(Cell::Bytes),
            row.rate.map(Cell::Rate),
            row.retention.map(retention),
            Cell::Code(topic.id.clone()),
        ],
    );
    if !row.lags.is_empty() {
        page.heading("Groups");
        let mut all = Vec::from_iter(&row.lags);
        all.sort_by_cached_key(|it| std::cmp::Reverse(*it.1));
        page.table(visit.paged("groups", &["Group", "Status", "Lag"], &all, |(group, (status, lag))| {
            cells![visit.item("groups", group), *status, Cell::Count(*lag)]
        })?);
    }
    page.heading("Partitions");
    let all = Vec::from_iter(topic.topic_partitions().zip(&topic.partitions));
    page.table(visit.paged(
        "partitions",
        &["Partition", "First offset", "End", "Size", "Leader", "Replicas", "In sync", "Risks"],
        &all,
        |(at, it)| {
            cells![
                visit.link(&["topics", name, "messages"]).with("p", at.partition).named(at.partition),
                bounds.get(at).map(|it| it.start),
                bounds.get(at).map(|it| it.end),
                row.sizes_bytes.get(at.partition as usize).map(|it| it.map(Cell::Bytes)),
                it.leader,
                joined(&it.replicas, ", "),
                joined(&it.isr, ", "),
                Vec::from_iter(Risk::of_partition(it, row.in_sync_min).map(Cell::from)),
            ]
        },
    )?);
    if !topic.is_internal {
        let actions = [
            ("Add partitions", "partitions"),
            ("Delete records", "delete-records"),
            ("Delete the topic", "delete"),
        ];
        visit.offer(page, actions.map(|(text, path)| (text, visit.link(&["topics", name, path]))).into());
    }
    Ok(())
}
