//! `klamm topic`.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use klamm_admin::risks;
use klamm_admin::settings::DESCRIBED_MAX;
use klamm_admin::topics::{Roles, is_internal};
use klamm_client::admin::{
    AdminResults, ConfigEntry, ConfigKind, ConfigResource, ConfigSource, LogDir, NewPartitions,
    PartitionDescription, ReplicaSize, TopicDescription,
};
use klamm_client::{Admin, ErrorCode, NewTopic, Partitions, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use regex::Regex;

use crate::config;
use crate::operations::mover::MoveOptions;
use crate::operations::placement::set_replication_factor;
use crate::scheduled::{self, ListPending};
use crate::support::exit::usage_error;
use crate::support::report::row;
use crate::support::session::{Consent, Selection, Session, anchored, partitions_of, setting};
use crate::support::spec::OffsetSpec;

/// The options of `alter` that cannot be combined with a change of the replication factor.
const SETTINGS: [&str; 3] = ["partitions", "replica_assignment", "configs"];

/// The inherited settings that the output depends on. Keeping all of them would take 25 KiB for each topic.
const SHOWN_DEFAULTS: [&str; 2] = ["min.insync.replicas", "remote.storage.enable"];

#[derive(Subcommand)]
pub enum TopicCommand {
    /// List topics, one per line.
    List(ListArgs),
    /// Show topics with their configuration and partitions.
    Describe(ListArgs),
    /// Create topics.
    Create {
        #[arg(value_name = "TOPIC", required = true)]
        topics: Vec<String>,
        #[command(flatten)]
        shape: TopicSettings,
        /// The number of replicas of each partition [default: the broker's default]
        #[arg(short, long, value_name = "N", conflicts_with = "replica_assignment")]
        replication_factor: Option<i16>,
        /// Succeed even if a topic already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Add partitions, or change the configuration or the replication factor.
    #[command(mut_group("MoveOptions", |group| group.requires("replication_factor").conflicts_with_all(SETTINGS)))]
    Alter {
        topic: String,
        /// Add or drop replicas until each partition has this many. Run it again to resume.
        #[arg(short, long, value_name = "N", conflicts_with_all = SETTINGS)]
        replication_factor: Option<NonZeroUsize>,
        #[command(flatten)]
        moves: MoveOptions,
        /// Skip the confirmation prompt.
        #[arg(short, long, conflicts_with = "dry_run")]
        yes: bool,
        #[command(flatten)]
        shape: TopicSettings,
        /// Succeed even if the topic does not exist.
        #[arg(long)]
        if_exists: bool,
    },
    /// Delete topics and all their records.
    Delete {
        #[arg(value_name = "TOPIC", required_unless_present = "matching")]
        topics: Vec<String>,
        /// Delete all topics whose whole name matches REGEX, except internal topics and those of the schema registry and of Connect.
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
        at: Option<OffsetSpec>,
    },
    /// List the scheduled records that have not been delivered yet.
    Scheduled(ListPending),
    /// Delete the records before a position.
    Trim {
        topic: String,
        /// The first record to keep: an offset, end, -N or @TIME.
        #[arg(long, value_name = "SPEC", allow_hyphen_values = true)]
        before: OffsetSpec,
        /// Trim only these partitions.
        #[arg(short, long = "partition", value_name = "N", value_delimiter = ',')]
        partitions: Vec<i32>,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args, Default)]
pub struct ListArgs {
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
pub struct TopicSettings {
    /// The total number of partitions.
    #[arg(short, long, value_name = "N")]
    partitions: Option<i32>,
    /// The brokers of each partition, with the preferred leader first, for example: 1:2,2:3.
    #[arg(long, value_name = "BROKERS", value_delimiter = ',', value_parser = brokers)]
    replica_assignment: Vec<Brokers>,
    /// A configuration value, such as retention.ms=7d or retention.bytes=1.5GiB.
    #[arg(short, long = "config", value_name = "KEY=VALUE", value_parser = setting)]
    configs: Vec<(String, String)>,
    /// Have the broker validate the change without applying it.
    #[arg(long)]
    dry_run: bool,
}

/// How much is shown about each topic.
#[derive(Clone, Copy, PartialEq)]
enum View {
    List,
    /// With its configuration and its partitions.
    Detailed,
}

/// What the cluster reports about topics beside their metadata. A part is empty unless the output needs it.
struct Details {
    configs: BTreeMap<ConfigResource, BTreeMap<String, ConfigEntry>>,
    offset_ranges: BTreeMap<TopicPartition, (i64, i64)>,
    dirs: BTreeMap<i32, Vec<LogDir>>,
}

impl Details {
    fn config(&self, topic: &str) -> Option<&BTreeMap<String, ConfigEntry>> {
        self.configs.get(&ConfigResource::new(ConfigKind::Topic, topic))
    }

    fn min_isr(&self, topic: &str) -> Option<usize> {
        self.config(topic)?.get("min.insync.replicas")?.value.as_ref()?.parse().ok()
    }

    fn overrides(&self, topic: &str) -> BTreeMap<&String, &Option<String>> {
        let entries = self.config(topic).into_iter().flatten();
        let own = entries.filter(|(_, entry)| entry.source == ConfigSource::Topic);
        own.map(|(key, entry)| (key, &entry.value)).collect_ordered()
    }

    fn replica(&self, name: &TopicPartition, broker: i32) -> Option<&ReplicaSize> {
        let copies = self.dirs.get(&broker)?.iter().filter_map(|dir| dir.replicas.get(name));
        copies.max_by_key(|replica| replica.size_bytes)
    }
}

type Brokers = Vec<i32>;

fn brokers(text: &str) -> Result<Brokers, std::num::ParseIntError> {
    text.split(':').map(|id| id.trim().parse()).collect()
}

pub(crate) async fn run(command: TopicCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    match command {
        TopicCommand::List(args) => args.show(View::List, &admin, session).await?,
        TopicCommand::Describe(args) => {
            let names = args.topics.clone();
            args.show(View::Detailed, &admin, session).await?;
            scheduled::show(&Vec::from_iter(names.iter().map(String::as_str)), &admin, session).await?;
        }
        TopicCommand::Create { topics, shape, replication_factor, if_not_exists } => {
            if shape.partitions.is_some() && !shape.replica_assignment.is_empty() {
                return Err(usage_error(
                    "--replica-assignment gives the number of partitions; omit --partitions",
                ));
            }
            let topics = topics.iter().map(|name| {
                let topic = NewTopic::new(name)
                    .partitions(shape.partitions)
                    .replication_factor(replication_factor)
                    .replicas(shape.replica_assignment.clone());
                shape.configs.iter().fold(topic, |topic, (key, value)| topic.config(key, value))
            });

            let verb = if shape.dry_run { "would create" } else { "created" };
            let results = if shape.dry_run {
                admin.dry_run().create_topics(topics).await?
            } else {
                admin.create_topics(topics).await?
            };
            session
                .report
                .done(verb, ignoring_error(results, if_not_exists, ErrorCode::TOPIC_ALREADY_EXISTS));
        }
        TopicCommand::Alter { topic, replication_factor, moves, yes, shape, if_exists } => {
            let described = admin.describe_topics([topic]).await?;
            let existing =
                ignoring_error(described, if_exists, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION).all()?;
            for topic in existing.values() {
                let consent = Consent { yes, dry_run: shape.dry_run };
                match replication_factor {
                    Some(factor) => {
                        let change =
                            set_replication_factor(&topic.name, factor, &moves, consent, &admin, session);
                        Box::pin(change).await?
                    }
                    None => shape.alter(topic, consent, &admin, session).await?,
                }
            }
        }
        TopicCommand::Delete { topics, matching, if_exists, consent } => {
            let selection = ListArgs { topics, matching, ..ListArgs::default() };
            delete(&selection, if_exists, consent, &admin, session).await?
        }
        TopicCommand::Offsets { topics, at } => show_offsets(&topics, at, &admin, session).await?,
        TopicCommand::Scheduled(args) => args.run(&admin, session).await?,
        TopicCommand::Trim { topic, before, partitions, consent } => {
            trim(Selection { topic, partitions }, before, consent, &admin, session).await?
        }
    }
    Ok(())
}

async fn delete(
    selection: &ListArgs,
    if_exists: bool,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let selected =
        ignoring_error(selection.topics(admin).await?, if_exists, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
    let mut selected = session.report.keep_successes(selected);

    let roles = Roles::fetch(admin).await;
    selected.retain(|name, _| {
        let is_skipped = selection.matching.is_some() && roles.of(name).is_some();
        if let Some(concern) = risks::of_deletion(&roles, name) {
            let note = if is_skipped { "; it is kept, unless you delete it by its name" } else { "" };
            tracing::warn!("{concern}{note}");
        }
        !is_skipped
    });

    let rows =
        selected.values().filter(|_| !consent.yes).map(|topic| row![topic.name, topic.partitions.len()]);
    session.report.table("plan", "topic partitions", rows);
    scheduled::warn_before_deletion(&Vec::from_iter(selected.keys().map(String::as_str)), admin).await;
    if !selected.is_empty() && session.confirm(consent, "delete these topics and all their records")? {
        session.report.done("deleted", admin.delete_topics(selected.keys()).await?);
    }
    Ok(())
}

async fn show_offsets(
    topics: &[Selection],
    at: Option<OffsetSpec>,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let partitions = partitions_of(admin, topics).await?;
    if let Some(spec) = at {
        let offsets = spec.resolve(admin, &partitions).await?;
        let rows = offsets.iter().map(|(name, offset)| row![*name.topic, name.partition, offset]);
        session.report.table("offsets", "topic partition offset", rows);
    } else {
        let ranges = offset_ranges(admin, partitions, session).await?;
        let rows = ranges.iter().map(|(name, (start, end))| row![*name.topic, name.partition, start, end]);
        session.report.table("offsets", "topic partition start end", rows);
    }
    Ok(())
}

async fn trim(
    selection: Selection,
    before: OffsetSpec,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let partitions = partitions_of(admin, std::slice::from_ref(&selection)).await?;

    let resource = ConfigResource::new(ConfigKind::Topic, &selection.topic);
    let entries =
        admin.describe_config_keys(vec![resource], &["cleanup.policy"]).await?.one().unwrap_or_default();
    if entries.values().filter_map(|entry| entry.value.as_deref()).any(|policy| policy.trim() == "compact") {
        anyhow::bail!(
            "{} is compacted, so it cannot be trimmed; delete keys with tombstones, or first set cleanup.policy=compact,delete",
            selection.topic
        );
    }

    // An offset beyond the end is probably a mistake, and must not be taken to mean all records.
    let before = match before {
        OffsetSpec::At(position) => admin.offsets(partitions.clone(), position).await?.all()?,
        OffsetSpec::BeforeEnd(_) => before.resolve(admin, &partitions).await?,
    };
    let offset_ranges = offset_ranges(admin, partitions, session).await?;
    if let Some((topic_partition, offset)) = before.iter().find(|(topic_partition, offset)| {
        offset_ranges.get(topic_partition).is_none_or(|(_, end)| *end < **offset)
    }) {
        anyhow::bail!(
            "nothing was changed: {topic_partition} ends before offset {offset}; use -p to select \
             partitions, or --before end to delete all records"
        );
    }

    session.report.table(
        "plan",
        "topic partition start new_start end",
        offset_ranges.iter().map(|(topic_partition, (start, end))| {
            row![*topic_partition.topic, topic_partition.partition, start, before[topic_partition], end]
        }),
    );
    if let Some(concern) = risks::of_deletion(&Roles::fetch(admin).await, &selection.topic) {
        tracing::warn!("{concern}");
    }
    scheduled::warn_before_trim(&selection.topic, &before, admin).await;
    if session.confirm(consent, "delete the records before the new start offsets")? {
        session.report.done("trimmed", admin.delete_records(before).await?);
    }
    Ok(())
}

fn ignoring_error<T>(
    mut results: AdminResults<String, T>,
    is_ignored: bool,
    code: ErrorCode,
) -> AdminResults<String, T> {
    results
        .0
        .retain(|_, result| !(is_ignored && result.as_ref().is_err_and(|error| error.code() == Some(code))));
    results
}

async fn offset_ranges(
    admin: &Admin,
    partitions: Partitions,
    session: &mut Session,
) -> Result<BTreeMap<TopicPartition, (i64, i64)>> {
    let (starts, ends) = tokio::try_join!(
        admin.offsets(partitions.clone(), Position::Beginning),
        admin.offsets(partitions, Position::End)
    )?;
    Ok(session.report.keep_successes(AdminResults(
        starts
            .into_iter()
            .zip(ends)
            .map(|((topic_partition, start), (_, end))| {
                (topic_partition, start.and_then(|start| Ok((start, end?))))
            })
            .collect_ordered(),
    )))
}

impl TopicSettings {
    async fn alter(
        &self,
        topic: &TopicDescription,
        consent: Consent,
        admin: &Admin,
        session: &mut Session,
    ) -> Result<()> {
        let resource = ConfigResource::new(ConfigKind::Topic, &topic.name);
        let changes = config::changes(&self.configs);
        let count = self.partitions.or(Some(self.replica_assignment.len() as i32).filter(|count| *count > 0));
        if count.is_none() && changes.is_empty() {
            return Err(usage_error(
                "specify what to alter with --partitions, --config or --replication-factor",
            ));
        }

        // Adding partitions cannot be undone, so the configuration is validated first.
        let mut concerns = Vec::new();
        if !changes.is_empty() {
            match config::validate(&resource, &changes, admin).await {
                Ok(()) => concerns = risks::of_settings(admin, &resource, &changes).await,
                Err(error) if count.is_some() => return Err(error),
                Err(_) => {}
            }
        }
        if count > Some(topic.partitions.len() as i32) {
            let concern = risks::of_more_partitions(&Roles::fetch(admin).await, &topic.name);
            concerns.push(concern.with_context(|| topic.name.clone())?);
        }
        config::confirm(&resource, &changes, &concerns, consent, admin, session).await?;

        if let Some(count) = count {
            let new_partitions = [NewPartitions {
                topic: topic.name.clone(),
                count,
                replicas: self.replica_assignment.iter().skip(topic.partitions.len()).cloned().collect(),
            }];
            match self.dry_run {
                true => session.report.done(
                    "would add partitions to",
                    admin.dry_run().create_partitions(new_partitions).await?,
                ),
                false => {
                    session.report.done("added partitions to", admin.create_partitions(new_partitions).await?)
                }
            }
        }
        if !changes.is_empty() {
            config::apply(resource, changes, self.dry_run, admin, session).await?;
        }
        Ok(())
    }
}

impl ListArgs {
    async fn topics(&self, admin: &Admin) -> Result<AdminResults<String, TopicDescription>> {
        let mut results = admin.describe_topics(&self.topics).await?;
        if self.topics.is_empty() {
            // Health filters include internal topics, because problems there matter just as much.
            let listed = admin
                .list_topics()
                .await?
                .into_iter()
                .filter(|(_, topic)| self.internal || self.has_health_filter() || !is_internal(topic));
            results.0.extend(listed.map(|(name, topic)| (name, Ok(topic))));
        }
        results.0.retain(|name, _| self.matching.as_ref().is_none_or(|pattern| pattern.is_match(name)));
        Ok(results)
    }

    fn has_health_filter(&self) -> bool {
        self.under_replicated || self.unavailable || self.under_min_isr || self.at_min_isr
    }

    fn shows(&self, partition: &PartitionDescription, isr_min: usize) -> bool {
        !self.has_health_filter()
            || self.under_replicated && partition.isr.len() < partition.replicas.len()
            || (self.unavailable || self.under_min_isr) && partition.leader.is_none()
            || self.under_min_isr && partition.isr.len() < isr_min
            || self.at_min_isr && partition.isr.len() == isr_min
    }

    async fn details(
        &self,
        topics: &BTreeMap<String, TopicDescription>,
        view: View,
        admin: &Admin,
        session: &mut Session,
    ) -> Result<Details> {
        let needs_min_isr = self.under_min_isr || self.at_min_isr;
        let names = topics.keys().filter(|_| view == View::Detailed || needs_min_isr);
        let resources = Vec::from_iter(names.map(|name| ConfigResource::new(ConfigKind::Topic, name)));
        let mut configs = BTreeMap::new();
        for chunk in resources.chunks(DESCRIBED_MAX) {
            let described = admin.describe_configs(chunk.to_vec()).await?;
            // A user who may describe a topic but not its configuration still gets the rest of the output.
            let described =
                if needs_min_isr { session.report.keep_successes(described) } else { described.successes() };
            for (resource, mut entries) in described {
                entries.retain(|key, entry| {
                    entry.source == ConfigSource::Topic || SHOWN_DEFAULTS.contains(&&**key)
                });
                configs.insert(resource, entries);
            }
        }

        let wanted = topics.values().filter(|_| self.offsets).flat_map(TopicDescription::topic_partitions);
        let led = session.without_leaderless(wanted.collect_ordered(), topics);
        let offset_ranges = offset_ranges(admin, led, session).await?;

        let mut tiering =
            configs.values().filter_map(|config| config.get("remote.storage.enable")?.value.as_deref());
        let dirs = if self.sizes {
            session.report.keep_successes(admin.describe_log_dirs().await?)
        } else if tiering.any(|value| value == "true") {
            // A user who may not describe the cluster still gets the rest of the output.
            admin.describe_log_dirs().await.map(AdminResults::successes).unwrap_or_default()
        } else {
            BTreeMap::new()
        };
        Ok(Details { configs, offset_ranges, dirs })
    }

    async fn show(&self, view: View, admin: &Admin, session: &mut Session) -> Result<()> {
        let topics = session.report.keep_successes(self.topics(admin).await?);
        let details = self.details(&topics, view, admin, session).await?;
        let is_detailed = view == View::Detailed;

        let mut topic_rows = Vec::new();
        let mut partition_rows = Vec::new();
        let mut tiered_rows = Vec::new();
        for (name, topic) in &topics {
            let isr_min = details.min_isr(name).unwrap_or(1);

            let rows_before = partition_rows.len();
            let mut records = Some(0_i64);
            let mut size_bytes = 0_i64;
            for (topic_partition, partition) in topic
                .topic_partitions()
                .zip(&topic.partitions)
                .filter(|(_, partition)| self.shows(partition, isr_min))
            {
                let range = details.offset_ranges.get(&topic_partition);
                let replica = partition.leader.and_then(|leader| details.replica(&topic_partition, leader));
                let size = replica.map(|replica| replica.size_bytes);
                if let Some(tiered) = replica.filter(|replica| is_detailed && replica.remote_bytes.is_some())
                {
                    tiered_rows.push(row![
                        name,
                        partition.partition,
                        size,
                        tiered.remote_bytes,
                        tiered.copy_lag_bytes
                    ]);
                }

                records = records.zip(range).map(|(sum, (start, end))| sum + end - start);
                size_bytes += size.unwrap_or(0);
                partition_rows.push(self.select_columns(
                    row![name, partition.partition, partition.leader, partition.replicas, partition.isr],
                    row![range.map(|(start, _)| start), range.map(|(_, end)| end)],
                    row![size],
                ));
            }

            let replica_count = topic.partitions.first().map(|partition| partition.replicas.len());
            let mut cells = self.select_columns(
                row![name, topic.partitions.len(), replica_count],
                row![records],
                row![size_bytes],
            );
            if is_detailed {
                cells.extend(row![topic.id, details.overrides(name)]);
            }
            if partition_rows.len() > rows_before {
                topic_rows.push(cells);
            }
        }

        let columns =
            |always, offsets| self.select_columns(vec![always], vec![offsets], vec!["size_bytes"]).join(" ");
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
        if !tiered_rows.is_empty() {
            session.report.table(
                "tiered",
                "topic partition local_bytes remote_bytes copy_lag_bytes",
                tiered_rows,
            );
        }
        Ok(())
    }

    fn select_columns<T>(&self, always: Vec<T>, offset_columns: Vec<T>, size_columns: Vec<T>) -> Vec<T> {
        [(true, always), (self.offsets, offset_columns), (self.sizes, size_columns)]
            .into_iter()
            .filter(|(is_shown, _)| *is_shown)
            .flat_map(|(_, columns)| columns)
            .collect()
    }
}
