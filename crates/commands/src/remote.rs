//! `klamm remote check`: tests access to the remote store, and compares its objects with `__remote_log_metadata`.
//!
//! Brokers keep working meanwhile, so the metadata is read before and after the listing. An object is missing only if
//! both views need it, and an orphan only if neither knows it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use futures_util::{StreamExt, stream};
use klamm_client::admin::{ConfigKind, ConfigResource, ConfigSource};
use klamm_client::{Admin, ErrorCode, Position, TopicPartition};
use klamm_objects::{ObjectInfo, ObjectStore, StoreConfig, StoreError};
use klamm_protocol::ids::{Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;
use klamm_tiering::{
    Catalog, Event, MANIFEST_BYTES_MAX, Manifest, ObjectKeys, PartitionCatalog, PartitionId, RemoteSegment,
    SegmentState, parse_key,
};

use crate::report::row;
use crate::session::{Consent, Options, Session};

/// Younger orphans are kept, in case this command's view of the metadata is out of date.
const ORPHAN_AGE_MS_MIN: i64 = 24 * 60 * 60 * 1000;
/// How many segments are examined at once.
const CONCURRENT_SEGMENTS: usize = 16;

const EXAMPLES: &str = "\
Examples:
  klamm remote check                                 use the store that the brokers report
  klamm remote check --config server.properties      use the store and the keys in a broker's file
  klamm remote check --remove-orphans                also delete objects that no segment needs

The exit code is 1 if the store cannot be used, or if an object is missing or damaged.";

/// Opens the store that a `server.properties` file and further `key=value` settings describe.
pub type StoreOpener = fn(Option<&Path>, &[String]) -> Result<(StoreConfig, Arc<dyn ObjectStore>)>;

/// The arguments of `klamm remote`.
#[derive(Args)]
pub struct RemoteCommand {
    #[command(subcommand)]
    command: Verb,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Verb {
    /// Test the store with a small object, and find missing, damaged and orphaned objects.
    #[command(after_help = EXAMPLES)]
    Check(Check),
}

#[derive(Args)]
struct Check {
    /// A broker's server.properties. Without it, a broker reports the store, and the keys come from the environment.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Delete the orphans that are older than a day.
    #[arg(long)]
    remove_orphans: bool,
    #[command(flatten)]
    consent: Consent,
}

/// The part of the metadata topic that has been read.
#[derive(Default)]
struct Metadata {
    catalog: Catalog,
    positions: BTreeMap<TopicPartition, i64>,
    /// Whether records were deleted from the topic or cannot be decoded.
    is_incomplete: bool,
}

impl RemoteCommand {
    /// Runs the command, prints any error, and returns the exit code.
    #[must_use]
    pub fn run(self, open: StoreOpener) -> ExitCode {
        let Verb::Check(check) = self.command;
        Session::run(self.options, check, async |check, session| run(check, open, session).await)
    }
}

async fn run(check: Check, open: StoreOpener, session: &mut Session) -> Result<()> {
    let settings =
        if check.config.is_some() { Vec::new() } else { broker_settings(&session.admin().await?).await? };
    let (config, store) = open(check.config.as_deref(), &settings)?;
    let owner = format!("check-{}", std::process::id());
    klamm_objects::probe(&*store, &config.prefix, &owner)
        .await
        .with_context(|| format!("cannot use {config}"))?;
    let admin =
        session.admin().await.with_context(|| format!("{config} works, but its objects were not checked"))?;

    let tiered = tiered_partitions(&admin).await?;
    let local_starts = local_starts(&admin, tiered.keys().cloned()).await?;
    let mut metadata = Metadata::default();
    metadata.catch_up(&admin).await?;
    let before = metadata.catalog.clone();
    let objects = store.list(&config.prefix).await.with_context(|| format!("cannot list {config}"))?;
    let sizes: BTreeMap<&str, u64> = objects.iter().map(|it| (&*it.key, it.size_bytes)).collect_ordered();
    let segments =
        before.partitions().flat_map(|it| it.finished_from(Offset(0)).map(|segment| (it.id(), segment)));
    let examinations = stream::iter(segments).map(async |(partition, segment)| {
        let keys = ObjectKeys::new(&config.prefix, partition, segment);
        (partition, segment, find_damage(&*store, &sizes, keys, segment.size_bytes).await)
    });
    let examined: Vec<_> = examinations.buffered(CONCURRENT_SEGMENTS).collect().await;
    metadata.catch_up(&admin).await?;

    let segment_count = examined.len();
    let damaged: BTreeSet<Uuid> = examined
        .iter()
        .filter(|(.., damage)| !matches!(damage, Ok(None)))
        .map(|(_, it, _)| it.id)
        .collect_ordered();
    let mut findings = Vec::new();
    let mut replaced = Vec::new();
    for (partition, segment, damage) in examined {
        let catalog = metadata.catalog.partition(partition);
        if catalog.state(segment.id) == Some(SegmentState::CopyFinished)
            && let Some((key, problem)) = damage?
        {
            // An earlier copy may have records that an unclean election has discarded.
            let is_replacement =
                |it: &RemoteSegment| it.started_at >= segment.started_at && !damaged.contains(&it.id);
            match first_hole(&catalog, segment.offsets.clone(), is_replacement) {
                Some(_) => findings.push(row![key, problem]),
                None => replaced.push(row![key, format!("{problem}, but its records were copied again")]),
            }
        }
    }
    for (name, log_start) in admin.offsets(tiered.keys().cloned(), Position::Beginning).await?.all()? {
        if let Some(offset) = first_hole(
            &metadata.catalog.partition(&tiered[&name]),
            Offset(log_start)..Offset(local_starts[&name]),
            |_| true,
        ) {
            findings
                .push(row![name.to_string(), format!("the metadata has no segment with offset {offset}")]);
        }
    }
    let damaged_count = findings.len();
    findings.extend(replaced);
    let (orphans, foreign_count) = find_orphans(&objects, [&before, &metadata.catalog]);
    findings.extend(orphans.iter().map(|orphan| row![orphan.key, "orphan"]));
    let size_bytes: u64 = sizes.values().sum();
    let summary = row![
        config.to_string(),
        segment_count,
        objects.len(),
        size_bytes,
        damaged_count,
        orphans.len(),
        foreign_count
    ];
    session.report.table("store", "url segments objects size_bytes damaged orphans foreign", [summary]);
    if !findings.is_empty() || session.report.is_json {
        session.report.table("findings", "object finding", findings);
    }
    ensure!(
        damaged_count == 0,
        "{damaged_count} segment(s) cannot be read; check that this is the brokers' store, and restore the objects"
    );
    if check.remove_orphans {
        ensure!(
            !metadata.is_incomplete,
            "{REMOTE_LOG_METADATA_TOPIC} has deleted or unreadable records, so the orphans may be needed"
        );
        remove_orphans(&*store, orphans, check.consent, session).await?;
    }
    Ok(())
}

/// Returns each partition's first offset on its leader's disk.
pub(crate) async fn local_starts(
    admin: &Admin,
    partitions: impl IntoIterator<Item = TopicPartition>,
) -> Result<BTreeMap<TopicPartition, i64>> {
    /// The special timestamp of ListOffsets.
    const EARLIEST_LOCAL: i64 = -4;
    let queries = partitions.into_iter().map(|partition| (partition, EARLIEST_LOCAL)).collect_ordered();
    let listed = admin.offsets_for_times(queries).await?.all()?;
    Ok(listed
        .into_iter()
        .map(|(partition, found)| (partition, found.map_or(0, |it| it.offset)))
        .collect_ordered())
}

async fn tiered_partitions(admin: &Admin) -> Result<BTreeMap<TopicPartition, PartitionId>> {
    const ENABLE: &str = "remote.storage.enable";
    let topics = admin.list_topics().await?;
    let resource = |name: &String| ConfigResource::new(ConfigKind::Topic, name);
    let configs =
        admin.describe_config_keys(topics.keys().map(resource).collect(), &[ENABLE]).await?.successes();
    let is_tiered = |name: &String| {
        configs.get(&resource(name)).and_then(|it| it.get(ENABLE)?.value.as_deref()) == Some("true")
    };
    let mut partitions = BTreeMap::new();
    for topic in topics.values().filter(|topic| is_tiered(&topic.name)) {
        let topic_id = TopicId(Uuid::parse(&topic.id)?);
        for name in topic.topic_partitions() {
            let id = PartitionId {
                topic: topic.name.as_str().into(),
                topic_id,
                index: PartitionIndex(name.partition),
            };
            partitions.insert(name, id);
        }
    }
    Ok(partitions)
}

fn first_hole(
    catalog: &PartitionCatalog,
    mut offsets: Range<Offset>,
    is_usable: impl Fn(&RemoteSegment) -> bool,
) -> Option<Offset> {
    while !offsets.is_empty() {
        match catalog
            .finished_from(offsets.start)
            .find(|segment| segment.offsets.start <= offsets.start && is_usable(segment))
        {
            Some(segment) => offsets.start = segment.offsets.end,
            None => return Some(offsets.start),
        }
    }
    None
}

async fn broker_settings(admin: &Admin) -> Result<Vec<String>> {
    let broker = admin.describe_cluster().await?.brokers.first().context("the cluster has no broker")?.id;
    let entries = admin.describe_configs([ConfigResource::new(ConfigKind::Broker, broker)]).await?.one()?;
    let own = entries
        .into_iter()
        .filter(|(key, it)| key.starts_with("klamm.remote.storage.") && it.source != ConfigSource::Default);
    // Whether to use this machine's role is not for a broker to decide.
    let own = own.filter(|(key, _)| !key.ends_with(".credentials"));
    let settings = Vec::from_iter(own.filter_map(|(key, entry)| Some(format!("{key}={}", entry.value?))));
    ensure!(
        !settings.is_empty(),
        "broker {broker} does not report klamm.remote.storage.url; pass its server.properties with --config"
    );
    Ok(settings)
}

/// Returns the key and the problem of the segment's first unusable object. This checks sizes, and does not read records.
async fn find_damage(
    store: &dyn ObjectStore,
    sizes: &BTreeMap<&str, u64>,
    keys: ObjectKeys,
    segment_bytes: u32,
) -> Result<Option<(String, String)>> {
    let manifest = match store.get(&keys.manifest, 0..MANIFEST_BYTES_MAX).await {
        Err(StoreError::Missing) => return Ok(Some((keys.manifest, "missing".to_owned()))),
        bytes => match Manifest::parse(&bytes?, segment_bytes) {
            Ok(manifest) => manifest,
            Err(error) => return Ok(Some((keys.manifest, error.to_string()))),
        },
    };
    for (key, expected) in [(keys.log, manifest.log_bytes()), (keys.indexes, manifest.indexes_bytes())] {
        let problem = match sizes.get(&*key) {
            Some(size) if *size == expected => continue,
            Some(size) => format!("has {size} bytes instead of {expected}"),
            // Kafka's plugin may have written the segment under an earlier prefix, which was not listed.
            None => match store.get(&key, 0..1).await {
                Ok(_) => continue,
                Err(StoreError::Missing) => "missing".to_owned(),
                Err(error) => return Err(error.into()),
            },
        };
        return Ok(Some((key, problem)));
    }
    Ok(None)
}

/// Returns the unknown segments' objects of topics that this cluster has tiered, and the number of all other unknown
/// objects. Those may belong to another cluster or application.
fn find_orphans<'a>(objects: &'a [ObjectInfo], catalogs: [&Catalog; 2]) -> (Vec<&'a ObjectInfo>, usize) {
    let partitions = || catalogs.into_iter().flat_map(Catalog::partitions);
    let topics: BTreeSet<_> = partitions().map(|it| it.id().topic_id).collect_ordered();
    let segments: BTreeSet<_> = partitions().flat_map(|it| it.segments()).map(|it| it.id).collect_ordered();
    let mut orphans = Vec::new();
    let mut foreign_count = 0;
    for object in objects {
        match parse_key(&object.key) {
            Some((_, segment)) if segments.contains(&segment) => {}
            Some((topic, _)) if topics.contains(&topic) => orphans.push(object),
            _ => foreign_count += 1,
        }
    }
    (orphans, foreign_count)
}

async fn remove_orphans(
    store: &dyn ObjectStore,
    mut orphans: Vec<&ObjectInfo>,
    consent: Consent,
    session: &mut Session,
) -> Result<()> {
    let newest_ms = jiff::Timestamp::now().as_millisecond() - ORPHAN_AGE_MS_MIN;
    orphans.retain(|orphan| orphan.modified_at.0 <= newest_ms);
    if orphans.is_empty() {
        session.hint("no orphan is older than a day");
    } else if session.confirm(consent, &format!("delete {} orphan(s) older than a day", orphans.len()))? {
        for orphan in &orphans {
            store.delete(&orphan.key).await.with_context(|| format!("cannot delete {}", orphan.key))?;
        }
        session.report.table("deleted", "deleted", orphans.iter().map(|orphan| row![orphan.key]));
    }
    Ok(())
}

impl Metadata {
    async fn catch_up(&mut self, admin: &Admin) -> Result<()> {
        let topic = match admin.describe_topics([REMOTE_LOG_METADATA_TOPIC]).await?.one() {
            Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => return Ok(()),
            topic => topic?,
        };
        let starts = admin.offsets(topic.topic_partitions(), Position::Beginning).await?.all()?;
        for (partition, end) in admin.offsets(topic.topic_partitions(), Position::End).await?.all()? {
            self.is_incomplete |= starts[&partition] > 0;
            let position = self.positions.entry(partition.clone()).or_insert(starts[&partition]);
            while *position < end {
                let (records, next) = admin.read_batches(&partition, *position).await?;
                ensure!(next > *position, "cannot read {partition} to its end; run the command again");
                *position = next;
                for record in &records {
                    match Event::decode(record.value().unwrap_or_default()) {
                        // Brokers do not find a record in another partition, as after an increase of the partition count.
                        Ok(event)
                            if event.partition.metadata_partition(topic.partitions.len()).0
                                == partition.partition =>
                        {
                            self.catalog.apply(event)
                        }
                        _ => self.is_incomplete = true,
                    }
                }
            }
        }
        Ok(())
    }
}
