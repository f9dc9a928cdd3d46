//! The pages that create a topic, add partitions, delete records, and delete a topic.

use klamm_admin::risks;
use klamm_admin::topics::{Roles, is_internal};
use klamm_admin::units::expand_units;
use klamm_client::admin::{NewPartitions, TopicDescription};
use klamm_client::{NewTopic, Position};
use klamm_protocol::error_code::ErrorCode;
use klamm_util::ordered::CollectOrdered;

use super::components::{joined, previewed_offsets, require_all_succeeded, show_concern, show_missing};
use crate::display::{pluralize, truncate};
use crate::page::form::Form;
use crate::page::input::ValidationError;
use crate::page::model::{Cell, Page, Tone, cells, labels};
use crate::snapshot::visibility::MissingData;
use crate::web::context::{Outcome, PageError, PageResult, RequestContext, wait_until_visible};

const PARTITIONS_MAX: i64 = 1_000_000;

pub(super) async fn create(context: &RequestContext<'_>, page: &mut Page) -> PageResult<Outcome> {
    context.set_header(page, "Topics", None, "Create a topic");
    page.form(
        Form::change(context.self_link(), "Create the topic")
            .text("name", "Name")
            .hint("Letters, digits, dots, hyphens and underscores")
            .text("partitions", "Partitions")
            .hint("Leave empty for the cluster's default")
            .text("copies", "Replication factor")
            .hint("Leave empty for the cluster's default")
            .text_area("settings", "Settings")
            .hint("One per line, such as cleanup.policy=compact or retention.ms=7d"),
    );
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    let input = context.input;
    let name = context.input.required("name")?;
    let mut topic = NewTopic::new(name)
        .partitions(input.number("partitions", 1..=PARTITIONS_MAX)?.map(|count| count as i32))
        .replication_factor(input.number("copies", 1..=i16::MAX.into())?.map(|count| count as i16));
    let mut concern = None;
    for (key, value) in input.pairs("settings")? {
        let value = expand_units(key, value)
            .map_err(|error| ValidationError("settings", format!("{key}: {error}")))?;
        concern = concern.or(risks::of_new_topic(key, &value));
        topic = topic.config(key, value);
    }
    if !context.accepts(page, concern, "Create the topic anyway")? {
        return Ok(Outcome::Page);
    }

    context.admin.create_topics([topic]).await?.one().map_err(|error| {
        let parameter = match error.code().map(|code| ErrorCode::of(code.0)) {
            Some(ErrorCode::InvalidPartitions | ErrorCode::PolicyViolation) => "partitions",
            Some(ErrorCode::InvalidReplicationFactor) => "copies",
            Some(ErrorCode::InvalidConfig) => "settings",
            _ => "name",
        };
        PageError::for_field(parameter, error)
    })?;

    wait_until_visible(|| is_available(context, name, 1)).await;
    Ok(Outcome::Changed(context.link(&["topics", name]), format!("Created topic {name}.")))
}

async fn is_available(context: &RequestContext<'_>, name: &str, partition_count: usize) -> bool {
    let Ok(topic) = context.topic(name).await else { return false };
    topic.partitions.len() >= partition_count
        && context
            .admin
            .offsets(Vec::from_iter(topic.topic_partitions()), Position::End)
            .await
            .is_ok_and(|ends| ends.all().is_ok())
}

/// Describes a topic and rejects it if it is internal, as Kafka's own tool does.
async fn user_topic(context: &RequestContext<'_>, name: &str) -> Result<TopicDescription, PageError> {
    let topic = context.topic(name).await?;
    if is_internal(&topic) {
        let reason =
            risks::of_deletion(&Roles::default(), name).map_or(String::new(), |reason| format!("; {reason}"));
        return Err(
            ValidationError("topic", format!("internal topics cannot be changed here{reason}")).into()
        );
    }
    Ok(topic)
}

pub(super) async fn add_partitions(
    context: &RequestContext<'_>,
    page: &mut Page,
    name: &str,
) -> PageResult<Outcome> {
    context.set_header(page, "Topics", Some(name), "Add partitions");
    let old = user_topic(context, name).await?.partitions.len();

    let concern = risks::of_more_partitions(&Roles::fetch(context.admin).await, name);
    show_concern(page, Tone::Warn, concern.map_err(|refusal| ValidationError("topic", refusal.to_string()))?);
    page.text(format!(
        "{name} has {}. With more, new records may be consumed before older records with the same key.",
        pluralize(old, "partition")
    ));
    page.form(
        Form::change(context.self_link(), "Add the partitions").text("count", "Total number of partitions"),
    );
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    let count = context.input.required_number("count", old as i64 + 1..=PARTITIONS_MAX)? as i32;
    context
        .admin
        .create_partitions([NewPartitions { topic: name.to_owned(), count, replicas: Vec::new() }])
        .await?
        .one()
        .map_err(|error| PageError::for_field("count", error))?;

    wait_until_visible(|| is_available(context, name, count as usize)).await;
    Ok(Outcome::Changed(
        context.link(&["topics", name]),
        format!("{name} now has {}.", pluralize(count, "partition")),
    ))
}

