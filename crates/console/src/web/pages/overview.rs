//! The overview page. It shows the cluster's health, then the unhealthy groups, then the busiest topics.

use super::components::{risk_tone, show_missing, show_throughput};
use super::health::{Health, unhealthy_groups};
use crate::display::pluralize;
use crate::page::model::{Cell, Page, Table, Tone, cells, labels};
use crate::snapshot::rows::{GroupRow, TopicRow};
use crate::web::context::{PageResult, RequestContext};

const ROWS_MAX: usize = 10;

pub(super) async fn show(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    page.is_live = true;
    let health = Health::fetch(context.cluster, &context.cache_key, context.admin).await;
    (_, page.title) = health.summary();
    page.table(context.paginate(
        "findings",
        &labels!["Level", "Finding"],
        health.findings.all(),
        |finding| cells![finding.level, finding.to_string()],
    )?);
    let broker_count = health.nodes.as_ref().as_ref().map_err(Clone::clone)?.brokers.len();
    let Some(snapshot) = health.snapshot else { return Ok(()) };
    page.as_of = Some(snapshot.time);

    for (risk, count) in &snapshot.risks {
        page.note(
            risk_tone(*risk),
            context.link(&[risk.list_path()]).with("q", risk.label()).named(risk.describe(*count)),
        );
    }
    if let Ok(reassignments @ [_, ..]) = snapshot.reassignments.as_deref() {
        let text = format!("{} in progress", pluralize(reassignments.len(), "reassignment"));
        page.note(Tone::Plain, context.link(&["brokers"]).named(text));
    }
    if broker_count == 1 {
        page.text("This cluster has one broker, so its records are lost if its disk fails.");
    }
    show_missing(page, &snapshot.missing);
    context.show_monitor_gaps(page);
    show_unhealthy_groups(context, page, unhealthy_groups(&snapshot));

    let user_topics = &snapshot.topics[..snapshot.topics.partition_point(|topic| !topic.is_internal)];
    page.heading("Cluster");
    page.facts(
        labels!["Topics", "Groups", "Brokers", "Write rate", "Log size", "As of",],
        cells![
            context.link(&["topics"]).named(user_topics.len()),
            context.link(&["groups"]).named(snapshot.groups.len()),
            context.link(&["brokers"]).named(broker_count),
            user_topics.iter().filter_map(|topic| topic.rate).reduce(|a, b| a + b).map(Cell::Rate),
            snapshot
                .brokers
                .values()
                .flat_map(|broker| &broker.directories)
                .map(|(_, bytes)| *bytes)
                .reduce(i64::saturating_add)
                .map(Cell::Bytes),
            Cell::Time(snapshot.time),
        ],
    );

    if user_topics.is_empty() {
        page.text(if context.cluster.needs_filtering {
            "There are no topics that you are authorized to see."
        } else {
            "There are no topics yet."
        });
        context.add_change_actions(page, vec![("Create a topic", context.link(&["new-topic"]))]);
        return Ok(());
    }
    show_throughput(page, snapshot.throughput.clone());
    show_busiest_topics(context, page, user_topics);
    Ok(())
}

fn show_unhealthy_groups(context: &RequestContext<'_>, page: &mut Page, groups: &[GroupRow]) {
    if groups.is_empty() {
        return;
    }

    page.heading("Groups with problems");
    let rows = groups.iter().take(ROWS_MAX).map(|group| {
        cells![context.item_link("groups", &group.listing.group_id), group.status, group.description.as_ref()]
    });
    page.table(Table::new("groups", &labels!["Group", "Status", "Reason"], rows));
    if groups.len() > ROWS_MAX {
        page.text(context.link(&["groups"]).named(format!("All {}", pluralize(groups.len(), "group"))));
    }
}

fn show_busiest_topics(context: &RequestContext<'_>, page: &mut Page, user_topics: &[TopicRow]) {
    let mut busiest = Vec::with_capacity(ROWS_MAX + 1);
    for topic in user_topics {
        let load = (topic.rate.unwrap_or(0.0), topic.size_bytes);
        if busiest.get(ROWS_MAX - 1).is_none_or(|(least, _)| *least < load) {
            busiest.truncate(ROWS_MAX - 1);
            busiest.insert(busiest.partition_point(|(other, _)| *other >= load), (load, topic));
        }
    }

    page.heading("Busiest topics");
    let rows = busiest.iter().map(|(_, topic)| {
        cells![
            context.item_link("topics", &topic.name),
            topic.rate.map(Cell::Rate),
            topic.size_bytes.map(Cell::Bytes)
        ]
    });
    page.table(Table::new("topics", &labels!["Topic", "Write rate", "Size"], rows));
}
