//! `klamm remote check`: tests access to the remote store, and compares its objects with `__remote_log_metadata`.
//!
//! Brokers keep working meanwhile, so the metadata is read before and after the listing. An object is missing only if
//! both views need it, and an orphan only if neither knows it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use clap::Args;
use klamm_archive::Archive;
use klamm_client::wire::all;
use klamm_client::{Admin, Position};
use klamm_objects::{ObjectInfo, ObjectStore, StoreError};
use klamm_protocol::ids::{Offset, Uuid};
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;
use klamm_tiering::{
    Catalog, MANIFEST_BYTES_MAX, Manifest, ObjectKeys, PartitionCatalog, PartitionId, RemoteSegment,
    SegmentState, documents, parse_key,
};
use klamm_util::ordered::CollectOrdered;
use serde_json::Value;

use super::catalog::{Metadata, local_starts, tiered_partitions};
use super::store::{Standing, StoreArgs, StoreOpener};
use crate::support::report::{counted, row};
use crate::support::session::{Consent, Session};

/// Younger orphans are kept, in case this command's view of the metadata is out of date.
const ORPHAN_AGE_MS_MIN: i64 = 24 * 60 * 60 * 1000;
/// How many segments are examined at once.
const CONCURRENT_SEGMENTS: usize = 16;

pub(super) const EXAMPLES: &str = "\
Examples:
  klamm remote check                                 use the store that the brokers report
  klamm remote check --config server.properties      use the store and the keys in a broker's file
  klamm remote check --remove-orphans                also delete objects that no segment needs

The exit code is 1 if the store cannot be used, or if an object is missing or damaged.";

#[derive(Args)]
pub(super) struct Check {
    #[command(flatten)]
    store: StoreArgs,
    /// Delete the orphans that are older than a day.
    #[arg(long)]
    remove_orphans: bool,
    #[command(flatten)]
    consent: Consent,
}

/// The differences between a store and the metadata.
pub(super) struct Comparison {
    /// The segments and offsets that cannot be read.
    pub(super) damaged: Vec<Vec<Value>>,
    /// The damaged segments whose records have another copy.
    replaced: Vec<Vec<Value>>,
    segment_count: usize,
    objects: Vec<ObjectInfo>,
    /// The metadata before and after the listing.
    before: Catalog,
    after: Metadata,
    log_starts: Vec<(PartitionId, Offset)>,
}

/// The objects that the metadata does not list.
#[derive(Default)]
struct Unknown<'a> {
    orphans: Vec<&'a ObjectInfo>,
    /// Complete segments within a topic's retention. They may have the only copy of their records.
    unlisted: Vec<&'a ObjectInfo>,
    /// These may belong to another cluster, another topic or another application.
    foreign_count: usize,
}

pub(super) async fn run(check: Check, open: StoreOpener, session: &mut Session) -> Result<()> {
    let (config, archive) = check.store.open(open, session).await?;
    let store = &*archive.store;
    let owner = format!("check-{}", std::process::id());
    klamm_objects::probe(store, &config.prefix, &owner)
        .await
        .with_context(|| format!("cannot use {config}"))?;
    let admin =
        session.admin().await.with_context(|| format!("{config} works, but its objects were not checked"))?;

    let comparison = compare(&admin, &archive).await?;
    let Comparison { damaged, replaced, segment_count, objects, after, .. } = &comparison;
    let Unknown { orphans, unlisted, foreign_count } = comparison.unknown(&archive).await?;
    let mut findings = [&damaged[..], replaced].concat();
    findings.extend(orphans.iter().map(|orphan| row![orphan.key, "orphan"]));
    findings.extend(
        unlisted
            .iter()
            .map(|object| row![object.key, "not in the log, but may have records that it has lost"]),
    );
    if store.keeps_deleted_objects() {
        findings.push(row![config.to_string(), "the bucket is versioned, so deleted objects take space unless a lifecycle rule expires noncurrent versions"]);
    }

    let size_bytes: u64 = objects.iter().map(|object| object.size_bytes).sum();
    let summary = row![
        config.to_string(),
        segment_count,
        objects.len(),
        size_bytes,
        damaged.len(),
        orphans.len(),
        foreign_count
    ];
    session.report.table("store", "url segments objects size_bytes damaged orphans foreign", [summary]);
    if !findings.is_empty() || session.report.is_json {
        session.report.table("findings", "object finding", findings);
    }
    ensure!(
        damaged.is_empty(),
        "{} cannot be read; check that this is the brokers' store, and restore the objects",
        counted(damaged.len(), "segment")
    );

    if check.remove_orphans {
        ensure!(
            !after.is_incomplete,
            "{REMOTE_LOG_METADATA_TOPIC} has unreadable records, so the orphans may be needed"
        );
        let standing = Standing::read(&admin, &archive).await?;
        ensure!(
            standing.is_owner() || standing.members.is_empty() || orphans.is_empty(),
            "this cluster does not own the store, so another one may need the orphans"
        );
        remove_orphans(store, orphans, check.consent, session).await?;
    }
    Ok(())
}