async fn show_dependents(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult {
    if let Some(concern) = risks::of_deletion(&Roles::fetch(context.admin).await, name) {
        show_concern(page, Tone::Bad, concern);
    }
    if let Some(row) = context.snapshot().await?.topic(name).filter(|row| !row.lags.is_empty()) {
        page.table(context.paginate(
            "groups",
            &labels!["Group", "Lag"],
            &Vec::from_iter(&row.lags),
            |(group, (_, lag))| cells![context.item_link("groups", group), lag.map(Cell::Count)],
        )?);
    }
    Ok(())
}

pub(super) async fn delete_records(
    context: &RequestContext<'_>,
    page: &mut Page,
    name: &str,
) -> PageResult<Outcome> {
    context.set_header(page, "Topics", Some(name), "Delete records");
    let topic = user_topic(context, name).await?;
    page.form(
        Form::query(context.self_link(), "Preview")
            .text("p", "Partition")
            .value("all")
            .text("before", "Before offset")
            .hint("An offset, or end"),
    );

    let before = match context.input.raw("before").map(str::trim) {
        None => return Ok(Outcome::Page),
        Some("end") => i64::MAX,
        Some(_) => context.input.required_number("before", 0..=i64::MAX)?,
    };
    let bounds = context.all_bounds(context.selected_partitions("p", &topic)?).await?;
    let plan: Vec<_> = bounds
        .iter()
        .map(|(partition, range)| (partition, range.start, before.clamp(range.start, range.end), range.end))
        .collect();

    let count =
        pluralize(plan.iter().map(|(_, start, new_start, _)| new_start - start).sum::<i64>(), "record");
    page.note(Tone::Bad, format!("Up to {count} of {name} will be permanently deleted."));
    page.table(context.paginate(
        "partitions",
        &labels!["Partition", "Start offset", "New start offset", "Remaining",],
        &plan,
        |&(topic_partition, start, new_start, end)| {
            cells![topic_partition.partition, start, new_start, Cell::Count(end - new_start)]
        },
    )?);
    show_dependents(context, page, name).await?;

    let offsets = joined(plan.iter().map(|(_, _, new_start, _)| new_start), " ");
    if !context.confirm(
        page,
        format!("Delete {count}"),
        &(&topic.id, plan.len()),
        Some(("offsets", offsets)),
    )? {
        return Ok(Outcome::Page);
    }

    let before: std::collections::BTreeMap<_, _> =
        bounds.keys().cloned().zip(previewed_offsets(context, plan.len())?).collect_ordered();
    let summary = joined(
        before.iter().map(|(partition, offset)| format!("{partition} now starts at offset {offset}")),
        ", ",
    );
    require_all_succeeded(context.admin.delete_records(before).await?)?;
    Ok(Outcome::Changed(
        context.link(&["topics", name]),
        format!("Deleted the records: {}.", truncate(&summary, 8 << 10)),
    ))
}

pub(super) async fn delete(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult<Outcome> {
    context.set_header(page, "Topics", Some(name), format!("Delete {name}?"));
    let topic = user_topic(context, name).await?;

    let mut missing = MissingData::default();
    let count: i64 = context
        .bounds(topic.topic_partitions().collect(), &mut missing)
        .await
        .values()
        .map(|range| range.end - range.start)
        .sum();
    let records = if missing.0.is_empty() {
        format!("Up to {}", pluralize(count, "record"))
    } else {
        "All records".to_owned()
    };

    page.note(
        Tone::Bad,
        format!(
            "{records} in {}, the topic's configuration, and all committed offsets for it will be \
             permanently deleted.",
            pluralize(topic.partitions.len(), "partition")
        ),
    );
    show_missing(page, &missing);
    show_dependents(context, page, name).await?;

    page.form(
        Form::destroy(context.self_link(), "Delete the topic")
            .hidden("shown", &topic.id)
            .text("name", "Type the topic name to confirm"),
    );
    if !context.is_confirmed(&topic.id)? {
        return Ok(Outcome::Page);
    }

    if context.input.text("name") != Some(name) {
        return Err(ValidationError("name", format!("the name does not match {name}")).into());
    }
    context.admin.delete_topics([name]).await?.one()?;
    wait_until_visible(|| async { context.topic(name).await.is_err() }).await;
    Ok(Outcome::Changed(context.link(&["topics"]), format!("Deleted topic {name}.")))
}
