//! `klamm topic`.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::{Args, Subcommand};
use klamm_client::admin::{
    ConfigKind, ConfigResource, ConfigSource, Each, NewPartitions, PartitionDescription, TopicDescription,
};
use klamm_client::{Admin, ErrorCode, NewTopic, Partitions, Position, TopicPartition};
use klamm_protocol::ordered::CollectOrdered;
use regex::Regex;

use crate::report::row;
use crate::session::{Consent, Selection, Session, anchored, partitions_of, setting};
use crate::spec::Spec;

#[derive(Subcommand)]
pub enum Verb {
    /// List topics, one per line.
    List(Look),
    /// Show topics with their configuration and partitions.
    Describe(Look),
    /// Create topics.
    Create {
        #[arg(value_name = "TOPIC", required = true)]
        topics: Vec<String>,
        #[command(flatten)]
        shape: Shape,
        /// The number of replicas of each partition [default: the broker's default]
        #[arg(short, long, value_name = "N", conflicts_with = "replica_assignment")]
        replication_factor: Option<i16>,
        /// Succeed even if a topic already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Add partitions or change the configuration.
    Alter {
        topic: String,
        #[command(flatten)]
        shape: Shape,
        /// Succeed even if the topic does not exist.
        #[arg(long)]
        if_exists: bool,
    },
    /// Delete topics and all their records.
    Delete {
        #[arg(value_name = "TOPIC", required_unless_present = "matching")]
        topics: Vec<String>,
        /// Delete all topics whose whole name matches REGEX, except internal topics.
        #[arg(long = "match", value_name = "REGEX", value_parser = anchored, conflicts_with = "topics")]
        matching: Option<Regex>,
        /// Succeed even if a topic does not exist.
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Show the start and end offsets of partitions.
    Offsets {
        #[arg(value_name = "TOPIC[:0,1]", required = true)]
        topics: Vec<Selection>,
        /// Show the offset at one position instead: beginning, end, -N or @TIME.
        #[arg(long, value_name = "SPEC", allow_hyphen_values = true)]
        at: Option<Spec>,
    },
    /// Delete the records before a position.
    Trim {
        topic: String,
        /// The first record to keep: an offset, end, -N or @TIME.
        #[arg(long, value_name = "SPEC", allow_hyphen_values = true)]
        before: Spec,
        /// Trim only these partitions.
        #[arg(short, long = "partition", value_name = "N", value_delimiter = ',')]
        partitions: Vec<i32>,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args, Default)]
pub struct Look {
    /// The topics to show [default: all]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// Include internal topics.
    #[arg(long)]
    internal: bool,
    /// Show only topics whose whole name matches REGEX.
    #[arg(long = "match", value_name = "REGEX", value_parser = anchored)]
    matching: Option<Regex>,
    /// Show only partitions with an out-of-sync replica.
    #[arg(long)]
    under_replicated: bool,
    /// Show only partitions without a leader.
    #[arg(long)]
    unavailable: bool,
    /// Show only partitions whose ISR is smaller than min.insync.replicas.
    #[arg(long)]
    under_min_isr: bool,
    /// Show only partitions whose ISR size equals min.insync.replicas.
    #[arg(long)]
    at_min_isr: bool,
    /// Include the start and end offsets.
    #[arg(long)]
    offsets: bool,
    /// Include the size in bytes on the leaders' disks.
    #[arg(long)]
    sizes: bool,
}

#[derive(Args)]
pub struct Shape {
    /// The total number of partitions.
    #[arg(short, long, value_name = "N")]
    partitions: Option<i32>,
    /// The brokers of each partition, with the preferred leader first, for example: 1:2,2:3.
    #[arg(long, value_name = "BROKERS", value_delimiter = ',', value_parser = brokers)]
    replica_assignment: Vec<Brokers>,
    /// A configuration value, such as retention.ms=7d.
    #[arg(short, long = "config", value_name = "KEY=VALUE", value_parser = setting)]
    configs: Vec<(String, String)>,
    /// Have the broker validate the change without applying it.
    #[arg(long)]
    dry_run: bool,
}

type Brokers = Vec<i32>;

fn brokers(text: &str) -> Result<Brokers, std::num::ParseIntError> {
    text.split(':').map(|id| id.trim().parse()).collect()
}

pub(crate) async fn run(verb: Verb, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    match verb {
        Verb::List(look) => look.show(&admin, session, false).await?,
        Verb::Describe(look) => look.show(&admin, session, true).await?,
        Verb::Create { topics, shape, replication_factor, if_not_exists } => {
            let topics = topics.iter().map(|name| {
                let topic = NewTopic::new(name)
                    .partitions(shape.partitions)
                    .replication_factor(replication_factor)
                    .replicas(shape.replica_assignment.clone());
                shape.configs.iter().fold(topic, |topic, (key, value)| topic.config(key, value))
            });
            let verb = if shape.dry_run { "would create" } else { "created" };
            let each = if shape.dry_run {
                admin.dry_run().create_topics(topics).await?
            } else {
                admin.create_topics(topics).await?
            };
            session.report.done(verb, without(each, if_not_exists, ErrorCode::TOPIC_ALREADY_EXISTS));
        }
        Verb::Alter { topic, shape, if_exists } => {
            for topic in without(
                admin.describe_topics([topic]).await?,
                if_exists,
                ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
            )
            .all()?
            .values()
            {
                shape.alter(topic, &admin, session).await?;
            }
        }
        Verb::Delete { topics, matching, if_exists, consent } => {
            let found = Look { topics, matching, ..Look::default() }.topics(&admin).await?;
            let found = session.report.sift(without(found, if_exists, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION));
            session.report.table(
                "plan",
                "topic partitions",
                found.values().filter(|_| !consent.yes).map(|it| row![it.name, it.partitions.len()]),
            );
            if !found.is_empty() && session.may(consent, "delete these topics and all their records")? {
                session.report.done("deleted", admin.delete_topics(found.keys()).await?);
            }
        }
        Verb::Offsets { topics, at: Some(spec) } => {
            let offsets = spec.resolve(&admin, &partitions_of(&admin, &topics).await?).await?;
            session.report.table(
                "offsets",
                "topic partition offset",
                offsets.iter().map(|(at, offset)| row![*at.topic, at.partition, offset]),
            );
        }
        Verb::Offsets { topics, at: None } => {
            let spans = spans(&admin, partitions_of(&admin, &topics).await?, session).await?;
            session.report.table(
                "offsets",
                "topic partition start end",
                spans.iter().map(|(at, (start, end))| row![*at.topic, at.partition, start, end]),
            );
        }
        Verb::Trim { topic, before, partitions, consent } => {
            let partitions = partitions_of(&admin, &[Selection { topic, partitions }]).await?;
            // An offset beyond the end is probably a mistake, and must not be taken to mean all records.
            let before = match before {
                Spec::At(place) => admin.offsets(partitions.clone(), place).await?.all()?,
                Spec::BeforeEnd(_) => before.resolve(&admin, &partitions).await?,
            };
            let spans = spans(&admin, partitions, session).await?;
            if let Some((at, offset)) =
                before.iter().find(|(at, offset)| spans.get(at).is_none_or(|span| span.1 < **offset))
            {
                anyhow::bail!(
                    "nothing was changed: {at} ends before offset {offset}; use -p to select \
                     partitions, or --before end to delete all records"
                );
            }
            session.report.table(
                "plan",
                "topic partition start new_start end",
                spans.iter().map(|(at, (start, end))| row![*at.topic, at.partition, start, before[at], end]),
            );
            if session.may(consent, "delete the records before the new start offsets")? {
                session.report.done("trimmed", admin.delete_records(before).await?);
            }
        }
    }
    Ok(())
}

fn without<T>(mut each: Each<String, T>, is_excused: bool, code: ErrorCode) -> Each<String, T> {
    each.0
        .retain(|_, result| !(is_excused && result.as_ref().is_err_and(|error| error.code() == Some(code))));
    each
}

async fn spans(
    admin: &Admin,
    partitions: Partitions,
    session: &mut Session,
) -> Result<BTreeMap<TopicPartition, (i64, i64)>> {
    let (starts, ends) = tokio::try_join!(
        admin.offsets(partitions.clone(), Position::Beginning),
        admin.offsets(partitions, Position::End)
    )?;
    Ok(session.report.sift(Each(
        starts
            .into_iter()
            .zip(ends)
            .map(|((at, start), (_, end))| (at, start.and_then(|start| Ok((start, end?)))))
            .collect_ordered(),
    )))
}

impl Shape {
    async fn alter(&self, topic: &TopicDescription, admin: &Admin, session: &mut Session) -> Result<()> {
        let count = self.partitions.or(Some(self.replica_assignment.len() as i32).filter(|count| *count > 0));
        // Adding partitions cannot be undone, so the configuration is validated first.
        if count.is_some() && !self.configs.is_empty() {
            admin
                .dry_run()
                .alter_configs(
                    [(
                        ConfigResource::new(ConfigKind::Topic, &topic.name),
                        crate::config::changes(&self.configs),
                    )]
                    .into(),
                )
                .await?
                .all()?;
        }
        if let Some(count) = count {
            let more = [NewPartitions {
                topic: topic.name.clone(),
                count,
                replicas: self.replica_assignment.iter().skip(topic.partitions.len()).cloned().collect(),
            }];
            match self.dry_run {
                true => session
                    .report
                    .done("would add partitions to", admin.dry_run().create_partitions(more).await?),
                false => session.report.done("added partitions to", admin.create_partitions(more).await?),
            }
        }
        match (count, &self.configs[..]) {
            (None, []) => Err(crate::exit::wrong_use("specify what to alter with --partitions or --config")),
            (_, []) => Ok(()),
            (_, configs) => {
                crate::config::set(
                    ConfigResource::new(ConfigKind::Topic, &topic.name),
                    configs,
                    self.dry_run,
                    admin,
                    session,
                )
                .await
            }
        }
    }
}

impl Look {
    async fn topics(&self, admin: &Admin) -> Result<Each<String, TopicDescription>> {
        let mut found = admin.describe_topics(&self.topics).await?;
        if self.topics.is_empty() {
            // Health filters include internal topics, because problems there matter just as much.
            let all = admin
                .list_topics()
                .await?
                .into_iter()
                .filter(|(_, it)| self.internal || self.seeks_trouble() || !it.is_internal);
            found.0.extend(all.map(|(name, it)| (name, Ok(it))));
        }
        found.0.retain(|name, _| self.matching.as_ref().is_none_or(|pattern| pattern.is_match(name)));
        Ok(found)
    }

    fn seeks_trouble(&self) -> bool {
        self.under_replicated || self.unavailable || self.under_min_isr || self.at_min_isr
    }

    fn shows(&self, it: &PartitionDescription, isr_min: usize) -> bool {
        !self.seeks_trouble()
            || self.under_replicated && it.isr.len() < it.replicas.len()
            || (self.unavailable || self.under_min_isr) && it.leader.is_none()
            || self.under_min_isr && it.isr.len() < isr_min
            || self.at_min_isr && it.isr.len() == isr_min
    }

    async fn show(&self, admin: &Admin, session: &mut Session, is_detailed: bool) -> Result<()> {
        let topics = session.report.sift(self.topics(admin).await?);
        let resource = |name| ConfigResource::new(ConfigKind::Topic, name);
        let configs = admin
            .describe_configs(
                topics.keys().filter(|_| is_detailed || self.under_min_isr || self.at_min_isr).map(resource),
            )
            .await?;
        // A user who may describe a topic but not its configuration still gets the rest of the output.
        let configs = if self.under_min_isr || self.at_min_isr {
            session.report.sift(configs)
        } else {
            configs.successes()
        };
        let led = topics
            .values()
            .filter(|_| self.offsets)
            .flat_map(|it| it.topic_partitions().zip(&it.partitions))
            .filter(|(_, it)| it.leader.is_some());
        let spans = spans(admin, led.map(|(at, _)| at).collect_ordered(), session).await?;
        let dirs =
            if self.sizes { session.report.sift(admin.describe_log_dirs().await?) } else { BTreeMap::new() };
        let size = |at: &TopicPartition, leader: Option<i32>| {
            dirs.get(&leader?)?.iter().filter_map(|dir| dir.replicas.get(at)).map(|it| it.size_bytes).max()
        };
        let mut topic_rows = Vec::new();
        let mut partition_rows = Vec::new();
        for (name, topic) in &topics {
            let config = configs.get(&resource(name));
            let isr_min = config
                .and_then(|it| it.get("min.insync.replicas")?.value.as_ref()?.parse().ok())
                .unwrap_or(1);
            let before = partition_rows.len();
            let mut records = 0_i64;
            let mut size_bytes = 0_i64;
            for (at, it) in
                topic.topic_partitions().zip(&topic.partitions).filter(|(_, it)| self.shows(it, isr_min))
            {
                let span = spans.get(&at);
                let size = size(&at, it.leader);
                records += span.map_or(0, |span| span.1 - span.0);
                size_bytes += size.unwrap_or(0);
                partition_rows.push(self.chosen(
                    row![name, it.partition, it.leader, it.replicas, it.isr],
                    row![span.map(|it| it.0), span.map(|it| it.1)],
                    row![size],
                ));
            }
            let own: BTreeMap<_, _> = config
                .into_iter()
                .flatten()
                .filter(|(_, it)| it.source == ConfigSource::Topic)
                .map(|(key, it)| (key, &it.value))
                .collect_ordered();
            let mut cells = self.chosen(
                row![name, topic.partitions.len(), topic.partitions.first().map(|it| it.replicas.len())],
                row![records],
                row![size_bytes],
            );
            cells.extend(row![topic.id, own].into_iter().filter(|_| is_detailed));
            topic_rows.extend((partition_rows.len() > before).then_some(cells));
        }
        let columns =
            |always, offsets| self.chosen(vec![always], vec![offsets], vec!["size_bytes"]).join(" ");
        session.report.table(
            "topics",
            &(columns("topic partitions replicas", "offsets") + if is_detailed { " id configs" } else { "" }),
            topic_rows,
        );
        if is_detailed {
            session.report.table(
                "partitions",
                &columns("topic partition leader replicas isr", "start end"),
                partition_rows,
            );
        }
        Ok(())
    }

    fn chosen<T>(&self, always: Vec<T>, of_offsets: Vec<T>, of_sizes: Vec<T>) -> Vec<T> {
        [(true, always), (self.offsets, of_offsets), (self.sizes, of_sizes)]
            .into_iter()
            .filter(|it| it.0)
            .flat_map(|it| it.1)
            .collect()
    }
}
