//! `kafka-streams-application-reset`. Like Kafka's tool, it does not ask for confirmation.
//!
//! Unlike Kafka's tool, it checks everything before it changes anything, and does not take every topic with the
//! application's prefix for its own.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, ensure};
use klamm_admin::offsets::{Bounds, fetch_bounds};
use klamm_client::{Admin, Partitions, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use super::connect::connect_with_retry;
use super::exception::Exception;
use super::options::{Options, Syntax};
use super::print::{joined, out};
use super::{Tool, java};
use crate::streams::application::Application;
use crate::streams::ownership::Owner;
use crate::streams::reset::{Plan, warn_about_local_state};
use crate::support::exit::format_error;
use crate::support::offsets_file;
use crate::support::session::read_text;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-streams-application-reset",
    syntax: Syntax {
        deprecated: &[("config-file", "command-config")],
        ..Syntax::new("klamm streams reset", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --application-id ID: the application to reset
    --input-topics LIST...: the topics whose offsets are reset
    --intermediate-topics LIST...: the topics that the application also writes; they are skipped to their ends
    --internal-topics LIST...: delete only these internal topics
    --to-earliest: start at the beginning, which is the default
    --to-latest: start at the end
    --to-offset N: start at this offset
    --to-datetime TIME: start at this time, such as 2026-01-31T12:00:00.000
    --by-duration DURATION: start this long ago, such as PT2H
    --shift-by N: move the offsets forward, or back if N is negative
    --from-file FILE: read the offsets from TOPIC,PARTITION,OFFSET lines
    --force: remove stopped instances from the group
    --dry-run: show what would be done without doing it";

const SCENARIOS: [&str; 7] =
    ["to-offset", "to-datetime", "by-duration", "to-earliest", "to-latest", "from-file", "shift-by"];
const DEFAULT_SERVER: &str = "localhost:9092";

type NewOffsets = BTreeMap<TopicPartition, i64>;

/// One run of the tool.
struct Resetter<'a> {
    options: &'a Options,
    scenario: &'static str,
    inputs: Vec<String>,
    intermediates: Vec<String>,
    application: Application,
}

async fn run(options: &Options) -> Result<()> {
    let id: String = options.required("application-id")?;
    let scenario = options.at_most_one(&SCENARIOS)?.unwrap_or("to-earliest");
    let properties = options.client_properties(&[("bootstrap.servers", DEFAULT_SERVER)])?;
    // Kafka's tool would reset the application on localhost, whichever cluster the file names.
    ensure!(
        options.has("bootstrap-server") || properties.get("bootstrap.servers") == Some(DEFAULT_SERVER),
        "this tool does not take bootstrap.servers from a file; add --bootstrap-server"
    );

    let admin = connect_with_retry(&properties, || Admin::connect(&properties)).await?;
    let resetter = Resetter {
        options,
        scenario,
        inputs: options.list("input-topics")?,
        intermediates: options.list("intermediate-topics")?,
        application: Application::describe(admin, &properties, &id).await?,
    };
    resetter.run().await
}

impl Resetter<'_> {
    async fn run(&self) -> Result<()> {
        let Self { options, application, .. } = self;
        self.check_members()?;
        let deleted = self.internal_topics()?;

        if options.has("dry-run") {
            out!(
                "----Dry run displays the actions which will be performed when running Streams Reset Tool----"
            );
        }
        let offsets = self.plan_offsets().await?;
        for topic in
            application.read_topics().filter(|topic| !self.is_named(topic) && !deleted.contains(topic))
        {
            tracing::warn!("the offsets of {topic} stay, because it is not in --input-topics");
        }

        let plan = Plan { deleted, offsets, removes_members: options.has("force"), forgets_topology: false };
        if !options.has("dry-run") {
            // An exception on its own would not say whether the reset has to be repeated.
            plan.execute(application).await.map_err(|error| Exception {
                message: format_error(&error),
                ..Exception::from_error(&error)
            })?;
        }
        if !plan.offsets.is_empty() {
            out!("Done.");
        }
        let origin = if options.has("internal-topics") { "specified" } else { "inferred" };
        out!("Deleting {origin} internal topics [{}]\nDone.", plan.deleted.join(", "));
        warn_about_local_state(&application.id);

        let missing = [self.missing(&self.inputs), self.missing(&self.intermediates)].concat();
        ensure!(
            missing.is_empty(),
            "these topics were skipped, because they do not exist: {}",
            missing.join(", ")
        );
        Ok(())
    }

    fn check_members(&self) -> Result<()> {
        let Application { id, members, .. } = &self.application;
        if members.is_empty() {
            return Ok(());
        }
        if self.options.has("force") {
            out!("Force deleting all active members in the group: {id}");
            return Ok(());
        }

        let members =
            joined(members.iter().map(|member| format!("{:?} at {}", member.client_id, member.host)), ", ");
        let message = format!(
            "Consumer group '{id}' is still active and has following members: [{members}]. Stop all instances, \
             and then wait for their sessions to expire or add --force."
        );
        Err(Exception { class: "java.lang.IllegalStateException".to_owned(), message }.into())
    }

    /// Returns the topics to delete, in the order in which Kafka's tool prints them.
    fn internal_topics(&self) -> Result<Vec<String>> {
        let Application { id, topics, owners, .. } = &self.application;
        if self.options.has("internal-topics") {
            let specified: Vec<String> = self.options.list("internal-topics")?;
            ensure!(!specified.is_empty(), "--internal-topics is empty");
            for topic in &specified {
                let checked = if self.is_named(topic) {
                    Err(anyhow!("{topic} is also given as an input or intermediate topic"))
                } else {
                    self.application.check_deletable(topic)
                };
                checked.context("Invalid topic specified in the --internal-topics option")?;
            }
            return Ok(specified);
        }

        let mut own = Vec::new();
        let mut unknown = Vec::new();
        let listed = topics.values().filter(|topic| !topic.is_internal).map(|topic| topic.name.clone());
        for topic in java::hash_order(listed, |topic| java::hash(topic)) {
            match owners.get(&topic).filter(|_| !self.is_named(&topic)) {
                Some(Owner::This) => own.push(topic),
                Some(Owner::Unknown) => unknown.push(topic),
                Some(Owner::Other(other)) => tracing::warn!("keeping {topic}, which belongs to {other}"),
                Some(Owner::NotThis) => {
                    tracing::warn!("keeping {topic}, which is not an internal topic of {id}")
                }
                None => {}
            }
        }

        ensure!(
            unknown.is_empty(),
            "nothing was changed, because these topics may belong to an application with a similar id: {}; if \
             all of them are internal topics of {id}, add `--internal-topics {}`, and otherwise use `klamm streams \
             reset`",
            unknown.join(","),
            joined(own.iter().chain(&unknown), ",")
        );
        Ok(own)
    }

    async fn plan_offsets(&self) -> Result<NewOffsets> {
        let Application { id, admin, .. } = &self.application;
        self.print_topics();

        let inputs = self.partitions(&self.inputs);
        let mut offsets = NewOffsets::new();
        if !inputs.is_empty() {
            out!("Following input topics offsets will be reset to (for consumer group {id})");
            offsets = self.input_offsets(&fetch_bounds(admin, &inputs).await?).await?;
        }
        for partition in in_java_order(&inputs) {
            out!(
                "Topic: {} Partition: {} Offset: {}",
                partition.topic,
                partition.partition,
                offsets[partition]
            );
        }

        let intermediates = &self.partitions(&self.intermediates) - &inputs;
        if !intermediates.is_empty() {
            out!("Following intermediate topics offsets will be reset to end (for consumer group {id})");
            in_java_order(&intermediates).iter().for_each(|partition| out!("Topic: {}", partition.topic));
            offsets.extend(admin.offsets(intermediates, Position::End).await?.all()?);
        }
        Ok(offsets)
    }

    fn print_topics(&self) {
        let Self { inputs, intermediates, .. } = self;
        if self.options.has("intermediate-topics") {
            out!("WARN: `--intermediate-topics` is deprecated and will be removed in a future release");
        }
        if inputs.is_empty() && intermediates.is_empty() {
            out!("No input or intermediate topics specified. Skipping seek.");
        }
        if !inputs.is_empty() {
            out!("Reset-offsets for input topics [{}]", inputs.join(", "));
        }
        if !intermediates.is_empty() {
            out!("Seek-to-end for intermediate topics [{}]", intermediates.join(", "));
        }

        for (kind, label, topics) in [("input", "Topic: ", inputs), ("intermediate", "Topic:", intermediates)]
        {
            let missing = self.missing(topics);
            if !missing.is_empty() {
                out!("Following {kind} topics are not found, skipping them");
                missing.iter().for_each(|topic| out!("{label}{topic}"));
            }
        }
    }

    /// Returns a new offset for every partition in `bounds`.
    async fn input_offsets(&self, bounds: &Bounds) -> Result<NewOffsets> {
        let Self { options, scenario, application, .. } = self;
        let value = options.get(scenario).unwrap_or_default();
        let for_each = |offset: &dyn Fn(&TopicPartition) -> i64| -> NewOffsets {
            bounds.keys().map(|partition| (partition.clone(), offset(partition))).collect_ordered()
        };

        let requested = match *scenario {
            "to-earliest" => return Ok(for_each(&|partition| bounds[partition].start)),
            "to-latest" => return Ok(for_each(&|partition| bounds[partition].end)),
            "to-offset" => {
                let offset: i64 = options.required(scenario)?;
                for_each(&|_| offset)
            }
            "shift-by" => {
                let shift: i64 = options.required(scenario)?;
                for_each(&|partition| {
                    application.committed(partition).unwrap_or(bounds[partition].end).saturating_add(shift)
                })
            }
            "from-file" => offsets_file::read(&read_text(value.as_ref())?, &application.id)?.offsets,
            _ => {
                let time_ms =
                    if *scenario == "by-duration" { java::ago_ms(value) } else { java::datetime_ms(value) };
                let time_ms = time_ms.with_context(|| format!("invalid value for --{scenario}: {value}"))?;
                return at_times(&application.admin, bounds, for_each(&|_| time_ms.max(0))).await;
            }
        };
        within_bounds(bounds, &requested)
    }

    fn is_named(&self, topic: &String) -> bool {
        self.inputs.contains(topic) || self.intermediates.contains(topic)
    }

    fn missing<'t>(&self, topics: &'t [String]) -> Vec<&'t str> {
        topics
            .iter()
            .map(String::as_str)
            .filter(|topic| !self.application.topics.contains_key(*topic))
            .collect()
    }

    fn partitions(&self, topics: &[String]) -> Partitions {
        let existing = topics.iter().filter_map(|topic| self.application.topics.get(topic));
        existing.flat_map(|topic| topic.topic_partitions()).collect_ordered()
    }
}

