//! The pages that create a topic, add partitions, delete records, and delete a topic.

use klamm_client::admin::{NewPartitions, TopicDescription};
use klamm_client::{NewTopic, Position};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ordered::CollectOrdered;

use super::pieces::{all_done, joined, pinned, say_missing};
use crate::page::form::Form;
use crate::page::input::Mistake;
use crate::page::model::{Cell, Page, Tone, cells};
use crate::survey::sight::Missing;
use crate::web::visit::{Shown, Stop, Visit, digest, settle};
use crate::words::{beginning, counted};

const PARTITIONS_MAX: i64 = 1_000_000;

pub(super) async fn create(visit: &Visit<'_>, page: &mut Page) -> Shown {
    visit.head(page, "Topics", None, "Create a topic");
    page.form(
        Form::change(visit.here(), "Create the topic")
            .line("name", "Name")
            .hint("Letters, digits, dots, hyphens and underscores")
            .line("partitions", "Partitions")
            .hint("Leave empty for the cluster's default")
            .line("copies", "Replication factor")
            .hint("Leave empty for the cluster's default")
            .lines("settings", "Settings")
            .hint("One per line, such as cleanup.policy=compact"),
    );
    if !visit.is_sent {
        return Ok(());
    }
    let input = visit.input;
    let name = visit.input.needed("name")?;
    let topic = NewTopic::new(name)
        .partitions(input.number("partitions", 1..=PARTITIONS_MAX)?.map(|it| it as i32))
        .replication_factor(input.number("copies", 1..=i16::MAX.into())?.map(|it| it as i16));
    let topic =
        input.pairs("settings")?.into_iter().fold(topic, |topic, (key, value)| topic.config(key, value));
    visit.admin.create_topics([topic]).await?.one().map_err(|error| {
        let parameter = match error.code().map(|code| ErrorCode::of(code.0)) {
            Some(ErrorCode::InvalidPartitions | ErrorCode::PolicyViolation) => "partitions",
            Some(ErrorCode::InvalidReplicationFactor) => "copies",
            Some(ErrorCode::InvalidConfig) => "settings",
            _ => "name",
        };
        Stop::blame(parameter, error)
    })?;
    settle(|| serves(visit, name, 1)).await;
    Err(Stop::Done(visit.link(&["topics", name]), format!("Created topic {name}.")))
}

async fn serves(visit: &Visit<'_>, name: &str, partition_count: usize) -> bool {
    let Ok(topic) = visit.topic(name).await else { return false };
    topic.partitions.len() >= partition_count
        && visit
            .admin
            .offsets(Vec::from_iter(topic.topic_partitions()), Position::End)
            .await
            .is_ok_and(|it| it.all().is_ok())
}

/// Describes a topic and rejects it if it is internal, as Kafka's own tool does.
async fn of_users(visit: &Visit<'_>, name: &str) -> Result<TopicDescription, Stop> {
    let topic = Some(visit.topic(name).await?).filter(|it| !it.is_internal);
    Ok(topic.ok_or_else(|| Mistake("topic", "internal topics cannot be changed here".to_owned()))?)
}

pub(super) async fn add_partitions(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Topics", Some(name), "Add partitions");
    let old = of_users(visit, name).await?.partitions.len();
    page.note(
        Tone::Warn,
        format!(
            "{name} has {}. After you add partitions, most keys map to a different partition, so new records \
         may be consumed before older records with the same key. This cannot be undone.",
            counted(old, "partition")
        ),
    );
    page.form(Form::change(visit.here(), "Add the partitions").line("count", "Total number of partitions"));
    if !visit.is_sent {
        return Ok(());
    }
    let count = visit.input.needed_number("count", old as i64 + 1..=PARTITIONS_MAX)? as i32;
    visit
        .admin
        .create_partitions([NewPartitions { topic: name.to_owned(), count, replicas: Vec::new() }])
        .await?
        .one()
        .map_err(|error| Stop::blame("count", error))?;
    settle(|| serves(visit, name, count as usize)).await;
    Err(Stop::Done(visit.link(&["topics", name]), format!("{name} now has {}.", counted(count, "partition"))))
}

