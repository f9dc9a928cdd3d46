//! `kafka-get-offsets`.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;
use regex::Regex;

use super::exception::Exception;
use super::options::{Options, Syntax, parse};
use super::print::out;
use super::{Tool, topics};
use crate::support::exit::{print_stderr, usage_error};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-get-offsets",
    syntax: Syntax::new("klamm topic offsets", GRAMMAR),
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --topic REGEX: show only matching topics
    --partitions 0,1: show only these partitions
    --topic-partitions a:1,b:0-3,c:5-,d: select topics and partitions together; ranges exclude their end
    --time TIME: milliseconds, latest, earliest, max-timestamp, earliest-local, latest-tiered, earliest-pending-upload
    --exclude-internal-topics: omit internal topics";

/// The names of the protocol's special timestamps -1, -2 and so on.
const SPECIAL_TIMES: [&str; 6] =
    ["latest", "earliest", "max-timestamp", "earliest-local", "latest-tiered", "earliest-pending-upload"];

async fn run(options: &Options) -> Result<()> {
    options.excludes("topic-partitions", &["topic", "partitions"])?;
    let time = options.get("time").unwrap_or("latest");
    let time = SPECIAL_TIMES
        .iter()
        .position(|name| *name == time)
        .map_or_else(|| parse("time", time), |index| Ok(-1 - index as i64))?;

    let rules = match options.get("topic-partitions") {
        Some(list) => list
            .split_terminator(',')
            .map(|rule| parse_rule(rule).with_context(|| format!("Invalid rule specification: {rule}")))
            .collect::<Result<_>>()?,
        None => vec![(topics::pattern(options.get("topic").unwrap_or(".*"))?, 0..i32::MAX)],
    };
    let numbers = options.list::<i32>("partitions")?;

    let admin = options.admin().await?;
    let topics = admin
        .list_topics()
        .await?
        .into_values()
        .filter(|topic| !(topic.is_internal && options.has("exclude-internal-topics")));
    let partitions = topics.flat_map(|topic| topic.topic_partitions()).filter(|topic_partition| {
        rules.iter().any(|(pattern, range)| {
            pattern.is_match(&topic_partition.topic) && range.contains(&topic_partition.partition)
        }) && (numbers.is_empty() || numbers.contains(&topic_partition.partition))
    });
    let times: BTreeMap<_, _> = partitions.map(|topic_partition| (topic_partition, time)).collect_ordered();
    ensure!(
        !times.is_empty(),
        usage_error("Error occurred: Could not match any topic-partitions with the specified filters")
    );

    let mut results = Vec::from_iter(admin.offsets_for_times(times).await?);
    // Sorted as text, so partition 10 comes before partition 2.
    results.shared_sort_by_key(|(topic_partition, _)| topic_partition.to_string());
    for (topic_partition, result) in results {
        match result {
            Ok(Some(record)) => {
                out!("{}:{}:{}", topic_partition.topic, topic_partition.partition, record.offset)
            }
            Ok(None) => {}
            Err(error) => print_stderr(format_args!(
                "Skip getting offsets for topic-partition {topic_partition} due to error: {}",
                Exception::from_client_error(&error)
            )),
        }
    }
    Ok(())
}

fn parse_rule(text: &str) -> Option<(Regex, Range<i32>)> {
    let (topic, numbers) = text.split_once(':').unwrap_or((text, ""));
    let bound = |text: &str, open: i32| if text.is_empty() { Some(open) } else { text.parse().ok() };
    let range = match numbers.split_once('-') {
        Some((from, to)) => bound(from, 0)?..bound(to, i32::MAX)?,
        None => bound(numbers, 0)?..bound(numbers, i32::MAX)?.saturating_add(1),
    };
    Some((topics::pattern(if topic.is_empty() { ".*" } else { topic }).ok()?, range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_ranges_exclude_their_end() {
        assert_eq!(
            ["t", ":1", "t:1-3", "t:-3", "t:5-"].map(|rule| parse_rule(rule).unwrap().1),
            [0..i32::MAX, 1..2, 1..3, 0..3, 5..i32::MAX]
        );
        assert!(parse_rule("t:x").is_none() && parse_rule("(").is_none());
    }
}