async fn at_times(
    admin: &Admin,
    bounds: &Bounds,
    times_ms: BTreeMap<TopicPartition, i64>,
) -> Result<NewOffsets> {
    let records = admin.offsets_for_times(times_ms).await?.all()?;
    let mut offsets = NewOffsets::new();
    for partition in in_java_order(bounds.keys()) {
        let found = records[partition].as_ref().map(|record| record.offset);
        if found.is_none() {
            out!(
                "Partition {} from topic {} is empty, without a committed record. Falling back to latest known \
                 offset.",
                partition.partition,
                partition.topic
            );
        }
        offsets.insert(partition.clone(), found.unwrap_or(bounds[partition].end));
    }
    Ok(offsets)
}

fn within_bounds(bounds: &Bounds, requested: &NewOffsets) -> Result<NewOffsets> {
    let mut offsets = NewOffsets::new();
    for (partition, range) in
        java::sized_hash_order(bounds.len(), bounds, |(partition, _)| java::partition_hash(partition))
    {
        let offset =
            *requested.get(partition).with_context(|| format!("the file has no offset for {partition}"))?;
        if offset >= range.end {
            out!("New offset ({offset}) is higher than latest offset. Value will be set to {}", range.end);
        } else if offset <= range.start {
            out!("New offset ({offset}) is lower than earliest offset. Value will be set to {}", range.start);
        }
        offsets.insert(partition.clone(), offset.min(range.end).max(range.start));
    }
    Ok(offsets)
}

fn in_java_order<'p>(partitions: impl IntoIterator<Item = &'p TopicPartition>) -> Vec<&'p TopicPartition> {
    java::hash_order(partitions, |partition| java::partition_hash(partition))
}
