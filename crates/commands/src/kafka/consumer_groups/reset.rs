//! `kafka-consumer-groups --reset-offsets`. Nothing is committed without `--execute`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, ensure};
use klamm_admin::offsets::ResetTarget;
use klamm_client::{Admin, ErrorCode, Partitions, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::kafka::exception::Exception;
use crate::kafka::java::{self, ago_ms, datetime_ms};
use crate::kafka::options::Options;
use crate::kafka::print::Width::{Fit, Fixed};
use crate::kafka::print::{cells, joined, out, table};
use crate::support::exit::{print_stderr, usage_error};
use crate::support::offsets_file;
use crate::support::session::{partitions_of, read_text};
use crate::support::spec;

const SCENARIOS: [&str; 8] = [
    "to-offset",
    "shift-by",
    "to-datetime",
    "by-duration",
    "to-earliest",
    "to-latest",
    "to-current",
    "from-file",
];

type Plan = BTreeMap<TopicPartition, i64>;

pub(super) async fn run(options: &Options, admin: &Admin, ids: &[&str]) -> Result<()> {
    let scenario = options.exactly_one(&SCENARIOS)?;
    if scenario != "from-file" {
        options.exactly_one(&["topic", "all-topics"])?;
    }
    if !options.has("dry-run") && !options.has("execute") {
        print_stderr("WARN: No action will be performed as the --execute option is missing.");
    }

    let mut rows = Vec::new();
    for (id, described) in
        java::hash_order(super::describe_consumers(admin, ids).await?, |(id, _)| java::hash(id))
    {
        match described.map(|group| group.state) {
            Ok(state) if state != "Empty" => {
                out!(
                    "\nError: Assignments can only be reset if the group '{id}' is inactive, but the \
                     current state is {state}."
                );
                continue;
            }
            Err(error) if error.code() != Some(ErrorCode::GROUP_ID_NOT_FOUND) => return Err(error.into()),
            _ => {}
        }

        let plan = java::hash_order(plan(options, scenario, admin, &id).await?, |(partition, _)| {
            java::partition_hash(partition)
        });
        rows.extend(plan.iter().map(|(topic_partition, offset)| {
            cells![id, topic_partition.topic, topic_partition.partition, offset]
        }));
        if options.has("execute") {
            let commits = plan.into_iter().map(|(name, offset)| (name, offset.into()));
            admin.alter_group_offsets(&id, commits.collect_ordered()).await?.all()?;
        }
    }

    if options.has("export") {
        // The export of a single group leaves out the group's column.
        let first = usize::from(options.all("group").len() == 1);
        out!(
            "{}",
            joined(
                rows.iter().map(|row| joined(row[first..].iter().map(|cell| quoted(cell)), ",") + "\n"),
                ""
            )
        );
    } else {
        let columns =
            [("GROUP", Fit(15)), ("TOPIC", Fit(15)), ("PARTITION", Fixed(10)), ("NEW-OFFSET", Fixed(0))];
        out!("\n{}", table(&columns, &rows));
    }
    Ok(())
}

async fn plan(options: &Options, scenario: &str, admin: &Admin, id: &str) -> Result<Plan> {
    let value = options.get(scenario).unwrap_or_default();
    if scenario == "from-file" {
        let file_offsets = offsets_file::read(&read_text(value.as_ref())?, id)?.offsets;
        if file_offsets.is_empty() {
            out!("\nError: No reset plan for group {id} found.");
        }
        let partitions = file_offsets.keys().cloned().collect_ordered();
        return Ok(
            spec::new_offsets(admin, &partitions, &Plan::new(), &ResetTarget::Offsets(file_offsets)).await?
        );
    }

    let committed = admin.group_offsets([id]).await?.one()?;
    let current: Plan =
        committed.into_iter().map(|(partition, commit)| (partition, commit.offset)).collect_ordered();
    let partitions = if options.has("topic") {
        selected(options, admin).await?
    } else {
        current.keys().cloned().collect_ordered()
    };
    let offline = joined(&partitions - &super::with_leader(admin, partitions.clone()).await?, ",");
    ensure!(offline.is_empty(), "The partitions \"{offline}\" have no leader");

    let target = match scenario {
        "to-offset" => ResetTarget::At(Position::Offset(options.required(scenario)?)),
        "to-earliest" => ResetTarget::At(Position::Beginning),
        "to-latest" | "to-current" => ResetTarget::At(Position::End),
        "shift-by" => {
            let shift = options.required(scenario)?;
            if let Some(topic_partition) =
                partitions.iter().find(|topic_partition| !current.contains_key(topic_partition))
            {
                return Err(usage_error(format!(
                    "Cannot shift offset for partition {topic_partition} since there is no current committed offset"
                )));
            }
            ResetTarget::Shift(shift)
        }
        _ => {
            let time_ms = if scenario == "by-duration" { ago_ms(value) } else { datetime_ms(value) };
            let time_ms = time_ms.with_context(|| format!("invalid value for --{scenario}: {value}"))?;
            return at_time(admin, partitions, time_ms).await;
        }
    };

    let mut plan = spec::new_offsets(admin, &partitions, &current, &target).await?;
    if scenario == "to-current" {
        plan.extend(current.into_iter().filter(|(partition, _)| partitions.contains(partition)));
    }
    Ok(plan)
}

async fn selected(options: &Options, admin: &Admin) -> Result<Partitions> {
    let selections = super::selections(options)?;
    let named = selections.iter().flat_map(|selection| {
        selection.partitions.iter().map(|number| TopicPartition::new(&selection.topic, *number))
    });
    let named = named.into_iter().collect_ordered::<Partitions>();
    let existing = crate::support::moves::current(admin, &named).await?;
    let missing = joined(named.iter().filter(|topic_partition| !existing.contains_key(topic_partition)), ",");
    ensure!(missing.is_empty(), "The partitions \"{missing}\" do not exist");
    // Kafka prints this error without an exception class.
    partitions_of(admin, &selections).await.map_err(|error| anyhow!(Exception::from_error(&error).message))
}

async fn at_time(admin: &Admin, partitions: Partitions, time_ms: i64) -> Result<Plan> {
    // The end offsets are fetched first, so that a record that arrives between the two requests is not
    // skipped.
    let mut plan = admin.offsets(partitions.clone(), Position::End).await?.all()?;
    let results = admin
        .offsets_for_times(
            partitions.into_iter().map(|topic_partition| (topic_partition, time_ms.max(0))).collect_ordered(),
        )
        .await?;

    for (topic_partition, first_record) in
        java::hash_order(results.all()?, |(partition, _)| java::partition_hash(partition))
    {
        match first_record {
            Some(record) => {
                plan.insert(topic_partition, record.offset);
            }
            None => out!(
                "\nWarn: Partition {} from topic {} is empty. Falling back to latest known offset.",
                topic_partition.partition,
                topic_partition.topic
            ),
        }
    }
    Ok(plan)
}

/// Quotes a CSV cell as Jackson does for Kafka. Jackson quotes any long cell without inspecting it.
fn quoted(cell: &str) -> String {
    let is_plain = cell.len() <= 24 && cell.chars().all(|letter| letter > ',');
    if is_plain { cell.to_owned() } else { format!("\"{}\"", cell.replace('"', "\"\"")) }
}
