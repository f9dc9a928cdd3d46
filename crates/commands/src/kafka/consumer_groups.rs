//! `kafka-consumer-groups`. Like Kafka's tool, it prints most failures on stdout and exits with 0.

mod describe;
mod reset;

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use klamm_client::admin::{AdminResults, GroupDescription, GroupListing};
use klamm_client::{Admin, Error, ErrorCode, Partitions, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::connect::connect_with_retry;
use super::exception::Exception;
use super::options::{Options, Syntax, parse};
use super::print::Width::{Fit, Fixed};
use super::print::{capitalized, cells, display_or, joined, out, table};
use super::{Tool, groups, java};
use crate::support::exit::{UsageError, usage_error};
use crate::support::session::Selection;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-consumer-groups",
    syntax: Syntax::new("klamm group", GRAMMAR),
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --list: list the consumer groups
    --describe: print the offsets, members or state of groups
    --delete: delete groups that have no active members
    --delete-offsets: delete a group's offsets for some topics
    --reset-offsets: reset the offsets of groups that have no active members
    --validate-regex REGEX: validate a subscription pattern
    --group ID...: the group to act on
    --all-groups: act on all groups
    --topic NAME[:0,1]...: the topic, or some of its partitions
    --all-topics: all topics that the group has offsets for
    --offsets: describe offsets and lag (the default)
    --members: describe members
    --state [STATES]: describe the group state; with --list, show states or filter by them
    --type [TYPES]: with --list, show group types or filter by them
    --verbose: also describe epochs and assignments
    --to-earliest: reset to the earliest offset
    --to-latest: reset to the latest offset
    --to-current: reset to the committed offset
    --to-offset N: reset to this offset
    --to-datetime 2026-01-31T12:00:00.000: reset to this time, in UTC unless it includes a UTC offset
    --by-duration PT2H: reset to this long ago
    --shift-by N: move forward by N offsets, or back if N is negative
    --from-file FILE: reset to the offsets in a file written with --export
    --dry-run: only show the new offsets
    --execute: commit the new offsets
    --export: print the new offsets as CSV
    --timeout MS: how long to keep retrying";

const STATES: [&str; 7] =
    ["Dead", "CompletingRebalance", "Empty", "Stable", "Assigning", "Reconciling", "PreparingRebalance"];

async fn run(options: &Options) -> Result<()> {
    let action = options.exactly_one(&[
        "list",
        "describe",
        "delete",
        "reset-offsets",
        "delete-offsets",
        "validate-regex",
    ])?;

    if let Some(pattern) = options.get("validate-regex") {
        let problem = regex::Regex::new(pattern)
            .err()
            .map(|error| display_or(error.to_string().rsplit("error: ").next(), ""));
        out!(
            "The regular expression `{pattern}` is {}.",
            display_or(problem.map(|problem| format!("invalid: {problem}")), "valid")
        );
        return Ok(());
    }

    check(options, action)?;
    match run_action(options, action).await {
        Err(error)
            if !error.is::<UsageError>() && !matches!(error.downcast_ref(), Some(Error::Config { .. })) =>
        {
            let cause = error
                .downcast_ref()
                .map_or_else(|| error.to_string(), |cause| Exception::from_client_error(cause).to_string());
            out!("\nError: Executing consumer group command failed due to {cause}");
            Ok(())
        }
        outcome => outcome,
    }
}

fn check(options: &Options, action: &str) -> Result<()> {
    options.required::<String>("bootstrap-server")?;
    if action != "list" {
        options.exactly_one(&["group", "all-groups"])?;
        ensure!(
            options.list::<String>("state")?.is_empty(),
            usage_error("--state takes a value only with --list")
        );
    }
    options.excludes("group", &["list"])?;
    options.excludes("topic", &["list", "describe", "delete"])?;
    options.excludes("dry-run", &["execute", "delete", "delete-offsets"])?;
    options.only_with("group", &["delete-offsets"])?;
    options.only_with("topic", &["delete-offsets"])?;
    options.at_most_one(&["members", "offsets", "state"]).map(drop)
}

async fn run_action(options: &Options, action: &str) -> Result<()> {
    let properties = options.client_properties(&[("default.api.timeout.ms", "30000")])?;
    let properties = options.with_overrides(properties, &[("timeout", "default.api.timeout.ms")]);
    let admin = connect_with_retry(&properties, || Admin::connect(&properties)).await?;
    let mut ids = options.all("group");
    let mut listed = if ids.is_empty() { groups::list(&admin).await? } else { Vec::new() };
    listed.retain(groups::is_consumer_group);
    ids.extend(listed.iter().map(|group| &*group.group_id));
    match (action, &ids[..]) {
        ("list", _) => list(options, &listed),
        ("describe", _) => describe::run(options, &admin, &ids).await,
        ("reset-offsets", _) => reset::run(options, &admin, &ids).await,
        ("delete", _) => delete(&admin, &ids).await,
        (_, [id]) => delete_offsets(options, &admin, id).await,
        _ => Err(usage_error("--delete-offsets takes exactly one --group")),
    }
}

/// Describes consumer groups. Like Kafka's tool, it reports share groups and streams groups as not found.
async fn describe_consumers(admin: &Admin, ids: &[&str]) -> Result<AdminResults<String, GroupDescription>> {
    let mut groups = admin.describe_groups(ids).await?;
    for (id, described) in &mut groups.0 {
        if described.as_ref().is_ok_and(|group| ["share", "streams"].contains(&&*group.group_type)) {
            let message = Some(format!("Group {id} is not a consumer group."));
            *described =
                Err(Error::Refused { code: ErrorCode::GROUP_ID_NOT_FOUND, about: id.clone(), message });
        }
    }
    Ok(groups)
}

fn list(options: &Options, groups: &[GroupListing]) -> Result<()> {
    let filter = |name: &str, valid: &[&str]| {
        let requested: Vec<String> = options.list(name)?;
        if let Some(invalid) =
            requested.iter().find(|choice| !valid.iter().any(|valid| valid.eq_ignore_ascii_case(choice)))
        {
            return Err(usage_error(format!(
                "Invalid {name} list '{invalid}'. Valid {name}s are: {}",
                valid.join(", ")
            )));
        }
        Ok(move |value: &str| {
            requested.is_empty() || requested.iter().any(|choice| choice.eq_ignore_ascii_case(value))
        })
    };

    let matches_state = filter("state", &STATES)?;
    let matches_type = filter("type", &["Classic", "Consumer"])?;
    let groups = groups.iter().filter(|group| matches_state(&group.state) && matches_type(&group.group_type));

    let shows_type = options.has("type");
    let shows_state = options.has("state");
    if shows_type || shows_state {
        let rows: Vec<_> =
            groups.map(|group| cells![group.group_id, capitalized(&group.group_type), group.state]).collect();
        let width = rows.iter().map(|row| row[0].chars().count()).fold(15, usize::max) + 10;
        let columns = [
            ("GROUP", Fixed(width)),
            ("TYPE", Fixed(20).when(shows_type)),
            ("STATE", Fixed(20).when(shows_state)),
        ];
        out!("{}", table(&columns, &rows));
    } else {
        for group in groups {
            out!("{}", group.group_id);
        }
    }
    Ok(())
}

async fn delete(admin: &Admin, ids: &[&str]) -> Result<()> {
    let results = java::hash_order(admin.delete_groups(ids).await?, |(id, _)| java::hash(id));
    let deleted =
        joined(results.iter().filter(|(_, result)| result.is_ok()).map(|(id, _)| format!("'{id}'")), ", ");
    if results.iter().all(|(_, result)| result.is_ok()) {
        out!("Deletion of requested consumer groups ({deleted}) was successful.");
        return Ok(());
    }
    out!("\nError: Deletion of some consumer groups failed:");
    for (id, error) in results.into_iter().filter_map(|(id, result)| Some((id, result.err()?))) {
        out!("* Group '{id}' could not be deleted due to: {}", Exception::from_client_error(&error));
    }
    if !deleted.is_empty() {
        out!("\nThese consumer groups were deleted successfully: {deleted}");
    }
    Ok(())
}

fn selections(options: &Options) -> Result<Vec<Selection>> {
    options.all("topic").into_iter().map(|text| parse("topic", text)).collect()
}

/// Returns the partitions that have a leader. Requesting an offset for any other partition would block until
/// the timeout.
async fn with_leader(admin: &Admin, partitions: Partitions) -> Result<Partitions> {
    let topics = admin
        .describe_topics(partitions.iter().map(|topic_partition| &topic_partition.topic))
        .await?
        .successes()
        .into_values();
    let described = topics.flat_map(|topic| topic.topic_partitions().zip(topic.partitions));
    Ok(described
        .filter(|(topic_partition, partition)| {
            partition.leader.is_some() && partitions.contains(topic_partition)
        })
        .map(|(topic_partition, _)| topic_partition)
        .collect_ordered())
}

async fn delete_offsets(options: &Options, admin: &Admin, id: &str) -> Result<()> {
    let mut selected = Partitions::new();
    let mut results = BTreeMap::new();
    for Selection { topic, partitions } in selections(options)? {
        selected.extend(partitions.iter().map(|number| TopicPartition::new(&topic, *number)));
        if partitions.is_empty() {
            match admin.describe_topics([&topic]).await?.one() {
                Ok(description) => selected.extend(description.topic_partitions()),
                Err(error) => {
                    results.insert(TopicPartition::new(topic, -1), Err(error));
                }
            }
        }
    }

    let deleted = admin.delete_group_offsets(id, selected).await?;
    let group_errors =
        [ErrorCode::GROUP_ID_NOT_FOUND, ErrorCode::GROUP_AUTHORIZATION_FAILED, ErrorCode::NON_EMPTY_GROUP];
    // If there were no partitions, no request was sent, so the group's existence is still unknown.
    let outcome = if deleted.is_empty() {
        let is_known = groups::list(admin).await?.iter().any(|group| group.group_id == id);
        is_known.then_some(()).ok_or(Error::Refused {
            code: ErrorCode::GROUP_ID_NOT_FOUND,
            about: id.to_owned(),
            message: None,
        })
    } else {
        deleted.clone().all().map(drop)
    };

    match outcome {
        Ok(_) => out!("Request succeeded for deleting offsets from group {id}."),
        Err(error) if error.code().is_some_and(|code| group_errors.contains(&code)) => {
            out!("\nError: {}", Exception::from_client_error(&error).message)
        }
        Err(_) => out!("\nError: Encountered some partition-level error, see the follow-up details."),
    }

    results.extend(deleted);
    let rows = results.into_iter().map(|(topic_partition, result)| {
        let status = display_or(
            result.err().map(|error| format!("Error: {}", Exception::from_client_error(&error))),
            "Successful",
        );
        cells![
            topic_partition.topic,
            display_or(Some(topic_partition.partition).filter(|index| *index >= 0), "-"),
            status
        ]
    });
    let mut rows = Vec::from_iter(rows);
    rows.shared_sort_by_key(|row| row[..2].concat());
    out!("\n{}", table(&[("TOPIC", Fit(15)), ("PARTITION", Fixed(10)), ("STATUS", Fixed(15))], &rows));
    Ok(())
}
