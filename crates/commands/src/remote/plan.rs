//! What restoring a topic will bring back.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context, Result};
use klamm_archive::Archive;
use klamm_backup::{ArchivedPartition, ArchivedTopic, Hole};
use klamm_client::wire::try_all;
use klamm_protocol::ids::{Offset, PartitionIndex};
use klamm_protocol::predecessor::Predecessor;
use klamm_tiering::{Folder, PartitionCatalog, PartitionId};

use super::sources::Source;

const CONCURRENT_PARTITIONS: usize = 4;
/// The local retention of a topic whose settings are unknown. It is Kafka's default for the whole retention.
const LOCAL_RETENTION_MS: &str = "604800000";
pub(super) const RETENTION_SETTINGS: [&str; 2] = ["retention.ms", "retention.bytes"];

/// What the store has of one partition.
#[derive(Default)]
pub(super) struct PartitionPlan {
    pub(super) archived: ArchivedPartition,
    pub(super) segment_count: usize,
    pub(super) size_bytes: u64,
    pub(super) newest_timestamp_ms: Option<i64>,
    /// The reason why each of the other segments cannot be used.
    pub(super) unusable: BTreeMap<String, String>,
    pub(super) inherited: BTreeSet<Folder>,
}

impl PartitionPlan {
    /// Returns the offsets that were archived after a restore that has resulted in `restored`.
    pub(super) fn archived_since(&self, restored: Option<&PartitionCatalog>) -> Option<Hole> {
        let Range { start, end } = self.archived.offsets;
        let start = restored.and_then(inherited_end).map_or(start, |end| end.0);
        // Once the objects have been taken over, deleting the topic would delete them.
        let cause = "they were archived after the topic's restore (to get them, delete that topic instead, and run the command again)";
        (start < end).then(|| Hole { offsets: start..end, cause: cause.to_owned() })
    }
}

/// Describes the topic that `source` would become.
pub(super) fn archived_topic(
    name: &str,
    source: &Source,
    partitions: &[PartitionPlan],
    is_restored: bool,
) -> ArchivedTopic {
    ArchivedTopic {
        name: name.to_owned(),
        folder: source.folder.to_string(),
        partitions: partitions.iter().map(|plan| plan.archived.clone()).collect(),
        lineage: source.lineage().through(predecessor(source, partitions)),
        is_restored,
    }
}

/// Describes `source` for the topic that gets these partitions.
pub(super) fn predecessor(source: &Source, partitions: &[PartitionPlan]) -> Predecessor {
    Predecessor {
        topic: source.folder.topic_id.0,
        ends: partitions.iter().map(|plan| plan.archived.offsets.end).collect(),
    }
}

/// Returns where the segments end that a restored partition has taken over.
pub(super) fn inherited_end(catalog: &PartitionCatalog) -> Option<Offset> {
    let last =
        catalog.finished_from(Offset(0)).rfind(|segment| segment.inherited_from(catalog.id()).is_some())?;
    Some(last.offsets.end)
}

pub(super) async fn partitions(archive: &Archive, source: &Source) -> Result<Vec<PartitionPlan>> {
    let plans = (0..source.partition_count)
        .map(|index| partition(archive, source.folder.partition(PartitionIndex(index)), source));
    try_all(CONCURRENT_PARTITIONS, plans).await.with_context(|| format!("cannot read {}", source.folder))
}

async fn partition(archive: &Archive, id: PartitionId, source: &Source) -> Result<PartitionPlan> {
    let mut survey = archive.survey(&id, BTreeSet::new(), true).await?;
    let tip = survey.tip().await?;
    let noted_start = Offset(survey.note.start);
    let mut archived =
        ArchivedPartition { offsets: noted_start.0..noted_start.0, ..ArchivedPartition::default() };
    let mut plan = PartitionPlan::default();
    let hole = |offsets: Range<Offset>, cause: &str| Hole {
        offsets: offsets.start.0..offsets.end.0,
        cause: cause.to_owned(),
    };

    if let Some(tip) = tip {
        let history = survey.history(&tip, &PartitionCatalog::empty(id)).await?;
        archived.offsets = history.log_start.0..history.log_end.0;
        archived.open_transactions = tip.state.open_transactions().iter().map(|first| first.0).collect();
        for extent in history.extents(history.log_start..history.log_end) {
            plan.segment_count += 1;
            plan.size_bytes += extent.size_bytes();
            plan.newest_timestamp_ms = plan.newest_timestamp_ms.max(Some(extent.segment.max_timestamp_ms));
            archived
                .holes
                .extend(survey.damaged.get(&extent.segment.id).map(|problem| hole(extent.offsets, problem)));
        }

        // Without notes, nothing tells missing first segments from expired ones.
        let first_listed = survey.listed().next().filter(|_| source.note.is_none());
        let start = first_listed.map_or(noted_start, |(_, base)| base).max(history.first_epoch_start());
        let missing = history.holes(start..history.log_end).into_iter();
        archived.holes.extend(missing.map(|offsets| hole(offsets, "no intact segment has them")));
    }

    let end = Offset(archived.offsets.end);
    if !survey.unusable.is_empty() && survey.listed().any(|(_, base)| base >= end) {
        archived.holes.push(hole(end..end, "their segments cannot be used"));
    }
    archived.has_transactions = survey.has_transactions;
    Ok(PartitionPlan { archived, unusable: survey.unusable, inherited: survey.note.inherited, ..plan })
}

/// Returns the settings of the restored topic. Its retention is unlimited, because its records may be older than any limit.
pub(super) fn settings(
    source: &Source,
    declared: BTreeMap<String, String>,
    overrides: &[(String, String)],
) -> BTreeMap<String, String> {
    let mut settings = declared;
    settings.extend(source.note.iter().flat_map(|note| note.settings.clone()));
    settings.retain(|key, _| !key.ends_with(".throttled.replicas") && !key.starts_with("remote.log."));
    settings.entry("local.retention.ms".to_owned()).or_insert_with(|| LOCAL_RETENTION_MS.to_owned());
    settings.entry("cleanup.policy".to_owned()).or_insert_with(|| "delete".to_owned());
    settings.insert("remote.storage.enable".to_owned(), "true".to_owned());
    settings.extend(RETENTION_SETTINGS.map(|key| (key.to_owned(), "-1".to_owned())));

    // An unlimited local retention would prevent any later limit on the total.
    for (_, value) in
        settings.iter_mut().filter(|(key, value)| key.starts_with("local.retention.") && *value == "-1")
    {
        "-2".clone_into(value);
    }
    settings.extend(overrides.iter().cloned());
    settings
}