async fn name_readers(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    if name.starts_with('_') && name.contains("schemas") {
        page.note(
            Tone::Bad,
            "A schema registry stores its schemas in this topic. Without them, records that refer to a \
             schema cannot be decoded, and schema ids will be reused.",
        );
    }
    if let Some(row) = visit.survey().await?.topic(name).filter(|it| !it.lags.is_empty()) {
        page.table(visit.paged(
            "groups",
            &["Read by", "Not yet read"],
            &Vec::from_iter(&row.lags),
            |(group, (_, lag))| cells![visit.item("groups", group), Cell::Count(*lag)],
        )?);
    }
    Ok(())
}

pub(super) async fn delete_records(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Topics", Some(name), "Delete records");
    let topic = of_users(visit, name).await?;
    page.form(
        Form::ask(visit.here(), "Preview")
            .line("p", "Partition")
            .value("all")
            .line("before", "Before offset")
            .hint("An offset, or end"),
    );
    let before = match visit.input.given("before").map(str::trim) {
        None => return Ok(()),
        Some("end") => i64::MAX,
        Some(_) => visit.input.needed_number("before", 0..=i64::MAX)?,
    };
    let bounds = visit.all_bounds(visit.chosen("p", &topic)?).await?;
    let plan: Vec<_> =
        bounds.iter().map(|(at, it)| (at, it.start, before.clamp(it.start, it.end), it.end)).collect();
    let count = counted(plan.iter().map(|it| it.2 - it.1).sum::<i64>(), "record");
    let state = digest(&(&topic.id, plan.len()));
    page.note(Tone::Bad, format!("Up to {count} of {name} will be permanently deleted."));
    page.table(visit.paged(
        "partitions",
        &["Partition", "First offset", "New first offset", "Left"],
        &plan,
        |&(at, start, new, end)| cells![at.partition, start, new, Cell::Count(end - new)],
    )?);
    name_readers(visit, page, name).await?;
    page.form(
        Form::destroy(visit.again(&["offsets"]), format!("Delete {count}"))
            .hidden("shown", &state)
            .hidden("offsets", joined(plan.iter().map(|it| it.2), " ")),
    );
    if !visit.confirms(&state)? {
        return Ok(());
    }
    let before: std::collections::BTreeMap<_, _> =
        bounds.keys().cloned().zip(pinned(visit, plan.len())?).collect_ordered();
    let words = joined(before.iter().map(|(at, offset)| format!("{at} now starts at offset {offset}")), ", ");
    all_done(visit.admin.delete_records(before).await?)?;
    Err(Stop::Done(
        visit.link(&["topics", name]),
        format!("Deleted the records: {}.", beginning(&words, 8 << 10)),
    ))
}

pub(super) async fn delete(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Topics", Some(name), format!("Delete {name}?"));
    let topic = of_users(visit, name).await?;
    let mut missing = Missing::default();
    let count: i64 = visit
        .bounds(topic.topic_partitions().collect(), &mut missing)
        .await
        .values()
        .map(|it| it.end - it.start)
        .sum();
    let records = if missing.0.is_empty() {
        format!("Up to {}", counted(count, "record"))
    } else {
        "All records".to_owned()
    };
    page.note(
        Tone::Bad,
        format!(
            "{records} in {}, the topic's configuration, and all committed offsets for it will be \
             permanently deleted.",
            counted(topic.partitions.len(), "partition")
        ),
    );
    say_missing(page, &missing);
    name_readers(visit, page, name).await?;
    page.form(
        Form::destroy(visit.here(), "Delete the topic")
            .hidden("shown", &topic.id)
            .line("name", "Type the topic name to confirm"),
    );
    if !visit.confirms(&topic.id)? {
        return Ok(());
    }
    if visit.input.text("name") != Some(name) {
        return Err(Mistake("name", format!("the name does not match {name}")).into());
    }
    visit.admin.delete_topics([name]).await?.one()?;
    settle(|| async { visit.topic(name).await.is_err() }).await;
    Err(Stop::Done(visit.link(&["topics"]), format!("Deleted topic {name}.")))
}
