//! `klamm streams`, for applications of Kafka Streams and `klamm-streams` under either group protocol.

pub(crate) mod application;
mod coordinator;
pub(crate) mod ownership;
pub(crate) mod reset;

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use klamm_client::{Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use self::application::Application;
use self::ownership::Owner;
use self::reset::Plan;
use crate::support::exit::usage_error;
use crate::support::report::row;
use crate::support::session::{Consent, Session};
use crate::support::spec::{InvalidValue, OffsetSpec};

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm streams reset wordcount --dry-run
  klamm streams reset wordcount
  klamm streams reset shop --to @2026-01-31T12:00:00Z --input-topic customers=beginning";

#[derive(Subcommand)]
pub enum StreamsCommand {
    /// Delete a stopped application's internal topics, and rewind its input. Shows the plan first.
    #[command(after_help = EXAMPLES)]
    Reset(Reset),
}

#[derive(Args)]
pub struct Reset {
    /// The application's application.id.
    application: String,
    /// Where the input starts: beginning, end, an offset, -N (before the end) or @TIME.
    #[arg(long, value_name = "SPEC", allow_hyphen_values = true, default_value = "beginning")]
    to: OffsetSpec,
    /// Add an input topic that the group has no offsets for, or give one its own start. Use TOPIC=beginning
    /// for a table, and TOPIC=end for a topic that the application also writes.
    #[arg(long = "input-topic", value_name = "TOPIC[=SPEC]", value_delimiter = ',')]
    inputs: Vec<Input>,
    /// Delete this internal topic, although its name could be that of another application's.
    #[arg(long = "delete-topic", value_name = "TOPIC", value_delimiter = ',')]
    deleted: Vec<String>,
    /// Keep this topic, although it is named like an internal topic of the application.
    #[arg(long = "keep-topic", value_name = "TOPIC", value_delimiter = ',')]
    kept: Vec<String>,
    /// Remove stopped instances from the group instead of waiting for their sessions to expire.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Clone)]
struct Input {
    topic: String,
    start: Option<OffsetSpec>,
}

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Delete,
    Keep,
    Undecided,
}

pub(crate) async fn run(command: StreamsCommand, session: &mut Session) -> Result<()> {
    let StreamsCommand::Reset(reset) = command;
    reset.run(session).await
}

impl Reset {
    async fn run(self, session: &mut Session) -> Result<()> {
        let id = &self.application;
        let application = Application::describe(session.admin().await?, &session.properties, id).await?;
        self.check_topic_options(&application)?;
        match reset::check_stopped(id, &application.members) {
            Err(_) if self.force => tracing::warn!("the reset removes the members of group {id}"),
            Err(error) if self.consent.dry_run => tracing::warn!("{error}"),
            stopped => stopped?,
        }

        let deleted = self.plan_topics(&application, session)?;
        let offsets = self.plan_offsets(&application, &deleted).await?;
        let rows = offsets.iter().map(|(partition, offset)| {
            row![*partition.topic, partition.partition, application.committed(partition), offset]
        });
        session.report.table("offsets", "topic partition committed new", rows);

        if session.confirm(self.consent, "delete this state and set these offsets")? {
            let plan = Plan { deleted, offsets, removes_members: self.force, forgets_topology: true };
            plan.execute(&application).await?;
            plan.deleted.iter().for_each(|topic| session.report.done_one("deleted", topic));
            session.report.done_one("reset", id);
            // The reset is complete, whether or not stdout is still open.
            let _ = session.report.show();
        }
        reset::warn_about_local_state(id);
        Ok(())
    }

    fn check_topic_options(&self, application: &Application) -> Result<()> {
        for topic in &self.deleted {
            if self.is_kept(topic) {
                return Err(usage_error(format!("{topic} cannot be both deleted and kept")));
            }
            application.check_deletable(topic)?;
        }

        // A misspelled name would otherwise lead to the deletion of the topic that was meant.
        for topic in self.kept.iter().chain(self.inputs.iter().map(|input| &input.topic)) {
            ensure!(application.topics.contains_key(topic), "topic {topic} does not exist");
        }
        Ok(())
    }

    fn is_kept(&self, topic: &String) -> bool {
        self.kept.contains(topic) || self.inputs.iter().any(|input| input.topic == *topic)
    }

    fn action(&self, topic: &String, owner: &Owner) -> Action {
        match owner {
            _ if self.is_kept(topic) => Action::Keep,
            _ if self.deleted.contains(topic) => Action::Delete,
            Owner::This => Action::Delete,
            Owner::Other(_) | Owner::NotThis => Action::Keep,
            Owner::Unknown => Action::Undecided,
        }
    }

    /// Reports what happens to each topic that is named like an internal one, and returns those to delete.
    fn plan_topics(&self, application: &Application, session: &mut Session) -> Result<Vec<String>> {
        let mut rows = Vec::new();
        let mut deleted = Vec::new();
        let mut undecided = Vec::new();
        for (topic, owner) in &application.owners {
            let action = match self.action(topic, owner) {
                Action::Keep => "keep",
                Action::Delete => {
                    deleted.push(topic.clone());
                    "delete"
                }
                Action::Undecided => {
                    undecided.push(topic.as_str());
                    "undecided"
                }
            };

            let owner_id = match owner {
                Owner::This => Some(&application.id),
                Owner::Other(other) => Some(other),
                Owner::NotThis | Owner::Unknown => None,
            };
            rows.push(row![topic, owner_id, action]);
        }
        session.report.table("topics", "topic application action", rows);

        ensure!(
            undecided.is_empty(),
            "nothing was changed, because these topics may belong to an application with a similar id: {}; \
             name the internal topics of {} with --delete-topic, and the others with --keep-topic",
            undecided.join(","),
            application.id
        );
        Ok(deleted)
    }

    async fn plan_offsets(
        &self,
        application: &Application,
        deleted: &[String],
    ) -> Result<BTreeMap<TopicPartition, i64>> {
        let known = application.read_topics().filter(|topic| !deleted.contains(topic));
        let mut starts: BTreeMap<_, _> = known.map(|topic| (topic, self.to)).collect_ordered();
        starts.extend(self.inputs.iter().map(|input| (&input.topic, input.start.unwrap_or(self.to))));
        ensure!(
            !starts.is_empty(),
            "group {} has no offsets in any input topic; check the application id, or name the topics with \
             --input-topic",
            application.id
        );

        let has_own_starts = self.inputs.iter().any(|input| input.start.is_some());
        if self.to != OffsetSpec::At(Position::Beginning) && !has_own_starts {
            tracing::warn!(
                "a table loses the rows before its start; to read its topic in full, add --input-topic \
                 TOPIC=beginning"
            );
        }

        let mut offsets = BTreeMap::new();
        for (topic, start) in starts {
            let partitions = application.topics[topic].topic_partitions().collect_ordered();
            offsets.extend(start.resolve(&application.admin, &partitions).await?);
        }
        Ok(offsets)
    }
}

impl FromStr for Input {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        Ok(match text.split_once('=') {
            Some((topic, start)) => Self { topic: topic.to_owned(), start: Some(start.parse()?) },
            None => Self { topic: text.to_owned(), start: None },
        })
    }
}