pub(super) async fn compare(admin: &Admin, Archive { store, prefix }: &Archive) -> Result<Comparison> {
    let tiered = tiered_partitions(admin).await?;
    let local_starts = local_starts(admin, tiered.keys().cloned()).await?;

    let mut metadata = Metadata::default();
    metadata.catch_up(admin).await?;
    let before = metadata.catalog.clone();

    let mut objects = store.list(prefix).await.context("cannot list the store")?;
    objects.retain(|object| !object.key[prefix.len()..].starts_with(documents::PREFIX));
    let sizes: BTreeMap<&str, u64> =
        objects.iter().map(|object| (&*object.key, object.size_bytes)).collect_ordered();

    let segments = before
        .partitions()
        .flat_map(|catalog| catalog.finished_from(Offset(0)).map(|segment| (catalog.id(), segment)));
    let examinations = segments.map(async |(partition, segment)| {
        let keys = ObjectKeys::new(prefix, partition, segment);
        (partition, segment, find_damage(&**store, &sizes, keys, segment.size_bytes).await)
    });
    let examined = all(CONCURRENT_SEGMENTS, examinations).await;
    metadata.catch_up(admin).await?;

    let segment_count = examined.len();
    let damaged: BTreeSet<Uuid> = examined
        .iter()
        .filter(|(.., damage)| !matches!(damage, Ok(None)))
        .map(|(_, segment, _)| segment.id)
        .collect_ordered();

    let starts = admin.offsets(tiered.keys().cloned(), Position::Beginning).await?.all()?;
    let log_starts =
        Vec::from_iter(starts.iter().map(|(name, start)| (tiered[name].clone(), Offset(*start))));
    let is_deleted = |partition: &PartitionId, segment: &RemoteSegment| {
        log_starts.iter().any(|(id, start)| id == partition && segment.offsets.end <= *start)
    };

    let mut findings = Vec::new();
    let mut replaced = Vec::new();
    for (partition, segment, damage) in examined {
        let catalog = metadata.catalog.partition(partition);
        if catalog.state(segment.id) == Some(SegmentState::CopyFinished)
            && let Some((key, problem)) = damage?
            && !is_deleted(partition, segment)
        {
            // An earlier copy may have records that an unclean election has discarded.
            let is_replacement = |other: &RemoteSegment| {
                other.started_at >= segment.started_at && !damaged.contains(&other.id)
            };
            match first_hole(&catalog, segment.offsets.clone(), is_replacement) {
                Some(_) => findings.push(row![key, problem]),
                None => replaced.push(row![key, format!("{problem}, but its records were copied again")]),
            }
        }
    }

    for (name, log_start) in starts {
        if let Some(offset) = first_hole(
            &metadata.catalog.partition(&tiered[&name]),
            Offset(log_start)..Offset(local_starts[&name]),
            |_| true,
        ) {
            findings
                .push(row![name.to_string(), format!("the metadata has no segment with offset {offset}")]);
        }
    }

    Ok(Comparison {
        damaged: findings,
        replaced,
        segment_count,
        objects,
        before,
        after: metadata,
        log_starts,
    })
}

impl Comparison {
    async fn unknown(&self, archive: &Archive) -> Result<Unknown<'_>> {
        let partitions = || self.before.partitions().chain(self.after.catalog.partitions());
        let known: BTreeSet<_> =
            partitions().flat_map(|catalog| catalog.segments()).map(|segment| segment.id).collect_ordered();
        let mut topics: BTreeSet<_> = partitions()
            .map(|catalog| catalog.id())
            .chain(self.log_starts.iter().map(|(id, _)| id))
            .map(|id| id.topic_id)
            .collect_ordered();
        for handover in archive.handovers().await? {
            // A restored topic may need objects that their first topic has forgotten.
            topics.remove(&handover.folder.topic_id);
        }

        let mut retained = BTreeSet::new();
        for object in self.objects.iter().filter(|object| object.key.ends_with(".rsm-manifest")) {
            let Some((_, id)) = parse_key(&object.key).filter(|(_, id)| !known.contains(id)) else {
                continue;
            };
            let holds_it = |partition: &PartitionId| {
                object.key.contains(&format!("{}/{}/", partition.folder(), partition.index))
            };
            if let Some((_, start)) = self.log_starts.iter().find(|(partition, _)| holds_it(partition)) {
                let manifest =
                    archive.store.get(&object.key, 0..MANIFEST_BYTES_MAX).await.unwrap_or_default();
                let is_expired =
                    Manifest::parse_alone(&manifest).is_ok_and(|(_, segment)| segment.offsets.end <= *start);
                retained.extend((!is_expired).then_some(id));
            }
        }

        let mut unknown = Unknown::default();
        for object in &self.objects {
            match parse_key(&object.key) {
                Some((_, segment)) if known.contains(&segment) => {}
                Some((_, segment)) if retained.contains(&segment) => unknown.unlisted.push(object),
                Some((topic, _)) if topics.contains(&topic) => unknown.orphans.push(object),
                _ => unknown.foreign_count += 1,
            }
        }
        Ok(unknown)
    }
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

/// Returns the key and the problem of the segment's first unusable object. This does not read records.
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
    for (key, expected) in
        [(keys.log, manifest.log_bytes()), (keys.indexes.clone(), manifest.indexes_bytes())]
    {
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

    let Some(range) = manifest.essential_indexes() else { return Ok(None) };
    let problem = match store.get(&keys.indexes, range).await {
        Err(StoreError::Missing) => Some("missing".to_owned()),
        indexes => manifest.check_essential_indexes(&indexes?).err().map(|error| error.to_string()),
    };
    Ok(problem.map(|problem| (keys.indexes, problem)))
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
    } else if session
        .confirm(consent, &format!("delete {} older than a day", counted(orphans.len(), "orphan")))?
    {
        for orphan in &orphans {
            store.delete(&orphan.key).await.with_context(|| format!("cannot delete {}", orphan.key))?;
        }
        session.report.table("deleted", "deleted", orphans.iter().map(|orphan| row![orphan.key]));
    }
    Ok(())
}
